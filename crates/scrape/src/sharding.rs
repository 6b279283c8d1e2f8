//! Selects this node's targets when several nodes have the same jobs.
//!
//! One node assigns 4,096 buckets of targets (`assigner`) and publishes the assignment (`table`),
//! which every node follows. A node scrapes a bucket that it loses until the time given in the
//! table. It scrapes a bucket that it gains once storage rejects the former owner's writes from
//! that time on. A target thus has one owner at any point of its interval, even if a frozen or
//! partitioned node has an outdated table.
//!
//! A scraper without sharding ([`crate::Manager::enable_sharding`] was not called) owns all
//! targets.

mod assigner;
mod coordination;
mod history;
mod node_jobs;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::Fence;
use model::{Failure, NodeId};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use assigner::{BucketLoads, run_scrape_target_assigner};
pub use coordination::CoordinationStore;
pub(crate) use history::{had_no_other_owner, maintain_history, record_stop};
use node_jobs::GapsByJob;
pub(crate) use node_jobs::ListGaps;
use table::{AssignmentTable, JobsByNode};
pub(crate) use table::{HANDOVER_DELAY_MS, OwnedSince};

use crate::schedule::MAX_CLOCK_WAIT_MS;
use crate::shared::Shared;

/// The key of the assignment table in the coordination store.
const TABLE_KEY: &str = "owners";
/// How long a starting node waits for its lists of targets before it publishes its jobs. Publishing
/// them one by one would move targets several times.
const FIRST_LISTS_TIMEOUT: Duration = Duration::from_secs(1);
/// How far two nodes' estimates of the cluster time may differ, in milliseconds.
const CLOCK_UNCERTAINTY_MS: i64 = 100;
/// How long the sharding tasks wait before handling the next change in the coordination store,
/// because changes arrive in bursts.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
/// How long a node waits for all shards to accept its fence (which rejects writes by the targets'
/// former scraper) before it starts scraping anyway. A shard without a leader cannot accept the
/// fence, but it stores no samples either.
const FENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before retrying to apply the assignment of scrape targets, or to install a fence
/// against their former scraper.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a stopping node waits for other nodes to take over its targets.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the ID of the job `name` in the assignment table.
pub(crate) fn scrape_job_id(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

/// The owner of a target, from this node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// This node owns the scrape target, since the given time and under the given ownership epoch.
    Local(OwnedSince),
    /// The scrape target's owner is not known yet, or it will be this node once storage rejects the
    /// former owner's writes.
    Pending,
    /// Another node owns the target from the given time, in milliseconds.
    Remote(i64),
}

/// The current assignment table, and the buckets that this node owns under it.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnedBuckets {
    /// This node's ID and the cluster-wide seed of the scrape offsets; `None` if target sharding is
    /// disabled.
    membership: Option<(NodeId, u64)>,
    table: Arc<AssignmentTable>,
    /// The jobs of the nodes that have published them, with or without a list of targets.
    configured_jobs: Arc<JobsByNode>,
    /// The buckets of scrape targets for which storage accepts this node's writes, each with its
    /// ownership epoch and start time.
    fenced_buckets: BTreeMap<u16, OwnedSince>,
}

impl OwnedBuckets {
    /// Returns the ownership of the targets of `job` in `bucket`.
    pub(crate) fn target_ownership(&self, job: u64, bucket: u16) -> Ownership {
        let Some((local_node, _)) = self.membership else {
            return Ownership::Local(OwnedSince {
                epoch: 0,
                from: i64::MIN,
            });
        };
        let (Some(since), Some(owner)) = (
            self.table.bucket_ownership_start(bucket),
            self.table.target_owner(job, bucket),
        ) else {
            return Ownership::Pending;
        };
        if owner != local_node {
            return Ownership::Remote(since.from);
        }
        let term = self
            .fenced_buckets
            .get(&bucket)
            .filter(|term| term.epoch == since.epoch);
        term.map_or(Ownership::Pending, |term| Ownership::Local(*term))
    }

    /// Returns whether targets are sharded across nodes.
    pub(crate) fn is_sharded(&self) -> bool {
        self.membership.is_some()
    }

    /// Returns the seed for the scrape offsets of sharded targets, or `local_seed` if sharding is
    /// disabled.
    pub(crate) fn scrape_offset_seed(&self, local_seed: u64) -> u64 {
        self.membership.map_or(local_seed, |(_, seed)| seed)
    }

    /// Returns false if `node` is known not to have `job` in its configuration.
    pub(crate) fn may_have_job(&self, node: NodeId, job: u64) -> bool {
        self.configured_jobs
            .get(&node)
            .is_none_or(|jobs| jobs.contains(&job))
    }

    /// Returns the nodes that have `job`, or `None` if all nodes do.
    pub(crate) fn nodes_with_job(&self, job: u64) -> Option<&[NodeId]> {
        self.table.nodes_with_job(job)
    }

    /// Returns the node that scrapes the targets of `job` in `bucket`.
    pub(crate) fn target_owner(&self, job: u64, bucket: u16) -> Option<NodeId> {
        self.table.target_owner(job, bucket)
    }
}

/// The buckets of scrape targets that this node owns, and its scrape jobs. The scrape pools
/// subscribe to changes of ownership.
#[derive(Debug)]
pub(crate) struct TargetShare {
    owned_buckets: watch::Sender<Arc<OwnedBuckets>>,
    /// The [`scrape_job_id`] of each of this node's jobs; `None` before the first configuration.
    jobs: watch::Sender<Option<GapsByJob>>,
    history: tokio::sync::Mutex<history::History>,
}

impl Default for TargetShare {
    fn default() -> Self {
        Self {
            owned_buckets: watch::channel(Arc::default()).0,
            jobs: watch::channel(None).0,
            history: tokio::sync::Mutex::default(),
        }
    }
}

impl TargetShare {
    pub(crate) fn owned_buckets(&self) -> Arc<OwnedBuckets> {
        Arc::clone(&self.owned_buckets.borrow())
    }

    pub(crate) fn subscribe_owned_buckets(&self) -> watch::Receiver<Arc<OwnedBuckets>> {
        self.owned_buckets.subscribe()
    }

    /// Sets this node's jobs, which are then published to the other nodes.
    /// Jobs that it already had keep their gaps until [`Self::set_list_gaps`].
    pub(crate) fn set_jobs(&self, jobs: impl Iterator<Item = (u64, ListGaps)>) {
        self.jobs.send_modify(|current| {
            let old = current.take().unwrap_or_default();
            *current = Some(
                jobs.map(|(job, gaps)| (job, old.get(&job).copied().unwrap_or(gaps)))
                    .collect(),
            );
        });
    }

    pub(crate) fn set_list_gaps(&self, job: u64, gaps: ListGaps) {
        self.jobs.send_if_modified(|jobs| {
            let current = jobs.as_mut().and_then(|jobs| jobs.get_mut(&job));
            current.is_some_and(|current| std::mem::replace(current, gaps) != gaps)
        });
    }

    /// Restricts this node to the targets that the assignment table assigns to it.
    pub(crate) fn enable_target_sharding(&self, local_node: NodeId, seed: u64) {
        self.owned_buckets.send_replace(Arc::new(OwnedBuckets {
            membership: Some((local_node, seed)),
            ..OwnedBuckets::default()
        }));
    }

    fn update_owned_buckets(&self, change: impl FnOnce(&mut OwnedBuckets)) {
        self.owned_buckets
            .send_modify(|owned| change(Arc::make_mut(owned)));
    }
}

/// Applies each change of the assignment table, until the scraper is shut down.
pub(crate) async fn watch_target_assignments(
    shared: Arc<Shared>,
    store: Arc<dyn CoordinationStore>,
) {
    let mut changes = store.subscribe_changes();
    let mut jobs = shared.share.jobs.subscribe();
    let mut applied_table = Vec::new();
    let mut last_sync_failed = false;

    // Before its first configuration, a node scrapes nothing and may not know the cluster time.
    if jobs.wait_for(Option::is_some).await.is_err() {
        return;
    }
    let has_lists =
        |jobs: &Option<GapsByJob>| jobs.iter().flatten().all(|(_, gaps)| gaps.sources == 0);
    // After a timeout, the jobs are published with their gaps.
    let _ = tokio::time::timeout(FIRST_LISTS_TIMEOUT, jobs.wait_for(has_lists)).await;

    loop {
        changes.borrow_and_update();
        let local_jobs = jobs.borrow_and_update().clone().unwrap_or_default();
        let outcome =
            sync_target_assignments(&shared, &store, local_jobs, &mut applied_table).await;
        if let Err(error) = &outcome
            && !last_sync_failed
        {
            tracing::info!(%error, "target assignment pending");
        }
        last_sync_failed = outcome.is_err();

        tokio::time::sleep(DEBOUNCE_DELAY).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = jobs.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY), if last_sync_failed => {}
        }
    }
}

/// Publishes this node's jobs, and applies the current assignment table. `applied_table` holds the
/// encoding of the table that was last applied.
async fn sync_target_assignments(
    shared: &Arc<Shared>,
    store: &Arc<dyn CoordinationStore>,
    jobs: GapsByJob,
    applied_table: &mut Vec<u8>,
) -> Result<(), Failure> {
    node_jobs::publish_jobs(&**store, jobs).await?;
    let configured = Arc::new(node_jobs::read_configured_jobs(&**store)?);
    if configured != shared.share.owned_buckets().configured_jobs {
        shared
            .share
            .update_owned_buckets(|owned| owned.configured_jobs = configured);
    }

    let Some(bytes) = store.records().get(TABLE_KEY)? else {
        return Ok(());
    };
    if bytes == *applied_table {
        return Ok(());
    }
    let decode_error =
        || Failure::internal("the target assignment table is corrupt or from a newer version");
    let table = Arc::new(AssignmentTable::decode(&bytes).ok_or_else(decode_error)?);
    let assigned = table.buckets_owned_by(store.node_id());

    // First stop scraping the buckets of targets that now belong to other nodes.
    let mut gained: BTreeMap<OwnedSince, Vec<u16>> = BTreeMap::new();
    shared.share.update_owned_buckets(|owned| {
        owned.membership = Some((store.node_id(), store.cluster_seed()));
        owned
            .fenced_buckets
            .retain(|bucket, _| assigned.binary_search(bucket).is_ok());
        for bucket in &assigned {
            if let Some(since) = table.bucket_ownership_start(*bucket)
                && owned
                    .fenced_buckets
                    .get(bucket)
                    .is_none_or(|term| term.epoch != since.epoch)
            {
                gained.entry(since).or_default().push(*bucket);
            }
        }
        owned.table = Arc::clone(&table);
    });

    let fences = gained.into_iter().map(|(since, buckets)| {
        let from = takeover_time(since.from, shared.clock.now_ms());
        Fence {
            buckets,
            epoch: since.epoch,
            from,
        }
    });
    let fences: Vec<Fence> = fences.collect();
    join_all(
        fences
            .iter()
            .map(|fence| fence_former_scrapers_with_retries(shared, store, fence)),
    )
    .await;

    let now = shared.clock.now_ms();
    shared.share.update_owned_buckets(|owned| {
        for Fence {
            buckets,
            epoch,
            from,
        } in &fences
        {
            // Samples that the targets' former scraper wrote before the handover time `from` or
            // before the fence remain valid, so this node starts scraping only after both.
            let since = OwnedSince {
                epoch: *epoch,
                from: (now + CLOCK_UNCERTAINTY_MS).max(*from),
            };
            owned
                .fenced_buckets
                .extend(buckets.iter().map(|bucket| (*bucket, since)));
        }
    });

    shared.metrics.buckets.set(assigned.len() as i64);
    *applied_table = bytes;
    Ok(())
}

/// Returns the time from which a node that learns of new targets at `now` rejects the scrapes of
/// their former owner. `assigned` is the time in the table.
///
/// It is never in the past: a node that was cut off has not scraped the targets in the meantime,
/// and the former owner may have buffered that period.
fn takeover_time(assigned: i64, now: i64) -> i64 {
    if assigned.saturating_sub(now) > MAX_CLOCK_WAIT_MS {
        now + HANDOVER_DELAY_MS
    } else {
        assigned.max(now)
    }
}

async fn announce_takeover(store: &dyn CoordinationStore, fence: &Fence) -> Result<(), Failure> {
    let record = history::record_takeover(store.records(), store.node_id(), fence);
    let (fenced, recorded) = tokio::join!(store.fence_former_scrapers(fence), record);
    fenced.and(recorded)
}

/// Installs a fence, which rejects scrapes by the former owners of targets, on all shards. If a
/// shard does not respond, retries in the background.
async fn fence_former_scrapers_with_retries(
    shared: &Arc<Shared>,
    store: &Arc<dyn CoordinationStore>,
    fence: &Fence,
) {
    let timeout_error = || {
        Failure::unavailable(
            format!("not all shards responded within {FENCE_TIMEOUT:?}"),
            RETRY_DELAY,
        )
    };
    let result = tokio::time::timeout(FENCE_TIMEOUT, announce_takeover(&**store, fence))
        .await
        .unwrap_or_else(|_| Err(timeout_error()));
    let Err(error) = result else { return };

    tracing::warn!(%error, "failed to notify a shard that targets have a new owner; will retry");
    let store = Arc::clone(store);
    let fence = fence.clone();
    shared.spawn_until_shutdown(async move {
        loop {
            tokio::time::sleep(RETRY_DELAY).await;
            if announce_takeover(&*store, &fence).await.is_ok() {
                return;
            }
        }
    });
}

/// Hands all scrape targets over to the other nodes, if there are any.
pub(crate) async fn hand_over_scrape_targets(shared: &Shared, store: &dyn CoordinationStore) {
    let local_node = store.node_id();
    let has_peers = store
        .reachable_nodes()
        .into_iter()
        .any(|node| node != local_node);
    let deadline = tokio::time::Instant::now() + HANDOVER_TIMEOUT;
    store.announce_scraping_stopped().await;
    if !has_peers {
        return;
    }

    let mut owned = shared.share.subscribe_owned_buckets();
    let owns_no_buckets =
        |owned: &Arc<OwnedBuckets>| owned.table.buckets_owned_by(local_node).is_empty();
    let handover = async {
        if let Ok(owned) = owned
            .wait_for(owns_no_buckets)
            .await
            .map(|owned| Arc::clone(&owned))
        {
            // Keep scraping until the nodes that take over the targets start to scrape them.
            let from = (0..)
                .map_while(|bucket| owned.table.bucket_ownership_start(bucket))
                .map(|since| since.from)
                .max();
            let remaining_ms = from
                .unwrap_or(0)
                .saturating_sub(shared.clock.now_ms())
                .clamp(0, HANDOVER_DELAY_MS);
            tokio::time::sleep(Duration::from_millis(remaining_ms.unsigned_abs())).await;
        }
    };

    if tokio::time::timeout_at(deadline, handover).await.is_err() {
        tracing::info!(
            "failed to hand over scrape targets; other nodes take them over once this node is unreachable"
        );
    }
}

#[cfg(test)]
pub(crate) mod tests;
