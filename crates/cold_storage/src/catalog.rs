//! The cluster's objects, in the coordination store. A node makes an entry before it uploads an
//! object, and the entry stays until the object is deleted. So nothing unknown is ever deleted.
//!
//! | key | value |
//! |---|---|
//! | `cold/OWNER/files/SHARD/DAY/HASH` | an [`Entry`] as JSON |
//! | `cold/OWNER/tokens` | the latest contents of the marker; see `marker` |
//! | `cold/OWNER/rounds` | the interval of the collector, and the earliest time of a deletion, in ms as a JSON array |
//! | `cold/OWNER/adopted` | the ids of the lost clusters whose objects it uses, as a JSON array |
//! | `cold/OWNER/snapshots/NAME` | the hashes of a snapshot's files, which `replication` writes |
//!
//! A restored cluster inherits the entries of another owner, and ignores them.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};

use futures::future::try_join_all;
use model::seam::BoxFuture;
use model::{Failure, ShardId};
use replication::Replication;
use replication::coordination::Coordinator;
use serde::{Deserialize, Serialize};
use storage::cold::ColdObject;
use storage::{FileId, MetaPair};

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
    /// The cluster in the object's key, if it is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    adopted_from: Option<u64>,
    #[serde(flatten)]
    state: State,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) object: ColdObject,
    pub(crate) state: State,
}

pub(crate) fn random_number() -> u64 {
    RandomState::new().hash_one(0)
}

/// A key, and its value or `None` for its absence.
pub(crate) type Record = (Vec<u8>, Option<Vec<u8>>);

/// The coordination store. Reads see this node's replica, which may lag.
pub(crate) trait CatalogStore: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure>;
    fn list(&self, prefix: &[u8]) -> Result<Vec<MetaPair>, Failure>;
    /// See [`Coordinator::compare_and_set`].
    fn compare_and_set(
        &self,
        expected: Vec<Record>,
        writes: Vec<Record>,
    ) -> BoxFuture<'_, Result<bool, Failure>>;
}

impl CatalogStore for Coordinator {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        self.get(key)
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<MetaPair>, Failure> {
        self.list_entries_with_key_prefix(prefix)
    }

    fn compare_and_set(
        &self,
        expected: Vec<Record>,
        writes: Vec<Record>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(self.compare_and_set(expected, writes))
    }
}

/// The entries of this cluster. Reads may lag, so every change is conditional on what was read.
pub(crate) struct Catalog {
    pub(crate) owner: u64,
    pub(crate) store: Box<dyn CatalogStore>,
}

impl Catalog {
    pub(crate) fn open(replication: &Replication) -> Result<Self, Failure> {
        Ok(Self {
            owner: replication.cold_storage_owner()?,
            store: Box::new(replication.coordinator()),
        })
    }

    fn encode(&self, object: ColdObject, state: State) -> Vec<u8> {
        let entry = StoredEntry {
            size: object.file.size,
            nonce: object.nonce,
            adopted_from: Some(object.owner).filter(|owner| *owner != self.owner),
            state,
        };
        serde_json::json!(entry).to_string().into_bytes()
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
            let StoredEntry {
                size,
                nonce,
                adopted_from,
                state,
            } = serde_json::from_slice(value).ok()?;
            let (owner, file) = (adopted_from.unwrap_or(self.owner), FileId { hash, size });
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
        let pairs = self.store.list(self.prefix().as_bytes())?;
        (pairs.iter().map(|(key, value)| self.decode(key, value))).collect()
    }

    fn adopted_key(&self) -> Vec<u8> {
        format!("cold/{:016x}/adopted", self.owner).into_bytes()
    }

    /// Returns the ids of the lost clusters whose objects this one uses in place of copies.
    pub(crate) fn adopted_owners(&self) -> Result<BTreeSet<u64>, Failure> {
        let stored = self.store.get(&self.adopted_key())?;
        let owners = serde_json::from_slice(stored.as_deref().unwrap_or(b"[]"));
        owners.map_err(|error| Failure::internal(format!("invalid adopted clusters: {error}")))
    }

    /// Returns the ids of the clusters whose objects this one has adopted, or whose entries it has inherited.
    pub(crate) fn earlier_owners(&self) -> Result<BTreeSet<u64>, Failure> {
        let mut owners = self.adopted_owners()?;
        let owner = |key: &[u8]| {
            let id = str::from_utf8(key).ok()?.split('/').nth(1)?;
            u64::from_str_radix(id, 16).ok()
        };
        owners.extend(
            self.store
                .list(b"cold/")?
                .iter()
                .filter_map(|(key, _)| owner(key)),
        );
        owners.remove(&self.owner);
        Ok(owners)
    }

    /// Enters the objects that a restore has uploaded or a recovery has adopted.
    pub(crate) async fn add_objects(&self, objects: &[ColdObject]) -> Result<(), Failure> {
        let mut adopted = BTreeSet::from_iter(objects.iter().map(|object| object.owner));
        adopted.remove(&self.owner);
        if !adopted.is_empty() {
            let value = serde_json::json!(adopted).to_string().into_bytes();
            let write = (self.adopted_key(), Some(value));
            self.store.compare_and_set(Vec::new(), vec![write]).await?;
        }
        // An entry exists already if an earlier attempt was interrupted, or a sibling has the file.
        let add = |object| self.change_state(object, None, Some(State::Stored));
        for objects in objects.chunks(CONCURRENT_CHANGES) {
            try_join_all(objects.iter().copied().map(add)).await?;
        }
        Ok(())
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
            vec![(key.clone(), state.map(|state| self.encode(object, state)))]
        };
        self.store.compare_and_set(pair(old), pair(new)).await
    }
}
