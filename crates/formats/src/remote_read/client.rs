//! The client side of remote read: encodes requests and decodes non-streamed responses.

use model::{MatchOp, Matcher, TenantId, TimeRange};

use crate::remote_write::{DecodedRequest, decode_remote_write_v1_with_limits};
use crate::wire::{Kind, WireReader};
use crate::wire_write::WireWriter;
use crate::{DecodeError, RequestLimits, snappy};

/// Encodes and compresses a remote read request for all samples in `range` of the series that match
/// `matchers`.
///
/// # Errors
/// The request is too long to compress.
pub fn encode_remote_read_request(
    range: TimeRange,
    matchers: &[Matcher],
) -> Result<Vec<u8>, DecodeError> {
    snappy::compress_snappy_block(&encode_remote_read_query(range, matchers).out)
}

/// Encodes a remote read request like [`encode_remote_read_request`], but one that prefers a
/// streamed response with chunks.
///
/// # Errors
/// The request is too long to compress.
pub fn encode_streamed_remote_read_request(
    range: TimeRange,
    matchers: &[Matcher],
) -> Result<Vec<u8>, DecodeError> {
    let mut writer = encode_remote_read_query(range, matchers);
    // The accepted response types in order of preference: STREAMED_XOR_CHUNKS (1), then SAMPLES
    // (0).
    writer.write_packed_varints(2, [1, 0]);
    snappy::compress_snappy_block(&writer.out)
}

fn encode_remote_read_query(range: TimeRange, matchers: &[Matcher]) -> WireWriter {
    let mut writer = WireWriter::default();
    writer.write_message(1, |query| {
        query.write_uint(1, range.after.saturating_add(1) as u64);
        query.write_uint(2, range.until as u64);
        for matcher in matchers {
            query.write_message(3, |out| {
                let op = match matcher.match_op() {
                    MatchOp::Equal => 0,
                    MatchOp::NotEqual => 1,
                    MatchOp::Regex => 2,
                    MatchOp::NotRegex => 3,
                };
                out.write_uint(1, op);
                out.write_bytes(2, matcher.name().as_bytes());
                out.write_bytes(3, matcher.value().as_bytes());
            });
        }
    });
    writer
}

/// Decodes the series in the compressed response to one query. `limit` is the maximum decompressed
/// size in bytes.
///
/// # Errors
/// Fails if the response is malformed or too large.
pub fn decode_remote_read_response(
    body: &[u8],
    limit: usize,
) -> Result<DecodedRequest, DecodeError> {
    let body = snappy::decompress_snappy_block(body, limit)?;
    let mut wire = WireReader::new(&body, "read response");
    let mut result: &[u8] = &[];
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => {
                let inner = wire.read_message("results")?;
                result = &body[inner.position..inner.end];
            }
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    // A query result encodes its series like a remote write 1.0 request.
    let limits = RequestLimits::for_body(usize::MAX);
    decode_remote_write_v1_with_limits(result.to_vec(), TenantId::anonymous(), &limits)
}
