//! Several nodes that are given one configuration share its targets (I21, F3, F12): the targets' own
//! records of their scrapers are compared with the samples that are stored.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tests::cluster::{command, status};
use tests::node::Node;
use tests::pods::Pods;
use tests::stubs::{HEADERS, METRIC, Stubs};
use tests::three;

const PATIENCE: Duration = Duration::from_secs(90);
/// Between two scrapes of a target, ms.
const INTERVAL: i64 = 5000;
/// Targets that are always there.
const STATIC: usize = 50;
/// Pods that an API server tells of.
const PODS: usize = 30;
/// How long the API server may wait for another node after it has lost the one that asked it, ms.
const TAKEOVER: i64 = 10_000;
/// Targets of a file, all of which vanish while the node that scrapes some of them dies.
const IN_FILE: usize = 10;

fn target(stubs: &Stubs, name: &str) -> String {
    format!("{{targets: ['{}'], labels: {{instance: {name}, __metrics_path__: /{name}}}}}", stubs.address)
}

/// One file for all nodes.
fn write_config(folder: &Path, stubs: &Stubs) -> Result<String> {
    let mut fixed = String::new();
    for n in 0..STATIC {
        writeln!(fixed, "  - {}", target(stubs, &format!("t{n}")))?;
    }
    let listed: Vec<String> = (0..IN_FILE).map(|n| target(stubs, &format!("v{n}"))).collect();
    std::fs::write(folder.join("targets.yml"), format!("[{}]", listed.join(", ")))?;
    let config = format!(
        "global: {{scrape_interval: 5s, scrape_timeout: 5s}}
scrape_configs:
- job_name: fixed
  {HEADERS}
  static_configs:
{fixed}- job_name: file
  {HEADERS}
  file_sd_configs: [{{files: [targets.yml]}}]
"
    );
    std::fs::write(folder.join("prometheus.yml"), config)?;
    Ok(format!("--config.file={}", folder.join("prometheus.yml").display()))
}

/// How many targets each node scrapes as `node` tells it; `None` while not all `count` are up.
fn shares(node: &Node, count: usize) -> Result<Option<BTreeMap<String, usize>>> {
    let targets = node.api("/api/v1/targets?state=active")?;
    let targets = targets["activeTargets"].as_array().context("targets")?;
    let mut shares = BTreeMap::new();
    for target in targets.iter().filter(|target| target["health"] == "up") {
        *shares.entry(target["node"].as_str().context("a node")?.to_owned()).or_default() += 1;
    }
    Ok((targets.len() == count && shares.values().sum::<usize>() == count).then_some(shares))
}

/// Waits until `nodes` share `count` targets, none with more than 1.15 times the mean.
fn wait_shared(node: &mut Node, nodes: &[&str], count: usize) -> Result<BTreeMap<String, usize>> {
    node.eventually(PATIENCE, &format!("{nodes:?} share {count} targets"), |node| {
        let Some(shares) = shares(node, count)? else { return Ok(None) };
        let most = count * 115 / 100 / nodes.len() + 1;
        ensure!(shares.keys().eq(nodes) && shares.values().all(|share| *share <= most), "{shares:?}");
        Ok(Some(shares))
    })
}

/// What is stored of each target: (timestamp in ms, number of the scrape).
fn stored(node: &Node) -> Result<BTreeMap<String, Vec<(i64, usize)>>> {
    let result = node.query(&format!("{METRIC}[20m]"), None)?;
    let mut all = BTreeMap::new();
    for series in result.as_array().context("series")? {
        let name = series["metric"]["instance"].as_str().context("an instance")?.to_owned();
        let sample = |pair: &Value| -> Result<(i64, usize)> {
            let stamp = (pair[0].as_f64().context("a time")? * 1000.0).round() as i64;
            Ok((stamp, pair[1].as_str().context("a value")?.parse::<f64>()? as usize))
        };
        let samples = series["values"].as_array().context("samples")?;
        all.insert(name, samples.iter().map(sample).collect::<Result<Vec<_>>>()?);
    }
    Ok(all)
}

/// When in an interval a target is due, ms: then it is scraped mostly. On a busy machine any scrape may be late, the first too.
fn phase(samples: &[(i64, usize)]) -> i64 {
    let stamps = || samples.iter().map(|(stamp, _)| *stamp);
    let near = |at: i64| stamps().filter(|stamp| (stamp - at).rem_euclid(INTERVAL) < INTERVAL / 16).count();
    stamps().max_by_key(|at| near(*at)).map_or(0, |at| at.rem_euclid(INTERVAL))
}

/// What is wrong with the samples of the targets, given who scraped them.
fn violations(stubs: &Stubs, stored: &BTreeMap<String, Vec<(i64, usize)>>) -> Vec<String> {
    let scrapes = stubs.scrapes();
    let mut found = Vec::new();
    for (name, samples) in stored {
        let phase = phase(samples);
        // Which interval of the target it is of. Scrapes may be late, and clocks a little early.
        let slot = |stamp: i64| (stamp - phase + INTERVAL / 8).div_euclid(INTERVAL);
        let who = |number: usize| scrapes.get(number).map_or(0, |scrape| scrape.process);
        for (stamp, number) in samples {
            if scrapes.get(*number).is_none_or(|scrape| scrape.path != format!("/{name}")) {
                found.push(format!("{name}: the sample {number} at {stamp} is of no scrape of it"));
            }
        }
        for pair in samples.windows(2) {
            let [(before, old), (after, new)] = [pair[0], pair[1]];
            let (passed, owners) = (slot(after) - slot(before), (who(old), who(new)));
            if passed == 0 {
                found.push(format!(
                    "I21 doubled: {name} has samples of {owners:?} at {before} and {after}, in one interval"
                ));
            } else if passed > 3 {
                found.push(format!(
                    "I21 gap: {name} misses {} intervals after {before}, of {owners:?}",
                    passed - 1
                ));
            }
        }
    }
    found
}

/// A figure of a node without labels.
fn figure(node: &Node, name: &str) -> Result<f64> {
    let (_, text) = node.get("/metrics")?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(line.with_context(|| format!("no {name}"))?.parse()?)
}

/// Waits until every target was scraped by one of `nodes` after `since`.
fn wait_scraped_by(nodes: &mut [Node], stubs: &Stubs, targets: usize, since: i64) -> Result<()> {
    let processes: Vec<u32> = nodes.iter().map(Node::pid).collect();
    nodes[0].eventually(PATIENCE, "the others scrape everything", |_| {
        let scrapes = stubs.scrapes().into_iter();
        let of_others = scrapes.filter(|scrape| scrape.at_ms > since && processes.contains(&scrape.process));
        let seen: std::collections::BTreeSet<String> = of_others.map(|scrape| scrape.path).collect();
        Ok((seen.len() >= targets).then_some(()))
    })
}

/// Waits until `targets` have samples: what was just scraped is stored a moment later.
fn wait_stored(node: &mut Node, targets: usize) -> Result<()> {
    node.eventually(PATIENCE, "what was scraped is stored", |node| {
        Ok((stored(node)?.len() >= targets).then_some(()))
    })
}

#[test]
fn timed_three_nodes_share_targets_whatever_happens_to_one() -> Result<()> {
    let (stubs, clock) = (Stubs::start()?, SystemClock::new());
    let folder = tempfile::tempdir()?;
    let config = write_config(folder.path(), &stubs)?;
    let (mut nodes, peer) = three::start(folder.path(), &[&config])?;
    let all = STATIC + IN_FILE;
    wait_shared(&mut nodes[0], &["a", "b", "c"], all)?;
    wait_stored(&mut nodes[0], all)?;
    // From the next whole second on.
    let began = clock.now_ms() + 1000;
    for node in &mut nodes {
        // A scrape may fail on a busy machine, and its target is down until the next one.
        node.eventually(PATIENCE, "every node shows all targets", |node| {
            let text = command(node, &["targets"])?;
            ensure!(text.contains("60 targets, 60 up; by node: a ") && !text.contains("NOTE"), "{text}");
            shares(node, all)
        })?;
    }

    // One is frozen until others have its targets, and wakes up.
    let frozen = clock.now_ms();
    nodes[1].signal("STOP")?;
    let sleeper = nodes.remove(1);
    wait_scraped_by(&mut nodes, &stubs, all, frozen)?;
    let (_, text) = nodes[0].get("/api/v1/targets?state=active")?;
    ensure!(text.contains("node b is unreachable"), "who is silent is named: {text}");
    let woken = clock.now_ms();
    sleeper.signal("CONT")?;
    let pid = sleeper.pid();
    nodes.insert(1, sleeper);
    wait_shared(&mut nodes[0], &["a", "b", "c"], all)?;
    let refused = figure(&nodes[1], "isobar_scrape_fenced_total")?;
    let awake =
        stubs.scrapes().iter().filter(|scrape| scrape.process == pid && scrape.at_ms >= woken).count();

    // One dies, and meanwhile targets vanish of which it scraped some.
    let dying = nodes.pop().context("three nodes")?;
    let lost = stubs.scrapes().iter().rev().take(all).filter(|scrape| scrape.process == dying.pid()).count();
    let killed = clock.now_ms();
    dying.kill()?;
    std::fs::write(folder.path().join("targets.yml"), "[]")?;
    wait_scraped_by(&mut nodes, &stubs, STATIC, killed)?;
    nodes[0].eventually(Duration::from_secs(60), "what vanished has ended", |node| {
        Ok(node
            .query(&format!("{METRIC}{{job='file'}}"), None)?
            .as_array()
            .context("a vector")?
            .is_empty()
            .then_some(()))
    })?;

    // Another one comes.
    let (mut fourth, _) = three::spawn(folder.path(), "d", Some(&peer), &[&config])?;
    fourth.wait_until_ready()?;
    nodes.push(fourth);
    let shares = wait_shared(&mut nodes[0], &["a", "b", "d"], STATIC)?;

    // And goes as it should: it scrapes until the others do.
    let stopped = clock.now_ms();
    let (status, log) = nodes.pop().context("three nodes")?.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    wait_scraped_by(&mut nodes, &stubs, STATIC, clock.now_ms())?;
    let end = clock.now_ms();

    wait_stored(&mut nodes[0], all)?;
    let stored = stored(&nodes[0])?;
    let found = violations(&stubs, &stored);
    ensure!(found.is_empty(), "{} violations:\n{}", found.len(), found.join("\n"));
    ensure!(stored.len() == all, "{} targets are stored", stored.len());
    let is_gap = |pair: &[(i64, usize)]| pair[1].0 > stopped && pair[1].0 - pair[0].0 > INTERVAL * 3 / 2;
    let late = stored.values().filter(|samples| samples.windows(2).any(is_gap)).count();
    ensure!(
        late <= shares["d"] / 2,
        "{late} of {} targets missed a scrape when their node stopped",
        shares["d"]
    );
    // Nothing went stale by a change of owner.
    let path = format!(
        "/api/v1/query_range?query=count({METRIC}%7Bjob='fixed'%7D)&start={}&end={}&step=1",
        began / 1000,
        end / 1000
    );
    let counts = nodes[0].api(&path)?["result"][0]["values"].as_array().context("counts")?.clone();
    ensure!(counts.len() as i64 >= (end - began) / 1000, "{} counts", counts.len());
    let all_of_them = STATIC.to_string();
    ensure!(counts.iter().all(|pair| pair[1] == all_of_them.as_str()), "{counts:?}");
    // The faults were some.
    ensure!(awake > 0 && refused > 0.0, "the woken node scraped {awake} times, and {refused} were refused");
    ensure!(lost > 0, "the node that died had targets");
    Ok(())
}

#[test]
fn nodes_that_store_nothing_scrape_for_those_that_do() -> Result<()> {
    let stubs = Stubs::start()?;
    let folder = tempfile::tempdir()?;
    let config = write_config(folder.path(), &stubs)?;
    let (mut stores, peer) = three::start(folder.path(), &["--role=store,rule,alert", &config])?;
    let scraper = |name: &str| -> Result<Node> {
        let (mut node, _) = three::spawn(folder.path(), name, Some(&peer), &["--role=scrape", &config])?;
        node.wait_until_ready()?;
        Ok(node)
    };
    let (first, second) = (scraper("s1")?, scraper("s2")?);
    let all = STATIC + IN_FILE;
    wait_shared(&mut stores[0], &["s1", "s2"], all)?;
    let names = |node: &Node, stores: bool| -> Result<Vec<String>> {
        let status = status(node)?;
        let members = status["members"].as_array().context("members")?;
        let some = members.iter().filter(|member| member["stores"] == stores);
        Ok(some.filter_map(|member| Some(member["name"].as_str()?.to_owned())).collect())
    };
    let copies = status(&stores[0])?["shards"].to_string();
    ensure!(copies.matches("\"replica\"").count() == 8 * 3, "three copies of eight shards: {copies}");

    // One that dies comes back under its name, though nobody said that it was lost.
    first.kill()?;
    let mut first = scraper("s1")?;
    wait_shared(&mut stores[0], &["s1", "s2"], all)?;
    // One that stops is no member any more, and its targets go on at the other.
    let (status, log) = second.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    wait_shared(&mut stores[0], &["s1"], all)?;
    let mut left = names(&stores[0], true)?;
    left.sort();
    ensure!(left == ["a", "b", "c"] && names(&stores[0], false)? == ["s1"], "{left:?}");

    // It answers queries over what the others store.
    first.eventually(PATIENCE, "a scraper knows all targets", |node| {
        Ok((node.value(&format!("count({METRIC})"), None)? == Some(all as f64)).then_some(()))
    })?;
    let found = violations(&stubs, &stored(&first)?);
    ensure!(found.is_empty(), "{} violations:\n{}", found.len(), found.join("\n"));
    Ok(())
}

/// A job that finds pods, each of which is a target by its name; those whose name begins with `x` are dropped.
fn write_pods_config(folder: &Path, api: &Pods) -> Result<String> {
    let config = format!(
        "global: {{scrape_interval: 5s, scrape_timeout: 5s}}
scrape_configs:
- job_name: pods
  {HEADERS}
  kubernetes_sd_configs: [{{role: pod, api_server: 'http://{}', {HEADERS}}}]
  relabel_configs:
  - {{source_labels: [__meta_kubernetes_pod_name], regex: x.*, action: drop}}
  - {{source_labels: [__meta_kubernetes_pod_name], target_label: instance}}
  - {{source_labels: [__meta_kubernetes_pod_name], replacement: /$1, target_label: __metrics_path__}}
",
        api.address
    );
    std::fs::write(folder.join("prometheus.yml"), config)?;
    Ok(format!("--config.file={}", folder.join("prometheus.yml").display()))
}

#[test]
fn timed_one_node_finds_the_targets_of_all_and_the_next_one_when_it_dies() -> Result<()> {
    let (stubs, api, clock) = (Stubs::start()?, Pods::start()?, SystemClock::new());
    for n in 0..PODS {
        api.add(&format!("p{n}"), &stubs.address)?;
    }
    api.add("x", &stubs.address)?;
    let folder = tempfile::tempdir()?;
    let config = write_pods_config(folder.path(), &api)?;
    let (mut nodes, _) = three::start(folder.path(), &[&config])?;
    wait_shared(&mut nodes[0], &["a", "b", "c"], PODS)?;
    let finders = |since: i64| -> std::collections::BTreeSet<u32> {
        api.asked().iter().filter(|asked| asked.at_ms > since).map(|asked| asked.process).collect()
    };
    let first = finders(0);
    ensure!(first.len() == 1, "{first:?} have asked the API server");
    for node in &mut nodes {
        node.eventually(PATIENCE, "every node shows all targets", |node| shares(node, PODS))?;
        let targets = node.api("/api/v1/targets")?;
        ensure!(targets["droppedTargetCounts"]["pods"] == 1, "{}", targets["droppedTargetCounts"]);
        ensure!(targets["droppedTargets"][0]["discoveredLabels"]["__meta_kubernetes_pod_name"] == "x");
    }

    let at = nodes.iter().position(|node| first.contains(&node.pid())).context("one of the nodes")?;
    let dying = nodes.remove(at);
    let killed = clock.now_ms();
    dying.kill()?;
    wait_scraped_by(&mut nodes, &stubs, PODS, killed)?;
    nodes[0].eventually(
        PATIENCE,
        "another node asks",
        |_| Ok((!finders(killed).is_empty()).then_some(())),
    )?;
    let next = api.asked().into_iter().find(|asked| asked.at_ms > killed).context("a request")?;
    println!("another node asks {} ms after the one that did was killed", next.at_ms - killed);
    ensure!(next.at_ms - killed < TAKEOVER, "{} ms without anybody who asks", next.at_ms - killed);

    // It finds what is new, for both.
    let grown = clock.now_ms();
    for n in PODS..2 * PODS {
        api.add(&format!("p{n}"), &stubs.address)?;
    }
    wait_scraped_by(&mut nodes, &stubs, 2 * PODS, grown)?;
    ensure!(finders(killed).len() == 1, "{:?} have asked since", finders(killed));
    wait_stored(&mut nodes[0], 2 * PODS)?;
    let stored = stored(&nodes[0])?;
    let found = violations(&stubs, &stored);
    ensure!(found.is_empty(), "{} violations:\n{}", found.len(), found.join("\n"));
    ensure!(stored.len() == 2 * PODS, "{} targets are stored", stored.len());
    Ok(())
}
