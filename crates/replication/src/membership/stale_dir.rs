//! Detects a stale data directory before any of the node's groups starts.
//!
//! An older state of the directory (a restored backup, a VM snapshot) lacks votes that were cast and entries that were
//! acknowledged. If it counted, a quorum of replicas that lack an entry could elect one of themselves. There are three
//! signals:
//!
//! | signal | detects |
//! |---|---|
//! | the directory's age, also kept in the meta state | any older state, once the node has restarted or run ten more minutes |
//! | peers' memory of its replicas: acknowledged entries, terms it led | more recent states, while a peer remembers |
//! | NODE was not created where it is (`data_dir`) | any file copy, whichever peers are reachable |
//!
//! A stale node gets new replicas from the meta group: the old ids never vote or count again, and the new ones start with
//! state from other nodes. A copied directory that cannot be classified as stale or current counts only after all members
//! were queried, and is discarded where the others suffice without it. A directory that is not a copy needs responses from
//! enough members to form a quorum with it. Data that no other node has (the only replica of a shard, a single-node cluster)
//! is accepted as it is, since it was restored on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use model::{Failure, NodeId, ReplicaId};
use openraft::EntryPayload;
use storage::log::GroupId;

use super::{ANSWER, CHECK_INTERVAL, handlers};
use crate::ReplicationError;
use crate::context::{COMMITTED_ANSWER, Context};
use crate::data_dir::{DataDirHistory, MembershipState};
use crate::membership::Membership;
use crate::messages::{PeerRecord, ReplicaRecord, Request, Response};
use crate::meta::members::Member;
use crate::meta::{self, Cluster};
use crate::raft::command::Command;
use crate::raft::log_store::GroupLog;
use crate::raft::target::Target;
use crate::raft::types::Proposal;

/// What the folder itself says of this node's replicas.
#[derive(Debug, Default)]
struct Own {
    /// By replica: the last entry of its log, and the last term that it knows.
    replicas: BTreeMap<u64, (u64, u64)>,
    /// Those that no other node has anything of.
    only: BTreeSet<u64>,
    /// Other members without which no group here that has several replicas can do anything.
    needed: usize,
    /// Whether nobody else votes in the meta group: then nobody can give this node new replicas.
    decides_alone: bool,
}

impl Own {
    fn read(
        context: &Context,
        stored: Option<&Cluster>,
        voters: &BTreeSet<u64>,
        founders: usize,
        meta_replica: u64,
    ) -> Self {
        let mut own = Self {
            needed: match (stored, founders) {
                // Who never heard of the group's voters was let in by somebody.
                (None, 0) if voters.is_empty() => 1,
                (Some(_), _) | (None, 0) => voters.len() / 2,
                (None, founders) => founders / 2,
            },
            decides_alone: *voters == BTreeSet::from([meta_replica]),
            ..Self::default()
        };
        own.note(context, meta_replica);
        // A state from before this node got its present replicas names those that it gave up.
        let said = stored.and_then(|cluster| Some((cluster, cluster.members.get(&context.node)?)));
        let Some((cluster, _)) = said.filter(|(_, member)| member.meta_replica == meta_replica) else {
            return own;
        };
        let only = cluster.only_on(context.node);
        for (shard, replica, _) in cluster.replicas_on(context.node) {
            own.note(context, replica.0);
            own.needed = own.needed.max(cluster.staying(shard).count() / 2);
            if only.contains(&shard) {
                own.only.insert(replica.0);
            }
        }
        own
    }

    /// A damaged log has its own remedy.
    fn note(&mut self, context: &Context, replica: u64) {
        if let Ok(state) = context.log.state(GroupId(replica)) {
            let last = state.last.map_or(0, |last| last.index);
            self.replicas.insert(replica, (last, state.vote.map_or(0, |vote| vote.term)));
        }
    }

    /// What shows that this folder is older than what `known` tells, if anything does.
    fn forgotten(&self, past: DataDirHistory, known: &PeerRecord) -> Option<String> {
        if known.age >= past.age {
            return Some(format!(
                "it has age {}, and the cluster has seen it at age {}",
                past.age - 1,
                known.age
            ));
        }
        known.replicas.iter().find_map(|memory| {
            let ReplicaRecord { replica, leads, acknowledged, led } = *memory;
            let (last, term) = *self.replicas.get(&replica)?;
            if led > term {
                return Some(format!("replica {replica} led in term {led}, and it knows terms up to {term}"));
            }
            let forgot = acknowledged > 0 && (leads > term || leads == term && acknowledged > last);
            forgot.then(|| {
                format!(
                    "replica {replica} had acknowledged entry {acknowledged} in term {leads}, and it ends at entry {last} \
                     in term {term}"
                )
            })
        })
    }

    /// Whether the leaders of all groups remember this node's replicas to be no further than they are.
    fn is_confirmed<'a>(&self, told: &(impl Iterator<Item = &'a PeerRecord> + Clone)) -> bool {
        self.replicas.iter().filter(|(replica, _)| !self.only.contains(replica)).all(
            |(replica, (last, term))| {
                told.clone().flat_map(|known| &known.replicas).any(|memory| {
                    memory.replica == *replica
                        && memory.leads == *term
                        && (1..=*last).contains(&memory.acknowledged)
                })
            },
        )
    }
}

/// The cluster's state and who votes in its meta group, as this node's disk has them. A crash may leave the newest of both, the
/// very first state included, in the log alone, where nobody knows whether it was committed.
fn newest(
    context: &Context,
    meta_replica: u64,
) -> Result<(Option<Cluster>, BTreeSet<u64>), ReplicationError> {
    let mark = Target::Meta(Arc::clone(&context.store)).applied()?;
    let mut voters = mark.membership.membership().voter_ids().collect();
    let log = GroupLog::new(Arc::clone(&context.log), GroupId(meta_replica));
    let mut commands = Vec::new();
    // A damaged log has its own remedy.
    for payload in log.payloads(mark.last.map_or(0, |last| last.index() + 1)).unwrap_or_default() {
        match payload {
            EntryPayload::Membership(membership) => voters = membership.voter_ids().collect(),
            EntryPayload::Normal(Proposal(bytes)) => commands.extend(Command::decode(&bytes)),
            EntryPayload::Blank => {}
        }
    }
    Ok((meta::read_with(context.store.meta(), commands)?, voters))
}

/// Returns once this node's groups may run, with the replicas that the folder names then; or when there is nothing more to do.
/// `founders` are the others as long as no state of the cluster is here.
pub(super) async fn settle(
    membership: &Arc<Membership>,
    meta_replica: u64,
    founders: BTreeMap<NodeId, Member>,
) -> Result<(), ReplicationError> {
    #[cfg(test)]
    if membership.trusts.load(Ordering::Relaxed) {
        return Ok(());
    }
    let (stored, voters) = newest(&membership.context, meta_replica)?;
    let own = Own::read(&membership.context, stored.as_ref(), &voters, founders.len(), meta_replica);
    let past = membership.context.folder.past();
    let mut members = stored.map_or(founders, |cluster| cluster.members);
    // A part of a restore has no address before its first start. If it was restored again, any member may be the only one to know.
    let is_new_part = members.get(&membership.context.node).is_some_and(|member| member.address.is_empty());
    let needs_all = past.copied || is_new_part;
    if members.len() <= 1 && !membership.context.config.join.is_empty() {
        // The folder may be from before others joined.
        membership.greet().await;
    }
    let (mut at, mut told) = (membership.context.store.meta().mark().0.0, BTreeMap::new());
    while !membership.is_over() {
        match ask_members(membership, &own, &members, &mut told).await {
            Some(newest) if newest.at >= at => {
                at = newest.at;
                members = newest.members;
            }
            _ => {}
        }
        let forgotten = told.values().find_map(|known| own.forgotten(past, known));
        if let Some(why) = forgotten {
            return renew(membership, &own, meta_replica, &members, &told, why).await;
        }
        let silent =
            members.iter().filter(|(node, _)| **node != membership.context.node && !told.contains_key(node));
        let mut silent: Vec<&str> = silent.map(|(_, member)| member.name.as_str()).collect();
        silent.sort_unstable();
        if told.len() >= own.needed && (!needs_all || silent.is_empty()) {
            break;
        }
        let names = silent.join(", ");
        membership.wait_for(if past.copied {
            format!(
                "this data directory was copied: all other nodes must confirm that it is the latest, and {names} did not yet; \
                 if that node is lost, replace it first (isobar cluster replace), or start this node with an empty directory \
                 and --cluster.replace"
            )
        } else if is_new_part {
            format!("this data directory is one part of a restore: waiting for the other parts, {names}")
        } else {
            format!("waiting for a response from {names}: another node must confirm that this data directory is the latest")
        });
        // They may have moved, and look for this one at its old address.
        membership.greet().await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    if past.copied && !membership.is_over() {
        let sure = told.values().filter(|known| !known.doubts).count();
        if !own.is_confirmed(&told.values()) && sure > members.len() / 2 {
            let why = "it was copied, and no node can confirm that it is the latest".to_owned();
            return renew(membership, &own, meta_replica, &members, &told, why).await;
        }
        tracing::info!("this data directory was copied; no node knows of a newer one");
        membership.context.folder.set_past(DataDirHistory { copied: false, ..past })?;
    }
    Ok(())
}

/// Asks those who have not answered yet; gives the newest of what they know.
async fn ask_members(
    membership: &Membership,
    own: &Own,
    members: &BTreeMap<NodeId, Member>,
    told: &mut BTreeMap<NodeId, PeerRecord>,
) -> Option<PeerRecord> {
    let context = &membership.context;
    let mut nodes: BTreeSet<NodeId> = members.keys().copied().collect();
    if members.len() <= 1 {
        nodes.extend(context.peers.nodes());
    }
    nodes.retain(|node| *node != context.node && !told.contains_key(node));
    for (node, member) in members.iter().filter(|(node, _)| nodes.contains(node)) {
        context.peers.set_name(*node, &member.name);
        if context.peers.address(*node).is_none() && !member.address.is_empty() {
            context.peers.set_address(*node, &member.address);
        }
    }
    let request = Request::PeerRecord(own.replicas.keys().copied().collect());
    let asked = nodes.into_iter().map(|node| {
        let request = &request;
        async move { (node, context.request(node, request, ANSWER / 2).await) }
    });
    let mut newest: Option<PeerRecord> = None;
    for (node, answer) in join_all(asked.collect::<Vec<_>>()).await {
        match answer {
            Ok(Response::PeerRecord(known)) => {
                if newest.as_ref().is_none_or(|newest| newest.at < known.at) {
                    newest = Some(known.clone());
                }
                told.insert(node, known);
            }
            Ok(Response::Removed(reason)) => membership.shut_out(reason),
            // It was let in, or forms, only now.
            Ok(Response::Refused(reason)) => {
                let name = members.get(&node).map_or_else(|| node.to_string(), |member| member.name.clone());
                tracing::info!(node = %name, %reason, "a node has no record of this node");
                told.insert(node, PeerRecord { doubts: true, ..PeerRecord::default() });
            }
            Ok(other) => tracing::warn!(?other, "unexpected response to a request for this node's record"),
            Err(failure) => tracing::debug!(%failure, "failed to get this node's record from a member"),
        }
    }
    newest
}

/// Gets new replicas for this node, whose old ones have forgotten something.
async fn renew(
    membership: &Arc<Membership>,
    own: &Own,
    meta_replica: u64,
    members: &BTreeMap<NodeId, Member>,
    told: &BTreeMap<NodeId, PeerRecord>,
    why: String,
) -> Result<(), ReplicationError> {
    let context = &membership.context;
    let past = context.folder.past();
    if own.decides_alone {
        tracing::error!(%why, "this data directory is stale, and the other nodes have no quorum without it: data written since is lost");
        return context.folder.set_past(DataDirHistory { copied: false, ..past });
    }
    tracing::error!(
        %why,
        "this data directory is a stale state of this node: it does not vote or count towards a quorum; rebuilding its replicas \
         from other nodes"
    );
    *membership.renewed.lock() = Some(format!("the data directory of this node was stale: {why}"));
    membership.renewals.fetch_add(1, Ordering::Relaxed);
    // Older than any that was ever seen, so that the one that is put back next is known too.
    let seen = told.values().map(|known| known.age).max().unwrap_or(0);
    context.folder.set_past(DataDirHistory { age: past.age.max(seen + 1), ..past })?;
    let request = Request::Renew {
        candidate: context.candidate(),
        facts: context.facts(),
        meta_replica,
        damaged: false,
    };
    while !membership.is_over() {
        for node in members.keys().filter(|node| **node != context.node) {
            match context.request(*node, &request, COMMITTED_ANSWER).await {
                Ok(Response::Joined { cluster_id, meta_replica, members }) => {
                    context.introduce(&members);
                    membership.set_standing(MembershipState::Member { cluster_id, meta_replica }).await?;
                    return context
                        .folder
                        .set_past(DataDirHistory { copied: false, ..context.folder.past() });
                }
                Ok(Response::Removed(reason)) => membership.shut_out(reason),
                Ok(other) => tracing::warn!(?other, "unexpected response to a request for new replicas"),
                Err(failure) => tracing::info!(%failure, "no new replicas for this node yet"),
            }
        }
        if !membership.is_over() {
            membership.wait_for(
                "this data directory is a stale state of this node: waiting for the other nodes to assign it new replicas, \
                 which requires a quorum without it"
                    .to_owned(),
            );
            tokio::time::sleep(CHECK_INTERVAL * 3).await;
        }
    }
    Ok(())
}

/// What this node knows of the node `from` and its `replicas`, also before its own groups run.
pub(crate) fn tell(context: &Context, from: NodeId, replicas: &[u64]) -> Result<Response, Failure> {
    let committed = match context.cluster.load_full() {
        Some(cluster) => Some(cluster),
        None => meta::read(context.store.meta())?.map(Arc::new),
    };
    if let Some(removed) = handlers::removed(committed.as_deref(), from) {
        return Ok(removed);
    }
    // An age that was announced is true, committed or not.
    let cluster = match context.folder.identity().meta_replica() {
        Some(meta_replica) => newest(context, meta_replica)?.0,
        None => None,
    };
    let Some(cluster) = cluster else {
        return Ok(Response::Refused("this node does not know the cluster state yet".to_owned()));
    };
    let remember = |replica: &u64| {
        let mut memory = ReplicaRecord { replica: *replica, ..ReplicaRecord::default() };
        let Some(here) = beside(&cluster, context.node, ReplicaId(*replica)) else { return memory };
        let vote = context.log.state(GroupId(here.0)).ok().and_then(|state| state.vote);
        if let Some(vote) = vote.filter(|vote| vote.committed && vote.voted_for == *replica) {
            memory.led = vote.term;
        }
        let group = context.groups.read().get(&here.0).cloned();
        if let Some((term, group)) = group.and_then(|group| Some((group.leading()?, group))) {
            memory.leads = term;
            memory.acknowledged = group.positions().0.get(replica).copied().unwrap_or(0);
        }
        memory
    };
    Ok(Response::PeerRecord(PeerRecord {
        at: context.store.meta().mark().0.0,
        age: cluster.members.get(&from).map_or(0, |member| member.facts.age),
        doubts: context.folder.past().copied,
        members: cluster.members.clone(),
        replicas: replicas.iter().map(remember).collect(),
    }))
}

/// The replica on `node` of the group that `replica` is of.
fn beside(cluster: &Cluster, node: NodeId, replica: ReplicaId) -> Option<ReplicaId> {
    if cluster.members.values().any(|member| member.meta_replica == replica.0) {
        return cluster.members.get(&node).map(|member| ReplicaId(member.meta_replica));
    }
    let of_shard = cluster.replicas.values().find(|of_shard| of_shard.contains_key(&replica))?;
    of_shard.iter().find(|(_, placed)| placed.node == node).map(|(id, _)| *id)
}

/// Once all copies here are there: drops what the log still holds of replicas that this node gave up.
pub(super) fn tidy(membership: &Membership, cluster: &Cluster) {
    let context = &membership.context;
    let own = context.folder.identity().meta_replica();
    let said = cluster.members.get(&context.node).map(|member| member.meta_replica);
    let Some(own) = own.filter(|own| Some(*own) == said) else { return };
    let running: BTreeSet<u64> = context.groups.read().keys().copied().collect();
    for (group, ..) in context.log.groups() {
        if group.0 != own && cluster.is_gone(ReplicaId(group.0)) && !running.contains(&group.0) {
            // What is not forgotten now is at the next look.
            let _ = context.log.forget(group, Box::new(|_| {}));
        }
    }
    super::heal::tidy(context);
    if membership.renewed.lock().take().is_some() {
        tracing::info!("rebuilding the replicas of this node");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> Own {
        let replicas = BTreeMap::from([(7, (100, 3)), (8, (50, 2)), (9, (10, 1))]);
        Own { replicas, only: BTreeSet::from([9]), needed: 1, decides_alone: false }
    }

    fn known(age: u64, replicas: &[(u64, u64, u64, u64)]) -> PeerRecord {
        let memory =
            |&(replica, leads, acknowledged, led): &_| ReplicaRecord { replica, leads, acknowledged, led };
        PeerRecord { age, replicas: replicas.iter().map(memory).collect(), ..PeerRecord::default() }
    }

    #[test]
    fn what_others_remember_tells_an_older_folder() {
        let past = DataDirHistory { age: 5, copied: false };
        let forgotten = |known: PeerRecord| own().forgotten(past, &known);
        // As after any normal start.
        for known in [
            known(4, &[(7, 3, 100, 0), (8, 2, 49, 2)]),
            known(0, &[(7, 0, 0, 3), (1, 9, 9, 9)]),
            // Who still takes itself for the leader of an older term remembers entries that were given up since.
            known(4, &[(7, 2, 120, 1)]),
        ] {
            assert_eq!(forgotten(known), None);
        }
        for (known, told) in [
            (known(5, &[]), "seen it at age 5"),
            (known(4, &[(7, 3, 101, 0)]), "had acknowledged entry 101"),
            (known(4, &[(7, 4, 1, 0)]), "in term 4"),
            (known(4, &[(8, 0, 0, 3)]), "led in term 3"),
        ] {
            assert!(forgotten(known.clone()).is_some_and(|why| why.contains(told)), "{known:?}");
        }
    }

    #[test]
    fn a_copy_is_the_latest_when_all_leaders_say_so() {
        let confirmed = |told: &[PeerRecord]| own().is_confirmed(&told.iter());
        assert!(confirmed(&[known(4, &[(7, 3, 100, 0)]), known(4, &[(8, 2, 50, 0)])]));
        assert!(!confirmed(&[known(4, &[(7, 3, 100, 0)])]), "nobody leads the other group");
        assert!(!confirmed(&[known(4, &[(7, 3, 100, 0), (8, 3, 50, 0)])]), "another term");
        assert!(!confirmed(&[]));
    }
}
