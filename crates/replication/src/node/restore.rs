//! Turns the downloaded states of a backup into a data directory like that of a snapshot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use model::ReplicaId;
use prometheus_client::registry::Registry;
use storage::{IncomingState, MetaTable, StorageError, Store, StoreConfig, Subject};

use super::Replication;
use super::cold::{ClusterOutline, UPLOADS_FILE};
use super::incomplete_restore::SOURCE_FILE;
use super::new_cluster::{NewNode, RestorePart, ShardLocation, hash_to_nonzero_id};
use crate::data_dir::{
    DirectoryLock, Identity, RESTORING, data_dir_rejected_error, lock_data_dir, random_nonzero_id,
    restrict_to_owner, write_identity_to_node_file,
};
use crate::meta::Cluster;
use crate::meta::settings::{ClusterSettings, RestoreMode};
use crate::{ReplicationError, meta};

/// What a restore creates. All parts must agree on it, apart from their number.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreTarget<'a> {
    /// The subset of the shards to restore.
    pub part: RestorePart,
    /// The restrictions that apply to the restored cluster, such as those of a restore drill.
    pub mode: RestoreMode,
    /// Distinguishes this restore in parts from others of the same backup.
    pub name: &'a str,
}

/// The ids of a restore.
#[derive(Clone, Copy, Debug)]
pub struct RestoreIds {
    /// The id of the new cluster.
    pub cluster: u64,
    /// A random number that distinguishes this directory's restore from all others.
    pub attempt: u64,
}

/// A locked data directory that is being restored. No node starts on it before
/// [`RestoreDir::finish_restore`].
#[derive(Debug)]
pub struct RestoreDir {
    dir: PathBuf,
    _lock: DirectoryLock,
}

impl RestoreDir {
    /// Opens a directory that is missing, empty, or holds an incomplete restore, whose downloads
    /// are reused.
    pub fn open(dir: &Path) -> Result<Self, ReplicationError> {
        let failed = || ReplicationError::io(dir.display().to_string(), "prepare");
        fs::create_dir_all(dir).map_err(failed())?;
        for entry in fs::read_dir(dir).map_err(failed())? {
            let name = entry.map_err(failed())?.file_name();
            if !dir.join(RESTORING).is_dir() && name != "lost+found" && name != "LOCK" {
                return Err(data_dir_rejected_error(
                    dir,
                    format!(
                        "it is not empty (it holds {}); restore into a new directory",
                        name.display()
                    ),
                ));
            }
        }

        restrict_to_owner(dir)?;
        let restore = Self {
            dir: dir.to_owned(),
            _lock: lock_data_dir(dir)?,
        };
        fs::create_dir_all(dir.join(RESTORING)).map_err(failed())?;
        Ok(restore)
    }

    /// Gives up the restore, and leaves the directory empty for a new node.
    pub fn discard(self) -> Result<(), ReplicationError> {
        let remove_all = || {
            for entry in fs::read_dir(&self.dir)? {
                let entry = entry?;
                if [RESTORING, "lost+found", "LOCK"]
                    .map(Some)
                    .contains(&entry.file_name().to_str())
                {
                    continue;
                }
                match entry.file_type()?.is_dir() {
                    true => fs::remove_dir_all(entry.path())?,
                    false => fs::remove_file(entry.path())?,
                }
            }
            // Last, because it keeps a node from starting on what an interruption leaves.
            File::open(&self.dir)?.sync_all()?;
            fs::remove_dir_all(self.dir.join(RESTORING))
        };
        remove_all().map_err(ReplicationError::io(
            self.dir.display().to_string(),
            "empty",
        ))
    }

    /// Whether `dir` belongs to a node, and holds no incomplete restore.
    pub fn holds_existing_node_data(dir: &Path) -> bool {
        dir.join("NODE").is_file() && !dir.join(RESTORING).is_dir()
    }

    /// Opens the staging area into which the state of a group is downloaded.
    pub fn open_download_staging_area(
        &self,
        subject: Subject,
    ) -> Result<IncomingState, StorageError> {
        IncomingState::open(
            &self
                .dir
                .join(RESTORING)
                .join(subject.raft_group_number().to_string()),
            subject,
        )
    }

    /// Returns the ids of the restore. They stay the same if it is resumed. The state of the meta
    /// group must be downloaded. Performs blocking I/O.
    pub fn restore_ids(&self, target: RestoreTarget<'_>) -> Result<RestoreIds, ReplicationError> {
        let (store, cluster) = self.install_meta_state()?;
        self.derive_ids(&store, &cluster, target)
    }

    fn derive_ids(
        &self,
        store: &Store,
        original: &Cluster,
        RestoreTarget { part, mode, name }: RestoreTarget<'_>,
    ) -> Result<RestoreIds, ReplicationError> {
        let path = self.dir.join(RESTORING).join("attempt");
        let stored = fs::read_to_string(&path).ok();
        let attempt = stored.and_then(|text| text.parse().ok());
        let attempt = attempt.unwrap_or_else(random_nonzero_id);
        fs::write(&path, attempt.to_string())
            .map_err(ReplicationError::io(path.display().to_string(), "write"))?;

        // The parts derive the cluster id from the backup and the options, so that nodes restored
        // from another backup, or with other options, belong to another cluster and are rejected as
        // peers.
        let meta_index = store.meta_table().applied_index_and_raft_state().0;
        let cluster = match u64::from(part.restore_directory_count()) {
            1 => attempt,
            count => {
                let mut inputs = vec![original.id, meta_index.0, count, mode as u64];
                inputs.extend(name.bytes().map(u64::from));
                hash_to_nonzero_id(&inputs)
            }
        };
        Ok(RestoreIds { cluster, attempt })
    }

    /// Stages the state of the meta group for a recovery from cold storage. Performs blocking I/O.
    pub fn stage_cluster_outline(&self, outline: &ClusterOutline) -> Result<(), StorageError> {
        let mut incoming = self.open_download_staging_area(Subject::Meta)?;
        MetaTable::stage_snapshot_of_pairs(&mut incoming, &outline.mark, &outline.records)
    }

    /// Records the backup from which the node downloads its pending day files, or that there is none.
    pub fn set_source_of_pending_files(
        &self,
        source: Option<&[u8]>,
    ) -> Result<(), ReplicationError> {
        let path = self.dir.join(SOURCE_FILE);
        let changed = match source {
            Some(source) => durable_file::replace(&path, source),
            None if path.is_file() => fs::remove_file(&path),
            None => Ok(()),
        };
        changed.map_err(ReplicationError::io(path.display().to_string(), "write"))
    }

    fn complete_state(&self, subject: Subject) -> Result<IncomingState, ReplicationError> {
        match self.open_download_staging_area(subject)? {
            incoming if incoming.is_complete() => Ok(incoming),
            _ => Err(data_dir_rejected_error(
                &self.dir,
                format!("the backup lacks group {}", subject.raft_group_number()),
            )),
        }
    }

    /// Creates a new database with the downloaded state of the meta group.
    fn install_meta_state(&self) -> Result<(Arc<Store>, Cluster), ReplicationError> {
        let dir = &self.dir;
        let failed = || ReplicationError::io(dir.display().to_string(), "restore");
        for leftover in ["db", "log"].map(|name| dir.join(name)) {
            if leftover.is_dir() {
                fs::remove_dir_all(leftover).map_err(failed())?;
            }
        }
        if dir.join(UPLOADS_FILE).try_exists().map_err(failed())? {
            fs::remove_file(dir.join(UPLOADS_FILE)).map_err(failed())?;
        }

        let store = Store::open(
            &dir.join("db"),
            StoreConfig::default(),
            &mut Registry::default(),
        )?;
        let meta_state = self.complete_state(Subject::Meta)?;
        store.install_snapshot(Subject::Meta, ReplicaId(0), &meta_state)?;
        let cluster = meta::read_cluster_state(store.meta_table())?;
        Ok((store, cluster.ok_or_else(|| self.no_cluster_error())?))
    }

    fn no_cluster_error(&self) -> ReplicationError {
        data_dir_rejected_error(&self.dir, "the backup holds no cluster")
    }

    /// Completes the restore: builds the data directory from the downloaded states of the Raft
    /// groups that `target` selects. Performs blocking I/O.
    pub fn finish_restore(self, target: RestoreTarget<'_>) -> Result<(), ReplicationError> {
        let (dir, RestoreTarget { part, mode, .. }) = (&self.dir, target);
        let failed = || ReplicationError::io(dir.display().to_string(), "restore");
        let (store, cluster) = self.install_meta_state()?;
        let member = cluster
            .storage_members()
            .next()
            .ok_or_else(|| self.no_cluster_error())?
            .1
            .clone();

        let mut shards = BTreeMap::new();
        for shard in cluster
            .map
            .all_shards()
            .into_iter()
            .filter(|shard| part.holds_raft_group(Subject::Shard(*shard)))
        {
            shards.insert(
                shard,
                ShardLocation::Fetched(Box::new(self.complete_state(Subject::Shard(shard))?)),
            );
        }

        let (node, membership_state) = NewNode {
            original: &cluster,
            id: self.derive_ids(&store, &cluster, target)?.cluster,
            cold_object_list: UPLOADS_FILE,
            member,
            part,
            mode,
            shards,
        }
        .create_data_dir(dir, store)?;
        write_identity_to_node_file(
            dir,
            &Identity {
                cluster_name: cluster.name,
                has_configured_name: false,
                node,
                membership: membership_state,
            },
        )?;
        fs::remove_dir_all(dir.join(RESTORING))
            .and_then(|()| File::open(dir)?.sync_all())
            .map_err(failed())
    }
}

impl Replication {
    /// Returns the restore mode that still restricts this cluster since its restore from a backup,
    /// if any. Works before the meta group has started.
    pub fn restore_mode(&self) -> Option<RestoreMode> {
        let context = &self.parts.context;
        if let Some(cluster) = context.cluster.load().as_ref() {
            return cluster.settings.restore_mode();
        }

        match read_stored_cluster_settings(&context.store) {
            Ok(settings) => settings?.restore_mode(),
            Err(error) => {
                // Log the error only once, because every write gets here until the stored cluster
                // settings are repaired.
                static LOGGED: Once = Once::new();
                LOGGED.call_once(|| {
                    tracing::warn!(%error, "failed to read the cluster settings; assuming that this is no restored cluster until they are repaired");
                });
                None
            }
        }
    }
}

fn read_stored_cluster_settings(store: &Store) -> Result<Option<ClusterSettings>, String> {
    let stored = store
        .meta_table()
        .get(meta::SETTINGS)
        .map_err(|error| error.to_string())?;
    stored
        .map(|bytes| ClusterSettings::decode(&bytes).map_err(|error| error.to_string()))
        .transpose()
}
