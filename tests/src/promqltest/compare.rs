//! Compares a query result with the expectation of an `eval` command in a PromQL test script.

use model::{Histogram, Labels};
use promql::series::SeriesValue;

use super::query_result::{self, MatrixSeries, ResultHistogram, SampleValue, Value};
use super::script::{Eval, ExpectedSeries, MessageMatcher};

/// The allowed relative difference between two floats.
const EPSILON: f64 = 0.000_001;

/// Whether two floats are equal within [`EPSILON`]. NaNs equal each other, but a staleness marker
/// only equals another one.
pub(super) fn almost_equal(a: f64, b: f64) -> bool {
    if model::is_stale(a) || model::is_stale(b) {
        return model::is_stale(a) && model::is_stale(b);
    }
    if (a.is_nan() && b.is_nan()) || a == b {
        return true;
    }

    let sum = a.abs() + b.abs();
    let difference = (a - b).abs();
    if a == 0.0 || b == 0.0 || sum < f64::MIN_POSITIVE {
        return difference < EPSILON * f64::MIN_POSITIVE;
    }
    difference / sum.min(f64::MAX) < EPSILON
}

fn histogram_matches_expected(
    expected: &Histogram,
    actual: &ResultHistogram,
    compare_reset_hint: bool,
) -> bool {
    let actual = match actual {
        ResultHistogram::Complete(actual) => actual,
        ResultHistogram::Json(actual) => {
            let expected =
                query_result::to_json_histogram(&engine::histograms::compacted_histogram(expected));
            let bucket_matches = |e: &(u8, f64, f64, f64), a: &(u8, f64, f64, f64)| {
                e.0 == a.0
                    && almost_equal(e.1, a.1)
                    && almost_equal(e.2, a.2)
                    && almost_equal(e.3, a.3)
            };
            return almost_equal(expected.count, actual.count)
                && almost_equal(expected.sum, actual.sum)
                && expected.buckets.len() == actual.buckets.len()
                && expected
                    .buckets
                    .iter()
                    .zip(&actual.buckets)
                    .all(|(e, a)| bucket_matches(e, a));
        }
    };

    let expected = engine::histograms::compacted_histogram(expected);
    let actual = engine::histograms::compacted_histogram(actual);
    let all_almost_equal = |x: &[f64], y: &[f64]| {
        x.len() == y.len() && x.iter().zip(y).all(|(x, y)| almost_equal(*x, *y))
    };
    let bounds = |h: &Histogram| h.custom_values.as_deref().unwrap_or(&[]).to_vec();

    expected.schema == actual.schema
        && almost_equal(expected.count, actual.count)
        && almost_equal(expected.sum, actual.sum)
        && (!expected.has_custom_buckets() || bounds(&expected) == bounds(&actual))
        && expected.zero_threshold == actual.zero_threshold
        && almost_equal(expected.zero_count, actual.zero_count)
        && expected.negative_spans == actual.negative_spans
        && expected.positive_spans == actual.positive_spans
        && all_almost_equal(&expected.negative_buckets, &actual.negative_buckets)
        && all_almost_equal(&expected.positive_buckets, &actual.positive_buckets)
        && (!compare_reset_hint || expected.reset_hint == actual.reset_hint)
}

fn format_result_histogram(histogram: &ResultHistogram) -> String {
    match histogram {
        ResultHistogram::Complete(h) => format_histogram(h),
        ResultHistogram::Json(json) => format!("{json:?}"),
    }
}

/// Formats a histogram compactly for failure messages.
fn format_histogram(h: &Histogram) -> String {
    format!(
        "schema:{} count:{} sum:{} zero:{}/{} +{:?}{:?} -{:?}{:?} custom:{:?} {:?}",
        h.schema,
        h.count,
        h.sum,
        h.zero_count,
        h.zero_threshold,
        h.positive_spans,
        h.positive_buckets,
        h.negative_spans,
        h.negative_buckets,
        h.custom_values.as_deref().unwrap_or(&[]),
        h.reset_hint
    )
}

fn find_expected_series<'e>(eval: &'e Eval, labels: &Labels) -> Result<&'e ExpectedSeries, String> {
    eval.series
        .iter()
        .rfind(|e| e.labels == *labels)
        .ok_or_else(|| format!("unexpected metric {labels:?} in result"))
}

fn check_no_expected_series_missing(eval: &Eval, found: &[&Labels]) -> Result<(), String> {
    match eval.series.iter().find(|e| !found.contains(&&e.labels)) {
        None => Ok(()),
        Some(e) => Err(format!("expected metric {:?} not found", e.labels)),
    }
}

/// Checks the value of a query against the expectation of `eval`.
pub(super) fn verify_expected_query_value(eval: &Eval, value: &Value) -> Result<(), String> {
    match value {
        Value::Matrix(series) => check_expected_matrix_result(eval, series),
        Value::Vector(samples) => check_expected_vector_result(eval, samples),
        Value::Scalar(value) => match eval.scalar {
            None => Err(format!(
                "expected vector or matrix result, but got scalar {value}"
            )),
            Some(expected) if almost_equal(expected, *value) => Ok(()),
            Some(expected) => Err(format!("expected scalar {expected} but got {value}")),
        },
        Value::String(text) => {
            let expected = eval.string.as_deref().unwrap_or("");
            if expected == text {
                Ok(())
            } else {
                Err(format!("expected string {expected:?} but got {text:?}"))
            }
        }
    }
}

fn check_expected_matrix_result(eval: &Eval, series: &[MatrixSeries]) -> Result<(), String> {
    if eval.ordered {
        return Err("expected ordered result, but query returned a matrix".into());
    }
    if eval.scalar.is_some() {
        return Err("expected scalar result, but got matrix".into());
    }
    if !series.is_sorted_by(|a, b| a.labels <= b.labels) {
        return Err("matrix is not sorted by labels".into());
    }

    for s in series {
        let expected = find_expected_series(eval, &s.labels)?;
        let mut floats = s.floats.iter();
        let mut histograms = s.histograms.iter();
        for (at, value) in expected.values.iter().enumerate() {
            let time = eval.start + at as i64 * eval.step;
            match value {
                SeriesValue::Omitted => {}
                SeriesValue::Float(value) => match floats.next() {
                    Some((at, actual)) if *at == time && almost_equal(*actual, *value) => {}
                    other => {
                        return Err(format!(
                            "{:?} at {time}: expected {value}, got {other:?}",
                            s.labels
                        ));
                    }
                },
                SeriesValue::Histogram {
                    histogram,
                    hint_set,
                } => match histograms.next() {
                    Some((at, actual))
                        if *at == time
                            && histogram_matches_expected(histogram, actual, *hint_set) => {}
                    other => {
                        let got = other.map(|(at, actual)| (at, format_result_histogram(actual)));
                        let expected_text = format_histogram(histogram);
                        return Err(format!(
                            "{:?} at {time}: expected {expected_text}, got {got:?}",
                            s.labels
                        ));
                    }
                },
            }
        }

        if let Some(extra) = floats.next() {
            return Err(format!("{:?}: unexpected {extra:?}", s.labels));
        }
        if let Some((at, extra)) = histograms.next() {
            return Err(format!(
                "{:?}: unexpected {} at {at}",
                s.labels,
                format_result_histogram(extra)
            ));
        }
    }

    check_no_expected_series_missing(eval, &series.iter().map(|s| &s.labels).collect::<Vec<_>>())
}

fn check_expected_vector_result(
    eval: &Eval,
    samples: &[(Labels, SampleValue)],
) -> Result<(), String> {
    if eval.scalar.is_some() {
        return Err("expected scalar result, but got vector".into());
    }

    for (index, (labels, value)) in samples.iter().enumerate() {
        let expected = find_expected_series(eval, labels)
            .map_err(|e| format!("{e}, has {}", format_sample_value(value)))?;
        let position = eval.series.iter().rposition(|e| std::ptr::eq(e, expected));
        if eval.ordered && position != Some(index) {
            return Err(format!(
                "{labels:?} is at position {index}, expected at {position:?}"
            ));
        }

        let is_match = match (expected.values.first(), value) {
            (Some(SeriesValue::Float(e)), SampleValue::Float(a)) => almost_equal(*e, *a),
            (
                Some(SeriesValue::Histogram {
                    histogram,
                    hint_set,
                }),
                SampleValue::Histogram(a),
            ) => histogram_matches_expected(histogram, a, *hint_set),
            (Some(SeriesValue::Omitted) | None, SampleValue::Float(a)) => almost_equal(0.0, *a),
            _ => false,
        };
        if !is_match {
            let expected_text = match expected.values.first() {
                Some(SeriesValue::Histogram { histogram, .. }) => format_histogram(histogram),
                other => format!("{other:?}"),
            };
            return Err(format!(
                "{labels:?}: expected {expected_text}, got {}",
                format_sample_value(value)
            ));
        }
    }

    check_no_expected_series_missing(
        eval,
        &samples.iter().map(|(labels, _)| labels).collect::<Vec<_>>(),
    )
}

fn format_sample_value(value: &SampleValue) -> String {
    match value {
        SampleValue::Float(v) => v.to_string(),
        SampleValue::Histogram(h) => format_result_histogram(h),
    }
}

/// Checks the rendered warning and info annotations against the expectation of `eval`.
pub(super) fn check_expected_query_annotations(
    eval: &Eval,
    warnings: &[String],
    infos: &[String],
) -> Result<(), String> {
    if eval.expects_any_warning && warnings.is_empty() {
        return Err("expected warnings but got none".into());
    }
    if eval.expects_any_info && infos.is_empty() {
        return Err("expected info annotations but got none".into());
    }

    check_expected_annotations_of_severity("warn", &eval.warnings, warnings)?;
    check_expected_annotations_of_severity("info", &eval.infos, infos)?;

    if eval.expects_no_warning && !warnings.is_empty() {
        return Err(format!("unexpected warnings {warnings:?}"));
    }
    if eval.expects_no_info && !infos.is_empty() {
        return Err(format!("unexpected infos {infos:?}"));
    }
    Ok(())
}

fn check_expected_annotations_of_severity(
    kind: &str,
    expected: &[MessageMatcher],
    actual: &[String],
) -> Result<(), String> {
    if expected.is_empty() {
        return Ok(());
    }
    if let Some(e) = expected
        .iter()
        .find(|e| !actual.iter().any(|a| e.matches(a)))
    {
        return Err(format!(
            "expected {kind} annotation {:?}, found {actual:?}",
            e.as_str()
        ));
    }
    match actual
        .iter()
        .find(|a| !expected.iter().any(|e| e.matches(a)))
    {
        None => Ok(()),
        Some(extra) => Err(format!("unexpected {kind} annotation {extra:?}")),
    }
}

/// Checks the error message of a query that is expected to fail.
pub(super) fn check_expected_query_error(
    expected: &[MessageMatcher],
    actual: &str,
) -> Result<(), String> {
    match expected.iter().find(|e| !e.matches(actual)) {
        None => Ok(()),
        Some(e) => Err(format!("expected error {:?}, got {actual:?}", e.as_str())),
    }
}
