//! The working state for deduplicating a write batch from HA pairs of Prometheus replicas: its
//! samples by pair and replica, the decisions so far, and the deduplicated batch. The state is
//! discarded unless the whole batch is accepted for a log entry.

use std::ops::Range;

use hashbrown::HashMap;
use model::seam::{Counts, HaReplica, ShardBatch, ShardSeries};
use model::{Labels, Sample};
use xxhash_rust::xxh3::xxh3_64;

use super::ha_churn::DeferredMarker;
use super::ha_scrapes::ReplicaHash;
use super::ha_series::{PairSeries, SeriesState};
use super::plan_order::{BatchOrder, SampleValue};
use super::planner::Resolved;
use crate::entry::SlotId;

/// The entries of a batch that one HA replica has sent.
pub(super) struct ReplicaPart<'b> {
    pub(super) replica: &'b HaReplica,
    pub(super) hash: ReplicaHash,
    /// The indexes, in the write batch's list of series, of the series that this HA replica sent.
    pub(super) entries: Vec<usize>,
}

/// Groups the entries of a batch by HA pair, and within each pair by replica. A relay (a proxy that
/// forwards for both replicas) interleaves them.
pub(super) fn group_batch_series_by_ha_pair(batch: &ShardBatch) -> Vec<Vec<ReplicaPart<'_>>> {
    let mut pairs: Vec<Vec<ReplicaPart<'_>>> = Vec::new();
    let mut positions = HashMap::new();
    let mut end = 0;
    for run in batch.replicas.chunk_by(|a, b| a == b) {
        let entries = end..end + run.len();
        end = entries.end;
        let Some(replica) = run[0].as_deref() else {
            continue;
        };
        let position = *positions.entry(&replica.pair).or_insert(pairs.len());
        if position == pairs.len() {
            pairs.push(Vec::new());
        }

        let parts = &mut pairs[position];
        match parts
            .iter_mut()
            .find(|part| part.replica.name == replica.name)
        {
            Some(part) => part.entries.extend(entries),
            None => {
                let hash = (xxh3_64(replica.name.as_bytes()) as ReplicaHash).max(1);
                parts.push(ReplicaPart {
                    replica,
                    hash,
                    entries: entries.collect(),
                });
            }
        }
    }
    pairs
}

/// Identifies a series, whether or not it exists in the shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum SeriesKey<'b> {
    Slot(SlotId),
    New(&'b Labels),
}

/// A series of an HA pair. The batch may list it several times.
pub(super) struct ListedSeries<'b> {
    pub(super) key: SeriesKey<'b>,
    /// The first index at which the write batch's list of series contains this series.
    pub(super) entry: usize,
    pub(super) series: PairSeries<'b>,
}

/// A sample sent by one replica of an HA pair.
#[derive(Clone, Copy)]
pub(super) struct ReplicaSample<'b> {
    /// The sample's index in the batch, counting the float samples first and then the histograms.
    pub(super) number: usize,
    /// The position of the sample's series in [`PairBatch::series`].
    pub(super) series: usize,
    pub(super) replica: &'b HaReplica,
    pub(super) hash: ReplicaHash,
    pub(super) timestamp: i64,
    pub(super) value: SampleValue<'b>,
}

/// A batch with series of HA pairs, and the deduplication decisions made for its samples.
pub(super) struct PairBatch<'b> {
    pub(super) batch: &'b ShardBatch,
    pub(super) resolved: Vec<Resolved>,
    pub(super) order: BatchOrder,
    /// Whether the batch came through a relay, which forwards for both HA replicas from one queue.
    pub(super) is_relayed: bool,
    pub(super) series: Vec<ListedSeries<'b>>,
    /// For each series listed in the write batch, its index in `series`, or `None` if it does not
    /// come from an HA pair.
    series_positions: Vec<Option<usize>>,
    /// For each sample of the write batch, whether HA deduplication drops it. Indexed by
    /// [`ReplicaSample::number`].
    is_dropped: Vec<bool>,
    /// The new timestamps of the staleness markers that HA deduplication stores at another time
    /// than they were sent with, keyed by [`ReplicaSample::number`].
    moved_markers: HashMap<usize, i64>,
    /// For each series listed in the write batch, whether the stored samples come from the other HA
    /// replica. If so, the exemplars sent with it are dropped too.
    pub(super) is_written_by_other: Vec<bool>,
    /// The deferred staleness markers, each with its HA pair and batch entry. Their series refs are
    /// filled in once the batch is planned.
    pub(super) deferred_markers: Vec<(&'b Labels, usize, DeferredMarker)>,
    pub(super) gap_filling_samples: u64,
    pub(super) too_late_samples: u64,
}

impl<'b> PairBatch<'b> {
    /// Starts deduplicating `batch`. `load` returns the deduplication state of the series at a
    /// given index in the batch.
    pub(super) fn new(
        batch: &'b ShardBatch,
        resolved: Vec<Resolved>,
        order: BatchOrder,
        mut load: impl FnMut(usize, Resolved, SeriesKey<'b>) -> PairSeries<'b>,
    ) -> Self {
        let mut series = Vec::with_capacity(resolved.len());
        let mut series_of = vec![None; resolved.len()];
        let mut positions = HashMap::with_capacity(resolved.len());

        for (entry, (resolved, replica)) in resolved.iter().zip(&batch.replicas).enumerate() {
            let key = match (replica, resolved.slot_id(), &batch.series[entry]) {
                (Some(_), Some(slot_id), _) => SeriesKey::Slot(slot_id),
                (Some(_), None, ShardSeries::New { labels, .. }) => SeriesKey::New(labels),
                _ => continue,
            };
            series_of[entry] = Some(*positions.entry(key).or_insert_with(|| {
                series.push(ListedSeries {
                    key,
                    entry,
                    series: load(entry, *resolved, key),
                });
                series.len() - 1
            }));
        }

        Self {
            batch,
            resolved,
            order,
            is_relayed: batch.is_relayed || HaReplica::are_from_multiple_servers(&batch.replicas),
            series,
            series_positions: series_of,
            is_dropped: vec![false; batch.samples.len() + batch.histograms.len()],
            moved_markers: HashMap::new(),
            is_written_by_other: vec![false; batch.series.len()],
            deferred_markers: Vec::new(),
            gap_filling_samples: 0,
            too_late_samples: 0,
        }
    }

    /// Returns the deduplication state of the write batch's series at index `entry`, if it comes
    /// from an HA pair.
    pub(super) fn ha_series_at_batch_index(&self, entry: usize) -> Option<&PairSeries<'b>> {
        Some(&self.series[(*self.series_positions.get(entry)?)?].series)
    }

    /// Returns the samples that one HA replica sent in the write batch. Samples outside the
    /// accepted time range are left out of deduplication, so that they are rejected later as usual.
    pub(super) fn samples_sent_by_ha_replica(
        &self,
        part: &ReplicaPart<'b>,
    ) -> Vec<ReplicaSample<'b>> {
        let replica = part.replica;
        let hash = part.hash;
        let mut samples = Vec::with_capacity(part.entries.len());
        for entry in &part.entries {
            let Some(&Some(series)) = self.series_positions.get(*entry) else {
                continue;
            };
            for (number, timestamp, value) in samples_of_series_in_write_batch(self.batch, *entry) {
                if self.order.accepted_times.contains(&timestamp) {
                    samples.push(ReplicaSample {
                        number,
                        series,
                        replica,
                        hash,
                        timestamp,
                        value,
                    });
                }
            }
        }
        samples
    }

    pub(super) fn drop_sample(&mut self, sample: &ReplicaSample<'_>) {
        self.is_dropped[sample.number] = true;
    }

    pub(super) fn drop_too_late_sample(&mut self, sample: &ReplicaSample<'_>) {
        self.drop_sample(sample);
        self.too_late_samples += 1;
    }

    pub(super) fn set_staleness_marker_timestamp(
        &mut self,
        sample: &ReplicaSample<'_>,
        timestamp: i64,
    ) {
        self.moved_markers.insert(sample.number, timestamp);
    }

    /// Returns the HA deduplication state of each series, with the first index at which the write
    /// batch lists the series.
    pub(super) fn series_deduplication_states(&self) -> impl Iterator<Item = (usize, SeriesState)> {
        self.series
            .iter()
            .map(|listed| (listed.entry, listed.series.state))
    }

    /// Returns the write batch without the samples and exemplars that HA deduplication dropped
    /// (`None` if it is unchanged), and how many were dropped. If the batch lists a series several
    /// times, all its samples move to the first occurrence in time order, whichever replicas sent
    /// them.
    pub(super) fn deduplicated_batch(&self) -> (Option<ShardBatch>, Counts) {
        let batch = self.batch;
        let is_written_by_other = |entry: &u32| {
            self.is_written_by_other
                .get(*entry as usize)
                .is_some_and(|is| *is)
        };
        let is_unchanged = !self.is_relayed
            && self.moved_markers.is_empty()
            && !self.is_dropped.contains(&true)
            && !batch
                .exemplars
                .iter()
                .any(|(entry, _)| is_written_by_other(entry));
        if is_unchanged {
            return (None, Counts::default());
        }

        let mut samples = Vec::new();
        for (entry, series) in self.series_positions.iter().enumerate() {
            let first = series.map_or(entry, |series| self.series[series].entry);
            for (number, timestamp, _) in samples_of_series_in_write_batch(batch, entry) {
                if !self.is_dropped[number] {
                    samples.push((
                        first,
                        self.moved_markers
                            .get(&number)
                            .copied()
                            .unwrap_or(timestamp),
                        number,
                    ));
                }
            }
        }
        samples.sort_unstable();

        let mut kept = batch.clone();
        kept.exemplars
            .retain(|(entry, _)| !is_written_by_other(entry));
        (
            kept.samples,
            kept.starts,
            kept.histograms,
            kept.histogram_starts,
        ) = Default::default();
        let mut samples = samples.into_iter().peekable();
        for (entry, end) in kept.ends.iter_mut().enumerate() {
            while let Some((_, timestamp, number)) = samples.next_if(|(first, ..)| *first == entry)
            {
                if let Some(number) = number.checked_sub(batch.samples.len()) {
                    kept.histograms
                        .push((timestamp, batch.histograms[number].1.clone()));
                    kept.histogram_starts
                        .extend(batch.histogram_starts.get(number));
                } else {
                    kept.samples.push(Sample {
                        timestamp,
                        value: batch.samples[number].value,
                    });
                    kept.starts.extend(batch.starts.get(number));
                }
            }
            *end = (kept.samples.len() as u32, kept.histograms.len() as u32);
        }

        let dropped = Counts {
            samples: (batch.samples.len() - kept.samples.len()) as u64,
            histograms: (batch.histograms.len() - kept.histograms.len()) as u64,
            exemplars: (batch.exemplars.len() - kept.exemplars.len()) as u64,
        };
        (Some(kept), dropped)
    }
}

/// Returns the index ranges of the floats and of the histograms that belong to the write batch's
/// series at index `entry`.
fn sample_index_ranges_of_series_in_batch(
    batch: &ShardBatch,
    entry: usize,
) -> (Range<usize>, Range<usize>) {
    let from = entry
        .checked_sub(1)
        .and_then(|before| batch.ends.get(before))
        .copied()
        .unwrap_or((0, 0));
    let until = batch.ends.get(entry).copied().unwrap_or(from);
    (
        from.0 as usize..until.0 as usize,
        from.1 as usize..until.1 as usize,
    )
}

/// Returns the samples of the write batch's series at index `entry`, each with its index in the
/// batch ([`ReplicaSample::number`]).
fn samples_of_series_in_write_batch(
    batch: &ShardBatch,
    entry: usize,
) -> impl Iterator<Item = (usize, i64, SampleValue<'_>)> {
    let (floats, histograms) = sample_index_ranges_of_series_in_batch(batch, entry);
    let floats = floats.filter_map(|number| {
        let sample = batch.samples.get(number)?;
        Some((
            number,
            sample.timestamp,
            SampleValue::Float(sample.value.to_bits()),
        ))
    });
    floats.chain(histograms.filter_map(|number| {
        let (timestamp, histogram) = batch.histograms.get(number)?;
        Some((
            batch.samples.len() + number,
            *timestamp,
            SampleValue::Histogram(histogram),
        ))
    }))
}
