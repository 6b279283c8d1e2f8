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
//!      SALVAGED     see `salvaged`
//!      RENEW        see `renewal`
//! ```
//!
//! Only the owner may read the directory. The NODE file also reveals whether the directory is a
//! copy: it records its own creation time, which no copy tool can preserve. It also records the
//! directory's age, a counter that the other members store too, so a disk that was restored to an
//! older state is recognized by its lower age. `membership::stale_dir` acts on both signs.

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
pub(crate) mod node_file;
mod renewal;
pub(crate) mod salvaged;
pub(crate) mod secret;

pub(crate) use node_file::write_identity_to_node_file;
use node_file::{creation_time_ns, read_node_file, write_node_file};

/// The cluster name if none is configured.
const DEFAULT_CLUSTER_NAME: &str = "isobar";

/// The size of the `RESERVE` file, a placeholder that is deleted to free space. It lets the data
/// directory be opened on a full disk, because opening the database writes a little.
const RESERVE_BYTES: u64 = 32 << 20;
/// The free disk space in bytes below which the placeholder file `RESERVE` is deleted when the data
/// directory is opened.
const OPENING_BYTES: u64 = 16 << 20;

/// A marker file that exists while the directory is being recovered as a separate cluster.
const RECOVERING: &str = "RECOVERING";
/// The directory that holds the downloads of a restore until it is complete.
pub(crate) const RESTORING: &str = "restoring";

/// The node and cluster that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The name of the cluster that the directory belongs to.
    pub cluster_name: String,
    /// Whether the cluster name was configured rather than the default.
    pub has_configured_name: bool,
    /// The id of this node.
    pub node: NodeId,
    /// The node's progress towards cluster membership.
    pub membership: MembershipState,
}

impl Identity {
    /// Returns the id of this node's replica of the meta group, once it has been assigned one.
    pub(crate) fn meta_group_replica_id(&self) -> Option<u64> {
        match &self.membership {
            MembershipState::Empty => None,
            MembershipState::Bootstrapping(agreement) => {
                agreement.founders.get(&self.node).map(|m| m.meta_replica)
            }
            MembershipState::Member { meta_replica, .. } => Some(*meta_replica),
        }
    }
}

/// A node's progress towards cluster membership. The state only advances in the order of the
/// variants, except that a failed bootstrap agreement is abandoned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipState {
    /// The node belongs to no cluster yet.
    Empty,
    /// The node has agreed to bootstrap a cluster, and accepts no other agreement.
    Bootstrapping(BootstrapAgreement),
    /// The node belongs to a cluster.
    Member {
        /// The cluster's id, which distinguishes it from other clusters with the same name.
        cluster_id: u64,
        /// The id of this node's replica of the meta group.
        meta_replica: u64,
    },
}

/// The agreement of a set of nodes to bootstrap a cluster together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapAgreement {
    /// The id of the new cluster.
    pub cluster_id: u64,
    /// The node that bootstraps the cluster; the others wait for it.
    pub initiator: NodeId,
    /// All nodes that bootstrap the cluster, including the initiator.
    pub founders: BTreeMap<NodeId, Member>,
}

/// The history of a data directory, used to detect stale copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataDirHistory {
    /// A logical age of the directory: a counter that is incremented at every start, and every few
    /// minutes while the node runs; 0 = never counted.
    pub(crate) age: u64,
    /// Whether the directory is a copy that has not been confirmed as the latest state yet.
    pub(crate) is_copy: bool,
}

/// A data directory that this process has locked. Dropping the value releases the lock.
#[derive(Debug)]
pub struct DataDir {
    dir: PathBuf,
    /// The contents of the NODE file: identity and history.
    node_file: Mutex<(Identity, DataDirHistory)>,
    _lock: DirectoryLock,
}

impl DataDir {
    /// Opens `dir`, initializing it if it is missing or empty, increments its age counter, and
    /// marks it with this binary's data format.
    /// `cluster_name` is the configured name, if any. Rejects a directory that is in use, belongs
    /// to another cluster or a newer version, or holds Prometheus blocks.
    pub fn open(dir: &Path, cluster_name: Option<&str>) -> Result<Self, ReplicationError> {
        if dir.join(RESTORING).is_dir() {
            return Err(data_dir_rejected_error(
                dir,
                "a restore into it is incomplete; run `isobar tsdb restore` again",
            ));
        }
        if has_recovery_marker_file(dir)? {
            let reason = "its conversion to a separate cluster was interrupted; run `isobar cluster recover` again";
            return Err(data_dir_rejected_error(dir, reason));
        }
        Self::lock_and_load(dir, cluster_name)
    }

    /// Like [`DataDir::open`], but first deletes the contents of `dir`, which belonged to a
    /// stateless node.
    pub(crate) fn wipe_and_open(
        dir: &Path,
        cluster_name: Option<&str>,
    ) -> Result<Self, ReplicationError> {
        let io_error = || ReplicationError::io(dir.display().to_string(), "empty");
        std::fs::create_dir_all(dir).map_err(io_error())?;
        let lock = lock_data_dir(dir)?;

        for entry in std::fs::read_dir(dir).map_err(io_error())? {
            let entry = entry.map_err(io_error())?;
            if entry.file_type().map_err(io_error())?.is_dir() {
                std::fs::remove_dir_all(entry.path()).map_err(io_error())?;
            } else if entry.file_name() != "LOCK" {
                std::fs::remove_file(entry.path()).map_err(io_error())?;
            }
        }

        drop(lock);
        Self::lock_and_load(dir, cluster_name)
    }

    /// Opens an existing directory in order to recover it as a separate cluster.
    pub(crate) fn open_to_recover(dir: &Path) -> Result<Self, ReplicationError> {
        let node = dir.join("NODE");
        if !node.try_exists().map_err(ReplicationError::io(
            node.display().to_string(),
            "check existence",
        ))? {
            return Err(data_dir_rejected_error(dir, "no node has ever run on it"));
        }
        Self::lock_and_load(dir, None)
    }

    fn lock_and_load(dir: &Path, cluster_name: Option<&str>) -> Result<Self, ReplicationError> {
        let dir_name = || dir.display().to_string();
        std::fs::create_dir_all(dir).map_err(ReplicationError::io(dir_name(), "create"))?;
        reject_prometheus_dir(dir)?;
        restrict_to_owner(dir)?;
        let lock = lock_data_dir(dir)?;
        delete_reserve_file_if_disk_full(dir)?;

        let (identity, history) = match read_node_file(dir)? {
            Some((stored, history, _)) => {
                // Sync the file system, because a copied directory may still be only in the page
                // cache. A power cut could then lose parts of it after this node has cast votes or
                // acknowledged entries that rely on them.
                if history.is_copy
                    || creation_time_ns(&lock.0)
                        .map_err(ReplicationError::io(dir_name(), "read metadata"))?
                        == 0
                {
                    rustix::fs::syncfs(&lock.0).map_err(|error| {
                        ReplicationError::io(dir_name(), "sync to disk")(error.into())
                    })?;
                }
                (reconcile_cluster_name(dir, stored, cluster_name)?, history)
            }
            None => {
                reject_data_without_node_file(dir)?;
                let identity = Identity {
                    cluster_name: cluster_name.unwrap_or(DEFAULT_CLUSTER_NAME).to_owned(),
                    has_configured_name: cluster_name.is_some(),
                    node: NodeId(random_nonzero_id()),
                    membership: MembershipState::Empty,
                };
                (identity, DataDirHistory::default())
            }
        };

        let history = DataDirHistory {
            age: history.age + 1,
            ..history
        };
        write_node_file(dir, &identity, history)?;
        let data_dir = Self {
            dir: dir.to_path_buf(),
            node_file: Mutex::new((identity, history)),
            _lock: lock,
        };
        remove_partial_snapshots(&data_dir.snapshots_dir())?;
        Ok(data_dir)
    }

    /// Returns the node and cluster that this directory belongs to.
    pub fn identity(&self) -> Identity {
        self.node_file.lock().0.clone()
    }

    /// Returns the data directory's logical age (a counter that grows while the node runs), and
    /// whether the directory was copied and may therefore be stale.
    pub(crate) fn logical_age_and_was_copied(&self) -> DataDirHistory {
        self.node_file.lock().1
    }

    /// Durably records this node's membership state.
    pub(crate) fn set_membership_state(
        &self,
        state: MembershipState,
    ) -> Result<(), ReplicationError> {
        self.update_node_file(|(identity, history)| {
            // A copied data directory is normally suspected of being stale. Clear that suspicion if
            // the node belonged to no cluster yet, because it has then acknowledged no writes that
            // the copy could lack.
            history.is_copy &= identity.membership != MembershipState::Empty;
            identity.membership = state;
        })
    }

    /// Durably replaces the identity, so that the directory belongs to another node.
    pub(crate) fn set_identity(&self, identity: Identity) -> Result<(), ReplicationError> {
        self.update_node_file(|contents| contents.0 = identity)
    }

    /// Returns the error that rejects this directory for `reason`.
    pub(crate) fn data_dir_rejected_error(&self, reason: &str) -> ReplicationError {
        data_dir_rejected_error(&self.dir, reason)
    }

    /// Returns whether the directory is being recovered as a separate cluster.
    pub(crate) fn is_recovering(&self) -> Result<bool, ReplicationError> {
        has_recovery_marker_file(&self.dir)
    }

    /// Durably creates or removes the marker file which shows that the directory is being recovered
    /// as a separate cluster.
    pub(crate) fn set_recovering(&self, recovering: bool) -> Result<(), ReplicationError> {
        let path = self.dir.join(RECOVERING);
        let result = if recovering {
            durable_file::replace(&path, b"")
        } else {
            std::fs::remove_file(&path).and_then(|()| File::open(&self.dir)?.sync_all())
        };
        result.map_err(ReplicationError::io(path.display().to_string(), "write"))
    }

    /// Durably records in the NODE file the data directory's logical age, and whether it is a
    /// possibly stale copy.
    pub(crate) fn set_logical_age_and_was_copied(
        &self,
        history: DataDirHistory,
    ) -> Result<(), ReplicationError> {
        self.update_node_file(|contents| contents.1 = history)
    }

    fn update_node_file(
        &self,
        change: impl FnOnce(&mut (Identity, DataDirHistory)),
    ) -> Result<(), ReplicationError> {
        let mut current = self.node_file.lock();
        let mut new = current.clone();
        change(&mut new);
        if new != *current {
            write_node_file(&self.dir, &new.0, new.1)?;
            *current = new;
        }
        Ok(())
    }

    /// Returns the path of the data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the directory of the storage database.
    pub fn database_dir(&self) -> PathBuf {
        self.dir.join("db")
    }

    /// Returns the directory for the snapshot that `replica` fetches from a peer.
    pub(crate) fn incoming_snapshot_dir(&self, replica: u64) -> PathBuf {
        self.dir.join("incoming").join(format!("{replica:016x}"))
    }

    /// Returns the directory for the data that is to replace the corrupt data of a shard.
    pub(crate) fn shard_repair_dir(&self, shard: model::ShardId) -> PathBuf {
        self.dir.join("incoming").join(format!("repair-{shard}"))
    }

    /// Returns the directory of the snapshots created on this node.
    pub(crate) fn snapshots_dir(&self) -> PathBuf {
        self.dir.join("snapshots")
    }

    /// Returns the directory of the WAL.
    pub fn log_dir(&self) -> PathBuf {
        self.dir.join("log")
    }
}

/// Removes the group and world permissions of `dir`. Only logs a warning if they cannot be changed.
pub(crate) fn restrict_to_owner(dir: &Path) -> Result<(), ReplicationError> {
    let dir_name = || dir.display().to_string();
    let mode = std::fs::metadata(dir)
        .map_err(ReplicationError::io(dir_name(), "read metadata"))?
        .permissions()
        .mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }

    let is_empty = std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    match std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode & !0o077)) {
        Ok(()) if is_empty => {}
        Ok(()) => {
            let before = format!("{:04o}", mode & 0o7777);
            tracing::info!(dir = %dir_name(), %before, "the data directory was readable by other users; restricted it to its owner");
        }
        // Changing the permissions fails if the directory belongs to another user, as is usual for
        // volumes that are mounted for a group.
        Err(error) => {
            tracing::warn!(dir = %dir_name(), %error, "failed to restrict the data directory to its owner; other users may read it");
        }
    }
    Ok(())
}

/// Removes the incomplete snapshots in `dir`.
pub(crate) fn remove_partial_snapshots(dir: &Path) -> Result<(), ReplicationError> {
    let io_error = || ReplicationError::io(dir.display().to_string(), "clean up");
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(io_error())?,
    };
    for entry in entries {
        let path = entry.map_err(io_error())?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "part")
        {
            std::fs::remove_dir_all(path).map_err(io_error())?;
        }
    }
    Ok(())
}

/// Deletes the placeholder file `RESERVE` to free space if the file system is nearly full.
pub(crate) fn delete_reserve_file_if_disk_full(dir: &Path) -> Result<(), ReplicationError> {
    let dir_name = || dir.display().to_string();
    let stat = rustix::fs::statvfs(dir)
        .map_err(|error| ReplicationError::io(dir_name(), "get free space")(error.into()))?;
    if stat.f_bavail * stat.f_frsize >= OPENING_BYTES {
        return Ok(());
    }
    match std::fs::remove_file(dir.join("RESERVE")) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(ReplicationError::io(
            dir_name(),
            "release reserved space",
        )(error)),
        _ => Ok(()),
    }
}

/// Creates the reserve file, which holds space for a start on a full disk, if it is missing and the
/// `free` bytes of the disk are enough for it.
pub(crate) fn ensure_disk_reserve_file(
    dir: &Path,
    free: u64,
    is_small_disk: bool,
) -> std::io::Result<()> {
    let bytes = if is_small_disk {
        OPENING_BYTES
    } else {
        RESERVE_BYTES
    };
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
        // Remove the partially allocated reserve file, which is useless. Report the allocation
        // error rather than an error of the removal.
        let _ = std::fs::remove_file(&path);
        error.into()
    })
}

fn has_recovery_marker_file(dir: &Path) -> Result<bool, ReplicationError> {
    let path = dir.join(RECOVERING);
    path.try_exists().map_err(ReplicationError::io(
        path.display().to_string(),
        "check existence",
    ))
}

pub(crate) fn data_dir_rejected_error(dir: &Path, reason: impl Into<String>) -> ReplicationError {
    ReplicationError::Rejected {
        dir: dir.display().to_string(),
        reason: reason.into(),
    }
}

/// Returns a random nonzero id. The standard library's hash keys are seeded by the operating
/// system.
pub(crate) fn random_nonzero_id() -> u64 {
    RandomState::new().build_hasher().finish().max(1)
}

/// The lock that keeps other processes out of a data directory. It is released when dropped.
#[derive(Debug)]
pub(crate) struct DirectoryLock(File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file is not enough, because a child process shares the
        // file and its lock between fork and exec.
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "failed to unlock the data directory");
        }
    }
}

pub(crate) fn lock_data_dir(dir: &Path) -> Result<DirectoryLock, ReplicationError> {
    let path = dir.join("LOCK");
    let file_name = || path.display().to_string();
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path);
    let file = file.map_err(ReplicationError::io(file_name(), "open"))?;
    match file.try_lock() {
        Ok(()) => Ok(DirectoryLock(file)),
        Err(std::fs::TryLockError::WouldBlock) => Err(data_dir_rejected_error(
            dir,
            "another process uses it; stop that process, or give each its own --storage.tsdb.path",
        )),
        Err(std::fs::TryLockError::Error(error)) => {
            Err(ReplicationError::io(file_name(), "lock")(error))
        }
    }
}

/// Fails if `dir` is a Prometheus data directory, with an error that names the import command. Does
/// not modify the directory.
pub fn reject_prometheus_dir(dir: &Path) -> Result<(), ReplicationError> {
    let dir_name = || dir.display().to_string();
    if !dir.is_dir() {
        return Ok(());
    }

    let mut blocks = 0_usize;
    let mut has_wal = false;
    let mut has_node_file = false;
    for entry in std::fs::read_dir(dir).map_err(ReplicationError::io(dir_name(), "list"))? {
        let entry = entry.map_err(ReplicationError::io(dir_name(), "list"))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        has_node_file |= name == "NODE";
        has_wal |= matches!(&*name, "wal" | "wbl" | "chunks_head");
        let is_ulid = name.len() == 26
            && name
                .bytes()
                .all(|b| b.is_ascii_digit() || b.is_ascii_uppercase());
        if is_ulid && entry.path().join("meta.json").try_exists().unwrap_or(false) {
            blocks += 1;
        }
    }

    if has_node_file || (blocks == 0 && !has_wal) {
        return Ok(());
    }

    let contents = if blocks > 0 {
        format!("it holds {blocks} Prometheus blocks")
    } else {
        "it holds a Prometheus WAL".into()
    };
    Err(data_dir_rejected_error(
        dir,
        format!(
            "{contents}, which Isobar cannot use in place. Start the node with an empty directory \
             (--storage.tsdb.path=OTHER), then import this one with the node's URL:\n\n    \
             isobar tsdb import --server=URL {}",
            shell_quote_path(dir)
        ),
    ))
}

/// Formats `dir` as an argument that can be pasted into a shell in any working directory.
fn shell_quote_path(dir: &Path) -> String {
    let path = std::path::absolute(dir)
        .unwrap_or_else(|_| dir.to_owned())
        .display()
        .to_string();
    if path
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
    {
        return path;
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}

/// Fails if `dir`, which has no NODE file, holds data. That means that the NODE file was lost, and
/// a new node identity would make the data unreadable.
fn reject_data_without_node_file(dir: &Path) -> Result<(), ReplicationError> {
    for part in ["log", "db"] {
        let path = dir.join(part);
        let has_entries =
            std::fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some());
        if has_entries {
            return Err(data_dir_rejected_error(
                dir,
                format!("it holds {part}/ but no NODE file; restore the NODE file from a backup"),
            ));
        }
    }
    Ok(())
}

fn reconcile_cluster_name(
    dir: &Path,
    mut stored: Identity,
    configured: Option<&str>,
) -> Result<Identity, ReplicationError> {
    let Some(configured) = configured else {
        return Ok(stored);
    };
    if stored.cluster_name == configured {
        return Ok(stored);
    }
    if stored.has_configured_name {
        let name = &stored.cluster_name;
        return Err(data_dir_rejected_error(
            dir,
            format!("it belongs to cluster {name:?}, not {configured:?} (--cluster.name)"),
        ));
    }
    stored.cluster_name = configured.to_owned();
    stored.has_configured_name = true;
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_data_dir_expecting_error(dir: &Path, name: Option<&str>) -> String {
        DataDir::open(dir, name)
            .expect_err("the directory is rejected")
            .to_string()
    }

    #[test]
    fn data_dir_keeps_its_identity_and_cluster_name_can_be_set_once() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a/b");
        let first = DataDir::open(&dir, None).unwrap().identity();
        assert_eq!(
            (first.cluster_name.as_str(), first.has_configured_name),
            ("isobar", false)
        );
        assert_eq!(DataDir::open(&dir, None).unwrap().identity(), first);
        let named = DataDir::open(&dir, Some("eu")).unwrap().identity();
        assert_eq!(
            (named.cluster_name.as_str(), named.node),
            ("eu", first.node)
        );
        assert_eq!(
            DataDir::open(&dir, None).unwrap().identity().cluster_name,
            "eu"
        );
        assert!(
            open_data_dir_expecting_error(&dir, Some("us"))
                .contains(r#"belongs to cluster "eu", not "us""#)
        );
    }

    #[test]
    fn membership_state_is_persisted() {
        let temp = tempfile::tempdir().unwrap();
        let member = |n: u64| Member {
            name: format!("n {n}"),
            zone: if n == 1 { String::new() } else { "z".into() },
            address: format!("h{n}:9095"),
            meta_replica: n,
            node_config: BTreeMap::from([("retention".into(), "15d".into())]),
            facts: crate::meta::members::NodeFacts::default(),
        };
        let agreement = BootstrapAgreement {
            cluster_id: 77,
            initiator: NodeId(3),
            founders: (1..=3).map(|n| (NodeId(n), member(n))).collect(),
        };
        let steps = [
            MembershipState::Bootstrapping(agreement),
            MembershipState::Member {
                cluster_id: 77,
                meta_replica: 2,
            },
        ];

        for state in steps {
            DataDir::open(temp.path(), None)
                .unwrap()
                .set_membership_state(state.clone())
                .unwrap();
            assert_eq!(
                DataDir::open(temp.path(), None)
                    .unwrap()
                    .identity()
                    .membership,
                state
            );
        }
    }

    #[test]
    fn copied_data_dir_stays_marked_as_a_copy_across_restarts() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let copy = temp.path().join("b");
        let history = |dir: &Path| {
            DataDir::open(dir, None)
                .unwrap()
                .logical_age_and_was_copied()
        };
        assert_eq!(
            history(&dir),
            DataDirHistory {
                age: 1,
                is_copy: false
            }
        );
        assert_eq!(
            history(&dir),
            DataDirHistory {
                age: 2,
                is_copy: false
            }
        );

        std::fs::create_dir(&copy).unwrap();
        std::fs::copy(dir.join("NODE"), copy.join("NODE")).unwrap();
        assert_eq!(
            history(&dir),
            DataDirHistory {
                age: 3,
                is_copy: false
            }
        );
        let has_creation_time = File::open(copy.join("NODE"))
            .and_then(|file| creation_time_ns(&file))
            .unwrap()
            != 0;
        assert_eq!(
            history(&copy),
            DataDirHistory {
                age: 3,
                is_copy: has_creation_time
            }
        );
        assert_eq!(
            history(&copy),
            DataDirHistory {
                age: 4,
                is_copy: has_creation_time
            },
            "a restart does not clear the flag"
        );

        DataDir::open(&copy, None)
            .unwrap()
            .set_logical_age_and_was_copied(DataDirHistory {
                age: 9,
                is_copy: false,
            })
            .unwrap();
        assert_eq!(
            history(&copy),
            DataDirHistory {
                age: 10,
                is_copy: false
            }
        );

        // A renamed directory is not a copy.
        std::fs::rename(&dir, temp.path().join("c")).unwrap();
        assert_eq!(
            history(&temp.path().join("c")),
            DataDirHistory {
                age: 4,
                is_copy: false
            }
        );
    }

    #[test]
    fn only_the_owner_can_read_the_data_dir() {
        let temp = tempfile::tempdir().unwrap();
        let mode = |dir: &Path| std::fs::metadata(dir).unwrap().permissions().mode() & 0o777;
        let new = temp.path().join("new");
        let world_readable = temp.path().join("wide");
        drop(DataDir::open(&new, None).unwrap());
        assert_eq!(mode(&new), 0o700);
        std::fs::create_dir(&world_readable).unwrap();
        std::fs::set_permissions(&world_readable, std::fs::Permissions::from_mode(0o755)).unwrap();
        drop(DataDir::open(&world_readable, None).unwrap());
        assert_eq!(mode(&world_readable), 0o700);
    }

    #[test]
    fn data_dir_is_locked_while_open() {
        let temp = tempfile::tempdir().unwrap();
        let first = DataDir::open(temp.path(), None).unwrap();
        assert!(
            open_data_dir_expecting_error(temp.path(), None).contains("another process uses it")
        );
        drop(first);
        DataDir::open(temp.path(), None).unwrap();
    }

    #[test]
    fn inherited_file_descriptor_does_not_keep_the_lock() {
        let temp = tempfile::tempdir().unwrap();
        let first = lock_data_dir(temp.path()).unwrap();
        let _inherited = first.0.try_clone().unwrap();
        drop(first);
        lock_data_dir(temp.path()).unwrap();
    }

    #[test]
    fn prometheus_dir_is_rejected_with_instructions() {
        let temp = tempfile::tempdir().unwrap();
        let block = temp.path().join("01HQ3X9T4ZC9W3K5D2S8M7N6P5");
        std::fs::create_dir(&block).unwrap();
        std::fs::write(block.join("meta.json"), "{}").unwrap();
        let text = open_data_dir_expecting_error(temp.path(), None);
        assert!(
            text.contains("holds 1 Prometheus blocks")
                && text.contains("--storage.tsdb.path=OTHER"),
            "{text}"
        );
        assert!(
            !temp.path().join("LOCK").try_exists().unwrap(),
            "nothing is written to the directory"
        );
    }

    #[test]
    fn corrupt_newer_or_missing_node_file_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        drop(DataDir::open(temp.path(), None).unwrap());
        let path = temp.path().join("NODE");
        let text = std::fs::read_to_string(&path).unwrap();

        for offset in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[offset] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            let message = open_data_dir_expecting_error(temp.path(), None);
            assert!(
                ["NODE file is corrupt", "newer binary"]
                    .iter()
                    .any(|t| message.contains(t)),
                "byte {offset}: {message}"
            );
        }

        std::fs::write(&path, text.replace("isobar-data 7", "isobar-data 8")).unwrap();
        assert!(
            open_data_dir_expecting_error(temp.path(), None)
                .contains("has format 8, this binary reads up to 7")
        );

        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(temp.path().join("log")).unwrap();
        std::fs::write(temp.path().join("log/x"), "").unwrap();
        assert!(open_data_dir_expecting_error(temp.path(), None).contains("no NODE file"));
    }
}
