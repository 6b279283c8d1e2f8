//! The store on RocksDB: own write-ahead log off, all families flushed together, checksums verified on every read.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Once, OnceLock};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamilyDescriptor, CompactOptions, DB,
    DBCompressionType, DBRawIterator, Env, ErrorKind, FlushOptions, LiveFile, LogLevel, Options, Range,
    ReadOptions, WriteBatch, WriteOptions,
};
use rustix::fs::{Advice, fadvise};

use super::files::DiskFiles;
use super::{Batch, Change, Cursor, Family, Files, Kv, KvMemory, Versions};
use crate::StorageError;

/// Bytes of disk beyond what is written that must stay free: for manifests, and for a compaction under way.
const ROOM: u64 = 16 << 20;
/// The part of it that a flush itself needs.
const MANIFEST_ROOM: u64 = 1 << 20;

/// Memory bounds of a [`RocksKv`].
#[derive(Clone, Copy, Debug)]
pub struct RocksConfig {
    /// Bytes of decompressed blocks kept for reads.
    pub cache_bytes: usize,
    /// Bytes a family may hold in memory.
    pub write_buffer_bytes: usize,
    /// Compactions at a time. The first database of a process decides for all.
    pub compaction_threads: usize,
}

impl Default for RocksConfig {
    fn default() -> Self {
        Self { cache_bytes: 64 << 20, write_buffer_bytes: 32 << 20, compaction_threads: 1 }
    }
}

/// A store on RocksDB.
pub struct RocksKv {
    db: DB,
    cache: Cache,
    cache_bytes: usize,
    versions: Versions,
    day_files: Arc<DiskFiles>,
    /// The first error after which RocksDB takes no writes until it is opened again.
    failure: OnceLock<String>,
    /// The first damaged block that was met.
    damage: OnceLock<String>,
}

impl std::fmt::Debug for RocksKv {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksKv").field("path", &self.db.path()).finish()
    }
}

impl RocksKv {
    /// Opens or makes the database in `dir`.
    pub fn open(dir: &Path, config: &RocksConfig) -> Result<Self, StorageError> {
        Self::open_as(dir, config, false)
    }

    /// Opens the database in `dir`, which must be there, to read what can be read of it.
    pub fn open_damaged(dir: &Path, config: &RocksConfig) -> Result<Self, StorageError> {
        Self::open_as(dir, config, true)
    }

    fn open_as(dir: &Path, config: &RocksConfig, damaged: bool) -> Result<Self, StorageError> {
        if !damaged {
            expect_current(dir)?;
        }
        let threads = config.compaction_threads.clamp(1, 256) as i32;
        start_compaction_threads(threads);
        let mut options = Options::default();
        options.create_if_missing(!damaged);
        options.create_missing_column_families(!damaged);
        // A compaction that meets a damaged block stops the database.
        options.set_disable_auto_compactions(damaged);
        options.set_atomic_flush(true);
        options.set_paranoid_checks(!damaged);
        // A quarter of the jobs, and at least one, are flushes.
        options.set_max_background_jobs(threads + (threads / 3).max(1));
        options.set_db_write_buffer_size(config.write_buffer_bytes.saturating_mul(2));
        options.set_bytes_per_sync(1 << 20);
        options.set_max_open_files(512);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_log_level(LogLevel::Warn);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        let cache = Cache::new_lru_cache(config.cache_bytes);
        // RocksDB leaves its read-only state after a full disk by itself once the largest write buffer fits: its own
        // family, which stays empty, must not ask for more than ours.
        let mut unused = Options::default();
        unused.set_write_buffer_size(1 << 20);
        let families = Family::ALL
            .map(|family| ColumnFamilyDescriptor::new(family.name(), family_options(family, config, &cache)))
            .into_iter()
            .chain([ColumnFamilyDescriptor::new("default", unused)]);
        let db = DB::open_cf_descriptors(&options, dir, families).map_err(|error| {
            let message = error.to_string();
            // A file that its list names and that is not there is damage as well.
            if error.kind() == ErrorKind::Corruption || message.contains("No such file") {
                return StorageError::corrupt(format!("database {}", dir.display()), message);
            }
            StorageError::Open { path: dir.display().to_string(), message }
        })?;
        Ok(Self {
            db,
            cache,
            cache_bytes: config.cache_bytes,
            versions: Versions::default(),
            day_files: Arc::new(DiskFiles::new(dir)),
            failure: OnceLock::new(),
            damage: OnceLock::new(),
        })
    }

    /// A database in `dir` of this one's files but those that `left_out` names. Files are shared; what the ones left out had
    /// replaced or removed is there again.
    pub fn without_files(
        &self,
        dir: &Path,
        config: &RocksConfig,
        left_out: impl Fn(&str) -> bool,
    ) -> Result<Self, StorageError> {
        let failed = |e: std::io::Error| StorageError::Io {
            what: format!("create {}", dir.display()),
            message: e.to_string(),
            full: e.kind() == std::io::ErrorKind::StorageFull,
        };
        if dir.try_exists().map_err(failed)? {
            std::fs::remove_dir_all(dir).map_err(failed)?;
        }
        std::fs::create_dir(dir).map_err(failed)?;
        for file in self.db.live_files().map_err(|e| io("list files", &e))? {
            let name = file.name.trim_start_matches('/');
            if !left_out(name) {
                std::fs::hard_link(self.db.path().join(name), dir.join(name)).map_err(failed)?;
            }
        }
        DB::repair(&Options::default(), dir).map_err(|e| io("repair", &e))?;
        Self::open(dir, config)
    }

    /// Shares the day files with the database in `dir`.
    pub(crate) fn link_day_files(&self, dir: &Path) -> Result<(), StorageError> {
        self.day_files.checkpoint(dir, || Ok(()))
    }

    /// Refuses when the disk lacks room for what is about to be written: RocksDB that ran into a full disk refuses every
    /// write until it has recovered, so it is kept from running into one.
    fn expect_room(&self, what: &str, bytes: u64) -> Result<(), StorageError> {
        self.expect_free(what, bytes, ROOM)
    }

    fn expect_free(&self, what: &str, bytes: u64, reserve: u64) -> Result<(), StorageError> {
        let stat = rustix::fs::statvfs(self.db.path()).map_err(|e| StorageError::Io {
            what: format!("database: {what}"),
            message: format!("failed to get free space: {e}"),
            full: false,
        })?;
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        if free < bytes.saturating_add(reserve) {
            return Err(StorageError::Io {
                what: format!("database: {what}"),
                message: format!(
                    "{free} bytes are free on the disk, {bytes} and a reserve of {reserve} are needed"
                ),
                full: true,
            });
        }
        Ok(())
    }

    /// Fails once RocksDB has stopped for good: what it refuses must not pile up before it.
    fn expect_running(&self, what: &str) -> Result<(), StorageError> {
        let Some(message) = self.failure() else { return Ok(()) };
        Err(StorageError::Io { what: format!("database: {what}"), message, full: false })
    }

    /// The error of a write, of which all but a full disk are final.
    fn failed(&self, what: &str, error: &rocksdb::Error) -> StorageError {
        let failure = noted(&self.damage, what, error);
        if matches!(error.kind(), ErrorKind::Corruption | ErrorKind::IOError) && !failure.is_disk_full() {
            let message = format!("{failure} (see LOG in {})", self.db.path().display());
            if self.failure.set(message).is_ok() {
                tracing::error!(
                    error = %failure, path = %self.db.path().display(),
                    "the database has stopped and accepts no more writes; repair its directory (isobar tsdb salvage) or fetch \
                     its data from other nodes"
                );
            }
        }
        failure
    }

    fn cursor_with(&self, family: Family, mut options: ReadOptions) -> Box<dyn Cursor + '_> {
        options.set_verify_checksums(true);
        match self.family(family) {
            Ok(handle) => {
                let iter = self.db.raw_iterator_cf_opt(&handle, options);
                Box::new(RocksCursor { iter, damage: &self.damage })
            }
            Err(_) => Box::new(NoFamily(family)),
        }
    }

    /// Names of the files that hold keys of `family` from `from` to `until` (excluded).
    fn table_files(
        &self,
        family: Family,
        from: &[u8],
        until: &[u8],
    ) -> Result<BTreeSet<String>, StorageError> {
        let all = self.db.live_files().map_err(|e| io("list files", &e))?;
        let overlaps = |file: &LiveFile| {
            file.column_family_name == family.name()
                && file.start_key.as_deref().is_none_or(|first| first < until)
                && file.end_key.as_deref().is_none_or(|last| last >= from)
        };
        Ok(all.into_iter().filter(overlaps).map(|file| file.name).collect())
    }

    fn flush_leaving(&self, reserve: u64) -> Result<(), StorageError> {
        self.expect_running("flush")?;
        self.expect_free("flush", self.unflushed(), reserve)?;
        let handles = Family::ALL.into_iter().map(|f| self.family(f)).collect::<Result<Vec<_>, _>>()?;
        let handles: Vec<_> = handles.iter().collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cfs_opt(&handles, &options).map_err(|e| self.failed("flush", &e))
    }

    /// Bytes that a flush would write at most.
    fn unflushed(&self) -> u64 {
        Family::ALL
            .into_iter()
            .filter_map(|f| self.family(f).ok())
            .filter_map(|h| {
                self.db.property_int_value_cf(&h, "rocksdb.cur-size-all-mem-tables").ok().flatten()
            })
            .sum()
    }

    fn family(&self, family: Family) -> Result<Arc<rocksdb::BoundColumnFamily<'_>>, StorageError> {
        self.db.cf_handle(family.name()).ok_or_else(|| {
            StorageError::corrupt("database", format!("column family {} is missing", family.name()))
        })
    }
}

/// How much nicer than the process compactions are: they get a fifth of what a thread of writes does, and twice what one of queries
/// does. RocksDB's own lowering (to 19) would let queries starve them until writes stall.
const COMPACTION_NICENESS: i32 = 7;

/// Starts the threads that compact for all databases of the process, from a nice thread: they inherit that.
fn start_compaction_threads(threads: i32) {
    static STARTED: Once = Once::new();
    let start = move || -> std::io::Result<()> {
        rustix::process::nice(COMPACTION_NICENESS)?;
        Env::new().map_err(std::io::Error::other)?.set_low_priority_background_threads(threads);
        Ok(())
    };
    STARTED.call_once(|| {
        let panicked = |_| std::io::Error::other("panic at startup");
        let started =
            std::thread::Builder::new().spawn(start).and_then(|thread| thread.join().map_err(panicked)?);
        if let Err(error) = started {
            tracing::debug!(%error, "failed to lower the priority of compactions; they compete with writes");
        }
    });
}

/// RocksDB takes a folder without CURRENT for a new one, and deletes the files that are there.
fn expect_current(dir: &Path) -> Result<(), StorageError> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names: Vec<_> = files.map(|entry| entry.file_name()).collect();
    let has = |suffix: &str| names.iter().any(|name| name.to_string_lossy().ends_with(suffix));
    if has(".sst") && !has("CURRENT") {
        return Err(StorageError::corrupt(
            format!("database {}", dir.display()),
            "its file CURRENT is missing",
        ));
    }
    Ok(())
}

/// The error of a read or write; of damage the first is remembered.
fn noted(damage: &OnceLock<String>, what: &str, error: &rocksdb::Error) -> StorageError {
    let failure = io(what, error);
    if error.kind() == ErrorKind::Corruption {
        // Only the first one counts.
        let _ = damage.set(failure.to_string());
    }
    failure
}

fn family_options(family: Family, config: &RocksConfig, cache: &Cache) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_block_size(if family == Family::Pages { 32 << 10 } else { 16 << 10 });
    if family == Family::Pages {
        // A seek walks from a restart point to its key, and with values of kilobytes each step misses the processor's cache.
        blocks.set_block_restart_interval(4);
    }
    blocks.set_cache_index_and_filter_blocks(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    options.set_write_buffer_size(config.write_buffer_bytes);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    options.set_level_compaction_dynamic_level_bytes(true);
    options
}

fn io(what: &str, error: &rocksdb::Error) -> StorageError {
    let message = error.to_string();
    match error.kind() {
        ErrorKind::Corruption => StorageError::corrupt(format!("database ({what})"), message),
        _ => {
            let full = message.contains("No space left")
                || message.contains("NoSpace")
                || message.contains("Space limit");
            StorageError::Io { what: format!("database: {what}"), message, full }
        }
    }
}

impl Kv for RocksKv {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.db.get_cf(&self.family(family)?, key).map_err(|e| noted(&self.damage, "get", &e))
    }

    fn cursor(&self, family: Family) -> Box<dyn Cursor + '_> {
        self.cursor_with(family, ReadOptions::default())
    }

    fn scan(&self, family: Family) -> Box<dyn Cursor + '_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.cursor_with(family, options)
    }

    fn uncache(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        for name in self.table_files(family, from, until)? {
            let file = std::fs::File::open(self.db.path().join(name.trim_start_matches('/')));
            // A compaction may have replaced it meanwhile.
            if let Err(error) = file.and_then(|file| Ok(fadvise(&file, 0, None, Advice::DontNeed)?)) {
                tracing::debug!(%error, %name, "failed to evict a file from the OS page cache");
            }
        }
        // No read can be told to pass RocksDB's cache by, and no range can be taken out of it.
        let mut cache = self.cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(self.cache_bytes);
        Ok(())
    }

    fn files(&self) -> Arc<dyn Files> {
        Arc::clone(&self.day_files) as _
    }

    fn versions(&self) -> &Versions {
        &self.versions
    }

    fn write(&self, batch: Batch) -> Result<(), StorageError> {
        let _writing = self.versions.writing(&batch);
        self.expect_running("write")?;
        // A write may make RocksDB flush what is in memory; small ones do not, and go on also on a full disk.
        let bytes = |change: &Change| match change {
            Change::Put(_, key, value) => (key.len() + value.len()) as u64,
            Change::Delete(..) | Change::DeleteRange(..) => 64,
        };
        let in_memory = self.unflushed() + batch.changes.iter().map(bytes).sum::<u64>();
        let frees_space = batch.changes.iter().all(|change| matches!(change, Change::DeleteRange(..)));
        if in_memory >= ROOM && !frees_space {
            self.expect_room("write", in_memory)?;
        }
        let mut changes = WriteBatch::default();
        // Each change is freed as soon as it is copied: a flush has them by the hundred thousand.
        for change in batch.changes {
            match change {
                Change::Put(family, key, value) => changes.put_cf(&self.family(family)?, key, value),
                Change::Delete(family, key) => changes.delete_cf(&self.family(family)?, key),
                Change::DeleteRange(family, from, until) => {
                    changes.delete_range_cf(&self.family(family)?, from.as_slice(), until.as_slice());
                }
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(changes, &options).map_err(|e| self.failed("write", &e))
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.flush_leaving(ROOM)
    }

    fn flush_without_reserve(&self) -> Result<(), StorageError> {
        self.flush_leaving(MANIFEST_ROOM)
    }

    fn drop_range(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        let _writing = self.versions.writing_anything();
        let handle = self.family(family)?;
        self.db.delete_file_in_range_cf(&handle, from, until).map_err(|e| io("drop files", &e))?;
        let mut batch = Batch::default();
        batch.delete_range(family, from.to_vec(), until.to_vec());
        self.write(batch)
    }

    fn compact(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        // Only what is in files can be compacted.
        self.flush()?;
        let handle = self.family(family)?;
        let old = self.table_files(family, from, until)?;
        let mut options = CompactOptions::default();
        // The last level holds what was removed, so it is rewritten too.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_cf_opt(&handle, Some(from), Some(until), &options);
        // It does not say whether it failed; what it rewrote has another name.
        let left: Vec<String> = self.table_files(family, from, until)?.intersection(&old).cloned().collect();
        if left.is_empty() {
            return Ok(());
        }
        // Where a damaged block is the reason, RocksDB has stopped, and says so to the next write.
        self.write(Batch::default())?;
        Err(StorageError::Io {
            what: "database: compact".into(),
            message: format!(
                "{} could not be rewritten, see LOG in {}",
                left.join(", "),
                self.db.path().display()
            ),
            full: self.expect_room("compact", 0).is_err(),
        })
    }

    fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        self.expect_room("checkpoint", self.unflushed())?;
        let checkpoint = Checkpoint::new(&self.db).map_err(|e| io("checkpoint", &e))?;
        self.day_files.checkpoint(dir, || checkpoint.create_checkpoint(dir).map_err(|e| io("checkpoint", &e)))
    }

    fn memory(&self) -> KvMemory {
        KvMemory { write_buffers: self.unflushed(), cache: self.cache.get_usage() as u64 }
    }

    fn disk_bytes(&self) -> u64 {
        Family::ALL
            .into_iter()
            .filter_map(|f| self.family(f).ok())
            .filter_map(|h| self.db.property_int_value_cf(&h, "rocksdb.total-sst-files-size").ok().flatten())
            .sum()
    }

    fn range_bytes(&self, family: Family, from: &[u8], until: &[u8]) -> u64 {
        let Ok(handle) = self.family(family) else { return 0 };
        self.db.get_approximate_sizes_cf(&handle, &[Range::new(from, until)]).into_iter().sum()
    }
}

struct RocksCursor<'a> {
    iter: DBRawIterator<'a>,
    damage: &'a OnceLock<String>,
}

impl Cursor for RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.iter.seek(key);
    }

    fn advance(&mut self) {
        if self.iter.valid() {
            self.iter.next();
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.iter.item()
    }

    fn check(&self) -> Result<(), StorageError> {
        self.iter.status().map_err(|e| noted(self.damage, "read", &e))
    }
}

struct NoFamily(Family);

impl Cursor for NoFamily {
    fn seek(&mut self, _key: &[u8]) {}

    fn advance(&mut self) {}

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        None
    }

    fn check(&self) -> Result<(), StorageError> {
        Err(StorageError::corrupt("database", format!("column family {} is missing", self.0.name())))
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Pid, getpriority_process};

    use super::*;

    #[test]
    fn compactions_are_nice_and_flushes_are_not() {
        let folder = tempfile::tempdir().unwrap();
        let _open = RocksKv::open(folder.path(), &RocksConfig::default()).unwrap();
        let niceness = |name: &str| -> Vec<i32> {
            let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
            let named = threads.filter(|it| {
                std::fs::read_to_string(it.path().join("comm")).is_ok_and(|its| its.trim() == name)
            });
            let id = |it: std::fs::DirEntry| Pid::from_raw(it.file_name().to_str().unwrap().parse().unwrap());
            named.map(|it| getpriority_process(id(it)).unwrap()).collect()
        };
        let own = getpriority_process(None).unwrap();
        assert_eq!(
            ["rocksdb:low", "rocksdb:high"].map(niceness),
            [[(own + COMPACTION_NICENESS).min(19)], [own]]
        );
    }
}
