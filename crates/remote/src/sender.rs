//! Sends requests one at a time, and retries each until it gets a final response.
//!
//! A request is retried with a backoff after no response, a 5xx or, if configured, a 429. Every
//! other rejection is final, and its samples are counted and logged. A request that may have failed
//! because of zstd or of some of its samples is sent again without them.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use formats::RequestLimits;
use formats::remote_write::encode::{RequestBuilder, Version};
use formats::remote_write::{decode_remote_write_v1, decode_remote_write_v2};
use model::seam::Clock;
use model::time::parse_rfc3339;
use model::{Backoff, LabelsBuilder, Sample, TenantId};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::compression::{Compression, Negotiation};
use crate::config::{Destination, EndpointResponse, Request};
use crate::cursor::PendingRequest;
use crate::metrics::{CountsByKind, EndpointMetrics};
use crate::order::UnconfirmedRecords;
use crate::split::{self, Culprit};

/// The `reason` label for samples of a series that relabelling dropped.
pub(crate) const DROPPED_BY_RELABELING: &str = "dropped_series";
/// The `reason` label for samples older than `sample_age_limit`.
pub(crate) const TOO_OLD: &str = "too_old";
/// The `reason` label for samples dropped by the queue's size or age limit.
pub(crate) const QUEUE_LIMIT: &str = "queue_limit";
/// The `reason` label for exemplars that found no sample of their series to be sent with.
pub(crate) const NO_SAMPLE: &str = "no_sample";
/// The `reason` label, as in Prometheus, for histograms with custom buckets in remote write 1.0.
pub(crate) const NHCB_IN_V1: &str = "nhcb_in_rw1_not_supported";
/// The values of the `reason` label for dropped samples, histograms and exemplars.
pub(crate) const DROP_REASONS: [&[&str]; 3] = [
    &[DROPPED_BY_RELABELING, TOO_OLD, QUEUE_LIMIT],
    &[DROPPED_BY_RELABELING, TOO_OLD, QUEUE_LIMIT, NHCB_IN_V1],
    &[DROPPED_BY_RELABELING, TOO_OLD, QUEUE_LIMIT, NO_SAMPLE],
];

/// The longest `Retry-After` delay that is honoured. It is capped because the endpoint's clock may
/// be wrong.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(10 * 60);

/// An encoded remote write request that is ready to be sent.
#[derive(Debug)]
pub(crate) struct OutgoingRequest {
    /// The remote write protobuf message, before compression.
    pub(crate) body: Vec<u8>,
    /// The numbers of samples, histograms, exemplars and metadata entries in the request.
    pub(crate) counts: CountsByKind,
    /// The newest timestamp in the request, in milliseconds.
    pub(crate) max_timestamp: i64,
    /// Keeps the endpoint's position in the remote write queue from advancing past this request
    /// until it is finished. Only the last request of a batch has one.
    pub(crate) pending_request: Option<PendingRequest>,
}

/// The state shared by all sender tasks of one endpoint.
pub(crate) struct Sender {
    pub(crate) destination: Destination,
    pub(crate) outstanding: Arc<UnconfirmedRecords>,
    pub(crate) metrics: EndpointMetrics,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) negotiation: parking_lot::Mutex<Negotiation>,
    /// Remote write send statistics since the last resharding check.
    pub(crate) send_stats: parking_lot::Mutex<SendStats>,
    pub(crate) stop: CancellationToken,
}

/// The samples sent to an endpoint, the seconds spent sending them, and whether any request was
/// retried.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SendStats {
    pub(crate) samples: u64,
    pub(crate) seconds: f64,
    pub(crate) retried: bool,
}

/// The outcome of one attempt to send a request.
enum AttemptOutcome {
    /// The request is finished. `failed` counts the items that were not written, and `reason`
    /// explains why.
    Final {
        failed: CountsByKind,
        reason: Option<String>,
    },
    /// The request must be retried, no sooner than `after` if the endpoint specified a delay.
    Retry {
        reason: String,
        after: Option<Duration>,
    },
}

/// How the sending of a request has ended.
enum SendOutcome {
    Finished {
        is_accepted: bool,
    },
    /// The endpoint has stored nothing, and may accept one of these parts.
    Split(Culprit, Vec<OutgoingRequest>),
    Stopped,
}

impl Sender {
    /// Sends requests until the channel closes, or until the stop signal interrupts a retry
    /// backoff.
    pub(crate) async fn run_send_loop(
        self: Arc<Self>,
        mut requests: mpsc::Receiver<OutgoingRequest>,
    ) {
        while let Some(request) = requests.recv().await {
            let is_done = self.send_whole_or_in_parts(&request).await;
            self.metrics.adjust_pending_data_gauges(request.counts, -1);
            match (is_done, request.pending_request) {
                (true, Some(pending_request)) => self
                    .outstanding
                    .progress
                    .remove_pending_request(pending_request),
                (true, None) => {}
                (false, _) => return,
            }
        }
    }

    /// Checks whether the endpoint accepts requests, by sending an empty one.
    pub(crate) async fn probe_endpoint(&self) -> bool {
        let version = self.destination.settings.version;
        let compression = Compression::Snappy;
        let empty = RequestBuilder::new(version).take_encoded_request();
        let body = compression.compress(&empty).unwrap_or_default();
        tokio::select! {
            biased;
            () = self.stop.cancelled() => false,
            result = self.destination.transport.send_request(Request { body, compression, version, attempt: 0 }) => {
                matches!(self.classify_response(result, [0; 4]), AttemptOutcome::Final { .. })
            }
        }
    }

    /// Sends a request, and its parts in order if the endpoint rolls it back. Returns `false` if
    /// the sender was stopped first.
    async fn send_whole_or_in_parts(&self, request: &OutgoingRequest) -> bool {
        let mut outcome = self.send_with_retries(request, true).await;
        if let SendOutcome::Split(culprit, _) = &outcome {
            let settings = &self.destination.settings;
            tracing::warn!(remote = %settings.name, url = %settings.url, "the endpoint rejected a whole request for {}; sending it in parts", culprit.description());
        }
        let (mut remaining, mut parts, mut rejections) = (Vec::new(), 0, 0);
        loop {
            match outcome {
                SendOutcome::Stopped => return false,
                SendOutcome::Finished { is_accepted: true } => rejections = 0,
                SendOutcome::Finished { is_accepted: false } => rejections += 1,
                SendOutcome::Split(_, both) => {
                    remaining.extend(both.into_iter().rev());
                    (parts, rejections) = (parts + 2, rejections + 1);
                }
            }
            let Some(part) = remaining.pop() else {
                return true;
            };
            let may_split =
                parts < split::MAX_PARTS && rejections < split::MAX_CONSECUTIVE_REJECTIONS;
            outcome = self.send_with_retries(&part, may_split).await;
        }
    }

    /// Sends a request, retrying until it gets a final response or becomes too old.
    async fn send_with_retries(&self, request: &OutgoingRequest, may_split: bool) -> SendOutcome {
        const DROPPED: SendOutcome = SendOutcome::Finished { is_accepted: false };
        let settings = &self.destination.settings;
        let mut backoff = Backoff::new(settings.backoff.0, settings.backoff.1);
        for attempt in 0.. {
            if attempt > 0 && self.drop_request_if_samples_too_old(request) {
                return DROPPED;
            }

            let started_at = self.clock.monotonic_time();
            let (result, sent_bytes) = match self.send_once(&request.body, attempt).await {
                Ok(sent) => sent,
                Err(error) => {
                    tracing::error!(remote = %settings.name, url = %settings.url, %error, "failed to compress a request; dropping it");
                    self.metrics
                        .record_finished_request(request.counts, request.counts, 0, 0);
                    return DROPPED;
                }
            };
            let seconds = (self.clock.monotonic_time() - started_at).as_secs_f64();
            self.metrics.observe_attempt_duration(seconds);

            let has_response = result.is_ok();
            let culprit = (result.as_ref().ok())
                .and_then(|response| Culprit::of_rollback(response, settings.version));
            let outcome = self.classify_response(result, request.counts);
            self.outstanding.record_send_attempt(
                has_response,
                matches!(outcome, AttemptOutcome::Final { .. }),
            );
            if let Some(culprit) = culprit.filter(|_| may_split)
                && let Some(parts) = split::split(request, settings.version, culprit)
            {
                self.metrics.record_retried_items(request.counts);
                return SendOutcome::Split(culprit, parts.into());
            }
            let (reason, after) = match outcome {
                AttemptOutcome::Final { failed, reason } => {
                    let is_accepted = reason.is_none();
                    if let Some(reason) = reason {
                        self.log_failed_request(request, &reason);
                        let [samples, histograms, exemplars, metadata] = failed;
                        tracing::error!(remote = %settings.name, url = %settings.url, samples, histograms, exemplars, metadata, %reason, "non-recoverable error; the endpoint rejected the request, which is not retried");
                    }
                    self.metrics.record_finished_request(
                        request.counts,
                        failed,
                        sent_bytes,
                        request.max_timestamp,
                    );
                    let mut send_stats = self.send_stats.lock();
                    send_stats.samples += request.counts[..3].iter().sum::<u64>();
                    send_stats.seconds += seconds;
                    return SendOutcome::Finished { is_accepted };
                }
                AttemptOutcome::Retry { reason, after } => (reason, after),
            };

            self.log_failed_request(request, &reason);
            self.send_stats.lock().retried = true;
            self.metrics.record_retried_items(request.counts);
            backoff.raise_to(after.unwrap_or_default().min(MAX_RETRY_AFTER));
            let wait = backoff.advance();
            if attempt == 0 {
                tracing::warn!(remote = %settings.name, url = %settings.url, %reason, "failed to send batch; retrying");
            }

            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.stop.cancelled() => break,
            }
        }
        SendOutcome::Stopped
    }

    /// Makes one attempt to send `body`, and repeats it with snappy if the endpoint may not support
    /// zstd. Returns the response and the size of the request, or why it cannot be compressed.
    async fn send_once(
        &self,
        body: &[u8],
        attempt: u32,
    ) -> Result<(Result<EndpointResponse, String>, usize), String> {
        let Destination {
            settings,
            transport,
        } = &self.destination;
        let preferred = self
            .negotiation
            .lock()
            .next_compression(settings.compression);
        let mut compression = preferred;
        loop {
            let request = Request {
                body: compression.compress(body)?,
                compression,
                version: settings.version,
                attempt,
            };
            let bytes = request.body.len();
            let result = transport.send_request(request).await;
            let mut negotiation = self.negotiation.lock();
            let Ok(response) = &result else {
                // Some proxies close the connection at an encoding that they do not know.
                if compression == Compression::Zstd && !negotiation.has_zstd_succeeded() {
                    compression = Compression::Snappy;
                    continue;
                }
                return Ok((result, bytes));
            };
            if negotiation.record_response(compression, response) {
                compression = Compression::Snappy;
                continue;
            }
            if compression != preferred && response.status / 100 == 2 {
                negotiation.record_rejection_of_zstd();
                tracing::warn!(remote = %settings.name, url = %settings.url, "a request failed with zstd and succeeded with snappy; using snappy for ten minutes");
            }
            return Ok((result, bytes));
        }
    }

    /// Logs the series and samples of a failed request at debug level, if the endpoint is
    /// configured to do so.
    fn log_failed_request(&self, request: &OutgoingRequest, reason: &str) {
        let settings = &self.destination.settings;
        if settings.log_failed && tracing::enabled!(tracing::Level::DEBUG) {
            let request = format_request(&request.body, settings.version);
            tracing::debug!(remote = %settings.name, url = %settings.url, %reason, %request, "a request failed");
        }
    }

    /// Whether every sample in `request` has exceeded the age limit during retries. If so, counts
    /// the samples as dropped.
    fn drop_request_if_samples_too_old(&self, request: &OutgoingRequest) -> bool {
        let limit = self.destination.settings.max_age;
        let is_too_old = limit > 0
            && request.max_timestamp > 0
            && request.max_timestamp < self.clock.now_ms() - limit;
        if is_too_old {
            for (kind, count) in request.counts[..3].iter().enumerate() {
                self.metrics.record_dropped_items(kind, TOO_OLD, *count);
            }
        }
        is_too_old
    }

    fn classify_response(
        &self,
        result: Result<EndpointResponse, String>,
        counts: CountsByKind,
    ) -> AttemptOutcome {
        let response = match result {
            Ok(response) => response,
            Err(reason) => {
                return AttemptOutcome::Retry {
                    reason,
                    after: None,
                };
            }
        };

        let [samples, histograms, exemplars, _] = counts;
        let settings = &self.destination.settings;
        let is_success = (200..300).contains(&response.status);
        let is_temporary = response.status / 100 == 5
            && Culprit::of_rollback(&response, settings.version).is_none();
        if is_temporary || response.status == 429 && settings.retry_on_429 {
            let after = parse_retry_after(&response.retry_after, self.clock.now_ms());
            return AttemptOutcome::Retry {
                reason: describe_error_response(&response),
                after,
            };
        }

        let written = match response.written {
            Some(written) => written,
            // Remote write 1.0 endpoints do not report written counts. An endpoint without 2.0
            // support may treat a 2.0 request as empty.
            None if is_success && settings.version == Version::V1 => {
                return AttemptOutcome::Final {
                    failed: [0; 4],
                    reason: None,
                };
            }
            None => [0; 3],
        };

        let missing = |sent: u64, written: u64| sent.saturating_sub(written);
        let failed = [
            missing(samples, written[0]),
            missing(histograms, written[1]),
            missing(exemplars, written[2]),
            if is_success { 0 } else { counts[3] },
        ];

        let reason = match (is_success, failed == [0; 4]) {
            (true, true) => None,
            (true, false) if response.written.is_none() => Some(format!(
                "the endpoint returned {} without reporting written samples: it may not support {}",
                response.status,
                Version::V2.protobuf_message_name()
            )),
            (true, false) => Some(format!(
                "the endpoint returned {} and wrote only part of the request",
                response.status
            )),
            (false, _) => Some(describe_error_response(&response)),
        };
        AttemptOutcome::Final { failed, reason }
    }
}

/// Formats the series and samples of a request for the log.
fn format_request(body: &[u8], version: Version) -> String {
    let tenant = TenantId::anonymous();
    let batch = match version {
        Version::V1 => decode_remote_write_v1(body.to_vec(), tenant),
        Version::V2 => decode_remote_write_v2(body, tenant, &RequestLimits::default(), false)
            .map(|decoded| decoded.batch),
    };
    let batch = match batch {
        Ok(batch) => batch,
        Err(error) => return error.to_string(),
    };

    let mut text = String::new();
    for series in &batch.series {
        let labels = batch.series_labels(series, &mut LabelsBuilder::new());
        let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
        let histograms =
            &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
        // Writing into a String cannot fail.
        let _ = write!(text, "{:?}", labels.unwrap_or_default());
        for Sample { timestamp, value } in samples {
            let _ = write!(text, " {value}@{timestamp}");
        }
        for (timestamp, histogram) in histograms {
            let _ = write!(text, " histogram of {}@{timestamp}", histogram.count);
        }
        text.push_str("; ");
    }
    text
}

fn describe_error_response(response: &EndpointResponse) -> String {
    format!(
        "server returned HTTP status {}: {}",
        response.status,
        response.text.trim()
    )
}

/// Parses a `Retry-After` header, in seconds or as an HTTP date, into the delay from `now` (ms).
fn parse_retry_after(text: &str, now: i64) -> Option<Duration> {
    if let Ok(seconds) = text.trim().parse() {
        return Some(Duration::from_secs(seconds)).filter(|wait| !wait.is_zero());
    }
    const MONTHS: &str = "JanFebMarAprMayJunJulAugSepOctNovDec";
    let [_, day, month, year, time, "GMT"] = text.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    let month = MONTHS.find(month).filter(|index| index % 3 == 0)? / 3 + 1;
    let until = parse_rfc3339(&format!("{year}-{month:02}-{day}T{time}Z"))?;
    u64::try_from(until - now)
        .ok()
        .filter(|wait| *wait > 0)
        .map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_remote_write_request_is_logged_with_labels_and_samples() {
        let labels = model::Labels::from_pairs([("__name__", "up"), ("job", "a")]).unwrap();
        for version in [Version::V1, Version::V2] {
            let mut builder = RequestBuilder::new(version);
            builder.add_sample(
                &labels,
                Sample {
                    timestamp: 7,
                    value: 1.5,
                },
                0,
                None,
            );
            let text = format_request(&builder.take_encoded_request(), version);
            assert!(
                text.contains("\"up\"") && text.contains(" 1.5@7; "),
                "{text}"
            );
        }
        assert!(!format_request(b"\xff", Version::V1).is_empty());
    }

    #[test]
    fn retry_after_is_parsed_as_seconds_or_an_http_date() {
        let now = 1_445_412_470_000;
        assert_eq!(parse_retry_after("3", now), Some(Duration::from_secs(3)));
        assert_eq!(
            parse_retry_after("Wed, 21 Oct 2015 07:28:00 GMT", now),
            Some(Duration::from_secs(10))
        );
        for invalid in [
            "",
            "0",
            "-1",
            "soon",
            "Wed, 21 Oct 2015 07:27:00 GMT",
            "Wed, 21 ctN 2015 07:28:00 GMT",
        ] {
            assert_eq!(parse_retry_after(invalid, now), None, "{invalid}");
        }
    }
}
