//! Sends the per-shard parts of a write until they are committed or the timeout expires. Shards are
//! written concurrently, and the parts for each shard in order.
//!
//! | shard's response | action |
//! |---|---|
//! | done | refs are cached |
//! | unknown refs | resend immediately, with labels |
//! | wrong owner | route by the newer map as soon as it arrives |
//! | out of order, for a backfill | resend immediately, exempt from the time window |
//! | not covered, for the standby of an HA pair | resend after a backoff, for twice as long as other writes, if the request may be [held](held_requests) |
//! | not the leader, a new epoch, or unavailable for at most a second | resend after a backoff |
//! | anything else | the write fails; retrying it is harmless |

mod held_requests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use model::seam::{
    HaReplica, RejectReason, ShardBatch, ShardReport, ShardSeries, ShardWriteError, WriteBatch,
};
use model::{Backoff, Code, Failure, ShardId};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::cache::CacheUpdate;
use crate::metrics::RetryCause;
use crate::part::Part;
use crate::plan::decode_accepted_labels;
use crate::report::WriteOutcome;
use crate::{Ingest, Settings};
pub(crate) use held_requests::HeldRequests;
use held_requests::HoldPermit;

const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(320);

/// The time added to the write timeout for each MiB of the request.
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);

/// If a shard requests a longer retry delay than this, the write fails and the sender keeps the
/// data.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The retry delay returned to senders when a write times out.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Ingest {
    /// Sets the node's limit of HTTP connections. Waiting requests of HA standby replicas may use
    /// only some of them.
    pub fn set_max_connections(&self, connections: usize) {
        self.held_requests.set_max_connections(connections);
    }

    /// Commits all per-shard parts of `batch`. Returns the first failure, in which case some parts
    /// may have been committed.
    pub(crate) async fn send_to_all_shards(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        let start = Instant::now();
        let mut by_shard: BTreeMap<ShardId, Vec<Part>> = BTreeMap::new();
        // Series from several HA replicas mean that a relay combined them into one request. This is
        // detected here, because a shard may receive the series of only one replica.
        let is_relayed = HaReplica::are_from_multiple_servers(
            parts.iter().flat_map(|part| part.batch.replicas.iter()),
        );
        for mut part in parts.into_iter().rev() {
            if is_relayed && !part.batch.replicas.is_empty() {
                Arc::make_mut(&mut part.batch).is_relayed = true;
            }
            by_shard.entry(part.shard).or_default().push(part);
        }

        let permit = OnceLock::new();
        let sending = by_shard
            .into_values()
            .map(|pending| self.send_with_retries(batch, settings, pending, start, &permit));
        let mut failure = None;
        for result in join_all(sending).await {
            match result {
                Ok(committed) => {
                    for (part, report) in &committed {
                        outcome.merge_shard_write_report(batch, part, report);
                    }
                }
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Commits the batches in `pending` to one shard, last element first. Rerouting may split a
    /// batch into several.
    pub(crate) async fn send_to_shard(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        pending: Vec<Part>,
        start: Instant,
    ) -> Result<Vec<(Part, ShardReport)>, Failure> {
        self.send_with_retries(batch, settings, pending, start, &OnceLock::new())
            .await
    }

    /// Commits the batches in `pending` to one shard, with retries. All shards of a request share
    /// one `permit` for waiting as an HA standby; the first shard that has to wait acquires it.
    async fn send_with_retries<'a>(
        &'a self,
        batch: &'a WriteBatch,
        settings: &Settings,
        mut pending: Vec<Part>,
        start: Instant,
        permit: &OnceLock<Option<HoldPermit<'a>>>,
    ) -> Result<Vec<(Part, ShardReport)>, Failure> {
        let mut timeout = write_timeout_for_batch_size(batch, settings);
        let mut committed = Vec::new();
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut reservation = None;
        let mut last_reason = "it has not responded".to_owned();

        while let Some(part) = pending.pop() {
            let response = timeout_at(
                start + timeout,
                self.writer.write(part.shard, Arc::clone(&part.batch)),
            )
            .await;
            let to_timeout_failure =
                |_| shard_write_timeout_error(part.shard, timeout, &last_reason);
            let response = response.map_err(to_timeout_failure)?;

            let (retry_reason, cause) = match response {
                // Only scrapes carry a fencing token, which detects that another node took over
                // their target. For a write without one, `Fenced` therefore means that the shard's
                // epoch (the version of its key range) changed before the write was applied.
                Ok(report)
                    if batch.token.is_none()
                        && report.rejected.contains_key(&RejectReason::Fenced) =>
                {
                    ("its epoch has changed".to_owned(), RetryCause::WrongOwner)
                }
                // Resend a backfill with an exemption from the out-of-order time window. The first
                // attempt omits it, because the exemption has other effects on how a batch is
                // stored.
                Ok(report)
                    if batch.backfill
                        && !part.batch.ignores_window
                        && report.rejected.contains_key(&RejectReason::OutOfOrder) =>
                {
                    let exempt = ShardBatch {
                        ignores_window: true,
                        ..ShardBatch::clone(&part.batch)
                    };
                    pending.push(Part {
                        batch: Arc::new(exempt),
                        ..part
                    });
                    continue;
                }
                Ok(report) => {
                    backoff.reset();
                    reservation = None;
                    self.cache_new_series_refs(batch, settings, &part, &report);
                    committed.push((part, report));
                    continue;
                }
                Err(ShardWriteError::UnknownRefs) => {
                    self.cache
                        .lock()
                        .invalidate_series_refs_of_shard(part.shard);
                    self.metrics.record_retry(RetryCause::UnknownRefs);
                    pending.push(replace_refs_with_labels(batch, settings, part)?);
                    continue;
                }
                Err(ShardWriteError::WrongOwner { epoch }) => {
                    if self.map.load().epoch() > part.batch.epoch {
                        self.metrics.record_retry(RetryCause::WrongOwner);
                        let parts = self.reroute_shard_batch(batch, settings, &part)?;
                        pending.extend(parts.into_iter().rev());
                        continue;
                    }
                    let reason = format!(
                        "its shard map has epoch {epoch}, this node's has {}",
                        part.batch.epoch
                    );
                    (reason, RetryCause::WrongOwner)
                }
                // A write from the standby Prometheus of an HA pair waits for the active one's
                // samples. It may wait longer than a failover takes, but not as long as
                // Prometheus's default `remote_timeout`.
                Err(ShardWriteError::NotCovered) => {
                    // A request in which a relay combined the samples of several HA replicas is
                    // exempt from the limit on waiting standby requests, because it waits only for
                    // a log entry that is already being committed.
                    if !part.batch.is_relayed
                        && permit
                            .get_or_init(|| self.held_requests.try_acquire(&batch.tenant))
                            .is_none()
                    {
                        return Err(too_many_waiting_standbys_error());
                    }
                    timeout = write_timeout_for_batch_size(batch, settings)
                        + settings.limits.write_timeout;
                    (
                        "the active replica of the HA pair has not covered these samples yet"
                            .to_owned(),
                        RetryCause::NotCovered,
                    )
                }
                // The shard writer found no leader, so an election is under way.
                Err(ShardWriteError::NotLeader { .. }) => (
                    "its leader is currently unknown".to_owned(),
                    RetryCause::Unavailable,
                ),
                Err(ShardWriteError::Failed(failure)) => {
                    // A shard lists invalid samples in its write report instead of failing, so
                    // these error codes indicate errors between nodes. They are returned as
                    // retryable, so that the sender does not drop its samples.
                    if matches!(
                        failure.code,
                        Code::Invalid | Code::Execution | Code::NotFound
                    ) {
                        return Err(Failure::unavailable(failure.message, RETRY_AFTER));
                    }
                    let is_delay_short = failure
                        .retry_after
                        .is_none_or(|wait| wait <= MAX_RETRY_DELAY);
                    if failure.code != Code::Unavailable || !is_delay_short {
                        return Err(failure);
                    }
                    (failure.message, RetryCause::Unavailable)
                }
            };

            let retry_at = Instant::now() + backoff.delay();
            if retry_at >= start + timeout {
                return Err(shard_write_timeout_error(
                    part.shard,
                    timeout,
                    &retry_reason,
                ));
            }

            if reservation.is_none() {
                // A write from the standby of an HA pair routinely waits for seconds and keeps the
                // original request in memory, so this shard's share of that request counts towards
                // the memory budget too.
                let (memory, request) = match cause {
                    RetryCause::NotCovered => (
                        &self.standby_memory,
                        estimate_request_bytes(batch) * part.origins.len()
                            / batch.series.len().max(1),
                    ),
                    _ => (&self.retry_memory, 0),
                };
                reservation = memory.try_reserve(
                    estimate_shard_batch_bytes(&part.batch) + request,
                    settings.limits.retry_bytes,
                );
                if reservation.is_none() {
                    return Err(Failure::unavailable(
                        format!(
                            "shard {}: {retry_reason}; the retry buffer of {} bytes is full",
                            part.shard, settings.limits.retry_bytes
                        ),
                        RETRY_AFTER,
                    ));
                }
            }

            self.metrics.record_retry(cause);
            sleep_until(retry_at).await;
            backoff.advance();
            last_reason = retry_reason;
            pending.push(part);
        }
        Ok(committed)
    }

    /// Caches the series refs that the shard's leader assigned to series that were sent with
    /// labels.
    fn cache_new_series_refs(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        part: &Part,
        report: &ShardReport,
    ) {
        let is_new = |series: &ShardSeries| matches!(series, ShardSeries::New { .. });
        if !part.batch.series.iter().any(is_new) {
            return;
        }

        let context = self.fingerprinter.hash_batch_wide_fingerprint_inputs(
            &batch.tenant,
            batch.decode_labels,
            settings.settings_version_for_series_cache_keys(batch),
        );
        let mut updates = Vec::new();
        let entries = part
            .batch
            .series
            .iter()
            .zip(&part.origins)
            .zip(&report.refs);
        for (index, ((series, origin), series_ref)) in entries.enumerate() {
            let (ShardSeries::New { labels, key }, Some(series_ref)) = (series, series_ref) else {
                continue;
            };
            let Some(source) = batch.series.get(origin.series as usize) else {
                continue;
            };
            updates.push(CacheUpdate {
                fingerprint: self
                    .fingerprinter
                    .compute_fingerprint(context, batch.raw_label_bytes(source)),
                key: *key,
                labels_hash: labels.hash128(),
                shard: part.shard,
                epoch: part.batch.epoch,
                incarnation: report.incarnation,
                series_ref: *series_ref,
                replica: part.batch.replicas.get(index).cloned().flatten(),
            });
        }

        let mut cache = self.cache.lock();
        for update in &updates {
            cache.insert(update);
        }
    }
}

/// Returns the timeout for writing `batch`. It grows with the size, because a large request takes
/// long even on healthy shards.
fn write_timeout_for_batch_size(batch: &WriteBatch, settings: &Settings) -> Duration {
    settings.limits.write_timeout + TIMEOUT_PER_MIB * (estimate_request_bytes(batch) >> 20) as u32
}

fn estimate_request_bytes(batch: &WriteBatch) -> usize {
    let bytes = batch
        .label_resolver
        .as_ref()
        .map_or(batch.buffer.len(), |resolver| resolver.total_label_bytes());
    // If labels are built on demand, the size of the buffer does not reflect the number of samples.
    bytes.max(batch.samples.len() * 16 + batch.histograms.len() * 128)
}

fn too_many_waiting_standbys_error() -> Failure {
    Failure::unavailable(
        "the active replica of the HA pair has not covered these samples yet, and too many requests of standbys are \
         waiting; their limit follows from --web.max-connections",
        RETRY_AFTER,
    )
}

fn shard_write_timeout_error(shard: ShardId, timeout: Duration, reason: &str) -> Failure {
    let timeout = timeout.as_secs_f64();
    Failure::unavailable(
        format!(
            "shard {shard} has not committed within the write timeout of {timeout} s: {reason}"
        ),
        RETRY_AFTER,
    )
}

/// Replaces the series refs in the per-shard batch `part` with full labels, after the shard
/// reported them as unknown. Fails if the batch has no refs, because that report was then wrong.
fn replace_refs_with_labels(
    batch: &WriteBatch,
    settings: &Settings,
    part: Part,
) -> Result<Part, Failure> {
    let old = &part.batch;
    let mut series = Vec::with_capacity(old.series.len());
    let mut changed = false;
    for (entry, origin) in old.series.iter().zip(&part.origins) {
        series.push(match entry {
            ShardSeries::New { .. } => entry.clone(),
            ShardSeries::Known(_) => {
                changed = true;
                ShardSeries::New {
                    labels: decode_accepted_labels(batch, settings, origin.series)?,
                    key: origin.key,
                }
            }
        });
    }

    if !changed {
        let message = format!(
            "shard {} reported unknown refs that were not in the request",
            part.shard
        );
        return Err(Failure::internal(message));
    }

    let batch = ShardBatch {
        series,
        incarnation: 0,
        known_series_checksum: 0,
        ..ShardBatch::clone(old)
    };
    Ok(Part {
        batch: Arc::new(batch),
        ..part
    })
}

/// Estimates the memory in bytes that a shard batch occupies while it waits for a retry.
fn estimate_shard_batch_bytes(batch: &ShardBatch) -> usize {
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

/// The total size in bytes of the shard batches that wait for a retry.
#[derive(Debug, Default)]
pub(crate) struct RetryMemory(Arc<AtomicUsize>);

/// A reservation of [`RetryMemory`], released on drop.
struct RetryReservation {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl RetryMemory {
    /// Returns the number of bytes that are currently reserved for retries.
    #[cfg(test)]
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn try_reserve(&self, bytes: usize, limit: usize) -> Option<RetryReservation> {
        let reservation = RetryReservation {
            total: Arc::clone(&self.0),
            bytes,
        };
        let before = self.0.fetch_add(bytes, Ordering::Relaxed);
        (before.saturating_add(bytes) <= limit).then_some(reservation)
    }
}

impl Drop for RetryReservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
