//! Detects expired or deleted input samples of an SLO, which a recomputation of its error counts
//! would mistake for a time without errors.
//!
//! The number of series of each of the SLO's selectors is recorded next to its event and error
//! counts. Delayed samples can only raise that number, so finding fewer series later means that
//! some are gone. The selector is stored in a label, so this also works after the SLO's queries
//! were edited.

use model::{Failure, Labels, MatchOp, Matcher, StepGrid, TimeRange};
use promql::{ExprKind, ParseOptions};

use super::counting::COUNTED_WINDOW;
use super::indicator::TOTAL_QUERY;
use super::recompute::{SAMPLE_REACH, Store, series_values_at_query_steps};
use super::rules::{QUERY_LABEL, SELECTOR_LABEL};
use super::{DAY, MINUTE};

/// Returns an expression for the number of series of `selector` in a window.
pub(super) fn build_series_count_query(selector: &str, window_ms: i64) -> String {
    format!(
        "count(present_over_time({selector}[{}]))",
        model::time::format_duration(window_ms)
    )
}

/// Returns, for each query step, whether a selector of the SLO now matches fewer series than it did
/// originally, according to the recorded `series_counts`. At steps recorded before an edit of the
/// SLO's queries, only selectors of failed events that may overlap a current one (`errors`) are
/// considered.
pub(super) async fn find_slo_steps_with_missing_series(
    store: &dyn Store,
    series_counts: &str,
    errors: &[Vec<Matcher>],
    is_same_revision: &[bool],
    grid: StepGrid,
) -> Result<Vec<bool>, Failure> {
    // A lost sample also affects later query steps whose range windows contain it, so start the
    // search for missing series before the first step.
    let reach = (SAMPLE_REACH / MINUTE) as usize;
    let wider = StepGrid::for_range_query(grid.start - SAMPLE_REACH, grid.last_step_time(), MINUTE);

    let mut is_lost = vec![false; grid.count];
    for series in store.query_local_cluster(series_counts, wider).await? {
        let Some((selector, matchers)) = parse_selector_label(&series.labels) else {
            continue;
        };
        let has_errors = series.labels.get(QUERY_LABEL) != Some(TOTAL_QUERY)
            && errors
                .iter()
                .any(|errors| selectors_may_overlap(errors, &matchers));

        // Count the current series over a doubled window, because the recorded count that a query
        // step returns may have been computed up to one lookback delta earlier.
        let current = store
            .query_range_in_slo_scope(
                &build_series_count_query(selector, 2 * COUNTED_WINDOW),
                wider,
            )
            .await?;
        let current = current.first().map_or_else(
            || vec![None; wider.count],
            |current| series_values_at_query_steps(current, wider),
        );
        let recorded = series_values_at_query_steps(&series, wider);
        for step in (0..grid.count).filter(|step| has_errors || is_same_revision[*step]) {
            is_lost[step] |=
                (step..=step + reach).any(|earlier| current[earlier] < recorded[earlier]);
        }
    }
    Ok(is_lost)
}

/// Parses the selector label of a recorded series count. Returns `None` for a series that no SLO
/// has recorded.
fn parse_selector_label(labels: &Labels) -> Option<(&str, Vec<Matcher>)> {
    let text = labels.get(SELECTOR_LABEL)?;
    match promql::parse(text, &ParseOptions::default()).ok()?.kind {
        ExprKind::Selector(selector) => Some((text, selector.matchers)),
        _ => None,
    }
}

/// Returns `false` if one selector requires a label value that the other rules out.
fn selectors_may_overlap(left: &[Matcher], other: &[Matcher]) -> bool {
    let rules_out = |required: &Matcher, other: &Matcher| {
        required.match_op() == MatchOp::Equal
            && required.name() == other.name()
            && !other.matches(required.value())
    };
    !left.iter().any(|left| {
        other
            .iter()
            .any(|other| rules_out(left, other) || rules_out(other, left))
    })
}

/// Returns the start of the first day in `range` with samples of `selectors`, but only if the SLO's
/// request series (`traffic`) have samples before that day. The search is by day because retention
/// deletes whole days.
pub(super) async fn first_sample_day_if_slo_traffic_began_earlier(
    store: &dyn Store,
    selectors: &[Vec<Matcher>],
    traffic: &[Vec<Matcher>],
    range: TimeRange,
) -> Result<Option<i64>, Failure> {
    if selectors.is_empty()
        || traffic.is_empty()
        || !store.may_have_samples(selectors.to_vec(), range).await?
    {
        return Ok(None);
    }

    let before = |time: i64| TimeRange {
        after: range.after,
        until: time - 1,
    };
    let mut day = range.after.div_euclid(DAY) * DAY;
    while day + DAY <= range.until
        && !store
            .may_have_samples(selectors.to_vec(), before(day + DAY))
            .await?
    {
        day += DAY;
    }

    let has_older_traffic = day > range.after
        && store
            .may_have_samples(traffic.to_vec(), before(day))
            .await?;
    Ok(has_older_traffic.then_some(day))
}
