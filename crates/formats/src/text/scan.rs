//! Scanning code shared by the Prometheus and OpenMetrics text parsers: the buffer position,
//! character classes, names, quoted strings, label lists, and errors with their position.

use model::MetricKind;

use super::Escaped;
use crate::{DecodeError, parse_float};

/// Bit flags in [`CHAR_CLASSES`]: whether a byte may start or continue a label name or a metric
/// name.
const LABEL_START: u8 = 1;
const LABEL: u8 = 2;
const NAME_START: u8 = 4;
const NAME: u8 = 8;

/// For each byte, the positions in metric and label names where it is allowed.
const CHAR_CLASSES: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        table[byte] = match byte as u8 {
            b'a'..=b'z' | b'A'..=b'Z' | b'_' => LABEL_START | LABEL | NAME_START | NAME,
            b'0'..=b'9' => LABEL | NAME,
            b':' => NAME_START | NAME,
            _ => 0,
        };
        byte += 1;
    }
    table
};

/// A read position in an exposition.
#[derive(Clone, Debug)]
pub(super) struct Cursor<'a> {
    pub(super) buf: &'a [u8],
    pub(super) position: usize,
}

/// The context of a label list, which determines the accepted syntax.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListKind {
    /// The labels of a series in Prometheus's text format: blanks are allowed anywhere, commas are
    /// optional, and values may contain raw newlines.
    Prometheus,
    /// The labels of a series in OpenMetrics text: no blanks are allowed, and commas are required.
    OpenMetrics,
    /// The labels of an OpenMetrics exemplar, which cannot include a quoted metric name.
    Exemplar,
    /// The series text returned by a parser: Prometheus's syntax, plus NUL bytes in names, which
    /// protobuf allows.
    Parsed,
}

/// An element of a label list. The strings are still escaped.
#[derive(Clone, Copy, Debug)]
pub(super) enum ListPart<'a> {
    MetricName(&'a [u8]),
    Pair(&'a [u8], &'a [u8]),
}

impl<'a> Cursor<'a> {
    pub(super) fn new(buf: &'a [u8]) -> Self {
        Self { buf, position: 0 }
    }

    #[inline]
    pub(super) fn peek(&self) -> Option<u8> {
        self.buf.get(self.position).copied()
    }

    /// Consumes the next byte if it equals `byte`, and returns whether it did.
    #[inline]
    pub(super) fn consume_byte(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.position += usize::from(is_next);
        is_next
    }

    /// Consumes `text` if the remaining input starts with it, and returns whether it did.
    pub(super) fn consume_prefix(&mut self, text: &[u8]) -> bool {
        let is_next = self.buf[self.position..].starts_with(text);
        if is_next {
            self.position += text.len();
        }
        is_next
    }

    #[inline]
    pub(super) fn skip_blanks(&mut self) -> bool {
        let start = self.position;
        while matches!(self.peek(), Some(b' ' | b'\t')) {
            self.position += 1;
        }
        self.position > start
    }

    #[inline]
    fn take_name(&mut self, start_class: u8, rest_class: u8) -> Option<&'a [u8]> {
        let start = self.position;
        if CHAR_CLASSES[usize::from(self.peek()?)] & start_class == 0 {
            return None;
        }
        let tail = &self.buf[start + 1..];
        let length = tail
            .iter()
            .position(|b| CHAR_CLASSES[usize::from(*b)] & rest_class == 0)
            .unwrap_or(tail.len());
        self.position = start + 1 + length;
        Some(&self.buf[start..self.position])
    }

    /// Consumes an unquoted metric name.
    #[inline]
    pub(super) fn take_metric_name(&mut self) -> Option<&'a [u8]> {
        self.take_name(NAME_START, NAME)
    }

    /// Consumes the bytes up to the end of the line or buffer, excluding the newline.
    pub(super) fn take_rest_of_line(&mut self) -> &'a [u8] {
        let rest = &self.buf[self.position..];
        let length = memchr::memchr(b'\n', rest).unwrap_or(rest.len());
        self.position += length;
        &rest[..length]
    }

    /// Consumes the bytes before the first one that matches `is_delimiter`, or up to the end of the
    /// buffer.
    #[inline]
    pub(super) fn take_until(&mut self, is_delimiter: impl Fn(u8) -> bool) -> &'a [u8] {
        let rest = &self.buf[self.position..];
        let length = rest
            .iter()
            .position(|b| is_delimiter(*b))
            .unwrap_or(rest.len());
        self.position += length;
        &rest[..length]
    }

    /// Consumes a double-quoted string and returns its contents, still escaped. Returns `None`
    /// without advancing if there is no such string, it is unterminated, or it contains a newline
    /// or NUL that is not allowed.
    #[inline]
    pub(super) fn take_quoted_string(
        &mut self,
        allow_newlines: bool,
        allow_nuls: bool,
    ) -> Option<&'a [u8]> {
        if self.peek() != Some(b'"') {
            return None;
        }

        let text = &self.buf[self.position + 1..];
        let mut offset = 0;
        loop {
            offset += memchr::memchr2(b'"', b'\\', &text[offset..])?;
            if text[offset] == b'"' {
                break;
            }
            // A backslash escapes any following character except a newline.
            if matches!(text.get(offset + 1), None | Some(b'\n')) {
                return None;
            }
            offset += 2;
        }

        let text = &text[..offset];
        if (!allow_newlines && memchr::memchr(b'\n', text).is_some())
            || (!allow_nuls && memchr::memchr(0, text).is_some())
        {
            return None;
        }
        self.position += offset + 2;
        Some(text)
    }

    /// Parses a label list from after its opening brace to after its closing brace, passing each
    /// element to `on_part`. A quoted string without a value is the metric name, which is allowed
    /// once and only if `has_name` is false. Returns whether the metric now has a name.
    pub(super) fn parse_label_list(
        &mut self,
        kind: ListKind,
        mut has_name: bool,
        mut on_part: impl FnMut(ListPart<'a>),
    ) -> Result<bool, DecodeError> {
        let start = self.position;
        let allows_blanks = matches!(kind, ListKind::Prometheus | ListKind::Parsed);
        let skip_allowed_blanks = |cursor: &mut Self| {
            if allows_blanks {
                cursor.skip_blanks();
            }
        };

        loop {
            skip_allowed_blanks(self);
            if self.consume_byte(b'}') {
                return Ok(has_name);
            }

            let in_quotes = self.peek() == Some(b'"');
            let name = if in_quotes {
                self.take_quoted_string(kind != ListKind::Exemplar, kind == ListKind::Parsed)
            } else {
                self.take_name(LABEL_START, LABEL)
            };
            let name = name.ok_or_else(|| self.syntax_error("expected label name"))?;
            skip_allowed_blanks(self);

            if in_quotes && kind != ListKind::Exemplar && matches!(self.peek(), Some(b',' | b'}')) {
                if has_name {
                    return Err(self.syntax_error_at(start, "metric name already set"));
                }
                has_name = true;
                on_part(ListPart::MetricName(name));
                self.consume_byte(b',');
                continue;
            }

            if !self.consume_byte(b'=') {
                return Err(self.syntax_error("expected equal"));
            }
            skip_allowed_blanks(self);
            let value_start = self.position;
            let value = self.take_quoted_string(allows_blanks, kind != ListKind::Exemplar);
            let value = value.ok_or_else(|| self.syntax_error("expected label value"))?;
            if std::str::from_utf8(value).is_err() {
                return Err(self.syntax_error_at(value_start, "invalid UTF-8 label value"));
            }
            on_part(ListPart::Pair(name, value));

            skip_allowed_blanks(self);
            if !self.consume_byte(b',') && !allows_blanks && self.peek() != Some(b'}') {
                return Err(self.syntax_error("expected comma or brace close"));
            }
        }
    }

    /// Parses the metric family name, quoted or unquoted, on a metadata line such as `# TYPE`.
    pub(super) fn parse_family_name(&mut self, keyword: &str) -> Result<Escaped<'a>, DecodeError> {
        let start = self.position;
        let name = self
            .take_metric_name()
            .or_else(|| self.take_quoted_string(true, false));
        let name = name
            .ok_or_else(|| self.syntax_error(&format!("expected metric name after {keyword}")))?;
        let raw = self.decode_utf8(start, name)?;
        Ok(Escaped {
            raw,
            escapes_quotes: true,
        })
    }

    pub(super) fn decode_utf8(&self, start: usize, text: &'a [u8]) -> Result<&'a str, DecodeError> {
        std::str::from_utf8(text)
            .map_err(|_| self.syntax_error_at(start, "text is not a valid utf8 string"))
    }

    /// Parses `text` as a float. `start` is its offset, for error messages.
    #[inline]
    pub(super) fn parse_value(&self, start: usize, text: &[u8]) -> Result<f64, DecodeError> {
        parse_float(text).ok_or_else(|| self.syntax_error_at(start, "invalid number"))
    }

    /// Builds a syntax error that points at the cursor's current position.
    #[cold]
    pub(super) fn syntax_error(&self, problem: &str) -> DecodeError {
        self.syntax_error_at(self.position, problem)
    }

    /// Builds an error that reports the line number and an excerpt of the input at `start`.
    #[cold]
    pub(super) fn syntax_error_at(&self, start: usize, problem: &str) -> DecodeError {
        let start = start.min(self.buf.len());
        let line = 1 + memchr::memchr_iter(b'\n', &self.buf[..start]).count();
        let excerpt = &self.buf[start..self.buf.len().min(start + 40)];
        let excerpt = &excerpt[..memchr::memchr(b'\n', excerpt).unwrap_or(excerpt.len())];
        let excerpt = String::from_utf8_lossy(excerpt);
        let got = if start == self.buf.len() {
            "the end".to_owned()
        } else if excerpt.is_empty() {
            "the end of the line".to_owned()
        } else {
            format!("{excerpt:?}")
        };
        DecodeError::Text {
            line,
            problem: format!("{problem}, got {got}"),
        }
    }
}

/// Parses the metric type on a `TYPE` line. `untyped_name` is the format's name for an untyped
/// metric.
pub(super) fn parse_metric_kind(
    name: &[u8],
    untyped_name: &[u8],
    is_openmetrics: bool,
) -> Option<MetricKind> {
    let kind = match name {
        b"counter" => MetricKind::Counter,
        b"gauge" => MetricKind::Gauge,
        b"histogram" => MetricKind::Histogram,
        b"summary" => MetricKind::Summary,
        b"gaugehistogram" if is_openmetrics => MetricKind::GaugeHistogram,
        b"info" if is_openmetrics => MetricKind::Info,
        b"stateset" if is_openmetrics => MetricKind::StateSet,
        name if name == untyped_name => MetricKind::Unknown,
        _ => return None,
    };
    Some(kind)
}
