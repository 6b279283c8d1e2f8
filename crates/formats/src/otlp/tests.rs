//! Tests that translate JSON requests in both encodings, deriving the protobuf from the JSON.
//! Series are compared as lines of the form `labels value@time start=… exemplars`.

use std::collections::BTreeSet;

use model::seam::WriteBatch;
use model::{Exemplar, Histogram, Labels, TenantId};

use super::*;

const NOW: i64 = 2_000_000;

fn otlp_translation_test_context() -> Context {
    Context {
        tenant: TenantId::anonymous(),
        now_ms: NOW,
        limits: RequestLimits::default(),
    }
}

fn format_labels(labels: &Labels) -> String {
    labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect::<Vec<_>>()
        .join(",")
}

fn format_exemplars(exemplars: &[Exemplar]) -> String {
    let format_one = |e: &Exemplar| {
        format!(
            " #{{{}}} {}@{}",
            format_labels(&e.labels),
            e.value,
            e.timestamp
        )
    };
    exemplars.iter().map(format_one).collect()
}

fn format_histogram(histogram: &Histogram) -> String {
    if histogram.is_stale() {
        return "stale".into();
    }
    let format_side = |spans: &[model::histogram::Span], counts: &[f64]| {
        let pairs = crate::buckets::iter_bucket_indexes_and_counts(spans, counts)
            .filter(|(_, count)| *count != 0.0);
        pairs
            .map(|(index, count)| format!("{index}:{count}"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    format!(
        "schema={} count={} sum={} zero={}/{:e} [{}] [{}] {:?}",
        histogram.schema,
        histogram.count,
        histogram.sum,
        histogram.zero_count,
        histogram.zero_threshold,
        format_side(&histogram.negative_spans, &histogram.negative_buckets),
        format_side(&histogram.positive_spans, &histogram.positive_buckets),
        histogram.custom_values.as_deref().unwrap_or_default(),
    )
}

fn format_batch(batch: &WriteBatch) -> Vec<String> {
    let mut lines = Vec::new();
    for series in &batch.series {
        let region = &batch.buffer[series.labels.start as usize..series.labels.end as usize];
        let labels =
            format_labels(&Labels::from_canonical_bytes(region).expect("labels are canonical"));
        let exemplars = format_exemplars(
            &batch.exemplars[series.exemplars.start as usize..series.exemplars.end as usize],
        );

        for index in series.samples.start as usize..series.samples.end as usize {
            let sample = batch.samples[index];
            let value = if model::is_stale(sample.value) {
                "stale".into()
            } else {
                sample.value.to_string()
            };
            let start = batch.starts.get(index).filter(|start| **start != 0);
            let start = start.map_or(String::new(), |start| format!(" start={start}"));
            lines.push(format!(
                "{labels} {value}@{}{start}{exemplars}",
                sample.timestamp
            ));
        }
        for (timestamp, histogram) in
            &batch.histograms[series.histograms.start as usize..series.histograms.end as usize]
        {
            lines.push(format!(
                "{labels} {}@{timestamp}{exemplars}",
                format_histogram(histogram)
            ));
        }
    }
    lines
}

/// Translates a request in both encodings, and returns its series as lines, followed by any
/// rejections.
fn translate_otlp_json_to_series_lines(json: &str, settings: &Settings) -> Vec<String> {
    let results = [
        translate_otlp_request(
            json.as_bytes(),
            OtlpEncoding::Json,
            &otlp_translation_test_context(),
            settings,
        ),
        translate_otlp_request(
            &json::transcode_to_protobuf(json.as_bytes()).unwrap(),
            OtlpEncoding::Protobuf,
            &otlp_translation_test_context(),
            settings,
        ),
    ];
    let formatted = results.map(|translated| {
        let translated = translated.unwrap();
        let mut lines = format_batch(&translated.batch);
        if translated.rejected > 0 || !translated.reasons.is_empty() {
            lines.push(format!(
                "{} of {} rejected",
                translated.rejected, translated.points
            ));
            lines.extend(translated.reasons);
        }
        lines
    });

    let [from_json, from_protobuf] = formatted;
    assert_eq!(from_json, from_protobuf);
    from_json
}

/// Builds a JSON request with one resource, one scope and `metrics`.
fn otlp_request_json(resource: &str, metrics: &str) -> String {
    format!(
        r#"{{"resourceMetrics":[{{"resource":{{"attributes":[{resource}]}},
            "scopeMetrics":[{{"scope":{{"name":"lib","version":"1"}},"metrics":[{metrics}]}}]}}]}}"#
    )
}

fn otlp_string_attribute_json(key: &str, value: &str) -> String {
    format!(r#"{{"key":"{key}","value":{{"stringValue":"{value}"}}}}"#)
}

fn otlp_gauge_json(name: &str, attributes: &str, timestamp_ms: i64) -> String {
    format!(
        r#"{{"name":"{name}","gauge":{{"dataPoints":[{{"timeUnixNano":"{timestamp_ms}000000","asDouble":1.5,
            "attributes":[{attributes}]}}]}}}}"#
    )
}

#[test]
fn otlp_metric_type_and_unit_become_labels() {
    let settings = Settings {
        type_and_unit_labels: true,
        ..Settings::default()
    };
    let gauge_with_unit = otlp_gauge_json("a", &otlp_string_attribute_json("x", "1"), 1000)
        .replacen("\"name\"", "\"unit\":\"By\",\"name\"", 1);
    assert_eq!(
        translate_otlp_json_to_series_lines(
            &otlp_request_json(
                "",
                &format!("{gauge_with_unit},{}", otlp_gauge_json("b", "", 1000))
            ),
            &settings
        ),
        [
            "__name__=a_bytes,__type__=gauge,__unit__=bytes,x=1 1.5@1000",
            "__name__=b,__type__=gauge 1.5@1000"
        ]
    );
}

#[test]
fn otlp_gauges_and_sums_are_translated_to_series() {
    let json = otlp_request_json(
        "",
        r#"{"name":"queue.length","unit":"1","description":"Waiting.","gauge":{"dataPoints":[
             {"timeUnixNano":"1000000000","asInt":"7"},
             {"timeUnixNano":1000999999,"asDouble":-2.5,"attributes":[{"key":"q.name","value":{"intValue":"4"}}]},
             {"timeUnixNano":"1000000000","flags":1,"attributes":[{"key":"b","value":{"boolValue":true}}]}]}},
           {"name":"requests","sum":{"dataPoints":[
             {"startTimeUnixNano":"500000000","timeUnixNano":"1000000000","asInt":"12",
              "exemplars":[{"timeUnixNano":"900000000","asDouble":3,"traceId":"0af7651916cd43dd8448eb211c80319c",
                "spanId":"b7ad6b7169203331","filteredAttributes":[{"key":"x","value":{"stringValue":"y"}}]}]}],
             "aggregationTemporality":2,"isMonotonic":true}},
           {"name":"level","unit":"By","sum":{"aggregationTemporality":"AGGREGATION_TEMPORALITY_CUMULATIVE",
             "dataPoints":[{"timeUnixNano":"1000000000","asInt":"-3"}]}}"#,
    );

    let settings = Settings::default();
    assert_eq!(
        translate_otlp_json_to_series_lines(&json, &settings),
        [
            "__name__=queue_length_ratio 7@1000",
            "__name__=queue_length_ratio,q_name=4 -2.5@1000",
            "__name__=queue_length_ratio,b=true stale@1000",
            "__name__=requests_total 12@1000 start=500 #{span_id=b7ad6b7169203331,trace_id=0af7651916cd43dd8448eb211c80319c,x=y} 3@900",
            "__name__=level_bytes -3@1000",
        ]
    );

    let translated = translate_otlp_request(
        json.as_bytes(),
        OtlpEncoding::Json,
        &otlp_translation_test_context(),
        &settings,
    )
    .unwrap();
    let metadata: Vec<String> = translated
        .batch
        .metadata
        .iter()
        .map(|m| format!("{} {} {:?} {:?}", m.family, m.kind.as_str(), m.help, m.unit))
        .collect();
    let want = [
        r#"queue_length_ratio gauge "Waiting." """#,
        r#"requests_total counter "" """#,
        r#"level_bytes gauge "" "bytes""#,
    ];
    assert_eq!(metadata, want);
}

#[test]
fn otlp_histograms_and_summaries_are_translated_to_series() {
    let json = otlp_request_json(
        "",
        r#"{"name":"h","unit":"s","histogram":{"aggregationTemporality":2,"dataPoints":[
             {"startTimeUnixNano":"1000000","timeUnixNano":"1000000000","count":"10","sum":12.5,
              "bucketCounts":["1","2","3","4"],"explicitBounds":[0.5,1,2],
              "exemplars":[{"timeUnixNano":"2000000","asDouble":1.5},{"timeUnixNano":"1000000","asDouble":1.2},
                           {"asInt":"9"}]}]}},
           {"name":"inf","histogram":{"aggregationTemporality":2,"dataPoints":[
             {"timeUnixNano":"1000000000","count":"3","bucketCounts":[1,2,0],"explicitBounds":[1,"Infinity"]}]}},
           {"name":"s","summary":{"dataPoints":[{"timeUnixNano":"1000000000","count":2,"sum":5,
             "quantileValues":[{"quantile":0.5,"value":2},{"quantile":1,"value":3}]}]}}"#,
    );

    assert_eq!(
        translate_otlp_json_to_series_lines(&json, &Settings::default()),
        [
            "__name__=h_seconds_sum 12.5@1000 start=1",
            "__name__=h_seconds_count 10@1000 start=1",
            "__name__=h_seconds_bucket,le=0.5 1@1000 start=1",
            "__name__=h_seconds_bucket,le=1 3@1000 start=1",
            "__name__=h_seconds_bucket,le=2 6@1000 start=1 #{} 1.2@1 #{} 1.5@2",
            "__name__=h_seconds_bucket,le=+Inf 10@1000 start=1 #{} 9@1000",
            "__name__=inf_count 3@1000",
            "__name__=inf_bucket,le=1 1@1000",
            "__name__=inf_bucket,le=+Inf 3@1000",
            "__name__=s_sum 5@1000",
            "__name__=s_count 2@1000",
            "__name__=s,quantile=0.5 2@1000",
            "__name__=s,quantile=1 3@1000",
        ]
    );

    let settings = Settings {
        convert_histograms: true,
        ..Settings::default()
    };
    assert_eq!(
        translate_otlp_json_to_series_lines(&json, &settings)[..2],
        [
            "__name__=h_seconds schema=-53 count=10 sum=12.5 zero=0/0e0 [] [0:1 1:2 2:3 3:4] [0.5, 1.0, 2.0]@1000 #{} 1.2@1 #{} 1.5@2 #{} 9@1000",
            "__name__=inf schema=-53 count=3 sum=0 zero=0/0e0 [] [0:1 1:2] [1.0]@1000",
        ]
    );
}

#[test]
fn otlp_exponential_histograms_become_native_histograms() {
    let point = |fields: &str| {
        let metric = format!(
            r#"{{"name":"e","exponentialHistogram":{{"aggregationTemporality":2,
                "dataPoints":[{{"timeUnixNano":"1000000000",{fields}}}]}}}}"#
        );
        translate_otlp_json_to_series_lines(&otlp_request_json("", &metric), &Settings::default())
    };

    assert_eq!(
        point(
            r#""count":"9","sum":4,"scale":3,"zeroCount":"2","positive":{"offset":-1,"bucketCounts":["1","0","2"]},
               "negative":{"offset":5,"bucketCounts":["4"]}"#
        ),
        ["__name__=e schema=3 count=9 sum=4 zero=2/1e-128 [6:4] [0:1 2:2] []@1000"]
    );

    // OTLP scale 10 exceeds the maximum native histogram schema by 2, so four buckets are merged
    // into one.
    assert_eq!(
        point(
            r#""count":"9","scale":10,"positive":{"offset":-1,"bucketCounts":[1,1,1,1,1,1]},"zeroThreshold":0.001"#
        ),
        ["__name__=e schema=8 count=9 sum=0 zero=0/1e-3 [] [0:1 1:4 2:1] []@1000"]
    );
    assert_eq!(point(r#""flags":1,"scale":0"#), ["__name__=e stale@1000"]);
    assert_eq!(
        point(
            r#""count":"1","scale":2147483647,"positive":{"offset":-2147483648,"bucketCounts":[1]}"#
        ),
        ["__name__=e schema=8 count=1 sum=0 zero=0/1e-128 [] [0:1] []@1000"]
    );

    let assert_rejected = |fields: &str, reason: &str| {
        assert_eq!(
            point(fields),
            [
                "1 of 1 rejected".to_owned(),
                format!("metric \"e\": {reason}")
            ]
        );
    };
    assert_rejected(r#""scale":-5"#, "scale must be >= -4, was -5");
    assert_rejected(
        r#""scale":-2147483648"#,
        "scale must be >= -4, was -2147483648",
    );
    assert_rejected(
        r#""scale":0,"positive":{"offset":2147483647,"bucketCounts":[1]}"#,
        "bucket index out of range",
    );
}

#[test]
fn labels_come_from_otlp_resource_scope_and_data_point_attributes() {
    let resource = [
        otlp_string_attribute_json("service.name", "shop"),
        otlp_string_attribute_json("service.namespace", "eu"),
        otlp_string_attribute_json("service.instance.id", "i-1"),
        otlp_string_attribute_json("host.name", "h1"),
        otlp_string_attribute_json("k8s.pod", "p"),
    ]
    .join(",");
    let metrics = otlp_gauge_json(
        "m",
        &[
            otlp_string_attribute_json("a.b", "1"),
            otlp_string_attribute_json("a/b", "2"),
            otlp_string_attribute_json("job", "own"),
        ]
        .join(","),
        400_000,
    );
    let json = otlp_request_json(
        &resource,
        &(metrics + "," + &otlp_gauge_json("n", "", 1_000_000)),
    );
    let base = Settings {
        lookback: Duration::from_secs(600),
        ..Settings::default()
    };

    assert_eq!(
        translate_otlp_json_to_series_lines(&json, &base),
        [
            "__name__=m,a_b=1;2,instance=i-1,job=eu/shop 1.5@400000",
            "__name__=n,instance=i-1,job=eu/shop 1.5@1000000",
            "__name__=target_info,host_name=h1,instance=i-1,job=eu/shop,k8s_pod=p 1@400000",
            "__name__=target_info,host_name=h1,instance=i-1,job=eu/shop,k8s_pod=p 1@700000",
            "__name__=target_info,host_name=h1,instance=i-1,job=eu/shop,k8s_pod=p 1@1000000",
        ]
    );

    let first_line =
        |settings: Settings| translate_otlp_json_to_series_lines(&json, &settings).swap_remove(0);
    let last_line = |settings: Settings| {
        translate_otlp_json_to_series_lines(&json, &settings)
            .pop()
            .unwrap()
    };
    let names = |names: &[&str]| {
        names
            .iter()
            .map(|name| (*name).to_owned())
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(
        first_line(Settings {
            promote: PromotedAttributes::Only(names(&["host.name", "absent"])),
            ..base.clone()
        }),
        "__name__=m,a_b=1;2,host_name=h1,instance=i-1,job=eu/shop 1.5@400000"
    );
    assert_eq!(
        first_line(Settings {
            promote: PromotedAttributes::AllExcept(names(&["host.name"])),
            ..base.clone()
        }),
        "__name__=m,a_b=1;2,instance=i-1,job=eu/shop,k8s_pod=p,service_instance_id=i-1,service_name=shop,service_namespace=eu 1.5@400000"
    );
    assert_eq!(
        first_line(Settings {
            promote_scope: true,
            ..base.clone()
        }),
        "__name__=m,a_b=1;2,instance=i-1,job=eu/shop,otel_scope_name=lib,otel_scope_version=1 1.5@400000"
    );
    assert_eq!(
        first_line(Settings {
            strategy: Strategy::NoTranslation,
            ..base.clone()
        }),
        "__name__=m,a.b=1,a/b=2,instance=i-1,job=eu/shop 1.5@400000"
    );
    assert_eq!(
        last_line(Settings {
            keep_identifying: true,
            ..base.clone()
        }),
        "__name__=target_info,host_name=h1,instance=i-1,job=eu/shop,k8s_pod=p,service_instance_id=i-1,service_name=shop,service_namespace=eu 1@1000000"
    );

    // A resource with only identifying attributes, or with none of them, gets no `target_info`.
    for resource in [
        otlp_string_attribute_json("service.name", "x"),
        otlp_string_attribute_json("host.name", "x"),
        String::new(),
    ] {
        assert_eq!(
            translate_otlp_json_to_series_lines(
                &otlp_request_json(&resource, &otlp_gauge_json("m", "", 1)),
                &base
            )
            .len(),
            1,
            "{resource}"
        );
    }

    // Points spread over a huge time range yield a bounded number of `target_info` samples.
    let wide_range_request = otlp_request_json(
        &[
            otlp_string_attribute_json("service.name", "x"),
            otlp_string_attribute_json("a", "b"),
        ]
        .join(","),
        &(otlp_gauge_json("m", "", 1) + "," + &otlp_gauge_json("m", "", 9_000_000_000_000)),
    );
    assert_eq!(
        translate_otlp_json_to_series_lines(&wide_range_request, &base).len(),
        2 + 1001
    );
}

#[test]
fn otlp_attribute_values_become_label_values() {
    let check = |value: &str, want: &str| {
        let attribute = format!(r#"{{"key":"v","value":{value}}}"#);
        let got = translate_otlp_json_to_series_lines(
            &otlp_request_json("", &otlp_gauge_json("m", &attribute, 1)),
            &Settings::default(),
        );
        assert_eq!(got, [format!("__name__=m,v={want} 1.5@1")], "{value}");
    };

    check(r#"{"intValue":-5}"#, "-5");
    check(r#"{"doubleValue":1e21}"#, "1e+21");
    check(r#"{"doubleValue":"NaN"}"#, "NaN");
    check(r#"{"bytesValue":"aGk="}"#, "aGk=");
    check(
        r#"{"kvlistValue":{"values":[{"key":"b","value":{"boolValue":false}},{"key":"a","value":{"stringValue":"<\"x\">\u0001"}}]}}"#,
        r#"{"a":"\u003c\"x\"\u003e\u0001","b":false}"#,
    );
    check(
        r#"{"arrayValue":{"values":[{"intValue":"1"},{},{"doubleValue":0.5}]}}"#,
        "[1,null,0.5]",
    );
    check(
        r#"{"array_value":{"values":[{"string_value":"x"}]},"unknown":[{"deep":[1]}]}"#,
        r#"["x"]"#,
    );

    let empty = format!(r#"{{"key":"v","value":{}}}"#, "{}");
    assert_eq!(
        translate_otlp_json_to_series_lines(
            &otlp_request_json("", &otlp_gauge_json("m", &empty, 1)),
            &Settings::default()
        ),
        ["__name__=m 1.5@1"]
    );
}

#[test]
fn otlp_histograms_with_mismatched_bounds_and_counts_are_accepted() {
    for (bounds, counts, classic, native) in [
        ("1,2", "1,2", "1=1 2=3 +Inf=5", "[0:1 1:2 2:2] [1.0, 2.0]"),
        (r#"1,"Infinity""#, "1,4", "1=1 +Inf=5", "[0:1 1:4] [1.0]"),
        (r#"1,"Infinity""#, "1,3,1", "1=1 +Inf=5", "[0:1 1:4] [1.0]"),
        (
            r#""-Infinity",1"#,
            "0,1,4",
            "-Inf=0 1=1 +Inf=5",
            "[1:1 2:4] [-inf, 1.0]",
        ),
        ("1,2", "", "+Inf=5", "[2:5] [1.0, 2.0]"),
        ("", "2,3", "+Inf=5", "[0:5] []"),
        ("2,1", "1,1,3", "2=1 1=2 +Inf=5", "[0:1 1:1 2:3] [2.0, 1.0]"),
    ] {
        let point =
            format!(r#"{{"count":5,"explicitBounds":[{bounds}],"bucketCounts":[{counts}]}}"#);
        let metric = format!(
            r#"{{"name":"h","histogram":{{"aggregationTemporality":2,"dataPoints":[{point}]}}}}"#
        );

        let lines = translate_otlp_json_to_series_lines(
            &otlp_request_json("", &metric),
            &Settings::default(),
        );
        let buckets = lines.iter().filter_map(|line| {
            line.strip_prefix("__name__=h_bucket,le=")?
                .strip_suffix("@0")
        });
        assert_eq!(
            buckets
                .map(|bucket| bucket.replace(' ', "="))
                .collect::<Vec<_>>()
                .join(" "),
            classic
        );

        let lines = translate_otlp_json_to_series_lines(
            &otlp_request_json("", &metric),
            &Settings {
                convert_histograms: true,
                ..Settings::default()
            },
        );
        assert!(lines[0].ends_with(&format!("{native}@0")), "{lines:?}");
    }
}

#[test]
fn otlp_delta_points_are_accumulated_stored_or_rejected_as_configured() {
    let metrics = r#"{"name":"d","sum":{"aggregationTemporality":1,"isMonotonic":true,"dataPoints":[
            {"startTimeUnixNano":1000000,"timeUnixNano":2000000,"asInt":1},{"asInt":-1},{"asDouble":"NaN"},{"flags":1}]}},
        {"name":"e","exponentialHistogram":{"aggregationTemporality":1,"dataPoints":[{"count":1,"zeroCount":1}]}}"#;
    let body = otlp_request_json("", &[metrics, &otlp_gauge_json("m", "", 1)].join(","));
    let translated = |delta_mode| {
        let settings = Settings {
            delta_mode,
            type_and_unit_labels: true,
            ..Settings::default()
        };
        translate_otlp_request(
            body.as_bytes(),
            OtlpEncoding::Json,
            &otlp_translation_test_context(),
            &settings,
        )
        .unwrap()
    };
    let kinds = |request: &TranslatedRequest| {
        request
            .batch
            .metadata
            .iter()
            .map(|metadata| metadata.kind.as_str())
            .collect::<Vec<_>>()
    };

    let accumulated = translated(DeltaMode::Accumulate);
    assert_eq!(
        format_batch(&accumulated.batch),
        ["__name__=m,__type__=gauge 1.5@1"]
    );
    assert!(accumulated.deltas.is_delta && !accumulated.batch.is_delta);
    assert!(
        format_batch(&accumulated.deltas)[0]
            .starts_with("__name__=d_total,__type__=counter 1@2 start=")
    );
    assert_eq!(
        model::seam::DeltaOrigin::from_start_timestamp(accumulated.deltas.starts[0], 2).age_ms,
        1
    );
    assert_eq!(
        (accumulated.deltas.series.len(), kinds(&accumulated)),
        (2, vec!["counter", "histogram", "gauge"])
    );
    assert_eq!(
        accumulated.reasons,
        [
            "metric \"d\": a delta of a monotonic sum is negative",
            "metric \"d\": a delta is NaN or infinite"
        ]
    );

    let native = translated(DeltaMode::Native);
    assert_eq!(
        format_batch(&native.batch)[0],
        "__name__=d_total 1@2 start=1"
    );
    assert_eq!((native.rejected, native.deltas.series.len()), (0, 0));
    assert_eq!(kinds(&native), ["unknown", "unknown", "gauge"]);
    assert_eq!(
        native.batch.histograms[0].1.reset_hint,
        model::histogram::ResetHint::Gauge
    );

    let rejected = translated(DeltaMode::Reject);
    assert_eq!(
        (
            rejected.skipped["temporality"].0,
            rejected.batch.series.len()
        ),
        (5, 1)
    );
}

#[test]
fn invalid_otlp_data_points_are_rejected_and_counted() {
    let check = |metrics: &str, want: &[&str]| {
        assert_eq!(
            translate_otlp_json_to_series_lines(
                &otlp_request_json("", metrics),
                &Settings::default()
            ),
            want,
            "{metrics}"
        );
    };

    check(
        r#"{"name":"d","exponentialHistogram":{"dataPoints":[{"scale":0}]}}"#,
        &[
            "1 of 1 rejected",
            "metric \"d\": aggregation temporality is unspecified",
        ],
    );

    let histogram = |point: &str| {
        format!(
            r#"{{"name":"h","histogram":{{"aggregationTemporality":2,"dataPoints":[{point}]}}}}"#
        )
    };
    check(
        &histogram(r#"{"bucketCounts":["18446744073709551615","1"],"explicitBounds":[1]}"#),
        &["1 of 1 rejected", "metric \"h\": bucket counts overflow"],
    );

    check(
        &otlp_gauge_json("", "", 1),
        &["1 of 1 rejected", "metric without a name"],
    );
    check(
        &otlp_gauge_json("m", &otlp_string_attribute_json("", "x"), 1),
        &["1 of 1 rejected", "metric \"m\": label name is empty"],
    );
    check(
        r#"{"name":"s","sum":{"aggregationTemporality":2,"dataPoints":[{"timeUnixNano":1000000,"asInt":1,
            "exemplars":[{},{"timeUnixNano":"2600001000000","asInt":1},{"timeUnixNano":"2600000000000","asInt":2}]}]}}"#,
        &[
            "__name__=s 1@1 #{} 2@2600000",
            "0 of 1 rejected",
            "metric \"s\": an exemplar has no value or no label set",
            "metric \"s\": an exemplar is too far in the future",
        ],
    );
    check(r#"{"name":"nothing"}"#, &[]);
    check("", &[]);
}

#[test]
fn oversized_otlp_exemplar_keeps_its_trace_id_and_drops_its_attributes() {
    let json = otlp_request_json(
        "",
        &format!(
            r#"{{"name":"s","sum":{{"aggregationTemporality":2,"dataPoints":[{{"asInt":1,"exemplars":[
               {{"asInt":1,"traceId":"01","filteredAttributes":[{}]}}]}}]}}}}"#,
            otlp_string_attribute_json("x", &"y".repeat(130))
        ),
    );
    assert_eq!(
        translate_otlp_json_to_series_lines(&json, &Settings::default()),
        ["__name__=s 1@0 #{trace_id=01} 1@0"]
    );
}

fn otlp_translation_error_message(body: &[u8], encoding: OtlpEncoding) -> String {
    translate_otlp_request(
        body,
        encoding,
        &otlp_translation_test_context(),
        &Settings::default(),
    )
    .unwrap_err()
    .to_string()
}

fn encode_bytes_field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    crate::wire::put_protobuf_bytes_field(&mut out, u32::from(number), bytes);
    out
}

#[test]
fn malformed_and_oversized_otlp_requests_fail_as_a_whole() {
    for (body, want) in [
        ("", "json: EOF while parsing"),
        ("[]", "json: invalid type: sequence, expected an object"),
        (
            r#"{"resourceMetrics":{}}"#,
            "json: an object as the value of resourceMetrics",
        ),
        (
            r#"{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":5}]}]}]}"#,
            "json: a number as the value of name",
        ),
        (r#"{"resourceMetrics":[]} x"#, "json: trailing characters"),
    ] {
        let got = otlp_translation_error_message(body.as_bytes(), OtlpEncoding::Json);
        assert!(got.starts_with(want), "{body}: {got}");
    }

    let got = otlp_translation_error_message(
        &encode_bytes_field(
            1,
            &encode_bytes_field(2, &encode_bytes_field(2, &encode_bytes_field(1, b"\xff"))),
        ),
        OtlpEncoding::Protobuf,
    );
    assert!(got.contains("text that is not UTF-8 in metric"), "{got}");
    assert!(
        otlp_translation_error_message(&[0x0a, 0x7f], OtlpEncoding::Protobuf)
            .contains("length beyond the end")
    );
    assert!(
        otlp_translation_error_message(&[0x08, 1], OtlpEncoding::Protobuf)
            .contains("wrong wire type")
    );

    // Lists nested 10,000 levels deep must not overflow the stack in either encoding.
    let mut value = encode_bytes_field(1, b"x");
    for _ in 0..10_000 {
        value = encode_bytes_field(5, &encode_bytes_field(1, &value));
    }
    let attribute = [encode_bytes_field(1, b"k"), encode_bytes_field(2, &value)].concat();
    let nested = encode_bytes_field(
        1,
        &encode_bytes_field(1, &encode_bytes_field(1, &attribute)),
    );
    assert!(
        otlp_translation_error_message(&nested, OtlpEncoding::Protobuf)
            .contains("more than 64 levels")
    );
    let json = r#"{"arrayValue":{"values":["#.repeat(10_000);
    let json =
        format!(r#"{{"resourceMetrics":[{{"resource":{{"attributes":[{{"key":"k","value":{json}"#);
    assert!(
        otlp_translation_error_message(json.as_bytes(), OtlpEncoding::Json)
            .contains("recursion limit exceeded")
    );

    let many_points = encode_bytes_field(
        1,
        &encode_bytes_field(
            2,
            &encode_bytes_field(
                2,
                &[
                    encode_bytes_field(1, b"m"),
                    encode_bytes_field(5, &encode_bytes_field(1, b"").repeat(100_001)),
                ]
                .concat(),
            ),
        ),
    );
    assert_eq!(
        translate_otlp_request(
            &many_points,
            OtlpEncoding::Protobuf,
            &otlp_translation_test_context(),
            &Settings::default()
        )
        .unwrap()
        .points,
        100_001
    );

    let many_attributes = encode_bytes_field(
        1,
        &encode_bytes_field(1, &encode_bytes_field(1, b"").repeat(5000)),
    );
    assert_eq!(
        otlp_translation_error_message(&many_attributes, OtlpEncoding::Protobuf),
        "attributes of one list: 4097 is over the limit of 4096"
    );

    // A small body that expands greatly: a long attribute is repeated on many series.
    let point = [
        encode_bytes_field(
            9,
            &[
                encode_bytes_field(1, b"k"),
                encode_bytes_field(2, &encode_bytes_field(1, &[b'x'; 1 << 20])),
            ]
            .concat(),
        ),
        encode_bytes_field(6, &1u64.to_le_bytes().repeat(101)),
        encode_bytes_field(
            7,
            &(0..100u64)
                .flat_map(|i| (i as f64).to_le_bytes())
                .collect::<Vec<_>>(),
        ),
    ]
    .concat();
    let histogram = [encode_bytes_field(1, &point), vec![0x10, 2]].concat();
    let fan_out = encode_bytes_field(
        1,
        &encode_bytes_field(
            2,
            &encode_bytes_field(
                2,
                &[
                    encode_bytes_field(1, b"m"),
                    encode_bytes_field(9, &histogram),
                ]
                .concat(),
            ),
        ),
    );
    let small = Context {
        limits: RequestLimits::for_body(2 << 20),
        ..otlp_translation_test_context()
    };
    let error = translate_otlp_request(
        &fan_out,
        OtlpEncoding::Protobuf,
        &small,
        &Settings::default(),
    )
    .unwrap_err();
    assert_eq!(error, DecodeError::Expansion { limit: 16 << 20 });

    let buckets = [encode_bytes_field(
        8,
        &encode_bytes_field(2, &vec![1; 70_000]),
    )]
    .concat();
    let exponential = [encode_bytes_field(1, &buckets), vec![0x10, 2]].concat();
    let wide = encode_bytes_field(
        1,
        &encode_bytes_field(
            2,
            &encode_bytes_field(
                2,
                &[
                    encode_bytes_field(1, b"m"),
                    encode_bytes_field(10, &exponential),
                ]
                .concat(),
            ),
        ),
    );
    assert_eq!(
        otlp_translation_error_message(&wide, OtlpEncoding::Protobuf),
        "buckets of a data point: 65537 is over the limit of 65536"
    );

    let zeros = format!(
        r#"{{"resourceMetrics":[{{"scopeMetrics":[{{"metrics":[{{"histogram":{{"dataPoints":[{{"bucketCounts":[0{}]}}]}}}}]}}]}}]}}"#,
        ",0".repeat(1 << 20)
    );
    assert!(
        otlp_translation_error_message(zeros.as_bytes(), OtlpEncoding::Json)
            .starts_with("buckets of a data point: ")
    );
}

#[test]
fn otlp_responses_are_encoded_as_protobuf_and_json() {
    let text = |encoding, rejected, message| {
        String::from_utf8_lossy(&response::encode_otlp_partial_success_response(
            encoding, rejected, message,
        ))
        .into_owned()
    };
    assert_eq!(text(OtlpEncoding::Protobuf, 0, ""), "");
    assert_eq!(text(OtlpEncoding::Json, 0, ""), "{}");
    assert_eq!(
        text(OtlpEncoding::Json, 3, "why"),
        r#"{"partialSuccess":{"errorMessage":"why","rejectedDataPoints":"3"}}"#
    );
    assert_eq!(
        response::encode_otlp_partial_success_response(OtlpEncoding::Protobuf, 3, "why"),
        b"\x0a\x07\x08\x03\x12\x03why"
    );

    let status = |encoding| {
        response::encode_otlp_error_response(encoding, response::StatusCode::InvalidArgument, "no")
    };
    assert_eq!(status(OtlpEncoding::Protobuf), b"\x08\x03\x12\x02no");
    assert_eq!(status(OtlpEncoding::Json), br#"{"code":3,"message":"no"}"#);
}

#[test]
fn otlp_data_point_without_a_value_is_never_stored_as_zero() {
    let body = r#"{"resourceMetrics":[{"scopeMetrics":[{"metrics":[
        {"name":"g","gauge":{"dataPoints":[{"asDouble":null},{"asInt":null},{},{"asInt":"7","asDouble":null},{"asDouble":0},{"flags":1}]}},
        {"name":"c","sum":{"aggregationTemporality":2,"dataPoints":[{}]}},
        {"name":"d","sum":{"aggregationTemporality":0,"dataPoints":[{"asInt":1}]}},
        {"name":"s","summary":{"dataPoints":[{"count":2,"sum":null,"quantileValues":[{"quantile":0.5,"value":null}]}]}}
    ]}]}]}"#;

    let out = translate_otlp_request(
        body.as_bytes(),
        OtlpEncoding::Json,
        &otlp_translation_test_context(),
        &Settings::default(),
    )
    .unwrap();
    let values: Vec<u64> = out
        .batch
        .samples
        .iter()
        .map(|sample| sample.value.to_bits())
        .collect();
    assert_eq!(
        values,
        [7.0, 0.0, model::stale_nan(), f64::NAN, 2.0, f64::NAN].map(f64::to_bits)
    );
    let skipped_counts: Vec<_> = out
        .skipped
        .iter()
        .map(|(reason, (count, _))| (*reason, *count))
        .collect();
    assert_eq!(
        (out.rejected, skipped_counts),
        (5, vec![("no_value", 4), ("temporality", 1)])
    );
}
