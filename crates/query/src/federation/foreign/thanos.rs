//! Restores the staleness markers of Thanos's series. A range selector omits them, so a series that
//! has ended would stay visible for the lookback delta, and count twice next to its successor.
//!
//! Where samples stop, a second query finds out whether the series is stale there or merely has a
//! gap.

use std::collections::HashMap;

use model::seam::{SelectRequest, SeriesData};
use model::{Failure, Labels, StepGrid};

use super::json::{format_selector, invalid_response_error};
use super::raw::Selection;
use super::session::Session;

/// How long after a sample a staleness marker is searched for, in ms.
const WINDOW_MS: i64 = 300_000;
const MIN_STEP_MS: i64 = 15_000;
/// The maximum number of steps in the staleness query, below Thanos's limit of 11,000.
const MAX_STEPS: i64 = 10_000;

/// A period in which a series lacks an expected sample.
struct Gap {
    /// The timestamp of the series' last sample before the gap.
    after: i64,
    /// The timestamp of the last millisecond of the gap in the series.
    until: i64,
    /// The time at which the next sample was expected, if the sample interval of the series is
    /// known.
    expected_at: Option<i64>,
}

/// Returns the periods in which the series `data` lacks an expected sample, including one between
/// its last sample and `end`.
fn find_sample_gaps_in_series(data: &SeriesData, end: i64) -> impl Iterator<Item = Gap> {
    data.timestamps
        .iter()
        .enumerate()
        .filter_map(move |(index, &after)| {
            let interval = index
                .checked_sub(1)
                .map(|before| after - data.timestamps[before]);
            let next = data.timestamps.get(index + 1);
            let is_gap = match (interval, next) {
                (Some(interval), Some(next)) => next - after > interval + interval / 2,
                (Some(interval), None) => end - after >= interval,
                (None, Some(next)) => data
                    .timestamps
                    .get(index + 2)
                    .is_none_or(|third| next - after > 2 * (third - next)),
                (None, None) => end > after,
            };
            let until = next.map_or(end, |next| next - 1);
            is_gap.then(|| Gap {
                after,
                until,
                expected_at: interval.map(|interval| after + interval),
            })
        })
}

/// Returns evaluation times that cover the beginning of every gap in `series`, or `None` if there
/// are no gaps.
fn query_steps_covering_sample_gaps(series: &[SeriesData], end: i64) -> Option<StepGrid> {
    let spans = series
        .iter()
        .flat_map(|data| find_sample_gaps_in_series(data, end));
    let spans = spans.map(|gap| (gap.after + 1, gap.until.min(gap.after + WINDOW_MS - 1)));
    let (first, last) = spans.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))?;

    // The evaluation times are aligned to end exactly at `last`, which for an instant query is its
    // evaluation time.
    let step = MIN_STEP_MS.max((last - first) / MAX_STEPS + 1);
    Some(StepGrid::for_range_query(
        last - (last - first) / step * step,
        last,
        step,
    ))
}

/// Adds a staleness marker to each gap in the series `data` that contains one of the ascending
/// `stale_times`.
fn insert_staleness_markers_into_gaps(data: &mut SeriesData, stale_times: &[i64], end: i64) {
    let mut markers = SeriesData::default();
    for gap in find_sample_gaps_in_series(data, end) {
        let first_inside = stale_times.get(stale_times.partition_point(|time| *time <= gap.after));
        if let Some(&time) = first_inside.filter(|time| **time <= gap.until) {
            markers
                .timestamps
                .push(gap.expected_at.map_or(time, |due| due.min(time)));
            markers.values.push(model::stale_nan());
        }
    }
    data.merge_samples(&markers);
}

impl Session<'_> {
    pub(super) async fn select_from_thanos(
        &self,
        request: &SelectRequest,
    ) -> Result<Selection, Failure> {
        let (mut series, charge) = self.query_samples(request).await?;
        if let Some(grid) = query_steps_covering_sample_gaps(&series, request.range.until) {
            let stale_times = self
                .query_times_when_series_are_stale(request, grid)
                .await?;
            for data in &mut series {
                if let Some(times) = stale_times.get(&data.labels) {
                    insert_staleness_markers_into_gaps(data, times, request.range.until);
                }
            }
        }
        Ok(self.strip_replica_labels_from_series(series, charge))
    }

    /// Queries Thanos for the times of `grid` at which each series, not deduplicated across
    /// replicas, is stale: it has a recent sample but no current value.
    async fn query_times_when_series_are_stale(
        &self,
        request: &SelectRequest,
        grid: StepGrid,
    ) -> Result<HashMap<Labels, Vec<i64>>, Failure> {
        let selector = format_selector(&request.matchers);
        let query = format!("last_over_time({selector}[{WINDOW_MS}ms]) unless {selector}");
        let mut fields = self.params_disabling_thanos_dedup();
        fields.push(("lookback_delta", format!("{WINDOW_MS}ms")));
        let parsed = self.evaluate_query(query, grid, fields).await?;

        let mut times_by_series = HashMap::new();
        for series in parsed.data.result {
            let labels = Labels::from_pairs(&series.metric).map_err(invalid_response_error)?;
            times_by_series.insert(
                labels,
                series.float_samples().map(|(time, _)| time).collect(),
            );
        }
        Ok(times_by_series)
    }
}

#[cfg(test)]
mod tests {
    use formats::import::is_staleness_marker_at_position;

    use super::*;

    fn series_with_samples_at_seconds(seconds: &[i64]) -> SeriesData {
        let timestamps = seconds.iter().map(|second| second * 1_000).collect();
        SeriesData {
            timestamps,
            values: vec![1.0; seconds.len()],
            ..SeriesData::default()
        }
    }

    #[test]
    fn series_without_gaps_need_no_staleness_query() {
        assert!(
            query_steps_covering_sample_gaps(
                &[series_with_samples_at_seconds(&[0, 15, 30, 45])],
                59_000
            )
            .is_none()
        );
        assert_eq!(
            query_steps_covering_sample_gaps(
                &[series_with_samples_at_seconds(&[0, 15, 30, 45])],
                100_500
            )
            .unwrap()
            .last_step_time(),
            100_500
        );
    }

    #[test]
    fn thanos_series_get_staleness_markers_only_in_gaps_where_they_are_stale() {
        let mut data = series_with_samples_at_seconds(&[0, 15, 30, 200, 215, 230, 400, 415]);
        insert_staleness_markers_into_gaps(
            &mut data,
            &[20_000, 260_000, 275_000, 440_000],
            500_000,
        );

        let markers = (0..data.timestamps.len())
            .filter(|index| is_staleness_marker_at_position(&data, *index));
        assert_eq!(
            markers
                .map(|index| data.timestamps[index])
                .collect::<Vec<_>>(),
            [245_000, 430_000]
        );
    }
}
