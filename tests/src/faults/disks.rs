//! Disk fault scenarios: full disks, power loss, and I/O errors in fsync, reads, renames or all
//! writes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testkit::http::Client;
use testkit::node::LaunchOptions;

use super::{
    fetch_node_metric_value, run_workload_for_jittered_duration, run_workload_until_condition,
    wait_for_injected_syscalls, wait_for_load_progress,
};
use crate::scenario::{Scenario, all_test_cluster_shard_ids};
use crate::trace::{SyscallInjector, count_faults_in_strace_output};

/// The time within which writes must resume when a leader's disk is full: 3 s for the leadership
/// transfer, plus a margin for busy machines.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(6);

/// Fills the disks of `nodes`, which include a leader. The other nodes must take over and writes
/// must continue. Once there is space again, leadership must be rebalanced.
pub(super) fn fill_disks_and_check_leader_handover(
    s: &mut Scenario,
    nodes: &[usize],
) -> Result<u64> {
    fill_disks_and_wait(s, nodes)?;
    let handover_result = s
        .load
        .wait_for_progress(
            &s.load.progress_snapshot(),
            1,
            1,
            s.cluster.timeout_for_latency_limit(HANDOVER_TIMEOUT),
        )
        .and_then(|()| {
            run_workload_until_condition(s, "nodes with full disks lead no shard", |s| {
                let led_shards = nodes
                    .iter()
                    .map(|node| fetch_node_metric_value(s, *node, "isobar_replication_leaders"));
                Ok(led_shards.sum::<Result<u64>>()? == 0)
            })?;
            let status = s.cluster.fetch_status(nodes[0])?;
            let full = status["members"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|m| m["diskFull"] == true)
                .count();
            ensure!(
                full == nodes.len(),
                "I15: the status shows {full} full disks, not {}",
                nodes.len()
            );
            wait_for_load_progress(s)
        });

    for node in nodes {
        s.cluster.disks[*node].remove_filler_file()?;
    }
    handover_result.context("I15: writes must continue while other nodes have space")?;

    wait_for_load_progress(s)?;
    run_workload_until_condition(s, "the node leads again once there is space", |s| {
        // With more nodes than shards, some nodes lead no shard even when leadership is balanced.
        let may_lead_nothing = s.cluster.len() > all_test_cluster_shard_ids().len();
        Ok(may_lead_nothing
            || fetch_node_metric_value(s, nodes[0], "isobar_replication_leaders")? > 0)
    })?;
    Ok(nodes.len() as u64)
}

/// Fills all disks. A write must be rejected with the reason, and writes must resume automatically
/// once there is space.
pub(super) fn fill_all_disks(s: &mut Scenario, nodes: &[usize]) -> Result<u64> {
    fill_disks_and_wait(s, nodes)?;
    let mut probe = s.new_probe_writer(None)?;
    let reply = probe.send_next_write(&s.cluster.addresses[0]);
    for node in nodes {
        s.cluster.disks[*node].remove_filler_file()?;
    }

    let reply = reply.context("a node whose disk is full must respond")?;
    ensure!(
        reply.status == 503
            && reply.headers.contains("retry-after:")
            && reply.body.contains("no space left"),
        "I15: a write for which no node has space must be rejected with 503, Retry-After and the reason: {reply:?}"
    );

    wait_for_load_progress(s)?;
    nodes
        .iter()
        .map(|node| fetch_node_metric_value(s, *node, "isobar_replication_refused_disk_full_total"))
        .sum()
}

/// Fills the disks of `nodes` completely, and waits until the nodes have detected it.
fn fill_disks_and_wait(s: &mut Scenario, nodes: &[usize]) -> Result<()> {
    let filled: u64 = nodes
        .iter()
        .map(|node| s.cluster.disks[*node].fill_disk_completely())
        .collect::<Result<Vec<_>>>()?
        .iter()
        .sum();
    ensure!(filled > 1 << 20, "the disks were already full");

    let detection_result =
        run_workload_until_condition(s, "nodes notice that their disks are full", |s| {
            let full = nodes
                .iter()
                .map(|node| fetch_node_metric_value(s, *node, "isobar_replication_disk_full"));
            Ok(full
                .collect::<Result<Vec<_>>>()?
                .iter()
                .all(|full| *full == 1))
        });
    if detection_result.is_err() {
        nodes
            .iter()
            .try_for_each(|node| s.cluster.disks[*node].remove_filler_file())?;
    }
    detection_result
}

/// Makes a node's fsyncs fail: all of them (`"fdatasync:error=EIO"`) or only the first. The node
/// must acknowledge nothing more, the others must continue, and a restart must repair it.
pub(super) fn inject_fsync_errors(
    s: &mut Scenario,
    node: usize,
    injection_spec: &str,
) -> Result<u64> {
    let injector = SyscallInjector::attach_strace_to_process(
        s.cluster.running_node(node)?.pid(),
        injection_spec,
    )?;
    wait_for_injected_syscalls(s, &injector, 1)?;
    let outcome = wait_for_load_progress(s);
    let injected = injector.injected_fault_count()?;
    drop(injector);
    outcome?;

    check_node_reports_wal_failure(s, node)?;
    s.cluster.kill_node(node)?;
    s.cluster.restart_stopped_nodes()?;
    Ok(injected as u64)
}

/// Checks that a node reports the permanent failure of its WAL, and that the other nodes still
/// serve writes sent through it.
fn check_node_reports_wal_failure(s: &mut Scenario, node: usize) -> Result<()> {
    run_workload_until_condition(s, "I16: the WAL failure is permanent", |s| {
        Ok(fetch_node_metric_value(s, node, "isobar_log_failed")? == 1)
    })?;
    let (code, reason) = s.cluster.running_node(node)?.http_get("/-/ready")?;
    ensure!(
        code == 503 && reason.contains("WAL"),
        "a node whose WAL has failed must not be ready: {code} {reason}"
    );

    let mut probe = s.new_probe_writer(None)?;
    let reply = probe
        .send_next_write(&s.cluster.addresses[node])
        .context("a node whose WAL has failed must respond")?;
    ensure!(
        reply.status < 300,
        "I16: the shard must accept writes sent through the failed node: {reply:?}"
    );
    Ok(())
}

/// Makes a node's file system read-only, as the kernel does after I/O errors.
pub(super) fn make_disk_read_only(s: &mut Scenario, node: usize) -> Result<u64> {
    run_workload_for_jittered_duration(s, 0, 300);
    s.cluster
        .disks
        .get(node)
        .context("the node has no disk of its own")?
        .force_read_only()?;
    wait_for_load_progress(s)?;
    check_node_reports_wal_failure(s, node)?;

    s.cluster.kill_node(node)?;
    s.cluster.disks[node].remount()?;
    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    Ok(1)
}

/// Makes reads of a node's files fail, then restarts it. The node must not serve results for data
/// that it cannot read, and the others must continue.
pub(super) fn inject_disk_read_errors(s: &mut Scenario, node: usize) -> Result<u64> {
    let injector = SyscallInjector::attach_strace_to_process(
        s.cluster.running_node(node)?.pid(),
        "pread64:error=EIO",
    )?;
    let address = s.cluster.running_node(node)?.address.clone();

    // Data in memory is served without disk reads, so force reads by triggering a compaction of the
    // data on disk.
    let read_failed = run_workload_until_condition(s, "reads fail", |_| {
        let cleaned = Client::new(&address).fetch_status_and_body(
            "POST",
            "/api/v1/admin/tsdb/clean_tombstones",
            &[],
            &[],
        );
        // Ignore the response status: the compaction may fail, because its reads do.
        cleaned.map(|_| ())?;
        Ok(injector.injected_fault_count()? > 0)
    });

    let outcome = read_failed.and_then(|()| wait_for_load_progress(s));
    let injected = injector.injected_fault_count()?;
    drop(injector);
    outcome?;

    s.cluster.kill_node(node)?;
    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    Ok(injected as u64)
}

/// Starts a node while renames fail. It must either serve or report why it cannot start, and the
/// others must continue.
pub(super) fn inject_file_rename_errors(s: &mut Scenario, node: usize) -> Result<u64> {
    s.cluster.kill_node(node)?;

    let dir = tempfile::tempdir()?;
    let trace = dir.path().join("trace");
    let inject = "inject=rename,renameat,renameat2:error=EIO";
    // With -D, strace is a child of the traced process instead of its parent.
    let strace_args = [
        "strace",
        "-D",
        "-f",
        "-qq",
        "--seccomp-bpf",
        "-e",
        "trace=rename,renameat,renameat2",
        "-e",
        inject,
        "-o",
    ];
    let wrapper = strace_args
        .iter()
        .map(|word| (*word).to_owned())
        .chain([trace.display().to_string()])
        .collect();

    match s.cluster.spawn_node_with_options(
        node,
        &LaunchOptions {
            wrapper,
            ..LaunchOptions::default()
        },
    ) {
        Ok(()) => {
            wait_for_load_progress(s)?;
            s.cluster.kill_node(node)?;
        }
        Err(error) => {
            let text = format!("{error:#}");
            ensure!(
                text.contains("Input/output error"),
                "a node that does not start must report why: {text}"
            );
            ensure!(!text.contains("panicked at"), "{text}");
            wait_for_load_progress(s)?;
        }
    }

    let injected = count_faults_in_strace_output(&trace)?;
    ensure!(injected > 0, "no rename failed");
    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    Ok(injected as u64)
}
