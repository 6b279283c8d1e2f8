//! Creates the data directory of a new cluster from the objects of a lost one. It downloads only their
//! skeletons, and the new cluster adopts the objects where they are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use futures::StreamExt as _;
use model::{Failure, ShardId, TenantId};
use replication::{RestoreDir, RestoreTarget};
use storage::cold::{ColdError, ColdObject};
use storage::{ColdFile, ColdInventory, IncomingState, Subject};

use super::record::RecoveryRecord;
use super::stored_cluster::fail_if_alive;
use super::{CONCURRENT_FILES, OnProgress, StoredCluster};
use crate::client::to_failure;
use crate::heirs::{self, Heirs};
use crate::{format_id, marker, run_blocking};

const DAY_MS: i64 = 86_400_000;

/// A day of a shard.
pub(super) type Place = (i64, ShardId);

/// The days that the bucket has of a lost cluster.
#[derive(Debug)]
pub struct Recovery<'a> {
    pub(super) cluster: &'a StoredCluster<'a>,
    /// The inventories, with only the files that the new cluster gets.
    pub(super) shards: Vec<ColdInventory>,
    /// What is wrong with the objects that are left out.
    pub(super) lost: BTreeMap<Place, String>,
    /// The days that were on disk, but have an object too: an outdated one, or a very new one.
    pub(super) unconfirmed: BTreeSet<Place>,
    pub(super) includes_unconfirmed: bool,
    /// The tenants that have series in the recovered files, once those are downloaded.
    pub(super) tenants_with_days: Option<BTreeSet<TenantId>>,
}

impl<'a> Recovery<'a> {
    /// Finds out what can be recovered, without changing anything.
    pub fn plan(cluster: &'a StoredCluster<'a>, includes_unconfirmed: bool) -> Self {
        let mut recovery = Self {
            cluster,
            shards: cluster.manifest.shards.clone(),
            lost: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            includes_unconfirmed,
            tenants_with_days: None,
        };
        let listed = newest_listed_objects(cluster);
        for shard in &mut recovery.shards {
            // The shard's own objects, or else those that it has inherited. Ids grow with each split.
            let mut writers = BTreeSet::from([shard.shard]);
            writers.extend(shard.files.iter().map(|file| file.object.shard));
            let cold_days = BTreeSet::from_iter(shard.files.iter().map(|file| file.object.day));
            for day in shard.local_days.difference(&cold_days) {
                if let Some(object) = writers.iter().rev().find_map(|it| listed.get(&(*day, *it))) {
                    recovery.unconfirmed.insert((*day, shard.shard));
                    (shard.files)
                        .extend(includes_unconfirmed.then(|| ColdFile::unconfirmed(*object)));
                }
            }
            shard.files.retain(|ColdFile { object, .. }| {
                let problem = cluster.listing.part_sizes(object).err();
                let place = (object.day, shard.shard);
                (recovery.lost).extend(problem.clone().map(|problem| (place, problem)));
                problem.is_none()
            });
        }
        recovery
    }

    /// Adopts the objects, and creates the data directory `dir`. Returns the id of the new cluster.
    /// A retry keeps the skeletons that were downloaded. Performs blocking I/O.
    pub async fn run(
        &mut self,
        dir: &Path,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<u64, Failure> {
        let (cluster, target) = (self.cluster, RestoreTarget::default());
        let client = &*cluster.bucket.client;
        if let Some(permission) = Heirs::read(cluster.id, client).await?.deleting {
            return Err(Failure::invalid(format!(
                "the cluster {0} has taken over the objects of {1}, and deletes them. If it is lost too, recover it with --cluster={0}",
                permission.cluster,
                format_id(cluster.id),
            )));
        }
        fail_if_alive(client, cluster.id).await?;

        let dir = RestoreDir::open(dir)?;
        dir.set_source_of_pending_files(None)?;
        dir.stage_cluster_outline(&cluster.manifest.outline)?;
        let id = dir.restore_ids(target)?.cluster;
        for owner in cluster.owners() {
            heirs::adopt(owner, id, client).await?;
        }
        marker::create_marker(id, client).await?;

        let total = self.shards.iter().map(|shard| shard.files.len()).sum();
        let mut done = 0;
        for position in 0..self.shards.len() {
            let mut on_file = || {
                done += 1;
                on_progress(done, total);
            };
            self.download_skeletons(position, &dir, &mut on_file)
                .await?;
            self.stage_shard(position, &dir)?;
        }
        self.record().write(id, client).await?;
        dir.finish_restore(target)?;
        Ok(id)
    }

    /// Returns the days within the retention that have files, and those that lack samples.
    pub(super) fn recovered_and_incomplete_days(&self) -> (BTreeSet<i64>, BTreeSet<i64>) {
        let (mut recovered, mut incomplete) = (BTreeSet::new(), BTreeSet::new());
        for shard in &self.shards {
            let is_kept = |day: &i64| *day >= shard.floor.div_euclid(DAY_MS);
            recovered.extend(shard.files.iter().map(|it| it.object.day).filter(is_kept));
            let lacking = shard.local_days.union(&self.cluster.record.incomplete_days);
            incomplete.extend(lacking.copied().filter(is_kept));
        }
        incomplete.extend(self.lost.keys().map(|(day, _)| *day));
        (recovered, incomplete)
    }

    /// An object of an incomplete day never counts as unused, because it may be the only copy.
    fn record(&self) -> RecoveryRecord {
        let (_, incomplete_days) = self.recovered_and_incomplete_days();
        let files = self.shards.iter().flat_map(|shard| &shard.files);
        let used = BTreeSet::from_iter(files.flat_map(|file| file.object.part_keys()));
        let is_unused = |key: &&String| {
            ColdObject::from_part_key(key)
                .is_some_and(|it| !incomplete_days.contains(&it.day) && !used.contains(*key))
        };
        let keys = self.cluster.listing.0.keys();
        RecoveryRecord {
            unused_keys: keys.filter(is_unused).cloned().collect(),
            incomplete_days,
        }
    }

    async fn download_skeletons(
        &mut self,
        position: usize,
        dir: &RestoreDir,
        on_file: &mut dyn FnMut(),
    ) -> Result<(), Failure> {
        let (cluster, shard) = (self.cluster, &self.shards[position]);
        let mut incoming = dir.open_download_staging_area(Subject::Shard(shard.shard))?;
        // The children of a split share their skeletons.
        for earlier in &self.shards[..position] {
            let earlier = dir.open_download_staging_area(Subject::Shard(earlier.shard))?;
            for ColdFile { object, .. } in &shard.files {
                if earlier.has_complete_day_file(object.file) {
                    incoming.link_day_file_from(&earlier, object.file)?;
                }
            }
        }

        let incoming = Arc::new(incoming);
        let downloads = shard.files.iter().map(|&ColdFile { object, .. }| {
            let (incoming, access) = (Arc::clone(&incoming), Arc::clone(&cluster.bucket.access));
            let parts = cluster.listing.part_sizes(&object).unwrap_or_default();
            run_blocking(move || {
                (
                    object,
                    incoming.download_skeleton((&object, &parts), &access),
                )
            })
        });
        let mut results = futures::stream::iter(downloads).buffer_unordered(CONCURRENT_FILES);
        while let Some(result) = results.next().await {
            match result? {
                (object, Err(ColdError::BadObject { key, problem })) => {
                    (self.lost).insert((object.day, shard.shard), format!("{key} {problem}"));
                }
                (_, downloaded) => downloaded.map_err(to_failure)?,
            }
            on_file();
        }
        Ok(())
    }

    fn stage_shard(&mut self, position: usize, dir: &RestoreDir) -> Result<(), Failure> {
        let (shard, access) = (&mut self.shards[position], &self.cluster.bucket.access);
        let mut incoming: IncomingState =
            dir.open_download_staging_area(Subject::Shard(shard.shard))?;
        let tenants = self.tenants_with_days.get_or_insert_default();
        for ColdFile { object, .. } in &shard.files {
            let place = (object.day, shard.shard);
            let file =
                incoming.open_staged_day_file((object.day, object.shard), object.file, access)?;
            let Some(file) = file else { continue };
            if self.unconfirmed.contains(&place) && !shard.covers(&file)? {
                let problem = format!("{} has series that the manifest lacks", object.part_key(0));
                self.lost.insert(place, problem);
            } else {
                tenants.extend(shard.tenants_of(&file)?);
            }
        }
        let id = shard.shard;
        (shard.files).retain(|file| !self.lost.contains_key(&(file.object.day, id)));
        Ok(shard.stage_snapshot(&mut incoming)?)
    }
}

/// Returns the latest upload of each day and shard in the keys, with the size of its listed parts.
fn newest_listed_objects(cluster: &StoredCluster<'_>) -> BTreeMap<Place, ColdObject> {
    let objects = &cluster.listing.0;
    let mut first_parts = Vec::from_iter(objects.iter().filter(|(key, _)| key.ends_with(".0")));
    first_parts.sort_by_key(|(_, info)| info.modified_ms);
    let parse = |(key, _): (&String, _)| {
        let mut object = ColdObject::from_part_key(key)?;
        let parts = (0..).map_while(|part| objects.get(&object.part_key(part)));
        object.file.size = parts.map(|info| info.size).sum();
        Some(((object.day, object.shard), object))
    };
    first_parts.into_iter().filter_map(parse).collect()
}
