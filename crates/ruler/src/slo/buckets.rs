//! The histogram bucket that a latency SLO counts as good. While a series of the histogram lacks
//! that bucket, its events are unknown: neither good nor bad.

use model::Matcher;
use promql::ast::{BinaryOp, Selector};
use promql::{Expr, ExprKind};

use super::counting::{COUNTED_WINDOW, build_over_time_function_call, instant_selector_text};
use super::filters::collect_event_counter_selectors;
use super::operands::expr_contains_label_matcher;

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
    /// The selector of the histogram's `_count` series whose events can count as good for the SLO.
    /// The events of other series, such as failed requests, are bad whatever their latency.
    eligible: Selector,
    /// The selector of the `+Inf` buckets, which show whether a series has any buckets.
    highest: Selector,
    /// Whether the SLO's query computes bad events as the histogram's `_count` minus this bucket,
    /// so that a series that lacks the bucket can be excluded from both operands.
    is_subtracted_from_count: bool,
}

impl Bucket {
    /// Returns the histogram buckets that `good`, the SLO's query for good events, reads. `total`
    /// is the query for all events, and `narrowing` lists the label matchers of `good` that are
    /// applied to `total` too.
    pub(super) fn find_buckets_in_sli_query(
        good: &Expr,
        total: &Expr,
        narrowing: &[&Matcher],
    ) -> Vec<Self> {
        let bounds: Vec<&Selector> = collect_event_counter_selectors(good)
            .into_iter()
            .filter(|counter| is_bucket_selector(counter))
            .collect();
        let mut buckets: Vec<Self> = Vec::new();
        for bound in &bounds {
            // Choose the matchers with which to test whether a histogram has this `le` bucket. Drop
            // those that only select good events, because a bucket of failed requests proves its
            // existence as well. Keep those that also restrict the query for all events, and those
            // that differ between the bucket selectors, which determine which series need which
            // bucket.
            let selects_series = |matcher: &Matcher| {
                narrowing.contains(&matcher)
                    || expr_contains_label_matcher(total, matcher)
                    || bounds.iter().any(|other| !other.matchers.contains(matcher))
            };
            let bucket = Self::new(bound, total, selects_series);

            match buckets
                .iter_mut()
                .find(|existing| existing.count == bucket.count)
            {
                Some(existing) if contains_promql_or_operator(good) => {
                    existing.bounds.extend(bucket.bounds)
                }
                _ => buckets.push(bucket),
            }
        }
        buckets
    }

    fn new(bound: &Selector, total: &Expr, selects_series: impl Fn(&Matcher) -> bool) -> Self {
        let shared_matchers = |count: &&Selector| {
            count
                .matchers
                .iter()
                .filter(|matcher| bound.matchers.contains(matcher))
                .count()
        };
        let counts = collect_event_counter_selectors(total)
            .into_iter()
            .filter(|count| is_same_histogram(count, bound));
        let count = counts.max_by_key(shared_matchers);

        let count_matchers = count.iter().flat_map(|count| &count.matchers);
        let mut series_matchers: Vec<Matcher> = Vec::new();
        for matcher in bound
            .matchers
            .iter()
            .filter(|matcher| selects_series(matcher))
            .chain(count_matchers)
        {
            if !is_name_or_le_matcher(matcher) && !series_matchers.contains(matcher) {
                series_matchers.push(matcher.clone());
            }
        }
        let with_series_matchers = |selector: &Selector| {
            let name_and_bound = selector
                .matchers
                .iter()
                .filter(|matcher| is_name_or_le_matcher(matcher));
            Selector {
                matchers: series_matchers
                    .iter()
                    .chain(name_and_bound)
                    .cloned()
                    .collect(),
                ..selector.clone()
            }
        };

        let mut highest = bound.clone();
        for matcher in highest
            .matchers
            .iter_mut()
            .filter(|matcher| matcher.name() == BOUND_LABEL)
        {
            *matcher = Matcher::equal(BOUND_LABEL, "+Inf");
        }
        let is_subtracted_from_count = count.is_some();
        let count = with_series_matchers(count.unwrap_or(&highest));
        let mut eligible = count.clone();
        let good_only_matchers = bound.matchers.iter().filter(|matcher| {
            !is_name_or_le_matcher(matcher) && !series_matchers.contains(matcher)
        });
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
    pub(super) fn excludes_selected_series_when_missing(&self, selector: &Selector) -> bool {
        self.is_subtracted_from_count && is_same_histogram(selector, &self.count)
    }

    /// Returns a PromQL expression for the histogram series that lack this bucket in part of the
    /// last `window_ms`. One missing sample is tolerated, because it may not have arrived yet.
    pub(super) fn promql_for_series_with_bucket_gaps(&self, window_ms: i64) -> String {
        let samples =
            |selector| build_over_time_function_call("count_over_time", selector, window_ms, 0);
        let bucket_terms: String = self
            .bounds
            .iter()
            .map(|bound| format!(" or -{}", samples(bound)))
            .collect();
        format!(
            "sum without ({BOUND_LABEL}) ({}{bucket_terms}) > 1",
            samples(&self.count)
        )
    }

    /// Returns a PromQL expression for the histogram series that lack this bucket during the last
    /// [`COUNTED_WINDOW`]. Even a single missing sample at the start or end of that period counts.
    pub(super) fn promql_for_series_lacking_bucket(&self) -> String {
        let lacks = |series: &dyn Fn(&Selector) -> String| {
            let selectors: Vec<String> = std::iter::once(&self.count)
                .chain(&self.bounds)
                .map(series)
                .collect();
            selectors.join(&format!(" unless ignoring ({BOUND_LABEL}) "))
        };
        let at_start = lacks(&|selector| {
            build_over_time_function_call(
                "present_over_time",
                selector,
                COUNTED_WINDOW,
                COUNTED_WINDOW,
            )
        });
        let lacking = format!(
            "{} or {at_start} or {}",
            lacks(&instant_selector_text),
            self.promql_for_series_with_bucket_gaps(COUNTED_WINDOW)
        );
        format!(
            "(({lacking}) and ignoring ({BOUND_LABEL}) ({}))",
            self.promql_for_series_requiring_bucket()
        )
    }

    /// Returns a PromQL expression for the histogram series that need this bucket to classify their
    /// events as good or bad for the SLO.
    fn promql_for_series_requiring_bucket(&self) -> String {
        let recent = |selector| {
            build_over_time_function_call("present_over_time", selector, 2 * COUNTED_WINDOW, 0)
        };
        let samples = |bound| {
            format!(
                "{} > 1",
                build_over_time_function_call("count_over_time", bound, COUNTED_WINDOW, 0)
            )
        };
        let bounds: Vec<String> = self.bounds.iter().map(samples).collect();

        // Relabeling may have given the buckets other labels than their `_count` series. In that
        // case, a count without a matching bucket does not prove that the bucket is missing.
        let unpaired = format!(
            "({}) unless ignoring ({BOUND_LABEL}) {}",
            bounds.join(" or "),
            recent(&self.count)
        );
        format!(
            "{} unless on () ({unpaired}) or {}",
            recent(&self.eligible),
            recent(&self.highest)
        )
    }
}

pub(super) fn is_bucket_selector(selector: &Selector) -> bool {
    selector
        .matchers
        .iter()
        .any(|matcher| matcher.name() == BOUND_LABEL)
}

pub(super) fn is_same_histogram(left: &Selector, right: &Selector) -> bool {
    classic_histogram_base_name(left)
        .is_some_and(|name| classic_histogram_base_name(right) == Some(name))
}

fn classic_histogram_base_name(selector: &Selector) -> Option<&str> {
    let name = selector
        .matchers
        .iter()
        .find(|matcher| matcher.name() == NAME_LABEL)?
        .value();
    name.strip_suffix("_bucket")
        .or_else(|| name.strip_suffix("_count"))
}

fn is_name_or_le_matcher(matcher: &Matcher) -> bool {
    matches!(matcher.name(), NAME_LABEL | BOUND_LABEL)
}

fn contains_promql_or_operator(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op == BinaryOp::Or)
        || expr.children().into_iter().any(contains_promql_or_operator)
}
