//! Merges the samples of one series from several inputs (stored pages, in-memory rows) into one
//! ascending sequence. Among duplicates, **the first value wins**.

use std::borrow::Borrow;

use model::LogIndex;
use model::seam::SeriesData;

/// Decides between two samples of a series at one timestamp: the lower precedence wins.
///
/// An in-order sample wins over an out-of-order one, whichever was stored in a page first. It is
/// the older write, because a sample is out of order only if its series already had a newer one
/// when it arrived. Among out-of-order samples, the Raft log index decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precedence {
    /// Whether the sample arrived out of order.
    pub is_out_of_order: bool,
    /// The Raft log index at which the sample's storage page was sealed or, for an out-of-order
    /// sample, at which it was written.
    pub sequence: LogIndex,
}

impl Precedence {
    /// Returns the precedence of in-order samples, which win over out-of-order samples at the same
    /// timestamp.
    pub fn for_in_order_samples(sequence: LogIndex) -> Self {
        Self {
            is_out_of_order: false,
            sequence,
        }
    }

    /// Returns the precedence of out-of-order samples, which lose to in-order samples at the same
    /// timestamp.
    pub fn for_out_of_order_samples(sequence: LogIndex) -> Self {
        Self {
            is_out_of_order: true,
            sequence,
        }
    }
}

/// Replaces the samples of `out` (not its labels) with the merged sample lists in `parts`,
/// ascending and with each timestamp once. Each list must be ascending. Between lists of equal
/// precedence, the earlier one wins.
pub fn merge_samples_by_precedence<D: Borrow<SeriesData>>(
    parts: &[(Precedence, D)],
    out: &mut SeriesData,
) {
    out.timestamps.clear();
    out.values.clear();
    out.histograms.clear();
    out.starts.clear();

    let mut parts: Vec<(Precedence, &SeriesData)> = parts
        .iter()
        .map(|(precedence, part)| (*precedence, part.borrow()))
        .filter(|(_, part)| !part.timestamps.is_empty())
        .collect();
    parts.sort_by_key(|(_, part)| part.timestamps[0]);

    let are_disjoint = parts
        .windows(2)
        .all(|pair| pair[0].1.timestamps.last() < pair[1].1.timestamps.first());
    if are_disjoint {
        for (_, part) in parts {
            copy_sample_range_to_series(part, 0, part.timestamps.len(), out);
        }
        return;
    }

    // The sample lists overlap in time, so sort all samples by (timestamp, precedence) and keep the
    // first of each timestamp. Uninterrupted runs from one list are copied in bulk.
    parts.sort_by_key(|(precedence, _)| *precedence);
    let mut order: Vec<(i64, u32, u32)> =
        Vec::with_capacity(parts.iter().map(|(_, p)| p.timestamps.len()).sum());
    for (rank, (_, part)) in (0..).zip(&parts) {
        order.extend(
            (0..)
                .zip(&part.timestamps)
                .map(|(row, timestamp)| (*timestamp, rank, row)),
        );
    }
    order.sort();
    order.dedup_by_key(|(timestamp, ..)| *timestamp);
    for run in order.chunk_by(|a, b| a.1 == b.1 && a.2 + 1 == b.2) {
        let (_, rank, row) = run[0];
        copy_sample_range_to_series(parts[rank as usize].1, row as usize, run.len(), out);
    }
}

/// Appends `len` samples of `part` to `out`, beginning at index `start`.
fn copy_sample_range_to_series(part: &SeriesData, start: usize, len: usize, out: &mut SeriesData) {
    let old_len = out.timestamps.len();
    let end = start + len;
    out.timestamps
        .extend_from_slice(&part.timestamps[start..end]);
    out.values.extend_from_slice(&part.values[start..end]);

    let first = part
        .histograms
        .partition_point(|(row, _)| (*row as usize) < start);
    for (row, histogram) in &part.histograms[first..] {
        let row = *row as usize;
        if row >= end {
            break;
        }
        if let Ok(row) = u32::try_from(old_len + row - start) {
            out.histograms.push((row, histogram.clone()));
        }
    }

    if !part.starts.is_empty() {
        out.starts.resize(old_len, 0);
        out.starts.extend_from_slice(&part.starts[start..end]);
    } else if !out.starts.is_empty() {
        out.starts.resize(old_len + len, 0);
    }
}
