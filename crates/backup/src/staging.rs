//! Downloads a day file into the staging directory of a snapshot, and verifies it.

use std::sync::Arc;

use model::Failure;
use parking_lot::Mutex;
use storage::{FileId, IncomingState, StorageError};

use crate::Repository;
use crate::manifest::{Content, day_file_part_size};

/// A staging directory that several downloads share.
pub(crate) type Staging = Arc<Mutex<IncomingState>>;

/// Runs blocking work on the local disk.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let joined = tokio::task::spawn_blocking(work).await;
    joined.map_err(|error| Failure::internal(error.to_string()))
}

/// Returns false if `bytes` are no intact part of the day file `id`.
pub(crate) fn stage_part_if_intact(
    incoming: &mut IncomingState,
    (id, offset): (FileId, u64),
    bytes: &[u8],
) -> Result<bool, StorageError> {
    if bytes.len() as u64 != day_file_part_size(id, offset) {
        return Ok(false);
    }
    match incoming.receive_day_file_bytes(id, offset, bytes) {
        Err(StorageError::Corrupt { .. }) => Ok(false),
        staged => staged.map(|()| true),
    }
}

/// Stages the day file `id` from the directory of `group`, unless it is staged. Returns false if it is
/// corrupt, missing or archived.
pub(crate) async fn stage_day_file(
    repository: &Repository,
    (id, group): (FileId, u64),
    staging: &Staging,
) -> Result<bool, Failure> {
    if staging.lock().has_complete_day_file(id) {
        return Ok(true);
    }
    for (key, offset) in Content::DayFile(group, id).object_keys_and_offsets() {
        let bytes = repository.get_content(&key).await?.unwrap_or_default();
        let staging = Arc::clone(staging);
        if !run_blocking(move || stage_part_if_intact(&mut staging.lock(), (id, offset), &bytes))
            .await??
        {
            return Ok(false);
        }
    }
    Ok(true)
}
