//! Merges the series recorded by global rules. Several regions evaluate such a rule, each over the
//! regions that it could reach.
//!
//! A sample that was computed without some regions stores those regions in its start timestamp, as
//! a value far before any real time. Of two samples with the same timestamp, the more complete one
//! wins.

use model::scope::REGION_LABEL;
use model::seam::SeriesData;

use super::Partial;

/// The base of the start timestamps that encode a [`RegionMask`], which lie just below it. Queries
/// report such start timestamps as unknown.
const MASK_BASE: i64 = -(1 << 56);
const MASK_BITS: u64 = 48;
/// A region counts as significantly missing from a recorded series if at least `1 / GAP_DIVISOR` of
/// the series' samples were computed without it, even if the newest was not.
const GAP_DIVISOR: usize = 20;

/// A set of regions, as a Bloom filter of their names, which stays valid when regions are added or
/// retired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionMask(u64);

impl RegionMask {
    /// Returns the three distinct Bloom filter bits of a region name, derived from its FNV-1a hash.
    /// They are persisted, so they must not change.
    fn bloom_filter_bits_for_name(name: &str) -> u64 {
        let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        let mixed = (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (0..3).fold(0, |bits, part| {
            bits | 1 << (16 * part + (mixed >> (52 + 4 * part) & 15))
        })
    }

    /// Creates the mask of the named regions.
    pub fn from_names<'n>(names: impl IntoIterator<Item = &'n String>) -> Self {
        Self(names.into_iter().fold(0, |mask, name| {
            mask | Self::bloom_filter_bits_for_name(name)
        }))
    }

    /// Returns the region names in `candidates` that the mask contains, with rare false positives.
    pub fn filter_region_names(self, candidates: &[String]) -> impl Iterator<Item = &String> {
        candidates
            .iter()
            .filter(move |name| Self::bloom_filter_bits_for_name(name) & !self.0 == 0)
    }

    /// Returns the regions that are in either mask.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether the mask contains no region.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Encodes the mask as the start timestamp of a sample that lacks these regions.
    pub fn to_start_timestamp(self) -> i64 {
        if self.is_empty() {
            0
        } else {
            MASK_BASE - self.0.cast_signed()
        }
    }

    fn from_sample_start_timestamp(series: &SeriesData, row: usize) -> Self {
        let mask = series
            .starts
            .get(row)
            .map_or(0, |start| MASK_BASE.saturating_sub(*start));
        Self(if (0..1 << MASK_BITS).contains(&mask) {
            mask.cast_unsigned()
        } else {
            0
        })
    }
}

/// The regions that were missing when the global rule samples read by a query were computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedGaps {
    /// The regions missing from the newest sample of every series.
    pub in_all_newest: RegionMask,
    /// The regions missing from the newest sample of at least one series.
    pub in_some_newest: RegionMask,
    /// The regions that were unavailable when a global rule computed the newest sample of a series,
    /// or a significant share of its older samples.
    pub in_many: RegionMask,
    /// The regions missing from at least one sample.
    pub in_any: RegionMask,
}

impl RecordedGaps {
    /// Computes which regions the samples of one recorded series lack. Returns `None` if it has no
    /// samples.
    pub fn from_series(series: &SeriesData) -> Option<Self> {
        let newest = RegionMask::from_sample_start_timestamp(
            series,
            series.timestamps.len().checked_sub(1)?,
        );
        let masks = (0..series.starts.len())
            .map(|row| RegionMask::from_sample_start_timestamp(series, row));
        let incomplete: Vec<RegionMask> = masks.filter(|mask| !mask.is_empty()).collect();
        let is_gap = incomplete.len() * GAP_DIVISOR >= series.timestamps.len();
        let in_any = incomplete.into_iter().fold(newest, RegionMask::union);
        let in_many = if is_gap { in_any } else { newest };
        Some(Self {
            in_all_newest: newest,
            in_some_newest: newest,
            in_many,
            in_any,
        })
    }

    /// Combines the missing regions of two sets of recorded series.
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

/// Merges into `series` the samples that another region recorded for the same rule series. At the
/// same timestamp, the sample of `series` wins unless more regions were missing when it was
/// computed.
pub fn merge_samples_from_other_region(series: &mut SeriesData, other: &SeriesData) {
    let missing = |series: &SeriesData, row| {
        RegionMask::from_sample_start_timestamp(series, row)
            .0
            .count_ones()
    };
    let mut better = SeriesData {
        labels: series.labels.clone(),
        ..SeriesData::default()
    };
    for row in (0..series.starts.len()).filter(|row| missing(series, *row) > 0) {
        let Ok(other_row) = other.timestamps.binary_search(&series.timestamps[row]) else {
            continue;
        };
        if missing(other, other_row) >= missing(series, row) {
            continue;
        }
        if let Ok(position) = other
            .histograms
            .binary_search_by_key(&other_row, |(row, _)| *row as usize)
        {
            better.histograms.push((
                better.timestamps.len() as u32,
                other.histograms[position].1.clone(),
            ));
        }
        better.timestamps.push(other.timestamps[other_row]);
        better.values.push(other.values[other_row]);
        better
            .starts
            .push(RegionMask::from_sample_start_timestamp(other, other_row).to_start_timestamp());
    }

    if !better.timestamps.is_empty() {
        better.merge_samples(series);
        *series = better;
    }
    series.merge_samples(other);
}

impl Partial {
    /// Merges the regions' copies of each series recorded by a global rule, recognised by having no
    /// region label. Must be called on the merged result of all regions. Returns the regions that
    /// were unavailable when those series were recorded, or `None` if there are no such series.
    pub fn merge_global_rule_series(&mut self) -> Option<RecordedGaps> {
        let mut gaps = Vec::new();
        for raw_series in self.raw_series_mut() {
            let mut recorded: Vec<_> = raw_series
                .extract_if(.., |(_, series)| series.labels.get(REGION_LABEL).is_none())
                .collect();
            recorded.sort_by(|a, b| (&a.1.labels, a.0).cmp(&(&b.1.labels, b.0)));
            recorded.dedup_by(|(_, other), (_, series)| {
                let is_same = other.labels == series.labels;
                if is_same {
                    merge_samples_from_other_region(series, other);
                }
                is_same
            });

            gaps.extend(
                recorded
                    .iter()
                    .filter_map(|(_, series)| RecordedGaps::from_series(series)),
            );
            raw_series.append(&mut recorded);
        }
        gaps.into_iter().reduce(RecordedGaps::merge)
    }
}

#[cfg(test)]
mod tests {
    use model::seam::user_visible_start_timestamp;

    use super::*;

    /// Builds a series from (timestamp, value, mask of the missing regions).
    fn build_series_recorded_with_missing_regions(samples: &[(i64, f64, u64)]) -> SeriesData {
        SeriesData {
            timestamps: samples.iter().map(|sample| sample.0).collect(),
            values: samples.iter().map(|sample| sample.1).collect(),
            starts: samples
                .iter()
                .map(|sample| RegionMask(sample.2).to_start_timestamp())
                .collect(),
            ..SeriesData::default()
        }
    }

    #[test]
    fn global_rule_merge_prefers_the_sample_missing_fewer_regions_then_the_first_region() {
        let mut eu = build_series_recorded_with_missing_regions(&[
            (1, 10.0, 0),
            (2, 1.0, 0b100),
            (3, 2.0, 0b100),
            (4, 3.0, 0b110),
            (5, 4.0, 0b100),
        ]);
        let us = build_series_recorded_with_missing_regions(&[
            (0, 9.0, 0),
            (1, 5.0, 0b100),
            (2, 101.0, 0),
            (3, 7.0, 0b001),
            (4, 8.0, 0b001),
        ]);
        merge_samples_from_other_region(&mut eu, &us);
        assert_eq!(
            (&eu.timestamps[..], &eu.values[..]),
            (
                &[0, 1, 2, 3, 4, 5][..],
                &[9.0, 10.0, 101.0, 2.0, 8.0, 4.0][..]
            )
        );

        let gaps = RecordedGaps::from_series(&eu).unwrap();
        assert_eq!(
            (gaps.in_some_newest, gaps.in_many),
            (RegionMask(0b100), RegionMask(0b101))
        );
    }

    #[test]
    fn region_masks_are_hidden_from_users_and_survive_region_changes() {
        let regions = [
            "ap",
            "eu",
            "eu-west-1",
            "eu-west-2",
            "us",
            "us-east-1",
            "za",
        ]
        .map(str::to_owned);
        let mask = RegionMask::from_names([&regions[0], &regions[2]]);
        let series = SeriesData {
            starts: vec![mask.to_start_timestamp(), 1_700_000_000_000, i64::MIN],
            ..SeriesData::default()
        };

        assert_eq!(
            [0, 1, 2].map(|row| RegionMask::from_sample_start_timestamp(&series, row)),
            [mask, RegionMask(0), RegionMask(0)]
        );
        assert_eq!(user_visible_start_timestamp(mask.to_start_timestamp()), 0);
        assert!(
            mask.filter_region_names(&regions)
                .eq([&regions[0], &regions[2]])
        );
        assert!(mask.filter_region_names(&regions[1..]).eq([&regions[2]]));
        assert_eq!(
            RegionMask::from_names([&regions[1]]),
            RegionMask(0x4000_4000_0002)
        );
    }
}
