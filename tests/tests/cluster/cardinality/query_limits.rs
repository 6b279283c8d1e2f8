//! Tests of the limits on queries: they take effect at a reload, cover all nodes, and spare rules.

use anyhow::{Context as _, Result, ensure};
use testkit::eventually;
use testkit::http::percent_encode;
use tests::cluster::{Cluster, Options};

use crate::cardinality::support::{ApiClient, generate_series, now_ms, reload_config, start_node};

fn instant_path(query: &str) -> String {
    format!("/api/v1/query?query={}", percent_encode(query))
}

fn expect_error(api: &ApiClient, status: u16, path: &str, message: &str) -> Result<()> {
    let body = api.expect_status(status, "GET", path, "")?;
    ensure!(body.contains(message), "{path}: {body}");
    Ok(())
}

#[test]
fn the_entry_from_top_queries_blocks_a_query_but_not_a_rule() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path(), "{}", &["--tenancy.enabled"])?;
    let [shop, bank] = ["shop", "bank"].map(|tenant| ApiClient::for_tenant(&node, tenant));
    let long_query = format!("count(m{{job!=\"\\\\E{}\"}})", "x".repeat(5_000));

    for query in ["sum(m{job=\"shop\"})by(job)", &long_query] {
        shop.instant_query(query)?;
        let top = shop.get_json("/api/v1/status/top_queries")?;
        let mut rows = top["data"]["slowest"].as_array().into_iter().flatten();
        let row = rows.find(|row| query.starts_with(row["query"].as_str().unwrap_or("?")));
        let config = row.and_then(|row| row["blockConfig"].as_str());
        reload_config(&node, dir.path(), config.context("no entry")?)?;

        expect_error(&shop, 400, &instant_path(query), "blocked_queries")?;
        bank.instant_query(query)?;
        shop.instant_query("sum(m)")?;
    }

    let block_all = "isobar: {tenancy: {limits: {blocked_queries: [{pattern: '.*', regex: true, reason: incident 7}]}}}";
    reload_config(&node, dir.path(), block_all)?;
    for path in ["/api/v1/query?query=1", "/federate?match[]=m"] {
        expect_error(&bank, 400, path, "incident 7")?;
    }
    let group = "{name: g, interval: 1s, rules: [{alert: Paged, expr: vector(1)}]}";
    bank.expect_status(202, "POST", "/config/v1/rules/n", group)?;
    eventually("the alert is listed", || {
        expect_error(&bank, 200, "/api/v1/alerts", "Paged")
    })?;

    let counter = r#"isobar_query_limit_rejections_total{tenant="bank",limit="blocked_queries"} 2"#;
    ensure!(node.http_get("/metrics")?.1.contains(counter));
    Ok(())
}

#[test]
fn max_query_length_covers_the_range_and_every_window() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = "isobar: {tenancy: {limits: {max_total_query_length: 1d}}}";
    let node = start_node(dir.path(), config, &[])?;
    let api = ApiClient::for_tenant(&node, "");
    let range_path = |query: &str, end: u32| {
        let query = percent_encode(query);
        format!("/api/v1/query_range?query={query}&start=0&end={end}&step=600")
    };

    api.get_json(&range_path("rate(m[1d]) - rate(m[5m] offset 7d)", 86_400))?;
    for path in [
        range_path("1", 86_401),
        instant_path("rate(m[2d])"),
        instant_path("rate(m[1d+1d])"),
        instant_path("max_over_time(rate(m[20h])[20h:1h])"),
        instant_path("m") + "&lookback_delta=2d",
    ] {
        expect_error(&api, 400, &path, "limit of 1d (max_query_length")?;
    }
    Ok(())
}

#[test]
fn series_limits_apply_to_the_sum_over_all_nodes() -> Result<()> {
    // With one replica per shard, no node reads more than a part of the series.
    let flags = [
        "--tenancy.enabled",
        "--cluster.replication-factor=1",
        "--enable-feature=query-cost",
    ];
    let cluster = Cluster::start(Options {
        flags: flags.map(str::to_owned).into(),
        ..Options::new(1)
    })?;
    let set_limits = |global: u32, own: u32| {
        let config = format!(
            "global: {{query_max_series: {global}}}\n\
             isobar: {{tenancy: {{overrides: {{a: {{max_query_series: {own}}}}}}}}}"
        );
        (0..3).try_for_each(|index| cluster.write_and_reload_config(index, &config))
    };
    let node = cluster.running_node(0)?;
    let [a, b, both] = ["a", "b", "a|b"].map(|tenant| ApiClient::for_tenant(node, tenant));
    for api in [&a, &b] {
        ensure!(
            api.write_with_retry(&generate_series("m", 0..100, 100, now_ms()))?
                .is_empty()
        );
    }
    let plan = a.get_json("/api/v1/query_explain?query=sum(m)")?;
    ensure!(plan["data"]["distributed"] == true, "{plan}");

    let queries = [
        "sum(m)",
        "m",
        "quantile(0.5, m)",
        "topk(1, last_over_time(m[1h]))",
    ];
    let paths = queries.map(instant_path);
    set_limits(99, 100)?;
    for path in &paths {
        a.get_json(path)?;
        expect_error(&b, 422, path, "limit 99 (query_max_series)")?;
        expect_error(&both, 422, path, "limit 199 (max_query_series)")?;
    }
    // Prometheus's limits concern only expressions.
    b.get_json("/api/v1/series?match[]=m")?;
    b.expect_status(200, "GET", "/federate?match[]=m", "")?;
    let with_parameter = |limit: u32| format!("{}&max_series={limit}", paths[0]);
    expect_error(&a, 422, &with_parameter(50), "limit 50 (max_series)")?;
    expect_error(&a, 400, &with_parameter(101), "can only lower")?;

    set_limits(0, 99)?;
    for path in paths
        .iter()
        .map(String::as_str)
        .chain(["/api/v1/series?match[]=m"])
    {
        expect_error(&a, 422, path, "limit 99 (max_query_series)")?;
        b.get_json(path)?;
    }
    Ok(())
}

#[test]
fn prometheus_query_limits_are_listed_as_inactive_without_their_feature() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path(), "global: {query_max_series: 1}", &[])?;
    let api = ApiClient::for_tenant(&node, "");
    ensure!(
        api.write_with_retry(&generate_series("m", 0..5, 1, now_ms()))?
            .is_empty()
    );

    assert_eq!(api.query_value("count(m)")?, 5.0);
    expect_error(&api, 200, "/api/v1/status/not_active", "query-cost")
}
