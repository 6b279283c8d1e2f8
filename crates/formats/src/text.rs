//! The text exposition formats, Prometheus 0.0.4 and OpenMetrics 1.0: zero-copy pull parsers over
//! one buffer, and a writer.
//!
//! The accepted syntax follows upstream's `model/textparse` (3.16), including the quirks of its
//! lexer. For example, labels without a comma between them are accepted in Prometheus's format but
//! not in OpenMetrics. There are two differences: a NUL byte at the start of a line is an error
//! instead of silently ending the input, and label names that are not UTF-8 are rejected
//! immediately.
//!
//! [`prometheus`] and [`openmetrics`] implement the grammars on top of `scan`. [`labels`] decodes
//! series text into labels, and [`custom`] converts classic histograms to custom buckets.
//! [`Template`] reads only the values of an otherwise unchanged exposition, and [`mod@write`]
//! writes expositions. [`CreatedLines`] finds the start timestamps of an OpenMetrics text.

mod created;
pub mod custom;
pub mod labels;
mod openmetrics;
mod prometheus;
mod scan;
mod template;
pub mod write;

use std::borrow::Cow;

use model::{Exemplar, Labels, LabelsBuilder, MetricKind};

use crate::DecodeError;
use scan::Cursor;

pub use created::CreatedLines;
pub use labels::decode_series_labels;
pub use template::Template;

/// The grammar of a text exposition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TextFormat {
    /// Prometheus text 0.0.4 and 1.0.0.
    Prometheus,
    /// OpenMetrics text 0.0.1 and 1.0.0.
    OpenMetrics,
}

/// Text from an exposition in which backslashes, line feeds and double quotes may still be escaped
/// with a backslash. In a help text of Prometheus's format, `\"` is not an escape sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Escaped<'a> {
    raw: &'a str,
    escapes_quotes: bool,
}

impl<'a> Escaped<'a> {
    /// Returns the text as written in the exposition, with its escape sequences.
    pub fn as_escaped_str(self) -> &'a str {
        self.raw
    }

    /// Returns the unescaped text. Allocates only if the text contains an escape sequence.
    pub fn to_unescaped(self) -> Cow<'a, str> {
        labels::unescape_exposition_text(self.raw, self.escapes_quotes)
    }
}

/// One parsed line of a text exposition: a sample, or the metadata of a metric family.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Entry<'a> {
    /// A sample line: a series with its value and optional timestamp.
    Series(SeriesEntry<'a>),
    /// A `# TYPE` line, which declares the type of a metric family.
    Type {
        /// The metric family that the `# TYPE` line describes.
        family: Escaped<'a>,
        /// The declared type of the metric family, such as counter or histogram.
        kind: MetricKind,
    },
    /// A `# HELP` line, which gives the help text of a metric family.
    Help {
        /// The metric family that the `# HELP` line describes.
        family: Escaped<'a>,
        /// The metric family's help text, with its escape sequences still in place.
        help: Escaped<'a>,
    },
    /// A `# UNIT` line, which gives the unit of a metric family (OpenMetrics only).
    Unit {
        /// The metric family that the `# UNIT` line describes.
        family: Escaped<'a>,
        /// The metric family's unit, such as `seconds`. It may be empty.
        unit: &'a str,
    },
}

/// A sample line of an exposition, with its labels not yet decoded.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SeriesEntry<'a> {
    /// The name and labels as written. The same text with the same `kind` always identifies the
    /// same series, so it can serve as a cache key. [`decode_series_labels`] decodes it.
    pub series: &'a str,
    /// The metric type from the most recent `# TYPE` line, even if that was for another metric
    /// family (as in Prometheus). It determines how `le` and `quantile` are normalised.
    pub kind: MetricKind,
    /// The sample's value. Any NaN is replaced with [`crate::NORMAL_NAN`].
    pub value: f64,
    /// The sample's timestamp in milliseconds, or `None` if the line has none.
    pub timestamp: Option<i64>,
    /// The sample's exemplar (OpenMetrics only).
    pub exemplar: Option<ExemplarEntry<'a>>,
}

/// An exemplar of an exposition, with its labels not yet decoded.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ExemplarEntry<'a> {
    /// The exemplar's label list as written in the exposition, including its braces.
    labels: &'a str,
    /// The exemplar's observed value. Any NaN is replaced with [`crate::NORMAL_NAN`].
    pub value: f64,
    /// The exemplar's timestamp in milliseconds, or `None` if the exposition gives none.
    pub timestamp: Option<i64>,
}

impl ExemplarEntry<'_> {
    /// Decodes the exemplar, using `now` (milliseconds) if it has no timestamp. Fails on a
    /// duplicate label name.
    pub fn decode(&self, now: i64) -> Result<Exemplar, model::LabelError> {
        let mut builder = LabelsBuilder::new();
        labels::decode_exemplar_labels(self.labels, &mut builder);
        let labels: Labels = builder.build()?;
        Ok(Exemplar {
            labels,
            value: self.value,
            timestamp: self.timestamp.unwrap_or(now),
        })
    }
}

/// A pull parser for a text exposition. It yields no more entries after an error.
#[derive(Clone, Debug)]
pub struct Parser<'a> {
    cursor: Cursor<'a>,
    format: TextFormat,
    kind: MetricKind,
    has_ended: bool,
}

impl<'a> Parser<'a> {
    /// Creates a parser that reads the exposition `body` in `format` from its start.
    pub fn new(body: &'a [u8], format: TextFormat) -> Self {
        Self {
            cursor: Cursor::new(body),
            format,
            kind: MetricKind::Unknown,
            has_ended: false,
        }
    }

    /// Returns the next entry, or `None` at the end. Comments are skipped. Fails on a syntax error,
    /// including an OpenMetrics text that does not end with `# EOF`.
    #[allow(
        clippy::should_implement_trait,
        reason = "a fallible pull, not an iterator"
    )]
    pub fn next(&mut self) -> Result<Option<Entry<'a>>, DecodeError> {
        if self.has_ended {
            return Ok(None);
        }
        let entry = match self.format {
            TextFormat::Prometheus => {
                prometheus::parse_next_exposition_line(&mut self.cursor, &mut self.kind)
            }
            TextFormat::OpenMetrics => {
                openmetrics::parse_next_openmetrics_line(&mut self.cursor, &mut self.kind)
            }
        };
        self.has_ended = !matches!(entry, Ok(Some(_)));
        entry
    }

    /// Returns the byte offset just after the last returned entry.
    pub fn byte_offset(&self) -> usize {
        self.cursor.position
    }
}

#[cfg(test)]
mod tests;
