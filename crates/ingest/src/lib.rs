//! Ingestion: resolves the series of a batch of samples, splits the batch into one part per shard,
//! and responds once every part is committed.
//!
//! A batch goes through [`fingerprint`](mod@fingerprint) (label bytes to a keyed hash) →
//! [`cache`](mod@cache) (hash to shard and ref) → [`validate`](mod@validate) (only on a cache miss)
//! → [`plan`](mod@plan) (one part per shard) → [`send`](mod@send) (until each part is committed) →
//! [`report`](mod@report). A scrape with the same series as the previous one reuses its plan
//! ([`scrape_plan`]). Only shards that receive its samples can delay it ([`scrapes`]).
//!
//! Wire formats, HTTP, storage and consensus are in other crates. Values that could differ between
//! replicas ("now", the retention floor) are fixed in the parts. The shard's leader decides on
//! out-of-bounds, out-of-order and duplicate samples.
//!
//! The cache nearly always finds a series in the entry that it predicts to be next; only a miss
//! decodes and sorts labels. A large request becomes several `ShardBatch`es per shard, sent in
//! order. For an HA pair, the replica label is removed here, and the shard's leader deduplicates.
//! Relabelling too runs only on a miss: the cache also remembers the series that it drops.

mod cache;
mod fingerprint;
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
mod tenant_usage;
mod text;
mod unmerged_replicas;
mod validate;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use arc_swap::ArcSwap;
use model::seam::{
    BoxFuture, Clock, HaConfig, HaPairStatus, SampleSink, ShardWriter, WriteBatch, WriteReport,
};
use model::{Failure, LabelError, Labels, LimitTable, TenantId};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use topology::ShardMap;

use cache::Cache;
use fingerprint::Fingerprinter;
use metrics::Metrics;
use report::WriteOutcome;
use targets::Targets;

pub use limits::{Limits, RESERVED_LABEL};

/// The write router: a [`SampleSink`] that routes samples to shards through a [`ShardWriter`].
pub struct Ingest {
    writer: Arc<dyn ShardWriter>,
    map: Arc<ArcSwap<ShardMap>>,
    clock: Arc<dyn Clock>,
    settings: ArcSwap<Settings>,
    fingerprinter: Fingerprinter,
    cache: Mutex<Cache>,
    targets: Mutex<Targets>,
    skipped_shards: scrapes::SkippedShards,
    retry_memory: send::RetryMemory,
    /// The retry memory budget for writes from standby replicas of HA pairs. It is separate from
    /// `retry_memory`, so that those writes cannot crowd out others while they wait.
    standby_memory: send::RetryMemory,
    held_requests: send::HeldRequests,
    unmerged: unmerged_replicas::UnmergedReplicas,
    metrics: Metrics,
}

/// The current limits and HA settings. `version` counts their changes, so that series accepted
/// under older settings are validated again.
#[derive(Clone, Default)]
struct Settings {
    limits: Limits,
    tenants: Arc<LimitTable>,
    ha: HaConfig,
    version: u64,
}

impl Settings {
    fn may_have_ha_replicas(batch: &WriteBatch) -> bool {
        batch.is_remote_write && !batch.backfill
    }

    fn ha_config_for(&self, tenant: &TenantId) -> Cow<'_, HaConfig> {
        self.tenants.for_tenant(tenant.as_str()).ha_config(&self.ha)
    }

    fn is_ha_deduplicated(&self, batch: &WriteBatch) -> bool {
        self.ha.enabled && Self::may_have_ha_replicas(batch)
    }

    /// Returns the settings version that is mixed into the fingerprints of `batch`. It includes
    /// whether HA deduplication applies, because the same label bytes denote a different series
    /// once the replica label is removed, and likewise the batch's relabelling.
    fn settings_version_for_series_cache_keys(&self, batch: &WriteBatch) -> u64 {
        (self.version << 1 | u64::from(self.is_ha_deduplicated(batch))) ^ batch.relabeling_hash()
    }

    /// Returns the labels under which a series of `batch` is stored: without the HA replica label
    /// if the batch is deduplicated, and relabelled. Returns `None` if relabelling drops it.
    fn stored_labels(
        &self,
        batch: &WriteBatch,
        mut labels: Labels,
    ) -> Result<Option<Labels>, LabelError> {
        if self.is_ha_deduplicated(batch) {
            labels = self
                .ha_config_for(&batch.tenant)
                .without_replica_labels(&labels);
        }
        batch.relabel_series(labels)
    }
}

impl Ingest {
    /// Returns the number of samples stored through this node since it started.
    pub fn stored_sample_count(&self) -> u64 {
        self.metrics.stored_sample_count()
    }

    /// Returns the number of samples that each tenant has stored through this node since it
    /// started.
    pub fn stored_sample_counts_by_tenant(&self) -> Vec<(String, u64)> {
        self.metrics.tenant_usage.stored_sample_counts()
    }

    /// Creates a write router with an empty series cache. The shard map `map` may be replaced at
    /// any time. A batch is routed by the map that is current on arrival, and rerouted if a shard
    /// reports a newer one.
    pub fn new(
        writer: Arc<dyn ShardWriter>,
        map: Arc<ArcSwap<ShardMap>>,
        limits: Limits,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let metrics = Metrics::register_ingest_metrics(registry);
        Self {
            writer,
            map,
            clock,
            fingerprinter: Fingerprinter::new(),
            cache: Mutex::new(Cache::new(limits.cache_bytes)),
            targets: Mutex::new(Targets::default()),
            skipped_shards: scrapes::SkippedShards::default(),
            retry_memory: send::RetryMemory::default(),
            standby_memory: send::RetryMemory::default(),
            held_requests: send::HeldRequests::default(),
            unmerged: unmerged_replicas::UnmergedReplicas::default(),
            settings: ArcSwap::from_pointee(Settings {
                limits,
                ..Settings::default()
            }),
            metrics,
        }
    }

    /// Sets the ingestion limits for subsequent batches. The size of the series cache does not
    /// change.
    pub fn set_limits(&self, limits: Limits) {
        self.settings.rcu(|settings| Settings {
            limits,
            ..Settings::clone(settings)
        });
    }

    /// Sets the label limits and HA labels of tenants for subsequent batches.
    pub fn set_tenant_limits(&self, tenants: &Arc<LimitTable>) {
        let label_settings = |l: &model::TenantLimits| {
            let ha = (l.ha_cluster_label.clone(), l.ha_replica_label.clone());
            (
                l.max_label_names,
                l.max_label_name_length,
                l.max_label_value_length,
                ha,
            )
        };

        self.settings.rcu(|settings| {
            let old = &settings.tenants;
            let mut tenant_names = old
                .overrides
                .keys()
                .chain(tenants.overrides.keys())
                .map(TenantId::as_str);
            // Incrementing the version of the ingestion settings invalidates the whole
            // series cache, so do it only if label limits or HA labels changed.
            let changed = label_settings(&old.defaults) != label_settings(&tenants.defaults)
                || tenant_names.any(|name| {
                    label_settings(old.for_tenant(name)) != label_settings(tenants.for_tenant(name))
                });
            Settings {
                tenants: Arc::clone(tenants),
                version: settings.version + u64::from(changed),
                ..Settings::clone(settings)
            }
        });
    }

    /// Sets the HA deduplication settings for subsequent batches.
    pub fn set_ha_config(&self, ha: &HaConfig) {
        if self.settings.load().ha != *ha {
            self.settings.rcu(|settings| Settings {
                ha: ha.clone(),
                version: settings.version + 1,
                ..Settings::clone(settings)
            });
            self.unmerged.clear();
        }
    }

    /// Returns the HA deduplication settings of `tenant`.
    pub fn ha_config(&self, tenant: &TenantId) -> HaConfig {
        self.settings.load().ha_config_for(tenant).into_owned()
    }

    /// Returns the replicas of HA pairs that have written through this node while deduplication is
    /// off.
    pub fn undeduplicated_ha_replicas(&self) -> Vec<HaPairStatus> {
        self.unmerged.list_ha_replica_statuses()
    }

    async fn write_batch(&self, mut batch: WriteBatch) -> Result<WriteReport, Failure> {
        if let Some(mark) = batch.scrape {
            self.targets
                .lock()
                .add_metadata_missed_by_unavailable_shards(
                    &batch.tenant,
                    mark.target,
                    &mut batch.metadata,
                );
        }

        if batch.is_remote_write && !batch.backfill {
            let usage = &self.metrics.tenant_usage;
            usage.record_remote_write(&batch.tenant, self.clock.now_ms());
        }

        let settings = self.settings.load_full();
        let mut outcome = WriteOutcome::default();
        let parts = self.split_by_shard(&batch, &settings, &mut outcome)?;
        let result = match batch.scrape {
            Some(mark) => {
                self.send_scrape(&batch, mark.target, &settings, parts, &mut outcome)
                    .await
            }
            None if metadata::must_send_series_before_metadata(&batch, &settings, &parts) => {
                self.send_series_then_metadata(&batch, &settings, parts, &mut outcome)
                    .await
            }
            None => {
                self.send_to_all_shards(&batch, &settings, parts, &mut outcome)
                    .await
            }
        };

        self.metrics
            .record_write(&batch.tenant, &outcome, result.is_ok());
        result?;
        Ok(outcome.into_write_report())
    }
}

impl SampleSink for Ingest {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(self.write_batch(batch))
    }
}

impl std::fmt::Debug for Ingest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ingest")
            .field("epoch", &self.map.load().epoch())
            .finish_non_exhaustive()
    }
}

/// Identifies a scrape target by tenant and target ID.
type TargetKey = (TenantId, u64);
