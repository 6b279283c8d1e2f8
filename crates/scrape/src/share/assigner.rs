//! Assigns targets to nodes. Runs on the one node that was elected for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, NodeId};
use topology::buckets::BUCKETS;

use super::table::{AssignmentTable, Jobs};
use super::{CoordinationStore, GATHER, JOBS, TABLE, VERSION};
use crate::peer_request::PeerRequest;
use crate::shared::Shared;
use crate::wire::decode;

/// How often nodes are asked what their targets cost.
const LOOK: Duration = Duration::from_secs(5);
/// How long they may take to say it.
const ANSWER: Duration = Duration::from_secs(2);

/// What a node's targets cost: bucket, samples a minute, and 1 when all targets of the bucket have been scraped there, so that
/// this is no guess.
pub(crate) type Loads = Vec<(u16, u64, u8)>;

/// Divides the targets whenever this node is the one to do it, until the scraper is shut down.
pub(crate) async fn divide(shared: Arc<Shared>, board: Arc<dyn CoordinationStore>) {
    let mut changes = board.changes();
    let mut loads = vec![0; BUCKETS];
    let mut looked = None;
    loop {
        changes.borrow_and_update();
        if !board.assigns() {
            looked = None;
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }
        match publish(&shared, &*board, &loads).await {
            // Whoever has other targets now is asked soon what they cost.
            Ok(true) => looked = None,
            Ok(false) => {}
            Err(error) => {
                tracing::info!(%error, "failed to reassign scrape targets; will retry");
            }
        }
        tokio::time::sleep(GATHER).await;
        let next = looked
            .map_or(Duration::ZERO, |at: Duration| (at + LOOK).saturating_sub(shared.clock.monotonic()));
        let look = async {
            tokio::time::sleep(next).await;
            told(&*board, &loads).await
        };
        tokio::select! {
            fresh = look => {
                loads = fresh.unwrap_or(loads);
                looked = Some(shared.clock.monotonic());
            }
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Publishes the table that follows from who is there, if it is another one. True when it is.
pub(super) async fn publish(
    shared: &Shared,
    board: &dyn CoordinationStore,
    loads: &[u64],
) -> Result<bool, Failure> {
    let jobs = jobs(board)?;
    let known = board.read(TABLE)?.into_iter().next().map(|(_, bytes)| bytes);
    // One that cannot be read is replaced.
    let table = known.as_deref().and_then(AssignmentTable::decode).unwrap_or_default();
    let Some(next) = table.next(&jobs, loads, shared.clock.now_ms()) else { return Ok(false) };
    // One that follows from an outdated table would give buckets epochs that storage refuses for good.
    if !board.publish(TABLE.to_owned(), known, next.encode()).await? {
        return Ok(false);
    }
    tracing::info!(nodes = jobs.len(), "reassigned scrape targets");
    Ok(true)
}

/// The jobs of those who take part: they answer and have some.
fn jobs(board: &dyn CoordinationStore) -> Result<Jobs, Failure> {
    let peers = board.peers();
    let mut all = Jobs::new();
    for (key, value) in board.read(JOBS)? {
        let node = key.strip_prefix(JOBS).and_then(|node| u64::from_str_radix(node, 16).ok()).map(NodeId);
        let jobs: Option<Vec<u64>> = decode(VERSION, &value);
        if let (Some(node), Some(jobs)) = (node, jobs)
            && !jobs.is_empty()
            && peers.contains(&node)
        {
            all.insert(node, BTreeSet::from_iter(jobs));
        }
    }
    Ok(all)
}

/// What each bucket costs, as its nodes tell; `None` when one does not.
async fn told(board: &dyn CoordinationStore, before: &[u64]) -> Option<Vec<u64>> {
    let asks = board.peers().into_iter().map(|node| async move {
        let answer =
            tokio::time::timeout(ANSWER, board.ask(node, PeerRequest::Loads.encode())).await.ok()?.ok()?;
        decode::<Loads>(crate::peer_request::VERSION, &answer)
    });
    let all: Vec<Loads> = join_all(asks).await.into_iter().collect::<Option<_>>()?;
    let mut loads = vec![0; BUCKETS];
    for (bucket, load, is_certain) in all.into_iter().flatten() {
        let bucket = usize::from(bucket);
        let (Some(sum), Some(before)) = (loads.get_mut(bucket), before.get(bucket)) else { continue };
        // What has just moved is not known there yet.
        *sum += if is_certain == 0 && *before > 0 { *before } else { load };
    }
    Some(loads)
}
