//! The leader's write path for one shard: collects waiting batches, plans one entry, proposes it
//! and responds to each batch.
//!
//! Normally one proposal is in flight, and a second only when a full entry is waiting. Batches
//! accumulate meanwhile, so a busier shard has larger entries. An idle shard proposes immediately.
//! Busy shards propose together on the tick of the node's batch timer, so that all groups share the
//! fixed cost of an entry (an fsync, thread wake-ups, frames to peers). Scrapes always wait for a
//! tick: no client waits for them, and many end at the same moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::seam::{
    BoxFuture, Clock, MAX_ENTRY_BYTES, ShardBatch, ShardReport, ShardSeries, ShardWriteError,
};
use model::{Code, Failure, ShardId};
use storage::{Plan, PlannedBatch, Shard};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use crate::config::ReplicationConfig;
use crate::error::RETRY_AFTER;
use crate::metrics::Metrics;
use crate::raft::group::{Group, LeaderError};
use crate::raft::types::Applied;

/// The maximum number of queued batches per shard, regardless of their size.
const QUEUE_CAPACITY: usize = 4096;
/// The number of batch timer ticks without a proposal after which a shard counts as idle.
const IDLE_TICKS: u32 = 4;

/// How long a maintenance entry may take to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of writing a batch.
type WriteResult = Result<ShardReport, ShardWriteError>;

/// The total size of the batches that wait to be committed in all shards, and its limit.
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
        Arc::new(Self {
            used: AtomicUsize::new(0),
            limit,
            idle: Notify::new(),
            metrics,
        })
    }

    /// Reserves `bytes` for a batch that waits to be committed. Fails if that would exceed the
    /// limit, unless no other batch is pending.
    fn try_reserve_pending_write_bytes(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<Reservation, Failure> {
        let used = self.used.fetch_add(bytes, Ordering::Relaxed);
        let reservation = Reservation {
            bytes,
            pending: Arc::clone(self),
        };
        if used > 0 && used + bytes > self.limit {
            self.metrics.rejected_overload.inc();
            return Err(Failure::unavailable(
                format!(
                    "overloaded: {used} bytes of samples are waiting to be stored, the limit is {}",
                    self.limit
                ),
                RETRY_AFTER,
            ));
        }
        Ok(reservation)
    }

    /// Waits until no write batches are waiting to be committed in any shard.
    pub(crate) async fn wait_until_no_pending_writes(&self) {
        loop {
            let idle = self.idle.notified();
            if self.used_bytes() == 0 {
                return;
            }
            idle.await;
        }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// Bytes reserved for one write batch in [`PendingBytes`], released when dropped.
#[derive(Debug)]
struct Reservation {
    bytes: usize,
    pending: Arc<PendingBytes>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.pending.used.fetch_sub(self.bytes, Ordering::Relaxed) == self.bytes {
            self.pending.idle.notify_waiters();
        }
    }
}

/// The timer on whose ticks busy shards propose Raft entries. The ticks are the same for the whole
/// node, and for all nodes as far as their clocks agree, so that a node's own entries and those of
/// other leaders reach its WAL together.
#[derive(Clone, Copy, Debug)]
struct BatchTimer {
    origin: Instant,
    interval: Duration,
}

impl BatchTimer {
    fn new(interval: Duration, clock: &dyn Clock) -> Self {
        let interval = interval.max(Duration::from_millis(1));
        let phase_ms = clock
            .now_ms()
            .rem_euclid(i64::try_from(interval.as_millis()).unwrap_or(i64::MAX));
        let origin = Instant::now();
        Self {
            origin: origin
                .checked_sub(Duration::from_millis(phase_ms.unsigned_abs()))
                .unwrap_or(origin),
            interval,
        }
    }

    /// Returns when a shard may propose write batches that have waited since `since`, given that
    /// its last Raft proposal was at `last`. A tick of the batch timer that has just passed while
    /// the previous entry was in flight can still be used; otherwise a small delay would postpone
    /// the proposal by a whole interval.
    fn next_proposal_time(&self, last: Option<Instant>, since: Instant, now: Instant) -> Instant {
        match last.filter(|last| now.duration_since(*last) < self.interval * IDLE_TICKS) {
            // Propose at least half an interval after the last proposal, so that the same timer
            // tick is not used twice.
            Some(last) => {
                let half = self.interval / 2;
                self.first_batch_tick_at_or_after(
                    since
                        .max(last + half)
                        .max(now.checked_sub(half).unwrap_or(now)),
                )
            }
            None => now,
        }
    }

    /// Returns the time at which a shard may propose scraped batches that begin to arrive at `now`.
    fn next_scrape_proposal_time(&self, now: Instant) -> Instant {
        self.first_batch_tick_at_or_after(now + self.interval / 2)
    }

    /// Returns the first tick of the batch timer at or after `earliest`.
    fn first_batch_tick_at_or_after(&self, earliest: Instant) -> Instant {
        let elapsed = earliest.duration_since(self.origin).as_nanos();
        let interval = self.interval.as_nanos();
        let remaining = (interval - elapsed % interval) % interval;
        earliest + Duration::from_nanos(u64::try_from(remaining).unwrap_or(0))
    }
}

/// A batch that waits to be proposed.
struct QueuedBatch {
    batch: Arc<ShardBatch>,
    queued_at: Instant,
    reservation: Reservation,
    responder: oneshot::Sender<WriteResult>,
}

/// The handle through which writers and readers use a shard's local replica.
pub(crate) struct ShardHandle {
    pub(crate) group: Arc<Group>,
    pub(crate) shard: Arc<Shard>,
    queue: mpsc::Sender<QueuedBatch>,
    pending_bytes: Arc<PendingBytes>,
}

impl ShardHandle {
    /// Spawns the task that proposes the write batches of `shard` to its Raft group, and returns
    /// the replica's handle.
    pub(crate) fn spawn_write_proposer(
        id: ShardId,
        group: Arc<Group>,
        shard: Arc<Shard>,
        config: &ReplicationConfig,
        pending_bytes: Arc<PendingBytes>,
        clock: Arc<dyn Clock>,
        runtime: &tokio::runtime::Handle,
    ) -> Arc<Self> {
        let (queue, incoming) = mpsc::channel(QUEUE_CAPACITY);
        let timer = BatchTimer::new(config.linger, &*clock);
        let proposer = Proposer {
            id,
            group: Arc::clone(&group),
            shard: Arc::clone(&shard),
            clock,
            metrics: Arc::clone(&pending_bytes.metrics),
            entry_bytes: config.entry_bytes,
            timer,
            leader_wait: config.leader_wait,
            term: None,
        };

        runtime.spawn(proposer.run_proposal_loop(incoming));
        Arc::new(Self {
            group,
            shard,
            queue,
            pending_bytes,
        })
    }

    /// Queues a batch and waits until it is committed and applied.
    pub(crate) async fn write_batch(&self, batch: Arc<ShardBatch>) -> WriteResult {
        let reservation = self
            .pending_bytes
            .try_reserve_pending_write_bytes(estimate_batch_bytes(&batch))
            .map_err(ShardWriteError::Failed)?;
        let (responder, response) = oneshot::channel();
        let stopped =
            || ShardWriteError::Failed(Failure::unavailable("the shard has stopped", RETRY_AFTER));
        self.queue
            .send(QueuedBatch {
                batch,
                queued_at: Instant::now(),
                reservation,
                responder,
            })
            .await
            .map_err(|_| stopped())?;
        response.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Proposes a maintenance entry planned by `Shard` (retention, deletion and so on), unless it
    /// is empty. A hibernating group contacts a quorum first. Fails after [`COMMIT_TIMEOUT`], in
    /// which case the entry may still be committed.
    pub(crate) async fn propose_maintenance_entry(
        &self,
        term: u64,
        entry: Vec<u8>,
    ) -> Result<(), Failure> {
        if entry.is_empty() {
            return Ok(());
        }
        let proposed = self.group.propose_entry(Bytes::from(entry), term);
        let timed_out = |_| {
            let reason = format!(
                "{}: an entry was not committed within {COMMIT_TIMEOUT:?}",
                self.group.name
            );
            Err(LeaderError::Failed(Failure::unavailable(
                reason,
                RETRY_AFTER,
            )))
        };
        tokio::time::timeout(COMMIT_TIMEOUT, proposed)
            .await
            .unwrap_or_else(timed_out)?;
        Ok(())
    }
}

/// Returns the approximate size in bytes of a batch, in memory and in a log entry.
fn estimate_batch_bytes(batch: &ShardBatch) -> usize {
    let series_bytes: usize = batch
        .series
        .iter()
        .map(|series| match series {
            ShardSeries::Known(_) => 16,
            ShardSeries::New { labels, .. } => 64 + labels.as_bytes().len(),
        })
        .sum();
    series_bytes
        + batch.samples.len() * 16
        + batch.histograms.len() * 512
        + batch.exemplars.len() * 128
        + batch.metadata.len() * 128
}

/// Whether a proposed log entry is known to be committed.
struct ProposalOutcome {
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
    /// The Raft term for which `shard` currently builds log entries. `None` if `Shard::begin_term`
    /// must first discard the entries that were built but not applied.
    term: Option<u64>,
}

impl Proposer {
    async fn run_proposal_loop(mut self, mut incoming: mpsc::Receiver<QueuedBatch>) {
        let mut in_flight: FuturesUnordered<BoxFuture<'static, ProposalOutcome>> =
            FuturesUnordered::new();
        let mut pending: Vec<QueuedBatch> = Vec::new();
        let mut pending_bytes = 0;
        let mut last_proposal: Option<Instant> = None;
        let mut propose_at: Option<Instant> = None;

        loop {
            // Collect write batches until the shard may propose its next log entry.
            loop {
                while pending_bytes < self.entry_bytes {
                    let Ok(queued) = incoming.try_recv() else {
                        break;
                    };
                    pending_bytes += queued.reservation.bytes;
                    pending.push(queued);
                }

                let is_entry_full = pending_bytes >= self.entry_bytes;
                let may_propose = match in_flight.len() {
                    0 => true,
                    1 => is_entry_full,
                    _ => false,
                };
                let may_propose = may_propose && !pending.is_empty();

                if may_propose && !is_entry_full && propose_at.is_none() {
                    let are_scrapes = pending.iter().all(|queued| queued.batch.scrape.is_some());
                    let now = Instant::now();
                    propose_at = Some(if are_scrapes {
                        self.timer.next_scrape_proposal_time(now)
                    } else {
                        self.timer
                            .next_proposal_time(last_proposal, pending[0].queued_at, now)
                    });
                }
                if may_propose
                    && (is_entry_full || propose_at.is_none_or(|at| at <= Instant::now()))
                {
                    break;
                }

                let wait_for_tick = async {
                    match propose_at {
                        Some(at) if may_propose => tokio::time::sleep_until(at).await,
                        _ => std::future::pending().await,
                    }
                };
                tokio::select! {
                    Some(outcome) = in_flight.next(), if !in_flight.is_empty() => self.forget_term_unless_proposal_committed(&outcome),
                    queued = incoming.recv(), if !is_entry_full => match queued {
                        Some(queued) => {
                            pending_bytes += queued.reservation.bytes;
                            pending.push(queued);
                        }
                        None => {
                            // The shard has stopped. Returning drops the response channels, which
                            // notifies the callers that still wait for their writes.
                            while in_flight.next().await.is_some() {}
                            return;
                        }
                    },
                    () = wait_for_tick => {}
                }
            }

            let term = match self
                .wait_for_leadership_and_begin_term(&mut in_flight)
                .await
            {
                Ok(term) => term,
                Err(error) => {
                    (pending_bytes, propose_at) = (0, None);
                    for queued in pending.drain(..) {
                        // Sending the error fails if the write was cancelled, which is harmless.
                        let _ = queued.responder.send(Err(error.clone().into()));
                    }
                    continue;
                }
            };

            last_proposal = Some(Instant::now());
            propose_at = None;
            pending_bytes = 0;
            let batches = std::mem::take(&mut pending);
            self.propose_batches(batches, term, &mut in_flight);
        }
    }

    /// Waits until this replica is the Raft leader, prepares the shard to build log entries in that
    /// term, and returns the term.
    async fn wait_for_leadership_and_begin_term(
        &mut self,
        in_flight: &mut FuturesUnordered<BoxFuture<'static, ProposalOutcome>>,
    ) -> Result<u64, LeaderError> {
        loop {
            let term = match self.group.leader_term() {
                Some(term) => term,
                None => self.group.wait_for_leadership(self.leader_wait).await?,
            };

            // A group that was hibernating must hear from a quorum before it appends. This needs no
            // election.
            self.group
                .wake_and_confirm_quorum()
                .await
                .map_err(|_| LeaderError::NotLeader(None))?;
            if self.term == Some(term) {
                return Ok(term);
            }

            // The in-flight Raft proposals were built in another term or before a failure, so they
            // must complete before new ones are built.
            while let Some(outcome) = in_flight.next().await {
                self.forget_term_unless_proposal_committed(&outcome);
            }
            if self.group.leader_term() == Some(term) {
                self.shard.begin_term(term);
                self.term = Some(term);
                return Ok(term);
            }
        }
    }

    fn forget_term_unless_proposal_committed(&mut self, outcome: &ProposalOutcome) {
        if !outcome.committed {
            // It is unknown whether the Raft entry will be committed, so later entries cannot build
            // on it. Clearing the term forces a call of `Shard::begin_term`, which discards
            // unapplied entries.
            self.term = None;
        }
    }

    /// Plans one entry for all `queued` batches and proposes it.
    fn propose_batches(
        &mut self,
        queued: Vec<QueuedBatch>,
        term: u64,
        in_flight: &mut FuturesUnordered<BoxFuture<'static, ProposalOutcome>>,
    ) {
        let batches: Vec<Arc<ShardBatch>> = queued
            .iter()
            .map(|queued| Arc::clone(&queued.batch))
            .collect();
        let Plan { entry, verdicts } = self
            .shard
            .plan_raft_write_entry(&batches, self.clock.now_ms());
        if entry.len() > MAX_ENTRY_BYTES {
            return self.reject_oversized_log_entry(queued, entry.len());
        }

        self.metrics.batches.inc_by(batches.len() as u64);
        let mut waiters = Vec::new();
        for (queued, verdict) in queued.into_iter().zip(verdicts) {
            match verdict {
                PlannedBatch::InEntry(position) => waiters.push((position, queued)),
                // Send errors are ignored in this function: they only mean that the write was
                // cancelled.
                PlannedBatch::NothingToCommit(report) => {
                    let _ = queued.responder.send(Ok(report));
                }
                PlannedBatch::Rejected(error) => {
                    let _ = queued.responder.send(Err(error));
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
        in_flight.push(Box::pin(async move {
            let started = Instant::now();
            let result = group
                .propose_entry_immediately_or_fail(Bytes::from(entry), term)
                .await;
            metrics
                .commit_seconds
                .observe(started.elapsed().as_secs_f64());

            let committed = result.is_ok();
            let mut reports = match result {
                Ok(Applied::Reports(reports)) => {
                    Ok(reports.into_iter().map(Some).collect::<Vec<_>>())
                }
                Ok(other) => {
                    let message = format!("applying a shard's entry returned {other:?}");
                    Err(ShardWriteError::Failed(Failure::internal(message)))
                }
                Err(error) => Err(error.into()),
            };

            for (position, queued) in waiters {
                let response = match &mut reports {
                    Ok(reports) => {
                        reports
                            .get_mut(position)
                            .and_then(Option::take)
                            .ok_or_else(|| {
                                ShardWriteError::Failed(Failure::internal(
                                    "an entry was applied without a report for its batch",
                                ))
                            })
                    }
                    Err(error) => Err(error.clone()),
                };
                let _ = queued.responder.send(response);
            }
            ProposalOutcome { committed }
        }));
    }

    /// Fails the write batches of a Raft log entry whose size, `bytes`, is over the limit. The
    /// largest batch gets an error that names one of its metrics, and the others are retried.
    /// `route_write` splits batches by their estimated size beforehand, and splits the rejected one
    /// further.
    fn reject_oversized_log_entry(&mut self, queued: Vec<QueuedBatch>, bytes: usize) {
        // Clearing the term forces a call of `Shard::begin_term`, which discards the rejected log
        // entry and releases the ids allocated for it.
        self.term = None;

        let largest = (0..queued.len()).max_by_key(|position| queued[*position].reservation.bytes);
        for (position, queued) in queued.into_iter().enumerate() {
            let error = if Some(position) == largest {
                let first_metric = queued.batch.series.iter().find_map(|series| match series {
                    ShardSeries::New { labels, .. } => labels.get(model::METRIC_NAME),
                    ShardSeries::Known(_) => None,
                });
                let name: String = first_metric.unwrap_or("?").chars().take(100).collect();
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
            // Sending the error fails if the write was cancelled, which is harmless.
            let _ = queued.responder.send(Err(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use model::seam::fake::ManualClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_shards_propose_raft_entries_on_timer_ticks_and_idle_shards_immediately() {
        let ms = Duration::from_millis;
        let clock = ManualClock::new(1_000_003);
        let timer = BatchTimer::new(ms(5), &clock);
        let start = Instant::now();
        let at = |n: u64| start + ms(n);

        assert_eq!(
            timer.next_proposal_time(None, at(100), at(100)),
            at(100),
            "the first proposal"
        );
        // The test starts 3 ms after a tick of the batch timer, so ticks fall on 97, 102, 107 ms
        // and so on.
        assert_eq!(
            timer.next_proposal_time(Some(at(97)), at(98), at(98)),
            at(102)
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(99)), at(102), at(102)),
            at(102)
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(97)), at(103), at(103)),
            at(107)
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(101)), at(101), at(101)),
            at(107),
            "the tick at 102 is too close to the last proposal"
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(80)), at(100), at(100)),
            at(100),
            "an idle shard"
        );

        let after_commit = |now| timer.next_proposal_time(Some(at(97)), at(98), at(now));
        assert_eq!(
            [101, 104, 105].map(after_commit),
            [102, 102, 107].map(at),
            "after the previous entry completes"
        );
        assert_eq!(
            [98, 100, 101].map(|now| timer.next_scrape_proposal_time(at(now))),
            [102, 107, 107].map(at)
        );
    }
}
