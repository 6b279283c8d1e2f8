//! Detects targets that no node scrapes. They have no `up` series that could reveal them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::wire::decode_with_version_byte;

use crate::manager::Pools;
use crate::peer_request::{PeerRequest, VERSION};
use crate::shared::Shared;

const CHECK_INTERVAL: Duration = Duration::from_secs(15);
const RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// For each job ID of a node: the number of shared targets that it scrapes, and the number of
/// discovery sources whose targets it does not know.
type Coverage = BTreeMap<u64, (usize, usize)>;

pub(crate) fn local_coverage(pools: &Pools) -> Coverage {
    let pools = pools.lock().clone().into_values();
    pools
        .map(|pool| {
            (
                pool.id(),
                (pool.shared_target_counts().1, pool.list_gaps().sources),
            )
        })
        .collect()
}

/// Returns the coverage of each other reachable node, or `None` if one does not report it.
async fn fetch_peer_coverage(shared: &Shared) -> Option<Vec<Coverage>> {
    let Some(store) = shared.coordination_store.get() else {
        return Some(Vec::new());
    };
    let peers = store
        .reachable_nodes()
        .into_iter()
        .filter(|node| *node != store.node_id());
    let requests = peers.map(|node| async move {
        let request = store.send_request(node, PeerRequest::Coverage.encode());
        decode_with_version_byte(
            VERSION,
            &tokio::time::timeout(RPC_TIMEOUT, request)
                .await
                .ok()?
                .ok()?,
        )
    });
    join_all(requests).await.into_iter().collect()
}

pub(crate) async fn update_coverage_metrics(shared: &Shared, pools: &Pools) {
    if pools.lock().is_empty() {
        return;
    }
    let Some(mut nodes) = fetch_peer_coverage(shared).await else {
        // The last values stay, so that a slow node resolves no alert.
        tracing::debug!("a node does not report how many targets it scrapes");
        return;
    };
    nodes.push(local_coverage(pools));

    // The lock keeps a job that is being removed from getting its series back.
    for pool in pools.lock().values() {
        let reports = || nodes.iter().filter_map(|node| node.get(&pool.id()));
        let scraped = reports().map(|(scraped, _)| scraped).sum();
        let unscraped = pool.shared_target_counts().0.saturating_sub(scraped);
        let has_no_list = reports().all(|(_, unknown_sources)| *unknown_sources > 0);
        shared
            .metrics
            .set_coverage_gauges(&pool.job_label(), unscraped, has_no_list);
    }
}

pub(crate) async fn monitor_coverage(shared: Arc<Shared>, pools: Arc<Pools>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        update_coverage_metrics(&shared, &pools).await;
    }
}
