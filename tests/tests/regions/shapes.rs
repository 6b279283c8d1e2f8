//! Regions that are duplicates or federations, or can be skipped; and their rules, alerts and targets.

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tests::node::Node;
use tests::wire::WriteRequest;

use super::{PATIENCE, REGIONS, alone, asking, body, compare, frontend, listed, write};

fn write_one(node: &Node, name: &str, samples: &[(i64, f64)]) -> Result<()> {
    write(node, &WriteRequest::default().series(&[("__name__", name)], samples, None).body())
}

#[test]
fn copies_are_merged_by_sample_and_a_region_may_be_a_federation() -> Result<()> {
    let (folder, now) = (tempfile::tempdir()?, SystemClock::new().now_ms());
    let folder = folder.path();
    let (ap, eu, us) = (alone(folder, "ap")?, alone(folder, "eu")?, alone(folder, "us")?);
    let (copy, whole) = (alone(folder, "copy")?, alone(folder, "whole")?);
    for (node, region) in [&ap, &eu, &us].into_iter().zip(REGIONS) {
        write(node, &body(region, false, now, 0.1))?;
        write(&whole, &body(region, true, now, 0.1))?;
    }
    write(&copy, &body(REGIONS[0], false, now, 0.1))?;
    write_one(&ap, "gaps", &[(now - 3, 1.0), (now - 2, 20.0)])?;
    write_one(&copy, "gaps", &[(now - 2, 7_000.0), (now - 1, 300.0)])?;
    let west = frontend(folder, "west", &[listed("eu", &eu.address, ""), listed("us", &us.address, "")])?;
    let regions = [
        listed("ap", &ap.address, "required: false"),
        listed("copy", &copy.address, "copies_of: [ap]"),
        listed("west", &west.address, "kind: federation"),
    ];
    let all = frontend(folder, "all", &regions)?;
    compare(&whole, &all, now)?;
    ensure!(all.value("sum(sum_over_time(gaps{__region__='ap'}[1h]))", None)? == Some(321.0));
    let cost = all.api(&asking("sum(mem)"))?["stats"]["isobar"].take();
    ensure!(cost["movedSeries"] == 40, "only copies send series: {cost}");
    ensure!(all.api("/api/v1/label/__region__/values")? == json!(["ap", "eu", "us"]));
    let (_, exposed) = all.get("/federate?match[]=mem")?;
    ensure!(exposed.lines().filter(|line| line.starts_with("mem{")).count() == 60, "{exposed}");

    let too_deep = frontend(folder, "deep", &[listed("all", &all.address, "kind: federation")])?;
    let (status, answer) = too_deep.get(&asking("mem"))?;
    ensure!(
        status == 503 && answer.contains("cannot contain replica regions or other federations"),
        "{answer}"
    );

    // Without a label, equal series are one wherever they are: ten instances have the same names in both.
    let (file, both) =
        (folder.join("flat.yml"), [listed("eu", &eu.address, ""), listed("us", &us.address, "")]);
    std::fs::write(
        &file,
        format!("isobar: {{federation: {{region_label: '', regions: [{}]}}}}", both.join(", ")),
    )?;
    let flat = Node::start(&folder.join("flat"), &[&format!("--config.file={}", file.display())])?;
    ensure!(flat.value("count(mem)", None)? == Some(30.0));

    ap.kill()?;
    compare(&whole, &all, now)
}

#[test]
fn a_region_that_cannot_have_the_series_is_not_asked_until_it_has() -> Result<()> {
    let (folder, now) = (tempfile::tempdir()?, SystemClock::new().now_ms());
    let (eu, us) = (alone(folder.path(), "eu")?, alone(folder.path(), "us")?);
    write(&eu, &body(REGIONS[1], false, now, 1.0))?;
    write(&us, &body(REGIONS[2], false, now, 1.0))?;
    let regions =
        [("eu", &eu), ("us", &us)].map(|(name, node)| listed(name, &node.address, "digest_max_age: 3s"));
    let mut frontend = frontend(folder.path(), "frontend", &regions)?;
    let mut asks = |expression: &str, regions: &[&str], series: usize| {
        frontend.eventually(PATIENCE, expression, |node| {
            let data = node.api(&asking(expression))?;
            let asked = data["stats"]["isobar"]["regions"].as_array().into_iter().flatten();
            let found = data["result"].as_array().map(Vec::len);
            Ok((asked.filter_map(|one| one["name"].as_str()).eq(regions.iter().copied())
                && found == Some(series))
            .then_some(()))
        })
    };
    asks("mem{instance=~'i11.'}", &["eu"], 10)?;
    asks("mem{instance='i3'}", &["eu", "us"], 2)?;
    asks("new", &[], 0)?;
    asks("new offset 3d", &["eu", "us"], 0)?;
    write_one(&us, "new", &[(now, 1.0)])?;
    asks("new", &["us"], 1)
}

#[test]
fn rules_alerts_and_targets_are_those_of_all_regions() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    std::fs::write(
        folder.join("rules.yml"),
        "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: vector(1)}]}]",
    )?;
    let config = "rule_files: [rules.yml]\nscrape_configs: [{job_name: j, static_configs: [{targets: ['127.0.0.1:1']}]}]";
    std::fs::write(folder.join("region.yml"), config)?;
    let config = format!("--config.file={}", folder.join("region.yml").display());
    let start = |name: &str| Node::start(&folder.join(name), &[&config, &format!("--region={name}")]);
    let (eu, us) = (start("eu")?, start("us")?);
    let regions =
        [listed("eu", &eu.address, ""), listed("us", &us.address, ""), listed("mistaken", &us.address, "")];
    let mut frontend = frontend(folder, "frontend", &regions)?;
    let regions_at = |list: &Value, labels: &str| -> Value {
        let all = list.as_array().into_iter().flatten();
        all.filter_map(|item| item.pointer(labels)).map(|labels| labels["__region__"].clone()).collect()
    };
    for (path, key, labels) in [
        ("alerts", "alerts", "/labels"),
        ("targets", "activeTargets", "/labels"),
        ("rules", "groups", "/rules/0/alerts/0/labels"),
    ] {
        frontend.eventually(PATIENCE, path, |node| {
            Ok((regions_at(&node.api(&format!("/api/v1/{path}"))?[key], labels) == json!(["eu", "us"]))
                .then_some(()))
        })?;
        ensure!(frontend.api(&format!("/api/v1/{path}?own=true"))?[key] == json!([]));
    }
    let first = frontend.api("/api/v1/rules?group_limit=1")?;
    let next =
        format!("group_limit=1&group_next_token={}", first["groupNextToken"].as_str().context("a token")?);
    for (query, expected) in [
        ("group_limit=1", json!(["eu"])),
        (&next, json!(["us"])),
        ("match[]=%7B__region__='us'%7D", json!(["us"])),
        ("type=record", json!([])),
    ] {
        let data = frontend.api(&format!("/api/v1/rules?{query}"))?;
        ensure!(regions_at(&data["groups"], "/rules/0/labels") == expected, "{query}: {data}");
    }
    ensure!(frontend.api("/api/v1/scrape_pools")?["scrapePools"] == json!(["j"]));
    // A cluster that is listed twice would be counted twice.
    let (status, answer) = frontend.get(&asking("count(up)"))?;
    ensure!(status == 503 && answer.contains("mistaken") && answer.contains("this is region us"), "{answer}");
    Ok(())
}
