//! The grammar of OpenMetrics text, line by line: single spaces, no blank lines, no free comments,
//! `# EOF` at the end.

use model::MetricKind;

use super::scan::{Cursor, ListKind, parse_metric_kind};
use super::{Entry, Escaped, ExemplarEntry, SeriesEntry};
use crate::DecodeError;

const MISSING_EOF_MESSAGE: &str = "data does not end with # EOF";

pub(super) fn parse_next_openmetrics_line<'a>(
    cursor: &mut Cursor<'a>,
    kind: &mut MetricKind,
) -> Result<Option<Entry<'a>>, DecodeError> {
    match cursor.peek() {
        None => Err(cursor.syntax_error(MISSING_EOF_MESSAGE)),
        Some(b'#') => parse_metadata_line(cursor, kind),
        Some(_) => parse_sample_line(cursor, *kind).map(Some),
    }
}

/// Parses a metadata line. Returns `None` for `# EOF`.
fn parse_metadata_line<'a>(
    cursor: &mut Cursor<'a>,
    kind: &mut MetricKind,
) -> Result<Option<Entry<'a>>, DecodeError> {
    let line_start = cursor.position;
    if cursor.consume_prefix(b"# EOF") {
        cursor.consume_byte(b'\n');
        return match cursor.peek() {
            None => Ok(None),
            Some(_) => Err(cursor.syntax_error("unexpected data after # EOF")),
        };
    }

    let keywords = [
        ("HELP", &b"# HELP "[..]),
        ("TYPE", b"# TYPE "),
        ("UNIT", b"# UNIT "),
    ];
    let Some((keyword, _)) = keywords
        .into_iter()
        .find(|(_, prefix)| cursor.consume_prefix(prefix))
    else {
        return Err(cursor.syntax_error_at(line_start, "expected a valid start token"));
    };
    let family = cursor.parse_family_name(keyword)?;
    if !cursor.consume_byte(b' ') {
        return Err(cursor.syntax_error(&format!("expected text in {keyword}")));
    }

    let text_start = cursor.position;
    let text = cursor.take_rest_of_line();
    if !cursor.consume_byte(b'\n') {
        return Err(cursor.syntax_error(MISSING_EOF_MESSAGE));
    }

    match keyword {
        "TYPE" => {
            let found = parse_metric_kind(text, b"unknown", true);
            *kind =
                found.ok_or_else(|| cursor.syntax_error_at(text_start, "invalid metric type"))?;
            Ok(Some(Entry::Type {
                family,
                kind: *kind,
            }))
        }
        "HELP" => {
            let raw = cursor.decode_utf8(text_start, text)?;
            Ok(Some(Entry::Help {
                family,
                help: Escaped {
                    raw,
                    escapes_quotes: true,
                },
            }))
        }
        _ => {
            let unit = cursor.decode_utf8(text_start, text)?;
            let name_prefix = family.as_escaped_str().strip_suffix(unit);
            if !unit.is_empty() && !name_prefix.is_some_and(|name| name.ends_with('_')) {
                return Err(cursor.syntax_error_at(
                    text_start,
                    &format!("unit not a suffix of metric {:?}", family.as_escaped_str()),
                ));
            }
            Ok(Some(Entry::Unit { family, unit }))
        }
    }
}

fn parse_sample_line<'a>(
    cursor: &mut Cursor<'a>,
    kind: MetricKind,
) -> Result<Entry<'a>, DecodeError> {
    let start = cursor.position;
    let has_name = cursor.take_metric_name().is_some();
    if cursor.consume_byte(b'{') {
        if !cursor.parse_label_list(ListKind::OpenMetrics, has_name, |_| {})? {
            return Err(cursor.syntax_error_at(start, "metric name not set"));
        }
    } else if !has_name {
        return Err(cursor.syntax_error("expected a valid start token"));
    }
    let series = cursor.decode_utf8(start, &cursor.buf[start..cursor.position])?;

    let value = parse_float_after_space(cursor, "expected value after metric")?;
    let mut entry = SeriesEntry {
        series,
        kind,
        value,
        timestamp: None,
        exemplar: None,
    };
    if !is_cursor_at_exemplar(cursor) && cursor.peek() == Some(b' ') {
        entry.timestamp = Some(parse_openmetrics_timestamp(cursor)?);
    }
    if is_cursor_at_exemplar(cursor) {
        entry.exemplar = Some(parse_exemplar(cursor)?);
    }

    if !cursor.consume_byte(b'\n') {
        let expected = if cursor.peek().is_none() {
            MISSING_EOF_MESSAGE
        } else {
            "expected next entry"
        };
        return Err(cursor.syntax_error(expected));
    }
    Ok(Entry::Series(entry))
}

fn is_cursor_at_exemplar(cursor: &Cursor<'_>) -> bool {
    cursor.buf[cursor.position..].starts_with(b" # {")
}

fn parse_exemplar<'a>(cursor: &mut Cursor<'a>) -> Result<ExemplarEntry<'a>, DecodeError> {
    let start = cursor.position + 3;
    cursor.position += 4;
    cursor.parse_label_list(ListKind::Exemplar, true, |_| {})?;
    let labels = cursor.decode_utf8(start, &cursor.buf[start..cursor.position])?;
    let value = parse_float_after_space(cursor, "expected value after exemplar labels")?;
    let timestamp = if cursor.peek() == Some(b' ') {
        Some(parse_openmetrics_timestamp(cursor)?)
    } else {
        None
    };
    Ok(ExemplarEntry {
        labels,
        value,
        timestamp,
    })
}

/// Parses a space followed by a float that ends at the next space or newline.
fn parse_float_after_space(cursor: &mut Cursor<'_>, expected: &str) -> Result<f64, DecodeError> {
    let start = cursor.position;
    let has_space = cursor.consume_byte(b' ');
    let text_start = cursor.position;
    let text = cursor.take_until(|b| matches!(b, b' ' | b'\n'));
    if !has_space || text.is_empty() {
        return Err(cursor.syntax_error_at(start, expected));
    }
    cursor.parse_value(text_start, text)
}

/// Parses a timestamp in seconds and returns it in milliseconds.
fn parse_openmetrics_timestamp(cursor: &mut Cursor<'_>) -> Result<i64, DecodeError> {
    let start = cursor.position;
    let seconds = parse_float_after_space(cursor, "expected timestamp")?;
    if !seconds.is_finite() {
        return Err(cursor.syntax_error_at(start, "invalid timestamp"));
    }
    Ok((seconds * 1000.0) as i64)
}
