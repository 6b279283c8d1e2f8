//! Appends a row (one target's float samples at one timestamp) or a histogram to the head: each
//! sample is accepted, a duplicate, rejected, or out of order.

use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::RejectReason;
use model::{Histogram, STALE_NAN_BITS};

use super::out_of_order::{OutOfOrderExtras, OutOfOrderSample};
use super::source::{NEVER, Source};
use super::tile::Cell;

/// The result of appending a row (one target's float samples at one timestamp) to the head.
#[derive(Debug, Default)]
pub(crate) struct RowOutcome {
    /// The number of samples that were stored, or already existed with the same value.
    pub(crate) written: u64,
    pub(crate) out_of_order: u64,
    /// The slots (series indexes within the scrape source) whose sample was rejected, each with the
    /// reason.
    pub(crate) rejected: Vec<(u32, RejectReason)>,
}

/// Buffers that [`append_sample_row_to_head`] reuses between calls.
#[derive(Debug, Default)]
pub(crate) struct RowScratch {
    cells: Vec<Cell>,
    /// Enables the seeded bug `RetryAppendsTwice`.
    #[cfg(feature = "seeded_bugs")]
    pub(crate) appends_twice: bool,
}

/// Appends the float samples of one scrape source at one timestamp to the head. `slots` (series
/// indexes within the source) are ascending, `values` are float bits, and `starts` are the start
/// timestamps, if there are any.
///
/// A sample newer than the newest one of its series is accepted. If that newest sample or the
/// buffer of recent samples (the open tile) has the same timestamp, an equal value succeeds and a
/// different one is rejected, so the first value wins. Any other sample is out of order and is
/// stored with its Raft log index; among samples with the same timestamp, readers take the one with
/// the lowest index.
pub(crate) fn append_sample_row_to_head(
    source: &mut Source,
    timestamp: i64,
    (slots, values): (&[u32], &[u64]),
    starts: Option<&[i64]>,
    (index, clock): (u64, i64),
    scratch: &mut RowScratch,
) -> RowOutcome {
    let mut outcome = RowOutcome::default();
    scratch.cells.clear();
    for (&slot, &bits) in slots.iter().zip(values) {
        let state = &mut source.slots[slot as usize];
        if timestamp > state.last_timestamp {
            state.advance_to(timestamp);
            state.bits = bits;
            if !source.slots_with_newest_deleted.is_empty() {
                source.slots_with_newest_deleted.remove(&slot);
            }
            scratch.cells.push((slot, bits));
            continue;
        }

        debug_assert!(
            state.last_timestamp != NEVER,
            "every timestamp is greater than NEVER"
        );
        #[cfg(feature = "seeded_bugs")]
        if scratch.appends_twice && timestamp == state.last_timestamp && bits == state.bits {
            outcome.written += 1;
            source
                .get_or_open_head_tile(clock)
                .append_duplicate_sample(timestamp, (slot, bits));
            continue;
        }
        match source.find_recent_sample(slot, timestamp) {
            Some(old) if old.equals_float(bits) => outcome.written += 1,
            Some(_) => outcome
                .rejected
                .push((slot, RejectReason::DuplicateTimestamp)),
            None => {
                outcome.written += 1;
                outcome.out_of_order += 1;
                let start = starts.map_or(0, |starts| {
                    start_timestamp_for_series_slot(slot, slots, starts)
                });
                let extras = (start != 0).then(|| {
                    Arc::new(OutOfOrderExtras {
                        histogram: None,
                        start,
                    })
                });
                source.push_out_of_order_sample(OutOfOrderSample {
                    slot,
                    timestamp,
                    bits,
                    sequence: index,
                    extras,
                });
            }
        }
    }

    outcome.written += scratch.cells.len() as u64;
    if !scratch.cells.is_empty() {
        let n_slots = source.slots.len();
        source
            .get_or_open_head_tile(clock)
            .insert_samples_at_timestamp(timestamp, n_slots, &scratch.cells);
        if starts.is_some() || source.extras.is_some() {
            let extras = source.histograms_and_start_timestamps_mut();
            for (slot, _) in &scratch.cells {
                extras.record_float_sample(
                    *slot,
                    timestamp,
                    starts.map_or(0, |starts| {
                        start_timestamp_for_series_slot(*slot, slots, starts)
                    }),
                );
            }
        }
    }

    source.revision += 1;
    source.last_row_slots.clear();
    source
        .last_row_slots
        .resize(slots.last().map_or(0, |last| *last as usize / 64 + 1), 0);
    for slot in slots {
        source.last_row_slots[*slot as usize / 64] |= 1 << (slot % 64);
    }
    outcome
}

fn start_timestamp_for_series_slot(slot: u32, slots: &[u32], starts: &[i64]) -> i64 {
    slots
        .binary_search(&slot)
        .ok()
        .and_then(|at| starts.get(at))
        .copied()
        .unwrap_or(0)
}

/// Applies a histogram under the rules of [`append_sample_row_to_head`], and returns whether it is
/// out of order. An in-order histogram is stored with its counter reset hint
/// ([`Histogram::derive_counter_reset_hint`]), because a reader may not see the previous sample.
pub(crate) fn append_histogram_to_head(
    source: &mut Source,
    (slot, timestamp): (u32, i64),
    histogram: &mut Arc<Histogram>,
    start: i64,
    (index, clock): (u64, i64),
) -> Result<bool, RejectReason> {
    let state = &mut source.slots[slot as usize];
    if timestamp > state.last_timestamp {
        state.advance_to(timestamp);
        // A stale histogram sets the series' latest float value to the staleness marker, because
        // staleness checks read only that value.
        state.bits = if histogram.is_stale() {
            STALE_NAN_BITS
        } else {
            0
        };
        let cell = (slot, state.bits);
        source.slots_with_newest_deleted.remove(&slot);
        let n_slots = source.slots.len();
        source
            .get_or_open_head_tile(clock)
            .insert_samples_at_timestamp(timestamp, n_slots, &[cell]);

        let extras = source.histograms_and_start_timestamps_mut();
        let hint = histogram
            .derive_counter_reset_hint(extras.newest_histogram(slot).map(|newest| &**newest));
        // The computed counter reset hint replaces the sender's, except that a sender's `Reset` is
        // kept over `Unknown`.
        if hint != histogram.reset_hint
            && (hint, histogram.reset_hint) != (ResetHint::Unknown, ResetHint::Reset)
        {
            Arc::make_mut(histogram).reset_hint = hint;
        }
        extras.append_histogram(slot, timestamp, Arc::clone(histogram), start);
        return Ok(false);
    }

    match source.find_recent_sample(slot, timestamp) {
        Some(old) if old.equals_histogram(histogram) => Ok(false),
        Some(_) => Err(RejectReason::DuplicateTimestamp),
        None => {
            let extras = Some(Arc::new(OutOfOrderExtras {
                histogram: Some(Arc::clone(histogram)),
                start,
            }));
            source.push_out_of_order_sample(OutOfOrderSample {
                slot,
                timestamp,
                bits: 0,
                sequence: index,
                extras,
            });
            Ok(true)
        }
    }
}
