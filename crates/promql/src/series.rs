//! Series descriptions, the small language of test scripts and rule unit tests:
//! `up{job="a"} 1+2x10 _x3 stale`, with native histograms in `{{…}}`; and the start-timestamp lines
//! of upstream's scripts (`metric@st -1m-1mx5`).
//!
//! The PromQL parser reads the metric. The values are parsed separately, because they have
//! different tokens (`promql/parser/generated_parser.y`, `series_description`). Not here: histogram
//! arithmetic (`engine`), so a sequence of histograms is represented by its first value and its
//! increment.

mod histogram;
mod start_timestamp;
mod values;

use model::{Histogram, Labels};

use crate::ast::Span;
use crate::error::ParseErrors;
use crate::parse::{ParseOptions, Parser};
pub use start_timestamp::{StartTimestamps, parse_start_timestamps};
use values::ValueParser;

/// The maximum number of values that one description may expand to.
pub const MAX_VALUES: u64 = 64 << 20;

/// A parsed series description from a test script: the labels of a series and its evenly spaced
/// values.
#[derive(Clone, Debug)]
pub struct SeriesDescription {
    /// The labels of the series, including the metric name.
    pub labels: Labels,
    /// The values and repetitions of the series description, in order.
    pub items: Vec<SeriesItem>,
}

/// One value of a series description.
#[derive(Clone, Debug)]
pub enum SeriesValue {
    /// `_`: the series has no sample at this step.
    Omitted,
    /// A float sample; `stale` stands for the staleness marker.
    Float(f64),
    /// A native histogram sample, written as `{{…}}`.
    Histogram {
        /// The value of the histogram sample.
        histogram: Box<Histogram>,
        /// Whether the counter reset hint was written explicitly, so that an expected result must
        /// match it.
        hint_set: bool,
    },
}

/// One item of a series description: a single value, or a repetition such as `1+2x10` that expands
/// to several.
#[derive(Clone, Debug)]
pub struct SeriesItem {
    /// The first value of the repetition, or the item's only value.
    pub first: SeriesValue,
    /// The increment from one value to the next; `None` if all values are equal.
    pub change: Option<SeriesChange>,
    /// The number of values that the item expands to; at least 1, except for `_x0`.
    pub count: u64,
}

/// The increment between consecutive values in expanding notation, such as the `+2` in `1+2x10`.
#[derive(Clone, Debug)]
pub enum SeriesChange {
    /// A number that is added to the previous float.
    Float(f64),
    /// A histogram that is added to or subtracted from the previous one.
    Histogram {
        /// Whether the histogram `by` is subtracted from the previous value instead of added to it.
        subtract: bool,
        /// The histogram to add or subtract.
        by: Box<Histogram>,
    },
}

impl SeriesDescription {
    /// Expands all repetitions into single values. `combine` adds two histograms, or subtracts them
    /// if its flag is set.
    pub fn expand_series_notation(
        &self,
        combine: &mut dyn FnMut(&Histogram, &Histogram, bool) -> Result<Histogram, String>,
    ) -> Result<Vec<SeriesValue>, String> {
        self.expand_series_notation_with_limit(u64::MAX, combine)
    }

    /// Expands repetitions like [`Self::expand_series_notation`], but stops after `limit` values.
    /// Fails if the result would have more than [`MAX_VALUES`].
    pub fn expand_series_notation_with_limit(
        &self,
        limit: u64,
        combine: &mut dyn FnMut(&Histogram, &Histogram, bool) -> Result<Histogram, String>,
    ) -> Result<Vec<SeriesValue>, String> {
        if self
            .items
            .iter()
            .fold(0u64, |total, item| total.saturating_add(item.count))
            .min(limit)
            > MAX_VALUES
        {
            return Err(format!(
                "the series has more values than the limit of {MAX_VALUES}"
            ));
        }

        let mut values = Vec::new();
        for item in &self.items {
            let mut current = item.first.clone();
            for index in 0..item.count.min(limit - values.len() as u64) {
                if index > 0 {
                    match (&item.change, &mut current) {
                        (Some(SeriesChange::Float(change)), SeriesValue::Float(value)) => {
                            *value += change
                        }
                        (
                            Some(SeriesChange::Histogram { subtract, by }),
                            SeriesValue::Histogram { histogram, .. },
                        ) => {
                            if histogram.schema > by.schema {
                                let from = by.schema;
                                let to = histogram.schema;
                                return Err(format!(
                                    "error combining histograms: cannot merge from schema {from} to {to}"
                                ));
                            }
                            **histogram = combine(histogram, by, *subtract)?;
                        }
                        _ => {}
                    }
                }
                values.push(current.clone());
            }
        }
        Ok(values)
    }
}

/// Parses a series description.
pub fn parse_series_description(
    text: &str,
    options: &ParseOptions,
) -> Result<SeriesDescription, ParseErrors> {
    let text = text.trim_end();
    let metric_end = leading_metric_length(text);
    let mut parser = Parser::new(&text[..metric_end], options);
    let labels = match parser
        .read_first_token()
        .and_then(|()| parser.parse_metric_labels())
    {
        Ok(labels) if parser.diagnostics.is_empty() => labels,
        _ => return Err(parser.diagnostics.into_errors(text)),
    };

    let mut values = ValueParser::new(text, metric_end);
    match values.parse_all_series_values() {
        Ok(items) => Ok(SeriesDescription { labels, items }),
        Err((offset, message)) => {
            let mut diagnostics = parser.diagnostics;
            diagnostics.push(
                Span {
                    start: offset as u32,
                    end: text.len() as u32,
                },
                message,
            );
            Err(diagnostics.into_errors(text))
        }
    }
}

/// Returns the length of the metric at the start of `text`: up to the closing brace, or to the
/// first space if there are no braces.
fn leading_metric_length(text: &str) -> usize {
    let bytes = text.as_bytes();
    let is_blank = |b: &u8| matches!(b, b' ' | b'\t' | b'\n' | b'\r');
    let start = bytes
        .iter()
        .position(|b| !is_blank(b))
        .unwrap_or(bytes.len());
    let name_end = bytes[start..]
        .iter()
        .position(|b| is_blank(b) || *b == b'{')
        .map_or(bytes.len(), |offset| start + offset);
    let brace = bytes[name_end..]
        .iter()
        .position(|b| !is_blank(b))
        .map_or(bytes.len(), |offset| name_end + offset);

    // `name {…}` is a metric with labels; `name {{…}}` is a metric without labels, followed by a
    // histogram.
    let spaced = brace > name_end;
    if bytes.get(brace) != Some(&b'{') || spaced && bytes.get(brace + 1) == Some(&b'{') {
        return name_end;
    }

    let mut quote = None;
    let mut escaped = false;
    for (offset, byte) in bytes.iter().copied().enumerate().skip(brace + 1) {
        match (quote, byte) {
            _ if escaped => escaped = false,
            (Some(open), _) if open == byte => quote = None,
            (Some(b'"' | b'\''), b'\\') => escaped = true,
            (Some(_), _) => {}
            (None, b'"' | b'\'' | b'`') => quote = Some(byte),
            (None, b'}') => return offset + 1,
            (None, _) => {}
        }
    }
    bytes.len()
}
