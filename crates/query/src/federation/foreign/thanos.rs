//! Restores the staleness markers of Thanos's series. A range selector omits them, so a series that has ended would stay
//! visible for the lookback delta, and count twice next to its successor.
//!
//! Where samples stop, a second query finds out whether the series is stale there or merely has a gap.

use std::collections::HashMap;

use model::seam::{SelectRequest, SeriesData};
use model::{Failure, Labels, StepGrid};

use super::json::{invalid_response, selector};
use super::raw::Selection;
use super::session::Session;

/// For how long after a sample a marker is looked for, ms.
const WINDOW_MS: i64 = 300_000;
const MIN_STEP_MS: i64 = 15_000;
/// Below Thanos's limit of 11,000.
const MAX_STEPS: i64 = 10_000;

/// A time without samples in which one was due.
struct Gap {
    /// The timestamp of the sample before it.
    after: i64,
    /// Its last millisecond.
    until: i64,
    /// When the next sample was due, if the interval is known.
    due: Option<i64>,
}

/// The gaps of `data`, including one at the end of a range that lasts until `end`.
fn gaps(data: &SeriesData, end: i64) -> impl Iterator<Item = Gap> {
    data.stamps.iter().enumerate().filter_map(move |(at, &after)| {
        let interval = at.checked_sub(1).map(|before| after - data.stamps[before]);
        let next = data.stamps.get(at + 1);
        let is_gap = match (interval, next) {
            (Some(interval), Some(next)) => next - after > interval + interval / 2,
            (Some(interval), None) => end - after >= interval,
            (None, Some(next)) => {
                data.stamps.get(at + 2).is_none_or(|third| next - after > 2 * (third - next))
            }
            (None, None) => end > after,
        };
        let until = next.map_or(end, |next| next - 1);
        is_gap.then(|| Gap { after, until, due: interval.map(|interval| after + interval) })
    })
}

/// Evaluation times that cover the beginning of every gap; `None` without gaps.
fn grid_over_gaps(all: &[SeriesData], end: i64) -> Option<StepGrid> {
    let spans = all.iter().flat_map(|data| gaps(data, end));
    let spans = spans.map(|gap| (gap.after + 1, gap.until.min(gap.after + WINDOW_MS - 1)));
    let (first, last) = spans.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))?;

    // It ends at `last`, which is the time of an instant query.
    let step = MIN_STEP_MS.max((last - first) / MAX_STEPS + 1);
    Some(StepGrid::range(last - (last - first) / step * step, last, step))
}

/// Adds a marker to each gap of `data` that contains one of the ascending `stale_times`.
fn add_markers(data: &mut SeriesData, stale_times: &[i64], end: i64) {
    let mut markers = SeriesData::default();
    for gap in gaps(data, end) {
        let first_inside = stale_times.get(stale_times.partition_point(|time| *time <= gap.after));
        if let Some(&time) = first_inside.filter(|time| **time <= gap.until) {
            markers.stamps.push(gap.due.map_or(time, |due| due.min(time)));
            markers.values.push(model::stale_nan());
        }
    }
    data.join(&markers);
}

impl Session<'_> {
    pub(super) async fn select_from_thanos(&self, request: &SelectRequest) -> Result<Selection, Failure> {
        let (mut all, charge) = self.query_samples(request).await?;
        if let Some(grid) = grid_over_gaps(&all, request.range.until) {
            let stale_times = self.stale_times(request, grid).await?;
            for data in &mut all {
                if let Some(times) = stale_times.get(&data.labels) {
                    add_markers(data, times, request.range.until);
                }
            }
        }
        Ok(self.selection(all, charge))
    }

    /// For each series of each replica, the times of `grid` at which it has a recent sample but no value.
    async fn stale_times(
        &self,
        request: &SelectRequest,
        grid: StepGrid,
    ) -> Result<HashMap<Labels, Vec<i64>>, Failure> {
        let selector = selector(&request.matchers);
        let query = format!("last_over_time({selector}[{WINDOW_MS}ms]) unless {selector}");
        let mut fields = self.replica_fields();
        fields.push(("lookback_delta", format!("{WINDOW_MS}ms")));
        let parsed = self.evaluate(query, grid, fields).await?;

        let mut all = HashMap::new();
        for series in parsed.data.result {
            let labels = Labels::from_pairs(&series.metric).map_err(invalid_response)?;
            all.insert(labels, series.floats().map(|(time, _)| time).collect());
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use formats::import::is_stale_at;

    use super::*;

    fn series(seconds: &[i64]) -> SeriesData {
        let stamps = seconds.iter().map(|second| second * 1_000).collect();
        SeriesData { stamps, values: vec![1.0; seconds.len()], ..SeriesData::default() }
    }

    #[test]
    fn regular_series_need_no_second_query() {
        assert!(grid_over_gaps(&[series(&[0, 15, 30, 45])], 59_000).is_none());
        assert_eq!(grid_over_gaps(&[series(&[0, 15, 30, 45])], 100_500).unwrap().end(), 100_500);
    }

    #[test]
    fn only_gaps_in_which_the_series_is_stale_get_a_marker() {
        let mut data = series(&[0, 15, 30, 200, 215, 230, 400, 415]);
        add_markers(&mut data, &[20_000, 260_000, 275_000, 440_000], 500_000);

        let markers = (0..data.stamps.len()).filter(|at| is_stale_at(&data, *at));
        assert_eq!(markers.map(|at| data.stamps[at]).collect::<Vec<_>>(), [245_000, 430_000]);
    }
}
