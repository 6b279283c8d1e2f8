//! The erasure of deleted samples from the files of the storage nodes.
//!
//! A deletion stores a request; see `keys`. The crate `erasure` makes each storage node run a `pass`
//! over its own files for it, and finds out when all have done so.

mod copies;
mod keys;
pub(crate) mod pass;

use std::collections::BTreeSet;

use model::{Failure, NodeId};

pub use self::keys::{ErasureKeys, ErasureRequest};
use crate::Replication;
use crate::error::RETRY_AFTER;

impl Replication {
    /// Returns the keys of this cluster's erasures in the coordination store.
    pub fn erasure_keys(&self) -> Result<ErasureKeys, Failure> {
        ErasureKeys::of(self.context())
    }

    /// Requests an erasure of everything that has been deleted so far, most recently at `time_ms`.
    pub async fn request_erasure(&self, time_ms: i64) -> Result<(), Failure> {
        keys::write_request(self.context(), time_ms).await
    }

    /// Succeeds if this node has made its pass for the request `id`, and has received no replica
    /// since. Otherwise, the error says what it waits for. The result is that of
    /// [`Self::placement_and_installs_if_replicas_are_ready`].
    pub fn confirm_erasure_on_this_node(&self, id: u64) -> Result<(u64, u64), Failure> {
        let replicas = self.placement_and_installs_if_replicas_are_ready()?;
        let reason = match self.context().erasure.lock().clone() {
            Some(it) if (it.scope.id, it.scope.replicas) == (id, replicas) => match it.waits_for {
                None => return Ok(replicas),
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
