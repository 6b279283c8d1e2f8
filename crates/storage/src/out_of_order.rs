//! The node's policy for out-of-order samples, and the warnings about them. Only leaders use it,
//! when they plan an entry. Samples that a plan omits never reach the log, so replicas with other
//! settings or versions apply the same data.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use model::TenantId;
use model::seam::OrderWarning;
use parking_lot::Mutex;

use crate::StoreConfig;
use crate::head::is_far_future;
use crate::metrics::Metrics;

/// The maximum number of out-of-order warnings kept. The least recently updated one is evicted.
const MAX_WARNINGS: usize = 200;
/// The minimum time between two log lines about the same tenant and anomaly, in ms.
const LOG_INTERVAL_MS: u64 = 60_000;

/// The reason to warn about an out-of-order sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Anomaly {
    /// The sample falls between samples of its series, as when two senders write the series.
    Interleaved,
    /// The out-of-order sample is a staleness marker for a series that has received samples since,
    /// and is dropped.
    OutOfOrderMarker,
}

/// The out-of-order time window, which decides which samples of a batch are accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutOfOrderWindow {
    /// The length of the out-of-order window in ms. `None` accepts all samples.
    pub(crate) length_ms: Option<i64>,
    /// Timestamp of the tenant's newest sample.
    tenant_newest: i64,
}

impl OutOfOrderWindow {
    /// An out-of-order window that accepts every sample.
    pub(crate) const UNLIMITED: Self = Self {
        length_ms: None,
        tenant_newest: i64::MIN,
    };

    /// Returns whether a sample that is older than `series_newest` is accepted. As in Prometheus,
    /// the window ends at the newest sample of any series.
    pub(crate) fn accepts_sample(self, timestamp: i64, series_newest: i64) -> bool {
        let end = self.tenant_newest.max(series_newest);
        self.length_ms
            .is_none_or(|length| timestamp >= end.saturating_sub(length))
    }
}

/// The out-of-order settings and warnings, shared by the shards of a node.
#[derive(Debug)]
pub(crate) struct OutOfOrderPolicy {
    /// The lookback delta in ms. A series counts as continuous while each sample follows the
    /// previous one within this time.
    pub(crate) lookback_ms: i64,
    window_ms: Mutex<Option<i64>>,
    /// The newest sample timestamp of each tenant. It is tracked only while an out-of-order window
    /// is set.
    newest_by_tenant: Mutex<HashMap<TenantId, i64>>,
    warnings: Mutex<BTreeMap<(TenantId, Anomaly), Warning>>,
    metrics: Metrics,
}

#[derive(Debug)]
struct Warning {
    report: OrderWarning,
    last_logged_ms: i64,
    /// The number of writes with this anomaly that were not logged since the last log line.
    suppressed: u64,
}

impl OutOfOrderPolicy {
    pub(crate) fn new(config: &StoreConfig, metrics: Metrics) -> Self {
        Self {
            lookback_ms: config.lookback_ms,
            window_ms: Mutex::new(config.out_of_order_window_ms),
            newest_by_tenant: Mutex::default(),
            warnings: Mutex::default(),
            metrics,
        }
    }

    pub(crate) fn set_out_of_order_window_length(&self, window_ms: Option<i64>) {
        *self.window_ms.lock() = window_ms;
    }

    /// Returns the out-of-order window that applies to a write by `tenant`.
    pub(crate) fn out_of_order_window_for_tenant(
        &self,
        tenant: &TenantId,
        now_ms: i64,
    ) -> OutOfOrderWindow {
        let Some(length) = *self.window_ms.lock() else {
            return OutOfOrderWindow::UNLIMITED;
        };
        let newest = self
            .newest_by_tenant
            .lock()
            .get(tenant)
            .copied()
            .filter(|newest| !is_far_future(*newest, now_ms));
        OutOfOrderWindow {
            length_ms: Some(length),
            tenant_newest: newest.unwrap_or(i64::MIN),
        }
    }

    /// Moves the end of the tenant's out-of-order window to `timestamp`, if that is newer or the
    /// current end is far in the future.
    pub(crate) fn advance_out_of_order_window(
        &self,
        tenant: &TenantId,
        timestamp: i64,
        now_ms: i64,
    ) {
        let mut newest_by_tenant = self.newest_by_tenant.lock();
        let newest = newest_by_tenant.entry(tenant.clone()).or_insert(timestamp);
        if timestamp > *newest || is_far_future(*newest, now_ms) {
            *newest = timestamp;
        }
    }

    /// Counts the anomalous `samples` of one write, records a warning and logs it, subject to a
    /// rate limit.
    pub(crate) fn record_out_of_order_anomaly(
        &self,
        tenant: &TenantId,
        anomaly: Anomaly,
        samples: u64,
        example: &str,
        now_ms: i64,
    ) {
        let (reason, counter) = match anomaly {
            Anomaly::Interleaved => ("interleaved", &self.metrics.interleaved),
            Anomaly::OutOfOrderMarker => ("late_staleness_marker", &self.metrics.dropped_markers),
        };
        counter.inc_by(samples);

        let mut warnings = self.warnings.lock();
        let key = (tenant.clone(), anomaly);
        if warnings.len() >= MAX_WARNINGS
            && !warnings.contains_key(&key)
            && let Some(oldest) = warnings
                .iter()
                .min_by_key(|(_, w)| w.report.last_ms)
                .map(|(key, _)| key.clone())
        {
            warnings.remove(&oldest);
        }

        let warning = warnings.entry(key).or_insert_with(|| Warning {
            report: OrderWarning {
                tenant: tenant.clone(),
                reason,
                samples: 0,
                writes: 0,
                first_ms: now_ms,
                last_ms: now_ms,
                example: String::new(),
            },
            last_logged_ms: i64::MIN,
            suppressed: 0,
        });
        warning.report.samples += samples;
        warning.report.writes += 1;
        warning.report.last_ms = now_ms;
        example.clone_into(&mut warning.report.example);

        if now_ms.abs_diff(warning.last_logged_ms) < LOG_INTERVAL_MS {
            warning.suppressed += 1;
            return;
        }
        warning.last_logged_ms = now_ms;
        let suppressed = std::mem::take(&mut warning.suppressed);
        drop(warnings);

        match anomaly {
            Anomaly::Interleaved => tracing::warn!(
                %tenant, samples, example, suppressed,
                "out-of-order samples interleave with those of their series: if two senders write it, its rates are wrong"
            ),
            Anomaly::OutOfOrderMarker => tracing::info!(
                %tenant, samples, example, suppressed,
                "dropped out-of-order staleness markers of series that have continued"
            ),
        }
    }

    pub(crate) fn list_out_of_order_warnings(&self) -> Vec<OrderWarning> {
        self.warnings
            .lock()
            .values()
            .map(|warning| warning.report.clone())
            .collect()
    }
}
