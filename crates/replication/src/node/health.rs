//! Exposes cluster health to the rest of the process, and lets other components add to the cluster
//! status.

use super::Replication;
use crate::context::ConfigMismatches;

impl Replication {
    /// Whether this node belongs to a cluster and reaches no quorum of its meta group or of some
    /// shard.
    pub fn has_lost_quorum(&self) -> bool {
        self.coordinator()
            .quorum_status()
            .is_some_and(|quorum| !quorum.has_meta_quorum || !quorum.lost_shards.is_empty())
    }

    /// Whether this node can currently ingest samples for every shard, disregarding elections in
    /// progress.
    pub fn can_ingest(&self) -> bool {
        let context = &self.parts.context;
        !self.has_lost_quorum()
            && context.fatal_storage_error().is_none()
            && !context.disk_guard.is_full()
    }

    /// Returns the memory of this process.
    pub fn memory(&self) -> &crate::NodeMemory {
        &self.parts.context.memory
    }

    /// Whether this node has learned the cluster's time since it started.
    pub fn knows_cluster_time(&self) -> bool {
        self.parts.agreed_clock.is_known()
    }

    /// Returns the reachable members, including this node, whose wall clocks are more than five
    /// seconds off: the name, and how many ms the clock is ahead of the cluster's. Sends no request.
    pub fn nodes_with_wrong_clock(&self) -> Vec<(String, i64)> {
        self.parts.agreed_clock.wrong_clocks()
    }

    /// Whether `node` is a member that may hold replicas.
    pub fn is_storage_node(&self, node: model::NodeId) -> bool {
        let cluster = self.parts.context.cluster.load();
        cluster
            .as_ref()
            .and_then(|cluster| cluster.members.get(&node))
            .is_some_and(|member| member.is_storage_node())
    }

    /// Returns the names of the storage nodes, from this node's replica of the meta group.
    pub fn storage_node_names(&self) -> Vec<String> {
        let cluster = self.parts.context.cluster.load();
        cluster
            .iter()
            .flat_map(|cluster| cluster.storage_members())
            .map(|(_, member)| member.name.clone())
            .collect()
    }

    /// Sets or clears the note on `topic` in this node's cluster status. Returns whether the note
    /// changed.
    pub fn set_cluster_status_message(&self, topic: &'static str, note: Option<&str>) -> bool {
        self.parts.context.set_note(topic, note)
    }

    /// Replaces the configuration mismatches that the cluster status and this node's drift metric
    /// report.
    pub fn set_config_mismatches(&self, mismatches: ConfigMismatches) {
        *self.parts.context.config_mismatches.lock() = mismatches;
    }
}
