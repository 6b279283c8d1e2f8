//! `cold/ID/manifest` has what a recovery needs besides the objects: the outline of the cluster, and
//! the inventory of each shard. The collector rewrites it within seconds of a change, and before it
//! deletes anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::future::join_all;
use model::seam::BoxFuture;
use model::{Failure, LogIndex};
use replication::ClusterOutline;
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};
use storage::ColdInventory;
use storage::cold::ColdObject;
use tokio::time::Instant;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::catalog::Catalog;
use crate::client::BucketClient;
use crate::collector::{MAX_ROUND_INTERVAL, round_interval};
use crate::metrics::Operation;
use crate::{ColdStorage, marker, run_blocking, unavailable};

const VERSION: u32 = 1;
const REQUEST: &str = "cold-inventory";

#[derive(Clone, Debug)]
pub(crate) struct Manifest {
    /// The time until which it has all changes, in ms.
    pub(crate) time_ms: i64,
    /// How often the cluster writes its marker.
    pub(crate) round_interval: Duration,
    pub(crate) adopted_owners: BTreeSet<u64>,
    pub(crate) outline: ClusterOutline,
    pub(crate) shards: Vec<ColdInventory>,
}

/// Bytes in base64.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Encoded(Vec<u8>);

impl From<Encoded> for String {
    fn from(Encoded(bytes): Encoded) -> Self {
        BASE64_STANDARD.encode(bytes)
    }
}

impl TryFrom<String> for Encoded {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        BASE64_STANDARD.decode(text).map(Self)
    }
}

#[derive(Serialize, Deserialize)]
struct StoredManifest {
    name: String,
    time_ms: i64,
    round_interval_ms: u64,
    adopted: BTreeSet<u64>,
    mark: (u64, Encoded),
    records: Vec<(Encoded, Encoded)>,
    shards: Vec<Encoded>,
}

pub(crate) fn manifest_key(owner: u64) -> String {
    ColdObject::key_prefix(owner) + "manifest"
}

fn header(json: &str) -> String {
    format!(
        "isobar-cold-manifest {VERSION} {:016x}",
        xxh3_64(json.as_bytes())
    )
}

impl Manifest {
    fn encode(&self) -> String {
        let ClusterOutline {
            name,
            records,
            mark,
            ..
        } = self.outline.clone();
        let records = records.into_iter();
        let stored = StoredManifest {
            name,
            time_ms: self.time_ms,
            round_interval_ms: self.round_interval.as_millis() as u64,
            adopted: self.adopted_owners.clone(),
            mark: (mark.0.0, Encoded(mark.1)),
            records: Vec::from_iter(records.map(|(key, value)| (Encoded(key), Encoded(value)))),
            shards: Vec::from_iter(self.shards.iter().map(|shard| Encoded(shard.encode()))),
        };
        let json = serde_json::json!(stored).to_string();
        format!("{}\n{json}", header(&json))
    }

    fn decode(text: &str) -> Result<Self, String> {
        let found = text
            .split_once('\n')
            .filter(|(first, json)| *first == header(json));
        let (_, json) = found.ok_or("it is corrupt, or from a newer version")?;
        let stored: StoredManifest = serde_json::from_str(json).map_err(|it| it.to_string())?;
        let shards = stored.shards.iter().map(|it| ColdInventory::decode(&it.0));
        let shards: Vec<_> = (shards.collect::<Result<_, _>>()).map_err(|it| it.to_string())?;
        let records = stored.records.into_iter();
        Ok(Self {
            time_ms: stored.time_ms,
            round_interval: Duration::from_millis(stored.round_interval_ms),
            adopted_owners: stored.adopted,
            outline: ClusterOutline {
                name: stored.name,
                shards: shards.iter().map(|inventory| inventory.shard).collect(),
                records: records.map(|(key, value)| (key.0, value.0)).collect(),
                mark: (LogIndex(stored.mark.0), stored.mark.1.0),
            },
            shards,
        })
    }

    pub(crate) async fn read(owner: u64, client: &BucketClient) -> Result<Option<Self>, Failure> {
        let key = manifest_key(owner);
        let bytes = client.get(Operation::Manifest, &key).await?;
        let decoded = bytes.map(|bytes| Self::decode(&String::from_utf8_lossy(&bytes)));
        let invalid = |reason| Failure::invalid(format!("failed to decode {key}: {reason}"));
        decoded.transpose().map_err(invalid)
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = ColdObject> {
        let files = self.shards.iter().flat_map(|shard| &shard.files);
        files.map(|file| file.object)
    }

    /// Ignores what changes all the time without affecting a recovery.
    fn fingerprint(&self) -> u128 {
        let mut hasher = Box::new(Xxh3::new());
        hasher.update(&self.round_interval.as_millis().to_le_bytes());
        (self.outline.records.iter()).for_each(|(_, value)| hasher.update(value));
        (self.shards.iter()).for_each(|shard| hasher.update(&shard.encode_essentials()));
        hasher.digest128()
    }
}

/// What this node has last done to the manifest, while it holds the collector's lease.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Published {
    Written { fingerprint: u128, at: Instant },
    Deleted,
}

struct InventoryResponder(Weak<ColdStorage>);

/// The response has the inventories of the shards that the node leads, as a JSON array. A follower's
/// could lack a deletion.
impl Responder for InventoryResponder {
    fn respond(&self, _request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async {
            let cold = self
                .0
                .upgrade()
                .ok_or_else(|| unavailable("it is stopping"))?;
            let encode = move || {
                let mut inventories = Vec::new();
                for shard in cold.replication.leading_shard_storage() {
                    inventories.push(Encoded(shard.cold_inventory()?.encode()));
                }
                Ok(serde_json::json!(inventories).to_string().into_bytes())
            };
            run_blocking(encode).await?
        })
    }
}

pub(crate) fn respond_to_inventory_requests(cold: &Arc<ColdStorage>) {
    let responder = Arc::new(InventoryResponder(Arc::downgrade(cold)));
    (cold.replication.coordinator()).register_peer_request_handler(REQUEST, responder);
}

async fn query_inventories(
    cold: &ColdStorage,
    outline: &ClusterOutline,
) -> Result<Vec<ColdInventory>, Failure> {
    let coordinator = cold.replication.coordinator();
    let nodes = cold.replication.storage_members()?.into_iter();
    let requests =
        nodes.map(|(node, _)| coordinator.send_request_to_node(node, REQUEST, Vec::new()));
    // Only the leaders have to respond.
    let responses = join_all(Vec::from_iter(requests))
        .await
        .into_iter()
        .flatten();
    let mut found = BTreeMap::<_, ColdInventory>::new();
    for response in responses {
        let encoded: Vec<Encoded> = serde_json::from_slice(&response)
            .map_err(|error| Failure::internal(format!("an inventory is invalid: {error}")))?;
        for Encoded(bytes) in encoded {
            let inventory = ColdInventory::decode(&bytes)?;
            if let Some(ColdInventory { shard, .. }) = found.insert(inventory.shard, inventory) {
                return Err(unavailable(format!("shard {shard} is changing its leader")));
            }
        }
    }
    let take = |shard| {
        let reason = || format!("the leader of shard {shard} is unreachable");
        found.remove(shard).ok_or_else(|| unavailable(reason()))
    };
    outline.shards.iter().map(take).collect()
}

pub(crate) async fn publish_if_outdated(cold: &ColdStorage) -> Result<(), Failure> {
    let (settings, client) = (cold.active_settings()).ok_or_else(|| unavailable("it is off"))?;
    let catalog = Catalog::open(&cold.replication)?;
    let (key, published) = (manifest_key(catalog.owner), *cold.published.lock());
    if catalog.list()?.is_empty() {
        if marker::has_had_rounds(&catalog)? && !matches!(published, Some(Published::Deleted)) {
            client.delete(&key).await?;
            *cold.published.lock() = Some(Published::Deleted);
        }
        return Ok(());
    }

    let (time_ms, outline) = (cold.now_ms(), cold.replication.cluster_outline()?);
    let manifest = Manifest {
        time_ms,
        round_interval: round_interval(settings.deletion_delay_ms),
        adopted_owners: catalog.adopted_owners()?,
        shards: query_inventories(cold, &outline).await?,
        outline,
    };
    let (fingerprint, at) = (manifest.fingerprint(), Instant::now());
    if matches!(published, Some(Published::Written { fingerprint: known, at })
        if known == fingerprint && at.elapsed() < MAX_ROUND_INTERVAL)
    {
        return Ok(());
    }
    // A failed request may still take effect.
    *cold.published.lock() = None;
    marker::read_or_create_marker(&catalog, &client).await?;
    (client.put(Operation::Manifest, &key, manifest.encode().into())).await?;
    *cold.published.lock() = Some(Published::Written { fingerprint, at });
    Ok(())
}
