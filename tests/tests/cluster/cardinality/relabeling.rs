//! Tests of the relabelling of received samples, and of the usage that tenants see.

use anyhow::{Result, ensure};
use serde_json::json;
use testkit::eventually;
use tests::remote_write::Series;

use crate::cardinality::support::{
    ApiClient, generate_series, now_ms, reload_config, start_cluster, start_node,
};

#[test]
fn relabelling_applies_per_tenant_to_storage_and_to_remote_write() -> Result<()> {
    let [dir, receiver_dir] = [tempfile::tempdir()?, tempfile::tempdir()?];
    let receiver = start_node(receiver_dir.path(), "{}", &[])?;
    let config = |dropped_ids: &str| {
        let rule = json!({"source_labels": ["request_id"], "regex": dropped_ids, "action": "drop"});
        let limits = json!({"metric_relabel_configs": [rule], "drop_labels": ["job"]});
        let url = format!("http://{}/api/v1/write", receiver.address);
        json!({
            "remote_write": [{"url": url, "queue_config": {"batch_send_deadline": "100ms"}}],
            "isobar": {"tenancy": {"enabled": true, "default": "a", "overrides": {"a": limits}}},
        })
        .to_string()
    };
    let node = start_node(dir.path(), &config("[0-6]"), &[])?;
    let [a, b] = ["a", "b"].map(|tenant| ApiClient::for_tenant(&node, tenant));
    let start = now_ms() - 10_000;
    let write = |api: &ApiClient, offset: i64| {
        let rejection = api.write_with_retry(&generate_series("m", 0..10, 1, start + offset))?;
        ensure!(rejection.is_empty(), "{rejection}");
        Ok(())
    };

    write(&a, 0)?;
    write(&a, 1)?;
    write(&b, 0)?;
    reload_config(&node, dir.path(), &config("9"))?;
    write(&a, 2)?;

    assert_eq!(b.query_value("count(m{job='shop'})")?, 10.0);
    for api in [a, ApiClient::for_tenant(&receiver, "")] {
        eventually("the relabelled samples are stored", || {
            let samples = api.query_value("sum(count_over_time(m{job=''}[1h]))")?;
            ensure!(samples == 15.0, "{samples}");
            Ok(())
        })?;
        assert_eq!(api.query_value("count(m{job!=''})")?, 0.0);
    }
    let metrics = node.http_get("/metrics")?.1;
    for line in [
        r#"isobar_relabel_dropped_samples_total{tenant="a"} 15"#,
        r#"isobar_tenant_samples_total{tenant="b"} 10"#,
        r#"isobar_tenant_last_remote_write_timestamp_seconds{tenant="b"} "#,
        r#"isobar_tenant_queries_total{tenant="b"} 1"#,
    ] {
        ensure!(metrics.contains(line), "no {line}");
    }
    Ok(())
}

#[test]
fn relabelling_keeps_forwarded_ha_replicas_apart() -> Result<()> {
    let [dir, receiver_dir] = [tempfile::tempdir()?, tempfile::tempdir()?];
    let receiver = start_node(receiver_dir.path(), "{}", &[])?;
    let rule = json!({"action": "labelkeep", "regex": "__name__|cluster"});
    let url = format!("http://{}/api/v1/write", receiver.address);
    let config = json!({
        "remote_write": [{"url": url, "queue_config": {"batch_send_deadline": "100ms"}}],
        "isobar": {"ha": {"enabled": true}, "tenancy": {"limits": {"metric_relabel_configs": [rule]}}},
    });
    let node = start_node(dir.path(), &config.to_string(), &[])?;
    let api = ApiClient::for_tenant(&node, "");
    for replica in ["r0", "r1"] {
        let labels = [
            ("__name__", "m"),
            ("cluster", "k"),
            ("job", "j"),
            ("__replica__", replica),
        ];
        let series = Series::from_labels(&labels).with_float(now_ms(), 1.0);
        ensure!(api.write_with_retry(&[series])?.is_empty());
    }

    assert_eq!(api.query_value("count(m{__replica__='', job=''})")?, 1.0);
    eventually("both replicas are forwarded", || {
        let forwarded = ApiClient::for_tenant(&receiver, "");
        ensure!(forwarded.query_value("count(m{__replica__!='', job=''})")? == 2.0);
        Ok(())
    })
}

#[test]
fn a_tenant_without_limits_sees_its_usage_in_the_whole_cluster() -> Result<()> {
    let cluster = start_cluster("{}")?;
    for (index, tenant, count) in [(0, "a", 30), (1, "b", 7)] {
        let api = ApiClient::for_tenant(cluster.running_node(index)?, tenant);
        ensure!(
            api.write_with_retry(&generate_series("m", 0..count, 30, now_ms()))?
                .is_empty()
        );
    }

    let api = ApiClient::for_tenant(cluster.running_node(2)?, "a");
    eventually("the usage is reported", || {
        let totals = api.get_json("/api/v1/status/limits")?["data"]["totals"].take();
        let has_rate = totals["samplesPerSecond"].as_f64() > Some(0.0);
        ensure!(totals["activeSeries"] == 30 && has_rate, "{totals}");

        let mut exported = 0.0;
        for index in 0..3 {
            let metrics = cluster.running_node(index)?.http_get("/metrics")?.1;
            let prefix = r#"isobar_tenant_active_series{tenant="b"} "#;
            let value = metrics.lines().find_map(|line| line.strip_prefix(prefix));
            exported += value.map_or(Ok(0.0), str::parse)?;
        }
        ensure!(exported == 7.0, "{exported}");
        Ok(())
    })
}
