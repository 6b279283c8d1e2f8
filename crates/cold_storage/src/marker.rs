//! Small objects beside the day files of a cluster protect them from operators' mistakes.
//!
//! `marker` precedes the first upload, so a bucket without it is the wrong one. The collector
//! writes a new random token to it in each round. A token that it did not write comes from another
//! cluster with the same id, such as one that was started from copies of the disks. It then writes
//! `conflict`, which keeps both from deleting anything. Several rounds pass between the release of an
//! object and its deletion, so the original notices a copy before that can delete what it needs. A copy
//! with shorter rounds first waits for those of the original. A stopped original writes no token, so
//! a cluster whose data directories are copies writes `conflict` at once.

use std::time::Duration;

use model::Failure;
use replication::Replication;
use storage::cold::ColdObject;

use crate::catalog::{Catalog, State, random_number};
use crate::client::BucketClient;
use crate::metrics::Operation;
use crate::{heirs, unavailable};

const MARKER: &str = "marker";
const CONFLICT: &str = "conflict";
/// The number of tokens that count as the cluster's own. A write may fail or arrive late, and the
/// marker may be copied to another bucket.
const KEPT_TOKENS: usize = 288;
/// The number of its former rounds for which a cluster deletes nothing after shortening them.
const HELD_ROUNDS: i64 = 3;

pub(crate) fn marker_key(owner: u64) -> String {
    ColdObject::key_prefix(owner) + MARKER
}

/// Returns the token in the marker of the cluster `owner`, if it exists.
pub(crate) async fn read_token(
    owner: u64,
    client: &BucketClient,
) -> Result<Option<String>, Failure> {
    let token = client.get(Operation::Marker, &marker_key(owner)).await?;
    Ok(token.map(|token| String::from_utf8_lossy(&token).into_owned()))
}

/// Returns the key of the marker of the cluster that owns the part `key`.
pub(crate) fn marker_key_beside(key: &str) -> String {
    let prefix = key.split_inclusive('/').take(2);
    prefix.chain([MARKER]).collect()
}

/// Returns the token in the marker. Creates the marker, unless the cluster has objects that the
/// bucket should have too.
pub(crate) async fn read_or_create_marker(
    catalog: &Catalog,
    client: &BucketClient,
) -> Result<String, Failure> {
    let key = marker_key(catalog.owner);
    // The catalog is read first, because an object is stored only after the marker.
    let is_complete = |state| matches!(state, State::Stored | State::Released { .. });
    let has_objects = catalog.list()?.iter().any(|entry| is_complete(entry.state));
    if let Some(token) = read_token(catalog.owner, client).await? {
        return Ok(token);
    }
    if has_objects {
        return Err(unavailable(format!(
            "{} lacks {key}, so it is not the bucket with this cluster's days; nothing is moved or deleted",
            client.name()
        )));
    }
    create_marker(catalog.owner, client).await?;
    Ok(String::new())
}

pub(crate) async fn create_marker(owner: u64, client: &BucketClient) -> Result<(), Failure> {
    client
        .put(Operation::Marker, &marker_key(owner), "".into())
        .await
}

fn rounds_key(catalog: &Catalog) -> Vec<u8> {
    format!("cold/{:016x}/rounds", catalog.owner).into_bytes()
}

/// Returns whether the cluster has objects, but has not recorded the interval of its rounds.
pub(crate) fn is_first_round_due(replication: &Replication) -> bool {
    Catalog::open(replication).is_ok_and(|catalog| {
        matches!(has_had_rounds(&catalog), Ok(false))
            && catalog.list().is_ok_and(|entries| !entries.is_empty())
    })
}

/// Returns whether the collector has ever had a round, and so whether the cluster has had objects.
pub(crate) fn has_had_rounds(catalog: &Catalog) -> Result<bool, Failure> {
    Ok(catalog.store.get(&rounds_key(catalog))?.is_some())
}

/// Records the interval of the rounds, and returns the time before which nothing may be deleted.
pub(crate) async fn earliest_deletion_time(
    catalog: &Catalog,
    interval: Duration,
    now: i64,
) -> Result<i64, Failure> {
    let (key, interval_ms) = (rounds_key(catalog), interval.as_millis() as i64);
    let stored = catalog.store.get(&key)?;
    let recorded = stored.as_deref().map(serde_json::from_slice::<(i64, i64)>);
    let recorded = (recorded.transpose()).map_err(|error| Failure::internal(error.to_string()))?;
    let earliest = match recorded {
        Some((former, earliest)) if former == interval_ms => return Ok(earliest),
        Some((former, earliest)) if former > interval_ms => {
            earliest.max(now + HELD_ROUNDS * former)
        }
        Some((_, earliest)) => earliest,
        None => now,
    };
    let value = format!("[{interval_ms},{earliest}]").into_bytes();
    let (expected, writes) = (vec![(key.clone(), stored)], vec![(key, Some(value))]);
    match catalog.store.compare_and_set(expected, writes).await? {
        true => Ok(earliest),
        false => Err(unavailable("another node is collecting too")),
    }
}

/// Writes `conflict` if this cluster was started from copies of the directories of one with objects.
pub(crate) async fn record_copy_of_cluster(
    replication: &Replication,
    catalog: &Catalog,
    client: &BucketClient,
) -> Result<(), Failure> {
    if !replication.is_copy_of_cluster()? {
        return Ok(());
    }
    if !catalog.list()?.is_empty() {
        read_or_create_marker(catalog, client).await?;
        write_conflict(catalog.owner, client).await?;
    }
    replication.forget_copy_of_cluster()
}

/// Stops the collector of the cluster `owner`, whatever its version.
pub(crate) async fn write_conflict(owner: u64, client: &BucketClient) -> Result<(), Failure> {
    let key = ColdObject::key_prefix(owner) + CONFLICT;
    let text = "A copy of the cluster with this id has used this prefix. Nothing is deleted while this object exists.\n";
    client.put(Operation::Marker, &key, text.into()).await
}

/// Writes a new token to the marker, and `conflict` if the former one is not this cluster's.
pub(crate) async fn renew_token(catalog: &Catalog, client: &BucketClient) -> Result<(), Failure> {
    let tokens_key = format!("cold/{:016x}/tokens", catalog.owner).into_bytes();
    let found = read_or_create_marker(catalog, client).await?;
    let stored = catalog.store.get(&tokens_key)?;
    let known = String::from_utf8_lossy(stored.as_deref().unwrap_or_default()).into_owned();
    let is_own = found.is_empty() || known.split(' ').any(|token| token == found);

    // The token that was found stays known, however many writes of newer ones fail.
    let token = format!("{:016x}", random_number());
    let mut tokens = vec![&*token];
    tokens.extend(is_own.then_some(&*found));
    tokens.extend(
        known
            .split(' ')
            .filter(|token| *token != found)
            .take(KEPT_TOKENS),
    );
    let writes = vec![(tokens_key.clone(), Some(tokens.join(" ").into_bytes()))];
    if !catalog
        .store
        .compare_and_set(vec![(tokens_key, stored)], writes)
        .await?
    {
        return Err(unavailable("another node is collecting too"));
    }

    if !is_own {
        write_conflict(catalog.owner, client).await?;
    }
    client
        .put(Operation::Marker, &marker_key(catalog.owner), token.into())
        .await
}

/// Fails while `conflict` exists, or another cluster has adopted the objects.
pub(crate) async fn check_sole_ownership(
    catalog: &Catalog,
    client: &BucketClient,
) -> Result<(), Failure> {
    heirs::fail_if_adopted(catalog.owner, client).await?;
    let conflict = ColdObject::key_prefix(catalog.owner) + CONFLICT;
    match client.get(Operation::Marker, &conflict).await? {
        None => Ok(()),
        Some(_) => Err(unavailable(format!(
            "a copy of this cluster has used {}, so nothing is deleted there; once the original or the copy is discarded for good, delete {conflict}",
            client.name()
        ))),
    }
}
