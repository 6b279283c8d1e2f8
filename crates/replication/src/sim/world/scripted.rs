//! Simulation runs with one scripted scenario instead of random faults: leader balancing, a
//! diverged replica, and a stale disk.

use std::collections::BTreeMap;

use model::LogIndex;

use super::{CheckResult, World};
use crate::sim::node::{ShutdownKind, SimNode};

impl World {
    /// Checks that leaderships spread evenly over nodes that each have only some of the shards, and
    /// then stop moving.
    pub(crate) fn check_leader_balancing(&mut self) -> CheckResult {
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;

        let leaders = |world: &Self| {
            let nodes = world
                .nodes
                .iter()
                .filter_map(SimNode::running_node_components)
                .map(|parts| {
                    let led = parts
                        .context
                        .running_shards()
                        .into_iter()
                        .filter(|(_, group)| group.leader_term().is_some());
                    led.map(|(shard, group)| (shard, group.leader_term()))
                        .collect()
                });
            nodes.collect::<Vec<BTreeMap<_, _>>>()
        };

        let shards = self.options.shards as usize;
        self.wait_until("every shard has a leader", |world| {
            leaders(world).iter().map(BTreeMap::len).sum::<usize>() == shards
        })?;

        for _ in 0..120 {
            self.simulate_with_client_traffic(500)?;
        }
        let before = leaders(self);
        for _ in 0..60 {
            self.simulate_with_client_traffic(500)?;
        }
        let after = leaders(self);

        if before != after {
            return Err(format!(
                "leaderships still move: {before:?}, then {after:?}"
            ));
        }
        let is_balanced = after.iter().all(|led| (1..=3).contains(&led.len()));
        if is_balanced {
            Ok(())
        } else {
            Err(format!("leaderships are not spread: {after:?}"))
        }
    }

    /// Makes one replica, the leader or a follower, apply an entry that no other replica has. Fails
    /// unless it is quarantined and then equals the others again, even though its node loses power
    /// in between.
    pub(crate) fn check_diverged_replica_is_rebuilt(
        &mut self,
        victim_is_leader: bool,
    ) -> CheckResult {
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;

        self.skip_tick_checks = true;
        let victim = self.nodes.iter().find_map(|node| {
            let (_, handle) = node
                .running_node_components()?
                .local
                .ready_shards()
                .into_iter()
                .find(|(_, h)| h.group.leader_term().is_some() == victim_is_leader)?;
            Some((node.index, handle))
        });
        let (victim_index, handle) = victim.ok_or("no replica has the requested role")?;

        // Make the chosen replica diverge by applying a different retention cutoff than the others
        // at one log index. Later entries remain valid for both states. The leader builds the
        // correct entry first, before any replica has diverged.
        let leader = self.nodes.iter().find_map(|node| {
            let led = node
                .running_node_components()?
                .local
                .ready_shards()
                .into_iter();
            led.filter_map(|(_, led)| Some((node.index, led.group.leader_term()?, led)))
                .next()
        });
        let (leader_index, term, leader_handle) = leader.ok_or("the shard has no leader")?;
        let correct_entry = leader_handle.shard.build_retention_floor_entry(1, 1);

        let (index, mark) = handle.shard.applied_raft_state();
        let diverging_entry = handle.shard.build_retention_floor_entry(2, 1);
        let applied = handle
            .shard
            .apply_entry(LogIndex(index.0 + 1), &diverging_entry, &mark);
        applied.map_err(|error| error.to_string())?;
        drop(handle);
        self.nodes[leader_index].spawn_on_runtime(async move {
            leader_handle
                .propose_maintenance_entry(term, correct_entry)
                .await
                .expect("the proposal succeeds without faults");
        });

        let is_quarantined = |world: &Self| {
            let status = world.nodes[victim_index]
                .running_node_components()
                .map(|parts| crate::shard::status::local_node_status(&parts.local));
            status.is_some_and(|status| {
                status
                    .replicas
                    .values()
                    .any(|view| view.quarantined && view.failed)
            })
        };
        self.wait_until("the diverged replica is quarantined", |world| {
            is_quarantined(world)
        })?;

        let parts = self.nodes[victim_index]
            .running_node_components()
            .ok_or("the node has stopped")?;
        if crate::shard::readiness::unready_reason(&parts.local)
            .is_none_or(|reason| !reason.contains("quarantine"))
        {
            return Err(
                "the node does not report the quarantine as its reason for being unready"
                    .to_owned(),
            );
        }
        if parts.local.ready_shards().iter().any(|(_, h)| {
            h.shard
                .series_reader()
                .label_names(&crate::node_test::select_all_request(), 0)
                .is_ok()
        }) {
            return Err("the quarantined replica still serves reads".to_owned());
        }

        let differing = parts.context.metrics.differing_replicas.get();
        if differing != 1 {
            return Err(format!(
                "{differing} diverged replicas in the metric instead of 1"
            ));
        }

        self.nodes[victim_index].kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
        self.start_node(victim_index)?;
        self.await_convergence_and_verify_samples()?;
        if is_quarantined(self) {
            return Err("the replica is still quarantined".to_owned());
        }

        let parts = self.nodes[victim_index]
            .running_node_components()
            .ok_or("the node has stopped")?;
        let saved = std::fs::read_dir(parts.context.data_dir.dir().join("quarantine"))
            .map_err(|e| e.to_string())?;
        let saved: Vec<_> = saved
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .collect();
        match saved.as_slice() {
            [name] if name.starts_with("state-") => Ok(()),
            _ => Err(format!(
                "expected one saved state in the quarantine directory, found: {saved:?}"
            )),
        }
    }

    /// Restores a node's disk to a state from before writes that it acknowledged together with a
    /// second node, the witness, while the third was down. Then the witness stops and the third
    /// node returns. Fails if any acknowledged write is missing, then or later.
    pub(crate) fn check_restoring_stale_disk_loses_no_writes(
        &mut self,
        trusts_disk: bool,
    ) -> CheckResult {
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;

        let [stale, witness, lagging] = [0, 1, 2];
        self.nodes[stale].trusts_disk = trusts_disk;
        self.nodes[stale].kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
        let backup = self.nodes[stale].back_up_disk();
        self.start_node(stale)?;
        self.await_convergence_and_verify_samples()?;

        self.nodes[lagging].kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
        let acked = self.history.acked;
        self.simulate_with_client_traffic(10_000)?;
        if self.history.acked < acked + 10 {
            return Err(format!(
                "only {} writes were acknowledged by two of the three nodes",
                self.history.acked - acked
            ));
        }

        self.nodes[stale].kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
        self.nodes[stale].restore_disk(backup);
        self.backup = Some((stale, None));
        self.nodes[witness].kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
        self.start_node(stale)?;
        self.start_node(lagging)?;
        // Run long enough for the two running nodes to elect a leader and serve reads.
        self.simulate_with_client_traffic(10_000)?;

        self.start_node(witness)?;
        self.await_convergence_and_verify_samples()?;
        match self.nodes[stale].stale_disk_detection_count() {
            0 => Err("the stale disk was not detected".to_owned()),
            _ => Ok(()),
        }
    }
}
