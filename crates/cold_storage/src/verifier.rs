//! Finds missing and corrupt objects before a query needs them, and reports those that any read found.
//!
//! It lists objects instead of reading them, because a read would keep them in the most expensive tier
//! of a storage class like S3 Intelligent-Tiering.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use storage::DayFileHandle;
use storage::cold::ColdObject;

use crate::client::{UNREADABLE, to_failure};
use crate::{CHECK_INTERVAL, ColdStorage, run_blocking};

/// The objects of each shard are checked in one of this many hours: once a week.
const CHECK_HOURS: u64 = 168;
const HOUR: Duration = Duration::from_secs(3600);
const CONCURRENT_OBJECTS: usize = 4;

type ColdFile = (DayFileHandle, ColdObject);

/// Describes the bad parts among this node's `objects`, and forgets all others.
pub(crate) fn describe_bad_parts(cold: &ColdStorage, objects: &[ColdObject]) -> Option<String> {
    let mut bad_parts = cold.replication.cold_access().bad_parts.lock();
    if !bad_parts.is_empty() {
        let keys = BTreeSet::from_iter(objects.iter().flat_map(ColdObject::part_keys));
        bad_parts.retain(|key, _| keys.contains(key));
    }
    let (key, problem) = bad_parts.first_key_value()?;
    Some(match bad_parts.len() {
        1 => format!("the object {key} {problem}"),
        count => format!("{count} objects are missing or corrupt; {key} {problem}"),
    })
}

/// Checks each object of this node once a week, and all of them as soon as a read finds a bad one, or
/// the bucket may be another. All replicas do so, which covers their restarts.
pub(crate) async fn verify_objects_periodically(cold: &ColdStorage) -> ! {
    let current_hour = || cold.now_ms().unsigned_abs() / HOUR.as_millis() as u64;
    let has_bad_parts = || !cold.replication.cold_access().bad_parts.lock().is_empty();
    let (mut last_hour, mut had_bad_parts) = (current_hour(), false);
    let mut unchecked = HashSet::new();
    let mut listed_bucket = Weak::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Some(client) = cold.client()
            && !listed_bucket.ptr_eq(&Arc::downgrade(&client))
            && cold.replication.is_caught_up()
            && !client.is_failing()
        {
            listed_bucket = Arc::downgrade(&client);
            unchecked.extend(verify_objects(cold, |_| true, Depth::Listing).await);
        }

        let is_first_bad = has_bad_parts() && !had_bad_parts;
        had_bad_parts = is_first_bad || had_bad_parts && has_bad_parts();
        let hour = current_hour();
        let hours = std::mem::replace(&mut last_hour, hour) + 1..hour + 1;
        if hours.is_empty() && !is_first_bad {
            continue;
        }

        let slots = BTreeSet::from_iter(hours.take(CHECK_HOURS as usize).map(|h| h % CHECK_HOURS));
        let is_due = |object: &ColdObject| {
            let slot = object.owner.wrapping_add(object.shard.0.into()) % CHECK_HOURS;
            is_first_bad || slots.contains(&slot) || unchecked.contains(object)
        };
        let depth = match slots.is_empty() {
            true => Depth::OldestObject,
            false => Depth::BadObjects,
        };
        unchecked = verify_objects(cold, is_due, depth).await;
    }
}

/// What a check reads besides the objects that the listing does not confirm. Each includes the former.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Depth {
    Listing,
    /// The oldest object of each shard, which a lifecycle rule archives first.
    OldestObject,
    /// The objects that are known to be bad, so that their alert lasts until they are repaired.
    BadObjects,
}

/// Checks the due objects. Returns those that failed.
async fn verify_objects(
    cold: &ColdStorage,
    is_due: impl Fn(&ColdObject) -> bool,
    depth: Depth,
) -> HashSet<ColdObject> {
    let bad_parts = cold.replication.cold_access().bad_parts.lock().clone();
    let mut by_directory = BTreeMap::<String, Vec<ColdFile>>::new();
    let mut checks = Vec::new();
    let shards = cold.replication.ready_shard_storage();
    for file in shards.iter().flat_map(|shard| shard.day_file_handles()) {
        let Some(object) = file.cold_object() else {
            continue;
        };
        if object.part_keys().any(|key| bad_parts.contains_key(&key)) {
            checks.extend((depth == Depth::BadObjects).then_some(((file, object), true)));
        } else if is_due(&object) {
            let directory = format!("{}{}/", ColdObject::key_prefix(object.owner), object.shard);
            by_directory
                .entry(directory)
                .or_default()
                .push((file, object));
        }
    }

    // A listing does not show which objects are archived.
    let probes_all = (bad_parts.values()).any(|problem| problem.starts_with(UNREADABLE));
    for (directory, mut files) in by_directory {
        if !probes_all {
            retain_suspects(cold, &directory, &mut files, depth).await;
        }
        checks.extend(files.into_iter().map(|file| (file, false)));
    }
    let checks = Vec::from_iter(
        checks
            .into_iter()
            .map(|(file, is_whole)| check(file, is_whole)),
    );
    let results = futures::stream::iter(checks).buffer_unordered(CONCURRENT_OBJECTS);
    HashSet::from_iter(results.collect::<Vec<_>>().await.into_iter().flatten())
}

/// Keeps the files that the listing of `directory` does not confirm, and those of `depth`.
async fn retain_suspects(
    cold: &ColdStorage,
    directory: &str,
    files: &mut Vec<ColdFile>,
    depth: Depth,
) {
    let Some(client) = cold.client() else { return };
    match client.list(directory).await {
        Ok(listing) => {
            let uploaded =
                |object: &ColdObject| listing.0.get(&object.part_key(0)).map(|it| it.modified_ms);
            let listed = files.iter().filter(|(_, it)| uploaded(it).is_some());
            let oldest = listed.map(|(_, object)| *object).min_by_key(uploaded);
            let oldest = oldest.filter(|_| depth >= Depth::OldestObject);
            files.retain(|(_, it)| Some(*it) == oldest || listing.part_sizes(it).is_err());
        }
        Err(failure) => {
            tracing::warn!(error = %failure, "failed to list objects; reading from each")
        }
    }
}

/// Reads the whole object, or the end of each part. Returns it if that fails.
async fn check((file, object): ColdFile, is_whole: bool) -> Option<ColdObject> {
    let verify = move || match is_whole {
        true => file.verify_object(&object).map_err(to_failure),
        false => file.probe_object(&object).map_err(to_failure),
    };
    let failure = run_blocking(verify).await.flatten().err()?;
    tracing::warn!(error = %failure, "failed to verify an object of cold storage");
    Some(object)
}
