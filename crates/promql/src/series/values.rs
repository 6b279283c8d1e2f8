//! Parses the values of a series description in a test script, such as `1+2x10 _x3 stale`.

use model::number;

use super::{SeriesChange, SeriesItem, SeriesValue, histogram};
use crate::parse::parse_promql_number;
use crate::quote::quote_go_string;

/// The byte offset and message of a parse error.
pub(super) type ValueError = (usize, String);

/// The parser for the values of a series description.
pub(super) struct ValueParser<'a> {
    pub(super) text: &'a str,
    pub(super) position: usize,
}

impl<'a> ValueParser<'a> {
    /// Creates a parser for the values that start at byte `position` of `text`.
    pub(super) fn new(text: &'a str, position: usize) -> Self {
        Self { text, position }
    }

    /// Parses all values up to the end of the text.
    pub(super) fn parse_all_series_values(&mut self) -> Result<Vec<SeriesItem>, ValueError> {
        let mut items = Vec::new();
        loop {
            let spaced = self.skip_spaces();
            if self.position == self.text.len() {
                return Ok(items);
            }
            if !spaced {
                return Err(self.unexpected_char_error("series values", None));
            }
            items.push(self.parse_value_or_repetition()?);
        }
    }

    fn parse_value_or_repetition(&mut self) -> Result<SeriesItem, ValueError> {
        let (first, change, implied) = match self.peek_byte() {
            Some(b'_') => {
                self.position += 1;
                (SeriesValue::Omitted, None, 0)
            }
            Some(b'{') => {
                let (histogram, hint_set) = histogram::parse_histogram(self)?;
                let change = match self.peek_byte() {
                    Some(sign @ (b'+' | b'-')) => {
                        self.position += 1;
                        let (by, hint_set) = histogram::parse_histogram(self)?;
                        let by = Box::new(by);
                        Some((
                            SeriesChange::Histogram {
                                subtract: sign == b'-',
                                by,
                            },
                            hint_set,
                        ))
                    }
                    _ => None,
                };
                // As in Prometheus, the last histogram literal of a repetition decides for the
                // whole sequence whether the counter reset hint counts as explicitly set.
                let hint_set = change.as_ref().map_or(hint_set, |(_, set)| *set);
                let first = SeriesValue::Histogram {
                    histogram: Box::new(histogram),
                    hint_set,
                };
                (first, change.map(|(change, _)| change), 1)
            }
            _ => {
                let value = self.parse_value()?;
                let change = match self.peek_byte() {
                    Some(b'+' | b'-') => Some(SeriesChange::Float(self.parse_signed_number()?)),
                    _ => None,
                };
                (SeriesValue::Float(value), change, 1)
            }
        };

        let count = if self.consume_byte_if(b'x') {
            // `1x3` is the value plus three repetitions, but `_x3` is three omitted values in
            // total.
            self.parse_repeat_count()?.saturating_add(implied)
        } else if change.is_some() {
            return Err(self.unexpected_char_error("series values", None));
        } else {
            1
        };
        Ok(SeriesItem {
            first,
            change,
            count,
        })
    }

    /// Parses a number, `stale`, `inf` or `nan`.
    fn parse_value(&mut self) -> Result<f64, ValueError> {
        let start = self.position;
        let word = self.read_identifier();
        if word.is_empty() {
            return self.parse_signed_number();
        }
        match word {
            "stale" => Ok(model::stale_nan()),
            _ if word.eq_ignore_ascii_case("inf") => Ok(f64::INFINITY),
            _ if word.eq_ignore_ascii_case("nan") => Ok(f64::NAN),
            _ => {
                let found = quote_go_string(word);
                Err((
                    start,
                    format!(
                        "unexpected identifier {found} in series values, expected number or \"stale\""
                    ),
                ))
            }
        }
    }

    pub(super) fn parse_signed_number(&mut self) -> Result<f64, ValueError> {
        let minus = self.peek_byte() == Some(b'-');
        if minus || self.peek_byte() == Some(b'+') {
            self.position += 1;
        }
        let value = self.parse_unsigned_number()?;
        Ok(if minus { -value } else { value })
    }

    pub(super) fn parse_unsigned_number(&mut self) -> Result<f64, ValueError> {
        let start = self.position;
        let word = self.read_identifier();
        match word {
            "" => {}
            _ if word.eq_ignore_ascii_case("inf") => return Ok(f64::INFINITY),
            _ if word.eq_ignore_ascii_case("nan") => return Ok(f64::NAN),
            _ => {
                self.position = start;
                return Err(self.unexpected_char_error("series values", None));
            }
        }

        let bytes = self.text.as_bytes();
        while let Some(byte) = bytes.get(self.position) {
            let after_exponent =
                matches!(bytes.get(self.position.wrapping_sub(1)), Some(b'e' | b'E'))
                    && self.position > start;
            match byte {
                b'0'..=b'9' | b'.' | b'_' | b'e' | b'E' => self.position += 1,
                b'+' | b'-' if after_exponent => self.position += 1,
                _ => break,
            }
        }

        let text = &self.text[start..self.position];
        if text.is_empty() {
            return Err(self.unexpected_char_error("series values", None));
        }
        parse_promql_number(text).map_err(|error| match error {
            number::NumberError::Syntax => (
                start,
                format!("bad number syntax: {}", quote_go_string(text)),
            ),
            number::NumberError::Range(_) => (
                start,
                format!(
                    "error parsing number: strconv.ParseFloat: parsing {}: {error}",
                    quote_go_string(text)
                ),
            ),
        })
    }

    fn parse_repeat_count(&mut self) -> Result<u64, ValueError> {
        let start = self.position;
        let digits = self.text[start..]
            .bytes()
            .take_while(u8::is_ascii_digit)
            .count();
        self.position += digits;
        let text = &self.text[start..self.position];
        text.parse().map_err(|_| {
            let found = quote_go_string(text);
            (
                start,
                format!(
                    "invalid repetition in series values: strconv.ParseUint: parsing {found}: invalid syntax"
                ),
            )
        })
    }

    /// Consumes an identifier: a letter or underscore, then letters, underscores and digits.
    /// Returns an empty string if there is none.
    pub(super) fn read_identifier(&mut self) -> &'a str {
        let rest = &self.text[self.position..];
        let is_start = |b: u8| b.is_ascii_alphabetic() || b == b'_';
        let length = match rest.bytes().next() {
            Some(first) if is_start(first) => rest
                .bytes()
                .take_while(|b| is_start(*b) || b.is_ascii_digit())
                .count(),
            _ => 0,
        };
        self.position += length;
        &rest[..length]
    }

    pub(super) fn peek_byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.position).copied()
    }

    pub(super) fn consume_byte_if(&mut self, byte: u8) -> bool {
        let found = self.peek_byte() == Some(byte);
        self.position += usize::from(found);
        found
    }

    pub(super) fn skip_spaces(&mut self) -> bool {
        let start = self.position;
        while matches!(self.peek_byte(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.position += 1;
        }
        self.position > start
    }

    pub(super) fn unexpected_char_error(
        &self,
        context: &str,
        expected: Option<&str>,
    ) -> ValueError {
        let found = match self.text[self.position..].chars().next() {
            Some(c) => quote_go_string(c.encode_utf8(&mut [0; 4])),
            None => "end of input".to_owned(),
        };
        let expected = expected
            .map(|e| format!(", expected {e}"))
            .unwrap_or_default();
        (
            self.position,
            format!("unexpected {found} in {context}{expected}"),
        )
    }
}
