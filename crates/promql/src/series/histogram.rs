//! Histogram literals: `{{schema:0 sum:5 count:4 buckets:[1 2 1]}}`.

use std::sync::Arc;

use model::Histogram;
use model::histogram::{ResetHint, Span};

use super::values::{ValueError, ValueParser};
use crate::quote::quote_go_string;

const ERROR_CONTEXT: &str = "histogram description";
const EXPECTED_KEY: &str = "histogram description key, e.g. buckets:[5 10 7]";

/// The fields of a histogram literal that have been parsed so far.
#[derive(Default)]
struct LiteralFields {
    histogram: Histogram,
    offset: i32,
    negative_offset: i32,
    hint_set: bool,
}

/// Parses the histogram literal at the current position. Also returns whether it sets a counter
/// reset hint.
pub(super) fn parse_histogram(
    values: &mut ValueParser<'_>,
) -> Result<(Histogram, bool), ValueError> {
    if !(values.consume_byte_if(b'{') && values.consume_byte_if(b'{')) {
        return Err(values.unexpected_char_error("series values", None));
    }

    let mut fields = LiteralFields::default();
    let mut seen: Vec<&str> = Vec::new();
    loop {
        values.skip_spaces();
        if values.peek_byte() == Some(b'}') {
            values.position += 1;
            if !values.consume_byte_if(b'}') {
                return Err(values.unexpected_char_error(ERROR_CONTEXT, Some("\"}}\"")));
            }
            return Ok(fields.into_histogram());
        }

        let start = values.position;
        let key = values.read_identifier();
        if key.is_empty() {
            return Err(values.unexpected_char_error(ERROR_CONTEXT, Some(EXPECTED_KEY)));
        }
        if seen.iter().any(|k| k.eq_ignore_ascii_case(key)) {
            return Err((
                start,
                format!("duplicate key {} in histogram", quote_go_string(key)),
            ));
        }
        seen.push(key);
        if !values.consume_byte_if(b':') {
            return Err((start, "missing `:` for histogram descriptor".to_owned()));
        }
        fields.parse_histogram_literal_field(values, key, start)?;
    }
}

impl LiteralFields {
    fn parse_histogram_literal_field(
        &mut self,
        values: &mut ValueParser<'_>,
        key: &str,
        start: usize,
    ) -> Result<(), ValueError> {
        let h = &mut self.histogram;
        match key.to_ascii_lowercase().as_str() {
            "schema" => {
                let schema = parse_histogram_literal_integer(values)?;
                h.schema = i8::try_from(schema).map_err(|_| {
                    (
                        start,
                        format!("error parsing schema number: {schema} is out of range"),
                    )
                })?;
            }
            "sum" => h.sum = values.parse_signed_number()?,
            "count" => h.count = values.parse_signed_number()?,
            "z_bucket" => h.zero_count = values.parse_signed_number()?,
            "z_bucket_w" => h.zero_threshold = values.parse_unsigned_number()?,
            "custom_values" => h.custom_values = Some(Arc::from(parse_number_list(values)?)),
            "buckets" => h.positive_buckets = parse_number_list(values)?,
            "n_buckets" => h.negative_buckets = parse_number_list(values)?,
            "offset" => self.offset = parse_histogram_literal_integer(values)?,
            "n_offset" => self.negative_offset = parse_histogram_literal_integer(values)?,
            "counter_reset_hint" => {
                let word_start = values.position;
                let word = values.read_identifier();
                self.hint_set = true;
                h.reset_hint = match word.to_ascii_lowercase().as_str() {
                    "unknown" => ResetHint::Unknown,
                    "reset" => ResetHint::Reset,
                    "not_reset" => ResetHint::NotReset,
                    "gauge" => ResetHint::Gauge,
                    _ => {
                        return Err((
                            word_start,
                            format!("bad histogram descriptor found: {}", quote_go_string(word)),
                        ));
                    }
                };
            }
            _ => {
                return Err((
                    start,
                    format!("bad histogram descriptor found: {}", quote_go_string(key)),
                ));
            }
        }
        Ok(())
    }

    fn into_histogram(self) -> (Histogram, bool) {
        let spans = |offset, buckets: &[f64]| match buckets.len() {
            0 => Vec::new(),
            length => vec![Span {
                offset,
                length: length as u32,
            }],
        };
        let mut histogram = self.histogram;
        histogram.positive_spans = spans(self.offset, &histogram.positive_buckets);
        histogram.negative_spans = spans(self.negative_offset, &histogram.negative_buckets);
        (histogram, self.hint_set)
    }
}

fn parse_histogram_literal_integer(values: &mut ValueParser<'_>) -> Result<i32, ValueError> {
    let start = values.position;
    values.consume_byte_if(b'-');
    values.position += values.text[values.position..]
        .bytes()
        .take_while(u8::is_ascii_digit)
        .count();
    let text = &values.text[start..values.position];
    text.parse().map_err(|_| {
        (
            start,
            format!("{} is not a 32-bit integer", quote_go_string(text)),
        )
    })
}

/// Parses a list of numbers such as `[1 2 3]`.
fn parse_number_list(values: &mut ValueParser<'_>) -> Result<Vec<f64>, ValueError> {
    if !values.consume_byte_if(b'[') {
        return Err(values.unexpected_char_error(ERROR_CONTEXT, Some("\"[\"")));
    }
    let mut list = Vec::new();
    loop {
        values.skip_spaces();
        if values.consume_byte_if(b']') {
            return Ok(list);
        }
        list.push(values.parse_signed_number()?);
    }
}
