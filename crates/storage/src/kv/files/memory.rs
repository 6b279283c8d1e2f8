//! Day files in memory, for tests and the simulation.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use parking_lot::Mutex;

use super::Files;

/// Files in memory. Every change is durable at once, which is the worst case beside records that a power cut takes back.
#[derive(Debug, Default)]
pub struct MemoryFiles(Mutex<Contents>);

#[derive(Debug, Default)]
struct Contents {
    files: BTreeMap<String, Vec<u8>>,
    read_bytes: u64,
    changes_left: Option<u64>,
}

impl Contents {
    fn get(&self, name: &str) -> io::Result<&Vec<u8>> {
        self.files.get(name).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn change(&mut self) -> io::Result<&mut BTreeMap<String, Vec<u8>>> {
        if let Some(left) = &mut self.changes_left {
            *left = left.checked_sub(1).ok_or(ErrorKind::StorageFull)?;
        }
        Ok(&mut self.files)
    }
}

impl MemoryFiles {
    /// Lets that many more changes succeed and fails the rest; `None` ends the fault.
    pub fn fail_after(&self, changes: Option<u64>) {
        self.0.lock().changes_left = changes;
    }

    /// Bytes read so far, readahead included.
    pub fn read_bytes(&self) -> u64 {
        self.0.lock().read_bytes
    }

    /// Changes the bytes of a file in place.
    pub fn corrupt(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(bytes) = self.0.lock().files.get_mut(name) {
            change(bytes);
        }
    }
}

impl Files for MemoryFiles {
    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().change()?.entry(name.to_owned()).or_default().extend_from_slice(bytes);
        Ok(())
    }

    fn commit(&self, from: &str, to: &str) -> io::Result<()> {
        let mut contents = self.0.lock();
        let files = contents.change()?;
        let bytes = files.remove(from).ok_or(ErrorKind::NotFound)?;
        files.insert(to.to_owned(), bytes);
        Ok(())
    }

    fn read(&self, name: &str, offset: u64, len: usize, ahead: u64) -> io::Result<Vec<u8>> {
        let mut contents = self.0.lock();
        contents.read_bytes += len as u64 + ahead;
        let bytes = contents.get(name)?.get(offset as usize..).and_then(|rest| rest.get(..len));
        Ok(bytes.ok_or(ErrorKind::UnexpectedEof)?.to_vec())
    }

    fn uncache(&self, name: &str) -> io::Result<()> {
        self.size(name).map(drop)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().change()?.remove(name);
        Ok(())
    }

    fn list(&self, prefix: &str) -> io::Result<Vec<String>> {
        Ok(self.0.lock().files.keys().filter(|name| name.starts_with(prefix)).cloned().collect())
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        Ok(self.0.lock().get(name)?.len() as u64)
    }

    fn link_out(&self, name: &str, path: &Path) -> io::Result<()> {
        std::fs::write(path, self.0.lock().get(name)?)
    }

    fn link_in(&self, path: &Path, name: &str) -> io::Result<()> {
        self.0.lock().change()?.insert(name.to_owned(), std::fs::read(path)?);
        Ok(())
    }
}
