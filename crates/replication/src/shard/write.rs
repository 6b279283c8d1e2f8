//! The leader's write path for one shard: collects waiting batches, plans one entry, proposes it and responds to each batch.
//!
//! Normally one proposal is in flight, and a second only when a full entry is waiting. Batches accumulate meanwhile, so a
//! busier shard has larger entries. An idle shard proposes immediately. Busy shards propose together on the tick of the
//! node's batch timer, so that all groups share the fixed cost of an entry (an fsync, thread wake-ups, frames to peers).
//! Scrapes always wait for a tick: no client waits for them, and many end at the same moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::seam::{BoxFuture, Clock, MAX_ENTRY_BYTES, ShardBatch, ShardReport, ShardSeries, ShardWriteError};
use model::{Code, Failure, ShardId};
use storage::{Plan, PlannedBatch, Shard};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use crate::config::ReplicationConfig;
use crate::error::RETRY;
use crate::metrics::Metrics;
use crate::raft::group::{Group, LeadError};
use crate::raft::types::Applied;

/// Batches that may wait for one shard, whatever their size.
const QUEUE: usize = 4096;
/// A shard that has proposed nothing for so many ticks is idle.
const IDLE: u32 = 4;

/// How long an entry of housekeeping may take to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The answer to a batch.
type Answer = Result<ShardReport, ShardWriteError>;

/// Bytes that wait over all shards, with their bound.
#[derive(Debug)]
pub(crate) struct PendingBytes {
    used: AtomicUsize,
    limit: usize,
    idle: Notify,
    metrics: Arc<Metrics>,
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Metrics")
    }
}

impl PendingBytes {
    pub(crate) fn new(limit: usize, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), limit, idle: Notify::new(), metrics })
    }

    /// Takes `bytes`, or fails when too much waits already.
    fn take(self: &Arc<Self>, bytes: usize) -> Result<Held, Failure> {
        let used = self.used.fetch_add(bytes, Ordering::Relaxed);
        let held = Held { bytes, of: Arc::clone(self) };
        if used > 0 && used + bytes > self.limit {
            self.metrics.refused_overload.inc();
            return Err(Failure::unavailable(
                format!(
                    "overloaded: {used} bytes of samples are waiting to be stored, the limit is {}",
                    self.limit
                ),
                RETRY,
            ));
        }
        Ok(held)
    }

    /// Returns once nothing waits.
    pub(crate) async fn drained(&self) {
        loop {
            let idle = self.idle.notified();
            if self.used() == 0 {
                return;
            }
            idle.await;
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// A share of [`PendingBytes`], given back when dropped.
#[derive(Debug)]
struct Held {
    bytes: usize,
    of: Arc<PendingBytes>,
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.of.used.fetch_sub(self.bytes, Ordering::Relaxed) == self.bytes {
            self.of.idle.notify_waiters();
        }
    }
}

/// When busy shards propose: at the same moments on the whole node, and on all nodes as far as their clocks agree, so
/// that a node's own entries and those of others reach its log together.
#[derive(Clone, Copy, Debug)]
struct BatchTimer {
    origin: Instant,
    every: Duration,
}

impl BatchTimer {
    fn new(every: Duration, clock: &dyn Clock) -> Self {
        let every = every.max(Duration::from_millis(1));
        let into = clock.now_ms().rem_euclid(i64::try_from(every.as_millis()).unwrap_or(i64::MAX));
        let origin = Instant::now();
        Self {
            origin: origin.checked_sub(Duration::from_millis(into.unsigned_abs())).unwrap_or(origin),
            every,
        }
    }

    /// When a shard whose last proposal was at `last` may propose what it has at `now`, where somebody waits for it `since` then. A
    /// tick that has just passed while the entry before was in flight still counts: else a small delay would cost a whole one.
    fn next(&self, last: Option<Instant>, since: Instant, now: Instant) -> Instant {
        match last.filter(|last| now.duration_since(*last) < self.every * IDLE) {
            // A tick that the last proposal was late for is not the next one.
            Some(last) => {
                let half = self.every / 2;
                self.tick(since.max(last + half).max(now.checked_sub(half).unwrap_or(now)))
            }
            None => now,
        }
    }

    /// When it may propose scrapes that begin to come at `now`.
    fn next_scrapes(&self, now: Instant) -> Instant {
        self.tick(now + self.every / 2)
    }

    /// The first tick that is not before `earliest`.
    fn tick(&self, earliest: Instant) -> Instant {
        let (past, every) = (earliest.duration_since(self.origin).as_nanos(), self.every.as_nanos());
        let left = (every - past % every) % every;
        earliest + Duration::from_nanos(u64::try_from(left).unwrap_or(0))
    }
}

/// A batch that waits.
struct Queued {
    batch: Arc<ShardBatch>,
    since: Instant,
    held: Held,
    answer: oneshot::Sender<Answer>,
}

/// One shard as writers and readers see it.
pub(crate) struct ShardHandle {
    pub(crate) group: Arc<Group>,
    pub(crate) shard: Arc<Shard>,
    queue: mpsc::Sender<Queued>,
    waiting: Arc<PendingBytes>,
}

impl ShardHandle {
    /// Starts the proposer of `shard`.
    pub(crate) fn start(
        id: ShardId,
        group: Arc<Group>,
        shard: Arc<Shard>,
        config: &ReplicationConfig,
        waiting: Arc<PendingBytes>,
        clock: Arc<dyn Clock>,
        data: &tokio::runtime::Handle,
    ) -> Arc<Self> {
        let (queue, incoming) = mpsc::channel(QUEUE);
        let timer = BatchTimer::new(config.linger, &*clock);
        let proposer = Proposer {
            id,
            group: Arc::clone(&group),
            shard: Arc::clone(&shard),
            clock,
            metrics: Arc::clone(&waiting.metrics),
            entry_bytes: config.entry_bytes,
            timer,
            leader_wait: config.leader_wait,
            term: None,
        };
        data.spawn(proposer.run(incoming));
        Arc::new(Self { group, shard, queue, waiting })
    }

    /// Commits a batch.
    pub(crate) async fn write(&self, batch: Arc<ShardBatch>) -> Answer {
        let held = self.waiting.take(cost(&batch)).map_err(ShardWriteError::Failed)?;
        let (answer, wait) = oneshot::channel();
        let stopped = || ShardWriteError::Failed(Failure::unavailable("the shard has stopped", RETRY));
        self.queue
            .send(Queued { batch, since: Instant::now(), held, answer })
            .await
            .map_err(|_| stopped())?;
        wait.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Proposes an entry that one of `Shard`'s other plans made (retention, deletes …); nothing when it is empty. Where the
    /// group hibernated a majority is asked first. Gives up after a while: then it may still be committed.
    pub(crate) async fn propose(&self, term: u64, entry: Vec<u8>) -> Result<(), Failure> {
        if entry.is_empty() {
            return Ok(());
        }
        let proposed = self.group.propose(Bytes::from(entry), term);
        let late = |_| {
            let reason = format!("{}: an entry was not committed within {COMMIT_TIMEOUT:?}", self.group.name);
            Err(LeadError::Failed(Failure::unavailable(reason, RETRY)))
        };
        tokio::time::timeout(COMMIT_TIMEOUT, proposed).await.unwrap_or_else(late)?;
        Ok(())
    }
}

/// About how many bytes a batch holds in memory and in an entry.
fn cost(batch: &ShardBatch) -> usize {
    let labels: usize = batch
        .series
        .iter()
        .map(|series| match series {
            ShardSeries::Known(_) => 16,
            ShardSeries::New { labels, .. } => 64 + labels.as_bytes().len(),
        })
        .sum();
    labels
        + batch.samples.len() * 16
        + batch.histograms.len() * 512
        + batch.exemplars.len() * 128
        + batch.metadata.len() * 128
}

/// What came of a proposal.
struct Done {
    committed: bool,
}

struct Proposer {
    id: ShardId,
    group: Arc<Group>,
    shard: Arc<Shard>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    entry_bytes: usize,
    timer: BatchTimer,
    leader_wait: Duration,
    /// The term that `shard` plans in.
    term: Option<u64>,
}

impl Proposer {
    async fn run(mut self, mut incoming: mpsc::Receiver<Queued>) {
        let mut flying: FuturesUnordered<BoxFuture<'static, Done>> = FuturesUnordered::new();
        let mut pending: Vec<Queued> = Vec::new();
        let mut bytes = 0;
        let mut last: Option<Instant> = None;
        let mut due: Option<Instant> = None;
        loop {
            // Collect until it is this shard's turn.
            loop {
                while bytes < self.entry_bytes {
                    let Ok(queued) = incoming.try_recv() else { break };
                    bytes += queued.held.bytes;
                    pending.push(queued);
                }
                let full = bytes >= self.entry_bytes;
                let turn = match flying.len() {
                    0 => true,
                    1 => full,
                    _ => false,
                };
                let turn = turn && !pending.is_empty();
                if turn && !full && due.is_none() {
                    let are_scrapes = pending.iter().all(|queued| queued.batch.scrape.is_some());
                    let now = Instant::now();
                    due = Some(if are_scrapes {
                        self.timer.next_scrapes(now)
                    } else {
                        self.timer.next(last, pending[0].since, now)
                    });
                }
                if turn && (full || due.is_none_or(|at| at <= Instant::now())) {
                    break;
                }
                let pause = async {
                    match due {
                        Some(at) if turn => tokio::time::sleep_until(at).await,
                        _ => std::future::pending().await,
                    }
                };
                tokio::select! {
                    Some(done) = flying.next(), if !flying.is_empty() => self.landed(&done),
                    queued = incoming.recv(), if !full => match queued {
                        Some(queued) => {
                            bytes += queued.held.bytes;
                            pending.push(queued);
                        }
                        None => {
                            // Stopped: whoever still waits is told by the drop of its sender.
                            while flying.next().await.is_some() {}
                            return;
                        }
                    },
                    () = pause => {}
                }
            }
            let term = match self.lead(&mut flying).await {
                Ok(term) => term,
                Err(error) => {
                    (bytes, due) = (0, None);
                    for queued in pending.drain(..) {
                        // A writer that went away does not matter.
                        let _ = queued.answer.send(Err(error.clone().into()));
                    }
                    continue;
                }
            };
            last = Some(Instant::now());
            due = None;
            bytes = 0;
            let batches = std::mem::take(&mut pending);
            self.plan(batches, term, &mut flying);
        }
    }

    /// The term this replica leads in; makes the shard ready to plan in it.
    async fn lead(
        &mut self,
        flying: &mut FuturesUnordered<BoxFuture<'static, Done>>,
    ) -> Result<u64, LeadError> {
        loop {
            let term = match self.group.leading() {
                Some(term) => term,
                None => self.group.wait_leading(self.leader_wait).await?,
            };
            // In a group that hibernated nothing is appended before a majority was heard again: that is no election.
            self.group.hear_majority().await.map_err(|_| LeadError::NotLeader(None))?;
            if self.term == Some(term) {
                return Ok(term);
            }
            // What is in flight was planned in another term or before a failure: it must land first.
            while let Some(done) = flying.next().await {
                self.landed(&done);
            }
            if self.group.leading() == Some(term) {
                self.shard.begin_term(term);
                self.term = Some(term);
                return Ok(term);
            }
        }
    }

    fn landed(&mut self, done: &Done) {
        if !done.committed {
            // Not known what became of it: plan anew.
            self.term = None;
        }
    }

    /// Proposes one entry for all that is `queued`.
    fn plan(
        &mut self,
        queued: Vec<Queued>,
        term: u64,
        flying: &mut FuturesUnordered<BoxFuture<'static, Done>>,
    ) {
        let batches: Vec<Arc<ShardBatch>> = queued.iter().map(|queued| Arc::clone(&queued.batch)).collect();
        let Plan { entry, verdicts } = self.shard.plan(&batches, self.clock.now_ms());
        if entry.len() > MAX_ENTRY_BYTES {
            return self.refuse_largest(queued, entry.len());
        }
        self.metrics.batches.inc_by(batches.len() as u64);
        let mut waiters = Vec::new();
        for (queued, verdict) in queued.into_iter().zip(verdicts) {
            match verdict {
                PlannedBatch::InEntry(position) => waiters.push((position, queued)),
                // A writer that went away does not matter, here and below.
                PlannedBatch::Nothing(report) => {
                    let _ = queued.answer.send(Ok(report));
                }
                PlannedBatch::Refused(error) => {
                    let _ = queued.answer.send(Err(error));
                }
            }
        }
        if entry.is_empty() {
            return;
        }
        self.metrics.proposals.inc();
        self.metrics.proposed_bytes.inc_by(entry.len() as u64);
        let group = Arc::clone(&self.group);
        let metrics = Arc::clone(&self.metrics);
        flying.push(Box::pin(async move {
            let started = Instant::now();
            let result = group.propose_next(Bytes::from(entry), term).await;
            metrics.commit_seconds.observe(started.elapsed().as_secs_f64());
            let committed = result.is_ok();
            let mut reports = match result {
                Ok(Applied::Reports(reports)) => Ok(reports.into_iter().map(Some).collect::<Vec<_>>()),
                Ok(other) => {
                    let what = format!("applying a shard's entry returned {other:?}");
                    Err(ShardWriteError::Failed(Failure::internal(what)))
                }
                Err(error) => Err(error.into()),
            };
            for (position, queued) in waiters {
                let answer = match &mut reports {
                    Ok(reports) => reports.get_mut(position).and_then(Option::take).ok_or_else(|| {
                        ShardWriteError::Failed(Failure::internal(
                            "an entry was applied without a report for its batch",
                        ))
                    }),
                    Err(error) => Err(error.clone()),
                };
                let _ = queued.answer.send(answer);
            }
            Done { committed }
        }));
    }

    /// Answers those whose entry would have `bytes`, too many: the largest batch is refused by name, the others come again.
    /// Batches are cut before they get here (`route_write`), by an estimate; this one is then cut smaller.
    fn refuse_largest(&mut self, queued: Vec<Queued>, bytes: usize) {
        // Numbers that the plan took are free again.
        self.term = None;
        let largest = (0..queued.len()).max_by_key(|at| queued[*at].held.bytes);
        for (at, queued) in queued.into_iter().enumerate() {
            let answer = if Some(at) == largest {
                let first = queued.batch.series.iter().find_map(|series| match series {
                    ShardSeries::New { labels, .. } => labels.get(model::METRIC_NAME),
                    ShardSeries::Known(_) => None,
                });
                let name: String = first.unwrap_or("?").chars().take(100).collect();
                let reason = format!(
                    "shard {}: a batch of {} series (the first: {name}) makes a log entry of {bytes} bytes, the limit is \
                     {MAX_ENTRY_BYTES}",
                    self.id,
                    queued.batch.series.len()
                );
                ShardWriteError::Failed(Failure::new(Code::TooMany, reason))
            } else {
                ShardWriteError::NotLeader { leader: None }
            };
            // A writer that went away does not matter.
            let _ = queued.answer.send(Err(answer));
        }
    }
}

#[cfg(test)]
mod tests {
    use model::seam::fake::ManualClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_shards_propose_together_and_those_at_rest_at_once() {
        let ms = Duration::from_millis;
        let clock = ManualClock::new(1_000_003);
        let timer = BatchTimer::new(ms(5), &clock);
        let start = Instant::now();
        let at = |n: u64| start + ms(n);
        assert_eq!(timer.next(None, at(100), at(100)), at(100), "the first one");
        // The clock stood 3 ms behind a tick at the start.
        assert_eq!(timer.next(Some(at(97)), at(98), at(98)), at(102));
        assert_eq!(timer.next(Some(at(99)), at(102), at(102)), at(102));
        assert_eq!(timer.next(Some(at(97)), at(103), at(103)), at(107));
        assert_eq!(
            timer.next(Some(at(101)), at(101), at(101)),
            at(107),
            "the beat at 102 was this proposal's own"
        );
        assert_eq!(timer.next(Some(at(80)), at(100), at(100)), at(100), "at rest");
        let landed = |now| timer.next(Some(at(97)), at(98), at(now));
        assert_eq!([101, 104, 105].map(landed), [102, 102, 107].map(at), "after the entry before");
        assert_eq!([98, 100, 101].map(|now| timer.next_scrapes(at(now))), [102, 107, 107].map(at));
    }
}
