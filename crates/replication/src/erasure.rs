//! The erasure of deleted samples from the files of the storage nodes.
//!
//! A deletion begins an erasure, which replaces the one before: see `record`. Each storage node then
//! makes a `pass` over its own files. The crate `erasure` finds out when all have done so.

mod copies;
pub(crate) mod pass;
pub(crate) mod record;

use std::collections::BTreeSet;

use model::{Failure, NodeId};

pub use self::record::ErasureRecord;
use crate::Replication;
use crate::error::RETRY_AFTER;

impl Replication {
    /// Returns the record of the latest erasure from this node's replica, which may lag.
    pub fn erasure_record(&self) -> Result<Option<ErasureRecord>, Failure> {
        record::read(self.context())
    }

    /// Replaces the record. Returns false, and changes nothing, unless it is `old`.
    pub async fn replace_erasure_record(
        &self,
        old: Option<&ErasureRecord>,
        new: Option<&ErasureRecord>,
    ) -> Result<bool, Failure> {
        record::replace(self.context(), old, new).await
    }

    /// Succeeds if this node has made its pass for the erasure `id`, and has received no replica
    /// since. Otherwise, the error says what it waits for. The result is that of
    /// [`Self::placement_and_installs_if_replicas_are_ready`].
    pub fn confirm_erasure_on_this_node(&self, id: u64) -> Result<(u64, u64), Failure> {
        let replicas = self.placement_and_installs_if_replicas_are_ready()?;
        let shards = self.ready_shard_storage();
        let is_purged = !shards.iter().any(|shard| shard.has_unpurged_deletions());
        let reason = match self.context().erasure.lock().clone() {
            Some(it) if (it.scope.id, it.scope.replicas) == (id, replicas) => match it.waits_for {
                None if is_purged => return Ok(replicas),
                waits_for => waits_for,
            },
            _ => None,
        };
        let reason = reason.unwrap_or_else(|| "it has yet to begin".to_owned());
        Err(Failure::unavailable(reason, RETRY_AFTER))
    }

    /// Describes the copies in this node's data directory that an erasure leaves alone, except the
    /// snapshots that began after `erased_ms`. Blocks.
    pub fn list_copies_beside_erasure(
        &self,
        erased_ms: Option<i64>,
    ) -> Result<Vec<String>, Failure> {
        copies::list(self.context(), erased_ms)
    }

    /// Returns the ids and names of the members that store no shards, but may queue samples.
    pub fn stateless_members(&self) -> Result<Vec<(NodeId, String)>, Failure> {
        let cluster = self.context().cluster_state()?;
        let members = cluster
            .members
            .iter()
            .filter(|(_, it)| !it.is_storage_node());
        Ok(members.map(|(id, it)| (*id, it.name.clone())).collect())
    }

    /// Returns the name of each snapshot for which cold objects are kept, with their hashes.
    pub fn pinned_cold_objects(&self) -> Result<Vec<(String, BTreeSet<u128>)>, Failure> {
        crate::node::snapshot_pins::list_pinned_hashes(self.context())
    }
}
