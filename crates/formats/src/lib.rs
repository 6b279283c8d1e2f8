//! External formats, decoded to and encoded from the model: remote write, remote read, OTLP, the
//! text, OpenMetrics and protobuf expositions, snappy blocks, gzip, and content negotiation.
//!
//! All functions are pure: this crate does no networking, per-tenant limiting or routing.
//! Allocations are bounded by the size of the input and by [`RequestLimits`], and no input causes a
//! panic.
//!
//! Reading order: [`remote_write`] (over [`snappy`] and the protobuf reader in `wire`), [`text`],
//! [`protobuf`], [`otlp`] (over [`gzip`]), [`buckets`] (layouts of native histograms),
//! [`negotiate`], [`tsdb`] (Prometheus's blocks), [`import`].
//!
//! # Write batches
//!
//! A body's declared length is checked before it is decompressed. Series are extracted without
//! building label sets: a `WriteBatch` is one buffer, ranges into it, and flat samples. For remote
//! write 2.0, the ranges hold digests of the referenced symbols, and only new series are expanded.

pub mod buckets;
pub mod expose;
mod float;
pub mod gzip;
pub mod import;
mod limits;
pub mod negotiate;
pub mod otlp;
pub mod protobuf;
pub mod remote_read;
pub mod remote_write;
mod series_text;
pub mod snappy;
pub mod text;
pub mod tsdb;
mod wire;
mod wire_write;

pub use float::{NORMAL_NAN, format_float, parse_float};
pub use limits::RequestLimits;

/// An error from decoding a request or an exposition. No part of a request that fails to decode has
/// been used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input exceeds a limit on a size or a count.
    #[error("{what}: {found} is over the limit of {limit}")]
    TooLarge {
        /// The name of the quantity that exceeds its limit, such as "decompressed body in bytes".
        what: &'static str,
        /// The size or count reached when decoding stopped. The input's actual amount may be
        /// higher.
        found: u64,
        /// The maximum size or count that the input may have.
        limit: u64,
    },
    /// A request would take more memory than [`RequestLimits::max_decoded_bytes`].
    #[error("the request is larger than the limit of {limit} bytes after expansion")]
    Expansion {
        /// The limit on the decoded size in bytes.
        limit: usize,
    },
    /// The body is not a valid snappy block.
    #[error("snappy: {0}")]
    Snappy(String),
    /// The body is not a valid gzip stream.
    #[error("gzip: {0}")]
    Gzip(String),
    /// The JSON is malformed or does not match its schema.
    #[error("json: {0}")]
    Json(String),
    /// The protobuf message is truncated or does not match its schema.
    #[error("protobuf: {problem} in {place} at offset {offset}")]
    Wire {
        /// The protobuf message or field that contains the error, such as `timeseries.samples`.
        place: &'static str,
        /// The byte offset of the error in the decompressed body.
        offset: usize,
        /// A description of what is wrong with the protobuf encoding.
        problem: &'static str,
    },
    /// Exposition text that does not follow its grammar.
    #[error("line {line}: {problem}")]
    Text {
        /// The line of the exposition that contains the syntax error, starting at 1.
        line: usize,
        /// A description of the error, with a short excerpt of the input.
        problem: String,
    },
    /// An exposition contains an inconsistent histogram.
    #[error("histogram {family:?}: {problem}")]
    Histogram {
        /// The name of the histogram's metric family.
        family: String,
        /// A description of what is inconsistent in the histogram.
        problem: String,
    },
    /// An HTTP header, such as `Content-Type`, has an invalid or unsupported value.
    #[error("{0}")]
    Header(String),
}

impl From<DecodeError> for model::Failure {
    fn from(error: DecodeError) -> Self {
        let code = match error {
            DecodeError::TooLarge { .. } | DecodeError::Expansion { .. } => model::Code::TooMany,
            _ => model::Code::Invalid,
        };
        Self::new(code, error.to_string())
    }
}

/// Fails if `found` exceeds `limit`. A limit of 0 disables the check.
fn fail_if_over_decode_limit(
    what: &'static str,
    found: usize,
    limit: usize,
) -> Result<(), DecodeError> {
    if limit != 0 && found > limit {
        return Err(DecodeError::TooLarge {
            what,
            found: found as u64,
            limit: limit as u64,
        });
    }
    Ok(())
}
