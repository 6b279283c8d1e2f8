//! The records of shared definitions in the coordination store. `ID` is the tenant, a slash and a
//! digest of the definition's key.
//!
//! | key | value |
//! |---|---|
//! | `definitions/head` | [`Head`] as JSON; it changes with every change of the entries |
//! | `definitions/entry/ID` | [`Entry`] as JSON |
//! | `definitions/content/ID` | the content of that entry, once this region has it |
//! | `definitions/applied/ID` | [`Applied`] as JSON |
//! | `definitions/lost/ID` | [`Lost`] as JSON |
//! | `definitions/problem` | why the last sync failed |

use model::Failure;
use model::percent::query_escape;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::catalog::{Entry, Head, Index, digest_of};
use crate::{Content, Key, Region, Transaction, Write, unavailable};

pub(crate) const HEAD: &[u8] = b"definitions/head";
pub(crate) const PROBLEM: &[u8] = b"definitions/problem";
/// The size at which a transaction is split. One entry of a Raft log holds eight times as much.
pub(crate) const BATCH_BYTES: usize = if cfg!(test) { 600 } else { 1 << 20 };
/// How often an operation starts again because another node has changed the records.
pub(crate) const TRIES: usize = 10;

#[derive(Clone, Copy)]
pub(crate) enum Table {
    Entry,
    Content,
    Applied,
    Lost,
}

impl Table {
    fn prefix(self, tenant: Option<&str>) -> String {
        let name = match self {
            Self::Entry => "entry",
            Self::Content => "content",
            Self::Applied => "applied",
            Self::Lost => "lost",
        };
        let tenant = tenant.map(|it| query_escape(it) + "/").unwrap_or_default();
        format!("definitions/{name}/{tenant}")
    }

    pub(crate) fn key(self, key: &Key) -> Vec<u8> {
        let id = digest_of(&encode(&(&key.kind, &key.namespace, &key.name)));
        (self.prefix(Some(&key.tenant)) + &id).into_bytes()
    }
}

/// What this region has made of a shared definition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) key: Key,
    /// The digest of the content that it has put in force. Any other content is a local one.
    pub(crate) digest: Option<String>,
    /// The name under which the definition was for this region, which may have been renamed since.
    pub(crate) region: String,
    /// Whether it was a local definition before it was shared.
    pub(crate) was_local: bool,
    /// The digest of a later content that it has rejected, and the reason.
    pub(crate) rejection: Option<(String, String)>,
}

/// Returns whether `content`, which this region stores under `key`, was put in force as a shared
/// definition. `get` reads a record of the coordination store.
pub fn is_applied_content(
    get: impl FnOnce(&[u8]) -> Result<Option<Vec<u8>>, Failure>,
    key: &Key,
    content: &[u8],
) -> Result<bool, Failure> {
    let Some(record) = get(&Table::Applied.key(key))? else {
        return Ok(false);
    };
    Ok(decode::<Applied>(&record)?.digest == Some(digest_of(content)))
}

/// An edit that this region had, and that the appointment of a home has undone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Lost {
    pub(crate) key: Key,
    /// `None` for a deletion.
    pub(crate) entry: Option<Entry>,
    /// Never that of an Alertmanager configuration.
    pub(crate) content: Option<Content>,
    pub(crate) lost_at: i64,
}

/// A record with its bytes, which are the condition for changing it.
#[derive(Clone, Debug)]
pub(crate) struct Stored<T> {
    pub(crate) value: T,
    pub(crate) bytes: Option<Vec<u8>>,
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the types of this crate serialize as JSON")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|error| Failure::internal(format!("failed to decode shared definitions: {error}")))
}

pub(crate) fn conflict() -> Failure {
    unavailable("shared definitions are being changed concurrently; try again")
}

/// Splits `items` into batches of about [`BATCH_BYTES`], keeping their order.
pub(crate) fn split_into_batches<T>(items: Vec<T>, size_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut batches, mut bytes): (Vec<Vec<T>>, _) = (Vec::new(), 0);
    for item in items {
        let size = size_of(&item);
        bytes += size;
        match batches.last_mut().filter(|_| bytes <= BATCH_BYTES) {
            Some(batch) => batch.push(item),
            None => {
                bytes = size;
                batches.push(vec![item]);
            }
        }
    }
    batches
}

impl Region {
    pub(crate) fn read<T: DeserializeOwned>(
        &self,
        key: &[u8],
    ) -> Result<Stored<Option<T>>, Failure> {
        let bytes = self.store.get(key)?;
        let value = bytes.as_deref().map(decode).transpose()?;
        Ok(Stored { value, bytes })
    }

    /// Lists the records of one tenant, or of all.
    pub(crate) fn list<T: DeserializeOwned>(
        &self,
        table: Table,
        tenant: Option<&str>,
    ) -> Result<Vec<T>, Failure> {
        let records = self.store.list(table.prefix(tenant).as_bytes())?;
        records.iter().map(|bytes| decode(bytes)).collect()
    }

    pub(crate) fn head(&self) -> Result<Stored<Head>, Failure> {
        let Stored { value, bytes } = self.read(HEAD)?;
        let value = value.unwrap_or_default();
        Ok(Stored { value, bytes })
    }

    /// Returns the head with every committed change. Requires a quorum.
    pub(crate) async fn latest_head(&self) -> Result<Stored<Head>, Failure> {
        self.store.catch_up(HEAD).await?;
        self.head()
    }

    /// Returns the catalog as it was at one moment.
    pub(crate) async fn index(&self) -> Result<Stored<Index>, Failure> {
        self.run_blocking(|region| {
            for _ in 0..TRIES {
                let Stored { value: head, bytes } = region.head()?;
                let entries = region.list(Table::Entry, None)?;
                if region.store.get(HEAD)? == bytes {
                    let value = Index { head, entries };
                    return Ok(Stored { value, bytes });
                }
            }
            Err(conflict())
        })
        .await
    }

    /// Replaces the head whose bytes are `before`, together with `writes`. Returns the bytes of the
    /// new head, or `None` if it was not `before`.
    pub(crate) async fn commit_head(
        &self,
        before: Option<Vec<u8>>,
        head: &Head,
        mut writes: Vec<Write>,
    ) -> Result<Option<Vec<u8>>, Failure> {
        // Equal heads with different entries must have different bytes.
        let mut fields = serde_json::json!(head);
        fields["nonce"] = random_number().into();
        let bytes = encode(&fields);
        writes.push((HEAD.to_vec(), Some(bytes.clone())));
        let conditions = vec![(HEAD.to_vec(), before)];
        let is_committed = (self.store.commit(Transaction { conditions, writes })).await?;
        self.store.catch_up(HEAD).await?;
        Ok(is_committed.then_some(bytes))
    }
}

pub(crate) fn random_number() -> u64 {
    use std::hash::BuildHasher as _;
    std::hash::RandomState::new().hash_one(0)
}
