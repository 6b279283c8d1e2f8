//! The histogram bucket that a latency SLO counts as good. While a series of the histogram lacks
//! that bucket, its events are unknown: neither good nor bad.

use model::Matcher;
use promql::ast::{BinaryOp, Selector};
use promql::{Expr, ExprKind};

use super::counting::{COUNTED_WINDOW, instant_selector_text, over_time_expr};
use super::filters::counter_selectors;
use super::operands::has_matcher;

pub(super) const NAME_LABEL: &str = "__name__";
pub(super) const BOUND_LABEL: &str = "le";

/// A histogram bucket that a latency SLO reads, and the selectors of the series that should have
/// it.
#[derive(Debug)]
pub(super) struct Bucket {
    /// The selectors of alternative buckets. Each histogram series must have at least one of these
    /// buckets.
    pub(super) bounds: Vec<Selector>,
    /// The selector of the series that count all events of the histogram.
    count: Selector,
    /// The selector of the `count` series whose events can be good. The events of other series,
    /// such as failed requests, are bad whatever their latency.
    eligible: Selector,
    /// The selector of the `+Inf` buckets, which show whether a series has any buckets.
    highest: Selector,
    /// Whether the SLO's query subtracts the bucket from `count`, so that a series that lacks the
    /// bucket can be excluded from both operands.
    is_subtracted_from_count: bool,
}

impl Bucket {
    /// Returns the histogram buckets that `good`, the SLO's query for good events, reads.
    /// `narrowing` are the matchers of `good` that also restrict `total`, the query for all events.
    pub(super) fn find_buckets_in_sli_query(good: &Expr, total: &Expr, narrowing: &[&Matcher]) -> Vec<Self> {
        let bounds: Vec<&Selector> =
            counter_selectors(good).into_iter().filter(|counter| is_bucket_selector(counter)).collect();
        let mut buckets: Vec<Self> = Vec::new();
        for bound in &bounds {
            // Keep only the matchers that also restrict the query for all events, because a bucket
            // of failed requests also proves that the histogram has this `le` bound. Also keep
            // matchers that differ between the bucket selectors, which determine which series need
            // which bound.
            let selects_series = |matcher: &Matcher| {
                narrowing.contains(&matcher)
                    || has_matcher(total, matcher)
                    || bounds.iter().any(|other| !other.matchers.contains(matcher))
            };
            let bucket = Self::new(bound, total, selects_series);

            match buckets.iter_mut().find(|existing| existing.count == bucket.count) {
                Some(existing) if contains_or_operator(good) => existing.bounds.extend(bucket.bounds),
                _ => buckets.push(bucket),
            }
        }
        buckets
    }

    fn new(bound: &Selector, total: &Expr, selects_series: impl Fn(&Matcher) -> bool) -> Self {
        let shared_matchers = |count: &&Selector| {
            count.matchers.iter().filter(|matcher| bound.matchers.contains(matcher)).count()
        };
        let counts = counter_selectors(total).into_iter().filter(|count| is_same_histogram(count, bound));
        let count = counts.max_by_key(shared_matchers);

        let count_matchers = count.iter().flat_map(|count| &count.matchers);
        let mut series_matchers: Vec<Matcher> = Vec::new();
        for matcher in bound.matchers.iter().filter(|matcher| selects_series(matcher)).chain(count_matchers) {
            if !is_name_or_le_matcher(matcher) && !series_matchers.contains(matcher) {
                series_matchers.push(matcher.clone());
            }
        }
        let with_series_matchers = |selector: &Selector| {
            let name_and_bound = selector.matchers.iter().filter(|matcher| is_name_or_le_matcher(matcher));
            Selector {
                matchers: series_matchers.iter().chain(name_and_bound).cloned().collect(),
                ..selector.clone()
            }
        };

        let mut highest = bound.clone();
        for matcher in highest.matchers.iter_mut().filter(|matcher| matcher.name() == BOUND_LABEL) {
            *matcher = Matcher::equal(BOUND_LABEL, "+Inf");
        }
        let is_subtracted_from_count = count.is_some();
        let count = with_series_matchers(count.unwrap_or(&highest));
        let mut eligible = count.clone();
        let good_only_matchers = bound
            .matchers
            .iter()
            .filter(|matcher| !is_name_or_le_matcher(matcher) && !series_matchers.contains(matcher));
        eligible.matchers.extend(good_only_matchers.cloned());

        Self {
            bounds: vec![with_series_matchers(bound)],
            count,
            eligible,
            highest: with_series_matchers(&highest),
            is_subtracted_from_count,
        }
    }

    /// Returns whether the series of `selector` are excluded from the SLO's event counts while they
    /// lack this histogram bucket.
    pub(super) fn is_required_by_selector(&self, selector: &Selector) -> bool {
        self.is_subtracted_from_count && is_same_histogram(selector, &self.count)
    }

    /// Returns an expression for the series that lack the bucket in part of the window. One missing
    /// sample is tolerated, because it may not have arrived yet.
    pub(super) fn series_with_bucket_gaps_expr(&self, window_ms: i64) -> String {
        let samples = |selector| over_time_expr("count_over_time", selector, window_ms, 0);
        let bucket_terms: String =
            self.bounds.iter().map(|bound| format!(" or -{}", samples(bound))).collect();
        format!("sum without ({BOUND_LABEL}) ({}{bucket_terms}) > 1", samples(&self.count))
    }

    /// Returns an expression for the series that lack the bucket in the window of
    /// [`COUNTED_WINDOW`]. Even a single missing sample at either end of the window counts.
    pub(super) fn series_lacking_bucket_expr(&self) -> String {
        let lacks = |series: &dyn Fn(&Selector) -> String| {
            let selectors: Vec<String> =
                std::iter::once(&self.count).chain(&self.bounds).map(series).collect();
            selectors.join(&format!(" unless ignoring ({BOUND_LABEL}) "))
        };
        let at_start =
            lacks(&|selector| over_time_expr("present_over_time", selector, COUNTED_WINDOW, COUNTED_WINDOW));
        let lacking = format!(
            "{} or {at_start} or {}",
            lacks(&instant_selector_text),
            self.series_with_bucket_gaps_expr(COUNTED_WINDOW)
        );
        format!("(({lacking}) and ignoring ({BOUND_LABEL}) ({}))", self.series_needing_bucket_expr())
    }

    /// Returns an expression for the series whose events cannot be classified as good or bad
    /// without the bucket.
    fn series_needing_bucket_expr(&self) -> String {
        let recent = |selector| over_time_expr("present_over_time", selector, 2 * COUNTED_WINDOW, 0);
        let samples = |bound| format!("{} > 1", over_time_expr("count_over_time", bound, COUNTED_WINDOW, 0));
        let bounds: Vec<String> = self.bounds.iter().map(samples).collect();

        // Relabeling may have given the buckets other labels than their `_count` series. In that
        // case, a count without a matching bucket does not prove that the bucket is missing.
        let unpaired =
            format!("({}) unless ignoring ({BOUND_LABEL}) {}", bounds.join(" or "), recent(&self.count));
        format!("{} unless on () ({unpaired}) or {}", recent(&self.eligible), recent(&self.highest))
    }
}

pub(super) fn is_bucket_selector(selector: &Selector) -> bool {
    selector.matchers.iter().any(|matcher| matcher.name() == BOUND_LABEL)
}

pub(super) fn is_same_histogram(left: &Selector, right: &Selector) -> bool {
    histogram_name(left).is_some_and(|name| histogram_name(right) == Some(name))
}

fn histogram_name(selector: &Selector) -> Option<&str> {
    let name = selector.matchers.iter().find(|matcher| matcher.name() == NAME_LABEL)?.value();
    name.strip_suffix("_bucket").or_else(|| name.strip_suffix("_count"))
}

fn is_name_or_le_matcher(matcher: &Matcher) -> bool {
    matches!(matcher.name(), NAME_LABEL | BOUND_LABEL)
}

fn contains_or_operator(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op == BinaryOp::Or)
        || expr.children().into_iter().any(contains_or_operator)
}
