//! Finds the storage nodes that are stopping too, for the time in which the API server cannot say.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::Failure;
use model::seam::{BoxFuture, ClusterStatus};
use replication::Replication;
use replication::coordination::Responder;

/// Only a node that is stopping has a handler for this request.
const REQUEST: &str = "stopping";
const TIMEOUT: Duration = Duration::from_secs(2);

struct Stopping;

impl Responder for Stopping {
    fn respond(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
}

pub(super) fn announce_stop(replication: &Replication) {
    (replication.coordinator()).register_peer_request_handler(REQUEST, Arc::new(Stopping));
}

/// The other storage nodes that respond, by name.
#[derive(Default)]
pub(super) struct Peers {
    pub(super) stopping: BTreeSet<String>,
    /// Those that are not known to be stopping.
    pub(super) running: BTreeSet<String>,
}

pub(super) async fn query_peers(replication: &Replication, status: &ClusterStatus) -> Peers {
    let coordinator = &replication.coordinator();
    let members = (status.members.iter())
        .filter(|it| it.is_storage_node && it.is_reachable && it.node != status.node);
    let requests = members.map(|member| async move {
        let request = coordinator.send_request_to_node(member.node, REQUEST, Vec::new());
        (
            member.name.clone(),
            tokio::time::timeout(TIMEOUT, request).await,
        )
    });
    let mut peers = Peers::default();
    for (name, response) in join_all(Vec::from_iter(requests)).await {
        match response {
            Ok(Ok(_)) => peers.stopping.insert(name),
            Ok(Err(_)) | Err(_) => peers.running.insert(name),
        };
    }
    peers
}
