//! Tests of operations that must act only on the local cluster, and of region configurations that
//! do not match the stores behind them.

use std::path::Path;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::wire::WriteRequest;

use super::{
    instant_query_path, region_config_entry, send_remote_write_to_node, start_frontend,
    start_single_node, write_frontend_config,
};

fn write_sample_at(node: &Node, name: &str, value: f64, time: i64) -> Result<()> {
    send_remote_write_to_node(
        node,
        &WriteRequest::default()
            .with_series(&[("__name__", name)], &[(time, value)], None)
            .compressed_body(),
    )
}

fn write_recent_sample(node: &Node, name: &str, value: f64) -> Result<()> {
    write_sample_at(node, name, value, SystemClock::new().now_ms() - 1_000)
}

fn request_as_tenant(
    node: &Node,
    method: &str,
    path: &str,
    tenant: Option<&str>,
) -> Result<(u16, String)> {
    let headers: Vec<_> = tenant
        .map(|tenant| ("X-Scope-OrgID", tenant))
        .into_iter()
        .collect();
    let (status, body) = node
        .client()
        .fetch_status_and_body(method, path, &headers, &[])?;
    Ok((status, String::from_utf8(body)?))
}

/// Starts a node whose configuration `make_config` derives from the node's own address.
fn start_node_configured_with_own_address(
    dir: &Path,
    make_config: impl Fn(&str) -> String,
) -> Result<Node> {
    let file = dir.join("itself.yml");
    std::fs::write(&file, "")?;
    let flags = [
        &format!("--config.file={}", file.display()),
        "--web.enable-admin-api",
        "--web.enable-lifecycle",
    ];
    let node = Node::start(&dir.join("itself"), &flags)?;
    std::fs::write(&file, make_config(&node.address))?;
    ensure!(request_as_tenant(&node, "POST", "/-/reload", None)?.0 == 200);
    Ok(node)
}

#[test]
fn deletions_rules_and_backfills_stay_in_the_local_region() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let us = start_single_node(dir.path(), "us")?;
    std::fs::write(
        dir.path().join("rules.yml"),
        "groups: [{name: g, interval: 1s, rules: [{record: here, expr: \"orders{__region__='eu'}\"}, \
         {alert: There, expr: \"orders{__region__='us'}\"}]}]",
    )?;
    // Without `--region`, the node determines its own region from the configured endpoints.
    let mut eu = start_node_configured_with_own_address(dir.path(), |own_address| {
        let regions = [
            region_config_entry("eu", own_address, ""),
            region_config_entry("us", &us.address, ""),
        ]
        .join(", ");
        format!("rule_files: [rules.yml]\nisobar: {{federation: {{regions: [{regions}]}}}}")
    })?;

    let now = SystemClock::new().now_ms();
    for (node, value) in [(&eu, 1.0), (&us, 100.0)] {
        write_sample_at(node, "orders", value, now - 120_000)?;
        write_recent_sample(node, "junk", value)?;
    }

    let delete = |selector: &str| {
        request_as_tenant(
            &eu,
            "POST",
            &format!(
                "/api/v1/admin/tsdb/delete_series?match[]={}",
                percent_encode(selector)
            ),
            None,
        )
    };
    let (status, body) = delete("orders{__region__!='eu'}")?;
    ensure!(
        status == 400 && body.contains("does not select this cluster"),
        "{status} {body}"
    );
    ensure!(delete("junk{__region__=~'eu|us'}")?.0 == 204);
    ensure!(
        (
            eu.query_value("sum(orders)", None)?,
            eu.query_value("sum(junk)", None)?
        ) == (Some(101.0), Some(100.0))
    );

    let backfill = |expr: &str| {
        let rules = percent_encode(&format!(
            "groups: [{{name: g, rules: [{{record: past, expr: \"{expr}\"}}]}}]"
        ));
        let range = format!("start={}&end={}", now / 1_000 - 100, now / 1_000);
        request_as_tenant(
            &eu,
            "POST",
            &format!("/api/v1/rules_backfill?{range}&rules={rules}"),
            None,
        )
    };
    ensure!(backfill("sum(orders{__region__='us'})")?.0 == 400);
    ensure!(backfill("sum(orders)")?.0 == 200 && eu.query_value("past", None)? == Some(1.0));

    eu.wait_for_some("one rule records, the other fails", |eu| {
        let rule = eu.get_api_data("/api/v1/rules?own=true")?["groups"][0]["rules"][1].take();
        let fails =
            rule["health"] == "err" && rule["lastError"].to_string().contains("which is region");
        Ok((fails && eu.query_value("here", None)? == Some(1.0)).then_some(()))
    })
}

#[test]
fn a_tenancy_mismatch_between_frontend_and_region_neither_leaks_nor_hides_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let start_with_tenancy = |name: &str, federation: &str| {
        let file = dir.join(format!("{name}.yml"));
        std::fs::write(
            &file,
            format!("isobar: {{tenancy: {{enabled: true, default: house}}, {federation}}}"),
        )?;
        Node::start(
            &dir.join(name),
            &[&format!("--config.file={}", file.display())],
        )
    };

    let plain = start_single_node(dir, "plain")?;
    let shared = start_with_tenancy("shared", "")?;
    write_recent_sample(&plain, "orders", 1.0)?;
    write_recent_sample(&shared, "orders", 100.0)?;

    let regions = [
        region_config_entry("plain", &plain.address, ""),
        region_config_entry("shared", &shared.address, ""),
    ];
    ensure!(
        start_frontend(dir, "without", &regions)?.query_value("sum(orders)", None)? == Some(101.0)
    );
    let multi_tenant_frontend = start_with_tenancy(
        "with",
        &format!("federation: {{regions: [{}]}}", regions.join(", ")),
    )?;
    ensure!(multi_tenant_frontend.query_value("sum(orders)", None)? == Some(101.0));
    for tenant in ["team-a", "anonymous"] {
        for path in [
            &instant_query_path("orders"),
            "/api/v1/labels",
            "/federate?match[]=orders",
            "/api/v1/rules",
        ] {
            let (_, body) = request_as_tenant(&multi_tenant_frontend, "GET", path, Some(tenant))?;
            ensure!(body.contains("has no tenants"), "{tenant} {path}: {body}");
        }
    }
    Ok(())
}

#[test]
fn a_region_with_two_clusters_and_a_cluster_in_two_regions_are_errors() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let eu = start_single_node(dir.path(), "eu")?;
    let us = start_single_node(dir.path(), "us")?;
    let duplicate_frontend = start_frontend(
        dir.path(),
        "twice",
        &[
            region_config_entry("a", &us.address, ""),
            region_config_entry("b", &us.address, ""),
        ],
    )?;
    let (status, body) = duplicate_frontend.http_get(&instant_query_path("orders"))?;
    ensure!(
        status == 503 && body.contains("the same cluster as region"),
        "{status} {body}"
    );

    let two_cluster_region = format!(
        "{{name: eu, hedge_after: 10s, endpoints: ['http://{}', 'http://{}']}}",
        eu.address, us.address
    );
    let mixed_frontend = Node::start(
        &dir.path().join("mixed"),
        &[&write_frontend_config(dir.path(), &[two_cluster_region])?],
    )?;

    let expect_failure = || {
        let (status, body) = mixed_frontend.http_get(&instant_query_path("orders"))?;
        ensure!(
            status == 503 && body.contains("belong to different clusters"),
            "{status} {body}"
        );
        ensure!(
            mixed_frontend.get_api_data("/api/v1/federation/status")?["regions"][0]["available"]
                == false
        );
        Ok(())
    };
    expect_failure()?;
    eu.kill()?;
    expect_failure()
}

#[test]
fn an_isobar_frontend_configured_as_a_prometheus_region_is_an_error() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let self_referencing = start_node_configured_with_own_address(dir.path(), |own_address| {
        format!(
            "isobar: {{federation: {{regions: [{}]}}}}",
            region_config_entry("old", own_address, "kind: prometheus")
        )
    })?;
    let other = start_frontend(
        dir.path(),
        "other",
        &[region_config_entry(
            "old",
            &self_referencing.address,
            "kind: prometheus",
        )],
    )?;
    for (node, expected_text) in [
        (&self_referencing, "the frontend's own cluster"),
        (&other, "is an Isobar frontend"),
    ] {
        let (status, body) = node.http_get(&instant_query_path("orders"))?;
        ensure!(
            status == 503 && body.contains(expected_text),
            "{status} {body}"
        );
        let alerts: Value = serde_json::from_str(&node.http_get("/api/v1/alerts")?.1)?;
        ensure!(alerts["missingRegions"] == json!(["old"]), "{alerts}");
    }
    Ok(())
}

#[test]
fn regions_with_different_global_rules_report_drift() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |name: &str, limit: u32, regions: &str| {
        let rules =
            format!("groups: [{{name: g, rules: [{{alert: A, expr: sum(errors) > {limit}}}]}}]");
        std::fs::write(dir.path().join(format!("{name}-rules.yml")), rules)?;
        let file = dir.path().join(format!("{name}.yml"));
        let federation = format!("{{regions: [{regions}], rule_files: [{name}-rules.yml]}}");
        std::fs::write(&file, format!("isobar: {{federation: {federation}}}"))?;
        Node::start(
            &dir.path().join(name),
            &[&format!("--config.file={}", file.display())],
        )
    };
    let unreachable = region_config_entry("ap", "127.0.0.1:1", "");
    let (equal, other) = (start("eu", 5, &unreachable)?, start("us", 9, &unreachable)?);
    let regions = [("eu", &equal), ("us", &other)];
    let regions = regions.map(|(name, node)| region_config_entry(name, &node.address, ""));
    let mut node = start("ap", 5, &regions.join(", "))?;
    let notices = node.wait_for_some("drift", |node| {
        let notices = node.get_api_data("/api/v1/notifications")?.to_string();
        let drift = super::scrape_node_metric_value(node, "isobar_cluster_settings_drift")?;
        Ok(
            (drift > 0.0 && notices.contains("global-rules differs in region us"))
                .then_some(notices),
        )
    })?;
    ensure!(!notices.contains("region eu"), "{notices}");
    Ok(())
}
