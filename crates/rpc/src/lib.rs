//! Communication between nodes: the peer port, the peer clients and the wire encodings.
//!
//! The only crate that depends on tonic; the contracts are in `proto/peer.proto`. It transports
//! messages without interpreting them: Raft messages, plan fragments, meta requests and snapshot
//! parts are opaque bytes.
//!
//! | to | use |
//! |---|---|
//! | identify this node | [`Identity`] in a [`LocalIdentity`], which changes once: when the node joins |
//! | secure connections | [`Security`]: a [`Secret`] and [`Tls`], both reloaded when their files change |
//! | call peers | [`Peers`]: [`Peers::set_address`], [`Peers::remove_peer`], and one method per request |
//! | read a remote replica | [`RemoteReplica`], a blocking `SeriesSource` |
//! | serve peers | [`start_peer_rpc_server`] with a [`PeerService`] |
//!
//! Two nodes have three connections in each direction, opened on demand ([`Lane`]). *Control*
//! carries heartbeats, votes and other traffic that must never wait, and runs on Raft's runtime.
//! *Data* carries log entries. *Request* carries client traffic (writes, reads, fragments) and
//! snapshots, whose readers may stall without blocking Raft. On each, one stream of frames
//! multiplexes the calls of all groups: waiting calls are batched, about 1 MiB at a time, and the
//! bytes in flight are bounded. If a stream is silent when a call times out, its connection is
//! closed and the next call reconnects.
//!
//! Every connection begins with a [`handshake`] before any HTTP/2: cluster, wire version, and
//! mutual proof of the shared secret. A peer that fails it is rejected with the reason.

pub mod codec;

mod connect;
mod error;
#[doc(hidden)]
pub mod fuzz;
mod grpc_handler;
mod handshake;
mod identity;
mod io;
mod lane;
mod metrics;
mod peers;
mod rate_limit;
mod remote;
mod secret;
mod security;
mod serve;
mod service;
mod socket_owner;

/// Messages and services of `proto/peer.proto`.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    reason = "generated"
)]
pub(crate) mod wire;

/// The messages of `proto/peer.proto` that callers encode themselves.
pub mod control {
    pub use crate::wire::{
        ColdStorageStatus, DiskSpace, IncomingSnapshot, MemoryShortage, MemoryUsage, NodeStatus,
        Progress, ReplicaStatus, SplitStatus,
    };
}

pub use error::{PeerError, SetupError};
pub use identity::{Identity, Lane, LocalIdentity, WIRE_VERSION};
pub use metrics::Metrics;
pub use peers::{Peers, PeersConfig, Runtimes, Snapshot};
pub use rate_limit::RateLimiter;
pub use remote::RemoteReplica;
pub use secret::Secret;
pub use security::{Security, Tls, TlsFiles};
pub use serve::{ServeConfig, ServerHandle, start_peer_rpc_server};
pub use service::{
    AdmissionKind, PeerService, ReadRejection, ReadRequirement, SnapshotPartSink, SnapshotParts,
};
