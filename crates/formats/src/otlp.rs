//! Translates OTLP metrics (`ExportMetricsServiceRequest`, protobuf and JSON) to a [`WriteBatch`],
//! as upstream does.
//!
//! `json` first transcodes JSON to protobuf using `schema`, so that only one reader is needed.
//! `request` walks resources, scopes and metrics by offset, and `point` reads one data point at a
//! time into a reused buffer. `labels` builds label sets, with names from `names` and values from
//! `value`. `response` encodes the response.
//!
//! The translation follows `storage/remote/otlptranslator/prometheusremotewrite` and the module
//! `prometheus/otlptranslator` (3.16), with one deliberate difference: a point that cannot be
//! translated is rejected and counted individually, whereas upstream drops its metric or the whole
//! request.
//!
//! HTTP, compression and validation by storage are handled elsewhere.

mod histogram;
mod json;
mod labels;
mod names;
mod point;
mod request;
pub mod response;
mod schema;
mod value;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::TenantId;
use model::seam::WriteBatch;

use crate::{DecodeError, RequestLimits};

/// The encoding of an OTLP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OtlpEncoding {
    /// Binary protobuf, with the content type `application/x-protobuf`.
    Protobuf,
    /// OTLP's JSON encoding, with the content type `application/json`.
    Json,
}

/// The strategy for translating OTLP metric and attribute names (`translation_strategy` in the
/// configuration file).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Strategy {
    /// In names, characters outside of `[a-zA-Z0-9_:]` become `_`. Unit and type suffixes are
    /// appended to metric names.
    #[default]
    UnderscoreEscapingWithSuffixes,
    /// In names, characters outside of `[a-zA-Z0-9_:]` become `_`. No unit or type suffix is
    /// appended.
    UnderscoreEscapingWithoutSuffixes,
    /// Names are not escaped, but unit and type suffixes are appended to metric names.
    NoUTF8EscapingWithSuffixes,
    /// OTLP metric and attribute names are used unchanged, without escaping or suffixes.
    NoTranslation,
}

impl Strategy {
    /// All OTLP translation strategies, in the order in which the documentation lists them.
    pub const ALL: [Self; 4] = [
        Self::UnderscoreEscapingWithSuffixes,
        Self::UnderscoreEscapingWithoutSuffixes,
        Self::NoUTF8EscapingWithSuffixes,
        Self::NoTranslation,
    ];

    /// Returns the strategy's name as it is written in `otlp.translation_strategy`.
    pub fn name(self) -> &'static str {
        match self {
            Self::UnderscoreEscapingWithSuffixes => "UnderscoreEscapingWithSuffixes",
            Self::UnderscoreEscapingWithoutSuffixes => "UnderscoreEscapingWithoutSuffixes",
            Self::NoUTF8EscapingWithSuffixes => "NoUTF8EscapingWithSuffixes",
            Self::NoTranslation => "NoTranslation",
        }
    }

    /// Returns whether invalid characters in names are replaced with `_`.
    pub fn escapes_names(self) -> bool {
        matches!(
            self,
            Self::UnderscoreEscapingWithSuffixes | Self::UnderscoreEscapingWithoutSuffixes
        )
    }

    /// Returns whether the unit and the type are appended to metric names.
    pub fn adds_unit_and_type_suffixes(self) -> bool {
        matches!(
            self,
            Self::UnderscoreEscapingWithSuffixes | Self::NoUTF8EscapingWithSuffixes
        )
    }
}

/// Which resource attributes become labels of every series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PromotedAttributes {
    /// Promotes only the listed resource attributes to labels.
    Only(BTreeSet<String>),
    /// Promotes all resource attributes except the listed ones to labels.
    AllExcept(BTreeSet<String>),
}

impl PromotedAttributes {
    fn is_attribute_promoted(&self, name: &str) -> bool {
        match self {
            Self::Only(names) => names.contains(name),
            Self::AllExcept(names) => !names.contains(name),
        }
    }
}

/// The handling of data points with delta temporality.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeltaMode {
    /// The shard leader adds each delta to a running total (`otlp-deltatocumulative`).
    #[default]
    Accumulate,
    /// Deltas are stored unchanged, with an unknown metric type (`otlp-native-delta-ingestion`).
    Native,
    /// Deltas are rejected, because an agent has no shards to accumulate them in.
    Reject,
}

/// The `otlp` section of the configuration. Every field can change on reload. [`Settings::default`]
/// matches upstream's defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// How OTLP metric and attribute names are translated to Prometheus names.
    pub strategy: Strategy,
    /// Which resource attributes become labels.
    pub promote: PromotedAttributes,
    /// Keep `service.name`, `service.namespace` and `service.instance.id` on `target_info` too.
    pub keep_identifying: bool,
    /// Store histograms with explicit bounds as native histograms with custom buckets.
    pub convert_histograms: bool,
    /// Add name, version, schema URL and attributes of the scope as `otel_scope_…` labels.
    pub promote_scope: bool,
    /// Whether escaping prefixes `key` to label names that begin with a single underscore.
    pub sanitize_underscore: bool,
    /// Whether escaping keeps consecutive underscores in label names instead of collapsing them.
    pub keep_underscores: bool,
    /// Add the labels `__type__` and `__unit__` to series. Set by a feature flag, not in the
    /// configuration file.
    pub type_and_unit_labels: bool,
    /// The handling of delta temporality. Set by a feature flag, not in the configuration file.
    pub delta_mode: DeltaMode,
    /// The query lookback, which is not set in the `otlp` section. Samples of `target_info` are
    /// written at half this interval.
    pub lookback: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            strategy: Strategy::default(),
            promote: PromotedAttributes::Only(BTreeSet::new()),
            keep_identifying: false,
            convert_histograms: false,
            promote_scope: false,
            sanitize_underscore: true,
            keep_underscores: true,
            type_and_unit_labels: false,
            delta_mode: DeltaMode::default(),
            lookback: Duration::from_secs(300),
        }
    }
}

/// The tenant, arrival time and size limits of a request.
#[derive(Clone, Debug)]
pub struct Context {
    /// The tenant that the request writes to.
    pub tenant: TenantId,
    /// The current time in milliseconds. Exemplars more than ten minutes in the future are dropped.
    pub now_ms: i64,
    /// The size limits that the OTLP request must stay within.
    pub limits: RequestLimits,
}

/// The result of translating an OTLP request.
#[derive(Debug)]
pub struct TranslatedRequest {
    /// All metric metadata, and the series translated from OTLP data points, except those in
    /// `deltas`.
    pub batch: WriteBatch,
    /// The series of the data points with delta temporality, which must still be added to running
    /// totals.
    pub deltas: WriteBatch,
    /// The number of data points in the request.
    pub points: u64,
    /// The number of rejected data points.
    pub rejected: u64,
    /// The first few distinct error messages about data that was dropped from the OTLP request.
    pub reasons: Vec<String>,
    /// The number of dropped items and the first error message, by reason. The reasons are
    /// `temporality`, `no_value` and `invalid_point` for points, `invalid_exemplar` and
    /// `invalid_target_info`.
    pub skipped: BTreeMap<&'static str, (u64, String)>,
    /// The estimated memory size of the batch in bytes.
    pub bytes: usize,
}

/// Translates an OTLP request. Fails if the request is malformed or exceeds a limit. An invalid
/// data point is rejected individually.
pub fn translate_otlp_request(
    body: &[u8],
    encoding: OtlpEncoding,
    context: &Context,
    settings: &Settings,
) -> Result<TranslatedRequest, DecodeError> {
    crate::fail_if_over_decode_limit("body in bytes", body.len(), i32::MAX as usize)?;
    let message = match encoding {
        OtlpEncoding::Protobuf => Cow::Borrowed(body),
        OtlpEncoding::Json => Cow::Owned(json::transcode_to_protobuf(body)?),
    };
    request::translate_protobuf_request(&message, context, settings)
}

/// Returns the OTLP encoding for a `Content-Type`. Fails on any other media type, which the caller
/// should report as HTTP 415.
pub fn otlp_encoding_from_content_type(content_type: &str) -> Result<OtlpEncoding, DecodeError> {
    match crate::negotiate::parse_media_type(content_type).as_deref() {
        Some("application/x-protobuf") => Ok(OtlpEncoding::Protobuf),
        Some("application/json") => Ok(OtlpEncoding::Json),
        _ => {
            let excerpt: String = content_type.chars().take(200).collect();
            Err(DecodeError::Header(format!(
                "unsupported content type: {excerpt:?}. Only application/x-protobuf and application/json are accepted"
            )))
        }
    }
}
