//! Decides which node keeps the usage ledger of each tenant.
//!
//! Writes call that node, so the meta group's leader shares the tenants among other storage nodes,
//! and lists these in the coordination store. Each list begins an epoch, with empty ledgers. The
//! leader keeps all ledgers itself while there is no other node.

use std::sync::Arc;
use std::time::Duration;

use model::{Failure, NodeId};
use replication::Replication;
use replication::coordination::Participant;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Limiter, TOPIC};
use crate::{
    RETRY_AFTER, decode_json_message, encode_json_message, upgrade_weak_ref_unless_node_is_stopping,
};

const KEY: &[u8] = b"limits/ledger-nodes";
/// Each shard reports to all ledger nodes, and the loss of any of them ends the epoch.
const MAX_NODES: usize = 16;
/// The interval between checks of whether this node has become the meta group's leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The period for which a ledger is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Epoch {
    /// The meta group's leader in this term keeps the ledger of all tenants.
    MetaTerm(u64),
    /// The nodes of the list with this number keep the ledgers.
    List(u64),
}

/// The nodes that keep ledgers. There is at least one.
#[derive(Debug)]
pub(super) struct LedgerNodes {
    pub(super) epoch: Epoch,
    pub(super) nodes: Vec<NodeId>,
}

impl LedgerNodes {
    pub(super) fn node_of_tenant(&self, tenant: &str) -> NodeId {
        self.nodes[(xxh3_64(tenant.as_bytes()) % self.nodes.len() as u64) as usize]
    }
}

/// The record in the coordination store.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct List {
    number: u64,
    /// Ids with their incarnations, because a restart empties a ledger.
    nodes: Vec<(u64, u64)>,
}

impl List {
    /// Returns the next list if this one cannot stay. It keeps the nodes that are still `eligible`.
    fn successor(&self, mut eligible: Vec<(u64, u64)>) -> Option<Self> {
        eligible.sort_unstable_by_key(|node| (!self.nodes.contains(node), *node));
        eligible.truncate(MAX_NODES);
        eligible.sort_unstable();
        (eligible != self.nodes).then_some(Self {
            number: self.number + 1,
            nodes: eligible,
        })
    }
}

impl Limiter {
    pub(super) fn ledger_nodes(&self) -> Result<Arc<LedgerNodes>, Failure> {
        if let Some(listed) = self.listed_ledger_nodes.load_full() {
            return Ok(listed);
        }
        let (leader, term) = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?
            .meta_leader()
            .ok_or_else(|| Failure::unavailable("the meta group has no leader", RETRY_AFTER))?;
        Ok(Arc::new(LedgerNodes {
            epoch: Epoch::MetaTerm(term),
            nodes: vec![leader],
        }))
    }

    /// Follows the list of ledger nodes until this node stops, and maintains it as the meta group's
    /// leader.
    pub(super) async fn follow_ledger_nodes(self: Arc<Self>) {
        let Some(coordinator) = self.replication.upgrade().map(|it| it.coordinator()) else {
            return;
        };
        // The offer only lists this node as running. Nothing depends on who gets the lease.
        drop(coordinator.offer_to_hold_lease(TOPIC));
        let running = coordinator.watch_lease_participants(TOPIC);
        let mut changes = coordinator.watch_changes_under(KEY);
        let mut has_failed = false;
        while let Some(replication) = self.replication.upgrade() {
            let running = running.borrow().clone();
            let outcome = self.update_ledger_nodes(replication, &running).await;
            if let (Err(error), false) = (&outcome, has_failed) {
                tracing::warn!(%error, "failed to update the nodes that track tenant limits");
            }
            has_failed = outcome.is_err();
            if let Ok(Err(_)) = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await {
                return;
            }
        }
    }

    async fn update_ledger_nodes(
        &self,
        replication: Arc<Replication>,
        running: &[Participant],
    ) -> Result<(), Failure> {
        let store = replication.coordinator();
        let stored = store.get(KEY)?;
        let list = stored.as_deref().map(decode_json_message).transpose()?;
        let list: List = list.unwrap_or_default();
        let listed = LedgerNodes {
            epoch: Epoch::List(list.number),
            nodes: list.nodes.iter().map(|(id, _)| NodeId(*id)).collect(),
        };
        (self.listed_ledger_nodes).store((!list.nodes.is_empty()).then(|| Arc::new(listed)));

        let leader = replication.node_id();
        if replication
            .meta_leader()
            .is_none_or(|(node, _)| node != leader)
        {
            return Ok(());
        }
        let eligible = (running.iter())
            .filter(|it| it.node != leader && replication.is_storage_node(it.node))
            .map(|it| (it.node.0, it.incarnation))
            .filter(|it| store.is_node_up_to_date(NodeId(it.0), list.nodes.contains(it)));
        let next = list.successor(eligible.collect());
        // A commit that waits for a quorum must not keep a stopped node's files open.
        drop(replication);
        if let Some(next) = next {
            let write = (KEY.to_vec(), Some(encode_json_message(&next)?));
            // After a conflict, the next check reads the newer list.
            store
                .compare_and_set(vec![(KEY.to_vec(), stored)], vec![write])
                .await?;
        }
        Ok(())
    }

    /// Lets other nodes keep the ledgers of this one, which is stopping.
    pub async fn hand_over_tenants(&self) {
        let Some(store) = self.replication.upgrade().map(|it| it.coordinator()) else {
            return;
        };
        let (withdrawn, ()) =
            tokio::join!(store.withdraw_lease_offer(TOPIC), self.save_daily_counts());
        if let Err(error) = withdrawn {
            tracing::info!(%error, "failed to hand over tenant limits; other nodes take them over once this node is unreachable");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_loss_or_restart_of_a_listed_node_changes_a_full_list() {
        let nodes = |ids: std::ops::Range<u64>| Vec::from_iter(ids.map(|id| (id, 1)));
        assert_eq!(List::default().successor(Vec::new()), None);
        let list = List::default().successor(nodes(10..50)).unwrap();
        assert_eq!((list.number, &list.nodes), (1, &nodes(10..26)));
        assert_eq!(list.successor(nodes(0..30)), None);

        let next = list.successor(nodes(11..50)).unwrap();
        assert_eq!((next.number, next.nodes), (2, nodes(11..27)));
        let restarted = [vec![(10, 2)], nodes(11..26)].concat();
        assert_eq!(list.successor(restarted.clone()).unwrap().nodes, restarted);
    }
}
