//! Helpers with which scripted simulation runs act as an operator: they run commands, change
//! settings and read the cluster status.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{CheckResult, World};
use crate::meta::{Cluster, replace_cluster_settings};
use crate::node::NodeParts;
use crate::sim::node::SimNode;

impl World {
    /// Returns the cluster state as seen by a running node.
    pub(super) fn cluster_state_on(&self, node: usize) -> Arc<Cluster> {
        self.nodes[node]
            .running_node_components()
            .expect("the node runs")
            .context
            .cluster_state()
            .expect("the node is a member")
    }

    /// Returns the cluster states of all running members.
    pub(super) fn cluster_states(&self) -> Vec<Arc<Cluster>> {
        let running = self
            .nodes
            .iter()
            .filter_map(SimNode::running_node_components);
        running
            .filter_map(|parts| parts.context.cluster.load_full())
            .collect()
    }

    /// Whether any message for administrators in the cluster status of `node` contains `text`.
    pub(super) fn has_cluster_status_message(&self, node: usize, text: &str) -> bool {
        let parts = self.nodes[node]
            .running_node_components()
            .expect("the node runs");
        crate::membership::collect_cluster_status_messages(&parts.membership)
            .iter()
            .any(|note| note.contains(text))
    }

    /// Advances the simulation by `ms` milliseconds without sending new writes.
    pub(super) fn advance_simulation_without_writes(&mut self, ms: u64) -> CheckResult {
        let until = self.now + ms;
        self.wait_until("time passes", |world| world.now >= until)
    }

    /// Runs `command` on a node, and waits for its result.
    pub(super) fn run_admin_command_on_node<F>(
        &mut self,
        node: usize,
        command: impl FnOnce(Arc<NodeParts>) -> F,
    ) -> Result<F::Output, String>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let running = command(Arc::clone(
            self.nodes[node]
                .running_node_components()
                .expect("the node runs"),
        ));
        let result = Arc::new(Mutex::new(None));
        let sender = Arc::clone(&result);
        self.nodes[node].spawn_on_runtime(async move {
            let output = running.await;
            *sender.lock() = Some(output);
        });

        self.wait_until("the command returns", |_| result.lock().is_some())?;
        Ok(result.lock().take().expect("the command has returned"))
    }

    pub(super) fn change_cluster_setting(&mut self, key: &str, value: &str) -> CheckResult {
        let cluster = self.cluster_state_on(0);
        let settings = cluster
            .settings_with_changes(&[(key.to_owned(), value.to_owned())])
            .expect("a valid setting");
        let command = replace_cluster_settings(&cluster.settings, &settings);

        assert!(
            self.run_admin_command_on_node(0, |parts| async move {
                parts.context.commit_meta_command(&command).await
            })?
            .expect("the meta group has a quorum")
        );
        Ok(())
    }

    /// Bootstraps the cluster and writes samples, which all replicas then have on disk.
    pub(super) fn bootstrap_cluster_with_flushed_samples(&mut self) -> CheckResult {
        self.bootstrap_cluster()?;
        (0..self.nodes.len()).try_for_each(|node| self.start_node(node))?;
        self.simulate_with_client_traffic(2000)?;
        self.await_convergence_and_verify_samples()?;

        (0..self.nodes.len()).for_each(|node| self.flush_and_purge_raft_logs(node));
        self.advance_simulation_without_writes(5000)
    }
}
