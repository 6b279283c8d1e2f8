//! Collects isolated samples: those of series whose sample interval is too long to infer from one
//! time window or one block.
//!
//! A window can hold one replica's sample of such a series, while the other replica's counterpart
//! is in another block. These samples are collected from all blocks beforehand, so that merging a
//! window can take the samples before and after it into account.

use formats::import::is_staleness_marker_at_position;
use model::seam::SeriesData;
use model::{Labels, TimeRange};

use super::merge::ReplicaName;

/// A sample counts as isolated if its neighbours in the block are more than this many milliseconds
/// away. Hourly series need no special handling, because they have two samples in every window.
const MIN_DISTANCE_MS: u64 = 65 * 60_000;
/// The number of isolated samples (those far apart in time) taken from each HA replica on each side
/// of an import time window. It is enough to compare the sample density of the merged series with
/// that of the replicas.
const NEIGHBOURS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IsolatedSample {
    series_hash: u64,
    /// The replica that the sample belongs to, as an index into [`IsolatedSamples::replicas`].
    replica: usize,
    timestamp: i64,
    value_bits: u64,
}

#[derive(Default)]
pub(super) struct IsolatedSamples {
    replicas: Vec<ReplicaName>,
    samples: Vec<IsolatedSample>,
}

/// Finds the isolated samples (those far from their neighbours in time) of one series of a block,
/// chunk by chunk.
#[derive(Default)]
pub(super) struct IsolatedSampleFinder {
    previous: Option<i64>,
    /// The timestamps and values of the isolated samples found so far. The last one is removed
    /// again if the next sample turns out to be close to it.
    found: Vec<(i64, f64)>,
}

impl IsolatedSampleFinder {
    pub(super) fn add_chunk(&mut self, chunk: &SeriesData) {
        for (position, &timestamp) in chunk.timestamps.iter().enumerate() {
            match self.previous.replace(timestamp) {
                Some(previous) if previous.abs_diff(timestamp) <= MIN_DISTANCE_MS => {
                    // The previous sample still counts as isolated (far from its neighbours in
                    // time) if this one merely repeats its timestamp, as in a duplicated chunk.
                    self.found
                        .pop_if(|(last, _)| *last == previous && previous != timestamp);
                }
                _ if is_staleness_marker_at_position(chunk, position) => {
                    self.found.push((timestamp, model::stale_nan()))
                }
                _ => self.found.push((timestamp, chunk.values[position])),
            }
        }
    }
}

impl IsolatedSamples {
    pub(super) fn add_series(
        &mut self,
        labels: &Labels,
        name: ReplicaName,
        finder: IsolatedSampleFinder,
    ) {
        if finder.found.is_empty() {
            return;
        }

        let series_hash = labels.hash128() as u64;
        let replica = self.number_of_replica(name);
        for (timestamp, value) in finder.found {
            self.samples.push(IsolatedSample {
                series_hash,
                replica,
                timestamp,
                value_bits: value.to_bits(),
            });
        }
    }

    fn number_of_replica(&mut self, name: ReplicaName) -> usize {
        let known = self.replicas.iter().position(|existing| *existing == name);
        known.unwrap_or_else(|| {
            self.replicas.push(name);
            self.replicas.len() - 1
        })
    }

    pub(super) fn append(&mut self, other: Self) {
        let names = other.replicas.into_iter();
        let numbers = Vec::from_iter(names.map(|name| self.number_of_replica(name)));
        let renumbered = other.samples.into_iter().map(|sample| IsolatedSample {
            replica: numbers[sample.replica],
            ..sample
        });
        self.samples.extend(renumbered);
    }

    /// Returns a line of JSON with the replicas, followed by the samples. `None` if there are none.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        self.samples.first()?;
        let names = self.replicas.iter();
        let names = names.map(|(a, b)| [a, b].map(|labels| Vec::from_iter(labels.iter())));
        let mut out = format!("{}\n", serde_json::json!(Vec::from_iter(names))).into_bytes();
        for it in &self.samples {
            let fields = [
                it.series_hash,
                it.replica as u64,
                it.timestamp.cast_unsigned(),
                it.value_bits,
            ];
            out.extend(fields.into_iter().flat_map(u64::to_le_bytes));
        }
        Some(out)
    }

    /// Decodes the samples whose timestamp `keep` accepts.
    pub(super) fn decode(bytes: &[u8], keep: impl Fn(i64) -> bool) -> Option<Self> {
        let (names, records) = bytes.split_at(bytes.iter().position(|it| *it == b'\n')? + 1);
        let names: Vec<[Vec<(String, String)>; 2]> = serde_json::from_slice(names).ok()?;
        let mut decoded = Self::default();
        for [a, b] in names {
            (decoded.replicas).push((Labels::from_pairs(a).ok()?, Labels::from_pairs(b).ok()?));
        }
        for fields in records.as_chunks::<8>().0.as_chunks::<4>().0 {
            let [series_hash, replica, timestamp, value_bits] = fields.map(u64::from_le_bytes);
            let (replica, timestamp) = (usize::try_from(replica).ok()?, timestamp.cast_signed());
            decoded.replicas.get(replica)?;
            decoded
                .samples
                .extend(keep(timestamp).then_some(IsolatedSample {
                    series_hash,
                    replica,
                    timestamp,
                    value_bits,
                }));
        }
        Some(decoded)
    }

    /// Sorts and deduplicates the samples. Must be called before
    /// [`IsolatedSamples::nearest_samples_outside_range`].
    pub(super) fn sort_and_deduplicate(&mut self) {
        self.samples.sort_unstable();
        self.samples
            .dedup_by_key(|sample| (sample.series_hash, sample.replica, sample.timestamp));
    }

    /// Returns, for each HA replica of the series with `labels`, the nearest samples before and
    /// after `range`. Returns an empty list if the samples have no regular interval.
    pub(super) fn nearest_samples_outside_range(
        &self,
        labels: &Labels,
        range: TimeRange,
    ) -> Vec<(ReplicaName, SeriesData)> {
        let series_hash = labels.hash128() as u64;
        let start = self
            .samples
            .partition_point(|sample| sample.series_hash < series_hash);
        let end = self
            .samples
            .partition_point(|sample| sample.series_hash <= series_hash);

        let mut neighbours = Vec::new();
        let mut distances = Vec::new();
        let mut remaining = &self.samples[start..end];
        while let Some(&IsolatedSample { replica, .. }) = remaining.first() {
            let replica_samples;
            (replica_samples, remaining) =
                remaining.split_at(remaining.partition_point(|sample| sample.replica == replica));

            let first = replica_samples.partition_point(|sample| sample.timestamp <= range.after);
            let last = replica_samples.partition_point(|sample| sample.timestamp <= range.until);
            let nearest = &replica_samples
                [first.saturating_sub(NEIGHBOURS)..replica_samples.len().min(last + NEIGHBOURS)];
            distances.extend(
                nearest
                    .windows(2)
                    .map(|pair| pair[1].timestamp.abs_diff(pair[0].timestamp)),
            );

            let outside = nearest
                .iter()
                .filter(|sample| !range.contains(sample.timestamp));
            let (timestamps, values) = outside
                .map(|sample| (sample.timestamp, f64::from_bits(sample.value_bits)))
                .unzip();
            let data = SeriesData {
                labels: labels.clone(),
                timestamps,
                values,
                ..SeriesData::default()
            };
            if !data.timestamps.is_empty() {
                neighbours.push((self.replicas[replica].clone(), data));
            }
        }

        // Without a regular interval, samples that are hours apart are separate events, and none of
        // them may be dropped as a duplicate.
        distances.sort_unstable();
        let has_interval = distances
            .windows(2)
            .any(|pair| pair[1] - pair[0] <= pair[0] / 100);
        if has_interval { neighbours } else { Vec::new() }
    }
}
