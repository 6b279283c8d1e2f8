//! The client side of remote read.

use model::{MatchOp, Matcher, TenantId, TimeRange};

use crate::remote_write::{DecodedRequest, decode_v1_limited};
use crate::wire::{Kind, Wire};
use crate::wire_write::WireWriter;
use crate::{DecodeError, RequestLimits, snappy};

/// A compressed request for all samples of `range` whose series satisfy `matchers`.
///
/// # Errors
/// The request is too long to compress.
pub fn request(range: TimeRange, matchers: &[Matcher]) -> Result<Vec<u8>, DecodeError> {
    snappy::compress(&query(range, matchers).out)
}

/// As [`request`], for a stream of chunks if the server can send one.
///
/// # Errors
/// The request is too long to compress.
pub fn streamed_request(range: TimeRange, matchers: &[Matcher]) -> Result<Vec<u8>, DecodeError> {
    let mut writer = query(range, matchers);
    // STREAMED_XOR_CHUNKS, then SAMPLES.
    writer.packed(2, [1, 0]);
    snappy::compress(&writer.out)
}

fn query(range: TimeRange, matchers: &[Matcher]) -> WireWriter {
    let mut writer = WireWriter::default();
    writer.message(1, |query| {
        query.number(1, range.after.saturating_add(1) as u64);
        query.number(2, range.until as u64);
        for matcher in matchers {
            query.message(3, |out| {
                let op = match matcher.op() {
                    MatchOp::Equal => 0,
                    MatchOp::NotEqual => 1,
                    MatchOp::Regex => 2,
                    MatchOp::NotRegex => 3,
                };
                out.number(1, op);
                out.bytes(2, matcher.name().as_bytes());
                out.bytes(3, matcher.value().as_bytes());
            });
        }
    });
    writer
}

/// The series of the compressed answer to one query; decompressed it has at most `limit` bytes.
///
/// # Errors
/// It is no such answer, or too large.
pub fn series(body: &[u8], limit: usize) -> Result<DecodedRequest, DecodeError> {
    let body = snappy::decompress(body, limit)?;
    let mut wire = Wire::new(&body, "read response");
    let mut result: &[u8] = &[];
    while !wire.is_done() {
        match wire.tag()? {
            (1, Kind::Bytes) => {
                let inner = wire.message("results")?;
                result = &body[inner.at..inner.end];
            }
            (_, kind) => wire.skip(kind)?,
        }
    }
    // The list of series is coded as in a request to write them.
    let limits = RequestLimits { max_bytes: usize::MAX };
    decode_v1_limited(result.to_vec(), TenantId::anonymous(), &limits)
}
