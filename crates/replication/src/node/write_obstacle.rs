//! Determines from the last status of each node whether disks keep a shard from accepting writes.

use std::collections::BTreeSet;

use super::Replication;
use crate::messages::status::NodeStatus;
use crate::shard::status::local_node_status;

/// What a voting replica can do for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Voter {
    Healthy,
    /// Below `--storage.min-free`: it accepts entries from a leader, but no writes as the leader.
    LowOnSpace,
    OutOfSpace,
    Failed,
    Unreachable,
}

impl Voter {
    /// Returns the state of `replica` on a reachable node, or `None` if it does not vote.
    fn from_status(status: &NodeStatus, replica: u64) -> Option<Self> {
        match status.replicas.get(&replica) {
            Some(view) if view.failed => Some(Self::Failed),
            Some(view) if !view.is_voter => None,
            _ if status.rejects_entries => Some(Self::OutOfSpace),
            _ if status.is_disk_full() => Some(Self::LowOnSpace),
            Some(_) => Some(Self::Healthy),
            None => Some(Self::Unreachable),
        }
    }
}

/// Whether one of the voters can lead, and a quorum accepts its entries.
fn can_commit(voters: &[Voter]) -> bool {
    let accepting = voters
        .iter()
        .filter(|voter| matches!(voter, Voter::Healthy | Voter::LowOnSpace));
    voters.contains(&Voter::Healthy) && accepting.count() * 2 > voters.len()
}

impl Replication {
    /// Returns a sentence that names the nodes whose full disks or failed storage make writes to at
    /// least one shard fail. Unreachable nodes alone are no such obstacle; see
    /// [`Replication::has_lost_quorum`]. Sends no request: nodes exchange their status every few
    /// seconds.
    pub fn write_obstacle(&self) -> Option<String> {
        let (context, local) = (&self.parts.context, &self.parts.local);
        let cluster = context.cluster.load_full()?;
        let reachable = context.reachable_members();
        let mut statuses = local.connectivity.last_statuses();
        statuses.insert(context.node, local_node_status(local).into());

        let shards = cluster.map.all_shards();
        let (mut full, mut failed, mut blocked) = (BTreeSet::new(), BTreeSet::new(), 0);
        for replicas in shards
            .iter()
            .filter_map(|shard| cluster.replicas.get(shard))
        {
            let voters = replicas.iter().filter_map(|(id, placed)| {
                let voter = match statuses.get(&placed.node) {
                    _ if placed.node != context.node && !reachable.contains(&placed.node) => {
                        Voter::Unreachable
                    }
                    Some(status) => Voter::from_status(status, id.0)?,
                    // The node responds, and its first status is due within seconds.
                    None => Voter::Healthy,
                };
                Some((placed.node, voter))
            });
            let (nodes, voters): (Vec<_>, Vec<_>) = voters.unzip();
            if can_commit(&voters) {
                continue;
            }
            blocked += 1;
            for (node, voter) in nodes.into_iter().zip(voters) {
                let names = match voter {
                    Voter::LowOnSpace | Voter::OutOfSpace => &mut full,
                    Voter::Failed => &mut failed,
                    Voter::Healthy | Voter::Unreachable => continue,
                };
                names.insert(context.node_name(node));
            }
        }

        let causes: Vec<String> = [("the disk is full", full), ("storage has failed", failed)]
            .into_iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(cause, names)| format!("{cause} on {}", Vec::from_iter(names).join(", ")))
            .collect();
        (!causes.is_empty()).then(|| {
            format!(
                "Writes to {blocked} of {} shards fail: {}.",
                shards.len(),
                causes.join("; ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Voter::{Failed, Healthy, LowOnSpace, OutOfSpace, Unreachable};
    use super::can_commit;

    #[test]
    fn writes_need_a_leader_with_space_and_a_quorum_that_accepts_entries() {
        assert!(can_commit(&[Healthy]));
        assert!(can_commit(&[Healthy, Healthy, Failed]));
        assert!(can_commit(&[Healthy, LowOnSpace, OutOfSpace]));
        assert!(!can_commit(&[LowOnSpace; 3]));
        assert!(!can_commit(&[Healthy, OutOfSpace, OutOfSpace]));
        assert!(!can_commit(&[Healthy, Failed, Unreachable]));
    }
}
