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
    let subject = Subject::Shard(object.shard);
    let group = subject.raft_group_number();
    let found = find_day_file(repository, group, object.file.hash).await?;
    object.file = found.ok_or_else(|| {
        let name = &repository.name;
        Failure::invalid(format!("no backup in {name} has the day file of {key}"))
    })?;

    let mut incoming = IncomingState::open(scratch, subject)?;
    for (key, offset) in Content::DayFile(group, object.file).object_keys_and_offsets() {
        let bytes = repository.get_object(&key).await?;
        let bytes =
            bytes.ok_or_else(|| repository.operation_error("read", &key, &"it is missing"))?;
        incoming.receive_day_file_bytes(object.file, offset, &bytes)?;
    }
    cold.upload_again(&incoming, object).await
}

async fn find_day_file(
    repository: &Repository,
    group: u64,
    hash: u128,
) -> Result<Option<FileId>, Failure> {
    for name in repository.list_backups().await?.iter().rev() {
        if let StoredManifest::Intact(manifest) = repository.read_manifest(name).await? {
            let groups = manifest
                .groups
                .iter()
                .filter(|listed| listed.group == group);
            let mut days = groups.flat_map(|group| &group.days);
            if let Some(day) = days.find(|day| day.0.hash == hash) {
                return Ok(Some(day.0));
            }
        }
    }
    Ok(None)
}
