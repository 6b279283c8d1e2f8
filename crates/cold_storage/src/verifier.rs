//! Finds missing and corrupt objects before a query needs them, and reports those that any read found.

use std::collections::BTreeSet;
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

/// Probes the objects of the shards that this node leads, each once a week, and reads the bad ones
/// hourly, so that their alert lasts until they are repaired.
pub(crate) async fn verify_objects_periodically(cold: &ColdStorage) -> Infallible {
    loop {
        tokio::time::sleep(HOUR).await;
        let hour = cold.now_ms().unsigned_abs() / HOUR.as_millis() as u64 % PROBE_HOURS;
        let bad_parts = cold.replication.cold_access().bad_parts.lock().clone();
        let mut due = Vec::new();
        for (shard, leads) in cold.replication.ready_shard_storage() {
            due.extend(shard.day_file_handles().into_iter().filter_map(|file| {
                let object = file.cold_object()?;
                let is_bad = object.part_keys().any(|key| bad_parts.contains_key(&key));
                let is_due = is_bad || leads && object.nonce % PROBE_HOURS == hour;
                is_due.then_some((file, object, is_bad))
            }));
        }

        for (file, object, is_bad) in due {
            let verify = move || match is_bad {
                true => file.verify_object(&object).map_err(to_failure),
                false => file.probe_object(&object).map_err(to_failure),
            };
            if let Err(failure) = run_blocking(verify).await.flatten() {
                tracing::warn!(error = %failure, "failed to verify an object of cold storage");
            }
        }
    }
}
