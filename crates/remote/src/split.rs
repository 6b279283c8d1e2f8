//! Splits a request that Prometheus has rolled back because of some samples, to deliver the others.
//!
//! Lanes keep most such samples apart, but a node cannot know what other nodes, or its own earlier
//! process, have sent, nor which histograms an endpoint supports.

use formats::remote_write::encode::{Version, decode_histogram};
use model::varint::read_varint;

use crate::config::EndpointResponse;
use crate::sender::OutgoingRequest;

/// The most requests that are spent on the samples of one.
pub(crate) const MAX_PARTS: usize = 128;
/// After this many rejections in a row, too few samples are acceptable to search for them. One
/// sample among 2,000 causes up to twelve.
pub(crate) const MAX_CONSECUTIVE_REJECTIONS: usize = 20;

/// Parts of Prometheus's errors for an invalid histogram (`model/histogram/generic.go`).
const INVALID_HISTOGRAM_ERRORS: [&str; 5] = [
    "histogram's observation count",
    "histogram has a",
    "histogram spans specify",
    "histogram custom bounds",
    "custom buckets: must",
];

/// The samples for which an endpoint has rolled a request back. No retry makes it accept them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Culprit {
    /// All native histograms, because the endpoint has not enabled them.
    Histograms,
    /// All histograms with custom buckets. Older versions of Prometheus ignore their bounds in 1.0.
    CustomBuckets,
    /// Samples that only a search can find.
    Unknown,
}

impl Culprit {
    /// Returns what Prometheus blames in a response after which it has stored nothing. Other
    /// receivers keep the valid samples, and word their errors differently.
    pub(crate) fn of_rollback(response: &EndpointResponse, version: Version) -> Option<Self> {
        // Older versions of Prometheus report bad histograms with 500. In 2.0, a 400 is a partial
        // write.
        let is_rollback =
            response.status == 500 || response.status == 400 && version == Version::V1;
        let text = response.text.trim();
        if !is_rollback {
            None
        } else if text.ends_with("native histograms are disabled") {
            Some(Self::Histograms)
        } else if text.ends_with("histogram custom bounds are too few") {
            Some(Self::CustomBuckets)
        } else {
            let is_out_of_order =
                text == "out of order sample" || text.starts_with("duplicate sample for timestamp");
            let is_invalid = INVALID_HISTOGRAM_ERRORS.iter().any(|it| text.contains(it));
            (is_out_of_order && response.status == 400 || is_invalid).then_some(Self::Unknown)
        }
    }

    /// Describes the samples for the log, with the setting that avoids their rejection.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Histograms => "native histograms, which it has not enabled",
            Self::CustomBuckets => {
                "histograms with custom buckets, which need convert_nhcb_to_classic or remote write 2.0 there"
            }
            Self::Unknown => "a sample that is out of order, a duplicate or invalid",
        }
    }
}

/// A length-delimited field: its number, its content, and all its bytes.
type Field<'a> = (u8, &'a [u8], &'a [u8]);

/// Iterates over a message whose fields are all length-delimited.
fn fields(mut message: &[u8]) -> impl Iterator<Item = Field<'_>> {
    std::iter::from_fn(move || {
        let (tag, rest) = message.split_first()?;
        let (len, len_bytes) = read_varint(rest).ok()?;
        let field = message.split_off(..1 + len_bytes + len as usize)?;
        Some((tag >> 3, &field[1 + len_bytes..], field))
    })
}

/// Splits a request into the series without and with the `culprit`, or into halves if it is unknown.
/// Returns `None` if one part would be empty.
pub(crate) fn split(
    request: &OutgoingRequest,
    version: Version,
    culprit: Culprit,
) -> Option<[OutgoingRequest; 2]> {
    // The field of a request with its series, and those of a series with its items.
    let (series_field, [samples, histograms, exemplars]) = match version {
        Version::V1 => (1, [2, 4, 3]),
        Version::V2 => (5, [2, 3, 4]),
    };
    let (series, symbols): (Vec<_>, Vec<_>) =
        fields(&request.body).partition(|(number, ..)| *number == series_field);

    let mut parts = [Vec::new(), Vec::new()];
    for (index, field) in series.iter().enumerate() {
        let mut own_histograms = fields(field.1).filter(|(number, ..)| *number == histograms);
        let is_second = match culprit {
            Culprit::Histograms => own_histograms.next().is_some(),
            Culprit::CustomBuckets => own_histograms
                .any(|(_, it, _)| decode_histogram(it).is_some_and(|it| it.has_custom_buckets())),
            Culprit::Unknown => index >= series.len() / 2,
        };
        parts[usize::from(is_second)].push(*field);
    }

    let build = |series: Vec<Field<'_>>| {
        let count = |wanted| {
            let items = series.iter().flat_map(|(_, content, _)| fields(content));
            items.filter(|(number, ..)| *number == wanted).count() as u64
        };
        let body = symbols.iter().chain(&series).map(|(.., bytes)| *bytes);
        OutgoingRequest {
            body: Vec::from_iter(body).concat(),
            counts: [count(samples), count(histograms), count(exemplars), 0],
            max_timestamp: request.max_timestamp,
            pending_request: None,
        }
    };
    (!parts.iter().any(Vec::is_empty)).then(|| parts.map(build))
}
