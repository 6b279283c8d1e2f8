//! Notices that samples have expired or were deleted, which a recount would take for a time without errors.
//!
//! The number of series of each selector is recorded next to the counts. Delayed samples can only raise it, so finding fewer
//! series later means that some are gone. The selector is a label, so this also works after the queries were edited.

use model::{Failure, Labels, MatchOp, Matcher, StepGrid, TimeRange};
use promql::{ExprKind, ParseOptions};

use super::counting::COUNTED_WINDOW;
use super::history::{SAMPLE_REACH, Store, column};
use super::indicator::TOTAL_QUERY;
use super::rules::{QUERY_LABEL, SELECTOR_LABEL};
use super::{DAY, MINUTE};

/// An expression for the number of series of `selector` in a window.
pub(super) fn count_series(selector: &str, window_ms: i64) -> String {
    format!("count(present_over_time({selector}[{}]))", model::time::format_duration(window_ms))
}

/// For each step, whether a selector has lost series since their numbers were recorded in the series `numbers`. Where other
/// queries have counted, only the selectors of errors matter that can match the same series as one of `errors`.
pub(super) async fn steps_with_lost_series(
    store: &dyn Store,
    numbers: &str,
    errors: &[Vec<Matcher>],
    is_own: &[bool],
    grid: StepGrid,
) -> Result<Vec<bool>, Failure> {
    // The windows after a loss lack their beginning.
    let reach = (SAMPLE_REACH / MINUTE) as usize;
    let wider = StepGrid::range(grid.start - SAMPLE_REACH, grid.end(), MINUTE);

    let mut is_lost = vec![false; grid.count];
    for series in store.read_local(numbers, wider).await? {
        let Some((selector, matchers)) = selector_of(&series.labels) else { continue };
        let has_errors = series.labels.get(QUERY_LABEL) != Some(TOTAL_QUERY)
            && errors.iter().any(|errors| may_overlap(errors, &matchers));

        // A step can see a number that was recorded up to one lookback earlier.
        let found = store.evaluate(&count_series(selector, 2 * COUNTED_WINDOW), wider).await?;
        let found = found.first().map_or_else(|| vec![None; wider.count], |found| column(found, wider));
        let recorded = column(&series, wider);
        for step in (0..grid.count).filter(|step| has_errors || is_own[*step]) {
            is_lost[step] |= (step..=step + reach).any(|earlier| found[earlier] < recorded[earlier]);
        }
    }
    Ok(is_lost)
}

/// `None` for a series that no SLO has recorded.
fn selector_of(labels: &Labels) -> Option<(&str, Vec<Matcher>)> {
    let text = labels.get(SELECTOR_LABEL)?;
    match promql::parse(text, &ParseOptions::default()).ok()?.kind {
        ExprKind::Selector(selector) => Some((text, selector.matchers)),
        _ => None,
    }
}

/// False if one requires a value of a label that the other rules out.
fn may_overlap(one: &[Matcher], other: &[Matcher]) -> bool {
    let rules_out = |required: &Matcher, other: &Matcher| {
        required.op() == MatchOp::Equal && required.name() == other.name() && !other.matches(required.value())
    };
    !one.iter().any(|one| other.iter().any(|other| rules_out(one, other) || rules_out(other, one)))
}

/// The start of the first day of `range` with samples of `selectors`, if `traffic` has older ones. Whole days expire.
pub(super) async fn first_day_after_traffic(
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

    let before = |time: i64| TimeRange { after: range.after, until: time - 1 };
    let mut day = range.after.div_euclid(DAY) * DAY;
    while day + DAY <= range.until && !store.may_have_samples(selectors.to_vec(), before(day + DAY)).await? {
        day += DAY;
    }
    let has_older_traffic =
        day > range.after && store.may_have_samples(traffic.to_vec(), before(day)).await?;
    Ok(has_older_traffic.then_some(day))
}
