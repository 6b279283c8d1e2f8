//! Metrics of the peer transport.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use model::NodeId;

use crate::identity::Lane;

/// The metric labels that identify a peer and a lane (the connection for one class of traffic).
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PeerLane {
    pub(crate) peer: String,
    pub(crate) lane: &'static str,
}

impl PeerLane {
    pub(crate) fn new(node: NodeId, lane: Lane) -> Self {
        Self {
            peer: node.to_string(),
            lane: lane.as_str(),
        }
    }
}

/// The metric label with the reason why an incoming connection was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RejectionLabels {
    pub(crate) reason: &'static str,
}

/// The metrics of the peer transport. They are created once per process and shared by client and
/// server.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    pub(crate) connections: Family<PeerLane, Gauge>,
    pub(crate) connects: Family<PeerLane, Counter>,
    pub(crate) connect_failures: Family<PeerLane, Counter>,
    pub(crate) frames: Family<PeerLane, Counter>,
    pub(crate) calls: Family<PeerLane, Counter>,
    pub(crate) timeouts: Family<PeerLane, Counter>,
    pub(crate) sent_bytes: Family<PeerLane, Counter>,
    pub(crate) received_bytes: Family<PeerLane, Counter>,
    pub(crate) accepted_connections: Gauge,
    pub(crate) rejected_connections: Family<RejectionLabels, Counter>,
    pub(crate) certificate_reloads: Counter,
    pub(crate) certificate_errors: Counter,
    pub(crate) certificate_expiry: Gauge,
    pub(crate) secret_reloads: Counter,
    pub(crate) secret_errors: Counter,
    pub(crate) revoked_connections: Counter,
    pub(crate) transition: Gauge,
}

impl Metrics {
    /// Creates the peer transport's metrics and registers them under the prefix `isobar_peer`.
    pub fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let peer_registry = registry.sub_registry_with_prefix("isobar_peer");

        peer_registry.register(
            "connections",
            "Open connections made to a peer",
            metrics.connections.clone(),
        );
        peer_registry.register(
            "connects",
            "Connections made to a peer",
            metrics.connects.clone(),
        );
        peer_registry.register(
            "connect_failures",
            "Attempts to connect to a peer that failed",
            metrics.connect_failures.clone(),
        );

        peer_registry.register(
            "frames",
            "Call frames sent to a peer",
            metrics.frames.clone(),
        );
        peer_registry.register(
            "calls",
            "Calls sent to a peer in frames; divide by frames for calls per frame",
            metrics.calls.clone(),
        );
        peer_registry.register(
            "timeouts",
            "Calls to a peer that timed out",
            metrics.timeouts.clone(),
        );
        peer_registry.register_with_unit(
            "sent",
            "Bytes sent to a peer, before TLS",
            Unit::Bytes,
            metrics.sent_bytes.clone(),
        );
        peer_registry.register_with_unit(
            "received",
            "Bytes received from a peer, after TLS",
            Unit::Bytes,
            metrics.received_bytes.clone(),
        );

        peer_registry.register(
            "accepted_connections",
            "Open connections from peers",
            metrics.accepted_connections.clone(),
        );
        peer_registry.register(
            "handshakes_refused",
            "Connections to the peer port that were rejected",
            metrics.rejected_connections.clone(),
        );

        peer_registry.register(
            "certificate_reloads",
            "Reloads of the certificate files after a change",
            metrics.certificate_reloads.clone(),
        );
        peer_registry.register(
            "certificate_reload_failures",
            "Failed reloads of the certificate files; the previous certificates stay in use",
            metrics.certificate_errors.clone(),
        );
        peer_registry.register_with_unit(
            "certificate_not_after_timestamp",
            "Expiry time of this node's peer certificate, as a Unix timestamp; 0 without TLS",
            Unit::Seconds,
            metrics.certificate_expiry.clone(),
        );

        peer_registry.register(
            "secret_reloads",
            "Reloads of the cluster secret file after a change",
            metrics.secret_reloads.clone(),
        );
        peer_registry.register(
            "secret_reload_failures",
            "Failed reloads of the cluster secret file; the previous secret stays in use",
            metrics.secret_errors.clone(),
        );
        peer_registry.register(
            "revoked_connections",
            "Connections that were closed because their secret is no longer valid",
            metrics.revoked_connections.clone(),
        );
        peer_registry.register(
            "transition_active",
            "Whether the node still admits peers without TLS or without the secret (--cluster.transition)",
            metrics.transition.clone(),
        );

        metrics
    }

    pub(crate) fn count_rejection(&self, reason: &'static str) {
        self.rejected_connections
            .get_or_create(&RejectionLabels { reason })
            .inc();
    }
}
