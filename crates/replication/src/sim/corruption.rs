//! Simulated loss or corruption of a node's data. The data is rebuilt from peers, or left as it is
//! if there are none.

use storage::kv::Family;

use super::node::{ShutdownKind, SimNode};
use super::world::World;

/// The part of a replica's data that a scenario loses or corrupts.
#[derive(Clone, Copy, Debug)]
pub(super) enum LostPart {
    /// Corrupts an acknowledged WAL entry that is not flushed to the database yet.
    WalEntry,
    /// Deletes a whole storage page, which no checksum reveals.
    OnePage,
    /// Flips a bit in every storage page.
    AllPages,
    /// Flips bits in the shard's stored state records (as opposed to its pages of samples), while
    /// the node is down.
    ShardState,
}

impl LostPart {
    pub(super) const ALL: [Self; 4] = [
        Self::WalEntry,
        Self::OnePage,
        Self::AllPages,
        Self::ShardState,
    ];
}

/// A wall clock jump in milliseconds after which shards treat the current day as over.
const TWO_DAYS_MS: i64 = 2 * 86_400_000;
const VICTIM: usize = 1;

fn corruption_repair_count(node: &SimNode) -> u64 {
    node.running_node_components()
        .map_or(0, |parts| parts.context.metrics.corruption_repairs.get())
}

impl World {
    /// Fails if a replica was withdrawn as corrupt although no data was changed.
    pub(super) fn ensure_no_corruption_reported(&self) -> Result<(), String> {
        match self
            .nodes
            .iter()
            .find(|node| corruption_repair_count(node) > 0)
        {
            Some(node) => Err(format!(
                "I17: node {} reported intact data as corrupt",
                node.index
            )),
            None => Ok(()),
        }
    }

    /// Deletes or corrupts the given `part` of one node's data. Fails unless all replicas are
    /// intact afterwards and exactly one was rebuilt.
    pub(super) fn inject_data_loss_and_verify_repair(
        &mut self,
        part: LostPart,
    ) -> Result<(), String> {
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;

        let net = self.net.clone();
        match part {
            LostPart::WalEntry => {
                self.simulate_with_client_traffic(1000)?;
                self.nodes[VICTIM].kill_or_cut_power(&net, ShutdownKind::Kill);
                self.nodes[VICTIM].corrupt_wal_entry();
                self.start_node(VICTIM)?;
            }
            LostPart::OnePage | LostPart::AllPages | LostPart::ShardState => {
                self.nodes
                    .iter()
                    .for_each(|node| node.jump_wall_clock(TWO_DAYS_MS));
                // Write again after the clock jump, because a shard treats a past day as complete
                // only once it applies a later write.
                self.await_convergence_and_verify_samples()?;
                self.wait_until("pages are stored", |world| world.nodes[VICTIM].has_pages())?;
                self.wait_until("all replicas agree on the digest of the day", |world| {
                    world
                        .nodes
                        .iter()
                        .filter_map(SimNode::running_node_components)
                        .any(|parts| {
                            parts
                                .local
                                .digests
                                .has_day_digest_confirmed_by_all_replicas()
                        })
                })?;
                if self
                    .nodes
                    .iter()
                    .any(|node| corruption_repair_count(node) > 0)
                {
                    return Err("identical replicas were reported as diverged".to_owned());
                }

                match part {
                    LostPart::OnePage => self.nodes[VICTIM].delete_one_page(),
                    LostPart::AllPages => self.nodes[VICTIM].corrupt_records(Family::Pages),
                    LostPart::ShardState | LostPart::WalEntry => {
                        self.nodes[VICTIM].kill_or_cut_power(&net, ShutdownKind::Kill);
                        self.nodes[VICTIM].corrupt_records(Family::State);
                        self.start_node(VICTIM)?;
                    }
                }
            }
        }

        self.wait_until("the corrupt replica is withdrawn", |world| {
            corruption_repair_count(&world.nodes[VICTIM]) > 0
        })?;
        self.await_convergence_and_verify_samples()?;
        let withdrawn_counts: Vec<u64> = self.nodes.iter().map(corruption_repair_count).collect();
        if withdrawn_counts == [0, 1, 0] {
            Ok(())
        } else {
            Err(format!(
                "unexpected number of rebuilt replicas per node: {withdrawn_counts:?}"
            ))
        }
    }

    /// Corrupts the only replica of a shard. Fails unless the corruption is reported and the
    /// replica is kept.
    pub(super) fn verify_corrupt_sole_replica_is_kept(&mut self) -> Result<(), String> {
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;
        self.nodes[0].jump_wall_clock(TWO_DAYS_MS);
        self.await_convergence_and_verify_samples()?;
        self.wait_until("pages are stored", |world| world.nodes[0].has_pages())?;

        self.nodes[0].corrupt_records(Family::Pages);
        self.wait_until("the corruption is reported in the status", |world| {
            let messages = world.nodes[0]
                .running_node_components()
                .map(|parts| parts.local.corrupt.corruption_status_messages())
                .unwrap_or_default();
            messages
                .iter()
                .any(|line| line.contains("no other replica"))
        })?;

        for _ in 0..20 {
            self.simulate_with_client_traffic(500)?;
        }
        if corruption_repair_count(&self.nodes[0]) == 0 {
            Ok(())
        } else {
            Err("the only replica was withdrawn".to_owned())
        }
    }
}
