//! Ingestion: resolves the series of a batch of samples, sends each shard its part, and responds once every part is
//! committed.
//!
//! A batch goes through [`fingerprint`](mod@fingerprint) (label bytes to a keyed hash) → [`cache`](mod@cache) (hash to shard
//! and ref) → [`validate`](mod@validate) (only on a cache miss) → [`plan`](mod@plan) (one part per shard) →
//! [`send`](mod@send) (until each part is committed) → [`report`](mod@report). A scrape with the same series as the previous
//! one reuses its plan ([`scrape_plan`]). Only the shards with its samples can hold it up ([`scrapes`]).
//!
//! Not here: wire formats, HTTP, storage, consensus. Values that could differ between replicas ("now", the retention floor)
//! are fixed in the parts. The shard's leader decides on out-of-bounds, out-of-order and duplicate samples.

mod cache;
mod fingerprint;
mod histogram;
mod limits;
mod metadata;
mod metrics;
mod part;
mod plan;
mod report;
mod scrape_plan;
mod scrapes;
mod send;
mod targets;
mod text;
mod unmerged;
mod validate;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use arc_swap::ArcSwap;
use model::seam::{
    BoxFuture, Clock, HaConfig, HaPairStatus, SampleSink, ShardWriter, WriteBatch, WriteReport,
};
use model::{Failure, Labels, LimitTable, TenantId};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use topology::ShardMap;

use cache::Cache;
use fingerprint::Fingerprints;
use metrics::Metrics;
use report::WriteOutcome;
use targets::Targets;

pub use limits::{Limits, RESERVED_LABEL};

/// The router of samples to shards: [`SampleSink`] over a [`ShardWriter`].
pub struct Ingest {
    writer: Arc<dyn ShardWriter>,
    map: Arc<ArcSwap<ShardMap>>,
    clock: Arc<dyn Clock>,
    rules: ArcSwap<Rules>,
    fingerprints: Fingerprints,
    cache: Mutex<Cache>,
    targets: Mutex<Targets>,
    skipped: scrapes::SkippedShards,
    retries: send::RetryMemory,
    /// Apart from the retries, so that waiting standbys of HA pairs cannot crowd out other writes.
    standbys: send::RetryMemory,
    held: send::HeldRequests,
    unmerged: unmerged::UnmergedReplicas,
    metrics: Metrics,
}

/// The limits and HA settings in force, and how often they were changed: series that were accepted under older ones are validated
/// again.
#[derive(Clone, Default)]
struct Rules {
    limits: Limits,
    tenants: Arc<LimitTable>,
    ha: HaConfig,
    epoch: u64,
}

impl Rules {
    fn may_have_replicas(batch: &WriteBatch) -> bool {
        batch.is_remote_write && !batch.backfill
    }

    fn ha_of(&self, tenant: &TenantId) -> Cow<'_, HaConfig> {
        self.tenants.of(tenant.as_str()).ha(&self.ha)
    }

    fn deduplicates(&self, batch: &WriteBatch) -> bool {
        self.ha.enabled && Self::may_have_replicas(batch)
    }

    /// What fingerprints of `batch` depend on: the same bytes are another series where the replica label is removed.
    fn version(&self, batch: &WriteBatch) -> u64 {
        self.epoch << 1 | u64::from(self.deduplicates(batch))
    }

    /// The labels under which a series of `batch` is stored.
    fn stored_labels(&self, batch: &WriteBatch, labels: Labels) -> Labels {
        if self.deduplicates(batch) { self.ha_of(&batch.tenant).without_replica(&labels) } else { labels }
    }
}

impl Ingest {
    /// The samples stored through this node since it started.
    pub fn stored_samples(&self) -> u64 {
        self.metrics.stored_samples()
    }

    /// A router with an empty cache. `map` may be replaced at any time by whoever shares it; batches follow the one
    /// that they meet, and a newer one when a shard tells them to.
    pub fn new(
        writer: Arc<dyn ShardWriter>,
        map: Arc<ArcSwap<ShardMap>>,
        limits: Limits,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let metrics = Metrics::register(registry);
        Self {
            writer,
            map,
            clock,
            fingerprints: Fingerprints::new(),
            cache: Mutex::new(Cache::new(limits.cache_bytes)),
            targets: Mutex::new(Targets::default()),
            skipped: scrapes::SkippedShards::default(),
            retries: send::RetryMemory::default(),
            standbys: send::RetryMemory::default(),
            held: send::HeldRequests::default(),
            unmerged: unmerged::UnmergedReplicas::default(),
            rules: ArcSwap::from_pointee(Rules { limits, ..Rules::default() }),
            metrics,
        }
    }

    /// Changes the limits for batches that come from now on (the size of the cache stays).
    pub fn set_limits(&self, limits: Limits) {
        self.rules.rcu(|rules| Rules { limits, ..Rules::clone(rules) });
    }

    /// Changes the label limits and HA labels of tenants for batches that come from now on.
    pub fn set_tenant_limits(&self, tenants: &Arc<LimitTable>) {
        let labels = |l: &model::TenantLimits| {
            let ha = (l.ha_cluster_label.clone(), l.ha_replica_label.clone());
            (l.max_label_names, l.max_label_name_length, l.max_label_value_length, ha)
        };
        self.rules.rcu(|rules| {
            let old = &rules.tenants;
            let mut named = old.overrides.keys().chain(tenants.overrides.keys()).map(TenantId::as_str);
            // A new epoch empties the cache, which a change of other limits must not do.
            let changed = labels(&old.defaults) != labels(&tenants.defaults)
                || named.any(|name| labels(old.of(name)) != labels(tenants.of(name)));
            Rules {
                tenants: Arc::clone(tenants),
                epoch: rules.epoch + u64::from(changed),
                ..Rules::clone(rules)
            }
        });
    }

    /// Changes the handling of HA pairs for batches that come from now on.
    pub fn set_ha(&self, ha: &HaConfig) {
        if self.rules.load().ha != *ha {
            self.rules.rcu(|rules| Rules { ha: ha.clone(), epoch: rules.epoch + 1, ..Rules::clone(rules) });
            self.unmerged.clear();
        }
    }

    /// The handling of the HA pairs of `tenant`.
    pub fn ha(&self, tenant: &TenantId) -> HaConfig {
        self.rules.load().ha_of(tenant).into_owned()
    }

    /// The replicas of HA pairs that have written through this node while deduplication is off.
    pub fn unmerged_replicas(&self) -> Vec<HaPairStatus> {
        self.unmerged.list()
    }

    async fn write_batch(&self, mut batch: WriteBatch) -> Result<WriteReport, Failure> {
        if let Some(mark) = batch.scrape {
            self.targets.lock().add_deferred_metadata(&batch.tenant, mark.target, &mut batch.metadata);
        }

        let rules = self.rules.load_full();
        let mut outcome = WriteOutcome::default();
        let parts = self.plan(&batch, &rules, &mut outcome)?;
        let result = match batch.scrape {
            Some(mark) => self.send_scrape(&batch, mark.target, &rules, parts, &mut outcome).await,
            None if metadata::waits_for_series(&batch, &rules, &parts) => {
                self.send_series_first(&batch, &rules, parts, &mut outcome).await
            }
            None => self.send_all(&batch, &rules, parts, &mut outcome).await,
        };
        self.metrics.count(&outcome, result.is_ok());
        result?;
        Ok(outcome.into_report())
    }
}

impl SampleSink for Ingest {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(self.write_batch(batch))
    }
}

impl std::fmt::Debug for Ingest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ingest").field("epoch", &self.map.load().epoch()).finish_non_exhaustive()
    }
}

/// One tenant's scrape target, as a key.
type TargetKey = (TenantId, u64);
