//! The cluster's decision whether a pending file is installed or given up, in the coordination store.
//!
//! | key | value |
//! |---|---|
//! | `restore/files/HASH/installed` | a random number, which changes before any replica installs the file |
//! | `restore/files/HASH/lost` | the placement keys of the shards that give the file up, as JSON |
//!
//! A replica stops saying that it lacks the file, then changes `installed` unless `lost` has changed,
//! and only then installs it. To give a file up, a node reads both keys, hears from all nodes that they
//! lack it, and changes `lost` unless either has changed. So one of the two always notices the other.

use std::hash::{BuildHasher as _, RandomState};

use model::Failure;
use replication::Replication;
use replication::coordination::Coordinator;
use serde::{Deserialize, Serialize};
use storage::{FileId, Shard};

use super::CHECK_INTERVAL;

const PREFIX: &str = "restore/files/";
const DELETIONS_PER_COMMAND: usize = 256;

/// A key, and its value or `None` for its absence.
type Record = (Vec<u8>, Option<Vec<u8>>);

/// The first and last placement key of a shard. Unlike its id, they identify its children too.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct KeyRange(u64, u64);

impl KeyRange {
    pub(super) fn of(shard: &Shard, replication: &Replication) -> Result<Self, Failure> {
        let keys = replication.shard_map().load().keys_of_shard(shard.id());
        let (first, last) = keys.ok_or_else(|| Failure::internal("the shard is being split"))?;
        Ok(Self(first, last))
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.0 <= other.1 && other.0 <= self.1
    }
}

/// What this node's replica of the meta group says about a file. It may lag, so every change is
/// conditional.
pub(super) struct Outcome {
    store: Coordinator,
    installed: Record,
    lost: Record,
    lost_ranges: Vec<KeyRange>,
}

impl Outcome {
    pub(super) fn read(store: Coordinator, id: FileId) -> Result<Self, Failure> {
        let read = |name| {
            let key = format!("{PREFIX}{:032x}/{name}", id.hash).into_bytes();
            store.get(&key).map(|value| (key, value))
        };
        let (installed, lost) = (read("installed")?, read("lost")?);
        let lost_ranges =
            serde_json::from_slice(lost.1.as_deref().unwrap_or(b"[]")).map_err(|error| {
                Failure::internal(format!("the record of a lost file is invalid: {error}"))
            })?;
        Ok(Self {
            store,
            installed,
            lost,
            lost_ranges,
        })
    }

    pub(super) fn is_lost_in(&self, shard: KeyRange) -> bool {
        self.lost_ranges.iter().any(|lost| lost.overlaps(shard))
    }

    pub(super) async fn record_installation(self) -> Result<(), Failure> {
        let number = RandomState::new().hash_one(0).to_le_bytes().to_vec();
        change(
            &self.store,
            vec![self.lost],
            (self.installed.0, Some(number)),
        )
        .await
    }

    pub(super) async fn record_loss_in(mut self, shard: KeyRange) -> Result<(), Failure> {
        self.lost_ranges.push(shard);
        let ranges = serde_json::json!(self.lost_ranges).to_string().into_bytes();
        let write = (self.lost.0.clone(), Some(ranges));
        change(&self.store, vec![self.installed, self.lost], write).await
    }
}

async fn change(store: &Coordinator, expected: Vec<Record>, write: Record) -> Result<(), Failure> {
    match store.compare_and_set(expected, vec![write]).await? {
        true => Ok(()),
        false => Err(Failure::unavailable(
            "another replica is installing it or giving it up",
            CHECK_INTERVAL,
        )),
    }
}

/// Deletes the records, once no node has a pending file.
pub(super) async fn delete_outcomes(store: &Coordinator) -> Result<(), Failure> {
    let records = store.list_entries_with_key_prefix(PREFIX.as_bytes())?;
    for records in records.chunks(DELETIONS_PER_COMMAND) {
        let deletions = records.iter().map(|(key, _)| (key.clone(), None));
        store
            .compare_and_set(Vec::new(), deletions.collect())
            .await?;
    }
    Ok(())
}
