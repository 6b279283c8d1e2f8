//! The position up to which an endpoint has received everything: one small file per endpoint, replaced as a whole.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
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

const SUFFIX: &str = ".cursor";

/// Returns the path of the cursor file of the endpoint `name`.
pub(crate) fn file_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{:016x}{SUFFIX}", xxh3_64(name.as_bytes())))
}

/// Removes the cursor files of all endpoints other than `names`.
pub(crate) fn remove_all_except<'a>(dir: &Path, names: impl Iterator<Item = &'a str>) -> io::Result<()> {
    let kept: BTreeSet<PathBuf> = names.map(|name| file_path(dir, name)).collect();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(SUFFIX) && !kept.contains(&path) {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Loads a cursor file, or returns `None` if it does not exist. An invalid file yields the start of
/// the queue, so samples may be resent but none are skipped.
pub(crate) fn load_mark(path: &Path) -> io::Result<Option<QueueMark>> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let numbers: Vec<u64> = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    Ok(Some(match numbers[..] {
        [segment, offset, samples] => QueueMark { position: Position { segment, offset }, samples },
        _ => {
            tracing::warn!(file = %path.display(), "invalid remote write cursor; resending all queued samples");
            QueueMark::default()
        }
    }))
}

/// Atomically replaces a cursor file. The new content is synced to disk before this returns.
pub(crate) fn store_mark(path: &Path, mark: QueueMark) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = File::create(&temp_path)?;
    writeln!(file, "{} {} {}", mark.position.segment, mark.position.offset, mark.samples)?;
    file.sync_all()?;
    std::fs::rename(temp_path, path)
}

/// Tracks the requests that await a final response. Everything before the oldest of them has been
/// delivered.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    state: Mutex<State>,
    /// Notified when the cursor may have moved.
    pub(crate) advanced: Notify,
}

#[derive(Debug, Default)]
struct State {
    read: QueueMark,
    open: BTreeSet<(QueueMark, u64)>,
    requests: u64,
}

/// A handle to a request that awaits its final response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRequest(QueueMark, u64);

impl Progress {
    /// Records that everything before `mark` has been put into requests.
    pub(crate) fn set_read_mark(&self, mark: QueueMark) {
        self.state.lock().read = mark;
    }

    /// Registers a request whose first sample comes from the record at `mark`.
    pub(crate) fn begin_request(&self, mark: QueueMark) -> PendingRequest {
        let mut state = self.state.lock();
        state.requests += 1;
        let request = PendingRequest(mark, state.requests);
        state.open.insert((request.0, request.1));
        request
    }

    /// Records that a request got its final response and will not be sent again.
    pub(crate) fn finish_request(&self, request: PendingRequest) {
        self.state.lock().open.remove(&(request.0, request.1));
        self.advanced.notify_one();
    }

    /// Returns the position from which sending must resume after a restart.
    pub(crate) fn cursor(&self) -> QueueMark {
        let state = self.state.lock();
        state.open.first().map_or(state.read, |(mark, _)| *mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(offset: u64) -> QueueMark {
        QueueMark { position: Position { segment: 1, offset }, samples: offset }
    }

    #[test]
    fn the_cursor_waits_for_the_oldest_request() {
        let progress = Progress::default();
        let first = progress.begin_request(mark(1));
        let second = progress.begin_request(mark(1));
        progress.set_read_mark(mark(5));
        let third = progress.begin_request(mark(5));
        progress.finish_request(second);
        assert_eq!(progress.cursor(), mark(1));
        progress.finish_request(first);
        assert_eq!(progress.cursor(), mark(5));
        progress.set_read_mark(mark(9));
        progress.finish_request(third);
        assert_eq!(progress.cursor(), mark(9));
    }

    #[test]
    fn a_cursor_round_trips_and_an_invalid_one_resets_to_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_path(dir.path(), "a");
        assert_eq!(load_mark(&file).unwrap(), None);
        store_mark(&file, mark(7)).unwrap();
        assert_eq!(load_mark(&file).unwrap(), Some(mark(7)));
        std::fs::write(&file, "7").unwrap();
        assert_eq!(load_mark(&file).unwrap(), Some(QueueMark::default()));
        remove_all_except(dir.path(), ["b"].into_iter()).unwrap();
        assert_eq!(load_mark(&file).unwrap(), None);
    }
}
