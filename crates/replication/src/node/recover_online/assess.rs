//! Decides from the surviving Raft logs whether a group needs recovery, and from which replica.

use storage::Subject;

use crate::messages::recovery::ReplicaLog;

/// The state of a group, judged by its surviving replicas.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Assessment<'a> {
    /// The surviving replicas can elect a leader, so the group needs no recovery.
    HasQuorum,
    /// The surviving replicas cannot elect a leader. Contains the log to recover from, which has
    /// every committed entry that any of them has.
    RecoverFrom(&'a ReplicaLog),
    /// No surviving replica of the group has any data.
    NoSurvivor,
}

/// Returns the term and index of the last entry, by which Raft decides which log is more up to
/// date.
pub(super) fn last_raft_log_term_and_index(log: &ReplicaLog) -> (u64, u64) {
    (log.last.term, log.last.index)
}

pub(super) fn assess_group_for_recovery(logs: &[ReplicaLog], group: Subject) -> Assessment<'_> {
    let survivors: Vec<&ReplicaLog> = logs.iter().filter(|log| log.group == group).collect();
    if survivors
        .iter()
        .any(|candidate| can_win_raft_election_among_survivors(candidate, &survivors))
    {
        return Assessment::HasQuorum;
    }

    // The replica id breaks ties between equally long logs, so that concurrent recoveries choose
    // the same replica.
    let with_data = survivors.into_iter().filter(|log| log.last.index > 0);
    with_data
        .max_by_key(|log| (last_raft_log_term_and_index(log), log.replica))
        .map_or(Assessment::NoSurvivor, Assessment::RecoverFrom)
}

fn can_win_raft_election_among_survivors(
    candidate: &ReplicaLog,
    survivors: &[&ReplicaLog],
) -> bool {
    let grants_vote = |id: u64| {
        survivors.iter().any(|log| {
            log.replica == id
                && last_raft_log_term_and_index(log) <= last_raft_log_term_and_index(candidate)
        })
    };
    let mut voter_sets = candidate.membership.get_joint_config().iter();

    candidate
        .membership
        .voter_ids()
        .any(|id| id == candidate.replica)
        && voter_sets
            .all(|voters| voters.iter().filter(|id| grants_vote(**id)).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::NodeId;
    use storage::log::LogId;

    use super::*;
    use crate::raft::types::{Membership, Peer};

    fn build_test_raft_log_summary(
        replica: u64,
        term: u64,
        index: u64,
        voters: &[&[u64]],
    ) -> ReplicaLog {
        let nodes: BTreeMap<_, _> = (1..=5).map(|id| (id, Peer { node: id })).collect();
        let voters = voters
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect();
        let membership = Membership::new(voters, nodes).unwrap();
        ReplicaLog {
            node: NodeId(replica),
            group: Subject::Meta,
            replica,
            last: LogId { term, index },
            membership,
        }
    }

    #[test]
    fn only_a_group_that_cannot_elect_a_leader_is_recovered() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];

        assert_eq!(
            assess_group_for_recovery(
                &[
                    build_test_raft_log_summary(1, 1, 9, three),
                    build_test_raft_log_summary(2, 1, 5, three)
                ],
                Subject::Meta
            ),
            Assessment::HasQuorum
        );
        assert_eq!(
            assess_group_for_recovery(
                &[build_test_raft_log_summary(4, 0, 0, three)],
                Subject::Meta
            ),
            Assessment::NoSurvivor
        );
        for (case, logs) in [
            (
                "a learner is ahead",
                [
                    build_test_raft_log_summary(4, 1, 9, three),
                    build_test_raft_log_summary(1, 1, 5, three),
                ],
            ),
            (
                "the term counts first",
                [
                    build_test_raft_log_summary(1, 2, 6, five),
                    build_test_raft_log_summary(2, 1, 9, five),
                ],
            ),
            (
                "one of two quorums",
                [
                    build_test_raft_log_summary(1, 1, 9, joint),
                    build_test_raft_log_summary(4, 1, 8, joint),
                ],
            ),
        ] {
            assert_eq!(
                assess_group_for_recovery(&logs, Subject::Meta),
                Assessment::RecoverFrom(&logs[0]),
                "{case}"
            );
        }
    }
}
