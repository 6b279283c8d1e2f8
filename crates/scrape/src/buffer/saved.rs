//! Carries the buffer over a restart, such as that of a stateless node which its cluster has removed
//! during a partition.
//!
//! The file's first record has the number of scrapes and the counters of dropped ones, which could
//! not be stored either. The next process thus reports every loss, even if the disk had space for
//! nothing more. Each further record has the scrapes of one target.
//!
//! The file stays until storage has all of its scrapes, or a complete newer file replaces it. After
//! a crash, some are thus written again, which storage ignores. A second file has the number of
//! scrapes that are only in memory, so that the next process can count what a crash lost.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use model::wire::Wire;

use super::encoding::{decode_scrapes, encode_scrapes};
use super::{State, enqueue_scrape_for_storage};
use crate::metrics::DropReason;
use crate::shared::Shared;
use crate::state_file::{self, Reader};

const BUFFER_FILE: &str = "buffer";
/// The name under which the last file that could not be read is kept.
const UNREADABLE_FILE: &str = "buffer.unreadable";
const COUNT_FILE: &str = "unsaved";
/// How often the files are compared with the buffer.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// What is on disk.
#[derive(Default)]
pub(super) struct Files {
    /// Whether the previous process's file is still there, and if so, whether all of it was read.
    restored: Option<bool>,
    /// The number in [`COUNT_FILE`]; `None` if the file may be the previous process's.
    unsaved: Option<usize>,
}

impl Files {
    /// `saved` of the buffered scrapes are in the restored file, and `unsaved` are in none.
    fn update(&mut self, dir: &Path, saved: usize, unsaved: usize) -> io::Result<()> {
        let path = dir.join(BUFFER_FILE);
        let retired = match self.restored.take_if(|_| saved == 0) {
            Some(true) => state_file::remove(&path),
            Some(false) => std::fs::rename(path, dir.join(UNREADABLE_FILE)),
            None => Ok(()),
        };
        if self.unsaved != Some(unsaved) {
            state_file::replace_value(&dir.join(COUNT_FILE), (unsaved > 0).then_some(unsaved))?;
            self.unsaved = Some(unsaved);
        }
        retired
    }
}

impl State {
    fn unsaved_scrapes(&self) -> usize {
        self.queues.values().map(VecDeque::len).sum::<usize>() - self.saved_scrapes
    }
}

fn count_lost_scrapes(shared: &Shared, scrapes: usize, error: &str) {
    if scrapes > 0 {
        let mut state = shared.buffer.0.lock();
        // These losses are few, and each has its own cause.
        state.last_logged.remove(&Some(DropReason::Shutdown));
        state.count_dropped_scrapes(&shared.metrics, DropReason::Shutdown, scrapes, error);
    }
}

/// Runs `work` on a blocking thread. A shutdown waits for it before it saves the buffer.
async fn with_files(
    shared: &Arc<Shared>,
    dir: &Path,
    work: fn(&Arc<Shared>, &Path, &mut Files) -> io::Result<()>,
) -> io::Result<()> {
    let (owned, dir) = (Arc::clone(shared), dir.to_owned());
    shared
        .tasks
        .spawn_blocking(move || work(&owned, &dir, &mut owned.buffer.1.lock()))
        .await?
}

fn log_file_error(outcome: io::Result<()>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "failed to update the files of the scrape buffer");
    }
}

/// Saves the scrapes that remain at the end of a shutdown, or else counts and logs them.
pub(crate) async fn save_buffered_scrapes(shared: &Arc<Shared>) {
    if let Some(dir) = &shared.options.state_dir {
        return log_file_error(with_files(shared, dir, save).await);
    }
    let state = std::mem::take(&mut *shared.buffer.0.lock());
    let error = state
        .last_error
        .as_deref()
        .unwrap_or("storage did not respond in time");
    count_lost_scrapes(shared, state.unsaved_scrapes(), error);
}

fn save(shared: &Arc<Shared>, dir: &Path, files: &mut Files) -> io::Result<()> {
    let mut files = std::mem::take(files);
    let state = std::mem::take(&mut *shared.buffer.0.lock());
    let (saved, unsaved) = (state.saved_scrapes, state.unsaved_scrapes());
    let scrapes = saved + unsaved;
    // A process that stops before it has read the files leaves them to the next.
    files.unsaved.get_or_insert(0);
    log_file_error(files.update(dir, saved, unsaved));
    if scrapes == 0 {
        return Ok(());
    }

    let dropped =
        DropReason::ALL.map(|reason| shared.metrics.dropped_scrapes_counter(reason).get());
    let mut header = Vec::new();
    (scrapes, dropped.to_vec()).write_to(&mut header);
    let targets = state
        .queues
        .into_values()
        .map(|queue| encode_scrapes(queue.iter().map(|scrape| &scrape.batch)));
    let path = dir.join(BUFFER_FILE);
    let temporary = path.with_extension("tmp");
    let written = state_file::write_records(&temporary, std::iter::once(header).chain(targets));
    // A partial file is better than none, but not than one with scrapes that are still needed.
    let replaces = written.is_ok() || saved == 0;
    let moved = match replaces {
        true => std::fs::rename(temporary, path),
        false => state_file::remove(&temporary),
    };
    match written.as_ref().and(moved.as_ref()) {
        Ok(()) => tracing::info!(scrapes, "saved buffered scrapes for the next start"),
        Err(error) => count_lost_scrapes(shared, unsaved, &format!("failed to save them: {error}")),
    }
    moved?;
    files.update(dir, scrapes, if replaces { 0 } else { unsaved })
}

/// Queues the scrapes that the previous process saved. Remote write has already received them.
pub(crate) async fn restore_buffered_scrapes(shared: &Arc<Shared>) {
    if let Some(dir) = &shared.options.state_dir {
        log_file_error(with_files(shared, dir, restore).await);
        shared.spawn_until_shutdown(update_files_periodically(Arc::clone(shared), dir.clone()));
    }
}

fn restore(shared: &Arc<Shared>, dir: &Path, files: &mut Files) -> io::Result<()> {
    let unreadable = |path: &Path, error| format!("failed to read {}: {error}", path.display());
    // Each file stands for at least one scrape, even if their number is unreadable.
    let path = dir.join(COUNT_FILE);
    match state_file::read_value(&path) {
        Ok(lost) => count_lost_scrapes(
            shared,
            lost.unwrap_or(0),
            "the previous process ended without saving them",
        ),
        Err(error) => count_lost_scrapes(shared, 1, &unreadable(&path, error)),
    }

    let path = dir.join(BUFFER_FILE);
    if let Some(reader) = Reader::open(&path).transpose() {
        let mut remaining = 1;
        let outcome =
            reader.and_then(|reader| enqueue_saved_scrapes(shared, reader, &mut remaining));
        files.restored = Some(outcome.is_ok());
        if let Err(error) = outcome {
            count_lost_scrapes(shared, remaining, &unreadable(&path, error));
        }
    }
    update_files(shared, dir, files)
}

fn update_files(shared: &Arc<Shared>, dir: &Path, files: &mut Files) -> io::Result<()> {
    let state = shared.buffer.0.lock();
    // Writes that are merely in flight would keep the disk of a healthy node busy.
    let has_backlog = state.queues.values().any(|queue| queue.len() > 1);
    let unsaved = if has_backlog {
        state.unsaved_scrapes()
    } else {
        0
    };
    let saved = state.saved_scrapes;
    drop(state);
    files.update(dir, saved, unsaved)
}

async fn update_files_periodically(shared: Arc<Shared>, dir: PathBuf) {
    let mut is_failing = false;
    loop {
        tokio::time::sleep(UPDATE_INTERVAL).await;
        let outcome = with_files(&shared, &dir, update_files).await;
        if !std::mem::replace(&mut is_failing, outcome.is_err()) {
            log_file_error(outcome);
        }
    }
}

fn enqueue_saved_scrapes(
    shared: &Arc<Shared>,
    mut reader: Reader,
    remaining: &mut usize,
) -> io::Result<()> {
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
            let _ = enqueue_scrape_for_storage(shared, target, batch, true);
        }
    }
    Ok(())
}
