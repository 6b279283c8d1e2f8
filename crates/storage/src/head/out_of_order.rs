//! Out-of-order samples: those that arrived when their slot already had a newer one.

use std::sync::Arc;

use hashbrown::HashMap;
use model::Histogram;
use model::seam::SeriesData;

/// A late sample.
#[derive(Clone, Debug)]
pub(crate) struct OutOfOrderSample {
    pub(crate) slot: u32,
    pub(crate) timestamp: i64,
    /// Without meaning where it is a histogram.
    pub(crate) bits: u64,
    /// Log index of its entry.
    pub(crate) sequence: u64,
    /// What it has besides a float, if anything.
    pub(crate) more: Option<Arc<OutOfOrderKind>>,
}

/// What a late sample has besides a float.
#[derive(Debug)]
pub(crate) struct OutOfOrderKind {
    pub(crate) histogram: Option<Arc<Histogram>>,
    /// Start timestamp, 0 = unknown.
    pub(crate) start: i64,
}

impl OutOfOrderSample {
    /// Appends it to the samples of its series.
    pub(crate) fn append_to(&self, out: &mut SeriesData) {
        let row = out.stamps.len();
        out.stamps.push(self.timestamp);
        out.values.push(f64::from_bits(self.bits));
        let start = self.more.as_ref().map_or(0, |more| more.start);
        if start != 0 || !out.starts.is_empty() {
            out.starts.resize(row, 0);
            out.starts.push(start);
        }
        if let Some(histogram) = self.more.as_ref().and_then(|more| more.histogram.as_ref()) {
            out.histograms.push((row as u32, Arc::clone(histogram)));
        }
    }
}

/// The late samples of a source that are not flushed yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct OutOfOrderSamples {
    /// In the order in which they came.
    all: Vec<OutOfOrderSample>,
    /// Position of the first one at a slot and timestamp, which is the one that stays.
    first: HashMap<(u32, i64), u32>,
}

impl OutOfOrderSamples {
    pub(crate) fn push(&mut self, sample: OutOfOrderSample) {
        self.first.entry((sample.slot, sample.timestamp)).or_insert(self.all.len() as u32);
        self.all.push(sample);
    }

    /// The one that stays at a slot and timestamp.
    pub(crate) fn get(&self, slot: u32, timestamp: i64) -> Option<&OutOfOrderSample> {
        self.all.get(*self.first.get(&(slot, timestamp))? as usize)
    }

    /// In the order in which they came.
    pub(crate) fn all(&self) -> &[OutOfOrderSample] {
        &self.all
    }

    /// Those that `keep` says yes to; `None` when there is none.
    pub(crate) fn filtered(&self, keep: impl Fn(&OutOfOrderSample) -> bool) -> Option<Arc<Self>> {
        let mut kept = Self::default();
        self.all.iter().filter(|sample| keep(sample)).for_each(|sample| kept.push(sample.clone()));
        (!kept.all.is_empty()).then(|| Arc::new(kept))
    }

    /// Bytes of memory in use, roughly.
    pub(crate) fn memory(&self) -> usize {
        self.all.capacity() * size_of::<OutOfOrderSample>() + self.first.capacity() * 25
    }
}
