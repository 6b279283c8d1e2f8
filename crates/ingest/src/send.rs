//! Sends parts until they are committed or the timeout expires: all shards concurrently, the parts of each in order.
//!
//! | shard's response | action |
//! |---|---|
//! | done | refs are cached |
//! | unknown refs | resend immediately, with labels |
//! | wrong owner | route by the newer map as soon as it arrives |
//! | out of order, for a backfill | resend immediately, exempt from the time window |
//! | not covered, for the standby of an HA pair | resend after a backoff, for twice as long as other writes, if the request may be [`held`] |
//! | not the leader, a new epoch, or unavailable for at most a second | resend after a backoff |
//! | anything else | the write fails; retrying it is harmless |

mod held;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use model::seam::{
    HaReplica, RejectReason, ShardBatch, ShardReport, ShardSeries, ShardWriteError, WriteBatch,
};
use model::{Code, Failure, ShardId};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::cache::CacheUpdate;
use crate::metrics::RetryCause;
use crate::part::Part;
use crate::plan::labels_again;
use crate::report::WriteOutcome;
use crate::{Ingest, Rules};
pub(crate) use held::HeldRequests;
use held::HoldPermit;

const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(320);

/// How much longer than others a write may take for each MiB of its request.
const PER_MIB: Duration = Duration::from_secs(1);

/// A shard that asks for a longer pause than that is not waited for: the sender keeps the data.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// What senders are told when patience ended.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Ingest {
    /// Sets the node's limit of HTTP connections, of which held requests may use a part.
    pub fn set_max_connections(&self, connections: usize) {
        self.held.set_max_connections(connections);
    }

    /// Commits all parts. On failure some may be committed; the first failure is told.
    pub(crate) async fn send_all(
        &self,
        batch: &WriteBatch,
        rules: &Rules,
        parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        let start = Instant::now();
        let mut by_shard: BTreeMap<ShardId, Vec<Part>> = BTreeMap::new();
        // A shard cannot see this if its own part has only one replica.
        let is_relayed = HaReplica::are_several(parts.iter().flat_map(|part| part.batch.replicas.iter()));
        for mut part in parts.into_iter().rev() {
            if is_relayed && !part.batch.replicas.is_empty() {
                Arc::make_mut(&mut part.batch).is_relayed = true;
            }
            by_shard.entry(part.shard).or_default().push(part);
        }
        let permit = OnceLock::new();
        let sending = by_shard.into_values().map(|work| self.send_parts(batch, rules, work, start, &permit));
        let mut failure = None;
        for result in join_all(sending).await {
            match result {
                Ok(committed) => {
                    for (part, report) in &committed {
                        outcome.add(batch, part, report);
                    }
                }
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Commits the parts of one shard, the last of `work` first; each may become several on the way.
    pub(crate) async fn send(
        &self,
        batch: &WriteBatch,
        rules: &Rules,
        work: Vec<Part>,
        start: Instant,
    ) -> Result<Vec<(Part, ShardReport)>, Failure> {
        self.send_parts(batch, rules, work, start, &OnceLock::new()).await
    }

    /// The same, where all shards of the request share one `permit`. The first that has to be held requests it.
    async fn send_parts<'a>(
        &'a self,
        batch: &'a WriteBatch,
        rules: &Rules,
        mut work: Vec<Part>,
        start: Instant,
        permit: &OnceLock<Option<HoldPermit<'a>>>,
    ) -> Result<Vec<(Part, ShardReport)>, Failure> {
        let mut timeout = patience(batch, rules);
        let mut committed = Vec::new();
        let mut pause = FIRST_PAUSE;
        let mut held = None;
        let mut last = "it has not responded".to_owned();
        while let Some(part) = work.pop() {
            let answer =
                timeout_at(start + timeout, self.writer.write(part.shard, Arc::clone(&part.batch))).await;
            let late = |_| out_of_patience(part.shard, timeout, &last);
            let answer = answer.map_err(late)?;
            let (wait_for, cause) = match answer {
                // Without a token nobody else can own these series: the shard's epoch changed before the entry was applied.
                Ok(report)
                    if batch.token.is_none() && report.rejected.contains_key(&RejectReason::Fenced) =>
                {
                    ("its epoch has changed".to_owned(), RetryCause::WrongOwner)
                }
                // Not from the start, since older nodes do not know the exemption; they have no window either.
                Ok(report)
                    if batch.backfill
                        && !part.batch.ignores_window
                        && report.rejected.contains_key(&RejectReason::OutOfOrder) =>
                {
                    let exempt = ShardBatch { ignores_window: true, ..ShardBatch::clone(&part.batch) };
                    work.push(Part { batch: Arc::new(exempt), ..part });
                    continue;
                }
                Ok(report) => {
                    (pause, held) = (FIRST_PAUSE, None);
                    self.learn(batch, rules, &part, &report);
                    committed.push((part, report));
                    continue;
                }
                Err(ShardWriteError::UnknownRefs) => {
                    self.cache.lock().forget(part.shard);
                    self.metrics.retried(RetryCause::UnknownRefs);
                    work.push(with_labels(batch, rules, part)?);
                    continue;
                }
                Err(ShardWriteError::WrongOwner { epoch }) => {
                    if self.map.load().epoch() > part.batch.epoch {
                        self.metrics.retried(RetryCause::WrongOwner);
                        work.extend(self.replan(batch, rules, &part)?);
                        continue;
                    }
                    let reason =
                        format!("its shard map has epoch {epoch}, this node's has {}", part.batch.epoch);
                    (reason, RetryCause::WrongOwner)
                }
                // Longer than a failover takes, and shorter than Prometheus's default `remote_timeout`.
                Err(ShardWriteError::NotCovered) => {
                    // The parts of a relay wait only for an entry that is being committed.
                    if !part.batch.is_relayed
                        && permit.get_or_init(|| self.held.permit(&batch.tenant)).is_none()
                    {
                        return Err(too_many_held());
                    }
                    timeout = patience(batch, rules) + rules.limits.patience;
                    (
                        "the active replica of the HA pair has not covered these samples yet".to_owned(),
                        RetryCause::NotCovered,
                    )
                }
                // The writer has looked for the leader and not found it: an election is under way.
                Err(ShardWriteError::NotLeader { .. }) => {
                    ("its leader is currently unknown".to_owned(), RetryCause::Unavailable)
                }
                Err(ShardWriteError::Failed(failure)) => {
                    // What is wrong with samples is in a report. This is between nodes, and must not make the sender drop them.
                    if matches!(failure.code, Code::Invalid | Code::Execution | Code::NotFound) {
                        return Err(Failure::unavailable(failure.message, RETRY_AFTER));
                    }
                    let soon = failure.retry_after.is_none_or(|wait| wait <= LONGEST_WAIT);
                    if failure.code != Code::Unavailable || !soon {
                        return Err(failure);
                    }
                    (failure.message, RetryCause::Unavailable)
                }
            };
            let until = Instant::now() + pause;
            if until >= start + timeout {
                return Err(out_of_patience(part.shard, timeout, &wait_for));
            }
            if held.is_none() {
                // A standby holds its share of the request for seconds, routinely.
                let (memory, request) = match cause {
                    RetryCause::NotCovered => (
                        &self.standbys,
                        request_bytes(batch) * part.origins.len() / batch.series.len().max(1),
                    ),
                    _ => (&self.retries, 0),
                };
                held = memory.hold(part_bytes(&part.batch) + request, rules.limits.retry_bytes);
                if held.is_none() {
                    return Err(Failure::unavailable(
                        format!(
                            "shard {}: {wait_for}; the retry buffer of {} bytes is full",
                            part.shard, rules.limits.retry_bytes
                        ),
                        RETRY_AFTER,
                    ));
                }
            }
            self.metrics.retried(cause);
            sleep_until(until).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
            last = wait_for;
            work.push(part);
        }
        Ok(committed)
    }

    /// Remembers the refs that the leader gave to series that came with labels.
    fn learn(&self, batch: &WriteBatch, rules: &Rules, part: &Part, report: &ShardReport) {
        let is_new = |series: &ShardSeries| matches!(series, ShardSeries::New { .. });
        if !part.batch.series.iter().any(is_new) {
            return;
        }
        let context = self.fingerprints.context(&batch.tenant, batch.decode_labels, rules.version(batch));
        let mut lessons = Vec::new();
        let all = part.batch.series.iter().zip(&part.origins).zip(&report.refs);
        for (at, ((series, origin), reference)) in all.enumerate() {
            let (ShardSeries::New { labels, key }, Some(reference)) = (series, reference) else { continue };
            let Some(source) = batch.series.get(origin.series as usize) else { continue };
            lessons.push(CacheUpdate {
                fingerprint: self.fingerprints.of(context, batch.region(source)),
                key: *key,
                check: labels.hash128(),
                shard: part.shard,
                epoch: part.batch.epoch,
                version: origin.version,
                incarnation: report.incarnation,
                reference: *reference,
                replica: part.batch.replicas.get(at).cloned().flatten(),
            });
        }
        let mut cache = self.cache.lock();
        for lesson in &lessons {
            cache.learn(lesson);
        }
    }
}

/// How long a write may take. Patience is for shards that stand still: a large request takes its time where all is well.
fn patience(batch: &WriteBatch, rules: &Rules) -> Duration {
    rules.limits.patience + PER_MIB * (request_bytes(batch) >> 20) as u32
}

fn request_bytes(batch: &WriteBatch) -> usize {
    let bytes = batch.spelling.as_ref().map_or(batch.buffer.len(), |spelling| spelling.bytes());
    // Where labels are spelled on demand, the buffer says nothing about the samples.
    bytes.max(batch.samples.len() * 16 + batch.histograms.len() * 128)
}

fn too_many_held() -> Failure {
    Failure::unavailable(
        "the active replica of the HA pair has not covered these samples yet, and too many requests of standbys are \
         waiting; their limit follows from --web.max-connections",
        RETRY_AFTER,
    )
}

fn out_of_patience(shard: ShardId, patience: Duration, reason: &str) -> Failure {
    let patience = patience.as_secs_f64();
    Failure::unavailable(
        format!("shard {shard} has not committed within the write timeout of {patience} s: {reason}"),
        RETRY_AFTER,
    )
}

/// The part with labels in place of refs. A part without refs cannot get better by that: its shard is at fault.
fn with_labels(batch: &WriteBatch, rules: &Rules, part: Part) -> Result<Part, Failure> {
    let old = &part.batch;
    let mut series = Vec::with_capacity(old.series.len());
    let mut changed = false;
    for (one, origin) in old.series.iter().zip(&part.origins) {
        series.push(match one {
            ShardSeries::New { .. } => one.clone(),
            ShardSeries::Known(_) => {
                changed = true;
                ShardSeries::New { labels: labels_again(batch, rules, origin.series)?, key: origin.key }
            }
        });
    }
    if !changed {
        let message = format!("shard {} reported unknown refs that were not in the request", part.shard);
        return Err(Failure::internal(message));
    }
    let batch = ShardBatch { series, incarnation: 0, known_check: 0, ..ShardBatch::clone(old) };
    Ok(Part { batch: Arc::new(batch), ..part })
}

/// What a part costs while it waits, roughly.
fn part_bytes(batch: &ShardBatch) -> usize {
    let labels: usize = batch
        .series
        .iter()
        .map(|series| match series {
            ShardSeries::New { labels, .. } => 40 + labels.as_bytes().len(),
            ShardSeries::Known(_) => 40,
        })
        .sum();
    labels + batch.samples.len() * 24 + batch.histograms.len() * 512 + batch.exemplars.len() * 256
}

/// Bytes of all parts that wait to be tried again.
#[derive(Debug, Default)]
pub(crate) struct RetryMemory(Arc<AtomicUsize>);

/// A claim on that memory, given back when dropped.
struct Held {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl RetryMemory {
    /// Bytes that wait now.
    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn hold(&self, bytes: usize, limit: usize) -> Option<Held> {
        let held = Held { total: Arc::clone(&self.0), bytes };
        let before = self.0.fetch_add(bytes, Ordering::Relaxed);
        (before.saturating_add(bytes) <= limit).then_some(held)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
