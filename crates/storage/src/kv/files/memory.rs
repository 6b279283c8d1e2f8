//! Day files in memory, for tests and the simulation.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use parking_lot::Mutex;

use super::Files;

/// In-memory files. Every change is durable at once, which is the worst case when a power cut rolls
/// back the database's records.
#[derive(Debug, Default)]
pub struct MemoryFiles(Mutex<Contents>);

#[derive(Debug, Default)]
struct Contents {
    files: BTreeMap<String, Vec<u8>>,
    read_bytes: u64,
    changes_left: Option<u64>,
}

impl Contents {
    fn file_bytes(&self, name: &str) -> io::Result<&Vec<u8>> {
        self.files
            .get(name)
            .ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn files_mut_unless_disk_full(&mut self) -> io::Result<&mut BTreeMap<String, Vec<u8>>> {
        if let Some(left) = &mut self.changes_left {
            *left = left.checked_sub(1).ok_or(ErrorKind::StorageFull)?;
        }
        Ok(&mut self.files)
    }
}

impl MemoryFiles {
    /// Lets `changes` more file modifications succeed and fails all later ones as on a full disk.
    /// `None` clears the fault.
    pub fn simulate_full_disk_after_changes(&self, changes: Option<u64>) {
        self.0.lock().changes_left = changes;
    }

    /// Returns the number of bytes read so far, including readahead.
    pub fn total_bytes_read(&self) -> u64 {
        self.0.lock().read_bytes
    }

    /// Changes the bytes of a file in place.
    pub fn corrupt_file(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(bytes) = self.0.lock().files.get_mut(name) {
            change(bytes);
        }
    }
}

impl Files for MemoryFiles {
    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.0
            .lock()
            .files_mut_unless_disk_full()?
            .entry(name.to_owned())
            .or_default()
            .extend_from_slice(bytes);
        Ok(())
    }

    fn rename_durably(&self, from: &str, to: &str) -> io::Result<()> {
        let mut contents = self.0.lock();
        let files = contents.files_mut_unless_disk_full()?;
        let bytes = files.remove(from).ok_or(ErrorKind::NotFound)?;
        files.insert(to.to_owned(), bytes);
        Ok(())
    }

    fn read_range(
        &self,
        name: &str,
        offset: u64,
        len: usize,
        readahead_bytes: u64,
    ) -> io::Result<Vec<u8>> {
        let mut contents = self.0.lock();
        contents.read_bytes += len as u64 + readahead_bytes;
        let bytes = contents
            .file_bytes(name)?
            .get(offset as usize..)
            .and_then(|rest| rest.get(..len));
        Ok(bytes.ok_or(ErrorKind::UnexpectedEof)?.to_vec())
    }

    fn evict_from_os_cache(&self, name: &str) -> io::Result<()> {
        self.file_size(name).map(drop)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().files_mut_unless_disk_full()?.remove(name);
        Ok(())
    }

    fn list_file_names(&self, prefix: &str) -> io::Result<Vec<String>> {
        Ok(self
            .0
            .lock()
            .files
            .keys()
            .filter(|name| name.starts_with(prefix))
            .cloned()
            .collect())
    }

    fn file_size(&self, name: &str) -> io::Result<u64> {
        Ok(self.0.lock().file_bytes(name)?.len() as u64)
    }

    fn link_durably(&self, name: &str, links: &[String]) -> io::Result<()> {
        let mut contents = self.0.lock();
        for link in links {
            let bytes = contents.file_bytes(name)?.clone();
            (contents.files_mut_unless_disk_full()?).insert(link.clone(), bytes);
        }
        Ok(())
    }

    fn export_by_hard_link(&self, name: &str, path: &Path) -> io::Result<()> {
        std::fs::write(path, self.0.lock().file_bytes(name)?)
    }

    fn import_by_hard_link(&self, path: &Path, name: &str) -> io::Result<()> {
        self.0
            .lock()
            .files_mut_unless_disk_full()?
            .insert(name.to_owned(), std::fs::read(path)?);
        Ok(())
    }
}
