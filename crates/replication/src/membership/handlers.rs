//! Handles hello, bootstrap agreement and join requests, on a member or on a bootstrapping node.

use std::sync::Arc;

use model::{Failure, NodeId};
use rpc::Identity as PeerIdentity;

use super::bootstrap_state::may_agree;
use super::hello::KNOWN;
use super::{ANSWER, CHECK_INTERVAL, heal, replacement};
use crate::context::COMMITTED_ANSWER;
use crate::data_dir::{BootstrapAgreement, MembershipState};
use crate::error::RETRY;
use crate::membership::Membership;
use crate::messages::{Hello, Phase, Request, Response};
use crate::meta::members::{Candidate, Member, NodeFacts};
use crate::meta::{self, Cluster};
use crate::shard::LocalShards;

/// That a node was removed, for it.
pub(crate) fn removed(cluster: Option<&Cluster>, node: NodeId) -> Option<Response> {
    let (cluster, name) = cluster.and_then(|cluster| Some((cluster, cluster.removed.get(&node)?)))?;
    Some(Response::Removed(format!(
        "this node, {name} ({node}), was permanently removed from cluster {:?} or replaced; to use it again, start it with an \
         empty data directory",
        cluster.name
    )))
}

/// That a node which stores nothing was silent for too long, as the meta group's leader knows it.
fn forgotten(membership: &Membership, hello: &Hello) -> Option<String> {
    let cluster = membership.context.cluster.load();
    let cluster = cluster.as_ref().filter(|cluster| {
        let is_of_it = hello.phase == Phase::Member { cluster_id: cluster.id };
        is_of_it && !hello.from.stores() && !cluster.members.contains_key(&hello.from.node)
    })?;
    membership.context.meta.load().as_ref()?.leading()?;
    let (name, cluster) = (&hello.from.name, &cluster.name);
    Some(format!(
        "cluster {cluster:?} has forgotten this node, {name}, which was unreachable for too long or was replaced: it must be \
         restarted"
    ))
}

pub(crate) fn greeted(membership: &Membership, from: &PeerIdentity, hello: &Hello) -> Response {
    if hello.from.node != from.node || !hello.from.is_plain() {
        return Response::Refused(
            "hello message with another node's name or with control characters".to_owned(),
        );
    }
    if let Some(removed) = removed(membership.context.cluster.load().as_deref(), from.node) {
        return removed;
    }
    if let Some(reason) = forgotten(membership, hello) {
        return Response::Removed(reason);
    }
    let mut known = membership.known.lock();
    if known.len() < KNOWN && hello.from.address != membership.context.me.address {
        known.insert(hello.from.address.clone());
    }
    drop(known);
    membership.note_address(hello);
    Response::Hello(membership.hello())
}

pub(crate) async fn agree(
    membership: &Arc<Membership>,
    from: &PeerIdentity,
    asked: BootstrapAgreement,
) -> Result<Response, Failure> {
    let context = &membership.context;
    let _guard = membership.standing.lock().await;
    let standing = context.folder.identity().standing;
    let agreed = match &standing {
        MembershipState::Forming(agreed) => Some(agreed),
        MembershipState::Empty | MembershipState::Member { .. } => None,
    };
    // Asked again by an initiator that lost its answer, or its memory, after the cluster was formed.
    let is_member = match standing {
        MembershipState::Member { cluster_id, .. } if cluster_id == asked.cluster_id => {
            return Ok(Response::Done);
        }
        MembershipState::Member { .. } => true,
        MembershipState::Empty | MembershipState::Forming(_) => false,
    };
    if from.node != asked.initiator {
        return Ok(Response::Refused("only the bootstrapping node may request this".to_owned()));
    }
    if let Err(reason) = may_agree(context.node, context.config.bootstrap_expect, agreed, is_member, &asked) {
        return Ok(Response::Refused(reason));
    }
    if agreed.is_none() {
        membership.set_standing(MembershipState::Forming(asked)).await?;
    }
    Ok(Response::Done)
}

/// The refusal of a request that does not come from the node which it is for, or whose texts cannot stand in records.
fn refuse_impostor(from: &PeerIdentity, candidate: &Candidate) -> Option<Response> {
    let is_fine = candidate.node == from.node && candidate.is_plain();
    let reason = "a request in another node's name, or with control characters";
    (!is_fine).then(|| Response::Refused(reason.to_owned()))
}

pub(crate) async fn join(
    local: &Arc<LocalShards>,
    from: &PeerIdentity,
    candidate: &Candidate,
    facts: NodeFacts,
    replaces: bool,
) -> Result<Response, Failure> {
    let context = &local.context;
    if let Some(refused) = refuse_impostor(from, candidate) {
        return Ok(refused);
    }
    if context.has_newest_format() && !meta::members::accepts_format(&candidate.own) {
        let format = crate::config::DATA_FORMAT;
        return Ok(Response::Refused(format!(
            "the cluster uses data format {format}; upgrade this node, and start it without --storage.format"
        )));
    }
    let deadline = tokio::time::Instant::now() + COMMITTED_ANSWER / 2;
    while tokio::time::Instant::now() < deadline {
        let Some(cluster) = context.cluster.load_full() else { break };
        if let Some(removed) = removed(Some(&cluster), candidate.node) {
            return Ok(removed);
        }
        let same = cluster.members.iter().find(|(_, member)| member.name == candidate.name);
        let command = match (cluster.members.get(&candidate.node), same) {
            // Done, here or where it asked before. In this life it has promised nothing yet.
            (Some(member), _) if member.facts.life == facts.life => {
                let (meta_replica, members) = (member.meta_replica, cluster.members.clone());
                return Ok(Response::Joined { cluster_id: cluster.id, meta_replica, members });
            }
            (Some(_), _) => match context.request_at(&candidate.address, &Request::Life, ANSWER).await {
                // An earlier run of its process asked; the present one may be a member by now.
                Ok(Response::Life(life)) if life != facts.life => {
                    return Ok(Response::Refused("the requesting node has restarted since".to_owned()));
                }
                // Its folder is a copy from before it joined: it knows nothing of what it promised later.
                Ok(_) => meta::take_over(&cluster, candidate.node, candidate, facts),
                Err(_) => None,
            },
            (None, Some((lost, _))) => {
                let allowed = if candidate.stores() || !cluster.members[lost].stores() {
                    may_replace(local, &cluster, *lost, replaces).await
                } else {
                    Err(taken(&cluster.members[lost], ""))
                };
                if let Err(reason) = allowed {
                    return Ok(Response::Refused(reason));
                }
                if let Err(reason) = replacement::check_quorums(local, &cluster, *lost).await {
                    return Ok(Response::Refused(reason));
                }
                if let Err(reason) = replacement::check_space(local, &cluster, *lost, candidate).await {
                    return Ok(Response::Refused(reason));
                }
                tracing::warn!(name = %candidate.name, before = %lost, now = %candidate.node, "a node is replacing a lost node");
                meta::take_over(&cluster, *lost, candidate, facts)
            }
            (None, None) => Some(meta::join(&cluster, candidate, facts).0),
        };
        if let Some(command) = command
            && context.command(&command).await?
        {
            tracing::info!(name = %candidate.name, address = %candidate.address, "a node is joining the cluster");
        }
        // The state here may be a little behind what was committed.
        tokio::time::sleep(CHECK_INTERVAL / 6).await;
    }
    Err(Failure::unavailable("the meta group failed to admit the node", RETRY))
}

fn taken(member: &Member, how: &str) -> String {
    format!("a node named {:?} already exists at {} (--node.name){how}", member.name, member.address)
}

/// Why another node may not take the place of the member `lost`, if it may not; `asked` when that node's operator said that it
/// should.
async fn may_replace(
    local: &LocalShards,
    cluster: &Cluster,
    lost: NodeId,
    asked: bool,
) -> Result<(), String> {
    let Some(member) = cluster.members.get(&lost) else { return Err(format!("there is no node {lost}")) };
    let (name, address) = (&member.name, &member.address);
    // Who stored nothing left nothing behind.
    if member.stores() && !asked && !cluster.lost.contains(&lost) {
        let how = format!(
            "; if it is permanently lost, start this node with --cluster.replace, or run `isobar cluster replace {name}`"
        );
        return Err(taken(member, &how));
    }
    if local.status_of(lost).await.is_some() {
        return Err(format!(
            "node {name:?} still responds at {address}: replacing it would create a duplicate; stop it first"
        ));
    }
    let only: Vec<String> = cluster.only_on(lost).iter().map(ToString::to_string).collect();
    if !only.is_empty() {
        return Err(format!(
            "node {name:?} has the only replica of shards {}: restore its data directory or a snapshot",
            only.join(", ")
        ));
    }
    Ok(())
}

/// Gives a member new replicas that has forgotten what its old ones promised, or whose data is `damaged`.
pub(crate) async fn renew(
    local: &LocalShards,
    from: &PeerIdentity,
    candidate: &Candidate,
    facts: NodeFacts,
    (meta_replica, damaged): (u64, bool),
) -> Result<Response, Failure> {
    let context = &local.context;
    if let Some(refused) = refuse_impostor(from, candidate) {
        return Ok(refused);
    }
    let deadline = tokio::time::Instant::now() + COMMITTED_ANSWER / 2;
    while tokio::time::Instant::now() < deadline {
        let Some(cluster) = context.cluster.load_full() else { break };
        if let Some(removed) = removed(Some(&cluster), from.node) {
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
                if damaged && let Some(why) = heal::needs_any(local, &cluster, from.node).await {
                    return Ok(Response::Refused(why));
                }
                if let Some(command) = meta::take_over(&cluster, from.node, candidate, facts)
                    && context.command(&command).await?
                {
                    tracing::warn!(name = %candidate.name, "a node has lost data or has stale data; rebuilding its replicas with new IDs");
                }
            }
            // The state here is behind what that node knows.
            _ => {}
        }
        tokio::time::sleep(CHECK_INTERVAL / 6).await;
    }
    Err(Failure::unavailable("the meta group failed to assign new replicas to the node", RETRY))
}

/// Notes on an operator's word that another node may take the place of one that is lost.
pub(crate) async fn replace_node(local: &Arc<LocalShards>, node: &str) -> Result<(), Failure> {
    loop {
        let cluster = local.context.cluster()?;
        let lost = cluster.named(node)?;
        may_replace(local, &cluster, lost, true).await.map_err(Failure::invalid)?;
        replacement::check_quorums(local, &cluster, lost)
            .await
            .map_err(|reason| Failure::unavailable(reason, RETRY))?;
        if local.context.command(&meta::mark_lost(lost, &cluster.members[&lost])).await? {
            return Ok(());
        }
        // Its record has changed meanwhile; the state here follows in a moment.
        tokio::time::sleep(ANSWER / 20).await;
    }
}
