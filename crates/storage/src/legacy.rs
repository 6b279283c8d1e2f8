//! Reads a data directory of an earlier version without changing a byte of it, so that the program
//! that wrote it can still use it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use model::seam::Clock;
use prometheus_client::registry::Registry;

use crate::kv::RocksKv;
use crate::log::{DiskFiles, LogConfig, LogError, LogFile, LogFiles, Wal};
use crate::{StorageError, Store, StoreConfig};

/// Opens the database in `dir`. Writes to it fail.
pub fn open_store_unchanged(dir: &Path) -> Result<Arc<Store>, StorageError> {
    let kv = Arc::new(RocksKv::open_read_only(dir)?);
    Store::open_on_key_value_backend(kv, StoreConfig::default(), &mut Registry::default())
}

/// Opens the WAL in `files`. Writes to it are discarded.
pub fn open_wal_unchanged(files: DiskFiles, clock: Arc<dyn Clock>) -> Result<Arc<Wal>, LogError> {
    let files = Arc::new(Unchanged(files));
    Wal::open_with_manual_flush(files, LogConfig::default(), clock, &mut Registry::default())
}

/// Discards writes, because opening a WAL rewrites its end.
struct Unchanged<T>(T);

impl LogFiles for Unchanged<DiskFiles> {
    fn list_names(&self) -> io::Result<Vec<String>> {
        self.0.list_names()
    }

    fn create(&self, _: &str, _: u64) -> io::Result<Arc<dyn LogFile>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogFile>> {
        Ok(Arc::new(Unchanged(self.0.open(name)?)))
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn copy_to_quarantine(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }

    fn display_name(&self) -> String {
        self.0.display_name()
    }
}

impl LogFile for Unchanged<Arc<dyn LogFile>> {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
