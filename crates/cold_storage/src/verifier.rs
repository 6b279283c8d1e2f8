//! Finds missing and corrupt objects before a query needs them, and reports those that any read found.

use std::collections::{BTreeSet, HashSet};
use std::convert::Infallible;
use std::time::Duration;

use storage::cold::ColdObject;

use crate::client::to_failure;
use crate::{ColdStorage, run_blocking};

/// Each object is probed in one of this many hours: once a week.
const PROBE_HOURS: u64 = 168;
const HOUR: Duration = Duration::from_secs(3600);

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

/// Probes each object of this node once a week. All replicas do so, which covers their restarts.
pub(crate) async fn verify_objects_periodically(cold: &ColdStorage) -> Infallible {
    let current_hour = || cold.now_ms().unsigned_abs() / HOUR.as_millis() as u64;
    let mut next_hour = current_hour();
    let mut failed = HashSet::new();
    loop {
        tokio::time::sleep(HOUR).await;
        let hours = next_hour..current_hour() + 1;
        next_hour = hours.end;
        let slots = BTreeSet::from_iter(hours.take(PROBE_HOURS as usize).map(|h| h % PROBE_HOURS));
        let is_due = |object: &ColdObject| {
            slots.contains(&(object.nonce % PROBE_HOURS)) || failed.contains(object)
        };
        failed = verify_objects(cold, is_due).await;
    }
}

/// Probes the due objects, and reads the bad ones, so that their alert lasts until they are repaired.
/// Returns those that failed.
async fn verify_objects(
    cold: &ColdStorage,
    is_due: impl Fn(&ColdObject) -> bool,
) -> HashSet<ColdObject> {
    let bad_parts = cold.replication.cold_access().bad_parts.lock().clone();
    let mut due = Vec::new();
    for shard in cold.replication.ready_shard_storage() {
        due.extend(shard.day_file_handles().into_iter().filter_map(|file| {
            let object = file.cold_object()?;
            let is_bad = object.part_keys().any(|key| bad_parts.contains_key(&key));
            (is_bad || is_due(&object)).then_some((file, object, is_bad))
        }));
    }

    let mut failed = HashSet::new();
    for (file, object, is_bad) in due {
        let verify = move || match is_bad {
            true => file.verify_object(&object).map_err(to_failure),
            false => file.probe_object(&object).map_err(to_failure),
        };
        if let Err(failure) = run_blocking(verify).await.flatten() {
            tracing::warn!(error = %failure, "failed to verify an object of cold storage");
            failed.insert(object);
        }
    }
    failed
}
