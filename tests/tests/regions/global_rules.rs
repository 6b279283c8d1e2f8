//! Global rules in the regions eu and us, which are partitioned and lost (F19).

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tests::node::{Node, binary};
use tests::proxy::{Condition, End, Proxy};
use tests::receivers::Receivers;
use tests::wire::WriteRequest;

use super::{PATIENCE, REGIONS, asking, call, listed, metric, silence_of, standalone_frontend, write};

const STRICT: &str = "groups: [{name: strict, rules: [
  {record: 'global:errors', expr: 'sum(errors{job=\"a\"})'},
  {record: 'region:errors', expr: 'sum by (__region__) (errors{job=\"a\"})'},
  {alert: Strict, expr: 'global:errors > 5', labels: {job: strict}}]}]";
/// Each region has 2.
const PARTIAL: &str =
    "groups: [{name: partial, rules: [{alert: Errors, expr: 'sum by (job) (errors) > 3'}]}]";
/// Region `from` reaches region `to` by link `3 * from + to`.
const BETWEEN_EU_AND_US: [usize; 2] = [5, 7];

struct World {
    dir: tempfile::TempDir,
    proxy: Proxy,
    receivers: Receivers,
}

impl World {
    fn new() -> Result<(Self, [Node; 3], Node)> {
        let world = Self { dir: tempfile::tempdir()?, proxy: Proxy::new(1)?, receivers: Receivers::start()? };
        let put = |name: &str, text: &str| std::fs::write(world.dir.path().join(name), text);
        let regions = |from: usize| -> Result<Vec<String>> {
            (0..3)
                .map(|to| {
                    Ok(listed(REGIONS[to].0, &world.proxy.client_address(3 * from + to)?, "timeout: 10s"))
                })
                .collect()
        };
        [("strict.yml", STRICT), ("partial.yml", PARTIAL), ("ap.yml", "")]
            .iter()
            .try_for_each(|(name, text)| put(name, text))?;
        for (at, name) in [(1, "eu"), (2, "us")] {
            let (receiver, regions) = (&world.receivers.address, regions(at)?.join(", "));
            put(
                &format!("{name}-am.yml"),
                &format!(
                    "route: {{receiver: r, group_by: [job], group_wait: 0s, group_interval: 1s}}
receivers: [{{name: r, webhook_configs: [{{url: 'http://{receiver}/{name}'}}]}}]"
                ),
            )?;
            put(&format!("{name}.yml"), &format!("global: {{evaluation_interval: 1s, external_labels: {{site: {name}}}}}
isobar:
  alertmanager_file: {name}-am.yml
  federation: {{regions: [{regions}], rule_files: [strict.yml, {{path: partial.yml, partial_response: true}}]}}"))?;
        }
        let frontend = standalone_frontend(world.dir.path(), &regions(0)?, &[])?;
        let nodes = [world.start(0)?, world.start(1)?, world.start(2)?];
        Ok((world, nodes, frontend))
    }

    fn start(&self, at: usize) -> Result<Node> {
        let name = REGIONS[at].0;
        let node = Node::start(
            &self.dir.path().join(name),
            &[&format!("--config.file={name}.yml"), &format!("--region={name}")],
        )?;
        (0..3).try_for_each(|from| self.proxy.set_upstream(3 * from + at, &node.address, &node.address))?;
        Ok(node)
    }

    /// How many notifications about a job eu and us have sent.
    fn sent(&self, job: &str, status: &str) -> [usize; 2] {
        ["/eu", "/us"].map(|path| {
            self.receivers
                .got(path)
                .iter()
                .filter(|one| one.body["groupLabels"]["job"] == job && one.body["status"] == status)
                .count()
        })
    }

    fn wait_sent(&self, node: &mut Node, (job, status): (&str, &str), counts: [usize; 2]) -> Result<()> {
        wait(node, &format!("{job} is notified as {status} {counts:?} times"), |_| {
            Ok(self.sent(job, status) == counts)
        })
    }

    fn run(&self, args: &[&str]) -> Result<String> {
        let output = Command::new(binary()).args(args).current_dir(self.dir.path()).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn wait(node: &mut Node, what: &str, holds: impl Fn(&Node) -> Result<bool>) -> Result<()> {
    node.eventually(PATIENCE, what, |node| Ok(holds(node)?.then_some(())))
}

fn set_errors(nodes: &[&Node], job: &str, value: f64, ago_ms: i64) -> Result<()> {
    let sample = [(SystemClock::new().now_ms() - ago_ms, value)];
    let body = WriteRequest::default().series(&[("__name__", "errors"), ("job", job)], &sample, None).body();
    nodes.iter().try_for_each(|node| write(node, &body))
}

fn strict_alert(node: &Node) -> Result<Value> {
    Ok(node.api("/api/v1/rules?own=true&rule_name[]=Strict")?["groups"][0]["rules"][0].take())
}

#[test]
fn series_that_two_regions_record_count_once() -> Result<()> {
    let (world, [ap, mut eu, mut us], frontend) = World::new()?;
    [3_600_000, 0].into_iter().try_for_each(|ago| set_errors(&[&ap, &eu, &us], "a", 2.0, ago))?;
    for node in [&mut eu, &mut us] {
        wait(node, "the alert on the recorded series fires", |node| {
            Ok(strict_alert(node)?["state"] == "firing")
        })?;
    }
    // The alert does not prove it: it also fires on what the other region has recorded.
    wait(&mut eu, "both regions have recorded the series", |_| {
        Ok(frontend.api(&asking("sum(global:errors)"))?["stats"]["isobar"]["movedSeries"] == 2)
    })?;
    wait(&mut eu, "all outputs are complete", |_| {
        Ok(frontend.value("sum(region:errors) + sum(global:errors)", None)? == Some(12.0))
    })?;
    for (query, value) in [
        ("global:errors / sum(errors)", Some(1.0)),
        ("region:errors{source_region='ap'}", Some(2.0)),
        ("count({__name__=~'.*errors'})", Some(3.0)),
        ("count({__name__=~'.*errors', __region__=''})", Some(4.0)),
        ("global:errors{__region__='eu'}", None),
    ] {
        ensure!(frontend.value(query, None)? == value, "{query}");
    }
    for (query, has_info) in [
        ("global:errors{__region__=~'.*'}", true),
        ("{__name__=~'global:.*'}", true),
        ("global:errors{job='none'}", false),
        ("none{__region__=~'.*'}", false),
    ] {
        ensure!(frontend.get(&asking(query))?.1.contains("series of global rules") == has_info, "{query}");
    }
    let cost = frontend.api(&asking("global:errors / sum(errors)"))?["stats"]["isobar"].take();
    ensure!(cost["movedSeries"] == 2, "both record it, and the sum is still pushed down: {cost}");
    ensure!(frontend.get("/federate?match[]=global:errors")?.1.matches("\nglobal:errors").count() == 1);
    ensure!(frontend.api("/api/v1/alerts")?.to_string().matches("Strict").count() == 1);

    for node in [&ap, &eu, &us] {
        ensure!(node.get("/api/v2/silences")?.0 == 200, "this waits for a lease holder");
    }
    let (_, report) =
        call(&eu, "", "POST", "/api/v2/silences?all_regions=true", &silence_of(&[("job", "a")]))?;
    ensure!(report["regions"] == json!(["ap", "eu", "us"]), "{report}");

    let then = SystemClock::new().now_ms() / 1_000 - 3_540;
    for node in [&eu, &us] {
        let [server, start, end] = [
            format!("--server={}", node.address),
            format!("--start={then}"),
            format!("--end={}", then + 120),
        ];
        world.run(&["backfill", "rules", "--global", &server, &start, &end, "strict.yml"])?;
    }
    ensure!(
        frontend.value("sum(sum_over_time(global:errors[2m]))", Some(then as f64 + 120.0))? == Some(12.0)
    );

    let unit_test = "global_rule_files: [strict.yml]
tests:
- input_series: [{series: 'errors{job=\"a\", __region__=\"eu\"}', values: 7}]
  alert_rule_test: [{eval_time: 0s, alertname: Strict, exp_alerts: [{exp_labels: {job: strict}}]}]
  promql_expr_test: [{expr: 'region:errors + 0', exp_samples: [{labels: '{source_region=\"eu\"}', value: 7}]}]";
    std::fs::write(world.dir.path().join("test.yml"), unit_test)?;
    world.run(&["test", "rules", "test.yml"])?;
    std::fs::write(world.dir.path().join("local.yml"), "rule_files: [strict.yml]")?;
    for (file, warns) in [("local.yml", true), ("eu.yml", false)] {
        ensure!(world.run(&["check", "config", file])?.contains("names __region__") == warns, "{file}");
    }
    Ok(())
}

/// Timed: a region that is slower than the standby's wait causes a duplicate, and each takeover has a minute.
#[test]
fn timed_f19_no_notification_is_lost_with_a_partitioned_or_lost_region() -> Result<()> {
    let (world, [ap, eu, mut us], frontend) = World::new()?;
    let is_standby = |node: &Node| Ok(metric(node, "isobar_alerting_region_standby")? > 0.0);
    // A region is also on standby until it has evaluated its rules.
    let has_ranks =
        |us: &Node| Ok(is_standby(us)? && !is_standby(&eu)? && strict_alert(&eu)?["health"] == "ok");
    wait(&mut us, "us is the standby", has_ranks)?;
    ensure!(call(&eu, "", "POST", "/api/v2/silences", &silence_of(&[("job", "muted")]))?.0 == 200);
    // The maintenance of a region mutes no global alert.
    ensure!(call(&frontend, "", "POST", "/api/v2/silences", &silence_of(&[("__region__", "eu")]))?.0 == 200);
    set_errors(&[&ap, &eu, &us], "a", 2.0, 0)?;
    world.wait_sent(&mut us, ("strict", "firing"), [1, 0])?;
    let waited = SystemClock::new().now_ms() + 17_000;
    wait(&mut us, "the standby's wait has passed", |_| Ok(SystemClock::new().now_ms() > waited))?;
    ensure!(world.sent("a", "firing") == [1, 0]);

    for link in BETWEEN_EU_AND_US {
        world.proxy.set_both(End::Client, End::Node(link), &Condition::hole());
    }
    set_errors(&[&ap, &eu, &us], "b", 2.0, 0)?;
    world.wait_sent(&mut us, ("b", "firing"), [1, 1])?;
    wait(&mut us, "the strict rule names the region", |node| {
        Ok(strict_alert(node)?["lastError"].to_string().contains("region eu"))
    })?;
    ensure!(metric(&us, "isobar_rule_missing_regions_total{region=\"eu\"}")? > 0.0);
    world.proxy.heal();
    wait(&mut us, "us is the standby again", is_standby)?;

    eu.kill()?;
    for (job, value) in [("muted", 2.0), ("c", 2.0), ("b", 0.0)] {
        set_errors(&[&ap, &us], job, value, 0)?;
    }
    world.wait_sent(&mut us, ("c", "firing"), [0, 1])?;
    ensure!(world.sent("b", "resolved") == [0, 0], "it rests on eu");
    ensure!(strict_alert(&us)?["state"] == "firing");
    let (_, report) = call(&frontend, "", "POST", "/api/v2/silences", &silence_of(&[("job", "c")]))?;
    ensure!(
        report["regions"] == json!(["ap", "us"]) && report["missingRegions"] == json!(["eu"]),
        "{report}"
    );

    let mut eu = world.start(1)?;
    wait(&mut eu, "the silence reaches eu", |node| {
        Ok(node.get("/api/v2/alerts?filter=job%3Dc")?.1.contains("suppressed"))
    })?;
    wait(&mut us, "b is resolved once all regions have new samples", |us| {
        for (job, value) in [("a", 2.0), ("muted", 2.0), ("c", 2.0), ("b", 0.0)] {
            set_errors(&[&ap, &eu, us], job, value, 0)?;
        }
        Ok(world.sent("b", "resolved") != [0, 0])
    })?;
    let sent =
        [("a", "firing"), ("c", "firing"), ("muted", "firing"), ("strict", "firing"), ("strict", "resolved")]
            .map(|(job, status)| world.sent(job, status));
    ensure!(sent == [[1, 0], [0, 1], [0, 0], [1, 0], [0, 0]], "{sent:?}");
    Ok(())
}

#[test]
fn an_alert_that_rests_on_a_lost_region_resolves_when_that_region_is_retired() -> Result<()> {
    let (world, [ap, mut eu, us], _frontend) = World::new()?;
    us.kill()?;
    set_errors(&[&ap], "b", 9.0, 0)?;
    set_errors(&[&eu], "b", 0.0, 0)?;
    world.wait_sent(&mut eu, ("b", "firing"), [1, 0])?;
    ap.kill()?;
    wait(&mut eu, "the alert is unconfirmed", |node| {
        Ok(metric(node, r#"isobar_rule_unconfirmed_alerts{rule_group="partial.yml;partial"}"#)? == 1.0)
    })?;
    let rule = eu.api("/api/v1/rules?own=true&rule_name[]=Errors")?["groups"][0]["rules"][0].take();
    ensure!(
        rule["state"] == "firing" && rule["lastError"].to_string().contains("without [ap, us]"),
        "{rule}"
    );
    ensure!(world.sent("b", "resolved") == [0, 0]);

    let file = world.dir.path().join("eu.yml");
    let mut config = std::fs::read_to_string(&file)?;
    let entry = |name: &str| config.find(&format!("{{name: {name},")).context("a listed region");
    let retired = entry("ap")?..entry("eu")?;
    config.replace_range(retired, "");
    std::fs::write(&file, config)?;
    eu.signal("HUP")?;
    wait(&mut eu, "the alert is resolved", |eu| {
        // A region without new samples may still be catching up after a pause.
        set_errors(&[eu], "b", 0.0, 0)?;
        Ok(world.sent("b", "resolved") == [1, 0])
    })
}
