//! Evaluates random queries over random data on Isobar and on Debian's Prometheus. Series, points
//! and error types must be equal.
//!
//! The queries use only the parts of Prometheus 2.42's PromQL that have not changed since. Ranges
//! were closed on the left then, so samples avoid the evaluation times and subquery steps avoid the
//! range boundaries. Other differences are in `docs/reference/differences.md`.
//! `ISOBAR_DIFF_QUERIES` sets the number of queries (default 400) and `ISOBAR_SEED` the seed.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use testkit::{Random, has_test_prerequisites};
use tests::oracle::{SeriesToSend, encode_remote_write_v1_request};
use tests::peer::start_prometheus;

/// The value at which counters start and restart. It is far from zero, because the extrapolation of
/// `rate` to zero has changed since 2.42.
const COUNTER_START: f64 = 1e6;

/// Generates counters with resets, gauges and classic histograms, with gaps and stale markers. All
/// values are integers or quarters, so that sums are exact in any order.
fn generate_random_test_series(rng: &mut Random, first_ms: i64, steps: usize) -> Vec<SeriesToSend> {
    let mut all_series = Vec::new();
    for name in ["a_total", "b_total", "g", "h_bucket"] {
        for instance in 0..4 {
            for job in ["x", "y"] {
                let les: &[&str] = if name == "h_bucket" {
                    &["0.1", "0.5", "2", "+Inf"]
                } else {
                    &[""]
                };
                let mut columns: Vec<Vec<(i64, f64)>> = vec![Vec::new(); les.len()];
                let mut totals = vec![COUNTER_START; les.len()];
                let offset = rng.below(900) as i64 + 37;

                for step in 0..steps {
                    let timestamp = first_ms + step as i64 * 15_000 + offset;
                    let event = rng.below(60);
                    let mut increment = 0.0;
                    for (index, column) in columns.iter_mut().enumerate() {
                        increment += rng.below(8) as f64;
                        totals[index] = if event == 0 {
                            COUNTER_START
                        } else {
                            totals[index] + increment
                        };
                        match (event, name) {
                            (1..=4, _) => {}
                            (5, _) => column.push((timestamp, model::stale_nan())),
                            (_, "g") => {
                                column.push((timestamp, rng.below(400) as f64 / 4.0 - 50.0))
                            }
                            _ => column.push((timestamp, totals[index])),
                        }
                    }
                }

                for (le, samples) in les.iter().zip(columns) {
                    let mut labels = vec![
                        ("__name__", name.to_owned()),
                        ("instance", format!("i{instance}")),
                        ("job", job.to_owned()),
                    ];
                    if !le.is_empty() {
                        labels.push(("le", (*le).to_owned()));
                    }
                    all_series.push((labels, samples));
                }
            }
        }
    }
    all_series
}

/// Returns a random instant vector expression, nested at most `depth` operators deep.
fn random_vector_expr(rng: &mut Random, depth: usize) -> String {
    if depth == 0 || rng.below(6) == 0 {
        return match rng.below(3) {
            0 => random_selector(rng),
            1 => {
                let function = rng.pick(&[
                    "rate",
                    "increase",
                    "irate",
                    "delta",
                    "idelta",
                    "deriv",
                    "resets",
                    "changes",
                    "sum_over_time",
                    "avg_over_time",
                    "min_over_time",
                    "max_over_time",
                    "count_over_time",
                    "last_over_time",
                    "present_over_time",
                    "stddev_over_time",
                    "stdvar_over_time",
                ]);
                let needs_counter = matches!(function, "rate" | "increase");
                format!("{function}({})", random_range_selector(rng, needs_counter))
            }
            _ => format!(
                "quantile_over_time({}, {})",
                rng.pick(&["0", "0.3", "0.9", "1"]),
                random_range_selector(rng, false)
            ),
        };
    }

    let inner = random_vector_expr(rng, depth - 1);
    match rng.below(10) {
        0..=2 => {
            let grouping = rng.pick(&[
                "",
                " by (job)",
                " by (instance, job)",
                " without (job)",
                " by (nothing)",
            ]);
            match rng.below(6) {
                // Which of several equal values `topk` selects is unspecified, but their sum is
                // deterministic.
                0 => format!("sum(topk{grouping}({}, {inner}))", rng.below(4)),
                // Give `quantile`, `stddev` and `stdvar` only finite inputs: their handling of
                // infinities and NaN has changed since Prometheus 2.42.
                1 => format!(
                    "quantile{grouping}({}, {})",
                    rng.pick(&["0.5", "0.9", "0"]),
                    random_selector(rng)
                ),
                2 => {
                    format!(
                        "{}{grouping}({})",
                        rng.pick(&["stddev", "stdvar"]),
                        random_selector(rng)
                    )
                }
                _ => {
                    let aggregation = rng.pick(&["sum", "count", "min", "max", "avg", "group"]);
                    format!("{aggregation}{grouping}({inner})")
                }
            }
        }
        3 | 4 => {
            let function = rng.pick(&[
                "abs",
                "ceil",
                "floor",
                "round",
                "sgn",
                "sqrt",
                "exp",
                "ln",
                "timestamp",
                "-",
                "absent",
                "sort",
                "+",
                "scalar",
                "log2",
                "log10",
                "hour",
                "minute",
                "month",
                "year",
                "day_of_week",
                "day_of_month",
                "day_of_year",
                "days_in_month",
            ]);
            match function {
                "scalar" => format!("vector(scalar({inner}))"),
                _ => format!("{function}({inner})"),
            }
        }
        5 => format!("clamp({inner}, -3, {})", rng.below(30)),
        6 => {
            let operator = rng.pick(&[
                "+", "-", "*", "/", "%", "^", ">", "<", "==", "!=", ">= bool", "<= bool",
            ]);
            // Avoid a modulo of a standard deviation or variance: it would amplify the rounding
            // error that Prometheus has for large values.
            let operator = if operator == "%" && inner.contains("std") {
                "*"
            } else {
                operator
            };
            let number = rng.pick(&["2", "0.5", "-1", "0", "NaN"]);
            if rng.below(2) == 0 {
                format!("({inner}) {operator} {number}")
            } else {
                format!("{number} {operator} ({inner})")
            }
        }
        7 => {
            let other = random_vector_expr(rng, depth - 1);
            // Generate no comparisons between vectors without `bool`, because their results differ
            // from Prometheus 2.42: the pairs of series that such a comparison drops now count as
            // matches in vector matching.
            let operator = rng.pick(&[
                "+", "-", "*", "/", "> bool", "== bool", "and", "or", "unless",
            ]);
            let is_set_operator = matches!(operator, "and" | "or" | "unless");
            let matching = match rng.below(4) {
                0 => " on (instance, job)",
                1 => " ignoring (le)",
                2 if !is_set_operator => " on (job) group_left",
                _ => "",
            };
            format!("({inner}) {operator}{matching} ({other})")
        }
        8 => format!(r#"label_replace({inner}, "new", "n-$1", "instance", "i(.)")"#),
        _ => {
            if inner.contains(":1m]") || inner.contains(":2m]") {
                // Generate no nested subqueries: the range boundaries of the inner subquery would
                // fall on its own steps.
                return inner;
            }
            let window = rng.pick(&["5m:1m", "10m:2m", "4m:1m"]);
            let function = rng.pick(&[
                "max_over_time",
                "avg_over_time",
                "count_over_time",
                "delta",
                "sum_over_time",
            ]);
            format!("{function}(({inner})[{window}])")
        }
    }
}

fn random_selector(rng: &mut Random) -> String {
    let name = rng.pick(&["a_total", "b_total", "g", "h_bucket"]);
    let matchers = rng.pick(&[
        "",
        r#"{job="x"}"#,
        r#"{instance=~"i[12]"}"#,
        r#"{job!="x"}"#,
        r#"{instance!~"i0|i1"}"#,
    ]);
    let modifier = rng.pick(&["", "", "", " offset 2m", " offset -1m"]);
    format!("{name}{matchers}{modifier}")
}

fn random_range_selector(rng: &mut Random, needs_counter: bool) -> String {
    let name = rng.pick(if needs_counter {
        &["a_total", "b_total", "h_bucket"]
    } else {
        &["a_total", "g", "h_bucket"]
    });
    let matchers = rng.pick(&["", r#"{job="y"}"#, r#"{instance=~"i[03]"}"#]);
    let modifier = rng.pick(&["", "", " offset 3m"]);
    format!(
        "{name}{matchers}[{}]{modifier}",
        rng.pick(&["1m", "2m", "5m", "10m"])
    )
}

fn random_query(rng: &mut Random) -> String {
    if rng.below(8) == 0 {
        let q = rng.pick(&["0.5", "0.99", "0", "1.5"]);
        return format!(
            "histogram_quantile({q}, sum by (job, le) (rate(h_bucket[{}])))",
            rng.pick(&["2m", "5m"])
        );
    }
    let depth = 1 + rng.below(3);
    random_vector_expr(rng, depth)
}

type QueryResult = BTreeMap<String, Vec<(i64, f64)>>;

/// Runs a range query. Returns its series by labels, or its error type.
fn run_range_query(client: &mut Client, path: &str) -> Result<Result<QueryResult, String>> {
    let (_, body) = client.fetch_status_and_body("GET", path, &[], &[])?;
    let response: Value = serde_json::from_slice(&body).with_context(|| path.to_owned())?;
    if response["status"] != "success" {
        return Ok(Err(response["errorType"]
            .as_str()
            .context("a kind of error")?
            .to_owned()));
    }

    let mut result = QueryResult::new();
    for series in response["data"]["result"]
        .as_array()
        .context("a list of series")?
    {
        let mut points = Vec::new();
        for pair in series["values"].as_array().context("points")? {
            let timestamp = (pair[0].as_f64().context("a timestamp")? * 1000.0).round() as i64;
            points.push((timestamp, pair[1].as_str().context("a value")?.parse()?));
        }
        result.insert(series["metric"].to_string(), points);
    }
    Ok(Ok(result))
}

/// Whether two values are equal, up to the rounding error of a different summation order.
fn is_approximately_equal(a: f64, b: f64) -> bool {
    if !a.is_finite() || !b.is_finite() {
        return a == b || a.is_nan() && b.is_nan();
    }
    (a - b).abs() <= 1e-9 * a.abs().max(b.abs()).max(1e-3)
}

/// Describes the first difference between two results, if any.
fn describe_first_query_result_difference(
    ours: &Result<QueryResult, String>,
    theirs: &Result<QueryResult, String>,
) -> Option<String> {
    let (a, b) = match (ours, theirs) {
        (Ok(a), Ok(b)) => (a, b),
        (Err(a), Err(b)) if a == b => return None,
        (a, b) => {
            let count = |r: &Result<QueryResult, String>| {
                r.as_ref().map(BTreeMap::len).map_err(String::clone)
            };
            return Some(format!(
                "ours: {:?} series, theirs: {:?}",
                count(a),
                count(b)
            ));
        }
    };

    let no_points = Vec::new();
    for labels in a.keys().chain(b.keys()) {
        let a = a.get(labels).unwrap_or(&no_points);
        let b = b.get(labels).unwrap_or(&no_points);
        let unequal = a
            .iter()
            .zip(b)
            .find(|(a, b)| a.0 != b.0 || !is_approximately_equal(a.1, b.1));
        if let Some((a, b)) = unequal {
            return Some(format!("{labels}: ours {a:?}, theirs {b:?}"));
        }
        if a.len() != b.len() {
            return Some(format!("{labels}: {} points, theirs {}", a.len(), b.len()));
        }
    }
    None
}

#[allow(
    clippy::disallowed_methods,
    reason = "a test takes its size from the environment"
)]
fn env_var_as_number_or_default(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

#[test]
#[allow(clippy::print_stdout, reason = "a conformance run prints its counts")]
fn random_queries_agree_with_prometheus_2() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let binary = match tests::peer::debian_prometheus_server_path() {
        Ok(binary) => binary,
        Err(reason) => {
            has_test_prerequisites("peers", Some(reason));
            return Ok(());
        }
    };

    let features = "--enable-feature=promql-at-modifier,promql-negative-offset";
    let (_peer, address) = start_prometheus(&binary, &dir.path().join("peer"), features)?;
    let node = Node::start(&dir.path().join("data"), &[])?;
    let queries = env_var_as_number_or_default("ISOBAR_DIFF_QUERIES", 400);
    let seed = 42 + testkit::seed_offset();
    let mut rng = Random::xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));

    // Generate an hour of data that starts on a full minute and ends a few minutes ago.
    let first_ms = (SystemClock::new().now_ms() - 4_000_000) / 60_000 * 60_000;
    let series = generate_random_test_series(&mut rng, first_ms, 240);
    let body = encode_remote_write_v1_request(series);
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
        ("X-Prometheus-Remote-Write-Version", "0.1.0"),
    ];
    let mut ours = node.client();
    let mut theirs = Client::new(&address);
    for client in [&mut ours, &mut theirs] {
        let (status, text) =
            client.fetch_status_and_body("POST", "/api/v1/write", &headers, &body)?;
        if status >= 300 {
            bail!("writing: {status} {}", String::from_utf8_lossy(&text));
        }
    }

    let mut equal = 0;
    let mut empty = 0;
    let mut errors = 0;
    let mut different = Vec::new();
    for _ in 0..queries {
        let text = random_query(&mut rng);
        let step = [60, 120][rng.below(2)];
        // Avoid full minutes, so that no subquery step falls on a range boundary.
        let start = first_ms / 1000 + 60 * (2 + rng.below(10) as i64) + 17;
        let path = format!(
            "/api/v1/query_range?query={}&start={start}&end={}&step={step}",
            percent_encode(&text),
            start + 2400
        );

        let our_result = run_range_query(&mut ours, &path)?;
        let their_result = run_range_query(&mut theirs, &path)?;
        match describe_first_query_result_difference(&our_result, &their_result) {
            None => {
                equal += 1;
                empty += usize::from(our_result.as_ref().is_ok_and(BTreeMap::is_empty));
                errors += usize::from(our_result.is_err());
            }
            Some(difference) => different.push(format!(
                "{text}   (start {start}, step {step})\n    {difference}"
            )),
        }
    }

    println!(
        "{queries} queries of seed {seed}: {equal} equal ({empty} empty, {errors} errors), {} different",
        different.len()
    );
    assert!(
        equal - empty - errors > queries as usize / 2,
        "most queries must return a result"
    );
    if !different.is_empty() {
        let shown = different[..different.len().min(10)].join("\n");
        bail!(
            "{} of {queries} differ, the first:\n{shown}",
            different.len()
        );
    }
    Ok(())
}
