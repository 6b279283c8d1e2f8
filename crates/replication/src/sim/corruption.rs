//! Simulated loss or corruption of a node's data. The data is rebuilt from peers, or left as it is if there are none.

use storage::kv::Family;

use super::node::{ShutdownKind, SimNode};
use super::world::World;

/// The part of a replica's data that a scenario loses or corrupts.
#[derive(Clone, Copy, Debug)]
pub(super) enum LostPart {
    /// An acknowledged WAL entry that is not flushed to the database yet.
    Entry,
    /// A whole page, whose loss no checksum reveals.
    Page,
    /// A flipped bit in every page.
    Pages,
    /// Flipped bits in the shard state stored beside the pages, while the node is down.
    State,
}

impl LostPart {
    pub(super) const ALL: [Self; 4] = [Self::Entry, Self::Page, Self::Pages, Self::State];
}

/// A clock jump in milliseconds that is large enough to complete the current day.
const TWO_DAYS_MS: i64 = 2 * 86_400_000;
const VICTIM: usize = 1;

fn withdrawn_replica_count(node: &SimNode) -> u64 {
    node.parts().map_or(0, |parts| parts.context.metrics.corruption_repairs.get())
}

impl World {
    /// Fails if a replica was withdrawn as corrupt although no data was changed.
    pub(super) fn expect_no_corruption(&self) -> Result<(), String> {
        match self.nodes.iter().find(|node| withdrawn_replica_count(node) > 0) {
            Some(node) => Err(format!("I17: node {} took sound data for damaged", node.index)),
            None => Ok(()),
        }
    }

    /// Loses or corrupts `part` of one node's data. Fails unless all replicas are intact afterwards
    /// and exactly one was rebuilt.
    pub(super) fn lose_data_and_repair(&mut self, part: LostPart) -> Result<(), String> {
        self.bootstrap_cluster()?;
        self.settle_and_verify()?;

        let net = self.net.clone();
        match part {
            LostPart::Entry => {
                self.run_with_clients(1000)?;
                self.nodes[VICTIM].crash(&net, ShutdownKind::Kill);
                self.nodes[VICTIM].corrupt_wal_entry();
                self.start_node(VICTIM)?;
            }
            LostPart::Page | LostPart::Pages | LostPart::State => {
                self.nodes.iter().for_each(|node| node.jump_wall_clock(TWO_DAYS_MS));
                // The next writes show the shards that the day is complete.
                self.settle_and_verify()?;
                self.wait_until("pages are stored", |world| world.nodes[VICTIM].has_pages())?;
                self.wait_until("all agree on what the day holds", |world| {
                    world
                        .nodes
                        .iter()
                        .filter_map(SimNode::parts)
                        .any(|parts| parts.local.digests.has_agreed_day())
                })?;
                if self.nodes.iter().any(|node| withdrawn_replica_count(node) > 0) {
                    return Err("equal copies were taken for different".to_owned());
                }

                match part {
                    LostPart::Page => self.nodes[VICTIM].lose_page(),
                    LostPart::Pages => self.nodes[VICTIM].corrupt_records(Family::Pages),
                    LostPart::State | LostPart::Entry => {
                        self.nodes[VICTIM].crash(&net, ShutdownKind::Kill);
                        self.nodes[VICTIM].corrupt_records(Family::State);
                        self.start_node(VICTIM)?;
                    }
                }
            }
        }

        self.wait_until("the copy steps out", |world| withdrawn_replica_count(&world.nodes[VICTIM]) > 0)?;
        self.settle_and_verify()?;
        let withdrawn_counts: Vec<u64> = self.nodes.iter().map(withdrawn_replica_count).collect();
        if withdrawn_counts == [0, 1, 0] {
            Ok(())
        } else {
            Err(format!("copies were made anew: {withdrawn_counts:?}"))
        }
    }

    /// Corrupts the only replica of a shard. Fails unless the corruption is reported and the
    /// replica is kept.
    pub(super) fn corrupt_sole_replica(&mut self) -> Result<(), String> {
        self.bootstrap_cluster()?;
        self.settle_and_verify()?;
        self.nodes[0].jump_wall_clock(TWO_DAYS_MS);
        self.settle_and_verify()?;
        self.wait_until("pages are stored", |world| world.nodes[0].has_pages())?;

        self.nodes[0].corrupt_records(Family::Pages);
        self.wait_until("it is said", |world| {
            let messages =
                world.nodes[0].parts().map(|parts| parts.local.corrupt.status_messages()).unwrap_or_default();
            messages.iter().any(|line| line.contains("no other replica"))
        })?;

        for _ in 0..20 {
            self.run_with_clients(500)?;
        }
        if withdrawn_replica_count(&self.nodes[0]) == 0 {
            Ok(())
        } else {
            Err("the only copy was given up".to_owned())
        }
    }
}
