//! What counts against a limit, and what has a reserve beside it.

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use tests::remote_write::Series;

use crate::support::{Api, cluster, eventually, node, now, series};

fn config(limits: &str) -> String {
    format!("isobar: {{tenancy: {{enabled: true, overrides: {{a: {{{limits}}}}}}}}}")
}

/// Waits until the tenant sees that it uses so much of a limit.
fn wait_for_usage(api: &Api, limit: &str, scope: &str, used: u64) -> Result<()> {
    eventually(|| {
        let usage = api.json("/api/v1/status/limits")?["data"]["usage"].take();
        let mut rows = usage.as_array().into_iter().flatten();
        let row = rows.find(|row| row["limit"] == limit && row["scope"] == scope && row["used"] == used);
        row.map(drop).ok_or_else(|| anyhow!("{limit} {scope:?} is not {used}: {usage}"))
    })
}

fn wait_for_value(api: &Api, query: &str, expected: f64) -> Result<()> {
    eventually(|| {
        let value = api.value(query)?;
        ensure!(value == expected, "{query} is {value}");
        Ok(())
    })
}

fn markers(name: &str, instance: &str, ids: std::ops::Range<u32>, time: i64) -> Vec<Series> {
    let one = |id: u32| {
        Series::of(&[
            ("__name__", name),
            ("instance", instance),
            ("job", "shop"),
            ("request_id", &id.to_string()),
        ])
        .float(time, model::stale_nan())
    };
    ids.map(one).collect()
}

#[test]
fn rules_have_a_bounded_reserve_on_every_leader() -> Result<()> {
    let cluster = cluster(&config("max_series: 30, max_label_names: 4, reserved_series: 40"))?;
    let api = Api::of(cluster.node(0)?, "a");
    assert!(api.write(&series("m", 0..31, 31, now()))?.contains("(1 series_limit)"));
    let rules = "{name: g, interval: 1s, rules: [
        {record: runaway, expr: m, labels: {extra: label}},
        {record: total, expr: count(m)},
        {alert: Many, expr: 'topk(3, m) and on () total', labels: {severity: page}}]}";
    api.expect(202, "POST", "/config/v1/rules/n", rules)?;

    wait_for_value(&api, "count(ALERTS_FOR_STATE) >= bool 3", 1.0)?;
    wait_for_value(&api, "count(runaway)", 20.0)?;
    wait_for_usage(&api, "reserved_series", "rules/runaway", 20)?;
    wait_for_usage(&api, "max_series", "", 30)?;
    let other = Api::of(cluster.node(1)?, "b").json("/api/v1/status/limits")?["data"].take();
    assert_eq!((&other["limits"]["max_series"], &other["usage"]), (&json!(0), &json!([])));
    Ok(())
}

#[test]
fn a_new_leader_does_not_count_rule_output_against_the_limit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (config, flags) = (config("max_series: 20"), ["--cluster.shards=1"]);
    let first = node(dir.path(), &config, &flags)?;
    let api = Api::of(&first, "a");
    assert_eq!(api.write(&series("m", 0..10, 1, now()))?, "");
    api.expect(202, "POST", "/config/v1/rules/n", "{name: g, interval: 1s, rules: [{record: r, expr: m}]}")?;
    wait_for_usage(&api, "reserved_series", "rules/r", 10)?;
    // The origins are saved after a recount, and the room of an ended series is freed by the next one.
    assert_eq!(api.write(&series("brief", 0..1, 1, now() - 1))?, "");
    assert_eq!(api.write(&markers("brief", "0", 0..1, now()))?, "");
    wait_for_usage(&api, "max_series", "", 10)?;
    // Deleting the group would end its series. This way they stay active, and no write shows their origin.
    let idle = "{name: g, interval: 1h, rules: [{record: r, expr: m}]}";
    api.expect(202, "POST", "/config/v1/rules/n", idle)?;
    first.stop()?;

    let second = node(dir.path(), &config, &flags)?;
    let text = Api::of(&second, "a").write(&series("other", 0..15, 1, now()))?;
    assert!(text.contains("(5 series_limit), 10 were"), "{text}");
    wait_for_usage(&Api::of(&second, "a"), "reserved_series", "rules/r", 10)
}

#[test]
fn a_target_that_is_down_keeps_its_room_and_other_series_return_only_into_free_room() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = node(dir.path(), &config("max_series: 20"), &[])?;
    let (api, start) = (Api::of(&node, "a"), now() - 10_000);
    let of_target = |instance: &str, time| {
        let one = |id: u32| {
            let id = id.to_string();
            Series::of(&[("__name__", "m"), ("instance", instance), ("job", "shop"), ("request_id", &id)])
                .float(time, 1.0)
        };
        (0..10).map(one).collect::<Vec<_>>()
    };
    assert_eq!(api.write(&[of_target("down", start), of_target("gone", start)].concat())?, "");
    let up = Series::of(&[("__name__", "up"), ("instance", "down"), ("job", "shop")]).float(start + 1, 0.0);
    let ended = [vec![up], markers("m", "down", 0..10, start + 1), markers("m", "gone", 0..10, start + 1)];
    assert_eq!(api.write(&ended.concat())?, "");
    wait_for_usage(&api, "max_series", "", 10)?;

    assert_eq!(api.write(&series("other", 0..6, 1, start))?, "");
    assert!(api.write(&of_target("gone", start + 2))?.contains("(6 series_limit), 4 were"));
    assert_eq!(api.write(&of_target("down", start + 2))?, "");
    assert_eq!(api.value("count({__name__=~'m|other'})")?, 20.0);
    Ok(())
}

#[test]
fn what_is_not_stored_uses_up_nothing_and_leaves_no_metadata() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = "isobar: {retention: [{tenant: a, time: 7d}], tenancy: {enabled: true, overrides: {
        a: {max_new_series_per_day: 5}, b: {max_metadata: 3}}}}";
    let node = node(dir.path(), config, &["--cluster.shards=1"])?;
    let (api, day) = (Api::of(&node, "a"), now() / 86_400_000);
    assert_eq!(api.json("/api/v1/import/limits")?["data"]["retention"], "1w");
    assert!(api.write(&series("old", 0..10, 1, now() - 400 * 86_400_000))?.contains("(10 too_old)"));
    assert_eq!(api.write(&markers("ended", "0", 0..10, now()))?, "");
    assert_eq!(api.json("/api/v1/status/tsdb")?["data"]["headStats"]["numSeries"], 0);

    let families_after_export = |api: &Api| -> Result<usize> {
        let gauge = json!({"dataPoints": [{"timeUnixNano": (now() * 1_000_000).to_string(), "asInt": "1"}]});
        let metrics =
            (0..20).map(|id| json!({"name": format!("order_{id}"), "description": "d", "gauge": gauge}));
        let body = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": Vec::from_iter(metrics)}]}]})
            .to_string();
        let sender = api.with("Content-Type", "application/json");
        eventually(|| {
            let (status, text) = sender.request("POST", "/v1/metrics", body.as_bytes())?;
            ensure!(status < 500, "{status} {text}");
            Ok(())
        })?;
        Ok(api.json("/api/v1/metadata")?["data"].as_object().map_or(0, |families| families.len()))
    };
    assert!(families_after_export(&api)? == 5 || now() / 86_400_000 > day);
    assert_eq!(families_after_export(&Api::of(&node, "b"))?, 3);
    Ok(())
}

#[test]
fn a_lagging_sender_loses_nothing_to_a_flood_after_a_restart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for _ in 0..2 {
        let node = node(dir.path(), "isobar: {tenancy: {limits: {max_series: 10}}}", &[])?;
        let api = Api::of(&node, "");
        if api.value("count(count_over_time(m[1h]))")? > 0.0 {
            api.write(&series("flood", 0..10, 1, now()))?;
        }
        assert_eq!(api.write(&series("m", 0..10, 1, now() - 1_800_000))?, "");
        node.stop()?;
    }
    Ok(())
}
