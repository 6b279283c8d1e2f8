//! Lets a node that was drained and removed join again from the same data directory.

use super::Replication;
use crate::ReplicationError;
use crate::membership::read_latest_cluster_state_and_voters;

impl Replication {
    /// Whether this node knows that it is no longer a member of its cluster.
    pub fn was_removed(&self) -> bool {
        self.parts.membership.removal_reason().is_some()
    }

    /// Makes the next start use a new identity, if this node was removed and its own records show
    /// that all its replicas had moved away. Returns whether that is so. Other removed nodes may
    /// have data that exists nowhere else.
    pub fn prepare_to_rejoin_if_drained(&self) -> Result<bool, ReplicationError> {
        let context = &self.parts.context;
        let Some(meta_replica) = self
            .identity()
            .meta_group_replica_id()
            .filter(|_| self.was_removed())
        else {
            return Ok(false);
        };
        let (cluster, _) =
            read_latest_cluster_state_and_voters(&context.store, &context.log, meta_replica)?;
        let is_drained = cluster.is_some_and(|it| {
            it.drained.contains(&context.node) && it.replicas_on(context.node).is_empty()
        });
        if is_drained {
            context.data_dir.mark_for_new_identity()?;
        }
        Ok(is_drained)
    }
}
