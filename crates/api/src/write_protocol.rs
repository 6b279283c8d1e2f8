//! The protocols of write requests, and the paths by which middleware recognizes them.

/// The path of the gRPC method that receives OTLP metrics.
pub(crate) const OTLP_GRPC_PATH: &str =
    "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";
/// The end of the paths that receive alerts.
pub(crate) const ALERTS_PATH: &str = "/api/v2/alerts";

/// The protocol of a write request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    RemoteWrite,
    Otlp,
    /// Alertmanager's API for posting alerts.
    Alerts,
}

impl Protocol {
    /// Returns the protocol by which `path` receives samples under any route prefix, if it does.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let is_remote_write = [
            "/api/v1/write",
            "/api/v1/push",
            "/api/v1/receive",
            "/api/prom/push",
        ]
        .iter()
        .any(|end| path.ends_with(end));
        if is_remote_write {
            Some(Self::RemoteWrite)
        } else {
            (path.ends_with("/v1/metrics") || path == OTLP_GRPC_PATH).then_some(Self::Otlp)
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::RemoteWrite => "remote_write",
            Self::Otlp => "otlp",
            Self::Alerts => "alerts",
        }
    }
}
