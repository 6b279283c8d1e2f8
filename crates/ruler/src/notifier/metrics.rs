//! Metrics of external Alertmanagers, named as in Prometheus.

use std::collections::HashMap;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The label of per-Alertmanager metrics.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct AlertmanagerLabel {
    alertmanager: String,
}

impl AlertmanagerLabel {
    pub(super) fn from_url(url: &str) -> Self {
        Self {
            alertmanager: url.to_owned(),
        }
    }
}

type Latency = Family<AlertmanagerLabel, Histogram, fn() -> Histogram>;

/// Handles to all notifier metrics.
pub(super) struct Metrics {
    pub(super) sent: Family<AlertmanagerLabel, Counter>,
    pub(super) errors: Family<AlertmanagerLabel, Counter>,
    pub(super) dropped: Family<AlertmanagerLabel, Counter>,
    pub(super) skipped_renewals: Family<AlertmanagerLabel, Counter>,
    pub(super) queue_length: Family<AlertmanagerLabel, Gauge>,
    pub(super) latency: Latency,
    pub(super) discovered: Gauge,
    pub(super) expected: Gauge,
    /// The number of senders that use the metrics of each Alertmanager. There are several while a
    /// reload replaces a sender, and if several sets contain the Alertmanager.
    users: Mutex<HashMap<String, usize>>,
}

impl Metrics {
    pub(super) fn new(registry: &mut Registry, capacity: usize) -> Self {
        let metrics = Self {
            sent: Family::default(),
            errors: Family::default(),
            dropped: Family::default(),
            skipped_renewals: Family::default(),
            queue_length: Family::default(),
            latency: Family::new_with_constructor(|| Histogram::new([0.01, 0.1, 1.0, 10.0])),
            discovered: Gauge::default(),
            expected: Gauge::default(),
            users: Mutex::default(),
        };

        let counters = [
            (
                "prometheus_notifications_sent",
                "Total number of alerts sent",
                &metrics.sent,
            ),
            (
                "prometheus_notifications_errors",
                "Total number of sent alerts affected by errors",
                &metrics.errors,
            ),
            (
                "prometheus_notifications_dropped",
                "Total number of alerts dropped due to errors when sending to Alertmanager",
                &metrics.dropped,
            ),
            (
                "isobar_external_alertmanager_skipped_renewals",
                "Renewals that were not sent because the Alertmanager no longer had their alerts",
                &metrics.skipped_renewals,
            ),
        ];
        for (name, help, family) in counters {
            registry.register(name, help, family.clone());
        }

        let name = "prometheus_notifications_queue_length";
        let help = "The number of alert notifications in the queue";
        registry.register(name, help, metrics.queue_length.clone());
        registry.register(
            "prometheus_notifications_latency_histogram_seconds",
            "Latency histogram for sending alert notifications",
            metrics.latency.clone(),
        );
        registry.register(
            "prometheus_notifications_alertmanagers_discovered",
            "The number of alertmanagers discovered and active",
            metrics.discovered.clone(),
        );
        registry.register(
            "isobar_external_alertmanagers_expected",
            "Whether the configuration lists external Alertmanagers or a way to discover them",
            metrics.expected.clone(),
        );

        let queue_capacity: Gauge = Gauge::default();
        queue_capacity.set(i64::try_from(capacity).unwrap_or(i64::MAX));
        registry.register(
            "prometheus_notifications_queue_capacity",
            "The capacity of the alert notifications queue",
            queue_capacity,
        );
        metrics
    }

    /// Creates the metrics of an Alertmanager, so that they are exposed before the first request.
    pub(super) fn init_alertmanager_metrics(&self, url: &str) {
        let mut users = self.users.lock();
        *users.entry(url.to_owned()).or_default() += 1;
        let label = AlertmanagerLabel::from_url(url);
        for family in [
            &self.sent,
            &self.errors,
            &self.dropped,
            &self.skipped_renewals,
        ] {
            drop(family.get_or_create(&label));
        }
        drop(self.queue_length.get_or_create(&label));
    }

    /// Removes the metrics of an Alertmanager whose sender has stopped, unless it has another.
    pub(super) fn release_alertmanager_metrics(&self, url: &str) {
        let mut users = self.users.lock();
        if let Some(count @ 2..) = users.get_mut(url) {
            *count -= 1;
            return;
        }
        users.remove(url);
        let label = AlertmanagerLabel::from_url(url);
        for family in [
            &self.sent,
            &self.errors,
            &self.dropped,
            &self.skipped_renewals,
        ] {
            family.remove(&label);
        }
        self.queue_length.remove(&label);
        self.latency.remove(&label);
    }
}
