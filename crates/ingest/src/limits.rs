//! Limits on accepted samples, and on the time and memory that the write router may spend on them.

use std::time::Duration;

/// The label that names the region of a series in query results. Only the read path may add it.
pub const RESERVED_LABEL: &str = "__region__";

/// Limits of the write router. 0 disables a limit unless its documentation states otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// How far in the future a timestamp may be. Samples further ahead are rejected.
    pub max_ahead: Duration,
    /// The retention period. Samples older than this are rejected.
    pub retention: Duration,
    /// The oldest timestamp that the cluster currently retains, in ms; earlier samples are
    /// rejected. `i64::MIN` if there is no such limit.
    pub retention_floor: i64,
    /// A lower bound on the current time in ms, from the cluster's clocks. It overrides a local
    /// clock that is behind. `i64::MIN` if unknown.
    pub min_now: i64,
    /// How long a write may take, including retries, before it fails as unavailable. Cannot be
    /// disabled.
    pub write_timeout: Duration,
    /// The memory limit in bytes for per-shard writes that wait for a retry; a write that would
    /// exceed it fails immediately. Standby replicas of HA pairs have a separate budget of the same
    /// size. Cannot be disabled.
    pub retry_bytes: usize,
    /// The size of the series cache in bytes, at least about 100 KiB. Cannot be disabled.
    pub cache_bytes: usize,
}

impl Default for Limits {
    /// Returns the default limits: samples up to 10 minutes in the future, no retention limit, a
    /// write timeout of 10 s, 64 MiB for retries and a 256 MiB cache (about 2.5 million series,
    /// allocated on demand).
    fn default() -> Self {
        Self {
            max_ahead: Duration::from_secs(600),
            retention: Duration::ZERO,
            retention_floor: i64::MIN,
            min_now: i64::MIN,
            write_timeout: Duration::from_secs(10),
            retry_bytes: 64 << 20,
            cache_bytes: 256 << 20,
        }
    }
}

impl Limits {
    /// Returns the oldest and the newest sample timestamp (ms) that are accepted at `now`.
    pub(crate) fn timestamp_bounds(&self, now: i64) -> (i64, i64) {
        let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let now = now.max(self.min_now);
        let oldest = if self.retention.is_zero() {
            i64::MIN
        } else {
            now.saturating_sub(ms(self.retention))
        };
        let newest = if self.max_ahead.is_zero() {
            i64::MAX
        } else {
            now.saturating_add(ms(self.max_ahead))
        };
        (oldest.max(self.retention_floor), newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_timestamp_bounds_follow_cluster_time_and_retention_floor() {
        let limits = Limits {
            retention: Duration::from_secs(100),
            ..Limits::default()
        };
        assert_eq!(limits.timestamp_bounds(1_000_000), (900_000, 1_600_000));
        let with_min_now = Limits {
            min_now: 2_000_000,
            ..limits
        };
        assert_eq!(
            with_min_now.timestamp_bounds(1_000_000),
            (1_900_000, 2_600_000)
        );
        assert_eq!(
            with_min_now.timestamp_bounds(3_000_000),
            (2_900_000, 3_600_000)
        );
        assert_eq!(
            Limits {
                retention_floor: 950_000,
                ..limits
            }
            .timestamp_bounds(1_000_000),
            (950_000, 1_600_000)
        );
        assert_eq!(Limits::default().timestamp_bounds(0).0, i64::MIN);
    }
}
