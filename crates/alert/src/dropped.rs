//! Counts and logs the alerts that are dropped or ignored.

use model::text::{first_chars, truncate_for_message};
use model::{Labels, LogLimit};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

/// Why an alert was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The alert failed validation and can never be accepted.
    Invalid,
    /// The alert was new, and the alert table was full.
    TableFull,
    /// The alert was resolved, and was evicted from the full table to make room for a new one.
    Evicted,
    /// Too many alerts from rules were queued for the lease holder.
    QueueFull,
    /// The alert was new, and its tenant had reached `max_alerts`.
    TenantLimit,
}

/// The values of the dropped-alerts counter's `reason` label, in the order of [`DropReason`].
const REASONS: [&str; 5] = [
    "invalid",
    "table_full",
    "evicted",
    "queue_full",
    "tenant_limit",
];

#[derive(Debug)]
pub(crate) struct DropCounters {
    by_reason: [(Counter, LogLimit); 5],
    /// Ignored alerts are no loss, so they must not raise the alert about dropped ones.
    ignored: (Counter, LogLimit),
}

impl DropCounters {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let family = Family::<[(&'static str, &'static str); 1], Counter>::default();
        registry.register(
            "isobar_alerting_dropped_alerts",
            "Alerts that were dropped, by reason",
            family.clone(),
        );
        let ignored = Counter::default();
        registry.register(
            "isobar_alerting_ignored_posted_alerts",
            "Posted alerts that were ignored because a rule has the same alert",
            ignored.clone(),
        );
        let counter = |reason| family.get_or_create_owned(&[("reason", reason)]);
        Self {
            by_reason: REASONS.map(|reason| (counter(reason), LogLimit::default())),
            ignored: (ignored, LogLimit::default()),
        }
    }

    pub(crate) fn record_ignored_alerts(&self, alerts: &[Labels]) {
        let Some(example) = alerts.first() else {
            return;
        };
        let (counter, log_limit) = &self.ignored;
        counter.inc_by(alerts.len() as u64);
        if let Some(count) =
            log_limit.record_events_and_take_count_to_log(alerts.len(), Instant::now().into_std())
        {
            let alertname = truncate_for_message(example.get("alertname").unwrap_or_default());
            tracing::info!(
                count,
                alertname,
                "ignored posted alerts, because rules have the same alerts"
            );
        }
    }

    pub(crate) fn record_dropped_alerts(&self, reason: DropReason, alerts: &[Labels], error: &str) {
        let Some(example) = alerts.first() else {
            return;
        };
        let (counter, log_limit) = &self.by_reason[reason as usize];
        counter.inc_by(alerts.len() as u64);
        if let Some(count) =
            log_limit.record_events_and_take_count_to_log(alerts.len(), Instant::now().into_std())
        {
            let label = |name| truncate_for_message(example.get(name).unwrap_or_default());
            let alertname = label("alertname");
            let tenant = label("tenant");
            let reason = REASONS[reason as usize];
            let error = first_chars(error, 300);
            tracing::warn!(
                count,
                reason,
                error,
                alertname,
                tenant,
                "alerts were dropped"
            );
        }
    }
}
