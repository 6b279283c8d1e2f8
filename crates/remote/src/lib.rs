//! Remote write: forwards the samples that a node scrapes, receives or records itself, so that in a cluster each sample is
//! sent by one node.
//!
//! Path of a sample: [`Tap`] (in addition to local storage, or instead of it) → `intake` → `append` over `table` (a batch
//! becomes a `record`) → `journal` (on disk, in `segment`s) → per endpoint, `lookahead` over a `reader` → `order` (waits for
//! other nodes) → `queue` (relabelling, requests) → `sender` (retries) → `checkpoint` of the `cursor`. Accepted samples are
//! sent at least once, and the samples of a series keep their order, also across nodes.
//!
//! Not here: HTTP clients and their credentials (see [`Transport`]), YAML.

mod append;
mod checkpoint;
mod classic;
mod config;
mod cursor;
mod intake;
mod journal;
mod last_scrape;
mod lookahead;
mod metrics;
mod order;
mod queue;
mod reader;
mod record;
mod segment;
mod sender;
mod table;
mod tap;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use model::Failure;
use model::seam::Clock;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use config::{Destination, EndpointResponse, Request, Settings, Transport};
pub use formats::remote_write::encode::Version;
pub use journal::Limits;
pub use order::{Peers, fuzz};
pub use tap::{Forwarder, Tap};

use cursor::QueueMark;
use intake::{Intake, Readers};
use journal::{End, Journal};
use metrics::{EndpointMetrics, Metrics};
use order::{Outstanding, StatusRequest};
use queue::Queue;
use sender::Sender;

/// How often [`RemoteWriter::flush`] looks at what is left.
const FLUSH_POLL: Duration = Duration::from_millis(20);

/// Sends samples on, to whatever receivers the configuration names. Must be used inside a tokio runtime.
pub struct RemoteWriter {
    limits: Limits,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
    /// The way into the queue, while there are receivers.
    intake: ArcSwapOption<Intake>,
    running: tokio::sync::Mutex<Running>,
    readers: Readers,
    peers: Option<Arc<dyn Peers>>,
    /// By receiver; `None` before the first configuration. An entry outlives its queue until another takes its place.
    outstanding: ArcSwapOption<BTreeMap<String, Arc<Outstanding>>>,
}

#[derive(Default)]
struct Running {
    end: Option<watch::Receiver<End>>,
    queues: BTreeMap<String, Active>,
}

struct Active {
    to: Destination,
    figures: EndpointMetrics,
    outstanding: Arc<Outstanding>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Active {
    async fn stop(self) {
        self.stop.cancel();
        // Fails only when it panicked: then its cursor is as it was.
        let _ = self.task.await;
    }
}

impl RemoteWriter {
    /// Without receivers so far. An agent has no `peers`.
    pub fn new(
        limits: Limits,
        peers: Option<Arc<dyn Peers>>,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let metrics = Metrics::new(registry);
        Arc::new(Self {
            limits,
            clock,
            metrics,
            intake: ArcSwapOption::empty(),
            running: tokio::sync::Mutex::default(),
            readers: Readers::default(),
            peers,
            outstanding: ArcSwapOption::empty(),
        })
    }

    /// Makes `destinations` (their names are unique) those that get everything from now on. Those that did not change go on
    /// untouched; a changed one goes on where it stood. Fails when the queue cannot be opened, or noted in.
    pub async fn apply(&self, destinations: Vec<Destination>) -> io::Result<()> {
        let mut running = self.running.lock().await;
        let is_same = |active: &Active| {
            let same = |to: &Destination| {
                to.settings == active.to.settings && Arc::ptr_eq(&to.transport, &active.to.transport)
            };
            destinations.iter().any(same)
        };
        let changed: Vec<String> = running
            .queues
            .iter()
            .filter(|(_, active)| !is_same(active))
            .map(|(name, _)| name.clone())
            .collect();
        for active in changed.iter().filter_map(|name| running.queues.remove(name)).collect::<Vec<_>>() {
            let figures = active.figures.clone();
            active.stop().await;
            figures.end();
        }
        if destinations.is_empty() {
            self.intake.store(None);
            running.end = None;
            self.outstanding.store(Some(Arc::default()));
            return self.forget();
        }
        std::fs::create_dir_all(&self.limits.dir)?;
        let names = || destinations.iter().map(|to| to.settings.name.as_str());
        cursor::keep_only(&self.limits.dir, names())?;
        let load = |name: &str| cursor::load(&cursor::path(&self.limits.dir, name));
        let end = match &running.end {
            Some(end) => end.clone(),
            None => {
                let cursors = names()
                    .filter_map(|name| load(name).transpose())
                    .collect::<io::Result<Vec<QueueMark>>>()?;
                let cursors: Vec<_> = cursors.into_iter().map(|mark| mark.at).collect();
                let journal = Journal::open(self.limits.clone(), Arc::clone(&self.clock), &cursors)?;
                let (intake, end) = Intake::start(journal, Arc::clone(&self.readers), self.metrics.clone());
                self.intake.store(Some(Arc::new(intake)));
                running.end.insert(end).clone()
            }
        };
        for to in destinations {
            let name = to.settings.name.clone();
            if running.queues.contains_key(&name) {
                continue;
            }
            let from = match load(&name)? {
                Some(mark) => mark,
                // It gets what comes from now on, also when the node stops before it got anything.
                None => {
                    let end = *end.borrow();
                    let mark = QueueMark { at: end.position, samples: end.samples };
                    cursor::store(&cursor::path(&self.limits.dir, &name), mark)?;
                    mark
                }
            };
            let active = self.start(to, from, end.clone());
            running.queues.insert(name, active);
        }
        let all = running.queues.iter().map(|(name, active)| (name.clone(), Arc::clone(&active.outstanding)));
        self.outstanding.store(Some(Arc::new(all.collect())));
        Ok(())
    }

    fn outstanding(&self) -> Result<Arc<BTreeMap<String, Arc<Outstanding>>>, Failure> {
        let starting =
            || Failure::unavailable("the remote write queue is not open yet", Duration::from_secs(1));
        self.outstanding.load_full().ok_or_else(starting)
    }

    /// Responds to what another node sends with [`Peers::ask`].
    pub fn respond(&self, request: &[u8]) -> Result<Vec<u8>, Failure> {
        // A node of another version takes an empty response for one that it cannot use.
        let Some(request) = StatusRequest::decode(request) else { return Ok(Vec::new()) };
        let status = self.outstanding()?.get(&request.receiver).map(|queue| queue.status(&request));
        Ok(status.unwrap_or_default().encode())
    }

    /// Sends what was accepted so far without delay, and waits up to `limit` for that. Gives the receivers that have not confirmed
    /// all of it by then, each with the number of samples.
    pub async fn flush(&self, limit: Duration) -> Result<Vec<(String, u64)>, Failure> {
        let (all, deadline) = (self.outstanding()?, tokio::time::Instant::now() + limit);
        let accepted = all.values().next().map_or(0, |queue| queue.end.borrow().samples);
        loop {
            all.values().for_each(|queue| queue.urge());
            let left = |queue: &Outstanding| accepted.saturating_sub(queue.progress.cursor().samples);
            let unsent = all.iter().map(|(name, queue)| (name.clone(), left(queue)));
            let unsent: Vec<_> = unsent.filter(|(_, samples)| *samples > 0).collect();
            if unsent.is_empty() || tokio::time::Instant::now() >= deadline {
                return Ok(unsent);
            }
            tokio::time::sleep(FLUSH_POLL).await;
        }
    }

    fn start(&self, to: Destination, from: QueueMark, end: watch::Receiver<End>) -> Active {
        let outstanding = Arc::new(Outstanding::new(end, Arc::clone(&self.clock), to.settings.deadline));
        let figures = self.metrics.of(&to.settings.name, &to.settings.url);
        let stop = CancellationToken::new();
        let sender = Arc::new(Sender {
            to: to.clone(),
            outstanding: Arc::clone(&outstanding),
            figures: figures.clone(),
            clock: Arc::clone(&self.clock),
            pace: parking_lot::Mutex::default(),
            stop: stop.clone(),
        });
        let queue = Queue::new(self.limits.dir.clone(), sender, self.peers.clone(), from);
        self.readers.lock().push(Arc::downgrade(&outstanding.progress));
        Active { to, figures, outstanding, stop, task: tokio::spawn(queue.run()) }
    }

    /// Nobody wants any of it: frees the space.
    fn forget(&self) -> io::Result<()> {
        match std::fs::remove_dir_all(&self.limits.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Stops sending; requests under way have a few seconds, everything else stays on the disk for the next start.
    pub async fn shutdown(&self) {
        let mut running = self.running.lock().await;
        self.intake.store(None);
        let queues = std::mem::take(&mut running.queues);
        queues.values().for_each(|active| active.stop.cancel());
        for active in queues.into_values() {
            let (name, queue) = (active.to.settings.name.clone(), Arc::clone(&active.outstanding));
            active.stop().await;
            let samples = queue.end.borrow().samples.saturating_sub(queue.progress.cursor().samples);
            if samples > 0 {
                tracing::warn!(remote = %name, samples, "samples stay in the remote write queue until the next start");
            }
        }
    }
}
