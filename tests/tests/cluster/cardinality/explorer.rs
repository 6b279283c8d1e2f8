//! Tests the cardinality statistics and the counts of how often each metric is queried.

use std::process::Command;

use anyhow::Result;
use serde_json::json;
use testkit::node::binary_path;
use tests::remote_write::Series;

use crate::cardinality::support::{
    ApiClient, TIMEOUT, generate_series, now_ms, start_cluster, start_node,
};

const DAY_MS: i64 = 86_400_000;

#[test]
fn cardinality_is_exact_on_every_node_and_read_stats_survive_a_restart() -> Result<()> {
    let mut cluster = start_cluster("")?;
    let api = ApiClient::for_tenant(cluster.running_node(0)?, "a");
    let histogram = Series::from_labels(&[("__name__", "native")])
        .with_histogram(now_ms(), model::Histogram::default());
    let batches = [
        generate_series("big", 0..300, 30, now_ms()),
        generate_series("small", 0..40, 30, now_ms()),
        generate_series("unread", 0..1, 1, now_ms()),
        vec![histogram],
    ];
    assert_eq!(api.write_with_retry(&batches.concat())?, "");
    assert_eq!(
        ApiClient::for_tenant(cluster.running_node(0)?, "b").write_with_retry(&generate_series(
            "big",
            0..500,
            1,
            now_ms()
        ))?,
        ""
    );

    for i in 0..3 {
        let api = ApiClient::for_tenant(cluster.running_node(i)?, "a");
        assert_eq!(
            api.get_json("/api/v1/cardinality/label_names?limit=1")?,
            json!({"label_names_count": 4, "label_values_count_total": 335, "cardinality": [{"label_name": "request_id", "label_values_count": 300}]})
        );
        let values = api.get_json("/api/v1/cardinality/label_values?label_names[]=instance&selector=small&limit=1&count_method=active")?;
        let largest = json!([{"label_value": "0", "series_count": 2}]);
        let label = json!({"label_name": "instance", "label_values_count": 30, "series_count": 40, "cardinality": largest});
        assert_eq!(
            values,
            json!({"series_count_total": 342, "labels": [label]})
        );
        api.instant_query("big")?;
    }

    assert_eq!(
        api.get_json("/api/v1/cardinality/active_series?selector=native")?,
        json!({"data": [{"__name__": "native"}]})
    );
    assert_eq!(
        api.get_json("/api/v1/cardinality/active_native_histogram_metrics?selector=native")?["data"]
            [0]["series_count"],
        1
    );

    api.instant_query("{request_id='39'}")?;
    ApiClient::for_tenant(cluster.running_node(0)?, "b").instant_query("unread")?;
    cluster.stop_node(0)?;
    cluster.restart_stopped_nodes()?;
    cluster.wait_until_healthy(TIMEOUT)?;

    let stats = ApiClient::for_tenant(cluster.running_node(1)?, "a")
        .get_json("/api/v1/status/metric_names_stats")?;
    let reads: Vec<_> = (0..4)
        .map(|i| ["metricName", "queryRequestsCount"].map(|key| &stats["records"][i][key]))
        .collect();
    assert_eq!(
        json!(reads),
        json!([["native", 0], ["unread", 0], ["small", 1], ["big", 4]])
    );
    Ok(())
}

#[test]
fn growing_metric_is_ranked_first_and_its_suggested_rules_are_valid() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let time = now_ms();
    let node = start_node(dir.path(), "", &[])?;
    let api = ApiClient::for_tenant(&node, "");
    for (time, grown) in [(time - DAY_MS, 10), (time, 200)] {
        assert_eq!(
            api.write_with_retry(
                &[
                    generate_series("large", 0..500, 10, time),
                    generate_series("grown_total", 0..grown, 10, time)
                ]
                .concat()
            )?,
            ""
        );
    }

    let date = &model::time::format_rfc3339(time)[..10];
    let top_metric =
        api.get_json(&format!("/api/v1/status/cardinality?date={date}"))?["data"]["metrics"][0]
            .take();
    assert_eq!(
        json!([
            top_metric["selector"],
            top_metric["series"],
            top_metric["previous"],
            top_metric["reads"]
        ]),
        json!(["grown_total", 200, 10, 0])
    );

    let data = api.get_json(&format!(
        "/api/v1/status/cardinality?date={date}&selector=grown_total&label=request_id"
    ))?["data"]
        .take();
    assert_eq!(
        json!([data["labels"][0]["name"], data["jobs"][0]["labelValues"]]),
        json!(["request_id", 200])
    );

    for (i, saved) in [190, 190, 200].into_iter().enumerate() {
        assert_eq!(data["suggestions"][i]["seriesSaved"], saved);
        let yaml = data["suggestions"][i]["yaml"].as_str().unwrap();
        assert!(
            !yaml.contains("keep_input_for"),
            "no metadata states the type"
        );
        let config = if i == 0 {
            yaml.to_owned()
        } else {
            format!(
                "scrape_configs:\n- job_name: a\n  {}",
                yaml.replace('\n', "\n  ")
            )
        };
        crate::cardinality::support::reload_config(&node, dir.path(), &config)?;
    }

    let args = [
        "tsdb",
        "analyze",
        "--server",
        &node.address,
        "--date",
        date,
        "--match=grown_total",
        "--label=request_id",
    ];
    let text = String::from_utf8(Command::new(binary_path()).args(args).output()?.stdout)?;
    assert!(
        text.contains("\nisobar:\n  stream_aggregation:\n"),
        "{text}"
    );

    assert!(
        text.starts_with(&format!("200 series on {date}, +190 since"))
            && text.contains("saves 190 series"),
        "{text}"
    );
    assert!(
        api.expect_status(400, "GET", "/api/v1/status/cardinality?date=yesterday", "")?
            .contains("such as 2026-01-31")
    );
    Ok(())
}
