//! The node's policy for out-of-order samples, and the warnings about them. Only leaders use it, when they
//! plan an entry: samples that a plan omits never reach the log, so replicas with other settings or of other
//! versions apply the same.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use model::TenantId;
use model::seam::OrderWarning;
use parking_lot::Mutex;

use crate::StoreConfig;
use crate::head::is_ahead;
use crate::metrics::Metrics;

/// Warnings that are kept; the one that was noticed longest ago gives way.
const MAX_WARNINGS: usize = 200;
/// Between two log lines about the same tenant and anomaly, ms.
const LOG_INTERVAL_MS: u64 = 60_000;

/// What is noteworthy about an out-of-order sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Anomaly {
    /// It falls between samples of its series, as when two senders write the series.
    Interleaved,
    /// It is a staleness marker of a series that has continued, and is dropped.
    LateMarker,
}

/// Which out-of-order samples of a batch are accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    /// `None` = all are.
    pub(crate) length_ms: Option<i64>,
    /// Timestamp of the tenant's newest sample.
    tenant_newest: i64,
}

impl Window {
    /// Accepts every sample.
    pub(crate) const UNLIMITED: Self = Self { length_ms: None, tenant_newest: i64::MIN };

    /// Whether a sample is accepted that is older than `series_newest`. As in Prometheus, the window ends at the newest
    /// sample of any series.
    pub(crate) fn accepts(self, timestamp: i64, series_newest: i64) -> bool {
        let end = self.tenant_newest.max(series_newest);
        self.length_ms.is_none_or(|length| timestamp >= end.saturating_sub(length))
    }
}

/// Shared by the shards of a node.
#[derive(Debug)]
pub(crate) struct OutOfOrder {
    /// A sample continues its series when it follows another one within this time, ms.
    pub(crate) lookback_ms: i64,
    window_ms: Mutex<Option<i64>>,
    /// The newest timestamp of each tenant, while a window is set.
    newest: Mutex<HashMap<TenantId, i64>>,
    warnings: Mutex<BTreeMap<(TenantId, Anomaly), Warning>>,
    metrics: Metrics,
}

#[derive(Debug)]
struct Warning {
    shown: OrderWarning,
    logged_ms: i64,
    /// Writes since the last log line.
    suppressed: u64,
}

impl OutOfOrder {
    pub(crate) fn new(config: &StoreConfig, metrics: Metrics) -> Self {
        Self {
            lookback_ms: config.lookback_ms,
            window_ms: Mutex::new(config.out_of_order_window_ms),
            newest: Mutex::default(),
            warnings: Mutex::default(),
            metrics,
        }
    }

    pub(crate) fn set_window(&self, window_ms: Option<i64>) {
        *self.window_ms.lock() = window_ms;
    }

    /// The window for a batch of `tenant`.
    pub(crate) fn window(&self, tenant: &TenantId, now_ms: i64) -> Window {
        let Some(length) = *self.window_ms.lock() else { return Window::UNLIMITED };
        let newest = self.newest.lock().get(tenant).copied().filter(|newest| !is_ahead(*newest, now_ms));
        Window { length_ms: Some(length), tenant_newest: newest.unwrap_or(i64::MIN) }
    }

    /// Moves the end of the tenant's window to `timestamp`, if that is newer.
    pub(crate) fn advance(&self, tenant: &TenantId, timestamp: i64, now_ms: i64) {
        let mut all = self.newest.lock();
        let newest = all.entry(tenant.clone()).or_insert(timestamp);
        if timestamp > *newest || is_ahead(*newest, now_ms) {
            *newest = timestamp;
        }
    }

    /// Counts, lists and logs `samples` of one write.
    pub(crate) fn warn(&self, tenant: &TenantId, anomaly: Anomaly, samples: u64, example: &str, now_ms: i64) {
        let (reason, counter) = match anomaly {
            Anomaly::Interleaved => ("interleaved", &self.metrics.interleaved),
            Anomaly::LateMarker => ("late_staleness_marker", &self.metrics.dropped_markers),
        };
        counter.inc_by(samples);
        let mut all = self.warnings.lock();
        let key = (tenant.clone(), anomaly);
        if all.len() >= MAX_WARNINGS
            && !all.contains_key(&key)
            && let Some(oldest) = all.iter().min_by_key(|(_, w)| w.shown.last_ms).map(|(key, _)| key.clone())
        {
            all.remove(&oldest);
        }
        let warning = all.entry(key).or_insert_with(|| Warning {
            shown: OrderWarning {
                tenant: tenant.clone(),
                reason,
                samples: 0,
                writes: 0,
                first_ms: now_ms,
                last_ms: now_ms,
                example: String::new(),
            },
            logged_ms: i64::MIN,
            suppressed: 0,
        });
        warning.shown.samples += samples;
        warning.shown.writes += 1;
        warning.shown.last_ms = now_ms;
        example.clone_into(&mut warning.shown.example);
        if now_ms.abs_diff(warning.logged_ms) < LOG_INTERVAL_MS {
            warning.suppressed += 1;
            return;
        }
        warning.logged_ms = now_ms;
        let suppressed = std::mem::take(&mut warning.suppressed);
        drop(all);
        match anomaly {
            Anomaly::Interleaved => tracing::warn!(
                %tenant, samples, example, suppressed,
                "out-of-order samples interleave with those of their series: if two senders write it, its rates are wrong"
            ),
            Anomaly::LateMarker => tracing::info!(
                %tenant, samples, example, suppressed,
                "dropped out-of-order staleness markers of series that have continued"
            ),
        }
    }

    pub(crate) fn warnings(&self) -> Vec<OrderWarning> {
        self.warnings.lock().values().map(|warning| warning.shown.clone()).collect()
    }
}
