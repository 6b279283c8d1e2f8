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
use model::text::beginning;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::http::access::Caller;
use crate::http::bucket::Bucket;
use crate::http::listen::ClientAddress;
use crate::metrics::ProtocolLabel;
use crate::params::tenant;
use crate::state::ApiState;
use list::PeerLists;

/// Entries that a node keeps.
const MAX_ENTRIES: usize = 500;
/// Between two log lines about the same sender and reason, ms.
const LOG_INTERVAL_MS: u64 = 60_000;
/// Characters of a header that are kept.
const MAX_HEADER_CHARS: usize = 100;
/// Characters of an example that are kept.
const MAX_EXAMPLE_CHARS: usize = 500;

/// How samples were sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    RemoteWrite,
    Otlp,
}

impl Protocol {
    /// That of a path under any prefix, if it takes samples.
    pub(crate) fn of_path(path: &str) -> Option<Self> {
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

/// What the rejections of one entry have in common. What is not known is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Cause {
    tenant: String,
    /// The sender's address without the port, and what a proxy says of who is behind it.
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
    /// Samples, exemplars or data points; 0 where requests were rejected whole.
    samples: u64,
    first_ms: i64,
    last_ms: i64,
    /// The latest one.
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
    /// Bounds the log over all senders.
    lines: Bucket,
    peers: Option<Arc<dyn PeerLists>>,
}

impl Default for Rejections {
    /// For a process that belongs to no cluster.
    fn default() -> Self {
        Self { entries: Mutex::default(), lines: Bucket::new(Duration::from_secs(1), 50), peers: None }
    }
}

impl Rejections {
    /// For a node whose list also shows those of its `peers`.
    pub fn with_peers(peers: Arc<dyn PeerLists>) -> Self {
        Self { peers: Some(peers), ..Self::default() }
    }

    /// Adds one request. If it is to be logged, gives how many lines were suppressed before it.
    fn record(&self, cause: &Cause, samples: u64, example: &str, now_ms: i64) -> Option<u64> {
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(cause) {
            evict(&mut entries);
        }
        let new = || Entry { cause: cause.clone(), first_ms: now_ms, ..Entry::default() };
        let entry = entries.entry(cause.clone()).or_insert_with(new);
        entry.requests += 1;
        entry.samples += samples;
        entry.last_ms = now_ms;
        example.clone_into(&mut entry.example);
        if entry.logged_ms.is_some_and(|logged| now_ms.abs_diff(logged) < LOG_INTERVAL_MS) {
            entry.suppressed += 1;
            return None;
        }
        let of_all_senders = self.lines.take()?;
        entry.logged_ms = Some(now_ms);
        Some(of_all_senders + std::mem::take(&mut entry.suppressed))
    }
}

/// Removes the oldest entry of the tenant that has the most, so that one tenant cannot push out the others.
fn evict(entries: &mut HashMap<Cause, Entry>) {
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
pub(crate) fn not_admitted(state: &ApiState, request: Request, status: StatusCode) {
    let Some(protocol) = Protocol::of_path(request.uri().path()) else { return };
    let sender = Sender { state, request: &request.into_parts().0, protocol };
    if status == StatusCode::UNAUTHORIZED {
        sender.count();
        sender.record("unauthorized", 0, "the user or password is missing or wrong", true);
    } else {
        sender.record(
            "unavailable",
            0,
            "over the rate limit of the web configuration, or of password checks",
            false,
        );
    }
}

/// Who has sent a write request.
pub(crate) struct Sender<'a> {
    pub(crate) state: &'a ApiState,
    pub(crate) request: &'a Parts,
    pub(crate) protocol: Protocol,
}

impl Sender<'_> {
    /// Records that the request failed as a whole. What the sender retries is listed and logged too, since it may never
    /// succeed, but is not counted as rejected.
    pub(crate) fn failed(&self, error: &ApiError) {
        let is_final = error.status().is_client_error();
        if is_final {
            self.count();
        }
        self.record(error.reason(), 0, &error.message, is_final);
    }

    /// Records what `report` rejects, and what was `left_out` before: reason, count and example.
    pub(crate) fn partly_rejected<'t>(
        &self,
        report: &WriteReport,
        left_out: impl Iterator<Item = (&'static str, u64, &'t str)>,
    ) {
        // Senders repeat and reorder exemplars in good faith: that must not fire an alert.
        let mut lost_samples = report.rejected.keys().any(|reason| !reason.is_of_exemplars());
        let example = |reason: &RejectReason| report.examples.get(reason).or(report.first_reasons.first());
        for (reason, count) in &report.rejected {
            self.record(reason.as_str(), *count, example(reason).map_or("", String::as_str), true);
        }
        for (reason, count, example) in left_out {
            lost_samples |= reason != "invalid_exemplar";
            self.record(reason, count, example, true);
        }
        if lost_samples {
            self.count();
        }
    }

    fn count(&self) {
        self.state
            .metrics
            .rejected_requests
            .get_or_create(&ProtocolLabel { protocol: self.protocol.name() })
            .inc();
    }

    fn record(&self, reason: &str, samples: u64, example: &str, is_final: bool) {
        let (cause, example) = (self.cause(reason), beginning(example, MAX_EXAMPLE_CHARS));
        let Some(suppressed) =
            self.state.rejections.record(&cause, samples, example, self.state.clock.now_ms())
        else {
            return;
        };
        let Cause { tenant, address: sender, user, user_agent, protocol, .. } = &cause;
        let what = match (is_final, samples) {
            (false, _) => "a write request failed; the sender should retry",
            (true, 0) => "rejected a write request",
            (true, _) => "rejected samples of a write request",
        };
        tracing::warn!(
            sender, user, user_agent, tenant, protocol, reason, samples, example, suppressed, "{what}"
        );
    }

    fn cause(&self, reason: &str) -> Cause {
        let Parts { headers, extensions, .. } = self.request;
        let header = |name: &str| {
            let value = String::from_utf8_lossy(headers.get(name)?.as_bytes());
            Some(beginning(&value, MAX_HEADER_CHARS).to_owned())
        };
        let peer = extensions
            .get::<ClientAddress>()
            .map_or(String::new(), |at| at.0.ip().to_canonical().to_string());
        // Whoever was not admitted does not get into a tenant's list by naming it.
        let caller = extensions.get::<Caller>();
        let tenant = caller.and_then(|_| tenant(self.request, self.state).ok());
        Cause {
            tenant: tenant.as_ref().map_or("", TenantId::as_str).to_owned(),
            address: header("x-forwarded-for").map_or(peer.clone(), |behind| format!("{peer} for {behind}")),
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

    fn cause(tenant: &str, address: usize) -> Cause {
        Cause { tenant: tenant.into(), address: address.to_string(), ..Cause::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cause_is_logged_once_a_minute_with_the_count_of_suppressed_lines() {
        let rejections = Rejections::default();
        let logged = [0, 1, 59_999, 60_000, 60_001].map(|now| rejections.record(&cause("a", 0), 1, "", now));
        assert_eq!(logged, [Some(0), None, None, Some(2), None]);
        let lines = (1..100).filter_map(|address| rejections.record(&cause("a", address), 1, "", 0)).count();
        assert_eq!(lines, 48, "the rest of the burst");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(rejections.record(&cause("a", 99), 1, "", 0), Some(51));
    }

    #[tokio::test]
    async fn the_list_is_bounded_and_one_tenant_does_not_push_out_another() {
        let rejections = Rejections::default();
        rejections.record(&cause("quiet", 0), 1, "", 0);
        for address in 1..=2 * MAX_ENTRIES {
            rejections.record(&cause("noisy", address), 1, "", address as i64);
        }
        let entries = rejections.entries.lock();
        let kept = [cause("quiet", 0), cause("noisy", 1), cause("noisy", 2 * MAX_ENTRIES)];
        assert_eq!(
            (entries.len(), kept.map(|cause| entries.contains_key(&cause))),
            (MAX_ENTRIES, [true, false, true])
        );
    }
}
