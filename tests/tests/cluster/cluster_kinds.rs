//! Every kind of sample written to one node of three reads the same from each node, through every
//! read API. Covers floats, integer and float native histograms, exemplars, metadata and start
//! timestamps, sent by remote write 2.0 and OTLP.

use anyhow::{Context as _, Result, ensure};
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, ResetHint, Span};
use model::{Histogram, MetricKind};
use serde_json::Value;
use testkit::http::percent_encode;
use tests::launcher::Launcher;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};
use tests::wire::encode_read_request;

fn example_exponential_histogram(step: u32) -> Histogram {
    let base_count = f64::from(step);
    Histogram {
        integer: true,
        schema: 2,
        zero_threshold: 0.001,
        zero_count: base_count,
        count: 4.0 * base_count + 3.0,
        sum: 2.5 * base_count,
        positive_spans: vec![Span {
            offset: 0,
            length: 2,
        }],
        positive_buckets: vec![base_count, base_count + 1.0],
        negative_spans: vec![Span {
            offset: 1,
            length: 1,
        }],
        negative_buckets: vec![base_count + 2.0],
        ..Histogram::default()
    }
}

fn example_custom_bucket_histogram(step: u32) -> Histogram {
    let base_count = f64::from(step);
    Histogram {
        integer: true,
        schema: CUSTOM_BUCKETS_SCHEMA,
        count: 3.0 * base_count + 3.0,
        sum: base_count,
        positive_spans: vec![Span {
            offset: 0,
            length: 3,
        }],
        positive_buckets: vec![base_count, base_count + 1.0, base_count + 2.0],
        custom_values: Some([0.5, 2.0].into()),
        ..Histogram::default()
    }
}

fn example_gauge_histogram(step: u32) -> Histogram {
    let base_count = f64::from(step) + 0.25;
    Histogram {
        integer: false,
        reset_hint: ResetHint::Gauge,
        count: base_count,
        sum: -base_count,
        positive_spans: vec![Span {
            offset: 3,
            length: 1,
        }],
        positive_buckets: vec![base_count],
        ..Histogram::default()
    }
}

/// Returns series of each sample type with four samples 15 s apart that end at `base`. There are
/// several targets, so that every shard gets some.
fn series_of_every_sample_type(base: i64) -> Vec<Series> {
    let mut series = Vec::new();
    for target in 0..6 {
        let instance = format!("host-{target}:9100");
        let new_series = |name: &str| {
            Series::from_labels(&[
                ("__name__", name),
                ("job", "kinds"),
                ("instance", &instance),
            ])
        };
        let times = || (0..4u32).map(|step| (step, base - 45_000 + i64::from(step) * 15_000));
        let start = base - 3_600_000;

        let mut floats = new_series("requests_total");
        floats.metadata = Some((MetricKind::Counter, "Requests.".into(), "requests".into()));
        for (step, timestamp) in times() {
            floats
                .samples
                .push((timestamp, f64::from(step) * 1.5 + f64::from(target), start));
            floats = floats.with_exemplar(
                timestamp,
                0.25,
                &[("trace_id", &format!("t{target}-{step}"))],
            );
        }
        series.push(floats);

        for (name, build_histogram) in [
            (
                "exponential_seconds",
                example_exponential_histogram as fn(u32) -> Histogram,
            ),
            ("custom_seconds", example_custom_bucket_histogram),
            ("gauge_seconds", example_gauge_histogram),
        ] {
            let mut histogram_series = new_series(name);
            histogram_series.metadata = Some((
                MetricKind::Histogram,
                format!("Of {name}."),
                "seconds".into(),
            ));
            for (step, timestamp) in times() {
                histogram_series.histograms.push((
                    timestamp,
                    build_histogram(step + target).into(),
                    start,
                ));
            }
            series.push(histogram_series);
        }

        series.push(
            new_series("ended")
                .with_float(base - 15_000, 1.0)
                .with_float(base, model::stale_nan()),
        );
    }
    series
}

/// Returns an OTLP request in JSON with a gauge, a sum with a start time, and a histogram with an
/// exemplar.
fn otlp_request(base: i64) -> String {
    let time = base * 1_000_000;
    let start = (base - 600_000) * 1_000_000;
    format!(
        r#"{{"resourceMetrics":[{{"resource":{{"attributes":[{{"key":"service.name","value":{{"stringValue":"checkout"}}}},
        {{"key":"service.instance.id","value":{{"stringValue":"i-1"}}}},{{"key":"zone","value":{{"stringValue":"z"}}}}]}},
        "scopeMetrics":[{{"metrics":[
        {{"name":"room.temp","unit":"Cel","description":"Warmth.","gauge":{{"dataPoints":[{{"timeUnixNano":"{time}","asDouble":21.5}}]}}}},
        {{"name":"orders","sum":{{"aggregationTemporality":2,"isMonotonic":true,"dataPoints":[{{"startTimeUnixNano":"{start}","timeUnixNano":"{time}","asInt":"7"}}]}}}},
        {{"name":"latency","unit":"s","exponentialHistogram":{{"aggregationTemporality":2,"dataPoints":[{{"startTimeUnixNano":"{start}","timeUnixNano":"{time}",
        "count":"6","sum":9.5,"scale":3,"zeroCount":"1","positive":{{"offset":2,"bucketCounts":["2","3"]}},
        "exemplars":[{{"timeUnixNano":"{time}","asDouble":1.5,"traceId":"0af7651916cd43dd8448eb211c80319c","spanId":"b7ad6b7169203331"}}]}}]}}}}
        ]}}]}}]}}"#
    )
}

/// Sorts all lists of objects in a response, because series are returned in no particular order.
fn sort_object_arrays_in_json_response(mut response: Value) -> Value {
    fn sort_json_object_arrays_recursively(value: &mut Value) {
        match value {
            Value::Array(list) => {
                list.iter_mut()
                    .for_each(sort_json_object_arrays_recursively);
                if list.iter().all(Value::is_object) {
                    list.sort_by_key(ToString::to_string);
                }
            }
            Value::Object(map) => map
                .values_mut()
                .for_each(sort_json_object_arrays_recursively),
            _ => {}
        }
    }
    sort_json_object_arrays_recursively(&mut response);
    response
}

#[test]
fn every_sample_type_reads_back_identically_from_every_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("prometheus.yml");
    std::fs::write(&config, "otlp: {promote_resource_attributes: [zone]}\n")?;
    let flags = [
        &*format!("--config.file={}", config.display()),
        "--cluster.shards=4",
        "--enable-feature=use-start-timestamps,promql-experimental-functions",
    ];
    let (nodes, _) = Launcher::new(dir.path(), &flags).start()?;
    let now = nodes[0].get_api_data("/api/v1/query?query=time()")?["result"][0]
        .as_f64()
        .context("a time")?;
    let base = (now * 1e3) as i64 / 15_000 * 15_000;

    let response = send_write_request(
        &mut nodes[0].client(),
        Version::V2,
        None,
        &encode_remote_write_v2(&series_of_every_sample_type(base)),
    )?;
    ensure!(
        response.status == 204 && response.written == Some([36, 72, 24]),
        "{response:?}"
    );
    let json = [("Content-Type", "application/json")];
    let (status, text) = nodes[0].client().fetch_status_and_body(
        "POST",
        "/api/v1/otlp/v1/metrics",
        &json,
        otlp_request(base).as_bytes(),
    )?;
    ensure!(
        (status, &*text) == (200, b"{}"),
        "{status} {}",
        String::from_utf8_lossy(&text)
    );

    let from = (base - 60_000) / 1_000;
    let end = base / 1_000;
    let range_params = format!("start={from}&end={end}");
    let all_series = percent_encode("{__name__=~\".+\"}");
    let job_selector = percent_encode("{job=\"kinds\"}");

    // The read requests to compare between nodes, each as a path, a JSON pointer into the response,
    // and the minimum number of items at that pointer.
    let mut requests: Vec<(String, &str, usize)> = vec![
        (
            format!("/api/v1/query?query={all_series}&time={end}"),
            "/result",
            6 * 4 + 4,
        ),
        (
            format!("/api/v1/query?query={job_selector}%5B50s%5D&time={end}"),
            "/result",
            6 * 5,
        ),
        (
            format!("/api/v1/query_range?query={job_selector}&{range_params}&step=15"),
            "/result",
            6 * 5,
        ),
        (
            format!("/api/v1/query_exemplars?query={all_series}&{range_params}"),
            "",
            7,
        ),
        ("/api/v1/metadata".to_owned(), "", 6),
        (
            format!("/api/v1/series?match[]={all_series}&{range_params}"),
            "",
            6 * 5 + 4,
        ),
        (format!("/api/v1/labels?{range_params}"), "", 4),
        (
            format!("/api/v1/label/instance/values?{range_params}"),
            "",
            7,
        ),
        (
            format!("/api/v1/label/__name__/values?{range_params}"),
            "",
            9,
        ),
    ];

    for (expression, min_items) in [
        ("start_timestamp(requests_total)", 6),
        ("start_timestamp(orders_total)", 1),
        ("sum(histogram_count(exponential_seconds))", 1),
        (
            "histogram_quantile(0.9, sum(rate(exponential_seconds[1m])))",
            1,
        ),
        (
            "histogram_quantile(0.5, sum by (instance) (custom_seconds))",
            6,
        ),
        ("histogram_avg(gauge_seconds)", 6),
        ("histogram_fraction(0, 2, latency_seconds)", 1),
        ("sum by (job) (rate(requests_total[1m]))", 1),
        ("resets(exponential_seconds[1m])", 6),
        ("topk(3, requests_total)", 3),
        ("target_info", 1),
    ] {
        requests.push((
            format!(
                "/api/v1/query?query={}&time={end}",
                percent_encode(expression)
            ),
            "/result",
            min_items,
        ));
    }

    for (path, pointer, min_items) in requests {
        let responses = nodes
            .iter()
            .map(|node| {
                Ok(sort_object_arrays_in_json_response(
                    node.get_api_data(&path)?,
                ))
            })
            .collect::<Result<Vec<Value>>>()
            .context(path.clone())?;
        let found = responses[0].pointer(pointer).context("the list of items")?;
        let items = found
            .as_array()
            .map(Vec::len)
            .or_else(|| found.as_object().map(serde_json::Map::len));
        ensure!(items >= Some(min_items), "{path}: {items:?} items: {found}");
        for (name, response) in ["b", "c"].iter().zip(&responses[1..]) {
            ensure!(
                *response == responses[0],
                "{path} of {name}:\n{response}\nof a:\n{}",
                responses[0]
            );
        }
    }

    let exemplars = nodes[2].get_api_data(&format!(
        "/api/v1/query_exemplars?query=latency_seconds&{range_params}"
    ))?;
    ensure!(
        exemplars[0]["exemplars"][0]["labels"]["trace_id"] == "0af7651916cd43dd8448eb211c80319c",
        "{exemplars}"
    );
    ensure!(
        nodes[1].query_value("start_timestamp(orders_total)", Some(end as f64))?
            == Some((base - 600_000) as f64 / 1e3)
    );
    ensure!(
        nodes[2]
            .instant_query("ended", Some(end as f64))?
            .as_array()
            .is_some_and(Vec::is_empty),
        "stale"
    );

    // Check the sample statistics per step, for 30 s windows over six series with four samples
    // each.
    let query = percent_encode("sum(rate(requests_total[30s]))");
    for node in &nodes {
        let response = node.get_api_data(&format!(
            "/api/v1/query_range?query={query}&{range_params}&step=15&stats=all"
        ))?;
        let samples = &response["stats"]["samples"];
        let steps = |counts: [u64; 5]| {
            let pairs = (from..)
                .step_by(15)
                .zip(counts)
                .map(|(time, count)| serde_json::json!([time, count]));
            Value::Array(pairs.collect())
        };
        ensure!(
            samples["totalQueryableSamplesPerStep"] == steps([0, 6, 12, 12, 12]),
            "{samples}"
        );
        ensure!(
            samples["samplesReadPerStep"] == steps([0, 6, 6, 6, 6]),
            "{samples}"
        );
        ensure!(
            samples["totalQueryableSamples"] == 42 && samples["samplesRead"] == 24,
            "{samples}"
        );
        let response = node.get_api_data(&format!(
            "/api/v1/query?query=requests_total&time={end}&stats=all"
        ))?;
        let samples = &response["stats"]["samples"];
        ensure!(
            samples["totalQueryableSamplesPerStep"] == serde_json::json!([[end, 6]]),
            "{samples}"
        );
    }

    // Federation returns the same lines from each node, in any order.
    let federated = nodes
        .iter()
        .map(|node| {
            let (status, text) = node.http_get(&format!("/federate?match[]={job_selector}"))?;
            ensure!(status == 200, "{status} {text}");
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.sort();
            Ok(lines)
        })
        .collect::<Result<Vec<_>>>()?;
    ensure!(
        federated[0]
            .iter()
            .filter(|line| line.starts_with("requests_total{"))
            .count()
            == 6
    );
    ensure!(
        federated[1] == federated[0] && federated[2] == federated[0],
        "{federated:?}"
    );

    for streamed in [false, true] {
        let body = encode_read_request(base - 60_000, base, "job", "kinds|checkout", streamed);
        let responses = nodes
            .iter()
            .map(|node| {
                node.client()
                    .fetch_status_and_body("POST", "/api/v1/read", &[], &body)
            })
            .collect::<Result<Vec<_>>>()?;
        ensure!(
            responses[0].0 == 200 && responses[0].1.len() > 1_000,
            "{} {}",
            responses[0].0,
            responses[0].1.len()
        );
        ensure!(
            responses[1] == responses[0] && responses[2] == responses[0],
            "remote read, streamed: {streamed}"
        );
    }

    let mut nodes = nodes;
    for node in &mut nodes {
        node.wait_for_some("no shard without leader", |n| {
            Ok(
                (n.get_api_data("/api/v1/cluster/status")?["shardsWithoutLeader"] == 0)
                    .then_some(()),
            )
        })?;
    }
    for node in nodes {
        let (status, log) = node.stop()?;
        ensure!(status.success(), "{}", log.join("\n"));
    }
    Ok(())
}
