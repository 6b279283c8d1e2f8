//! A node's scrape manager: applies configurations, runs one pool per job, and serves the targets
//! page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::relabel::Rule;
use model::seam::{
    BoxFuture, Clock, ClusterTargets, SampleSink, TargetMetadata, TargetStatus, TargetsView,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

use crate::config::Config;
use crate::error::ScrapeError;
use crate::options::Options;
use crate::pool::{Pool, PreparedJob};
use crate::sharding::{self, BucketLoads, CoordinationStore};
use crate::shared::Shared;
use crate::{buffer, coverage};

/// How long a shutdown waits for scrapes that are being stored.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The pools of the running jobs, by job name.
pub(crate) type Pools = Mutex<BTreeMap<String, Arc<Pool>>>;

/// The scraper of a node. Must be used inside a tokio runtime.
pub struct Manager {
    pub(crate) shared: Arc<Shared>,
    pub(crate) pools: Arc<Pools>,
    /// Ensures that one configuration is applied at a time.
    apply_lock: tokio::sync::Mutex<()>,
}

impl Manager {
    /// Creates a scrape manager without jobs that writes to `sink`.
    pub fn new(
        options: Options,
        sink: Arc<dyn SampleSink>,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let shared = Arc::new(Shared::new(options, sink, clock, registry));
        let pools = Arc::default();
        shared.spawn_until_shutdown(coverage::monitor_coverage(
            Arc::clone(&shared),
            Arc::clone(&pools),
        ));
        Self {
            shared,
            pools,
            apply_lock: tokio::sync::Mutex::new(()),
        }
    }

    /// Shards the targets across the nodes of `store`. This node then scrapes only the targets
    /// assigned to it and its node-local ones. Call it once, before the first configuration is
    /// applied.
    pub fn enable_sharding(&self, store: Arc<dyn CoordinationStore>) {
        if self
            .shared
            .coordination_store
            .set(Arc::clone(&store))
            .is_ok()
        {
            self.shared
                .share
                .enable_target_sharding(store.node_id(), store.cluster_seed());
            self.shared
                .spawn_until_shutdown(sharding::watch_target_assignments(
                    Arc::clone(&self.shared),
                    Arc::clone(&store),
                ));
            self.shared.spawn_until_shutdown(sharding::maintain_history(
                Arc::clone(&self.shared),
                Arc::clone(&store),
            ));
            self.shared
                .spawn_until_shutdown(sharding::run_scrape_target_assigner(
                    Arc::clone(&self.shared),
                    store,
                ));
        }
    }

    /// Starts storing the scrapes that the previous process could not store. Call it before the
    /// first configuration is applied, so that they precede new scrapes.
    pub async fn restore_buffered_scrapes(&self) {
        buffer::restore_buffered_scrapes(&self.shared).await;
    }

    /// Returns the discovery context, so that other components can share its Kubernetes watches.
    pub fn discovery_context(&self) -> &discovery::Context {
        &self.shared.discovery
    }

    pub(crate) fn coordination_store(&self) -> Option<&Arc<dyn CoordinationStore>> {
        self.shared.coordination_store.get()
    }

    /// Applies `config` atomically: on an error, nothing changes. Unchanged jobs keep running, and
    /// unchanged targets of changed jobs keep their schedule. A job with an unusable proxy,
    /// certificate or header also runs, but its scrapes fail with that error until it is fixed.
    pub async fn apply_config(&self, config: Config) -> Result<(), ScrapeError> {
        let _apply_guard = self.apply_lock.lock().await;
        if self.shared.shutdown.is_cancelled() {
            return Err(ScrapeError::ShutDown);
        }

        let mut names: BTreeMap<&str, ()> = BTreeMap::new();
        for job in &config.jobs {
            if names.insert(&job.job_name, ()).is_some() {
                return Err(ScrapeError::DuplicateJob(job.job_name.clone()));
            }
        }

        let running = self.pools.lock().clone();
        let changed: Vec<_> = config
            .jobs
            .iter()
            .filter(|job| {
                running
                    .get(&job.job_name)
                    .is_none_or(|pool| *pool.job_config() != **job)
            })
            .cloned()
            .collect();

        // Reading files and building TLS settings blocks, so it must not run on an async worker
        // thread.
        let shared = Arc::clone(&self.shared);
        let runtime = tokio::runtime::Handle::current();
        let prepare = move || {
            let _entered = runtime.enter();
            changed
                .iter()
                .map(|job| (job.job_name.clone(), PreparedJob::new(job, &shared)))
                .collect::<Vec<_>>()
        };
        let prepared = tokio::task::spawn_blocking(prepare)
            .await
            .map_err(|_| ScrapeError::ShutDown)?;

        for (name, prepared) in prepared {
            match running.get(&name) {
                Some(pool) => pool.reload_scrape_job_config(prepared),
                None => {
                    let pool = Pool::start_scrape_pool(prepared, &self.shared);
                    self.pools.lock().insert(name, pool);
                }
            }
        }

        for (name, pool) in running {
            if !names.contains_key(name.as_str()) {
                self.pools.lock().remove(&name);
                pool.stop();
            }
        }

        let pools = self.scrape_pools_by_job();
        let sharded = pools.values().filter(|pool| !pool.job_config().own);
        self.shared
            .share
            .set_jobs(sharded.map(|pool| (pool.id(), pool.list_gaps())));
        Ok(())
    }

    /// Returns the pools of the running jobs, by job name.
    pub(crate) fn scrape_pools_by_job(&self) -> BTreeMap<String, Arc<Pool>> {
        self.pools.lock().clone()
    }

    /// Returns the scrape load of this node's targets, summed per bucket (a group of targets that
    /// one node owns).
    pub(crate) fn scrape_load_per_sharding_bucket(&self) -> BucketLoads {
        let mut loads: BTreeMap<u16, (u64, u8)> = BTreeMap::new();
        for (bucket, load) in self
            .scrape_pools_by_job()
            .values()
            .flat_map(|pool| pool.samples_per_minute_by_target())
        {
            let sum = loads.entry(bucket).or_insert((0, 1));
            match load {
                Ok(samples) => sum.0 += samples,
                Err(estimate) => *sum = (sum.0 + estimate, 0),
            }
        }
        loads
            .into_iter()
            .map(|(bucket, (load, is_measured))| (bucket, load, is_measured))
            .collect()
    }

    /// Hands the targets over to the other nodes, if any, before a shutdown. Takes a few seconds at
    /// most.
    pub async fn hand_over_targets(&self) {
        self.shared.draining.cancel();
        if let Some(store) = self.coordination_store() {
            sharding::hand_over_scrape_targets(&self.shared, &**store).await;
        }
    }

    #[cfg(test)]
    pub(crate) fn shared_scrape_state_for_tests(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Stops all tasks and waits for them. Waits up to two seconds for pending scrapes to be
    /// stored. Writes no staleness markers, since another node or a restart continues the series.
    pub async fn shutdown(&self) {
        self.shared.draining.cancel();
        self.shared.pending_writes.close();
        // Scrapes that are not stored in time are saved below.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.shared.pending_writes.wait()).await;
        self.shared.shutdown.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
        tokio::join!(
            buffer::save_buffered_scrapes(&self.shared),
            sharding::record_stop(&self.shared)
        );
        for pool in self.scrape_pools_by_job().into_values() {
            pool.save_target_list().await;
        }
    }
}

impl TargetsView for Manager {
    fn active_targets(&self) -> Vec<TargetStatus> {
        let pools = self.pools.lock().clone();
        pools
            .values()
            .flat_map(|pool| pool.active_targets())
            .collect()
    }

    fn dropped_targets(&self) -> (Vec<TargetStatus>, BTreeMap<String, usize>) {
        let pools = self.pools.lock().clone();
        let mut targets = Vec::new();
        let mut counts = BTreeMap::new();
        for (name, pool) in pools {
            let (kept, count) = pool.dropped_targets();
            targets.extend(kept);
            counts.insert(name, count);
        }
        (targets, counts)
    }

    fn scrape_pools(&self) -> Vec<String> {
        self.pools.lock().keys().cloned().collect()
    }

    fn target_metadata(&self) -> TargetMetadata {
        let pools = self.pools.lock().clone();
        pools
            .values()
            .flat_map(|pool| pool.target_metadata())
            .collect()
    }

    fn relabel_rules(&self, pool: &str) -> Option<Vec<Rule>> {
        let pool = self.pools.lock().get(pool).cloned()?;
        Some(pool.relabel_rules())
    }

    fn targets_on_all_nodes(&self) -> BoxFuture<'_, ClusterTargets> {
        Box::pin(self.cluster_targets())
    }

    fn dropped_targets_on_all_nodes(
        &self,
    ) -> BoxFuture<'_, (Vec<TargetStatus>, BTreeMap<String, usize>)> {
        Box::pin(self.cluster_dropped_targets())
    }

    fn metadata_on_all_nodes(&self) -> BoxFuture<'_, (TargetMetadata, Vec<String>)> {
        Box::pin(self.cluster_metadata())
    }
}

#[cfg(test)]
mod tests;
