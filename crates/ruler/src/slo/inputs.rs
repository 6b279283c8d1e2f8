//! The input series that must exist for the result of an SLO's queries to be meaningful.

use promql::ast::{BinaryOp, Selector};
use promql::{Expr, ExprKind, ParseOptions};

use super::MINUTE;
use super::buckets::{BOUND_LABEL, Bucket};
use super::counting::{COUNTED_WINDOW, over_time_expr, presence_expr};
use super::groups::result_groups_expr;
use super::indicator::{Indicator, distinct_selectors, parse_expr};

/// The lookback in ms: a series counts as existing at the start of a window if it has a sample at
/// most this long before.
const LOOKBACK: i64 = 5 * MINUTE;

#[derive(Debug, Default)]
pub(super) struct Inputs {
    /// Selectors of which at least one has samples as long as the service reports, even while it is
    /// idle. Empty if there are no such selectors.
    pub(super) traffic: Vec<Selector>,
    /// The query that reads the `traffic` selectors, if its result has labels.
    pub(super) grouped_query: Option<Expr>,
    /// The histogram buckets that the queries read, with one list for each operand that counts good
    /// events from buckets.
    pub(super) buckets: Vec<Vec<Bucket>>,
}

impl Inputs {
    /// Returns an expression that is 1, without labels, if the inputs have samples in the range.
    /// Returns `None` if that cannot be determined.
    pub(super) fn presence_expr(&self, range_ms: i64, offset_ms: i64) -> Option<String> {
        let reports =
            |selector| format!("group({})", self.reporting_series_expr(selector, range_ms, offset_ms));
        let traffic: Vec<String> = self.traffic.iter().map(reports).collect();
        let mut tests = vec![(!traffic.is_empty()).then(|| format!("({})", traffic.join(" or ")))?];
        tests
            .extend(self.bucket_selectors().filter_map(|bounds| presence_expr(&bounds, range_ms, offset_ms)));
        Some(format!("({})", tests.join(" and ")))
    }

    /// Returns an expression with the labels of the groups that have samples in the range, or
    /// `None` if the SLO has no groups.
    pub(super) fn reporting_groups_expr(&self, range_ms: i64, offset_ms: i64) -> Option<String> {
        let reporting = |selector: &Selector| Some(self.reporting_series_expr(selector, range_ms, offset_ms));
        result_groups_expr(self.grouped_query.as_ref()?, &reporting)
    }

    fn reporting_series_expr(&self, selector: &Selector, range_ms: i64, offset_ms: i64) -> String {
        let series = over_time_expr("present_over_time", selector, range_ms, offset_ms);
        self.restrict_to_series_with_buckets(&series, selector).unwrap_or(series)
    }

    /// Returns the bucket selectors of each operand that reads buckets.
    pub(super) fn bucket_selectors(&self) -> impl Iterator<Item = Vec<Selector>> {
        self.buckets.iter().map(|buckets| buckets.iter().flat_map(|bucket| bucket.bounds.clone()).collect())
    }

    /// Returns an expression for the series that lack one of the buckets for which `selected`
    /// returns `true`.
    fn series_lacking_buckets(&self, selected: impl Fn(&Bucket) -> bool) -> Option<String> {
        let buckets = self.buckets.iter().flatten().filter(|bucket| selected(bucket));
        let series: Vec<String> = buckets.map(Bucket::series_lacking_bucket_expr).collect();
        (!series.is_empty()).then(|| format!("({})", series.join(" or ")))
    }

    /// Returns an expression that is 1 for each group in which a series lacks a bucket. It has no
    /// labels if the group is unknown.
    pub(super) fn groups_lacking_buckets(&self) -> Option<String> {
        let lacking =
            |selector: &Selector| self.series_lacking_buckets(|bucket| bucket.applies_to_selector(selector));
        match self.grouped_query.as_ref().and_then(|query| result_groups_expr(query, &lacking)) {
            Some(groups) => Some(format!("group without ({BOUND_LABEL}) ({groups})")),
            None => Some(format!("group({})", self.series_lacking_buckets(|_| true)?)),
        }
    }

    /// Restricts `series`, an expression over `selector`, to the series that have their buckets.
    /// Returns `None` if they need no bucket.
    fn restrict_to_series_with_buckets(&self, series: &str, selector: &Selector) -> Option<String> {
        let lacking = self.series_lacking_buckets(|bucket| bucket.applies_to_selector(selector))?;
        Some(format!("({series} unless ignoring ({BOUND_LABEL}) {lacking})"))
    }

    /// Rewrites a query over [`COUNTED_WINDOW`] to exclude the histogram series that lack a
    /// required bucket.
    pub(super) fn skip_series_without_buckets(
        &self,
        query: &mut Expr,
        options: &ParseOptions,
    ) -> Result<(), String> {
        let replacement = query.children().into_iter().find_map(|argument| match &argument.kind {
            ExprKind::Matrix(matrix) => {
                self.restrict_to_series_with_buckets(&query.to_string(), &matrix.selector)
            }
            _ => None,
        });
        if let Some(replacement) = replacement {
            *query = parse_expr(&replacement, options)?;
            return Ok(());
        }
        query
            .children_mut()
            .into_iter()
            .try_for_each(|child| self.skip_series_without_buckets(child, options))
    }

    /// Wraps `expr` so that it has no result if a bucket is missing in the window: the events of
    /// that time are unknown, not bad.
    pub(super) fn wrap_with_bucket_presence_check(&self, mut expr: String, window_ms: i64) -> String {
        for bounds in self.bucket_selectors() {
            if let Some(exists) = presence_expr(&bounds, window_ms, 0) {
                expr = format!("({expr}) and on () {exists}");
            }
            if let Some(reported) = presence_expr(&self.traffic, LOOKBACK, window_ms)
                && let Some(existed) = presence_expr(&bounds, LOOKBACK, window_ms)
            {
                expr = format!("({expr}) unless on () ({reported} unless {existed})");
            }
        }

        // Only longer windows need this check; queries over `COUNTED_WINDOW` exclude individual
        // series instead.
        if window_ms > COUNTED_WINDOW {
            for bucket in self.buckets.iter().flatten() {
                expr = format!("({expr}) unless on () {}", bucket.incomplete_series_expr(window_ms));
            }
        }
        expr
    }
}

/// Returns the selectors for [`Inputs::traffic`]. `original` still has the guards that `rewritten`
/// lacks.
pub(super) fn traffic_selectors(original: &Indicator<Expr>, rewritten: &Indicator<Expr>) -> Vec<Selector> {
    let mut selectors = match rewritten {
        // A total query without selectors counts time slices, so the error query has to show that
        // the service reports.
        Indicator::Events { errors, total } if total.all_selectors().is_empty() => {
            let is_guarded =
                original.queries_by_key().first().is_some_and(|(_, errors)| contains_or_fallback(errors));
            if is_guarded || counts_samples_as_failures(errors) { Vec::new() } else { errors.all_selectors() }
        }
        Indicator::Ratio(ratio)
            if distinct_selectors(ratio.all_selectors()).len() == 1 && counts_samples_as_failures(ratio) =>
        {
            Vec::new()
        }
        Indicator::Events { total: query, .. } | Indicator::Ratio(query) => query.all_selectors(),
    };

    // If the query has range selectors, ignore its instant selectors: they only filter or add
    // labels, and may outlive the service.
    if selectors.iter().any(|(_, range)| range.is_some()) {
        selectors.retain(|(_, range)| range.is_some());
    }
    distinct_selectors(selectors)
}

/// Returns whether `expr` contains a fallback such as `or vector(0)`.
fn contains_or_fallback(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op == BinaryOp::Or && binary.rhs.all_selectors().is_empty())
        || expr.children().into_iter().any(contains_or_fallback)
}

/// Returns whether every sample counts as a failure, so that a healthy service has no samples.
fn counts_samples_as_failures(errors: &Expr) -> bool {
    let is_alerts = |selector: &Selector| {
        selector.matchers.iter().any(|matcher| matcher.name() == "__name__" && matcher.value() == "ALERTS")
    };
    match &errors.kind {
        ExprKind::Selector(selector) => is_alerts(selector),
        ExprKind::Matrix(matrix) => is_alerts(&matrix.selector),
        ExprKind::Call(call)
            if matches!(call.function.name, "count_over_time" | "present_over_time")
                && matches!(call.args.first().map(|range| &range.kind), Some(ExprKind::Matrix(_))) =>
        {
            true
        }
        // Subtracted samples are good events, and the divisor counts all events.
        ExprKind::Binary(binary) if binary.op == BinaryOp::Sub => false,
        ExprKind::Binary(binary) if binary.op == BinaryOp::Div => counts_samples_as_failures(&binary.lhs),
        _ => errors.children().into_iter().any(counts_samples_as_failures),
    }
}
