//! The cursor of a remote write endpoint: the queue position up to which the endpoint has received
//! all samples. Each cursor is stored in a small file that is replaced as a whole.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use crate::segment::Position;

/// A position in the queue, with the number of samples before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueMark {
    pub(crate) position: Position,
    pub(crate) samples: u64,
}

const CURSOR_FILE_SUFFIX: &str = ".cursor";

/// Returns the path of the cursor file of the endpoint `name`.
pub(crate) fn remote_write_cursor_file_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!(
        "{:016x}{CURSOR_FILE_SUFFIX}",
        xxh3_64(name.as_bytes())
    ))
}

/// Removes the cursor files of all endpoints other than `names`, and returns their positions.
pub(crate) fn remove_cursor_files_except<'a>(
    dir: &Path,
    names: impl Iterator<Item = &'a str>,
) -> io::Result<Vec<QueueMark>> {
    let kept: BTreeSet<PathBuf> = names
        .map(|name| remote_write_cursor_file_path(dir, name))
        .collect();
    let mut removed = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(CURSOR_FILE_SUFFIX) && !kept.contains(&path) {
            removed.extend(load_cursor_file(&path)?);
            std::fs::remove_file(path)?;
        }
    }
    Ok(removed)
}

/// Loads a cursor file, or returns `None` if it does not exist. An invalid file yields the start of
/// the queue, so samples may be resent but none are skipped.
pub(crate) fn load_cursor_file(path: &Path) -> io::Result<Option<QueueMark>> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let numbers: Vec<u64> = text
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect();
    Ok(Some(match numbers[..] {
        [segment, offset, samples] => QueueMark {
            position: Position { segment, offset },
            samples,
        },
        _ => {
            tracing::warn!(file = %path.display(), "invalid remote write cursor; resending all queued samples");
            QueueMark::default()
        }
    }))
}

/// Atomically replaces a cursor file. The new content is synced to disk before this returns.
pub(crate) fn store_cursor_file(path: &Path, mark: QueueMark) -> io::Result<()> {
    let QueueMark { position, samples } = mark;
    let line = format!("{} {} {samples}\n", position.segment, position.offset);
    durable_file::replace(path, line.as_bytes())
}

/// Tracks the remote write requests that await a final response. All samples queued before the
/// oldest of these requests have been delivered.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    state: Mutex<State>,
    /// Notified when the cursor may have moved.
    pub(crate) advanced: Notify,
}

#[derive(Debug, Default)]
struct State {
    read_mark: QueueMark,
    pending_requests: BTreeSet<(QueueMark, u64)>,
    request_count: u64,
}

/// A handle to a request that awaits its final response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRequest(QueueMark, u64);

impl Progress {
    /// Records that all samples before the queue position `mark` have been put into requests.
    pub(crate) fn set_queue_read_position(&self, mark: QueueMark) {
        self.state.lock().read_mark = mark;
    }

    /// Registers a pending request whose first sample comes from the record at the queue position
    /// `mark`.
    pub(crate) fn register_pending_request(&self, mark: QueueMark) -> PendingRequest {
        let mut state = self.state.lock();
        state.request_count += 1;
        let request = PendingRequest(mark, state.request_count);
        state.pending_requests.insert((request.0, request.1));
        request
    }

    /// Records that a request got its final response and will not be sent again.
    pub(crate) fn remove_pending_request(&self, request: PendingRequest) {
        self.state
            .lock()
            .pending_requests
            .remove(&(request.0, request.1));
        self.advanced.notify_one();
    }

    /// Returns the position in the remote write queue from which sending must resume after a
    /// restart.
    pub(crate) fn queue_resume_position(&self) -> QueueMark {
        let state = self.state.lock();
        state
            .pending_requests
            .first()
            .map_or(state.read_mark, |(mark, _)| *mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_position_at_offset(offset: u64) -> QueueMark {
        QueueMark {
            position: Position { segment: 1, offset },
            samples: offset,
        }
    }

    #[test]
    fn remote_write_cursor_does_not_advance_past_the_oldest_pending_request() {
        let progress = Progress::default();
        let first = progress.register_pending_request(queue_position_at_offset(1));
        let second = progress.register_pending_request(queue_position_at_offset(1));
        progress.set_queue_read_position(queue_position_at_offset(5));
        let third = progress.register_pending_request(queue_position_at_offset(5));
        progress.remove_pending_request(second);
        assert_eq!(
            progress.queue_resume_position(),
            queue_position_at_offset(1)
        );
        progress.remove_pending_request(first);
        assert_eq!(
            progress.queue_resume_position(),
            queue_position_at_offset(5)
        );
        progress.set_queue_read_position(queue_position_at_offset(9));
        progress.remove_pending_request(third);
        assert_eq!(
            progress.queue_resume_position(),
            queue_position_at_offset(9)
        );
    }

    #[test]
    fn remote_write_cursor_file_round_trips_and_an_invalid_one_resets_to_the_queue_start() {
        let dir = tempfile::tempdir().unwrap();
        let file = remote_write_cursor_file_path(dir.path(), "a");
        assert_eq!(load_cursor_file(&file).unwrap(), None);
        store_cursor_file(&file, queue_position_at_offset(7)).unwrap();
        assert_eq!(
            load_cursor_file(&file).unwrap(),
            Some(queue_position_at_offset(7))
        );
        std::fs::write(&file, "7").unwrap();
        assert_eq!(load_cursor_file(&file).unwrap(), Some(QueueMark::default()));
        remove_cursor_files_except(dir.path(), ["b"].into_iter()).unwrap();
        assert_eq!(load_cursor_file(&file).unwrap(), None);
    }
}
