//! Persists the cursor of a remote write endpoint: the queue position up to which it has received
//! all samples.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::cursor::{self, QueueMark};
use crate::lag::LagMeter;
use crate::sender::Sender;

/// How often a remote write endpoint's queue position is persisted, unless a flush or another node
/// is waiting. Samples sent since it was last persisted are sent again after a crash.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically writes a remote write endpoint's queue position to its file in `dir`, which
/// currently holds `stored`. Writes it a last time when `done` is cancelled.
pub(crate) async fn persist_remote_write_cursor_periodically(
    dir: PathBuf,
    sender: Arc<Sender>,
    mut stored: QueueMark,
    done: CancellationToken,
) {
    let Sender {
        outstanding,
        metrics,
        destination,
        ..
    } = &*sender;
    let mut ticks = tokio::time::interval(CHECKPOINT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_last_checkpoint = false;
    let mut has_failed = false;
    let mut lag_meter = LagMeter::default();

    while !is_last_checkpoint {
        tokio::select! {
            () = done.cancelled() => is_last_checkpoint = true,
            _ = ticks.tick() => {}
            () = outstanding.progress.advanced.notified() => if !outstanding.is_batching_suspended() { continue },
        }

        let mark = outstanding.progress.queue_resume_position();
        let end = *outstanding.end.borrow();
        metrics.set_unacknowledged_samples(end.samples.saturating_sub(mark.samples));
        let lag = lag_meter.measure(end.samples, mark.samples, Instant::now());
        let is_behind = lag > destination.settings.batch_send_deadline + CHECKPOINT_INTERVAL;
        metrics.set_lag(lag, is_behind.then_some(end.max_timestamp));
        if mark != stored {
            let path = cursor::remote_write_cursor_file_path(&dir, &destination.settings.name);
            let written =
                tokio::task::spawn_blocking(move || cursor::store_cursor_file(&path, mark)).await;
            match written.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => (stored, has_failed) = (mark, false),
                Err(_) if has_failed => {}
                Err(error) => {
                    tracing::error!(dir = %dir.display(), %error, "failed to save the remote write position");
                    has_failed = true;
                }
            }
        }

        // Mark the sent records of the remote write queue as confirmed even if saving the queue
        // position failed: a full disk on this node must not block the other nodes.
        outstanding.confirm_queue_records_before(mark.position);
    }
}
