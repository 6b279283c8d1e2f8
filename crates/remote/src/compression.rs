//! The compression of requests. The protocol prescribes snappy, so zstd is used only if it is
//! configured, or if the endpoint offers it with `Accept-Encoding` in a response (RFC 7694).

use std::time::Duration;

use bytes::Bytes;
use formats::snappy;
use tokio::time::Instant;

use crate::config::EndpointResponse;

/// How long an endpoint that rejected zstd gets snappy. It may be upgraded meanwhile.
const FALLBACK_DURATION: Duration = Duration::from_secs(10 * 60);

/// A compression of request bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Snappy's block format.
    Snappy,
    /// One Zstandard frame.
    Zstd,
}

impl Compression {
    /// Returns the name in `Content-Encoding` and in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::Snappy => "snappy",
            Self::Zstd => "zstd",
        }
    }

    pub(crate) fn compress(self, body: &[u8]) -> Result<Bytes, String> {
        let mut compressed = match self {
            Self::Snappy => snappy::compress_snappy_block(body).map_err(|e| e.to_string())?,
            Self::Zstd => native_zstd::compress(body, native_zstd::max_compressed_len(body.len()))
                .map_err(|error| format!("zstd: {error:?}"))?,
        };
        compressed.shrink_to_fit();
        Ok(compressed.into())
    }
}

/// What the responses of an endpoint have shown about its support for zstd.
#[derive(Debug, Default)]
pub(crate) struct Negotiation {
    /// Whether the last response offered zstd.
    is_offered: bool,
    /// Whether a request with zstd has succeeded.
    has_succeeded: bool,
    rejected_at: Option<Instant>,
}

impl Negotiation {
    pub(crate) fn next_compression(&self, configured: Option<Compression>) -> Compression {
        match configured {
            _ if (self.rejected_at).is_some_and(|at| at.elapsed() < FALLBACK_DURATION) => {
                Compression::Snappy
            }
            Some(compression) => compression,
            None if self.is_offered => Compression::Zstd,
            None => Compression::Snappy,
        }
    }

    /// Records the response to a request with `compression`. Returns whether the endpoint may have
    /// rejected the compression rather than the samples, so that snappy must be tried.
    pub(crate) fn record_response(
        &mut self,
        compression: Compression,
        response: &EndpointResponse,
    ) -> bool {
        self.is_offered = offers_zstd(&response.accept_encoding);
        if compression == Compression::Snappy {
            return false;
        }
        self.has_succeeded |= response.status / 100 == 2;
        match response.status {
            415 => true,
            // Behind a load balancer, only some servers may have zstd.
            400 | 422 => !(self.is_offered && self.has_succeeded),
            _ => false,
        }
    }

    pub(crate) fn has_zstd_succeeded(&self) -> bool {
        self.has_succeeded
    }

    /// Records that a request succeeded with snappy after it had failed with zstd.
    pub(crate) fn record_rejection_of_zstd(&mut self) {
        (self.rejected_at, self.has_succeeded) = (Some(Instant::now()), false);
    }
}

/// Whether the value of `Accept-Encoding` lists zstd with a weight other than zero.
fn offers_zstd(accept_encoding: &str) -> bool {
    accept_encoding.split(',').any(|entry| {
        let (name, parameter) = entry.split_once(';').unwrap_or((entry, ""));
        let weight = parameter
            .split_once('=')
            .map(|(_, q)| q.trim().parse::<f64>());
        name.trim().eq_ignore_ascii_case("zstd") && weight.is_none_or(|q| q.is_ok_and(|q| q > 0.0))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zstd_must_be_listed_with_a_weight_above_zero() {
        for header in ["zstd", "snappy, ZSTD", "gzip;q=0, zstd ; q=0.5"] {
            assert!(offers_zstd(header), "{header}");
        }
        for header in [
            "",
            "*",
            "snappy",
            "zstd;q=0",
            "zstd; q=0.000",
            "zstd;q=x",
            "xzstd",
        ] {
            assert!(!offers_zstd(header), "{header}");
        }
    }
}
