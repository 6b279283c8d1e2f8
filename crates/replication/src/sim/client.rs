//! Records the writes of simulated clients and checks their reads against them (invariants I1 to
//! I3, I5 and I6).
//!
//! A write is acknowledged or unknown, never "failed": an unacknowledged write is resent unchanged
//! and may already be stored. A read must return everything that was acknowledged or returned to
//! any client before it began, each sample once, and nothing that was never sent.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{SeriesData, SeriesSource, ShardBatch};
use model::{Failure, ShardId};

use crate::node_test::{START_MS, build_test_write_batch, test_sample_value_for_series_and_step};

/// Identifies a sample by its series number and time step.
pub(crate) type SampleKey = (usize, i64);

/// The result of reading a shard: samples ordered by series and time, with the bits of their
/// values.
pub(crate) type VisibleSamples = Vec<(SampleKey, u64)>;

/// A write batch that a simulated client has sent and that is not acknowledged yet.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) shard: ShardId,
    pub(crate) series: std::ops::Range<usize>,
    pub(crate) step: i64,
    /// Whether an attempt to send the batch is in flight.
    pub(crate) is_in_flight: bool,
}

impl Write {
    pub(crate) fn to_shard_batch(&self) -> Arc<ShardBatch> {
        build_test_write_batch(self.series.clone(), self.step)
    }
}

/// For each written sample, the simulated time from which every read must return it. `None` means
/// that a read may return it but need not.
type VisibleSince = BTreeMap<SampleKey, Option<u64>>;

/// The history of the writes and reads of all clients.
#[derive(Default)]
pub(crate) struct History {
    shards: BTreeMap<ShardId, VisibleSince>,
    /// The writes that were sent but are not acknowledged yet, by write id.
    pub(crate) unacknowledged: BTreeMap<u64, Write>,
    last_write_id: u64,
    next_steps: BTreeMap<(ShardId, usize), i64>,
    pub(crate) acked: u64,
    pub(crate) unknown: u64,
    pub(crate) reads: u64,
}

impl History {
    /// Records that the simulated client `client` starts a write with one sample for each of
    /// `width` series, at its next timestamp. Returns the write's id.
    pub(crate) fn record_write_start(
        &mut self,
        shard: ShardId,
        client: usize,
        width: usize,
    ) -> u64 {
        let step = self.next_steps.entry((shard, client)).or_default();
        let write = Write {
            shard,
            series: client * 100..client * 100 + width,
            step: *step,
            is_in_flight: true,
        };
        *step += 1;
        let visible_since = self.shards.entry(shard).or_default();
        visible_since.extend(
            write
                .series
                .clone()
                .map(|series| ((series, write.step), None)),
        );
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
        let visible_since = self.shards.entry(write.shard).or_default();
        for series in write.series {
            let since = visible_since.entry((series, write.step)).or_default();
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
        shard: ShardId,
        began: u64,
        now: u64,
        samples: &VisibleSamples,
    ) -> Result<(), String> {
        self.reads += 1;
        let visible_since = self.shards.entry(shard).or_default();

        let mut last = None;
        for (key, bits) in samples {
            if last == Some(*key) {
                return Err(format!("I2 doubled: series {} step {}", key.0, key.1));
            }
            last = Some(*key);
            if !visible_since.contains_key(key)
                || *bits != test_sample_value_for_series_and_step(key.0, key.1).to_bits()
            {
                return Err(format!(
                    "I3 phantom: series {} step {} bits {bits:x}",
                    key.0, key.1
                ));
            }
        }

        let missing = visible_since.iter().find(|(key, since)| {
            since.is_some_and(|since| since <= began)
                && samples.binary_search_by_key(*key, |(key, _)| *key).is_err()
        });
        if let Some((key, since)) = missing {
            return Err(format!(
                "I1 lost or I5 stale: series {} step {}, must be visible since {since:?}, not in a read that began at {began}",
                key.0, key.1
            ));
        }

        for (key, _) in samples {
            if let Some(since) = visible_since.get_mut(key) {
                *since = Some(since.map_or(now, |since| since.min(now)));
            }
        }
        Ok(())
    }

    /// Returns the number of distinct samples that were ever sent to a shard.
    pub(crate) fn sent_sample_count(&self, shard: ShardId) -> usize {
        self.shards.get(&shard).map_or(0, BTreeMap::len)
    }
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
