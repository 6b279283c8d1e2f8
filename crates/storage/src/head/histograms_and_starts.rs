//! The native histograms and start timestamps of the series of one target (a source).
//!
//! A histogram has a cell in the tile (the unsealed samples) like a float, but the cell only marks
//! the sample's presence; the histogram itself is stored here. Start timestamps rarely change
//! between samples, so only their changes are kept. Most sources have neither and do not have this
//! structure.

use std::ops::RangeInclusive;
use std::sync::Arc;

use model::Histogram;
use model::seam::SeriesData;

use super::slots::iter_set_bits;
use super::unsealed_histograms::UnsealedHistograms;

/// The decoded size in bytes of the unsealed histograms at which their tile (a target's recent samples) is
/// sealed into chunks, regardless of its row count.
const MAX_OPEN_BYTES: usize = 4 << 20;

/// The native histograms and start timestamps of the series of one target (a source).
#[derive(Clone, Debug, Default)]
pub(crate) struct Extras {
    /// The histograms and start timestamps of each series, indexed by its slot (its position among
    /// the target's series).
    slots: Vec<Option<Box<SlotExtras>>>,
    /// The decoded size of the histograms that are not sealed into chunks yet, in bytes.
    open_bytes: usize,
    /// The size of the newest histograms of all series, in bytes.
    newest_bytes: usize,
}

#[derive(Clone, Debug, Default)]
struct SlotExtras {
    /// The start timestamp of the series' newest sample, or 0 if it is unknown.
    start: i64,
    /// The series' newest sample if it is a histogram, or `None` if it is a float.
    newest_histogram: Option<Arc<Histogram>>,
    /// The changes of the start timestamp among the series' unsealed samples, as (sample timestamp,
    /// new start). The start is 0 before the first change.
    start_changes: Vec<(i64, i64)>,
    histograms: UnsealedHistograms,
}

impl SlotExtras {
    fn record_start_timestamp(&mut self, timestamp: i64, start: i64) {
        self.start = start;
        if self.start_changes.last().map_or(0, |(_, start)| *start) != start {
            self.start_changes.push((timestamp, start));
        }
    }
}

impl Extras {
    fn histograms_and_start_timestamps_of_series(&self, slot: u32) -> Option<&SlotExtras> {
        self.slots.get(slot as usize)?.as_deref()
    }

    fn histograms_and_start_timestamps_of_series_mut(&mut self, slot: u32) -> &mut SlotExtras {
        let at = slot as usize;
        if at >= self.slots.len() {
            self.slots.resize_with(at + 1, || None);
        }
        self.slots[at].get_or_insert_default()
    }

    /// Sets the newest histogram of the series at `slot`.
    pub(crate) fn set_newest_histogram(&mut self, slot: u32, newest: Option<Arc<Histogram>>) {
        let bytes = |it: &Option<Arc<Histogram>>| it.as_ref().map_or(0, |it| it.memory_bytes());
        self.newest_bytes += bytes(&newest);
        let state = self.histograms_and_start_timestamps_of_series_mut(slot);
        let previous = std::mem::replace(&mut state.newest_histogram, newest);
        self.newest_bytes -= bytes(&previous);
    }

    /// Returns the size of the newest histograms of all series, in bytes.
    pub(crate) fn newest_histogram_bytes(&self) -> usize {
        self.newest_bytes
    }

    /// Records that the newest sample of the series at `slot` is a float. Its value is not stored
    /// here.
    pub(crate) fn record_float_sample(&mut self, slot: u32, timestamp: i64, start: i64) {
        if start == 0
            && self
                .histograms_and_start_timestamps_of_series(slot)
                .is_none()
        {
            return;
        }
        self.set_newest_histogram(slot, None);
        let state = self.histograms_and_start_timestamps_of_series_mut(slot);
        state.record_start_timestamp(timestamp, start);
    }

    /// Appends a histogram as the newest sample of the series at `slot`.
    pub(crate) fn append_histogram(
        &mut self,
        slot: u32,
        timestamp: i64,
        histogram: Arc<Histogram>,
        start: i64,
    ) {
        self.open_bytes += histogram.memory_bytes();
        self.set_newest_histogram(slot, Some(Arc::clone(&histogram)));
        let state = self.histograms_and_start_timestamps_of_series_mut(slot);
        state.record_start_timestamp(timestamp, start);
        state.histograms.push(timestamp, histogram);
    }

    /// Returns the newest sample of the series at `slot` if it is a histogram.
    pub(crate) fn newest_histogram(&self, slot: u32) -> Option<&Arc<Histogram>> {
        self.histograms_and_start_timestamps_of_series(slot)?
            .newest_histogram
            .as_ref()
    }

    /// Returns the start timestamp of the newest sample of the series at `slot`, or 0 if it is
    /// unknown.
    pub(crate) fn newest_start_timestamp(&self, slot: u32) -> i64 {
        self.histograms_and_start_timestamps_of_series(slot)
            .map_or(0, |state| state.start)
    }

    /// Returns the start timestamp of the unsealed sample at `timestamp` of the series at `slot`,
    /// or 0 if it is unknown.
    pub(crate) fn start_timestamp_at(&self, slot: u32, timestamp: i64) -> i64 {
        let change = self
            .histograms_and_start_timestamps_of_series(slot)
            .and_then(|state| {
                state
                    .start_changes
                    .iter()
                    .rfind(|(from, _)| *from <= timestamp)
            });
        change.map_or(0, |(_, start)| *start)
    }

    /// Returns the unsealed histogram at `timestamp` of the series at `slot`.
    pub(crate) fn histogram_at(&self, slot: u32, timestamp: i64) -> Option<Arc<Histogram>> {
        let state = self.histograms_and_start_timestamps_of_series(slot)?;
        let (found, histogram) = state.histograms.newest_first(timestamp).last()?;
        (found == timestamp).then_some(histogram)
    }

    /// Adds the histograms and start timestamps of the series at `slot` to its unsealed samples in
    /// `out`, which begin at position `from`.
    pub(crate) fn attach_histograms_and_start_timestamps(
        &self,
        slot: u32,
        from: usize,
        out: &mut SeriesData,
    ) {
        let Some(state) = self.histograms_and_start_timestamps_of_series(slot) else {
            return;
        };
        let Some(first) = out.timestamps.get(from).copied() else {
            return;
        };

        let attached = out.histograms.len();
        for (timestamp, histogram) in state.histograms.newest_first(first) {
            if let Ok(row) = out.timestamps[from..].binary_search(&timestamp) {
                out.histograms.push(((from + row) as u32, histogram));
            }
        }
        out.histograms[attached..].reverse();

        if !state.start_changes.is_empty() {
            out.starts.resize(from, 0);
            let mut next = 0;
            let mut start = 0;
            for row_timestamp in &out.timestamps[from..] {
                while let Some((_, changed)) = state
                    .start_changes
                    .get(next)
                    .filter(|(t, _)| t <= row_timestamp)
                {
                    start = *changed;
                    next += 1;
                }
                out.starts.push(start);
            }
        }
    }

    /// Removes the histograms with timestamps in `range` from the series selected by the bitmap
    /// `slots`.
    pub(crate) fn remove_histograms(&mut self, slots: &[u64], range: &RangeInclusive<i64>) {
        for slot in iter_set_bits(slots) {
            let Some(state) = self.slots.get_mut(slot as usize) else {
                break;
            };
            if let Some(state) = state {
                self.open_bytes -= state.histograms.decoded_bytes();
                state.histograms.retain(|t| !range.contains(&t));
                self.open_bytes += state.histograms.decoded_bytes();
            }
        }
    }

    /// Returns a copy that keeps only the histogram and start timestamp of each series' newest
    /// sample, to carry over when the samples are sealed into chunks.
    pub(crate) fn clone_with_only_newest_samples(&self) -> Self {
        let newest_only = |state: &SlotExtras| {
            let newest_histogram = state.newest_histogram.clone();
            Box::new(SlotExtras {
                start: state.start,
                newest_histogram,
                ..SlotExtras::default()
            })
        };
        let slots = self
            .slots
            .iter()
            .map(|state| state.as_deref().map(newest_only))
            .collect();
        Self {
            slots,
            open_bytes: 0,
            newest_bytes: self.newest_bytes,
        }
    }

    /// Returns whether the unsealed histograms use so much memory that they must be sealed into
    /// chunks.
    pub(crate) fn has_reached_histogram_memory_limit(&self) -> bool {
        self.open_bytes >= MAX_OPEN_BYTES
    }

    /// Returns, for each series, its index within the target and the start timestamp and histogram
    /// of its newest sample. This state is persisted with the in-memory samples.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, i64, Option<&Histogram>)> {
        (0u32..).zip(&self.slots).filter_map(|(slot, state)| {
            state
                .as_ref()
                .map(|s| (slot, s.start, s.newest_histogram.as_deref()))
        })
    }

    /// Restores the start timestamp and histogram of the newest sample of the series at `slot`, as
    /// persisted from [`Extras::iter`].
    pub(crate) fn load_newest_sample(
        &mut self,
        slot: u32,
        start: i64,
        newest: Option<Arc<Histogram>>,
    ) {
        self.set_newest_histogram(slot, newest);
        self.histograms_and_start_timestamps_of_series_mut(slot)
            .start = start;
    }

    /// Restores the histograms and start timestamps of the unsealed samples of the series at
    /// `slot`.
    pub(crate) fn load_unsealed_histograms_and_start_timestamps(
        &mut self,
        slot: u32,
        data: &SeriesData,
    ) {
        let has_only_floats = data.histograms.is_empty() && data.starts.is_empty();
        if has_only_floats
            && self
                .histograms_and_start_timestamps_of_series(slot)
                .is_none_or(|state| state.start_changes.is_empty())
        {
            return;
        }

        let state = self.histograms_and_start_timestamps_of_series_mut(slot);
        let newest_start = state.start;
        for (row, timestamp) in data.timestamps.iter().enumerate() {
            state.record_start_timestamp(*timestamp, data.starts.get(row).copied().unwrap_or(0));
        }
        state.start = newest_start;

        let mut bytes = 0;
        for (row, histogram) in &data.histograms {
            if let Some(timestamp) = data.timestamps.get(*row as usize) {
                state.histograms.push(*timestamp, Arc::clone(histogram));
                bytes += histogram.memory_bytes();
            }
        }
        self.open_bytes += bytes;
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let slot_bytes = |state: &SlotExtras| {
            size_of::<SlotExtras>()
                + state.start_changes.capacity() * 16
                + state.histograms.memory_bytes()
                + state
                    .newest_histogram
                    .as_ref()
                    .map_or(0, |h| h.memory_bytes())
        };
        self.slots.capacity() * 8
            + self
                .slots
                .iter()
                .flatten()
                .map(|state| slot_bytes(state))
                .sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram_with_count(count: f64) -> Arc<Histogram> {
        Arc::new(Histogram {
            count,
            ..Histogram::default()
        })
    }

    fn zero_valued_samples(timestamps: &[i64]) -> SeriesData {
        SeriesData {
            timestamps: timestamps.to_vec(),
            values: vec![0.0; timestamps.len()],
            ..SeriesData::default()
        }
    }

    #[test]
    fn histograms_and_start_timestamps_are_attached_to_unsealed_samples() {
        let mut extras = Extras::default();
        extras.record_float_sample(0, 5, 0);
        assert!(
            extras
                .histograms_and_start_timestamps_of_series(0)
                .is_none(),
            "plain floats allocate no extras"
        );

        extras.append_histogram(3, 10, histogram_with_count(1.0), 7);
        extras.append_histogram(3, 20, histogram_with_count(2.0), 7);
        extras.record_float_sample(3, 30, 7);
        extras.record_float_sample(3, 40, 0);
        assert_eq!(
            (
                extras.newest_histogram(3).is_none(),
                extras.newest_start_timestamp(3)
            ),
            (true, 0)
        );

        let mut out = zero_valued_samples(&[1, 10, 20, 30, 40]);
        extras.attach_histograms_and_start_timestamps(3, 1, &mut out);
        assert_eq!(
            out.histograms
                .iter()
                .map(|(at, h)| (*at, h.count))
                .collect::<Vec<_>>(),
            [(1, 1.0), (2, 2.0)]
        );
        assert_eq!(out.starts, [0, 7, 7, 7, 0]);

        let mut part = zero_valued_samples(&[20, 30]);
        extras.attach_histograms_and_start_timestamps(3, 0, &mut part);
        assert_eq!((part.histograms.len(), part.histograms[0].0), (1, 0));
        assert_eq!(part.starts, [7, 7]);

        extras.remove_histograms(&[1 << 3], &(15..=25));
        assert!(extras.histogram_at(3, 20).is_none() && extras.histogram_at(3, 10).is_some());
        assert_eq!(extras.open_bytes, histogram_with_count(0.0).memory_bytes());

        let mut extras = extras.clone_with_only_newest_samples();
        assert_eq!(
            (extras.histogram_at(3, 10).is_none(), extras.open_bytes),
            (true, 0)
        );
        extras.append_histogram(3, 50, histogram_with_count(9.0), 7);
        let mut after = zero_valued_samples(&[50]);
        extras.attach_histograms_and_start_timestamps(3, 0, &mut after);
        assert_eq!((after.histograms[0].1.count, after.starts[0]), (9.0, 7));
    }

    #[test]
    fn persisted_histograms_and_start_timestamps_round_trip() {
        let mut extras = Extras::default();
        extras.append_histogram(1, 10, histogram_with_count(1.0), 5);
        extras.record_float_sample(1, 20, 6);
        extras.append_histogram(2, 20, histogram_with_count(2.0), 0);

        let mut loaded = Extras::default();
        for (slot, start, newest) in extras.iter() {
            loaded.load_newest_sample(slot, start, newest.cloned().map(Arc::new));
        }
        for (slot, timestamps) in [(1, vec![10, 20]), (2, vec![20])] {
            let mut data = zero_valued_samples(&timestamps);
            extras.attach_histograms_and_start_timestamps(slot, 0, &mut data);
            loaded.load_unsealed_histograms_and_start_timestamps(slot, &data);
        }
        assert_eq!(format!("{loaded:?}"), format!("{extras:?}"));
    }
}
