//! Decodes decompressed remote write bodies to [`WriteBatch`]es, series by series and without
//! intermediate structs. Labels are decoded lazily: each series refers to its label region in the
//! buffer, and the caller decodes it with [`WriteBatch::decode_labels`] only if the series is new.
//!
//! Version 1.0 is in [`v1`], 2.0 is in [`v2`] and `symbols`, and the histograms of both are in
//! `histogram`. Encoding, for senders, is in [`encode`].

pub mod encode;
pub(crate) mod histogram;
mod symbols;
mod v1;
mod v2;

#[cfg(test)]
mod tests;

use model::TenantId;
use model::seam::WriteBatch;

use crate::{DecodeError, RequestLimits};

pub use v1::decode_remote_write_v1_labels as decode_labels_v1;

/// A decoded remote write request, with a summary of the items that could not be decoded.
#[derive(Clone, Debug)]
pub struct DecodedRequest {
    /// The series and metadata that were decoded from the remote write request.
    pub batch: WriteBatch,
    /// The series and exemplars of the request that could not be decoded and are not in `batch`.
    pub skipped: SkippedItems,
    /// The estimated memory size of the decoded request in bytes, with all labels expanded and
    /// excluding the body.
    pub bytes: usize,
}

/// Series and exemplars that are skipped without failing the request, as in upstream's `appendV2`.
/// They refer to unknown symbols, or an exemplar's labels are not a valid label set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkippedItems {
    /// The number of samples and histograms in the request's skipped series. A skipped series
    /// without any counts as one.
    pub samples: u64,
    /// The number of exemplars skipped in series that are kept.
    pub exemplars: u64,
    /// The error messages for the first few skipped items.
    pub messages: Vec<String>,
}

impl SkippedItems {
    /// The maximum number of error messages about skipped items that are kept per request.
    const MAX_MESSAGES: usize = 3;

    fn record_error(&mut self, series_index: usize, problem: &str) {
        if self.messages.len() < Self::MAX_MESSAGES {
            self.messages
                .push(format!("series {series_index} of the request: {problem}"));
        }
    }
}

/// Decodes a remote write 1.0 body (`prometheus.WriteRequest`) with the default limits. Invalid
/// exemplars are skipped.
pub fn decode_remote_write_v1(body: Vec<u8>, tenant: TenantId) -> Result<WriteBatch, DecodeError> {
    v1::decode_remote_write_v1_request(body, tenant, &RequestLimits::default())
        .map(|decoded| decoded.batch)
}

/// Decodes a remote write 1.0 body (`prometheus.WriteRequest`). Label regions hold the label fields
/// in wire format. Fails if the protobuf is malformed outside of labels or exceeds the limits.
/// Invalid labels are detected only when they are decoded, so they affect only their own series.
pub fn decode_remote_write_v1_with_limits(
    body: Vec<u8>,
    tenant: TenantId,
    limits: &RequestLimits,
) -> Result<DecodedRequest, DecodeError> {
    v1::decode_remote_write_v1_request(body, tenant, limits)
}

/// Decodes a remote write 2.0 body (`io.prometheus.write.v2.Request`). With `type_and_unit_labels`,
/// series whose metadata has a type or unit get the labels `__type__` and `__unit__`.
///
/// The bytes that identify each series in the batch are digests of its labels, valid only within
/// this process. A series with a duplicate label name fails when its labels are decoded. A series
/// with an odd number of references or a reference to an unknown symbol is skipped.
///
/// Fails if the protobuf is malformed, the first symbol is not empty, or the request exceeds the
/// limits (labels count at their expanded size).
pub fn decode_remote_write_v2(
    body: &[u8],
    tenant: TenantId,
    limits: &RequestLimits,
    type_and_unit_labels: bool,
) -> Result<DecodedRequest, DecodeError> {
    v2::decode_remote_write_v2_request(body, tenant, limits, type_and_unit_labels)
}
