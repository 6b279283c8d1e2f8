//! Out-of-order samples: those that arrived when their series' slot in the head already had a newer
//! sample.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use model::Histogram;
use model::seam::SeriesData;

/// An out-of-order sample.
#[derive(Clone, Debug)]
pub(crate) struct OutOfOrderSample {
    pub(crate) slot: u32,
    pub(crate) timestamp: i64,
    /// The bits of the sample's float value. They are meaningless if the sample is a histogram.
    pub(crate) bits: u64,
    /// The index of the Raft log entry that wrote the sample.
    pub(crate) sequence: u64,
    /// The sample's histogram or start timestamp, if it has either.
    pub(crate) extras: Option<Arc<OutOfOrderExtras>>,
}

/// The histogram and start timestamp of an out-of-order sample.
#[derive(Debug)]
pub(crate) struct OutOfOrderExtras {
    pub(crate) histogram: Option<Arc<Histogram>>,
    /// The start timestamp of the sample, or 0 if it is unknown.
    pub(crate) start: i64,
}

impl OutOfOrderSample {
    /// Appends this sample to the samples of its series.
    pub(crate) fn append_to_series(&self, out: &mut SeriesData) {
        let row = out.timestamps.len();
        out.timestamps.push(self.timestamp);
        out.values.push(f64::from_bits(self.bits));
        let start = self.extras.as_ref().map_or(0, |extras| extras.start);
        if start != 0 || !out.starts.is_empty() {
            out.starts.resize(row, 0);
            out.starts.push(start);
        }
        if let Some(histogram) = self
            .extras
            .as_ref()
            .and_then(|extras| extras.histogram.as_ref())
        {
            out.histograms.push((row as u32, Arc::clone(histogram)));
        }
    }
}

/// The unflushed out-of-order samples of one source (the series of one target).
#[derive(Clone, Debug, Default)]
pub(crate) struct OutOfOrderSamples {
    /// The out-of-order samples in arrival order.
    samples: Vec<OutOfOrderSample>,
    /// The position in `samples` of the first sample for each series slot and timestamp. That
    /// sample wins over later duplicates.
    first_position: BTreeMap<(u32, i64), u32>,
}

impl OutOfOrderSamples {
    pub(crate) fn push(&mut self, sample: OutOfOrderSample) {
        self.first_position
            .entry((sample.slot, sample.timestamp))
            .or_insert(self.samples.len() as u32);
        self.samples.push(sample);
    }

    /// Returns the first sample that arrived for the series in `slot` at `timestamp`. It wins over
    /// later duplicates.
    pub(crate) fn get(&self, slot: u32, timestamp: i64) -> Option<&OutOfOrderSample> {
        self.samples
            .get(*self.first_position.get(&(slot, timestamp))? as usize)
    }

    /// Returns the samples of the series in `slot` within `times`, ascending and without duplicates.
    pub(crate) fn samples_of_series(
        &self,
        slot: u32,
        times: &RangeInclusive<i64>,
    ) -> impl Iterator<Item = &OutOfOrderSample> {
        let last = (slot, *times.end());
        (self.first_position.range((slot, *times.start())..))
            .take_while(move |(key, _)| **key <= last)
            .map(|(_, position)| &self.samples[*position as usize])
    }

    /// Returns the samples in arrival order.
    pub(crate) fn samples(&self) -> &[OutOfOrderSample] {
        &self.samples
    }

    /// Returns the samples for which `keep` is true, or `None` if there are none.
    pub(crate) fn clone_matching_samples(
        &self,
        keep: impl Fn(&OutOfOrderSample) -> bool,
    ) -> Option<Arc<Self>> {
        let mut kept = Self::default();
        self.samples
            .iter()
            .filter(|sample| keep(sample))
            .for_each(|sample| kept.push(sample.clone()));
        (!kept.samples.is_empty()).then(|| Arc::new(kept))
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.samples.capacity() * size_of::<OutOfOrderSample>() + self.first_position.len() * 36
    }
}
