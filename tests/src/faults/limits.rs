//! Faults that cause a shortage of memory or CPU, enforced by control groups.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{RESUME_TIMEOUT, run_workload_until_condition, wait_for_load_progress};
use crate::limits::{Cgroup, process_cpu_time, process_memory_bytes};
use crate::scenario::Scenario;

/// The number of times the node must be OOM-killed for the fault to count.
const REQUIRED_OOM_KILLS: u64 = 2;
/// How long a node's CPU usage is measured, and how long each quota is tried before it is lowered.
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(2);
/// The number of CPU scheduler periods in which the node must be throttled for the fault to count.
const REQUIRED_THROTTLED_PERIODS: u64 = 10;
/// How long a node may survive a memory limit before the limit is lowered.
const MAX_SURVIVAL_TIME: Duration = Duration::from_secs(3);

/// Starts a node with too little memory and restarts it after each OOM kill, as a supervisor does,
/// while the others continue. Finally restarts it without a limit.
pub(super) fn force_oom_kills(s: &mut Scenario, node: usize) -> Result<u64> {
    let needed_bytes = process_memory_bytes(s.cluster.running_node(node)?.pid())?;
    s.cluster.kill_node(node)?;

    let mut total_kills = 0;
    let mut percent = 60;
    while total_kills < REQUIRED_OOM_KILLS {
        ensure!(
            percent > 0,
            "no limit on {needed_bytes} bytes of memory caused an OOM kill of the node"
        );
        let group = Cgroup::with_memory_limit(needed_bytes * percent / 100)?;
        // Tolerate a failed start: the node may be OOM-killed before it serves HTTP.
        if s.cluster
            .spawn_node_with_options(node, &group.launch_options())
            .is_ok()
        {
            let deadline = s.clock.monotonic_time() + MAX_SURVIVAL_TIME;
            while s.cluster.is_running(node)? && s.clock.monotonic_time() < deadline {
                s.load.run_for(Duration::from_millis(100));
            }
            s.cluster.kill_node(node)?;
        }

        let kills = group.oom_kills()?;
        total_kills += kills;
        if kills == 0 {
            percent -= 10;
        }
        s.load.wait_for_progress(
            &s.load.progress_snapshot(),
            1,
            1,
            s.cluster.timeout_for_latency_limit(RESUME_TIMEOUT),
        )?;
    }

    wait_for_load_progress(s)?;
    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    Ok(total_kills)
}

/// Limits a node to a fifth of a core, or to half its current usage if that is less, and lowers the
/// quota until the node is throttled. The CPU that a node needs depends on the build profile.
pub(super) fn throttle_cpu(s: &mut Scenario, node: usize) -> Result<u64> {
    let pid = s.cluster.running_node(node)?.pid();
    let started = s.clock.monotonic_time();
    let cpu_before = process_cpu_time(pid)?;
    s.load.run_for(MEASUREMENT_WINDOW);
    let used_cores = (process_cpu_time(pid)? - cpu_before).as_secs_f64()
        / (s.clock.monotonic_time() - started).as_secs_f64();

    let mut percent = ((used_cores * 50.0) as u64).clamp(1, 20);
    let group = Cgroup::with_cpu_limit(percent)?;
    group.add_process(pid)?;
    let mut lower_at = s.clock.monotonic_time() + MEASUREMENT_WINDOW;
    run_workload_until_condition(s, "the node is throttled", |s| {
        if s.clock.monotonic_time() >= lower_at && percent > 1 {
            percent /= 2;
            group.set_cpu_limit(percent)?;
            lower_at = s.clock.monotonic_time() + MEASUREMENT_WINDOW;
        }
        Ok(group.throttled_periods()? >= REQUIRED_THROTTLED_PERIODS)
    })?;

    wait_for_load_progress(s)?;
    group.throttled_periods()
}
