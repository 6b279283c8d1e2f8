//! The text formats of Prometheus's HTTP API: selectors and times in requests, and the JSON of
//! responses.

use std::collections::BTreeMap;
use std::fmt;

use model::{Code, Failure, Matcher};
use serde::de::{IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer};

/// The JSON envelope of every response of the Prometheus HTTP API.
#[derive(Deserialize)]
pub(super) struct Envelope<T> {
    pub(super) data: T,
    /// Set by VictoriaMetrics if some of its components did not respond.
    #[serde(default, rename = "isPartial")]
    pub(super) is_partial: bool,
    pub(super) warnings: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub(super) struct Matrix {
    pub(super) result: Vec<ResultSeries>,
}

#[derive(Deserialize)]
pub(super) struct ResultSeries {
    pub(super) metric: BTreeMap<String, String>,
    #[serde(default)]
    values: Vec<(f64, QuotedFloat)>,
    #[serde(default)]
    histograms: Vec<IgnoredAny>,
    /// An instant query returns `value` or `histogram` instead of the lists `values` and
    /// `histograms`.
    value: Option<(f64, QuotedFloat)>,
    histogram: Option<IgnoredAny>,
}

impl ResultSeries {
    pub(super) fn has_histograms(&self) -> bool {
        !self.histograms.is_empty() || self.histogram.is_some()
    }

    /// Returns the float samples as (timestamp in ms, value).
    pub(super) fn float_samples(&self) -> impl Iterator<Item = (i64, f64)> {
        self.values
            .iter()
            .chain(&self.value)
            .map(|(time, value)| (seconds_to_ms(*time), value.0))
    }
}

/// A sample value, which the API encodes as a JSON string. It is parsed immediately, because a
/// string for each sample would take several times the memory.
pub(super) struct QuotedFloat(pub(super) f64);

impl<'de> Deserialize<'de> for QuotedFloat {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(QuotedFloatVisitor)
    }
}

struct QuotedFloatVisitor;

impl Visitor<'_> for QuotedFloatVisitor {
    type Value = QuotedFloat;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a number in a string")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<QuotedFloat, E> {
        model::number::parse_float(text)
            .map(QuotedFloat)
            .map_err(E::custom)
    }
}

pub(super) fn invalid_response_error(error: impl fmt::Display) -> Failure {
    Failure::new(
        Code::Unavailable,
        format!("failed to parse the response: {error}"),
    )
}

pub(super) fn is_legacy_label_name(name: &str) -> bool {
    model::relabel::NameScheme::Legacy.is_valid_label_name(name)
}

/// Formats `matchers` as a PromQL selector.
pub(super) fn format_selector(matchers: &[Matcher]) -> String {
    let format_matcher = |matcher: &Matcher| {
        let name = matcher.name();
        let name = if is_legacy_label_name(name) {
            name.to_owned()
        } else {
            golang::quote_go_string(name)
        };
        format!(
            "{name}{}{}",
            matcher.match_op().as_str(),
            golang::quote_go_string(matcher.value())
        )
    };
    format!(
        "{{{}}}",
        matchers
            .iter()
            .map(format_matcher)
            .collect::<Vec<_>>()
            .join(",")
    )
}

pub(super) fn seconds_to_ms(seconds: f64) -> i64 {
    (seconds * 1_000.0).round() as i64
}

pub(super) fn format_ms_as_decimal_seconds(ms: i64) -> String {
    format!("{}.{:03}", ms.div_euclid(1_000), ms.rem_euclid(1_000))
}
