//! Simulated rolling upgrade: members of two versions serve together, and new formats are written
//! only once all members report support for them.

use std::sync::Arc;

use model::seam::Fence;
use parking_lot::Mutex;

use super::node::{ShutdownKind, SimNode};
use super::world::World;
use crate::node::moves;
use crate::shard::leader::fence_former_scrapers_on_all_shards;

impl World {
    /// Whether any shard's log has an entry in a format that the previous version does not support.
    fn has_log_entries_unreadable_by_previous_release(&self) -> bool {
        let parts = self
            .nodes
            .iter()
            .filter_map(SimNode::running_node_components);
        let mut groups = parts.flat_map(|parts| {
            let log = Arc::clone(&parts.context.log);
            parts
                .context
                .running_shards()
                .into_iter()
                .map(move |(_, group)| (Arc::clone(&log), group.id))
        });
        groups.any(|(log, group)| {
            let first = log.group_state(group).map_or(0, |state| state.first);
            let entries = log
                .read_entries(group, first, u64::MAX, usize::MAX)
                .unwrap_or_default();
            entries.iter().any(|entry| {
                entry.tag == 1 && entry.bytes.first().is_some_and(|version| *version > 2)
            })
        })
    }

    /// Makes a node fence all shards (so that they reject a target's former scrapers), and then
    /// request a replica move to a node that already has a replica. Returns the response to the
    /// move.
    fn fence_shards_and_request_replica_move(&mut self) -> Result<String, String> {
        let parts = self.nodes[0]
            .running_node_components()
            .cloned()
            .ok_or("the node has stopped")?;
        let response: Arc<Mutex<Option<String>>> = Arc::default();
        let response_slot = Arc::clone(&response);
        self.nodes[0].spawn_on_runtime(async move {
            let fenced = fence_former_scrapers_on_all_shards(
                &parts.local,
                &Fence {
                    buckets: vec![7],
                    epoch: 1,
                    from: 0,
                },
            )
            .await;
            assert!(
                fenced.is_ok(),
                "fencing succeeds without faults: {fenced:?}"
            );
            let moved = moves::move_replica(&parts.local, model::ShardId(1), "n0", "n1").await;
            *response_slot.lock() = Some(moved.map_or_else(
                |failure| failure.to_string(),
                |()| "the move was accepted".to_owned(),
            ));
        });

        self.wait_until("the move request gets a response", |_| {
            response.lock().is_some()
        })?;
        let response = response.lock().take();
        response.ok_or_else(|| "no response".to_owned())
    }

    /// Upgrades a cluster of three nodes, two of which start with the previous version. Fails
    /// unless all nodes serve throughout.
    pub(super) fn run_rolling_upgrade(&mut self) -> Result<(), String> {
        for node_index in [1, 2] {
            self.nodes[node_index].set_emulates_previous_release(true);
        }
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;

        let net = self.net.clone();
        for node_index in [1, 2] {
            let response = self.fence_shards_and_request_replica_move()?;
            if !response.contains("once all nodes run this version")
                || self.has_log_entries_unreadable_by_previous_release()
            {
                return Err(format!(
                    "a new feature was used before all members support it: {response}"
                ));
            }

            self.simulate_with_client_traffic(2000)?;
            self.nodes[node_index].kill_or_cut_power(&net, ShutdownKind::Kill);
            self.nodes[node_index].set_emulates_previous_release(false);
            self.start_node(node_index)?;
            self.await_convergence_and_verify_samples()?;
        }

        self.wait_until("all members report support for the new format", |world| {
            let clusters = world
                .nodes
                .iter()
                .filter_map(|node| node.running_node_components()?.context.cluster.load_full());
            clusters
                .into_iter()
                .all(|cluster| cluster.supports_replica_moves())
        })?;
        let response = self.fence_shards_and_request_replica_move()?;
        if !response.contains("has a replica")
            || !self.has_log_entries_unreadable_by_previous_release()
        {
            return Err(format!(
                "the new features are not used although all members support them: {response}"
            ));
        }
        self.await_convergence_and_verify_samples()
    }
}
