//! Executes a PromQL test script: every `eval` command, and the variants of its query that must
//! return the same result.

use std::sync::Arc;

use engine::histograms::is_histogram_counter_reset_ignoring_hint;
use engine::{EvalContext, Features};
use model::histogram::ResetHint;
use model::seam::QueryBudget;
use model::seam::fake::MemorySource;
use model::{Histogram, StepGrid, TenantId};
use promql::ast::{At, Expr, ExprKind};
use promql::series::SeriesValue;
use promql::{ParseOptions, parse};

use super::compare;
use super::query_result::{QueryResult, SampleValue, Value};
use super::script::{self, Command, Eval, Load};
use crate::simulated_cluster::{
    SimulatedCluster, check_query_results_and_annotations_match,
    evaluate_query_without_distribution,
};

/// An `eval` that did not return the expected result.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The line number of the `eval` command in the test script.
    pub line: usize,
    /// The text of the failed query, as it was run.
    pub query: String,
    /// A description of how the actual result differs from the expected one.
    pub message: String,
}

/// The results of all evals of a script.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The number of evals that returned the expected result for every variant of their query.
    pub passed: usize,
    /// The `eval` commands that did not return the expected result.
    pub failures: Vec<Failure>,
    /// The line number and skip reason of each `eval` command that the store cannot run.
    pub skipped: Vec<(usize, String)>,
}

/// The backend that stores the series of a script and evaluates its queries.
pub(super) trait Store {
    /// Removes all series from the test store.
    fn clear(&mut self);
    /// Stores the samples of a `load` command. An error is a failure of the store, not of the
    /// script.
    fn load_series(&mut self, load: &Load) -> Result<(), String>;
    /// Evaluates an instant query at `start`, or a range query if `step` is set. The inner error is
    /// the query's own; the outer error means that no valid response arrived.
    fn evaluate_query(
        &mut self,
        text: &str,
        start: i64,
        end: i64,
        step: Option<i64>,
    ) -> Result<Result<QueryResult, String>, String>;
    /// Returns the reason why this store cannot run `eval`, if any.
    fn skip_reason(&self, eval: &Eval) -> Option<String>;
    /// Whether a query's variant with `@` is evaluated at several times, or at one of them.
    const TRIES_ALL_TIMES: bool;
}

/// Whether the queries of a script over in-memory series are also evaluated on a simulated cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Evaluates each query locally, over all series at once.
    Local,
    /// Evaluates each query locally, and also as a distributed query over simulated shards and
    /// nodes. Both results must be bit-identical.
    Distributed {
        /// The number of simulated shards that the series are distributed over.
        shards: usize,
        /// The number of simulated nodes that hold the shards.
        nodes: usize,
    },
}

/// Runs the script `text` over series in memory. An error means that the script itself cannot be
/// parsed.
pub fn run_promql_test_script_in_memory(text: &str, mode: Mode) -> Result<Outcome, String> {
    run_promql_script_on_store(
        &mut MemoryStore {
            source: MemorySource::new(),
            mode,
            cluster: None,
        },
        text,
    )
}

pub(super) fn run_promql_script_on_store(
    store: &mut impl Store,
    text: &str,
) -> Result<Outcome, String> {
    store.clear();
    let mut outcome = Outcome::default();
    for command in script::parse_promqltest_script(text)? {
        match command {
            Command::Clear => store.clear(),
            Command::Load(load) => store.load_series(&load)?,
            Command::Eval(eval) => {
                if let Some(reason) = store.skip_reason(&eval) {
                    outcome.skipped.push((eval.line, reason));
                    continue;
                }
                match run_eval_command(&eval, store) {
                    Ok(()) => outcome.passed += 1,
                    Err((query, message)) => {
                        outcome.failures.push(Failure {
                            line: eval.line,
                            query,
                            message,
                        });
                    }
                }
            }
        }
    }
    Ok(outcome)
}

/// A store that keeps its series in memory and evaluates queries in this process.
struct MemoryStore {
    source: MemorySource,
    mode: Mode,
    /// A simulated cluster with the series of `source` distributed over its shards. It is built on
    /// first use after the series change.
    cluster: Option<SimulatedCluster>,
}

impl Store for MemoryStore {
    const TRIES_ALL_TIMES: bool = true;

    fn clear(&mut self) {
        self.source = MemorySource::new();
        self.cluster = None;
    }

    fn load_series(&mut self, load: &Load) -> Result<(), String> {
        self.cluster = None;
        for (labels, samples) in load.series_to_load()? {
            let mut hints = ResetHintTracker::default();
            for (time, value, start) in samples {
                match value {
                    SeriesValue::Omitted => {}
                    SeriesValue::Float(value) => {
                        hints = ResetHintTracker::default();
                        self.source
                            .push_with_start(&labels, time, value, None, start);
                    }
                    SeriesValue::Histogram { histogram, .. } => {
                        let histogram = hints.assign_counter_reset_hint(&histogram);
                        self.source
                            .push_with_start(&labels, time, 0.0, Some(histogram), start);
                    }
                }
            }
        }
        Ok(())
    }

    fn evaluate_query(
        &mut self,
        text: &str,
        start: i64,
        end: i64,
        step: Option<i64>,
    ) -> Result<Result<QueryResult, String>, String> {
        let mut evaluate = || -> Result<QueryResult, String> {
            let expr = parse(text, &ParseOptions::ALL).map_err(|e| e.to_string())?;
            let grid = step.map_or_else(
                || StepGrid::for_instant_query(start),
                |step| StepGrid::for_range_query(start, end, step),
            );
            let ctx = EvalContext {
                end_ms: end,
                is_instant: step.is_none(),
                features: Features {
                    delayed_name_removal: true,
                    use_start_timestamps: true,
                    type_and_unit_labels: false,
                },
                ..EvalContext::for_instant_query(
                    TenantId::anonymous(),
                    start,
                    QueryBudget::unlimited(),
                )
            };

            let result = evaluate_query_without_distribution(&expr, grid, &self.source, &ctx);
            if let Mode::Distributed { shards, nodes } = self.mode {
                let cluster = self.cluster.get_or_insert_with(|| {
                    SimulatedCluster::from_source(&self.source, shards, nodes).without_threads()
                });
                check_query_results_and_annotations_match(
                    &result,
                    &cluster.evaluate(&expr, grid, &ctx),
                    text,
                )
                .map_err(|e| format!("by parts: {e}"))?;
            }

            let result = result?;
            let warnings = result
                .annotations
                .warnings()
                .map(|a| a.format_with_position(text))
                .collect();
            let infos = result
                .annotations
                .infos()
                .map(|a| a.format_with_position(text))
                .collect();
            Ok(QueryResult {
                value: result.value.into(),
                warnings,
                infos,
            })
        };
        Ok(evaluate())
    }

    fn skip_reason(&self, _: &Eval) -> Option<String> {
        None
    }
}

/// Assigns counter reset hints to the histograms of a series as upstream's storage does: `NotReset`
/// if a histogram continues the previous one, and `Unknown` for the first one and after a reset or
/// a layout change.
#[derive(Default)]
struct ResetHintTracker {
    previous: Option<Histogram>,
}

impl ResetHintTracker {
    fn assign_counter_reset_hint(&mut self, histogram: &Histogram) -> Arc<Histogram> {
        let mut h = histogram.clone();
        if h.is_stale() {
            self.previous = None;
            return Arc::new(h);
        }

        let layout = |h: &Histogram| {
            (
                h.schema,
                h.zero_threshold.to_bits(),
                h.custom_values.clone(),
            )
        };
        h.reset_hint = match (h.reset_hint, &self.previous) {
            (ResetHint::Gauge, _) => ResetHint::Gauge,
            (ResetHint::Reset, _) => ResetHint::Unknown,
            (_, Some(previous)) if previous.reset_hint != ResetHint::Gauge => {
                let is_discontinuous = layout(&h) != layout(previous)
                    || is_histogram_counter_reset_ignoring_hint(&h, previous);
                if is_discontinuous {
                    ResetHint::Unknown
                } else {
                    ResetHint::NotReset
                }
            }
            _ => ResetHint::Unknown,
        };

        self.previous = Some(h.clone());
        Arc::new(h)
    }
}

/// Checks the outcome of a query against the expectation of `eval`. Returns the value for further
/// checks, or `None` if the query failed as expected.
fn verify_query_result_or_error(
    eval: &Eval,
    outcome: Result<QueryResult, String>,
) -> Result<Option<Value>, String> {
    match (outcome, &eval.expected_errors) {
        (Err(error), Some(expected)) => {
            compare::check_expected_query_error(expected, &error).map(|()| None)
        }
        (Err(error), None) => Err(format!("failed: {error}")),
        (Ok(_), Some(_)) => Err("expected an error but got none".into()),
        (Ok(result), None) => {
            compare::check_expected_query_annotations(eval, &result.warnings, &result.infos)?;
            compare::verify_expected_query_value(eval, &result.value)?;
            Ok(Some(result.value))
        }
    }
}

fn run_eval_command<S: Store>(eval: &Eval, store: &mut S) -> Result<(), (String, String)> {
    if eval.is_range {
        let outcome = store.evaluate_query(&eval.expr, eval.start, eval.end, Some(eval.step));
        let checked = outcome.and_then(|outcome| verify_query_result_or_error(eval, outcome));
        return checked.map(|_| ()).map_err(|e| (eval.expr.clone(), e));
    }

    let mut queries = query_variants_with_at_modifier(&eval.expr, eval.eval_time)
        .map_err(|e| (eval.expr.clone(), e))?;
    if !S::TRIES_ALL_TIMES && !queries.is_empty() {
        queries = vec![queries.swap_remove(eval.line % queries.len())];
    }
    queries.insert(0, (eval.expr.clone(), eval.eval_time));
    for (text, time) in queries {
        check_instant_query(eval, store, &text, time)
            .map_err(|e| (format!("{text} at {time} ms"), e))?;
    }
    Ok(())
}

/// Checks an instant query, then checks it again as the middle step of a range query.
fn check_instant_query(
    eval: &Eval,
    store: &mut impl Store,
    text: &str,
    time: i64,
) -> Result<(), String> {
    let Some(value) =
        verify_query_result_or_error(eval, store.evaluate_query(text, time, time, None)?)?
    else {
        return Ok(());
    };
    let depends_on_range = ["start()", "end()", "range()", "step()"]
        .iter()
        .any(|call| text.contains(call));
    if eval.only_instant || depends_on_range {
        return Ok(());
    }

    let range = store
        .evaluate_query(text, time - 60_000, time + 60_000, Some(60_000))?
        .map_err(|e| format!("as a range query: failed: {e}"))?
        .value;
    if eval.ordered {
        return Ok(());
    }

    let Value::Matrix(series) = range else {
        return Err("as a range query: not a matrix".into());
    };
    let mut samples = Vec::new();
    for result_series in series {
        let float = result_series
            .floats
            .iter()
            .find(|(timestamp, _)| *timestamp == time)
            .map(|(_, value)| SampleValue::Float(*value));
        let histogram = result_series
            .histograms
            .into_iter()
            .find(|(timestamp, _)| *timestamp == time);
        let histogram = histogram.map(|(_, found)| SampleValue::Histogram(found));
        if let Some(sample) = float.or(histogram) {
            samples.push((result_series.labels, sample));
        }
    }

    let middle = match (&value, samples.first()) {
        (Value::Scalar(_), Some((_, SampleValue::Float(value)))) => Value::Scalar(*value),
        _ => Value::Vector(samples),
    };
    compare::verify_expected_query_value(eval, &middle)
        .map_err(|e| format!("as a range query: {e}"))
}

/// Returns the query with `@ time` on all selectors, paired with several evaluation times. Returns
/// an empty list if the result still depends on the evaluation time.
fn query_variants_with_at_modifier(text: &str, time: i64) -> Result<Vec<(String, i64)>, String> {
    let mut expr = parse(text, &ParseOptions::ALL).map_err(|e| e.to_string())?;
    if add_at_modifier_to_selectors(&mut expr, time) {
        return Ok(Vec::new());
    }
    let text = expr.to_string();
    let times = if time == 0 {
        vec![-1000, 0, 1000]
    } else {
        vec![-10 * time, 0, time / 5, time, 10 * time]
    };
    Ok(times.into_iter().map(|t| (text.clone(), t)).collect())
}

/// Adds `@ time` to all selectors that have no fixed time. Returns true if the result of a function
/// still depends on the evaluation time.
fn add_at_modifier_to_selectors(expr: &mut Expr, time: i64) -> bool {
    let pin = |at: &mut Option<At>| {
        if !matches!(at, Some(At::Time(_))) {
            *at = Some(At::Time(time));
        }
    };

    match &mut expr.kind {
        ExprKind::Selector(s) => pin(&mut s.modifiers.at),
        ExprKind::Matrix(m) => pin(&mut m.selector.modifiers.at),
        ExprKind::Subquery(s) => {
            // The expression inside the subquery needs no `@` modifier, because it is evaluated
            // relative to the subquery's own `@` time.
            pin(&mut s.modifiers.at);
            return false;
        }
        _ => {}
    }

    let depends_on_time = matches!(&expr.kind, ExprKind::Call(call) if matches!(
        call.function.name,
        "days_in_month" | "day_of_month" | "day_of_week" | "day_of_year" | "end" | "hour" | "minute" | "month"
            | "year" | "predict_linear" | "range" | "start" | "step" | "time" | "timestamp"
    ));
    expr.children_mut()
        .into_iter()
        .fold(depends_on_time, |found, child| {
            add_at_modifier_to_selectors(child, time) || found
        })
}
