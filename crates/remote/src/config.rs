//! The remote write configuration: plain values, validated and with defaults applied.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use formats::remote_write::encode::Version;
use model::Labels;
use model::relabel::Rule;
use model::seam::BoxFuture;

/// A receiver of remote write, and what it gets.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Tells receivers apart: in metrics, and in the queue's folder from start to start.
    pub name: String,
    /// Where it is, without secrets: for metrics and the log.
    pub url: String,
    /// Which message it takes.
    pub version: Version,
    /// Labels for series that do not have them.
    pub external: Labels,
    /// Rules for all series, after the external labels.
    pub relabel: Vec<Rule>,
    /// Send exemplars.
    pub exemplars: bool,
    /// Send native histograms.
    pub histograms: bool,
    /// Send native histograms with custom buckets as classic ones.
    pub classic: bool,
    /// Show requests that fail in the log, at the level `debug`.
    pub log_failed: bool,
    /// Samples that wait in memory for each request under way.
    pub capacity: usize,
    /// Most requests at a time.
    pub max_shards: usize,
    /// Fewest.
    pub min_shards: usize,
    /// Most samples in a request.
    pub max_samples: usize,
    /// Longest time that a sample waits for others.
    pub deadline: Duration,
    /// Pause before a request is sent again, first and at most.
    pub backoff: (Duration, Duration),
    /// Send again what was refused with 429.
    pub retry_on_429: bool,
    /// Samples older than this are not sent, ms; 0 = all are.
    pub max_age: i64,
    /// Send metadata of families by itself (to receivers of 1.0): how often, and most families in a request.
    pub metadata: Option<(Duration, usize)>,
}

impl Default for Settings {
    /// Upstream's defaults, and nobody to send to.
    fn default() -> Self {
        Self {
            name: String::new(),
            url: String::new(),
            version: Version::V1,
            external: Labels::empty(),
            relabel: Vec::new(),
            exemplars: false,
            histograms: false,
            classic: false,
            log_failed: false,
            capacity: 10_000,
            max_shards: 50,
            min_shards: 1,
            max_samples: 2000,
            deadline: Duration::from_secs(5),
            backoff: (Duration::from_millis(30), Duration::from_secs(5)),
            retry_on_429: false,
            max_age: 0,
            metadata: Some((Duration::from_secs(60), 2000)),
        }
    }
}

/// A receiver with the way to it.
#[derive(Clone)]
pub struct Destination {
    /// What it gets.
    pub settings: Settings,
    /// The way. As long as it is the same one, with the same settings, a new configuration changes nothing.
    pub transport: Arc<dyn Transport>,
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Destination").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// A request, without what the way itself adds: address, credentials, configured headers.
#[derive(Clone, Debug)]
pub struct Request {
    /// The message, compressed with snappy.
    pub body: Bytes,
    /// Which message it is.
    pub version: Version,
    /// How often it was sent before.
    pub attempt: u32,
}

/// What a receiver answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointResponse {
    /// The HTTP status.
    pub status: u16,
    /// `Retry-After`, or empty.
    pub retry_after: String,
    /// Samples, histograms and exemplars that were written, where it says so.
    pub written: Option<[u64; 3]>,
    /// The beginning of the body.
    pub text: String,
}

/// Brings requests to a receiver.
pub trait Transport: Send + Sync {
    /// Sends a request once; the error says why there is no answer.
    fn send(&self, request: Request) -> BoxFuture<'_, Result<EndpointResponse, String>>;
}
