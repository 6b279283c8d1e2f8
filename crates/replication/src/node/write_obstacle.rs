//! Determines from the last status of each node whether disks keep a shard from accepting writes.
//!
//! Rules keep evaluating until their node knows of the obstacle. The regular exchange of statuses
//! can take a minute, so a node announces at once when its ability to store or its health changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::NodeId;

use super::Replication;
use crate::context::Context;
use crate::messages::Request;
use crate::messages::status::NodeStatus;
use crate::shard::status::local_node_status;

const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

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
    fn of_local_storage(context: &Context) -> Self {
        let guard = &context.disk_guard;
        if context.fatal_storage_error().is_some() {
            Self::Failed
        } else if guard.rejects_replicated_entries(|| context.log.available_bytes()) {
            Self::OutOfSpace
        } else if guard.is_full() {
            Self::LowOnSpace
        } else {
            Self::Healthy
        }
    }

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

/// The state of this node's storage and health that each member has acknowledged.
#[derive(Default)]
pub(crate) struct Announcer(BTreeMap<NodeId, (Voter, [bool; 4])>);

impl Announcer {
    /// Notifies the reachable members that know another state. Returns how many those were.
    pub(crate) async fn announce_change(&mut self, context: &Context) -> usize {
        let state = (
            Voter::of_local_storage(context),
            context.health().of(context.node).states(),
        );
        let mut nodes = context.reachable_members();
        nodes.retain(|node| *self.0.get(node).unwrap_or(&(Voter::Healthy, [false; 4])) != state);

        // The member sends a request of its own before it responds.
        let timeout = 2 * context.raft.timeouts.rpc_timeout;
        let requests = (nodes.iter())
            .map(|node| context.send_request(*node, &Request::StatusChanged, timeout));
        for (node, response) in nodes.iter().zip(join_all(Vec::from_iter(requests)).await) {
            match response {
                Ok(_) => drop(self.0.insert(*node, state)),
                Err(error) => {
                    tracing::debug!(node = context.node_name(*node), %error, "failed to announce the state of the disk; retrying");
                }
            }
        }
        nodes.len()
    }
}

pub(super) fn spawn_announcer(context: &Arc<Context>) {
    let (runtime, context) = (&context.raft.data_runtime, Arc::clone(context));
    runtime.spawn(async move {
        let mut announcer = Announcer::default();
        while !context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            announcer.announce_change(&context).await;
        }
    });
}

impl Replication {
    /// Returns a sentence that names the nodes whose full disks or failed storage make writes to at
    /// least one shard fail. Unreachable nodes alone are no such obstacle; see
    /// [`Replication::has_lost_quorum`]. Sends no request.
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
