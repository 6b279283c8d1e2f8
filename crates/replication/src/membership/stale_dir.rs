//! Detects a stale data directory before any of the node's groups starts.
//!
//! An older state of the directory (a restored backup, a VM snapshot) lacks votes that were cast
//! and entries that were acknowledged. If it counted, a quorum of replicas that lack an entry could
//! elect one of themselves. There are three signals:
//!
//! | signal | detects |
//! |---|---|
//! | the directory's age, also kept in the meta state | any older state, once the node has restarted or run ten more minutes |
//! | peers' memory of its replicas: acknowledged entries, terms it led | more recent states, while a peer remembers |
//! | NODE was not created where it is (`data_dir`) | any file copy, whichever peers are reachable |
//!
//! A stale node gets new replicas from the meta group: the old ids never vote or count again, and
//! the new ones start with state from other nodes. A copied directory that cannot be classified as
//! stale or current counts only after all members were queried, and is discarded where the others
//! suffice without it. A directory that is not a copy needs responses from enough members to form a
//! quorum with it. Data that no other node has (the only replica of a shard, a single-node cluster)
//! is accepted as it is, since it was restored on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use model::{Failure, NodeId, ReplicaId};
use openraft::EntryPayload;
use storage::Store;
use storage::log::{GroupId, Wal};

use super::{CHECK_INTERVAL, RPC_TIMEOUT, handlers};
use crate::ReplicationError;
use crate::context::{COMMIT_RPC_TIMEOUT, Context};
use crate::data_dir::{DataDirHistory, MembershipState};
use crate::membership::Membership;
use crate::messages::{PeerRecord, ReplicaRecord, Request, Response};
use crate::meta::members::Member;
use crate::meta::{self, Cluster};
use crate::node::cold::mark_cluster_as_copy;
use crate::raft::command::Command;
use crate::raft::log_store::GroupLog;
use crate::raft::target::Target;
use crate::raft::types::Proposal;

/// The state of this node's replicas according to its data directory.
#[derive(Debug, Default)]
struct LocalReplicas {
    /// The last log index and the latest known term of each replica.
    replicas: BTreeMap<u64, (u64, u64)>,
    /// The replicas whose shard has no replica on any other node.
    sole_replicas: BTreeSet<u64>,
    /// How many other members must respond to the staleness check: enough to form a quorum with
    /// this node in each of its groups.
    required_responses: usize,
    /// Whether this node is the only voter of the meta group, so that no other node can assign it
    /// new replicas.
    is_sole_meta_voter: bool,
}

impl LocalReplicas {
    fn read_from_disk(
        context: &Context,
        stored: Option<&Cluster>,
        voters: &BTreeSet<u64>,
        founders: usize,
        meta_replica: u64,
    ) -> Self {
        let mut local = Self {
            required_responses: match (stored, founders) {
                // A node that has never seen the meta group's voters knows only that some other
                // member admitted it. The check for a stale data directory then needs a response
                // from one member.
                (None, 0) if voters.is_empty() => 1,
                (Some(_), _) | (None, 0) => voters.len() / 2,
                (None, founders) => founders / 2,
            },
            is_sole_meta_voter: *voters == BTreeSet::from([meta_replica]),
            ..Self::default()
        };
        local.record_log_position(context, meta_replica);

        // Ignore a stored cluster state that predates this node's current replicas, because it
        // still lists the node's earlier replicas.
        let record =
            stored.and_then(|cluster| Some((cluster, cluster.members.get(&context.node)?)));
        let Some((cluster, _)) = record.filter(|(_, member)| member.meta_replica == meta_replica)
        else {
            return local;
        };

        let sole_shards = cluster.shards_stored_only_on(context.node);
        for (shard, replica, _) in cluster.replicas_on(context.node) {
            local.record_log_position(context, replica.0);
            local.required_responses = local
                .required_responses
                .max(cluster.non_leaving_replicas(shard).count() / 2);
            if sole_shards.contains(&shard) {
                local.sole_replicas.insert(replica.0);
            }
        }
        local
    }

    /// Records the log position of `replica`. Skips a corrupt log, which is repaired separately.
    fn record_log_position(&mut self, context: &Context, replica: u64) {
        if let Ok(state) = context.log.group_state(GroupId(replica)) {
            let last = state.last.map_or(0, |last| last.index);
            self.replicas
                .insert(replica, (last, state.vote.map_or(0, |vote| vote.term)));
        }
    }

    /// Returns evidence from a peer's `record` that this data directory is stale, if there is any.
    fn find_evidence_of_stale_data_dir(
        &self,
        history: DataDirHistory,
        record: &PeerRecord,
    ) -> Option<String> {
        if record.age >= history.age {
            return Some(format!(
                "it has age {}, and the cluster has seen it at age {}",
                history.age - 1,
                record.age
            ));
        }

        record.replicas.iter().find_map(|replica_record| {
            let ReplicaRecord { replica, leader_term, acknowledged, last_led_term } = *replica_record;
            let (last, term) = *self.replicas.get(&replica)?;
            if last_led_term > term {
                return Some(format!("replica {replica} led in term {last_led_term}, and it knows terms up to {term}"));
            }
            let has_lost_entries = acknowledged > 0 && (leader_term > term || leader_term == term && acknowledged > last);
            has_lost_entries.then(|| {
                format!(
                    "replica {replica} had acknowledged entry {acknowledged} in term {leader_term}, and it ends at entry {last} \
                     in term {term}"
                )
            })
        })
    }

    /// Returns whether the leaders of all groups confirm that this node's replicas have every entry
    /// that they acknowledged.
    fn is_log_confirmed_current_by_leaders<'a>(
        &self,
        records: &(impl Iterator<Item = &'a PeerRecord> + Clone),
    ) -> bool {
        self.replicas
            .iter()
            .filter(|(replica, _)| !self.sole_replicas.contains(replica))
            .all(|(replica, (last, term))| {
                records
                    .clone()
                    .flat_map(|record| &record.replicas)
                    .any(|remembered| {
                        remembered.replica == *replica
                            && remembered.leader_term == *term
                            && (1..=*last).contains(&remembered.acknowledged)
                    })
            })
    }
}

/// Reads the latest cluster state and meta group voters from this node's disk, including unapplied
/// log entries. After a crash the latest of both, even the very first state, may be only in the
/// log, where it is unknown whether they were committed.
pub(crate) fn read_latest_cluster_state_and_voters(
    store: &Arc<Store>,
    log: &Arc<Wal>,
    meta_replica: u64,
) -> Result<(Option<Cluster>, BTreeSet<u64>), ReplicationError> {
    let mark = Target::Meta(Arc::clone(store)).last_applied_state()?;
    let mut voters = mark.membership.membership().voter_ids().collect();

    let log = GroupLog::new(Arc::clone(log), GroupId(meta_replica));
    let mut commands = Vec::new();
    // A corrupt meta log is treated as empty here, because it is repaired separately.
    for payload in log
        .read_payloads(mark.last.map_or(0, |last| last.index() + 1))
        .unwrap_or_default()
    {
        match payload {
            EntryPayload::Membership(membership) => voters = membership.voter_ids().collect(),
            EntryPayload::Normal(Proposal(bytes)) => commands.extend(Command::decode(&bytes)),
            EntryPayload::Blank => {}
        }
    }

    Ok((
        meta::preview_cluster_state_after_commands(store.meta_table(), commands)?,
        voters,
    ))
}

/// Waits until peers confirm that the data directory is not stale, or until its replicas have been
/// replaced by new ones, so that this node's Raft groups may start. Also returns if the node stops
/// or is removed. `founders` are the members to query while there is no local cluster state.
pub(super) async fn verify_data_dir(
    membership: &Arc<Membership>,
    meta_replica: u64,
    founders: BTreeMap<NodeId, Member>,
) -> Result<(), ReplicationError> {
    #[cfg(test)]
    if membership.skips_stale_check.load(Ordering::Relaxed) {
        return Ok(());
    }

    let Context {
        store,
        log,
        data_dir,
        ..
    } = &*membership.context;
    let (stored, voters) = read_latest_cluster_state_and_voters(store, log, meta_replica)?;
    let is_salvaged = data_dir.salvaged_replicas()?.contains(&meta_replica);
    let mut local = LocalReplicas::read_from_disk(
        &membership.context,
        stored.as_ref(),
        &voters,
        founders.len(),
        meta_replica,
    );
    // The entries that added the other voters may be among the lost ones.
    local.is_sole_meta_voter &= !is_salvaged;
    let history = membership.context.data_dir.logical_age_and_was_copied();
    let mut members = stored.map_or(founders, |cluster| cluster.members);
    // A member has no address in the cluster state if it was just restored from a backup. It must
    // then hear from all members before starting: if the same backup was restored and run before,
    // possibly only one of them has a record of that.
    let is_newly_restored = members
        .get(&membership.context.node)
        .is_some_and(|member| member.address.is_empty());
    let needs_all_responses = history.is_copy || is_newly_restored;

    if members.len() <= 1 && !membership.context.config.join.is_empty() {
        // Discover peers through `--cluster.join`, because the data directory may be from before
        // other nodes joined.
        membership.exchange_hellos().await;
    }

    let mut meta_index = membership
        .context
        .store
        .meta_table()
        .applied_index_and_raft_state()
        .0
        .0;
    let mut records = BTreeMap::new();
    let mut last_error = String::new();
    while !membership.should_stop() {
        match fetch_what_peers_know_of_this_node(membership, &local, &members, &mut records).await {
            Some(newest) if newest.applied_index >= meta_index => {
                meta_index = newest.applied_index;
                members = newest.members;
            }
            _ => {}
        }

        let evidence = records
            .values()
            .find_map(|record| local.find_evidence_of_stale_data_dir(history, record))
            .or_else(|| {
                is_salvaged.then(|| "its replica of the meta group was salvaged".to_owned())
            });
        if let Some(reason) = evidence {
            return request_replacement_of_stale_replicas(
                membership,
                &local,
                meta_replica,
                &members,
                &records,
                reason,
            )
            .await;
        }

        let pending = members
            .iter()
            .filter(|(node, _)| **node != membership.context.node && !records.contains_key(node));
        let mut pending: Vec<&str> = pending.map(|(_, member)| member.name.as_str()).collect();
        pending.sort_unstable();
        if records.len() >= local.required_responses && (!needs_all_responses || pending.is_empty())
        {
            break;
        }

        let names = pending.join(", ");
        membership.set_cluster_join_wait_reason(if history.is_copy {
            format!(
                "this data directory was copied: all other nodes must confirm that it is the latest, and {names} did not yet; \
                 if that node is lost, replace it first (isobar cluster replace), or start this node with an empty directory \
                 and --cluster.replace"
            )
        } else if is_newly_restored {
            format!("this data directory is one part of a restore: waiting for the other parts, {names}")
        } else {
            format!("waiting for a response from {names}: another node must confirm that this data directory is the latest{last_error}")
        });

        // Exchange addresses, because the peers' addresses may have changed, and they may still use
        // this node's old one.
        let (_, errors) = membership.exchange_hellos().await;
        last_error = (errors.first()).map_or(String::new(), |error| format!("; {error}"));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }

    if history.is_copy && !membership.should_stop() {
        let confirmed_peers = records
            .values()
            .filter(|record| !record.is_possibly_stale)
            .count();
        if !local.is_log_confirmed_current_by_leaders(&records.values())
            && confirmed_peers > members.len() / 2
        {
            let reason = "it was copied, and no node can confirm that it is the latest".to_owned();
            return request_replacement_of_stale_replicas(
                membership,
                &local,
                meta_replica,
                &members,
                &records,
                reason,
            )
            .await;
        }
        tracing::info!("this data directory was copied; no node knows of a newer one");
        // Of a cluster of copies, at least the first node to get here has only copies as peers.
        let has_original_peer = records.iter().any(|(node, record)| {
            !record.is_possibly_stale && members.get(node).is_some_and(Member::is_storage_node)
        });
        if !has_original_peer {
            mark_cluster_as_copy(&membership.context)?;
        }
        membership
            .context
            .data_dir
            .set_logical_age_and_was_copied(DataDirHistory {
                is_copy: false,
                ..history
            })?;
    }
    Ok(())
}

/// Asks the members that have not responded yet what they have recorded about this node, and adds
/// the responses to `records`. Returns the response with the newest meta state.
async fn fetch_what_peers_know_of_this_node(
    membership: &Membership,
    local: &LocalReplicas,
    members: &BTreeMap<NodeId, Member>,
    records: &mut BTreeMap<NodeId, PeerRecord>,
) -> Option<PeerRecord> {
    let context = &membership.context;
    let mut nodes: BTreeSet<NodeId> = members.keys().copied().collect();
    if members.len() <= 1 {
        nodes.extend(context.peers.peer_ids());
    }
    nodes.retain(|node| *node != context.node && !records.contains_key(node));

    for (node, member) in members.iter().filter(|(node, _)| nodes.contains(node)) {
        context.peers.set_peer_name(*node, &member.name);
        if context.peers.peer_address(*node).is_none() && !member.address.is_empty() {
            context.peers.set_peer_address(*node, &member.address);
        }
    }

    let request = Request::PeerRecord(local.replicas.keys().copied().collect());
    let requests = nodes.into_iter().map(|node| {
        let request = &request;
        async move {
            (
                node,
                context.send_request(node, request, RPC_TIMEOUT / 2).await,
            )
        }
    });

    let mut newest: Option<PeerRecord> = None;
    for (node, response) in join_all(requests.collect::<Vec<_>>()).await {
        match response {
            Ok(Response::PeerRecord(record)) => {
                if newest
                    .as_ref()
                    .is_none_or(|newest| newest.applied_index < record.applied_index)
                {
                    newest = Some(record.clone());
                }
                records.insert(node, record);
            }
            Ok(Response::Removed(reason)) => membership.mark_node_removed_from_cluster(reason),
            // The peer has no cluster state, because it has only just joined or is still
            // bootstrapping.
            Ok(Response::Rejected(reason)) => {
                let name = members
                    .get(&node)
                    .map_or_else(|| node.to_string(), |member| member.name.clone());
                tracing::info!(node = %name, %reason, "a node has no record of this node");
                records.insert(
                    node,
                    PeerRecord {
                        is_possibly_stale: true,
                        ..PeerRecord::default()
                    },
                );
            }
            Ok(other) => tracing::warn!(
                ?other,
                "unexpected response to a request for this node's record"
            ),
            Err(failure) => {
                tracing::debug!(error = %failure, "failed to get this node's record from a member")
            }
        }
    }
    newest
}

/// Requests new replicas for this node because its data directory is stale.
async fn request_replacement_of_stale_replicas(
    membership: &Arc<Membership>,
    local: &LocalReplicas,
    meta_replica: u64,
    members: &BTreeMap<NodeId, Member>,
    records: &BTreeMap<NodeId, PeerRecord>,
    evidence: String,
) -> Result<(), ReplicationError> {
    let context = &membership.context;
    let history = context.data_dir.logical_age_and_was_copied();
    if local.is_sole_meta_voter && members.values().filter(|it| it.is_storage_node()).count() <= 1 {
        tracing::error!(error = %evidence, "this data directory is stale, and no other node stores data: data written since is lost");
        if history.is_copy {
            mark_cluster_as_copy(context)?;
        }
        return context
            .data_dir
            .set_logical_age_and_was_copied(DataDirHistory {
                is_copy: false,
                ..history
            });
    }

    tracing::error!(
        error = %evidence,
        "this data directory is a stale state of this node: it does not vote or count towards a quorum; rebuilding its replicas \
         from other nodes"
    );
    *membership.rebuild_reason.lock() = Some(format!(
        "the data directory of this node was stale: {evidence}"
    ));
    membership.stale_rebuilds.fetch_add(1, Ordering::Relaxed);

    // Raise the data directory's age counter above any value that a peer has seen. Peers detect a
    // stale directory by its lower counter, so this lets them detect the next restored copy too.
    let max_seen_age = records.values().map(|record| record.age).max().unwrap_or(0);
    context
        .data_dir
        .set_logical_age_and_was_copied(DataDirHistory {
            age: history.age.max(max_seen_age + 1),
            ..history
        })?;

    let request = Request::Renew {
        candidate: context.local_node_join_info(),
        facts: context.local_node_runtime_info(),
        meta_replica,
        is_corrupt: false,
    };
    while !membership.should_stop() {
        membership.set_cluster_join_wait_reason(
            "this data directory is a stale state of this node: waiting for the other nodes to assign it new replicas, \
             which requires quorums without it; if there will be none, put back its latest directory, or stop all nodes and \
             run `isobar cluster recover --storage.tsdb.path=DIR` on the one with the most data"
                .to_owned(),
        );
        for node in members.keys().filter(|node| **node != context.node) {
            match context
                .send_request(*node, &request, COMMIT_RPC_TIMEOUT)
                .await
            {
                Ok(Response::Joined {
                    cluster_id,
                    meta_replica,
                    members,
                }) => {
                    context.register_peers(&members);
                    membership
                        .set_membership_state(MembershipState::Member {
                            cluster_id,
                            meta_replica,
                        })
                        .await?;
                    return context
                        .data_dir
                        .set_logical_age_and_was_copied(DataDirHistory {
                            is_copy: false,
                            ..context.data_dir.logical_age_and_was_copied()
                        });
                }
                Ok(Response::Removed(reason)) => membership.mark_node_removed_from_cluster(reason),
                Ok(Response::Rejected(reason)) => {
                    tracing::info!(%reason, "no new replicas for this node yet")
                }
                Ok(other) => {
                    tracing::warn!(?other, "unexpected response to a request for new replicas")
                }
                Err(failure) => {
                    tracing::info!(error = %failure, "no new replicas for this node yet")
                }
            }
        }

        if !membership.should_stop() {
            tokio::time::sleep(CHECK_INTERVAL * 3).await;
        }
    }
    Ok(())
}

/// Responds with what this node has recorded about the node `from` and its `replicas`, which `from`
/// uses to detect a stale data directory. Works even before the local groups have started.
pub(crate) fn respond_to_stale_data_dir_check(
    context: &Context,
    from: NodeId,
    replicas: &[u64],
) -> Result<Response, Failure> {
    let committed = match context.cluster.load_full() {
        Some(cluster) => Some(cluster),
        None => meta::read_cluster_state(context.store.meta_table())?.map(Arc::new),
    };
    if let Some(removed) = handlers::response_if_node_was_removed(committed.as_deref(), from) {
        return Ok(removed);
    }

    // Include unapplied log entries when reading the cluster state. Once a peer has announced an
    // age counter for its data directory, a lower one proves that directory stale, whether or not
    // the announcement was committed.
    let cluster = match context.data_dir.identity().meta_group_replica_id() {
        Some(meta_replica) => {
            read_latest_cluster_state_and_voters(&context.store, &context.log, meta_replica)?.0
        }
        None => None,
    };
    let Some(cluster) = cluster else {
        return Ok(Response::Rejected(
            "this node does not know the cluster state yet".to_owned(),
        ));
    };

    let replica_record = |replica: &u64| {
        let mut record = ReplicaRecord {
            replica: *replica,
            ..ReplicaRecord::default()
        };
        let Some(local_replica) =
            find_replica_of_same_group_on_node(&cluster, context.node, ReplicaId(*replica))
        else {
            return record;
        };
        let vote = context
            .log
            .group_state(GroupId(local_replica.0))
            .ok()
            .and_then(|state| state.vote);
        if let Some(vote) = vote.filter(|vote| vote.committed && vote.voted_for == *replica) {
            record.last_led_term = vote.term;
        }
        let group = context.groups.read().get(&local_replica.0).cloned();
        if let Some((term, group)) = group.and_then(|group| Some((group.leader_term()?, group))) {
            record.leader_term = term;
            record.acknowledged = group.matched_indexes().0.get(replica).copied().unwrap_or(0);
        }
        record
    };

    Ok(Response::PeerRecord(PeerRecord {
        applied_index: context
            .store
            .meta_table()
            .applied_index_and_raft_state()
            .0
            .0,
        age: cluster
            .members
            .get(&from)
            .map_or(0, |member| member.facts.age),
        is_possibly_stale: context.data_dir.logical_age_and_was_copied().is_copy,
        members: cluster.members.clone(),
        replicas: replicas.iter().map(replica_record).collect(),
    }))
}

/// Returns the replica on `node` that belongs to the same group as `replica`.
fn find_replica_of_same_group_on_node(
    cluster: &Cluster,
    node: NodeId,
    replica: ReplicaId,
) -> Option<ReplicaId> {
    if cluster
        .members
        .values()
        .any(|member| member.meta_replica == replica.0)
    {
        return cluster
            .members
            .get(&node)
            .map(|member| ReplicaId(member.meta_replica));
    }
    let shard_replicas = cluster
        .replicas
        .values()
        .find(|shard_replicas| shard_replicas.contains_key(&replica))?;
    shard_replicas
        .iter()
        .find(|(_, placed)| placed.node == node)
        .map(|(id, _)| *id)
}

/// Drops the WAL entries of replicas that were removed from this node, and deletes corrupt data.
/// Called once all local replicas are ready.
pub(super) fn delete_data_of_removed_replicas(membership: &Membership, cluster: &Cluster) {
    let context = &membership.context;
    let meta_replica = context.data_dir.identity().meta_group_replica_id();
    let recorded = cluster
        .members
        .get(&context.node)
        .map(|member| member.meta_replica);
    let Some(meta_replica) = meta_replica.filter(|meta_replica| Some(*meta_replica) == recorded)
    else {
        return;
    };

    let running: BTreeSet<u64> = context.groups.read().keys().copied().collect();
    for (group, ..) in context.log.list_raft_groups() {
        if group.0 != meta_replica
            && cluster.is_replica_removed(ReplicaId(group.0))
            && !running.contains(&group.0)
        {
            // If removing the group from the WAL fails, the next cleanup retries.
            let _ = context.log.remove_group(group, Box::new(|_| {}));
        }
    }

    if let Err(error) =
        (context.data_dir).retain_salvaged(|id| !cluster.is_replica_removed(ReplicaId(id)))
    {
        tracing::warn!(%error, "failed to update the list of salvaged replicas");
    }
    super::repair::delete_quarantined_corrupt_data(context);
    if membership.rebuild_reason.lock().take().is_some() {
        tracing::info!("rebuilding the replicas of this node");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_local_replica_log_positions() -> LocalReplicas {
        let replicas = BTreeMap::from([(7, (100, 3)), (8, (50, 2)), (9, (10, 1))]);
        LocalReplicas {
            replicas,
            sole_replicas: BTreeSet::from([9]),
            required_responses: 1,
            is_sole_meta_voter: false,
        }
    }

    fn example_peer_view_of_this_node(age: u64, replicas: &[(u64, u64, u64, u64)]) -> PeerRecord {
        let replica_record =
            |&(replica, leader_term, acknowledged, last_led_term): &_| ReplicaRecord {
                replica,
                leader_term,
                acknowledged,
                last_led_term,
            };
        PeerRecord {
            age,
            replicas: replicas.iter().map(replica_record).collect(),
            ..PeerRecord::default()
        }
    }

    #[test]
    fn peer_records_reveal_a_stale_data_dir() {
        let history = DataDirHistory {
            age: 5,
            is_copy: false,
        };
        let stale_evidence = |record: PeerRecord| {
            example_local_replica_log_positions().find_evidence_of_stale_data_dir(history, &record)
        };

        // The records that peers have after a normal restart show no sign of a stale data
        // directory.
        for record in [
            example_peer_view_of_this_node(4, &[(7, 3, 100, 0), (8, 2, 49, 2)]),
            example_peer_view_of_this_node(0, &[(7, 0, 0, 3), (1, 9, 9, 9)]),
            // Not evidence of a stale directory: a deposed leader of an older term may remember
            // acknowledged entries that Raft has since truncated.
            example_peer_view_of_this_node(4, &[(7, 2, 120, 1)]),
        ] {
            assert_eq!(stale_evidence(record), None);
        }

        for (record, expected) in [
            (example_peer_view_of_this_node(5, &[]), "seen it at age 5"),
            (
                example_peer_view_of_this_node(4, &[(7, 3, 101, 0)]),
                "had acknowledged entry 101",
            ),
            (
                example_peer_view_of_this_node(4, &[(7, 4, 1, 0)]),
                "in term 4",
            ),
            (
                example_peer_view_of_this_node(4, &[(8, 0, 0, 3)]),
                "led in term 3",
            ),
        ] {
            assert!(
                stale_evidence(record.clone()).is_some_and(|reason| reason.contains(expected)),
                "{record:?}"
            );
        }
    }

    #[test]
    fn copied_data_dir_is_current_if_all_leaders_confirm_it() {
        let confirmed = |records: &[PeerRecord]| {
            example_local_replica_log_positions()
                .is_log_confirmed_current_by_leaders(&records.iter())
        };
        assert!(confirmed(&[
            example_peer_view_of_this_node(4, &[(7, 3, 100, 0)]),
            example_peer_view_of_this_node(4, &[(8, 2, 50, 0)])
        ]));
        assert!(
            !confirmed(&[example_peer_view_of_this_node(4, &[(7, 3, 100, 0)])]),
            "the other group has no leader"
        );
        assert!(
            !confirmed(&[example_peer_view_of_this_node(
                4,
                &[(7, 3, 100, 0), (8, 3, 50, 0)]
            )]),
            "the leader's term differs"
        );
        assert!(!confirmed(&[]));
    }
}
