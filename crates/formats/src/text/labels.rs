//! Decodes the text of a series or an exemplar into labels. Handles escapes and quoted names, and
//! normalises `le` and `quantile` as upstream does (`1` becomes `1.0`).

use std::borrow::Cow;

use model::{LabelError, LabelsBuilder, METRIC_NAME, MetricKind};

use super::scan::{Cursor, ListKind, ListPart};
use crate::float::format_bucket_boundary;
use crate::parse_float;

/// Decodes the series text of a [`super::SeriesEntry`] of type `kind`, or any text with that
/// grammar, into `into`, which is cleared first. Duplicate label names are detected by
/// [`LabelsBuilder::build`].
pub fn decode_series_labels(
    series: &str,
    kind: MetricKind,
    into: &mut LabelsBuilder,
) -> Result<(), LabelError> {
    into.clear();
    let mut cursor = Cursor::new(series.as_bytes());
    let name = cursor.take_metric_name();
    if let Some(name) = name {
        into.push(METRIC_NAME, decode_utf8(name)?);
    }

    cursor.skip_blanks();
    let start = cursor.position;
    let mut result = Ok(());
    if cursor.consume_byte(b'{') {
        let mut add_part = |part: ListPart<'_>| decode_and_add_label(part, kind, into);
        let list = cursor.parse_label_list(ListKind::Parsed, name.is_some(), |part| {
            if result.is_ok() {
                result = add_part(part);
            }
        });
        list.map_err(|_| LabelError::Truncated(start))?;
    }
    result
}

/// Decodes the label list of an exemplar, which the parser has already validated.
pub(super) fn decode_exemplar_labels(text: &str, into: &mut LabelsBuilder) {
    let mut cursor = Cursor::new(text.as_bytes());
    cursor.consume_byte(b'{');
    let parse_result = cursor.parse_label_list(ListKind::Exemplar, true, |part| {
        let added = decode_and_add_label(part, MetricKind::Unknown, into);
        debug_assert!(added.is_ok(), "the parser accepts only UTF-8");
    });
    debug_assert!(
        parse_result.is_ok(),
        "the parser has already validated this list"
    );
}

fn decode_and_add_label(
    part: ListPart<'_>,
    kind: MetricKind,
    into: &mut LabelsBuilder,
) -> Result<(), LabelError> {
    match part {
        ListPart::MetricName(name) => into.push(
            METRIC_NAME,
            &unescape_exposition_text(decode_utf8(name)?, true),
        ),
        ListPart::Pair(name, value) => {
            let name = unescape_exposition_text(decode_utf8(name)?, true);
            let value = unescape_exposition_text(decode_utf8(value)?, true);
            match (kind, name.as_ref()) {
                (MetricKind::Histogram, "le") | (MetricKind::Summary, "quantile") => {
                    into.push(&name, &normalize_le_or_quantile(&value));
                }
                _ => into.push(&name, &value),
            }
        }
    }
    Ok(())
}

fn decode_utf8(text: &[u8]) -> Result<&str, LabelError> {
    std::str::from_utf8(text).map_err(|_| LabelError::NotUtf8(0))
}

/// Normalises a bucket boundary or quantile. Returns `text` unchanged if it is not a number.
fn normalize_le_or_quantile(text: &str) -> Cow<'_, str> {
    parse_float(text.as_bytes()).map_or(Cow::Borrowed(text), |value| {
        Cow::Owned(format_bucket_boundary(value))
    })
}

/// Returns `text` with the escape sequences for a backslash, a line feed and, if `escapes_quotes`,
/// a double quote replaced by those characters. Any other backslash is kept.
pub(super) fn unescape_exposition_text(text: &str, escapes_quotes: bool) -> Cow<'_, str> {
    let Some(first) = text.find('\\') else {
        return Cow::Borrowed(text);
    };
    let mut out = String::with_capacity(text.len());
    out.push_str(&text[..first]);
    let mut rest = text[first..].chars();

    while let Some(c) = rest.next() {
        let replaced = match (c, rest.clone().next()) {
            ('\\', Some('\\')) => Some('\\'),
            ('\\', Some('n')) => Some('\n'),
            ('\\', Some('"')) if escapes_quotes => Some('"'),
            _ => None,
        };
        if replaced.is_some() {
            rest.next();
        }
        out.push(replaced.unwrap_or(c));
    }
    Cow::Owned(out)
}
