//! A node's scrape manager: applies configurations, runs one pool per job, and serves the targets page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::relabel::Rule;
use model::seam::{BoxFuture, Clock, ClusterTargets, SampleSink, TargetMetadata, TargetStatus, TargetsView};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

use crate::buffer;
use crate::config::Config;
use crate::error::ScrapeError;
use crate::options::Options;
use crate::pool::{Pool, PreparedJob};
use crate::share::{self, CoordinationStore, Loads, job_id};
use crate::shared::Shared;

/// How long a stop waits for scrapes that are being stored.
const PATIENCE: Duration = Duration::from_secs(2);

/// The scraper of a node. Must be used inside a tokio runtime.
pub struct Manager {
    shared: Arc<Shared>,
    pools: Mutex<BTreeMap<String, Arc<Pool>>>,
    /// One configuration is applied at a time.
    applying: tokio::sync::Mutex<()>,
}

impl Manager {
    /// A scraper without jobs that writes to `sink`.
    pub fn new(
        options: Options,
        sink: Arc<dyn SampleSink>,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let shared = Shared::new(options, sink, clock, registry);
        Self { shared: Arc::new(shared), pools: Mutex::default(), applying: tokio::sync::Mutex::new(()) }
    }

    /// Shares the targets with the other nodes of `board`, if there are any: from now on this one scrapes those that it is
    /// given, and its own. To be called once, before there is a configuration.
    pub fn share(&self, board: Arc<dyn CoordinationStore>) {
        if self.shared.board.set(Arc::clone(&board)).is_ok() {
            self.shared.share.begin(board.me(), board.seed());
            self.shared.spawn(share::follow(Arc::clone(&self.shared), Arc::clone(&board)));
            self.shared.spawn(share::divide(Arc::clone(&self.shared), board));
        }
    }

    /// The discovery context, for others that discover targets: they share its Kubernetes watches.
    pub fn discovery(&self) -> &discovery::Context {
        &self.shared.discovery
    }

    pub(crate) fn board(&self) -> Option<&Arc<dyn CoordinationStore>> {
        self.shared.board.get()
    }

    /// Makes `config` the running configuration, wholly or (on an error) not at all. Jobs that did not change go on
    /// untouched; of those that did, targets that stay the same keep their schedule. A job whose proxy, certificates or
    /// headers cannot be used runs too: its scrapes fail, and say why, until that is mended.
    pub async fn apply(&self, config: Config) -> Result<(), ScrapeError> {
        let _one_at_a_time = self.applying.lock().await;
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
            .filter(|job| running.get(&job.job_name).is_none_or(|pool| *pool.job() != **job))
            .cloned()
            .collect();
        // Reading files and building TLS settings takes a while: not on a thread that serves others.
        let shared = Arc::clone(&self.shared);
        let runtime = tokio::runtime::Handle::current();
        let prepare = move || {
            let _entered = runtime.enter();
            changed
                .iter()
                .map(|job| (job.job_name.clone(), PreparedJob::new(job, &shared)))
                .collect::<Vec<_>>()
        };
        let prepared = tokio::task::spawn_blocking(prepare).await.map_err(|_| ScrapeError::ShutDown)?;

        for (name, prepared) in prepared {
            match running.get(&name) {
                Some(pool) => pool.reload(prepared),
                None => {
                    let pool = Pool::start(prepared, &self.shared);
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
        let shared = config.jobs.iter().filter(|job| !job.own);
        self.shared.share.tell(shared.map(|job| job_id(&job.job_name)).collect());
        Ok(())
    }

    /// The jobs that run, by name.
    pub(crate) fn all_pools(&self) -> BTreeMap<String, Arc<Pool>> {
        self.pools.lock().clone()
    }

    /// What the targets cost that this node scrapes, by bucket.
    pub(crate) fn loads(&self) -> Loads {
        let mut loads: BTreeMap<u16, (u64, u8)> = BTreeMap::new();
        for (bucket, load) in self.all_pools().values().flat_map(|pool| pool.loads()) {
            let sum = loads.entry(bucket).or_insert((0, 1));
            match load {
                Ok(samples) => sum.0 += samples,
                Err(guess) => *sum = (sum.0 + guess, 0),
            }
        }
        loads.into_iter().map(|(bucket, (load, is_certain))| (bucket, load, is_certain)).collect()
    }

    /// Before a stop: hands the targets over to the other nodes, if there are any. Takes some seconds at most.
    pub async fn leave(&self) {
        self.shared.hurry.cancel();
        if let Some(board) = self.board() {
            share::leave(&self.shared, &**board).await;
        }
    }

    #[cfg(test)]
    pub(crate) fn shared_for_tests(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Stops everything and waits for it. What is scraped by then is stored, if that takes no longer than two seconds. Writes no
    /// staleness markers: another node or a restart goes on.
    pub async fn shutdown(&self) {
        self.shared.hurry.cancel();
        self.shared.storing.close();
        // What takes longer is counted below.
        let _ = tokio::time::timeout(PATIENCE, self.shared.storing.wait()).await;
        self.shared.shutdown.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
        buffer::abandon(&self.shared);
    }
}

impl TargetsView for Manager {
    fn active(&self) -> Vec<TargetStatus> {
        let pools = self.pools.lock().clone();
        pools.values().flat_map(|pool| pool.active()).collect()
    }

    fn dropped(&self) -> (Vec<TargetStatus>, BTreeMap<String, usize>) {
        let pools = self.pools.lock().clone();
        let (mut targets, mut counts) = (Vec::new(), BTreeMap::new());
        for (name, pool) in pools {
            let (kept, count) = pool.dropped();
            targets.extend(kept);
            counts.insert(name, count);
        }
        (targets, counts)
    }

    fn pools(&self) -> Vec<String> {
        self.pools.lock().keys().cloned().collect()
    }

    fn metadata(&self) -> TargetMetadata {
        let pools = self.pools.lock().clone();
        pools.values().flat_map(|pool| pool.metadata()).collect()
    }

    fn relabel_rules(&self, pool: &str) -> Option<Vec<Rule>> {
        let pool = self.pools.lock().get(pool).cloned()?;
        Some(pool.relabel_rules())
    }

    fn everywhere(&self) -> BoxFuture<'_, ClusterTargets> {
        Box::pin(self.targets_everywhere())
    }

    fn dropped_everywhere(&self) -> BoxFuture<'_, (Vec<TargetStatus>, BTreeMap<String, usize>)> {
        Box::pin(self.all_dropped())
    }

    fn metadata_everywhere(&self) -> BoxFuture<'_, (TargetMetadata, Vec<String>)> {
        Box::pin(self.all_metadata())
    }
}

#[cfg(test)]
mod tests;
