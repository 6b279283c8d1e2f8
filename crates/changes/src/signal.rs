//! Evaluates the signal, and finds what it is computed from.

mod expression;
mod series;
mod trend;

use std::collections::{BTreeMap, BTreeSet};

use model::seam::QueryBudget;
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher};
use promql::ast::Expr;
use query::{QueryError, REGION_LABEL, Series};

use self::expression::{
    Condition, conditions_of, counters_in, has_comparison, inputs_of, metric_name, selectors_of,
    with_matchers,
};
pub(crate) use self::series::Position;
use self::series::{SignalSeries, curves_of, label_names, select_series};
use self::trend::trend_of;
use crate::Request;
use crate::daily::{COMPARE, has_recurred, is_daily};
use crate::entity::{SURROUNDINGS, is_label_of, is_service_label, names_object};
use crate::grid::Grid;
use crate::reader::{Reader, or_warn};
use crate::report::{SignalSummary, Threshold};
use crate::scope::{Selector, any_of};
use crate::shift::Curve;
use crate::table::base_name;

/// How many conditions of an expression are evaluated.
const MAX_CONDITIONS: usize = 6;
/// How many labels of an alert are tried as its origin.
const MAX_ORIGIN_LABELS: usize = 20;
/// Rules set these labels, so they say nothing about the origin of an alert's series.
const RULE_LABELS: [&str; 3] = ["alertname", "severity", "priority"];

type Curves = BTreeMap<Labels, Curve>;

/// The series of the signal that changed most.
pub(crate) struct Signal {
    pub(crate) summary: SignalSummary,
    pub(crate) series: SignalSeries,
    /// The labels that its changed series share, or else all its series.
    pub(crate) shared_labels: Labels,
    /// The labels that its expression keeps for other series, and that `series` lacks.
    lacking: Vec<String>,
}

/// What a signal is computed from.
#[derive(Default)]
pub(crate) struct Inputs {
    pub(crate) selectors: Vec<Selector>,
    /// The same, for only the series that have changed.
    pub(crate) of_changed_series: Vec<Selector>,
    /// The labels of their surroundings. An empty value is a label that they lack.
    pub(crate) labels: Vec<(String, String)>,
    /// The metrics whose rate it takes.
    pub(crate) counters: BTreeSet<String>,
}

impl Inputs {
    /// Returns the matchers that all selectors have, other than those for the labels of an entity.
    pub(crate) fn required(&self) -> Vec<Matcher> {
        let is_required = |it: &&Matcher| {
            let is_known =
                it.name() == METRIC_NAME || is_service_label(it.name()) || names_object(it.name());
            !is_known && self.selectors.iter().all(|selector| selector.contains(it))
        };
        let first = self.selectors.first().into_iter().flatten();
        first.filter(is_required).cloned().collect()
    }

    pub(crate) fn base_names(&self) -> BTreeSet<String> {
        let names = self.selectors.iter().filter_map(metric_name);
        names.map(|name| base_name(name).to_owned()).collect()
    }
}

/// One query of a request.
struct EvaluatedQuery {
    /// Its expression, restricted to `origin`.
    expr: Expr,
    /// Selects the region or cluster whose series the query is about.
    origin: Vec<Matcher>,
    signal: Option<Signal>,
}

/// Evaluates the queries of a request.
pub(crate) struct Evaluator<'a, 'r> {
    pub(crate) reader: &'a mut Reader<'r>,
    pub(crate) request: &'a Request,
    pub(crate) grid: Grid,
    pub(crate) warnings: &'a mut Vec<String>,
}

impl Evaluator<'_, '_> {
    /// Returns the signal that changed most, unless no query has values, and its inputs.
    pub(crate) async fn find_signal(mut self) -> Result<(Option<Signal>, Inputs), QueryError> {
        let mut evaluated = Vec::new();
        for text in &self.request.queries {
            evaluated.push(Box::pin(self.evaluate_query(text)).await?);
        }
        let relevance = |it: &EvaluatedQuery| it.signal.as_ref().map(|it| it.series.relevance());
        let Some(EvaluatedQuery {
            expr,
            origin,
            mut signal,
        }) = evaluated.into_iter().rev().max_by_key(relevance)
        else {
            return Ok((None, Inputs::default()));
        };
        match &mut signal {
            Some(signal) => Box::pin(self.complete_summary(signal, &expr)).await?,
            None => (self.warnings)
                .push("the query has no values in the period or the baseline".to_owned()),
        }

        let labels = signal
            .as_ref()
            .map_or(Labels::empty(), |it| it.shared_labels.clone());
        let (rules, options) = (
            &self.request.recording_rules,
            self.reader.frontend.config().parser,
        );
        let mut selectors = inputs_of(&expr, &labels, rules, &options, self.warnings);
        for selector in &mut selectors {
            let missing =
                Vec::from_iter(origin.iter().filter(|it| !selector.contains(it)).cloned());
            selector.extend(missing);
        }
        let own = labels.iter().filter(|(name, _)| *name != METRIC_NAME);
        let mut own = Vec::from_iter(own.filter_map(|(name, value)| any_of(name, [value, ""])));
        if signal.is_none() {
            let equal = (self.request.filter.iter()).filter(|it| it.match_op() == MatchOp::Equal);
            own.extend(equal.filter_map(|it| any_of(it.name(), [it.value(), ""])));
        }
        let restrict = |selector: &Selector| [&selector[..], &own].concat();
        let lacking = signal
            .iter()
            .flat_map(|it| &it.lacking)
            .map(|it| (it.as_str(), ""));
        let given = (self.request.filter.iter()).filter(|it| it.match_op() == MatchOp::Equal);
        let known = (labels.iter().chain(lacking)).chain(given.map(|it| (it.name(), it.value())));
        let known = known.filter(|it| is_label_of(&SURROUNDINGS, it.0));
        let inputs = Inputs {
            labels: known.map(|it| (it.0.to_owned(), it.1.to_owned())).collect(),
            of_changed_series: selectors.iter().map(restrict).collect(),
            selectors,
            counters: counters_in(&expr),
        };
        Ok((signal, inputs))
    }

    /// Evaluates `text` for the series that the request's filter is about.
    async fn evaluate_query(&mut self, text: &str) -> Result<EvaluatedQuery, QueryError> {
        let expr = self.reader.parse_allowed_query(text, &self.grid)?;
        let equalities = (self.request.filter.iter())
            .filter(|it| it.match_op() == MatchOp::Equal && !RULE_LABELS.contains(&it.name()));
        let others = Vec::from_iter(equalities.filter(|it| it.name() != REGION_LABEL));
        let or_absent = |it: &Matcher| any_of(it.name(), [it.value(), ""]);
        let region = (self.request.filter.iter()).filter(|it| it.name() == REGION_LABEL);
        let mut origin = Vec::from_iter(region.cloned());
        let mut expr = with_matchers(expr, &origin);
        if conditions_of(&expr).len() > MAX_CONDITIONS {
            self.warnings.push(format!(
                "only the first {MAX_CONDITIONS} conditions of the query were evaluated"
            ));
        }
        let mut signal = self.evaluate_conditions(&expr).await;

        // A rule of one cluster saw only that cluster's series. Here, its expression would add up or
        // join those of all, unless the alert's external labels restrict it.
        let (selectors, range) = (selectors_of(&expr), self.grid.whole_range());
        let known = origin.len();
        for matcher in others.into_iter().take(MAX_ORIGIN_LABELS) {
            let has_label =
                matches!(&signal, Ok(Some(it)) if it.series.labels.get(matcher.name()).is_some());
            if selectors.is_empty() || has_label {
                continue;
            }
            let values = (self.reader.label_values(matcher.name(), &selectors, range)).await?;
            if values.len() > 1 && values.contains(matcher.value()) {
                origin.extend(or_absent(matcher));
            }
        }
        if origin.len() > known {
            expr = with_matchers(expr, &origin[known..]);
            signal = self.evaluate_conditions(&expr).await;
        }
        Ok(EvaluatedQuery {
            expr,
            origin,
            signal: signal?,
        })
    }

    async fn evaluate_conditions(&mut self, expr: &Expr) -> Result<Option<Signal>, QueryError> {
        let mut best: Option<Signal> = None;
        for condition in conditions_of(expr).into_iter().take(MAX_CONDITIONS) {
            let signal = Box::pin(self.evaluate_condition(condition)).await?;
            // Later conditions often have longer windows, so the first that fires is preferred.
            // One that has not moved only guards the others.
            let key = |Signal { series, .. }: &Signal| (series.shift.is_some(), series.position);
            if signal.as_ref().map(key) > best.as_ref().map(key) {
                best = signal;
            }
        }
        Ok(best)
    }

    async fn evaluate_condition(
        &mut self,
        condition: Condition,
    ) -> Result<Option<Signal>, QueryError> {
        let mut threshold = None;
        if let Some((operator, scalar)) = &condition.threshold {
            let results = self.evaluate(&scalar.to_string(), self.grid).await?;
            let last = results.iter().flatten().flat_map(|it| &it.floats).last();
            threshold = last.map(|point| (*operator, point.value));
        }
        let (expr, grid) = (condition.measured.to_string(), self.grid);
        let select = move |curves, budget: &_| select_series(curves, threshold, &grid, budget);
        let results = self.evaluate(&expr, grid).await?;
        let mut names = label_names(&results);
        let selected = self.compute_on(results, grid, select).await?;
        // An alert is one series, but a chart has many that need not share their labels.
        names.retain(|_| !self.request.filter.is_empty());
        Ok(selected.map(|(series, shared_labels)| Signal {
            summary: SignalSummary {
                expr,
                labels: series.labels.clone(),
                threshold: threshold.map(|(operator, value)| Threshold {
                    operator: operator.as_str(),
                    value,
                }),
                since: series.shift.as_ref().map(|it| grid.time(it.onset)),
                trend: (series.shift.is_none())
                    .then(|| trend_of(&series.curve, threshold.map(|it| it.1), &grid))
                    .flatten(),
                meets_condition: false,
                is_daily: false,
            },
            lacking: names
                .into_iter()
                .filter(|it| series.labels.get(it).is_none())
                .collect(),
            series,
            shared_labels,
        }))
    }

    /// Returns the results of `expr` in each window of `grid`.
    async fn evaluate(&mut self, expr: &str, grid: Grid) -> Result<Vec<Vec<Series>>, QueryError> {
        let mut results = Vec::new();
        for window in grid.windows() {
            results.push(self.reader.evaluate(expr, &window).await?);
        }
        Ok(results)
    }

    /// Runs `work` on the curves of `expr` that fit the request's filter.
    async fn with_curves<T: Send + 'static>(
        &mut self,
        expr: &str,
        grid: Grid,
        work: impl FnOnce(Curves, &QueryBudget) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, QueryError> {
        let results = self.evaluate(expr, grid).await?;
        self.compute_on(results, grid, work).await
    }

    async fn compute_on<T: Send + 'static>(
        &mut self,
        results: Vec<Vec<Series>>,
        grid: Grid,
        work: impl FnOnce(Curves, &QueryBudget) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, QueryError> {
        let filter = self.request.filter.clone();
        let outcome =
            (self.reader).compute(move |budget| work(curves_of(results, &grid, &filter), budget));
        let outcome = outcome.await;
        self.reader.release_results();
        outcome
    }

    /// Adds whether the condition `expr` is met, and whether the signal changes so every day.
    async fn complete_summary(
        &mut self,
        signal: &mut Signal,
        expr: &Expr,
    ) -> Result<(), QueryError> {
        if has_comparison(expr) {
            let grid = self.grid;
            let count_steps_before = move |curves: Curves, _: &_| {
                let count = |values: &[f64]| values.iter().filter(|it| !it.is_nan()).count();
                let halves = curves
                    .values()
                    .map(|it| it.values.split_at(grid.baseline_steps));
                let met = halves.filter(|(_, period)| count(period) > 0);
                Ok(met.map(|(baseline, _)| count(baseline)).min())
            };
            let before = (self.with_curves(&expr.to_string(), grid, count_steps_before)).await?;
            signal.summary.meets_condition = before.is_some();
            if before > Some(grid.baseline_steps / 4) && signal.series.shift.is_none() {
                let warning =
                    "the condition was met during the baseline too; choose an earlier period";
                self.warnings.push(warning.to_owned());
            }
        }
        let is_daily = self.is_signal_daily(signal).await;
        signal.summary.is_daily = or_warn(is_daily, COMPARE, self.warnings)?.unwrap_or(false);
        Ok(())
    }

    async fn is_signal_daily(&mut self, signal: &Signal) -> Result<bool, QueryError> {
        let Some(shift) = &signal.series.shift else {
            return Ok(false);
        };
        let mut recurred = async |days| -> Result<Option<bool>, QueryError> {
            let (grid, labels) = (self.grid.days_earlier(days), signal.series.labels.clone());
            let own = move |mut curves: Curves, _: &_| Ok(curves.remove(&labels));
            let curve = self.with_curves(&signal.summary.expr, grid, own).await?;
            Ok(curve.and_then(|curve| has_recurred(shift, &curve, &grid)))
        };
        let yesterday = recurred(1).await?;
        Ok(yesterday == Some(true) && is_daily(yesterday, recurred(2).await?))
    }
}
