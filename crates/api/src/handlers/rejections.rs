//! Makes rejected writes visible to operators, because senders drop requests that get a 4xx and many ignore OTLP's partial
//! success. Each rejection is counted, logged at a limited rate and kept in a bounded in-memory list.
//!
//! Not here: showing the lists of all nodes ([`list`]).

pub(crate) mod list;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use http::request::Parts;
use http::{StatusCode, header};
use model::TenantId;
use model::seam::{RejectReason, WriteReport};
use model::text::first_chars;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::http::access::Caller;
use crate::http::listen::ClientAddress;
use crate::http::token_bucket::TokenBucket;
use crate::metrics::ProtocolLabel;
use crate::params::request_tenant;
use crate::state::ApiState;
use list::PeerLists;

/// The maximum number of entries per node.
const MAX_ENTRIES: usize = 500;
/// The minimum time between two log lines about the same sender and reason, in ms.
const LOG_INTERVAL_MS: u64 = 60_000;
/// The length to which header values are truncated.
const MAX_HEADER_CHARS: usize = 100;
/// The length to which examples are truncated.
const MAX_EXAMPLE_CHARS: usize = 500;

/// The protocol of a write request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    RemoteWrite,
    Otlp,
}

impl Protocol {
    /// Returns the write protocol that `path` serves under any route prefix, or `None` if it is not
    /// a write endpoint.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let is_remote_write =
            ["/api/v1/write", "/api/v1/push", "/api/v1/receive"].iter().any(|end| path.ends_with(end));
        if is_remote_write {
            Some(Self::RemoteWrite)
        } else {
            (path.ends_with("/v1/metrics") || path == super::otlp::grpc::PATH).then_some(Self::Otlp)
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::RemoteWrite => "remote_write",
            Self::Otlp => "otlp",
        }
    }
}

/// The key by which rejections are grouped. Unknown fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Cause {
    tenant: String,
    /// The sender's address without the port, and the `X-Forwarded-For` header if there is one.
    address: String,
    user: String,
    user_agent: String,
    protocol: String,
    reason: String,
}

/// All rejections with one cause.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Entry {
    #[serde(flatten)]
    cause: Cause,
    requests: u64,
    /// The number of rejected samples, exemplars or data points; 0 if whole requests were rejected.
    samples: u64,
    first_ms: i64,
    last_ms: i64,
    /// The most recent example.
    example: String,
    #[serde(skip)]
    logged_ms: Option<i64>,
    /// Requests since the last log line.
    #[serde(skip)]
    suppressed: u64,
}

/// The rejected writes of a node.
pub struct Rejections {
    entries: Mutex<HashMap<Cause, Entry>>,
    /// Rate-limits the log lines of all senders together.
    log_limiter: TokenBucket,
    peers: Option<Arc<dyn PeerLists>>,
}

impl Default for Rejections {
    /// Creates the list for a process that belongs to no cluster.
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            log_limiter: TokenBucket::new(Duration::from_secs(1), 50),
            peers: None,
        }
    }
}

impl Rejections {
    /// Creates the list for a node that also shows the rejections of its `peers`.
    pub fn with_peers(peers: Arc<dyn PeerLists>) -> Self {
        Self { peers: Some(peers), ..Self::default() }
    }

    /// Records one rejected request. If it should be logged, returns the number of log lines
    /// suppressed before it.
    fn record_rejection(&self, cause: &Cause, samples: u64, example: &str, now_ms: i64) -> Option<u64> {
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(cause) {
            evict_entry(&mut entries);
        }

        let new_entry = || Entry { cause: cause.clone(), first_ms: now_ms, ..Entry::default() };
        let entry = entries.entry(cause.clone()).or_insert_with(new_entry);
        entry.requests += 1;
        entry.samples += samples;
        entry.last_ms = now_ms;
        example.clone_into(&mut entry.example);

        if entry.logged_ms.is_some_and(|logged| now_ms.abs_diff(logged) < LOG_INTERVAL_MS) {
            entry.suppressed += 1;
            return None;
        }
        let globally_suppressed = self.log_limiter.try_take_token()?;
        entry.logged_ms = Some(now_ms);
        Some(globally_suppressed + std::mem::take(&mut entry.suppressed))
    }
}

/// Removes the oldest entry of the tenant that has the most, so that one tenant cannot push out the others.
fn evict_entry(entries: &mut HashMap<Cause, Entry>) {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for cause in entries.keys() {
        *counts.entry(&cause.tenant).or_default() += 1;
    }
    let rank = |entry: &&Entry| (counts[&*entry.cause.tenant], std::cmp::Reverse(entry.last_ms));
    if let Some(cause) = entries.values().max_by_key(rank).map(|entry| entry.cause.clone()) {
        entries.remove(&cause);
    }
}

/// Records a request that authentication or the rate limit stopped, if it is a write.
pub(crate) fn record_not_admitted(state: &ApiState, request: Request, status: StatusCode) {
    let Some(protocol) = Protocol::from_path(request.uri().path()) else { return };
    let sender = Sender { state, request: &request.into_parts().0, protocol };
    if status == StatusCode::UNAUTHORIZED {
        sender.count_rejected_request();
        sender.record_and_log("unauthorized", 0, "the user or password is missing or wrong", true);
    } else {
        sender.record_and_log(
            "unavailable",
            0,
            "over the rate limit of the web configuration, or of password checks",
            false,
        );
    }
}

/// The sender of a write request, for recording its rejections.
pub(crate) struct Sender<'a> {
    pub(crate) state: &'a ApiState,
    pub(crate) request: &'a Parts,
    pub(crate) protocol: Protocol,
}

impl Sender<'_> {
    /// Records that the whole request failed. A retryable failure is listed and logged too, since
    /// it may never succeed, but is not counted as a rejection.
    pub(crate) fn record_failure(&self, error: &ApiError) {
        let is_final = error.status().is_client_error();
        if is_final {
            self.count_rejected_request();
        }
        self.record_and_log(error.reason_label(), 0, &error.message, is_final);
    }

    /// Records the rejections in `report`, and those `left_out` before the write, each given as
    /// reason, count and example.
    pub(crate) fn record_partial_rejection<'t>(
        &self,
        report: &WriteReport,
        left_out: impl Iterator<Item = (&'static str, u64, &'t str)>,
    ) {
        // Well-behaved senders repeat and reorder exemplars, so that must not fire an alert.
        let mut lost_samples = report.rejected.keys().any(|reason| !reason.is_exemplar_reason());
        let example = |reason: &RejectReason| report.examples.get(reason).or(report.first_reasons.first());
        for (reason, count) in &report.rejected {
            self.record_and_log(reason.as_str(), *count, example(reason).map_or("", String::as_str), true);
        }
        for (reason, count, example) in left_out {
            lost_samples |= reason != "invalid_exemplar";
            self.record_and_log(reason, count, example, true);
        }
        if lost_samples {
            self.count_rejected_request();
        }
    }

    fn count_rejected_request(&self) {
        self.state
            .metrics
            .rejected_requests
            .get_or_create(&ProtocolLabel { protocol: self.protocol.name() })
            .inc();
    }

    fn record_and_log(&self, reason: &str, samples: u64, example: &str, is_final: bool) {
        let cause = self.build_cause(reason);
        let example = first_chars(example, MAX_EXAMPLE_CHARS);
        let Some(suppressed) =
            self.state.rejections.record_rejection(&cause, samples, example, self.state.clock.now_ms())
        else {
            return;
        };

        let Cause { tenant, address: sender, user, user_agent, protocol, .. } = &cause;
        let message = match (is_final, samples) {
            (false, _) => "a write request failed; the sender should retry",
            (true, 0) => "rejected a write request",
            (true, _) => "rejected samples of a write request",
        };
        tracing::warn!(
            sender,
            user,
            user_agent,
            tenant,
            protocol,
            reason,
            samples,
            example,
            suppressed,
            "{message}"
        );
    }

    fn build_cause(&self, reason: &str) -> Cause {
        let Parts { headers, extensions, .. } = self.request;
        let header = |name: &str| {
            let value = String::from_utf8_lossy(headers.get(name)?.as_bytes());
            Some(first_chars(&value, MAX_HEADER_CHARS).to_owned())
        };
        let peer = extensions
            .get::<ClientAddress>()
            .map_or(String::new(), |address| address.0.ip().to_canonical().to_string());
        // A request that was not admitted must not get into a tenant's list just by naming the
        // tenant.
        let caller = extensions.get::<Caller>();
        let tenant = caller.and_then(|_| request_tenant(self.request, self.state).ok());
        Cause {
            tenant: tenant.as_ref().map_or("", TenantId::as_str).to_owned(),
            address: header("x-forwarded-for").map_or(peer.clone(), |origin| format!("{peer} for {origin}")),
            user: caller.map_or(String::new(), |caller| caller.name.to_string()),
            user_agent: header(header::USER_AGENT.as_str()).unwrap_or_default(),
            protocol: self.protocol.name().to_owned(),
            reason: reason.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_cause(tenant: &str, address: usize) -> Cause {
        Cause { tenant: tenant.into(), address: address.to_string(), ..Cause::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cause_is_logged_once_a_minute_with_the_count_of_suppressed_lines() {
        let rejections = Rejections::default();
        let logged = [0, 1, 59_999, 60_000, 60_001]
            .map(|now| rejections.record_rejection(&test_cause("a", 0), 1, "", now));
        assert_eq!(logged, [Some(0), None, None, Some(2), None]);
        let lines = (1..100)
            .filter_map(|address| rejections.record_rejection(&test_cause("a", address), 1, "", 0))
            .count();
        assert_eq!(lines, 48, "the rest of the burst");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(rejections.record_rejection(&test_cause("a", 99), 1, "", 0), Some(51));
    }

    #[tokio::test]
    async fn the_list_is_bounded_and_one_tenant_does_not_push_out_another() {
        let rejections = Rejections::default();
        rejections.record_rejection(&test_cause("quiet", 0), 1, "", 0);
        for address in 1..=2 * MAX_ENTRIES {
            rejections.record_rejection(&test_cause("noisy", address), 1, "", address as i64);
        }
        let entries = rejections.entries.lock();
        let kept = [test_cause("quiet", 0), test_cause("noisy", 1), test_cause("noisy", 2 * MAX_ENTRIES)];
        assert_eq!(
            (entries.len(), kept.map(|cause| entries.contains_key(&cause))),
            (MAX_ENTRIES, [true, false, true])
        );
    }
}
