//! Decodes remote read requests (`prometheus.ReadRequest`).

use model::text::truncate_for_message;
use model::{MatchOp, Matcher, TimeRange};

use crate::wire::{Kind, WireReader};
use crate::{DecodeError, fail_if_over_decode_limit};

/// The maximum number of queries in one remote read request.
pub const MAX_QUERIES: usize = 100;

/// The maximum number of label matchers in one query of a remote read request.
pub const MAX_MATCHERS: usize = 1_000;

/// A decoded remote read request.
#[derive(Clone, Debug)]
pub struct ReadRequest {
    /// The queries of the remote read request, at most [`MAX_QUERIES`].
    pub queries: Vec<ReadQuery>,
    /// The first supported response type among those that the client accepts.
    pub response: ResponseKind,
}

/// One query of a remote read request. Its hints are ignored, since they never change the result.
#[derive(Clone, Debug)]
pub struct ReadQuery {
    /// The time range to read, from the query's start to its end timestamp, both included.
    pub range: TimeRange,
    /// The label matchers that select the series, at most [`MAX_MATCHERS`]. An empty list matches
    /// all series.
    pub matchers: Vec<Matcher>,
}

/// The type of a remote read response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    /// The `SAMPLES` response type: all samples in one snappy block.
    Samples,
    /// The `STREAMED_XOR_CHUNKS` response type: a stream of frames with encoded chunks.
    Chunks,
}

/// Decodes a decompressed remote read request. Fails if it is malformed, has an invalid regular
/// expression or too many queries or matchers, or accepts no supported response type.
pub fn decode_remote_read_request(body: &[u8]) -> Result<ReadRequest, DecodeError> {
    let mut wire = WireReader::new(body, "read request");
    let mut queries = Vec::new();
    let mut accepted = Vec::new();
    while !wire.is_at_end() {
        let (field, kind) = wire.read_tag()?;
        match field {
            1 => {
                wire.expect_wire_type(kind, Kind::Bytes)?;
                fail_if_over_decode_limit(
                    "queries of a read request",
                    queries.len() + 1,
                    MAX_QUERIES,
                )?;
                queries.push(decode_remote_read_query(wire.read_message("queries")?)?);
            }
            2 => {
                let mut count = accepted.len();
                wire.read_varints(kind, |value| {
                    count += 1;
                    if count <= 16 {
                        accepted.push(value);
                    }
                })?;
            }
            _ => wire.skip_value(kind)?,
        }
    }

    let to_response_kind = |value: &u64| match value {
        0 => Some(ResponseKind::Samples),
        1 => Some(ResponseKind::Chunks),
        _ => None,
    };
    let response = if accepted.is_empty() {
        ResponseKind::Samples
    } else {
        accepted.iter().find_map(to_response_kind).ok_or_else(|| {
            DecodeError::Header(format!(
                "server does not support any of the requested response types: {accepted:?}; supported: SAMPLES, \
                 STREAMED_XOR_CHUNKS"
            ))
        })?
    };
    Ok(ReadRequest { queries, response })
}

fn decode_remote_read_query(mut wire: WireReader<'_>) -> Result<ReadQuery, DecodeError> {
    let mut start = 0;
    let mut end = 0;
    let mut matchers = Vec::new();
    while !wire.is_at_end() {
        let (field, kind) = wire.read_tag()?;
        match field {
            1 | 2 => {
                wire.expect_wire_type(kind, Kind::Varint)?;
                let value = wire.read_varint()? as i64;
                if field == 1 {
                    start = value;
                } else {
                    end = value;
                }
            }
            3 => {
                wire.expect_wire_type(kind, Kind::Bytes)?;
                fail_if_over_decode_limit("matchers of a query", matchers.len() + 1, MAX_MATCHERS)?;
                matchers.push(decode_remote_read_matcher(
                    wire.read_message("queries.matchers")?,
                )?);
            }
            _ => wire.skip_value(kind)?,
        }
    }
    Ok(ReadQuery {
        range: TimeRange::from_inclusive_bounds(start, end),
        matchers,
    })
}

fn decode_remote_read_matcher(mut wire: WireReader<'_>) -> Result<Matcher, DecodeError> {
    let mut op = MatchOp::Equal;
    let mut name = "";
    let mut value = "";
    while !wire.is_at_end() {
        let (field, kind) = wire.read_tag()?;
        match field {
            1 => {
                wire.expect_wire_type(kind, Kind::Varint)?;
                op = match wire.read_varint()? {
                    0 => MatchOp::Equal,
                    1 => MatchOp::NotEqual,
                    2 => MatchOp::Regex,
                    3 => MatchOp::NotRegex,
                    _ => return Err(wire.error_at_position("invalid matcher type")),
                };
            }
            2 | 3 => {
                wire.expect_wire_type(kind, Kind::Bytes)?;
                let text = wire.read_string()?;
                if field == 2 {
                    name = text;
                } else {
                    value = text;
                }
            }
            _ => wire.skip_value(kind)?,
        }
    }

    if name.is_empty() {
        return Err(wire.error_at_position("matcher without a label name"));
    }
    Matcher::new(name, op, value).map_err(|error| {
        let short_name = truncate_for_message(name);
        DecodeError::Header(format!("matcher of label {short_name:?}: {error}"))
    })
}
