//! Exchanges rejected writes, HA pairs, recent queries and usage statistics between the nodes of a
//! cluster.

use std::sync::Arc;
use std::time::Duration;

use api::{HaPeers, NodeResponse, PeerLists, RecentQueries, Rejections};
use futures::future::join_all;
use ingest::Ingest;
use model::seam::{BoxFuture, Clock, HaConfig};
use model::{Code, Failure};
use replication::Replication;
use replication::coordination::Responder;

/// The names of the RPC handlers through which nodes request each other's rejected writes, HA
/// pairs, recent queries and usage.
const REJECTIONS: &str = "rejections";
const HA_PAIRS: &str = "ha-pairs";
const QUERIES: &str = "recent-queries";
const USAGE: &str = "usage";
/// How long a request from the web UI waits for the response of another node.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Creates the record of rejected writes. It is served to the other nodes, and can collect their
/// rejected writes too.
pub(super) fn serve_rejected_writes_to_peers(replication: &Arc<Replication>) -> Arc<Rejections> {
    let rejections = Arc::new(Rejections::with_peer_rejection_lists(Arc::new(
        ListCollector(Arc::clone(replication), REJECTIONS),
    )));
    let local = Arc::downgrade(&rejections);
    let storage = Arc::downgrade(replication);
    let export = move || {
        Some(
            local
                .upgrade()?
                .encode_rejected_writes_for_peer(&*storage.upgrade()?),
        )
    };
    replication
        .coordinator()
        .register_peer_request_handler(REJECTIONS, Arc::new(ExportResponder(export)));
    rejections
}

/// Serves this node's HA pairs to the other nodes, and returns the collector of all nodes' pairs.
pub(super) fn serve_ha_pair_statuses_to_peers(
    replication: &Arc<Replication>,
    ingest: &Arc<Ingest>,
) -> Arc<dyn HaPeers> {
    let router = Arc::downgrade(ingest);
    let storage = Arc::downgrade(replication);
    let export = move || {
        let mut pairs = storage.upgrade()?.ha_pair_statuses();
        pairs.extend(router.upgrade()?.undeduplicated_ha_replicas());
        Some(api::encode_ha_pair_statuses_as_json(pairs))
    };
    replication
        .coordinator()
        .register_peer_request_handler(HA_PAIRS, Arc::new(ExportResponder(export)));
    Arc::new(HaPairCollector(
        ListCollector(Arc::clone(replication), HA_PAIRS),
        Arc::clone(ingest),
    ))
}

pub(super) fn serve_recent_queries_to_peers(
    replication: &Arc<Replication>,
    clock: Arc<dyn Clock>,
) -> Arc<RecentQueries> {
    let queries = Arc::new(RecentQueries::with_peers(Arc::new(ListCollector(
        Arc::clone(replication),
        QUERIES,
    ))));
    let local = Arc::downgrade(&queries);
    replication.coordinator().register_peer_request_handler(
        QUERIES,
        Arc::new(ExportResponder(move || {
            Some(
                local
                    .upgrade()?
                    .export_recent_queries(clock.monotonic_time()),
            )
        })),
    );
    queries
}

pub(super) fn serve_usage_stats_to_peers(
    replication: &Arc<Replication>,
    local_usage: Arc<dyn Responder>,
) -> Arc<dyn PeerLists> {
    replication
        .coordinator()
        .register_peer_request_handler(USAGE, local_usage);
    Arc::new(ListCollector(Arc::clone(replication), USAGE))
}

/// Sends a request to the named RPC handler on every member of the cluster, and collects the lists
/// that they return.
struct ListCollector(Arc<Replication>, &'static str);

impl PeerLists for ListCollector {
    fn collect_status_lists_from_nodes(&self) -> BoxFuture<'_, Vec<NodeResponse>> {
        Box::pin(join_all(self.0.member_names().into_iter().map(
            |(node, name)| async move {
                let response = tokio::time::timeout(
                    TIMEOUT,
                    self.0
                        .coordinator()
                        .send_request_to_node(node, self.1, Vec::new()),
                )
                .await;
                (
                    name,
                    response.unwrap_or_else(|_| {
                        Err(Failure::new(Code::Timeout, "it does not respond"))
                    }),
                )
            },
        )))
    }
}

struct HaPairCollector(ListCollector, Arc<Ingest>);

impl HaPeers for HaPairCollector {
    fn ha_config(&self, tenant: &model::TenantId) -> HaConfig {
        self.1.ha_config(tenant)
    }

    fn collect_ha_pairs_from_nodes(&self) -> BoxFuture<'_, Vec<NodeResponse>> {
        self.0.collect_status_lists_from_nodes()
    }
}

/// An RPC handler that responds with the result of the wrapped function. The function returns
/// `None` once the node is stopping.
struct ExportResponder<F>(F);

impl<F: Fn() -> Option<Result<Vec<u8>, Failure>> + Send + Sync + 'static> Responder
    for ExportResponder<F>
{
    fn respond(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let stopping = || Err(Failure::new(Code::Unavailable, "the node is stopping"));
        Box::pin(std::future::ready((self.0)().unwrap_or_else(stopping)))
    }
}
