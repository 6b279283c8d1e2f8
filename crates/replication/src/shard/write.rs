//! The leader's write path for one shard: collects waiting batches, plans one entry, proposes it
//! and responds to each batch.
//!
//! Normally one proposal is in flight, and a second only when a full entry is waiting. Batches
//! accumulate meanwhile, so a busier shard has larger entries. An idle shard proposes immediately.
//! Busy shards propose together on the tick of the node's [`BatchTimer`], so that all groups share the
//! fixed cost of an entry (an fsync, thread wake-ups, frames to peers). Scrapes always wait for a
//! tick: no client waits for them, and many end at the same moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::seam::{
    BoxFuture, Clock, MAX_ENTRY_BYTES, RejectReason, SeriesSource, ShardBatch, ShardReport,
    ShardSeries, ShardWriteError,
};
use model::{Code, Failure, ShardId};
use rpc::ReadRequirement;
use storage::{Plan, PlannedBatch, Shard};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use crate::error::RETRY_AFTER;
use crate::metrics::Metrics;
use crate::raft::group::{Group, LeaderError};
use crate::raft::types::Applied;
use crate::shard::LocalShards;
use crate::shard::batch_timer::BatchTimer;

/// The maximum number of queued batches per shard, regardless of their size.
const QUEUE_CAPACITY: usize = 4096;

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
        local: &LocalShards,
    ) -> Arc<Self> {
        let (queue, incoming) = mpsc::channel(QUEUE_CAPACITY);
        let config = &local.context.config;
        let pending_bytes = Arc::clone(&local.pending_bytes);
        let proposer = Proposer {
            id,
            group: Arc::clone(&group),
            shard: Arc::clone(&shard),
            clock: Arc::clone(&local.context.clock),
            metrics: Arc::clone(&pending_bytes.metrics),
            entry_bytes: config.entry_bytes,
            timer: local.batch_timer,
            leader_wait: config.leader_wait,
            term: None,
        };

        let runtime = &local.context.raft.data_runtime;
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
        let result = response.await.unwrap_or_else(|_| Err(stopped()));
        // An entry that follows the one of a split stores nothing, and reports its batches as fenced.
        let is_fenced = |report: &ShardReport| report.rejected.contains_key(&RejectReason::Fenced);
        if self.shard.split_index().is_some() && result.as_ref().is_ok_and(is_fenced) {
            return Err(self.shard.split_write_error());
        }
        result
    }

    /// Returns a reader of the replica, which must meet `requirement`. Fails if the shard's children
    /// may have acknowledged writes that the reader must see.
    pub(crate) fn series_reader(
        &self,
        requirement: ReadRequirement,
    ) -> Result<Arc<dyn SeriesSource>, Failure> {
        match (self.shard.split_index(), requirement) {
            (Some(split), ReadRequirement::Applied(index)) if index < split => {}
            (Some(_), _) => return Err(Failure::shard_was_split(self.shard.id())),
            (None, _) => {}
        }
        Ok(self.shard.series_reader())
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

/// The batches that a shard has collected for its next entry.
#[derive(Default)]
struct NextEntry {
    batches: Vec<QueuedBatch>,
    bytes: usize,
    propose_at: Option<Instant>,
}

impl NextEntry {
    fn push_batch(&mut self, queued: QueuedBatch) {
        self.bytes += queued.reservation.bytes;
        self.batches.push(queued);
    }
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
        let mut last_proposal: Option<Instant> = None;

        loop {
            let mut next = NextEntry::default();
            // Collect write batches until the shard may propose its next log entry.
            loop {
                while next.bytes < self.entry_bytes {
                    let Ok(queued) = incoming.try_recv() else {
                        break;
                    };
                    next.push_batch(queued);
                }

                let is_entry_full = next.bytes >= self.entry_bytes;
                let may_propose = match in_flight.len() {
                    0 => true,
                    1 => is_entry_full,
                    _ => false,
                };
                let may_propose = may_propose && !next.batches.is_empty();

                if may_propose && !is_entry_full && next.propose_at.is_none() {
                    next.propose_at = Some(self.choose_proposal_time(&next, last_proposal));
                }
                let propose_at = next.propose_at;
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
                        Some(queued) => next.push_batch(queued),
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
                    for queued in next.batches {
                        // Sending the error fails if the write was cancelled, which is harmless.
                        let _ = queued.responder.send(Err(error.clone().into()));
                    }
                    continue;
                }
            };

            // A caller that has stopped waiting was not acknowledged, and sends its batch again.
            // Committing both copies would add to the overload that made it give up.
            next.batches.retain(|queued| !queued.responder.is_closed());
            if next.batches.is_empty() {
                continue;
            }

            last_proposal = Some(Instant::now());
            self.propose_batches(next.batches, term, &mut in_flight);
        }
    }

    /// Returns when to propose `next`, which has at least one batch. `last` is the time of the
    /// previous proposal.
    fn choose_proposal_time(&self, next: &NextEntry, last: Option<Instant>) -> Instant {
        let now = Instant::now();
        if next
            .batches
            .iter()
            .all(|queued| queued.batch.scrape.is_some())
        {
            self.timer.next_scrape_proposal_time(now)
        } else {
            self.timer
                .next_proposal_time(last, next.batches[0].queued_at, now)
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

            // A group that was hibernating or is overloaded must hear from a quorum before it
            // appends. This needs no election.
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
