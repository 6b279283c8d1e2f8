//! The file layer of the WAL: a small trait, implemented for the disk and for memory with injected
//! faults.
//!
//! It offers only the operations that an append-only log needs: create with reserved space, write
//! and read at an offset, fsync of a file and of the directory, and remove. It does not interpret
//! the bytes.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use faulty::{Fault, FaultyFiles};

mod faulty;

/// A directory of log files.
pub trait LogFiles: Send + Sync {
    /// Returns the file names in no particular order, without subdirectories.
    fn list_names(&self) -> io::Result<Vec<String>>;

    /// Creates a file of `size` zero bytes whose space is reserved, so that writing inside it later
    /// cannot fail for lack of space. It survives a power cut only after [`LogFile::sync`] and
    /// [`LogFiles::sync_dir`]. Fails when the name is taken.
    fn create(&self, name: &str, size: u64) -> io::Result<Arc<dyn LogFile>>;

    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Arc<dyn LogFile>>;

    /// Removes a file. Handles that are open stay readable.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Copies a file to the quarantine directory next to the log, for manual inspection.
    fn copy_to_quarantine(&self, name: &str) -> io::Result<()>;

    /// Fsyncs the directory, so that all file creations and removals so far survive a power cut.
    fn sync_dir(&self) -> io::Result<()>;

    /// Returns the name of this directory for use in messages.
    fn display_name(&self) -> String;
}

/// One segment file of the WAL.
pub trait LogFile: Send + Sync {
    /// Returns the file size in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `buffer` with the bytes at `offset`. Fails if the file ends before the buffer is full.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Returns once all written data, and the metadata needed to read it back, is durable.
    fn sync(&self) -> io::Result<()>;
}

/// Log files in a directory on disk.
#[derive(Debug)]
pub struct DiskFiles {
    dir: PathBuf,
}

impl DiskFiles {
    /// Opens the directory `dir`. If it is missing, creates it and fsyncs its parent.
    pub fn new(dir: &Path) -> io::Result<Self> {
        if !dir.try_exists()? {
            std::fs::create_dir_all(dir)?;
            if let Some(parent) = dir.parent() {
                File::open(parent)?.sync_all()?;
            }
        }
        Ok(Self {
            dir: dir.to_path_buf(),
        })
    }
}

impl LogFiles for DiskFiles {
    fn list_names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str, size: u64) -> io::Result<Arc<dyn LogFile>> {
        let path = self.dir.join(name);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        let reserved =
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, size) {
                // On file systems that cannot preallocate, only set the length.
                Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => file.set_len(size),
                other => other.map_err(io::Error::from),
            };
        if let Err(error) = reserved {
            drop(file);
            // Removes the incomplete file, so that it is not mistaken for a segment. A failed
            // removal is ignored in favour of the original error.
            let _ = std::fs::remove_file(&path);
            return Err(error);
        }
        Ok(Arc::new(DiskFile(file)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.dir.join(name))?;
        Ok(Arc::new(DiskFile(file)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn copy_to_quarantine(&self, name: &str) -> io::Result<()> {
        let quarantine_dir = self.dir.join("quarantine");
        std::fs::create_dir_all(&quarantine_dir)?;
        let copy = quarantine_dir.join(name);
        std::fs::copy(self.dir.join(name), &copy)?;
        File::open(&copy)?.sync_all()?;
        File::open(&quarantine_dir)?.sync_all()
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    fn display_name(&self) -> String {
        self.dir.display().to_string()
    }
}

#[derive(Debug)]
struct DiskFile(File);

impl LogFile for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}
