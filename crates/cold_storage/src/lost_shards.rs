//! Gives a shard that has lost all its replicas the cold days that the manifest lists for it.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt as _;
use model::Failure;
use replication::LostShard;
use storage::ColdInventory;
use storage::cold::{ColdError, ColdObject};

use crate::catalog::{Catalog, Entry, State};
use crate::client::{BucketClient, Listing, to_failure};
use crate::manifest::Manifest;
use crate::{Activity, CHECK_INTERVAL, ColdStorage, marker, run_blocking, unavailable};

const CONCURRENT_FILES: usize = 8;

impl ColdStorage {
    /// Starts the lost shards that a recovery places on this node, forever. The node is not ready
    /// without them, so this must run from its start.
    pub async fn start_lost_shards_periodically(self: &Arc<Self>) -> ! {
        loop {
            let started = async {
                for lost in self.replication.update_lost_shards().await? {
                    Box::pin(self.start_lost_shard(lost))
                        .await
                        .map_err(|failure| {
                            unavailable(format!(
                                "shard {} waits for its cold days: {}",
                                lost.shard, failure.message
                            ))
                        })?;
                }
                Ok::<_, Failure>(())
            };
            self.set_problem(Activity::Recovery, started.await.err().map(|it| it.message));
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn start_lost_shard(self: &Arc<Self>, lost: LostShard) -> Result<(), Failure> {
        // The first attempt takes a minute to fail if the bucket is down.
        if !self.problems.lock().contains_key(&Activity::Recovery) {
            let problem = format!(
                "shard {} waits for its cold days from the bucket",
                lost.shard
            );
            self.set_problem(Activity::Recovery, Some(problem));
        }
        let cold = Arc::clone(self);
        run_blocking(move || cold.refresh_client_and_cache()).await?;
        let client = (self.client())
            .ok_or_else(|| unavailable("isobar.cold_storage is missing or invalid"))?;
        let catalog = Catalog::open(&self.replication)?;
        marker::read_or_create_marker(&catalog, &client).await?;

        let manifest = Manifest::read(catalog.owner, &client).await?;
        let mut inventories = manifest.into_iter().flat_map(|it| it.shards);
        let inventory = match inventories.find(|it| it.shard == lost.shard) {
            Some(inventory) => Some(self.stage_cold_days(lost, inventory, &client).await?),
            None => None,
        };

        let map = self.replication.shard_map().load_full();
        let may_be_only_copy = |Entry { object, state }: &Entry| {
            let is_own = object.shard == lost.shard;
            let Some(inventory) = &inventory else {
                return is_own || map.is_retired(object.shard);
            };
            let listed = inventory
                .files
                .iter()
                .find(|it| it.object.day == object.day);
            // The manifest may be behind, and has no file of a day that was on disk for a rewrite.
            let is_newer = is_own
                && matches!(state, State::Stored | State::Uploading { .. })
                && listed.is_none_or(|it| it.object != *object);
            let was_on_disk = listed.is_none() && inventory.local_days.contains(&object.day);
            is_newer || was_on_disk && (is_own || map.is_retired(object.shard))
        };
        let entries = catalog.list()?.into_iter().filter(may_be_only_copy);
        let kept = Vec::from_iter(entries.map(|it| it.object.file.hash));
        self.replication.start_lost_shard(lost, &kept).await?;
        let days = inventory.map_or(0, |it| it.files.len());
        tracing::warn!(shard = %lost.shard, days, kept_objects = kept.len(), "starting a lost shard with its cold days");
        Ok(())
    }

    /// Returns the inventory, in which the days with a bad object count as local ones.
    async fn stage_cold_days(
        &self,
        lost: LostShard,
        mut inventory: ColdInventory,
        client: &BucketClient,
    ) -> Result<ColdInventory, Failure> {
        let mut listing = Listing::default();
        for owner in BTreeSet::from_iter(inventory.files.iter().map(|it| it.object.owner)) {
            (listing.0).append(&mut client.list(&ColdObject::key_prefix(owner)).await?.0);
        }
        let replication = Arc::clone(&self.replication);
        let incoming = Arc::new(run_blocking(move || replication.open_staging_area(lost)).await??);
        let downloads = inventory.files.iter().map(|file| {
            let (object, parts) = (file.object, listing.part_sizes(&file.object));
            let (incoming, access) = (Arc::clone(&incoming), Arc::clone(self.replication.cold_access()));
            run_blocking(move || {
                let problem = match parts.map(|parts| incoming.download_skeleton((&object, &parts), &access)) {
                    Ok(Err(ColdError::BadObject { key, problem })) => format!("{key} {problem}"),
                    Ok(downloaded) => return downloaded.map(|()| None).map_err(to_failure),
                    Err(problem) => problem,
                };
                tracing::error!(shard = %lost.shard, problem, "a lost shard starts without a cold day");
                Ok(Some(object.day))
            })
        });
        let mut results =
            futures::stream::iter(Vec::from_iter(downloads)).buffer_unordered(CONCURRENT_FILES);
        let mut bad_days = BTreeSet::new();
        while let Some(bad_day) = results.next().await {
            bad_days.extend(bad_day??);
        }
        inventory
            .files
            .retain(|it| !bad_days.contains(&it.object.day));
        inventory.local_days.append(&mut bad_days);

        let replication = Arc::clone(&self.replication);
        run_blocking(move || {
            inventory.stage_snapshot(&mut replication.open_staging_area(lost)?)?;
            Ok(inventory)
        })
        .await?
    }
}
