//! Simulated rolling upgrade: members of two versions serve together, and new formats are written only once all members
//! report support for them.

use std::sync::Arc;

use model::seam::Fence;
use parking_lot::Mutex;

use super::node::{ShutdownKind, SimNode};
use super::world::World;
use crate::node::moves;
use crate::shard::leader::fence;

impl World {
    /// Whether a shard's log has an entry that the version before does not know.
    fn has_new_entries(&self) -> bool {
        let parts = self.nodes.iter().filter_map(SimNode::parts);
        let mut groups = parts.flat_map(|parts| {
            let log = Arc::clone(&parts.context.log);
            parts.context.running_shards().into_iter().map(move |(_, group)| (Arc::clone(&log), group.id))
        });
        groups.any(|(log, group)| {
            let first = log.state(group).map_or(0, |state| state.first);
            let entries = log.read(group, first, u64::MAX, usize::MAX).unwrap_or_default();
            entries
                .iter()
                .any(|entry| entry.tag == 1 && entry.bytes.first().is_some_and(|version| *version > 2))
        })
    }

    /// Has a node put up a fence and move a copy to a node that has one; gives what it is told of the latter.
    fn try_what_is_new(&mut self) -> Result<String, String> {
        let parts = self.nodes[0].parts().cloned().ok_or("it has ended")?;
        let told: Arc<Mutex<Option<String>>> = Arc::default();
        let telling = Arc::clone(&told);
        self.nodes[0].spawn(async move {
            let put_up = fence(&parts.local, &Fence { buckets: vec![7], epoch: 1, from: 0 }).await;
            assert!(put_up.is_ok(), "a fence in calm: {put_up:?}");
            let moved = moves::move_copy(&parts.local, model::ShardId(1), "n0", "n1").await;
            *telling.lock() =
                Some(moved.map_or_else(|failure| failure.to_string(), |()| "it moves".to_owned()));
        });
        self.wait("it is answered", |_| told.lock().is_some())?;
        let told = told.lock().take();
        told.ok_or_else(|| "no response".to_owned())
    }

    /// Upgrades three nodes of which two begin with the version before. Fails unless all serve all the time.
    pub(super) fn upgrade(&mut self) -> Result<(), String> {
        for at in [1, 2] {
            self.nodes[at].set_older(true);
        }
        self.form()?;
        self.settle()?;
        let net = self.net.clone();
        for at in [1, 2] {
            let told = self.try_what_is_new()?;
            if !told.contains("once all nodes run this version") || self.has_new_entries() {
                return Err(format!("something new was written before all know it: {told}"));
            }
            self.let_pass(2000)?;
            self.nodes[at].end(&net, ShutdownKind::Kill);
            self.nodes[at].set_older(false);
            self.start(at)?;
            self.settle()?;
        }
        self.wait("all members say that they know it", |world| {
            let clusters = world.nodes.iter().filter_map(|node| node.parts()?.context.cluster.load_full());
            clusters.into_iter().all(|cluster| cluster.knows_moves())
        })?;
        let told = self.try_what_is_new()?;
        if !told.contains("has a replica") || !self.has_new_entries() {
            return Err(format!("what all know is not written: {told}"));
        }
        self.settle()
    }
}
