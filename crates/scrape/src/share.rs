//! Selects this node's targets when several nodes have the same jobs.
//!
//! One node assigns 4,096 buckets of targets (`assigner`) and publishes the assignment (`table`), which every node follows.
//! A node scrapes a bucket that it loses until the time given in the table. It scrapes a bucket that it gains once storage
//! rejects the former owner's writes from that time on. A target thus has one owner at any point of its interval, whatever a
//! frozen or partitioned node still believes.
//!
//! A scraper that does not share ([`crate::Manager::share`] was not called) owns all targets.

mod assigner;
mod coordination;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::Fence;
use model::{Failure, NodeId};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use assigner::{Loads, divide};
pub use coordination::CoordinationStore;
use table::AssignmentTable;
pub(crate) use table::{LEAD_MS, OwnedSince};

use crate::shared::Shared;

/// The key of the table.
const TABLE: &str = "owners";
/// Jobs of a node: `JOBS` and its id.
const JOBS: &str = "jobs/";
/// Version of the bytes of jobs.
const VERSION: u8 = 1;
/// Changes come in groups.
const GATHER: Duration = Duration::from_millis(20);
/// How long a node waits for all shards to take its fence. One that has no leader just now stores nothing either.
const PATIENCE: Duration = Duration::from_secs(3);
/// Between two tries.
const AGAIN: Duration = Duration::from_secs(1);
/// How long a node that stops waits for others to have its targets.
const FAREWELL: Duration = Duration::from_secs(3);

/// How jobs are called in the table.
pub(crate) fn job_id(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

/// Whose a target is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// This node's, from that moment on and under that epoch.
    Own(OwnedSince),
    /// This node's as soon as storage knows, or not known yet.
    Unsettled,
    /// Another one's, from that moment on (ms).
    Other(i64),
}

/// What this node has.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnedBuckets {
    /// This node, with the common seed; `None` when it shares with nobody.
    me: Option<(NodeId, u64)>,
    table: Arc<AssignmentTable>,
    /// The buckets in which storage lets this node write, and since when.
    terms: BTreeMap<u16, OwnedSince>,
}

impl OwnedBuckets {
    /// Whose the targets of `job` in `bucket` are.
    pub(crate) fn whose(&self, job: u64, bucket: u16) -> Ownership {
        let Some((me, _)) = self.me else { return Ownership::Own(OwnedSince { epoch: 0, from: i64::MIN }) };
        let (Some(since), Some(owner)) = (self.table.since(bucket), self.table.owner(job, bucket)) else {
            return Ownership::Unsettled;
        };
        if owner != me {
            return Ownership::Other(since.from);
        }
        let term = self.terms.get(&bucket).filter(|term| term.epoch == since.epoch);
        term.map_or(Ownership::Unsettled, |term| Ownership::Own(*term))
    }

    /// Whether there are others to share with.
    pub(crate) fn is_shared(&self) -> bool {
        self.me.is_some()
    }

    /// What moves the phases of shared targets; `own` where nothing is shared.
    pub(crate) fn seed(&self, own: u64) -> u64 {
        self.me.map_or(own, |(_, seed)| seed)
    }

    /// Who has `job`, where not all nodes do.
    pub(crate) fn holders(&self, job: u64) -> Option<&[NodeId]> {
        self.table.holders(job)
    }

    /// Who scrapes the targets of `job` in `bucket`.
    pub(crate) fn owner(&self, job: u64, bucket: u16) -> Option<NodeId> {
        self.table.owner(job, bucket)
    }
}

/// The share of a node, which others follow.
#[derive(Debug)]
pub(crate) struct TargetShare {
    holds: watch::Sender<Arc<OwnedBuckets>>,
    /// Names of this node's jobs, by [`job_id`]; `None` before there was a configuration.
    jobs: watch::Sender<Option<BTreeSet<u64>>>,
}

impl Default for TargetShare {
    fn default() -> Self {
        Self { holds: watch::channel(Arc::default()).0, jobs: watch::channel(None).0 }
    }
}

impl TargetShare {
    pub(crate) fn holds(&self) -> Arc<OwnedBuckets> {
        Arc::clone(&self.holds.borrow())
    }

    pub(crate) fn follow(&self) -> watch::Receiver<Arc<OwnedBuckets>> {
        self.holds.subscribe()
    }

    /// Which jobs this node has.
    pub(crate) fn tell(&self, jobs: BTreeSet<u64>) {
        self.jobs.send_replace(Some(jobs));
    }

    /// From now on this node has only what the table gives it.
    pub(crate) fn begin(&self, me: NodeId, seed: u64) {
        self.holds.send_replace(Arc::new(OwnedBuckets { me: Some((me, seed)), ..OwnedBuckets::default() }));
    }

    fn change(&self, change: impl FnOnce(&mut OwnedBuckets)) {
        self.holds.send_modify(|holds| change(Arc::make_mut(holds)));
    }
}

/// Follows the table, until the scraper is shut down.
pub(crate) async fn follow(shared: Arc<Shared>, board: Arc<dyn CoordinationStore>) {
    let mut changes = board.changes();
    let mut jobs = shared.share.jobs.subscribe();
    let mut known = Vec::new();
    let mut failed = false;
    loop {
        changes.borrow_and_update();
        let own = jobs.borrow_and_update().clone();
        let outcome = look(&shared, &board, own, &mut known).await;
        if let Err(error) = &outcome
            && !failed
        {
            tracing::info!(%error, "target assignment pending");
        }
        failed = outcome.is_err();
        tokio::time::sleep(GATHER).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = jobs.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(AGAIN), if failed => {}
        }
    }
}

/// Tells which jobs are here, and takes over what the table says; `known` are the bytes of the one before.
async fn look(
    shared: &Arc<Shared>,
    board: &Arc<dyn CoordinationStore>,
    jobs: Option<BTreeSet<u64>>,
    known: &mut Vec<u8>,
) -> Result<(), Failure> {
    if let Some(jobs) = jobs {
        let key = format!("{JOBS}{:016x}", board.me().0);
        let value = crate::wire::encode(VERSION, &jobs.into_iter().collect::<Vec<_>>());
        if board.read(&key)?.first().map(|(_, known)| known) != Some(&value) {
            board.tell(key, value).await?;
        }
    }
    let Some((_, bytes)) = board.read(TABLE)?.into_iter().next() else { return Ok(()) };
    if bytes == *known {
        return Ok(());
    }
    let other = || Failure::internal("the target assignment table is corrupt or from a newer version");
    let table = Arc::new(AssignmentTable::decode(&bytes).ok_or_else(other)?);
    let mine = table.buckets_of(board.me());
    // First of all it stops what is another one's.
    let mut gained: BTreeMap<OwnedSince, Vec<u16>> = BTreeMap::new();
    shared.share.change(|holds| {
        holds.me = Some((board.me(), board.seed()));
        holds.terms.retain(|bucket, _| mine.binary_search(bucket).is_ok());
        for bucket in &mine {
            if let Some(since) = table.since(*bucket)
                && holds.terms.get(bucket).is_none_or(|term| term.epoch != since.epoch)
            {
                gained.entry(since).or_default().push(*bucket);
            }
        }
        holds.table = Arc::clone(&table);
    });
    let fences = gained.into_iter().map(|(since, buckets)| {
        // The clock of who divides may be wrong: nobody waits for that.
        let from = since.from.min(shared.clock.now_ms() + LEAD_MS);
        Fence { buckets, epoch: since.epoch, from }
    });
    let fences: Vec<Fence> = fences.collect();
    join_all(fences.iter().map(|fence| put_up(shared, board, fence))).await;
    let now = shared.clock.now_ms();
    shared.share.change(|holds| {
        for Fence { buckets, epoch, from } in &fences {
            // What the former owner wrote before the fence was there stands: this one goes on after it.
            let since = OwnedSince { epoch: *epoch, from: now.max(*from) };
            holds.terms.extend(buckets.iter().map(|bucket| (*bucket, since)));
        }
    });
    shared.metrics.buckets.set(mine.len() as i64);
    *known = bytes;
    Ok(())
}

/// Puts up a fence. Where a shard does not answer it is tried again in the background.
async fn put_up(shared: &Arc<Shared>, board: &Arc<dyn CoordinationStore>, fence: &Fence) {
    let late = || Failure::unavailable(format!("not all shards responded within {PATIENCE:?}"), AGAIN);
    let done = tokio::time::timeout(PATIENCE, board.fence(fence)).await.unwrap_or_else(|_| Err(late()));
    let Err(error) = done else { return };
    tracing::warn!(%error, "failed to notify a shard that targets have a new owner; will retry");
    let (board, fence) = (Arc::clone(board), fence.clone());
    shared.spawn(async move {
        loop {
            tokio::time::sleep(AGAIN).await;
            if board.fence(&fence).await.is_ok() {
                return;
            }
        }
    });
}

/// Hands everything over, as far as others are there to take it.
pub(crate) async fn leave(shared: &Shared, board: &dyn CoordinationStore) {
    let me = board.me();
    let others = board.peers().into_iter().any(|node| node != me);
    let deadline = tokio::time::Instant::now() + FAREWELL;
    board.leave().await;
    if !others {
        return;
    }
    let mut holds = shared.share.follow();
    let is_free = |holds: &Arc<OwnedBuckets>| holds.table.buckets_of(me).is_empty();
    let gone = async {
        if let Ok(holds) = holds.wait_for(is_free).await.map(|holds| Arc::clone(&holds)) {
            // Until the others begin.
            let from = (0..).map_while(|bucket| holds.table.since(bucket)).map(|since| since.from).max();
            let left = from.unwrap_or(0).saturating_sub(shared.clock.now_ms()).clamp(0, LEAD_MS);
            tokio::time::sleep(Duration::from_millis(left.unsigned_abs())).await;
        }
    };
    if tokio::time::timeout_at(deadline, gone).await.is_err() {
        tracing::info!(
            "failed to hand over scrape targets; other nodes take them over once this node is unreachable"
        );
    }
}

#[cfg(test)]
pub(crate) mod tests;
