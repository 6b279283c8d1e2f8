//! Distinguishes the staleness marker of a series that has ended from that of a failed scrape, which another replica may cover.
//!
//! A scrape has succeeded if it has a sample of the same target, in the batch or stored. Without one it may have failed, or
//! its other samples may be in another request.

use hashbrown::{HashMap, HashSet};
use model::seam::ShardSeries;
use model::{Labels, SCRAPE_REPORT_NAMES, STALE_NAN_BITS};

use super::ha_batch::{Offer, PairBatch};
use super::ha_scrapes::ReplicaHash;
use super::plan_order::Candidate;
use super::planner::{Resolved, source_key};
use crate::head::Head;

/// The scrapes at one timestamp. Nothing is looked up until a marker needs it.
pub(super) struct ScrapesAt<'a, 'b> {
    offers: &'a [Offer<'b>],
    /// Replica and source key of the successful ones among `offers`.
    in_batch: Option<HashSet<(ReplicaHash, u128)>>,
    /// By source: whether it has a stored sample of a successful one.
    stored: HashMap<u32, bool>,
}

impl<'a, 'b> ScrapesAt<'a, 'b> {
    /// `offers` are all samples of a pair that have one timestamp.
    pub(super) fn new(offers: &'a [Offer<'b>]) -> Self {
        Self { offers, in_batch: None, stored: HashMap::new() }
    }

    /// Whether the scrape that produced `marker` is known to have succeeded.
    pub(super) fn has_succeeded(&mut self, marker: &Offer<'_>, batch: &PairBatch<'_>, head: &Head) -> bool {
        let offers = self.offers;
        let in_batch = self.in_batch.get_or_insert_with(|| {
            let successful = offers.iter().filter(|offer| !offer.value.is_marker()).filter_map(|offer| {
                let (labels, source) = identify(offer, batch, head)?;
                let is_one = matches!(offer.value, Candidate::Float(bits) if bits == 1.0_f64.to_bits());
                shows_success(&labels, is_one).then_some((offer.hash, source))
            });
            successful.collect()
        });
        if identify(marker, batch, head).is_some_and(|(_, source)| in_batch.contains(&(marker.hash, source)))
        {
            return true;
        }
        let Resolved::Known { place: (source, _), .. } = batch.resolved[batch.series[marker.series].entry]
        else {
            return false;
        };
        *self.stored.entry(source).or_insert_with(|| {
            head.sources[source].slots.iter().any(|slot| {
                slot.last == marker.timestamp
                    && slot.bits != STALE_NAN_BITS
                    && slot.is_known()
                    && shows_success(&head.labels(slot.series), slot.bits == 1.0_f64.to_bits())
            })
        })
    }
}

/// The labels and the source key of a sample's series.
fn identify(offer: &Offer<'_>, batch: &PairBatch<'_>, head: &Head) -> Option<(Labels, u128)> {
    let entry = batch.series[offer.series].entry;
    if let ShardSeries::New { labels, key } = &batch.batch.series[entry] {
        return Some((labels.clone(), source_key(labels, *key)));
    }
    let (source, slot) = batch.resolved[entry].place()?;
    let source = &head.sources[source];
    Some((head.labels(source.slots[slot as usize].series), source.key))
}

/// A failed scrape writes its reports too, with `up` at 0.
fn shows_success(labels: &Labels, is_one: bool) -> bool {
    match labels.metric_name() {
        "up" => is_one,
        name => !SCRAPE_REPORT_NAMES.contains(&name),
    }
}
