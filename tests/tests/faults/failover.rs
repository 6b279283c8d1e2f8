//! Measures how long writes stall after a leader fails (invariant I12). Also checks that a real
//! Prometheus keeps sending through failovers, and that leaders stay stable while all cores are
//! busy.
//!
//! The failover results in docs/internals/benchmarks.md come from here: `scripts/soak.sh failover`.
//! Without `ISOBAR_FAILOVER_KILLS=N` nothing is measured, and Prometheus sees one kill instead of
//! ten; without `ISOBAR_BUSY_MINUTES=N` no core is kept busy.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::ShardId;
use model::seam::{Clock, SystemClock};
use serde_json::Value;
use testkit::http::{Client, percent_encode};
use testkit::node::NodeBuilder;
use testkit::{eventually, has_test_prerequisites};
use tests::cluster::{CLUSTER_TIMEOUT, Cluster, Options};
use tests::oracle::Writer;
use tests::peer::{ChildGuard, debian_prometheus_server_path};
use tests::proxy::LinkCondition;
use tests::scenario::{all_test_cluster_shard_ids, find_instance_label_routed_to_shard};

/// Returns the environment variable `name` as a number.
#[allow(
    clippy::disallowed_methods,
    reason = "environment variables request long runs"
)]
fn env_var_as_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns the number of leaders to kill for the measurement, or `None` if no measurement is
/// requested.
fn requested_leader_kills() -> Option<usize> {
    env_var_as_number("ISOBAR_FAILOVER_KILLS").map(|kills| kills as usize)
}

/// The way in which the test makes a shard leader fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderFault {
    Killed,
    /// The leader is killed after its Raft groups have hibernated for lack of writes.
    KilledHibernating,
    Frozen,
    BlackHoled,
}

/// Returns the leader of each shard and the node that leads the most shards. Retries while
/// leaderships are being transferred.
fn wait_for_stable_leaders(cluster: &Cluster) -> Result<(Vec<usize>, usize)> {
    eventually("the leaders are stable", || {
        let leaders = cluster.shard_leaders(0)?;
        let (victim, _) = cluster.nodes_leading_most_and_fewest_shards()?;
        ensure!(leaders.contains(&victim), "{victim} is not in {leaders:?}");
        Ok((leaders, victim))
    })
}

/// Waits until at least `count` Raft groups of node `index` hibernate.
fn wait_for_hibernation(cluster: &Cluster, index: usize, count: usize) -> Result<()> {
    let node = cluster.running_node(index)?;
    eventually("the groups hibernate", || {
        let (_, text) = node.http_get("/metrics")?;
        let hibernating = text
            .lines()
            .find_map(|line| line.strip_prefix("isobar_replication_resting_groups "));
        let hibernating: f64 = hibernating
            .context("the gauge of hibernating groups")?
            .trim()
            .parse()?;
        ensure!(
            hibernating >= count as f64,
            "{hibernating} groups of node {index} hibernate, not {count}"
        );
        Ok(())
    })
}

/// Fails the node that leads the most shards. For each of those shards, returns the time from the
/// failure to the acknowledgement of a write sent after it.
fn measure_failover(
    cluster: &mut Cluster,
    fault: LeaderFault,
    first_id: u64,
) -> Result<Vec<Duration>> {
    cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
    let (leaders, victim) = wait_for_stable_leaders(cluster)?;
    let others: Vec<usize> = cluster
        .running_node_indexes()
        .into_iter()
        .filter(|node| *node != victim)
        .collect();
    let led_shards: Vec<ShardId> = all_test_cluster_shard_ids()
        .into_iter()
        .zip(&leaders)
        .filter(|(_, leader)| **leader == victim)
        .map(|(shard, _)| shard)
        .collect();
    ensure!(!led_shards.is_empty(), "the victim leads a shard");

    let is_hibernating = fault == LeaderFault::KilledHibernating;
    if is_hibernating {
        wait_for_hibernation(cluster, victim, led_shards.len())?;
    }

    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let failed_at_ms = AtomicUsize::new(usize::MAX);
    let warmed_up = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let measured = std::thread::scope(|scope| -> Result<Vec<Duration>> {
        let probes: Vec<_> = led_shards
            .iter()
            .enumerate()
            .map(|(number, shard)| {
                let instance = find_instance_label_routed_to_shard(*shard);
                let address = &cluster.addresses[others[number % others.len()]];
                let clock = &clock;
                let failed_at_ms = &failed_at_ms;
                let warmed_up = &warmed_up;
                let stop = &stop;
                scope.spawn(move || -> Result<Duration> {
                    let mut writer = Writer::with_instances(
                        first_id + number as u64,
                        2,
                        vec![instance?],
                        Arc::clone(clock),
                    )
                    .with_timeout(CLUSTER_TIMEOUT);
                    // Do not write before the fault is injected, because a write would wake the
                    // hibernating Raft group.
                    while is_hibernating && failed_at_ms.load(Ordering::SeqCst) == usize::MAX {
                        ensure!(!stop.load(Ordering::SeqCst), "the probe was stopped");
                        std::thread::yield_now();
                    }

                    let mut has_reported = false;
                    while !stop.load(Ordering::SeqCst) {
                        let sent = clock.monotonic_time();
                        let acked = writer
                            .retry_or_send_next_write(address)
                            .is_ok_and(|reply| reply.status < 300);
                        if !acked {
                            continue;
                        }
                        if !std::mem::replace(&mut has_reported, true) {
                            warmed_up.fetch_add(1, Ordering::SeqCst);
                        }
                        let failed_at = failed_at_ms.load(Ordering::SeqCst);
                        if failed_at != usize::MAX
                            && sent >= Duration::from_millis(failed_at as u64)
                        {
                            let failed_at = Duration::from_millis(failed_at as u64);
                            return Ok(clock.monotonic_time() - failed_at);
                        }
                    }
                    anyhow::bail!("the probe was stopped")
                })
            })
            .collect();

        while !is_hibernating
            && warmed_up.load(Ordering::SeqCst) < led_shards.len()
            && clock.monotonic_time() < CLUSTER_TIMEOUT
        {
            std::thread::yield_now();
        }

        let injected = match fault {
            LeaderFault::Killed | LeaderFault::KilledHibernating => cluster
                .running_node(victim)
                .and_then(|node| node.send_signal("KILL")),
            LeaderFault::Frozen => cluster
                .running_node(victim)
                .and_then(|node| node.send_signal("STOP")),
            LeaderFault::BlackHoled => {
                for (from, to) in cluster.peer_links(victim) {
                    cluster
                        .proxy
                        .set_link_faults(from, to, LinkCondition::fully_blocked());
                }
                Ok(())
            }
        };
        failed_at_ms.store(
            clock.monotonic_time().as_millis() as usize,
            Ordering::SeqCst,
        );
        if injected.is_err() {
            stop.store(true, Ordering::SeqCst);
        }

        let joined = probes.into_iter().map(|probe| {
            probe
                .join()
                .map_err(|_| anyhow::anyhow!("a probe panicked"))?
        });
        let measured = joined.collect::<Result<Vec<Duration>>>();
        injected.and(measured)
    })?;

    match fault {
        LeaderFault::Killed | LeaderFault::KilledHibernating => cluster.kill_node(victim)?,
        LeaderFault::Frozen => cluster.running_node(victim)?.send_signal("CONT")?,
        LeaderFault::BlackHoled => cluster.proxy.heal_links(),
    }
    cluster.restart_stopped_nodes()?;
    Ok(measured)
}

/// Formats the quantiles of the failover times as one line.
fn format_failover_stats(label: &str, trials: usize, mut durations: Vec<Duration>) -> String {
    durations.sort_unstable();
    let at_quantile =
        |quantile: f64| durations[((durations.len() - 1) as f64 * quantile).round() as usize];
    format!(
        "{label}: {trials} times, {} shards had to find another leader: p50 {:.2?}, p99 {:.2?}, longest {:.2?}",
        durations.len(),
        at_quantile(0.5),
        at_quantile(0.99),
        at_quantile(1.0)
    )
}

#[test]
fn i12_time_until_writes_of_each_shard_succeed_again() -> Result<()> {
    let Some(kills) = requested_leader_kills() else {
        has_test_prerequisites(
            "soak",
            Some("ISOBAR_FAILOVER_KILLS is not set; `make soak` runs it".to_owned()),
        );
        return Ok(());
    };

    let mut cluster = Cluster::start(Options::new(12))?;
    let mut id = 1;
    let mut exceeded = Vec::new();
    for (fault, trials, limit) in [
        (LeaderFault::Killed, kills, Duration::from_secs(3)),
        (
            LeaderFault::KilledHibernating,
            kills.div_ceil(5),
            Duration::from_secs(3),
        ),
        (
            LeaderFault::Frozen,
            kills.div_ceil(5),
            Duration::from_secs(5),
        ),
        (
            LeaderFault::BlackHoled,
            kills.div_ceil(5),
            Duration::from_secs(5),
        ),
    ] {
        let mut durations = Vec::new();
        for _ in 0..trials {
            durations.extend(measure_failover(&mut cluster, fault, id)?);
            id += 8;
        }

        let worst = durations
            .iter()
            .max()
            .copied()
            .context("no failover was measured")?;
        let summary = format!(
            "{} (limit {limit:?})",
            format_failover_stats(&format!("leader {fault:?}"), trials, durations)
        );
        println!("{summary}");
        if worst > limit {
            exceeded.push(summary);
        }
    }
    ensure!(
        exceeded.is_empty(),
        "I12: failovers exceeded their limit: {exceeded:#?}"
    );
    Ok(())
}

/// Returns the value of an instant query at `address`, or 0 if the result is empty.
fn fetch_instant_query_value(address: &str, expression: &str) -> Result<f64> {
    let path = format!("/api/v1/query?query={}", percent_encode(expression));
    let response: Value = serde_json::from_slice(&Client::new(address).get(&path)?)?;
    match response["data"]["result"]
        .as_array()
        .context("a vector")?
        .first()
    {
        None => Ok(0.0),
        Some(series) => Ok(series["value"][1].as_str().context("a value")?.parse()?),
    }
}

/// Returns the (timestamp, value) pairs of the first series of a range selector at `address`.
fn fetch_samples_of_first_series(address: &str, selector: &str) -> Result<Vec<(String, String)>> {
    let path = format!("/api/v1/query?query={}", percent_encode(selector));
    let response: Value = serde_json::from_slice(&Client::new(address).get(&path)?)?;
    let series = response["data"]["result"]
        .as_array()
        .context("a matrix")?
        .first()
        .context("a series")?
        .clone();
    let values = series["values"].as_array().context("values")?;
    Ok(values
        .iter()
        .map(|pair| (pair[0].to_string(), pair[1].to_string()))
        .collect())
}

#[test]
fn a_real_prometheus_keeps_sending_through_leader_kills_i1_i2() -> Result<()> {
    let found = debian_prometheus_server_path();
    if !has_test_prerequisites("peers", found.as_ref().err().cloned()) {
        return Ok(());
    }

    let binary = found.map_err(anyhow::Error::msg)?;
    let kills = if requested_leader_kills().is_some() {
        10
    } else {
        1
    };
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Options::new(13))?;
    let prometheus_address = testkit::node::free_loopback_address()?;
    let config = dir.path().join("peer.yml");
    std::fs::write(
        &config,
        format!(
            "global: {{scrape_interval: 1s}}\n\
             scrape_configs: [{{job_name: prometheus, static_configs: [{{targets: ['{prometheus_address}']}}]}}]\n\
             remote_write: [{{url: 'http://{}/api/v1/write', queue_config: {{batch_send_deadline: 1s}}}}]\n",
            cluster.addresses[0]
        ),
    )?;

    let _peer = NodeBuilder::for_binary(binary)
        .flag(format!("--config.file={}", config.display()))
        .flag(format!(
            "--storage.tsdb.path={}",
            dir.path().join("peer").display()
        ))
        .flag(format!("--web.listen-address={prometheus_address}"))
        .spawn()?;

    let sent_metric = "prometheus_remote_storage_samples_total";
    let wait_for_sent_samples = |min_samples: f64| -> Result<f64> {
        eventually("Prometheus sends samples", || {
            let sent = fetch_instant_query_value(&prometheus_address, sent_metric)?;
            ensure!(sent >= min_samples, "{sent} of {min_samples}");
            Ok(sent)
        })
    };

    let mut samples_sent = wait_for_sent_samples(500.0)?;
    for _ in 0..kills {
        cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
        // Kill the node that leads the most shards, even if Prometheus sends to it.
        let (_, victim) = wait_for_stable_leaders(&cluster)?;
        cluster.kill_node(victim)?;
        if victim == 0 {
            // Prometheus only sends to node 0, so restart that node at once.
            cluster.restart_stopped_nodes()?;
        }
        samples_sent = wait_for_sent_samples(samples_sent + 1_000.0)?;
        cluster.restart_stopped_nodes()?;
    }

    cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
    wait_for_sent_samples(samples_sent + 1_000.0)?;
    for counter in ["samples_failed_total", "samples_dropped_total"] {
        let count = fetch_instant_query_value(
            &prometheus_address,
            &format!("sum(prometheus_remote_storage_{counter})"),
        )?;
        ensure!(count == 0.0, "{counter}: {count}");
    }

    // For one series, the cluster must have every sample that Prometheus has, with no other sample
    // before or between them.
    let range =
        "prometheus_tsdb_head_samples_appended_total{job=\"prometheus\",type!=\"histogram\"}[1h]";
    let prometheus_samples = fetch_samples_of_first_series(&prometheus_address, range)?;
    ensure!(
        prometheus_samples.len() > 5,
        "Prometheus holds {} samples",
        prometheus_samples.len()
    );
    let clock = SystemClock::new();
    let isobar_samples = loop {
        let isobar_samples = fetch_samples_of_first_series(&cluster.addresses[1], range)?;
        if isobar_samples.len() >= prometheus_samples.len() {
            break isobar_samples;
        }
        ensure!(
            clock.monotonic_time() < CLUSTER_TIMEOUT,
            "{} of {} samples arrived",
            isobar_samples.len(),
            prometheus_samples.len()
        );
        std::thread::park_timeout(Duration::from_millis(50));
    };

    ensure!(
        isobar_samples[..prometheus_samples.len()] == prometheus_samples[..],
        "the same samples: {isobar_samples:?} {prometheus_samples:?}"
    );
    println!(
        "Prometheus through {kills} kills of leaders: {samples_sent} samples sent, 0 failed, 0 dropped, none missing"
    );
    Ok(())
}

/// Returns for each node the metric lines with the Raft terms of the shards that it leads.
fn raft_terms_of_led_shards_per_node(cluster: &Cluster) -> Result<Vec<Vec<String>>> {
    let node_terms = |index: usize| -> Result<Vec<String>> {
        let (_, text) = cluster.running_node(index)?.http_get("/metrics")?;
        let terms = text
            .lines()
            .filter(|line| line.starts_with("isobar_replication_term{"));
        Ok(terms.map(str::to_owned).collect())
    };
    (0..cluster.len()).map(node_terms).collect()
}

/// Waits until each node leads exactly one shard, and returns
/// [`raft_terms_of_led_shards_per_node`]. Until then the cluster transfers leaderships on purpose.
fn wait_for_balanced_leaders(cluster: &Cluster) -> Result<Vec<Vec<String>>> {
    ensure!(
        cluster.len() == all_test_cluster_shard_ids().len(),
        "one shard for each node"
    );
    eventually("leaderships are spread", || {
        let terms = raft_terms_of_led_shards_per_node(cluster)?;
        ensure!(terms.iter().all(|led| led.len() == 1), "{terms:?}");
        Ok(terms)
    })
}

/// The network round trip exceeds the default heartbeat timeout. With `--cluster.round-trip`, idle
/// shards accept writes through every node and keep their leaders.
#[test]
fn idle_shards_accept_writes_and_keep_their_leaders_under_high_latency() -> Result<()> {
    const ROUND_TRIP: Duration = Duration::from_millis(400);
    let flags = vec!["--cluster.round-trip=500ms".to_owned()];
    let mut cluster = Cluster::start(Options {
        flags,
        ..Options::new(14)
    })?;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let mut writers = Vec::new();
    for (id, shard) in (1..).zip(all_test_cluster_shard_ids()) {
        let writer = Writer::with_instances(
            id,
            14,
            vec![find_instance_label_routed_to_shard(shard)?],
            Arc::clone(&clock),
        );
        writers.push(writer.with_timeout(CLUSTER_TIMEOUT));
    }

    cluster
        .proxy
        .set_baseline_link_faults(&LinkCondition::with_delay(ROUND_TRIP / 2, Duration::ZERO));
    cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
    for writer in &mut writers {
        ensure!(
            writer.send_next_write(&cluster.addresses[0])?.status < 300,
            "{writer:?}"
        );
    }

    let before = wait_for_balanced_leaders(&cluster)?;
    let delayed = cluster.proxy.total_traffic_counters().delayed_bytes;
    for node in 0..cluster.len() {
        for node in 0..cluster.len() {
            let groups = cluster
                .shard_leaders(0)?
                .iter()
                .filter(|leader| **leader == node)
                .count();
            wait_for_hibernation(&cluster, node, groups)?;
        }
        for writer in &mut writers {
            let reply = writer.send_next_write(&cluster.addresses[node])?;
            ensure!(reply.status < 300, "through node {node}: {reply:?}");
        }
    }

    for node in cluster.running_node_indexes() {
        for writer in &writers {
            writer.check_stored_samples(cluster.running_node(node)?)?;
        }
    }
    ensure!(
        cluster.proxy.total_traffic_counters().delayed_bytes > delayed,
        "nothing was delayed"
    );
    ensure!(
        before == raft_terms_of_led_shards_per_node(&cluster)?,
        "leaders changed: {before:?}, then {:?}",
        raft_terms_of_led_shards_per_node(&cluster)?
    );
    Ok(())
}

/// Returns the idle time and the total time of this machine's cores, in ticks.
fn read_cpu_ticks() -> Result<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let line = text.lines().next().context("a line of all cores")?;
    let ticks: Result<Vec<u64>, _> = line
        .split_whitespace()
        .skip(1)
        .take(8)
        .map(str::parse)
        .collect();
    let ticks = ticks?;
    Ok((ticks[3] + ticks[4], ticks.iter().sum()))
}

#[test]
fn no_leadership_changes_while_all_cores_are_busy() -> Result<()> {
    let Some(minutes) = env_var_as_number("ISOBAR_BUSY_MINUTES") else {
        has_test_prerequisites(
            "soak",
            Some("ISOBAR_BUSY_MINUTES is not set; `make soak` runs it".to_owned()),
        );
        return Ok(());
    };

    let mut cluster = Cluster::start(Options::new(15))?;
    cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let instances: Vec<String> = all_test_cluster_shard_ids()
        .into_iter()
        .map(find_instance_label_routed_to_shard)
        .collect::<Result<_>>()?;
    let mut id = 0;
    let mut acked = 0;
    let mut slowest = Duration::ZERO;

    // Create a new test client (`Writer`) for each call, because one can send only a limited number
    // of write requests. Requests go to the nodes in round-robin order, and none may be rejected.
    let mut write = |rounds: usize, until: Duration| -> Result<()> {
        id += 1;
        let mut writer = Writer::with_instances(id, 14, instances.clone(), Arc::clone(&clock))
            .with_timeout(CLUSTER_TIMEOUT);
        for round in 0..rounds {
            let sent = clock.monotonic_time();
            if sent >= until {
                break;
            }
            let reply = writer.send_next_write(&cluster.addresses[round % cluster.len()])?;
            ensure!(reply.status < 300, "a write was rejected: {reply:?}");
            acked += 1;
            slowest = slowest.max(clock.monotonic_time() - sent);
        }
        Ok(())
    };

    write(30, Duration::MAX)?;
    let cores = std::thread::available_parallelism()?.get();
    let burner = || {
        Command::new("sh")
            .args(["-c", "while :; do :; done"])
            .spawn()
            .map(ChildGuard)
    };
    let _burners: Vec<ChildGuard> = (0..cores)
        .map(|_| burner())
        .collect::<std::io::Result<_>>()?;

    let before = wait_for_balanced_leaders(&cluster)?;
    let (idle_before, total_before) = read_cpu_ticks()?;
    let until = clock.monotonic_time() + Duration::from_secs(minutes * 60);
    while clock.monotonic_time() < until {
        write(3_000, until)?;
    }

    let (idle_after, total_after) = read_cpu_ticks()?;
    let after = raft_terms_of_led_shards_per_node(&cluster)?;
    let busy = 1.0 - (idle_after - idle_before) as f64 / (total_after - total_before) as f64;
    ensure!(
        busy > 0.98,
        "the cores were busy for {busy:.3} of the time only"
    );
    ensure!(
        before.iter().flatten().count() >= all_test_cluster_shard_ids().len(),
        "every shard has a leader: {before:?}"
    );
    ensure!(
        before == after,
        "leaders changed: {before:?}, then {after:?}"
    );

    println!(
        "{minutes} minutes with {cores} cores {:.1} % busy by {} processes beside: no leadership changed; {acked} writes \
         acknowledged one after the other, the slowest after {slowest:.2?}",
        busy * 100.0,
        cores
    );
    Ok(())
}
