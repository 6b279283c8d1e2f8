//! Simulation runs that check how a leader keeps and confirms its leadership.

use tokio::sync::oneshot;

use super::{CheckResult, World};

impl World {
    /// Delays every response by more than a heartbeat interval, as a lack of CPU does. Fails unless
    /// the groups wake from hibernation and acknowledge writes.
    pub(crate) fn check_late_responses_do_not_stop_writes(&mut self) -> CheckResult {
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;

        self.net.set_extra_packet_delay(Some((150, 200)));
        self.simulate_without_clients(3_000)?;
        let before = self.history.acked;
        self.simulate_with_client_traffic(10_000)?;
        let acknowledged = self.history.acked - before;
        if acknowledged < 10 {
            return Err(format!("only {acknowledged} writes were acknowledged"));
        }

        self.net.heal_faults();
        self.await_convergence_and_verify_samples()
    }

    /// Isolates a shard's leader until it is replaced, and starts a read on it as the network heals.
    /// Fails if it returns a read index.
    pub(crate) fn check_replaced_leader_serves_no_read(&mut self) -> CheckResult {
        self.bootstrap_cluster()?;
        self.await_convergence_and_verify_samples()?;
        self.simulate_without_clients(1_000)?;

        let leader = self.nodes.iter().find_map(|node| {
            let local = &node.running_node_components()?.local;
            let mut shards = local.ready_shards().into_iter();
            let (shard, _) = shards.find(|(_, handle)| handle.group.leader_term().is_some())?;
            Some((node.index, std::sync::Arc::clone(local), shard))
        });
        let (old_leader, local, shard) = leader.ok_or("no shard has a leader")?;
        for other in (0..self.nodes.len()).filter(|other| *other != old_leader) {
            self.net.set_link_partitioned(old_leader, other, true);
            self.net.set_link_partitioned(other, old_leader, true);
        }
        self.simulate_without_clients(8_000)?;

        let leaders = self.nodes.iter().filter_map(|node| {
            let replica = node.running_node_components()?.local.ready_replica(shard)?;
            replica.group.leader_term()
        });
        if leaders.count() != 2 {
            return Err(
                "expected a new leader, and an old one that does not know of it".to_owned(),
            );
        }

        self.net.heal_faults();
        let (sender, mut result) = oneshot::channel();
        self.nodes[old_leader].spawn_on_runtime(async move {
            let index = local.read_index_as_leader(shard).await;
            sender.send(index).expect("the scenario waits for the read");
        });
        self.simulate_without_clients(3_000)?;
        match result.try_recv().map_err(|error| error.to_string())? {
            Ok(index) => Err(format!(
                "I5 stale: a replaced leader returned the read index {index}"
            )),
            Err(_) => Ok(()),
        }
    }

    /// Fails the WAL of a lease holder, which keeps responding. Fails unless another node takes over.
    pub(crate) fn check_failed_node_loses_its_lease(&mut self) -> CheckResult {
        for node in &mut self.nodes {
            node.acknowledged_counts = Some(std::sync::Arc::clone(&self.acknowledged_counts));
        }
        self.bootstrap_cluster()?;
        self.simulate_without_clients(3_000)?;
        let parts = self.nodes[0]
            .running_node_components()
            .ok_or("node 0 is down")?;
        let coordinator =
            crate::coordination::Coordinator(std::sync::Arc::downgrade(&parts.coordinator));
        let holder = coordinator.lease_holder(crate::sim::lease::LEASE_NAME);
        let victim =
            (self.nodes.iter().position(|it| it.node_id() == holder)).ok_or("no holder")?;

        self.nodes[victim].fail_next_sync();
        self.wait_until("the WAL fails", |world| {
            world.nodes[victim].has_wal_failed()
        })?;
        let handovers = |world: &Self| world.acknowledged_counts.lock().lease_handover_count();
        let before = handovers(self);
        self.wait_until("another node uses the lease", |world| {
            handovers(world) > before
        })
    }

    fn simulate_without_clients(&mut self, ms: u64) -> CheckResult {
        let until = self.now + ms;
        while self.now < until {
            self.tick_and_check_invariants()?;
        }
        Ok(())
    }
}
