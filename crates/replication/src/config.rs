//! The configuration of this crate, as plain values that `server` fills from the flags and the
//! configuration file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use storage::log::LogConfig;
use storage::{SelectorTable, StoreConfig};

/// The format of data directories, backups and messages that this binary writes.
pub const DATA_FORMAT: u32 = 7;

/// The source of the shared secret with which nodes prove that they belong to the cluster.
#[derive(Clone, Default)]
pub enum PeerSecret {
    /// No secret: only processes of the same user on this machine may join.
    #[default]
    None,
    /// The secret is given directly as text: one secret, or two separated by an empty line.
    Text(Vec<u8>),
    /// The secret is read from a file (`--cluster.secret-file`), and read again when the file
    /// changes.
    File(PathBuf),
    /// Like `File`, but nodes without a secret are admitted as with `None`
    /// (`--cluster.transition=secret`).
    OptionalFile(PathBuf),
    /// A random secret in the file `cluster.secret` in the data directory, generated at the first
    /// start.
    Own,
}

impl std::fmt::Debug for PeerSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::None => f.write_str("None"),
            Self::Text(_) => f.write_str("Text"),
            Self::File(file) => write!(f, "File({})", file.display()),
            Self::OptionalFile(file) => write!(f, "OptionalFile({})", file.display()),
            Self::Own => f.write_str("Own"),
        }
    }
}

/// The PEM files for mutual TLS between nodes. They are reloaded when they change.
#[derive(Clone, Debug)]
pub struct PeerTls {
    /// `--cluster.tls.cert-file`: this node's certificate, with the cluster's name among its DNS
    /// names.
    pub cert: PathBuf,
    /// `--cluster.tls.key-file`: the certificate's private key.
    pub key: PathBuf,
    /// `--cluster.tls.ca-file`: the CAs that sign the cluster's certificates.
    pub ca: PathBuf,
    /// `--cluster.transition=tls`: whether peers may still use plain text.
    pub is_optional: bool,
}

/// The listener, address and credentials with which a node connects with its peers.
#[derive(Debug)]
pub struct Peering {
    /// The bound listener of the peer port.
    pub listener: tokio::net::TcpListener,
    /// `--cluster.advertise-address`: the `HOST:PORT` at which peers reach the listener.
    pub advertise: String,
    /// The source of the cluster secret (`--cluster.secret-file`).
    pub secret: PeerSecret,
    /// The TLS certificates of the peer port; `None` = peer traffic is not encrypted.
    pub tls: Option<PeerTls>,
    /// The rate limit for outgoing snapshots in bytes per second, shared by all peers; 0 = no
    /// limit.
    pub snapshot_bytes_per_second: u64,
    /// `--cluster.replace`: whether this node, when it joins, replaces a lost node of the same
    /// name.
    pub replace: bool,
}

/// The configuration of a node's replicas. Not reloadable, except through the setters of
/// `Replication`.
#[derive(Clone, Debug)]
pub struct ReplicationConfig {
    /// The data directory (`--storage.tsdb.path`), created if missing.
    pub data_dir: PathBuf,
    /// `--cluster.name`; `None` = the name stored in the data directory, or `isobar` for a new
    /// directory. It can be set only once.
    pub cluster_name: Option<String>,
    /// `--node.name`: a human-readable name, unique in the cluster. Empty = derived from the node
    /// id.
    pub node_name: String,
    /// Whether no other process can have this node's name, as in a StatefulSet. If so, a node with
    /// an empty data directory replaces an unreachable member of that name. Unlike with
    /// `--cluster.replace`, it can still bootstrap a cluster.
    pub owns_name: bool,
    /// `--node.zone`: this node's availability zone. The replicas of a shard and the voters are
    /// spread over zones. Empty = no zone.
    pub zone: String,
    /// `--cluster.join`: the addresses at which to look for a cluster, as `HOST:PORT`, or
    /// `dns+NAME:PORT` for all addresses of a name. A node with any such address never bootstraps
    /// alone.
    pub join: Vec<String>,
    /// `--cluster.bootstrap-expect`: how many empty nodes bootstrap a cluster. Default 1, at least
    /// 1.
    pub bootstrap_expect: usize,
    /// Whether `bootstrap_expect` is known to count all storage nodes, as the size of a StatefulSet
    /// does. Only then can a bootstrap ignore unanswered addresses. Default false.
    pub expects_all_nodes: bool,
    /// `--cluster.replication-factor` of a newly bootstrapped cluster: 1, 3 or 5. `None` = 3 if at
    /// least three nodes bootstrap, otherwise 1.
    pub replication_factor: Option<usize>,
    /// `--cluster.shards` of a newly bootstrapped cluster; an existing cluster keeps its shard
    /// count. Default 8, at least 1.
    pub shards: u32,
    /// Whether a newly bootstrapped cluster has the setting `shards=auto`.
    pub splits_automatically: bool,
    /// Whether this node may hold replicas of shards. A stateless node takes part in everything
    /// else. At every start its data directory is emptied and it becomes a new node. It joins a
    /// cluster but never bootstraps one. Default true.
    pub is_storage_node: bool,
    /// How long a stateless node may be unreachable before the cluster removes it. Default 2 min.
    pub stateless_lease: Duration,
    /// `--cluster.repair-after`: how long a storage node may be unreachable before its replicas are
    /// rebuilt on other nodes. The value on the meta group's leader applies. Default 15 min.
    pub repair_after: Duration,
    /// `--cluster.rebalance-after`: how long members and settings must be unchanged before replicas
    /// are rebalanced. Default 1 min.
    pub balance_after: Duration,
    /// The free disk space in bytes below which writes are rejected; `None` = min(5 %, 5 GiB).
    pub min_free_bytes: Option<u64>,
    /// The memory thresholds, which admission and placement respect. Default none.
    pub memory_limits: Option<crate::MemoryLimits>,
    /// How many bytes of batches may wait to be proposed or committed before writes are rejected.
    /// Default 128 MiB.
    pub max_waiting_bytes: usize,
    /// How long a write or read waits for a leader or for replay before it fails as unavailable.
    /// Default 5 s.
    pub leader_wait: Duration,
    /// `--cluster.round-trip`: the longest time that a request to another node and its response may
    /// take. The heartbeat interval and the election and unreachability timeouts derive from it.
    /// Should be equal on all nodes. Default 150 ms; 15 ms to 2 s.
    pub round_trip: Duration,
    /// The size in bytes at which a Raft log entry that collects write batches is full. Default 256
    /// KiB.
    pub entry_bytes: usize,
    /// The shortest interval of the batch timer, on whose ticks busy shards propose partial
    /// entries; an idle shard proposes immediately. At least 1 ms. Default 5 ms.
    pub linger: Duration,
    /// How long a group must be idle before it hibernates and stops its heartbeats. Default 5 s.
    pub hibernate_after: Duration,
    /// How often a shard's leader checks that its state matches that of the other replicas. Default
    /// 10 min.
    pub compare_every: Duration,
    /// `--storage.scrub-interval`: how often all stored data is read and compared with the other
    /// replicas; 0 = never. Default 7 days.
    pub scrub_every: Duration,
    /// `--storage.maintenance-interval`: how often retention is applied. Idle compaction looks for
    /// work twice as often. Default 10 s.
    pub maintenance_interval: Duration,
    /// A shard with unflushed data is flushed at least this often. Default 5 min.
    pub flush_age: Duration,
    /// The unflushed bytes across all shards above which the largest shards are flushed. The
    /// threshold is lower on a node with few series. Default 64 MiB.
    pub flush_bytes: u64,
    /// The WAL size above which the shards that pin its oldest segments are flushed. Default 512
    /// MiB.
    pub log_bytes: u64,
    /// Whether the WAL size limit `log_bytes` is lowered to 5 % of the file system, though not
    /// below its default value. Default false.
    pub log_follows_disk: bool,
    /// Whether cold storage is enabled at the start, so that `retention-size` deletes nothing.
    /// Default false.
    pub uses_cold_storage: bool,
    /// The per-selector retention rules (`isobar.retention`), with times in ms. Reloadable with
    /// `Replication::publish_requested_cluster_settings`.
    pub retention_rules: SelectorTable,
    /// The values that this node's flags and file request for cluster settings, by key; a missing
    /// key requests nothing. They seed a newly bootstrapped cluster. Reloadable with
    /// `Replication::publish_requested_cluster_settings`.
    pub settings: BTreeMap<String, String>,
    /// How long a series may be without samples before it is evicted from the head, in ms. Default
    /// 3 h.
    pub idle_series_ms: i64,
    /// The number of threads that apply committed Raft log entries. Default 2.
    pub apply_threads: usize,
    /// The WAL settings.
    pub log: LogConfig,
    /// The settings of the `storage` crate's store.
    pub store: StoreConfig,
    /// The size of a simulated disk in bytes; 0 = the real file system.
    #[cfg(test)]
    pub(crate) simulated_disk: std::sync::Arc<std::sync::atomic::AtomicU64>,
}

impl ReplicationConfig {
    /// The number of shards with which a cluster starts unless it is given one.
    pub const DEFAULT_SHARDS: u32 = 8;
}

impl Default for ReplicationConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("data"),
            cluster_name: None,
            node_name: String::new(),
            zone: String::new(),
            join: Vec::new(),
            bootstrap_expect: 1,
            expects_all_nodes: false,
            replication_factor: None,
            owns_name: false,
            shards: Self::DEFAULT_SHARDS,
            splits_automatically: false,
            is_storage_node: true,
            stateless_lease: Duration::from_secs(120),
            repair_after: Duration::from_secs(900),
            balance_after: Duration::from_secs(60),
            min_free_bytes: None,
            memory_limits: None,
            max_waiting_bytes: 128 << 20,
            leader_wait: Duration::from_secs(5),
            round_trip: Duration::from_millis(150),
            entry_bytes: 256 << 10,
            linger: Duration::from_millis(5),
            hibernate_after: Duration::from_secs(5),
            compare_every: Duration::from_secs(600),
            scrub_every: Duration::from_secs(7 * 86_400),
            maintenance_interval: Duration::from_secs(10),
            flush_age: Duration::from_secs(300),
            flush_bytes: 64 << 20,
            log_bytes: 512 << 20,
            log_follows_disk: false,
            uses_cold_storage: false,
            retention_rules: SelectorTable::default(),
            settings: BTreeMap::new(),
            idle_series_ms: 3 * 3_600_000,
            apply_threads: 2,
            log: LogConfig::default(),
            store: StoreConfig::default(),
            #[cfg(test)]
            simulated_disk: std::sync::Arc::default(),
        }
    }
}
