//! Tests global rules that the regions `eu` and `us` both evaluate, while the two are partitioned
//! or one is lost (F19).

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::super::harness::{Harness, simulate};
use super::super::web::{received_at, set_partitioned};
use super::super::{MINUTE, SECOND};

const REGIONS: [&str; 3] = ["ap", "eu", "us"];
const EVERYWHERE: &str = "?all_regions=true";
const STRICT_RULES: &str = "groups: [{name: strict, rules: [
  {record: 'global:errors', expr: 'sum(errors{job=\"a\"})'},
  {alert: Strict, expr: 'global:errors > 5', labels: {job: strict}}]}]";
/// Each region contributes 2 errors, so this alert needs the data of two regions.
const PARTIAL_RULES: &str =
    "groups: [{name: partial, rules: [{alert: Errors, expr: 'sum by (job) (errors) > 3'}]}]";

fn list_regions(regions: &[&str]) -> Value {
    let entry =
        |name| json!({"name": name, "endpoints": [format!("http://{name}")], "timeout": "10s"});
    regions.iter().map(entry).collect()
}

fn write_config(name: &str, regions: &[&str]) -> Result<()> {
    let routes = json!({
        "route": {"receiver": "r", "group_by": ["job"], "group_wait": "0s", "group_interval": "1s"},
        "receivers": [{"name": "r", "webhook_configs": [{"url": format!("http://receiver/{name}")}]}],
    });
    fs::write(format!("{name}-routes.yml"), routes.to_string())?;
    let config = json!({
        "global": {"evaluation_interval": "2s", "external_labels": {"site": name}},
        "isobar": {"alertmanager_file": format!("{name}-routes.yml"), "federation": {
            "regions": list_regions(regions),
            "rule_files": ["strict.yml", {"path": "partial.yml", "partial_response": true}],
        }},
    });
    Ok(fs::write(format!("{name}.yml"), config.to_string())?)
}

fn start_regions(sim: &mut Harness) -> Result<()> {
    fs::write("strict.yml", STRICT_RULES)?;
    fs::write("partial.yml", PARTIAL_RULES)?;
    fs::write("ap.yml", "")?;
    write_config("eu", &REGIONS)?;
    write_config("us", &REGIONS)?;
    REGIONS.iter().try_for_each(|name| {
        let (config, region) = (
            format!("--config.file={name}.yml"),
            format!("--region={name}"),
        );
        sim.start_cluster(
            &[name],
            &[&config, &region, "--web.anonymous-roles=silence"],
        )
    })
}

fn store_errors(sim: &mut Harness, regions: &[&str], jobs: &[(&str, f64)]) -> Result<()> {
    for region in regions {
        for (job, value) in jobs {
            sim.store(region, &format!("errors{{job='{job}'}}"), *value)?;
        }
    }
    Ok(())
}

/// Returns how many notifications about `job` the regions `eu` and `us` have each sent.
fn count_notifications(job: &str, status: &str) -> [usize; 2] {
    ["/eu", "/us"].map(|path| {
        let all = received_at(path).into_iter().map(|it| it.body);
        (all.filter(|it| it["groupLabels"]["job"] == job && it["status"] == status)).count()
    })
}

fn wait_for_pages(sim: &mut Harness, job: &str, expected: [usize; 2]) -> Result<()> {
    sim.wait_for(&format!("{job} pages {expected:?} times"), MINUTE, |_| {
        let counts = count_notifications(job, "firing");
        ensure!(counts == expected, "{counts:?}");
        Ok(())
    })
}

fn fetch_rule(sim: &mut Harness, region: &str, name: &str) -> Result<Value> {
    let mut data = sim.get(region, &format!("rules?own=true&rule_name[]={name}"))?;
    Ok(data["groups"][0]["rules"][0].take())
}

fn wait_until_us_is_the_standby(sim: &mut Harness) -> Result<()> {
    sim.wait_for("us is the standby", MINUTE, |it| {
        // Each region is a standby until it has evaluated its rules.
        let metric = "isobar_alerting_region_standby";
        ensure!(it.metric("us", metric)? > 0.0 && it.metric("eu", metric)? == 0.0);
        ensure!(fetch_rule(it, "eu", "Strict")?["health"] == "ok");
        Ok(())
    })
}

fn add_silence(
    sim: &mut Harness,
    node: &str,
    scope: &str,
    label: &str,
    value: &str,
) -> Result<Value> {
    let silence = json!({
        "matchers": [{"name": label, "value": value, "isRegex": false}],
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2200-01-01T00:00:00Z",
        "createdBy": "somebody", "comment": "work",
    });
    let response = sim.call(
        node,
        &format!("POST /api/v2/silences{scope}"),
        &silence.to_string(),
    )?;
    Ok(serde_json::from_str(&response)?)
}

#[test]
fn f19_no_notification_is_lost_with_a_partitioned_or_lost_region() {
    simulate(|sim| {
        start_regions(sim)?;
        wait_until_us_is_the_standby(sim)?;

        add_silence(sim, "eu", "", "job", "muted")?;
        // A silence for the maintenance of one region mutes no global alert.
        add_silence(sim, "us", EVERYWHERE, "__region__", "eu")?;
        store_errors(sim, &REGIONS, &[("a", 2.0)])?;
        wait_for_pages(sim, "strict", [1, 0])?;
        // This outlasts the delay of the standby.
        sim.run_for(20 * SECOND);
        ensure!(count_notifications("a", "firing") == [1, 0]);

        set_partitioned("eu", "us", true);
        store_errors(sim, &REGIONS, &[("b", 2.0)])?;
        wait_for_pages(sim, "b", [1, 1])?;
        sim.wait_for("the strict rule names the region", MINUTE, |it| {
            let error = fetch_rule(it, "us", "Strict")?["lastError"].to_string();
            ensure!(error.contains("region eu"), "{error}");
            Ok(())
        })?;
        ensure!(sim.metric("us", r#"isobar_rule_missing_regions_total{region="eu"}"#)? > 0.0);
        set_partitioned("eu", "us", false);
        wait_until_us_is_the_standby(sim)?;

        sim.kill("eu");
        let jobs = [("a", 2.0), ("muted", 2.0), ("c", 2.0), ("b", 0.0)];
        store_errors(sim, &["ap", "us"], &jobs[1..])?;
        wait_for_pages(sim, "c", [0, 1])?;
        let resolved = count_notifications("b", "resolved");
        ensure!(resolved == [0, 0], "the alert depends on eu");
        ensure!(fetch_rule(sim, "us", "Strict")?["state"] == "firing");
        let report = add_silence(sim, "us", EVERYWHERE, "job", "c")?;
        ensure!(
            report["regions"] == json!(["ap", "us"]) && report["missingRegions"] == json!(["eu"]),
            "{report}"
        );

        sim.restart("eu");
        sim.wait_for("the silence reaches eu", MINUTE, |it| {
            let alerts = it.call("eu", "GET /api/v2/alerts?filter=job%3Dc", "")?;
            ensure!(alerts.contains("suppressed"), "{alerts}");
            Ok(())
        })?;
        sim.wait_for("b is resolved", MINUTE, |it| {
            store_errors(it, &REGIONS, &jobs)?;
            ensure!(count_notifications("b", "resolved") != [0, 0]);
            Ok(())
        })?;

        let pages = ["a", "c", "muted", "strict"].map(|job| count_notifications(job, "firing"));
        ensure!(pages == [[1, 0], [0, 1], [0, 0], [1, 0]], "{pages:?}");
        ensure!(count_notifications("strict", "resolved") == [0, 0]);
        Ok(())
    });
}
