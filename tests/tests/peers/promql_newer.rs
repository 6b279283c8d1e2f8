//! Evaluates random queries covering all of PromQL, over random data of every kind, on Isobar and
//! on Prometheus 3 (the pinned version, or `ISOBAR_PROMETHEUS`). Series, points, histograms, error
//! types and annotations must be equal.
//!
//! Every hundred queries use a new data set, and therefore a new Prometheus. `ISOBAR_DIFF_QUERIES`
//! sets the number of queries (default 400), to which half as many joins are added, and `ISOBAR_SEED` the seed. With
//! `ISOBAR_DIFF_FORM` (`query=up&time=600`), the test prints both responses to that one request,
//! over the data of the first seed. Known differences are in `docs/reference/differences.md`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use promql::ast::{Aggregate, AggregateOp, Expr, ExprKind};
use serde_json::Value;
use testkit::Random;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use tests::peer::{prometheus3_binary, start_prometheus};
use tests::random_join::{is_error_about_duplicates, may_leave_out_series, random_join};
use tests::random_query::{QueryGenerator, TIME_RANGE_MS, random_series};
use tests::remote_write::{
    Series, Version, encode_remote_write_v2, memory_source_to_remote_write_series,
    send_write_request,
};

const FEATURES: &str = "--enable-feature=promql-experimental-functions,promql-binop-fill-modifiers";

const FORM_HEADER: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

/// The number of queries run against each data set.
const QUERIES_PER_DATASET: u64 = 100;

#[allow(
    clippy::disallowed_methods,
    reason = "environment variables configure longer runs and the Prometheus binary"
)]
fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Splits series into write requests that must be sent in order. Prometheus appends the floats of a
/// series before its histograms and would then reject the older ones, so each request has one run
/// of points of a single kind per series.
fn split_series_into_ordered_write_requests(all_series: Vec<Series>) -> Result<Vec<Vec<Series>>> {
    let mut requests: Vec<Vec<Series>> = Vec::new();
    for series in all_series {
        let mut floats = series.samples.into_iter().peekable();
        let mut histograms = series.histograms.into_iter().peekable();
        for index in 0.. {
            let mut part = Series {
                labels: series.labels.clone(),
                ..Series::default()
            };
            let until = histograms.peek().map_or(i64::MAX, |point| point.0);
            // A stale marker also ends a run of floats: at the end of the request, Prometheus gives
            // the marker the type (float or histogram) of the preceding sample.
            while let Some(point) = floats.next_if(|point| point.0 < until) {
                part.samples.push(point);
                if model::is_stale(point.1) {
                    break;
                }
            }

            if part.samples.is_empty() {
                let until = floats.peek().map_or(i64::MAX, |point| point.0);
                part.histograms.extend(std::iter::from_fn(|| {
                    histograms.next_if(|point| point.0 < until)
                }));
            }

            if part.samples.is_empty() && part.histograms.is_empty() {
                break;
            }
            if requests.len() == index {
                requests.push(Vec::new());
            }
            requests[index].push(part);
        }
    }
    Ok(requests)
}

/// The parts of a query response that are compared.
struct QueryResponse {
    /// Values by label set, then by timestamp and component: a float, or one part of a histogram.
    points: BTreeMap<String, BTreeMap<(i64, String), f64>>,
    /// The error type and message, if the query failed.
    error: Option<(String, String)>,
    annotations: BTreeSet<String>,
}

fn parse_quoted_number(value: &Value) -> Result<f64> {
    Ok(value
        .as_str()
        .with_context(|| format!("a number in quotes, not {value}"))?
        .parse()?)
}

/// Inserts the components of one float or histogram point into `points`.
fn insert_query_result_point_components(
    points: &mut BTreeMap<(i64, String), f64>,
    pair: &Value,
) -> Result<()> {
    let timestamp = (pair[0].as_f64().context("a timestamp")? * 1000.0).round() as i64;
    let Value::Object(histogram) = &pair[1] else {
        points.insert((timestamp, "value".into()), parse_quoted_number(&pair[1])?);
        return Ok(());
    };

    for (name, value) in histogram {
        let Some(buckets) = value.as_array() else {
            points.insert((timestamp, name.clone()), parse_quoted_number(value)?);
            continue;
        };
        for bucket in buckets {
            let name = format!("{} {} {}", bucket[0], bucket[1], bucket[2]);
            points.insert((timestamp, name), parse_quoted_number(&bucket[3])?);
        }
    }
    Ok(())
}

fn post_promql_query_and_parse_response(
    client: &mut Client,
    path: &str,
    form: &str,
) -> Result<QueryResponse> {
    let (_, body) = client.fetch_status_and_body("POST", path, &[FORM_HEADER], form.as_bytes())?;
    let response: Value = serde_json::from_slice(&body)
        .with_context(|| format!("{form}: {}", String::from_utf8_lossy(&body)))?;

    let mut annotations = BTreeSet::new();
    for key in ["warnings", "infos"] {
        for annotation in response[key]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
        {
            // Removes the sample count from the annotation, because Prometheus sums it incorrectly.
            let parts = annotation
                .split_once(", over ")
                .and_then(|(a, b)| Some((a, b.split_once(" samples")?.1)));
            annotations.insert(parts.map_or(annotation.to_owned(), |(a, b)| format!("{a}{b}")));
        }
    }

    let mut points = BTreeMap::new();
    let text = |key: &str| response[key].as_str().unwrap_or_default().to_owned();
    let error = (response["status"] != "success").then(|| (text("errorType"), text("error")));
    match response["data"]["resultType"].as_str() {
        Some("scalar") => insert_query_result_point_components(
            points.entry(String::new()).or_default(),
            &response["data"]["result"],
        )?,
        _ => {
            for series in response["data"]["result"].as_array().into_iter().flatten() {
                let series_points = points.entry(series["metric"].to_string()).or_default();
                for key in ["value", "histogram"] {
                    series
                        .get(key)
                        .map(|pair| insert_query_result_point_components(series_points, pair))
                        .transpose()?;
                }
                for key in ["values", "histograms"] {
                    series[key]
                        .as_array()
                        .into_iter()
                        .flatten()
                        .try_for_each(|pair| {
                            insert_query_result_point_components(series_points, pair)
                        })?;
                }
            }
        }
    }

    Ok(QueryResponse {
        points,
        error,
        annotations,
    })
}

/// Whether two values are equal, up to the rounding error of a different summation order.
fn is_approximately_equal(a: f64, b: f64) -> bool {
    if !a.is_finite() || !b.is_finite() {
        return a == b || a.is_nan() && b.is_nan();
    }
    (a - b).abs() <= 1e-9 * a.abs().max(b.abs()).max(1e-3)
}

/// The difference between the responses to a query.
struct Difference<'a> {
    query: &'a str,
    text: &'a str,
    ours: &'a QueryResponse,
    theirs: &'a QueryResponse,
    /// The operator in the query for which the servers have made different, valid choices.
    free_choice: Option<AggregateOp>,
}

/// A known difference, and whether it explains the one that was found.
type Excuse = (&'static str, fn(&Difference<'_>) -> bool);

/// The default queries must need each of these.
const EXCUSES: [Excuse; 8] = [
    ("Prometheus panics, and Isobar has a result", |it| {
        let panic = "runtime error: index out of range [0] with length 0";
        let mut errors = it.theirs.error.iter();
        it.ours.error.is_none() && errors.any(|(_, text)| text.ends_with(panic))
    }),
    ("series without a partner are not read", |it| {
        let lacks_error =
            it.text.starts_with("error: ours None") && is_error_about_duplicates(it.text);
        (lacks_error || it.text.starts_with("notes: only ours []"))
            && may_leave_out_series(it.query)
    }),
    ("whether sorting is ineffective", |it| {
        it.are_all_annotations_about("sort is ineffective")
    }),
    (
        "custom buckets of which only count and sum are used",
        |it| it.are_all_annotations_about("custom buckets"),
    ),
    ("the position of a subquery", |it| {
        let without_positions = |response: &QueryResponse| {
            let annotations = response.annotations.iter();
            BTreeSet::from_iter(
                annotations.map(|it| it.rsplit_once(" (").map_or(&**it, |it| it.0).to_owned()),
            )
        };
        it.text.starts_with("notes")
            && it.text.contains("(1:1)")
            && without_positions(it.ours) == without_positions(it.theirs)
    }),
    ("which of equal values is taken", |it| {
        matches!(
            it.free_choice,
            Some(AggregateOp::Topk | AggregateOp::Bottomk)
        )
    }),
    ("which series limitk takes", |it| {
        it.free_choice == Some(AggregateOp::Limitk)
    }),
    ("the last digit of a label", |it| {
        it.free_choice == Some(AggregateOp::CountValues)
    }),
];

impl Difference<'_> {
    fn are_all_annotations_about(&self, topic: &str) -> bool {
        let mut different = (self.ours.annotations).symmetric_difference(&self.theirs.annotations);
        self.text.starts_with("notes") && different.all(|it| it.contains(topic))
    }
}

/// When a query is evaluated, in seconds. An instant query has the step 0.
#[derive(Clone, Copy)]
struct Times {
    start: f64,
    end: f64,
    step: f64,
}

impl Times {
    fn form(self) -> String {
        let Self { start, end, step } = self;
        match step > 0.0 {
            true => format!("start={start}&end={end}&step={step}"),
            false => format!("time={start}"),
        }
    }

    fn query(self, client: &mut Client, query: &str) -> Result<QueryResponse> {
        let path = match self.step > 0.0 {
            true => "/api/v1/query_range",
            false => "/api/v1/query",
        };
        let form = format!("query={}&{}", percent_encode(query), self.form());
        post_promql_query_and_parse_response(client, path, &form)
    }

    /// Parses `query` so that its parts mean the same at other times.
    fn parse(self, query: &str) -> Result<Expr> {
        let query = (query.replace("@ start()", &format!("@ {}", self.start)))
            .replace("@ end()", &format!("@ {}", self.end))
            .replace("step()", &self.step.to_string());
        promql::parse(&query, &promql::ParseOptions::ALL).context(query)
    }
}

/// Returns the first operator of `query` for which the servers make different, valid choices. They
/// must agree on the rest: on the query in which each such operator is replaced by its operand.
fn explain_by_free_choices(
    query: &str,
    times: Times,
    clients: &mut [&mut Client; 2],
) -> Result<Option<AggregateOp>> {
    let (mut expr, mut first) = (times.parse(query)?, None);
    while let Some((chooser, aggregate)) = find_free_choice(&expr, times, clients)? {
        first = first.or(Some(aggregate.op));
        let operand = format!("({})", aggregate.expr);
        let rest = expr.to_string().replace(&chooser.to_string(), &operand);
        let ours = times.query(clients[0], &rest)?;
        let theirs = times.query(clients[1], &rest)?;
        if first_difference_between_points(&ours, &theirs).is_none() {
            return Ok(first);
        }
        expr = times.parse(&rest)?;
    }
    Ok(None)
}

/// Evaluates each `topk`, `bottomk`, `limitk` and `count_values` in `expr` by itself. Returns the
/// first whose results differ, although the servers agree on the operand and both results are valid.
fn find_free_choice<'a>(
    expr: &'a Expr,
    mut times: Times,
    clients: &mut [&mut Client; 2],
) -> Result<Option<(&'a Expr, &'a Aggregate)>> {
    use AggregateOp::{Bottomk, CountValues, Limitk, Topk};

    if let ExprKind::Subquery(subquery) = &expr.kind {
        // The steps of a subquery are multiples of its step. These cover all data at any offset.
        let step = if subquery.step_ms > 0 {
            subquery.step_ms
        } else {
            60_000
        };
        let end = (3 * TIME_RANGE_MS.1 / step * step) as f64 / 1000.0;
        times = Times {
            start: -end,
            end,
            step: step as f64 / 1000.0,
        };
    }
    for child in expr.children() {
        if let Some(found) = find_free_choice(child, times, clients)? {
            return Ok(Some(found));
        }
    }
    let aggregate = match &expr.kind {
        ExprKind::Aggregate(it) if matches!(it.op, Topk | Bottomk | Limitk | CountValues) => it,
        _ => return Ok(None),
    };

    let mut ask_both = |expr: &Expr| {
        let query = expr.to_string();
        anyhow::Ok([
            times.query(clients[0], &query)?,
            times.query(clients[1], &query)?,
        ])
    };
    let ([ours, theirs], [operand, their_operand]) = (ask_both(expr)?, ask_both(&aggregate.expr)?);
    if first_difference_between_points(&ours, &theirs).is_none()
        || first_difference_between_points(&operand, &their_operand).is_some()
    {
        return Ok(None);
    }
    if aggregate.op == CountValues {
        let bits = |it: &QueryResponse| {
            let values = it.points.values().flat_map(BTreeMap::values);
            Vec::from_iter(values.map(|it| it.to_bits()))
        };
        let total =
            |it: &QueryResponse| -> f64 { it.points.values().flat_map(BTreeMap::values).sum() };
        let is_free = bits(&operand) != bits(&their_operand) && total(&ours) == total(&theirs);
        return Ok(is_free.then_some((expr, aggregate)));
    }

    let is_from_operand = ours.points.iter().all(|(labels, points)| {
        let all = operand.points.get(labels);
        points.iter().all(|(point, value)| {
            (all.and_then(|it| it.get(point))).is_some_and(|it| is_approximately_equal(*it, *value))
        })
    });
    let [a, b] = [&ours, &theirs].map(|it| sorted_values_by_group(it, aggregate));
    let (a, b) = (a?, b?);
    let are_equivalent = |(a, b): (&Vec<f64>, &Vec<f64>)| {
        let are_equal = || a.iter().zip(b).all(|(a, b)| is_approximately_equal(*a, *b));
        a.len() == b.len() && (aggregate.op == Limitk || are_equal())
    };
    let is_free =
        is_from_operand && a.keys().eq(b.keys()) && a.values().zip(b.values()).all(are_equivalent);
    Ok(is_free.then_some((expr, aggregate)))
}

/// The labels of a group of an aggregation, and a timestamp.
type GroupAtTime = (BTreeMap<String, String>, i64);

/// Returns the values that `aggregate` has taken, without their series. A histogram is its count.
fn sorted_values_by_group(
    response: &QueryResponse,
    aggregate: &Aggregate,
) -> Result<BTreeMap<GroupAtTime, Vec<f64>>> {
    let mut groups = BTreeMap::<GroupAtTime, Vec<f64>>::new();
    for (labels, points) in &response.points {
        let mut labels: BTreeMap<String, String> = serde_json::from_str(labels)?;
        labels.retain(|name, _| match aggregate.without {
            true => !aggregate.grouping.contains(name) && !name.starts_with("__"),
            false => aggregate.grouping.contains(name),
        });
        for ((time, component), value) in points {
            if component == "value" || component == "count" {
                groups
                    .entry((labels.clone(), *time))
                    .or_default()
                    .push(*value);
            }
        }
    }
    for values in groups.values_mut() {
        values.sort_by(f64::total_cmp);
    }
    Ok(groups)
}

fn first_difference_between_points(ours: &QueryResponse, theirs: &QueryResponse) -> Option<String> {
    let no_points = BTreeMap::new();
    for labels in ours.points.keys().chain(theirs.points.keys()) {
        let a = ours.points.get(labels).unwrap_or(&no_points);
        let b = theirs.points.get(labels).unwrap_or(&no_points);
        for point in a.keys().chain(b.keys()) {
            match (a.get(point), b.get(point)) {
                (Some(a), Some(b)) if is_approximately_equal(*a, *b) => {}
                (x, y) => {
                    return Some(format!(
                        "value: {labels} {point:?}: ours {x:?}, theirs {y:?}"
                    ));
                }
            }
        }
    }
    None
}

/// Describes the first difference between two responses, if any.
fn first_difference_between_query_responses(
    ours: &QueryResponse,
    theirs: &QueryResponse,
) -> Option<String> {
    let error_type = |a: &QueryResponse| a.error.as_ref().map(|(error_type, _)| error_type.clone());
    if error_type(ours) != error_type(theirs) {
        return Some(format!(
            "error: ours {:?}, theirs {:?}",
            ours.error, theirs.error
        ));
    }

    if let Some(difference) = first_difference_between_points(ours, theirs) {
        return Some(difference);
    }

    let annotations_only_in = |a: &QueryResponse, b: &QueryResponse| -> Vec<String> {
        a.annotations.difference(&b.annotations).cloned().collect()
    };
    (ours.annotations != theirs.annotations).then(|| {
        format!(
            "notes: only ours {:?}, only theirs {:?}",
            annotations_only_in(ours, theirs),
            annotations_only_in(theirs, ours)
        )
    })
}

#[test]
#[allow(clippy::print_stdout, reason = "a conformance run prints its counts")]
fn random_queries_agree_with_prometheus_3() -> Result<()> {
    let found = env_var("ISOBAR_PROMETHEUS").map_or_else(|| prometheus3_binary("prometheus"), Ok);
    if !testkit::has_test_prerequisites("peers", found.as_ref().err().cloned()) {
        return Ok(());
    }
    let binary = found.map_err(anyhow::Error::msg)?;

    let env_number = |name, default| env_var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let count = env_number("ISOBAR_DIFF_QUERIES", 400)?;
    let first_seed = 1 + testkit::seed_offset();
    let dir = tempfile::tempdir()?;
    let flags = ["--storage.tsdb.retention.time=0s", FEATURES];
    let mut failed = 0;
    let mut empty = 0;
    let mut different = Vec::new();
    let mut explained: BTreeMap<&str, usize> = BTreeMap::new();

    for dataset_index in 0..count.div_ceil(QUERIES_PER_DATASET) {
        let seed = first_seed + dataset_index;
        let node = Node::start(&dir.path().join(format!("ours-{seed}")), &flags)?;
        let prometheus_dir = dir.path().join(format!("theirs-{seed}"));
        let (_peer, address) = start_prometheus(
            &binary,
            &prometheus_dir,
            &format!("{FEATURES},promql-extended-range-selectors"),
        )?;

        let mut random = Random::xorshift_star(seed);
        let requests = split_series_into_ordered_write_requests(
            memory_source_to_remote_write_series(&random_series(&mut random))?,
        )?;
        let mut ours = node.client();
        let mut theirs = Client::new(&address);
        for client in [&mut ours, &mut theirs] {
            for part in &requests {
                let response =
                    send_write_request(client, Version::V2, None, &encode_remote_write_v2(part))?;
                ensure!(
                    response.status == 204,
                    "writing: {} {}",
                    response.status,
                    response.text
                );
            }
        }

        if let Some(form) = env_var("ISOBAR_DIFF_FORM") {
            let path = if form.contains("step=") {
                "/api/v1/query_range"
            } else {
                "/api/v1/query"
            };
            for client in [&mut ours, &mut theirs] {
                let (_, body) =
                    client.fetch_status_and_body("POST", path, &[FORM_HEADER], form.as_bytes())?;
                println!("{}", String::from_utf8_lossy(&body));
            }
            return Ok(());
        }

        let mut queries = QueryGenerator::new(seed, true);
        let others = QUERIES_PER_DATASET.min(count - dataset_index * QUERIES_PER_DATASET);
        for number in 0..others + others / 2 {
            let text = match number < others {
                true => queries.next_query(),
                false => random_join(&mut random),
            };
            let start = random.below(TIME_RANGE_MS.1 as usize) as f64 / 1000.0;
            let times = if random.chance_one_in(4) {
                Times {
                    start,
                    end: start,
                    step: 0.0,
                }
            } else {
                let (end, step) = (
                    (TIME_RANGE_MS.1 / 1000 + 60) as f64,
                    [15.0, 30.0, 61.0][random.below(3)],
                );
                Times { start, end, step }
            };

            let our_response = times.query(&mut ours, &text)?;
            let their_response = times.query(&mut theirs, &text)?;
            if number < others {
                failed += usize::from(our_response.error.is_some());
                empty +=
                    usize::from(our_response.error.is_none() && our_response.points.is_empty());
            }
            if let Some(difference) =
                first_difference_between_query_responses(&our_response, &their_response)
            {
                let free_choice = match difference.starts_with("value") {
                    true => explain_by_free_choices(&text, times, &mut [&mut ours, &mut theirs])?,
                    false => None,
                };
                let found = Difference {
                    free_choice,
                    query: &text,
                    text: &difference,
                    ours: &our_response,
                    theirs: &their_response,
                };
                match EXCUSES.iter().find(|(_, explains)| explains(&found)) {
                    Some((reason, _)) => *explained.entry(reason).or_default() += 1,
                    None => {
                        let times = times.form();
                        different.push(format!("{text}   (seed {seed}, {times})\n    {difference}"))
                    }
                }
            }
        }
    }

    println!(
        "{count} queries and half as many joins, seeds from {first_seed}: {failed} failed, {empty} empty, {} different; explained: {explained:?}",
        different.len()
    );
    if !different.is_empty() {
        bail!(
            "{} of {count} differ:\n{}",
            different.len(),
            different.join("\n")
        );
    }
    let mut unused = EXCUSES
        .iter()
        .map(|it| it.0)
        .filter(|it| !explained.contains_key(it));
    if let Some(reason) = unused.next().filter(|_| (count, first_seed) == (400, 1)) {
        bail!("no query needs the excuse {reason:?}");
    }
    ensure!(
        (failed + empty) * 2 < usize::try_from(count)?,
        "most queries must return a result"
    );
    Ok(())
}
