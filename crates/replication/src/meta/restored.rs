//! The meta state of a restored cluster.

use std::collections::BTreeMap;

use model::{NodeId, ReplicaId, ShardId};
use storage::MetaWrite;

use super::members::Member;
use super::settings::RestoreMode;
use super::{
    Cluster, PlacedReplica, SETTINGS, cluster_member_storage_key, encode_replica_placement,
    meta_writes_to_become_single_node, replica_placement_storage_key,
};

/// Returns the meta group key that stores the id with which a cluster marks its backups, if the
/// cluster was restored onto several nodes. The value is empty until the first backup. The cluster
/// id cannot be used: it is derived from the backup, so all such restores of one backup share it.
pub(crate) fn backup_owner_key(cluster_id: u64) -> Vec<u8> {
    format!("backup-owner/{cluster_id:016x}").into_bytes()
}

/// A new cluster that is restored from the data of another cluster, with one replica of each shard.
pub(crate) struct RestoredCluster {
    pub(crate) id: u64,
    /// The members of the restored cluster, one for each part into which the restore is split.
    /// Never empty.
    pub(crate) members: Vec<(NodeId, Member)>,
    pub(crate) replicas: BTreeMap<ShardId, (ReplicaId, NodeId)>,
    pub(crate) next_replica: u64,
    pub(crate) mode: RestoreMode,
}

impl RestoredCluster {
    /// Returns the writes that turn the meta state of `original` into that of this cluster.
    pub(crate) fn restored_cluster_metadata_writes(&self, original: &Cluster) -> Vec<MetaWrite> {
        let (node, member) = &self.members[0];
        let mut writes = meta_writes_to_become_single_node(
            original,
            self.id,
            *node,
            member,
            &BTreeMap::new(),
            self.next_replica,
        );
        let mut put = |key, value| writes.push(MetaWrite::Put { key, value });

        if self.members.len() > 1 {
            put(backup_owner_key(self.id), Vec::new());
        }
        for (node, member) in &self.members[1..] {
            put(cluster_member_storage_key(*node), member.encode());
        }
        for (shard, (replica, node)) in &self.replicas {
            put(
                replica_placement_storage_key(*shard, *replica),
                encode_replica_placement(PlacedReplica {
                    node: *node,
                    is_initial: true,
                    leaving: false,
                }),
            );
        }

        // Keep the original replication factor as far as the number of nodes allows. The missing
        // replicas are then added automatically.
        let factor = match self.members.len() {
            _ if self.mode == RestoreMode::Drill => 1,
            ..3 => 1,
            3..5 => original.settings.replication_factor().min(3),
            _ => original.settings.replication_factor(),
        };
        let mut settings = original.settings.clone();
        settings.version += 1;
        settings
            .values
            .insert("replication-factor".to_owned(), factor.to_string());
        settings.values.insert(
            RestoreMode::SETTING.to_owned(),
            self.mode.as_str().to_owned(),
        );
        put(SETTINGS.to_vec(), settings.encode());
        writes
    }
}
