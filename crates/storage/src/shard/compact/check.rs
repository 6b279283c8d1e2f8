//! Reads all stored data to find corruption before the data is needed, and computes a digest of each day that is the same on
//! all replicas however their pages are cut.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{QueryBudget, SelectRequest, SeriesData};
use model::{Failure, Histogram, LogIndex, MatchOp, Matcher, TenantId};
use xxhash_rust::xxh3::xxh3_64;

use crate::StorageError;
use crate::codec::open_record;
use crate::entry::put_histogram;
use crate::head::{DAY_MS, Head, day_of};
use crate::kv::{Family, prefix_end};
use crate::retention::SeriesFloors;
use crate::salvage::{check_index, check_page, name_of};
use crate::shard::read::pick::{overlaps, times_of};
use crate::shard::{Shard, keys, persist};

/// Memory that reading the series of one metric may take.
const MEMORY: u64 = 256 << 20;
const NAME: &str = "__name__";

/// How far [`Shard::check`] is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckedUpTo {
    /// The family among those of a day, and the next key.
    Record(usize, Vec<u8>),
    /// The offset in the day's file.
    File(u64),
}

/// What a day of a shard holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// Equal on replicas whose samples are.
    pub hash: u64,
    /// The first entry from which on the day has been so.
    pub from: LogIndex,
    /// The last entry up to which it is known to be so.
    pub until: LogIndex,
}

/// A day that is being read for its digest, metric by metric.
#[derive(Debug)]
pub struct DigestBuilder {
    day: i64,
    from: u64,
    left: Vec<(TenantId, String)>,
    hash: u64,
}

impl Shard {
    /// Takes note of what an applied entry changed: samples of `days`, and by deletions and the floor what was there `before`.
    pub(in crate::shard) fn note_change(
        &self,
        head: &Head,
        days: &BTreeSet<i64>,
        (deletions, floor, series_floors): (usize, i64, Arc<SeriesFloors>),
        index: u64,
    ) {
        if !days.is_empty() {
            self.days.note_change(days, index);
        }
        if let Some(tombstone) = head.tombstones.get(deletions) {
            self.days.note_affected(index, |day| overlaps(tombstone.range, times_of(day)));
        } else if !Arc::ptr_eq(&head.series_floors, &series_floors) {
            self.days.note_affected(index, |day| series_floors.differs_on(&head.series_floors, day));
        } else if head.floor != floor {
            let between = day_of(head.floor.min(floor))..=day_of(head.floor.max(floor));
            self.days.note_affected(index, |day| between.contains(&day));
        }
    }

    /// The first damaged record of this shard that was met, if one was.
    pub fn damage(&self) -> Option<String> {
        self.corrupt_record().or_else(|| self.corrupt_day_files().into_iter().next().map(|file| file.reason))
    }

    /// Reads about `max_bytes` of the records of `day` (`None` = those beside the days) from `from` on, and checks all checksums that
    /// they have. Gives how many bytes that were, and where to go on; `None` at the end. The error names what is damaged.
    pub fn check(
        &self,
        day: Option<i64>,
        from: Option<CheckedUpTo>,
        max_bytes: u64,
    ) -> Result<(u64, Option<CheckedUpTo>), StorageError> {
        let (families, prefix): (&[Family], _) = match day {
            Some(day) => (&[Family::Pages, Family::Index], keys::day(day, self.id)),
            None => (&[Family::State], self.id.0.to_be_bytes().to_vec()),
        };
        if from.is_none() && !day.is_some_and(|day| self.is_in_file(day)) {
            // What is read often would never be checked, and be found damaged at the next start.
            let until = prefix_end(&prefix).unwrap_or_else(|| vec![0xff; 10]);
            families.iter().try_for_each(|family| self.kv.uncache(*family, &prefix, &until))?;
        }
        let file = day.and_then(|day| self.days.get(day).file);
        let (first, mut key) = match from {
            None => (0, prefix.clone()),
            Some(CheckedUpTo::Record(family, key)) => (family, key),
            Some(CheckedUpTo::File(offset)) => {
                let Some(file) = file else { return Ok((0, None)) };
                let bytes = file.read_verified(offset, max_bytes)?.len() as u64;
                return Ok((
                    bytes,
                    (offset + bytes < file.record.id.size).then_some(CheckedUpTo::File(offset + bytes)),
                ));
            }
        };
        let mut bytes = 0;
        for (at, family) in families.iter().enumerate().skip(first) {
            let mut cursor = self.kv.scan(*family);
            cursor.seek(&key);
            while let Some((found, value)) = cursor.entry().filter(|(found, _)| found.starts_with(&prefix)) {
                if bytes >= max_bytes {
                    return Ok((bytes, Some(CheckedUpTo::Record(at, found.to_vec()))));
                }
                bytes += (found.len() + value.len()) as u64;
                let checked = match family {
                    Family::Pages => check_page(value),
                    Family::Index => check_index(found, value),
                    _ => open_record(persist::STATE_VERSION, value).map(|_| ()).map_err(|e| e.to_string()),
                };
                checked.map_err(|reason| self.damaged(&name_of(*family, found), reason))?;
                cursor.advance();
            }
            cursor.check()?;
            key.clone_from(&prefix);
        }
        Ok((bytes, file.map(|file| file.uncache().map(|()| CheckedUpTo::File(0))).transpose()?))
    }

    /// Whether a day is over, so that little comes for it any more.
    pub fn is_over(&self, day: i64) -> bool {
        let end = day.saturating_add(1).saturating_mul(DAY_MS);
        self.state.read().head.clock >= end.saturating_add(self.config.late_window_ms)
    }

    /// Begins to read a day for its digest.
    pub fn begin_digest(self: &Arc<Self>, day: i64) -> Result<DigestBuilder, Failure> {
        let from = self.days.changed_at(day);
        let tenants = self.state.read().head.tenants.clone();
        let mut left = Vec::new();
        for tenant in tenants {
            let named = self.request(day, &tenant, MatchOp::NotEqual, "")?;
            let names = self.reader().label_values(&named, NAME, 0)?;
            left.extend(names.into_iter().chain([String::new()]).map(|name| (tenant.clone(), name)));
        }
        Ok(DigestBuilder { day, from, left, hash: 0 })
    }

    /// Reads the next metrics, about `max_samples` of them at least; gives how many samples that were, 0 at the end.
    pub fn read_digest(
        self: &Arc<Self>,
        digesting: &mut DigestBuilder,
        max_samples: u64,
    ) -> Result<u64, Failure> {
        let mut samples = 0;
        let mut data = SeriesData::default();
        let mut bytes = Vec::new();
        while samples < max_samples
            && let Some((tenant, name)) = digesting.left.pop()
        {
            let request = self.request(digesting.day, &tenant, MatchOp::Equal, &name)?;
            let reader = self.reader();
            let mut series = reader.select(&request)?;
            while series.next_series(&mut data)? {
                if data.stamps.is_empty() {
                    continue;
                }
                samples += data.stamps.len() as u64;
                bytes.clear();
                bytes.extend_from_slice(tenant.as_str().as_bytes());
                put_series(&data, &mut bytes);
                // Series come in another order where some have left memory.
                digesting.hash = digesting.hash.wrapping_add(xxh3_64(&bytes));
            }
            // A metric without samples is no end.
            samples += 1;
        }
        Ok(samples)
    }

    /// The digest of a day that was read to its end; `None` where it changed meanwhile or since.
    pub fn end_digest(&self, digesting: &DigestBuilder) -> Option<Digest> {
        self.still(
            digesting.day,
            Digest { hash: digesting.hash, from: LogIndex(digesting.from), until: LogIndex(digesting.from) },
        )
    }

    /// A digest as it stands now; `None` where the day has changed since.
    pub fn still(&self, day: i64, digest: Digest) -> Option<Digest> {
        // Nothing is applied between the two looks.
        let state = self.state.read();
        let is_same = self.days.changed_at(day) == digest.from.0;
        is_same.then_some(Digest { until: LogIndex(state.mark.index), ..digest })
    }

    fn request(
        &self,
        day: i64,
        tenant: &TenantId,
        op: MatchOp,
        name: &str,
    ) -> Result<SelectRequest, Failure> {
        let matcher = Matcher::new(NAME, op, name).map_err(|error| Failure::internal(error.to_string()))?;
        Ok(SelectRequest {
            tenant: tenant.clone(),
            matchers: vec![matcher],
            range: times_of(day),
            budget: QueryBudget::new(MEMORY),
        })
    }
}

/// The bytes of a series with its samples, whichever pages they come from.
fn put_series(data: &SeriesData, out: &mut Vec<u8>) {
    out.extend_from_slice(data.labels.as_bytes());
    let mut histograms = data.histograms.iter().peekable();
    for (row, (stamp, value)) in (0u32..).zip(data.stamps.iter().zip(&data.values)) {
        out.extend_from_slice(&stamp.to_le_bytes());
        match histograms.next_if(|(at, _)| *at == row) {
            None => out.extend_from_slice(&value.to_bits().to_le_bytes()),
            Some((_, histogram)) => {
                // What is known of resets depends on where pages begin.
                let is_gauge = histogram.reset_hint == ResetHint::Gauge;
                let reset_hint = if is_gauge { ResetHint::Gauge } else { ResetHint::Unknown };
                put_histogram(None, &Histogram { reset_hint, ..Histogram::clone(histogram) }, out);
            }
        }
        let start = data.starts.get(row as usize).copied().unwrap_or(0);
        out.extend_from_slice(&start.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::{Node, SERIES, START, batch};

    fn digest(shard: &Arc<Shard>, day: i64) -> Option<Digest> {
        let mut digesting = shard.begin_digest(day).unwrap();
        while shard.read_digest(&mut digesting, 1000).unwrap() > 0 {}
        shard.end_digest(&digesting)
    }

    fn written(flush_every: i64) -> Node {
        let mut node = Node::new();
        for step in 0..150_i64 {
            let stamp = START + step * 1_000_000;
            let all: Vec<_> =
                (0..SERIES).map(|i| (i, vec![(stamp, (step * 31 + i as i64) as u64)])).collect();
            node.write(batch(&all, None));
            if step % flush_every == 0 {
                node.shard.flush().unwrap();
                node.shard.merge_step(u64::MAX).unwrap();
            }
        }
        node.shard.flush().unwrap();
        node
    }

    fn check_all(shard: &Shard, day: Option<i64>) -> Result<u64, StorageError> {
        let (mut read, mut at) = (0, None);
        loop {
            let (bytes, next) = shard.check(day, at, 1000)?;
            read += bytes;
            let Some(next) = next else { return Ok(read) };
            at = Some(next);
        }
    }

    #[test]
    fn a_day_has_the_same_digest_however_its_pages_are_cut() {
        let (a, mut b) = (written(7), written(40));
        let day = day_of(START) + 1;
        let (of_a, of_b) = (digest(&a.shard, day).unwrap(), digest(&b.shard, day).unwrap());
        assert_eq!(of_a.hash, of_b.hash);
        assert_ne!(Some(of_a.hash), digest(&a.shard, day + 1).map(|digest| digest.hash));
        // Samples of another day leave it as it is; later ones of the same day do not.
        let later = |stamp| batch(&[(0, vec![(stamp, 7)])], None);
        b.write(later(START + 5 * DAY_MS));
        assert!(b.shard.still(day, of_b).is_some_and(|still| still.until > of_b.until));
        b.write(later(START + 100_000));
        assert_eq!(b.shard.still(day, of_b), None);
        assert_ne!(digest(&b.shard, day).unwrap().hash, of_a.hash);
    }

    #[test]
    fn everything_stored_is_read_and_damage_is_named() {
        let node = written(20);
        let day = day_of(START) + 1;
        assert!(check_all(&node.shard, Some(day)).unwrap() > 1000);
        assert!(check_all(&node.shard, None).unwrap() > 1000);
        assert_eq!(node.shard.damage(), None);
        let key = node.kv.keys(Family::Pages).into_iter().find(|key| keys::day_of_key(key) == Some(day));
        node.kv.damage(Family::Pages, &key.unwrap(), |value| *value.last_mut().unwrap() ^= 1);
        let told = check_all(&node.shard, Some(day)).unwrap_err().to_string();
        assert!(told.contains(&format!("page of day {day}")), "{told}");
        assert_eq!(node.shard.damage(), Some(told));
    }
}
