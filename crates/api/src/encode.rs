//! JSON of results, written straight into text: no tree of values in between, numbers as Go prints them.

pub(crate) mod chunked;

use model::histogram::exponential_bound;
use model::{Histogram, Labels, number};
use query::{HistogramPoint, Point, Sample, SampleValue, Series};

/// About the text of a time with its value, or of a label's value.
const ELEMENT_BYTES: usize = 40;

/// Appends `text` as a JSON string.
#[inline]
pub(crate) fn push_string(out: &mut String, text: &str) {
    out.push('"');
    if is_plain(text.as_bytes()) {
        out.push_str(text);
    } else {
        push_escaped(out, text);
    }
    out.push('"');
}

/// Whether JSON takes all bytes as they are; eight at a time.
#[inline]
fn is_plain(bytes: &[u8]) -> bool {
    const ONES: u64 = u64::MAX / 255;
    let any_below = |word: u64, least: u64| word.wrapping_sub(ONES * least) & !word & (ONES * 0x80);
    let is_plain = |word: &[u8; 8]| {
        let word = u64::from_le_bytes(*word);
        any_below(word, 0x20) | any_below(word ^ (ONES * 0x22), 1) | any_below(word ^ (ONES * 0x5c), 1) == 0
    };
    match bytes.last_chunk() {
        Some(last) => is_plain(last) && bytes.as_chunks().0.iter().all(is_plain),
        None => bytes.iter().all(|byte| *byte >= 0x20 && *byte != b'"' && *byte != b'\\'),
    }
}

fn push_escaped(out: &mut String, text: &str) {
    let bytes = text.as_bytes();
    let mut from = 0;
    for (at, byte) in bytes.iter().enumerate() {
        if *byte >= 0x20 && *byte != b'"' && *byte != b'\\' {
            continue;
        }
        out.push_str(&text[from..at]);
        from = at + 1;
        match byte {
            b'"' => out.push_str("\\\""),
            b'\\' => out.push_str("\\\\"),
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            other => {
                const HEX: &[u8; 16] = b"0123456789abcdef";
                out.push_str("\\u00");
                out.push(char::from(HEX[usize::from(other >> 4)]));
                out.push(char::from(HEX[usize::from(other & 15)]));
            }
        }
    }
    out.push_str(&text[from..]);
}

/// Appends `["a","b"]`.
pub(crate) fn push_strings<S: AsRef<str>>(out: &mut String, all: impl IntoIterator<Item = S>) {
    push_list(out, all, |out, text| push_string(out, text.as_ref()));
}

/// Appends a JSON list whose elements `one` writes.
pub(crate) fn push_list<T>(
    out: &mut String,
    all: impl IntoIterator<Item = T>,
    mut one: impl FnMut(&mut String, T),
) {
    out.push('[');
    for (at, item) in all.into_iter().enumerate() {
        if at > 0 {
            out.push(',');
        }
        one(out, item);
    }
    out.push(']');
}

/// Appends a label set as an object.
pub(crate) fn push_labels(out: &mut String, labels: &Labels) {
    // One look at all their bytes is quicker than one at each text. The lengths between the texts are among them.
    let is_odd = |byte: u8| (byte < 0x20) | (byte == b'"') | (byte == b'\\');
    // In parts whose count fits a byte, so that it is summed in vector registers.
    let odd_among =
        |part: &[u8]| usize::from(part.iter().fold(0u8, |sum, byte| sum + u8::from(is_odd(*byte))));
    let mut odd: usize = labels.as_bytes().chunks(224).map(odd_among).sum();
    let start = out.len();
    out.push('{');
    for (name, value) in labels {
        odd -= [name, value].iter().filter(|text| u8::try_from(text.len()).is_ok_and(is_odd)).count();
        out.push('"');
        out.push_str(name);
        out.push_str(r#"":""#);
        out.push_str(value);
        out.push_str(r#"","#);
    }
    if odd > 0 || labels.is_empty() {
        out.truncate(start);
        return push_pairs(out, labels);
    }
    out.pop();
    out.push('}');
}

/// Appends pairs of texts as an object.
pub(crate) fn push_pairs<'a>(out: &mut String, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) {
    out.push('{');
    for (at, (name, value)) in pairs.into_iter().enumerate() {
        if at > 0 {
            out.push(',');
        }
        push_string(out, name);
        out.push(':');
        push_string(out, value);
    }
    out.push('}');
}

/// Appends a time as seconds with at most three decimals.
pub(crate) fn push_time(out: &mut String, ms: i64) {
    if ms < 0 {
        out.push('-');
    }
    let ms = ms.unsigned_abs();
    push_unsigned(out, ms / 1000);
    let fraction = ms % 1000;
    if fraction != 0 {
        out.push('.');
        for digit in [fraction / 100, fraction / 10 % 10, fraction % 10] {
            out.push(char::from(b'0' + digit as u8));
        }
    }
}

/// Appends a whole number.
pub(crate) fn push_unsigned(out: &mut String, value: u64) {
    out.push_str(itoa::Buffer::new().format(value));
}

/// Appends a sample value in quotes.
pub(crate) fn push_value(out: &mut String, value: f64) {
    out.push('"');
    push_number(out, value);
    out.push('"');
}

/// What [`number::push_api_float`] appends, several times faster for numbers with a fraction: values are most of the
/// bytes of an answer.
fn push_number(out: &mut String, value: f64) {
    // Whole numbers of moderate size are what most counters are.
    let whole = value as i64;
    if whole as f64 == value && whole.unsigned_abs() < 1 << 53 && (whole != 0 || value.is_sign_positive()) {
        if whole < 0 {
            out.push('-');
        }
        push_unsigned(out, whole.unsigned_abs());
        return;
    }
    if value.is_finite() {
        let mut buffer = zmij::Buffer::new();
        let digits = buffer.format_finite(value);
        // An exponent stands elsewhere in Go's form.
        if !digits.bytes().any(|b| b == b'e') {
            out.push_str(digits.strip_suffix(".0").unwrap_or(digits));
            return;
        }
    }
    number::push_api_float(out, value);
}

fn push_point(out: &mut String, point: &Point) {
    out.push('[');
    push_time(out, point.timestamp);
    out.push(',');
    push_value(out, point.value);
    out.push(']');
}

fn push_histogram_point(out: &mut String, point: &HistogramPoint) {
    out.push('[');
    push_time(out, point.timestamp);
    out.push(',');
    push_histogram(out, &point.histogram);
    out.push(']');
}

fn push_sample(out: &mut String, sample: &Sample) {
    out.push_str(r#"{"metric":"#);
    push_labels(out, &sample.labels);
    match &sample.value {
        SampleValue::Float(value) => {
            out.push_str(r#","value":"#);
            push_point(out, &Point { timestamp: sample.timestamp, value: *value });
        }
        SampleValue::Histogram(histogram) => {
            out.push_str(r#","histogram":"#);
            let histogram = std::sync::Arc::clone(histogram);
            push_histogram_point(out, &HistogramPoint { timestamp: sample.timestamp, histogram });
        }
    }
    out.push('}');
}

fn push_series(out: &mut String, series: &Series) {
    out.push_str(r#"{"metric":"#);
    push_labels(out, &series.labels);
    if !series.floats.is_empty() {
        out.reserve(series.floats.len() * ELEMENT_BYTES);
        out.push_str(r#","values":"#);
        push_list(out, &series.floats, push_point);
    }
    if !series.histograms.is_empty() {
        out.push_str(r#","histograms":"#);
        push_list(out, &series.histograms, push_histogram_point);
    }
    out.push('}');
}

/// Appends a native histogram: count, sum and its non-empty buckets, lowest first.
pub(crate) fn push_histogram(out: &mut String, histogram: &Histogram) {
    out.push_str(r#"{"count":"#);
    push_value(out, histogram.count);
    out.push_str(r#","sum":"#);
    push_value(out, histogram.sum);
    let mut found = false;
    for_each_bucket(histogram, |bounds, lower, upper, count| {
        if count == 0.0 {
            return;
        }
        out.push_str(if found { ",[" } else { r#","buckets":[["# });
        found = true;
        out.push(char::from(b'0' + bounds));
        for value in [lower, upper, count] {
            out.push(',');
            push_value(out, value);
        }
        out.push(']');
    });
    if found {
        out.push(']');
    }
    out.push('}');
}

/// Calls `each` with (which bounds belong to the bucket, lower, upper, count), lowest bucket first. Bounds: 0 =
/// upper, 1 = lower, 2 = none, 3 = both.
fn for_each_bucket(histogram: &Histogram, mut each: impl FnMut(u8, f64, f64, f64)) {
    if histogram.has_custom_buckets() {
        let bounds = histogram.custom_values.as_deref().unwrap_or(&[]);
        let bound = |index: i64| usize::try_from(index).ok().and_then(|i| bounds.get(i)).copied();
        for (index, count) in indexed(&histogram.positive_spans, &histogram.positive_buckets) {
            let lower =
                if index == 0 { f64::NEG_INFINITY } else { bound(index - 1).unwrap_or(f64::INFINITY) };
            let upper = bound(index).unwrap_or(f64::INFINITY);
            each(if lower == f64::NEG_INFINITY { 3 } else { 0 }, lower, upper, count);
        }
        return;
    }
    let schema = histogram.schema;
    let width = histogram.zero_threshold;
    // Buckets that reach into the zero bucket end where it begins.
    let outside = |bound: f64| bound.max(width);
    let negative: Vec<(i64, f64)> = indexed(&histogram.negative_spans, &histogram.negative_buckets).collect();
    for (index, count) in negative.into_iter().rev() {
        each(1, -exponential_bound(index, schema), -outside(exponential_bound(index - 1, schema)), count);
    }
    if histogram.zero_count > 0.0 {
        each(3, -width, width, histogram.zero_count);
    }
    for (index, count) in indexed(&histogram.positive_spans, &histogram.positive_buckets) {
        each(0, outside(exponential_bound(index - 1, schema)), exponential_bound(index, schema), count);
    }
}

fn indexed<'a>(
    spans: &'a [model::histogram::Span],
    buckets: &'a [f64],
) -> impl Iterator<Item = (i64, f64)> + 'a {
    let mut next = 0i64;
    let indexes = spans.iter().flat_map(move |span| {
        let first = next + i64::from(span.offset);
        next = first + i64::from(span.length);
        first..next
    });
    indexes.zip(buckets.iter().copied())
}

/// Appends the field that lists the regions which an answer lacks, if any.
pub(crate) fn push_missing(out: &mut String, regions: &[String]) {
    if !regions.is_empty() {
        out.push_str(r#","missingRegions":"#);
        push_strings(out, regions);
    }
}

/// Appends `,"warnings":[…],"infos":[…]`, leaving out what is empty.
pub(crate) fn push_notes(out: &mut String, warnings: &[String], infos: &[String]) {
    for (name, texts) in [("warnings", warnings), ("infos", infos)] {
        if !texts.is_empty() {
            out.push(',');
            push_string(out, name);
            out.push(':');
            push_strings(out, texts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    use model::histogram::Span;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn numbers_are_those_of_the_model(bits in any::<u64>(), small in -1e6f64..1e6, cents in any::<i32>()) {
            for value in [f64::from_bits(bits), small, f64::from(cents) / 100.0, f64::from(cents), f64::from(cents) * 1e14] {
                let (mut fast, mut plain) = (String::new(), String::new());
                push_number(&mut fast, value);
                number::push_api_float(&mut plain, value);
                prop_assert_eq!(fast, plain);
            }
        }

        #[test]
        fn labels_are_escaped_wherever_they_need_it(
            pairs in prop::collection::btree_map("[a-z]{1,40}|[a\"]{2}", "[a-zé]{1,140}|[a-z]{0,99}[\"\\\\\n\u{1}]", 0..6),
        ) {
            let labels = Labels::from_pairs(&pairs).unwrap();
            prop_assert_eq!(text(|out| push_labels(out, &labels)), serde_json::to_string(&pairs).unwrap());
        }
    }

    pub(super) fn text(write: impl FnOnce(&mut String)) -> String {
        let mut out = String::new();
        write(&mut out);
        out
    }

    #[test]
    fn strings_times_and_values() {
        assert_eq!(text(|o| push_string(o, "a\"\\\n\u{1}é<b>")), r#""a\"\\\n\u0001é<b>""#);
        for (ms, expected) in
            [(0, "0"), (1_500, "1.500"), (-1, "-0.001"), (1_435_781_451_781, "1435781451.781")]
        {
            assert_eq!(text(|o| push_time(o, ms)), expected);
        }
        assert_eq!(text(|o| push_time(o, i64::MIN)), "-9223372036854775.808");
        for (value, expected) in [
            (1.0, "\"1\""),
            (0.1, "\"0.1\""),
            (f64::NAN, "\"NaN\""),
            (f64::INFINITY, "\"+Inf\""),
            (f64::NEG_INFINITY, "\"-Inf\""),
            (1e21, "\"1e+21\""),
            (1e-7, "\"1e-07\""),
            (123_456_789.125, "\"123456789.125\""),
            (-0.0, "\"-0\""),
        ] {
            assert_eq!(text(|o| push_value(o, value)), expected);
        }
    }

    #[test]
    fn histograms_show_their_filled_buckets() {
        let histogram = Histogram {
            schema: 0,
            count: 6.0,
            sum: 4.5,
            zero_threshold: 0.001,
            zero_count: 1.0,
            positive_spans: vec![Span { offset: 0, length: 2 }],
            positive_buckets: vec![2.0, 0.0],
            negative_spans: vec![Span { offset: 1, length: 1 }],
            negative_buckets: vec![3.0],
            ..Histogram::default()
        };
        assert_eq!(
            text(|o| push_histogram(o, &histogram)),
            r#"{"count":"6","sum":"4.5","buckets":[[1,"-2","-1","3"],[3,"-0.001","0.001","1"],[0,"0.5","1","2"]]}"#
        );
        let custom = Histogram {
            schema: model::histogram::CUSTOM_BUCKETS_SCHEMA,
            count: 3.0,
            positive_spans: vec![Span { offset: 0, length: 3 }],
            positive_buckets: vec![1.0, 1.0, 1.0],
            custom_values: Some(Arc::from([5.0, 10.0])),
            ..Histogram::default()
        };
        assert_eq!(
            text(|o| push_histogram(o, &custom)),
            r#"{"count":"3","sum":"0","buckets":[[3,"-Inf","5","1"],[0,"5","10","1"],[0,"10","+Inf","1"]]}"#
        );
    }

    #[test]
    fn each_character_is_escaped_wherever_it_stands() {
        for (c, at) in ('\0'..='ÿ').flat_map(|c| (0..20).map(move |at| (c, at))) {
            let (text, mut json) =
                (format!("{}{c}{}", "a".repeat(at), "b".repeat(at * 7 % 11)), String::new());
            push_string(&mut json, &text);
            assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }
    }
}
