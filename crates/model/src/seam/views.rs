//! The HTTP API's views of targets and storage: used by `api`, implemented by `scrape` and `replication`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::BoxFuture;
use crate::relabel::Rule;
use crate::{Failure, Labels, Matcher, MetricMetadata, TenantId, TimeRange};

/// A scrape target as the targets page shows it.
#[derive(Clone, Debug, Default)]
pub struct TargetStatus {
    /// Labels as discovered.
    pub discovered_labels: Labels,
    /// Labels after relabelling (empty for a dropped target).
    pub labels: Labels,
    /// Job name.
    pub scrape_pool: String,
    /// URL that is scraped, without secrets.
    pub scrape_url: String,
    /// The URL as reachable from outside (host names instead of loopback names).
    pub global_url: String,
    /// Error of the last scrape, empty when it went well.
    pub last_error: String,
    /// What of the last scrape is not stored though it went well, and why, for the operator; empty when all is stored.
    pub last_warning: String,
    /// Start of the last scrape, ms; 0 = none yet.
    pub last_scrape_ms: i64,
    /// How long it took, seconds.
    pub last_scrape_duration: f64,
    /// `up`, `down` or `unknown`.
    pub health: &'static str,
    /// Interval, ms.
    pub interval_ms: i64,
    /// Timeout, ms.
    pub timeout_ms: i64,
    /// The node that scrapes it; empty where there is no other.
    pub node: String,
    /// Why that one does; empty where there is no other.
    pub why: String,
}

/// The targets of all nodes.
#[derive(Clone, Debug, Default)]
pub struct ClusterTargets {
    /// The targets that are scraped, by job and then in stable order.
    pub active: Vec<TargetStatus>,
    /// Names of the scrape pools (jobs), sorted.
    pub pools: Vec<String>,
    /// What is missing from this or does not fit together, a sentence each, with the node's name.
    pub notes: Vec<String>,
}

/// Metadata of families as active targets last exposed them, by the target's labels, in stable order.
pub type TargetMetadata = Vec<(Labels, Vec<Arc<MetricMetadata>>)>;

/// What the targets page asks of the scraper.
pub trait TargetsView: Send + Sync {
    /// The targets that are scraped, by job and then in stable order.
    fn active(&self) -> Vec<TargetStatus>;
    /// The targets that relabelling dropped, and how many there are in each pool.
    fn dropped(&self) -> (Vec<TargetStatus>, BTreeMap<String, usize>);
    /// The same, also where another node finds the targets of this one's pools.
    fn dropped_everywhere(&self) -> BoxFuture<'_, (Vec<TargetStatus>, BTreeMap<String, usize>)> {
        Box::pin(std::future::ready(self.dropped()))
    }
    /// Names of the scrape pools (jobs), sorted.
    fn pools(&self) -> Vec<String>;
    /// Metadata of the targets that this node scrapes.
    fn metadata(&self) -> TargetMetadata;
    /// The targets of all nodes; those of this one where it is alone.
    fn everywhere(&self) -> BoxFuture<'_, ClusterTargets> {
        let targets = ClusterTargets { active: self.active(), pools: self.pools(), notes: Vec::new() };
        Box::pin(std::future::ready(targets))
    }
    /// Metadata of the targets of all nodes, and what is missing from it.
    fn metadata_everywhere(&self) -> BoxFuture<'_, (TargetMetadata, Vec<String>)> {
        Box::pin(std::future::ready((self.metadata(), Vec::new())))
    }
    /// The relabelling rules for targets of a pool; none when there is no such pool.
    fn relabel_rules(&self, pool: &str) -> Option<Vec<Rule>>;
}

/// A (name, value) pair of the TSDB status page.
pub type NamedCount = (String, u64);

/// What the TSDB status page shows, over all shards of the cluster.
#[derive(Clone, Debug, Default)]
pub struct StorageStatus {
    /// Series in heads.
    pub series: u64,
    /// Distinct label pairs in heads.
    pub label_pairs: u64,
    /// Chunks in memory: an open one for each series, and the sealed ones that wait for a flush.
    pub chunks: u64,
    /// Oldest stored sample, ms (`i64::MAX` when empty).
    pub min_time: i64,
    /// Newest stored sample, ms (`i64::MIN` when empty).
    pub max_time: i64,
    /// Series by metric name, largest first.
    pub series_by_metric: Vec<NamedCount>,
    /// Values by label name, largest first.
    pub values_by_label: Vec<NamedCount>,
    /// Bytes of label values by label name, largest first.
    pub memory_by_label: Vec<NamedCount>,
    /// Series by `name=value`, largest first.
    pub series_by_pair: Vec<NamedCount>,
    /// Which shards are missing from these figures or may be behind, and why.
    pub warnings: Vec<String>,
}

/// Out-of-order samples of one tenant that a shard's leader noticed without failing the write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderWarning {
    /// Whose samples.
    pub tenant: TenantId,
    /// `interleaved` or `late_staleness_marker`.
    pub reason: &'static str,
    /// How many samples.
    pub samples: u64,
    /// In how many writes.
    pub writes: u64,
    /// When it was first noticed, ms.
    pub first_ms: i64,
    /// When it was last noticed, ms.
    pub last_ms: i64,
    /// The last such sample, with its series.
    pub example: String,
}

/// What the status pages and the admin API ask of storage.
pub trait StorageView: Send + Sync {
    /// Figures of the heads of one tenant, each list cut to `limit`.
    fn status<'a>(
        &'a self,
        tenant: &'a TenantId,
        limit: usize,
    ) -> BoxFuture<'a, Result<StorageStatus, Failure>>;

    /// What the shards that this node leads, or has led, noticed about out-of-order samples.
    fn order_warnings(&self) -> Vec<OrderWarning> {
        Vec::new()
    }

    /// Deletes the samples in `range` of series of `tenant` that match one of `selectors`. `Ok` once every shard has
    /// committed it; after an error some may have. Doing it again is harmless.
    fn delete_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: &'a [Vec<Matcher>],
        range: TimeRange,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Frees the space of deleted samples on this node. `Ok` once they are gone; a retry after an error is harmless.
    fn clean_deleted(&self) -> BoxFuture<'_, Result<(), Failure>>;

    /// Makes a copy of everything that this node's cluster holds, which starts as a cluster of its own with one node, and
    /// gives its name below the folder `snapshots` of the data folder. All that was acknowledged before the call is in it.
    /// Fails with [`crate::Code::Unavailable`] without a majority of a shard, or without space; a retry is harmless.
    fn snapshot(&self) -> BoxFuture<'_, Result<String, Failure>>;

    /// Its cluster, for backups; `None` if it has none.
    fn backup_source(&self) -> Option<&dyn super::BackupSource> {
        None
    }
}
