//! Carries the buffer over a restart, such as that of a stateless node which its cluster has removed
//! during a partition.
//!
//! The file's first record has the number of scrapes and the counters of dropped ones, which could
//! not be stored either. The next process thus reports every loss, even if the disk had space for
//! nothing more. Each further record has the scrapes of one target.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::wire::Wire;

use super::encoding::{decode_scrapes, encode_scrapes};
use super::enqueue_scrape_for_storage;
use crate::metrics::DropReason;
use crate::shared::Shared;
use crate::state_file::{self, Reader, run_blocking};

fn buffer_path(shared: &Shared) -> Option<PathBuf> {
    Some(shared.options.state_dir.as_ref()?.join("buffer"))
}

fn count_lost_scrapes(shared: &Shared, scrapes: usize, error: &str) {
    shared.buffer.0.lock().count_dropped_scrapes(
        &shared.metrics,
        DropReason::Shutdown,
        scrapes,
        error,
    );
}

/// Saves the scrapes that remain at the end of a shutdown, or else counts and logs them.
pub(crate) async fn save_buffered_scrapes(shared: &Shared) {
    let queues = std::mem::take(&mut shared.buffer.0.lock().queues);
    let scrapes: usize = queues.values().map(VecDeque::len).sum();
    if scrapes == 0 {
        return;
    }
    let Some(path) = buffer_path(shared) else {
        let error = shared.buffer.0.lock().last_error.take();
        return count_lost_scrapes(
            shared,
            scrapes,
            error
                .as_deref()
                .unwrap_or("storage did not respond in time"),
        );
    };

    let dropped =
        DropReason::ALL.map(|reason| shared.metrics.dropped_scrapes_counter(reason).get());
    let mut header = Vec::new();
    (scrapes, dropped.to_vec()).write_to(&mut header);
    let targets = queues
        .into_values()
        .map(|queue| encode_scrapes(queue.iter().map(|(batch, _)| batch)));
    match run_blocking(move || {
        state_file::write_records(&path, std::iter::once(header).chain(targets))
    })
    .await
    {
        Ok(()) => tracing::info!(scrapes, "saved buffered scrapes for the next start"),
        Err(error) => count_lost_scrapes(shared, scrapes, &format!("failed to save them: {error}")),
    }
}

/// Queues the scrapes that the previous process saved. Remote write has already received them.
pub(crate) async fn restore_buffered_scrapes(shared: &Arc<Shared>) {
    let Some(path) = buffer_path(shared) else {
        return;
    };
    let task_shared = Arc::clone(shared);
    // A shutdown waits for this task, and so saves all of the scrapes again.
    let restored = shared.tasks.spawn_blocking(move || {
        // A file has at least one scrape, even if their number is unreadable.
        let mut remaining = 1;
        if let Err(error) = enqueue_saved_scrapes(&task_shared, &path, &mut remaining) {
            count_lost_scrapes(
                &task_shared,
                remaining,
                &format!("failed to read {}: {error}", path.display()),
            );
        }
        state_file::remove(&path)
    });
    if let Err(error) = restored.await.unwrap_or_else(|error| Err(error.into())) {
        tracing::warn!(%error, "failed to delete the saved scrapes");
    }
}

fn enqueue_saved_scrapes(
    shared: &Arc<Shared>,
    path: &Path,
    remaining: &mut usize,
) -> io::Result<()> {
    let Some(mut reader) = Reader::open(path)? else {
        return Ok(());
    };
    let (scrapes, dropped): (usize, Vec<u64>) = reader.read_record(Wire::read_from)?;
    tracing::info!(
        scrapes,
        "storing the scrapes that were buffered before the restart"
    );
    for (reason, count) in DropReason::ALL.into_iter().zip(dropped) {
        shared.metrics.dropped_scrapes_counter(reason).inc_by(count);
    }

    *remaining = scrapes;
    while *remaining > 0 {
        for batch in reader.read_record(decode_scrapes)? {
            *remaining = remaining.saturating_sub(1);
            let target = batch.scrape.map_or(0, |mark| mark.target);
            // No scrape loop waits for the outcome, which the buffer counts and logs.
            let _ = enqueue_scrape_for_storage(shared, target, batch);
        }
    }
    Ok(())
}
