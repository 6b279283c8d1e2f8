//! Applies a log entry to a shard's head. The result depends only on the entry and the head's
//! previous state.
//!
//! The parts of an entry take effect in their encoded order: sources, series, and then for each
//! batch its rows, histograms, exemplars, scrape mark (whose staleness markers follow from the
//! state) and metadata. Tiles are closed as soon as they are full, and the clock advances at the
//! end. The outcome is hashed together with the entry, so that diverging replicas are detected.

use std::collections::BTreeSet;

use model::TimeRange;
use model::seam::Counts;
use xxhash_rust::xxh3::xxh3_64;

use super::apply_write::apply_write;
use super::outcome::{ApplyError, ApplyOutcome, ApplyScratch, BatchOutcome};
use crate::entry::{self, Decision, Entry, fold_hash};
use crate::head::{Head, day_of};
use crate::shard::replacement::ends_replacement;

/// Applies the encoded log entry `bytes`, whose log index is `index`, to `head`. After an error the
/// head is in an undefined state.
pub(crate) fn apply_entry(
    head: &mut Head,
    index: u64,
    bytes: &[u8],
    scratch: &mut ApplyScratch,
) -> Result<ApplyOutcome, ApplyError> {
    let (entry_head, entry) = entry::decode(bytes)?;
    let is_write = matches!(entry, Entry::Write(_));
    let mut applied = ApplyOutcome {
        header: entry_head,
        batches: Vec::new(),
        is_write,
        staleness_markers: 0,
        out_of_order_samples: 0,
        days: BTreeSet::new(),
    };

    let mut outcome_hash = 0;
    match entry {
        Entry::Write(write) if entry_head.epoch < head.epoch => {
            applied
                .batches
                .resize_with(write.n_batches, || BatchOutcome { is_fenced: true, ..BatchOutcome::default() });
            outcome_hash = fold_hash(outcome_hash, 1);
        }
        Entry::Write(write) => {
            apply_write(head, index, write, &mut applied, scratch)?;
            for batch in &applied.batches {
                let Counts { samples, histograms, exemplars } = batch.written;
                outcome_hash = [samples, histograms, exemplars].into_iter().fold(outcome_hash, fold_hash);
                for ((source, slot), timestamp, reason) in &batch.rejected {
                    for number in [u64::from(*source), u64::from(*slot), *timestamp as u64, *reason as u64] {
                        outcome_hash = fold_hash(outcome_hash, number);
                    }
                }
            }
            outcome_hash = fold_hash(outcome_hash, applied.staleness_markers);
        }
        Entry::Decision(decision) => match decision {
            Decision::Delete { mut refs, after, until } => {
                refs.append(&mut scratch.expired_refs);
                if !refs.is_empty() && !ends_replacement(&refs) {
                    head.delete_samples(index, refs, TimeRange { after, until });
                }
            }
            Decision::Retention { floor } => {
                head.floor = floor;
                head.day_arrivals.remove_days_before(day_of(floor));
            }
            Decision::SeriesFloors(floors) => {
                head.series_floors = floors.into();
                head.changes.series_floors = true;
            }
            Decision::Retire { sources, mut closed } => {
                head.changes.completes_day |= sources.is_empty() || !closed.is_empty();
                closed.retain(|id| head.sources.is_active(*id));
                closed.into_iter().for_each(|id| head.close_tile(id, index));
                sources.into_iter().for_each(|id| head.retire_source(id, index));
            }
            Decision::Evict { refs } if refs.is_empty() => head.finalize_evictions(index),
            Decision::Evict { refs } => head.evict_series(&refs, head.clock_after_entry(entry_head.now_ms)),
            Decision::Range { epoch, first, last } => {
                if epoch >= head.epoch {
                    head.epoch = epoch;
                    head.range = Some((first, last));
                }
            }
            Decision::Fence(fence) => {
                head.fences.add_fence(&fence);
                head.changes.fences = true;
            }
        },
    }

    head.advance_clock(entry_head.now_ms, index);
    head.hash = fold_hash(fold_hash(fold_hash(head.hash, index), xxh3_64(bytes)), outcome_hash);
    Ok(applied)
}
