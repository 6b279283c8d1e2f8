//! The series without which the result of an SLO's queries says nothing about its service.

use promql::ast::{BinaryOp, Selector};
use promql::{Expr, ExprKind};

use super::MINUTE;
use super::counting::presence;
use super::indicator::{Indicator, distinct};

/// How far back a series must have a sample to exist at the start of a window, ms.
const LOOKBACK: i64 = 5 * MINUTE;
/// Each condition of a page has a window up to this long, ms. Longer ones keep their ratio, so that an outage still pages.
const MAX_WITHHELD_WINDOW: i64 = 30 * MINUTE;

#[derive(Debug, Default)]
pub(super) struct Inputs {
    /// One of these has samples as long as the service reports, even if it is idle. Empty if no selector shows that.
    pub(super) traffic: Vec<Selector>,
    /// For each operand of good events that reads buckets, their selectors.
    pub(super) buckets: Vec<Vec<Selector>>,
}

impl Inputs {
    /// An expression that is 1, without labels, if they have samples in the range. `None` if that cannot be determined.
    pub(super) fn presence(&self, range_ms: i64, offset_ms: i64) -> Option<String> {
        let mut tests = vec![presence(&self.traffic, range_ms, offset_ms)?];
        tests.extend(self.buckets.iter().filter_map(|buckets| presence(buckets, range_ms, offset_ms)));
        Some(format!("({})", tests.join(" and ")))
    }

    /// `expr` over a window, but without a result if a bucket is missing in it: the events of that time are unknown, not bad.
    pub(super) fn where_buckets_exist(&self, mut expr: String, window_ms: i64) -> String {
        for buckets in &self.buckets {
            if let Some(exists) = presence(buckets, window_ms, 0) {
                expr = format!("({expr}) and on () {exists}");
            }
            if window_ms <= MAX_WITHHELD_WINDOW
                && let Some(reported) = presence(&self.traffic, LOOKBACK, window_ms)
                && let Some(existed) = presence(buckets, LOOKBACK, window_ms)
            {
                expr = format!("({expr}) unless on () ({reported} unless {existed})");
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
