//! Handles hello, bootstrap agreement and join requests, on a member or on a bootstrapping node.

use std::sync::Arc;

use model::{Failure, NodeId};
use rpc::Identity as PeerIdentity;

use super::bootstrap_state::check_bootstrap_agreement;
use super::hello::MAX_KNOWN_ADDRESSES;
use super::{CHECK_INTERVAL, RPC_TIMEOUT, node_replacement, repair};
use crate::context::COMMIT_RPC_TIMEOUT;
use crate::data_dir::{BootstrapAgreement, MembershipState};
use crate::error::RETRY_AFTER;
use crate::membership::Membership;
use crate::messages::{Hello, Phase, Request, Response};
use crate::meta::members::{Candidate, Member, NodeFacts};
use crate::meta::{self, Cluster};
use crate::shard::LocalShards;

/// Returns the `Removed` response to send to `node` if it was removed from the cluster, otherwise
/// `None`.
pub(crate) fn response_if_node_was_removed(
    cluster: Option<&Cluster>,
    node: NodeId,
) -> Option<Response> {
    let (cluster, name) =
        cluster.and_then(|cluster| Some((cluster, cluster.removed.get(&node)?)))?;
    Some(Response::Removed(format!(
        "this node, {name} ({node}), was permanently removed from cluster {:?} or replaced; to use it again, start it with an \
         empty data directory",
        cluster.name
    )))
}

/// Returns the reason to report if the sender is a stateless node that was dropped from the
/// cluster. Only the meta group's leader reports this.
fn stateless_node_removal_reason(membership: &Membership, hello: &Hello) -> Option<String> {
    let cluster = membership.context.cluster.load();
    let cluster = cluster.as_ref().filter(|cluster| {
        let claims_membership = hello.phase
            == Phase::Member {
                cluster_id: cluster.id,
            };
        claims_membership
            && !hello.from.is_storage_node()
            && !cluster.members.contains_key(&hello.from.node)
    })?;
    membership.context.meta.load().as_ref()?.leader_term()?;
    let name = &hello.from.name;
    let cluster = &cluster.name;
    Some(format!(
        "cluster {cluster:?} has forgotten this node, {name}, which was unreachable for too long or was replaced: it must be \
         restarted"
    ))
}

pub(crate) fn respond_to_peer_hello(
    membership: &Membership,
    from: &PeerIdentity,
    hello: &Hello,
) -> Response {
    if hello.from.node != from.node || !hello.from.has_valid_fields() {
        return Response::Rejected(
            "hello message with another node's name or with control characters".to_owned(),
        );
    }
    if let Some(removed) =
        response_if_node_was_removed(membership.context.cluster.load().as_deref(), from.node)
    {
        return removed;
    }
    if let Some(reason) = stateless_node_removal_reason(membership, hello) {
        return Response::Removed(reason);
    }
    if let Err(failure) = membership.context.member_formats.record(&hello.from) {
        membership.context.metrics.rejected_hellos.inc();
        return Response::Rejected(failure.to_string());
    }

    let mut known = membership.known_addresses.lock();
    if known.len() < MAX_KNOWN_ADDRESSES
        && hello.from.address != membership.context.local_node.address
    {
        known.insert(hello.from.address.clone());
    }
    drop(known);
    membership.record_peer_address(hello);
    Response::Hello(membership.build_membership_hello())
}

pub(crate) async fn respond_to_bootstrap_proposal(
    membership: &Arc<Membership>,
    from: &PeerIdentity,
    proposed: BootstrapAgreement,
) -> Result<Response, Failure> {
    let context = &membership.context;
    let _guard = membership.state_lock.lock().await;
    let state = context.data_dir.identity().membership;
    let agreed = match &state {
        MembershipState::Bootstrapping(agreed) => Some(agreed),
        MembershipState::Empty | MembershipState::Member { .. } => None,
    };

    // The node that initiated the bootstrap may repeat its request after the cluster was
    // bootstrapped, if it lost the response or restarted.
    let is_member = match state {
        MembershipState::Member { cluster_id, .. } if cluster_id == proposed.cluster_id => {
            return Ok(Response::Done);
        }
        MembershipState::Member { .. } => true,
        MembershipState::Empty | MembershipState::Bootstrapping(_) => false,
    };

    if from.node != proposed.initiator {
        return Ok(Response::Rejected(
            "only the bootstrapping node may request this".to_owned(),
        ));
    }
    if let Err(reason) = check_bootstrap_agreement(
        context.node,
        context.config.bootstrap_expect,
        agreed,
        is_member,
        &proposed,
    ) {
        return Ok(Response::Rejected(reason));
    }

    if agreed.is_none() {
        // The initiator may have a shorter list of addresses.
        if let Some(reason) = membership.bootstrap.lock().doubt_about_existing_cluster() {
            return Ok(Response::Rejected(reason));
        }
        membership
            .set_membership_state(MembershipState::Bootstrapping(proposed))
            .await?;
    }
    Ok(Response::Done)
}

/// Returns a rejection if the node described in a membership request is not the request's sender,
/// or if its description has strings that cannot be stored in a member record.
fn reject_invalid_node_identity(from: &PeerIdentity, candidate: &Candidate) -> Option<Response> {
    let is_valid = candidate.node == from.node && candidate.has_valid_fields();
    let reason = "a request in another node's name, or with control characters";
    (!is_valid).then(|| Response::Rejected(reason.to_owned()))
}

pub(crate) async fn handle_cluster_join_request(
    local: &Arc<LocalShards>,
    from: &PeerIdentity,
    candidate: &Candidate,
    facts: NodeFacts,
    replaces: bool,
) -> Result<Response, Failure> {
    let context = &local.context;
    if let Some(rejection) = reject_invalid_node_identity(from, candidate) {
        return Ok(rejection);
    }

    let deadline = tokio::time::Instant::now() + COMMIT_RPC_TIMEOUT / 2;
    while tokio::time::Instant::now() < deadline {
        let Some(cluster) = context.cluster.load_full() else {
            break;
        };
        if let Some(removed) = response_if_node_was_removed(Some(&cluster), candidate.node) {
            return Ok(removed);
        }

        let same_name = cluster
            .members
            .iter()
            .find(|(_, member)| member.name == candidate.name);
        let command = match (cluster.members.get(&candidate.node), same_name) {
            // The node has already joined since its last start, through this member or another. It
            // has not voted or acknowledged Raft entries yet, so it is safe to send it the same
            // join response again.
            (Some(member), _) if member.facts.incarnation == facts.incarnation => {
                let meta_replica = member.meta_replica;
                let members = cluster.members.clone();
                return Ok(Response::Joined {
                    cluster_id: cluster.id,
                    meta_replica,
                    members,
                });
            }
            (Some(_), _) => match context
                .send_request_to_address(&candidate.address, &Request::Incarnation, RPC_TIMEOUT)
                .await
            {
                // The join request is from an earlier incarnation of the node; the current one may
                // be a member by now.
                Ok(Response::Incarnation(incarnation)) if incarnation != facts.incarnation => {
                    return Ok(Response::Rejected(
                        "the requesting node has restarted since".to_owned(),
                    ));
                }
                // A known member asks to join again, so its data directory is a copy from before it
                // joined. The copy lacks its later Raft votes and acknowledged entries, so the node
                // gets new replicas.
                Ok(_) => {
                    meta::reassign_replicas_to_node(&cluster, candidate.node, candidate, facts)
                }
                Err(_) => None,
            },
            (None, Some((lost, _))) => {
                let allowed =
                    if candidate.is_storage_node() || !cluster.members[lost].is_storage_node() {
                        check_node_replacement_allowed(local, &cluster, *lost, replaces).await
                    } else {
                        Err(duplicate_node_name_message(&cluster.members[lost], ""))
                    };
                if let Err(reason) = allowed {
                    return Ok(Response::Rejected(reason));
                }
                if let Err(reason) =
                    node_replacement::require_shard_quorums_without_node(local, &cluster, *lost)
                        .await
                {
                    return Ok(Response::Rejected(reason));
                }
                if let Err(reason) = node_replacement::require_room_on_replacement_node(
                    local, &cluster, *lost, candidate,
                )
                .await
                {
                    return Ok(Response::Rejected(reason));
                }
                tracing::warn!(name = %candidate.name, before = %lost, now = %candidate.node, "a node is replacing a lost node");
                meta::reassign_replicas_to_node(&cluster, *lost, candidate, facts)
            }
            (None, None) => Some(meta::add_member(&cluster, candidate, facts).0),
        };

        if let Some(command) = command
            && context.commit_meta_command(&command).await?
        {
            tracing::info!(name = %candidate.name, address = %candidate.address, "a node is joining the cluster");
        }
        // Wait briefly before checking the membership again, because this node may not have applied
        // the committed change yet.
        tokio::time::sleep(CHECK_INTERVAL / 6).await;
    }

    Err(Failure::unavailable(
        "the meta group failed to admit the node",
        RETRY_AFTER,
    ))
}

fn duplicate_node_name_message(member: &Member, hint: &str) -> String {
    format!(
        "a node named {:?} already exists at {} (--node.name){hint}",
        member.name, member.address
    )
}

/// Checks whether another node may replace the member `lost`; the error is the reason for the
/// rejection. `is_requested` is true if an operator requested the replacement.
async fn check_node_replacement_allowed(
    local: &LocalShards,
    cluster: &Cluster,
    lost: NodeId,
    is_requested: bool,
) -> Result<(), String> {
    let Some(member) = cluster.members.get(&lost) else {
        return Err(format!("there is no node {lost}"));
    };
    let name = &member.name;
    let address = &member.address;

    // Only a storage node needs an operator's consent to be replaced, because a stateless node has
    // no data to lose.
    if member.is_storage_node() && !is_requested && !cluster.lost.contains(&lost) {
        let hint = format!(
            "; if it is permanently lost, start this node with --cluster.replace, or run `isobar cluster replace {name}`"
        );
        return Err(duplicate_node_name_message(member, &hint));
    }

    if local.request_node_status(lost).await.is_some() {
        return Err(format!(
            "node {name:?} still responds at {address}: replacing it would create a duplicate; stop it first"
        ));
    }

    let sole_replicas: Vec<String> = cluster
        .shards_stored_only_on(lost)
        .iter()
        .map(ToString::to_string)
        .collect();
    if !sole_replicas.is_empty() {
        return Err(format!(
            "node {name:?} has the only replica of shards {}: restore its data directory or a snapshot",
            sole_replicas.join(", ")
        ));
    }
    Ok(())
}

/// Assigns new replicas to a member whose data directory is stale or, if `is_corrupt` is set,
/// corrupt.
pub(crate) async fn assign_new_replicas_to_member(
    local: &Arc<LocalShards>,
    from: &PeerIdentity,
    candidate: &Candidate,
    facts: NodeFacts,
    (meta_replica, is_corrupt): (u64, bool),
) -> Result<Response, Failure> {
    let context = &local.context;
    if let Some(rejection) = reject_invalid_node_identity(from, candidate) {
        return Ok(rejection);
    }

    let deadline = tokio::time::Instant::now() + COMMIT_RPC_TIMEOUT / 2;
    while tokio::time::Instant::now() < deadline {
        let Some(cluster) = context.cluster.load_full() else {
            break;
        };
        if let Some(removed) = response_if_node_was_removed(Some(&cluster), from.node) {
            return Ok(removed);
        }

        match cluster.members.get(&from.node) {
            Some(member) if member.meta_replica > meta_replica => {
                let members = cluster.members.clone();
                return Ok(Response::Joined {
                    cluster_id: cluster.id,
                    meta_replica: member.meta_replica,
                    members,
                });
            }
            Some(member) if member.meta_replica == meta_replica => {
                // The node deletes its old replicas, which may be all that is left of a shard.
                let obstacle = if is_corrupt {
                    repair::reason_node_cannot_leave_its_raft_groups(local, &cluster, from.node)
                        .await
                } else {
                    node_replacement::require_shard_quorums_without_node(local, &cluster, from.node)
                        .await
                        .err()
                };
                if let Some(reason) = obstacle {
                    return Ok(Response::Rejected(reason));
                }
                if let Some(command) =
                    meta::reassign_replicas_to_node(&cluster, from.node, candidate, facts)
                    && context.commit_meta_command(&command).await?
                {
                    tracing::warn!(name = %candidate.name, "a node has lost data or has stale data; rebuilding its replicas with new IDs");
                }
            }
            // The local cluster state is older than that of the requesting node, so wait for it to
            // catch up.
            _ => {}
        }
        tokio::time::sleep(CHECK_INTERVAL / 6).await;
    }

    Err(Failure::unavailable(
        "the meta group failed to assign new replicas to the node",
        RETRY_AFTER,
    ))
}

/// Marks a node as lost at an operator's request, so that another node may replace it.
pub(crate) async fn mark_node_for_replacement(
    local: &Arc<LocalShards>,
    node: &str,
) -> Result<(), Failure> {
    loop {
        let cluster = local.context.cluster_state()?;
        let lost = cluster.resolve_member(node)?;
        check_node_replacement_allowed(local, &cluster, lost, true)
            .await
            .map_err(Failure::invalid)?;
        node_replacement::require_shard_quorums_without_node(local, &cluster, lost)
            .await
            .map_err(|reason| Failure::unavailable(reason, RETRY_AFTER))?;
        if local
            .context
            .commit_meta_command(&meta::mark_node_lost(lost, &cluster.members[&lost]))
            .await?
        {
            return Ok(());
        }
        // The member record was changed concurrently. Retry once the local cluster state has caught
        // up.
        tokio::time::sleep(RPC_TIMEOUT / 20).await;
    }
}
