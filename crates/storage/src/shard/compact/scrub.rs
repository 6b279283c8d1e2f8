//! Scrubbing: reads all stored data to find corruption before the data is needed, and computes a
//! digest of each day that is equal on all replicas, however their samples are divided into pages.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{QueryBudget, SelectRequest, SeriesData};
use model::{Failure, Histogram, LogIndex, MatchOp, Matcher, TenantId};
use xxhash_rust::xxh3::xxh3_64;

use crate::StorageError;
use crate::codec::decode_checksummed_record;
use crate::entry::encode_histogram;
use crate::head::{DAY_MS, Head, day_number_of_timestamp};
use crate::kv::{Family, key_prefix_exclusive_upper_bound};
use crate::retention::SeriesFloors;
use crate::salvage::{describe_database_record, verify_label_index_record, verify_page_decodes};
use crate::shard::read::selection::{ranges_overlap, time_range_of_day};
use crate::shard::{Shard, keys, persist};

/// The memory limit in bytes for reading the series of one metric.
const MAX_METRIC_MEMORY: u64 = 256 << 20;
const METRIC_NAME_LABEL: &str = "__name__";

/// The position at which [`Shard::verify_checksums`] resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckedUpTo {
    /// Resume at a database record, given by the index of its column family among those being
    /// checked, and its key.
    Record(usize, Vec<u8>),
    /// Resume at this byte offset in the day file.
    File(u64),
}

/// A hash of the samples of one day of a shard, with the range of log indexes for which it is
/// valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The hash of the day's samples, which is equal on replicas that have the same samples.
    pub hash: u64,
    /// The Raft log index since which the samples of the day are unchanged.
    pub from: LogIndex,
    /// The last Raft log index at which the samples of the day are known to be unchanged.
    pub until: LogIndex,
}

/// Computes the digest of a day incrementally, one metric at a time.
#[derive(Debug)]
pub struct DigestBuilder {
    day: i64,
    from: u64,
    remaining_metrics: Vec<(TenantId, String)>,
    hash: u64,
}

impl Shard {
    /// Records the days whose samples the log entry at `index` changed: `days`, which received
    /// samples, and those affected by a new tombstone or retention cutoff. The tuple argument holds
    /// the number of tombstones and the retention cutoffs from before the entry.
    pub(in crate::shard) fn record_days_changed_by_log_entry(
        &self,
        head: &Head,
        days: &BTreeSet<i64>,
        (tombstone_count, floor, series_floors): (usize, i64, Arc<SeriesFloors>),
        index: u64,
    ) {
        if !days.is_empty() {
            self.days.record_days_changed_at_log_index(days, index);
        }
        if let Some(tombstone) = head.tombstones.get(tombstone_count) {
            self.days.record_sample_visibility_change(index, |day| {
                ranges_overlap(tombstone.range, time_range_of_day(day))
            });
        } else if !Arc::ptr_eq(&head.series_floors, &series_floors) {
            self.days.record_sample_visibility_change(index, |day| {
                series_floors.expired_series_may_differ_on_day(&head.series_floors, day)
            });
        } else if head.floor != floor {
            let between = day_number_of_timestamp(head.floor.min(floor))
                ..=day_number_of_timestamp(head.floor.max(floor));
            self.days
                .record_sample_visibility_change(index, |day| between.contains(&day));
        }
    }

    /// Returns a description of the first corruption found in this shard, if any.
    pub fn first_corruption_message(&self) -> Option<String> {
        self.first_corruption_outside_day_files().or_else(|| {
            self.corrupt_day_files()
                .into_iter()
                .next()
                .map(|file| file.reason)
        })
    }

    /// Verifies the checksums of about `max_bytes` of the records of `day` (`None` for the state
    /// records), starting at `from`. Returns the bytes read and the position at which to resume,
    /// which is `None` at the end. An error names the corrupt record.
    pub fn verify_checksums(
        &self,
        day: Option<i64>,
        from: Option<CheckedUpTo>,
        max_bytes: u64,
    ) -> Result<(u64, Option<CheckedUpTo>), StorageError> {
        let (families, prefix): (&[Family], _) = match day {
            Some(day) => (
                &[Family::Pages, Family::Index],
                keys::shard_day_key_prefix(day, self.id),
            ),
            None => (&[Family::State], self.id.0.to_be_bytes().to_vec()),
        };

        if from.is_none() && !day.is_some_and(|day| self.is_fully_in_day_file(day)) {
            // Evict cached blocks, or frequently read data would never be checked on disk and its
            // corruption would only show at the next start.
            let until = key_prefix_exclusive_upper_bound(&prefix).unwrap_or_else(|| vec![0xff; 10]);
            families
                .iter()
                .try_for_each(|family| self.kv.evict_from_caches(*family, &prefix, &until))?;
        }

        let file = (day.and_then(|day| self.days.get(day).file)).filter(|file| !file.is_pending());
        let (first_family, mut key) = match from {
            None => (0, prefix.clone()),
            Some(CheckedUpTo::Record(family, key)) => (family, key),
            Some(CheckedUpTo::File(offset)) => {
                let Some(file) = file else {
                    return Ok((0, None));
                };
                let bytes = file.read_checksum_verified_bytes(offset, max_bytes)?.len() as u64;
                return Ok((
                    bytes,
                    (offset + bytes < file.record.id.size)
                        .then_some(CheckedUpTo::File(offset + bytes)),
                ));
            }
        };

        let mut bytes = 0;
        for (family_index, family) in families.iter().enumerate().skip(first_family) {
            let mut cursor = self.kv.open_uncached_cursor(*family);
            cursor.seek(&key);
            while let Some((record_key, value)) = cursor.current_record_with_prefix(&prefix)? {
                if bytes >= max_bytes {
                    return Ok((
                        bytes,
                        Some(CheckedUpTo::Record(family_index, record_key.to_vec())),
                    ));
                }
                bytes += (record_key.len() + value.len()) as u64;
                let checked = match family {
                    Family::Pages => verify_page_decodes(value),
                    Family::Index => verify_label_index_record(record_key, value),
                    _ => decode_checksummed_record(persist::STATE_VERSION, value)
                        .map(|_| ())
                        .map_err(|e| e.to_string()),
                };
                checked.map_err(|reason| {
                    self.report_corruption(&describe_database_record(*family, record_key), reason)
                })?;
                cursor.move_to_next_key();
            }
            key.clone_from(&prefix);
        }

        Ok((
            bytes,
            file.map(|file| file.evict_from_os_cache().map(|()| CheckedUpTo::File(0)))
                .transpose()?,
        ))
    }

    /// Returns whether a day ended at least `late_window_ms` before the newest leader time in the
    /// applied log entries, so that few further samples are expected for it.
    pub fn is_day_over(&self, day: i64) -> bool {
        let end = day.saturating_add(1).saturating_mul(DAY_MS);
        self.state.read().head.clock >= end.saturating_add(self.config.late_window_ms)
    }

    /// Starts computing the digest of a day.
    pub fn begin_hashing_samples_of_day(
        self: &Arc<Self>,
        day: i64,
    ) -> Result<DigestBuilder, Failure> {
        let from = self.days.log_index_of_last_day_change(day);
        let tenants = self.state.read().head.tenants.clone();
        let mut remaining_metrics = Vec::new();
        for tenant in tenants {
            let request = self.select_request_for_metric(day, &tenant, MatchOp::NotEqual, "")?;
            let names = self
                .series_reader()
                .label_values(&request, METRIC_NAME_LABEL, 0)?;
            remaining_metrics.extend(
                names
                    .into_iter()
                    .chain([String::new()])
                    .map(|name| (tenant.clone(), name)),
            );
        }
        Ok(DigestBuilder {
            day,
            from,
            remaining_metrics,
            hash: 0,
        })
    }

    /// Adds further metrics to the digest until about `max_samples` are read. Returns the number of
    /// samples read, or 0 when no metric is left.
    pub fn hash_next_metrics_into_day_digest(
        self: &Arc<Self>,
        builder: &mut DigestBuilder,
        max_samples: u64,
    ) -> Result<u64, Failure> {
        let mut samples = 0;
        let mut data = SeriesData::default();
        let mut bytes = Vec::new();

        while samples < max_samples
            && let Some((tenant, name)) = builder.remaining_metrics.pop()
        {
            let request =
                self.select_request_for_metric(builder.day, &tenant, MatchOp::Equal, &name)?;
            let reader = self.series_reader();
            let mut series = reader.select(&request)?;
            while series.next_series(&mut data)? {
                if data.timestamps.is_empty() {
                    continue;
                }

                samples += data.timestamps.len() as u64;
                bytes.clear();
                bytes.extend_from_slice(tenant.as_str().as_bytes());
                encode_series_for_digest(&data, &mut bytes);
                // The series' hashes are added, so that the digest does not depend on series order,
                // which differs on replicas that have removed series from memory.
                builder.hash = builder.hash.wrapping_add(xxh3_64(&bytes));
            }

            // Count one extra sample per metric. Otherwise a metric without samples could make this
            // function return 0, which tells the caller that all metrics are hashed.
            samples += 1;
        }
        Ok(samples)
    }

    /// Returns the digest of a fully read day, or `None` if the day has changed since the digest
    /// was started.
    pub fn finish_day_digest(&self, builder: &DigestBuilder) -> Option<Digest> {
        self.revalidate_day_digest(
            builder.day,
            Digest {
                hash: builder.hash,
                from: LogIndex(builder.from),
                until: LogIndex(builder.from),
            },
        )
    }

    /// Marks `digest`, the hash of a day's samples, as valid up to the current Raft log index.
    /// Returns `None` if the day's samples have changed since it was computed.
    pub fn revalidate_day_digest(&self, day: i64, digest: Digest) -> Option<Digest> {
        // Holding the state lock keeps log entries from being applied between reading the day's
        // last change and the current index.
        let state = self.state.read();
        let is_unchanged = self.days.log_index_of_last_day_change(day) == digest.from.0;
        is_unchanged.then_some(Digest {
            until: LogIndex(state.mark.index),
            ..digest
        })
    }

    fn select_request_for_metric(
        &self,
        day: i64,
        tenant: &TenantId,
        op: MatchOp,
        name: &str,
    ) -> Result<SelectRequest, Failure> {
        let matcher = Matcher::new(METRIC_NAME_LABEL, op, name)
            .map_err(|error| Failure::internal(error.to_string()))?;
        Ok(SelectRequest {
            tenant: tenant.clone(),
            matchers: vec![matcher],
            range: time_range_of_day(day),
            budget: QueryBudget::new(MAX_METRIC_MEMORY),
        })
    }
}

/// Appends the labels and samples of a series to `out`, in a form that does not depend on page
/// boundaries.
fn encode_series_for_digest(data: &SeriesData, out: &mut Vec<u8>) {
    out.extend_from_slice(data.labels.as_bytes());
    let mut histograms = data.histograms.iter().peekable();
    for (row, (timestamp, value)) in (0u32..).zip(data.timestamps.iter().zip(&data.values)) {
        out.extend_from_slice(&timestamp.to_le_bytes());
        match histograms.next_if(|(at, _)| *at == row) {
            None => out.extend_from_slice(&value.to_bits().to_le_bytes()),
            Some((_, histogram)) => {
                // Counter reset hints depend on page boundaries, so they are left out of the
                // digest.
                let is_gauge = histogram.reset_hint == ResetHint::Gauge;
                let reset_hint = if is_gauge {
                    ResetHint::Gauge
                } else {
                    ResetHint::Unknown
                };
                encode_histogram(
                    None,
                    &Histogram {
                        reset_hint,
                        ..Histogram::clone(histogram)
                    },
                    out,
                );
            }
        }
        let start = data.starts.get(row as usize).copied().unwrap_or(0);
        out.extend_from_slice(&start.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::{Node, SERIES, START, build_shard_write_batch};

    fn compute_day_digest(shard: &Arc<Shard>, day: i64) -> Option<Digest> {
        let mut builder = shard.begin_hashing_samples_of_day(day).unwrap();
        while shard
            .hash_next_metrics_into_day_digest(&mut builder, 1000)
            .unwrap()
            > 0
        {}
        shard.finish_day_digest(&builder)
    }

    fn build_test_node_with_flushed_samples(flush_every: i64) -> Node {
        let mut node = Node::new();
        for step in 0..150_i64 {
            let timestamp = START + step * 1_000_000;
            let samples: Vec<_> = (0..SERIES)
                .map(|i| (i, vec![(timestamp, (step * 31 + i as i64) as u64)]))
                .collect();
            node.write_batch(build_shard_write_batch(&samples, None));
            if step % flush_every == 0 {
                node.shard.flush().unwrap();
                node.shard.run_maintenance_step(u64::MAX).unwrap();
            }
        }
        node.shard.flush().unwrap();
        node
    }

    fn verify_all_checksums(shard: &Shard, day: Option<i64>) -> Result<u64, StorageError> {
        let mut read = 0;
        let mut position = None;
        loop {
            let (bytes, next) = shard.verify_checksums(day, position, 1000)?;
            read += bytes;
            let Some(next) = next else { return Ok(read) };
            position = Some(next);
        }
    }

    #[test]
    fn day_digest_is_independent_of_page_boundaries() {
        let a = build_test_node_with_flushed_samples(7);
        let mut b = build_test_node_with_flushed_samples(40);
        let day = day_number_of_timestamp(START) + 1;
        let digest_a = compute_day_digest(&a.shard, day).unwrap();
        let digest_b = compute_day_digest(&b.shard, day).unwrap();
        assert_eq!(digest_a.hash, digest_b.hash);
        assert_ne!(
            Some(digest_a.hash),
            compute_day_digest(&a.shard, day + 1).map(|digest| digest.hash)
        );

        // Samples of another day keep the digest valid; new samples of the same day invalidate it.
        let batch_at = |timestamp| build_shard_write_batch(&[(0, vec![(timestamp, 7)])], None);
        b.write_batch(batch_at(START + 5 * DAY_MS));
        assert!(
            b.shard
                .revalidate_day_digest(day, digest_b)
                .is_some_and(|revalidated| revalidated.until > digest_b.until)
        );
        b.write_batch(batch_at(START + 100_000));
        assert_eq!(b.shard.revalidate_day_digest(day, digest_b), None);
        assert_ne!(
            compute_day_digest(&b.shard, day).unwrap().hash,
            digest_a.hash
        );
    }

    #[test]
    fn scrub_reads_all_records_and_names_the_corrupt_one() {
        let node = build_test_node_with_flushed_samples(20);
        let day = day_number_of_timestamp(START) + 1;
        assert!(verify_all_checksums(&node.shard, Some(day)).unwrap() > 1000);
        assert!(verify_all_checksums(&node.shard, None).unwrap() > 1000);
        assert_eq!(node.shard.first_corruption_message(), None);

        let key = node
            .kv
            .list_keys(Family::Pages)
            .into_iter()
            .find(|key| keys::day_of_database_key(key) == Some(day));
        node.kv
            .corrupt_value(Family::Pages, &key.unwrap(), |value| {
                *value.last_mut().unwrap() ^= 1
            });
        let error = verify_all_checksums(&node.shard, Some(day))
            .unwrap_err()
            .to_string();
        assert!(error.contains(&format!("page of day {day}")), "{error}");
        assert_eq!(node.shard.first_corruption_message(), Some(error));
    }
}
