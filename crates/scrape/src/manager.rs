//! The scraper of a node: takes configurations, runs a pool a job, answers the targets page.

use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use model::TenantId;
use model::relabel::Rule;
use model::seam::{BoxFuture, Clock, ClusterTargets, SampleSink, TargetMetadata, TargetStatus, TargetsView};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use xxhash_rust::xxh3::xxh3_64;

use crate::buffer::{self, Buffer};
use crate::client::{self, BodyBudget};
use crate::config::Config;
use crate::error::ScrapeError;
use crate::metrics::Metrics;
use crate::own::OwnMetrics;
use crate::pool::{Pool, Prepared};
use crate::share::{self, Board, Loads, Share, job_id};
use crate::target::is_loopback;

/// Memory for bodies larger than 1 MiB that are being read or parsed, all together.
const BODY_BUDGET: usize = 512 << 20;

/// How long a stop waits for scrapes that are being stored.
const PATIENCE: Duration = Duration::from_secs(2);

/// Memory for scrapes that wait for storage: about 15 million samples.
const BUFFER_BYTES: usize = 256 << 20;

/// What does not change with a reload.
#[derive(Clone)]
pub struct Options {
    /// Whose series the scraped ones are.
    pub tenant: TenantId,
    /// Moves the phases of targets that only this node scrapes, so that nodes do not at the same times: see
    /// [`Options::seed_of`].
    pub offset_seed: u64,
    /// How this node is reached from outside, for links on the targets page.
    pub external_url: Option<ExternalUrl>,
    /// Value of the `User-Agent` header.
    pub user_agent: String,
    /// Series get the labels `__type__` and `__unit__` of their family.
    pub type_and_unit_labels: bool,
    /// This node's metrics, for jobs that are [`crate::JobConfig::own`].
    pub own: Option<OwnMetrics>,
    /// Gets each scrape once, whether storage is available or not: the queue of remote write.
    pub forward: Option<Arc<dyn SampleSink>>,
    /// Memory for scrapes that wait for storage, bytes.
    pub buffer_bytes: usize,
}

/// How a node is reached from outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalUrl {
    /// `http` or `https`.
    pub scheme: String,
    /// Host, with the port where it is not the scheme's.
    pub host: String,
    /// The port on which this node listens itself.
    pub own_port: u16,
}

impl Default for Options {
    /// The anonymous tenant, no seed, links as scraped, no metrics of one's own.
    fn default() -> Self {
        Self {
            tenant: TenantId::anonymous(),
            offset_seed: 0,
            external_url: None,
            user_agent: concat!("isobar/", env!("CARGO_PKG_VERSION")).into(),
            type_and_unit_labels: false,
            own: None,
            forward: None,
            buffer_bytes: BUFFER_BYTES,
        }
    }
}

impl Options {
    /// A seed from a node's name: the same after each restart.
    pub fn seed_of(node_name: &str) -> u64 {
        xxh3_64(node_name.as_bytes())
    }

    /// `url` as reachable from outside: loopback names become the external host, as upstream's page does.
    pub(crate) fn global_url(&self, url: &str) -> String {
        let Some(external) = &self.external_url else { return url.to_owned() };
        let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let Some((host, port)) = authority.rsplit_once(':') else { return url.to_owned() };
        if !is_loopback(host) {
            return url.to_owned();
        }
        if port.parse() == Ok(external.own_port) {
            return format!("{}://{}{path}", external.scheme, external.host);
        }
        let (external_host, _) = external.host.rsplit_once(':').unwrap_or((&external.host, ""));
        format!("{scheme}://{external_host}:{port}{path}")
    }
}

/// What pools and loops share.
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) sink: Arc<dyn SampleSink>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    pub(crate) client: client::Shared,
    /// Large bodies parsed at a time, and huge ones.
    pub(crate) parse_slots: Semaphore,
    pub(crate) huge_slots: Semaphore,
    /// Cancelled at shutdown: everything stops where it is and writes nothing more.
    pub(crate) shutdown: CancellationToken,
    tasks: TaskTracker,
    /// Scrapes that wait to be stored together, or are being stored.
    pub(crate) storing: TaskTracker,
    pub(crate) buffer: Buffer,
    /// Cancelled before a stop: nothing waits any more.
    pub(crate) hurry: CancellationToken,
    /// Which targets are this node's.
    pub(crate) share: Share,
    /// How often each target is active, by `Target::id`.
    active: Mutex<HashMap<u64, usize>>,
    /// The other nodes, if there may be some.
    pub(crate) board: OnceLock<Arc<dyn Board>>,
}

impl Shared {
    /// Runs `task`; shutdown waits for it.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = shutdown.cancelled() => {}
            }
        });
    }

    pub(crate) fn activate(&self, id: u64) {
        *self.active.lock().entry(id).or_default() += 1;
    }

    pub(crate) fn deactivate(&self, id: u64) {
        let mut active = self.active.lock();
        if let Some(count) = active.get_mut(&id) {
            *count -= 1;
            if *count == 0 {
                active.remove(&id);
            }
        }
    }

    /// What moves the phase of a target in `bucket`; of one that is this node's alone without.
    pub(crate) fn seed(&self, bucket: Option<u16>) -> u64 {
        let own = self.options.offset_seed;
        bucket.map_or(own, |_| self.share.holds().seed(own))
    }

    /// Whether some loop scrapes that target.
    pub(crate) fn is_active(&self, id: u64) -> bool {
        self.active.lock().contains_key(&id)
    }
}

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
        let metrics = Metrics::new(registry);
        let user_agent = client::user_agent(&options.user_agent);
        let client = client::Shared {
            common: client::Common { user_agent, clock: Arc::clone(&clock) },
            budget: Arc::new(BodyBudget::new(BODY_BUDGET)),
            metrics: metrics.clone(),
            clusters: Arc::default(),
        };
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let shared = Shared {
            options,
            sink,
            clock,
            metrics,
            client,
            parse_slots: Semaphore::new(cpus),
            huge_slots: Semaphore::new(1),
            shutdown: CancellationToken::new(),
            tasks: TaskTracker::new(),
            storing: TaskTracker::new(),
            buffer: Buffer::default(),
            hurry: CancellationToken::new(),
            share: Share::default(),
            active: Mutex::default(),
            board: OnceLock::new(),
        };
        Self { shared: Arc::new(shared), pools: Mutex::default(), applying: tokio::sync::Mutex::new(()) }
    }

    /// Shares the targets with the other nodes of `board`, if there are any: from now on this one scrapes those that it is
    /// given, and its own. To be called once, before there is a configuration.
    pub fn share(&self, board: Arc<dyn Board>) {
        if self.shared.board.set(Arc::clone(&board)).is_ok() {
            self.shared.share.begin(board.me(), board.seed());
            self.shared.spawn(share::follow(Arc::clone(&self.shared), Arc::clone(&board)));
            self.shared.spawn(share::divide(Arc::clone(&self.shared), board));
        }
    }

    pub(crate) fn board(&self) -> Option<&Arc<dyn Board>> {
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
            changed.iter().map(|job| (job.job_name.clone(), Prepared::new(job, &shared))).collect::<Vec<_>>()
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

    /// What jobs share.
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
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
