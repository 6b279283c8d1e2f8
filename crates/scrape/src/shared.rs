//! The state that all scrape pools and scrape loops of a node share.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use http_client::BodyBudget;
use model::seam::{Clock, SampleSink};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::buffer::Buffer;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::sharding::{CoordinationStore, TargetShare};

/// The state shared by all scrape pools and scrape loops of a node.
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) sink: Arc<dyn SampleSink>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    pub(crate) client: http_client::ClientContext,
    pub(crate) discovery: discovery::Context,
    /// These two semaphores limit how many large and how many huge scrape bodies are parsed
    /// concurrently.
    pub(crate) large_parse_permits: Semaphore,
    pub(crate) huge_parse_permits: Semaphore,
    /// A token that is cancelled at shutdown: all tasks then stop immediately and write nothing
    /// more.
    pub(crate) shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
    /// Tracks the scrapes whose samples are waiting for the next periodic write or are being
    /// stored.
    pub(crate) pending_writes: TaskTracker,
    pub(crate) buffer: Buffer,
    /// Keeps two peers from writing the same copy of a list of targets at once.
    pub(crate) list_copy_lock: Arc<tokio::sync::Mutex<()>>,
    /// A token that is cancelled when the node prepares to shut down, to cut delays and timeouts
    /// short.
    pub(crate) draining: CancellationToken,
    /// The buckets (groups) of scrape targets that sharding has assigned to this node.
    pub(crate) share: TargetShare,
    /// The number of active scrape loops of each target, by `Target::id`.
    active_loop_counts: Mutex<HashMap<u64, usize>>,
    /// The interface to the other nodes; unset if sharding is disabled.
    pub(crate) coordination_store: OnceLock<Arc<dyn CoordinationStore>>,
}

impl Shared {
    pub(crate) fn new(
        options: Options,
        sink: Arc<dyn SampleSink>,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let metrics = Metrics::new(registry);
        let user_agent = http_client::user_agent(&options.user_agent);
        let client = http_client::ClientContext {
            connection: http_client::ConnectionContext {
                user_agent,
                firewall: http_client::Firewall::default(),
                clock: Arc::clone(&clock),
            },
            budget: Arc::new(BodyBudget::new(options.body_bytes)),
        };
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);

        Self {
            options,
            sink,
            clock,
            metrics,
            discovery: discovery::Context::new(client.clone(), registry),
            client,
            large_parse_permits: Semaphore::new(cpus),
            huge_parse_permits: Semaphore::new(1),
            shutdown: CancellationToken::new(),
            tasks: TaskTracker::new(),
            pending_writes: TaskTracker::new(),
            buffer: Buffer::default(),
            list_copy_lock: Arc::default(),
            draining: CancellationToken::new(),
            share: TargetShare::default(),
            active_loop_counts: Mutex::default(),
            coordination_store: OnceLock::new(),
        }
    }

    /// Spawns `task`. A shutdown cancels it and waits until it has stopped.
    pub(crate) fn spawn_until_shutdown(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = shutdown.cancelled() => {}
            }
        });
    }

    pub(crate) fn register_active_target(&self, id: u64) {
        *self.active_loop_counts.lock().entry(id).or_default() += 1;
    }

    pub(crate) fn unregister_active_target(&self, id: u64) {
        let mut active = self.active_loop_counts.lock();
        if let Some(count) = active.get_mut(&id) {
            *count -= 1;
            if *count == 0 {
                active.remove(&id);
            }
        }
    }

    /// Returns the seed for the scrape offset of a target in the sharding bucket `bucket`, or of a
    /// node-local target if that is `None`.
    pub(crate) fn scrape_offset_seed(&self, bucket: Option<u16>) -> u64 {
        let local_seed = self.options.offset_seed;
        bucket.map_or(local_seed, |_| {
            self.share.owned_buckets().scrape_offset_seed(local_seed)
        })
    }

    /// Returns whether any loop scrapes the target `id`.
    pub(crate) fn is_target_active(&self, id: u64) -> bool {
        self.active_loop_counts.lock().contains_key(&id)
    }
}
