//! Assigns scrape targets to nodes. Runs on the one node that was elected to assign them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::Failure;
use model::wire::decode_with_version_byte;
use topology::buckets::BUCKETS;

use super::node_jobs::read_assignable_jobs;
use super::table::AssignmentTable;
use super::{CoordinationStore, DEBOUNCE_DELAY, TABLE_KEY};
use crate::peer_request::PeerRequest;
use crate::shared::Shared;

/// How often the nodes are polled for their scrape load.
const LOAD_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of a request for a node's scrape load.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's scrape load by bucket (a hash group of targets). Each entry has the bucket, its samples
/// per minute, and a flag that is 1 if the node has scraped all targets of the bucket, so that the
/// load is not an estimate.
pub(crate) type BucketLoads = Vec<(u16, u64, u8)>;

/// Assigns targets to nodes whenever this node is elected to do so, until the scraper is shut down.
pub(crate) async fn run_scrape_target_assigner(
    shared: Arc<Shared>,
    store: Arc<dyn CoordinationStore>,
) {
    let mut changes = store.subscribe_changes();
    let mut loads = vec![0; BUCKETS];
    let mut last_poll = None;
    loop {
        changes.borrow_and_update();
        if !store.is_target_assigner() {
            last_poll = None;
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }

        match publish_scrape_target_assignments(&shared, &*store, &loads).await {
            // The assignment of targets has changed, so poll the nodes' scrape loads again soon.
            Ok(true) => last_poll = None,
            Ok(false) => {}
            Err(error) => {
                tracing::info!(%error, "failed to reassign scrape targets; will retry");
            }
        }

        tokio::time::sleep(DEBOUNCE_DELAY).await;
        let poll_delay = last_poll.map_or(Duration::ZERO, |polled_at: Duration| {
            (polled_at + LOAD_POLL_INTERVAL).saturating_sub(shared.clock.monotonic_time())
        });
        let poll = async {
            tokio::time::sleep(poll_delay).await;
            fetch_scrape_load_per_target_bucket(&*store, &loads).await
        };
        tokio::select! {
            fresh = poll => {
                loads = fresh.unwrap_or(loads);
                last_poll = Some(shared.clock.monotonic_time());
            }
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Computes the assignment of scrape targets to the current nodes, and publishes it if it has
/// changed. Returns whether it was published.
pub(super) async fn publish_scrape_target_assignments(
    shared: &Shared,
    store: &dyn CoordinationStore,
    loads: &[u64],
) -> Result<bool, Failure> {
    let jobs = read_assignable_jobs(store)?;
    let current_bytes = store.records().get(TABLE_KEY)?;
    // A target assignment table that cannot be decoded is replaced.
    let table = current_bytes
        .as_deref()
        .and_then(AssignmentTable::decode)
        .unwrap_or_default();
    let Some(next) = table.reassign_scrape_target_buckets(&jobs, loads, shared.clock.now_ms())
    else {
        return Ok(false);
    };
    // Publish with compare-and-swap. An assignment derived from an outdated one would give the
    // targets' owners outdated epochs (fencing numbers), and storage would permanently reject their
    // scrapes.
    if !store
        .records()
        .compare_and_set(TABLE_KEY.to_owned(), current_bytes, Some(next.encode()))
        .await?
    {
        return Ok(false);
    }
    tracing::info!(nodes = jobs.len(), "reassigned scrape targets");
    Ok(true)
}

/// Requests the scrape load of each bucket (a hash group of targets) from all reachable nodes.
/// Returns `None` if one does not respond.
async fn fetch_scrape_load_per_target_bucket(
    store: &dyn CoordinationStore,
    previous: &[u64],
) -> Option<Vec<u64>> {
    let requests = store.reachable_nodes().into_iter().map(|node| async move {
        let response = tokio::time::timeout(
            RPC_TIMEOUT,
            store.send_request(node, PeerRequest::Loads.encode()),
        )
        .await
        .ok()?
        .ok()?;
        decode_with_version_byte::<BucketLoads>(crate::peer_request::VERSION, &response)
    });
    let responses: Vec<BucketLoads> = join_all(requests)
        .await
        .into_iter()
        .collect::<Option<_>>()?;

    let mut loads = vec![0; BUCKETS];
    for (bucket, load, is_measured) in responses.into_iter().flatten() {
        let bucket = usize::from(bucket);
        let (Some(sum), Some(previous)) = (loads.get_mut(bucket), previous.get(bucket)) else {
            continue;
        };
        // A node that has just taken over a bucket of targets can only estimate its scrape load, so
        // keep the previous value.
        *sum += if is_measured == 0 && *previous > 0 {
            *previous
        } else {
            load
        };
    }
    Some(loads)
}
