//! Tests the deletion of unneeded objects while replicas move and while the collector is frozen.

use anyhow::{Context as _, Result, ensure};
use testkit::bucket::{Fault, MockBucket, Operation};
use tests::cluster::run_cluster_command;

use super::deployment::*;
use super::mock::{day_objects_in, s3_config};
use crate::history::support::*;

#[test]
fn collection_keeps_needed_objects_while_replicas_move_and_the_collector_is_frozen() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), MockBucket::start()?);
    let mut cluster = Deployment::cluster(dir.path(), &s3_config(&bucket))?;
    let original_results = cluster.start_with_cold_history(&history)?;
    let original = day_objects_in(&bucket);

    // A day is rewritten, and its object becomes unneeded, while `d` replaces `c`.
    cluster.start(&["d"])?;
    history.delete_ten_minutes_of_samples(cluster.node(), 3)?;
    let expected = history.run_range_queries(cluster.node())?;
    ensure!(expected != original_results);
    // This starts the rewrite, and reports that it has to wait for a download.
    let response = post_json(cluster.node(), CLEAN_TOMBSTONES, "");
    ensure!(
        (response.as_ref().err()).is_none_or(|error| error.to_string().contains("cold storage")),
        "{response:?}"
    );
    run_cluster_command(cluster.node(), &["drain", "c"])?;
    run_cluster_command(cluster.node(), &["remove", "c"])?;
    cluster.take_node("c")?.kill()?;
    cluster.wait_until_healthy()?;
    cluster.clean_tombstones()?;
    cluster.wait_until("the rewritten day's object is replaced", |_| {
        let objects = day_objects_in(&bucket);
        Ok(objects.len() == FILES && objects != original)
    })?;
    cluster.wait_for_cold_files(FILES)?;
    let objects = day_objects_in(&bucket);
    let kept = original.keys().filter(|key| objects.contains_key(*key));
    ensure!(
        kept.count() >= FILES - 2,
        "the other days keep their objects: {original:?} {objects:?}"
    );
    cluster.verify_results_from_bucket(&history, &expected)?;

    freeze_collector_while_its_objects_become_needed_again(&mut cluster, &bucket)?;
    cluster.verify_results_from_bucket(&history, &expected)
}

fn freeze_collector_while_its_objects_become_needed_again(
    cluster: &mut Deployment,
    bucket: &MockBucket,
) -> Result<()> {
    let before = day_objects_in(bucket);
    bucket.set_fault(Some((Operation::Delete, Fault::LateRequest)));
    cluster.configure_cold_storage(OFF)?;
    cluster.wait_for_cold_files(0)?;
    cluster.wait_until("a deletion has begun", |_| Ok(bucket.victim().is_some()))?;
    let victim = bucket.victim().context("a collector")?;
    run_cluster_command(cluster.node(), &["transfer-leader", "1", &victim])?;
    let (name, collector) = cluster.nodes.remove_entry(&*victim).context("a node")?;
    collector.send_signal("STOP")?;

    cluster.configure_cold_storage(ON)?;
    cluster.wait_on_all_nodes("released objects are in use again", |node| {
        Ok(cold_metric(node, "files")? > 0.0)
    })?;
    let other = cluster.nodes.pop_last().context("a node")?;
    cluster.wait_until("the next collector misses the frozen node", |node| {
        Ok(has_problem(node, "collection")? || has_problem(&other.1, "collection")?)
    })?;
    ensure!(day_objects_in(bucket) == before);

    collector.send_signal("CONT")?;
    cluster.nodes.extend([(name, collector), other]);
    bucket.set_fault(None);
    cluster.configure_cold_storage(ON)?;
    cluster.wait_for_cold_files(FILES)?;
    cluster.wait_until("the deleted object is replaced", |_| {
        let objects = day_objects_in(bucket);
        Ok(objects.len() == FILES && objects != before)
    })
}
