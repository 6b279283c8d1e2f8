//! Turns the downloaded states of a backup into a data directory like that of a snapshot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Once;

use model::ReplicaId;
use prometheus_client::registry::Registry;
use storage::{IncomingState, StorageError, Store, StoreConfig, Subject};

use super::Replication;
use super::new_cluster::{NewNode, RestorePart, ShardLocation};
use crate::config::DATA_FORMAT;
use crate::data_dir::{
    DirectoryLock, Identity, RESTORING, data_dir_rejected_error, lock_data_dir, restrict_to_owner,
    write_identity_to_node_file,
};
use crate::meta::settings::{ClusterSettings, RestoreMode};
use crate::{ReplicationError, meta};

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

    /// Completes the restore: builds the data directory from the downloaded states of the Raft
    /// groups that `part` selects. Performs blocking I/O.
    pub fn finish_restore(
        self,
        part: RestorePart,
        mode: RestoreMode,
    ) -> Result<(), ReplicationError> {
        let dir = &self.dir;
        let failed = || ReplicationError::io(dir.display().to_string(), "restore");
        let complete_state = |subject| match self.open_download_staging_area(subject)? {
            incoming if incoming.is_complete() => Ok(incoming),
            _ => Err(data_dir_rejected_error(
                dir,
                format!("the backup lacks group {}", subject.raft_group_number()),
            )),
        };

        for leftover in ["db", "log"]
            .map(|name| dir.join(name))
            .iter()
            .filter(|path| path.is_dir())
        {
            fs::remove_dir_all(leftover).map_err(failed())?;
        }

        let store = Store::open(
            &dir.join("db"),
            StoreConfig::default(),
            &mut Registry::default(),
        )?;
        store.install_snapshot(Subject::Meta, ReplicaId(0), &complete_state(Subject::Meta)?)?;
        let no_cluster = || data_dir_rejected_error(dir, "the backup holds no cluster");
        let cluster = meta::read_cluster_state(store.meta_table())?.ok_or_else(no_cluster)?;
        let member = cluster
            .storage_members()
            .next()
            .ok_or_else(no_cluster)?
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
                ShardLocation::Fetched(complete_state(Subject::Shard(shard))?),
            );
        }

        let (node, membership_state) = NewNode {
            original: &cluster,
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
            DATA_FORMAT,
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
