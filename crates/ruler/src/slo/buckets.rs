//! The bucket that a latency SLO counts as good. While a series of its histogram lacks that bucket, its events are unknown:
//! neither good nor bad.

use model::Matcher;
use promql::ast::{BinaryOp, Selector};
use promql::{Expr, ExprKind};

use super::counting::{COUNTED_WINDOW, instant_text, over_time};
use super::filters::counters;
use super::operands::has_matcher;

pub(super) const NAME_LABEL: &str = "__name__";
pub(super) const BOUND_LABEL: &str = "le";

/// A bucket, and the series that should have it.
#[derive(Debug)]
pub(super) struct Bucket {
    /// A series needs one of these.
    pub(super) bounds: Vec<Selector>,
    /// The series that count all events of the histogram.
    count: Selector,
    /// Those of `count` whose events can be good. The others, such as failed requests, are bad whatever their latency.
    eligible: Selector,
    /// The `+Inf` buckets, which show that a series has buckets at all.
    highest: Selector,
    /// Whether the query subtracts from `count`, so that both sides can leave a series out.
    is_subtracted_from_count: bool,
}

impl Bucket {
    /// The buckets that `good` reads. `narrowing` are its matchers that also select from `all`.
    pub(super) fn all_of(good: &Expr, all: &Expr, narrowing: &[&Matcher]) -> Vec<Self> {
        let bounds: Vec<&Selector> =
            counters(good).into_iter().filter(|counter| is_bucket(counter)).collect();
        let mut buckets: Vec<Self> = Vec::new();
        for bound in &bounds {
            // The bucket of failed requests also shows that the histogram has this bound. A matcher that differs between the
            // bounds says which series need which.
            let selects_series = |matcher: &Matcher| {
                narrowing.contains(&matcher)
                    || has_matcher(all, matcher)
                    || bounds.iter().any(|other| !other.matchers.contains(matcher))
            };
            let bucket = Self::new(bound, all, selects_series);

            match buckets.iter_mut().find(|known| known.count == bucket.count) {
                Some(known) if has_alternatives(good) => known.bounds.extend(bucket.bounds),
                _ => buckets.push(bucket),
            }
        }
        buckets
    }

    fn new(bound: &Selector, all: &Expr, selects_series: impl Fn(&Matcher) -> bool) -> Self {
        let shared_matchers =
            |count: &&Selector| count.matchers.iter().filter(|own| bound.matchers.contains(own)).count();
        let counts = counters(all).into_iter().filter(|count| is_same_histogram(count, bound));
        let count = counts.max_by_key(shared_matchers);

        let of_count = count.iter().flat_map(|count| &count.matchers);
        let mut series: Vec<Matcher> = Vec::new();
        for matcher in bound.matchers.iter().filter(|matcher| selects_series(matcher)).chain(of_count) {
            if !is_name_or_bound(matcher) && !series.contains(matcher) {
                series.push(matcher.clone());
            }
        }
        let of_series = |selector: &Selector| {
            let own = selector.matchers.iter().filter(|matcher| is_name_or_bound(matcher));
            Selector { matchers: series.iter().chain(own).cloned().collect(), ..selector.clone() }
        };

        let mut highest = bound.clone();
        for matcher in highest.matchers.iter_mut().filter(|matcher| matcher.name() == BOUND_LABEL) {
            *matcher = Matcher::equal(BOUND_LABEL, "+Inf");
        }
        let is_subtracted_from_count = count.is_some();
        let count = of_series(count.unwrap_or(&highest));
        let mut eligible = count.clone();
        let of_good =
            bound.matchers.iter().filter(|matcher| !is_name_or_bound(matcher) && !series.contains(matcher));
        eligible.matchers.extend(of_good.cloned());

        Self {
            bounds: vec![of_series(bound)],
            count,
            eligible,
            highest: of_series(&highest),
            is_subtracted_from_count,
        }
    }

    /// Whether the series of `selector` are left out while they lack it.
    pub(super) fn applies_to(&self, selector: &Selector) -> bool {
        self.is_subtracted_from_count && is_same_histogram(selector, &self.count)
    }

    /// An expression for the series that lack it in a part of the window. A single sample may not have arrived yet.
    pub(super) fn incomplete_series(&self, window_ms: i64) -> String {
        let samples = |selector| over_time("count_over_time", selector, window_ms, 0);
        let of_bounds: String = self.bounds.iter().map(|bound| format!(" or -{}", samples(bound))).collect();
        format!("sum without ({BOUND_LABEL}) ({}{of_bounds}) > 1", samples(&self.count))
    }

    /// The same for the counted window, in which a single sample at either end matters.
    pub(super) fn lacking_series(&self) -> String {
        let lacks = |series: &dyn Fn(&Selector) -> String| {
            let selectors: Vec<String> =
                std::iter::once(&self.count).chain(&self.bounds).map(series).collect();
            selectors.join(&format!(" unless ignoring ({BOUND_LABEL}) "))
        };
        let at_start =
            lacks(&|selector| over_time("present_over_time", selector, COUNTED_WINDOW, COUNTED_WINDOW));
        let lacking =
            format!("{} or {at_start} or {}", lacks(&instant_text), self.incomplete_series(COUNTED_WINDOW));
        format!("(({lacking}) and ignoring ({BOUND_LABEL}) ({}))", self.series_needing_bucket())
    }

    /// An expression for the series whose events are unknown without the bucket.
    fn series_needing_bucket(&self) -> String {
        let recent = |selector| over_time("present_over_time", selector, 2 * COUNTED_WINDOW, 0);
        let samples = |bound| format!("{} > 1", over_time("count_over_time", bound, COUNTED_WINDOW, 0));
        let bounds: Vec<String> = self.bounds.iter().map(samples).collect();

        // If relabeling has given the buckets other labels than their counts, a count without a match proves nothing.
        let unpaired =
            format!("({}) unless ignoring ({BOUND_LABEL}) {}", bounds.join(" or "), recent(&self.count));
        format!("{} unless on () ({unpaired}) or {}", recent(&self.eligible), recent(&self.highest))
    }
}

pub(super) fn is_bucket(selector: &Selector) -> bool {
    selector.matchers.iter().any(|matcher| matcher.name() == BOUND_LABEL)
}

pub(super) fn is_same_histogram(one: &Selector, other: &Selector) -> bool {
    histogram_name(one).is_some_and(|name| histogram_name(other) == Some(name))
}

fn histogram_name(selector: &Selector) -> Option<&str> {
    let name = selector.matchers.iter().find(|matcher| matcher.name() == NAME_LABEL)?.value();
    name.strip_suffix("_bucket").or_else(|| name.strip_suffix("_count"))
}

fn is_name_or_bound(matcher: &Matcher) -> bool {
    matches!(matcher.name(), NAME_LABEL | BOUND_LABEL)
}

fn has_alternatives(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op == BinaryOp::Or)
        || expr.children().into_iter().any(has_alternatives)
}
