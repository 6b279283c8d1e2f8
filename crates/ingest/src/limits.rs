//! Limits on accepted input, and on the time and memory that the router may spend on it.

use std::time::Duration;

/// A label that only reads may add: the region that a series comes from.
pub const RESERVED_LABEL: &str = "__region__";

/// Limits of the router; 0 switches a limit off unless its text says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Samples further ahead of now are rejected.
    pub max_ahead: Duration,
    /// Samples older than that are rejected.
    pub retention: Duration,
    /// Samples before this are rejected, ms: the retention floor that the cluster has in force; `i64::MIN` = none.
    pub floor: i64,
    /// It is at least this late, ms, whatever this node's clock says: what the clocks of the cluster have shown;
    /// `i64::MIN` = not known.
    pub known_now: i64,
    /// How long a write may take with everything that is tried again; then it fails as unavailable. Never off.
    pub patience: Duration,
    /// Bytes of all parts that wait to be tried again; what would exceed it fails at once. Standbys of HA pairs have as
    /// many of their own. Never off.
    pub retry_bytes: usize,
    /// Bytes of the cache of series. Never off; the least is about 100 KiB.
    pub cache_bytes: usize,
}

impl Default for Limits {
    /// 10 minutes ahead, no retention; 10 s of patience,
    /// 64 MiB of retries, 256 MiB of cache (about 2.5 million series; taken as series come).
    fn default() -> Self {
        Self {
            max_ahead: Duration::from_secs(600),
            retention: Duration::ZERO,
            floor: i64::MIN,
            known_now: i64::MIN,
            patience: Duration::from_secs(10),
            retry_bytes: 64 << 20,
            cache_bytes: 256 << 20,
        }
    }
}

impl Limits {
    /// The oldest and newest timestamp (ms) that are accepted at `now`.
    pub(crate) fn bounds(&self, now: i64) -> (i64, i64) {
        let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let now = now.max(self.known_now);
        let oldest = if self.retention.is_zero() { i64::MIN } else { now.saturating_sub(ms(self.retention)) };
        let newest = if self.max_ahead.is_zero() { i64::MAX } else { now.saturating_add(ms(self.max_ahead)) };
        (oldest.max(self.floor), newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_late_and_the_floor_in_force() {
        let limits = Limits { retention: Duration::from_secs(100), ..Limits::default() };
        assert_eq!(limits.bounds(1_000_000), (900_000, 1_600_000));
        let known = Limits { known_now: 2_000_000, ..limits };
        assert_eq!(known.bounds(1_000_000), (1_900_000, 2_600_000));
        assert_eq!(known.bounds(3_000_000), (2_900_000, 3_600_000));
        assert_eq!(Limits { floor: 950_000, ..limits }.bounds(1_000_000), (950_000, 1_600_000));
        assert_eq!(Limits::default().bounds(0).0, i64::MIN);
    }
}
