//! Invariants that the simulated nodes must satisfy after every tick: Raft's safety properties and
//! equal replicas.
//!
//! | invariant | check |
//! |---|---|
//! | election safety | a term of a group never has more than one leader |
//! | one vote | no replica votes for two candidates in a term, even after a crash (checked by `net`, from the messages) |
//! | log matching, committed entries never change | an applied entry is always the same on every replica that has it |
//! | leader completeness | a leader has the last entry that any replica has applied |
//! | state machine safety | the state hash of a shard at an index is always the same on every replica |
//! | monotonicity | term, vote and applied index never decrease within an incarnation |
//! | order | purged ≤ applied ≤ last entry |

use std::collections::BTreeMap;

use storage::log::{GroupId, Vote};

use super::entropy::fnv1a_update;
use crate::node::NodeParts;
use crate::raft::group::Group;
use crate::raft::target::Target;

/// The last observed state of a replica within one incarnation of its node.
#[derive(Default)]
struct ObservedReplica {
    incarnation: u64,
    vote: Option<Vote>,
    applied: u64,
}

/// Checks the Raft invariants against the states observed in earlier ticks.
#[derive(Default)]
pub(crate) struct InvariantChecker {
    /// The id of the leading replica, by group name and term.
    leaders: BTreeMap<(String, u64), u64>,
    /// The term and hash of each applied entry, by group name and log index.
    applied: BTreeMap<String, BTreeMap<u64, (u64, u64)>>,
    /// The state hash and the first node that had it, by group name and log index.
    hashes: BTreeMap<(String, u64), (u64, usize)>,
    replicas: BTreeMap<u64, ObservedReplica>,
}

impl InvariantChecker {
    /// Checks the invariants for all groups of a node in the given incarnation.
    pub(crate) fn check_node_invariants(
        &mut self,
        node_index: usize,
        incarnation: u64,
        parts: &NodeParts,
    ) -> Result<(), String> {
        let mut groups: Vec<_> = parts.context.groups.read().values().cloned().collect();
        groups.sort_by_key(|group| group.id);
        groups.iter().try_for_each(|group| {
            let result = self.check_group_invariants(node_index, incarnation, parts, group);
            result.map_err(|violation| {
                format!(
                    "{violation}: {} on node {node_index}, replica {}",
                    group.name, group.id
                )
            })
        })
    }

    /// Returns the number of terms that had a leader, over all groups.
    pub(crate) fn terms_with_leader(&self) -> usize {
        self.leaders.len()
    }

    fn check_group_invariants(
        &mut self,
        node_index: usize,
        incarnation: u64,
        parts: &NodeParts,
        group: &Group,
    ) -> Result<(), String> {
        use openraft::rt::WatchReceiver as _;
        let log = &parts.context.log;
        let id = GroupId(group.id.0);
        let Ok(state) = log.group_state(id) else {
            return Err("I17 the WAL is corrupt".to_owned());
        };
        let (term, is_leader) = {
            let metrics = group.raft().metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.current_term,
                metrics.state == openraft::ServerState::Leader,
            )
        };

        let entries = self.applied.entry(group.name.clone()).or_default();
        if is_leader && parts.context.log.fatal_error().is_none() {
            let known_leader = *self
                .leaders
                .entry((group.name.clone(), term))
                .or_insert(group.id.0);
            if known_leader != group.id.0 {
                return Err(format!(
                    "I8 election safety: replicas {known_leader} and {} lead in term {term}",
                    group.id
                ));
            }
            // Check leader completeness only for the newest leader: a stale leader of an older term
            // may lack newer entries.
            let newest = self.leaders.range((group.name.clone(), term + 1)..).next();
            let is_newest = newest.is_none_or(|((name, _), _)| *name != group.name);
            if let Some((index, (entry_term, _))) = entries.last_key_value()
                && is_newest
                && *entry_term <= term
                && state.purged.is_none_or(|purged| purged.index < *index)
                && log.log_id_at(id, *index).map(|id| id.term) != Some(*entry_term)
            {
                return Err(format!(
                    "I8 leader completeness: the leader of term {term} lacks entry {index}"
                ));
            }
        }

        let (applied, _) = group.applied_and_commit_indexes();
        let observed = self.replicas.entry(group.id.0).or_default();
        if observed.incarnation != incarnation {
            *observed = ObservedReplica {
                incarnation,
                ..ObservedReplica::default()
            };
        }

        // Within a term, a vote may only be replaced by one that a quorum has granted.
        let order = |vote: &Vote| (vote.term, vote.committed);
        if let (Some(previous), Some(current)) = (observed.vote, state.vote)
            && (order(&current) < order(&previous)
                || (order(&current) == order(&previous) && current.voted_for != previous.voted_for))
        {
            return Err(format!("I8 monotonic vote: {previous:?}, then {current:?}"));
        }
        observed.vote = state.vote;

        if applied < observed.applied {
            return Err(format!(
                "I8 monotonic applied: {}, then {applied}",
                observed.applied
            ));
        }

        let purged = state.purged.map_or(0, |purged| purged.index);
        let last = state.last.map_or(0, |last| last.index);
        // The purged index may exceed the applied index while a snapshot is installed, because the
        // log is purged before the state is replaced.
        let installing = || {
            parts
                .context
                .data_dir
                .incoming_snapshot_dir(group.id.0)
                .is_dir()
        };
        if (purged > applied && !installing()) || applied > last {
            return Err(format!(
                "I8 order: purged {purged}, applied {applied}, last {last}"
            ));
        }

        let from = if observed.applied == 0 {
            state.first
        } else {
            (observed.applied + 1).max(state.first)
        };
        if applied > 0 && from <= applied {
            let read = log.read_entries(id, from, applied + 1, usize::MAX);
            for entry in
                read.map_err(|error| format!("I17 applied entries cannot be read: {error}"))?
            {
                let current = (
                    entry.id.term,
                    fnv1a_update(u64::from(entry.tag), &entry.bytes),
                );
                let expected = *entries.entry(entry.id.index).or_insert(current);
                if expected != current {
                    return Err(format!(
                        "I8 log matching: applied entry {} is {current:x?} here and was {expected:x?}",
                        entry.id.index
                    ));
                }
            }
        }
        observed.applied = applied;

        if let Target::Shard(shard) = group.state_machine() {
            let (index, hash) = shard.state_hash();
            let (expected_hash, first_node) = *self
                .hashes
                .entry((group.name.clone(), index.0))
                .or_insert((hash, node_index));
            if expected_hash != hash {
                return Err(format!(
                    "I7 state hash: {hash:016x} at entry {index}, {expected_hash:016x} on node {first_node}"
                ));
            }
        }
        Ok(())
    }
}
