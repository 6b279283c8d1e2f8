//! Stream aggregation in a cluster.

use anyhow::{Result, ensure};
use model::Histogram;
use model::histogram::Span;
use tests::remote_write::Series;

use crate::support::{Api, TIMEOUT, cluster, eventually, node, node_with, now, series};

/// The sample `step` of a pod that adds 3 in each: as a counter, a bucket and a native histogram.
fn sample(pod: u32, step: i64, start: i64) -> Vec<Series> {
    let (pod, time, count) = (pod.to_string(), start + step * 1000, 3.0 * step as f64);
    let of = |name, le| Series::of(&[("__name__", name), ("instance", &pod), ("le", le), ("pod", &pod)]);
    let (positive_spans, positive_buckets) = (vec![Span { offset: 0, length: 1 }], vec![count]);
    let histogram = Histogram {
        integer: true,
        count,
        sum: count,
        positive_spans,
        positive_buckets,
        ..Histogram::default()
    };
    vec![
        of("h_count", "").float(time, count),
        of("h_bucket", "1").float(time, count),
        of("h", "").histogram(time, histogram),
    ]
}

#[test]
fn a_total_is_exact_with_delays_retries_and_killed_nodes() -> Result<()> {
    let entry = "{match: '{__name__=~\"h.*\"}', tenant: a, interval: 1s, delay: 1s, without: [pod, instance], outputs: [total]}";
    let mut cluster = cluster(&format!("isobar: {{stream_aggregation: [{entry}]}}"))?;
    let outputs = ["h_count:SUFFIX", "h_bucket:SUFFIX{le='1'}", "h:SUFFIX"]
        .map(|name| name.replace("SUFFIX", "1s_without_instance_pod_total"));
    for round in 1..=3 {
        let owner = node_with(&cluster, "isobar_aggregation_late_samples_total{")?;
        let (api, start) = (Api::of(cluster.node((owner + 1) % 3)?, "a"), now() - 600_000);
        for step in [2, 4, 1, 4, 5, 3, 2] {
            let pods = (round * 10..round * 10 + 10).flat_map(|pod| sample(pod, step, start));
            assert_eq!(api.write(&Vec::from_iter(pods))?, "");
            if step == 1 && round > 1 {
                cluster.kill(owner)?;
            }
        }
        eventually(|| {
            for query in [&outputs[0], &outputs[1], &format!("histogram_count({})", outputs[2])] {
                let total = api.value(query)?;
                ensure!(total == f64::from(round * 150), "{query} is {total} in round {round}");
            }
            Ok(())
        })?;
        cluster.restart()?;
        cluster.wait_whole(TIMEOUT)?;
    }
    for output in outputs {
        assert_eq!(
            Api::of(cluster.node(0)?, "a").value(&format!("1 + resets({output}[1h])"))?,
            1.0,
            "{output}"
        );
    }
    Ok(())
}

#[test]
fn a_settled_total_outlives_its_inputs_and_a_restart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = "isobar: {stream_aggregation: [{match: m, interval: 1s, delay: 1s, settle: 1s, by: [job], outputs: [total], keep_input_for: 1d}]}";
    for round in 1..=2 {
        let node = node(dir.path(), config, &["--web.enable-admin-api"])?;
        let api = Api::of(&node, "");
        api.expect(204, "POST", "/api/v1/admin/tsdb/delete_series?match[]=m", "")?;
        // Ahead of the clock, so that a slow write is not too late.
        assert_eq!(api.write(&series("m", round * 10..round * 10 + 10, 10, now() + 8000))?, "");
        eventually(|| {
            let total = api.value("min_over_time(m:1s_by_job_total:settled[6s]) == m:1s_by_job_total")?;
            ensure!(total == f64::from(round * 10), "{total} in round {round}");
            let old = now() - 3 * 86_400_000;
            ensure!(
                api.write(&series("m", 0..1, 1, old))?.contains("too_old"),
                "the inputs have no retention of their own"
            );
            ensure!(api.write(&series("other", 0..1, 1, old))?.is_empty());
            Ok(())
        })?;
        node.kill()?;
    }
    Ok(())
}
