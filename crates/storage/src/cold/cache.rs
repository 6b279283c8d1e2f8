//! The disk cache of byte ranges of cold day files. Each range is a file `HASH_START_END`, and the
//! least recently used ones are evicted.
//!
//! Nothing is fsynced: the reader verifies the checksum of each block, and drops a range that fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

/// What a range takes on disk at least.
const MIN_RANGE_BYTES: u64 = 4 << 10;
/// Bounds the memory of the index to about 100 MiB.
const MAX_RANGES: usize = 1 << 20;

/// The hash of a day file, and the offset at which a range begins.
type Key = (u128, u64);

#[derive(Clone, Copy, Debug)]
struct CachedRange {
    end: u64,
    last_use: u64,
}

/// No range lies within another, so the last one that begins before an offset reaches farthest.
#[derive(Debug, Default)]
struct Index {
    ranges: BTreeMap<Key, CachedRange>,
    by_last_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: u64,
    capacity: u64,
}

fn file_name((hash, start): Key, end: u64) -> String {
    format!("{hash:032x}_{start}_{end}")
}

fn parse_file_name(name: &str) -> Option<(Key, u64)> {
    let (hash, range) = name.split_once('_')?;
    let (start, end) = range.split_once('_')?;
    let (start, end) = (start.parse().ok()?, end.parse().ok()?);
    (start < end).then_some(((u128::from_str_radix(hash, 16).ok()?, start), end))
}

fn disk_bytes((_, start): Key, end: u64) -> u64 {
    (end - start).next_multiple_of(MIN_RANGE_BYTES)
}

impl Index {
    /// Returns the key and end of the cached range that contains `range`, and marks it as used.
    fn find(&mut self, hash: u128, range: &Range<u64>) -> Option<(Key, u64)> {
        let mut earlier = self.ranges.range_mut((hash, 0)..=(hash, range.start));
        let (key, cached) = earlier.next_back().filter(|(_, c)| c.end >= range.end)?;
        self.uses += 1;
        self.by_last_use.remove(&cached.last_use);
        self.by_last_use.insert(self.uses, *key);
        cached.last_use = self.uses;
        Some((*key, cached.end))
    }

    /// Removes a range, and returns the name of its file.
    fn remove(&mut self, key: Key) -> Option<String> {
        let cached = self.ranges.remove(&key)?;
        self.by_last_use.remove(&cached.last_use);
        self.bytes -= disk_bytes(key, cached.end);
        Some(file_name(key, cached.end))
    }

    /// Adds a range, and returns the names of the files that have become redundant.
    fn insert(&mut self, key @ (hash, start): Key, end: u64) -> Vec<String> {
        if let Some(existing) = self.find(hash, &(start..end)) {
            return Vec::from_iter((existing != (key, end)).then(|| file_name(key, end)));
        }
        let later = self.ranges.range(key..(hash, end));
        let within = later.filter_map(|(key, cached)| (cached.end <= end).then_some(*key));
        let within = Vec::from_iter(within).into_iter();
        let redundant = within.filter_map(|key| self.remove(key)).collect();

        self.uses += 1;
        let last_use = self.uses;
        self.ranges.insert(key, CachedRange { end, last_use });
        self.by_last_use.insert(last_use, key);
        self.bytes += disk_bytes(key, end);
        redundant
    }

    /// Evicts ranges until the rest fits, and returns the names of their files.
    fn evict(&mut self) -> Vec<String> {
        let mut evicted = Vec::new();
        while (self.bytes > self.capacity || self.ranges.len() > MAX_RANGES)
            && let Some((_, key)) = self.by_last_use.pop_first()
        {
            evicted.extend(self.remove(key));
        }
        evicted
    }
}

/// The disk cache of cold day files. It stores nothing before [`RangeCache::open`].
#[derive(Debug, Default)]
pub struct RangeCache {
    dir: OnceLock<PathBuf>,
    index: Mutex<Index>,
}

impl RangeCache {
    /// Starts using `dir`, with the ranges that an earlier run left there. Later calls do nothing.
    pub fn open(&self, dir: &Path) -> io::Result<()> {
        if self.dir.get().is_some() {
            return Ok(());
        }
        fs::create_dir_all(dir)?;
        let mut redundant = Vec::new();
        for entry in fs::read_dir(dir)? {
            if let Some((key, end)) = entry?.file_name().to_str().and_then(parse_file_name) {
                redundant.extend(self.index.lock().insert(key, end));
            }
        }
        self.dir.get_or_init(|| dir.to_owned());
        self.remove_files(redundant);
        Ok(())
    }

    /// Limits the cache to `bytes`, and evicts what exceeds them.
    pub fn set_capacity(&self, bytes: u64) {
        let mut index = self.index.lock();
        index.capacity = bytes;
        let evicted = index.evict();
        drop(index);
        self.remove_files(evicted);
    }

    /// Returns the limit of the cache in bytes.
    pub fn capacity(&self) -> u64 {
        self.index.lock().capacity
    }

    /// Returns the bytes that the cache takes on disk.
    pub fn used_bytes(&self) -> u64 {
        self.index.lock().bytes
    }

    /// Returns whether `range` of the file `hash` is cached, and marks it as used.
    pub(crate) fn touch(&self, hash: u128, range: &Range<u64>) -> bool {
        self.index.lock().find(hash, range).is_some()
    }

    /// Reads `range` of the file `hash` and decodes it. If that fails, the cached range is dropped.
    pub(crate) fn read<T>(
        &self,
        hash: u128,
        range: &Range<u64>,
        decode: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Option<T> {
        let dir = self.dir.get()?;
        let (key, end) = self.index.lock().find(hash, range)?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let path = dir.join(file_name(key, end));
        let read = File::open(&path).and_then(|f| f.read_exact_at(&mut bytes, range.start - key.1));
        let decoded = read.ok().and_then(|()| decode(&bytes));
        if decoded.is_none() {
            let dropped = self.index.lock().remove(key);
            if dropped.is_some() {
                tracing::warn!(file = %path.display(), "dropping an unreadable file of the cold cache");
            }
            self.remove_files(dropped);
        }
        decoded
    }

    /// Stores the `bytes` at offset `start` of the file `hash`, if there is room.
    pub(crate) fn insert(&self, hash: u128, start: u64, bytes: &[u8]) {
        let (key, end) = ((hash, start), start + bytes.len() as u64);
        let is_wanted = disk_bytes(key, end) <= self.capacity() && !self.touch(hash, &(start..end));
        let Some(dir) = self.dir.get().filter(|_| is_wanted) else {
            return;
        };
        // Another query may be writing the same bytes to this file, so it must not be truncated.
        let name = file_name(key, end);
        let mut options = File::options();
        let file = options.create(true).truncate(false).write(true);
        // An operator may have removed the directory to free space.
        let opened = fs::create_dir_all(dir).and_then(|()| file.open(dir.join(&name)));
        if let Err(error) = opened.and_then(|f| f.write_all_at(bytes, 0)) {
            tracing::warn!(%error, "failed to write to the cold cache");
            return self.remove_files([name]);
        }

        let mut index = self.index.lock();
        let mut unused = index.insert(key, end);
        unused.extend(index.evict());
        drop(index);
        self.remove_files(unused);
    }

    /// Drops all ranges of the files with the given hashes, which may hold deleted samples.
    pub(crate) fn remove_ranges_of_files(&self, hashes: &[u128]) {
        for hash in hashes {
            let mut index = self.index.lock();
            let ranges = index.ranges.range((*hash, 0)..=(*hash, u64::MAX));
            let keys = Vec::from_iter(ranges.map(|(key, _)| *key));
            let names = Vec::from_iter(keys.into_iter().filter_map(|key| index.remove(key)));
            drop(index);
            self.remove_files(names);
        }
    }

    /// Drops the ranges of all files but those with the given hashes.
    pub(crate) fn remove_ranges_of_other_files(&self, kept: &BTreeSet<u128>) {
        let cached = BTreeSet::from_iter(self.index.lock().ranges.keys().map(|(hash, _)| *hash));
        self.remove_ranges_of_files(&Vec::from_iter(cached.difference(kept).copied()));
    }

    fn remove_files(&self, names: impl IntoIterator<Item = String>) {
        let Some(dir) = self.dir.get() else { return };
        for name in names {
            match fs::remove_file(dir.join(&name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(%error, name, "failed to remove a file of the cold cache");
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_cache(dir: &Path, ranges: u64) -> RangeCache {
        let cache = RangeCache::default();
        cache.open(dir).unwrap();
        cache.set_capacity(ranges * MIN_RANGE_BYTES);
        cache
    }

    fn read(cache: &RangeCache, hash: u128, range: Range<u64>) -> Option<Vec<u8>> {
        cache.read(hash, &range, |bytes| Some(bytes.to_vec()))
    }

    #[test]
    fn a_range_replaces_those_within_it_and_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let cache = open_cache(dir.path(), 10);
        cache.insert(1, 12, b"cd");
        cache.insert(1, 10, b"abcdef");
        cache.insert(1, 11, b"bc");
        cache.insert(1, 15, b"fgh");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);

        let cache = open_cache(dir.path(), 10);
        assert_eq!(read(&cache, 1, 13..16).unwrap(), b"def");
        assert_eq!(read(&cache, 1, 16..18).unwrap(), b"gh");
        assert_eq!(read(&cache, 1, 14..17), None);
        assert_eq!(read(&cache, 2, 10..11), None);
    }

    #[test]
    fn the_least_recently_used_and_the_unreadable_ranges_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let cache = open_cache(dir.path(), 2);
        cache.insert(1, 0, b"a");
        cache.insert(2, 0, b"b");
        assert!(cache.touch(1, &(0..1)));
        cache.insert(3, 0, b"c");
        let cached = [1, 2, 3].map(|hash| cache.touch(hash, &(0..1)));
        assert_eq!(cached, [true, false, true]);

        fs::write(dir.path().join(file_name((1, 0), 1)), "").unwrap();
        assert_eq!(read(&cache, 1, 0..1), None);
        cache.remove_ranges_of_files(&[3]);
        assert_eq!(cache.used_bytes(), 0);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}
