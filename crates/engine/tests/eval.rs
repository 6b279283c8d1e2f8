//! Tests of query results over a few series, and of range queries against instant queries at each
//! step.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::fmt::Write;
use std::sync::Arc;

use engine::{EvalContext, EvalError, Features, SampleValue, Value, evaluate_promql_query};
use model::seam::fake::MemorySource;
use model::seam::{QueryBudget, QueryLimits};
use model::{Histogram, StepGrid, TenantId};
use promql::series::SeriesValue;
use promql::{ParseOptions, parse, parse_series_description};
use proptest::prelude::*;

/// Loads series in the notation of PromQL test scripts, with one sample per minute.
fn load_series(lines: &[&str]) -> MemorySource {
    let mut source = MemorySource::new();
    for line in lines {
        let series = parse_series_description(line, &ParseOptions::ALL).unwrap();
        let values = series
            .expand_series_notation(&mut |a, b, s| {
                Ok(engine::histograms::add_or_subtract_histograms(a, b, s).unwrap())
            })
            .unwrap();
        for (minute, value) in values.into_iter().enumerate() {
            let time = minute as i64 * 60_000;
            match value {
                SeriesValue::Omitted => {}
                SeriesValue::Float(value) => source.push(&series.labels, time, value),
                SeriesValue::Histogram { histogram, .. } => {
                    source.push_histogram(&series.labels, time, Arc::new(*histogram));
                }
            }
        }
    }
    source
}

fn eval_context(grid: StepGrid, is_instant: bool) -> EvalContext {
    EvalContext {
        end_ms: grid.last_step_time(),
        is_instant,
        ..EvalContext::for_instant_query(
            TenantId::anonymous(),
            grid.start,
            QueryBudget::unlimited(),
        )
    }
}

fn format_histogram(h: &Histogram) -> String {
    format!("{{count:{} sum:{}}}", h.count, h.sum)
}

/// Formats a value with one line per series: the labels, then `time:value` pairs.
fn format_query_result(value: &Value) -> String {
    let mut out = String::new();
    match value {
        Value::Scalar(p) => writeln!(out, "{}", p.value).unwrap(),
        Value::String(text, _) => writeln!(out, "{text:?}").unwrap(),
        Value::Vector(samples) => {
            for s in samples {
                match &s.value {
                    SampleValue::Float(v) => writeln!(out, "{:?} {v}", s.labels).unwrap(),
                    SampleValue::Histogram(h) => {
                        writeln!(out, "{:?} {}", s.labels, format_histogram(h)).unwrap()
                    }
                }
            }
        }
        Value::Matrix(series) => {
            for s in series {
                write!(out, "{:?}", s.labels).unwrap();
                for p in &s.floats {
                    write!(out, " {}:{}", p.timestamp / 1000, p.value).unwrap();
                }
                for p in &s.histograms {
                    write!(
                        out,
                        " {}:{}",
                        p.timestamp / 1000,
                        format_histogram(&p.histogram)
                    )
                    .unwrap();
                }
                out.push('\n');
            }
        }
    }
    out
}

fn parse_and_evaluate_promql(
    source: &MemorySource,
    query: &str,
    grid: StepGrid,
    ctx: &EvalContext,
) -> Result<Value, EvalError> {
    let expr = parse(query, &ParseOptions::ALL).unwrap_or_else(|e| panic!("{query}: {e}"));
    evaluate_promql_query(&expr, grid, source, ctx).map(|result| result.value)
}

/// Asserts the result or error of an instant query at minute `minutes`. Metric names are dropped
/// immediately rather than delayed, which is Prometheus's default.
fn assert_instant_query(lines: &[&str], minutes: i64, query: &str, expected: &str) {
    let grid = StepGrid::for_instant_query(minutes * 60_000);
    let actual = match parse_and_evaluate_promql(
        &load_series(lines),
        query,
        grid,
        &eval_context(grid, true),
    ) {
        Ok(value) => format_query_result(&value),
        Err(error) => format!("error: {error}\n"),
    };
    let expected: String = expected
        .lines()
        .map(|l| format!("{}\n", l.trim()))
        .collect();
    assert_eq!(actual, expected, "{query}");
}

const TWO_NAMES: &[&str] = &["a{x=\"1\"} 0+1x10", "b{x=\"1\"} 0+2x10", "b{x=\"2\"} _ 5"];

#[test]
fn immediate_name_removal_fails_if_samples_collide() {
    assert_instant_query(
        TWO_NAMES,
        5,
        "abs({x=\"1\"})",
        "error: vector cannot contain metrics with the same labelset",
    );
    assert_instant_query(
        TWO_NAMES,
        5,
        "rate({x=\"1\"}[5m])",
        "error: vector cannot contain metrics with the same labelset",
    );
    assert_instant_query(
        TWO_NAMES,
        5,
        "-{x=\"1\"}",
        "error: vector cannot contain metrics with the same labelset",
    );
    assert_instant_query(
        TWO_NAMES,
        5,
        "rate(a[5m])",
        "{\"x\": \"1\"} 0.016666666666666666",
    );
    assert_instant_query(TWO_NAMES, 5, "sum by (__name__) (abs(a))", "{} 5");
    assert_instant_query(
        TWO_NAMES,
        5,
        "sum by (__name__) (a)",
        "{\"__name__\": \"a\"} 5",
    );
    assert_instant_query(
        TWO_NAMES,
        5,
        "a > 3",
        "{\"__name__\": \"a\", \"x\": \"1\"} 5",
    );
    assert_instant_query(TWO_NAMES, 5, "a > bool 3", "{\"x\": \"1\"} 1");
    assert_instant_query(
        TWO_NAMES,
        5,
        "label_replace(abs(a), \"__name__\", \"c\", \"x\", \".*\")",
        "{\"__name__\": \"c\", \"x\": \"1\"} 5",
    );
}

#[test]
fn delayed_name_removal_keeps_names_readable_until_the_end() {
    let grid = StepGrid::for_instant_query(300_000);
    let ctx = EvalContext {
        features: Features {
            delayed_name_removal: true,
            ..Features::default()
        },
        ..eval_context(grid, true)
    };
    let source = load_series(TWO_NAMES);

    let query = "sum by (__name__) (abs({x=\"1\"}))";
    // With delayed removal the metric name is available for grouping. It is still dropped at the
    // end, so the two groups collide.
    let error = parse_and_evaluate_promql(&source, query, grid, &ctx).unwrap_err();
    assert_eq!(
        error.to_string(),
        "vector cannot contain metrics with the same labelset"
    );

    let query = "label_replace(abs({x=\"1\"}), \"y\", \"$1\", \"__name__\", \"(.*)\")";
    assert_eq!(
        format_query_result(&parse_and_evaluate_promql(&source, query, grid, &ctx).unwrap()),
        "{\"x\": \"1\", \"y\": \"a\"} 5\n{\"x\": \"1\", \"y\": \"b\"} 10\n"
    );
}

#[test]
fn queries_return_each_result_type() {
    assert_instant_query(TWO_NAMES, 5, "1 + 2 * 3", "7");
    assert_instant_query(TWO_NAMES, 5, "\"x\"", "\"x\"");
    assert_instant_query(
        TWO_NAMES,
        3,
        "a[2m]",
        "{\"__name__\": \"a\", \"x\": \"1\"} 120:2 180:3",
    );
    assert_instant_query(
        TWO_NAMES,
        3,
        "sort_desc(b)",
        "{\"__name__\": \"b\", \"x\": \"1\"} 6\n{\"__name__\": \"b\", \"x\": \"2\"} 5",
    );
    assert_instant_query(
        TWO_NAMES,
        3,
        "topk(1, {x=~\".+\"})",
        "{\"__name__\": \"b\", \"x\": \"1\"} 6",
    );
    assert_instant_query(TWO_NAMES, 3, "scalar(b)", "NaN");
    assert_instant_query(
        TWO_NAMES,
        3,
        "absent(nothing{x=\"1\", y=~\"2\"})",
        "{\"x\": \"1\"} 1",
    );

    let range = StepGrid::for_range_query(0, 60_000, 60_000);
    let error = parse_and_evaluate_promql(
        &load_series(TWO_NAMES),
        "a[5m]",
        range,
        &eval_context(range, false),
    )
    .unwrap_err();
    assert!(matches!(error, EvalError::Invalid(_)), "{error}");
}

/// Series of one metric that differ only in `__type__` get the same labels once that label is
/// dropped, whether or not `type_and_unit_labels` is enabled. That is an error if they overlap in
/// time; otherwise they are merged.
#[test]
fn series_that_differ_only_in_type_are_merged() {
    let overlapping = [
        "a_total 1 2 3 4",
        r#"a_total{__type__="counter"} 5 6 7 8"#,
        r#"a_total{x="1"} 1 2 3 4"#,
    ];
    let consecutive = [
        "a_total 1 2 3 4",
        r#"a_total{__type__="counter"} _ _ _ _ _ _ 5 6 7 8"#,
    ];
    let grid = StepGrid::for_instant_query(180_000);

    for type_and_unit_labels in [false, true] {
        let ctx = EvalContext {
            features: Features {
                type_and_unit_labels,
                ..Features::default()
            },
            ..eval_context(grid, true)
        };
        for query in [
            "rate(a_total[5m])",
            "sum(rate(a_total[5m]))",
            "count(-a_total)",
            "sum by (x) (abs(a_total))",
        ] {
            let error = parse_and_evaluate_promql(&load_series(&overlapping), query, grid, &ctx)
                .unwrap_err();
            assert_eq!(
                error.to_string(),
                "vector cannot contain metrics with the same labelset",
                "{query}"
            );
        }

        let range = StepGrid::for_range_query(0, 600_000, 60_000);
        let ctx = EvalContext {
            features: ctx.features,
            ..eval_context(range, false)
        };
        let merged = parse_and_evaluate_promql(
            &load_series(&consecutive),
            "count(increase(a_total[2m]))",
            range,
            &ctx,
        )
        .unwrap();
        assert_eq!(
            format_query_result(&merged),
            "{} 60:1 120:1 180:1 420:1 480:1 540:1\n"
        );
    }
}

#[test]
fn queries_stop_on_memory_limit_step_limit_or_cancellation() {
    let source = load_series(TWO_NAMES);
    let grid = StepGrid::for_range_query(0, 600_000, 1000);
    let small = EvalContext {
        budget: QueryBudget::new(1000),
        ..eval_context(grid, false)
    };
    let error =
        parse_and_evaluate_promql(&source, "a + on (x) group_left () a", grid, &small).unwrap_err();
    assert!(
        matches!(&error, EvalError::Source(f) if f.code == model::Code::TooMany),
        "{error}"
    );

    let too_many_steps = "count_over_time(a[100y:1ms])";
    let error = parse_and_evaluate_promql(
        &source,
        too_many_steps,
        StepGrid::for_instant_query(0),
        &eval_context(StepGrid::for_instant_query(0), true),
    )
    .unwrap_err();
    assert!(error.to_string().contains("steps, the limit is"), "{error}");

    let ctx = eval_context(grid, false);
    ctx.budget.cancel();
    let error = parse_and_evaluate_promql(&source, "a", grid, &ctx).unwrap_err();
    assert!(
        matches!(&error, EvalError::Source(f) if f.code == model::Code::Cancelled),
        "{error}"
    );

    let ctx = eval_context(grid, false);
    parse_and_evaluate_promql(&source, "sum(rate(a[5m])) / count(b)", grid, &ctx).unwrap();
    assert!(ctx.budget.peak_bytes() > 0);
}

#[test]
fn query_can_be_cancelled_while_evaluating_one_series_or_aggregation_group() {
    thread_local!(static BUDGET: Arc<QueryBudget> = QueryBudget::new_with_yield_hook(QueryLimits::from_memory_limit(0), None, cancel_query_if_multiple_series));
    // This hook cancels the query while it is inside the loop over one series or aggregation group.
    // It recognizes that loop by the amount of work reported to the query budget: in these queries,
    // nothing else reports more than one series' worth at once.
    fn cancel_query_if_multiple_series(series: usize) {
        if series > 1 {
            BUDGET.with(|budget| budget.cancel());
        }
    }

    for text in [
        "quantile_over_time(0.5, a[10m:1s])",
        "changes(a[10m:1s])",
        "sum_over_time(a[10m:1s])",
        "avg_over_time(a[10m:1s])",
        "min_over_time(a[10m:1s])",
        "max_over_time(a[10m:1s])",
        "rate(a[10m:1s])",
        "sum_over_time(h[10m])",
        "count_over_time(topk(1, a)[1s:10ms])",
    ] {
        // Run each query on a new thread, so that it gets a thread-local budget that is not yet
        // cancelled.
        let query_thread = std::thread::spawn(move || {
            let source = load_series(&["a 9.5-0.1x20", "h {{sum:1 count:1}}x20"]);
            let grid = StepGrid::for_range_query(600_000, 1_200_000, 1000);
            let ctx = EvalContext {
                budget: BUDGET.with(Arc::clone),
                ..eval_context(grid, false)
            };
            parse_and_evaluate_promql(&source, text, grid, &ctx).err()
        });
        let error = query_thread.join().unwrap();
        assert!(
            matches!(&error, Some(EvalError::Source(f)) if f.code == model::Code::Cancelled),
            "{text}"
        );
    }
}

#[test]
fn deeply_nested_and_long_expressions_are_evaluated() {
    let deep = "abs(".repeat(190) + "a" + &")".repeat(190);
    assert_instant_query(TWO_NAMES, 5, &deep, "{\"x\": \"1\"} 5");
    let long = vec!["1"; 900].join(" + ");
    assert_instant_query(TWO_NAMES, 5, &long, "900");
    let wide = vec!["a"; 500].join(" or ");
    assert_instant_query(TWO_NAMES, 5, &wide, "{\"__name__\": \"a\", \"x\": \"1\"} 5");
}

/// Queries whose range results must equal the results of instant queries at every step.
#[test]
fn order_of_sort_and_topk_survives_further_operations() {
    let source = load_series(&[
        "e{pod='a'} 1",
        "e{pod='b'} 3",
        "e{pod='c'} 4",
        "e{pod='d'} 9",
        "e{pod='e'} 2",
    ]);
    for (query, expected) in [
        ("round(topk(3, e))", "dcb"),
        ("-bottomk(2, e)", "ae"),
        ("sort_desc(e) > 1", "dcbe"),
        ("1024 / topk(3, e)", "dcb"),
        ("label_replace(sort(e), 'x', 'y', '', '')", "aebcd"),
        ("topk(3, e) * on (pod) group_left () e", "dcb"),
        ("e * on (pod) group_right () sort_desc(e)", "dcbea"),
        ("sort_desc(e) unless e == 4", "dbea"),
        ("sort_desc(e) or vector(0)", "dcbea-"),
        ("e > 3 or e", "cdabe"),
        ("limitk(1, sort_desc(e))", "d"),
        ("sum by (pod) (sort_desc(e))", "dcbea"),
        ("e * 2", "abcde"),
    ] {
        let grid = StepGrid::for_instant_query(0);
        let result = parse_and_evaluate_promql(&source, query, grid, &eval_context(grid, true));
        let Ok(Value::Vector(samples)) = result else {
            panic!("{query}: {result:?}");
        };
        let pods = samples.iter().map(|s| s.labels.get("pod").unwrap_or("-"));
        assert_eq!(String::from_iter(pods), expected, "{query}");
    }
}

#[test]
fn memory_of_a_query_follows_its_samples_and_not_series_times_steps() {
    const PODS: i64 = 2_000;
    let mut source = MemorySource::new();
    for (pod, name) in (0..PODS).flat_map(|pod| [(pod, "cpu"), (pod, "info")]) {
        let id = pod.to_string();
        let labels = [("__name__", name), ("pod", &id), ("app", "a")];
        let labels = model::Labels::from_pairs(labels).unwrap();
        source.push(&labels, pod * 300_000, 1.0);
    }
    let grid = StepGrid::for_range_query(0, (PODS - 1) * 300_000, 300_000);
    let one_byte_per_cell = (PODS * PODS) as u64;

    for query in [
        "sum(cpu * on (pod) group_left () info)",
        "sum(cpu * on (app) group_left () info)",
        "sum(cpu and on (pod) info)",
        "sum(cpu or info)",
        "sum(topk(5, sum by (pod) (cpu)))",
        "quantile(0.5, label_replace(cpu, 'x', '$1', 'pod', '(.*)'))",
        "sum(max_over_time((cpu * on (pod) info)[5m:5m]))",
    ] {
        let context = eval_context(grid, false);
        let result = parse_and_evaluate_promql(&source, query, grid, &context);
        let Ok(Value::Matrix(series)) = result else {
            panic!("{query}: {result:?}");
        };
        let ones = series[0].floats.iter().filter(|point| point.value == 1.0);
        assert_eq!(ones.count(), PODS as usize, "{query}");
        let peak = context.budget.peak_bytes();
        assert!(peak < one_byte_per_cell, "{query}: {peak} bytes");
    }
}

const QUERIES: &[&str] = &[
    "m",
    "m offset 90s",
    "rate(m[5m])",
    "increase(m[3m30s])",
    "delta(m[4m])",
    "irate(m[5m])",
    "idelta(m[5m])",
    "sum_over_time(m[4m])",
    "avg_over_time(m[4m])",
    "min_over_time(m[4m])",
    "max_over_time(m[4m])",
    "last_over_time(m[2m])",
    "first_over_time(m[2m])",
    "count_over_time(m[4m])",
    "stddev_over_time(m[4m])",
    "quantile_over_time(0.7, m[6m])",
    "changes(m[6m])",
    "resets(m[6m])",
    "deriv(m[5m])",
    "predict_linear(m[5m], 60)",
    "rate(m[4m] anchored)",
    "increase(m[4m] smoothed)",
    "m smoothed",
    "timestamp(m)",
    "max_over_time(rate(m[3m])[5m:1m])",
    "sum(m)",
    "sum by (g) (rate(m[5m]))",
    "avg without (i) (m)",
    "stddev(m)",
    "quantile(0.3, m)",
    "count by (g) (m)",
    "min(m) or max(m)",
    "topk(2, m)",
    "bottomk by (g) (1, m)",
    "limitk(2, m)",
    "count_values(\"v\", m)",
    "m > on (i, g) m offset 1m",
    "m - ignoring (i) group_left () sum by (g) (m)",
    "m and on (g) (m > 3)",
    "m unless m > 3",
    "m > 2 or on (g) m offset 2m",
    "sum by (g) (m * on (i) group_left (g) (m offset 3m > 1))",
    "(m > 3) / on (g) group_right () m",
    "(m > 3) + on (g) (m < 1)",
    "max_over_time((m * on (i) m offset 2m)[5m:1m])",
    "label_replace(m > 3, \"i\", \"\", \"i\", \".*\")",
    "histogram_quantile(0.5, m)",
    "histogram_quantile(0.5, sum by (i, le) (label_replace(m, \"le\", \"$1\", \"g\", \"(.*)\")))",
    "clamp(m, 1, 3) + time()",
    "absent(m > 4)",
    "absent_over_time(m[1m])",
    "scalar(topk(1, m))",
    "m @ 300 + m",
    "label_join(m, \"j\", \"-\", \"g\", \"i\")",
];

/// Generates series of random samples with gaps, decreases, NaN, infinities and staleness markers.
fn arbitrary_series_samples() -> impl Strategy<Value = Vec<Vec<(u8, i64, f64)>>> {
    let sample = (0u8..12, 1i64..90, (0i64..8).prop_map(|v| v as f64 / 2.0));
    prop::collection::vec(prop::collection::vec(sample, 0..25), 1..5)
}

fn load_generated_series(series: &[Vec<(u8, i64, f64)>]) -> MemorySource {
    let mut source = MemorySource::new();
    for (index, samples) in series.iter().enumerate() {
        let group = if index % 2 == 0 { "1" } else { "+Inf" };
        let labels = [("__name__", "m"), ("i", &index.to_string()), ("g", group)];
        let labels = model::Labels::from_pairs(labels).unwrap();

        let mut time = 0;
        for (kind, gap, value) in samples {
            time += gap * 1000 + 7;
            let value = match kind {
                0 => f64::NAN,
                1 => f64::INFINITY,
                2 => model::stale_nan(),
                _ => *value,
            };
            source.push(&labels, time, value);
        }
    }
    source
}

/// Returns the labels and value bits of a result's samples at `time`, sorted by labels, or its
/// error as text.
fn samples_at_time(
    result: Result<Value, EvalError>,
    time: i64,
) -> Result<Vec<(String, u64)>, String> {
    let bits = |v: f64| {
        if v.is_nan() {
            f64::NAN.to_bits()
        } else {
            v.to_bits()
        }
    };
    let mut entries = match result.map_err(|e| e.to_string())? {
        Value::Scalar(p) => vec![(String::from("{}"), bits(p.value))],
        Value::String(..) => Vec::new(),
        Value::Vector(samples) => samples
            .iter()
            .filter_map(|s| match &s.value {
                SampleValue::Float(v) => Some((format!("{:?}", s.labels), bits(*v))),
                SampleValue::Histogram(_) => None,
            })
            .collect(),
        Value::Matrix(series) => series
            .iter()
            .filter_map(|s| {
                let p = s.floats.iter().find(|p| p.timestamp == time)?;
                Some((format!("{:?}", s.labels), bits(p.value)))
            })
            .collect(),
    };

    entries.sort();
    Ok(entries)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn range_query_equals_instant_queries_at_each_step(
        series in arbitrary_series_samples(),
        query in prop::sample::select(QUERIES),
        start in 0i64..900,
        step in 1i64..200,
        delayed in any::<bool>(),
    ) {
        let source = load_generated_series(&series);
        let grid = StepGrid { start: start * 1000, step: step * 1000, count: 8 };
        let features = Features { delayed_name_removal: delayed, ..Features::default() };
        let ctx = EvalContext { features, ..eval_context(grid, false) };

        let range = parse_and_evaluate_promql(&source, query, grid, &ctx);
        let steps: Vec<_> = (0..grid.count).map(|index| {
            let grid = StepGrid::for_instant_query(grid.time_at_step(index));
            let ctx = EvalContext { features, ..eval_context(grid, true) };
            parse_and_evaluate_promql(&source, query, grid, &ctx)
        }).collect();

        match range {
            Err(error) => prop_assert!(steps.iter().any(Result::is_err), "{query}: {error}"),
            Ok(value) => {
                for (index, result) in steps.into_iter().enumerate() {
                    let time = grid.time_at_step(index);
                    let instant = samples_at_time(result, time);
                    prop_assert_eq!(samples_at_time(Ok(value.clone()), time), instant, "{} at {}", query, time);
                }
            }
        }
    }
}
