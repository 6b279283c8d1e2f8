//! Buffers scrapes while storage is unavailable, and stores them later in order per target.
//!
//! A buffered scrape keeps its fencing token and its `ScrapeMark` (target and scrape time), so
//! storage treats it as it would have at scrape time. If storage fences it off, it is stored
//! nevertheless where `sharding/history.rs` shows that no other node scraped the target.

mod encoding;
mod saved;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use model::seam::{BatchSeries, FencingToken, RejectReason, WriteBatch, WriteReport};
use model::{Code, Failure};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::metrics::{DropReason, Metrics};
use crate::sharding::had_no_other_owner;
use crate::shared::Shared;
pub(crate) use saved::{restore_buffered_scrapes, save_buffered_scrapes};

/// The delay between attempts to store a scrape: normally, and during a shutdown.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(200));
/// The longest time a scrape waits for its write result: normally, and during a shutdown.
const WRITE_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(1));
/// The minimum time between two log lines about the same kind of failure.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The result of an attempt to store a scrape.
#[derive(Debug)]
pub(crate) enum Delivery {
    Stored(Box<WriteReport>),
    /// Storage rejected the scrape because another node owns the target.
    Fenced,
    /// The scrape is buffered and will be stored later. The string is the reason for the delay.
    Buffered(String),
    /// The scrape will never be stored. Contains the reason.
    Dropped(String),
}

/// The scrapes of all targets that are not stored yet.
#[derive(Default)]
pub(crate) struct Buffer(Mutex<State>, Mutex<saved::Files>);

struct QueuedScrape {
    batch: WriteBatch,
    bytes: usize,
    /// Whether the scrape is in the file that the previous process saved.
    is_saved: bool,
}

#[derive(Default)]
struct State {
    /// The queued scrapes of each target, oldest first. One task per
    /// target writes its queue to storage in that order.
    queues: HashMap<u64, VecDeque<QueuedScrape>>,
    /// The number of queued scrapes that are also on disk.
    saved_scrapes: usize,
    bytes: usize,
    /// The last write error that was logged; cleared when the buffer becomes empty.
    last_error: Option<String>,
    /// When each kind of failure was last logged. The key `None` stands for a retryable failure.
    last_logged: HashMap<Option<DropReason>, Instant>,
}

impl State {
    fn should_log_failure_now(&mut self, kind: Option<DropReason>) -> bool {
        let is_due = self
            .last_logged
            .get(&kind)
            .is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.last_logged.insert(kind, Instant::now());
        }
        is_due
    }

    fn count_dropped_scrapes(
        &mut self,
        metrics: &Metrics,
        reason: DropReason,
        scrapes: usize,
        error: &str,
    ) {
        let total = metrics
            .dropped_scrapes_counter(reason)
            .inc_by(scrapes as u64)
            + scrapes as u64;
        if self.should_log_failure_now(Some(reason)) {
            tracing::error!(reason = reason.as_str(), total, %error, "scrapes were dropped without being stored");
        }
    }
}

/// Stores a scrape of `target`, now or later, and forwards what storage does not reject. Waits for storage
/// for at most half of `interval`, so that the next scrape is on time.
pub(crate) async fn store_and_forward_scraped_samples(
    shared: &Arc<Shared>,
    target: u64,
    batch: WriteBatch,
    interval: Duration,
) -> Delivery {
    let forward = shared
        .options
        .forward
        .as_ref()
        .map(|sink| (sink, batch.clone()));
    let enqueued = enqueue_scrape_for_storage(shared, target, batch, false);
    let has_reached_storage = enqueued.is_ok();
    let delivery = match enqueued {
        Err(delivery) => delivery,
        Ok(outcome) => {
            let shutdown_timeout = async {
                shared.draining.cancelled().await;
                tokio::time::sleep(WRITE_TIMEOUTS.1).await;
            };
            let outcome = tokio::select! {
                biased;
                outcome = outcome => outcome.ok(),
                () = tokio::time::sleep(WRITE_TIMEOUTS.0.min(interval / 2)) => None,
                () = shutdown_timeout => None,
            };
            outcome.unwrap_or_else(|| Delivery::Buffered("storage is slow to respond".into()))
        }
    };

    let rejections = match &delivery {
        Delivery::Stored(report) => &report.rejections[..],
        // The owner of the target forwards its own samples.
        Delivery::Fenced => return delivery,
        Delivery::Dropped(_) if has_reached_storage => return delivery,
        // Endpoints do not wait for the end of a storage outage.
        Delivery::Buffered(_) | Delivery::Dropped(_) => &[],
    };
    if let Some((sink, copy)) = forward {
        // The result is ignored, because the remote write sink counts and logs the samples that it
        // rejects.
        let _ = sink.write(copy.without_rejected(rejections)).await;
    }
    delivery
}

/// Queues a scrape. Returns a receiver for the result of the first write attempt if that starts
/// immediately; otherwise returns the buffered or dropped status as `Err`.
fn enqueue_scrape_for_storage(
    shared: &Arc<Shared>,
    target: u64,
    batch: WriteBatch,
    is_saved: bool,
) -> Result<oneshot::Receiver<Delivery>, Delivery> {
    let mut state = shared.buffer.0.lock();
    let previous = state
        .queues
        .get(&target)
        .and_then(VecDeque::back)
        .map(|previous| &previous.batch);
    let is_first = previous.is_none();
    let bytes = write_batch_memory_bytes(&batch, previous);
    let reason = |state: &State| {
        state
            .last_error
            .clone()
            .unwrap_or_else(|| "earlier scrapes are not stored yet".into())
    };

    // The buffer's size limit exempts a target's first queued scrape, which is in memory anyway,
    // and the empty batch that marks a removed target's series stale, which must not be lost.
    // Saved scrapes were within the limit before.
    let is_exempt = is_first || is_saved || batch.series.is_empty();
    if !is_exempt && state.bytes + bytes > shared.options.buffer_bytes {
        let reason = reason(&state);
        state.count_dropped_scrapes(&shared.metrics, DropReason::BufferFull, 1, &reason);
        return Err(Delivery::Dropped(format!(
            "the scrape buffer is full: {reason}"
        )));
    }

    state
        .queues
        .entry(target)
        .or_default()
        .push_back(QueuedScrape {
            batch,
            bytes,
            is_saved,
        });
    state.saved_scrapes += usize::from(is_saved);
    state.bytes += bytes;
    shared.metrics.buffer_bytes.set(state.bytes as i64);
    if !is_first {
        return Err(Delivery::Buffered(reason(&state)));
    }

    let (outcome_sender, outcome) = oneshot::channel();
    shared.spawn_until_shutdown(shared.pending_writes.track_future(
        write_buffered_scrapes_of_target(Arc::clone(shared), target, outcome_sender),
    ));
    Ok(outcome)
}

/// Stores the scrapes of `target` until its queue is empty. Sends the result of the first attempt
/// to `first_outcome`.
async fn write_buffered_scrapes_of_target(
    shared: Arc<Shared>,
    target: u64,
    first_outcome: oneshot::Sender<Delivery>,
) {
    let mut first_outcome = Some(first_outcome);
    loop {
        let Some(batch) = oldest_buffered_scrape(&shared, target) else {
            return;
        };
        let token = batch.token;
        let mut outcome = shared.sink.write(batch).await;
        // A scrape that its loop still waits for is current, so its rejection is final.
        if first_outcome
            .as_ref()
            .is_none_or(oneshot::Sender::is_closed)
            && let (Ok(report), Some(token)) = (&outcome, token)
            && let Some(rewritten) = rewrite_late_scrape(&shared, target, token, report).await
        {
            outcome = rewritten;
        }

        let delivery = classify_and_count_scrape_write_result(&shared, outcome);
        let is_buffered = matches!(delivery, Delivery::Buffered(_));
        let is_last = !is_buffered && remove_oldest_buffered_scrape(&shared, target);
        if let Some(first_outcome) = first_outcome.take() {
            // A send error is ignored, because the scrape loop may have stopped waiting for the
            // result.
            let _ = first_outcome.send(delivery);
        }

        if is_last {
            return;
        }
        if is_buffered {
            tokio::time::sleep(if shared.draining.is_cancelled() {
                RETRY_DELAYS.1
            } else {
                RETRY_DELAYS.0
            })
            .await;
        }
    }
}

/// Writes the oldest scrape of `target` again if `report` rejects it only because the target has
/// had another owner since. Returns `None` if `report` stands.
async fn rewrite_late_scrape(
    shared: &Shared,
    target: u64,
    token: FencingToken,
    report: &WriteReport,
) -> Option<Result<WriteReport, Failure>> {
    let token = if is_fenced(report) {
        match had_no_other_owner(shared, &token).await {
            Ok(true) => None,
            Ok(false) => return None,
            Err(failure) => return Some(Err(failure)),
        }
    } else if report.rejected.contains_key(&RejectReason::OutOfOrder) {
        Some(token)
    } else {
        return None;
    };
    let mut batch = oldest_buffered_scrape(shared, target)?;
    // The later owner's samples may be further ahead than `out_of_order_time_window` allows.
    (batch.token, batch.backfill) = (token, true);
    Some(shared.sink.write(batch).await)
}

fn oldest_buffered_scrape(shared: &Shared, target: u64) -> Option<WriteBatch> {
    let state = shared.buffer.0.lock();
    Some(state.queues.get(&target)?.front()?.batch.clone())
}

fn is_fenced(report: &WriteReport) -> bool {
    report.rejected.contains_key(&RejectReason::Fenced)
}

/// Classifies the result of a write attempt, and counts and logs it.
fn classify_and_count_scrape_write_result(
    shared: &Shared,
    outcome: Result<WriteReport, Failure>,
) -> Delivery {
    let metrics = &shared.metrics;
    let failure = match outcome {
        Ok(report) if is_fenced(&report) => {
            metrics.fenced.inc();
            return Delivery::Fenced;
        }
        Ok(report) => {
            metrics.count_rejections(&report);
            return Delivery::Stored(Box::new(report));
        }
        Err(failure) => failure,
    };

    metrics.write_failures.inc();
    let mut state = shared.buffer.0.lock();
    let error = failure.to_string();
    if !matches!(
        failure.code,
        Code::Unavailable | Code::Timeout | Code::WrongOwner
    ) {
        state.count_dropped_scrapes(metrics, DropReason::Rejected, 1, &error);
        return Delivery::Dropped(error);
    }

    if state.should_log_failure_now(None) {
        let scrapes: usize = state.queues.values().map(VecDeque::len).sum();
        tracing::warn!(scrapes, bytes = state.bytes, %error, "storage is unavailable: scrapes are held in memory");
        state.last_error = Some(error.clone());
    }
    Delivery::Buffered(error)
}

/// Removes the oldest scrape of `target` that waits to be stored. Returns whether the target's
/// queue is now empty.
fn remove_oldest_buffered_scrape(shared: &Shared, target: u64) -> bool {
    let mut state = shared.buffer.0.lock();
    let Some(queue) = state.queues.get_mut(&target) else {
        return true;
    };
    let (bytes, is_saved) = queue
        .pop_front()
        .map_or((0, false), |scrape| (scrape.bytes, scrape.is_saved));
    let is_last = queue.is_empty();
    state.bytes -= bytes;
    state.saved_scrapes -= usize::from(is_saved);
    shared.metrics.buffer_bytes.set(state.bytes as i64);
    if is_last {
        state.queues.remove(&target);
    }
    if state.queues.is_empty() && state.last_error.take().is_some() {
        tracing::info!("storage is available again: no scrapes are held any more");
    }
    is_last
}

/// Returns the memory size of `batch` in bytes, excluding labels shared with the `previous` scrape.
fn write_batch_memory_bytes(batch: &WriteBatch, previous: Option<&WriteBatch>) -> usize {
    let labels =
        match previous.is_some_and(|previous| batch.has_same_series(&previous.weak_series_ref())) {
            true => 0,
            false => batch.buffer.len() + batch.series.len() * size_of::<BatchSeries>(),
        };
    let histograms = batch
        .histograms
        .iter()
        .map(|(_, histogram)| 24 + histogram.memory_bytes());
    let exemplars = batch
        .exemplars
        .iter()
        .map(|exemplar| size_of_val(exemplar) + exemplar.labels.as_bytes().len());
    let metadata = batch
        .metadata
        .iter()
        .map(|entry| size_of_val(entry) + entry.family.len() + entry.help.len());
    let floats =
        batch.samples.capacity() * size_of::<model::Sample>() + size_of_val(&batch.starts[..]);
    size_of_val(batch)
        + labels
        + floats
        + histograms.chain(exemplars).chain(metadata).sum::<usize>()
}

#[cfg(test)]
mod tests;
