//! Bootstrap decisions: how empty nodes become a cluster. No clocks, network or disk.
//!
//! Bootstrap starts only when exactly the expected number of empty nodes see each other: each has a
//! response from each, and all report the same set. The node with the lowest id then requests the
//! others' agreement. A node agrees to one set only and persists that. Once all have agreed, the
//! cluster is created. Two nodes that see different sets can never both bootstrap, because some
//! node would have to agree to both. A node with a join list never bootstraps alone, whatever size
//! it expects. Nor does any node while an address of that list is unanswered, because a member of the
//! cluster may be there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;

use crate::data_dir::BootstrapAgreement;
use crate::messages::{Hello, Phase};
use crate::meta::members::{Candidate, Member};

/// How long a peer is remembered for bootstrap decisions after its last hello response.
const SEEN_TTL: Duration = Duration::from_secs(5);

/// The next action of a node that belongs to no cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BootstrapStep {
    /// Neither bootstrap nor join yet. Contains the reason, which is shown to operators.
    Wait(String),
    /// Ask these founding nodes to agree to bootstrap a cluster. The caller chooses the cluster id.
    Initiate(BTreeMap<NodeId, Member>),
    /// Send a join request to this member of an existing cluster.
    Join(Candidate),
}

/// The last discovery message (hello) from a peer, and when it was received.
#[derive(Clone, Debug)]
struct SeenPeer {
    hello: Hello,
    received_at: Duration,
}

/// The peers that a node without a cluster has discovered, from which it decides whether to
/// bootstrap, join or wait.
#[derive(Debug)]
pub(crate) struct BootstrapState {
    local_node: Candidate,
    expected_nodes: usize,
    /// Whether `--cluster.join` lists any address.
    has_join_list: bool,
    seen: BTreeMap<NodeId, SeenPeer>,
    /// The entries of `--cluster.join` that did not respond to the last hello.
    pub(super) unanswered: Vec<String>,
}

impl BootstrapState {
    pub(crate) fn new(local_node: Candidate, expected_nodes: usize, has_join_list: bool) -> Self {
        Self {
            local_node,
            expected_nodes,
            has_join_list,
            seen: BTreeMap::new(),
            unanswered: Vec::new(),
        }
    }

    /// Records a peer's response to this node's discovery message (hello), received at `now`.
    pub(crate) fn record_peer_hello_response(&mut self, hello: Hello, now: Duration) {
        // Ignore stateless nodes that have no cluster yet: they cannot take part in a bootstrap,
        // and wait until there is a cluster.
        if hello.from.node != self.local_node.node
            && (hello.from.is_storage_node() || hello.phase != Phase::Empty)
        {
            self.seen.insert(
                hello.from.node,
                SeenPeer {
                    hello,
                    received_at: now,
                },
            );
        }
    }

    /// Removes the peers that have not responded within [`SEEN_TTL`].
    pub(crate) fn remove_unresponsive_peers(&mut self, now: Duration) {
        self.seen
            .retain(|_, seen| now.saturating_sub(seen.received_at) < SEEN_TTL);
    }

    /// Returns the discovered nodes that belong to no cluster yet, including this node.
    pub(crate) fn nodes_without_cluster(&self) -> BTreeSet<NodeId> {
        let empty = self
            .seen
            .iter()
            .filter(|(_, seen)| seen.hello.phase == Phase::Empty);
        empty
            .map(|(node, _)| *node)
            .chain([self.local_node.node])
            .collect()
    }

    /// Returns the addresses of the peers that have recently responded to this node's discovery
    /// messages.
    pub(crate) fn peer_addresses(&self) -> BTreeSet<String> {
        self.seen
            .values()
            .map(|seen| seen.hello.from.address.clone())
            .collect()
    }

    /// Returns why this node cannot rule out that its cluster already exists.
    pub(crate) fn doubt_about_existing_cluster(&self) -> Option<String> {
        (!self.unanswered.is_empty()).then(|| {
            format!(
                "the cluster may already exist at {}: wait for a response, or remove that from --cluster.join",
                self.unanswered.join(", ")
            )
        })
    }

    /// Decides whether this node joins an existing cluster, initiates a bootstrap or waits.
    pub(crate) fn next_bootstrap_step(&self) -> BootstrapStep {
        let members = self
            .seen
            .values()
            .filter(|seen| matches!(seen.hello.phase, Phase::Member { .. }));
        if let Some(member) = members.min_by_key(|seen| seen.hello.from.node) {
            return BootstrapStep::Join(member.hello.from.clone());
        }

        let view = self.nodes_without_cluster();
        if self.has_join_list && self.expected_nodes == 1 || !self.local_node.is_storage_node() {
            return BootstrapStep::Wait(
                "waiting for a member of the cluster to respond (--cluster.join)".to_owned(),
            );
        }
        if view.len() > self.expected_nodes {
            return BootstrapStep::Wait(format!(
                "{} empty nodes see each other, but --cluster.bootstrap-expect is {}: stop the extra nodes, or start them later",
                view.len(),
                self.expected_nodes
            ));
        }
        if view.len() < self.expected_nodes {
            return BootstrapStep::Wait(format!(
                "{} of {} nodes needed to bootstrap the cluster are present",
                view.len(),
                self.expected_nodes
            ));
        }

        for seen in self
            .seen
            .values()
            .filter(|seen| view.contains(&seen.hello.from.node))
        {
            let Hello {
                from,
                expected_nodes: expect,
                view: peer_view,
                ..
            } = &seen.hello;
            if *expect != self.expected_nodes as u64 {
                return BootstrapStep::Wait(format!(
                    "{} expects {expect} nodes (--cluster.bootstrap-expect), this one {}",
                    from.name, self.expected_nodes
                ));
            }
            if !peer_view.iter().eq(view.iter()) {
                return BootstrapStep::Wait(format!(
                    "{} does not see all {} nodes yet",
                    from.name, self.expected_nodes
                ));
            }
        }

        let name_of = |node: &NodeId| {
            self.seen
                .get(node)
                .map_or(&self.local_node, |seen| &seen.hello.from)
                .name
                .as_str()
        };
        let names: BTreeSet<&str> = view.iter().map(name_of).collect();
        if names.len() < view.len() {
            return BootstrapStep::Wait("two nodes have the same name (--node.name)".to_owned());
        }

        if let Some(reason) = self.doubt_about_existing_cluster() {
            return BootstrapStep::Wait(reason);
        }
        if view.first() != Some(&self.local_node.node) {
            return BootstrapStep::Wait(
                "waiting for the node with the lowest ID to bootstrap the cluster".to_owned(),
            );
        }

        let mut founders = BTreeMap::new();
        for (node, meta_replica) in view.into_iter().zip(1..) {
            let candidate = self
                .seen
                .get(&node)
                .map_or(&self.local_node, |seen| &seen.hello.from);
            founders.insert(node, candidate.clone().into_member(meta_replica));
        }
        BootstrapStep::Initiate(founders)
    }
}

/// Checks whether the node `local_node` may accept the `proposed` bootstrap agreement, given the
/// one it has already `agreed` to. The error is the reason for the rejection.
pub(crate) fn check_bootstrap_agreement(
    local_node: NodeId,
    expected_nodes: usize,
    agreed: Option<&BootstrapAgreement>,
    is_member: bool,
    proposed: &BootstrapAgreement,
) -> Result<(), String> {
    if is_member {
        return Err("it is a member of a cluster".to_owned());
    }
    if let Some(agreed) = agreed {
        if agreed == proposed {
            return Ok(());
        }
        return Err(format!(
            "it has already agreed to bootstrap with node {}",
            agreed.initiator
        ));
    }
    if proposed.founders.len() != expected_nodes {
        return Err(format!(
            "it expects {expected_nodes} nodes (--cluster.bootstrap-expect), not {}",
            proposed.founders.len()
        ));
    }
    if !proposed.founders.contains_key(&local_node)
        || !proposed.founders.contains_key(&proposed.initiator)
    {
        return Err(
            "the proposed set of nodes does not include it or the requesting node".to_owned(),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn test_node_join_info(n: u64) -> Candidate {
        Candidate {
            node: NodeId(n),
            name: format!("n{n}"),
            zone: String::new(),
            address: format!("h:{n}"),
            node_config: BTreeMap::new(),
        }
    }

    fn build_bootstrap_hello_message(n: u64, phase: Phase, expect: u64, view: &[u64]) -> Hello {
        let view = view.iter().copied().map(NodeId).collect();
        Hello {
            from: test_node_join_info(n),
            phase,
            expected_nodes: expect,
            view,
            known_addresses: Vec::new(),
        }
    }

    const NOW: Duration = Duration::from_secs(100);

    #[test]
    fn node_bootstraps_a_cluster_alone_only_without_join_addresses() {
        assert!(
            matches!(BootstrapState::new(test_node_join_info(1), 1, false).next_bootstrap_step(), BootstrapStep::Initiate(f) if f.len() == 1)
        );
        assert!(matches!(
            BootstrapState::new(test_node_join_info(1), 1, true).next_bootstrap_step(),
            BootstrapStep::Wait(_)
        ));
        assert!(matches!(
            BootstrapState::new(test_node_join_info(1), 3, true).next_bootstrap_step(),
            BootstrapStep::Wait(_)
        ));
    }

    #[test]
    fn node_with_lowest_id_initiates_bootstrap_once_all_nodes_see_each_other() {
        let mut node1 = BootstrapState::new(test_node_join_info(1), 3, true);
        node1.record_peer_hello_response(
            build_bootstrap_hello_message(2, Phase::Empty, 3, &[1, 2, 3]),
            NOW,
        );
        assert!(matches!(
            node1.next_bootstrap_step(),
            BootstrapStep::Wait(_)
        ));
        node1.record_peer_hello_response(
            build_bootstrap_hello_message(3, Phase::Empty, 3, &[2, 3]),
            NOW,
        );
        assert!(
            matches!(node1.next_bootstrap_step(), BootstrapStep::Wait(reason) if reason.contains("does not see all"))
        );
        node1.record_peer_hello_response(
            build_bootstrap_hello_message(3, Phase::Empty, 3, &[1, 2, 3]),
            NOW,
        );
        assert!(
            matches!(node1.next_bootstrap_step(), BootstrapStep::Initiate(f) if f[&NodeId(3)].meta_replica == 3)
        );

        let mut node2 = BootstrapState::new(test_node_join_info(2), 3, true);
        node2.record_peer_hello_response(
            build_bootstrap_hello_message(1, Phase::Empty, 3, &[1, 2, 3]),
            NOW,
        );
        node2.record_peer_hello_response(
            build_bootstrap_hello_message(3, Phase::Empty, 3, &[1, 2, 3]),
            NOW,
        );
        assert!(
            matches!(node2.next_bootstrap_step(), BootstrapStep::Wait(reason) if reason.contains("lowest ID"))
        );

        node1.record_peer_hello_response(
            build_bootstrap_hello_message(4, Phase::Empty, 3, &[1, 4]),
            NOW,
        );
        assert!(
            matches!(node1.next_bootstrap_step(), BootstrapStep::Wait(reason) if reason.contains("4 empty nodes"))
        );
        node1.record_peer_hello_response(
            build_bootstrap_hello_message(3, Phase::Empty, 5, &[1, 2, 3]),
            NOW,
        );
        node1.remove_unresponsive_peers(NOW + Duration::from_secs(10));
        assert_eq!(node1.nodes_without_cluster().len(), 1);
    }

    #[test]
    fn an_unanswered_join_address_blocks_the_bootstrap() {
        let mut node = BootstrapState::new(test_node_join_info(1), 2, true);
        node.record_peer_hello_response(
            build_bootstrap_hello_message(2, Phase::Empty, 2, &[1, 2]),
            NOW,
        );
        node.unanswered = vec!["old:9095".into()];
        assert!(
            matches!(node.next_bootstrap_step(), BootstrapStep::Wait(reason) if reason.contains("old:9095"))
        );
        node.unanswered.clear();
        assert!(matches!(
            node.next_bootstrap_step(),
            BootstrapStep::Initiate(_)
        ));
    }

    #[test]
    fn config_mismatch_blocks_bootstrap_and_an_existing_cluster_is_joined() {
        let mut node1 = BootstrapState::new(test_node_join_info(1), 2, true);
        node1.record_peer_hello_response(
            build_bootstrap_hello_message(2, Phase::Empty, 3, &[1, 2]),
            NOW,
        );
        assert!(
            matches!(node1.next_bootstrap_step(), BootstrapStep::Wait(reason) if reason.contains("expects 3 nodes"))
        );

        let mut twin = build_bootstrap_hello_message(2, Phase::Empty, 2, &[1, 2]);
        twin.from.name = "n1".into();
        node1.record_peer_hello_response(twin, NOW);
        assert!(
            matches!(node1.next_bootstrap_step(), BootstrapStep::Wait(reason) if reason.contains("--node.name"))
        );

        node1.record_peer_hello_response(
            build_bootstrap_hello_message(7, Phase::Member { cluster_id: 1 }, 3, &[]),
            NOW,
        );
        assert_eq!(
            node1.next_bootstrap_step(),
            BootstrapStep::Join(test_node_join_info(7))
        );
    }

    #[test]
    fn node_accepts_only_one_bootstrap_agreement() {
        let founders = |ids: &[u64]| {
            let member = |n: u64| Member {
                address: format!("h:{n}"),
                meta_replica: n,
                ..Member::default()
            };
            ids.iter().map(|n| (NodeId(*n), member(*n))).collect()
        };
        let a = BootstrapAgreement {
            cluster_id: 1,
            initiator: NodeId(1),
            founders: founders(&[1, 2, 3]),
        };
        let b = BootstrapAgreement {
            cluster_id: 2,
            initiator: NodeId(2),
            founders: founders(&[2, 3, 4]),
        };
        assert_eq!(
            check_bootstrap_agreement(NodeId(3), 3, None, false, &a),
            Ok(())
        );
        assert_eq!(
            check_bootstrap_agreement(NodeId(3), 3, Some(&a), false, &a),
            Ok(())
        );
        assert!(
            check_bootstrap_agreement(NodeId(3), 3, Some(&a), false, &b)
                .unwrap_err()
                .contains("agreed")
        );
        assert!(check_bootstrap_agreement(NodeId(3), 3, None, true, &a).is_err());
        assert!(check_bootstrap_agreement(NodeId(9), 3, None, false, &a).is_err());
        assert!(check_bootstrap_agreement(NodeId(3), 5, None, false, &a).is_err());
    }

    proptest! {
        /// Whichever peers each node has discovered, and in whatever order the requests arrive, at
        /// most one set of nodes agrees unanimously to bootstrap.
        #[test]
        fn overlapping_node_sets_never_both_bootstrap_a_cluster(
            links in prop::collection::vec((0u64..5, 0u64..5), 0..60),
            order in prop::collection::vec(0u64..5, 0..30),
        ) {
            let mut nodes: Vec<BootstrapState> = (0..5).map(|n| BootstrapState::new(test_node_join_info(n), 3, true)).collect();
            let mut agreed: BTreeMap<u64, BootstrapAgreement> = BTreeMap::new();
            for (at, (from, to)) in links.into_iter().enumerate() {
                let view: Vec<u64> = nodes[from as usize].nodes_without_cluster().iter().map(|n| n.0).collect();
                nodes[to as usize].record_peer_hello_response(build_bootstrap_hello_message(from, Phase::Empty, 3, &view), NOW);
                let initiator = order.get(at % order.len().max(1)).copied().unwrap_or(0);
                let BootstrapStep::Initiate(founders) = nodes[initiator as usize].next_bootstrap_step() else { continue };
                let proposed = BootstrapAgreement { cluster_id: at as u64 + 1, initiator: NodeId(initiator), founders };
                for node in proposed.founders.keys() {
                    if check_bootstrap_agreement(*node, 3, agreed.get(&node.0), false, &proposed).is_ok() {
                        agreed.insert(node.0, proposed.clone());
                    }
                }
            }

            let bootstrapped: BTreeSet<u64> = agreed
                .values()
                .filter(|a| a.founders.keys().all(|n| agreed.get(&n.0) == Some(*a)))
                .map(|a| a.cluster_id)
                .collect();
            prop_assert!(bootstrapped.len() <= 1, "{bootstrapped:?}");
        }
    }
}
