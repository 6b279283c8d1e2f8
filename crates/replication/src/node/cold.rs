//! What the `cold_storage` crate needs to know about this node and its cluster.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::seam::ColdStorageStatus;
use model::{Failure, LogIndex, NodeId, ShardId};
use parking_lot::Mutex;
use storage::cold::{ColdAccess, ColdObject};
use storage::{MetaPair, Shard};

use super::Replication;
use crate::ReplicationError;
use crate::context::Context;
use crate::context::format::data_format_record;
use crate::coordination::prefixed_coordination_store_key;
use crate::error::RETRY_AFTER;
use crate::maintenance::retention_record::RETENTION_KEY;
use crate::maintenance::size_limit::estimate_day_sizes;
use crate::meta::members::COLD_STORAGE_KEY;
use crate::meta::{CLUSTER_STATE_PREFIXES, read_cluster_state};
use crate::shard::LocalShards;

/// The file in a restored directory that lists the objects that the restore has uploaded or adopted.
pub(super) const UPLOADS_FILE: &str = "COLD_UPLOADS";
/// The file that marks a directory whose cluster may be a copy of another one with the same objects.
const COPY_FILE: &str = "COLD_COPY";

/// The state that cold storage shares with retention.
#[derive(Debug, Default)]
pub(crate) struct ColdState {
    is_enabled: AtomicBool,
    pub(crate) warnings: Mutex<Vec<String>>,
    pub(crate) status: Mutex<Option<ColdStorageStatus>>,
    /// The progress of a restore in the background.
    pub(crate) restore_progress: Mutex<Option<String>>,
    /// This node's `retention-size` in bytes.
    pub(crate) size_limit: Mutex<Option<u64>>,
}

impl ColdState {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled: is_enabled.into(),
            ..Self::default()
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }
}

/// The space of a node, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskRoom {
    /// The free space above `--storage.min-free`.
    pub usable: u64,
    /// The data that counts for `retention-size`.
    pub used: u64,
    /// The value of `retention-size`.
    pub limit: Option<u64>,
}

/// The cold day files that a node needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColdUsage {
    /// The hashes of the whole files that its replicas, their readers and its snapshots refer to.
    pub hashes: BTreeSet<u128>,
    /// A hash of the members and the placement of replicas, as the node knows them.
    pub placement: u64,
    /// Changes whenever the node installs another node's state, which may refer to other files.
    pub installs: u64,
}

/// The shards, members, settings and retention of a cluster. It has nothing that tenants have stored.
#[derive(Clone, Debug)]
pub struct ClusterOutline {
    /// The cluster's name.
    pub name: String,
    /// The current shards.
    pub shards: Vec<ShardId>,
    /// The records of the meta group.
    pub records: Vec<MetaPair>,
    /// The log index and the Raft state of the meta group.
    pub mark: (LogIndex, Vec<u8>),
}

/// Returns the entry that announces cold storage in a node's published configuration.
pub(crate) fn published_entry(is_enabled: bool) -> Option<(String, String)> {
    is_enabled.then(|| (COLD_STORAGE_KEY.to_owned(), "true".to_owned()))
}

pub(super) fn is_enabled_on_any_member(context: &Context) -> bool {
    let cluster = context.cluster.load();
    let mut members = cluster.iter().flat_map(|cluster| cluster.members.values());
    members.any(|member| member.node_config.contains_key(COLD_STORAGE_KEY))
}

/// Returns whether this node deletes nothing for `retention-size`, because days move to cold storage
/// instead. A deletion applies to the whole cluster, so one member with cold storage is enough.
pub(crate) fn is_size_limit_left_to_cold_storage(local: &LocalShards) -> bool {
    local.context.cold.is_enabled()
        || is_enabled_on_any_member(&local.context)
        || (local.ready_shards().iter()).any(|(_, handle)| handle.shard.has_cold_days())
}

/// Lists the cold objects of `shards`, if they have any, in the new file `path`.
pub(super) fn write_object_list(
    path: &Path,
    shards: &[Arc<Shard>],
) -> Result<(), ReplicationError> {
    let objects = shards.iter().flat_map(|shard| shard.cold_objects_in_use());
    let lines = String::from_iter(objects.map(|object| object.to_line() + "\n"));
    if lines.is_empty() {
        return Ok(());
    }
    let write = |mut file: File| {
        file.write_all(lines.as_bytes())
            .and_then(|()| file.sync_all())
    };
    (File::create(path).and_then(write))
        .map_err(ReplicationError::io(path.display().to_string(), "write"))
}

pub(super) fn read_object_list(path: &Path) -> io::Result<Vec<ColdObject>> {
    let parse = |line| {
        ColdObject::from_line(line)
            .ok_or_else(|| io::Error::other(format!("invalid line {line:?}")))
    };
    std::fs::read_to_string(path)?.lines().map(parse).collect()
}

/// Records that the data directory is a copy which no original node has confirmed. The original
/// cluster may then still exist, and need the same objects.
pub(crate) fn mark_cluster_as_copy(context: &Context) -> Result<(), ReplicationError> {
    // Without cold storage, the mark would stay until a later first upload, and stop deletions then.
    let (dir, catalog) = (
        context.data_dir.dir(),
        prefixed_coordination_store_key(b"cold/"),
    );
    if (context.store.meta_table().scan_by_prefix(&catalog)?).is_empty()
        && matches!(dir.join(UPLOADS_FILE).try_exists(), Ok(false))
    {
        return Ok(());
    }
    let path = dir.join(COPY_FILE);
    durable_file::replace(&path, b"")
        .map_err(ReplicationError::io(path.display().to_string(), "write"))
}

impl Replication {
    /// Returns the bucket and the cache from which this node reads cold day files.
    pub fn cold_access(&self) -> &Arc<ColdAccess> {
        self.parts.context.store.cold_access()
    }

    /// Returns the directory for the cache of cold day files.
    pub fn cold_cache_dir(&self) -> PathBuf {
        self.parts.context.data_dir.dir().join("cold-cache")
    }

    /// Records whether this node moves days to cold storage.
    pub fn set_cold_storage_enabled(&self, is_enabled: bool) {
        let context = &self.parts.context;
        if context.cold.is_enabled.swap(is_enabled, Ordering::Relaxed) != is_enabled {
            let mut published = context.published_settings.lock();
            published.remove(COLD_STORAGE_KEY);
            published.extend(published_entry(is_enabled));
            drop(published);
            self.parts.membership.trigger_member_record_update();
        }
    }

    /// Returns whether this is a storage node without cold storage, although another member has it.
    pub fn lacks_cold_storage_of_cluster(&self) -> bool {
        let context = &self.parts.context;
        let cluster = context.cluster.load();
        let mut members = cluster.iter().flat_map(|cluster| &cluster.members);
        context.config.is_storage_node
            && !context.cold.is_enabled()
            && members.any(|(node, member)| {
                *node != context.node && member.node_config.contains_key(COLD_STORAGE_KEY)
            })
    }

    /// Sets the problems of cold storage that the status shows.
    pub fn set_cold_storage_warnings(&self, warnings: Vec<String>) {
        *self.parts.context.cold.warnings.lock() = warnings;
    }

    /// Sets a note on cold storage that the status shows, but that is no problem.
    pub fn set_cold_storage_note(&self, note: Option<&str>) {
        self.parts.context.set_note("cold storage", note);
    }

    /// Sets what the cluster status shows about the cold storage of this node.
    pub fn set_cold_storage_status(&self, status: Option<ColdStorageStatus>) {
        *self.parts.context.cold.status.lock() = status;
    }

    /// Returns the id under which this cluster stores objects. A restored cluster has a new one.
    pub fn cold_storage_owner(&self) -> Result<u64, Failure> {
        Ok(self.parts.context.cluster_state()?.id)
    }

    /// Returns the objects that the restore of this node's directory has uploaded, until
    /// [`Replication::forget_restored_cold_objects`].
    pub fn restored_cold_objects(&self) -> Result<Option<Vec<ColdObject>>, Failure> {
        let path = self.parts.context.data_dir.dir().join(UPLOADS_FILE);
        let objects = match read_object_list(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            objects => objects.map_err(ReplicationError::io(path.display().to_string(), "read"))?,
        };
        Ok(Some(objects))
    }

    /// Removes the list of the objects that a restore has uploaded.
    pub fn forget_restored_cold_objects(&self) -> Result<(), Failure> {
        let path = self.parts.context.data_dir.dir().join(UPLOADS_FILE);
        let failed = ReplicationError::io(path.display().to_string(), "remove");
        Ok(std::fs::remove_file(path).map_err(failed)?)
    }

    /// Returns whether the whole cluster was started from copies of its data directories, until
    /// [`Replication::forget_copy_of_cluster`].
    pub fn is_copy_of_cluster(&self) -> Result<bool, Failure> {
        let path = self.parts.context.data_dir.dir().join(COPY_FILE);
        let failed = ReplicationError::io(path.display().to_string(), "read");
        Ok(path.try_exists().map_err(failed)?)
    }

    /// Removes the mark of a copied cluster.
    pub fn forget_copy_of_cluster(&self) -> Result<(), Failure> {
        let path = self.parts.context.data_dir.dir().join(COPY_FILE);
        let failed = ReplicationError::io(path.display().to_string(), "remove");
        Ok(std::fs::remove_file(path).map_err(failed)?)
    }

    /// Returns the storage of this node's ready replicas.
    pub fn ready_shard_storage(&self) -> Vec<Arc<Shard>> {
        let ready = self.parts.local.ready_shards().into_iter();
        ready.map(|(_, handle)| Arc::clone(&handle.shard)).collect()
    }

    /// Returns the storage of the replicas that lead their shard.
    pub fn leading_shard_storage(&self) -> Vec<Arc<Shard>> {
        let ready = self.parts.local.ready_shards().into_iter();
        let leading = ready.filter(|(_, handle)| handle.group.leader_term().is_some());
        leading.map(|(_, it)| Arc::clone(&it.shard)).collect()
    }

    /// Describes the cluster for a recovery from its bucket.
    pub fn cluster_outline(&self) -> Result<ClusterOutline, Failure> {
        let context = &self.parts.context;
        let (cluster, table) = (context.cluster_state()?, context.store.meta_table());
        let mut records = Vec::new();
        for prefix in CLUSTER_STATE_PREFIXES {
            records.extend(table.scan_by_prefix(prefix)?);
        }
        records.extend(
            table
                .get(RETENTION_KEY)?
                .map(|it| (RETENTION_KEY.to_vec(), it)),
        );
        records.push(data_format_record());
        if read_cluster_state(table)?.as_ref() != Some(&*cluster) {
            return Err(Failure::unavailable("the cluster is changing", RETRY_AFTER));
        }
        Ok(ClusterOutline {
            name: cluster.name.clone(),
            shards: cluster.map.all_shards(),
            records,
            mark: table.applied_index_and_raft_state(),
        })
    }

    /// Returns the ids and names of the members that store data.
    pub fn storage_members(&self) -> Result<Vec<(NodeId, String)>, Failure> {
        let cluster = self.parts.context.cluster_state()?;
        let members = cluster.storage_members();
        Ok(members
            .map(|(node, member)| (node, member.name.clone()))
            .collect())
    }

    /// Returns the size of the file system, and its free space above `--storage.min-free`.
    pub fn disk_size_and_usable_bytes(&self) -> (u64, u64) {
        let guard = &self.parts.context.disk_guard;
        (guard.total_bytes(), guard.usable_bytes())
    }

    /// Measures this node's space. Blocks.
    pub fn measure_disk_room(&self) -> DiskRoom {
        let context = &self.parts.context;
        let limit = *context.cold.size_limit.lock();
        DiskRoom {
            usable: context.disk_guard.usable_bytes(),
            used: limit.map_or(0, |_| estimate_day_sizes(&self.parts.local, i64::MIN).1),
            limit,
        }
    }

    /// Returns the cold day files that this node needs. Fails while they are not all known, because
    /// a replica is not ready or state is being transferred. Blocks.
    pub fn cold_files_in_use(&self) -> Result<ColdUsage, Failure> {
        let busy = |reason: &str| Err(Failure::unavailable(reason, RETRY_AFTER));
        let (placement, installs) = self.placement_and_installs_if_replicas_are_ready()?;
        if self.parts.snapshot_lock.try_lock().is_err() {
            return busy("it is taking a snapshot");
        }
        if self.is_copy_of_cluster()? {
            return busy(
                "its data directory is a copy, which it has not recorded in the bucket yet",
            );
        }

        let pins = self.pinned_cold_objects()?;
        let mut hashes = BTreeSet::from_iter(pins.into_iter().flat_map(|(_, hashes)| hashes));
        for (_, handle) in self.parts.local.ready_shards() {
            let objects = handle.shard.cold_objects_in_use();
            hashes.extend(objects.iter().map(|object| object.file.hash));
        }
        Ok(ColdUsage {
            hashes,
            placement,
            installs,
        })
    }

    /// Returns those two fields of a [`ColdUsage`]. They change whenever a transfer may have brought
    /// this node other day files.
    pub fn placement_and_installs_if_replicas_are_ready(&self) -> Result<(u64, u64), Failure> {
        (self.parts.local).placement_and_installs_if_replicas_are_ready()
    }
}

impl LocalShards {
    pub(crate) fn placement_and_installs_if_replicas_are_ready(
        &self,
    ) -> Result<(u64, u64), Failure> {
        let context = &self.context;
        let cluster = context.cluster_state()?;
        let installs =
            (context.incarnation).wrapping_add(context.metrics.installed_snapshots.get());
        for (shard, replica, _) in cluster.replicas_on(context.node) {
            let is_idle = self.ready_replica(shard).is_some_and(|handle| {
                handle.group.id.0 == replica.0 && handle.group.catch_up_lock().try_lock().is_ok()
            });
            if !is_idle {
                let reason = format!("its replica of shard {shard} is not ready");
                return Err(Failure::unavailable(reason, RETRY_AFTER));
            }
        }

        let mut placement = xxhash_rust::xxh3::Xxh3::new();
        let replicas = cluster.replicas.values().flat_map(|placed| placed.keys());
        for id in (cluster.members.keys().map(|node| node.0)).chain(replicas.map(|id| id.0)) {
            placement.update(&id.to_le_bytes());
        }
        Ok((placement.digest(), installs))
    }
}
