//! Formats expected and actual test results as promtool does.

use std::fmt::Write as _;

use model::histogram::{ResetHint, Span};
use model::number::format_float_in_go_g_format as general;
use model::seam::{SelectRequest, SeriesData, SeriesSource};
use model::{Failure, Histogram, Labels};

use crate::sample::{Sample, SampleValue};
use crate::templates::format_label_set;

/// Formats a histogram in the notation of input series: `{{schema:1 count:2 buckets:[2]}}`.
pub(super) fn histogram_literal(h: &Histogram) -> String {
    let mut parts = Vec::new();
    let mut number = |name: &str, value: f64| {
        if value != 0.0 {
            parts.push(format!("{name}:{}", general(value)));
        }
    };
    number("schema", f64::from(h.schema));
    number("count", h.count);
    number("sum", h.sum);
    number("z_bucket", h.zero_count);
    number("z_bucket_w", h.zero_threshold);

    let list = |values: &[f64]| {
        values
            .iter()
            .map(|value| general(*value))
            .collect::<Vec<_>>()
            .join(" ")
    };
    if h.has_custom_buckets() {
        parts.push(format!(
            "custom_values:[{}]",
            list(h.custom_values.as_deref().unwrap_or_default())
        ));
    }
    match h.reset_hint {
        ResetHint::Unknown => {}
        ResetHint::Reset => parts.push("counter_reset_hint:reset".into()),
        ResetHint::NotReset => parts.push("counter_reset_hint:not_reset".into()),
        ResetHint::Gauge => parts.push("counter_reset_hint:gauge".into()),
    }

    for (prefix, spans, buckets) in [
        ("", &h.positive_spans, &h.positive_buckets),
        ("n_", &h.negative_spans, &h.negative_buckets),
    ] {
        let (offset, buckets) = merge_histogram_bucket_spans(spans, buckets);
        if !buckets.is_empty() {
            if offset != 0 {
                parts.push(format!("{prefix}offset:{offset}"));
            }
            parts.push(format!("{prefix}buckets:[{}]", list(&buckets)));
        }
    }
    format!("{{{{{}}}}}", parts.join(" "))
}

/// Merges the bucket spans of a native histogram into one span, without leading or trailing empty
/// buckets. Returns that span's offset and buckets.
fn merge_histogram_bucket_spans(spans: &[Span], buckets: &[f64]) -> (i64, Vec<f64>) {
    let mut non_empty: Vec<(i64, f64)> = Vec::new();
    let mut index = 0i64;
    let mut values = buckets.iter();
    for span in spans {
        index += i64::from(span.offset);
        for value in values.by_ref().take(span.length as usize) {
            if *value != 0.0 {
                non_empty.push((index, *value));
            }
            index += 1;
        }
    }

    let Some((first, last)) = non_empty
        .first()
        .map(|f| f.0)
        .zip(non_empty.last().map(|l| l.0))
    else {
        return (0, Vec::new());
    };
    // Histograms in tests are normally small. To bound memory, a very wide one is printed without
    // its empty buckets.
    let Some(length) = usize::try_from(last - first + 1)
        .ok()
        .filter(|length| *length < 100_000)
    else {
        return (
            first,
            non_empty.into_iter().map(|(_, value)| value).collect(),
        );
    };

    let mut out = vec![0.0; length];
    for (bucket_index, value) in non_empty {
        out[(bucket_index - first) as usize] = value;
    }
    (first, out)
}

/// Formats a list of alerts, with the labels and annotations of each on separate lines.
pub(super) fn format_alerts(alerts: &[(Labels, Labels)]) -> String {
    let mut out = String::from("[");
    for (index, (labels, annotations)) in alerts.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        // Writing into a String cannot fail.
        let _ = write!(
            out,
            "{comma}\n            {index}:\n              Labels:{}\n              Annotations:{}",
            format_label_set(labels),
            format_label_set(annotations)
        );
    }
    if !alerts.is_empty() {
        out.push_str("\n            ");
    }
    out.push(']');
    out
}

/// Formats expected and actual alerts as a diff: missing labels are red, extra labels green, and
/// changed values yellow.
pub(super) fn format_alert_diff(expected: &[(Labels, Labels)], got: &[(Labels, Labels)]) -> String {
    let red = "\x1b[0;31m";
    let green = "\x1b[0;32m";
    let yellow = "\x1b[0;33m";
    let plain = "\x1b[0m";
    let no_labels = Labels::empty();
    let mut out = String::from("[");

    for index in 0..expected.len().max(got.len()) {
        out.push_str("\n                {");
        for (name, field) in [
            (
                "Labels",
                (|alert| &alert.0) as fn(&(Labels, Labels)) -> &Labels,
            ),
            ("Annotations", |alert| &alert.1),
        ] {
            let a = expected.get(index).map_or(&no_labels, field);
            let b = got.get(index).map_or(&no_labels, field);
            let mut names: Vec<&str> = a.iter().chain(b).map(|(name, _)| name).collect();
            names.sort_unstable();
            names.dedup();

            // Writing into a String cannot fail.
            let _ = write!(out, "\n                    {name}: {{");
            for name in names {
                let quoted = golang::quote_go_string;
                let line = match (a.get(name), b.get(name)) {
                    (Some(a), Some(b)) if a == b => format!("{}: {}", quoted(name), quoted(a)),
                    (Some(a), Some(b)) => {
                        format!(
                            "{}: {yellow}{} => {}{plain}",
                            quoted(name),
                            quoted(a),
                            quoted(b)
                        )
                    }
                    (Some(a), None) => format!("{red}{}: {}{plain}", quoted(name), quoted(a)),
                    (None, b) => {
                        format!(
                            "{green}{}: {}{plain}",
                            quoted(name),
                            quoted(b.unwrap_or_default())
                        )
                    }
                };
                let _ = write!(out, "\n                        {line}");
            }
            out.push_str("\n                    }");
        }
        out.push_str("\n                }");
    }
    out.push_str("\n            ]");
    out
}

/// Formats the series that `request` selects, with all their samples.
pub(super) fn format_series(
    data: &dyn SeriesSource,
    request: &SelectRequest,
) -> Result<String, Failure> {
    let mut selected = data.select(request)?;
    let mut current = SeriesData::default();
    let mut formatted = Vec::new();
    while selected.next_series(&mut current)? {
        let mut histograms = current.histograms.iter().peekable();
        let samples = current
            .timestamps
            .iter()
            .zip(&current.values)
            .enumerate()
            .map(|(row, (timestamp, value))| {
                let histogram =
                    histograms.next_if(|(histogram_row, _)| *histogram_row as usize == row);
                let value = histogram.map_or_else(
                    || general(*value),
                    |(_, histogram)| histogram_literal(histogram),
                );
                format!("\n{value} @[{timestamp}]")
            });
        let samples: String = samples.collect();
        formatted.push(format!("{} =>{samples}", format_label_set(&current.labels)));
    }
    formatted.sort();
    Ok(formatted.join("\n"))
}

/// Formats the samples of a query result on one line, or `nil` if there are none.
pub(super) fn format_samples(samples: &[Sample]) -> String {
    if samples.is_empty() {
        return "nil".into();
    }
    let text = |sample: &Sample| {
        let value = match &sample.value {
            SampleValue::Float(value) => format_float_in_scientific_notation(*value),
            SampleValue::Histogram(histogram) => histogram_literal(histogram),
        };
        format!("{} {value}", format_label_set(&sample.labels))
    };
    samples.iter().map(text).collect::<Vec<_>>().join(", ")
}

/// Formats a float in Go's `'E'` format with the shortest exact digits: `1.5E+00`.
fn format_float_in_scientific_notation(value: f64) -> String {
    if !value.is_finite() {
        return general(value);
    }
    let text = format!("{value:E}");
    let (digits, power) = text.split_once('E').unwrap_or((&text, "0"));
    let (sign, power) = power
        .strip_prefix('-')
        .map_or(('+', power), |power| ('-', power));
    format!("{digits}E{sign}{power:0>2}")
}
