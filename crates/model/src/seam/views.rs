//! The HTTP API's views of targets and storage: used by `api`, implemented by `scrape` and
//! `replication`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::BoxFuture;
use crate::relabel::Rule;
use crate::{Failure, Labels, Matcher, MetricMetadata, TenantId, TimeRange};

/// A scrape target as the targets page shows it.
#[derive(Clone, Debug, Default)]
pub struct TargetStatus {
    /// The target's labels as discovered, before relabelling.
    pub discovered_labels: Labels,
    /// The target's labels after relabelling; empty for a dropped target.
    pub labels: Labels,
    /// The name of the target's scrape pool (job).
    pub scrape_pool: String,
    /// URL that is scraped, without secrets.
    pub scrape_url: String,
    /// The URL as reachable from outside (host names instead of loopback names).
    pub global_url: String,
    /// The error of the last scrape; empty if it succeeded.
    pub last_error: String,
    /// Explains to the operator which samples of a successful last scrape were not stored, and why;
    /// empty if all were stored.
    pub last_warning: String,
    /// The start time of the last scrape in ms; 0 if the target has not been scraped yet.
    pub last_scrape_ms: i64,
    /// The duration of the last scrape in seconds.
    pub last_scrape_duration: f64,
    /// The target's health: `up`, `down` or `unknown`.
    pub health: &'static str,
    /// The scrape interval in ms.
    pub interval_ms: i64,
    /// The scrape timeout in ms.
    pub timeout_ms: i64,
    /// The node that scrapes the target; empty if there is only one node.
    pub node: String,
    /// The reason why `node` scrapes the target; empty if there is only one node.
    pub node_reason: String,
}

/// The targets of all nodes.
#[derive(Clone, Debug, Default)]
pub struct ClusterTargets {
    /// The targets that are scraped, by job and then in stable order.
    pub active: Vec<TargetStatus>,
    /// Names of the scrape pools (jobs), sorted.
    pub pools: Vec<String>,
    /// Warnings about missing or inconsistent data, one sentence each, with the node's name.
    pub notes: Vec<String>,
}

/// The metric metadata that each active target last exposed, keyed by the target's labels, in
/// stable order.
pub type TargetMetadata = Vec<(Labels, Vec<Arc<MetricMetadata>>)>;

/// The scraper's interface for the targets API.
pub trait TargetsView: Send + Sync {
    /// Returns the active targets, by job and then in stable order.
    fn active_targets(&self) -> Vec<TargetStatus>;
    /// Returns the targets that relabelling dropped, and their number in each pool.
    fn dropped_targets(&self) -> (Vec<TargetStatus>, BTreeMap<String, usize>);
    /// Like [`Self::dropped_targets`], but also covers pools whose targets another node discovers.
    fn dropped_targets_on_all_nodes(
        &self,
    ) -> BoxFuture<'_, (Vec<TargetStatus>, BTreeMap<String, usize>)> {
        Box::pin(std::future::ready(self.dropped_targets()))
    }
    /// Returns the names of the scrape pools (jobs), sorted.
    fn scrape_pools(&self) -> Vec<String>;
    /// Returns the metadata of the targets that this node scrapes.
    fn target_metadata(&self) -> TargetMetadata;
    /// Returns the targets of all nodes, or of this node if it is the only one.
    fn targets_on_all_nodes(&self) -> BoxFuture<'_, ClusterTargets> {
        let targets = ClusterTargets {
            active: self.active_targets(),
            pools: self.scrape_pools(),
            notes: Vec::new(),
        };
        Box::pin(std::future::ready(targets))
    }
    /// Returns the metadata of the targets of all nodes, and warnings about missing data.
    fn metadata_on_all_nodes(&self) -> BoxFuture<'_, (TargetMetadata, Vec<String>)> {
        Box::pin(std::future::ready((self.target_metadata(), Vec::new())))
    }
    /// Returns the target relabelling rules of `pool`, or `None` if the pool does not exist.
    fn relabel_rules(&self, pool: &str) -> Option<Vec<Rule>>;
}

/// A (name, value) pair of the TSDB status page.
pub type NamedCount = (String, u64);

/// The statistics of the TSDB status page, over all shards of the cluster.
#[derive(Clone, Debug, Default)]
pub struct StorageStatus {
    /// The number of series in the heads of all shards.
    pub series: u64,
    /// The number of distinct label pairs in the heads of all shards.
    pub label_pairs: u64,
    /// The number of chunks in memory: an open one for each series, and the sealed ones that wait
    /// for a flush.
    pub chunks: u64,
    /// The timestamp of the oldest stored sample in ms; `i64::MAX` if there is none.
    pub min_time: i64,
    /// The timestamp of the newest stored sample in ms; `i64::MIN` if there is none.
    pub max_time: i64,
    /// The number of series of each metric name, largest first.
    pub series_by_metric: Vec<NamedCount>,
    /// The number of values of each label name, largest first.
    pub values_by_label: Vec<NamedCount>,
    /// The total size in bytes of the values of each label name, largest first.
    pub memory_by_label: Vec<NamedCount>,
    /// The number of series with each `name=value` pair, largest first.
    pub series_by_pair: Vec<NamedCount>,
    /// Warnings about shards that are missing from these statistics or may be stale, with the
    /// reason.
    pub warnings: Vec<String>,
}

/// Out-of-order samples of one tenant that a shard's leader detected without failing the write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderWarning {
    /// The tenant of the samples.
    pub tenant: TenantId,
    /// The kind of out-of-order anomaly: `interleaved` (samples between stored ones) or
    /// `late_staleness_marker`.
    pub reason: &'static str,
    /// The number of out-of-order samples.
    pub samples: u64,
    /// The number of writes that contained out-of-order samples.
    pub writes: u64,
    /// The time when the anomaly was first detected, in ms.
    pub first_ms: i64,
    /// The time when the anomaly was last detected, in ms.
    pub last_ms: i64,
    /// A description of the last out-of-order sample and its series.
    pub example: String,
}

/// The storage interface for the status pages and the admin API.
pub trait StorageView: Send + Sync {
    /// Returns the head statistics of one tenant, with each list truncated to `limit`. Charging
    /// `budget` can block the thread that polls the future.
    fn storage_status<'a>(
        &'a self,
        tenant: &'a TenantId,
        limit: usize,
        budget: &'a super::QueryBudget,
    ) -> BoxFuture<'a, Result<StorageStatus, Failure>>;

    /// Returns the out-of-order warnings of the shards that this node leads or has led.
    fn out_of_order_warnings(&self) -> Vec<OrderWarning> {
        Vec::new()
    }

    /// Deletes the samples in `range` of the series of `tenant` that match any of `selectors`.
    /// Returns `Ok` once every shard has committed the deletion; after an error, some shards may
    /// have. A retry is harmless.
    fn delete_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: &'a [Vec<Matcher>],
        range: TimeRange,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Frees the space of deleted samples on this node. Returns `Ok` once they are gone; a retry
    /// after an error is harmless.
    fn purge_deleted_samples(&self) -> BoxFuture<'_, Result<(), Failure>>;

    /// Creates a snapshot of all data of the cluster, which can be started as a single-node
    /// cluster, and returns its name under `snapshots` in the data directory. It includes
    /// everything acknowledged before the call. Fails with [`crate::Code::Unavailable`] if a shard
    /// has no quorum or disk space is insufficient; a retry is harmless.
    fn create_snapshot(&self) -> BoxFuture<'_, Result<String, Failure>>;

    /// Returns this node's cluster as a backup source, or `None` if it has no cluster.
    fn backup_source(&self) -> Option<&dyn super::BackupSource> {
        None
    }
}
