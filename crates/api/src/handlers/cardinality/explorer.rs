//! The cardinality explorer (`/api/v1/status/cardinality`), which compares a day with the day
//! before, for the web UI and `isobar tsdb analyze`.

use std::collections::HashMap;

use axum::extract::State;
use axum::response::Response;
use model::seam::{CardinalityReport, CardinalityRequest};
use model::time::{format_rfc3339, parse_rfc3339};
use model::{METRIC_NAME, Matcher, TimeRange};
use serde_json::{Value, json};

use super::reads::ReadsByName;
use super::{
    DAY_MS, count_series, parse_row_limit, series_count_request, suggestions,
    top_names_by_descending_rank,
};
use crate::error::ApiError;
use crate::http::body::success_with_warnings;
use crate::http::offload::run_on_query_thread;
use crate::params::Params;
use crate::state::SharedState;

#[derive(Clone, Copy, PartialEq)]
enum SortOrder {
    Growth,
    Series,
    Disk,
}

struct DayComparison {
    day: CardinalityReport,
    previous: CardinalityReport,
    reads: ReadsByName,
    matchers: Vec<Matcher>,
    order: SortOrder,
    limit: usize,
}

pub(super) async fn explore_cardinality(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let start = match params.get("date") {
        "" => state.clock.now_ms().div_euclid(DAY_MS) * DAY_MS,
        date => parse_rfc3339(&format!("{date}T00:00:00Z")).ok_or_else(|| {
            ApiError::invalid_parameter("date", "must be a day such as 2026-01-31")
        })?,
    };
    let order = match params.get("sort") {
        "" | "growth" => SortOrder::Growth,
        "series" => SortOrder::Series,
        "disk" => SortOrder::Disk,
        _ => {
            return Err(ApiError::invalid_parameter(
                "sort",
                "must be growth, series or disk",
            ));
        }
    };
    let limit = parse_row_limit(&params)?;
    let focus = Some(params.get("label").to_owned()).filter(|name| !name.is_empty());

    let previous_day = CardinalityRequest {
        count_by: vec![METRIC_NAME.into(), "job".into()],
        with_labels: true,
        ..series_count_request(
            &state,
            &params,
            TimeRange::from_inclusive_bounds(start - DAY_MS, start - 1),
        )?
    };
    let range = TimeRange::from_inclusive_bounds(start, start + DAY_MS - 1);
    let selected = CardinalityRequest {
        range,
        with_bytes: true,
        focus,
        ..previous_day.clone()
    };

    let mut comparison = DayComparison {
        day: count_series(&state, selected.clone()).await?,
        previous: count_series(&state, previous_day).await?,
        reads: ReadsByName::collect_metric_reads(&state, &selected.tenant, range).await?,
        matchers: selected.matchers.clone(),
        order,
        limit,
    };

    let warnings = std::mem::take(&mut comparison.reads.warnings);
    let suggestions =
        suggestions::suggest_series_reductions(&state, &selected, &comparison.day).await?;
    let mut data = run_on_query_thread(move || comparison.to_json()).await?;
    (data["date"], data["suggestions"]) = (
        format_rfc3339(start).split('T').next().into(),
        suggestions.into(),
    );
    Ok(success_with_warnings(&warnings, |out| {
        out.push_str(&data.to_string())
    }))
}

fn series_counts_by_label<'r>(
    report: &'r CardinalityReport,
    label: &str,
) -> impl Iterator<Item = (&'r str, u64)> + use<'r> {
    report
        .by_value
        .get(label)
        .into_iter()
        .flatten()
        .map(|(value, series)| (value.as_str(), *series))
}

impl DayComparison {
    fn series_growth_sort_key(&self, now: u64, before: u64) -> i64 {
        if self.order == SortOrder::Growth {
            now as i64 - before as i64
        } else {
            0
        }
    }

    fn metric_disk_bytes(&self, metric: &str) -> u64 {
        self.day.bytes_by_metric.get(metric).copied().unwrap_or(0)
    }

    /// Returns the top values of `label` that pass `filter`, each with the selector that narrows
    /// the view to it.
    fn top_label_values(&self, label: &str, filter: impl Fn(&str) -> bool) -> Value {
        let previous: HashMap<&str, u64> = series_counts_by_label(&self.previous, label).collect();
        let ranked = series_counts_by_label(&self.day, label)
            .filter(|(value, _)| filter(value))
            .map(|(value, series)| {
                let before = previous.get(value).copied().unwrap_or(0);
                let bytes = if self.order == SortOrder::Disk && label == METRIC_NAME {
                    self.metric_disk_bytes(value)
                } else {
                    0
                };
                (
                    value,
                    (
                        self.series_growth_sort_key(series, before),
                        bytes,
                        series,
                        before,
                    ),
                )
            });

        let rows = top_names_by_descending_rank(ranked, self.limit).into_iter().map(
            |(value, (.., series, before))| {
                let mut matchers = self.matchers.clone();
                matchers.retain(|matcher| matcher.name() != label);
                matchers.push(Matcher::equal(label, value));
                let selector = suggestions::format_selector(&matchers);
                let mut row =
                    json!({"name": value, "series": series, "previous": before, "selector": selector});
                if label == METRIC_NAME {
                    (row["bytes"], row["reads"]) =
                        (self.metric_disk_bytes(value).into(), self.reads.metric_read_count(value).0.into());
                } else {
                    row["labelValues"] = self.day.focus.values_by_job.get(value).copied().unwrap_or(0).into();
                }
                row
            },
        );
        rows.collect()
    }

    fn to_json(&self) -> Value {
        let Self {
            day,
            previous,
            reads,
            ..
        } = self;
        let labels = day.labels.iter().map(|(name, &(series, values))| {
            let before = previous.labels.get(name).map_or(0, |(_, values)| *values);
            (
                name.as_str(),
                (
                    self.series_growth_sort_key(values, before),
                    values,
                    before,
                    series,
                ),
            )
        });
        let labels = top_names_by_descending_rank(labels, self.limit).into_iter().map(|(name, (_, values, before, series))| {
            json!({"name": name, "values": values, "previous": before, "series": series})
        });

        let is_unread = |name: &str| reads.metric_read_count(name).0 == 0;
        let unread: Vec<_> = series_counts_by_label(day, METRIC_NAME)
            .filter(|(name, _)| is_unread(name))
            .collect();
        json!({
            "series": day.series,
            "previous": previous.series,
            "bytes": day.bytes_by_metric.values().sum::<u64>(),
            "metrics": self.top_label_values(METRIC_NAME, |_| true),
            "jobs": self.top_label_values("job", |_| true),
            "labels": Value::from_iter(labels),
            "examples": day.focus.examples,
            "unread": {
                "since": format_rfc3339(reads.since / 1000 * 1000),
                "count": unread.len(),
                "series": unread.iter().map(|(_, series)| series).sum::<u64>(),
                "metrics": self.top_label_values(METRIC_NAME, is_unread),
            },
        })
    }
}
