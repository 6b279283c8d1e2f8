//! The remote write configuration: plain values, validated and with defaults applied.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use formats::remote_write::encode::Version;
use model::Labels;
use model::relabel::Rule;
use model::seam::BoxFuture;

use crate::compression::Compression;

/// The settings of one remote write endpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Identifies the endpoint in metrics and, across restarts, in the queue directory.
    pub name: String,
    /// The endpoint's URL without secrets, for metrics and logs.
    pub url: String,
    /// The remote write protocol version.
    pub version: Version,
    /// The compression of requests; `None` for zstd if the endpoint offers it, and else snappy.
    pub compression: Option<Compression>,
    /// External labels, added to series that do not already have them.
    pub external_labels: Labels,
    /// Relabelling rules, applied to all series after the external labels.
    pub relabel: Vec<Rule>,
    /// Whether to send exemplars.
    pub send_exemplars: bool,
    /// Whether to send native histograms with remote write 1.0. 2.0 always sends them.
    pub send_native_histograms: bool,
    /// Whether remote write 1.0 also sends native histograms with custom buckets, which it does not
    /// define. Some endpoints accept them and ignore their bounds.
    pub send_nhcb_in_v1: bool,
    /// Whether to send native histograms with custom buckets as classic histograms.
    pub convert_nhcb_to_classic: bool,
    /// Whether to log the content of failed requests at `debug` level.
    pub log_failed: bool,
    /// The number of samples buffered in memory per shard of the remote write queue.
    pub capacity: usize,
    /// The maximum number of concurrent requests.
    pub max_shards: usize,
    /// The minimum number of remote write queue shards, each of which sends one request at a time.
    pub min_shards: usize,
    /// The maximum number of samples in a request.
    pub max_samples_per_send: usize,
    /// The longest time that a sample waits for its batch to fill.
    pub batch_send_deadline: Duration,
    /// The initial and the maximum backoff before a request is retried.
    pub backoff: (Duration, Duration),
    /// Whether to retry requests that were rejected with 429.
    pub retry_on_429: bool,
    /// Samples older than this many milliseconds are not sent; 0 means no limit.
    pub max_age: i64,
    /// For remote write 1.0, which sends metadata separately: the send interval and the maximum
    /// number of metric families per request.
    pub metadata: Option<(Duration, usize)>,
}

impl Default for Settings {
    /// Returns upstream's defaults, with an empty name and URL.
    fn default() -> Self {
        Self {
            name: String::new(),
            url: String::new(),
            version: Version::V1,
            compression: None,
            external_labels: Labels::empty(),
            relabel: Vec::new(),
            send_exemplars: false,
            send_native_histograms: false,
            send_nhcb_in_v1: false,
            convert_nhcb_to_classic: false,
            log_failed: false,
            capacity: 10_000,
            max_shards: 50,
            min_shards: 1,
            max_samples_per_send: 2000,
            batch_send_deadline: Duration::from_secs(5),
            backoff: (Duration::from_millis(30), Duration::from_secs(5)),
            retry_on_429: false,
            max_age: 0,
            metadata: Some((Duration::from_secs(60), 2000)),
        }
    }
}

/// A remote write endpoint: its settings and its transport.
#[derive(Clone)]
pub struct Destination {
    /// The URL, protocol and queue settings of the remote write endpoint.
    pub settings: Settings,
    /// Sends requests to the endpoint. A new configuration with the same transport and settings
    /// does not restart the queue.
    pub transport: Arc<dyn Transport>,
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Destination")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// A remote write request, without the address, credentials and configured headers that the
/// transport adds.
#[derive(Clone, Debug)]
pub struct Request {
    /// The remote write protobuf message, compressed.
    pub body: Bytes,
    /// The compression of `body`.
    pub compression: Compression,
    /// The remote write protocol version of `body`.
    pub version: Version,
    /// The number of earlier attempts to send this request.
    pub attempt: u32,
}

/// The response of a remote write endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointResponse {
    /// The HTTP status code of the response.
    pub status: u16,
    /// The value of the `Retry-After` header, or an empty string if there is none.
    pub retry_after: String,
    /// The values of the `Accept-Encoding` headers, joined by commas.
    pub accept_encoding: String,
    /// The numbers of samples, histograms and exemplars written, if the endpoint reports them.
    pub written: Option<[u64; 3]>,
    /// The beginning of the response body.
    pub text: String,
}

/// Delivers requests to a remote write endpoint.
pub trait Transport: Send + Sync {
    /// Sends a request once. The error describes why no response was received.
    fn send_request(&self, request: Request) -> BoxFuture<'_, Result<EndpointResponse, String>>;
}
