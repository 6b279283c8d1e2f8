//! Reads the blocks of Thanos or Mimir from their bucket, which it never changes.
//!
//! Each window of an import reads from all over the index and the chunk files of its blocks. These are
//! therefore downloaded whole, into a buffer of files without names, which no crash can leave behind.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Write as _};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bucket::{Destination, Store, StoreError};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::time::format_rfc3339;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::catalog::{Block, DELETION_MARK, META};

const RANGE_BYTES: u64 = 8 << 20;
const CONCURRENT_RANGES: usize = 8;
const CONCURRENT_SMALL_FILES: usize = 32;
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The objects of a bucket, as files below the path `root`.
pub(super) struct BucketFiles {
    store: Arc<dyn Store>,
    retry_timeout: Duration,
    runtime: Handle,
    pub(super) root: PathBuf,
    sizes: BTreeMap<PathBuf, u64>,
    /// The metadata and the deletion marks of the blocks.
    small_files: BTreeMap<PathBuf, Bytes>,
    buffer_dir: PathBuf,
    buffer_bytes: u64,
    /// The downloaded files, least recently opened first.
    buffer: Mutex<VecDeque<(PathBuf, Arc<File>)>>,
}

impl std::fmt::Debug for BucketFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.root.fmt(f)
    }
}

impl BucketFiles {
    /// Lists the objects below `directory`, which may be empty, and reads the metadata of the blocks.
    pub(super) fn list(
        (destination, directory): (&Destination, &str),
        (buffer_dir, buffer_bytes): (PathBuf, u64),
        retry_timeout: Duration,
        runtime: Handle,
    ) -> Result<Self, String> {
        let failed = |error| format!("failed to read {destination}: {error}");
        let (store, root) = (destination.open()?, PathBuf::from(destination.to_string()));
        eprintln!("listing {}", root.join(directory).display());
        let objects = runtime
            .block_on(store.list(directory))
            .map_err(|error| failed(error.to_string()))?;

        let is_small = |key: &&String| key.ends_with(META) || key.ends_with(DELETION_MARK);
        let reads = objects.keys().filter(is_small).map(async |key| {
            match read_through_outage(&*store, retry_timeout, || store.get(key)).await {
                // The block is skipped when the file is read again.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
                Err(error) => Err(error.to_string()),
                Ok(bytes) => Ok(Some((root.join(key), bytes))),
            }
        });
        let reads = stream::iter(reads).buffer_unordered(CONCURRENT_SMALL_FILES);
        let small_files: Vec<_> = runtime.block_on(reads.try_collect()).map_err(failed)?;
        // Some tools create empty objects for directories.
        let files = objects.iter().filter(|(key, _)| !key.ends_with('/'));
        Ok(Self {
            sizes: files
                .map(|(key, info)| (root.join(key), info.size))
                .collect(),
            small_files: small_files.into_iter().flatten().collect(),
            store,
            retry_timeout,
            runtime,
            root,
            buffer_dir,
            buffer_bytes,
            buffer: Mutex::default(),
        })
    }

    /// Returns the object `path` and those below it, with their sizes.
    pub(super) fn objects_below<'a>(
        &'a self,
        path: &'a Path,
    ) -> impl Iterator<Item = (&'a Path, u64)> {
        let later = (self.sizes).range::<Path, _>((Bound::Included(path), Bound::Unbounded));
        (later.take_while(move |(it, _)| it.starts_with(path))).map(|(it, size)| (&**it, *size))
    }

    /// Fails unless the buffer has room for all `blocks` that overlap at any time.
    pub(super) fn check_buffer_fits(&self, blocks: &[Block]) -> Result<(), String> {
        self.find_buffer_overflow(blocks).map_or(Ok(()), |(time, mib)| {
            Err(format!(
                "the blocks with samples of {time} do not fit into the buffer. Nothing was written. Pass --source.buffer-size={mib}MiB \
                 or more, and a --source.buffer-dir with that much room"
            ))
        })
    }

    /// The tenants take turns with each day, so each evicts the `blocks` of the others.
    pub(super) fn warn_unless_buffer_fits_all_tenants(&self, blocks: &[Block]) {
        if let Some((time, mib)) = self.find_buffer_overflow(blocks) {
            eprintln!(
                "warning: the blocks of all tenants with samples of {time} do not fit into the buffer, so a block may be downloaded \
                 again for each of its days. --source.buffer-size={mib}MiB avoids that"
            );
        }
    }

    /// Returns the time at which the overlapping `blocks` are largest, and their size in MiB, if that
    /// exceeds the buffer.
    fn find_buffer_overflow(&self, blocks: &[Block]) -> Option<(String, i128)> {
        let mut changes = Vec::new();
        for block in blocks {
            let bytes = self
                .objects_below(&block.dir)
                .map(|(_, size)| i128::from(size));
            let bytes: i128 = bytes.sum();
            changes.extend([(block.meta.min_time, bytes), (block.meta.max_time, -bytes)]);
        }
        changes.sort_unstable();
        let totals = changes.into_iter().scan(0, |total, (time, bytes)| {
            *total += bytes;
            Some((*total, time))
        });
        let (bytes, time) = totals.max()?;
        (bytes > self.buffer_bytes.into()).then(|| (format_rfc3339(time), (bytes >> 20) + 1))
    }

    fn key_and_size(&self, path: &Path) -> io::Result<(String, u64)> {
        let key = path.strip_prefix(&self.root).ok().and_then(Path::to_str);
        let found = key.map(str::to_owned).zip(self.sizes.get(path).copied());
        Ok(found.ok_or(io::ErrorKind::NotFound)?)
    }

    pub(super) fn read_small_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        if let Some(bytes) = self.small_files.get(path) {
            return Ok(bytes.to_vec());
        }
        let (key, _) = self.key_and_size(path)?;
        let read = read_through_outage(&*self.store, self.retry_timeout, || self.store.get(&key));
        Ok(self.runtime.block_on(read)?.to_vec())
    }

    pub(super) fn open(&self, path: &Path) -> io::Result<Arc<File>> {
        let mut buffer = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        let position = buffer.iter().position(|(buffered, _)| buffered == path);
        let file = match position.and_then(|position| buffer.remove(position)) {
            Some((_, file)) => file,
            None => {
                let (key, size) = self.key_and_size(path)?;
                self.make_room(&mut buffer, size)?;
                Arc::new(self.runtime.block_on(self.download(&key, size))?)
            }
        };
        buffer.push_back((path.to_owned(), Arc::clone(&file)));
        Ok(file)
    }

    fn make_room(&self, buffer: &mut VecDeque<(PathBuf, Arc<File>)>, size: u64) -> io::Result<()> {
        // Each file takes a descriptor.
        const MAX_FILES: usize = 512;
        let used = |buffer: &VecDeque<(PathBuf, _)>| -> u64 {
            buffer
                .iter()
                .filter_map(|(path, _)| self.sizes.get(path))
                .sum()
        };
        while used(buffer) + size > self.buffer_bytes || buffer.len() >= MAX_FILES {
            let closed = buffer.iter().position(|(_, it)| Arc::strong_count(it) == 1);
            if closed
                .and_then(|position| buffer.remove(position))
                .is_none()
            {
                let reason = "the blocks that are read together exceed --source.buffer-size";
                return if used(buffer) + size > self.buffer_bytes {
                    Err(io::Error::other(reason))
                } else {
                    Ok(())
                };
            }
        }
        Ok(())
    }

    async fn download(&self, key: &str, size: u64) -> io::Result<File> {
        let in_buffer = |error: io::Error| {
            let dir = self.buffer_dir.display();
            io::Error::other(format!(
                "failed to write to --source.buffer-dir={dir}: {error}"
            ))
        };
        let mut file = tempfile::tempfile_in(&self.buffer_dir).map_err(in_buffer)?;
        let starts = (0..size).step_by(RANGE_BYTES as usize);
        let ranges = starts.map(|start| {
            let read = move || {
                self.store
                    .get_range(key, start..size.min(start + RANGE_BYTES))
            };
            read_through_outage(&*self.store, self.retry_timeout, read)
        });
        let mut ranges = stream::iter(ranges).buffered(CONCURRENT_RANGES);
        while let Some(bytes) = ranges.next().await {
            file.write_all(&bytes?).map_err(in_buffer)?;
        }
        match file.metadata()?.len() == size {
            true => Ok(file),
            false => Err(io::Error::other("its size has changed since the listing")),
        }
    }
}

/// Repeats `read` while the bucket is unavailable, for up to `timeout`. The error is of the kind
/// `InvalidData` if a listed object is missing or archived.
async fn read_through_outage<F: Future<Output = Result<Option<Bytes>, StoreError>>>(
    store: &dyn Store,
    timeout: Duration,
    read: impl Fn() -> F,
) -> io::Result<Bytes> {
    let started = Instant::now();
    let unusable = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    loop {
        let error = match read().await {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => {
                let reason = "it was deleted during the import; stop the compactor, and run the command again";
                return Err(unusable(reason.to_owned()));
            }
            Err(error) => error,
        };
        if let Some(code) = error.archive_code() {
            return Err(unusable(format!("it is archived ({code})")));
        }
        // The store has logged its failed attempts.
        if store.outage().is_none() || started.elapsed() >= timeout {
            return Err(io::Error::other(error));
        }
        tokio::time::sleep(OUTAGE_RETRY_DELAY).await;
    }
}
