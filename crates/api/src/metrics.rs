//! Metrics of the HTTP interface. Those that Prometheus dashboards use have the same names as in
//! Prometheus.

use std::sync::Arc;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::write_protocol::Protocol;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    pub(crate) handler: Arc<str>,
    pub(crate) code: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct HandlerLabel {
    pub(crate) handler: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ReasonLabel {
    pub(crate) reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ProtocolLabel {
    pub(crate) protocol: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct KindLabel {
    pub(crate) kind: &'static str,
}

/// The counters, gauges and histograms that the HTTP interface updates.
#[derive(Clone, Debug)]
pub struct ApiMetrics {
    pub(crate) requests: Family<RequestLabels, Counter>,
    pub(crate) duration: Family<HandlerLabel, Histogram, fn() -> Histogram>,
    pub(crate) panics: Counter,
    pub(crate) connections: Gauge,
    pub(crate) connections_refused: Family<ReasonLabel, Counter>,
    pub(crate) write_samples: Counter,
    pub(crate) write_rejected: Family<ReasonLabel, Counter>,
    pub(crate) write_failures: Family<ReasonLabel, Counter>,
    pub(crate) rejected_requests: Family<ProtocolLabel, Counter>,
    pub(crate) writes_held_bytes: Gauge,
    pub(crate) request_bytes: Gauge,
    pub(crate) requests_rejected: Family<ReasonLabel, Counter>,
    pub(crate) web_config: Gauge,
    pub(crate) certificate_expiry: Gauge,
    pub(crate) authentication_failures: Family<ReasonLabel, Counter>,
    pub(crate) jwt_key_fetch_failures: Counter,
    pub(crate) audit_lines_suppressed: Family<KindLabel, Counter>,
    pub(crate) otlp: OtlpMetrics,
}

fn new_duration_histogram() -> Histogram {
    Histogram::new([
        0.001, 0.005, 0.02, 0.1, 0.2, 0.4, 1.0, 3.0, 8.0, 20.0, 60.0, 120.0,
    ])
}

impl ApiMetrics {
    /// Creates the metrics of the HTTP interface and registers them in `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            duration: Family::new_with_constructor(new_duration_histogram),
            panics: Counter::default(),
            connections: Gauge::default(),
            connections_refused: Family::default(),
            write_samples: Counter::default(),
            write_rejected: Family::default(),
            write_failures: Family::default(),
            rejected_requests: Family::default(),
            writes_held_bytes: Gauge::default(),
            request_bytes: Gauge::default(),
            requests_rejected: Family::default(),
            web_config: Gauge::default(),
            certificate_expiry: Gauge::default(),
            authentication_failures: Family::default(),
            jwt_key_fetch_failures: Counter::default(),
            audit_lines_suppressed: Family::default(),
            otlp: OtlpMetrics::register(registry),
        };

        registry.register(
            "prometheus_http_requests",
            "HTTP requests by handler and code",
            metrics.requests.clone(),
        );
        registry.register(
            "prometheus_http_request_duration_seconds",
            "Time until the response headers are sent, by handler",
            metrics.duration.clone(),
        );
        registry.register(
            "isobar_http_panics",
            "Requests whose handler panicked",
            metrics.panics.clone(),
        );
        registry.register(
            "isobar_http_connections",
            "Open HTTP connections",
            metrics.connections.clone(),
        );
        registry.register(
            "isobar_http_connections_refused",
            "HTTP connections closed by the server",
            metrics.connections_refused.clone(),
        );
        registry.register(
            "isobar_web_config_last_reload_successful",
            "Whether the current web configuration file is applied",
            metrics.web_config.clone(),
        );
        registry.register(
            "isobar_web_certificate_not_after_timestamp_seconds",
            "Expiry time of the certificate of the HTTP port, as a Unix timestamp; 0 without TLS",
            metrics.certificate_expiry.clone(),
        );
        registry.register(
            "isobar_http_authentication_failures",
            "Requests that were not authenticated, by reason",
            metrics.authentication_failures.clone(),
        );
        registry.register(
            "isobar_jwt_key_fetch_failures",
            "Failed attempts to fetch the keys of a JWT issuer",
            metrics.jwt_key_fetch_failures.clone(),
        );
        registry.register(
            "isobar_audit_log_suppressed_lines",
            "Lines that the rate limits of the audit log left out, by kind",
            metrics.audit_lines_suppressed.clone(),
        );

        registry.register(
            "isobar_remote_write_samples",
            "Samples stored by remote write",
            metrics.write_samples.clone(),
        );
        registry.register(
            "isobar_remote_write_rejected_samples",
            "Remote write samples that were not stored, by reason",
            metrics.write_rejected.clone(),
        );
        registry.register(
            "isobar_remote_write_failures",
            "Remote write requests that were rejected entirely",
            metrics.write_failures.clone(),
        );

        // Initialize the counters to 0, so that `increase` detects the first rejection.
        for protocol in [Protocol::RemoteWrite, Protocol::Otlp] {
            metrics
                .rejected_requests
                .get_or_create(&ProtocolLabel {
                    protocol: protocol.name(),
                })
                .inc_by(0);
        }
        registry.register(
            "isobar_rejected_write_requests",
            "Write requests that were rejected in whole or in part and that the sender will not retry",
            metrics.rejected_requests.clone(),
        );
        registry.register(
            "isobar_remote_write_held_bytes",
            "Memory that write requests in progress have reserved",
            metrics.writes_held_bytes.clone(),
        );
        registry.register(
            "isobar_http_request_memory_bytes",
            "Memory that other requests in progress have reserved for their input and their lists",
            metrics.request_bytes.clone(),
        );
        registry.register(
            "isobar_http_requests_rejected",
            "Requests other than writes for which there was no memory or permit",
            metrics.requests_rejected.clone(),
        );
        metrics
    }
}

/// The metrics of the OTLP receiver.
#[derive(Clone, Debug, Default)]
pub(crate) struct OtlpMetrics {
    pub(crate) samples: Counter,
    pub(crate) rejected: Counter,
    pub(crate) failures: Family<ReasonLabel, Counter>,
}

impl OtlpMetrics {
    fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "isobar_otlp_samples",
            "Samples stored by the OTLP receiver",
            metrics.samples.clone(),
        );
        registry.register(
            "isobar_otlp_rejected_points",
            "Data points that the OTLP receiver did not store",
            metrics.rejected.clone(),
        );
        registry.register(
            "isobar_otlp_failures",
            "OTLP requests that were rejected entirely",
            metrics.failures.clone(),
        );
        metrics
    }
}
