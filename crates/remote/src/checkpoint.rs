//! Persists an endpoint's cursor as it advances.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::cursor::{self, QueueMark};
use crate::sender::Sender;

/// How often it is written unless somebody waits for it: what was sent since is sent again after a crash.
const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the file in `dir`, which says `stored`, up to date; a last time after `done`.
pub(crate) async fn run(dir: PathBuf, sender: Arc<Sender>, mut stored: QueueMark, done: CancellationToken) {
    let Sender { outstanding, figures, to, .. } = &*sender;
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut is_last, mut has_failed) = (false, false);
    while !is_last {
        tokio::select! {
            () = done.cancelled() => is_last = true,
            _ = ticks.tick() => {}
            () = outstanding.progress.advanced.notified() => if !outstanding.is_urgent() { continue },
        }
        let mark = outstanding.progress.cursor();
        figures.waiting(outstanding.end.borrow().samples.saturating_sub(mark.samples));
        if mark != stored {
            let path = cursor::path(&dir, &to.settings.name);
            let written = tokio::task::spawn_blocking(move || cursor::store(&path, mark)).await;
            match written.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => (stored, has_failed) = (mark, false),
                Err(_) if has_failed => {}
                Err(error) => {
                    tracing::error!(dir = %dir.display(), %error, "failed to save the remote write position");
                    has_failed = true;
                }
            }
        }
        // Also after a failure: a full disk here must not stop the other nodes.
        outstanding.confirm(mark.at);
    }
}
