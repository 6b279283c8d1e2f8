//! The results of a range query on one server, and their differences from the results of another
//! server.
//!
//! Replicas scrape at different times. A point therefore also counts as equal if it lies between
//! the other server's values shortly before and after it, and it does not count as missing if the
//! other server has a point at one of those times.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use model::number::{format_float, parse_float};
use model::time::format_rfc3339;
use promql::quote::quote_go_string;
use serde_json::Value;

/// The relative tolerance that always applies: the order of floating-point additions differs
/// between servers.
const ROUNDING_TOLERANCE: f64 = 1e-9;

/// The labels of a series in a result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeriesLabels(pub(super) BTreeMap<String, String>);

impl fmt::Display for SeriesLabels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let others = self
            .0
            .iter()
            .filter(|(name, _)| *name != model::METRIC_NAME);
        let pairs: Vec<String> = others
            .map(|(name, value)| format!("{name}={}", quote_go_string(value)))
            .collect();
        write!(
            f,
            "{}{{{}}}",
            self.0.get(model::METRIC_NAME).map_or("", String::as_str),
            pairs.join(", ")
        )
    }
}

/// A label that is removed from query results before they are compared: always, or only if it has
/// the given `value`.
#[derive(Clone, Debug)]
pub(super) struct IgnoredLabel {
    name: String,
    value: Option<String>,
}

impl IgnoredLabel {
    pub(super) fn with_value(name: &str, value: &str) -> Self {
        Self {
            name: name.to_owned(),
            value: Some(value.to_owned()),
        }
    }
}

impl From<String> for IgnoredLabel {
    fn from(text: String) -> Self {
        match text.split_once('=') {
            Some((name, value)) => Self::with_value(name, value),
            None => Self {
                name: text,
                value: None,
            },
        }
    }
}

/// The maximum difference between values that count as equal.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    pub(super) relative: f64,
    pub(super) absolute: f64,
}

impl Tolerance {
    fn is_within_tolerance(self, a: f64, b: f64) -> bool {
        if !a.is_finite() || !b.is_finite() {
            return a == b || a.is_nan() && b.is_nan();
        }
        (a - b).abs()
            <= self
                .absolute
                .max(self.relative.max(ROUNDING_TOLERANCE) * a.abs().max(b.abs()))
    }

    /// Whether `value` is within the tolerance of one of the `others`, or lies between two of them.
    fn is_near_or_between_values(self, value: f64, others: &[f64]) -> bool {
        let finite = || others.iter().filter(|other| other.is_finite());
        others
            .iter()
            .any(|other| self.is_within_tolerance(value, *other))
            || finite().any(|other| *other < value) && finite().any(|other| *other > value)
    }
}

#[derive(Debug)]
enum Point {
    Float(f64),
    /// The count, the sum and the bucket counts of a native histogram, keyed by `count`, `sum` or a
    /// name for the bucket.
    Histogram(BTreeMap<String, f64>),
}

impl Point {
    fn parse_histogram(json: &Value) -> Option<Self> {
        let mut parts = BTreeMap::from([
            ("count".to_owned(), parse_float_string(&json["count"])?),
            ("sum".to_owned(), parse_float_string(&json["sum"])?),
        ]);
        for bucket in json["buckets"].as_array().into_iter().flatten() {
            // Round the bucket boundaries, because each server computes them and may get slightly
            // different values.
            let name = format!(
                "bucket {:.6e} to {:.6e}",
                parse_float_string(&bucket[1])?,
                parse_float_string(&bucket[2])?
            );
            *parts.entry(name).or_default() += parse_float_string(&bucket[3])?;
        }
        Some(Self::Histogram(parts))
    }

    /// Returns the names of the compared components of the point: the count, sum and buckets of a
    /// histogram, or one empty name for a float.
    fn component_names(&self) -> Vec<&str> {
        match self {
            Self::Float(_) => vec![""],
            Self::Histogram(parts) => parts.keys().map(String::as_str).collect(),
        }
    }

    /// Returns the value of the component `name` of the point, which is 0 for an absent bucket.
    /// Returns `None` if `name` is a histogram component and the point is a float, or vice versa.
    fn float_or_histogram_field(&self, name: &str) -> Option<f64> {
        match self {
            Self::Float(value) => name.is_empty().then_some(*value),
            Self::Histogram(parts) => {
                (!name.is_empty()).then(|| parts.get(name).copied().unwrap_or(0.0))
            }
        }
    }
}

fn parse_float_string(json: &Value) -> Option<f64> {
    parse_float(json.as_str()?).ok()
}

/// The points of one series in a range query result, by timestamp.
#[derive(Debug, Default)]
struct Series {
    points: BTreeMap<i64, Point>,
    /// The points evaluated slightly earlier and later (by the time tolerance), keyed by the
    /// unshifted timestamp at which they are compared.
    nearby: BTreeMap<i64, Vec<Point>>,
}

impl Series {
    fn points_within_time_tolerance(&self, time: i64) -> impl Iterator<Item = &Point> {
        self.points
            .get(&time)
            .into_iter()
            .chain(self.nearby.get(&time).into_iter().flatten())
    }
}

/// The series of a range query result. They are keyed by their compared labels and then by all
/// labels, because several series may differ only in ignored labels.
#[derive(Debug, Default)]
pub(super) struct RangeResults(BTreeMap<SeriesLabels, BTreeMap<SeriesLabels, Series>>);

impl RangeResults {
    /// Parses the `data` of a range query response and subtracts `shift` from its timestamps.
    /// Returns `None` if it is not a valid matrix.
    pub(super) fn parse(data: &Value, shift: i64, ignored: &[IgnoredLabel]) -> Option<Self> {
        if data["resultType"] != "matrix" {
            return None;
        }

        let mut results = Self::default();
        for json in data["result"].as_array().into_iter().flatten() {
            let all_labels: BTreeMap<String, String> =
                serde_json::from_value(json["metric"].clone()).ok()?;
            let mut compared = all_labels.clone();
            compared.retain(|name, value| {
                !ignored.iter().any(|label| {
                    label.name == *name && label.value.as_ref().is_none_or(|only| only == value)
                })
            });

            let series = results
                .0
                .entry(SeriesLabels(compared))
                .or_default()
                .entry(SeriesLabels(all_labels))
                .or_default();
            for pair in ["values", "histograms"]
                .into_iter()
                .filter_map(|key| json[key].as_array())
                .flatten()
            {
                let point = if pair[1].is_object() {
                    Point::parse_histogram(&pair[1])?
                } else {
                    Point::Float(parse_float_string(&pair[1])?)
                };
                series.points.insert(
                    ((pair[0].as_f64()? * 1000.0).round() as i64).checked_sub(shift)?,
                    point,
                );
            }
        }
        Some(results)
    }

    /// Whether the result has no points at the compared timestamps. Time-shifted points do not
    /// count.
    pub(super) fn is_empty(&self) -> bool {
        self.0
            .values()
            .flat_map(BTreeMap::values)
            .all(|series| series.points.is_empty())
    }

    /// Adds the results of the same query, evaluated slightly earlier or later, as nearby points
    /// for the time tolerance.
    pub(super) fn add_time_shifted_points(&mut self, other: Self) {
        for (compared, group) in other.0 {
            let existing = self.0.entry(compared).or_default();
            for (all_labels, series) in group {
                let nearby = &mut existing.entry(all_labels).or_default().nearby;
                series
                    .points
                    .into_iter()
                    .for_each(|(time, point)| nearby.entry(time).or_default().push(point));
            }
        }
    }

    fn series_with_labels(&self, labels: &SeriesLabels) -> Vec<&Series> {
        self.0
            .get(labels)
            .into_iter()
            .flat_map(BTreeMap::values)
            .collect()
    }
}

/// A difference between the results of the two servers for one series.
#[derive(Debug)]
pub(super) struct Difference {
    pub(super) series: SeriesLabels,
    /// The name of the server that has the series, if the other one lacks it.
    pub(super) only_on: Option<&'static str>,
    pub(super) text: String,
}

/// Returns all differences between two query results. Series that one server lacks are listed
/// first.
pub(super) fn diff_range_query_results(
    old: &RangeResults,
    new: &RangeResults,
    tolerance: Tolerance,
) -> Vec<Difference> {
    let mut differences = Vec::new();
    for labels in old.0.keys().chain(new.0.keys()).collect::<BTreeSet<_>>() {
        let old = old.series_with_labels(labels);
        let mut new = new.series_with_labels(labels);
        if old
            .iter()
            .chain(&new)
            .all(|series| series.points.is_empty())
        {
            continue;
        }

        let mut add = |only_on, text| {
            differences.push(Difference {
                series: labels.clone(),
                only_on,
                text,
            })
        };
        match (old.len(), new.len()) {
            (_, 0) => add(Some("old"), "missing on the new server".to_owned()),
            (0, _) => add(Some("new"), "missing on the old server".to_owned()),
            (on_old, on_new) if on_old != on_new => {
                add(
                    None,
                    format!(
                        "{on_old} series on the old server and {on_new} on the new one differ only in ignored labels"
                    ),
                );
            }
            _ => {
                let mut unmatched = Vec::new();
                for series in old {
                    match new.iter().position(|other| {
                        describe_point_differences(series, other, tolerance).is_empty()
                    }) {
                        Some(index) => drop(new.remove(index)),
                        None => unmatched.push(series),
                    }
                }
                let texts = unmatched
                    .into_iter()
                    .zip(new)
                    .flat_map(|(old, new)| describe_point_differences(old, new, tolerance));
                texts.for_each(|text| add(None, text));
            }
        }
    }

    differences.sort_by_key(|difference| difference.only_on.is_none());
    differences
}

fn describe_point_differences(old: &Series, new: &Series, tolerance: Tolerance) -> Vec<String> {
    let mut texts = Vec::new();
    for (present_in, missing_in, server_name) in [(old, new, "new"), (new, old, "old")] {
        let missing: Vec<i64> = present_in
            .points
            .keys()
            .copied()
            .filter(|time| {
                missing_in
                    .points_within_time_tolerance(*time)
                    .next()
                    .is_none()
            })
            .collect();
        if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
            let first = format_rfc3339(*first);
            let last = format_rfc3339(*last);
            texts.push(format!(
                "{} of {} points are missing on the {server_name} server, from {first} to {last}",
                missing.len(),
                present_in.points.len()
            ));
        }
    }

    let mut compared = 0;
    let mut unequal = Vec::new();
    for (&time, a) in &old.points {
        let Some(b) = new.points.get(&time) else {
            continue;
        };
        compared += 1;
        let agrees_with = |point: &Point, other: &Series, part: &str| {
            let others: Vec<f64> = other
                .points_within_time_tolerance(time)
                .filter_map(|point| point.float_or_histogram_field(part))
                .collect();
            point
                .float_or_histogram_field(part)
                .is_some_and(|value| tolerance.is_near_or_between_values(value, &others))
        };
        let mut parts = a.component_names().into_iter().chain(b.component_names());
        unequal.extend(
            parts
                .find(|part| !agrees_with(a, new, part) && !agrees_with(b, old, part))
                .map(|part| (time, part, a, b)),
        );
    }

    if let Some((time, part, a, b)) = unequal.first() {
        let values = match (
            a.float_or_histogram_field(part),
            b.float_or_histogram_field(part),
        ) {
            (Some(a), Some(b)) => {
                format!("{part} old {}, new {}", format_float(a), format_float(b))
            }
            _ => "a float on one server, a histogram on the other".to_owned(),
        };
        texts.push(format!(
            "{} of {compared} points differ, first at {}: {}",
            unequal.len(),
            format_rfc3339(*time),
            values.trim_start()
        ));
    }
    texts
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PERCENT: Tolerance = Tolerance {
        relative: 0.01,
        absolute: 0.0,
    };

    /// Builds a range query result with one series per tuple. A tuple has the value of the label
    /// `replica`, which comparisons ignore, and the space-separated sample values, one per second,
    /// with `_` for a missing point.
    fn build_range_query_results(series: &[(&str, &str)]) -> RangeResults {
        let series = series.iter().map(|(replica, values)| {
            let values: Vec<_> = values
                .split(' ')
                .enumerate()
                .filter(|(_, value)| *value != "_")
                .collect();
            json!({"metric": {"replica": replica}, "values": values})
        });
        let data = json!({"resultType": "matrix", "result": series.collect::<Vec<_>>()});
        RangeResults::parse(&data, 0, &["replica".to_owned().into()]).unwrap()
    }

    fn describe_query_result_differences(old: &RangeResults, new: &RangeResults) -> Vec<String> {
        diff_range_query_results(old, new, PERCENT)
            .into_iter()
            .map(|difference| difference.text)
            .collect()
    }

    #[test]
    fn query_comparison_treats_values_within_the_tolerance_as_equal() {
        for (old, new, is_equal) in [
            ("100", "101", true),
            ("100", "102", false),
            ("NaN", "NaN", true),
            ("NaN", "1", false),
            ("+Inf", "+Inf", true),
            ("+Inf", "1e308", false),
            ("+Inf", "-Inf", false),
            ("0", "1e-12", false),
        ] {
            assert_eq!(
                describe_query_result_differences(
                    &build_range_query_results(&[("a", old)]),
                    &build_range_query_results(&[("b", new)])
                )
                .is_empty(),
                is_equal,
                "{old} {new}"
            );
        }
        assert!(
            Tolerance {
                relative: 0.0,
                absolute: 0.5
            }
            .is_within_tolerance(0.0, 0.5)
        );
    }

    #[test]
    fn query_comparison_tolerates_time_shifts_but_not_gaps_or_different_values() {
        let old = build_range_query_results(&[("a", "10 20 30 40 50")]);
        let mut new = build_range_query_results(&[("b", "_ 15 60 _ _")]);
        new.add_time_shifted_points(build_range_query_results(&[("b", "_ 5 50 _ _")]));
        new.add_time_shifted_points(build_range_query_results(&[("b", "15 25 70 _ _")]));
        assert_eq!(
            describe_query_result_differences(&old, &new),
            [
                "2 of 5 points are missing on the new server, from 1970-01-01T00:00:03Z to 1970-01-01T00:00:04Z",
                "1 of 2 points differ, first at 1970-01-01T00:00:02Z: old 30, new 60"
            ]
        );
    }

    #[test]
    fn query_comparison_does_not_merge_series_that_differ_only_in_ignored_labels() {
        let two = build_range_query_results(&[("a", "1"), ("b", "2")]);
        assert!(
            describe_query_result_differences(
                &two,
                &build_range_query_results(&[("c", "2"), ("d", "1")])
            )
            .is_empty()
        );
        assert_eq!(
            describe_query_result_differences(
                &two,
                &build_range_query_results(&[("c", "1"), ("d", "1")])
            )
            .len(),
            1
        );
        assert!(
            describe_query_result_differences(&build_range_query_results(&[("a", "1")]), &two)[0]
                .starts_with("1 series on the old server and 2")
        );
    }

    #[test]
    fn query_comparison_compares_histograms_by_bucket() {
        let histogram = |low: &str, high: &str| {
            let value = json!({"count": "3", "sum": "5", "buckets": [[0, "1", "2", low], [0, "2", "4", high]]});
            let data = json!({"resultType": "matrix", "result": [{"metric": {}, "histograms": [[0, value]]}]});
            RangeResults::parse(&data, 0, &[]).unwrap()
        };
        assert!(
            describe_query_result_differences(&histogram("1", "2"), &histogram("1", "2"))
                .is_empty()
        );
        assert!(
            describe_query_result_differences(&histogram("1", "2"), &histogram("2", "1"))[0]
                .ends_with("old 1, new 2")
        );
        assert!(
            describe_query_result_differences(
                &histogram("1", "2"),
                &build_range_query_results(&[("a", "3")])
            )[0]
            .ends_with("a histogram on the other")
        );
    }
}
