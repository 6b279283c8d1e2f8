//! The faults and operator actions that the production scenario runs. Each verifies that it took
//! effect, and leaves all nodes running.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;

use super::client::Api;
use super::config::merge_json;
use super::placement::{
    assert_all_replicas_are_leaders_or_followers, check_replica_in_each_zone, find_member,
};
use super::size_limit::RETENTION_INTERVAL_MS;
use super::wait::{now_ms, sleep_until_ms};
use super::workloads::history;
use super::{
    NODES, Production, ZONES, backups, cold_storage, erasure, expiry, import, recovery,
    second_region, split,
};
use crate::cluster::{CLUSTER_TIMEOUT, Cluster};

/// A fault or an operator action that the production scenario runs.
#[derive(Clone, Copy)]
pub struct Action {
    /// The name that selects the action in the `ISOBAR_PRODUCTION_ACTIONS` environment variable.
    pub name: &'static str,
    /// Whether each node needs a file system of its own, which requires root.
    pub needs_disks: bool,
    /// Whether the cluster needs cold storage, which is then on during the whole run.
    pub needs_bucket: bool,
    /// Whether the action is omitted from the schedule of `make test-slow`.
    pub soak_only: bool,
    pub(super) run: fn(&mut Production) -> Result<()>,
}

impl Action {
    const fn new(name: &'static str, run: fn(&mut Production) -> Result<()>) -> Self {
        Self {
            name,
            needs_disks: false,
            needs_bucket: false,
            soak_only: false,
            run,
        }
    }
}

/// The rolling restart with which every run starts. Only long runs repeat it.
pub(super) const ROLLING_RESTART: Action = Action {
    soak_only: true,
    ..Action::new("rolling-restart", restart_each_node)
};

/// All faults and operator actions of the production scenario.
pub const ACTIONS: &[Action] = &[
    ROLLING_RESTART,
    Action::new("zone-loss", kill_zone_without_space_to_rebuild_replicas),
    Action {
        soak_only: true,
        ..Action::new("zone-repair", kill_zone_with_space_to_rebuild_replicas)
    },
    Action::new("drain", drain_node),
    Action::new("replace", replace_node),
    Action::new("recover", recovery::lose_quorum_and_recover),
    Action::new("split", split::split_shards),
    Action::new("edit-config", roll_out_and_revert_retention_typo),
    Action {
        soak_only: true,
        ..Action::new("expire", expiry::shorten_and_revert_retention_rule)
    },
    Action {
        needs_disks: true,
        ..Action::new("full-disk", fill_disk)
    },
    Action::new("flip-bit", flip_bit_in_day_file),
    Action {
        needs_bucket: true,
        ..Action::new("bucket-outage", cold_storage::interrupt_bucket)
    },
    Action::new("erase", erasure::erase_series),
    Action::new("import", import::import_tenants_from_bucket),
    Action::new(
        "second-region",
        second_region::degrade_and_restore_network_between_regions,
    ),
    Action::new("restore", backups::run_restore_drill),
    Action::new(
        "restore-hold",
        backups::check_restored_node_holds_notifications,
    ),
];

fn restart_each_node(production: &mut Production) -> Result<()> {
    production.await_progress_and_verify_workloads()?;

    let first = production.random.below(NODES);
    for node in (first..NODES).chain(0..first) {
        production.cluster.stop_node(node)?;
        production.cluster.restart_stopped_nodes()?;
    }
    Ok(())
}

/// Kills the nodes of a zone and waits until the cluster considers them lost, so that their
/// replicas are due for repair.
fn kill_zone(production: &mut Production) -> Result<()> {
    let count_lost = |cluster: &mut Cluster| -> u64 {
        (0..NODES)
            .map(|node| {
                cluster.count_log_lines(node, "unreachable for too long and is considered lost")
            })
            .sum()
    };
    let zone = production.random.below(ZONES);
    let nodes: Vec<usize> = (0..NODES)
        .filter(|node| production.cluster.node_zone(*node) == Some(zone))
        .collect();
    let expected = count_lost(&mut production.cluster) + nodes.len() as u64;

    production.cluster.kill_nodes_simultaneously(&nodes)?;
    production.await_progress_and_verify_workloads()?;
    eventually("the zone is considered lost", || {
        ensure!(count_lost(&mut production.cluster) >= expected);
        Ok(())
    })
}

fn kill_zone_without_space_to_rebuild_replicas(production: &mut Production) -> Result<()> {
    // Wait until the lowered size limit is in force. It takes effect only while all nodes can
    // confirm that their data fits.
    sleep_until_ms(production.size_limit.retention_size_effective_time_ms());
    kill_zone(production)?;

    let api = production.random_node_api();
    let is_rebuilt = eventually("the repair waits for space or is complete", || {
        let status = api.cluster_status()?;
        if status["notes"].to_string().contains("waiting for space") {
            return Ok(false);
        }
        assert_all_replicas_are_leaders_or_followers(&status).map(|()| true)
    })?;
    if is_rebuilt {
        // Rebuilding is only correct if the replicas fit the size limit. Wait one retention
        // interval for the limit to be exceeded, and another for the shards to delete data.
        production.print_progress("the lost replicas were rebuilt despite the size limit");
        sleep_until_ms(now_ms() + 2 * RETENTION_INTERVAL_MS);
    }

    production.await_progress_and_verify_workloads()?;
    production.cluster.restart_stopped_nodes()
}

fn kill_zone_with_space_to_rebuild_replicas(production: &mut Production) -> Result<()> {
    production
        .size_limit
        .raise_retention_size_to_default(&production.cluster)?;
    kill_zone(production)?;

    let api = production.random_node_api();
    eventually("the replicas are rebuilt in the other zones", || {
        assert_all_replicas_are_leaders_or_followers(&api.cluster_status()?)
    })?;
    production.await_progress_and_verify_workloads()?;
    production.cluster.restart_stopped_nodes()
}

fn drain_node(production: &mut Production) -> Result<()> {
    let name = production.cluster.node_name(production.random.below(NODES));
    let api = production.random_node_api();
    ensure!(
        find_member(&api.cluster_status()?, name)?["replicas"] != 0,
        "node {name} has nothing to drain"
    );

    // Raise the size limit, because the other node of the zone has to hold all shards after the
    // drain.
    production
        .size_limit
        .raise_retention_size_to_default(&production.cluster)?;
    api.post_without_body(&format!("/api/v1/cluster/drain?node={name}"))?;

    // Rebalancing corrects a wrong placement later, so every intermediate state is checked.
    let status = eventually("the node is drained", || {
        let status = api.cluster_status()?;
        if check_replica_in_each_zone(&status).is_ok() {
            ensure!(find_member(&status, name)?["replicas"] == 0, "{status}");
            assert_all_replicas_are_leaders_or_followers(&status)?;
        }
        Ok(status)
    })?;
    check_replica_in_each_zone(&status)?;

    production.await_progress_and_verify_workloads()?;
    api.post_without_body(&format!("/api/v1/cluster/undrain?node={name}"))
        .map(drop)
}

fn replace_node(production: &mut Production) -> Result<()> {
    let node = production.random.below(NODES);
    let api = Api::for_node(&production.cluster, node);
    let old_id = api.cluster_status()?["node"].take();

    production.cluster.kill_node(node)?;
    production.cluster.replace_stopped_node(node)?;
    ensure!(
        api.cluster_status()?["node"] != old_id,
        "the replacement has the old node's id"
    );
    production.verify_workload_data(&api, now_ms())
}

/// Rolls out a change with a typo that would delete the long-term history, and reverts it within
/// `retention-delay`.
fn roll_out_and_revert_retention_typo(production: &mut Production) -> Result<()> {
    let original = production.config.document.to_string();
    let mistyped = original.replace(
        history::ARCHIVE_SELECTOR,
        &history::ARCHIVE_SELECTOR.replace("=~", "="),
    );
    let mut edited: Value = serde_json::from_str(&mistyped)?;
    merge_json(
        &mut edited,
        json!({
            "global": {"evaluation_interval": "30s"},
            "isobar": {"tenancy": {"limits": {"max_series": 200_000}}},
        }),
    );

    roll_out_config(production, &edited.to_string(), true)?;
    production.await_progress_and_verify_workloads()?;
    roll_out_config(production, &original, false)
}

fn roll_out_config(production: &mut Production, config: &str, deletes_history: bool) -> Result<()> {
    for node in 0..NODES {
        production.cluster.write_and_reload_config(node, config)?;
    }

    let api = production.random_node_api();
    eventually("the status shows whether a deletion is pending", || {
        let notes = api.cluster_status()?["notes"].to_string();
        ensure!(
            notes.contains("isobar.retention deletes") == deletes_history,
            "{notes}"
        );
        Ok(())
    })
}

fn fill_disk(production: &mut Production) -> Result<()> {
    /// The free space to leave on the disk: a third of `--storage.min-free`.
    const REMAINING_BYTES: u64 = 16 << 20;

    let node = production.random.below(NODES);
    let name = production.cluster.node_name(node);
    let api = Api::for_node(&production.cluster, node);
    let disk = production
        .cluster
        .disks
        .get(node)
        .context("the node has no disk of its own")?;

    disk.fill_disk_leaving_free_bytes(REMAINING_BYTES)?;
    eventually("the full node leads no shard", || {
        let status = api.cluster_status()?;
        let member = find_member(&status, name)?;
        ensure!(
            member["diskFull"] == true && member["leads"] == 0,
            "{member}"
        );
        Ok(())
    })?;
    production.await_progress_and_verify_workloads()?;

    production.cluster.disks[node].remove_filler_file()?;
    eventually("the node has space again", || {
        ensure!(api.scrape_node_metric_value("isobar_replication_disk_full")? == 0.0);
        Ok(())
    })
}

fn flip_bit_in_day_file(production: &mut Production) -> Result<()> {
    let node = production.random.below(NODES);
    // Kill the node before corrupting its file: a running node would keep serving the intact block
    // from its cache.
    production.cluster.kill_node(node)?;

    let files = history::list_day_files_of_history_workload(&production.cluster.data_dir(node))?;
    ensure!(!files.is_empty(), "the node has no day files");
    let path = &files[production.random.below(files.len())];
    let mut corrupt = std::fs::read(path)?;
    let middle = corrupt.len() / 2;
    corrupt[middle] ^= 1 << production.random.below(8);
    std::fs::write(path, &corrupt)?;

    production.cluster.restart_stopped_nodes()?;
    production.cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;

    // Queries detect the corruption. They may fail until it is repaired, but a wrong result fails
    // the test at once.
    let api = Api::for_node(&production.cluster, node);
    eventually("the corrupt file is replaced", || {
        let checked = production.verify_workload_data(&api, now_ms());
        let is_corrupt = path.try_exists()? && std::fs::read(path)? == corrupt;
        ensure!(
            checked.is_err() || !is_corrupt,
            "I17: {} is still corrupt",
            path.display()
        );
        Ok(checked)
    })?
}
