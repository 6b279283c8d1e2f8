//! Uploads missing or corrupt objects of cold storage again, from the backups that have their day files.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use cold_storage::offline::{BadFile, OfflineBucket};
use model::Failure;
use storage::cold::ColdObject;
use storage::{DayFileHandle, FileId, IncomingState, Subject};

use crate::Repository;
use crate::repository::StoredManifest;
use crate::staging::{run_blocking, stage_day_file};

/// The day files of all backups in a repository, and the bucket that they repair.
pub struct ColdRepair<'a> {
    repository: &'a Repository,
    bucket: &'a OfflineBucket,
    /// Each day file with the group in whose directory it is, by its hash.
    files: HashMap<u128, (FileId, u64)>,
}

impl<'a> ColdRepair<'a> {
    /// Reads the manifests of the backups.
    pub async fn new(
        repository: &'a Repository,
        bucket: &'a OfflineBucket,
    ) -> Result<Self, Failure> {
        let mut files = HashMap::new();
        for name in repository.list_backups().await? {
            if let StoredManifest::Intact(manifest) = repository.read_manifest(&name).await? {
                let days = manifest.groups.iter().flat_map(|group| group.day_files());
                files.extend(days.map(|day| (day.0.hash, day)));
            }
        }
        Ok(Self {
            repository,
            bucket,
            files,
        })
    }

    /// Repairs the object to which `key` belongs. `scratch` must be an empty directory with room for it.
    pub async fn repair_key(&self, key: &str, scratch: &Path) -> Result<(), Failure> {
        let mut object = ColdObject::from_part_key(key).ok_or_else(|| {
            Failure::invalid(format!(
                "{key:?} is no key of cold storage, which has the form cold/ID/SHARD/DATE_HASH_NONCE.PART"
            ))
        })?;
        let file = self.download(&object, &[object.file], scratch).await?;
        object.file = file.whole_id();
        self.bucket.upload(&file, object).await
    }

    /// Repairs an object from its own day file, or from one that it was trimmed from after a split.
    pub async fn repair_file(&self, bad: &BadFile<'_>, scratch: &Path) -> Result<(), Failure> {
        let object = bad.file.object;
        let candidates = Vec::from_iter([object.file].into_iter().chain(bad.file.ancestors()));
        let mut file = self.download(&object, &candidates, scratch).await?;
        if file.whole_id() != object.file {
            let (shard, trimmed) = (bad.shard.clone(), bad.file.clone());
            file = run_blocking(move || shard.trim_again(&trimmed, &file)).await??;
        }
        self.bucket.upload(&file, object).await
    }

    /// Downloads the first of `candidates` that the backups have intact.
    async fn download(
        &self,
        object: &ColdObject,
        candidates: &[FileId],
        scratch: &Path,
    ) -> Result<DayFileHandle, Failure> {
        let staging = Arc::new(IncomingState::open(scratch, Subject::Shard(object.shard))?.into());
        for stored in candidates.iter().filter_map(|id| self.files.get(&id.hash)) {
            stage_day_file(self.repository, *stored, &staging).await?;
            let place = (object.day, object.shard);
            if let Some(file) =
                (staging.lock()).open_staged_day_file(place, stored.0, &self.bucket.access)?
            {
                return Ok(file);
            }
        }
        let (name, key) = (&self.repository.name, object.part_key(0));
        Err(Failure::invalid(format!(
            "no backup in {name} has the day file of {key}"
        )))
    }
}
