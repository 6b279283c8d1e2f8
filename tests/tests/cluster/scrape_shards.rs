//! Tests that nodes with the same configuration divide its scrape targets among themselves (I21, F3
//! and F12 of `docs/internals/faults.md`). The targets record which process scraped them, and the
//! tests compare these records with the stored samples.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::node::Node;
use tests::cluster::{fetch_status, run_cluster_command};
use tests::launcher::Launcher;
use tests::mock_kubernetes::MockKubernetes;
use tests::scrape_targets::{METRIC, PID_HEADER_CONFIG, Stubs};

/// The scrape interval in milliseconds.
const INTERVAL_MS: i64 = 5000;
/// The number of static targets.
const STATIC_TARGETS: usize = 50;
/// The number of pods that the mock API server lists.
const PODS: usize = 30;
/// The maximum time, in milliseconds, until another node takes over service discovery from a dead
/// node.
const MAX_TAKEOVER_MS: i64 = 10_000;
/// The number of file-discovered targets. The test removes them all at the moment when it kills a
/// node that scrapes some of them.
const FILE_TARGETS: usize = 10;

fn target_group_yaml(stubs: &Stubs, name: &str) -> String {
    format!(
        "{{targets: ['{}'], labels: {{instance: {name}, __metrics_path__: /{name}}}}}",
        stubs.address
    )
}

/// Writes the configuration that all nodes share, and returns the flag for it.
fn write_shared_scrape_config(dir: &Path, stubs: &Stubs) -> Result<String> {
    let mut static_groups = String::new();
    for n in 0..STATIC_TARGETS {
        writeln!(
            static_groups,
            "  - {}",
            target_group_yaml(stubs, &format!("t{n}"))
        )?;
    }
    let listed: Vec<String> = (0..FILE_TARGETS)
        .map(|n| target_group_yaml(stubs, &format!("v{n}")))
        .collect();
    std::fs::write(dir.join("targets.yml"), format!("[{}]", listed.join(", ")))?;

    let config = format!(
        "global: {{scrape_interval: 5s, scrape_timeout: 5s}}
scrape_configs:
- job_name: fixed
  {PID_HEADER_CONFIG}
  static_configs:
{static_groups}- job_name: file
  {PID_HEADER_CONFIG}
  file_sd_configs: [{{files: [targets.yml]}}]
"
    );
    std::fs::write(dir.join("prometheus.yml"), config)?;
    Ok(format!(
        "--config.file={}",
        dir.join("prometheus.yml").display()
    ))
}

/// Returns how many targets each node scrapes, as reported by `node`. Returns `None` until all
/// `count` targets are up.
fn fetch_scrape_target_counts_per_node(
    node: &Node,
    count: usize,
) -> Result<Option<BTreeMap<String, usize>>> {
    let targets = node.get_api_data("/api/v1/targets?state=active")?;
    let targets = targets["activeTargets"].as_array().context("targets")?;
    let mut shares = BTreeMap::new();
    for target in targets.iter().filter(|target| target["health"] == "up") {
        *shares
            .entry(target["node"].as_str().context("a node")?.to_owned())
            .or_default() += 1;
    }
    Ok((targets.len() == count && shares.values().sum::<usize>() == count).then_some(shares))
}

/// Waits until `count` targets are divided among `nodes`, and no node has more than 1.15 times the
/// mean.
fn wait_for_balanced_targets(
    node: &mut Node,
    nodes: &[&str],
    count: usize,
) -> Result<BTreeMap<String, usize>> {
    node.wait_for_some(&format!("{nodes:?} share {count} targets"), |node| {
        let Some(shares) = fetch_scrape_target_counts_per_node(node, count)? else {
            return Ok(None);
        };
        let max_share = count * 115 / 100 / nodes.len() + 1;
        ensure!(
            shares.keys().eq(nodes) && shares.values().all(|share| *share <= max_share),
            "{shares:?}"
        );
        Ok(Some(shares))
    })
}

/// Returns the stored samples of each target, as the timestamp in milliseconds and the number of
/// the scrape.
fn stored_samples_by_target(node: &Node) -> Result<BTreeMap<String, Vec<(i64, usize)>>> {
    let result = node.instant_query(&format!("{METRIC}[20m]"), None)?;
    let mut by_target = BTreeMap::new();
    for series in result.as_array().context("series")? {
        let name = series["metric"]["instance"]
            .as_str()
            .context("an instance")?
            .to_owned();
        let sample = |pair: &Value| -> Result<(i64, usize)> {
            let timestamp = (pair[0].as_f64().context("a time")? * 1000.0).round() as i64;
            Ok((
                timestamp,
                pair[1].as_str().context("a value")?.parse::<f64>()? as usize,
            ))
        };
        let samples = series["values"].as_array().context("samples")?;
        by_target.insert(
            name,
            samples.iter().map(sample).collect::<Result<Vec<_>>>()?,
        );
    }
    Ok(by_target)
}

/// Estimates a target's scrape offset within the interval, in milliseconds, as the most common
/// offset of its samples. On a busy machine any scrape may be late, even the first.
fn estimate_scrape_offset(samples: &[(i64, usize)]) -> i64 {
    let timestamps = || samples.iter().map(|(timestamp, _)| *timestamp);
    let count_near = |at: i64| {
        timestamps()
            .filter(|timestamp| (timestamp - at).rem_euclid(INTERVAL_MS) < INTERVAL_MS / 16)
            .count()
    };
    timestamps()
        .max_by_key(|at| count_near(*at))
        .map_or(0, |at| at.rem_euclid(INTERVAL_MS))
}

/// Compares the stored samples with the scrapes that the targets recorded, and describes each
/// unmatched sample, duplicate and gap.
fn find_scrape_violations(
    stubs: &Stubs,
    stored: &BTreeMap<String, Vec<(i64, usize)>>,
) -> Vec<String> {
    let scrapes = stubs.recorded_scrapes();
    let mut violations = Vec::new();
    for (name, samples) in stored {
        let offset = estimate_scrape_offset(samples);
        // The index of the target's interval that a timestamp belongs to. Scrapes may be late, and
        // clocks slightly early.
        let interval_of =
            |timestamp: i64| (timestamp - offset + INTERVAL_MS / 8).div_euclid(INTERVAL_MS);
        let scraper_pid = |number: usize| scrapes.get(number).map_or(0, |scrape| scrape.pid);

        for (timestamp, number) in samples {
            if scrapes
                .get(*number)
                .is_none_or(|scrape| scrape.path != format!("/{name}"))
            {
                violations.push(format!(
                    "{name}: the sample {number} at {timestamp} matches no scrape of this target"
                ));
            }
        }

        for pair in samples.windows(2) {
            let [(before, old), (after, new)] = [pair[0], pair[1]];
            let elapsed_intervals = interval_of(after) - interval_of(before);
            let owners = (scraper_pid(old), scraper_pid(new));
            if elapsed_intervals == 0 {
                violations.push(format!(
                    "I21 doubled: {name} has samples of {owners:?} at {before} and {after}, in one interval"
                ));
            } else if elapsed_intervals > 3 {
                violations.push(format!(
                    "I21 gap: {name} misses {} intervals after {before}, of {owners:?}",
                    elapsed_intervals - 1
                ));
            }
        }
    }
    violations
}

/// Returns the value of a metric without labels on the node's `/metrics`.
fn read_value_from_metrics_endpoint(node: &Node, name: &str) -> Result<f64> {
    let (_, text) = node.http_get("/metrics")?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(line.with_context(|| format!("no {name}"))?.parse()?)
}

/// Waits until every target was scraped by one of `nodes` after `since`.
fn wait_until_all_targets_scraped(
    nodes: &mut [Node],
    stubs: &Stubs,
    target_count: usize,
    since: i64,
) -> Result<()> {
    let processes: Vec<u32> = nodes.iter().map(Node::pid).collect();
    nodes[0].wait_for_some("the nodes scrape all targets", |_| {
        let scrapes = stubs.recorded_scrapes().into_iter();
        let recent_scrapes =
            scrapes.filter(|scrape| scrape.at_ms > since && processes.contains(&scrape.pid));
        let seen: std::collections::BTreeSet<String> =
            recent_scrapes.map(|scrape| scrape.path).collect();
        Ok((seen.len() >= target_count).then_some(()))
    })
}

/// Waits until `target_count` targets have stored samples, because a scrape is stored with a short
/// delay.
fn wait_for_stored_targets(node: &mut Node, target_count: usize) -> Result<()> {
    node.wait_for_some("the scraped samples are stored", |node| {
        Ok((stored_samples_by_target(node)?.len() >= target_count).then_some(()))
    })
}

#[test]
fn timed_three_nodes_share_targets_through_freeze_crash_join_and_stop() -> Result<()> {
    let stubs = Stubs::start()?;
    let clock = SystemClock::new();
    let dir = tempfile::tempdir()?;
    let config = write_shared_scrape_config(dir.path(), &stubs)?;
    let (mut nodes, cluster) = Launcher::new(dir.path(), &[&config]).start()?;
    let total_targets = STATIC_TARGETS + FILE_TARGETS;
    wait_for_balanced_targets(&mut nodes[0], &["a", "b", "c"], total_targets)?;
    wait_for_stored_targets(&mut nodes[0], total_targets)?;

    // Add a second, so that the range query at the end of the test starts at the next whole second.
    let began_ms = clock.now_ms() + 1000;
    for node in &mut nodes {
        // Poll, because a scrape may fail on a busy machine, and its target is then down until the
        // next scrape.
        node.wait_for_some("every node shows all targets", |node| {
            let text = run_cluster_command(node, &["targets"])?;
            ensure!(
                text.contains("60 targets, 60 up; by node: a ") && !text.contains("NOTE"),
                "{text}"
            );
            fetch_scrape_target_counts_per_node(node, total_targets)
        })?;
    }

    // Freeze one node until the others have taken over its targets, then resume it.
    let frozen_at = clock.now_ms();
    nodes[1].send_signal("STOP")?;
    let frozen_node = nodes.remove(1);
    wait_until_all_targets_scraped(&mut nodes, &stubs, total_targets, frozen_at)?;
    let (_, text) = nodes[0].http_get("/api/v1/targets?state=active")?;
    ensure!(
        text.contains("node b is unreachable"),
        "the unreachable node is named: {text}"
    );

    frozen_node.send_signal("CONT")?;
    nodes.insert(1, frozen_node);
    wait_for_balanced_targets(&mut nodes[0], &["a", "b", "c"], total_targets)?;

    // Kill one node, and at the same time remove the file-discovered targets, some of which that
    // node scraped.
    let dying = nodes.pop().context("three nodes")?;
    let dying_node_scrapes = stubs
        .recorded_scrapes()
        .iter()
        .rev()
        .take(total_targets)
        .filter(|scrape| scrape.pid == dying.pid())
        .count();
    let killed_at = clock.now_ms();
    dying.kill()?;
    std::fs::write(dir.path().join("targets.yml"), "[]")?;
    wait_until_all_targets_scraped(&mut nodes, &stubs, STATIC_TARGETS, killed_at)?;
    nodes[0].wait_for_some("the series of the removed targets are stale", |node| {
        Ok(node
            .instant_query(&format!("{METRIC}{{job='file'}}"), None)?
            .as_array()
            .context("a vector")?
            .is_empty()
            .then_some(()))
    })?;

    // A fourth node joins.
    nodes.push(cluster.member("d").start()?);
    let shares = wait_for_balanced_targets(&mut nodes[0], &["a", "b", "d"], STATIC_TARGETS)?;

    // The fourth node stops gracefully: it keeps scraping until the other nodes take over its
    // targets.
    let stopped_at = clock.now_ms();
    let (status, log) = nodes.pop().context("three nodes")?.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    wait_until_all_targets_scraped(&mut nodes, &stubs, STATIC_TARGETS, clock.now_ms())?;
    let end = clock.now_ms();

    wait_for_stored_targets(&mut nodes[0], total_targets)?;
    let stored = stored_samples_by_target(&nodes[0])?;
    let violations = find_scrape_violations(&stubs, &stored);
    ensure!(
        violations.is_empty(),
        "{} violations:\n{}",
        violations.len(),
        violations.join("\n")
    );
    ensure!(
        stored.len() == total_targets,
        "{} targets are stored",
        stored.len()
    );

    let is_gap = |pair: &[(i64, usize)]| {
        pair[1].0 > stopped_at && pair[1].0 - pair[0].0 > INTERVAL_MS * 3 / 2
    };
    let targets_with_gap = stored
        .values()
        .filter(|samples| samples.windows(2).any(is_gap))
        .count();
    ensure!(
        targets_with_gap <= shares["d"] / 2,
        "{targets_with_gap} of {} targets missed a scrape when their node stopped",
        shares["d"]
    );

    // No series went stale because its target changed owner.
    let path = format!(
        "/api/v1/query_range?query=count({METRIC}%7Bjob='fixed'%7D)&start={}&end={}&step=1",
        began_ms / 1000,
        end / 1000
    );
    let counts = nodes[0].get_api_data(&path)?["result"][0]["values"]
        .as_array()
        .context("counts")?
        .clone();
    ensure!(
        counts.len() as i64 >= (end - began_ms) / 1000,
        "{} counts",
        counts.len()
    );
    let expected_count = STATIC_TARGETS.to_string();
    ensure!(
        counts.iter().all(|pair| pair[1] == expected_count.as_str()),
        "{counts:?}"
    );

    // Check that the injected faults had an effect: overdue scrapes of the resumed node were rejected
    // (fenced), and the killed node had targets. The counter is read only now, because the node may
    // report its targets as up before it has written those scrapes.
    let fenced = read_value_from_metrics_endpoint(&nodes[1], "isobar_scrape_fenced_total")?;
    ensure!(fenced > 0.0, "no scrape of the resumed node was fenced");
    ensure!(dying_node_scrapes > 0, "the node that died had targets");
    Ok(())
}

#[test]
fn stateless_nodes_scrape_for_storage_nodes() -> Result<()> {
    let stubs = Stubs::start()?;
    let dir = tempfile::tempdir()?;
    let config = write_shared_scrape_config(dir.path(), &stubs)?;
    let (mut stores, cluster) =
        Launcher::new(dir.path(), &["--role=store,rule,alert", &config]).start()?;

    // Mistakes in files that the scrapers do not use do not stop them.
    let file = dir.path().join("scraper.yml");
    let unused =
        "rule_files: [bad.yml]\nisobar: {slo_files: [bad.yml], alertmanager_file: bad.yml}\n";
    std::fs::write(
        &file,
        std::fs::read_to_string(dir.path().join("prometheus.yml"))? + unused,
    )?;
    std::fs::write(dir.path().join("bad.yml"), "[")?;
    let config = format!("--config.file={}", file.display());
    let flags = ["--role=scrape", &config];
    let start_scraper = |name: &str| cluster.member(name).flags(&flags).start();
    let mut first = start_scraper("s1")?;
    let log = first.read_log().join("\n");
    ensure!(log.contains("ignoring an invalid Alertmanager"), "{log}");
    let second = start_scraper("s2")?;
    let total_targets = STATIC_TARGETS + FILE_TARGETS;
    wait_for_balanced_targets(&mut stores[0], &["s1", "s2"], total_targets)?;

    let member_names = |node: &Node, stores: bool| -> Result<Vec<String>> {
        let status = fetch_status(node)?;
        let members = status["members"].as_array().context("members")?;
        let matching = members.iter().filter(|member| member["stores"] == stores);
        Ok(matching
            .filter_map(|member| Some(member["name"].as_str()?.to_owned()))
            .collect())
    };
    let shards = fetch_status(&stores[0])?["shards"].to_string();
    ensure!(
        shards.matches("\"replica\"").count() == 8 * 3,
        "three replicas of eight shards: {shards}"
    );

    // A killed scrape node rejoins under its name, without an operator declaring it lost.
    first.kill()?;
    let mut first = start_scraper("s1")?;
    wait_for_balanced_targets(&mut stores[0], &["s1", "s2"], total_targets)?;

    // A scrape node that stops gracefully leaves the cluster, and the remaining one takes over its
    // targets.
    let (status, log) = second.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    wait_for_balanced_targets(&mut stores[0], &["s1"], total_targets)?;
    let mut storage_names = member_names(&stores[0], true)?;
    storage_names.sort();
    ensure!(
        storage_names == ["a", "b", "c"] && member_names(&stores[0], false)? == ["s1"],
        "{storage_names:?}"
    );

    // A scraper serves queries over the data of the storage nodes.
    first.wait_for_some("a query on a scraper sees all targets", |node| {
        Ok(
            (node.query_value(&format!("count({METRIC})"), None)? == Some(total_targets as f64))
                .then_some(()),
        )
    })?;
    let violations = find_scrape_violations(&stubs, &stored_samples_by_target(&first)?);
    ensure!(
        violations.is_empty(),
        "{} violations:\n{}",
        violations.len(),
        violations.join("\n")
    );

    // Nor do the mistakes in unused files stop a reload.
    let renamed = std::fs::read_to_string(&file)?.replace("job_name: file", "job_name: renamed");
    std::fs::write(&file, renamed)?;
    first.send_signal("HUP")?;
    first.wait_for_some("the reload starts the new job", |node| {
        let (_, pools) = node.http_get("/api/v1/scrape_pools")?;
        Ok(pools.contains("renamed").then_some(()))
    })
}

/// Writes a job that discovers pods and names each target after its pod. Pods whose name begins
/// with `x` are dropped.
fn write_pods_config(dir: &Path, api: &MockKubernetes) -> Result<String> {
    let config = format!(
        "global: {{scrape_interval: 5s, scrape_timeout: 5s}}
scrape_configs:
- job_name: pods
  {PID_HEADER_CONFIG}
  kubernetes_sd_configs: [{{role: pod, api_server: 'http://{}', {PID_HEADER_CONFIG}}}]
  relabel_configs:
  - {{source_labels: [__meta_kubernetes_pod_name], regex: x.*, action: drop}}
  - {{source_labels: [__meta_kubernetes_pod_name], target_label: instance}}
  - {{source_labels: [__meta_kubernetes_pod_name], replacement: /$1, target_label: __metrics_path__}}
",
        api.address
    );
    std::fs::write(dir.join("prometheus.yml"), config)?;
    Ok(format!(
        "--config.file={}",
        dir.join("prometheus.yml").display()
    ))
}

#[test]
fn timed_one_node_runs_discovery_for_all_and_another_takes_over_when_it_dies() -> Result<()> {
    let stubs = Stubs::start()?;
    let api = MockKubernetes::start()?;
    let clock = SystemClock::new();
    for n in 0..PODS {
        api.add_pod(&format!("p{n}"), &stubs.address)?;
    }
    api.add_pod("x", &stubs.address)?;

    let dir = tempfile::tempdir()?;
    let config = write_pods_config(dir.path(), &api)?;
    let (mut nodes, _) = Launcher::new(dir.path(), &[&config]).start()?;
    wait_for_balanced_targets(&mut nodes[0], &["a", "b", "c"], PODS)?;

    let discovering_pids = |since: i64| -> std::collections::BTreeSet<u32> {
        api.recorded_requests()
            .iter()
            .filter(|request| request.at_ms > since)
            .map(|request| request.process)
            .collect()
    };
    let first_pids = discovering_pids(0);
    ensure!(
        first_pids.len() == 1,
        "{first_pids:?} have queried the API server"
    );
    for node in &mut nodes {
        node.wait_for_some("every node shows all targets", |node| {
            fetch_scrape_target_counts_per_node(node, PODS)
        })?;
        let targets = node.get_api_data("/api/v1/targets")?;
        ensure!(
            targets["droppedTargetCounts"]["pods"] == 1,
            "{}",
            targets["droppedTargetCounts"]
        );
        ensure!(
            targets["droppedTargets"][0]["discoveredLabels"]["__meta_kubernetes_pod_name"] == "x"
        );
    }

    let index = nodes
        .iter()
        .position(|node| first_pids.contains(&node.pid()))
        .context("one of the nodes")?;
    let dying = nodes.remove(index);
    let killed_at = clock.now_ms();
    dying.kill()?;
    wait_until_all_targets_scraped(&mut nodes, &stubs, PODS, killed_at)?;
    nodes[0].wait_for_some("another node queries the API server", |_| {
        Ok((!discovering_pids(killed_at).is_empty()).then_some(()))
    })?;
    let next = api
        .recorded_requests()
        .into_iter()
        .find(|request| request.at_ms > killed_at)
        .context("a request")?;
    println!(
        "another node queries the API server {} ms after the first one was killed",
        next.at_ms - killed_at
    );
    ensure!(
        next.at_ms - killed_at < MAX_TAKEOVER_MS,
        "{} ms without a request to the API server",
        next.at_ms - killed_at
    );

    // The node that took over service discovery finds new pods on behalf of both remaining nodes.
    let added_at = clock.now_ms();
    for n in PODS..2 * PODS {
        api.add_pod(&format!("p{n}"), &stubs.address)?;
    }
    wait_until_all_targets_scraped(&mut nodes, &stubs, 2 * PODS, added_at)?;
    ensure!(
        discovering_pids(killed_at).len() == 1,
        "{:?} have queried the API server since the kill",
        discovering_pids(killed_at)
    );

    wait_for_stored_targets(&mut nodes[0], 2 * PODS)?;
    let stored = stored_samples_by_target(&nodes[0])?;
    let violations = find_scrape_violations(&stubs, &stored);
    ensure!(
        violations.is_empty(),
        "{} violations:\n{}",
        violations.len(),
        violations.join("\n")
    );
    ensure!(
        stored.len() == 2 * PODS,
        "{} targets are stored",
        stored.len()
    );
    Ok(())
}
