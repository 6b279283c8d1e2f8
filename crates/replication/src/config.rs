//! Settings of this crate. Plain values: `server` fills them from flags and file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use storage::log::LogConfig;
use storage::{SelectorTable, StoreConfig};

/// The newest data format. It adds day files, retired sources and retention rules to format 2.
pub const DATA_FORMAT: u32 = 3;

/// What proves that another node belongs to the cluster.
#[derive(Clone, Default)]
pub enum PeerSecret {
    /// Nothing: whoever reaches the port may join. Only where that is this machine, and everybody on it may do what a node may.
    #[default]
    None,
    /// This text: one secret, or two with an empty line between them.
    Text(Vec<u8>),
    /// The text in a file (`--cluster.secret-file`), which is read again when it changes.
    File(PathBuf),
    /// A random one in the file `cluster.secret` of the data folder, made at the first start.
    Own,
}

impl std::fmt::Debug for PeerSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::None => f.write_str("None"),
            Self::Text(_) => f.write_str("Text"),
            Self::File(file) => write!(f, "File({})", file.display()),
            Self::Own => f.write_str("Own"),
        }
    }
}

/// Files of mutual TLS between nodes, PEM; read again when they change.
#[derive(Clone, Debug)]
pub struct PeerTls {
    /// `--cluster.tls.cert-file`: this node's certificate, with the cluster's name among its DNS names.
    pub cert: PathBuf,
    /// `--cluster.tls.key-file`: its key.
    pub key: PathBuf,
    /// `--cluster.tls.ca-file`: the CAs that sign the cluster's certificates.
    pub ca: PathBuf,
}

/// Where and how a node meets its peers.
#[derive(Debug)]
pub struct Peering {
    /// The peer port, bound.
    pub listener: tokio::net::TcpListener,
    /// `--cluster.advertise-address`: where peers reach that port, `HOST:PORT`.
    pub advertise: String,
    /// Where the cluster's secret is (`--cluster.secret-file`).
    pub secret: PeerSecret,
    /// Certificates of the peer port; `None` = plain text.
    pub tls: Option<PeerTls>,
    /// Bytes a second that this node sends of snapshots, to all peers together; 0 = no limit.
    pub snapshot_bytes_per_second: u64,
    /// `--cluster.replace`: whether this node, when it joins, takes the place of a lost one of its name.
    pub replace: bool,
}

/// How a node's replicas are run. Not live-reloadable, except where a setter of `Replication` says so.
#[derive(Clone, Debug)]
pub struct ReplicationConfig {
    /// The data folder (`--storage.tsdb.path`), created when missing.
    pub data_dir: PathBuf,
    /// `--cluster.name`; `None` = not given: the name in the folder, or `isobar` for a new one. It can be set once.
    pub cluster_name: Option<String>,
    /// `--node.name`, for people; unique in the cluster. Empty = made of the node's id.
    pub node_name: String,
    /// Whether no other process can have this node's name, as in a StatefulSet. An empty node then replaces an unreachable member
    /// of that name, and unlike with `--cluster.replace` can still bootstrap.
    pub owns_name: bool,
    /// `--node.zone`; replicas of a shard and voters are spread over zones. Empty = none.
    pub zone: String,
    /// `--cluster.join`: addresses of nodes to look for a cluster at, `HOST:PORT`, or `dns+NAME:PORT` for all addresses
    /// of a name. With any, a node never forms a cluster alone.
    pub join: Vec<String>,
    /// `--cluster.bootstrap-expect`: how many empty nodes form a cluster. Default 1, at least 1.
    pub bootstrap_expect: usize,
    /// `--cluster.replication-factor` of a cluster that is formed now: 1, 3 or 5. `None` = 3 where that many form, else 1.
    pub replication_factor: Option<usize>,
    /// `--cluster.shards` of a cluster that is formed now; one that exists keeps its own. Default 8, at least 1.
    pub shards: u32,
    /// Whether this node may have copies of shards. One that may not takes part in everything else, and is a new node at every
    /// start: its folder is emptied then. It joins a cluster and never forms one. Default true.
    pub stores: bool,
    /// How long a node without copies may be silent before the cluster forgets it. Default 2 min.
    pub storeless_lease: Duration,
    /// `--cluster.repair-after`: how long a node that stores may be silent before the others make its copies anew; the meta group's
    /// leader decides by its own. Default 15 min.
    pub repair_after: Duration,
    /// How long nodes and settings must have been the same before copies move for the sake of balance. Default 1 min.
    pub balance_after: Duration,
    /// Free space of the file system below which writes are refused, bytes; `None` = min(5 %, 5 GiB).
    pub min_free_bytes: Option<u64>,
    /// Bytes of batches that may wait to be proposed or committed before writes are refused. Default 128 MiB.
    pub max_waiting_bytes: usize,
    /// How long a write or read waits for a leader or for replay before it fails as unavailable. Default 5 s.
    pub leader_wait: Duration,
    /// `--cluster.round-trip`: the longest time that a message to another node and its answer may take; heartbeats,
    /// elections and what counts as silence follow from it. The same on all nodes. Default 150 ms; 15 ms to 2 s.
    pub round_trip: Duration,
    /// Bytes of batches that make a proposal full. Default 256 KiB.
    pub entry_bytes: usize,
    /// Between two ticks of the batch timer, at which busy shards propose what is not full; an idle shard proposes at once. At least
    /// 1 ms. Default 5 ms.
    pub linger: Duration,
    /// How long a group must be idle before it hibernates: no heartbeats until something happens. Default 5 s.
    pub hibernate_after: Duration,
    /// How often the leader of a shard has its state compared with the other replicas' (I7). Default 10 min.
    pub compare_every: Duration,
    /// `--storage.scrub-interval`: how often everything that is stored is read and compared with the other replicas; 0 = never.
    /// Default 7 days.
    pub scrub_every: Duration,
    /// A shard with unflushed data is flushed at least this often. Default 5 min.
    pub flush_age: Duration,
    /// Unflushed bytes over all shards that make the largest ones flush; fewer do on a node with few series. Default 64 MiB.
    pub flush_bytes: u64,
    /// Size of the node log that makes the shards that hold it back flush. Default 512 MiB.
    pub log_bytes: u64,
    /// Whether `log_bytes` is lowered to 5 % of the file system, though not below the default. Default false.
    pub log_follows_disk: bool,
    /// `--storage.format`: the newest data format that this node agrees to. Default [`DATA_FORMAT`].
    pub format: u32,
    /// `isobar.retention`, with times in ms. Live: `Replication::ask_settings`.
    pub retention_rules: SelectorTable,
    /// What this node's flags and file ask of the settings that must agree, by key; what is missing asks for nothing. They
    /// seed a cluster that is formed now. Live: `Replication::ask_settings`.
    pub settings: BTreeMap<String, String>,
    /// Series without a sample for this long leave the head, ms. Default 3 h.
    pub idle_series_ms: i64,
    /// Threads that apply committed entries. Default 2.
    pub apply_threads: usize,
    /// The node log's settings.
    pub log: LogConfig,
    /// Storage's settings.
    pub store: StoreConfig,
    /// Whether the node passes for one of the version before.
    #[cfg(test)]
    pub(crate) is_older: bool,
    /// The size of a simulated disk in bytes; 0 = the real file system.
    #[cfg(test)]
    pub(crate) simulated_disk: std::sync::Arc<std::sync::atomic::AtomicU64>,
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
            replication_factor: None,
            owns_name: false,
            shards: 8,
            stores: true,
            storeless_lease: Duration::from_secs(120),
            repair_after: Duration::from_secs(900),
            balance_after: Duration::from_secs(60),
            min_free_bytes: None,
            max_waiting_bytes: 128 << 20,
            leader_wait: Duration::from_secs(5),
            round_trip: Duration::from_millis(150),
            entry_bytes: 256 << 10,
            linger: Duration::from_millis(5),
            hibernate_after: Duration::from_secs(5),
            compare_every: Duration::from_secs(600),
            scrub_every: Duration::from_secs(7 * 86_400),
            flush_age: Duration::from_secs(300),
            flush_bytes: 64 << 20,
            log_bytes: 512 << 20,
            log_follows_disk: false,
            format: DATA_FORMAT,
            retention_rules: SelectorTable::default(),
            settings: BTreeMap::new(),
            idle_series_ms: 3 * 3_600_000,
            apply_threads: 2,
            log: LogConfig::default(),
            store: StoreConfig::default(),
            #[cfg(test)]
            is_older: false,
            #[cfg(test)]
            simulated_disk: std::sync::Arc::default(),
        }
    }
}
