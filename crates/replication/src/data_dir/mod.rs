//! The data directory: layout, lock, identity, and the checks before it is opened.
//!
//! ```text
//! data/LOCK         locked while a process uses the directory
//!      NODE         the node's identity: text, one `key value` per line, a checksum on the last
//!      RESERVE      space reserved for opening on a full disk
//!      log/         the WAL
//!      db/          storage's database, with the day files in days/
//!      incoming/    snapshots being fetched from other nodes, one directory per replica
//!      OTHERS, DAMAGED, damaged/   see `corruption`
//! ```
//!
//! Only the owner may read the directory. NODE also reveals whether it is a copy: it holds its own creation time, which no
//! copy tool can preserve. It also holds the directory's age, which the other members know too, so restoring an older state
//! of the whole disk restores an older age. `membership::stale_dir` acts on both.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use model::NodeId;
use parking_lot::Mutex;

use crate::ReplicationError;
use crate::meta::members::Member;

pub(crate) mod corruption;
mod node_file;
pub(crate) mod secret;

use node_file::{OLD_FORMAT, born, read_identity, write_node};
pub(crate) use node_file::{write_identity, write_synced};

/// The name of a cluster that was given none.
const DEFAULT_NAME: &str = "isobar";

/// Space kept in a file, so that the folder can be opened when the disk is full: the database writes a little then.
const RESERVE_BYTES: u64 = 32 << 20;
/// Free space below which opening takes the reserve.
const OPENING_BYTES: u64 = 16 << 20;

/// There while a folder is made a cluster of its own.
const RECOVERING: &str = "RECOVERING";
/// Holds the downloads of a restore until it is complete.
pub(crate) const RESTORING: &str = "restoring";

/// What the folder knows about who it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's name.
    pub cluster_name: String,
    /// Whether somebody chose that name.
    pub name_chosen: bool,
    /// This node.
    pub node: NodeId,
    /// What it has to do with a cluster.
    pub standing: MembershipState,
}

impl Identity {
    /// This node's replica of the meta group, once it was given one.
    pub(crate) fn meta_replica(&self) -> Option<u64> {
        match &self.standing {
            MembershipState::Empty => None,
            MembershipState::Forming(agreement) => agreement.founders.get(&self.node).map(|m| m.meta_replica),
            MembershipState::Member { meta_replica, .. } => Some(*meta_replica),
        }
    }
}

/// What a node has to do with a cluster. It moves down this list only, except that an agreement which came to nothing
/// is given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipState {
    /// It belongs to none yet.
    Empty,
    /// It has agreed to form one, and agrees to no other.
    Forming(BootstrapAgreement),
    /// It belongs to this one.
    Member {
        /// The cluster, told apart from another one of the same name.
        cluster_id: u64,
        /// This node's replica of the meta group.
        meta_replica: u64,
    },
}

/// Which nodes form a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapAgreement {
    /// The cluster that they form.
    pub cluster_id: u64,
    /// The one that forms it; the others wait for it.
    pub initiator: NodeId,
    /// All of them.
    pub founders: BTreeMap<NodeId, Member>,
}

/// What a folder tells of its past.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataDirHistory {
    /// Grows with every start on this folder, and every few minutes while one lasts; 0 = it was never counted.
    pub(crate) age: u64,
    /// Whether it is a copy that nobody has found to be the latest yet.
    pub(crate) copied: bool,
}

/// A data folder that this process has locked; the lock goes with the value.
#[derive(Debug)]
pub struct DataDir {
    dir: PathBuf,
    /// With its data format.
    noted: Mutex<(Identity, DataDirHistory, u32)>,
    _lock: DirectoryLock,
}

impl DataDir {
    /// Opens `dir`, creating it when it is missing or empty, and counts that in its age. `cluster_name` is the name that was asked for, if any.
    /// Refuses a folder that is in use, of another cluster or a newer version, or that holds Prometheus blocks.
    pub fn open(dir: &Path, cluster_name: Option<&str>) -> Result<Self, ReplicationError> {
        if dir.join(RESTORING).is_dir() {
            return Err(refused(dir, "a restore into it is incomplete; run `isobar tsdb restore` again"));
        }
        if is_recovering(dir)? {
            let reason = "making it a cluster of its own was cut short; do `isobar cluster recover` again";
            return Err(refused(dir, reason));
        }
        Self::open_any(dir, cluster_name)
    }

    /// As [`DataDir::open`] without anything that was in `dir`, which belonged to a node that stored nothing.
    pub(crate) fn open_emptied(dir: &Path, cluster_name: Option<&str>) -> Result<Self, ReplicationError> {
        let failed = || ReplicationError::io(dir.display().to_string(), "empty");
        std::fs::create_dir_all(dir).map_err(failed())?;
        let lock = lock(dir)?;
        for entry in std::fs::read_dir(dir).map_err(failed())? {
            let entry = entry.map_err(failed())?;
            if entry.file_type().map_err(failed())?.is_dir() {
                std::fs::remove_dir_all(entry.path()).map_err(failed())?;
            } else if entry.file_name() != "LOCK" {
                std::fs::remove_file(entry.path()).map_err(failed())?;
            }
        }
        drop(lock);
        Self::open_any(dir, cluster_name)
    }

    /// Opens a folder that must be there, to make a cluster of its own of it.
    pub(crate) fn open_to_recover(dir: &Path) -> Result<Self, ReplicationError> {
        let node = dir.join("NODE");
        if !node.try_exists().map_err(ReplicationError::io(node.display().to_string(), "check existence"))? {
            return Err(refused(dir, "no node has ever run on it"));
        }
        Self::open_any(dir, None)
    }

    fn open_any(dir: &Path, cluster_name: Option<&str>) -> Result<Self, ReplicationError> {
        let at = || dir.display().to_string();
        std::fs::create_dir_all(dir).map_err(ReplicationError::io(at(), "create"))?;
        reject_prometheus_dir(dir)?;
        keep_private(dir)?;
        let lock = lock(dir)?;
        release_reserve(dir)?;
        let (identity, past, format) = match read_identity(dir)? {
            Some((found, past, format)) => {
                // What copied it may have left it in the system's memory, where a power cut would take parts of it away after
                // this node has promised what follows from them.
                if past.copied || born(&lock.0).map_err(ReplicationError::io(at(), "read metadata"))? == 0 {
                    rustix::fs::syncfs(&lock.0)
                        .map_err(|error| ReplicationError::io(at(), "sync to disk")(error.into()))?;
                }
                (agree(dir, found, cluster_name)?, past, format)
            }
            None => {
                refuse_headless(dir)?;
                let identity = Identity {
                    cluster_name: cluster_name.unwrap_or(DEFAULT_NAME).to_owned(),
                    name_chosen: cluster_name.is_some(),
                    node: NodeId(random()),
                    standing: MembershipState::Empty,
                };
                (identity, DataDirHistory::default(), OLD_FORMAT)
            }
        };
        let past = DataDirHistory { age: past.age + 1, ..past };
        write_node(dir, &identity, past, format)?;
        let folder =
            Self { dir: dir.to_path_buf(), noted: Mutex::new((identity, past, format)), _lock: lock };
        remove_parts(&folder.snapshots_dir())?;
        Ok(folder)
    }

    /// Who this folder belongs to.
    pub fn identity(&self) -> Identity {
        self.noted.lock().0.clone()
    }

    /// What it tells of its past.
    pub(crate) fn past(&self) -> DataDirHistory {
        self.noted.lock().1
    }

    /// Notes what this node has to do with a cluster; on disk when it returns.
    pub(crate) fn set_standing(&self, standing: MembershipState) -> Result<(), ReplicationError> {
        self.change(|(identity, past, _)| {
            // What belonged to no cluster has promised nothing that a copy could have forgotten.
            past.copied &= identity.standing != MembershipState::Empty;
            identity.standing = standing;
        })
    }

    /// Makes it another node's.
    pub(crate) fn set_identity(&self, identity: Identity) -> Result<(), ReplicationError> {
        self.change(|noted| noted.0 = identity)
    }

    /// Why it is not used.
    pub(crate) fn refused(&self, reason: &str) -> ReplicationError {
        refused(&self.dir, reason)
    }

    /// Whether it is on its way to a cluster of its own.
    pub(crate) fn is_recovering(&self) -> Result<bool, ReplicationError> {
        is_recovering(&self.dir)
    }

    /// Notes that it is, or that it has arrived; on disk when it returns.
    pub(crate) fn set_recovering(&self, recovering: bool) -> Result<(), ReplicationError> {
        let path = self.dir.join(RECOVERING);
        let done = if recovering {
            write_synced(&self.dir, &path, b"")
        } else {
            std::fs::remove_file(&path).and_then(|()| File::open(&self.dir)?.sync_all())
        };
        done.map_err(ReplicationError::io(path.display().to_string(), "write"))
    }

    /// Notes what is known of its past; on disk when it returns.
    pub(crate) fn set_past(&self, past: DataDirHistory) -> Result<(), ReplicationError> {
        self.change(|noted| noted.1 = past)
    }

    /// Its data format.
    pub(crate) fn format(&self) -> u32 {
        self.noted.lock().2
    }

    /// Marks it as being of the newest format, which earlier versions refuse to open; on disk when it returns.
    pub(crate) fn upgrade_format(&self) -> Result<(), ReplicationError> {
        self.change(|noted| noted.2 = crate::config::DATA_FORMAT)
    }

    fn change(
        &self,
        change: impl FnOnce(&mut (Identity, DataDirHistory, u32)),
    ) -> Result<(), ReplicationError> {
        let mut noted = self.noted.lock();
        let mut new = noted.clone();
        change(&mut new);
        if new != *noted {
            write_node(&self.dir, &new.0, new.1, new.2)?;
            *noted = new;
        }
        Ok(())
    }

    /// The folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The folder of storage's database.
    pub fn store_dir(&self) -> PathBuf {
        self.dir.join("db")
    }

    /// The folder of state that replica `replica` fetches.
    pub(crate) fn incoming_dir(&self, replica: u64) -> PathBuf {
        self.dir.join("incoming").join(format!("{replica:016x}"))
    }

    /// The directory for data that is to replace the corrupt data of a shard.
    pub(crate) fn repair_dir(&self, shard: model::ShardId) -> PathBuf {
        self.dir.join("incoming").join(format!("repair-{shard}"))
    }

    /// The folder of snapshots.
    pub(crate) fn snapshots_dir(&self) -> PathBuf {
        self.dir.join("snapshots")
    }

    /// The folder of the node log.
    pub fn log_dir(&self) -> PathBuf {
        self.dir.join("log")
    }
}

/// Takes the folder out of the reach of everybody but its owner.
pub(crate) fn keep_private(dir: &Path) -> Result<(), ReplicationError> {
    let at = || dir.display().to_string();
    let mode =
        std::fs::metadata(dir).map_err(ReplicationError::io(at(), "read metadata"))?.permissions().mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    let empty = std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    match std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode & !0o077)) {
        Ok(()) if empty => {}
        Ok(()) => {
            let before = format!("{:04o}", mode & 0o7777);
            tracing::info!(dir = %at(), %before, "the data directory was readable by other users; restricted it to its owner");
        }
        // Somebody else's folder, as volumes that are mounted for a group of users are.
        Err(error) => {
            tracing::warn!(dir = %at(), %error, "failed to restrict the data directory to its owner; other users may read it");
        }
    }
    Ok(())
}

/// Removes what is left of snapshots in `dir` that were not made to the end.
pub(crate) fn remove_parts(dir: &Path) -> Result<(), ReplicationError> {
    let failed = || ReplicationError::io(dir.display().to_string(), "clean up");
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed())?,
    };
    for entry in entries {
        let path = entry.map_err(failed())?.path();
        if path.extension().is_some_and(|extension| extension == "part") {
            std::fs::remove_dir_all(path).map_err(failed())?;
        }
    }
    Ok(())
}

/// Gives the reserve back to the file system, when that is nearly full.
pub(crate) fn release_reserve(dir: &Path) -> Result<(), ReplicationError> {
    let at = || dir.display().to_string();
    let stat = rustix::fs::statvfs(dir)
        .map_err(|error| ReplicationError::io(at(), "get free space")(error.into()))?;
    if stat.f_bavail * stat.f_frsize >= OPENING_BYTES {
        return Ok(());
    }
    match std::fs::remove_file(dir.join("RESERVE")) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(ReplicationError::io(at(), "release reserved space")(error))
        }
        _ => Ok(()),
    }
}

/// Makes the reserve where there is none and `free` bytes of space allow it.
pub(crate) fn keep_reserve(dir: &Path, free: u64, is_small_disk: bool) -> std::io::Result<()> {
    let bytes = if is_small_disk { OPENING_BYTES } else { RESERVE_BYTES };
    if free < 2 * RESERVE_BYTES {
        return Ok(());
    }
    let path = dir.join("RESERVE");
    let file = match OpenOptions::new().write(true).create_new(true).open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return Ok(()),
        Err(error) => return Err(error),
    };
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes).map_err(|error| {
        // Half a reserve is none; the first error is the one to report.
        let _ = std::fs::remove_file(&path);
        error.into()
    })
}

fn is_recovering(dir: &Path) -> Result<bool, ReplicationError> {
    let path = dir.join(RECOVERING);
    path.try_exists().map_err(ReplicationError::io(path.display().to_string(), "check existence"))
}

pub(crate) fn refused(dir: &Path, reason: impl Into<String>) -> ReplicationError {
    ReplicationError::Refused { dir: dir.display().to_string(), reason: reason.into() }
}

/// A number that no other folder has: the standard library's hash keys are seeded by the system.
pub(crate) fn random() -> u64 {
    RandomState::new().build_hasher().finish().max(1)
}

/// Keeps other processes out of a data directory until it is dropped.
#[derive(Debug)]
pub(crate) struct DirectoryLock(File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process shares it, and its lock, between fork and exec.
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "failed to unlock the data directory");
        }
    }
}

pub(crate) fn lock(dir: &Path) -> Result<DirectoryLock, ReplicationError> {
    let path = dir.join("LOCK");
    let at = || path.display().to_string();
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(ReplicationError::io(at(), "open"))?;
    match file.try_lock() {
        Ok(()) => Ok(DirectoryLock(file)),
        Err(std::fs::TryLockError::WouldBlock) => Err(refused(
            dir,
            "another process uses it; stop that process, or give each its own --storage.tsdb.path",
        )),
        Err(std::fs::TryLockError::Error(error)) => Err(ReplicationError::io(at(), "lock")(error)),
    }
}

/// Fails, with the command that imports it, if `dir` is a data directory of Prometheus. Changes nothing in it.
pub fn reject_prometheus_dir(dir: &Path) -> Result<(), ReplicationError> {
    let at = || dir.display().to_string();
    if !dir.is_dir() {
        return Ok(());
    }
    let mut blocks = 0_usize;
    let mut wal = false;
    let mut own = false;
    for entry in std::fs::read_dir(dir).map_err(ReplicationError::io(at(), "list"))? {
        let entry = entry.map_err(ReplicationError::io(at(), "list"))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        own |= name == "NODE";
        wal |= matches!(&*name, "wal" | "wbl" | "chunks_head");
        let ulid = name.len() == 26 && name.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_uppercase());
        if ulid && entry.path().join("meta.json").try_exists().unwrap_or(false) {
            blocks += 1;
        }
    }
    if own || (blocks == 0 && !wal) {
        return Ok(());
    }
    let what = if blocks > 0 {
        format!("it holds {blocks} Prometheus blocks")
    } else {
        "it holds a Prometheus WAL".into()
    };
    Err(refused(
        dir,
        format!(
            "{what}, which Isobar cannot use in place. Start the node with an empty directory \
             (--storage.tsdb.path=OTHER), then import this one with the node's URL:\n\n    \
             isobar tsdb import --server=URL {}",
            shell_word(dir)
        ),
    ))
}

/// `dir` as an argument that can be pasted into a shell in any working directory.
fn shell_word(dir: &Path) -> String {
    let path = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).display().to_string();
    if path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        return path;
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}

/// Data without a NODE file: somebody lost it, and a new identity would make the data unreadable.
fn refuse_headless(dir: &Path) -> Result<(), ReplicationError> {
    for part in ["log", "db"] {
        let path = dir.join(part);
        let filled = std::fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some());
        if filled {
            return Err(refused(
                dir,
                format!("it holds {part}/ but no NODE file; restore the NODE file from a backup"),
            ));
        }
    }
    Ok(())
}

fn agree(dir: &Path, mut found: Identity, asked: Option<&str>) -> Result<Identity, ReplicationError> {
    let Some(asked) = asked else { return Ok(found) };
    if found.cluster_name == asked {
        return Ok(found);
    }
    if found.name_chosen {
        let name = &found.cluster_name;
        return Err(refused(dir, format!("it belongs to cluster {name:?}, not {asked:?} (--cluster.name)")));
    }
    found.cluster_name = asked.to_owned();
    found.name_chosen = true;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(dir: &Path, name: Option<&str>) -> String {
        DataDir::open(dir, name).expect_err("refuses").to_string()
    }

    #[test]
    fn a_folder_keeps_its_identity_and_takes_a_name_once() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a/b");
        let first = DataDir::open(&dir, None).unwrap().identity();
        assert_eq!((first.cluster_name.as_str(), first.name_chosen), ("isobar", false));
        assert_eq!(DataDir::open(&dir, None).unwrap().identity(), first);
        let named = DataDir::open(&dir, Some("eu")).unwrap().identity();
        assert_eq!((named.cluster_name.as_str(), named.node), ("eu", first.node));
        assert_eq!(DataDir::open(&dir, None).unwrap().identity().cluster_name, "eu");
        assert!(error(&dir, Some("us")).contains(r#"belongs to cluster "eu", not "us""#));
    }

    #[test]
    fn what_a_node_agreed_to_and_belongs_to_is_kept() {
        let temp = tempfile::tempdir().unwrap();
        let member = |n: u64| Member {
            name: format!("n {n}"),
            zone: if n == 1 { String::new() } else { "z".into() },
            address: format!("h{n}:9095"),
            meta_replica: n,
            own: BTreeMap::from([("retention".into(), "15d".into())]),
            facts: crate::meta::members::NodeFacts::default(),
        };
        let agreement = BootstrapAgreement {
            cluster_id: 77,
            initiator: NodeId(3),
            founders: (1..=3).map(|n| (NodeId(n), member(n))).collect(),
        };
        let steps = [
            MembershipState::Forming(agreement),
            MembershipState::Member { cluster_id: 77, meta_replica: 2 },
        ];
        for standing in steps {
            DataDir::open(temp.path(), None).unwrap().set_standing(standing.clone()).unwrap();
            assert_eq!(DataDir::open(temp.path(), None).unwrap().identity().standing, standing);
        }
    }

    #[test]
    fn copies_are_known_until_somebody_has_found_them_right() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, copy) = (temp.path().join("a"), temp.path().join("b"));
        let past = |dir: &Path| DataDir::open(dir, None).unwrap().past();
        assert_eq!(past(&dir), DataDirHistory { age: 1, copied: false });
        assert_eq!(past(&dir), DataDirHistory { age: 2, copied: false });
        std::fs::create_dir(&copy).unwrap();
        std::fs::copy(dir.join("NODE"), copy.join("NODE")).unwrap();
        assert_eq!(past(&dir), DataDirHistory { age: 3, copied: false });
        let known = File::open(copy.join("NODE")).and_then(|file| born(&file)).unwrap() != 0;
        assert_eq!(past(&copy), DataDirHistory { age: 3, copied: known });
        assert_eq!(
            past(&copy),
            DataDirHistory { age: 4, copied: known },
            "a stop in between decides nothing"
        );
        DataDir::open(&copy, None).unwrap().set_past(DataDirHistory { age: 9, copied: false }).unwrap();
        assert_eq!(past(&copy), DataDirHistory { age: 10, copied: false });
        // One that is moved is the same.
        std::fs::rename(&dir, temp.path().join("c")).unwrap();
        assert_eq!(past(&temp.path().join("c")), DataDirHistory { age: 4, copied: false });
    }

    #[test]
    fn only_the_owner_can_read_it() {
        let temp = tempfile::tempdir().unwrap();
        let mode = |dir: &Path| std::fs::metadata(dir).unwrap().permissions().mode() & 0o777;
        let (new, wide) = (temp.path().join("new"), temp.path().join("wide"));
        drop(DataDir::open(&new, None).unwrap());
        assert_eq!(mode(&new), 0o700);
        std::fs::create_dir(&wide).unwrap();
        std::fs::set_permissions(&wide, std::fs::Permissions::from_mode(0o755)).unwrap();
        drop(DataDir::open(&wide, None).unwrap());
        assert_eq!(mode(&wide), 0o700);
    }

    #[test]
    fn one_process_at_a_time() {
        let temp = tempfile::tempdir().unwrap();
        let first = DataDir::open(temp.path(), None).unwrap();
        assert!(error(temp.path(), None).contains("another process uses it"));
        drop(first);
        DataDir::open(temp.path(), None).unwrap();
    }

    #[test]
    fn a_descriptor_that_a_child_process_inherited_does_not_keep_the_lock() {
        let temp = tempfile::tempdir().unwrap();
        let first = lock(temp.path()).unwrap();
        let _inherited = first.0.try_clone().unwrap();
        drop(first);
        lock(temp.path()).unwrap();
    }

    #[test]
    fn prometheus_folders_are_refused_with_what_to_do() {
        let temp = tempfile::tempdir().unwrap();
        let block = temp.path().join("01HQ3X9T4ZC9W3K5D2S8M7N6P5");
        std::fs::create_dir(&block).unwrap();
        std::fs::write(block.join("meta.json"), "{}").unwrap();
        let text = error(temp.path(), None);
        assert!(
            text.contains("holds 1 Prometheus blocks") && text.contains("--storage.tsdb.path=OTHER"),
            "{text}"
        );
        assert!(!temp.path().join("LOCK").try_exists().unwrap(), "nothing is written into it");
    }

    #[test]
    fn damage_newer_formats_and_lost_identities_are_refused() {
        let temp = tempfile::tempdir().unwrap();
        drop(DataDir::open(temp.path(), None).unwrap());
        let path = temp.path().join("NODE");
        let text = std::fs::read_to_string(&path).unwrap();
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            let told = error(temp.path(), None);
            assert!(
                ["NODE file is corrupt", "newer binary", "first release"].iter().any(|t| told.contains(t)),
                "byte {at}: {told}"
            );
        }
        std::fs::write(&path, text.replace("isobar-data 2", "isobar-data 4")).unwrap();
        assert!(error(temp.path(), None).contains("has format 4, this binary reads up to 3"));
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(temp.path().join("log")).unwrap();
        std::fs::write(temp.path().join("log/x"), "").unwrap();
        assert!(error(temp.path(), None).contains("no NODE file"));
    }
}
