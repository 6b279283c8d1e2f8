//! Distinguishes a staleness marker for a series that has really ended from one caused by a failed
//! scrape, for which another HA replica may have samples.
//!
//! A scrape has succeeded if the write batch or storage has a sample of the same target and
//! timestamp. Otherwise it may have failed, or its other samples may be in another request.

use hashbrown::{HashMap, HashSet};
use model::seam::ShardSeries;
use model::{Labels, SCRAPE_REPORT_NAMES, STALE_NAN_BITS};

use super::ha_batch::{PairBatch, ReplicaSample};
use super::ha_scrapes::ReplicaHash;
use super::plan_order::SampleValue;
use super::planner::{Resolved, scrape_source_hash};
use crate::head::Head;

/// Determines lazily which scrapes at one timestamp succeeded. The samples are only examined when a
/// staleness marker of such a scrape has to be classified.
pub(super) struct ScrapeOutcomes<'a, 'b> {
    samples: &'a [ReplicaSample<'b>],
    /// The HA replica and target key of each scrape that the write batch's samples show to have
    /// succeeded.
    in_batch: Option<HashSet<(ReplicaHash, u128)>>,
    /// For each scrape target, by source id, whether it has a stored sample from a successful
    /// scrape.
    stored: HashMap<u32, bool>,
}

impl<'a, 'b> ScrapeOutcomes<'a, 'b> {
    /// Creates the lookup of scrape outcomes for the samples of an HA pair that share one
    /// timestamp.
    pub(super) fn new(samples: &'a [ReplicaSample<'b>]) -> Self {
        Self {
            samples,
            in_batch: None,
            stored: HashMap::new(),
        }
    }

    /// Returns whether the scrape that produced the staleness `marker` is known to have succeeded.
    pub(super) fn has_scrape_succeeded(
        &mut self,
        marker: &ReplicaSample<'_>,
        batch: &PairBatch<'_>,
        head: &Head,
    ) -> bool {
        let samples = self.samples;
        let in_batch = self.in_batch.get_or_insert_with(|| {
            let successful =
                samples.iter().filter(|sample| !sample.value.is_staleness_marker()).filter_map(|sample| {
                    let (labels, source) = series_labels_and_target_key(sample, batch, head)?;
                    let is_one =
                        matches!(sample.value, SampleValue::Float(bits) if bits == 1.0_f64.to_bits());
                    is_sample_of_successful_scrape(&labels, is_one).then_some((sample.hash, source))
                });
            successful.collect()
        });

        if series_labels_and_target_key(marker, batch, head)
            .is_some_and(|(_, source)| in_batch.contains(&(marker.hash, source)))
        {
            return true;
        }

        let Resolved::Known {
            slot_id: (source, _),
            ..
        } = batch.resolved[batch.series[marker.series].entry]
        else {
            return false;
        };
        *self.stored.entry(source).or_insert_with(|| {
            head.sources[source].slots.iter().any(|slot| {
                slot.last_timestamp == marker.timestamp
                    && slot.bits != STALE_NAN_BITS
                    && slot.was_ever_assigned_series()
                    && is_sample_of_successful_scrape(
                        &head.series_labels(slot.series),
                        slot.bits == 1.0_f64.to_bits(),
                    )
            })
        })
    }
}

/// Returns the labels of a sample's series, and the key that identifies its scrape target.
fn series_labels_and_target_key(
    sample: &ReplicaSample<'_>,
    batch: &PairBatch<'_>,
    head: &Head,
) -> Option<(Labels, u128)> {
    let entry = batch.series[sample.series].entry;
    if let ShardSeries::New { labels, key } = &batch.batch.series[entry] {
        return Some((labels.clone(), scrape_source_hash(labels, *key)));
    }
    let (source, slot) = batch.resolved[entry].slot_id()?;
    let source = &head.sources[source];
    Some((
        head.series_labels(source.slots[slot as usize].series),
        source.key,
    ))
}

/// Returns whether a sample proves that its scrape succeeded. A failed scrape also writes its
/// report series, with `up` at 0.
fn is_sample_of_successful_scrape(labels: &Labels, is_one: bool) -> bool {
    match labels.metric_name() {
        "up" => is_one,
        name => !SCRAPE_REPORT_NAMES.contains(&name),
    }
}
