//! Applies a log entry to a head: a pure function of both.
//!
//! The order of the entry's parts is the order of the effects: sources, series, then batch after batch its
//! rows, histograms and exemplars, then its scrape mark (whose staleness markers follow from the state),
//! metadata; tiles are closed as soon as they are full; at the end the clock moves. The outcome is hashed
//! with the entry, so that replicas that differ are found.

use std::collections::BTreeSet;

use model::TimeRange;
use model::seam::Counts;
use xxhash_rust::xxh3::xxh3_64;

use super::apply_write::apply_write;
use super::outcome::{ApplyError, ApplyOutcome, ApplyWork, BatchOutcome};
use crate::entry::{self, Decision, Entry, fold};
use crate::head::{Head, day_of};
use crate::shard::replacement::ends_replacement;

/// Applies the entry `bytes` at `index`. After an error the head is in no defined state.
pub(crate) fn apply(
    head: &mut Head,
    index: u64,
    bytes: &[u8],
    work: &mut ApplyWork,
) -> Result<ApplyOutcome, ApplyError> {
    let (entry_head, entry) = entry::decode(bytes)?;
    let is_write = matches!(entry, Entry::Write(_));
    let mut applied = ApplyOutcome {
        head: entry_head,
        batches: Vec::new(),
        is_write,
        markers: 0,
        late: 0,
        days: BTreeSet::new(),
    };
    let mut verdict = 0;
    match entry {
        Entry::Write(write) if entry_head.epoch < head.epoch => {
            applied
                .batches
                .resize_with(write.n_batches, || BatchOutcome { fenced: true, ..BatchOutcome::default() });
            verdict = fold(verdict, 1);
        }
        Entry::Write(write) => {
            apply_write(head, index, write, &mut applied, work)?;
            for batch in &applied.batches {
                let Counts { samples, histograms, exemplars } = batch.written;
                verdict = [samples, histograms, exemplars].into_iter().fold(verdict, fold);
                for ((source, slot), timestamp, reason) in &batch.rejected {
                    for number in [u64::from(*source), u64::from(*slot), *timestamp as u64, *reason as u64] {
                        verdict = fold(verdict, number);
                    }
                }
            }
            verdict = fold(verdict, applied.markers);
        }
        Entry::Decision(decision) => match decision {
            Decision::Delete { mut refs, after, until } => {
                refs.append(&mut work.expired_refs);
                if !refs.is_empty() && !ends_replacement(&refs) {
                    head.delete(index, refs, TimeRange { after, until });
                }
            }
            Decision::Retention { floor } => {
                head.floor = floor;
                head.day_arrivals.forget_before(day_of(floor));
            }
            Decision::SeriesFloors(floors) => {
                head.series_floors = floors.into();
                head.changes.series_floors = true;
            }
            Decision::Retire { sources, mut closed } => {
                head.changes.completes_day |= sources.is_empty() || !closed.is_empty();
                closed.retain(|id| head.sources.is_open(*id));
                closed.into_iter().for_each(|id| head.close(id, index));
                sources.into_iter().for_each(|id| head.retire(id, index));
            }
            Decision::Evict { refs } if refs.is_empty() => head.settle_evictions(index),
            Decision::Evict { refs } => head.evict(&refs, head.clock_at(entry_head.now_ms)),
            Decision::Range { epoch, first, last } => {
                if epoch >= head.epoch {
                    head.epoch = epoch;
                    head.range = Some((first, last));
                }
            }
            Decision::Fence(fence) => {
                head.fences.add(&fence);
                head.changes.fences = true;
            }
        },
    }
    head.advance_clock(entry_head.now_ms, index);
    head.hash = fold(fold(fold(head.hash, index), xxh3_64(bytes)), verdict);
    Ok(applied)
}
