//! Metrics of external Alertmanagers, with upstream's names.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The label of figures kept per alertmanager.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct Alertmanager {
    alertmanager: String,
}

impl Alertmanager {
    pub(super) fn of(url: &str) -> Self {
        Self { alertmanager: url.to_owned() }
    }
}

type Latency = Family<Alertmanager, Histogram, fn() -> Histogram>;

/// Handles of all of them.
pub(super) struct Metrics {
    pub(super) sent: Family<Alertmanager, Counter>,
    pub(super) errors: Family<Alertmanager, Counter>,
    pub(super) dropped: Family<Alertmanager, Counter>,
    pub(super) waiting: Family<Alertmanager, Gauge>,
    pub(super) latency: Latency,
    pub(super) discovered: Gauge,
}

impl Metrics {
    pub(super) fn new(registry: &mut Registry, capacity: usize) -> Self {
        let metrics = Self {
            sent: Family::default(),
            errors: Family::default(),
            dropped: Family::default(),
            waiting: Family::default(),
            latency: Family::new_with_constructor(|| Histogram::new([0.01, 0.1, 1.0, 10.0])),
            discovered: Gauge::default(),
        };
        let counters = [
            ("prometheus_notifications_sent", "Total number of alerts sent", &metrics.sent),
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
        ];
        for (name, help, family) in counters {
            registry.register(name, help, family.clone());
        }
        let (name, help) =
            ("prometheus_notifications_queue_length", "The number of alert notifications in the queue");
        registry.register(name, help, metrics.waiting.clone());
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
        let most: Gauge = Gauge::default();
        most.set(i64::try_from(capacity).unwrap_or(i64::MAX));
        registry.register(
            "prometheus_notifications_queue_capacity",
            "The capacity of the alert notifications queue",
            most,
        );
        metrics
    }

    /// Has the figures of an alertmanager be there from the start.
    pub(super) fn begin(&self, url: &str) {
        let label = Alertmanager::of(url);
        for family in [&self.sent, &self.errors, &self.dropped] {
            drop(family.get_or_create(&label));
        }
        drop(self.waiting.get_or_create(&label));
    }

    /// Forgets one that is gone.
    pub(super) fn end(&self, url: &str) {
        let label = Alertmanager::of(url);
        for family in [&self.sent, &self.errors, &self.dropped] {
            family.remove(&label);
        }
        self.waiting.remove(&label);
        self.latency.remove(&label);
    }
}
