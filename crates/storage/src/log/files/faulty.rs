//! In-memory WAL files for tests that fail as disks do: they lose unsynced data, tear writes at
//! sector boundaries, fail fsync and fill up. The seed determines all faults.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{LogFile, LogFiles};

/// The unit that a disk writes atomically, in bytes.
const SECTOR: usize = 512;

/// A disk fault to inject into the in-memory WAL files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The n-th sync from now (0 = the next) fails. As on Linux, its data is never persisted,
    /// although reads still see it.
    Sync(u32),
    /// The n-th write from now fails and writes nothing.
    Write(u32),
    /// Creating files fails for lack of space until [`FaultyFiles::clear_faults`].
    Full,
}

#[derive(Debug, Default)]
struct Content {
    /// The file content that reads return, including unsynced writes.
    visible: Vec<u8>,
    /// The file content that survives a power cut.
    durable: Vec<u8>,
    /// Sectors that were written and not yet synced.
    dirty: Vec<usize>,
}

#[derive(Debug, Default)]
struct Disk {
    /// The files that are currently visible.
    files: BTreeMap<String, Arc<Mutex<Content>>>,
    /// The directory entries that survive a power cut.
    durable_names: BTreeMap<String, Arc<Mutex<Content>>>,
    faults: Vec<Fault>,
    /// The number of injected faults triggered so far: failed syncs, failed writes and failed file
    /// creations.
    triggered: [u32; 3],
    syncs: u64,
    /// Whether a power cut or kill was simulated, after which all handles to this disk fail.
    is_powered_off: bool,
}

/// An in-memory directory with injectable faults. Clones share the same directory.
#[derive(Clone, Debug, Default)]
pub struct FaultyFiles {
    disk: Arc<Mutex<Disk>>,
}

impl FaultyFiles {
    /// Creates an empty directory without faults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Schedules `fault` to be triggered by a later file operation.
    pub fn inject_fault(&self, fault: Fault) {
        self.disk.lock().faults.push(fault);
    }

    /// Removes all scheduled faults.
    pub fn clear_faults(&self) {
        self.disk.lock().faults.clear();
    }

    /// Returns how many scheduled faults were triggered: (syncs, writes, creations).
    pub fn triggered_faults(&self) -> (u32, u32, u32) {
        let [syncs, writes, creations] = self.disk.lock().triggered;
        (syncs, writes, creations)
    }

    /// Returns the number of file syncs so far.
    pub fn sync_count(&self) -> u64 {
        self.disk.lock().syncs
    }

    /// Returns the directory as it would be after a power cut now. `keep(random)` decides whether
    /// each unsynced sector and each unsynced file name reached the disk, where `random` comes from
    /// a sequence seeded with `seed`. Handles of the old directory fail from now on.
    pub fn simulate_power_cut(&self, seed: u64, keep: impl Fn(u64) -> bool) -> Self {
        let mut disk = self.disk.lock();
        disk.is_powered_off = true;

        let mut state = seed | 1;
        let mut next_random = || {
            // Generates random numbers with xorshift64*, which is small and gives the same sequence
            // on every platform.
            state ^= state >> 12;
            state ^= state << 25;
            state ^= state >> 27;
            state.wrapping_mul(0x2545_f491_4f6c_dd1d)
        };

        let mut names = disk.durable_names.clone();
        for (name, file) in &disk.files {
            if !names.contains_key(name) && keep(next_random()) {
                names.insert(name.clone(), Arc::clone(file));
            }
        }

        let mut files = BTreeMap::new();
        for (name, file) in names {
            let file = file.lock();
            let mut surviving = file.durable.clone();
            let mut dirty = file.dirty.clone();
            dirty.sort_unstable();
            dirty.dedup();
            for sector in dirty {
                if !keep(next_random()) {
                    continue;
                }
                let range = sector * SECTOR..((sector + 1) * SECTOR).min(file.visible.len());
                if surviving.len() < range.end {
                    surviving.resize(range.end, 0);
                }
                surviving[range.clone()].copy_from_slice(&file.visible[range]);
            }
            let content = Content {
                visible: surviving.clone(),
                durable: surviving,
                dirty: Vec::new(),
            };
            files.insert(name, Arc::new(Mutex::new(content)));
        }

        Self {
            disk: Arc::new(Mutex::new(Disk {
                durable_names: files.clone(),
                files,
                ..Disk::default()
            })),
        }
    }

    /// Returns the directory as it would be after kill -9: all written data is visible, synced or
    /// not. Handles of the old directory fail from now on.
    pub fn simulate_process_kill(&self) -> Self {
        let mut disk = self.disk.lock();
        disk.is_powered_off = true;
        let copy = |file: &Arc<Mutex<Content>>| {
            let file = file.lock();
            let copy = Content {
                visible: file.visible.clone(),
                durable: file.durable.clone(),
                dirty: file.dirty.clone(),
            };
            Arc::new(Mutex::new(copy))
        };

        let files: BTreeMap<_, _> = disk
            .files
            .iter()
            .map(|(name, file)| (name.clone(), copy(file)))
            .collect();
        let durable_names = disk
            .durable_names
            .keys()
            .filter_map(|n| Some((n.clone(), Arc::clone(files.get(n)?))))
            .collect();
        Self {
            disk: Arc::new(Mutex::new(Disk {
                files,
                durable_names,
                ..Disk::default()
            })),
        }
    }

    /// Returns an independent copy of the directory and leaves this one usable.
    pub fn independent_copy(&self) -> Self {
        let copy = self.simulate_process_kill();
        self.disk.lock().is_powered_off = false;
        copy
    }

    /// Changes the bytes of a file directly, to simulate corruption such as a flipped bit or a
    /// zeroed tail.
    pub fn corrupt_file(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let disk = self.disk.lock();
        if let Some(file) = disk.files.get(name) {
            let mut file = file.lock();
            let mut bytes = std::mem::take(&mut file.visible);
            change(&mut bytes);
            file.durable.clone_from(&bytes);
            file.visible = bytes;
            file.dirty.clear();
        }
    }

    fn trigger_fault_if_due(&self, is_due: impl Fn(&mut Fault) -> bool, kind: usize) -> bool {
        let mut disk = self.disk.lock();
        let Some(position) = disk.faults.iter_mut().position(is_due) else {
            return false;
        };
        if disk.faults[position] != Fault::Full {
            disk.faults.remove(position);
        }
        disk.triggered[kind] += 1;
        true
    }

    fn check_powered_on(&self) -> io::Result<()> {
        if self.disk.lock().is_powered_off {
            Err(io::Error::other("the power was cut"))
        } else {
            Ok(())
        }
    }
}

/// Decrements `n` and returns whether it was already 0.
fn decrement_fault_countdown(n: &mut u32) -> bool {
    let was_zero = *n == 0;
    *n = n.saturating_sub(1);
    was_zero
}

impl LogFiles for FaultyFiles {
    fn list_names(&self) -> io::Result<Vec<String>> {
        self.check_powered_on()?;
        Ok(self.disk.lock().files.keys().cloned().collect())
    }

    fn create(&self, name: &str, size: u64) -> io::Result<Arc<dyn LogFile>> {
        self.check_powered_on()?;
        if self.trigger_fault_if_due(|f| matches!(f, Fault::Full), 2) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        let mut disk = self.disk.lock();
        if disk.files.contains_key(name) {
            return Err(io::Error::from(io::ErrorKind::AlreadyExists));
        }
        let size = usize::try_from(size).map_err(io::Error::other)?;
        let content = Arc::new(Mutex::new(Content {
            visible: vec![0; size],
            ..Content::default()
        }));
        disk.files.insert(name.to_owned(), Arc::clone(&content));
        Ok(Arc::new(FaultyFile {
            files: self.clone(),
            content,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogFile>> {
        self.check_powered_on()?;
        let disk = self.disk.lock();
        let content = disk.files.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(FaultyFile {
            files: self.clone(),
            content: Arc::clone(content),
        }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_powered_on()?;
        self.disk
            .lock()
            .files
            .remove(name)
            .map(|_| ())
            .ok_or(io::ErrorKind::NotFound.into())
    }

    fn copy_to_quarantine(&self, _name: &str) -> io::Result<()> {
        self.check_powered_on()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.check_powered_on()?;
        let mut disk = self.disk.lock();
        disk.durable_names = disk.files.clone();
        Ok(())
    }

    fn display_name(&self) -> String {
        "memory".to_owned()
    }
}

struct FaultyFile {
    files: FaultyFiles,
    content: Arc<Mutex<Content>>,
}

impl LogFile for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.files.check_powered_on()?;
        Ok(self.content.lock().visible.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.files.check_powered_on()?;
        let content = self.content.lock();
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = content
            .visible
            .get(start..start + buffer.len())
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.files.check_powered_on()?;
        if self.files.trigger_fault_if_due(
            |f| {
                if let Fault::Write(n) = f {
                    decrement_fault_countdown(n)
                } else {
                    false
                }
            },
            1,
        ) {
            return Err(io::Error::other("injected write error"));
        }

        let mut content = self.content.lock();
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let end = start + bytes.len();
        if content.visible.len() < end {
            content.visible.resize(end, 0);
        }
        content.visible[start..end].copy_from_slice(bytes);
        content.dirty.extend(start / SECTOR..end.div_ceil(SECTOR));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.files.check_powered_on()?;
        self.files.disk.lock().syncs += 1;
        let failed = self.files.trigger_fault_if_due(
            |f| {
                if let Fault::Sync(n) = f {
                    decrement_fault_countdown(n)
                } else {
                    false
                }
            },
            0,
        );
        let mut content = self.content.lock();
        if failed {
            content.dirty.clear();
            return Err(io::Error::other("injected fsync error"));
        }

        let mut dirty = std::mem::take(&mut content.dirty);
        dirty.sort_unstable();
        dirty.dedup();
        let Content {
            visible, durable, ..
        } = &mut *content;
        durable.resize(visible.len(), 0);
        for sector in dirty {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(visible.len());
            durable[range.clone()].copy_from_slice(&visible[range]);
        }
        Ok(())
    }
}
