//! The series of global rules, which several regions record, each from the regions that it could read.
//!
//! A sample that lacks regions says so in the place of its start timestamp, with a value far before any real time. Of two
//! samples at the same time, the more complete one counts.

use model::scope::REGION_LABEL;
use model::seam::SeriesData;

use super::Partial;

/// Start timestamps just below this one are [`RegionMask`]s. Users see them as unknown, like the receipts of deltas.
const MASKS: i64 = -(1 << 56);
const MASK_BITS: u64 = 48;
/// Older samples count as a gap from this fraction of a series on.
const GAP_DIVISOR: usize = 20;

/// Some regions, as a Bloom filter of their names, which keeps its meaning when regions are added or retired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionMask(u64);

impl RegionMask {
    /// Three different bits, by FNV-1a. They are stored.
    fn bits(name: &str) -> u64 {
        let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        let mixed = (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (0..3).fold(0, |bits, part| bits | 1 << (16 * part + (mixed >> (52 + 4 * part) & 15)))
    }

    /// That of these regions.
    pub fn of<'n>(names: impl IntoIterator<Item = &'n String>) -> Self {
        Self(names.into_iter().fold(0, |mask, name| mask | Self::bits(name)))
    }

    /// Its names among `all`, and rarely another.
    pub fn names(self, all: &[String]) -> impl Iterator<Item = &String> {
        all.iter().filter(move |name| Self::bits(name) & !self.0 == 0)
    }

    /// The regions of both.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether it has no region.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The start timestamp of a sample that lacks these regions.
    pub fn to_start(self) -> i64 {
        if self.is_empty() { 0 } else { MASKS - self.0.cast_signed() }
    }

    fn of_sample(series: &SeriesData, row: usize) -> Self {
        let mask = series.starts.get(row).map_or(0, |start| MASKS.saturating_sub(*start));
        Self(if (0..1 << MASK_BITS).contains(&mask) { mask.cast_unsigned() } else { 0 })
    }
}

/// The regions that the recorded samples of a query lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedGaps {
    /// Missing from the newest sample of every series.
    pub in_all_newest: RegionMask,
    /// Missing from the newest sample of some series.
    pub in_some_newest: RegionMask,
    /// Missing from that, or from older samples that are not just a few.
    pub in_many: RegionMask,
    /// Missing from some sample.
    pub in_any: RegionMask,
}

impl RecordedGaps {
    /// `None` without samples.
    pub fn of(series: &SeriesData) -> Option<Self> {
        let newest = RegionMask::of_sample(series, series.stamps.len().checked_sub(1)?);
        let masks = (0..series.starts.len()).map(|row| RegionMask::of_sample(series, row));
        let partial: Vec<RegionMask> = masks.filter(|mask| !mask.is_empty()).collect();
        let is_gap = partial.len() * GAP_DIVISOR >= series.stamps.len();
        let in_any = partial.into_iter().fold(newest, RegionMask::union);
        let in_many = if is_gap { in_any } else { newest };
        Some(Self { in_all_newest: newest, in_some_newest: newest, in_many, in_any })
    }

    /// Those of the series of both.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            in_all_newest: RegionMask(self.in_all_newest.0 & other.in_all_newest.0),
            in_some_newest: self.in_some_newest.union(other.in_some_newest),
            in_many: self.in_many.union(other.in_many),
            in_any: self.in_any.union(other.in_any),
        }
    }
}

/// Adds the samples of another region's recording. At the same timestamp, `series` wins unless it lacks more regions.
pub fn merge_recordings(series: &mut SeriesData, other: &SeriesData) {
    let missing = |series: &SeriesData, row| RegionMask::of_sample(series, row).0.count_ones();
    let mut better = SeriesData { labels: series.labels.clone(), ..SeriesData::default() };
    for row in (0..series.starts.len()).filter(|row| missing(series, *row) > 0) {
        let Ok(theirs) = other.stamps.binary_search(&series.stamps[row]) else { continue };
        if missing(other, theirs) >= missing(series, row) {
            continue;
        }
        if let Ok(position) = other.histograms.binary_search_by_key(&theirs, |(row, _)| *row as usize) {
            better.histograms.push((better.stamps.len() as u32, other.histograms[position].1.clone()));
        }
        better.stamps.push(other.stamps[theirs]);
        better.values.push(other.values[theirs]);
        better.starts.push(RegionMask::of_sample(other, theirs).to_start());
    }

    if !better.stamps.is_empty() {
        better.join(series);
        *series = better;
    }
    series.join(other);
}

impl Partial {
    /// Merges the raw series without a region, in the partial of all regions. Returns what they lack; `None` if there are none.
    pub fn merge_recorded(&mut self) -> Option<RecordedGaps> {
        let mut gaps = Vec::new();
        for all in self.raw_series_mut() {
            let mut recorded: Vec<_> =
                all.extract_if(.., |(_, series)| series.labels.get(REGION_LABEL).is_none()).collect();
            recorded.sort_by(|a, b| (&a.1.labels, a.0).cmp(&(&b.1.labels, b.0)));
            recorded.dedup_by(|(_, other), (_, series)| {
                let is_same = other.labels == series.labels;
                if is_same {
                    merge_recordings(series, other);
                }
                is_same
            });
            gaps.extend(recorded.iter().filter_map(|(_, series)| RecordedGaps::of(series)));
            all.append(&mut recorded);
        }
        gaps.into_iter().reduce(RecordedGaps::merge)
    }
}

#[cfg(test)]
mod tests {
    use model::seam::visible_start;

    use super::*;

    /// Timestamp, value, and the bits of the missing regions.
    fn recording(samples: &[(i64, f64, u64)]) -> SeriesData {
        SeriesData {
            stamps: samples.iter().map(|sample| sample.0).collect(),
            values: samples.iter().map(|sample| sample.1).collect(),
            starts: samples.iter().map(|sample| RegionMask(sample.2).to_start()).collect(),
            ..SeriesData::default()
        }
    }

    #[test]
    fn the_more_complete_sample_wins_and_the_first_region_breaks_a_tie() {
        let mut eu =
            recording(&[(1, 10.0, 0), (2, 1.0, 0b100), (3, 2.0, 0b100), (4, 3.0, 0b110), (5, 4.0, 0b100)]);
        let us = recording(&[(0, 9.0, 0), (1, 5.0, 0b100), (2, 101.0, 0), (3, 7.0, 0b001), (4, 8.0, 0b001)]);
        merge_recordings(&mut eu, &us);
        assert_eq!(
            (&eu.stamps[..], &eu.values[..]),
            (&[0, 1, 2, 3, 4, 5][..], &[9.0, 10.0, 101.0, 2.0, 8.0, 4.0][..])
        );

        let gaps = RecordedGaps::of(&eu).unwrap();
        assert_eq!((gaps.in_some_newest, gaps.in_many), (RegionMask(0b100), RegionMask(0b101)));
    }

    #[test]
    fn a_mask_is_no_visible_start_and_keeps_its_meaning_among_other_regions() {
        let all = ["ap", "eu", "eu-west-1", "eu-west-2", "us", "us-east-1", "za"].map(str::to_owned);
        let mask = RegionMask::of([&all[0], &all[2]]);
        let series = SeriesData {
            starts: vec![mask.to_start(), 1_700_000_000_000, i64::MIN],
            ..SeriesData::default()
        };
        assert_eq!(
            [0, 1, 2].map(|row| RegionMask::of_sample(&series, row)),
            [mask, RegionMask(0), RegionMask(0)]
        );
        assert_eq!(visible_start(mask.to_start()), 0);
        assert!(mask.names(&all).eq([&all[0], &all[2]]));
        assert!(mask.names(&all[1..]).eq([&all[2]]));
        assert_eq!(RegionMask::of([&all[1]]), RegionMask(0x4000_4000_0002));
    }
}
