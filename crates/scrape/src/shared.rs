//! The state that all pools and scrape loops of a node share.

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
use crate::share::{CoordinationStore, TargetShare};

/// Memory for bodies larger than 1 MiB that are being read or parsed, all together.
const BODY_BUDGET: usize = 512 << 20;

/// What pools and loops share.
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) sink: Arc<dyn SampleSink>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    pub(crate) client: http_client::ClientContext,
    pub(crate) discovery: discovery::Context,
    /// Large bodies parsed at a time, and huge ones.
    pub(crate) parse_slots: Semaphore,
    pub(crate) huge_slots: Semaphore,
    /// Cancelled at shutdown: everything stops where it is and writes nothing more.
    pub(crate) shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
    /// Scrapes that wait to be stored together, or are being stored.
    pub(crate) storing: TaskTracker,
    pub(crate) buffer: Buffer,
    /// Cancelled before a stop: nothing waits any more.
    pub(crate) hurry: CancellationToken,
    /// Which targets are this node's.
    pub(crate) share: TargetShare,
    /// How often each target is active, by `Target::id`.
    active: Mutex<HashMap<u64, usize>>,
    /// The other nodes, if there may be some.
    pub(crate) board: OnceLock<Arc<dyn CoordinationStore>>,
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
            common: http_client::ConnectionContext {
                user_agent,
                firewall: http_client::Firewall::default(),
                clock: Arc::clone(&clock),
            },
            budget: Arc::new(BodyBudget::new(BODY_BUDGET)),
        };
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            options,
            sink,
            clock,
            metrics,
            discovery: discovery::Context::new(client.clone(), registry),
            client,
            parse_slots: Semaphore::new(cpus),
            huge_slots: Semaphore::new(1),
            shutdown: CancellationToken::new(),
            tasks: TaskTracker::new(),
            storing: TaskTracker::new(),
            buffer: Buffer::default(),
            hurry: CancellationToken::new(),
            share: TargetShare::default(),
            active: Mutex::default(),
            board: OnceLock::new(),
        }
    }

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
