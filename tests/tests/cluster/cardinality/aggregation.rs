//! Tests stream aggregation on running nodes and clusters.

use anyhow::{Result, ensure};
use model::Histogram;
use model::histogram::Span;
use testkit::eventually;
use tests::remote_write::Series;

use crate::cardinality::support::{
    ApiClient, TIMEOUT, find_node_with_metric, generate_series, now_ms, reload_config,
    start_cluster, start_node,
};

/// Returns sample number `step` of a pod whose count grows by 3 per step, as a counter, a bucket
/// and a native histogram.
fn build_pod_counter_and_histogram_samples(pod: u32, step: i64, start: i64) -> Vec<Series> {
    let pod = pod.to_string();
    let time = start + step * 1000;
    let count = 3.0 * step as f64;
    let new_series = |name, le| {
        Series::from_labels(&[
            ("__name__", name),
            ("instance", &pod),
            ("le", le),
            ("pod", &pod),
        ])
    };
    let positive_spans = vec![Span {
        offset: 0,
        length: 1,
    }];
    let positive_buckets = vec![count];
    let histogram = Histogram {
        integer: true,
        count,
        sum: count,
        positive_spans,
        positive_buckets,
        ..Histogram::default()
    };
    vec![
        new_series("h_count", "").with_float(time, count),
        new_series("h_bucket", "1").with_float(time, count),
        new_series("h", "").with_histogram(time, histogram),
    ]
}

#[test]
fn aggregated_total_is_exact_despite_delays_retries_and_killed_nodes() -> Result<()> {
    let entry = "{match: '{__name__=~\"h.*\"}', tenant: a, interval: 1s, delay: 1s, without: [pod, instance], outputs: [total]}";
    let mut cluster = start_cluster(&format!("isobar: {{stream_aggregation: [{entry}]}}"))?;
    let outputs = ["h_count:SUFFIX", "h_bucket:SUFFIX{le='1'}", "h:SUFFIX"]
        .map(|name| name.replace("SUFFIX", "1s_without_instance_pod_total"));

    for round in 1..=3 {
        let owner = find_node_with_metric(&cluster, "isobar_aggregation_late_samples_total{")?;
        let api = ApiClient::for_tenant(cluster.running_node((owner + 1) % 3)?, "a");
        let start = now_ms() - 600_000;
        for step in [2, 4, 1, 4, 5, 3, 2] {
            let pods = (round * 10..round * 10 + 10)
                .flat_map(|pod| build_pod_counter_and_histogram_samples(pod, step, start));
            assert_eq!(api.write_with_retry(&Vec::from_iter(pods))?, "");
            if step == 1 && round > 1 {
                cluster.kill_node(owner)?;
            }
        }

        eventually("every output has the total", || {
            for query in [
                &outputs[0],
                &outputs[1],
                &format!("histogram_count({})", outputs[2]),
            ] {
                let total = api.query_value(query)?;
                ensure!(
                    total == f64::from(round * 150),
                    "{query} is {total} in round {round}"
                );
            }
            Ok(())
        })?;

        cluster.restart_stopped_nodes()?;
        cluster.wait_until_healthy(TIMEOUT)?;
    }

    for output in outputs {
        assert_eq!(
            ApiClient::for_tenant(cluster.running_node(0)?, "a")
                .query_value(&format!("1 + resets({output}[1h])"))?,
            1.0,
            "{output}"
        );
    }
    Ok(())
}

#[test]
fn aggregated_total_survives_input_deletion_and_a_restart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = "isobar: {stream_aggregation: [{match: m, interval: 1s, delay: 1s, by: [job], outputs: [total]}]}";
    for round in 1..=2 {
        let node = start_node(dir.path(), config, &["--web.enable-admin-api"])?;
        let api = ApiClient::for_tenant(&node, "");

        api.expect_status(
            204,
            "POST",
            "/api/v1/admin/tsdb/delete_series?match[]=m",
            "",
        )?;
        // Write samples with future timestamps, because deleting input series makes the
        // aggregation's output final up to the current time, so that older samples no longer change
        // it.
        assert_eq!(
            api.write_with_retry(&generate_series(
                "m",
                round * 10..round * 10 + 10,
                10,
                now_ms() + 3000
            ))?,
            ""
        );
        eventually("the total includes the round", || {
            let total = api.query_value("min_over_time(m:1s_by_job_total[3s])")?;
            ensure!(total == f64::from(round * 10), "{total} in round {round}");
            Ok(())
        })?;
        node.kill()?;
    }
    Ok(())
}

#[test]
fn stream_aggregation_output_has_no_gap_while_late_samples_revise_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = "isobar: {stream_aggregation: [{match: m, interval: 1s, delay: 1s, by: [job], outputs: [total]}]}";
    let node = start_node(dir.path(), config, &[])?;
    let api = ApiClient::for_tenant(&node, "");
    let mut sent = 0;
    let mut previous_total = 0.0;

    let revisions = || -> Result<u64> {
        let (_, metrics) = node.http_get("/metrics")?;
        let line = metrics
            .lines()
            .find(|line| line.starts_with("isobar_aggregation_revised_series_total"));
        Ok(line
            .and_then(|line| line.rsplit(' ').next())
            .map_or(Ok(0), str::parse)?)
    };

    while revisions()? < 6 {
        sent += 1;
        assert_eq!(
            api.write_with_retry(&generate_series("m", sent..sent + 1, 1, now_ms() - 600_000))?,
            ""
        );
        for _ in 0..10 {
            let total = api.query_value("m:1s_by_job_total")?;
            assert!(total >= previous_total, "{total} after {previous_total}");
            previous_total = total;
        }
        assert!(sent < 20_000, "the outputs are not revised");
    }

    eventually("the old samples are aggregated", || {
        ensure!(api.query_value("m:1s_by_job_total offset 5m")? == f64::from(sent));
        Ok(())
    })
}

#[test]
fn only_aggregation_inputs_expire_after_their_history_is_aggregated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let rules = "groups: [{name: g, rules: [{record: recorded, expr: 'vector(1) > 1'}]}]";
    std::fs::write(dir.path().join("rules.yml"), rules)?;
    let config = r#"
rule_files: [rules.yml]
isobar:
  retention: [{match: 'long', time: 30d}]
  tenancy: {limits: {max_series: 3}}
"#;
    let node = start_node(dir.path(), config, &["--web.enable-admin-api"])?;
    let api = ApiClient::for_tenant(&node, "");

    let names = ["m", "long", "recorded", "up"];
    let time = now_ms();
    for name in names {
        let series = Series::from_labels(&[("__name__", name), ("job", "shop"), ("pod", "a")]);
        let series = (0..100).fold(series, |series, hour| {
            series.with_float(time - (99 - hour) * 3_600_000, (hour + 1) as f64)
        });
        assert_eq!(api.write_with_retry(&[series])?, "");
    }

    api.expect_status(
        200,
        "POST",
        "/api/v1/cluster/settings?retention-delay=1s",
        "",
    )?;
    let entry = "{match: '{job=\"shop\"}', interval: 2s, delay: 1s, without: [pod], outputs: [increase], keep_input_for: 1d}";
    reload_config(
        &node,
        dir.path(),
        &format!("{config}  stream_aggregation: [{entry}]\n"),
    )?;

    let count_stored_samples =
        |name: &str| api.query_value(&format!("count_over_time({name}[10d])"));
    eventually("the inputs expire", || {
        ensure!(
            count_stored_samples("m")? < 55.0,
            "the inputs have not expired"
        );
        Ok(())
    })?;
    assert_eq!(
        api.query_value("sum_over_time(m:2s_without_pod_increase[10d])")?,
        100.0
    );
    for name in &names[1..] {
        assert_eq!(count_stored_samples(name)?, 100.0, "{name}");
    }
    Ok(())
}

#[test]
fn aggregation_counts_only_the_increase_after_a_rejected_counter_is_admitted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = |limit: u32| {
        let entry = "{match: m, interval: 1s, delay: 1s, by: [job], outputs: [total]}";
        format!(
            "isobar: {{tenancy: {{limits: {{max_series: {limit}}}}}, stream_aggregation: [{entry}]}}"
        )
    };
    let node = start_node(dir.path(), &config(1), &[])?;
    let api = ApiClient::for_tenant(&node, "");
    let write = |pod: &str, value: f64| {
        api.write_with_retry(&[Series::from_labels(&[
            ("__name__", "m"),
            ("job", "shop"),
            ("pod", pod),
        ])
        .with_float(now_ms(), value)])
    };

    assert_eq!(write("admitted", 5.0)?, "");
    assert!(write("kept-out", 900.0)?.contains("max_series"));

    reload_config(&node, dir.path(), &config(10))?;
    eventually("the write is accepted", || {
        ensure!(write("kept-out", 901.0)?.is_empty());
        Ok(())
    })?;

    let later = Series::from_labels(&[("__name__", "m"), ("job", "shop"), ("pod", "kept-out")])
        .with_float(now_ms() + 1000, 903.0);
    assert_eq!(api.write_with_retry(&[later])?, "");
    eventually("the output has the total", || {
        let total = api.query_value("m:1s_by_job_total")?;
        ensure!(total == 7.0, "{total}");
        Ok(())
    })
}
