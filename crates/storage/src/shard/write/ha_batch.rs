//! A batch with series of HA pairs while it is deduplicated: its samples by pair and replica, the verdicts so far, and the
//! batch that remains. Nothing of this is remembered unless the whole batch is planned.

use std::ops::Range;

use hashbrown::HashMap;
use model::seam::{Counts, HaReplica, ShardBatch, ShardSeries};
use model::{Labels, Sample};
use xxhash_rust::xxh3::xxh3_64;

use super::ha_churn::DeferredMarker;
use super::ha_scrapes::ReplicaHash;
use super::ha_series::{PairSeries, SeriesState};
use super::plan_order::{BatchOrder, Candidate};
use super::planner::Resolved;
use crate::entry::SlotId;

/// The part of a batch that one replica has sent.
pub(super) struct ReplicaPart<'b> {
    pub(super) replica: &'b HaReplica,
    pub(super) hash: ReplicaHash,
    /// Positions in the batch's list of series.
    pub(super) entries: Vec<usize>,
}

/// The parts of a batch by pair, and in each pair by replica. A relay interleaves them.
pub(super) fn parts_by_pair(batch: &ShardBatch) -> Vec<Vec<ReplicaPart<'_>>> {
    let mut pairs: Vec<Vec<ReplicaPart<'_>>> = Vec::new();
    let (mut positions, mut end) = (HashMap::new(), 0);
    for run in batch.replicas.chunk_by(|a, b| a == b) {
        let entries = end..end + run.len();
        end = entries.end;
        let Some(replica) = run[0].as_deref() else { continue };
        let position = *positions.entry(&replica.pair).or_insert(pairs.len());
        if position == pairs.len() {
            pairs.push(Vec::new());
        }
        let parts = &mut pairs[position];
        match parts.iter_mut().find(|part| part.replica.name == replica.name) {
            Some(part) => part.entries.extend(entries),
            None => {
                let hash = (xxh3_64(replica.name.as_bytes()) as ReplicaHash).max(1);
                parts.push(ReplicaPart { replica, hash, entries: entries.collect() });
            }
        }
    }
    pairs
}

/// Identifies a series, whether the shard has it or not.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum SeriesKey<'b> {
    Slot(SlotId),
    New(&'b Labels),
}

/// A series of a pair. The batch may list it several times.
pub(super) struct ListedSeries<'b> {
    pub(super) key: SeriesKey<'b>,
    /// Its first position in the batch.
    pub(super) entry: usize,
    pub(super) series: PairSeries<'b>,
}

/// A sample of a pair.
#[derive(Clone, Copy)]
pub(super) struct Offer<'b> {
    /// Its position among the batch's floats, followed by the histograms.
    pub(super) number: usize,
    /// Its position in [`PairBatch::series`].
    pub(super) series: usize,
    pub(super) replica: &'b HaReplica,
    pub(super) hash: ReplicaHash,
    pub(super) timestamp: i64,
    pub(super) value: Candidate<'b>,
}

/// A batch and the verdicts on it.
pub(super) struct PairBatch<'b> {
    pub(super) batch: &'b ShardBatch,
    pub(super) resolved: Vec<Resolved>,
    pub(super) order: BatchOrder,
    /// Whether it has come through a relay.
    pub(super) is_relayed: bool,
    pub(super) series: Vec<ListedSeries<'b>>,
    /// For each entry of a pair, its position in `series`.
    series_of: Vec<Option<usize>>,
    /// By [`Offer::number`].
    is_dropped: Vec<bool>,
    /// Staleness markers that are stored at another timestamp, by [`Offer::number`].
    moved: HashMap<usize, i64>,
    /// For each entry: another replica writes its series, so its exemplars are dropped too.
    pub(super) is_foreign: Vec<bool>,
    /// With the pair and the entry of each. Their refs are known once the batch is planned.
    pub(super) deferred: Vec<(&'b Labels, usize, DeferredMarker)>,
    pub(super) filled: u64,
    pub(super) too_late: u64,
}

impl<'b> PairBatch<'b> {
    /// `load` gives the series at a position of the batch.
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
            let key = match (replica, resolved.place(), &batch.series[entry]) {
                (Some(_), Some(place), _) => SeriesKey::Slot(place),
                (Some(_), None, ShardSeries::New { labels, .. }) => SeriesKey::New(labels),
                _ => continue,
            };
            series_of[entry] = Some(*positions.entry(key).or_insert_with(|| {
                series.push(ListedSeries { key, entry, series: load(entry, *resolved, key) });
                series.len() - 1
            }));
        }
        Self {
            batch,
            resolved,
            order,
            is_relayed: batch.is_relayed || HaReplica::are_several(&batch.replicas),
            series,
            series_of,
            is_dropped: vec![false; batch.samples.len() + batch.histograms.len()],
            moved: HashMap::new(),
            is_foreign: vec![false; batch.series.len()],
            deferred: Vec::new(),
            filled: 0,
            too_late: 0,
        }
    }

    /// The series of an entry that belongs to a pair.
    pub(super) fn series_at(&self, entry: usize) -> Option<&PairSeries<'b>> {
        Some(&self.series[(*self.series_of.get(entry)?)?].series)
    }

    /// The samples of a part. Those outside the accepted times are left for the plan to reject.
    pub(super) fn offers(&self, part: &ReplicaPart<'b>) -> Vec<Offer<'b>> {
        let (replica, hash) = (part.replica, part.hash);
        let mut offers = Vec::with_capacity(part.entries.len());
        for entry in &part.entries {
            let Some(&Some(series)) = self.series_of.get(*entry) else { continue };
            for (number, timestamp, value) in samples_of(self.batch, *entry) {
                if self.order.times.contains(&timestamp) {
                    offers.push(Offer { number, series, replica, hash, timestamp, value });
                }
            }
        }
        offers
    }

    pub(super) fn drop_sample(&mut self, offer: &Offer<'_>) {
        self.is_dropped[offer.number] = true;
    }

    pub(super) fn drop_too_late(&mut self, offer: &Offer<'_>) {
        self.drop_sample(offer);
        self.too_late += 1;
    }

    pub(super) fn move_sample(&mut self, offer: &Offer<'_>, timestamp: i64) {
        self.moved.insert(offer.number, timestamp);
    }

    /// The first entry of each series, and its state.
    pub(super) fn states(&self) -> impl Iterator<Item = (usize, SeriesState)> {
        self.series.iter().map(|listed| (listed.entry, listed.series.state))
    }

    /// The batch without what is dropped, unless it can stay as it is; and how much is dropped. The samples of a series are
    /// in time order at its first entry, whichever replicas they are from.
    pub(super) fn remainder(&self) -> (Option<ShardBatch>, Counts) {
        let batch = self.batch;
        let is_foreign = |entry: &u32| self.is_foreign.get(*entry as usize).is_some_and(|is| *is);
        let is_unchanged = !self.is_relayed
            && self.moved.is_empty()
            && !self.is_dropped.contains(&true)
            && !batch.exemplars.iter().any(|(entry, _)| is_foreign(entry));
        if is_unchanged {
            return (None, Counts::default());
        }
        let mut samples = Vec::new();
        for (entry, series) in self.series_of.iter().enumerate() {
            let first = series.map_or(entry, |series| self.series[series].entry);
            for (number, timestamp, _) in samples_of(batch, entry) {
                if !self.is_dropped[number] {
                    samples.push((first, self.moved.get(&number).copied().unwrap_or(timestamp), number));
                }
            }
        }
        samples.sort_unstable();

        let mut kept = batch.clone();
        kept.exemplars.retain(|(entry, _)| !is_foreign(entry));
        (kept.samples, kept.starts, kept.histograms, kept.histogram_starts) = Default::default();
        let mut samples = samples.into_iter().peekable();
        for (entry, end) in kept.ends.iter_mut().enumerate() {
            while let Some((_, timestamp, number)) = samples.next_if(|(first, ..)| *first == entry) {
                if let Some(number) = number.checked_sub(batch.samples.len()) {
                    kept.histograms.push((timestamp, batch.histograms[number].1.clone()));
                    kept.histogram_starts.extend(batch.histogram_starts.get(number));
                } else {
                    kept.samples.push(Sample { timestamp, value: batch.samples[number].value });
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

/// Where the floats and the histograms of an entry are.
fn ranges_of(batch: &ShardBatch, entry: usize) -> (Range<usize>, Range<usize>) {
    let from = entry.checked_sub(1).and_then(|before| batch.ends.get(before)).copied().unwrap_or((0, 0));
    let until = batch.ends.get(entry).copied().unwrap_or(from);
    (from.0 as usize..until.0 as usize, from.1 as usize..until.1 as usize)
}

/// The samples of an entry, each with its [`Offer::number`].
fn samples_of(batch: &ShardBatch, entry: usize) -> impl Iterator<Item = (usize, i64, Candidate<'_>)> {
    let (floats, histograms) = ranges_of(batch, entry);
    let floats = floats.filter_map(|number| {
        let sample = batch.samples.get(number)?;
        Some((number, sample.timestamp, Candidate::Float(sample.value.to_bits())))
    });
    floats.chain(histograms.filter_map(|number| {
        let (timestamp, histogram) = batch.histograms.get(number)?;
        Some((batch.samples.len() + number, *timestamp, Candidate::Histogram(histogram)))
    }))
}
