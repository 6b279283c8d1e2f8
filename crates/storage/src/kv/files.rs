//! The directory of day files, which belongs to the database. No file is kept open: a node has tens
//! of thousands.

mod memory;

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use parking_lot::RwLock;
use rustix::fs::{Advice, fadvise};

use crate::StorageError;

pub use memory::MemoryFiles;

/// A set of immutable files, addressed by name.
pub trait Files: Send + Sync + Debug {
    /// Appends to a file, which is created if it is missing, and fsyncs it.
    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Renames a file to its final name. The rename is durable when this returns.
    fn rename_durably(&self, from: &str, to: &str) -> io::Result<()>;
    /// Reads `len` bytes at `offset` of file `name`. Only the following `readahead_bytes` are
    /// prefetched from the disk.
    fn read_range(
        &self,
        name: &str,
        offset: u64,
        len: usize,
        readahead_bytes: u64,
    ) -> io::Result<Vec<u8>>;
    /// Evicts a file from the OS page cache.
    fn evict_from_os_cache(&self, name: &str) -> io::Result<()>;
    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Returns the file names that begin with `prefix`.
    fn list_file_names(&self, prefix: &str) -> io::Result<Vec<String>>;
    /// Returns the size of a file in bytes.
    fn file_size(&self, name: &str) -> io::Result<u64>;
    /// Gives the file `name` the further names `links`, which must not exist. They are durable when
    /// this returns.
    fn link_durably(&self, name: &str, links: &[String]) -> io::Result<()>;

    /// Hard-links the file `name` to `path`, which must not exist.
    fn export_by_hard_link(&self, name: &str, path: &Path) -> io::Result<()>;
    /// Hard-links the fsynced file at `path` into this set of files as `name`. The link is durable
    /// when this returns.
    fn import_by_hard_link(&self, path: &Path, name: &str) -> io::Result<()>;
}

/// The files in `days/` of a database's directory.
#[derive(Debug)]
pub(crate) struct DiskFiles {
    dir: PathBuf,
    /// Keeps day files from being removed while an on-disk copy of the database (a checkpoint) is
    /// made, so that the copy gets every file that its records refer to. Making the copy takes the
    /// write lock.
    removal_lock: RwLock<()>,
}

impl DiskFiles {
    pub(super) fn new(database: &Path) -> Self {
        Self::in_dir(&database.join("days"))
    }

    pub(crate) fn in_dir(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            removal_lock: RwLock::default(),
        }
    }

    /// Runs `copy_records`, and then hard-links all complete day files into the directory of the
    /// target `database`.
    pub(super) fn create_checkpoint(
        &self,
        database: &Path,
        copy_records: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let _no_removal = self.removal_lock.write();
        copy_records()?;

        let link = || {
            let target = Self::new(database);
            let mut names = self.list_file_names("")?;
            names.retain(|name| name.ends_with(crate::day_file::SUFFIX));
            if names.is_empty() {
                return Ok(());
            }
            target.create_dir()?;
            names
                .iter()
                .try_for_each(|name| self.export_by_hard_link(name, &target.dir.join(name)))?;
            target.sync_dir()
        };
        link().map_err(|error| {
            StorageError::from_io_error(
                format!("link day files into {}", database.display()),
                &error,
            )
        })
    }

    fn create_dir(&self) -> io::Result<()> {
        match fs::create_dir(&self.dir) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    /// Fsyncs the directory and its parent, because the directory itself may be new.
    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()?;
        File::open(self.dir.join(".."))?.sync_all()
    }
}

impl Files for DiskFiles {
    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.create_dir()?;
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.join(name))?;
        file.write_all(bytes)?;
        file.sync_data()
    }

    fn rename_durably(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.dir.join(from), self.dir.join(to))?;
        self.sync_dir()
    }

    fn read_range(
        &self,
        name: &str,
        offset: u64,
        len: usize,
        readahead_bytes: u64,
    ) -> io::Result<Vec<u8>> {
        let file = File::open(self.dir.join(name))?;
        // Disables the kernel's readahead, which would read the data of unrelated metrics that
        // follow in the day file.
        fadvise(&file, 0, None, Advice::Random)?;
        if readahead_bytes > 0 {
            fadvise(
                &file,
                offset,
                NonZeroU64::new(len as u64 + readahead_bytes),
                Advice::WillNeed,
            )?;
        }
        let mut bytes = vec![0; len];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn evict_from_os_cache(&self, name: &str) -> io::Result<()> {
        Ok(fadvise(
            File::open(self.dir.join(name))?,
            0,
            None,
            Advice::DontNeed,
        )?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let _no_checkpoint = self.removal_lock.read();
        match fs::remove_file(self.dir.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn list_file_names(&self, prefix: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut names = Vec::new();
        for entry in entries {
            names.extend(
                entry?
                    .file_name()
                    .into_string()
                    .ok()
                    .filter(|name| name.starts_with(prefix)),
            );
        }
        Ok(names)
    }

    fn file_size(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.dir.join(name))?.len())
    }

    fn link_durably(&self, name: &str, links: &[String]) -> io::Result<()> {
        (links.iter()).try_for_each(|link| self.export_by_hard_link(name, &self.dir.join(link)))?;
        File::open(&self.dir)?.sync_all()
    }

    fn export_by_hard_link(&self, name: &str, path: &Path) -> io::Result<()> {
        fs::hard_link(self.dir.join(name), path)
    }

    fn import_by_hard_link(&self, path: &Path, name: &str) -> io::Result<()> {
        self.create_dir()?;
        let inode = fs::metadata(path)?.ino();
        if fs::metadata(self.dir.join(name)).is_ok_and(|existing| existing.ino() == inode) {
            return self.sync_dir();
        }

        let temporary = format!("{name}.link");
        self.remove(&temporary)?;
        fs::hard_link(path, self.dir.join(&temporary))?;
        self.rename_durably(&temporary, name)
    }
}
