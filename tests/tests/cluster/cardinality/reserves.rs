//! Tests which series count against the tenant's series limit and which use a separate reserved
//! quota.

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use testkit::eventually;
use tests::remote_write::Series;

use crate::cardinality::support::{ApiClient, generate_series, now_ms, start_cluster, start_node};

fn config_with_overrides(limits: &str) -> String {
    format!("isobar: {{tenancy: {{enabled: true, overrides: {{a: {{{limits}}}}}}}}}")
}

/// Waits until the tenant's reported usage of `limit` in `scope` equals `used`.
fn wait_for_tenant_limit_usage(api: &ApiClient, limit: &str, scope: &str, used: u64) -> Result<()> {
    eventually("the usage is reported", || {
        let usage = api.get_json("/api/v1/status/limits")?["data"]["usage"].take();
        let mut rows = usage.as_array().into_iter().flatten();
        let row =
            rows.find(|row| row["limit"] == limit && row["scope"] == scope && row["used"] == used);
        row.map(drop)
            .ok_or_else(|| anyhow!("{limit} {scope:?} is not {used}: {usage}"))
    })
}

fn wait_for_query_value(api: &ApiClient, query: &str, expected: f64) -> Result<()> {
    eventually("the query has the expected value", || {
        let value = api.query_value(query)?;
        ensure!(value == expected, "{query} is {value}");
        Ok(())
    })
}

fn series_with_staleness_markers(
    name: &str,
    instance: &str,
    ids: std::ops::Range<u32>,
    time: i64,
) -> Vec<Series> {
    let marker = |id: u32| {
        Series::from_labels(&[
            ("__name__", name),
            ("instance", instance),
            ("job", "shop"),
            ("request_id", &id.to_string()),
        ])
        .with_float(time, model::stale_nan())
    };
    ids.map(marker).collect()
}

#[test]
fn rule_output_has_its_own_bounded_series_quota_on_every_shard_leader() -> Result<()> {
    let cluster = start_cluster(&config_with_overrides(
        "max_series: 30, max_label_names: 4, reserved_series: 40",
    ))?;
    let api = ApiClient::for_tenant(cluster.running_node(0)?, "a");
    assert!(
        api.write_with_retry(&generate_series("m", 0..31, 31, now_ms()))?
            .contains("(1 series_limit)")
    );
    let rules = "{name: g, interval: 1s, rules: [
        {record: runaway, expr: m, labels: {extra: label}},
        {record: total, expr: count(m)},
        {alert: Many, expr: 'topk(3, m) and on () total', labels: {severity: page}}]}";
    api.expect_status(202, "POST", "/config/v1/rules/n", rules)?;

    wait_for_query_value(&api, "count(ALERTS_FOR_STATE) >= bool 3", 1.0)?;
    wait_for_query_value(&api, "count(runaway)", 20.0)?;
    wait_for_tenant_limit_usage(&api, "reserved_series", "rules/runaway", 20)?;
    wait_for_tenant_limit_usage(&api, "max_series", "", 30)?;
    let other_tenant = ApiClient::for_tenant(cluster.running_node(1)?, "b")
        .get_json("/api/v1/status/limits")?["data"]
        .take();
    assert_eq!(
        (
            &other_tenant["limits"]["max_series"],
            &other_tenant["usage"]
        ),
        (&json!(0), &json!([]))
    );
    assert_eq!(other_tenant["limits"]["max_alerts"], 50_000);
    assert_eq!(other_tenant["limits"]["max_silences"], 10_000);
    Ok(())
}

#[test]
fn a_new_leader_does_not_count_rule_output_against_the_limit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = config_with_overrides("max_series: 20");
    let flags = ["--cluster.shards=1"];
    let node = start_node(dir.path(), &config, &flags)?;
    let api = ApiClient::for_tenant(&node, "a");
    assert_eq!(
        api.write_with_retry(&generate_series("m", 0..10, 1, now_ms()))?,
        ""
    );
    api.expect_status(
        202,
        "POST",
        "/config/v1/rules/n",
        "{name: g, interval: 1s, rules: [{record: r, expr: m}]}",
    )?;
    wait_for_tenant_limit_usage(&api, "reserved_series", "rules/r", 10)?;

    // Wait until the node has saved which series are rule output, which it does after it recounts
    // the active series. To observe a recount, make a series stale and wait until it no longer
    // counts against the series limit.
    assert_eq!(
        api.write_with_retry(&generate_series("brief", 0..1, 1, now_ms() - 1))?,
        ""
    );
    assert_eq!(
        api.write_with_retry(&series_with_staleness_markers("brief", "0", 0..1, now_ms()))?,
        ""
    );
    wait_for_tenant_limit_usage(&api, "max_series", "", 10)?;

    // Make the rule group stop writing by giving it a long interval; deleting it would mark its
    // series stale. They stay active, but after the restart no new write reveals that they are rule
    // output.
    let idle = "{name: g, interval: 1h, rules: [{record: r, expr: m}]}";
    api.expect_status(202, "POST", "/config/v1/rules/n", idle)?;
    node.stop()?;

    let restarted = start_node(dir.path(), &config, &flags)?;
    let text = ApiClient::for_tenant(&restarted, "a").write_with_retry(&generate_series(
        "other",
        0..15,
        1,
        now_ms(),
    ))?;
    assert!(text.contains("(5 series_limit), 10 were"), "{text}");
    wait_for_tenant_limit_usage(
        &ApiClient::for_tenant(&restarted, "a"),
        "reserved_series",
        "rules/r",
        10,
    )
}

#[test]
fn down_target_keeps_its_series_quota_but_a_removed_target_does_not() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path(), &config_with_overrides("max_series: 20"), &[])?;
    let api = ApiClient::for_tenant(&node, "a");
    let start = now_ms() - 10_000;
    let target_series = |instance: &str, time| {
        let new_series = |id: u32| {
            let id = id.to_string();
            Series::from_labels(&[
                ("__name__", "m"),
                ("instance", instance),
                ("job", "shop"),
                ("request_id", &id),
            ])
            .with_float(time, 1.0)
        };
        (0..10).map(new_series).collect::<Vec<_>>()
    };

    assert_eq!(
        api.write_with_retry(
            &[target_series("down", start), target_series("gone", start)].concat()
        )?,
        ""
    );
    let up = Series::from_labels(&[("__name__", "up"), ("instance", "down"), ("job", "shop")])
        .with_float(start + 1, 0.0);
    let ended = [
        vec![up],
        series_with_staleness_markers("m", "down", 0..10, start + 1),
        series_with_staleness_markers("m", "gone", 0..10, start + 1),
    ];
    assert_eq!(api.write_with_retry(&ended.concat())?, "");
    wait_for_tenant_limit_usage(&api, "max_series", "", 10)?;

    assert_eq!(
        api.write_with_retry(&generate_series("other", 0..6, 1, start))?,
        ""
    );
    assert!(
        api.write_with_retry(&target_series("gone", start + 2))?
            .contains("(6 series_limit), 4 were")
    );
    assert_eq!(api.write_with_retry(&target_series("down", start + 2))?, "");
    assert_eq!(api.query_value("count({__name__=~'m|other'})")?, 20.0);
    Ok(())
}

#[test]
fn series_that_are_not_stored_use_no_quota_and_leave_no_metadata() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config =
        "isobar: {retention: [{tenant: a, time: 7d}], tenancy: {enabled: true, overrides: {
        a: {max_new_series_per_day: 5}, b: {max_metadata: 3}}}}";
    let node = start_node(dir.path(), config, &["--cluster.shards=1"])?;
    let api = ApiClient::for_tenant(&node, "a");
    let day = now_ms() / 86_400_000;
    assert_eq!(
        api.get_json("/api/v1/import/limits")?["data"]["retention"],
        "1w"
    );
    assert!(
        api.write_with_retry(&generate_series(
            "old",
            0..10,
            1,
            now_ms() - 400 * 86_400_000
        ))?
        .contains("(10 too_old)")
    );
    assert_eq!(
        api.write_with_retry(&series_with_staleness_markers(
            "ended",
            "0",
            0..10,
            now_ms()
        ))?,
        ""
    );
    assert_eq!(
        api.get_json("/api/v1/status/tsdb")?["data"]["headStats"]["numSeries"],
        0
    );

    let families_after_export = |api: &ApiClient| -> Result<usize> {
        let gauge = json!({"dataPoints": [{"timeUnixNano": (now_ms() * 1_000_000).to_string(), "asInt": "1"}]});
        let metrics = (0..20)
            .map(|id| json!({"name": format!("order_{id}"), "description": "d", "gauge": gauge}));
        let body =
            json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": Vec::from_iter(metrics)}]}]})
                .to_string();
        let sender = api.with_header("Content-Type", "application/json");
        eventually("the export is handled", || {
            let (status, text) = sender.send_request("POST", "/v1/metrics", body.as_bytes())?;
            ensure!(status < 500, "{status} {text}");
            Ok(())
        })?;
        Ok(api.get_json("/api/v1/metadata")?["data"]
            .as_object()
            .map_or(0, |families| families.len()))
    };

    assert!(families_after_export(&api)? == 5 || now_ms() / 86_400_000 > day);
    assert_eq!(
        families_after_export(&ApiClient::for_tenant(&node, "b"))?,
        3
    );
    Ok(())
}

#[test]
fn lagging_sender_keeps_its_series_quota_during_a_flood_after_a_restart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for _ in 0..2 {
        let node = start_node(
            dir.path(),
            "isobar: {tenancy: {limits: {max_series: 10}}}",
            &[],
        )?;
        let api = ApiClient::for_tenant(&node, "");
        if api.query_value("count(count_over_time(m[1h]))")? > 0.0 {
            api.write_with_retry(&generate_series("flood", 0..10, 1, now_ms()))?;
        }
        assert_eq!(
            api.write_with_retry(&generate_series("m", 0..10, 1, now_ms() - 1_800_000))?,
            ""
        );
        node.stop()?;
    }
    Ok(())
}

#[test]
fn backlog_with_churn_fits_and_an_honor_labels_target_keeps_its_room() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path(), &config_with_overrides("max_series: 20"), &[])?;
    let api = ApiClient::for_tenant(&node, "a");
    let start = now_ms() - 120_000;
    let series = |instance: &str, step: i64, value| -> Vec<Series> {
        let one = |id: u32| {
            let id = id.to_string();
            Series::from_labels(&[("__name__", "m"), ("instance", instance), ("id", &id)])
                .with_float(start + step, value)
        };
        (0..10).map(one).collect()
    };
    let up = |step: i64, value| {
        let labels = [("__name__", "up"), ("job", "pushgateway")];
        vec![Series::from_labels(&labels).with_float(start + step, value)]
    };
    let write = |parts: &[Vec<Series>]| api.write_with_retry(&parts.concat());
    let stale = model::stale_nan();

    assert_eq!(
        write(&[up(0, 1.0), series("pushed", 0, 1.0), series("v1", 0, 1.0)])?,
        ""
    );
    assert_eq!(write(&[series("v1", 1, stale)])?, "");
    assert_eq!(write(&[series("v2", 1, 1.0)])?, "");
    // A pod that begins and ends within one request needs no room.
    assert_eq!(
        write(&[series("job", 2, 1.0), series("job", 3, stale)])?,
        ""
    );
    // A rejection also shows that every shard has recounted, and so knows `up`.
    assert!(write(&[series("excess", 4, 1.0)])?.contains("max_series of 20"));

    assert_eq!(write(&[up(5, 0.0)])?, "");
    assert_eq!(
        write(&[series("pushed", 5, stale), series("v2", 6, stale)])?,
        ""
    );
    eventually("the room of the removed pod is free", || {
        ensure!(write(&[series("v3", 7, 1.0)])?.is_empty());
        Ok(())
    })?;
    assert!(write(&[series("excess", 8, 1.0)])?.contains("(10 series_limit)"));
    assert_eq!(write(&[series("pushed", 9, 1.0)])?, "");
    Ok(())
}

#[test]
fn stopped_targets_are_counted_for_every_tenant() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path(), &config_with_overrides(""), &[])?;
    let now = now_ms();
    let up = |instance| {
        Series::from_labels(&[("__name__", "up"), ("job", "shop"), ("instance", instance)])
            .with_float(now - 400_000, 1.0)
    };
    let series = [
        up("up").with_float(now, 1.0),
        up("down").with_float(now, 0.0),
        up("removed").with_float(now - 390_000, model::stale_nan()),
        up("stopped"),
    ];
    assert_eq!(
        ApiClient::for_tenant(&node, "b").write_with_retry(&series)?,
        ""
    );
    eventually("the targets are counted", || {
        let metrics = node.http_get("/metrics")?.1;
        for (state, count) in [("current", 2), ("stopped", 1)] {
            let line = format!(
                r#"isobar_sender_targets{{sender_tenant="b",scrape_job="shop",state="{state}"}} {count}"#
            );
            ensure!(metrics.contains(&line), "no {line}");
        }
        Ok(())
    })
}
