//! Clients that write and read while faults happen: threads that run until stopped, and record
//! everything.
//!
//! A writer stays with a node until a write is not acknowledged, then moves to the next one, and
//! retries writes with an unknown outcome before new ones. A reader queries a random node each
//! time, or the next node after a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, ensure};
use model::seam::Clock;
use parking_lot::{Condvar, Mutex};
use serde_json::Value;
use testkit::Random;
use testkit::http::Client;

use crate::history::WriterSpec;
use crate::oracle::{Reader, Writer};

const SERIES_PER_WRITER: u64 = 14;
/// The delay between two write requests of a writer.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between two reads of a reader.
const READ_INTERVAL: Duration = Duration::from_millis(150);
/// The delay between two polls of the shard leaders.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a writer waits for a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a reader waits for a response: longer than a node searches for a leader, so that the
/// reader receives the node's errors.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, Default)]
struct Progress {
    should_stop: bool,
    /// The number of acknowledged write requests of each writer.
    acked: Vec<u64>,
    /// The number of write attempts that were not acknowledged.
    failed_writes: u64,
    /// The number of successful reads.
    reads: u64,
    /// The number of leader changes, as counted on the node that observed the most.
    leader_changes: u64,
}

/// The number of test clients and their request rate.
#[derive(Clone, Copy, Debug)]
pub struct Intensity {
    /// The number of writing clients, at most one for each node.
    pub writers: usize,
    /// The number of reading clients.
    pub readers: usize,
    /// The factor by which all intervals between requests are longer than at full speed.
    pub slowdown: u32,
}

struct Shared {
    slowdown: u32,
    clock: Arc<dyn Clock>,
    /// The client addresses of the nodes.
    addresses: Vec<String>,
    progress: Mutex<Progress>,
    changed: Condvar,
}

impl Shared {
    /// Sleeps for `duration`, or until the load is stopped. Returns true if it was stopped.
    fn sleep_unless_stopped(&self, duration: Duration) -> bool {
        let deadline = self.clock.monotonic_time() + duration;
        let mut progress = self.progress.lock();
        while !progress.should_stop {
            let remaining = deadline.saturating_sub(self.clock.monotonic_time());
            if remaining.is_zero() {
                return false;
            }
            self.changed.wait_for(&mut progress, remaining);
        }
        true
    }
}

/// A snapshot of how many writes and reads of the test load have succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgressMark {
    /// The number of acknowledged write requests of each writer.
    pub acked: Vec<u64>,
    /// The number of successful reads.
    pub reads: u64,
}

/// The running writer and reader threads, and a thread that counts leader changes.
pub struct Load {
    shared: Arc<Shared>,
    specs: Vec<WriterSpec>,
    writers: Vec<JoinHandle<Writer>>,
    readers: Vec<JoinHandle<Reader>>,
    watcher: JoinHandle<()>,
}

/// The clients of a stopped load, with their histories.
pub struct FinishedLoad {
    /// The stopped writers, each with the history of its write requests.
    pub writers: Vec<Writer>,
    /// The stopped readers, each with the results of its queries.
    pub readers: Vec<Reader>,
    /// The number of write attempts that were not acknowledged.
    pub failed_writes: u64,
    /// The number of leader changes while the load ran.
    pub leader_changes: u64,
}

impl Load {
    /// Starts the readers, and the writers with ids from `first_id` on.
    pub fn start(
        addresses: &[String],
        clock: &Arc<dyn Clock>,
        seed: u64,
        first_id: u64,
        intensity: Intensity,
    ) -> Result<Self> {
        let Intensity {
            writers: count,
            readers,
            slowdown,
        } = intensity;
        let shared = Arc::new(Shared {
            slowdown,
            clock: Arc::clone(clock),
            addresses: addresses.to_vec(),
            progress: Mutex::new(Progress {
                acked: vec![0; count],
                ..Progress::default()
            }),
            changed: Condvar::new(),
        });

        let instances: Vec<String> = (0..SERIES_PER_WRITER)
            .map(|n| format!("host-{n}"))
            .collect();
        let mut writers = Vec::new();
        let mut specs = Vec::new();
        for index in 0..count {
            let id = first_id + index as u64;
            let writer =
                Writer::with_instances(id, SERIES_PER_WRITER, instances.clone(), Arc::clone(clock));
            let writer = writer.with_timeout(WRITE_TIMEOUT).with_histograms();
            specs.push(writer.sample_generation_spec());
            let shared = Arc::clone(&shared);
            writers.push(
                std::thread::Builder::new()
                    .spawn(move || run_write_client_loop(&shared, writer, index))?,
            );
        }

        let readers = (0..readers).map(|number| {
            let reader = Reader::new(number, Arc::clone(clock)).with_timeout(READ_TIMEOUT);
            let shared = Arc::clone(&shared);
            let specs = specs.clone();
            let random = Random::xorshift_star(seed ^ 0xbeef ^ (number as u64) << 20);
            std::thread::Builder::new()
                .spawn(move || run_query_client_loop(&shared, reader, &specs, random))
        });
        let readers = readers.collect::<std::io::Result<_>>()?;

        let watching = Arc::clone(&shared);
        // A fault may begin before the first poll, whose leaders would then count as the original ones.
        let mut leaders = LeadersByNode::new();
        for (node, address) in addresses.iter().enumerate() {
            let known = fetch_leaders(address).into_iter().flatten();
            leaders.extend(known.map(|(shard, leader)| ((node, shard), leader)));
        }
        let watcher =
            std::thread::Builder::new().spawn(move || watch_leaders(&watching, leaders))?;
        Ok(Self {
            shared,
            specs,
            writers,
            readers,
            watcher,
        })
    }

    /// Returns the parameters that determine the samples of each writer.
    pub fn sample_parameters_of_writers(&self) -> Vec<WriterSpec> {
        self.specs.clone()
    }

    /// Returns a snapshot of the numbers of acknowledged writes and successful reads so far.
    pub fn progress_snapshot(&self) -> ProgressMark {
        let progress = self.shared.progress.lock();
        ProgressMark {
            acked: progress.acked.clone(),
            reads: progress.reads,
        }
    }

    /// Returns the number of write requests, over all writers, that were acknowledged since `mark`.
    pub fn writes_acked_since(&self, mark: &ProgressMark) -> u64 {
        self.progress_snapshot().acked.iter().sum::<u64>() - mark.acked.iter().sum::<u64>()
    }

    /// Returns the number of leader changes so far.
    pub fn leader_changes(&self) -> u64 {
        self.shared.progress.lock().leader_changes
    }

    /// Waits until a leader change has been seen. Leaders are polled, and return after a fault, so
    /// the change could go unseen if the fault ended sooner.
    pub fn wait_for_leader_change(&self) -> Result<()> {
        testkit::eventually("a leader is replaced", || {
            ensure!(self.leader_changes() > 0, "no change was seen");
            Ok(())
        })
    }

    /// Waits until, since `mark`, every writer has had `rounds` write requests acknowledged and
    /// `reads` reads have succeeded. Fails after `timeout`.
    pub fn wait_for_progress(
        &self,
        mark: &ProgressMark,
        rounds: u64,
        reads: u64,
        timeout: Duration,
    ) -> Result<()> {
        let deadline = self.shared.clock.monotonic_time() + timeout;
        let mut progress = self.shared.progress.lock();
        loop {
            let written = progress
                .acked
                .iter()
                .zip(&mark.acked)
                .all(|(now, then)| *now >= then + rounds);
            if written && progress.reads >= mark.reads + reads {
                return Ok(());
            }

            let remaining = deadline.saturating_sub(self.shared.clock.monotonic_time());
            ensure!(
                !remaining.is_zero(),
                "within {timeout:?} every writer should have had {rounds} more rounds acknowledged, and {reads} reads \
                 completed; before: {mark:?}, now: {progress:?}"
            );
            self.shared.changed.wait_for(&mut progress, remaining);
        }
    }

    /// Blocks for `duration` while the clients keep running.
    pub fn run_for(&self, duration: Duration) {
        self.shared.sleep_unless_stopped(duration);
    }

    /// Stops the clients and returns them with their histories.
    pub fn stop_clients(self) -> Result<FinishedLoad> {
        self.shared.progress.lock().should_stop = true;
        self.shared.changed.notify_all();

        let panicked = |_| anyhow::anyhow!("a client panicked");
        let writers = self
            .writers
            .into_iter()
            .map(|thread| thread.join().map_err(panicked));
        let writers = writers.collect::<Result<_>>()?;
        let readers = self
            .readers
            .into_iter()
            .map(|thread| thread.join().map_err(panicked));
        let readers = readers.collect::<Result<_>>()?;
        self.watcher.join().map_err(panicked)?;

        let progress = self.shared.progress.lock();
        let failed_writes = progress.failed_writes;
        let leader_changes = progress.leader_changes;
        drop(progress);
        Ok(FinishedLoad {
            writers,
            readers,
            failed_writes,
            leader_changes,
        })
    }
}

fn run_write_client_loop(shared: &Shared, mut writer: Writer, index: usize) -> Writer {
    let mut node = index;
    loop {
        // The writer records an error as an unknown outcome or as a rejection, which the history
        // check reports.
        let acked = writer
            .retry_or_send_next_write(&shared.addresses[node])
            .is_ok_and(|reply| reply.status < 300);

        let mut progress = shared.progress.lock();
        if acked {
            progress.acked[index] += 1;
        } else {
            progress.failed_writes += 1;
            node = (node + 1) % shared.addresses.len();
        }
        drop(progress);
        shared.changed.notify_all();

        let is_exhausted =
            writer.request_history().rounds.len() as u64 >= crate::history::MAX_ROUNDS;
        if !writer.request_history().rejections.is_empty()
            || is_exhausted
            || shared.sleep_unless_stopped(WRITE_INTERVAL * shared.slowdown)
        {
            return writer;
        }
    }
}

fn run_query_client_loop(
    shared: &Shared,
    mut reader: Reader,
    specs: &[WriterSpec],
    mut random: Random,
) -> Reader {
    let mut node = 0;
    let mut failed = false;
    loop {
        // Query a random node, or the next node after a failure.
        node = if failed {
            (node + 1) % shared.addresses.len()
        } else {
            random.below(shared.addresses.len())
        };

        let spec = specs[random.below(specs.len())];
        let address = &shared.addresses[node];
        let result = if random.chance_one_in(3) {
            reader.read_count_and_sum(spec, node, address)
        } else {
            reader.read_samples(spec, node, address)
        };

        failed = result.is_err();
        if !failed {
            shared.progress.lock().reads += 1;
            shared.changed.notify_all();
        }
        if shared.sleep_unless_stopped(READ_INTERVAL * shared.slowdown) {
            return reader;
        }
    }
}

/// The leader that each node has last reported for each shard.
type LeadersByNode = BTreeMap<(usize, u64), String>;

/// Polls the shard leaders on each node in turn, and counts the changes.
fn watch_leaders(shared: &Shared, mut last_leaders: LeadersByNode) {
    let mut changes = vec![0; shared.addresses.len()];
    let mut node = 0;

    while !shared.sleep_unless_stopped(LEADER_POLL_INTERVAL * shared.slowdown) {
        node = (node + 1) % shared.addresses.len();
        // A node that does not respond is polled again in the next cycle.
        let Ok(leaders) = fetch_leaders(&shared.addresses[node]) else {
            continue;
        };
        for (shard, leader) in leaders {
            let previous = last_leaders.insert((node, shard), leader.clone());
            if previous.is_some_and(|previous| previous != leader) {
                changes[node] += 1;
            }
        }

        let max_changes = changes.iter().copied().max().unwrap_or(0);
        let mut progress = shared.progress.lock();
        progress.leader_changes = max_changes;
        drop(progress);
        shared.changed.notify_all();
    }
}

fn fetch_leaders(address: &str) -> Result<Vec<(u64, String)>> {
    let mut client = Client::new(address).with_read_timeout(Duration::from_secs(2));
    let status: Value = serde_json::from_slice(&client.get("/api/v1/cluster/status")?)?;
    let shards = status["data"]["shards"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    Ok(shards
        .iter()
        .filter_map(|shard| {
            Some((
                shard["shard"].as_u64()?,
                shard["leader"].as_str()?.to_owned(),
            ))
        })
        .collect())
}
