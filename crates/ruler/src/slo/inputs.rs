//! The series without which the result of an SLO's queries says nothing about its service.

use promql::ast::{BinaryOp, Selector};
use promql::{Expr, ExprKind, ParseOptions};

use super::MINUTE;
use super::buckets::{BOUND_LABEL, Bucket};
use super::counting::{COUNTED_WINDOW, over_time, presence};
use super::groups::groups_with;
use super::indicator::{Indicator, distinct, parse};

/// How far back a series must have a sample to exist at the start of a window, ms.
const LOOKBACK: i64 = 5 * MINUTE;

#[derive(Debug, Default)]
pub(super) struct Inputs {
    /// One of these has samples as long as the service reports, even if it is idle. Empty if no selector shows that.
    pub(super) traffic: Vec<Selector>,
    /// The query that reads them, if its result has labels.
    pub(super) grouped_query: Option<Expr>,
    /// For each operand of good events that reads buckets, these buckets.
    pub(super) buckets: Vec<Vec<Bucket>>,
}

impl Inputs {
    /// An expression that is 1, without labels, if they have samples in the range. `None` if that cannot be determined.
    pub(super) fn presence(&self, range_ms: i64, offset_ms: i64) -> Option<String> {
        let reports = |selector| format!("group({})", self.reporting_series(selector, range_ms, offset_ms));
        let traffic: Vec<String> = self.traffic.iter().map(reports).collect();
        let mut tests = vec![(!traffic.is_empty()).then(|| format!("({})", traffic.join(" or ")))?];
        tests.extend(self.bounds().filter_map(|bounds| presence(&bounds, range_ms, offset_ms)));
        Some(format!("({})", tests.join(" and ")))
    }

    /// An expression with the labels of the groups that have samples in the range. `None` without groups.
    pub(super) fn reporting_groups(&self, range_ms: i64, offset_ms: i64) -> Option<String> {
        let reporting = |selector: &Selector| Some(self.reporting_series(selector, range_ms, offset_ms));
        groups_with(self.grouped_query.as_ref()?, &reporting)
    }

    fn reporting_series(&self, selector: &Selector, range_ms: i64, offset_ms: i64) -> String {
        let series = over_time("present_over_time", selector, range_ms, offset_ms);
        self.having_buckets(&series, selector).unwrap_or(series)
    }

    /// For each operand that reads buckets, their selectors.
    pub(super) fn bounds(&self) -> impl Iterator<Item = Vec<Selector>> {
        self.buckets.iter().map(|buckets| buckets.iter().flat_map(|bucket| bucket.bounds.clone()).collect())
    }

    /// An expression for the series that lack a `selected` bucket.
    fn lacking_series(&self, selected: impl Fn(&Bucket) -> bool) -> Option<String> {
        let buckets = self.buckets.iter().flatten().filter(|bucket| selected(bucket));
        let series: Vec<String> = buckets.map(Bucket::lacking_series).collect();
        (!series.is_empty()).then(|| format!("({})", series.join(" or ")))
    }

    /// An expression that is 1 for each group in which a series lacks a bucket, without labels if the group is not known.
    pub(super) fn groups_lacking_buckets(&self) -> Option<String> {
        let lacking = |selector: &Selector| self.lacking_series(|bucket| bucket.applies_to(selector));
        match self.grouped_query.as_ref().and_then(|query| groups_with(query, &lacking)) {
            Some(groups) => Some(format!("group without ({BOUND_LABEL}) ({groups})")),
            None => Some(format!("group({})", self.lacking_series(|_| true)?)),
        }
    }

    /// `series`, an expression over `selector`, without those that lack a bucket. `None` if they need none.
    fn having_buckets(&self, series: &str, selector: &Selector) -> Option<String> {
        let lacking = self.lacking_series(|bucket| bucket.applies_to(selector))?;
        Some(format!("({series} unless ignoring ({BOUND_LABEL}) {lacking})"))
    }

    /// Leaves the series that lack a bucket out of a query for the counted window.
    pub(super) fn skip_series_without_buckets(
        &self,
        query: &mut Expr,
        options: &ParseOptions,
    ) -> Result<(), String> {
        let replacement = query.children().into_iter().find_map(|argument| match &argument.kind {
            ExprKind::Matrix(matrix) => self.having_buckets(&query.to_string(), &matrix.selector),
            _ => None,
        });
        if let Some(replacement) = replacement {
            *query = parse(&replacement, options)?;
            return Ok(());
        }
        query
            .children_mut()
            .into_iter()
            .try_for_each(|child| self.skip_series_without_buckets(child, options))
    }

    /// `expr` over a window, but without a result if a bucket is missing in it: the events of that time are unknown, not bad.
    pub(super) fn where_buckets_exist(&self, mut expr: String, window_ms: i64) -> String {
        for bounds in self.bounds() {
            if let Some(exists) = presence(&bounds, window_ms, 0) {
                expr = format!("({expr}) and on () {exists}");
            }
            if let Some(reported) = presence(&self.traffic, LOOKBACK, window_ms)
                && let Some(existed) = presence(&bounds, LOOKBACK, window_ms)
            {
                expr = format!("({expr}) unless on () ({reported} unless {existed})");
            }
        }

        // The counted window skips single series instead.
        if window_ms > COUNTED_WINDOW {
            for bucket in self.buckets.iter().flatten() {
                expr = format!("({expr}) unless on () {}", bucket.incomplete_series(window_ms));
            }
        }
        expr
    }
}

/// The selectors for [`Inputs::traffic`]. `written` still has the guards that `rewritten` lacks.
pub(super) fn traffic_selectors(written: &Indicator<Expr>, rewritten: &Indicator<Expr>) -> Vec<Selector> {
    let mut selectors = match rewritten {
        // A total without selectors counts slices of time.
        Indicator::Events { errors, total } if total.selectors().is_empty() => {
            let is_guarded = written.queries().first().is_some_and(|(_, errors)| has_default_value(errors));
            if is_guarded || counts_existence(errors) { Vec::new() } else { errors.selectors() }
        }
        Indicator::Ratio(ratio) if distinct(ratio.selectors()).len() == 1 && counts_existence(ratio) => {
            Vec::new()
        }
        Indicator::Events { total: query, .. } | Indicator::Ratio(query) => query.selectors(),
    };
    // Next to a range, an instant selector only filters or adds labels, and may outlive the service.
    if selectors.iter().any(|(_, range)| range.is_some()) {
        selectors.retain(|(_, range)| range.is_some());
    }
    distinct(selectors)
}

/// As in `or vector(0)`.
fn has_default_value(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op == BinaryOp::Or && binary.rhs.selectors().is_empty())
        || expr.children().into_iter().any(has_default_value)
}

/// Whether each sample counts as a failure, so that a healthy service has none.
fn counts_existence(errors: &Expr) -> bool {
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
        // Good samples are subtracted, and all samples divide.
        ExprKind::Binary(binary) if binary.op == BinaryOp::Sub => false,
        ExprKind::Binary(binary) if binary.op == BinaryOp::Div => counts_existence(&binary.lhs),
        _ => errors.children().into_iter().any(counts_existence),
    }
}
