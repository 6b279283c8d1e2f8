//! Uploads a missing or corrupt object of cold storage again, from a backup that has its day file.

use std::path::Path;

use cold_storage::ColdRestore;
use model::Failure;
use storage::cold::ColdObject;
use storage::{FileId, IncomingState, Subject};

use crate::Repository;
use crate::manifest::Content;
use crate::repository::StoredManifest;

/// Repairs the object to which `key` belongs. `scratch` must be an empty directory with room for it.
pub async fn repair_cold_object(
    repository: &Repository,
    cold: &ColdRestore,
    key: &str,
    scratch: &Path,
) -> Result<(), Failure> {
    let mut object = ColdObject::from_part_key(key).ok_or_else(|| {
        Failure::invalid(format!(
            "{key:?} is no key of cold storage, which has the form cold/ID/SHARD/DATE_HASH_NONCE.PART"
        ))
    })?;
    let found = find_day_file(repository, object.file.hash).await?;
    let group;
    (group, object.file) = found.ok_or_else(|| {
        let name = &repository.name;
        Failure::invalid(format!("no backup in {name} has the day file of {key}"))
    })?;

    let mut incoming = IncomingState::open(scratch, Subject::Shard(object.shard))?;
    for (key, offset) in Content::DayFile(group, object.file).object_keys_and_offsets() {
        let bytes = repository.get_object(&key).await?;
        let bytes =
            bytes.ok_or_else(|| repository.operation_error("read", &key, &"it is missing"))?;
        incoming.receive_day_file_bytes(object.file, offset, &bytes)?;
    }
    cold.upload_again(&incoming, object).await
}

/// Returns a group whose backup has the file. After a split, that is a child of the object's shard.
async fn find_day_file(
    repository: &Repository,
    hash: u128,
) -> Result<Option<(u64, FileId)>, Failure> {
    for name in repository.list_backups().await?.iter().rev() {
        if let StoredManifest::Intact(manifest) = repository.read_manifest(name).await? {
            for group in &manifest.groups {
                if let Some(day) = group.days.iter().find(|day| day.0.hash == hash) {
                    return Ok(Some((group.group, day.0)));
                }
            }
        }
    }
    Ok(None)
}
