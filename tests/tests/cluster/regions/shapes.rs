//! Tests of replica regions, nested federations, regions that a query can skip, and the merging of
//! rules, alerts and targets across regions.

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::node::Node;
use tests::wire::WriteRequest;

use super::{
    REGIONS, build_remote_write_body_for_region, ensure_frontend_results_match_reference,
    instant_query_path, region_config_entry, send_remote_write_to_node, start_frontend,
    start_single_node,
};

fn write_single_series(node: &Node, name: &str, samples: &[(i64, f64)]) -> Result<()> {
    send_remote_write_to_node(
        node,
        &WriteRequest::default()
            .with_series(&[("__name__", name)], samples, None)
            .compressed_body(),
    )
}

#[test]
fn replica_regions_are_merged_by_sample_and_a_region_may_be_a_federation() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms();
    let dir = dir.path();
    let ap = start_single_node(dir, "ap")?;
    let eu = start_single_node(dir, "eu")?;
    let us = start_single_node(dir, "us")?;
    let replica = start_single_node(dir, "copy")?;
    let reference = start_single_node(dir, "whole")?;
    for (node, region) in [&ap, &eu, &us].into_iter().zip(REGIONS) {
        send_remote_write_to_node(
            node,
            &build_remote_write_body_for_region(region, false, now, 0.1),
        )?;
        send_remote_write_to_node(
            &reference,
            &build_remote_write_body_for_region(region, true, now, 0.1),
        )?;
    }
    send_remote_write_to_node(
        &replica,
        &build_remote_write_body_for_region(REGIONS[0], false, now, 0.1),
    )?;
    write_single_series(&ap, "gaps", &[(now - 3, 1.0), (now - 2, 20.0)])?;
    write_single_series(&replica, "gaps", &[(now - 2, 7_000.0), (now - 1, 300.0)])?;

    let west = start_frontend(
        dir,
        "west",
        &[
            region_config_entry("eu", &eu.address, ""),
            region_config_entry("us", &us.address, ""),
        ],
    )?;
    let regions = [
        region_config_entry("ap", &ap.address, "required: false"),
        region_config_entry("copy", &replica.address, "copies_of: [ap]"),
        region_config_entry("west", &west.address, "kind: federation"),
    ];
    let global = start_frontend(dir, "all", &regions)?;

    ensure_frontend_results_match_reference(&reference, &global, now)?;
    ensure!(
        global.query_value("sum(sum_over_time(gaps{__region__='ap'}[1h]))", None)? == Some(321.0)
    );
    let stats = global.get_api_data(&instant_query_path("sum(mem)"))?["stats"]["isobar"].take();
    ensure!(
        stats["movedSeries"] == 40,
        "only replica regions send raw series: {stats}"
    );
    ensure!(global.get_api_data("/api/v1/label/__region__/values")? == json!(["ap", "eu", "us"]));
    let (_, exposed) = global.http_get("/federate?match[]=mem")?;
    ensure!(
        exposed
            .lines()
            .filter(|line| line.starts_with("mem{"))
            .count()
            == 60,
        "{exposed}"
    );

    let too_deep = start_frontend(
        dir,
        "deep",
        &[region_config_entry(
            "all",
            &global.address,
            "kind: federation",
        )],
    )?;
    let (status, body) = too_deep.http_get(&instant_query_path("mem"))?;
    ensure!(
        status == 503 && body.contains("cannot contain replica regions or other federations"),
        "{body}"
    );

    // Without a region label, equal series in different regions are merged. Ten instances have the
    // same names in both regions.
    let file = dir.join("flat.yml");
    let both = [
        region_config_entry("eu", &eu.address, ""),
        region_config_entry("us", &us.address, ""),
    ];
    std::fs::write(
        &file,
        format!(
            "isobar: {{federation: {{region_label: '', regions: [{}]}}}}",
            both.join(", ")
        ),
    )?;
    let flat = Node::start(
        &dir.join("flat"),
        &[&format!("--config.file={}", file.display())],
    )?;
    ensure!(flat.query_value("count(mem)", None)? == Some(30.0));

    ap.kill()?;
    ensure_frontend_results_match_reference(&reference, &global, now)
}

#[test]
fn a_region_is_not_queried_until_it_may_have_matching_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms();
    let eu = start_single_node(dir.path(), "eu")?;
    let us = start_single_node(dir.path(), "us")?;
    send_remote_write_to_node(
        &eu,
        &build_remote_write_body_for_region(REGIONS[1], false, now, 1.0),
    )?;
    send_remote_write_to_node(
        &us,
        &build_remote_write_body_for_region(REGIONS[2], false, now, 1.0),
    )?;
    let regions = [("eu", &eu), ("us", &us)]
        .map(|(name, node)| region_config_entry(name, &node.address, "digest_max_age: 3s"));
    let mut frontend = start_frontend(dir.path(), "frontend", &regions)?;

    let mut expect_queried_regions = |expression: &str, regions: &[&str], series: usize| {
        frontend.wait_for_some(expression, |node| {
            let data = node.get_api_data(&instant_query_path(expression))?;
            let queried = data["stats"]["isobar"]["regions"]
                .as_array()
                .into_iter()
                .flatten();
            let found = data["result"].as_array().map(Vec::len);
            Ok((queried
                .filter_map(|region| region["name"].as_str())
                .eq(regions.iter().copied())
                && found == Some(series))
            .then_some(()))
        })
    };

    expect_queried_regions("mem{instance=~'i11.'}", &["eu"], 10)?;
    expect_queried_regions("mem{instance='i3'}", &["eu", "us"], 2)?;
    expect_queried_regions("new", &[], 0)?;
    expect_queried_regions("new offset 3d", &["eu", "us"], 0)?;
    write_single_series(&us, "new", &[(now, 1.0)])?;
    expect_queried_regions("new", &["us"], 1)
}

#[test]
fn rules_alerts_and_targets_are_merged_across_regions() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    std::fs::write(
        dir.join("rules.yml"),
        "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: vector(1)}]}]",
    )?;
    let config = "rule_files: [rules.yml]\nscrape_configs: [{job_name: j, static_configs: [{targets: ['127.0.0.1:1']}]}]";
    std::fs::write(dir.join("region.yml"), config)?;

    let config = format!("--config.file={}", dir.join("region.yml").display());
    let start = |name: &str| Node::start(&dir.join(name), &[&config, &format!("--region={name}")]);
    let eu = start("eu")?;
    let us = start("us")?;
    let regions = [
        region_config_entry("eu", &eu.address, ""),
        region_config_entry("us", &us.address, ""),
        region_config_entry("mistaken", &us.address, ""),
    ];
    let mut frontend = start_frontend(dir, "frontend", &regions)?;

    let regions_at = |list: &Value, labels: &str| -> Value {
        let items = list.as_array().into_iter().flatten();
        items
            .filter_map(|item| item.pointer(labels))
            .map(|labels| labels["__region__"].clone())
            .collect()
    };
    for (path, key, labels) in [
        ("alerts", "alerts", "/labels"),
        ("targets", "activeTargets", "/labels"),
        ("rules", "groups", "/rules/0/alerts/0/labels"),
    ] {
        frontend.wait_for_some(path, |node| {
            Ok(
                (regions_at(&node.get_api_data(&format!("/api/v1/{path}"))?[key], labels)
                    == json!(["eu", "us"]))
                .then_some(()),
            )
        })?;
        ensure!(frontend.get_api_data(&format!("/api/v1/{path}?own=true"))?[key] == json!([]));
    }

    let first = frontend.get_api_data("/api/v1/rules?group_limit=1")?;
    let next = format!(
        "group_limit=1&group_next_token={}",
        first["groupNextToken"].as_str().context("a token")?
    );
    for (query, expected) in [
        ("group_limit=1", json!(["eu"])),
        (&next, json!(["us"])),
        ("match[]=%7B__region__='us'%7D", json!(["us"])),
        ("type=record", json!([])),
    ] {
        let data = frontend.get_api_data(&format!("/api/v1/rules?{query}"))?;
        ensure!(
            regions_at(&data["groups"], "/rules/0/labels") == expected,
            "{query}: {data}"
        );
    }
    ensure!(frontend.get_api_data("/api/v1/scrape_pools")?["scrapePools"] == json!(["j"]));

    // The query fails, because a cluster that is listed as two regions would be counted twice.
    let (status, body) = frontend.http_get(&instant_query_path("count(up)"))?;
    ensure!(
        status == 503 && body.contains("mistaken") && body.contains("this is region us"),
        "{body}"
    );
    Ok(())
}
