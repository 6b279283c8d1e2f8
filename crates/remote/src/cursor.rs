//! The position up to which an endpoint has received everything: one small file per endpoint, replaced as a whole.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use crate::segment::Position;

/// A place in the queue with the samples that come before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueMark {
    pub(crate) at: Position,
    pub(crate) samples: u64,
}

const SUFFIX: &str = ".cursor";

/// The file of the receiver `name`.
pub(crate) fn path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{:016x}{SUFFIX}", xxh3_64(name.as_bytes())))
}

/// Removes the files of receivers other than `names`.
pub(crate) fn keep_only<'a>(dir: &Path, names: impl Iterator<Item = &'a str>) -> io::Result<()> {
    let kept: BTreeSet<PathBuf> = names.map(|name| path(dir, name)).collect();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(SUFFIX) && !kept.contains(&path) {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// What the file says; `None` without one. One that does not make sense is the beginning of the queue: what is there may be sent
/// once more, and nothing is left out.
pub(crate) fn load(path: &Path) -> io::Result<Option<QueueMark>> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let numbers: Vec<u64> = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    Ok(Some(match numbers[..] {
        [segment, offset, samples] => QueueMark { at: Position { segment, offset }, samples },
        _ => {
            tracing::warn!(file = %path.display(), "invalid remote write cursor; resending all queued samples");
            QueueMark::default()
        }
    }))
}

/// Replaces the file. It is on the disk when this returns.
pub(crate) fn store(path: &Path, mark: QueueMark) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    writeln!(file, "{} {} {}", mark.at.segment, mark.at.offset, mark.samples)?;
    file.sync_all()?;
    std::fs::rename(new, path)
}

/// Which requests are not answered yet: what comes before the first of them has arrived.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    state: Mutex<State>,
    /// The cursor may have moved.
    pub(crate) advanced: Notify,
}

#[derive(Debug, Default)]
struct State {
    read: QueueMark,
    open: BTreeSet<(QueueMark, u64)>,
    requests: u64,
}

/// A request that is not answered yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRequest(QueueMark, u64);

impl Progress {
    /// Everything before `mark` has been put into requests.
    pub(crate) fn read(&self, mark: QueueMark) {
        self.state.lock().read = mark;
    }

    /// A request begins with something of the record at `mark`.
    pub(crate) fn begin(&self, mark: QueueMark) -> PendingRequest {
        let mut state = self.state.lock();
        state.requests += 1;
        let open = PendingRequest(mark, state.requests);
        state.open.insert((open.0, open.1));
        open
    }

    /// It is answered, and not to be sent again.
    pub(crate) fn end(&self, open: PendingRequest) {
        self.state.lock().open.remove(&(open.0, open.1));
        self.advanced.notify_one();
    }

    /// From where on a restart has to go on.
    pub(crate) fn cursor(&self) -> QueueMark {
        let state = self.state.lock();
        state.open.first().map_or(state.read, |(mark, _)| *mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(offset: u64) -> QueueMark {
        QueueMark { at: Position { segment: 1, offset }, samples: offset }
    }

    #[test]
    fn the_cursor_waits_for_the_oldest_request() {
        let progress = Progress::default();
        let (first, second) = (progress.begin(mark(1)), progress.begin(mark(1)));
        progress.read(mark(5));
        let third = progress.begin(mark(5));
        progress.end(second);
        assert_eq!(progress.cursor(), mark(1));
        progress.end(first);
        assert_eq!(progress.cursor(), mark(5));
        progress.read(mark(9));
        progress.end(third);
        assert_eq!(progress.cursor(), mark(9));
    }

    #[test]
    fn a_cursor_comes_back_and_a_broken_one_is_the_beginning() {
        let dir = tempfile::tempdir().unwrap();
        let file = path(dir.path(), "a");
        assert_eq!(load(&file).unwrap(), None);
        store(&file, mark(7)).unwrap();
        assert_eq!(load(&file).unwrap(), Some(mark(7)));
        std::fs::write(&file, "7").unwrap();
        assert_eq!(load(&file).unwrap(), Some(QueueMark::default()));
        keep_only(dir.path(), ["b"].into_iter()).unwrap();
        assert_eq!(load(&file).unwrap(), None);
    }
}
