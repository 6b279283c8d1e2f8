//! Suspends this node's offers to hold leases while it is stalled or its storage has failed.
//!
//! Its replica of the meta group may be frozen then, so it would never learn that it has lost a
//! lease. It keeps the leases that no healthy node offers to hold.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;

use super::state::CoordinationState;
use super::{Coordinator, CoordinatorInner};

#[derive(Debug, Default)]
pub(super) struct Suspension {
    /// For each offer of this node that stands for work, the nodes that make it too.
    offered_by: BTreeMap<&'static str, Vec<NodeId>>,
    /// The offers that only show that this node is running.
    announcements: BTreeSet<&'static str>,
    pub(super) suspended: BTreeSet<&'static str>,
}

impl Suspension {
    pub(super) fn record_offers(
        &mut self,
        own: impl Iterator<Item = &'static str>,
        stored: &CoordinationState,
    ) {
        let with_nodes = |name: &'static str| {
            let offering =
                (stored.presence.iter()).filter(|(_, it)| it.offers.iter().any(|it| it == name));
            (name, offering.map(|(node, _)| *node).collect())
        };
        let work = own.filter(|name| !self.announcements.contains(name));
        self.offered_by = work.map(with_nodes).collect();
    }
}

impl CoordinatorInner {
    /// Suspends the offers that some substitute makes too, and resumes the others. Returns whether
    /// all are suspended.
    pub(crate) fn suspend_offers(&self, is_substitute: impl Fn(NodeId) -> bool) -> bool {
        let mut state = self.suspension.lock();
        let replaceable = (state.offered_by.iter())
            .filter(|(_, nodes)| nodes.iter().any(|it| is_substitute(*it)));
        let suspended = BTreeSet::from_iter(replaceable.map(|(name, _)| *name));
        if suspended != state.suspended {
            state.suspended = suspended;
            self.reconcile_now.notify_one();
        }
        state.suspended.len() == state.offered_by.len()
    }
}

impl Coordinator {
    /// Lists this node among the participants of `name` for as long as it does any work.
    pub fn announce_presence(&self, name: &'static str) {
        if let Ok(state) = self.upgrade_weak_handle() {
            state.suspension.lock().announcements.insert(name);
        }
        drop(self.offer_to_hold_lease(name));
    }
}
