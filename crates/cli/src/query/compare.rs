//! `isobar query compare OLD NEW FILE...`: evaluates the expressions of rule files and dashboards
//! on two servers, checks the history of the metrics that they read, and reports the differences.
//!
//! | module | content |
//! |---|---|
//! | `inputs` | reads the expressions from the files |
//! | `variables` | substitutes Grafana's dashboard variables |
//! | `results` | parses range query results, and finds differences beyond the tolerances |
//! | `report` | prints the outcomes |

mod inputs;
mod report;
mod results;
mod variables;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use http::Method;
use model::seam::{Clock, SystemClock};
use model::{METRIC_NAME, MatchOp, Matcher, number, time};
use promql::ast::Selector;
use promql::quote::escape_for_terminal;
use promql::{Expr, ExprKind, ParseOptions};

use super::client::{ApiError, Client, Form};
use super::{Server, format_ms_as_seconds};
use crate::backfill::{parse_interval_flag, parse_timestamp_flag};
use report::{ComparisonKind, Outcome, Report};
use results::{IgnoredLabel, RangeResults, Tolerance};

/// The number of steps in the range query of each expression, unless `--step` is set.
const DEFAULT_STEPS: i64 = 60;
/// The number of steps in a range query that compares past series counts: one per hour for the
/// default `--history` of 15 days.
const HISTORY_STEPS: i64 = 360;
/// The maximum number of steps in a range query that servers accept.
const MAX_STEPS: i64 = 11_000;

#[derive(Args, Debug)]
pub(super) struct Compare {
    /// URL of the old server.
    old: String,
    /// URL of the new server.
    new: String,
    /// Rule files, and Grafana dashboards in JSON.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Start (RFC 3339 or unix seconds); defaults to 1 hour before the end.
    #[arg(long, value_parser = parse_timestamp_flag)]
    start: Option<i64>,
    /// End (RFC 3339 or unix seconds); defaults to 1 minute plus the time tolerance ago.
    #[arg(long, value_parser = parse_timestamp_flag)]
    end: Option<i64>,
    /// Step; defaults to a sixtieth of the range.
    #[arg(long, value_name = "DURATION", value_parser = parse_interval_flag)]
    step: Option<i64>,
    /// How far before the end to compare the number of series of each metric; 0s disables this.
    #[arg(long, value_name = "DURATION", default_value = "15d", value_parser = parse_duration_flag)]
    history: i64,
    /// Relative difference up to which values are equal.
    #[arg(long, value_name = "RATIO", default_value = "0.01", value_parser = parse_tolerance_flag)]
    tolerance: f64,
    /// Absolute difference up to which values are equal.
    #[arg(long = "absolute-tolerance", value_name = "NUMBER", default_value = "0", value_parser = parse_tolerance_flag)]
    absolute_tolerance: f64,
    /// How much earlier or later the other server may show a value; at least the scrape interval
    /// for replicas of a pair.
    #[arg(long = "time-tolerance", value_name = "DURATION", default_value = "1m", value_parser = parse_duration_flag)]
    time_tolerance: i64,
    /// Label to remove from the results of both servers, or only where it has the given value; may
    /// be repeated.
    #[arg(long = "ignore-label", value_name = "NAME[=VALUE]")]
    ignored: Vec<IgnoredLabel>,
    /// Value of a dashboard variable, or All; may be repeated.
    #[arg(long = "var", value_name = "NAME=VALUE", value_parser = parse_dashboard_variable_flag)]
    variables: Vec<(String, String)>,
    /// Header to send to both servers; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// Matchers to add to every selector on the old server, such as {cluster="eu"}. Labels matched
    /// with = are ignored.
    #[arg(long = "old.match", value_name = "SELECTOR", value_parser = parse_extra_label_matchers_flag)]
    old_matchers: Option<AddedMatchers>,
    /// Like --old.match, for the new server.
    #[arg(long = "new.match", value_name = "SELECTOR", value_parser = parse_extra_label_matchers_flag)]
    new_matchers: Option<AddedMatchers>,
    /// Header to send to the old server; may be repeated.
    #[arg(long = "old.header", value_name = "NAME=VALUE")]
    old_headers: Vec<String>,
    /// Header to send to the new server; may be repeated.
    #[arg(long = "new.header", value_name = "NAME=VALUE")]
    new_headers: Vec<String>,
    /// Replaces --http.config.file for the old server.
    #[arg(long = "old.http.config.file", value_name = "FILE")]
    old_http_config: Option<PathBuf>,
    /// Replaces --http.config.file for the new server.
    #[arg(long = "new.http.config.file", value_name = "FILE")]
    new_http_config: Option<PathBuf>,
}

#[derive(Clone, Debug, Default)]
struct AddedMatchers(Vec<Matcher>);

fn parse_extra_label_matchers_flag(text: &str) -> Result<AddedMatchers, String> {
    let matchers = promql::parse_selector(text, &ParseOptions::default())
        .map_err(|error| error.to_string())?;
    if matchers.iter().any(|matcher| matcher.name() == METRIC_NAME) {
        return Err("must not match the metric name".to_owned());
    }
    Ok(AddedMatchers(matchers))
}

fn parse_duration_flag(text: &str) -> Result<i64, String> {
    time::parse_duration(text).map_err(|error| error.to_string())
}

fn parse_tolerance_flag(text: &str) -> Result<f64, String> {
    let value = number::parse_float(text)
        .ok()
        .filter(|value| value.is_finite() && *value >= 0.0);
    value.ok_or_else(|| "must be a number that is not negative".to_owned())
}

fn parse_dashboard_variable_flag(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .ok_or("must be of the form name=value")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// The evaluation times of a range query, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct EvalGrid {
    start: i64,
    end: i64,
    step: i64,
}

impl EvalGrid {
    /// Returns the evaluation times that divide `length` milliseconds into about `steps` steps of
    /// whole seconds. The last evaluation time is `end`.
    fn with_steps_ending_at(end: i64, length: i64, steps: i64) -> Self {
        let step = (length / steps / 1000).max(1) * 1000;
        Self {
            start: end - length / step * step,
            end,
            step,
        }
    }
}

/// Runs `isobar query compare`. The command succeeds if no result differs, no query fails, and at
/// least one expression has equal, non-empty results.
#[allow(clippy::print_stderr, reason = "this is the command line")]
pub(super) fn run_query_compare_command(
    command: &Compare,
    http_config: Option<&Path>,
    json: bool,
) -> ExitCode {
    match crate::block_on(compare_servers(command, http_config, json)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isobar: {}", escape_for_terminal(&error));
            ExitCode::FAILURE
        }
    }
}

async fn compare_servers(
    command: &Compare,
    http_config: Option<&Path>,
    json: bool,
) -> Result<(), String> {
    let grid = command.range_query_eval_times(SystemClock::new().now_ms())?;
    let mut inputs = Vec::new();
    for file in &command.files {
        let expressions =
            inputs::read_rule_or_dashboard_expressions(file, &command.variables, grid);
        inputs.extend(expressions.map_err(|error| format!("{}: {error}", file.display()))?);
    }

    let servers = ServerPair::connect_to_servers(command, http_config).await?;
    let mut report = Report::new(json);
    let mut compared_expressions = BTreeSet::new();
    let mut seen_selectors = BTreeSet::new();
    let mut history_selectors = Vec::new();

    for input in &inputs {
        match &input.expr {
            Err(reason) => {
                report.record_comparison_outcome(
                    ComparisonKind::Expression,
                    &input.origin,
                    &input.text,
                    Outcome::Skipped(reason.clone()),
                )?;
            }
            Ok(expr) => {
                let text = expr.to_string();
                if compared_expressions.insert(text.clone()) {
                    report.record_comparison_outcome(
                        ComparisonKind::Expression,
                        &input.origin,
                        &text,
                        servers
                            .compare_query_results_of_expression(expr, grid)
                            .await,
                    )?;
                }
            }
        }

        let unseen = input
            .input_and_output_series_selectors()
            .into_iter()
            .filter(|selector| seen_selectors.insert(selector.clone()));
        history_selectors.extend(unseen.map(|selector| (&input.origin, selector)));
    }

    if command.history > 0 {
        // Compare the series counts too: an alert that fires on neither server hides a missing
        // metric, and a recent range hides missing history.
        let history_grid = EvalGrid::with_steps_ending_at(grid.end, command.history, HISTORY_STEPS);
        for (origin, selector) in history_selectors {
            let text = format!("count by (__name__) ({selector})");
            let outcome = match inputs::parse_range_expression(&text) {
                Ok(expr) => {
                    servers
                        .compare_query_results_of_expression(&expr, history_grid)
                        .await
                }
                Err(reason) => Outcome::Skipped(reason),
            };
            report.record_comparison_outcome(ComparisonKind::History, origin, &text, outcome)?;
        }
    }

    report.print_totals_and_require_agreement()
}

impl Compare {
    fn range_query_eval_times(&self, now: i64) -> Result<EvalGrid, String> {
        // The default end time lies in the past, because the newest samples may still be in transit
        // through remote write.
        let end = self
            .end
            .unwrap_or((now - 60_000 - self.time_tolerance) / 1000 * 1000);
        let start = self.start.unwrap_or(end - 3_600_000);
        if start > end {
            return Err("the start time is after the end time".to_owned());
        }

        let length = end.saturating_sub(start);
        match self.step {
            Some(step) if length / step > MAX_STEPS => {
                Err(format!("more than {MAX_STEPS} steps; increase --step"))
            }
            Some(step) => Ok(EvalGrid { start, end, step }),
            None => Ok(EvalGrid::with_steps_ending_at(end, length, DEFAULT_STEPS)),
        }
    }
}

/// One of the two servers under comparison.
struct ComparedServer {
    name: &'static str,
    client: Client,
    matchers: Vec<Matcher>,
}

impl ComparedServer {
    /// Runs a range query for `expr` at the times of `grid` plus `shift`. The returned points are
    /// shifted back to the times of `grid`.
    async fn query_range(
        &self,
        expr: &Expr,
        grid: EvalGrid,
        shift: i64,
        ignored: &[IgnoredLabel],
    ) -> Result<RangeResults, ApiError> {
        let mut expr = expr.clone();
        modify_each_promql_selector(&mut expr, &mut |selector| {
            selector.matchers.extend(self.matchers.iter().cloned())
        });

        let mut form = Form::default();
        form.append_form_parameter("query", &expr.to_string());
        form.append_form_parameter("start", &format_ms_as_seconds(grid.start + shift));
        form.append_form_parameter("end", &format_ms_as_seconds(grid.end + shift));
        form.append_form_parameter("step", &format_ms_as_seconds(grid.step));
        // For its cache, VictoriaMetrics would move the timestamps to multiples of the step.
        form.append_form_parameter("nocache", "1");

        let response = self
            .client
            .call_api(Method::POST, "query_range", &form)
            .await;
        let results = response.and_then(|response| {
            RangeResults::parse(&response["data"], shift, ignored)
                .ok_or_else(|| "the response is not a matrix".to_owned().into())
        });
        results.map_err(|error| ApiError {
            message: format!("{} server: {}", self.name, error.message),
            ..error
        })
    }
}

/// The old and the new server, and the tolerances within which their results are equal.
struct ServerPair {
    old: ComparedServer,
    new: ComparedServer,
    ignored: Vec<IgnoredLabel>,
    tolerance: Tolerance,
    time_tolerance: i64,
}

impl ServerPair {
    /// Creates the clients for the old and the new server. Fails unless both servers respond to a
    /// test query.
    async fn connect_to_servers(
        command: &Compare,
        http_config: Option<&Path>,
    ) -> Result<Self, String> {
        let build_server = |name,
                            url: &str,
                            file: Option<&Path>,
                            headers: &[String],
                            added: Option<&AddedMatchers>| {
            let http_config = file.or(http_config).map(Path::to_owned);
            let server = Server {
                http_config,
                server: url.to_owned(),
                headers: [&command.headers, headers].concat(),
            };
            let client = Client::new(&server).map_err(|error| format!("{name} server: {error}"))?;
            Ok::<_, String>(ComparedServer {
                name,
                client,
                matchers: added.cloned().unwrap_or_default().0,
            })
        };

        let old = build_server(
            "old",
            &command.old,
            command.old_http_config.as_deref(),
            &command.old_headers,
            command.old_matchers.as_ref(),
        )?;
        let new = build_server(
            "new",
            &command.new,
            command.new_http_config.as_deref(),
            &command.new_headers,
            command.new_matchers.as_ref(),
        )?;

        let probe = inputs::parse_range_expression("vector(1)")?;
        let mut ignored = command.ignored.clone();
        for side in [&old, &new] {
            side.query_range(
                &probe,
                EvalGrid {
                    start: 0,
                    end: 0,
                    step: 1000,
                },
                0,
                &[],
            )
            .await
            .map_err(|error| error.message)?;
            let selected = side
                .matchers
                .iter()
                .filter(|matcher| matcher.match_op() == MatchOp::Equal);
            ignored.extend(
                selected.map(|matcher| IgnoredLabel::with_value(matcher.name(), matcher.value())),
            );
        }

        let tolerance = Tolerance {
            relative: command.tolerance,
            absolute: command.absolute_tolerance,
        };
        Ok(Self {
            old,
            new,
            ignored,
            tolerance,
            time_tolerance: command.time_tolerance,
        })
    }

    async fn query_old_and_new_servers(
        &self,
        expr: &Expr,
        grid: EvalGrid,
        shift: i64,
    ) -> Result<(RangeResults, RangeResults), Outcome> {
        let (old, new) = tokio::join!(
            self.old.query_range(expr, grid, shift, &self.ignored),
            self.new.query_range(expr, grid, shift, &self.ignored)
        );
        match (old, new) {
            (Ok(old), Ok(new)) => Ok((old, new)),
            (Err(old), Err(new)) if old.is_rejection && new.is_rejection && shift == 0 => {
                Err(Outcome::Skipped(format!(
                    "both servers reject it: {}; {}",
                    old.message, new.message
                )))
            }
            (Err(old), Err(new)) => {
                Err(Outcome::Failed(format!("{}; {}", old.message, new.message)))
            }
            (Err(error), Ok(_)) | (Ok(_), Err(error)) => Err(Outcome::Failed(error.message)),
        }
    }

    async fn compare_query_results_of_expression(&self, expr: &Expr, grid: EvalGrid) -> Outcome {
        let compared = async {
            let (mut old, mut new) = self.query_old_and_new_servers(expr, grid, 0).await?;
            if old.is_empty() && new.is_empty() {
                return Ok(Outcome::Empty);
            }

            let mut differences = results::diff_range_query_results(&old, &new, self.tolerance);
            if !differences.is_empty() && self.time_tolerance > 0 {
                for shift in [-self.time_tolerance, self.time_tolerance] {
                    let (near_old, near_new) =
                        self.query_old_and_new_servers(expr, grid, shift).await?;
                    old.add_time_shifted_points(near_old);
                    new.add_time_shifted_points(near_new);
                }
                differences = results::diff_range_query_results(&old, &new, self.tolerance);
            }

            Ok(match differences.is_empty() {
                // No difference was found although only one server returned series, because series
                // at the edge of the time range are tolerated. Report the result as empty rather
                // than equal.
                true if old.is_empty() || new.is_empty() => Outcome::Empty,
                true => Outcome::Equal,
                false => Outcome::Different(differences),
            })
        };
        compared.await.unwrap_or_else(|outcome| outcome)
    }
}

fn modify_each_promql_selector(expr: &mut Expr, change: &mut impl FnMut(&mut Selector)) {
    match &mut expr.kind {
        ExprKind::Selector(selector) => change(selector),
        ExprKind::Matrix(matrix) => change(&mut matrix.selector),
        _ => expr
            .children_mut()
            .into_iter()
            .for_each(|child| modify_each_promql_selector(child, change)),
    }
}
