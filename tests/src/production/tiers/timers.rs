//! The intervals and timeouts of an installation: those of the guide, or shorter ones.

/// The time within which a failure pages and the heartbeats stop, at default settings.
pub(super) const PAGE_LIMIT_MS: i64 = 300_000;

#[derive(Clone, Copy)]
pub(super) struct Timers {
    /// Whether the nodes are configured with these values. Otherwise the values describe the guide
    /// and the defaults, and time limits are asserted.
    pub(super) are_short: bool,
    /// The interval of scrapes, evaluations and heartbeats.
    pub(super) interval_ms: i64,
    pub(super) query_offset_ms: i64,
    pub(super) lookback_ms: i64,
}

impl Timers {
    pub(super) const DEFAULT: Self = Self {
        are_short: false,
        interval_ms: 60_000,
        query_offset_ms: 30_000,
        lookback_ms: 300_000,
    };

    pub(super) const SHORT: Self = Self {
        are_short: true,
        interval_ms: 4_000,
        query_offset_ms: 2_000,
        lookback_ms: 24_000,
    };

    /// Returns the time after which an evaluation has missed a series that gets no more samples.
    pub(super) fn outage_ms(self) -> i64 {
        self.lookback_ms + self.query_offset_ms + self.interval_ms
    }

    /// Returns the time without a heartbeat after which the dead man's switch pages.
    pub(super) fn heartbeat_timeout_ms(self) -> i64 {
        3 * self.interval_ms
    }

    /// Returns the flags of a cluster node that apply these timers.
    pub(super) fn flags(self) -> Vec<String> {
        if !self.are_short {
            return Vec::new();
        }
        vec![
            format!("--query.lookback-delta={}", duration(self.lookback_ms)),
            format!("--rules.alert.resend-delay={}", duration(self.interval_ms)),
            // A short run shares the cores with other tests.
            "--cluster.round-trip=500ms".to_owned(),
        ]
    }
}

/// Formats a duration for a flag, a configuration file or a query.
pub(super) fn duration(ms: i64) -> String {
    format!("{ms}ms")
}
