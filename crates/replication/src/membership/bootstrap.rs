//! Bootstraps or joins a cluster on a node that is not a member yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use model::NodeId;
use storage::log::GroupId;

use super::bootstrap_state::BootstrapStep;
use super::{CHECK_INTERVAL, RPC_TIMEOUT};
use crate::ReplicationError;
use crate::context::COMMIT_RPC_TIMEOUT;
use crate::data_dir::{BootstrapAgreement, MembershipState, random_nonzero_id};
use crate::membership::Membership;
use crate::membership::follow::start_meta_group;
use crate::messages::{Phase, Request, Response};
use crate::meta::settings::ClusterSettings;
use crate::meta::{self, BootstrapSpec};
use crate::raft::group::InitialMembers;
use crate::raft::types::Peer;

/// The number of shards per founding node above which the bootstrap logs a warning.
const MANY_SHARDS_PER_NODE: usize = 8;

/// Discovers peers until this node has agreed to bootstrap with them or has joined a cluster.
pub(super) async fn discover_cluster(membership: &Arc<Membership>) -> Result<(), ReplicationError> {
    loop {
        let changed = membership.state_changed.notified();
        let (rejections, errors) = membership.exchange_hellos().await;
        membership
            .bootstrap
            .lock()
            .remove_unresponsive_peers(membership.context.clock.monotonic_time());
        let step = membership.bootstrap.lock().next_bootstrap_step();

        // Stop if this node agreed to bootstrap a cluster while it was exchanging hello messages
        // with peers. The cluster that those peers reported then already includes this node, and a
        // request to join it would replace this node's own replicas.
        if membership.context.data_dir.identity().membership != MembershipState::Empty {
            return Ok(());
        }

        match step {
            BootstrapStep::Wait(reason) => membership.set_cluster_join_wait_reason(match (rejections.first(), errors.first()) {
                (Some(rejection), _) => rejection.clone(),
                (None, Some(error)) => format!("{reason}; {error}"),
                (None, None) => reason,
            }),
            BootstrapStep::Initiate(_) if membership.replaces_lost_node.load(Ordering::Relaxed) => membership.set_cluster_join_wait_reason(
                "waiting for a member of the cluster in which this node replaces a lost node (--cluster.replace, --cluster.join)"
                    .to_owned(),
            ),
            BootstrapStep::Initiate(founders) => {
                let _guard = membership.state_lock.lock().await;
                if membership.context.data_dir.identity().membership == MembershipState::Empty {
                    let agreement = BootstrapAgreement { cluster_id: random_nonzero_id(), initiator: membership.context.node, founders };
                    membership.set_membership_state(MembershipState::Bootstrapping(agreement)).await?;
                }
            }
            BootstrapStep::Join(member) => {
                let replaces = membership.replaces_lost_node.load(Ordering::Relaxed) || membership.context.config.owns_name;
                let candidate = membership.context.local_node_join_info();
                let facts = membership.context.local_node_runtime_info();
                let request = Request::Join { candidate, facts, replaces };
                match membership.context.send_request_to_address(&member.address, &request, COMMIT_RPC_TIMEOUT).await {
                    Ok(Response::Joined { cluster_id, meta_replica, members }) => {
                        let _guard = membership.state_lock.lock().await;
                        if membership.context.data_dir.identity().membership == MembershipState::Empty {
                            membership.context.register_peers(&members);
                            tracing::info!(members = members.len(), "joined the cluster");
                            membership.set_cluster_join_wait_reason("waiting for the cluster state".to_owned());
                            membership.set_membership_state(MembershipState::Member { cluster_id, meta_replica }).await?;
                        }
                    }
                    Ok(Response::Removed(reason)) => membership.mark_node_removed_from_cluster(reason),
                    Ok(Response::Rejected(reason)) => {
                        membership.set_cluster_join_wait_reason(format!("{} rejects this node: {reason}", member.name))
                    }
                    Ok(other) => tracing::warn!(?other, "unexpected response to a join request"),
                    Err(failure) => {
                        membership.set_cluster_join_wait_reason(format!("{} failed to admit this node: {failure}", member.name))
                    }
                }
            }
        }

        if membership.context.data_dir.identity().membership != MembershipState::Empty
            || membership.should_stop()
        {
            return Ok(());
        }
        // The wait for the next discovery attempt ends early when this node accepts another node's
        // proposal to bootstrap a cluster.
        let _ = tokio::time::timeout(CHECK_INTERVAL, changed).await;
    }
}

/// Bootstraps the cluster as the initiator, once all founding nodes have accepted the agreement.
/// Abandons the agreement if one of them rejects it.
pub(super) async fn bootstrap_cluster(
    membership: &Arc<Membership>,
    agreement: &BootstrapAgreement,
) -> Result<(), ReplicationError> {
    let context = &membership.context;
    let others: Vec<_> = agreement
        .founders
        .iter()
        .filter(|(node, _)| **node != context.node)
        .collect();
    context.register_peers(&agreement.founders);
    let request = Request::Bootstrap(agreement.clone());
    let mut missing: BTreeSet<NodeId> = others.iter().map(|(node, _)| **node).collect();

    // This node starts the meta group only after all founding nodes have accepted the bootstrap
    // proposal. So if it did so before a restart, they need not be contacted again.
    let has_started = context
        .log
        .group_state(GroupId(agreement.founders[&context.node].meta_replica))?
        .vote
        .is_some();
    while !missing.is_empty() && !has_started {
        let pending = others.iter().filter(|(node, _)| missing.contains(*node));
        let requests = pending.map(|(node, member)| async {
            (
                **node,
                context
                    .send_request_to_address(&member.address, &request, RPC_TIMEOUT)
                    .await,
            )
        });
        for (node, response) in join_all(requests.collect::<Vec<_>>()).await {
            match response {
                Ok(Response::Done) => {
                    missing.remove(&node);
                }
                Ok(Response::Rejected(reason)) => {
                    let _guard = membership.state_lock.lock().await;
                    membership
                        .set_membership_state(MembershipState::Empty)
                        .await?;
                    let name = &agreement.founders[&node].name;
                    membership.set_cluster_join_wait_reason(format!(
                        "{name} does not agree to bootstrap a cluster: {reason}"
                    ));
                    tokio::time::sleep(CHECK_INTERVAL * 4).await;
                    return Ok(());
                }
                Ok(other) => tracing::warn!(?other, "unexpected response to a bootstrap proposal"),
                Err(failure) => {
                    tracing::debug!(error = %failure, "a bootstrap peer does not respond")
                }
            }
        }

        if !missing.is_empty() {
            let mut names: Vec<&str> = missing
                .iter()
                .map(|node| agreement.founders[node].name.as_str())
                .collect();
            names.sort_unstable();
            membership.set_cluster_join_wait_reason(format!(
                "waiting for {} to agree to bootstrap the cluster",
                names.join(", ")
            ));
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        if context.stopping.load(Ordering::Relaxed) {
            return Ok(());
        }
    }

    membership.set_cluster_join_wait_reason("bootstrapping the cluster".to_owned());
    context.set_cluster_id(agreement.cluster_id);
    let sites: Vec<_> = agreement
        .founders
        .iter()
        .map(|(node, member)| topology::replicas::Site {
            node: *node,
            zone: member.zone.clone(),
        })
        .collect();
    let voters = topology::replicas::meta_voters(&sites, &BTreeSet::from([context.node]));
    let mut voters: BTreeMap<u64, Peer> = voters
        .iter()
        .map(|node| (agreement.founders[node].meta_replica, Peer { node: node.0 }))
        .collect();

    // Make this node a voter of the meta group, because the node that initializes the Raft log must
    // be one.
    let local_replica = agreement.founders[&context.node].meta_replica;
    if !voters.contains_key(&local_replica) {
        voters.pop_last();
        voters.insert(
            local_replica,
            Peer {
                node: context.node.0,
            },
        );
    }
    start_meta_group(
        membership,
        local_replica,
        Some(InitialMembers {
            voters,
            campaigns_first: true,
        }),
    )
    .await?;

    let identity = context.data_dir.identity();
    let factor = context
        .config
        .replication_factor
        .unwrap_or(if agreement.founders.len() >= 3 { 3 } else { 1 });
    let mut values = context.config.settings.clone();
    values
        .entry("retention".to_owned())
        .or_insert_with(|| "15d".to_owned());
    values.insert("replication-factor".to_owned(), factor.to_string());
    if context.config.shards as usize > MANY_SHARDS_PER_NODE * sites.len().max(2) {
        tracing::warn!(
            shards = context.config.shards,
            nodes = sites.len(),
            "so many shards make writes more expensive, and cannot be merged; two or three per node are enough"
        );
    }
    let shards = match context.config.splits_automatically {
        true => "auto".to_owned(),
        false => context.config.shards.to_string(),
    };
    values.insert("shards".to_owned(), shards);
    let settings = ClusterSettings { version: 1, values };

    let command = meta::bootstrap_cluster(&BootstrapSpec {
        cluster_id: agreement.cluster_id,
        name: &identity.cluster_name,
        members: &agreement.founders,
        settings: &settings,
        shards: context.config.shards.max(1),
    });

    while meta::read_cluster_state(context.store.meta_table())?.is_none()
        && !context.stopping.load(Ordering::Relaxed)
    {
        if let Err(failure) = context.commit_meta_command(&command).await {
            tracing::info!(error = %failure, "the cluster is not bootstrapped yet");
        }
    }
    wait_until_node_is_cluster_member(membership).await;
    Ok(())
}

/// Waits for the node that initiated the bootstrap to either bootstrap the agreed cluster or
/// abandon the agreement.
pub(super) async fn wait_for_bootstrap(
    membership: &Arc<Membership>,
    agreement: &BootstrapAgreement,
) -> Result<(), ReplicationError> {
    let context = &membership.context;
    let Some(initiator) = agreement.founders.get(&agreement.initiator) else {
        return Err(ReplicationError::Meta(
            "the bootstrap agreement lacks its initiator".to_owned(),
        ));
    };

    context.register_peers(&agreement.founders);
    context.set_cluster_id(agreement.cluster_id);
    let replica = agreement
        .founders
        .get(&context.node)
        .map_or(0, |member| member.meta_replica);
    let meta = start_meta_group(membership, replica, None).await?;
    membership.set_cluster_join_wait_reason(format!(
        "waiting for {} to bootstrap the agreed cluster",
        initiator.name
    ));

    loop {
        let changed = membership.state_changed.notified();
        if matches!(
            context.data_dir.identity().membership,
            MembershipState::Member { .. }
        ) || context.stopping.load(Ordering::Relaxed)
        {
            return Ok(());
        }

        let is_agreement_valid = match context
            .send_request_to_address(
                &initiator.address,
                &Request::Hello(membership.build_membership_hello()),
                RPC_TIMEOUT,
            )
            .await
        {
            // Only a response from the node that initiated the bootstrap counts; another node may
            // have taken over its address.
            Ok(Response::Hello(hello)) if hello.from.node == agreement.initiator => {
                let (Phase::Bootstrapping { cluster_id } | Phase::Member { cluster_id }) =
                    hello.phase
                else {
                    break;
                };
                cluster_id == agreement.cluster_id
            }
            _ => true,
        };
        if !is_agreement_valid {
            break;
        }
        let _ = tokio::time::timeout(CHECK_INTERVAL * 3, changed).await;
    }

    let _guard = membership.state_lock.lock().await;
    if meta::read_cluster_state(context.store.meta_table())?.is_some() {
        return Ok(());
    }

    tracing::info!(initiator = %initiator.name, "the agreed cluster was not bootstrapped; looking for peers again");
    context.meta.store(None);
    context.groups.write().remove(&replica);
    meta.stop().await;

    let (done, removal_result) = tokio::sync::oneshot::channel();
    context.log.remove_group(
        GroupId(replica),
        Box::new(move |result| {
            // Sending fails only if the receiver was dropped because the node is stopping.
            let _ = done.send(result);
        }),
    )?;
    if let Ok(result) = removal_result.await {
        result?;
    }

    context.set_cluster_id(0);
    membership
        .set_membership_state(MembershipState::Empty)
        .await
}

async fn wait_until_node_is_cluster_member(membership: &Arc<Membership>) {
    loop {
        let changed = membership.state_changed.notified();
        if matches!(
            membership.context.data_dir.identity().membership,
            MembershipState::Member { .. }
        ) || membership.context.stopping.load(Ordering::Relaxed)
        {
            return;
        }
        let _ = tokio::time::timeout(CHECK_INTERVAL, changed).await;
    }
}
