//! Handles cluster management requests from peers.

use std::sync::Arc;

use bytes::Bytes;
use model::seam::Clock as _;
use model::{Failure, LogIndex, NodeId};
use rpc::{AdmissionKind, Identity as PeerIdentity};

use crate::error::RETRY_AFTER;
use crate::membership;
use crate::messages::{Request, Response};
use crate::node::recover_online::survivor;
use crate::node::{NodeParts, hibernate, snapshot};
use crate::raft::command::Command;
use crate::raft::group::LeaderError;
use crate::shard::leader::execute_shard_request_as_leader;
use crate::shard::{LocalShards, day_digests, placement, state_comparison, status};

/// Handles a cluster management request from the node `from`, and returns the encoded response.
pub(crate) async fn handle_cluster_request(
    parts: &NodeParts,
    from: &PeerIdentity,
    body: &Bytes,
) -> Result<Vec<u8>, Failure> {
    let NodeParts {
        context,
        local,
        membership,
        ..
    } = parts;
    let request = match Request::decode(body) {
        Ok(request) => request,
        Err(reason) => return Ok(Response::Rejected(reason).encode()),
    };
    if matches!(request, Request::Status | Request::Hibernate(_))
        && let Some(removed) =
            membership::response_if_node_was_removed(context.cluster.load().as_deref(), from.node)
    {
        return Ok(removed.encode());
    }

    let response = match request {
        Request::Hello(hello) => membership::respond_to_peer_hello(membership, from, &hello),
        Request::Bootstrap(agreement) => {
            membership::respond_to_bootstrap_proposal(membership, from, agreement).await?
        }
        Request::Join {
            candidate,
            facts,
            replaces,
        } => {
            membership::handle_cluster_join_request(local, from, &candidate, facts, replaces)
                .await?
        }
        Request::PeerRecord(replicas) => {
            membership::respond_to_stale_data_dir_check(context, from.node, &replicas)?
        }
        Request::Renew {
            candidate,
            facts,
            meta_replica,
            is_corrupt,
        } => {
            membership::assign_new_replicas_to_member(
                local,
                from,
                &candidate,
                facts,
                (meta_replica, is_corrupt),
            )
            .await?
        }
        Request::Clock => Response::Clock(context.clock.now_ms()),
        Request::ClusterTime if parts.agreed_clock.is_known() => {
            Response::Clock(parts.agreed_clock.now_ms())
        }
        Request::ClusterTime => Response::Rejected("the cluster time is not known yet".to_owned()),
        Request::Incarnation => Response::Incarnation(context.incarnation),
        Request::Recovery(request) => {
            context.check_peer_admission(from.node, AdmissionKind::Data)?;
            survivor::respond_to_quorum_recovery_request(membership, request).await?
        }
        request => handle_rpc_restricted_to_cluster_members(local, from.node, request).await?,
    };
    Ok(response.encode())
}

/// Handles the requests that only cluster members may send.
async fn handle_rpc_restricted_to_cluster_members(
    local: &Arc<LocalShards>,
    from: NodeId,
    request: Request,
) -> Result<Response, Failure> {
    local
        .context
        .check_peer_admission(from, AdmissionKind::Data)?;
    Ok(match request {
        Request::Command(command) => {
            if Command::decode(&command).is_none() {
                return Err(Failure::invalid(
                    "failed to decode a command for the meta group",
                ));
            }
            match local.context.propose_meta_command_as_leader(command).await {
                Ok(conditions_held) => Response::CommandResult(conditions_held),
                Err(LeaderError::NotLeader(node)) => Response::NotLeader(node),
                Err(LeaderError::Failed(failure)) => return Err(failure),
            }
        }
        Request::Status => Response::Status(status::local_node_status(local).encode()),
        Request::StatusChanged => match local.request_node_status(from).await {
            Some(_) => Response::Done,
            None => {
                return Err(Failure::unavailable(
                    "failed to fetch the status",
                    RETRY_AFTER,
                ));
            }
        },
        request @ (Request::TransferLeader { .. }
        | Request::Delete { .. }
        | Request::Fence { .. }
        | Request::BeginReplacement { .. }
        | Request::EndReplacement { .. }) => {
            execute_shard_request_as_leader(local, &request).await?
        }
        Request::Loads => {
            Response::Loads(placement::measure_local_replica_sizes(&local.context).await)
        }
        Request::Compare(replicas) => {
            state_comparison::respond_with_replica_state_hashes(&local.context, &replicas).await
        }
        Request::Digests(days) => day_digests::build_day_digests_response(local, &days),
        Request::DayMismatch {
            replica,
            day,
            hash,
            from,
        } => {
            day_digests::recheck_day_after_digest_mismatch(
                local,
                replica,
                day,
                hash,
                LogIndex(from),
            );
            Response::Done
        }
        Request::Size(shards) => Response::Size(snapshot::estimate_local_shard_bytes(
            &local.context,
            &shards,
        )),
        Request::ComparisonResults(results) => {
            state_comparison::apply_replica_comparison_results(local, results).await;
            Response::Done
        }
        Request::Hibernate(groups) => Response::Hibernate(hibernate::handle_hibernate_request(
            &local.context,
            from,
            &groups,
        )),
        _ => return Err(Failure::internal("unexpected request type")),
    })
}
