//! Parses Prometheus's text exposition format line by line.

use model::MetricKind;

use super::scan::{Cursor, ListKind, parse_metric_kind};
use super::{Entry, Escaped, SeriesEntry};
use crate::DecodeError;

pub(super) fn parse_next_exposition_line<'a>(
    cursor: &mut Cursor<'a>,
    kind: &mut MetricKind,
) -> Result<Option<Entry<'a>>, DecodeError> {
    loop {
        cursor.skip_blanks();
        match cursor.peek() {
            None => return Ok(None),
            Some(b'\n') => cursor.position += 1,
            Some(b'#') => {
                if let Some(entry) = parse_comment_line(cursor, kind)? {
                    return Ok(Some(entry));
                }
            }
            Some(_) => return parse_sample_line(cursor, *kind).map(Some),
        }
    }
}

/// Parses a comment line. Returns an entry only for a `HELP` or `TYPE` line.
fn parse_comment_line<'a>(
    cursor: &mut Cursor<'a>,
    kind: &mut MetricKind,
) -> Result<Option<Entry<'a>>, DecodeError> {
    cursor.position += 1;
    let has_space = cursor.skip_blanks();
    let keyword_start = cursor.position;
    let keyword = if cursor.consume_prefix(b"HELP") {
        "HELP"
    } else if cursor.consume_prefix(b"TYPE") {
        "TYPE"
    } else {
        ""
    };
    if !has_space || keyword.is_empty() || !cursor.skip_blanks() {
        cursor.position = keyword_start;
        cursor.take_rest_of_line();
        return Ok(None);
    }

    let family = cursor.parse_family_name(keyword)?;
    let start = cursor.position;
    let text = cursor.take_rest_of_line();
    // Skip the single byte that separates the family name from the `HELP` or `TYPE` text, whichever
    // byte it is.
    let text = text.get(1..).unwrap_or_default();

    if keyword == "TYPE" {
        *kind = parse_metric_kind(text, b"untyped", false)
            .ok_or_else(|| cursor.syntax_error_at(start + 1, "invalid metric type"))?;
        return Ok(Some(Entry::Type {
            family,
            kind: *kind,
        }));
    }
    let raw = cursor.decode_utf8(start, text)?;
    Ok(Some(Entry::Help {
        family,
        help: Escaped {
            raw,
            escapes_quotes: false,
        },
    }))
}

fn parse_sample_line<'a>(
    cursor: &mut Cursor<'a>,
    kind: MetricKind,
) -> Result<Entry<'a>, DecodeError> {
    let start = cursor.position;
    let has_name = cursor.take_metric_name().is_some();
    let mut end = cursor.position;
    cursor.skip_blanks();
    if cursor.peek() == Some(b'{') {
        cursor.position += 1;
        if !cursor.parse_label_list(ListKind::Prometheus, has_name, |_| {})? {
            return Err(cursor.syntax_error_at(start, "metric name not set"));
        }
        end = cursor.position;
        cursor.skip_blanks();
    } else if !has_name {
        return Err(cursor.syntax_error("expected a valid start token"));
    }
    let series = cursor.decode_utf8(start, &cursor.buf[start..end])?;

    let value_start = cursor.position;
    let text = cursor.take_until(|b| matches!(b, b'{' | b' ' | b'\t' | b'\n'));
    if text.is_empty() {
        return Err(cursor.syntax_error_at(value_start, "expected value after metric"));
    }
    let value = cursor.parse_value(value_start, text)?;
    cursor.skip_blanks();

    let mut timestamp = None;
    let digits_start = cursor.position;
    let digits = cursor.take_until(|b| !b.is_ascii_digit());
    if !digits.is_empty() {
        timestamp = Some(parse_timestamp(cursor, digits_start, digits)?);
        cursor.skip_blanks();
    }

    if cursor.peek().is_some() && !cursor.consume_byte(b'\n') {
        let expected = if timestamp.is_some() {
            "expected next entry after timestamp"
        } else {
            "expected timestamp or new record"
        };
        return Err(cursor.syntax_error(expected));
    }
    Ok(Entry::Series(SeriesEntry {
        series,
        kind,
        value,
        timestamp,
        exemplar: None,
    }))
}

fn parse_timestamp(cursor: &Cursor<'_>, start: usize, digits: &[u8]) -> Result<i64, DecodeError> {
    let append_digit =
        |value: i64, digit: &u8| value.checked_mul(10)?.checked_add(i64::from(digit - b'0'));
    digits
        .iter()
        .try_fold(0, append_digit)
        .ok_or_else(|| cursor.syntax_error_at(start, "timestamp out of range"))
}
