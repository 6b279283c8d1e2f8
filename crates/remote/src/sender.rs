//! Sends requests one at a time, and retries each until it gets a final response.
//!
//! A request is retried with a backoff after no response, a 5xx or, if configured, a 429. Every other rejection is final:
//! the samples are counted and logged.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use formats::remote_write::encode::{RequestBuilder, Version};
use formats::remote_write::{decode_v1, decode_v2};
use formats::{RequestLimits, snappy};
use model::seam::Clock;
use model::time::parse_rfc3339;
use model::{LabelsBuilder, Sample, TenantId};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::config::{Destination, EndpointResponse, Request};
use crate::cursor::PendingRequest;
use crate::metrics::{CountsByKind, EndpointMetrics};
use crate::order::Outstanding;

/// Relabelling left the series out.
pub(crate) const BY_RULE: &str = "dropped_series";
/// Older than `sample_age_limit`.
pub(crate) const TOO_OLD: &str = "too_old";
/// The queue was full, or what it had was too old for it.
pub(crate) const QUEUE: &str = "queue_limit";
/// Why samples are not sent.
pub(crate) const REASONS: [&str; 3] = [BY_RULE, TOO_OLD, QUEUE];

/// A request is not put off for longer by a receiver: it may have its clock wrong.
const LONGEST_PAUSE: Duration = Duration::from_secs(10 * 60);

/// A whole request.
#[derive(Debug)]
pub(crate) struct OutgoingRequest {
    /// The message, before compression.
    pub(crate) body: Vec<u8>,
    /// What is in it.
    pub(crate) counts: CountsByKind,
    /// Its newest timestamp, ms.
    pub(crate) newest: i64,
    /// What the cursor waits for; nothing does for metadata.
    pub(crate) open: Option<PendingRequest>,
}

/// What all senders to one receiver share.
pub(crate) struct Sender {
    pub(crate) to: Destination,
    pub(crate) outstanding: Arc<Outstanding>,
    pub(crate) figures: EndpointMetrics,
    pub(crate) clock: Arc<dyn Clock>,
    /// Samples and time spent on them, ms, since it was last asked; whether a request had to be sent again.
    pub(crate) pace: parking_lot::Mutex<SendRate>,
    pub(crate) stop: CancellationToken,
}

/// How fast the receiver takes requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SendRate {
    pub(crate) samples: u64,
    pub(crate) seconds: f64,
    pub(crate) retried: bool,
}

/// What an attempt came to.
enum Outcome {
    /// Done with; what was not written, and why.
    Final { failed: CountsByKind, reason: Option<String> },
    /// To be sent again, at the soonest after that time, if the receiver says so.
    Again { reason: String, after: Option<Duration> },
}

impl Sender {
    /// Sends what comes until there is no more, or until the stop finds it waiting to send something again.
    pub(crate) async fn run(self: Arc<Self>, mut requests: mpsc::Receiver<OutgoingRequest>) {
        while let Some(request) = requests.recv().await {
            let is_done = self.send(&request).await;
            self.figures.pending(request.counts, -1);
            match (is_done, request.open) {
                (true, Some(open)) => self.outstanding.progress.end(open),
                (true, None) => {}
                (false, _) => return,
            }
        }
    }

    /// Whether the receiver takes requests, going by an empty one.
    pub(crate) async fn probe(&self) -> bool {
        let version = self.to.settings.version;
        let body = snappy::compress(&RequestBuilder::new(version).take()).unwrap_or_default().into();
        tokio::select! {
            biased;
            () = self.stop.cancelled() => false,
            answer = self.to.transport.send(Request { body, version, attempt: 0 }) => {
                matches!(self.judge(answer, [0; 4]), Outcome::Final { .. })
            }
        }
    }

    /// False when it was stopped first.
    async fn send(&self, request: &OutgoingRequest) -> bool {
        let settings = &self.to.settings;
        let body = match snappy::compress(&request.body) {
            Ok(body) => Bytes::from(body),
            Err(error) => {
                tracing::error!(remote = %settings.name, url = %settings.url, %error, "failed to compress a request; dropping it");
                self.figures.done(request.counts, request.counts, 0, 0);
                return true;
            }
        };
        let mut pause = settings.backoff.0;
        for attempt in 0.. {
            if attempt > 0 && self.is_too_old(request) {
                return true;
            }
            let began = self.clock.monotonic();
            let message = Request { body: body.clone(), version: settings.version, attempt };
            let answer = self.to.transport.send(message).await;
            let seconds = (self.clock.monotonic() - began).as_secs_f64();
            self.figures.tried(seconds);
            let has_response = answer.is_ok();
            let outcome = self.judge(answer, request.counts);
            self.outstanding.attempted(has_response, matches!(outcome, Outcome::Final { .. }));
            let (reason, after) = match outcome {
                Outcome::Final { failed, reason } => {
                    if let Some(reason) = reason {
                        self.show(request, &reason);
                        let [samples, histograms, exemplars, metadata] = failed;
                        tracing::error!(remote = %settings.name, url = %settings.url, samples, histograms, exemplars, metadata, %reason, "non-recoverable error; the endpoint rejected the request, which is not retried");
                    }
                    self.figures.done(request.counts, failed, body.len(), request.newest);
                    let mut pace = self.pace.lock();
                    pace.samples += request.counts[..3].iter().sum::<u64>();
                    pace.seconds += seconds;
                    return true;
                }
                Outcome::Again { reason, after } => (reason, after),
            };
            self.show(request, &reason);
            self.pace.lock().retried = true;
            self.figures.retried(request.counts);
            let wait = after.unwrap_or_default().min(LONGEST_PAUSE).max(pause);
            if attempt == 0 {
                tracing::warn!(remote = %settings.name, url = %settings.url, %reason, "failed to send batch; retrying");
            }
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.stop.cancelled() => return false,
            }
            pause = (wait * 2).min(settings.backoff.1);
        }
        false
    }

    /// Shows a request that failed in the log, where that is asked for.
    fn show(&self, request: &OutgoingRequest, reason: &str) {
        let settings = &self.to.settings;
        if settings.log_failed && tracing::enabled!(tracing::Level::DEBUG) {
            let request = shown(&request.body, settings.version);
            tracing::debug!(remote = %settings.name, url = %settings.url, %reason, %request, "a request failed");
        }
    }

    /// Whether everything in `request` has become too old while it was tried; then it is counted.
    fn is_too_old(&self, request: &OutgoingRequest) -> bool {
        let limit = self.to.settings.max_age;
        let old = limit > 0 && request.newest > 0 && request.newest < self.clock.now_ms() - limit;
        if old {
            for (kind, count) in request.counts[..3].iter().enumerate() {
                self.figures.dropped(kind, TOO_OLD, *count);
            }
        }
        old
    }

    fn judge(&self, answer: Result<EndpointResponse, String>, counts: CountsByKind) -> Outcome {
        let reply = match answer {
            Ok(reply) => reply,
            Err(reason) => return Outcome::Again { reason, after: None },
        };
        let [samples, histograms, exemplars, _] = counts;
        let settings = &self.to.settings;
        let is_good = (200..300).contains(&reply.status);
        if reply.status / 100 == 5 || reply.status == 429 && settings.retry_on_429 {
            let after = retry_after(&reply.retry_after, self.clock.now_ms());
            return Outcome::Again { reason: said(&reply), after };
        }
        let written = match reply.written {
            Some(written) => written,
            // Receivers of 1.0 do not say; one that does not know 2.0 may take such a request for an empty one.
            None if is_good && settings.version == Version::V1 => {
                return Outcome::Final { failed: [0; 4], reason: None };
            }
            None => [0; 3],
        };
        let missing = |had: u64, written: u64| had.saturating_sub(written);
        let failed = [
            missing(samples, written[0]),
            missing(histograms, written[1]),
            missing(exemplars, written[2]),
            if is_good { 0 } else { counts[3] },
        ];
        let reason = match (is_good, failed == [0; 4]) {
            (true, true) => None,
            (true, false) if reply.written.is_none() => Some(format!(
                "the endpoint returned {} without reporting written samples: it may not support {}",
                reply.status,
                Version::V2.message()
            )),
            (true, false) => {
                Some(format!("the endpoint returned {} and wrote only part of the request", reply.status))
            }
            (false, _) => Some(said(&reply)),
        };
        Outcome::Final { failed, reason }
    }
}

/// The series of a request with their samples, for people.
fn shown(body: &[u8], version: Version) -> String {
    let tenant = TenantId::anonymous();
    let batch = match version {
        Version::V1 => decode_v1(body.to_vec(), tenant),
        Version::V2 => decode_v2(body, tenant, &RequestLimits::default(), false).map(|decoded| decoded.batch),
    };
    let batch = match batch {
        Ok(batch) => batch,
        Err(error) => return error.to_string(),
    };
    let mut text = String::new();
    for series in &batch.series {
        let read = batch.labels(series, &mut LabelsBuilder::new());
        let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
        let histograms = &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
        // Writing into a String cannot fail.
        let _ = write!(text, "{:?}", read.unwrap_or_default());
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

fn said(reply: &EndpointResponse) -> String {
    format!("server returned HTTP status {}: {}", reply.status, reply.text.trim())
}

/// How long `Retry-After` asks to wait at `now` (ms): seconds, or until a date.
fn retry_after(text: &str, now: i64) -> Option<Duration> {
    if let Ok(seconds) = text.trim().parse() {
        return Some(Duration::from_secs(seconds)).filter(|wait| !wait.is_zero());
    }
    const MONTHS: &str = "JanFebMarAprMayJunJulAugSepOctNovDec";
    let [_, day, month, year, time, "GMT"] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
    let month = MONTHS.find(month).filter(|at| at % 3 == 0)? / 3 + 1;
    let until = parse_rfc3339(&format!("{year}-{month:02}-{day}T{time}Z"))?;
    u64::try_from(until - now).ok().filter(|wait| *wait > 0).map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_failed_can_be_read() {
        let labels = model::Labels::from_pairs([("__name__", "up"), ("job", "a")]).unwrap();
        for version in [Version::V1, Version::V2] {
            let mut builder = RequestBuilder::new(version);
            let series = formats::remote_write::encode::SentSeries::new(labels.clone(), version);
            builder.sample(&series, Sample { timestamp: 7, value: 1.5 }, 0, None);
            let text = shown(&builder.take(), version);
            assert!(text.contains("\"up\"") && text.contains(" 1.5@7; "), "{text}");
        }
        assert!(!shown(b"\xff", Version::V1).is_empty());
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = 1_445_412_470_000;
        assert_eq!(retry_after("3", now), Some(Duration::from_secs(3)));
        assert_eq!(retry_after("Wed, 21 Oct 2015 07:28:00 GMT", now), Some(Duration::from_secs(10)));
        for none in ["", "0", "-1", "soon", "Wed, 21 Oct 2015 07:27:00 GMT", "Wed, 21 ctN 2015 07:28:00 GMT"]
        {
            assert_eq!(retry_after(none, now), None, "{none}");
        }
    }
}
