//! A cluster as its bucket shows it: its manifest, its objects and its signs of life.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use futures::StreamExt as _;
use model::Failure;
use model::time::{format_duration, format_rfc3339};
use storage::cold::{ColdError, ColdObject, ColdRead};
use storage::{ColdFile, ColdInventory};
use xxhash_rust::xxh3::Xxh3;

use super::record::RecoveryRecord;
use super::{CONCURRENT_FILES, OfflineBucket, OnProgress};
use crate::catalog::random_number;
use crate::client::{BucketClient, Listing, to_failure};
use crate::collector::MAX_ROUND_INTERVAL;
use crate::heirs::{Heirs, Permission};
use crate::manifest::{Manifest, manifest_key};
use crate::metrics::Operation;
use crate::{format_id, marker};

/// The number of rounds that a cluster must have missed to count as stopped.
const MISSED_ROUNDS: u32 = 3;
/// Covers listings whose times are whole seconds, and the duration of a round.
const MIN_SILENCE: Duration = Duration::from_secs(10);

/// A cluster with cold days, and the objects below its prefixes.
#[derive(Debug)]
pub struct StoredCluster<'a> {
    pub(super) bucket: &'a OfflineBucket,
    /// The cluster's id.
    pub id: u64,
    pub(super) manifest: Manifest,
    pub(super) listing: Listing,
    pub(super) record: RecoveryRecord,
    /// The clusters that were recovered from this one.
    pub(super) heirs: BTreeSet<String>,
}

/// A day file whose object is missing, corrupt or unreadable.
#[derive(Debug)]
pub struct BadFile<'a> {
    /// A shard that has the file.
    pub shard: &'a ColdInventory,
    /// The file.
    pub file: &'a ColdFile,
    /// What is wrong, beginning with a key.
    pub problem: String,
}

impl<'a> StoredCluster<'a> {
    /// Reads the cluster `id`, or the only one in the bucket.
    pub async fn read(bucket: &'a OfflineBucket, id: Option<u64>) -> Result<Self, Failure> {
        let client = &*bucket.client;
        let id = match id {
            Some(id) => id,
            None => find_only_cluster(client).await?,
        };
        let manifest = Manifest::read(id, client).await?;
        let manifest = manifest.ok_or_else(|| no_manifest_error(client, &manifest_key(id)))?;
        let mut cluster = Self {
            bucket,
            id,
            manifest,
            listing: Listing::default(),
            record: RecoveryRecord::read(id, client).await?,
            heirs: Heirs::read(id, client).await?.clusters,
        };
        for owner in cluster.owners() {
            let mut listed = client.list(&ColdObject::key_prefix(owner)).await?;
            cluster.listing.0.append(&mut listed.0);
        }
        Ok(cluster)
    }

    /// Returns the clusters below whose prefixes this one has or had objects, and itself.
    pub fn owners(&self) -> BTreeSet<u64> {
        let owners = self.manifest.objects().map(|object| object.owner);
        let adopted = self.manifest.adopted_owners.iter().copied();
        let unused = self.record.owners_of_unused_objects();
        (owners.chain(adopted).chain(unused).chain([self.id])).collect()
    }

    /// Names the cluster, and the time that its manifest describes.
    pub fn describe(&self) -> String {
        describe_manifest(self.id, &self.manifest)
    }

    /// Checks that all objects are listed with their size, and reads those in which a node has found
    /// a fault. With `reads_all`, reads all. Returns the number of objects, and the bad ones.
    pub async fn find_bad_files(
        &self,
        reads_all: bool,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<(usize, Vec<BadFile<'_>>), Failure> {
        let shards = self.manifest.shards.iter();
        let mut files =
            Vec::from_iter(shards.flat_map(|it| it.files.iter().map(move |file| (it, file))));
        // The children of a split share objects.
        files.sort_by_key(|(_, file)| (file.object.day, file.object.shard, !file.is_bad));
        let mut seen = HashSet::new();
        files.retain(|(_, file)| seen.insert(file.object));

        let checks = files.iter().map(|&(shard, file)| async move {
            let problem = match self.listing.part_sizes(&file.object) {
                Err(problem) => Some(problem),
                Ok(_) if reads_all || file.is_bad => self.read_whole(file.object).await?,
                Ok(_) => None,
            };
            Ok::<_, Failure>(problem.map(|problem| BadFile {
                shard,
                file,
                problem,
            }))
        });
        let mut results = futures::stream::iter(checks)
            .buffered(CONCURRENT_FILES)
            .enumerate();
        let mut bad = Vec::new();
        while let Some((position, result)) = results.next().await {
            bad.extend(result?);
            on_progress(position + 1, files.len());
        }

        // A running cluster may have deleted objects meanwhile that it no longer needs.
        let current = Manifest::read(self.id, &self.bucket.client).await?;
        let needed: HashSet<_> = current.iter().flat_map(Manifest::objects).collect();
        bad.retain(|bad| current.is_none() || needed.contains(&bad.file.object));
        Ok((files.len(), bad))
    }

    /// Returns what is wrong with `object`, if anything.
    async fn read_whole(&self, object: ColdObject) -> Result<Option<String>, Failure> {
        let mut hasher = Box::new(Xxh3::new());
        for key in object.part_keys() {
            match self.bucket.client.read(ColdRead { key, range: None }).await {
                Ok(bytes) => hasher.update(&bytes),
                Err(ColdError::BadObject { key, problem }) => {
                    return Ok(Some(format!("{key} {problem}")));
                }
                Err(error) => return Err(to_failure(error)),
            }
        }
        let problem = format!("{} or a later part is corrupt", object.part_key(0));
        Ok((hasher.digest128() != object.file.hash).then_some(problem))
    }

    /// Lets this cluster delete the adopted objects that it no longer needs, and deletes those that its
    /// recovery has left unused. Fails while a former owner or another heir shows signs of life. Returns
    /// the ids of those clusters.
    pub async fn allow_deletion_of_adopted_objects(&self) -> Result<BTreeSet<String>, Failure> {
        let (client, own_id) = (&*self.bucket.client, format_id(self.id));
        if self.manifest.adopted_owners.is_empty() {
            let reason = format!(
                "the cluster {own_id} has adopted no objects; --cluster must name the new cluster"
            );
            return Err(Failure::invalid(reason));
        }
        let (mut others, mut changes) = (BTreeSet::new(), Vec::new());
        for owner in self.owners().into_iter().filter(|owner| *owner != self.id) {
            let mut heirs = Heirs::read(owner, client).await?;
            // A later token then ends the permission.
            let (cluster, token) = (own_id.clone(), marker::read_token(owner, client).await?);
            heirs.deleting = Some(Permission { cluster, token });
            others.extend(heirs.clusters.iter().cloned().chain([format_id(owner)]));
            changes.push((owner, heirs));
        }
        others.remove(&own_id);
        for other in &others {
            let invalid = |_| Failure::internal(format!("the heir {other:?} is no id"));
            fail_if_alive(client, u64::from_str_radix(other, 16).map_err(invalid)?).await?;
        }
        for (owner, heirs) in changes {
            heirs.write(owner, client).await?;
        }
        self.record.delete_unused_objects(self.id, client).await?;
        Ok(others)
    }
}

fn describe_manifest(id: u64, manifest: &Manifest) -> String {
    let time = format_rfc3339(manifest.time_ms / 1000 * 1000);
    format!(
        "cluster {:?} with the id {}, as of {time}",
        manifest.outline.name,
        format_id(id)
    )
}

fn no_manifest_error(client: &BucketClient, key: &str) -> Failure {
    Failure::invalid(format!(
        "{} has no {key}. Check the bucket and the prefix. A cluster writes it while it has cold days",
        client.name()
    ))
}

async fn find_only_cluster(client: &BucketClient) -> Result<u64, Failure> {
    let listing = client.list("cold/").await?;
    let id_of = |key: &String| {
        let id = key.strip_prefix("cold/")?.strip_suffix("/manifest")?;
        u64::from_str_radix(id, 16).ok()
    };
    match Vec::from_iter(listing.0.keys().filter_map(id_of))[..] {
        [] => Err(no_manifest_error(client, "cold/ID/manifest")),
        [id] => Ok(id),
        ref ids => {
            let mut found = Vec::new();
            for id in ids {
                let manifest = Manifest::read(*id, client).await?;
                found.extend(manifest.map(|manifest| describe_manifest(*id, &manifest)));
            }
            let (name, found) = (client.name(), found.join("; "));
            Err(Failure::invalid(format!(
                "{name} has several clusters; select one with --cluster=ID: {found}"
            )))
        }
    }
}

/// Returns the time of the bucket's clock, which dates the markers. It writes an object.
async fn read_bucket_clock(client: &BucketClient) -> Result<i64, Failure> {
    const DIRECTORY: &str = "cold/clock/";
    let key = format!("{DIRECTORY}{}", format_id(random_number()));
    client.put(Operation::Marker, &key, "\n".into()).await?;
    let listing = client.list(DIRECTORY).await;
    client.delete(&key).await?;
    let time = listing?.0.get(&key).map(|info| info.modified_ms);
    time.ok_or_else(|| Failure::internal(format!("{} does not list {key}", client.name())))
}

/// Fails if the cluster `id` has recently written anything to the bucket.
pub(super) async fn fail_if_alive(client: &BucketClient, id: u64) -> Result<(), Failure> {
    let now = read_bucket_clock(client).await?;
    let manifest = Manifest::read(id, client).await?;
    let interval = manifest.map_or(MAX_ROUND_INTERVAL, |manifest| manifest.round_interval);
    let required_ms = (interval * MISSED_ROUNDS).max(MIN_SILENCE).as_millis() as i64;

    let listing = client.list(&ColdObject::key_prefix(id)).await?;
    let written =
        [marker::marker_key(id), manifest_key(id)].map(|key| listing.0.get(&key).copied());
    let silent_ms = written
        .into_iter()
        .flatten()
        .map(|info| now - info.modified_ms)
        .min();
    let Some(silent_ms) = silent_ms.filter(|ms| *ms < required_ms) else {
        return Ok(());
    };
    let seconds = |ms: i64| format_duration(ms.max(0) / 1000 * 1000);
    Err(Failure::invalid(format!(
        "the cluster {} wrote to the bucket {} ago, so it may still be running. Nothing was changed. Stop all its nodes, and try again in {}",
        format_id(id),
        seconds(silent_ms),
        seconds(required_ms - silent_ms + 999),
    )))
}
