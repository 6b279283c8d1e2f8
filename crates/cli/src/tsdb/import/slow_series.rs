//! The samples of series whose interval is too long to show within a window or a block.
//!
//! A window can hold one replica's sample of such a series, while the other replica's counterpart is in another block. These
//! samples are collected from all blocks beforehand, so that a window can be merged with its neighbours in view.

use formats::import::is_stale_at;
use model::seam::SeriesData;
use model::{Labels, TimeRange};

use super::merge::ReplicaName;

/// A sample is slow if its neighbours in the block are further away than this. Hourly series have
/// two samples in every window.
const MIN_DISTANCE_MS: u64 = 65 * 60_000;
/// The number of samples taken from each replica on each side of a window. Enough for the audit to
/// compare densities.
const NEIGHBOURS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlowSample {
    series: u64,
    /// An index into [`SlowSamples::replicas`].
    replica: usize,
    timestamp: i64,
    value_bits: u64,
}

#[derive(Default)]
pub(super) struct SlowSamples {
    replicas: Vec<ReplicaName>,
    samples: Vec<SlowSample>,
}

/// Finds the slow samples of one series of a block, chunk by chunk.
#[derive(Default)]
pub(super) struct SlowSampleFinder {
    previous: Option<i64>,
    /// The timestamps and values of the slow samples so far. The last one is removed again if its
    /// successor turns out to be close.
    found: Vec<(i64, f64)>,
}

impl SlowSampleFinder {
    pub(super) fn add_chunk(&mut self, chunk: &SeriesData) {
        for (position, &timestamp) in chunk.timestamps.iter().enumerate() {
            match self.previous.replace(timestamp) {
                Some(previous) if previous.abs_diff(timestamp) <= MIN_DISTANCE_MS => {
                    // A repeated chunk does not make a series fast.
                    self.found.pop_if(|(last, _)| *last == previous && previous != timestamp);
                }
                _ if is_stale_at(chunk, position) => self.found.push((timestamp, model::stale_nan())),
                _ => self.found.push((timestamp, chunk.values[position])),
            }
        }
    }
}

impl SlowSamples {
    pub(super) fn add_series(&mut self, labels: &Labels, name: ReplicaName, finder: SlowSampleFinder) {
        if finder.found.is_empty() {
            return;
        }

        let series = labels.hash128() as u64;
        let replica = self.replicas.iter().position(|existing| *existing == name).unwrap_or_else(|| {
            self.replicas.push(name);
            self.replicas.len() - 1
        });
        for (timestamp, value) in finder.found {
            self.samples.push(SlowSample { series, replica, timestamp, value_bits: value.to_bits() });
        }
    }

    /// Sorts and deduplicates the samples. Must be called before
    /// [`SlowSamples::neighbours_of_range`].
    pub(super) fn sort(&mut self) {
        self.samples.sort_unstable();
        self.samples.dedup_by_key(|sample| (sample.series, sample.replica, sample.timestamp));
    }

    /// Returns the nearest samples of each replica outside `range`, or nothing if they have no
    /// regular interval.
    pub(super) fn neighbours_of_range(
        &self,
        labels: &Labels,
        range: TimeRange,
    ) -> Vec<(ReplicaName, SeriesData)> {
        let series = labels.hash128() as u64;
        let start = self.samples.partition_point(|sample| sample.series < series);
        let end = self.samples.partition_point(|sample| sample.series <= series);

        let mut neighbours = Vec::new();
        let mut distances = Vec::new();
        let mut remaining = &self.samples[start..end];
        while let Some(&SlowSample { replica, .. }) = remaining.first() {
            let replica_samples;
            (replica_samples, remaining) =
                remaining.split_at(remaining.partition_point(|sample| sample.replica == replica));

            let first = replica_samples.partition_point(|sample| sample.timestamp <= range.after);
            let last = replica_samples.partition_point(|sample| sample.timestamp <= range.until);
            let nearest = &replica_samples
                [first.saturating_sub(NEIGHBOURS)..replica_samples.len().min(last + NEIGHBOURS)];
            distances.extend(nearest.windows(2).map(|pair| pair[1].timestamp.abs_diff(pair[0].timestamp)));

            let outside = nearest.iter().filter(|sample| !range.contains(sample.timestamp));
            let (stamps, values) =
                outside.map(|sample| (sample.timestamp, f64::from_bits(sample.value_bits))).unzip();
            let data =
                SeriesData { labels: labels.clone(), timestamps: stamps, values, ..SeriesData::default() };
            if !data.timestamps.is_empty() {
                neighbours.push((self.replicas[replica].clone(), data));
            }
        }

        // Sporadic samples that are hours apart are separate events, and none of them may be left out.
        distances.sort_unstable();
        let has_interval = distances.windows(2).any(|pair| pair[1] - pair[0] <= pair[0] / 100);
        if has_interval { neighbours } else { Vec::new() }
    }
}
