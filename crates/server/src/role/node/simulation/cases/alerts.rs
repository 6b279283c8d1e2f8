//! Tests when rules are evaluated and alerts page, while nodes fail (I22, I23 and I24).

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::super::cluster::now;
use super::super::harness::{Harness, simulate};
use super::super::web::{Received, received_at};
use super::super::{MINUTE, SECOND};
use super::{FOUNDERS, founders_without};

const CONFIG: &str = "--config.file=prometheus.yml";
const HOLDS_LEASE: &str = "isobar_alerting_here";

/// Writes a configuration that notifies the receiver at once, with a rule group for each of `rules`.
fn write_config(mut config: Value, rules: impl IntoIterator<Item = Value>) -> Result<()> {
    config["rule_files"] = json!(["rules.yml"]);
    config["isobar"]["alertmanager_file"] = json!("routes.yml");
    fs::write("prometheus.yml", config.to_string())?;
    let groups = (0..).zip(rules);
    let groups = groups.map(|(n, rules)| json!({"name": format!("g{n}"), "rules": rules}));
    let groups = json!({"groups": Vec::from_iter(groups)});
    fs::write("rules.yml", groups.to_string())?;
    let routes =
        "route: {receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s}
receivers: [{name: team, webhook_configs: [{url: 'http://receiver/team'}]}]";
    Ok(fs::write("routes.yml", routes)?)
}

fn notifications(alert: &str, status: &str) -> Vec<Received> {
    let mut all = received_at("/team");
    all.retain(|it| it.body["groupLabels"]["alertname"] == alert && it.body["status"] == status);
    all
}

/// Returns the summary of the first page of `alert`.
fn wait_for_page(sim: &mut Harness, alert: &str, limit: i64) -> Result<String> {
    sim.wait_for(&format!("{alert} pages"), limit, |_| {
        let pages = notifications(alert, "firing");
        Ok(pages.first().context("no page")?.body["commonAnnotations"]["summary"].to_string())
    })
}

/// Waits until `count` alerts have `state`. Returns their names and activation times.
fn wait_for_alerts(
    sim: &mut Harness,
    node: &str,
    count: usize,
    state: &str,
) -> Result<Vec<(String, i64)>> {
    sim.wait_for(&format!("all alerts are {state}"), MINUTE, |it| {
        let mut data = it.get(node, "alerts")?;
        let alerts: Vec<Value> = serde_json::from_value(data["alerts"].take())?;
        ensure!(alerts.len() == count && alerts.iter().all(|it| it["state"] == state));
        let name = |it: &Value| Some(it["labels"]["alertname"].as_str()?.to_owned());
        let pair = |it: &Value| Ok((name(it).context("a name")?, parse_time(&it["activeAt"])?));
        alerts.iter().map(pair).collect()
    })
}

/// Only stored state survives a node. A successor reads that of the last evaluation that is recorded
/// as complete, and only the next sample shows that this has happened.
fn wait_until_alerts_are_stored(sim: &mut Harness, count: usize) -> Result<()> {
    sim.wait_for("all alerts are stored", MINUTE, |it| {
        let stored = it.query("a", "count_over_time(ALERTS_FOR_STATE[5m]) > 1")?;
        ensure!(stored.len() == count, "{stored:?}");
        Ok(())
    })
}

fn parse_time(time: &Value) -> Result<i64> {
    (time.as_str().and_then(model::time::parse_rfc3339)).with_context(|| format!("{time}"))
}

#[test]
fn each_alert_fires_on_time_and_is_notified_once_despite_node_failures() {
    const GROUPS: usize = 9;
    fn write_rules(expr: &str) -> Result<()> {
        let rule = |n| json!([{"alert": format!("A{n}"), "expr": expr, "for": "15s"}]);
        let config = json!({"global": {"evaluation_interval": "1s"}});
        write_config(config, (0..GROUPS).map(rule))
    }
    simulate(|sim| {
        write_rules("vector(1) > 0")?;
        sim.start_cluster(&FOUNDERS, &[CONFIG, "--web.enable-lifecycle"])?;
        let holder = sim.find_node(&FOUNDERS, HOLDS_LEASE, 1.0)?;
        wait_until_alerts_are_stored(sim, GROUPS)?;
        let alerts = wait_for_alerts(sim, "a", GROUPS, "pending")?;

        sim.kill(holder);
        for (name, active_at) in &alerts {
            wait_for_page(sim, name, 30 * SECOND)?;
            for page in notifications(name, "firing") {
                let waited = parse_time(&page.body["alerts"][0]["startsAt"])? - active_at;
                let is_on_time = (15 * SECOND..=17 * SECOND).contains(&waited);
                ensure!(is_on_time, "I23: {name} fired after {waited} ms");
            }
        }

        founders_without(holder).iter().for_each(|it| sim.kill(it));
        FOUNDERS.iter().for_each(|it| sim.restart(it));
        wait_for_alerts(sim, "a", GROUPS, "firing")?;

        write_rules("vector(0) > 0")?;
        for node in FOUNDERS {
            sim.wait_until_ready(node)?;
            sim.call(node, "POST /-/reload", "")?;
        }
        sim.run_for(MINUTE);
        for (name, _) in &alerts {
            let resolved = notifications(name, "resolved");
            ensure!(resolved.len() == 1, "I24: {name}: {resolved:?}");
            // A notification whose outcome was not recorded before the crash is repeated.
            let pages = notifications(name, "firing");
            let key = |it: &Received| it.headers["idempotency-key"].clone();
            let has_one_key = pages.iter().all(|it| key(it) == key(&pages[0]));
            ensure!(pages.len() <= 2 && has_one_key, "I24: {name}: {pages:?}");
        }
        FOUNDERS.iter().try_for_each(|it| sim.stop(it))
    });
}

/// Returns the numbers of the rule groups that `node` evaluates.
fn groups_of(sim: &mut Harness, node: &str) -> Result<Vec<usize>> {
    let metrics = sim.call(node, "GET /metrics", "")?;
    let number = |line: &str| {
        let rest = line.strip_prefix("prometheus_rule_group_rules{rule_group=\"rules.yml;g")?;
        rest.split_once('"')?.0.parse().ok()
    };
    Ok(metrics.lines().filter_map(number).collect())
}

/// Returns the rule groups from the API, without the fields that change with each evaluation.
fn list_rule_groups(sim: &mut Harness, node: &str) -> Result<Vec<Value>> {
    let mut groups: Vec<Value> = serde_json::from_value(sim.get(node, "rules")?["groups"].take())?;
    for group in &mut groups {
        for key in ["evaluationTime", "lastEvaluation"] {
            group[key].take();
            for rule in group["rules"].as_array_mut().context("rules")? {
                rule[key].take();
            }
        }
    }
    Ok(groups)
}

#[test]
fn three_nodes_share_rule_groups_and_miss_no_evaluation_when_one_is_killed() {
    // With so many groups, a node gets none for about one seed in 60,000.
    const GROUPS: usize = 30;
    simulate(|sim| {
        let config = json!({
            "global": {"evaluation_interval": "1s", "external_labels": {"region": "eu"}},
            "alerting": {
                "alert_relabel_configs": [{"regex": "region", "action": "labeldrop"}],
                "alertmanagers": [{
                    "path_prefix": "/outside",
                    "static_configs": [{"targets": ["receiver:1", "receiver:2"]}],
                    "relabel_configs": [{"source_labels": ["__address__"], "regex": ".*:2", "action": "drop"}],
                }],
            },
        });
        let rules = |n| {
            json!([
                {"record": format!("r{n}"), "expr": format!("vector({n})")},
                {"alert": format!("A{n}"), "expr": format!("r{n} >= 0"), "for": "15s", "annotations": {"summary": "value {{ $value }}"}},
            ])
        };
        write_config(config, (0..GROUPS).map(rules))?;
        sim.start_cluster(&FOUNDERS, &[CONFIG, "--rules.alert.resend-delay=1h"])?;
        wait_until_alerts_are_stored(sim, GROUPS)?;
        let before = wait_for_alerts(sim, "a", GROUPS, "pending")?;

        let listed = list_rule_groups(sim, "a")?;
        ensure!(
            listed.len() == GROUPS && listed.iter().all(|it| it["rules"][1]["state"] == "pending")
        );
        let mut shares = Vec::new();
        for node in FOUNDERS {
            ensure!(list_rule_groups(sim, node)? == listed, "{node} differs");
            shares.push(groups_of(sim, node)?);
        }
        let is_shared = shares.concat().len() == GROUPS && !shares.contains(&Vec::new());
        ensure!(is_shared, "{shares:?}");

        let killed_at = now();
        sim.kill("c");
        let after = wait_for_alerts(sim, "a", GROUPS, "firing")?;
        ensure!(after == before, "pending again: {before:?} {after:?}");
        sim.run_for(10 * SECOND);
        for group in &shares[2] {
            let series = sim.query("b", &format!("r{group}[10m]"))?;
            let samples = series[0]["values"].as_array().context("samples")?.iter();
            let times = samples.filter_map(|it| Some((it[0].as_f64()? * 1e3).round() as i64));
            let times = Vec::from_iter(times.filter(|it| *it > killed_at - 2 * SECOND));
            ensure!(
                times[0] <= killed_at
                    && times.windows(2).all(|pair| pair[1] - pair[0] == SECOND)
                    && times.last() > Some(&(now() - 3 * SECOND)),
                "I22: r{group} has samples at {times:?}"
            );
        }

        // The external Alertmanager gets each alert as Prometheus sends it.
        let requests = received_at("/outside/api/v2/alerts");
        ensure!(requests.iter().all(|it| it.headers["host"] == "receiver:1"));
        let sent = Vec::from_iter(
            requests
                .iter()
                .filter_map(|it| it.body.as_array())
                .flatten(),
        );
        for n in 0..GROUPS {
            let is_sent = sent.iter().any(|it| {
                it["labels"] == json!({"alertname": format!("A{n}")})
                    && it["annotations"] == json!({"summary": format!("value {n}")})
            });
            ensure!(is_sent, "A{n} is not in {sent:?}");
        }
        let url = |port| json!([{"url": format!("http://receiver:{port}/outside/api/v2/alerts")}]);
        let expected = json!({"activeAlertmanagers": url(1), "droppedAlertmanagers": url(2)});
        let found = sim.get("a", "alertmanagers")?;
        ensure!(found == expected, "{found}");
        Ok(())
    });
}

#[test]
fn alerts_stay_firing_while_the_only_node_that_evaluates_rules_is_down() {
    simulate(|sim| {
        sim.start_cluster(&["a"], &["--role=store,alert"])?;
        sim.add_node("b", &["--role=rule", "--cluster.join=a"]);
        let group = "{name: g, interval: 10s, rules: [{alert: Incident, expr: vector(1)}]}";
        sim.call("a", "POST /config/v1/rules/n", group)?;
        let fires = |sim: &mut Harness| {
            let alerts = sim.call("a", "GET /api/v2/alerts", "")?;
            ensure!(alerts.contains("Incident"), "{alerts}");
            Ok(())
        };
        sim.wait_for("the alert fires", 2 * MINUTE, fires)?;

        sim.kill("b");
        // An alert is valid for four resend delays of a minute.
        sim.run_for(6 * MINUTE);
        let notices = sim.get("a", "notifications")?.to_string();
        let is_reported = notices.contains("No running node has both the role rule");
        ensure!(is_reported, "{notices}");
        fires(sim)
    });
}

#[test]
fn a_node_that_restarts_alone_reports_the_lost_quorum_after_a_minute() {
    simulate(|sim| {
        write_config(json!({}), [])?;
        sim.start_cluster(&FOUNDERS, &[CONFIG])?;
        FOUNDERS.iter().for_each(|it| sim.kill(it));

        sim.restart("a");
        sim.run_for(55 * SECOND);
        ensure!(
            received_at("/team").is_empty(),
            "the others may be starting"
        );
        let summary = wait_for_page(sim, "IsobarQuorumLost", 20 * SECOND)?;
        let is_named = summary.contains("has lost its quorum: node a cannot reach");
        ensure!(is_named, "{summary}");
        Ok(())
    });
}

#[test]
fn a_stalled_leader_gives_up_its_work_is_named_and_returns() {
    simulate(|sim| {
        let config = json!({"global": {"evaluation_interval": "5s"}});
        write_config(config, [json!([{"alert": "Written", "expr": "written"}])])?;
        sim.start_cluster(&FOUNDERS, &[CONFIG])?;
        let members = sim.members("a")?;
        let leader = members.iter().find(|it| it["metaLeader"] == true);
        let stalled = (leader.and_then(|it| it["name"].as_str())).context("a leader")?;
        let other = founders_without(stalled)[0];

        sim.set_sync_time(stalled, 5 * SECOND);
        sim.wait_for("the stalled node leads nothing", 30 * SECOND, |it| {
            let members = it.members(other)?;
            let member = members.iter().find(|it| it["name"] == stalled);
            let it = member.context("the stalled node")?;
            ensure!(it["stalled"] == true && it["leads"] == 0 && it["metaLeader"] == false);
            Ok(())
        })?;
        let summary = wait_for_page(sim, "IsobarNodeStalled", 5 * MINUTE)?;
        let is_named = summary.contains(&format!("node {stalled} is stalled"));
        ensure!(is_named, "{summary}");

        // It stays out of service for another minute, and forwards what it still receives.
        sim.set_sync_time(stalled, 0);
        sim.store(stalled, "written", 1.0)?;
        wait_for_page(sim, "Written", 30 * SECOND)?;
        ensure!(sim.send(stalled, "GET /-/ready", &[], "")?.0 == 503);
        sim.run_for(30 * SECOND);
        sim.wait_until_ready(stalled)?;
        sim.ensure_logged(stalled, "this node is no longer stalled")?;
        super::replacement::wait_until_healthy(sim, other, 3)
    });
}

#[test]
fn a_rejected_sender_pages_from_any_node_if_it_sends_alerts_or_its_tenant_had_senders() {
    const SENDER: &str = "192.0.2.7";
    fn expect_rejection(sim: &mut Harness, node: &str, tenant: &str, line: &str) -> Result<()> {
        // A header of a proxy makes a client on loopback count as one on another machine.
        let headers = [("X-Forwarded-For", SENDER), ("X-Scope-OrgID", tenant)];
        let (status, text) = sim.send(node, line, &headers, "[]")?;
        ensure!(status == 503, "{status} {text}");
        Ok(())
    }
    simulate(|sim| {
        write_config(json!({}), [])?;
        sim.start_cluster(&FOUNDERS, &[CONFIG, "--tenancy.enabled"])?;
        ensure!(sim.write("a", Some("shop"), [("sent", 1.0)])?.0 == 204);
        let node = founders_without(sim.find_node(&FOUNDERS, HOLDS_LEASE, 1.0)?)[0];

        let summary = sim.wait_for("the rejected sender pages", 5 * MINUTE, |it| {
            for tenant in ["stranger", "shop"] {
                expect_rejection(it, node, tenant, "POST /api/v1/write")?;
            }
            wait_for_page(it, "IsobarSendersRejected", 5 * SECOND)
        })?;
        for part in [SENDER, "tenant shop", "--web.enable-remote-write-receiver"] {
            ensure!(summary.contains(part), "{summary}");
        }
        ensure!(!summary.contains("stranger"), "{summary}");
        let notices = sim.get(node, "notifications")?.to_string();
        ensure!(notices.contains(SENDER), "{notices}");

        expect_rejection(sim, node, "logs", "POST /api/v2/alerts")?;
        sim.wait_for("the first alert of a tenant pages", MINUTE, |it| {
            let alerts = it.call(node, "GET /api/v2/alerts", "")?;
            let parts = ["tenant logs", "--web.anonymous-roles=alerts"];
            ensure!(parts.iter().all(|it| alerts.contains(it)), "{alerts}");
            Ok(())
        })
    });
}
