//! Records the writes of simulated clients and checks their reads against them (invariants I1 to
//! I3, I5 and I6).
//!
//! A write is acknowledged or unknown, never "failed": an unacknowledged write is resent unchanged
//! and may already be stored. A read must return everything that was acknowledged or returned to
//! any client before it began, each sample once, and nothing that was never sent.
//!
//! Each call addresses the keys of one of the cluster's first shards. After splits, it goes to all
//! shards that the node's map has for these keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{ReadLevel, SeriesData, SeriesSource};
use model::{Failure, ShardId};

use crate::node_test::{
    FIRST_SPREAD_SERIES, START_MS, build_test_write_batch, placement_key_of_series,
    test_sample_value_for_series_and_step,
};
use crate::shard::LocalShards;

/// A first and a last placement key.
pub(crate) type Keys = (u64, u64);

/// Identifies a sample by its series number and time step.
pub(crate) type SampleKey = (usize, i64);

/// The result of reading a shard: samples ordered by series and time, with the bits of their
/// values.
pub(crate) type VisibleSamples = Vec<(SampleKey, u64)>;

/// A write batch that a simulated client has sent and that is not acknowledged yet.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) keys: Keys,
    series: Vec<usize>,
    step: i64,
    /// Whether an attempt to send the batch is in flight.
    pub(crate) is_in_flight: bool,
}

impl Write {
    /// Sends each series to its shard, and returns whether all are acknowledged.
    pub(crate) async fn send(self, local: &Arc<LocalShards>) -> bool {
        let mut by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        let map = local.context.shard_map.load_full();
        for series in self.series {
            let shard = map.shard_for_key(placement_key_of_series(series));
            by_shard.entry(shard).or_default().push(series);
        }
        for (shard, series) in by_shard {
            let batch = build_test_write_batch(series, self.step);
            let Ok(report) = local.route_write(shard, batch).await else {
                return false;
            };
            assert!(
                report.rejected.is_empty(),
                "I4 a valid batch was rejected: {report:?}"
            );
        }
        true
    }
}

/// For each written sample, the simulated time from which every read must return it. `None` means
/// that a read may return it but need not.
type VisibleSince = BTreeMap<SampleKey, Option<u64>>;

/// The history of the writes and reads of all clients.
#[derive(Default)]
pub(crate) struct History {
    visible_since: VisibleSince,
    /// The placement key of each written series.
    series_keys: BTreeMap<usize, u64>,
    /// The writes that were sent but are not acknowledged yet, by write id.
    pub(crate) unacknowledged: BTreeMap<u64, Write>,
    last_write_id: u64,
    /// The latest write of each client to each range of keys.
    latest_writes: BTreeMap<(Keys, usize), Write>,
    pub(crate) acked: u64,
    pub(crate) unknown: u64,
    pub(crate) reads: u64,
}

impl History {
    /// Records that the simulated client `client` starts a write with one sample for each of
    /// `width` series, at its next timestamp. Returns the write's id.
    pub(crate) fn record_write_start(&mut self, keys: Keys, client: usize, width: usize) -> u64 {
        let latest = self.latest_writes.entry((keys, client)).or_insert_with(|| {
            let own = (FIRST_SPREAD_SERIES + client * 1000..).take(1000);
            let own = own.map(|series| (series, placement_key_of_series(series)));
            let own = own.filter(|(_, key)| (keys.0..=keys.1).contains(key));
            let own = BTreeMap::from_iter(own.take(width));
            self.series_keys.extend(&own);
            Write {
                keys,
                series: own.into_keys().collect(),
                step: -1,
                is_in_flight: true,
            }
        });
        latest.step += 1;
        let write = latest.clone();
        let samples = write.series.iter().map(|series| (*series, write.step));
        self.visible_since.extend(samples.map(|key| (key, None)));
        self.last_write_id += 1;
        self.unacknowledged.insert(self.last_write_id, write);
        self.last_write_id
    }

    /// Records that a simulated client's write was acknowledged at `now`, after which its samples
    /// must be visible.
    pub(crate) fn record_write_acknowledgement(&mut self, write: u64, now: u64) {
        let Some(write) = self.unacknowledged.remove(&write) else {
            return;
        };
        self.acked += 1;
        for series in write.series {
            let since = self.visible_since.entry((series, write.step)).or_default();
            *since = Some(since.map_or(now, |since| since.min(now)));
        }
    }

    /// Records that an attempt of the write ended with an unknown outcome, so that it is sent
    /// again.
    pub(crate) fn record_unknown_write_outcome(&mut self, write: u64) {
        self.unknown += 1;
        if let Some(write) = self.unacknowledged.get_mut(&write) {
            write.is_in_flight = false;
        }
    }

    /// Checks the samples returned by a read that ran from `began` to `now`, and records that they
    /// must stay visible.
    pub(crate) fn verify_read_against_history(
        &mut self,
        keys: Keys,
        began: u64,
        now: u64,
        samples: &VisibleSamples,
    ) -> Result<(), String> {
        self.reads += 1;

        let mut last = None;
        for (key, bits) in samples {
            if last == Some(*key) {
                return Err(format!("I2 doubled: series {} step {}", key.0, key.1));
            }
            last = Some(*key);
            if !self.visible_since.contains_key(key)
                || !self.is_in_keys(keys, key)
                || *bits != test_sample_value_for_series_and_step(key.0, key.1).to_bits()
            {
                return Err(format!(
                    "I3 phantom: series {} step {} bits {bits:x}",
                    key.0, key.1
                ));
            }
        }

        let missing = self.visible_since.iter().find(|(key, since)| {
            since.is_some_and(|since| since <= began)
                && self.is_in_keys(keys, key)
                && samples.binary_search_by_key(*key, |(key, _)| *key).is_err()
        });
        if let Some((key, since)) = missing {
            return Err(format!(
                "I1 lost or I5 stale: series {} step {}, must be visible since {since:?}, not in a read that began at {began}",
                key.0, key.1
            ));
        }

        for (key, _) in samples {
            if let Some(since) = self.visible_since.get_mut(key) {
                *since = Some(since.map_or(now, |since| since.min(now)));
            }
        }
        Ok(())
    }

    fn is_in_keys(&self, keys: Keys, sample: &SampleKey) -> bool {
        (keys.0..=keys.1).contains(&self.series_keys[&sample.0])
    }

    /// Returns the number of distinct samples that were ever sent to a range of keys.
    pub(crate) fn sent_sample_count(&self, keys: Keys) -> usize {
        let sent = self.visible_since.keys();
        sent.filter(|sample| self.is_in_keys(keys, sample)).count()
    }
}

/// Reads all samples of a range of keys, linearizably.
pub(crate) async fn read_keys(
    local: &Arc<LocalShards>,
    keys: Keys,
) -> Result<VisibleSamples, Failure> {
    let shards = (local.context.shard_map.load()).shards_in_key_range(keys.0, keys.1);
    let mut samples = VisibleSamples::new();
    for shard in shards {
        let source = local.route_read(shard, ReadLevel::Linearizable).await?;
        samples.extend(read_all_samples(source.as_ref())?);
    }
    samples.sort_unstable();
    Ok(samples)
}

/// Reads the samples of all series in `source`, sorted by series and time.
pub(crate) fn read_all_samples(source: &dyn SeriesSource) -> Result<VisibleSamples, Failure> {
    let mut samples = VisibleSamples::new();
    let mut iter = source.select(&crate::node_test::select_all_request())?;
    let mut data = SeriesData::default();
    while iter.next_series(&mut data)? {
        let number = data.labels.get("n").and_then(|n| n.parse().ok());
        let series: usize = number
            .ok_or_else(|| Failure::internal("a read returned a series that no client wrote"))?;
        for (timestamp, value) in data.timestamps.iter().zip(&data.values) {
            samples.push(((series, (timestamp - START_MS) / 1000), value.to_bits()));
        }
    }
    samples.sort_unstable();
    Ok(samples)
}
