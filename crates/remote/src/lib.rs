//! Remote write: forwards the samples that a node scrapes, receives or records itself, so that in a
//! cluster each sample is sent by one node.
//!
//! Path of a sample: [`Tap`] (in addition to local storage, or instead of it) → `intake` → `append`
//! over `series_table` (a batch becomes a `record`) → `journal` (on disk, in `segment`s) → per
//! endpoint, `lookahead` over a `reader` → `order` (waits for other nodes) → `queue` (relabelling,
//! requests by `lane`) → `sender` (`compression`, retries) → `checkpoint` of the `cursor`. Accepted samples are sent at
//! least once, and the samples of a series keep their order, also across nodes.
//!
//! Not here: HTTP clients and their credentials (see [`Transport`]), YAML.
//!
//! Received and recorded samples pass through `Tap`, and scrapes arrive through `Forwarder`.
//! Backfills and imports are not forwarded. A batch enters the journal, which all endpoints share,
//! after storage responds. `series_table` generates staleness markers, because storage generates
//! its own only on the shard's leader.
//!
//! `order` holds a record back while another node's queue has older samples of its series; nodes
//! exchange their unacknowledged records for this. The cursor advances only after a final response.

mod append;
mod checkpoint;
mod classic_histogram;
mod compression;
mod config;
mod cursor;
mod intake;
mod journal;
mod lag;
mod lane;
mod last_scrape;
mod lookahead;
mod metrics;
mod order;
mod queue;
mod reader;
mod record;
mod segment;
mod sender;
mod series_table;
mod split;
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

pub use compression::Compression;
pub use config::{Destination, EndpointResponse, Request, Settings, Transport};
pub use formats::remote_write::encode::Version;
pub use journal::Limits;
pub use order::{Peers, fuzz_status_messages};
pub use tap::{Forwarder, Tap};

use cursor::QueueMark;
use intake::{EndpointProgressList, Intake};
use journal::{Journal, QueueEnd};
use metrics::{EndpointMetrics, Metrics};
use order::{StatusRequest, UnconfirmedRecords};
use queue::Queue;
use sender::Sender;

/// How often [`RemoteWriter::flush`] checks for unsent samples.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Forwards samples to the configured remote write endpoints. Must be used inside a Tokio runtime.
pub struct RemoteWriter {
    limits: Limits,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
    /// The handle for appending to the queue; `None` while no endpoint is configured.
    intake: ArcSwapOption<Intake>,
    running: tokio::sync::Mutex<RunningQueues>,
    endpoint_progress: EndpointProgressList,
    peers: Option<Arc<dyn Peers>>,
    /// For each remote write endpoint, the queued records that it has not acknowledged yet; `None`
    /// until the first configuration is applied. An entry remains after the endpoint's queue stops,
    /// until the entry is replaced.
    outstanding: ArcSwapOption<BTreeMap<String, Arc<UnconfirmedRecords>>>,
}

#[derive(Default)]
struct RunningQueues {
    end: Option<watch::Receiver<QueueEnd>>,
    queues: BTreeMap<String, ActiveQueue>,
}

struct ActiveQueue {
    destination: Destination,
    metrics: EndpointMetrics,
    outstanding: Arc<UnconfirmedRecords>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl ActiveQueue {
    async fn stop_queue_and_wait(self) {
        self.stop.cancel();
        // Joining the task fails only if it panicked, which leaves the endpoint's cursor unchanged.
        let _ = self.task.await;
    }
}

impl RemoteWriter {
    /// Creates a remote writer without endpoints. `peers` is `None` in agent mode.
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
            endpoint_progress: EndpointProgressList::default(),
            peers,
            outstanding: ArcSwapOption::empty(),
        })
    }

    /// Replaces the remote write endpoints with `destinations`, whose names must be unique.
    /// Unchanged endpoints keep running, and a changed one resumes from its saved queue position.
    /// Fails if the queue cannot be opened or a position cannot be saved.
    pub async fn apply_config(&self, destinations: Vec<Destination>) -> io::Result<()> {
        let mut running = self.running.lock().await;

        let is_unchanged = |active: &ActiveQueue| {
            let matches_active = |destination: &Destination| {
                destination.settings == active.destination.settings
                    && Arc::ptr_eq(&destination.transport, &active.destination.transport)
            };
            destinations.iter().any(matches_active)
        };
        let changed: Vec<String> = running
            .queues
            .iter()
            .filter(|(_, active)| !is_unchanged(active))
            .map(|(name, _)| name.clone())
            .collect();

        for active in changed
            .iter()
            .filter_map(|name| running.queues.remove(name))
            .collect::<Vec<_>>()
        {
            let metrics = active.metrics.clone();
            active.stop_queue_and_wait().await;
            metrics.remove_metric_series();
        }

        let names = || {
            destinations
                .iter()
                .map(|destination| destination.settings.name.as_str())
        };
        self.forget_endpoints_except(names())?;
        if destinations.is_empty() {
            self.intake.store(None);
            running.end = None;
            self.outstanding.store(Some(Arc::default()));
            return self.remove_queue_dir();
        }

        std::fs::create_dir_all(&self.limits.dir)?;
        let load_cursor = |name: &str| {
            cursor::load_cursor_file(&cursor::remote_write_cursor_file_path(
                &self.limits.dir,
                name,
            ))
        };

        let end = match &running.end {
            Some(end) => end.clone(),
            None => {
                let cursors = names()
                    .filter_map(|name| load_cursor(name).transpose())
                    .collect::<io::Result<Vec<QueueMark>>>()?;
                let journal =
                    Journal::open(self.limits.clone(), Arc::clone(&self.clock), &cursors)?;
                let (intake, end) = Intake::start(
                    journal,
                    Arc::clone(&self.endpoint_progress),
                    self.metrics.clone(),
                );
                self.intake.store(Some(Arc::new(intake)));
                running.end.insert(end).clone()
            }
        };

        for destination in destinations {
            let name = destination.settings.name.clone();
            if running.queues.contains_key(&name) {
                continue;
            }
            let start_mark = match load_cursor(&name)? {
                Some(mark) => mark,
                // A new remote write endpoint starts at the end of the queue. Persist that position
                // now, so that it is not lost if the node stops before anything is sent.
                None => {
                    let end = *end.borrow();
                    let mark = QueueMark {
                        position: end.position,
                        samples: end.samples,
                    };
                    cursor::store_cursor_file(
                        &cursor::remote_write_cursor_file_path(&self.limits.dir, &name),
                        mark,
                    )?;
                    mark
                }
            };
            let active = self.start_remote_write_queue(destination, start_mark, end.clone());
            running.queues.insert(name, active);
        }

        let outstanding = running
            .queues
            .iter()
            .map(|(name, active)| (name.clone(), Arc::clone(&active.outstanding)));
        self.outstanding
            .store(Some(Arc::new(outstanding.collect())));
        Ok(())
    }

    fn unacknowledged_records_by_endpoint(
        &self,
    ) -> Result<Arc<BTreeMap<String, Arc<UnconfirmedRecords>>>, Failure> {
        let not_open = || {
            Failure::unavailable(
                "the remote write queue is not open yet",
                Duration::from_secs(1),
            )
        };
        self.outstanding.load_full().ok_or_else(not_open)
    }

    /// Handles a status request that another node sent with [`Peers::request_peer_queue_status`].
    pub fn handle_status_request(&self, request: &[u8]) -> Result<Vec<u8>, Failure> {
        // A request that cannot be decoded gets an empty response, which the sender treats as a
        // failure.
        let Some(request) = StatusRequest::decode(request) else {
            return Ok(Vec::new());
        };
        let status = self
            .unacknowledged_records_by_endpoint()?
            .get(&request.endpoint)
            .map(|queue| queue.build_queue_status_response(&request));
        Ok(status.unwrap_or_default().encode())
    }

    /// Sends all accepted samples without delay and waits up to `timeout` for them to be confirmed.
    /// Returns each endpoint that has not confirmed all of them by then, with its number of
    /// unconfirmed samples.
    pub async fn flush(&self, timeout: Duration) -> Result<Vec<(String, u64)>, Failure> {
        let queues = self.unacknowledged_records_by_endpoint()?;
        let deadline = tokio::time::Instant::now() + timeout;
        let accepted = queues
            .values()
            .next()
            .map_or(0, |queue| queue.end.borrow().samples);
        loop {
            queues.values().for_each(|queue| queue.suspend_batching());
            let remaining = |queue: &UnconfirmedRecords| {
                accepted.saturating_sub(queue.progress.queue_resume_position().samples)
            };
            let unsent = queues
                .iter()
                .map(|(name, queue)| (name.clone(), remaining(queue)));
            let unsent: Vec<_> = unsent.filter(|(_, samples)| *samples > 0).collect();
            if unsent.is_empty() || tokio::time::Instant::now() >= deadline {
                return Ok(unsent);
            }
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    fn start_remote_write_queue(
        &self,
        destination: Destination,
        start_mark: QueueMark,
        end: watch::Receiver<QueueEnd>,
    ) -> ActiveQueue {
        let outstanding = Arc::new(UnconfirmedRecords::new(
            end,
            Arc::clone(&self.clock),
            destination.settings.batch_send_deadline,
        ));
        let metrics = self
            .metrics
            .metrics_for_endpoint(&destination.settings.name, &destination.settings.url);
        let stop = CancellationToken::new();

        let sender = Arc::new(Sender {
            destination: destination.clone(),
            outstanding: Arc::clone(&outstanding),
            metrics: metrics.clone(),
            clock: Arc::clone(&self.clock),
            negotiation: parking_lot::Mutex::default(),
            send_stats: parking_lot::Mutex::default(),
            stop: stop.clone(),
        });

        let queue = Queue::new(
            self.limits.dir.clone(),
            sender,
            self.peers.clone(),
            start_mark,
        );
        self.endpoint_progress
            .lock()
            .push(Arc::downgrade(&outstanding.progress));
        ActiveQueue {
            destination,
            metrics,
            outstanding,
            stop,
            task: tokio::spawn(queue.run_send_loop()),
        }
    }

    /// Drops the backlog of the endpoints that are no longer configured, and reports it.
    fn forget_endpoints_except<'a>(&self, names: impl Iterator<Item = &'a str>) -> io::Result<()> {
        let dir = &self.limits.dir;
        if !dir.try_exists()? {
            return Ok(());
        }
        for mark in cursor::remove_cursor_files_except(dir, names)? {
            let samples = journal::read_sample_count(dir)?.saturating_sub(mark.samples);
            if samples > 0 {
                tracing::warn!(
                    samples,
                    "dropped the unsent samples of a remote write endpoint that was removed or renamed"
                );
                self.metrics.abandoned_samples.inc_by(samples);
            }
        }
        Ok(())
    }

    /// Deletes the queue directory to free its disk space. Called when no endpoint is configured.
    fn remove_queue_dir(&self) -> io::Result<()> {
        match std::fs::remove_dir_all(&self.limits.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Stops sending. In-flight requests get a few seconds to finish; all other samples stay on
    /// disk for the next start.
    pub async fn shutdown(&self) {
        let mut running = self.running.lock().await;
        self.intake.store(None);
        let queues = std::mem::take(&mut running.queues);
        queues.values().for_each(|active| active.stop.cancel());

        for active in queues.into_values() {
            let name = active.destination.settings.name.clone();
            let queue = Arc::clone(&active.outstanding);
            active.stop_queue_and_wait().await;
            let samples = queue
                .end
                .borrow()
                .samples
                .saturating_sub(queue.progress.queue_resume_position().samples);
            if samples > 0 {
                tracing::warn!(remote = %name, samples, "samples stay in the remote write queue until the next start");
            }
        }
    }
}
