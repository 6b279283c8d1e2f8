//! Access to this node's replicas, for counting and limiting their series.

use std::sync::Arc;

use model::{Failure, NodeId, ShardId};
use storage::Shard;

use super::Replication;
use crate::error::RETRY_AFTER;
use crate::shard::admission::SeriesAdmission;

impl Replication {
    /// Sets the admission control for new series in the shards that this node leads. Only the first
    /// call has an effect.
    pub fn set_series_admission_control(&self, admission: Arc<dyn SeriesAdmission>) {
        self.parts.local.admission.get_or_init(|| admission);
    }

    /// Returns the shards that this node leads, each with its Raft term.
    pub fn shards_led_by_this_node(&self) -> Vec<(Arc<Shard>, u64)> {
        let shards = self.parts.local.ready_shards().into_iter();
        shards
            .filter_map(|(_, handle)| {
                Some((Arc::clone(&handle.shard), handle.group.leader_term()?))
            })
            .collect()
    }

    /// Closes the open tiles of `shard`, if this node leads it, to free memory on its replicas.
    pub async fn close_open_tiles(&self, shard: ShardId) -> Result<(), Failure> {
        /// Keeps the entry, and the time for which it locks the shard, small.
        const MAX_TILES: usize = 10_000;
        let context = &self.parts.context;
        let Some(handle) = self.parts.local.ready_replica(shard) else {
            return Ok(());
        };
        let Some(term) = handle.group.leader_term() else {
            return Ok(());
        };
        let entry = (handle.shard).build_close_tiles_entry(MAX_TILES, context.clock.now_ms());
        if !entry.is_empty() {
            handle.propose_maintenance_entry(term, entry).await?;
        }
        Ok(())
    }

    /// Returns the last known leader of the meta group, and the current term.
    pub fn meta_leader(&self) -> Option<(NodeId, u64)> {
        let group = self.parts.context.meta.load_full()?;
        Some((group.known_leader()?.1, group.current_term()))
    }

    /// Returns the members that respond and whose replica of the meta group has caught up.
    pub async fn nodes_with_ready_meta_replica(&self) -> Vec<NodeId> {
        let statuses = self.parts.local.request_all_node_statuses().await;
        let cluster = self.parts.context.cluster.load_full();
        let members = cluster.iter().flat_map(|it| &it.members);
        let ready = members.filter_map(|(node, member)| {
            let view = statuses.get(node)?.replicas.get(&member.meta_replica)?;
            view.ready.then_some(*node)
        });
        ready.collect()
    }

    /// Returns the nodes with a replica of `shard`: this node first, then the leader.
    pub fn replica_nodes(&self, shard: ShardId) -> Vec<NodeId> {
        let local = &self.parts.local;
        local
            .ready_replica(shard)
            .map(|_| self.node_id())
            .into_iter()
            .chain(local.remote_replica_nodes(shard))
            .collect()
    }

    /// Returns this node's replica of `shard` once it has applied every acknowledged write.
    pub async fn wait_for_current_replica(&self, shard: ShardId) -> Result<Arc<Shard>, Failure> {
        let local = &self.parts.local;
        let not_ready = || {
            Failure::unavailable(
                format!("the replica of shard {shard} is not ready"),
                RETRY_AFTER,
            )
        };
        let handle = local.ready_replica(shard).ok_or_else(not_ready)?;
        handle
            .group
            .wait_applied(
                local.request_raft_read_index(shard).await?,
                local.context.config.leader_wait,
            )
            .await?;
        match handle.shard.split_index() {
            Some(_) => Err(Failure::shard_was_split(shard)),
            None => Ok(Arc::clone(&handle.shard)),
        }
    }
}
