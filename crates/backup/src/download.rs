//! Restores a backup into a data directory, and verifies every object by its hash.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::{StreamExt as _, stream};
use model::Failure;
use replication::RestoreDir;
use storage::Subject;
use storage::transfer::Piece;

use crate::manifest::{GroupManifest, manifest_key, part_key, part_offsets, record_key};
use crate::{BackupProgress, CONCURRENCY, OnProgress, Repository};

/// Restores the backup called `name`, or else the newest one, into `dir`. After a failure, another call keeps the day files
/// that were downloaded. Blocks on the local disk.
pub async fn restore(
    repository: &Repository,
    name: Option<&str>,
    dir: &Path,
    on_progress: &mut OnProgress<'_>,
) -> Result<BackupProgress, Failure> {
    let found = repository.backups().await?.into_iter().rfind(|known| name.is_none_or(|name| name == known));
    let called = name.map_or(String::new(), |name| format!(" called {name}"));
    let name = found
        .ok_or_else(|| Failure::invalid(format!("{} holds no complete backup{called}", repository.name)))?;
    let manifest = repository.manifest(&name).await?;
    let dir = RestoreDir::open(dir)?;
    let mut progress =
        BackupProgress { name, groups: (0, manifest.groups.len()), ..BackupProgress::default() };
    for group in &manifest.groups {
        download(repository, group, &dir, &mut progress, on_progress).await?;
    }
    dir.finish()?;
    Ok(progress)
}

async fn download(
    repository: &Repository,
    GroupManifest { group, begin, records, end, days }: &GroupManifest,
    dir: &RestoreDir,
    progress: &mut BackupProgress,
    on_progress: &mut OnProgress<'_>,
) -> Result<(), Failure> {
    let (Some(subject), Ok(begin), Ok(end)) =
        (Subject::from_number(*group), BASE64_STANDARD.decode(begin), BASE64_STANDARD.decode(end))
    else {
        return Err(repository.failed(
            "decode",
            &manifest_key(&progress.name),
            &format!("group {group} is invalid"),
        ));
    };
    let mut incoming = dir.incoming(subject)?;
    incoming.restart()?;
    incoming.take(&begin)?;
    let missing: Vec<_> = days.iter().map(|day| day.0).filter(|id| !incoming.has_file(*id)).collect();
    let parts = missing
        .iter()
        .flat_map(|id| part_offsets(*id).map(|offset| (part_key(*group, *id, offset), Some((*id, offset)))));
    let objects = parts.chain(records.iter().map(|hash| (record_key(*group, hash), None)));
    let mut objects = stream::iter(objects)
        .map(|(key, part)| async move { (repository.get(&key).await, key, part) })
        .buffered(CONCURRENCY);
    while let Some((bytes, key, part)) = objects.next().await {
        let bytes = bytes?;
        let taken = match part {
            Some((id, offset)) => incoming.take_file(id, offset, &bytes),
            None if matches!(Piece::decode(&bytes), Ok(Piece::Records(hash)) if key.ends_with(&format!("{hash:032x}"))) => {
                incoming.take(&bytes).map(drop)
            }
            None => return Err(repository.failed("restore", &key, &"it is corrupt")),
        };
        taken.map_err(|error| repository.failed("restore", &key, &error))?;
        progress.day_files.0 += usize::from(part.is_some_and(|(id, _)| incoming.has_file(id)));
        progress.bytes += bytes.len() as u64;
        on_progress(progress);
    }
    if let Some(id) = missing.iter().find(|id| !incoming.has_file(**id)) {
        return Err(repository.failed("restore", &part_key(*group, *id, 0), &"the day file is truncated"));
    }
    incoming.take(&end)?;
    progress.groups.0 += 1;
    progress.day_files.1 += days.len();
    Ok(())
}
