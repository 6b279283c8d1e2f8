//! The store on RocksDB. RocksDB's write-ahead log is off, all families are flushed atomically, and
//! checksums are verified on every read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock};

use prometheus_client::metrics::counter::Counter;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamilyDescriptor, CompactOptions,
    DB, DBCompressionType, DBRawIterator, Env, ErrorKind, FlushOptions, LiveFile, LogLevel,
    Options, Range, ReadOptions, WriteBatch, WriteOptions,
};
use rustix::fs::{Advice, fadvise};

use super::files::DiskFiles;
use super::{Batch, Change, Cursor, Family, Files, Kv, KvMemory, PageVersions, Record};
use crate::StorageError;

/// The disk space in bytes that must stay free beyond the written data, for manifests and a running
/// compaction.
const RESERVE_BYTES: u64 = 16 << 20;
/// The disk space in bytes that a flush needs for RocksDB's manifest. It must stay free even when
/// the rest of [`RESERVE_BYTES`] is used.
const MANIFEST_RESERVE_BYTES: u64 = 1 << 20;

/// Memory bounds of a [`RocksKv`].
#[derive(Clone, Copy, Debug)]
pub struct RocksConfig {
    /// The capacity in bytes of the cache of decompressed blocks.
    pub cache_bytes: usize,
    /// The size in bytes of each column family's write buffer (memtable).
    pub write_buffer_bytes: usize,
    /// The number of concurrent compactions. The first database opened in a process sets it for all
    /// databases.
    pub compaction_threads: usize,
}

impl Default for RocksConfig {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            write_buffer_bytes: 32 << 20,
            compaction_threads: 1,
        }
    }
}

/// A key-value store backed by RocksDB.
pub struct RocksKv {
    db: DB,
    cache: Cache,
    cache_bytes: usize,
    versions: PageVersions,
    day_files: Arc<DiskFiles>,
    /// The first error after which RocksDB accepts no writes until it is reopened.
    fatal_error: OnceLock<String>,
    corruptions: Corruptions,
}

impl std::fmt::Debug for RocksKv {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksKv")
            .field("path", &self.db.path())
            .finish()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenMode {
    Normal,
    Salvage,
    ReadOnly,
}

impl RocksKv {
    /// Opens or creates the database in `dir`.
    pub fn open(dir: &Path, config: &RocksConfig) -> Result<Self, StorageError> {
        Self::open_with_mode(dir, config, OpenMode::Normal)
    }

    /// Opens an existing, possibly corrupt database in `dir` to read its intact parts.
    pub fn open_for_salvage(dir: &Path, config: &RocksConfig) -> Result<Self, StorageError> {
        Self::open_with_mode(dir, config, OpenMode::Salvage)
    }

    /// Opens an existing database without changing any file.
    pub(crate) fn open_read_only(dir: &Path) -> Result<Self, StorageError> {
        Self::open_with_mode(dir, &RocksConfig::default(), OpenMode::ReadOnly)
    }

    fn open_with_mode(
        dir: &Path,
        config: &RocksConfig,
        mode: OpenMode,
    ) -> Result<Self, StorageError> {
        let for_salvage = mode == OpenMode::Salvage;
        if !for_salvage {
            ensure_rocksdb_current_file_exists(dir)?;
        }

        let threads = config.compaction_threads.clamp(1, 256) as i32;
        if mode != OpenMode::ReadOnly {
            start_compaction_threads(threads);
        }

        let mut options = Options::default();
        options.create_if_missing(mode == OpenMode::Normal);
        options.create_missing_column_families(mode == OpenMode::Normal);
        // Disable compactions when salvaging a corrupt database, because a compaction that reads a
        // corrupt block would stop the database.
        options.set_disable_auto_compactions(for_salvage);
        options.set_atomic_flush(true);
        options.set_paranoid_checks(!for_salvage);
        // RocksDB uses a quarter of the background jobs, and at least one, for flushes, so those
        // are added to the compaction threads.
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
        // After a full disk, RocksDB stays read-only until there is disk space for the largest
        // write buffer of any column family. The default column family, which stays empty, must
        // therefore not have a larger buffer than the others.
        let mut default_family_options = Options::default();
        default_family_options.set_write_buffer_size(1 << 20);
        let families = Family::ALL
            .map(|family| {
                ColumnFamilyDescriptor::new(
                    family.name(),
                    column_family_options(family, config, &cache),
                )
            })
            .into_iter()
            .chain([ColumnFamilyDescriptor::new(
                "default",
                default_family_options,
            )]);

        let db = match mode {
            OpenMode::ReadOnly => DB::open_cf_descriptors_read_only(&options, dir, families, false),
            OpenMode::Normal | OpenMode::Salvage => {
                DB::open_cf_descriptors(&options, dir, families)
            }
        };
        let db = db.map_err(|error| {
            let message = error.to_string();
            // A table file that RocksDB's manifest lists but that is missing also counts as
            // corruption.
            if error.kind() == ErrorKind::Corruption || message.contains("No such file") {
                return StorageError::corrupt(format!("database {}", dir.display()), message);
            }
            StorageError::Open {
                path: dir.display().to_string(),
                message,
            }
        })?;

        Ok(Self {
            db,
            cache,
            cache_bytes: config.cache_bytes,
            versions: PageVersions::default(),
            day_files: Arc::new(DiskFiles::new(dir)),
            fatal_error: OnceLock::new(),
            corruptions: Corruptions::default(),
        })
    }

    /// Creates a database in `dir` from hard links to this one's files, except those that match
    /// `is_excluded`. Keys that the excluded files had replaced or removed reappear.
    pub fn clone_without_files(
        &self,
        dir: &Path,
        config: &RocksConfig,
        is_excluded: impl Fn(&str) -> bool,
    ) -> Result<Self, StorageError> {
        let create_error = |e: std::io::Error| StorageError::Io {
            what: format!("create {}", dir.display()),
            message: e.to_string(),
            full: e.kind() == std::io::ErrorKind::StorageFull,
        };

        if dir.try_exists().map_err(create_error)? {
            std::fs::remove_dir_all(dir).map_err(create_error)?;
        }
        std::fs::create_dir(dir).map_err(create_error)?;

        for file in self
            .db
            .live_files()
            .map_err(|e| convert_rocksdb_error("list files", &e))?
        {
            let name = file.name.trim_start_matches('/');
            if !is_excluded(name) {
                std::fs::hard_link(self.db.path().join(name), dir.join(name))
                    .map_err(create_error)?;
            }
        }

        DB::repair(&Options::default(), dir).map_err(|e| convert_rocksdb_error("repair", &e))?;
        Self::open(dir, config)
    }

    /// Creates a database in the empty directory `dir` that has only the table file at `path`.
    pub(crate) fn open_table_file(path: &Path, dir: &Path) -> Result<Self, StorageError> {
        let linked = std::fs::hard_link(path, dir.join(path.file_name().unwrap_or_default()));
        linked
            .map_err(|it| StorageError::from_io_error(format!("link {}", path.display()), &it))?;
        DB::repair(&Options::default(), dir).map_err(|e| convert_rocksdb_error("repair", &e))?;
        Self::open(dir, &RocksConfig::default())
    }

    /// Hard-links the day files into the database in `dir`.
    pub(crate) fn link_day_files(&self, dir: &Path) -> Result<(), StorageError> {
        self.day_files.create_checkpoint(dir, || Ok(()))
    }

    /// Fails if the disk lacks space for the data about to be written. After running into a full
    /// disk, RocksDB rejects every write until it has recovered, so that is prevented here.
    fn ensure_disk_space(&self, operation: &str, bytes: u64) -> Result<(), StorageError> {
        self.ensure_disk_space_with_reserve(operation, bytes, RESERVE_BYTES)
    }

    fn ensure_disk_space_with_reserve(
        &self,
        operation: &str,
        bytes: u64,
        reserve: u64,
    ) -> Result<(), StorageError> {
        let stat = rustix::fs::statvfs(self.db.path()).map_err(|e| StorageError::Io {
            what: format!("database: {operation}"),
            message: format!("failed to get free space: {e}"),
            full: false,
        })?;

        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        if free < bytes.saturating_add(reserve) {
            return Err(StorageError::Io {
                what: format!("database: {operation}"),
                message: format!(
                    "{free} bytes are free on the disk, {bytes} and a reserve of {reserve} are needed"
                ),
                full: true,
            });
        }
        Ok(())
    }

    /// Fails once RocksDB has stopped after a fatal error, so that rejected writes do not pile up
    /// inside RocksDB.
    fn ensure_no_fatal_error(&self, operation: &str) -> Result<(), StorageError> {
        let Some(message) = self.fatal_error() else {
            return Ok(());
        };
        Err(StorageError::Io {
            what: format!("database: {operation}"),
            message,
            full: false,
        })
    }

    /// Converts the error of a write. Corruption and I/O errors other than a full disk are recorded
    /// as fatal.
    fn convert_write_error_and_record_if_fatal(
        &self,
        operation: &str,
        error: &rocksdb::Error,
    ) -> StorageError {
        let failure = self.corruptions.convert_and_record(operation, error);
        if matches!(error.kind(), ErrorKind::Corruption | ErrorKind::IOError)
            && !failure.is_disk_full()
        {
            let message = format!("{failure} (see LOG in {})", self.db.path().display());
            if self.fatal_error.set(message).is_ok() {
                tracing::error!(
                    error = %failure, path = %self.db.path().display(),
                    "the database has stopped and accepts no more writes; repair its directory (isobar tsdb salvage) or fetch \
                     its data from other nodes"
                );
            }
        }
        failure
    }

    fn cursor_with_options(
        &self,
        family: Family,
        mut options: ReadOptions,
    ) -> Box<dyn Cursor + '_> {
        options.set_verify_checksums(true);
        match self.column_family_handle(family) {
            Ok(handle) => {
                let iter = self.db.raw_iterator_cf_opt(&handle, options);
                Box::new(RocksCursor {
                    iter,
                    corruptions: &self.corruptions,
                })
            }
            Err(_) => Box::new(MissingFamilyCursor(family)),
        }
    }

    /// Returns the names of the table files that hold keys of the column family `family` from
    /// `from` to `until` (excluded).
    pub(crate) fn table_files_in_range(
        &self,
        family: Family,
        from: &[u8],
        until: &[u8],
    ) -> Result<BTreeSet<String>, StorageError> {
        let live_files = self
            .db
            .live_files()
            .map_err(|e| convert_rocksdb_error("list files", &e))?;
        let overlaps = |file: &LiveFile| {
            file.column_family_name == family.name()
                && file.start_key.as_deref().is_none_or(|first| first < until)
                && file.end_key.as_deref().is_none_or(|last| last >= from)
        };
        Ok(live_files
            .into_iter()
            .filter(overlaps)
            .map(|file| file.name)
            .collect())
    }

    fn flush_keeping_disk_reserve(&self, reserve: u64) -> Result<(), StorageError> {
        self.ensure_no_fatal_error("flush")?;
        self.ensure_disk_space_with_reserve("flush", self.unflushed_bytes(), reserve)?;
        let handles = Family::ALL
            .into_iter()
            .map(|f| self.column_family_handle(f))
            .collect::<Result<Vec<_>, _>>()?;
        let handles: Vec<_> = handles.iter().collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db
            .flush_cfs_opt(&handles, &options)
            .map_err(|e| self.convert_write_error_and_record_if_fatal("flush", &e))
    }

    /// Returns an upper bound on the bytes that a flush would write.
    fn unflushed_bytes(&self) -> u64 {
        Family::ALL
            .into_iter()
            .filter_map(|f| self.column_family_handle(f).ok())
            .filter_map(|h| {
                self.db
                    .property_int_value_cf(&h, "rocksdb.cur-size-all-mem-tables")
                    .ok()
                    .flatten()
            })
            .sum()
    }

    fn column_family_handle(
        &self,
        family: Family,
    ) -> Result<Arc<rocksdb::BoundColumnFamily<'_>>, StorageError> {
        self.db.cf_handle(family.name()).ok_or_else(|| {
            StorageError::corrupt(
                "database",
                format!("column family {} is missing", family.name()),
            )
        })
    }
}

/// The nice increment of compaction threads. They get a fifth of the CPU share of a write thread
/// and twice that of a query thread. RocksDB's own lowering (to 19) would let queries starve them
/// until writes stall.
const COMPACTION_NICENESS: i32 = 7;

/// Starts the compaction threads for all databases of the process. They are spawned from a reniced
/// thread and inherit its priority.
fn start_compaction_threads(threads: i32) {
    static STARTED: Once = Once::new();
    let start = move || -> std::io::Result<()> {
        rustix::process::nice(COMPACTION_NICENESS)?;
        Env::new()
            .map_err(std::io::Error::other)?
            .set_low_priority_background_threads(threads);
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

/// Fails if `dir` has table files but no `CURRENT`. RocksDB would treat it as a new database and
/// delete those files.
fn ensure_rocksdb_current_file_exists(dir: &Path) -> Result<(), StorageError> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names: Vec<_> = files.map(|entry| entry.file_name()).collect();
    let has_file = |suffix: &str| {
        names
            .iter()
            .any(|name| name.to_string_lossy().ends_with(suffix))
    };
    if has_file(".sst") && !has_file("CURRENT") {
        return Err(StorageError::corrupt(
            format!("database {}", dir.display()),
            "its file CURRENT is missing",
        ));
    }
    Ok(())
}

/// The corrupt blocks that reads and writes have found.
#[derive(Default)]
struct Corruptions {
    first: OnceLock<String>,
    count: Counter,
}

impl Corruptions {
    /// Converts the error of a read or write, and records it if it is corruption.
    fn convert_and_record(&self, operation: &str, error: &rocksdb::Error) -> StorageError {
        let failure = convert_rocksdb_error(operation, error);
        if error.kind() == ErrorKind::Corruption {
            self.count.inc();
            self.first.get_or_init(|| {
                tracing::error!(error = %failure, "found a corrupt block in the database");
                failure.to_string()
            });
        }
        failure
    }
}

fn column_family_options(family: Family, config: &RocksConfig, cache: &Cache) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_block_size(if family == Family::Pages {
        32 << 10
    } else {
        16 << 10
    });
    if family == Family::Pages {
        // A seek scans linearly from a RocksDB restart point to its key. Pages are kilobytes long,
        // so each step misses the CPU cache, and a short interval saves steps.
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

fn convert_rocksdb_error(operation: &str, error: &rocksdb::Error) -> StorageError {
    let message = error.to_string();
    match error.kind() {
        ErrorKind::Corruption => StorageError::corrupt(format!("database ({operation})"), message),
        _ => {
            let full = message.contains("No space left")
                || message.contains("NoSpace")
                || message.contains("Space limit");
            StorageError::Io {
                what: format!("database: {operation}"),
                message,
                full,
            }
        }
    }
}

impl Kv for RocksKv {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.db
            .get_cf(&self.column_family_handle(family)?, key)
            .map_err(|e| self.corruptions.convert_and_record("get", &e))
    }

    fn open_cursor(&self, family: Family) -> Box<dyn Cursor + '_> {
        self.cursor_with_options(family, ReadOptions::default())
    }

    fn open_uncached_cursor(&self, family: Family) -> Box<dyn Cursor + '_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.cursor_with_options(family, options)
    }

    fn evict_from_caches(
        &self,
        family: Family,
        from: &[u8],
        until: &[u8],
    ) -> Result<(), StorageError> {
        for name in self.table_files_in_range(family, from, until)? {
            let file = std::fs::File::open(self.db.path().join(name.trim_start_matches('/')));
            // Failing to open the table file is harmless: a compaction may have replaced it in the
            // meantime.
            if let Err(error) = file.and_then(|file| Ok(fadvise(&file, 0, None, Advice::DontNeed)?))
            {
                tracing::debug!(%error, %name, "failed to evict a file from the OS page cache");
            }
        }

        // RocksDB can neither bypass its cache for a read nor evict a key range, so the whole cache
        // is cleared.
        let mut cache = self.cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(self.cache_bytes);
        Ok(())
    }

    fn day_files(&self) -> Arc<dyn Files> {
        Arc::clone(&self.day_files) as _
    }

    fn storage_page_write_versions(&self) -> &PageVersions {
        &self.versions
    }

    fn write(&self, batch: Batch) -> Result<(), StorageError> {
        let _writing = self.versions.begin_page_batch_write(&batch);
        self.ensure_no_fatal_error("write")?;

        // Free disk space is checked only if the write may trigger a flush of the memtables. Small
        // writes do not, and are accepted even on a full disk.
        let change_bytes = |change: &Change| match change {
            Change::Put(_, key, value) => (key.len() + value.len()) as u64,
            Change::Delete(..) | Change::DeleteRange(..) => 64,
        };
        let in_memory =
            self.unflushed_bytes() + batch.changes.iter().map(change_bytes).sum::<u64>();
        let frees_space = batch
            .changes
            .iter()
            .all(|change| matches!(change, Change::DeleteRange(..)));
        if in_memory >= RESERVE_BYTES && !frees_space {
            self.ensure_disk_space("write", in_memory)?;
        }

        let mut changes = WriteBatch::default();
        // Each change is freed as soon as it is copied, because the batch of a shard's flush has
        // hundreds of thousands of changes.
        for change in batch.changes {
            match change {
                Change::Put(family, key, value) => {
                    changes.put_cf(&self.column_family_handle(family)?, key, value)
                }
                Change::Delete(family, key) => {
                    changes.delete_cf(&self.column_family_handle(family)?, key)
                }
                Change::DeleteRange(family, from, until) => {
                    changes.delete_range_cf(
                        &self.column_family_handle(family)?,
                        from.as_slice(),
                        until.as_slice(),
                    );
                }
            }
        }

        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db
            .write_opt(changes, &options)
            .map_err(|e| self.convert_write_error_and_record_if_fatal("write", &e))
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.flush_keeping_disk_reserve(RESERVE_BYTES)
    }

    fn flush_using_reserved_disk_space(&self) -> Result<(), StorageError> {
        self.flush_keeping_disk_reserve(MANIFEST_RESERVE_BYTES)
    }

    fn drop_range(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        let _writing = self.versions.begin_write_to_all_pages();
        let handle = self.column_family_handle(family)?;
        self.db
            .delete_file_in_range_cf(&handle, from, until)
            .map_err(|e| convert_rocksdb_error("drop files", &e))?;
        let mut batch = Batch::default();
        batch.delete_range(family, from.to_vec(), until.to_vec());
        self.write(batch)
    }

    fn compact_range(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        // Flushes the memtables first, because RocksDB only compacts data that is in table files.
        self.flush()?;
        let handle = self.column_family_handle(family)?;
        let mut old_files = self.table_files_in_range(family, from, until)?;

        let mut options = CompactOptions::default();
        // Force compaction of RocksDB's bottommost level too, because the deleted data is still
        // stored there.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        // RocksDB does not report a failed compaction. Rewritten files get new names, so any old
        // name that remains shows a failure. Beside automatic compactions, one pass can miss a file.
        for _ in 0..3 {
            self.db
                .compact_range_cf_opt(&handle, Some(from), Some(until), &options);
            let files = self.table_files_in_range(family, from, until)?;
            old_files.retain(|name| files.contains(name));
            if old_files.is_empty() {
                return Ok(());
            }
        }

        // If a corrupt block made the compaction fail, RocksDB has stopped, and this empty write
        // returns that error.
        self.write(Batch::default())?;
        Err(StorageError::Io {
            what: "database: compact".into(),
            message: format!(
                "{} could not be rewritten, see LOG in {}",
                Vec::from_iter(old_files).join(", "),
                self.db.path().display()
            ),
            full: self.ensure_disk_space("compact", 0).is_err(),
        })
    }

    fn list_replaced_files(&self) -> Result<Vec<PathBuf>, StorageError> {
        let list = || -> std::io::Result<Vec<PathBuf>> {
            let entries = std::fs::read_dir(self.db.path())?;
            entries.map(|entry| Ok(entry?.path())).collect()
        };
        let mut paths = list()
            .map_err(|it| StorageError::from_io_error("list the database".to_owned(), &it))?;
        let live = (self.db.live_files()).map_err(|it| convert_rocksdb_error("list files", &it))?;
        let live = BTreeSet::from_iter(
            live.iter()
                .map(|it| self.db.path().join(it.name.trim_start_matches('/'))),
        );
        paths.retain(|path| path.extension().is_some_and(|it| it == "sst") && !live.contains(path));
        Ok(paths)
    }

    fn fatal_error(&self) -> Option<String> {
        self.fatal_error.get().cloned()
    }

    fn first_corruption(&self) -> Option<String> {
        self.corruptions.first.get().cloned()
    }

    fn corruption_counter(&self) -> &Counter {
        &self.corruptions.count
    }

    fn create_checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        self.ensure_disk_space("checkpoint", self.unflushed_bytes())?;
        let checkpoint =
            Checkpoint::new(&self.db).map_err(|e| convert_rocksdb_error("checkpoint", &e))?;
        self.day_files.create_checkpoint(dir, || {
            checkpoint
                .create_checkpoint(dir)
                .map_err(|e| convert_rocksdb_error("checkpoint", &e))
        })
    }

    fn memory_usage(&self) -> KvMemory {
        KvMemory {
            write_buffers: self.unflushed_bytes(),
            cache: self.cache.get_usage() as u64,
        }
    }

    fn disk_bytes(&self) -> u64 {
        Family::ALL
            .into_iter()
            .filter_map(|f| self.column_family_handle(f).ok())
            .filter_map(|h| {
                self.db
                    .property_int_value_cf(&h, "rocksdb.total-sst-files-size")
                    .ok()
                    .flatten()
            })
            .sum()
    }

    fn disk_bytes_in_range(&self, family: Family, from: &[u8], until: &[u8]) -> u64 {
        let Ok(handle) = self.column_family_handle(family) else {
            return 0;
        };
        self.db
            .get_approximate_sizes_cf(&handle, &[Range::new(from, until)])
            .into_iter()
            .sum()
    }
}

struct RocksCursor<'a> {
    iter: DBRawIterator<'a>,
    corruptions: &'a Corruptions,
}

impl Cursor for RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.iter.seek(key);
    }

    fn move_to_next_key(&mut self) {
        if self.iter.valid() {
            self.iter.next();
        }
    }

    fn current_record(&self) -> Result<Option<Record<'_>>, StorageError> {
        match self.iter.item() {
            Some(record) => Ok(Some(record)),
            // RocksDB has no current key after an error either, and forgets it at the next seek.
            None => (self.iter.status())
                .map(|()| None)
                .map_err(|e| self.corruptions.convert_and_record("read", &e)),
        }
    }
}

struct MissingFamilyCursor(Family);

impl Cursor for MissingFamilyCursor {
    fn seek(&mut self, _key: &[u8]) {}

    fn move_to_next_key(&mut self) {}

    fn current_record(&self) -> Result<Option<Record<'_>>, StorageError> {
        Err(StorageError::corrupt(
            "database",
            format!("column family {} is missing", self.0.name()),
        ))
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Pid, getpriority_process};

    use super::*;

    /// The test runner fails a test whose process aborts after it.
    #[test]
    #[allow(unsafe_code, reason = "only a C handler runs during the exit")]
    fn a_database_can_be_closed_while_the_process_exits() {
        type Open = (RocksKv, tempfile::TempDir);
        static OPEN: parking_lot::Mutex<Option<Open>> = parking_lot::Mutex::new(None);
        extern "C" fn close() {
            drop(OPEN.lock().take());
        }
        // Handlers run in reverse order, so this one follows the destructors of the statics that
        // opening a database creates.
        // SAFETY: `close` is a function without arguments that lives as long as the process.
        assert_eq!(unsafe { libc::atexit(close) }, 0);
        let dir = tempfile::tempdir().unwrap();
        let database = RocksKv::open(dir.path(), &RocksConfig::default()).unwrap();
        *OPEN.lock() = Some((database, dir));
    }

    #[test]
    fn compaction_threads_run_at_lower_priority_than_flush_threads() {
        let dir = tempfile::tempdir().unwrap();
        let _open = RocksKv::open(dir.path(), &RocksConfig::default()).unwrap();

        let niceness = |name: &str| -> Vec<i32> {
            let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
            let named = threads.filter(|task| {
                std::fs::read_to_string(task.path().join("comm"))
                    .is_ok_and(|comm| comm.trim() == name)
            });
            let id = |task: std::fs::DirEntry| {
                Pid::from_raw(task.file_name().to_str().unwrap().parse().unwrap())
            };
            named
                .map(|task| getpriority_process(id(task)).unwrap())
                .collect()
        };

        let process_niceness = getpriority_process(None).unwrap();
        assert_eq!(
            ["rocksdb:low", "rocksdb:high"].map(niceness),
            [
                [(process_niceness + COMPACTION_NICENESS).min(19)],
                [process_niceness]
            ]
        );
    }
}
