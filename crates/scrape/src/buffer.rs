//! Buffers scrapes while storage is unavailable, and stores them later in order per target.
//!
//! A buffered scrape keeps its fencing token and its mark, so storage treats it as it would have at scrape time.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use model::seam::{BatchSeries, RejectReason, WriteBatch, WriteReport};
use model::{Code, Failure};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::metrics::{DropReason, Metrics};
use crate::shared::Shared;

/// Between two attempts to store a scrape, and the same during a shutdown.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(200));
/// How long a scrape waits for its outcome at most, and during a shutdown.
const WAIT: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(1));
/// Between two log lines about the same thing.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What became of a scrape.
#[derive(Debug)]
pub(crate) enum Delivery {
    Stored(WriteReport),
    /// Another node has the target.
    Fenced,
    /// It is stored later; why not now.
    Held(String),
    /// It is never stored; why.
    Dropped(String),
}

/// The scrapes of all targets that are not stored yet.
#[derive(Default)]
pub(crate) struct Buffer(Mutex<State>);

#[derive(Default)]
struct State {
    /// By target, oldest first, with their sizes. A task writes the first of each.
    queues: HashMap<u64, VecDeque<(WriteBatch, usize)>>,
    bytes: usize,
    /// Why the last write failed, until the buffer has been empty.
    failure: Option<String>,
    /// When each kind of trouble was last logged; `None` is a failure that is retried.
    logged: HashMap<Option<DropReason>, Instant>,
}

impl State {
    fn may_log(&mut self, kind: Option<DropReason>) -> bool {
        let is_due = self.logged.get(&kind).is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.logged.insert(kind, Instant::now());
        }
        is_due
    }

    fn count_dropped(&mut self, metrics: &Metrics, reason: DropReason, scrapes: usize, error: &str) {
        let total = metrics.dropped(reason).inc_by(scrapes as u64) + scrapes as u64;
        if self.may_log(Some(reason)) {
            tracing::error!(reason = reason.as_str(), total, %error, "scrapes were dropped without being stored");
        }
    }
}

/// Stores a scrape of `target`, now or later, and gives it to the receivers of remote write. It waits for storage for no longer than
/// half of `interval`, so that the next scrape is on time.
pub(crate) async fn deliver(
    shared: &Arc<Shared>,
    target: u64,
    batch: WriteBatch,
    interval: Duration,
) -> Delivery {
    let copy = shared.options.forward.as_ref().map(|sink| (sink, batch.clone()));
    let delivery = match enqueue(shared, target, batch) {
        Err(delivery) => delivery,
        Ok(outcome) => {
            let late = async {
                shared.hurry.cancelled().await;
                tokio::time::sleep(WAIT.1).await;
            };
            let outcome = tokio::select! {
                biased;
                outcome = outcome => outcome.ok(),
                () = tokio::time::sleep(WAIT.0.min(interval / 2)) => None,
                () = late => None,
            };
            outcome.unwrap_or_else(|| Delivery::Held("storage is slow to respond".into()))
        }
    };
    // The node that has the target sends its own samples.
    if let Some((sink, copy)) = copy.filter(|_| !matches!(delivery, Delivery::Fenced)) {
        // The sink counts and logs what it cannot take.
        let _ = sink.write(copy).await;
    }
    delivery
}

/// Gives the outcome of the first attempt where that begins at once.
fn enqueue(
    shared: &Arc<Shared>,
    target: u64,
    batch: WriteBatch,
) -> Result<oneshot::Receiver<Delivery>, Delivery> {
    let mut state = shared.buffer.0.lock();
    let before = state.queues.get(&target).and_then(VecDeque::back).map(|(before, _)| before);
    let (is_first, bytes) = (before.is_none(), size(&batch, before));
    let why =
        |state: &State| state.failure.clone().unwrap_or_else(|| "earlier scrapes are not stored yet".into());
    // The first one is in memory anyway, and the end of a target must not get lost.
    if !is_first && !batch.series.is_empty() && state.bytes + bytes > shared.options.buffer_bytes {
        let why = why(&state);
        state.count_dropped(&shared.metrics, DropReason::BufferFull, 1, &why);
        return Err(Delivery::Dropped(format!("the scrape buffer is full: {why}")));
    }
    state.queues.entry(target).or_default().push_back((batch, bytes));
    state.bytes += bytes;
    shared.metrics.buffer_bytes.set(state.bytes as i64);
    if !is_first {
        return Err(Delivery::Held(why(&state)));
    }
    let (done, outcome) = oneshot::channel();
    shared.spawn(shared.storing.track_future(store_all(Arc::clone(shared), target, done)));
    Ok(outcome)
}

/// Stores the scrapes of `target` until none is left. `first` gets the outcome of the first attempt.
async fn store_all(shared: Arc<Shared>, target: u64, first: oneshot::Sender<Delivery>) {
    let mut first = Some(first);
    loop {
        let oldest = shared.buffer.0.lock().queues.get(&target).and_then(|queue| queue.front().cloned());
        let Some((batch, _)) = oldest else { return };
        let delivery = judge(&shared, shared.sink.write(batch).await);
        let is_held = matches!(delivery, Delivery::Held(_));
        let is_last = !is_held && remove_first(&shared, target);
        if let Some(first) = first.take() {
            // The scrape may have stopped waiting.
            let _ = first.send(delivery);
        }
        if is_last {
            return;
        }
        if is_held {
            tokio::time::sleep(if shared.hurry.is_cancelled() { RETRY.1 } else { RETRY.0 }).await;
        }
    }
}

/// Counts and logs the outcome of an attempt.
fn judge(shared: &Shared, outcome: Result<WriteReport, Failure>) -> Delivery {
    let metrics = &shared.metrics;
    let failure = match outcome {
        Ok(report) if report.rejected.contains_key(&RejectReason::Fenced) => {
            metrics.fenced.inc();
            return Delivery::Fenced;
        }
        Ok(report) => {
            metrics.count_rejections(&report);
            return Delivery::Stored(report);
        }
        Err(failure) => failure,
    };
    metrics.write_failures.inc();
    let (mut state, error) = (shared.buffer.0.lock(), failure.to_string());
    if !matches!(failure.code, Code::Unavailable | Code::Timeout | Code::WrongOwner) {
        state.count_dropped(metrics, DropReason::Rejected, 1, &error);
        return Delivery::Dropped(error);
    }
    if state.may_log(None) {
        let scrapes: usize = state.queues.values().map(VecDeque::len).sum();
        tracing::warn!(scrapes, bytes = state.bytes, %error, "storage is unavailable: scrapes are held in memory");
        state.failure = Some(error.clone());
    }
    Delivery::Held(error)
}

/// Gives whether it was the last of its target.
fn remove_first(shared: &Shared, target: u64) -> bool {
    let mut state = shared.buffer.0.lock();
    let Some(queue) = state.queues.get_mut(&target) else { return true };
    let (bytes, is_last) = (queue.pop_front().map_or(0, |(_, bytes)| bytes), queue.is_empty());
    state.bytes -= bytes;
    shared.metrics.buffer_bytes.set(state.bytes as i64);
    if is_last {
        state.queues.remove(&target);
    }
    if state.queues.is_empty() && state.failure.take().is_some() {
        tracing::info!("storage is available again: no scrapes are held any more");
    }
    is_last
}

/// At the end of a shutdown: counts and logs what is left.
pub(crate) fn abandon(shared: &Shared) {
    let mut state = shared.buffer.0.lock();
    let scrapes = std::mem::take(&mut state.queues).values().map(VecDeque::len).sum();
    if scrapes > 0 {
        let error = state.failure.take().unwrap_or_else(|| "storage did not respond in time".into());
        state.count_dropped(&shared.metrics, DropReason::Shutdown, scrapes, &error);
    }
}

/// The memory of `batch`, without the labels that it shares with the scrape `before`.
fn size(batch: &WriteBatch, before: Option<&WriteBatch>) -> usize {
    let labels = match before.is_some_and(|before| batch.has_series(&before.met_series())) {
        true => 0,
        false => batch.buffer.len() + batch.series.len() * size_of::<BatchSeries>(),
    };
    let histograms = batch.histograms.iter().map(|(_, histogram)| 24 + histogram.memory());
    let exemplars = batch.exemplars.iter().map(|one| size_of_val(one) + one.labels.as_bytes().len());
    let metadata = batch.metadata.iter().map(|one| size_of_val(one) + one.family.len() + one.help.len());
    let floats = batch.samples.capacity() * size_of::<model::Sample>() + size_of_val(&batch.starts[..]);
    size_of_val(batch) + labels + floats + histograms.chain(exemplars).chain(metadata).sum::<usize>()
}

#[cfg(test)]
mod tests;
