//! The cluster's objects, in the coordination store. A node makes an entry before it uploads an
//! object, and the entry stays until the object is deleted. So the bucket is never listed, and nothing
//! unknown is ever deleted.
//!
//! | key | value |
//! |---|---|
//! | `cold/OWNER/files/SHARD/DAY/HASH` | an [`Entry`] as JSON |
//! | `cold/OWNER/tokens` | the latest contents of the marker; see `marker` |
//! | `cold/OWNER/rounds` | the interval of the collector, and the earliest time of a deletion, in ms as a JSON array |
//! | `cold/OWNER/snapshots/NAME` | the hashes of a snapshot's files, which `replication` writes |
//!
//! A restored cluster inherits the entries of another owner, and ignores them.

use std::hash::{BuildHasher as _, RandomState};

use futures::future::try_join_all;
use model::{Failure, ShardId};
use replication::Replication;
use replication::coordination::Coordinator;
use serde::{Deserialize, Serialize};
use storage::FileId;
use storage::cold::ColdObject;

const CONCURRENT_CHANGES: usize = 64;

/// The state of an object. Times are in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub(crate) enum State {
    /// `node` began to upload it, and it may be incomplete.
    Uploading { node: u64, since: i64 },
    /// It is complete, and was read back.
    Stored,
    /// It is complete, but a survey found that no node needs it. A replica may still claim it.
    Released { since: i64 },
    /// It is being deleted, and is never used again.
    Deleting,
}

#[derive(Serialize, Deserialize)]
struct StoredEntry {
    size: u64,
    nonce: u64,
    #[serde(flatten)]
    state: State,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) object: ColdObject,
    pub(crate) state: State,
}

impl Entry {
    fn encode(&self) -> Vec<u8> {
        let (size, nonce, state) = (self.object.file.size, self.object.nonce, self.state);
        (serde_json::json!(StoredEntry { size, nonce, state }).to_string()).into_bytes()
    }
}

pub(crate) fn random_number() -> u64 {
    RandomState::new().hash_one(0)
}

/// The entries of this cluster. Reads see this node's replica of the meta group, which may lag, so
/// every change is conditional on what was read.
pub(crate) struct Catalog {
    pub(crate) owner: u64,
    pub(crate) store: Coordinator,
}

impl Catalog {
    pub(crate) fn open(replication: &Replication) -> Result<Self, Failure> {
        Ok(Self {
            owner: replication.cold_storage_owner()?,
            store: replication.coordinator(),
        })
    }

    fn prefix(&self) -> String {
        format!("cold/{:016x}/files/", self.owner)
    }

    fn key(&self, shard: ShardId, day: i64, hash: u128) -> Vec<u8> {
        format!("{}{shard}/{day}/{hash:032x}", self.prefix()).into_bytes()
    }

    fn decode(&self, key: &[u8], value: &[u8]) -> Result<Entry, Failure> {
        let key = String::from_utf8_lossy(key);
        let parse = || {
            let mut fields = key.strip_prefix(&self.prefix())?.split('/');
            let (shard, day) = (
                ShardId(fields.next()?.parse().ok()?),
                fields.next()?.parse().ok()?,
            );
            let hash = u128::from_str_radix(fields.next()?, 16).ok()?;
            let StoredEntry { size, nonce, state } = serde_json::from_slice(value).ok()?;
            let (owner, file) = (self.owner, FileId { hash, size });
            let object = ColdObject {
                owner,
                shard,
                day,
                file,
                nonce,
            };
            Some(Entry { object, state })
        };
        parse().ok_or_else(|| Failure::internal(format!("the catalog entry {key} is invalid")))
    }

    pub(crate) fn get(
        &self,
        shard: ShardId,
        day: i64,
        file: FileId,
    ) -> Result<Option<Entry>, Failure> {
        let key = self.key(shard, day, file.hash);
        let value = self.store.get(&key)?;
        value.map(|value| self.decode(&key, &value)).transpose()
    }

    pub(crate) fn list(&self) -> Result<Vec<Entry>, Failure> {
        let pairs = (self.store).list_entries_with_key_prefix(self.prefix().as_bytes())?;
        (pairs.iter().map(|(key, value)| self.decode(key, value))).collect()
    }

    /// Enters the objects that the restore of this node's directory has uploaded, once.
    pub(crate) async fn add_restored_objects(
        &self,
        replication: &Replication,
    ) -> Result<(), Failure> {
        let Some(objects) = replication.restored_cold_objects()? else {
            return Ok(());
        };
        replication.upgrade_to_cold_data_format().await?;
        // An entry exists already if an earlier attempt was interrupted.
        let add = |object| self.change_state(object, None, Some(State::Stored));
        for objects in objects.chunks(CONCURRENT_CHANGES) {
            try_join_all(objects.iter().copied().map(add)).await?;
        }
        replication.forget_restored_cold_objects()
    }

    /// Changes the state of `object` from `old` to `new`, where `None` means that it has no entry.
    /// Returns false if it is not in the state `old`.
    pub(crate) async fn change_state(
        &self,
        object: ColdObject,
        old: Option<State>,
        new: Option<State>,
    ) -> Result<bool, Failure> {
        let key = self.key(object.shard, object.day, object.file.hash);
        let pair = |state: Option<State>| {
            vec![(
                key.clone(),
                state.map(|state| Entry { object, state }.encode()),
            )]
        };
        self.store.compare_and_set(pair(old), pair(new)).await
    }
}
