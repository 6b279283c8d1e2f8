//! Counter reset detection from the start (created) timestamps of adjacent samples.

/// Whether the start timestamps of two samples indicate a counter reset between them. A start of 0
/// is unknown.
pub(super) fn start_timestamp_indicates_reset(
    previous_start: i64,
    previous: i64,
    start: i64,
    time: i64,
) -> bool {
    if start == 0 || start >= time || start < previous || start == previous_start {
        return false;
    }
    if start > previous {
        return true;
    }
    // The start timestamp equals the previous sample's timestamp: the series either has delta
    // temporality, or is cumulative with an unknown start.
    previous_start <= previous && previous_start != 0 && previous_start != previous
}

/// Whether a sample has a changed start timestamp that lies before the previous sample's timestamp,
/// so that their intervals overlap.
pub(super) fn start_overlaps_previous_sample(
    previous_start: i64,
    previous: i64,
    start: i64,
) -> bool {
    start != 0 && start < previous && start != previous_start
}
