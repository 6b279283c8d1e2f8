//! What waits while the nodes download the day files of a backup in the background: backups,
//! snapshots, `retention-size` and a longer retention.
//!
//! The restore leaves a file in each directory, which the node copies to the coordination store, so
//! that later members find the backup too. Both are removed once no node has a pending file.

use std::io::ErrorKind;
use std::path::PathBuf;

use model::Failure;

use super::Replication;
use crate::ReplicationError;
use crate::context::Context;
use crate::coordination::prefixed_coordination_store_key;

/// The file that describes the backup. Only the `backup` crate interprets it.
pub(super) const SOURCE_FILE: &str = "RESTORE_SOURCE";
const SOURCE_KEY: &[u8] = b"restore/source";

fn read_source_file(context: &Context) -> Result<Option<Vec<u8>>, Failure> {
    let path = context.data_dir.dir().join(SOURCE_FILE);
    match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => Ok(Some(read.map_err(ReplicationError::io(
            path.display().to_string(),
            "read",
        ))?)),
    }
}

fn read_source(context: &Context) -> Result<Option<Vec<u8>>, Failure> {
    let key = prefixed_coordination_store_key(SOURCE_KEY);
    Ok(read_source_file(context)?.or(context.store.meta_table().get(&key)?))
}

/// Fails unless the cluster is known to have all its day files.
pub(crate) fn fail_if_restore_is_incomplete(context: &Context) -> Result<(), Failure> {
    match read_source(context)? {
        Some(_) => Err(Failure::still_being_restored("the history")),
        None => Ok(()),
    }
}

impl Replication {
    /// Returns the description of the backup that the cluster is restoring in the background, if any.
    pub fn incomplete_restore_source(&self) -> Result<Option<Vec<u8>>, Failure> {
        read_source(&self.parts.context)
    }

    /// Makes the backup that this node's directory was restored from known to all members.
    pub async fn publish_restore_source(&self) -> Result<(), Failure> {
        let context = &self.parts.context;
        let Some(source) = read_source_file(context)? else {
            return Ok(());
        };
        let store = self.coordinator();
        if store.get(SOURCE_KEY)?.is_none() {
            let (absent, write) = (
                (SOURCE_KEY.to_vec(), None),
                (SOURCE_KEY.to_vec(), Some(source)),
            );
            store.compare_and_set(vec![absent], vec![write]).await?;
        }
        Ok(())
    }

    /// Records that no node has a pending file.
    pub async fn complete_restore(&self) -> Result<(), Failure> {
        let deletion = vec![(SOURCE_KEY.to_vec(), None)];
        (self.coordinator().compare_and_set(Vec::new(), deletion)).await?;
        let path = self.parts.context.data_dir.dir().join(SOURCE_FILE);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => {
                Ok(removed.map_err(ReplicationError::io(path.display().to_string(), "remove"))?)
            }
        }
    }

    /// Makes the changes of pending files durable, after which the backup may be deleted. Blocks.
    pub fn flush_completed_files(&self) -> Result<(), Failure> {
        Ok(self.parts.context.store.flush(&[])?)
    }

    /// Returns the directory for the day files that are being downloaded.
    pub fn restore_download_dir(&self) -> PathBuf {
        self.parts.context.data_dir.dir().join("downloads")
    }

    /// Sets what the status and the web UI show about the restore.
    pub fn set_restore_progress(&self, message: Option<String>) {
        *self.parts.context.cold.restore_progress.lock() = message;
    }
}
