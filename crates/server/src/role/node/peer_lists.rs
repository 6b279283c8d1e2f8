//! Exchanges rejected writes, HA pairs, recent queries and usage figures between the nodes of a cluster.

use std::sync::Arc;
use std::time::Duration;

use api::{HaPeers, NodeResponse, PeerLists, RecentQueries, Rejections};
use futures::future::join_all;
use ingest::Ingest;
use model::seam::{BoxFuture, Clock, HaConfig};
use model::{Code, Failure};
use replication::Replication;
use replication::coordination::Responder;

/// The names under which nodes request these lists.
const REJECTIONS: &str = "rejections";
const HA_PAIRS: &str = "ha-pairs";
const QUERIES: &str = "recent-queries";
const USAGE: &str = "usage";
/// How long a page waits for a node.
const TIMEOUT: Duration = Duration::from_secs(3);

/// This node's rejections, which the other nodes can request and which show theirs.
pub(super) fn rejections(replication: &Arc<Replication>) -> Arc<Rejections> {
    let rejections = Arc::new(Rejections::with_peers(Arc::new(Members(Arc::clone(replication), REJECTIONS))));
    let (own, storage) = (Arc::downgrade(&rejections), Arc::downgrade(replication));
    let export = move || Some(own.upgrade()?.export(&*storage.upgrade()?));
    replication.duties().answer(REJECTIONS, Arc::new(Export(export)));
    rejections
}

/// The same for HA pairs.
pub(super) fn ha_pairs(replication: &Arc<Replication>, ingest: &Arc<Ingest>) -> Arc<dyn HaPeers> {
    let (router, storage) = (Arc::downgrade(ingest), Arc::downgrade(replication));
    let export = move || {
        let mut pairs = storage.upgrade()?.ha_pairs();
        pairs.extend(router.upgrade()?.unmerged_replicas());
        Some(api::export_ha_pairs(pairs))
    };
    replication.duties().answer(HA_PAIRS, Arc::new(Export(export)));
    Arc::new(PairSources(Members(Arc::clone(replication), HA_PAIRS), Arc::clone(ingest)))
}

pub(super) fn recent_queries(replication: &Arc<Replication>, clock: Arc<dyn Clock>) -> Arc<RecentQueries> {
    let queries = Arc::new(RecentQueries::with_peers(Arc::new(Members(Arc::clone(replication), QUERIES))));
    let own = Arc::downgrade(&queries);
    replication
        .duties()
        .answer(QUERIES, Arc::new(Export(move || Some(own.upgrade()?.export(clock.monotonic())))));
    queries
}

pub(super) fn usage(replication: &Arc<Replication>, own: Arc<dyn Responder>) -> Arc<dyn PeerLists> {
    replication.duties().answer(USAGE, own);
    Arc::new(Members(Arc::clone(replication), USAGE))
}

/// The cluster, and the name of a list.
struct Members(Arc<Replication>, &'static str);

impl PeerLists for Members {
    fn collect(&self) -> BoxFuture<'_, Vec<NodeResponse>> {
        Box::pin(join_all(self.0.members().into_iter().map(|(node, name)| async move {
            let response =
                tokio::time::timeout(TIMEOUT, self.0.duties().ask_node(node, self.1, Vec::new())).await;
            (name, response.unwrap_or_else(|_| Err(Failure::new(Code::Timeout, "it does not respond"))))
        })))
    }
}

struct PairSources(Members, Arc<Ingest>);

impl HaPeers for PairSources {
    fn config(&self, tenant: &model::TenantId) -> HaConfig {
        self.1.ha(tenant)
    }

    fn collect(&self) -> BoxFuture<'_, Vec<NodeResponse>> {
        self.0.collect()
    }
}

/// Responds with the result of a function, which has none once the node is stopping.
struct Export<F>(F);

impl<F: Fn() -> Option<Result<Vec<u8>, Failure>> + Send + Sync + 'static> Responder for Export<F> {
    fn answer(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let stopping = || Err(Failure::new(Code::Unavailable, "the node is stopping"));
        Box::pin(std::future::ready((self.0)().unwrap_or_else(stopping)))
    }
}
