//! Queries each storage node for its part of an erasure.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use futures::future::join_all;
use model::seam::BoxFuture;
use model::{Failure, NodeId};
use replication::Replication;
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};

const REQUEST: &str = "erasure";

#[derive(Serialize, Deserialize)]
struct Request {
    /// The id of the request for which the nodes are making their pass, if they are.
    pass: Option<u64>,
    erased_ms: Option<i64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeState {
    #[serde(skip)]
    pub(crate) name: String,
    /// Once its pass has ended, the placement that it knows and a count of its transfers. Until then,
    /// what it waits for.
    pub(crate) pass: Result<(u64, u64), String>,
    /// The nonces of the cold objects of its replicas.
    used_objects: Vec<u64>,
    pub(crate) copies: Vec<String>,
}

struct SurveyResponder(Weak<Replication>);

impl Responder for SurveyResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let replication = self.0.upgrade();
        let describe = move || {
            let replication = replication.ok_or_else(|| Failure::internal("it is stopping"))?;
            let request: Request =
                serde_json::from_slice(&request).map_err(|it| Failure::invalid(it.to_string()))?;
            let shards = replication.ready_shard_storage();
            let objects = shards.iter().flat_map(|shard| shard.cold_objects_in_use());
            let state = NodeState {
                name: String::new(),
                pass: match request.pass {
                    Some(id) => {
                        (replication.confirm_erasure_on_this_node(id)).map_err(|it| it.message)
                    }
                    None => Err("it has yet to begin".to_owned()),
                },
                used_objects: objects.map(|object| object.nonce).collect(),
                copies: replication.list_copies_beside_erasure(request.erased_ms)?,
            };
            Ok(serde_json::json!(state).to_string().into_bytes())
        };
        Box::pin(async {
            let described = tokio::task::spawn_blocking(describe).await;
            described.map_err(|error| Failure::internal(error.to_string()))?
        })
    }
}

pub(crate) fn respond_to_surveys(replication: &Arc<Replication>) {
    let responder = Arc::new(SurveyResponder(Arc::downgrade(replication)));
    (replication.coordinator()).register_peer_request_handler(REQUEST, responder);
}

/// Returns the state of each of the `nodes`. Their copies omit those from after `erased_ms`.
pub(crate) async fn query_nodes(
    replication: &Replication,
    nodes: Vec<(NodeId, String)>,
    pass: Option<u64>,
    erased_ms: Option<i64>,
) -> Vec<NodeState> {
    let request = serde_json::json!(Request { pass, erased_ms })
        .to_string()
        .into_bytes();
    let coordinator = replication.coordinator();
    let query = async |(node, name)| {
        let response = coordinator
            .send_request_to_node(node, REQUEST, request.clone())
            .await;
        let state = response
            .map_err(|it| it.message)
            .and_then(|bytes| serde_json::from_slice(&bytes).map_err(|it| it.to_string()));
        let state = state.unwrap_or_else(|error| NodeState {
            name: String::new(),
            pass: Err(format!("it is down, or has not started yet: {error}")),
            used_objects: Vec::new(),
            copies: vec!["unknown, because it does not respond".to_owned()],
        });
        NodeState { name, ..state }
    };
    join_all(Vec::from_iter(nodes.into_iter().map(query))).await
}

/// Returns the nonces of the cold objects that any of the nodes uses.
pub(crate) fn used_objects(nodes: &[NodeState]) -> BTreeSet<u64> {
    BTreeSet::from_iter(nodes.iter().flat_map(|it| &it.used_objects).copied())
}

/// Returns whether two consecutive surveys show that all nodes were done at the same moment.
pub(crate) fn have_all_nodes_erased(first: &[NodeState], second: &[NodeState]) -> bool {
    let passes = |nodes: &[NodeState]| {
        Option::<Vec<_>>::from_iter(nodes.iter().map(|it| it.pass.clone().ok()))
    };
    passes(first).is_some_and(|done| {
        let has_one_placement = done
            .first()
            .is_some_and(|(placement, _)| done.iter().all(|it| it.0 == *placement));
        has_one_placement && passes(second) == Some(done)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_have_erased_only_if_all_are_done_twice_and_no_replica_has_moved() {
        let survey = |passes: &[Option<(u64, u64)>]| {
            Vec::from_iter(passes.iter().map(|pass| NodeState {
                name: String::new(),
                pass: pass.ok_or_else(String::new),
                used_objects: Vec::new(),
                copies: Vec::new(),
            }))
        };
        let done = survey(&[Some((1, 5)), Some((1, 6))]);
        assert!(have_all_nodes_erased(&done, &done));
        for other in [
            survey(&[Some((1, 5)), None]),
            survey(&[Some((1, 5)), Some((2, 6))]),
            survey(&[]),
        ] {
            assert!(!have_all_nodes_erased(&other, &other));
            assert!(!have_all_nodes_erased(&done, &other));
        }
        assert!(!have_all_nodes_erased(
            &done,
            &survey(&[Some((1, 5)), Some((1, 7))])
        ));
        assert!(!have_all_nodes_erased(&done, &done[..1]));
    }
}
