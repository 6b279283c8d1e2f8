//! Access to this node's replicas, for counting and limiting their series.

use std::sync::Arc;

use model::{Failure, NodeId, ShardId};
use storage::Shard;

use super::Replication;
use crate::error::RETRY;
use crate::shard::admission::SeriesAdmission;

impl Replication {
    /// Has `admission` decide on the new series of the shards that this node leads. Only the first call counts.
    pub fn admit_series_by(&self, admission: Arc<dyn SeriesAdmission>) {
        self.parts.local.admission.get_or_init(|| admission);
    }

    /// The shards that this node leads, with their terms.
    pub fn led_shards(&self) -> Vec<(Arc<Shard>, u64)> {
        let shards = self.parts.local.ready_shards().into_iter();
        shards.filter_map(|(_, handle)| Some((Arc::clone(&handle.shard), handle.group.leading()?))).collect()
    }

    /// The leader of the meta group and its term, as far as this node knows.
    pub fn meta_leader(&self) -> Option<(NodeId, u64)> {
        let group = self.parts.context.meta.load_full()?;
        Some((group.leader()?.1, group.current_term()))
    }

    /// The nodes with a replica of `shard`: this one first, then the leader.
    pub fn replica_nodes(&self, shard: ShardId) -> Vec<NodeId> {
        let local = &self.parts.local;
        local.ready_replica(shard).map(|_| self.node()).into_iter().chain(local.others(shard)).collect()
    }

    /// This node's replica of `shard`, once it has every acknowledged write.
    pub async fn current_replica(&self, shard: ShardId) -> Result<Arc<Shard>, Failure> {
        let local = &self.parts.local;
        let not_ready = || Failure::unavailable(format!("the replica of shard {shard} is not ready"), RETRY);
        let handle = local.ready_replica(shard).ok_or_else(not_ready)?;
        handle.group.wait_applied(local.read_index(shard).await?, local.context.config.leader_wait).await?;
        Ok(Arc::clone(&handle.shard))
    }
}
