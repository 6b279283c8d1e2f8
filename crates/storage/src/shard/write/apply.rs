//! Applies a log entry to a shard's head. The result depends only on the entry and the head's
//! previous state.
//!
//! The contents of an entry take effect in their encoded order: sources (groups of series with the
//! same tenant, job and instance), series, and then for each batch its float samples, histograms,
//! exemplars, scrape mark (whose staleness markers follow from the state) and metadata. Tiles
//! (buffers of recent samples) are closed as soon as they are full, and the head's recorded leader
//! time advances at the end. The outcome is hashed together with the entry, so that diverging
//! replicas are detected.

use std::collections::BTreeSet;

use model::TimeRange;
use xxhash_rust::xxh3::xxh3_64;

use super::apply_write::apply_write_entry_to_head;
use super::outcome::{ApplyError, ApplyOutcome, ApplyScratch, BatchOutcome};
use crate::entry::{self, Decision, Entry, mix_number_into_hash};
use crate::head::{Head, day_number_of_timestamp};
use crate::shard::replacement::is_sample_replacement_end_marker;

/// Applies the encoded log entry `bytes`, whose log index is `index`, to `head`. After an error the
/// head is in an undefined state.
pub(crate) fn apply_log_entry(
    head: &mut Head,
    index: u64,
    bytes: &[u8],
    scratch: &mut ApplyScratch,
) -> Result<ApplyOutcome, ApplyError> {
    let (entry_head, entry) = entry::decode_log_entry(bytes)?;
    let is_write = matches!(entry, Entry::Write(_));
    let mut applied = ApplyOutcome {
        header: entry_head,
        batches: Vec::new(),
        is_write,
        staleness_markers: 0,
        out_of_order_samples: 0,
        days: BTreeSet::new(),
    };

    let is_frozen = head.split_index.is_some();
    let mut outcome_hash = 0;
    match entry {
        Entry::Write(write) if is_frozen || entry_head.epoch < head.epoch => {
            applied
                .batches
                .resize_with(write.n_batches, || BatchOutcome {
                    is_fenced: true,
                    ..BatchOutcome::default()
                });
            outcome_hash = mix_number_into_hash(outcome_hash, 1);
        }
        Entry::Write(write) => {
            apply_write_entry_to_head(head, index, write, &mut applied, scratch)?;
            for batch in &mut applied.batches {
                outcome_hash = batch
                    .numbers_to_hash()
                    .fold(outcome_hash, mix_number_into_hash);
                batch.count_late_exemplars_as_written();
            }
            outcome_hash = mix_number_into_hash(outcome_hash, applied.staleness_markers);
        }
        Entry::Decision(_) if is_frozen => {}
        Entry::Decision(decision) => match decision {
            Decision::Split => head.freeze_for_split(index),
            Decision::Delete {
                mut refs,
                after,
                until,
            } => {
                refs.append(&mut scratch.expired_refs);
                if !refs.is_empty() && !is_sample_replacement_end_marker(&refs) {
                    head.delete_samples(index, refs, TimeRange { after, until });
                    scratch.changes.deletion = head.tombstones.last().cloned();
                }
            }
            Decision::Retention { floor } => {
                scratch
                    .changes
                    .add_removal(TimeRange::from_inclusive_bounds(
                        floor.min(head.floor),
                        floor.max(head.floor),
                    ));
                head.floor = floor;
                head.day_arrivals
                    .remove_days_before(day_number_of_timestamp(floor));
            }
            Decision::SeriesFloors(floors) => {
                let all_floors = floors
                    .selectors_with_retention_floors()
                    .chain(head.series_floors.selectors_with_retention_floors());
                if let Some(highest) = all_floors.map(|(_, floor)| *floor).max() {
                    scratch
                        .changes
                        .add_removal(TimeRange::from_inclusive_bounds(i64::MIN, highest));
                }
                head.series_floors = floors.into();
                head.changes.series_floors = true;
            }
            Decision::Retire {
                sources,
                mut closed,
            } => {
                head.changes.completes_day |= sources.is_empty() || !closed.is_empty();
                closed.retain(|id| head.sources.exists_and_is_not_retired(*id));
                closed
                    .into_iter()
                    .for_each(|id| head.close_open_sample_tile(id, index));
                sources
                    .into_iter()
                    .for_each(|id| head.retire_target_if_all_series_evicted(id, index));
            }
            Decision::Evict { refs } if refs.is_empty() => {
                scratch.changes.evicts_series = true;
                head.finalize_series_evictions(index)
            }
            Decision::Evict { refs } => {
                scratch.changes.evicts_series = true;
                head.evict_series(&refs, head.shard_time_after_log_entry(entry_head.now_ms))
            }
            Decision::Range { epoch, first, last } => {
                if epoch >= head.epoch {
                    head.epoch = epoch;
                    head.range = Some((first, last));
                }
            }
            Decision::Fence(fence) => {
                head.fences.add_scrape_fence(&fence);
                head.changes.fences = true;
            }
        },
    }

    if is_frozen {
        return Ok(applied);
    }
    head.advance_shard_time(entry_head.now_ms, index);
    head.hash = mix_number_into_hash(
        mix_number_into_hash(mix_number_into_hash(head.hash, index), xxh3_64(bytes)),
        outcome_hash,
    );
    Ok(applied)
}
