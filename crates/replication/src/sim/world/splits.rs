//! Simulation runs that split shards under client traffic, with a fault at each step.

use std::sync::atomic::Ordering::Relaxed;

use model::ShardId;

use super::{CheckResult, RunOptions, World};
use crate::meta::{Cluster, replace_cluster_settings};
use crate::node::NodeParts;
use crate::raft::target::Target;
use crate::sim::create_scratch_dir;
use crate::sim::faults::{crash_node, cut_network_links_temporarily};
use crate::sim::node::{ShutdownKind, SimNode};

/// The largest number of splits in a run with random faults.
const MAX_RANDOM_SPLITS: usize = 4;
const PARENT: ShardId = ShardId(1);

/// What the first node has reached in the split of [`PARENT`].
#[derive(Clone, Copy, Debug)]
enum Step {
    Begun,
    Prepared,
    Committed,
    Frozen,
    Built,
    Elected,
    Finished,
}

impl Step {
    const ALL: [Self; 7] = [
        Self::Begun,
        Self::Prepared,
        Self::Committed,
        Self::Frozen,
        Self::Built,
        Self::Elected,
        Self::Finished,
    ];

    fn is_reached_on(self, parts: &NodeParts) -> bool {
        let context = &parts.context;
        let cluster = context.cluster_state().expect("the node is a member");
        let child = ShardId(PARENT.0 + 1);
        match self {
            Self::Begun => cluster.split.is_some(),
            Self::Prepared => parts.local.split_report.lock().prepared == Some((PARENT, 100)),
            Self::Committed => cluster.committed_split().is_some(),
            Self::Frozen => context.local_raft_group_of_shard(PARENT).is_some_and(|group| {
                matches!(group.state_machine(), Target::Shard(it) if it.split_index().is_some())
            }),
            Self::Built => matches!(context.store.local_replica_id(child), Ok(Some(_))),
            Self::Elected => (context.local_raft_group_of_shard(child))
                .is_some_and(|group| group.leader_term().is_some()),
            Self::Finished => cluster.map.is_retired(PARENT) && cluster.split.is_none(),
        }
    }
}

/// What happens to the first node that has reached a step, or to the others.
#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut,
    PowerCutOfAll,
    /// The next node is down for so long that the split continues or is cancelled without it.
    LongAbsenceOfAnother,
    Isolation,
    FullDiskOfAnother,
}

impl World {
    /// Requests one more shard through the node `via`, which may fail during faults.
    pub(crate) fn request_one_more_shard(&mut self, via: usize) {
        let Some(parts) = self.nodes[via].running_node_components().cloned() else {
            return;
        };
        let Some(cluster) = parts.context.cluster.load_full() else {
            return;
        };
        let count = cluster.wanted_shard_count() + 1;
        if count > self.options.shards as usize + MAX_RANDOM_SPLITS {
            return;
        }
        let settings = cluster.settings_with_changes(&[("shards".to_owned(), count.to_string())]);
        let command =
            replace_cluster_settings(&cluster.settings, &settings.expect("a valid count"));
        self.nodes[via].spawn_on_runtime(async move {
            let _ = parts.context.commit_meta_command(&command).await;
        });
    }

    /// Whether no split is in progress, and none is due. Small disks and drained nodes may make one
    /// wait for ever.
    pub(super) fn are_splits_settled(&self) -> bool {
        let is_settled = |cluster: &Cluster| {
            let may_wait = !self.options.disk_sizes.is_empty() || !cluster.drained.is_empty();
            cluster.split.is_none()
                && (may_wait || cluster.wanted_shard_count() == cluster.map.key_ranges().len())
        };
        self.cluster_states().iter().all(|it| is_settled(it))
    }

    fn with_many_series(options: RunOptions, dir: &std::path::Path) -> Self {
        let options = RunOptions {
            clients: 3,
            series_per_write: 8,
            ..options
        };
        Self::new(options, dir)
    }

    /// Requests two shards, and returns the first node that reaches `step`.
    fn split_until(&mut self, step: Step, on_tick: fn(&mut Self)) -> Result<usize, String> {
        self.bootstrap_cluster_with_flushed_samples()?;
        self.request_one_more_shard(0);
        let find = |world: &Self| {
            let mut nodes = world.nodes.iter().map(SimNode::running_node_components);
            nodes.position(|parts| parts.is_some_and(|parts| step.is_reached_on(parts)))
        };
        let is_reached = |world: &mut Self| find(world).is_some();
        self.wait_until_with_hook("the step is reached", is_reached, on_tick)?;
        Ok(find(self).expect("the step is reached"))
    }

    fn verify_shard_count(&mut self, count: usize) -> CheckResult {
        self.await_convergence_and_verify_samples()?;
        self.ensure_no_corruption_reported()?;
        match self.cluster_state_on(0).map.all_shards() {
            shards if shards.len() == count => Ok(()),
            shards => Err(format!("the shards are {shards:?}")),
        }
    }

    fn inject_fault_during_split(&mut self, step: Step, fault: Fault) -> CheckResult {
        let first = self.split_until(step, Self::issue_client_requests)?;
        let (nodes, another) = (0..self.nodes.len(), (first + 1) % self.nodes.len());
        match fault {
            Fault::PowerCut => crash_node(self, first, ShutdownKind::PowerCut, 700),
            Fault::PowerCutOfAll => {
                nodes.for_each(|node| crash_node(self, node, ShutdownKind::PowerCut, 300));
            }
            Fault::LongAbsenceOfAnother => {
                crash_node(self, another, ShutdownKind::PowerCut, 15_000)
            }
            Fault::Isolation => {
                let links = nodes.flat_map(|node| [(node, first), (first, node)]);
                cut_network_links_temporarily(self, links.collect(), 15_000);
            }
            Fault::FullDiskOfAnother => self.nodes[another].set_disk_full(true),
        }

        // A quorum is left, or soon back, so writes must continue.
        self.simulate_with_client_traffic(10_000)?;
        let acknowledged = self.history.acked;
        self.simulate_with_client_traffic(4000)?;
        if self.history.acked == acknowledged {
            return Err("no write is acknowledged".to_owned());
        }
        self.heal_all_faults()?;
        self.verify_shard_count(2)
    }
}

fn inject_fault_at_each_step(fault: Fault) {
    for step in Step::ALL {
        let dir = create_scratch_dir();
        let mut world = World::with_many_series(RunOptions::with_three_nodes(), dir.path());
        assert_eq!(
            world.inject_fault_during_split(step, fault),
            Ok(()),
            "{step:?}"
        );
    }
}

#[test]
fn split_survives_a_power_cut_of_one_node_at_each_step() {
    inject_fault_at_each_step(Fault::PowerCut);
}

#[test]
fn split_survives_a_power_cut_of_all_nodes_at_each_step() {
    inject_fault_at_each_step(Fault::PowerCutOfAll);
}

#[test]
fn split_survives_an_absent_node_at_each_step() {
    inject_fault_at_each_step(Fault::LongAbsenceOfAnother);
}

#[test]
fn split_survives_a_partition_at_each_step() {
    inject_fault_at_each_step(Fault::Isolation);
}

#[test]
fn split_survives_a_full_disk_at_each_step() {
    inject_fault_at_each_step(Fault::FullDiskOfAnother);
}

#[test]
fn recovery_from_one_survivor_succeeds_at_each_step_of_a_split() {
    for step in Step::ALL {
        let dir = create_scratch_dir();
        let mut world = World::with_many_series(RunOptions::with_three_nodes(), dir.path());
        // Without writes, because the survivor might lack the latest ones.
        let survivor = world.split_until(step, |_| {}).unwrap();
        let lost = [1, 2].map(|offset| (survivor + offset) % 3);
        let recovered = world.lose_nodes_and_recover(&lost);
        assert_eq!(
            recovered.and_then(|_| world.verify_shard_count(2)),
            Ok(()),
            "{step:?}"
        );
    }
}

#[test]
fn automatic_shard_count_follows_the_nodes() -> CheckResult {
    let dir = create_scratch_dir();
    let options = RunOptions {
        nodes: 5,
        ..RunOptions::with_three_nodes()
    };
    let mut world = World::with_many_series(options, dir.path());
    world.bootstrap_cluster()?;
    world.change_cluster_setting("shards", "auto")?;
    for nodes in 3..=5 {
        world.start_node(nodes - 1)?;
        let has_grown =
            |world: &mut World| world.cluster_state_on(0).map.key_ranges().len() == 2 * nodes;
        world.wait_until_with_hook(
            "the shards are split",
            has_grown,
            World::issue_client_requests,
        )?;
    }
    world.verify_shard_count(10)
}

#[test]
fn split_is_cancelled_while_a_replica_is_absent_and_starts_again() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::with_many_series(RunOptions::with_three_nodes(), dir.path());
    let first = world.split_until(Step::Begun, World::issue_client_requests)?;
    crash_node(&mut world, (first + 1) % 3, ShutdownKind::PowerCut, 30_000);
    world.simulate_with_client_traffic(20_000)?;
    let cluster = world.cluster_state_on(first);
    assert_eq!(
        (&cluster.split, cluster.map.all_shards()),
        (&None, vec![PARENT])
    );
    world.heal_all_faults()?;
    world.verify_shard_count(2)
}

#[test]
fn split_waits_for_disk_space() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::with_many_series(RunOptions::with_three_nodes(), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;
    let parts = world.nodes[1].running_node_components().cloned();
    let parts = parts.expect("the node is running");
    let set_disk_size = |bytes| (parts.context.config.simulated_disk).store(bytes, Relaxed);
    set_disk_size(parts.context.store.disk_bytes() + 1);
    world.request_one_more_shard(0);
    world.simulate_with_client_traffic(15_000)?;

    let cluster = world.cluster_state_on(0);
    assert_eq!(
        (&cluster.split, cluster.map.all_shards()),
        (&None, vec![PARENT])
    );
    assert!(parts.local.split_report.lock().missing_bytes > 0);
    set_disk_size(1 << 40);
    drop(parts);
    world.verify_shard_count(2)
}
