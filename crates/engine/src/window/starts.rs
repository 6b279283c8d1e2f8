//! Counter reset detection from the start (created) timestamps of adjacent samples.

/// Whether the start timestamps of two samples indicate a counter reset between them. A start of 0
/// is unknown.
pub(super) fn is_reset(previous_start: i64, previous: i64, start: i64, time: i64) -> bool {
    if start == 0 || start >= time || start < previous || start == previous_start {
        return false;
    }
    if start > previous {
        return true;
    }
    // The start equals the previous timestamp: this is a delta, or a cumulative series whose start
    // is unknown.
    previous_start <= previous && previous_start != 0 && previous_start != previous
}

/// Whether a sample's start timestamp contradicts the sample before it.
pub(super) fn overlaps(previous_start: i64, previous: i64, start: i64) -> bool {
    start != 0 && start < previous && start != previous_start
}
