//! Checks that no replica runs, or counts as caught up, without its data.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use model::ReplicaId;
use openraft::rt::WatchReceiver as _;

use super::{CheckResult, RunOptions, World};
use crate::raft::encoding::new_log_id;
use crate::shard::catch_up::fetch_and_install_snapshot;
use crate::shard::start::start_replica;
use crate::sim::create_scratch_dir;

#[test]
fn replica_that_is_removed_while_it_starts_leaves_no_group() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_joining_node(), dir.path());
    world.bootstrap_cluster()?;
    world.start_node(3)?;
    world.await_convergence_and_verify_samples()?;

    let parts = world.nodes[2].running_node_components().unwrap();
    let (local, context) = (Arc::clone(&parts.local), Arc::clone(&parts.context));
    let (shard, group) = context.running_shards().remove(0);
    let replica = ReplicaId(group.id.0);
    let has_started = Arc::new(OnceLock::new());
    let result = Arc::clone(&has_started);
    world.nodes[2].spawn_on_runtime(async move {
        local.context.groups.write().remove(&replica.0);
        group.stop_and_drain(&local.context.raft.pool).await;
        let mut start = Box::pin(start_replica(&local, shard, replica, None));
        assert!(futures::poll!(&mut start).is_pending());
        while local.context.store.local_replica_id(shard).unwrap() == Some(replica) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        result.set(start.await.is_ok()).unwrap();
    });
    world.toggle_node_drain(0, 2);
    world.wait_until("the start ends", |_| has_started.get().is_some())?;

    assert_eq!(has_started.get(), Some(&false));
    assert!(!context.groups.read().contains_key(&replica.0));
    drop(context);
    world.await_convergence_and_verify_samples()
}

#[test]
fn snapshot_older_than_its_offer_is_rejected() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_three_nodes(), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;

    let from = world.nodes[0].node_id().unwrap();
    let local = Arc::clone(&world.nodes[1].running_node_components().unwrap().local);
    let failure = Arc::new(OnceLock::new());
    let result = Arc::clone(&failure);
    world.nodes[1].spawn_on_runtime(async move {
        let (_, group) = local.context.running_shards().remove(0);
        let metrics = group.raft().metrics().borrow_watched().clone();
        let offered = Some(new_log_id(metrics.current_term, 1 << 40));
        let installed = fetch_and_install_snapshot(&local, &group, from, metrics.vote, offered);
        result.set(installed.await.err()).unwrap();
    });
    world.wait_until("the transfer ends", |_| failure.get().is_some())?;

    let failure = failure.get().unwrap().as_ref().expect("it is rejected");
    assert!(failure.to_string().contains("older than the offered one"));
    Ok(())
}
