//! The faults and operator actions of the schedule. Each verifies that it took effect, and leaves all nodes running.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::client::Api;
use super::config::merge;
use super::placement::{check_replicas, check_zones, find_member};
use super::size_limit::RETENTION_INTERVAL_MS;
use super::wait::{now_ms, observe_until, wait_for};
use super::workloads::history;
use super::{NODES, Production, ZONES, backups, expiry, recovery, second_region};
use crate::cluster::{CLUSTER_TIMEOUT, Cluster};

/// A step of the schedule.
#[derive(Clone, Copy)]
pub struct Action {
    /// Selects the action in `ISOBAR_PRODUCTION_ACTIONS`.
    pub name: &'static str,
    /// Whether each node needs a file system of its own, which requires root.
    pub needs_disks: bool,
    /// Whether the action is omitted from the schedule of `make test`.
    pub soak_only: bool,
    pub(super) run: fn(&mut Production) -> Result<()>,
}

impl Action {
    const fn new(name: &'static str, run: fn(&mut Production) -> Result<()>) -> Self {
        Self { name, needs_disks: false, soak_only: false, run }
    }
}

/// The action that starts every run. Only long runs repeat it.
pub(super) const ROLLING_RESTART: Action =
    Action { soak_only: true, ..Action::new("rolling-restart", restart_each_node) };

/// All actions.
pub const ACTIONS: &[Action] = &[
    ROLLING_RESTART,
    Action::new("zone-loss", lose_zone_without_space),
    Action { soak_only: true, ..Action::new("zone-repair", lose_zone_with_space) },
    Action::new("drain", drain_node),
    Action::new("replace", replace_node),
    Action::new("recover", recovery::lose_quorum_and_recover),
    Action::new("edit-config", edit_and_revert_config),
    Action { soak_only: true, ..Action::new("expire", expiry::shorten_and_revert_rule) },
    Action { needs_disks: true, ..Action::new("full-disk", fill_disk) },
    Action::new("flip-bit", flip_bit),
    Action::new("second-region", second_region::degrade_and_restore),
    Action::new("restore", backups::run_restore_drill),
    Action { soak_only: true, ..Action::new("restore-hold", backups::run_restore_without_senders) },
];

fn restart_each_node(production: &mut Production) -> Result<()> {
    production.checkpoint()?;

    let first = production.random.below(NODES);
    for node in (first..NODES).chain(0..first) {
        production.cluster.stop(node)?;
        production.cluster.restart_stopped()?;
    }
    Ok(())
}

/// Kills the nodes of a zone and waits until their repair is due.
fn kill_zone(production: &mut Production) -> Result<()> {
    let count_lost = |cluster: &mut Cluster| -> u64 {
        (0..NODES)
            .map(|node| cluster.count_log_lines(node, "unreachable for too long and is considered lost"))
            .sum()
    };
    let zone = production.random.below(ZONES);
    let nodes: Vec<usize> = (0..NODES).filter(|node| production.cluster.zone(*node) == Some(zone)).collect();
    let expected = count_lost(&mut production.cluster) + nodes.len() as u64;

    production.cluster.kill_together(&nodes)?;
    production.checkpoint()?;
    wait_for("the zone is considered lost", || {
        ensure!(count_lost(&mut production.cluster) >= expected);
        Ok(())
    })
}

fn lose_zone_without_space(production: &mut Production) -> Result<()> {
    // A lower limit takes effect only while all nodes can confirm that their data fits.
    observe_until(production.size_limit.effective_ms());
    kill_zone(production)?;

    let api = production.random_api();
    let is_rebuilt = wait_for("the repair waits for space or is complete", || {
        let status = api.status()?;
        if status["notes"].to_string().contains("waiting for space") {
            return Ok(false);
        }
        check_replicas(&status).map(|()| true)
    })?;
    if is_rebuilt {
        // A rebuild is only correct if the replicas fit. Wait one interval to exceed the limit, and
        // one for the shards to delete.
        production.print_progress("the lost replicas were rebuilt despite the size limit");
        observe_until(now_ms() + 2 * RETENTION_INTERVAL_MS);
    }

    production.checkpoint()?;
    production.cluster.restart_stopped()
}

fn lose_zone_with_space(production: &mut Production) -> Result<()> {
    production.size_limit.relax(&production.cluster)?;
    kill_zone(production)?;

    let api = production.random_api();
    wait_for("the replicas are rebuilt in the other zones", || check_replicas(&api.status()?))?;
    production.checkpoint()?;
    production.cluster.restart_stopped()
}

fn drain_node(production: &mut Production) -> Result<()> {
    let name = production.cluster.name(production.random.below(NODES));
    let api = production.random_api();
    ensure!(find_member(&api.status()?, name)?["replicas"] != 0, "node {name} has nothing to drain");

    // The other node of the zone has to hold all shards.
    production.size_limit.relax(&production.cluster)?;
    api.post(&format!("/api/v1/cluster/drain?node={name}"))?;

    // Rebalancing corrects a wrong placement later, so every intermediate state is checked.
    let status = wait_for("the node is drained", || {
        let status = api.status()?;
        if check_zones(&status).is_ok() {
            ensure!(find_member(&status, name)?["replicas"] == 0, "{status}");
            check_replicas(&status)?;
        }
        Ok(status)
    })?;
    check_zones(&status)?;

    production.checkpoint()?;
    api.post(&format!("/api/v1/cluster/undrain?node={name}")).map(drop)
}

fn replace_node(production: &mut Production) -> Result<()> {
    let node = production.random.below(NODES);
    let api = Api::for_node(&production.cluster, node);
    let old_id = api.status()?["node"].take();

    production.cluster.kill(node)?;
    production.cluster.replace(node)?;
    ensure!(api.status()?["node"] != old_id, "the replacement has the old node's id");
    production.check_workloads(&api, now_ms())
}

/// Rolls out a change with a typo that would delete the long-term history, and reverts it within `retention-delay`.
fn edit_and_revert_config(production: &mut Production) -> Result<()> {
    let original = production.config.document.to_string();
    let mistyped = original.replace(history::ARCHIVE_SELECTOR, &history::ARCHIVE_SELECTOR.replace("=~", "="));
    let mut edited: Value = serde_json::from_str(&mistyped)?;
    merge(
        &mut edited,
        json!({
            "global": {"evaluation_interval": "30s"},
            "isobar": {"tenancy": {"limits": {"max_series": 200_000}}},
        }),
    );

    roll_out_config(production, &edited.to_string(), true)?;
    production.checkpoint()?;
    roll_out_config(production, &original, false)
}

fn roll_out_config(production: &mut Production, config: &str, deletes_history: bool) -> Result<()> {
    for node in 0..NODES {
        production.cluster.configure(node, config)?;
    }

    let api = production.random_api();
    wait_for("the status shows whether a deletion is pending", || {
        let notes = api.status()?["notes"].to_string();
        ensure!(notes.contains("isobar.retention deletes") == deletes_history, "{notes}");
        Ok(())
    })
}

fn fill_disk(production: &mut Production) -> Result<()> {
    /// A third of `--storage.min-free`.
    const REMAINING_BYTES: u64 = 16 << 20;

    let node = production.random.below(NODES);
    let name = production.cluster.name(node);
    let api = Api::for_node(&production.cluster, node);
    let disk = production.cluster.disks.get(node).context("the node has no disk of its own")?;

    disk.fill_except(REMAINING_BYTES)?;
    wait_for("the full node leads no shard", || {
        let status = api.status()?;
        let member = find_member(&status, name)?;
        ensure!(member["diskFull"] == true && member["leads"] == 0, "{member}");
        Ok(())
    })?;
    production.checkpoint()?;

    production.cluster.disks[node].remove_filler()?;
    wait_for("the node has space again", || {
        ensure!(api.metric("isobar_replication_disk_full")? == 0.0);
        Ok(())
    })
}

fn flip_bit(production: &mut Production) -> Result<()> {
    let node = production.random.below(NODES);
    // A running node would keep serving the intact block from its cache.
    production.cluster.kill(node)?;

    let files = history::day_files(&production.cluster.data_dir(node))?;
    ensure!(!files.is_empty(), "the node has no day files");
    let path = &files[production.random.below(files.len())];
    let mut corrupt = std::fs::read(path)?;
    let middle = corrupt.len() / 2;
    corrupt[middle] ^= 1 << production.random.below(8);
    std::fs::write(path, &corrupt)?;

    production.cluster.restart_stopped()?;
    production.cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;

    // Queries detect the corruption. They may fail until it is repaired, but a wrong result ends the wait.
    let api = Api::for_node(&production.cluster, node);
    wait_for("the corrupt file is replaced", || {
        let checked = production.check_workloads(&api, now_ms());
        let is_corrupt = path.try_exists()? && std::fs::read(path)? == corrupt;
        ensure!(checked.is_err() || !is_corrupt, "I17: {} is still corrupt", path.display());
        Ok(checked)
    })?
}
