//! Tests the limits on series, samples, labels and memory.

use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, ensure};
use testkit::eventually;
use tests::remote_write::Series;

use crate::cardinality::support::{
    ApiClient, find_node_with_metric, generate_series, now_ms, reload_config, start_cluster,
    start_node,
};

fn config_yaml_with_tenant_limits(text: &str) -> String {
    format!("isobar: {{tenancy: {{limits: {{{text}}}}}}}")
}

#[test]
fn series_limit_holds_during_a_flood_when_the_node_tracking_usage_is_killed() -> Result<()> {
    const LIMIT: u32 = 40_000;
    let mut cluster = start_cluster(&config_yaml_with_tenant_limits(&format!(
        "max_series: {LIMIT}"
    )))?;
    assert_eq!(
        ApiClient::for_tenant(cluster.running_node(0)?, "calm")
            .write_with_retry(&generate_series("steady", 0..50, 50, now_ms()))?,
        ""
    );
    ApiClient::for_tenant(cluster.running_node(0)?, "noisy").write_with_retry(&generate_series(
        "flood",
        0..1,
        50,
        now_ms(),
    ))?;
    let victim = find_node_with_metric(&cluster, r#"isobar_tenant_limit_usage{tenant="noisy""#)?;
    let [noisy, calm] = [(1, "noisy"), (2, "calm")].map(|(offset, tenant)| {
        ApiClient::for_tenant(cluster.running_node((victim + offset) % 3).unwrap(), tenant)
    });
    calm.expect_status(
        202,
        "POST",
        "/config/v1/rules/n",
        "{name: g, interval: 1s, rules: [{record: beat, expr: count(steady)}]}",
    )?;

    let next_id = AtomicU32::new(0);
    let mut rounds = 0;
    std::thread::scope(|scope| -> Result<()> {
        let flood = || -> Result<String> {
            let ids = std::iter::repeat_with(|| next_id.fetch_add(1000, Ordering::Relaxed))
                .take_while(|id| *id < 5 * LIMIT);
            ids.map(|id| {
                noisy.write_with_retry(&generate_series("flood", id..id + 1000, 50, now_ms()))
            })
            .collect()
        };
        let senders = [scope.spawn(flood), scope.spawn(flood), scope.spawn(flood)];

        while next_id.load(Ordering::Relaxed) < LIMIT / 3 && !senders[0].is_finished() {
            std::thread::yield_now();
        }
        cluster.kill_node(victim)?;
        assert!(
            next_id.load(Ordering::Relaxed) < 5 * LIMIT,
            "the node was killed during the flood"
        );
        while senders.iter().any(|sender| !sender.is_finished()) {
            rounds += 1;
            assert_eq!(
                calm.write_with_retry(&generate_series("steady", 0..50 + rounds, 50, now_ms()))?,
                ""
            );
        }

        let rejections: String = senders
            .into_iter()
            .map(|sender| sender.join().unwrap())
            .collect::<Result<_>>()?;
        assert!(
            rejections.contains(
                r#"tenant noisy has reached max_series of 40000: label "request_id" of metric "flood""#
            ),
            "{rejections}"
        );
        Ok(())
    })?;

    let fraction_of_limit =
        noisy.query_value("count(last_over_time(flood[1h]))")? / f64::from(LIMIT);
    assert!(
        (0.9..1.01).contains(&fraction_of_limit),
        "{fraction_of_limit} of the limit"
    );
    assert_eq!(
        noisy.write_with_retry(&generate_series("flood", 0..1000, 50, now_ms()))?,
        ""
    );
    eventually("the rule sees all series", || {
        ensure!(
            calm.query_value("beat")? == f64::from(50 + rounds),
            "the rule has not seen all series"
        );
        Ok(())
    })
}

#[test]
fn one_target_can_fill_the_series_limit_and_existing_series_keep_ingesting() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(
        dir.path(),
        &config_yaml_with_tenant_limits("max_series: 100"),
        &[],
    )?;
    let api = ApiClient::for_tenant(&node, "");
    let start = now_ms() - 10_000;
    assert!(
        api.write_with_retry(&generate_series("m", 0..150, 1, start))?
            .starts_with("50 samples were not stored (50 series_limit), 100 were")
    );
    let usage = r#"isobar_tenant_limit_usage{tenant="anonymous",limit="max_series",scope=""} 100"#;
    assert!(node.http_get("/metrics")?.1.contains(usage));

    reload_config(
        &node,
        dir.path(),
        &config_yaml_with_tenant_limits("max_series: 10"),
    )?;
    assert!(
        api.write_with_retry(&generate_series("m", 0..101, 1, start + 1))?
            .contains("(1 series_limit), 100 were")
    );
    for reserved in ["up", "scrape_duration_seconds", "ALERTS_FOR_STATE"] {
        assert_eq!(
            api.write_with_retry(&generate_series(reserved, 0..20, 20, start))?,
            ""
        );
    }
    assert!(
        api.write_with_retry(&generate_series("scrape_pages_total", 0..20, 20, start))?
            .contains("(20 series_limit)")
    );

    let stale = generate_series("m", 0..95, 1, start + 2)
        .into_iter()
        .map(|series| series.with_float(start + 3, model::stale_nan()));
    assert_eq!(api.write_with_retry(&Vec::from_iter(stale))?, "");
    eventually("five more series fit", || {
        let text = api.write_with_retry(&generate_series("other", 0..20, 20, start))?;
        ensure!(text.contains("(15 series_limit), 5 were"), "{text}");
        Ok(())
    })
}

#[test]
fn rejected_writes_name_the_tenant_limit_and_the_daily_series_limit_survives_a_restart()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = "isobar: {tenancy: {enabled: true, overrides: {
        metric: {max_series_per_metric: 10},
        set: {limits_per_label_set: [{label_set: {job: shop}, limits: {max_series: 10}}]},
        daily: {max_new_series_per_day: 10},
        labels: {max_label_value_length: 8},
        rate: {max_samples_per_second: 1, max_samples_burst: 1000}}}}";
    let node = start_node(dir.path(), config, &[])?;
    let day = now_ms() / 86_400_000;

    for (tenant, expected) in [
        ("metric", "max_series_per_metric of 10 for long_name"),
        ("set", r#"limits_per_label_set of 10 for {job="shop"}"#),
        ("daily", "max_new_series_per_day of 10"),
        ("labels", "the limit is 8 (max_label_value_length)"),
    ] {
        let api = ApiClient::for_tenant(&node, tenant);
        let text = api.write_with_retry(&generate_series("long_name", 0..30, 1, now_ms()))?;
        assert!(text.contains(expected), "{text}");
        assert!(
            tenant == "daily"
                || api
                    .write_with_retry(&[
                        Series::from_labels(&[("__name__", "other")]).with_float(now_ms(), 1.0)
                    ])?
                    .is_empty()
        );
    }

    let rate = ApiClient::for_tenant(&node, "rate");
    let samples = generate_series("m", 0..1000, 1, now_ms());
    assert_eq!(rate.write_without_retry(&samples)?.0, 204);
    let (status, text) = rate.write_without_retry(&samples)?;
    assert!(
        status == 503 && text.contains("max_samples_per_second of 1"),
        "{status} {text}"
    );
    assert_eq!(
        ApiClient::for_tenant(&node, "unlimited").write_with_retry(&samples)?,
        ""
    );

    node.kill()?;
    let restarted = start_node(dir.path(), config, &[])?;
    for tenant in ["metric", "set", "daily"] {
        let text = ApiClient::for_tenant(&restarted, tenant).write_with_retry(&generate_series(
            "long_name",
            0..30,
            1,
            now_ms(),
        ))?;
        assert!(
            text.contains("(20 series_limit), 10 were")
                || tenant == "daily" && now_ms() / 86_400_000 > day,
            "{tenant}: {text}"
        );
    }
    Ok(())
}

#[test]
fn a_node_above_its_memory_limit_accepts_only_existing_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path(), "", &[])?;
    assert_eq!(
        ApiClient::for_tenant(&node, "").write_with_retry(&generate_series(
            "m",
            0..10,
            5,
            now_ms()
        ))?,
        ""
    );
    node.stop()?;

    let restarted = start_node(dir.path(), "", &["--ingest.memory-limit=1MiB"])?;
    // The node measures its memory only periodically, so write new series until it starts to reject
    // them.
    let mut id = 0;
    eventually("new series are rejected", || {
        id += 1;
        let text = ApiClient::for_tenant(&restarted, "").write_with_retry(&generate_series(
            "probe",
            id..id + 1,
            1,
            now_ms(),
        ))?;
        ensure!(!text.is_empty(), "new series are accepted");
        Ok(())
    })?;

    let text = ApiClient::for_tenant(&restarted, "").write_with_retry(&generate_series(
        "m",
        0..30,
        5,
        now_ms(),
    ))?;
    assert!(
        text.contains("(20 series_limit), 10 were")
            && text.contains("--ingest.memory-limit of 1MiB"),
        "{text}"
    );
    assert!(
        restarted
            .http_get("/metrics")?
            .1
            .contains("isobar_ingest_memory_limit_exceeded 1")
    );

    let text = ApiClient::for_tenant(&restarted, "").write_with_retry(&generate_series(
        "up",
        0..6000,
        5,
        now_ms(),
    ))?;
    assert!(
        text.contains("(1000 series_limit), 5000 were"),
        "scrape report series have a bounded reserve: {text}"
    );
    Ok(())
}
