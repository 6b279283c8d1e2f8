//! Discovery metrics, with upstream's names.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// The labels of metrics that are kept per discovery mechanism and configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct MechanismLabel {
    /// The discovery mechanism: `dns`, `consul`, ….
    pub(crate) mechanism: &'static str,
    /// The name of the scrape job or of the set of Alertmanagers.
    pub(crate) config: String,
}

/// The labels of the counter of Kubernetes watch events.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct EventLabel {
    /// The kind of Kubernetes object that the event is about.
    pub(crate) role: &'static str,
    /// The type of the event: `add`, `update` or `delete`.
    pub(crate) event: &'static str,
}

/// Handles to all discovery metrics. Clones share the metrics.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) refresh_failures: Family<MechanismLabel, Counter>,
    pub(crate) kubernetes_events: Family<EventLabel, Counter>,
    pub(crate) kubernetes_failures: Counter,
    pub(crate) http_failures: Counter,
    pub(crate) file_errors: Counter,
}

impl Metrics {
    /// Creates the metrics and registers them.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();

        registry.register(
            "prometheus_sd_refresh_failures",
            "Number of refresh failures for the given SD mechanism",
            metrics.refresh_failures.clone(),
        );
        registry.register(
            "prometheus_sd_kubernetes_events",
            "The number of Kubernetes events handled",
            metrics.kubernetes_events.clone(),
        );
        registry.register(
            "prometheus_sd_kubernetes_failures",
            "The number of failed WATCH/LIST requests",
            metrics.kubernetes_failures.clone(),
        );
        registry.register(
            "prometheus_sd_http_failures",
            "Number of HTTP service discovery refresh failures",
            metrics.http_failures.clone(),
        );
        registry.register(
            "prometheus_sd_file_read_errors",
            "The number of File-SD read errors",
            metrics.file_errors.clone(),
        );

        metrics
    }
}
