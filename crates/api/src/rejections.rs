//! Makes rejected writes visible to operators, because senders drop requests that get a 4xx and
//! many ignore OTLP's partial success. Each rejection is counted, logged at a limited rate and kept
//! in a bounded in-memory list.
//!
//! This module has the list, and [`sender`] adds to it. `handlers/rejected_writes.rs` shows the
//! lists of all nodes.

pub(crate) mod sender;
pub(crate) mod unauthorized;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use model::Failure;
use model::seam::StorageView;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::http::token_bucket::TokenBucket;
use crate::peer_lists::PeerLists;

/// The maximum number of entries in a node's list of rejected writes.
const MAX_ENTRIES: usize = 500;
/// The minimum time between two log lines about the same sender and reason, in ms.
const LOG_INTERVAL_MS: u64 = 60_000;

/// The sender and reason by which rejected writes are grouped. Fields whose value is unknown are
/// empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RejectionKey {
    pub(crate) tenant: String,
    /// The sender's address without the port, and the `X-Forwarded-For` header if there is one.
    pub(crate) address: String,
    pub(crate) user: String,
    pub(crate) user_agent: String,
    pub(crate) protocol: String,
    pub(crate) reason: String,
}

/// The totals of all rejected writes with the same sender and reason.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Entry {
    #[serde(flatten)]
    pub(crate) cause: RejectionKey,
    pub(crate) requests: u64,
    /// The number of rejected samples, exemplars or data points; 0 if whole requests were rejected.
    pub(crate) samples: u64,
    pub(crate) first_ms: i64,
    pub(crate) last_ms: i64,
    /// The error message or example of the most recent rejection.
    pub(crate) example: String,
    #[serde(skip)]
    logged_ms: Option<i64>,
    /// The number of rejected requests that were not logged since the last log line for this entry.
    #[serde(skip)]
    suppressed: u64,
}

/// The rejected writes of a node.
pub struct Rejections {
    entries: Mutex<HashMap<RejectionKey, Entry>>,
    /// Rate-limits the log lines of all senders together.
    log_limiter: TokenBucket,
    pub(crate) peers: Option<Arc<dyn PeerLists>>,
}

impl Default for Rejections {
    /// Creates the list of rejected writes for a process that belongs to no cluster.
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            log_limiter: TokenBucket::new(Duration::from_secs(1), 50),
            peers: None,
        }
    }
}

impl Rejections {
    /// Creates the list of rejected writes for a node that also shows the rejections of its
    /// `peers`.
    pub fn with_peer_rejection_lists(peers: Arc<dyn PeerLists>) -> Self {
        Self {
            peers: Some(peers),
            ..Self::default()
        }
    }

    /// Records one rejected request. If it should be logged, returns the number of log lines
    /// suppressed before it.
    fn record_rejection(
        &self,
        cause: &RejectionKey,
        samples: u64,
        example: &str,
        now_ms: i64,
    ) -> Option<u64> {
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(cause) {
            evict_oldest_rejected_write(&mut entries);
        }

        let new_entry = || Entry {
            cause: cause.clone(),
            first_ms: now_ms,
            ..Entry::default()
        };
        let entry = entries.entry(cause.clone()).or_insert_with(new_entry);
        entry.requests += 1;
        entry.samples += samples;
        entry.last_ms = now_ms;
        example.clone_into(&mut entry.example);

        if entry
            .logged_ms
            .is_some_and(|logged| now_ms.abs_diff(logged) < LOG_INTERVAL_MS)
        {
            entry.suppressed += 1;
            return None;
        }
        let globally_suppressed = self.log_limiter.try_take_rate_limit_token()?;
        entry.logged_ms = Some(now_ms);
        Some(globally_suppressed + std::mem::take(&mut entry.suppressed))
    }

    /// Encodes this node's rejected writes and the out-of-order warnings of its `storage`, to be
    /// sent to another node.
    pub fn encode_rejected_writes_for_peer(
        &self,
        storage: &dyn StorageView,
    ) -> Result<Vec<u8>, Failure> {
        let mut entries: Vec<Entry> = self.entries.lock().values().cloned().collect();
        entries.extend(
            storage
                .out_of_order_warnings()
                .into_iter()
                .map(|warning| Entry {
                    cause: RejectionKey {
                        tenant: warning.tenant.to_string(),
                        reason: warning.reason.into(),
                        ..RejectionKey::default()
                    },
                    requests: warning.writes,
                    samples: warning.samples,
                    first_ms: warning.first_ms,
                    last_ms: warning.last_ms,
                    example: warning.example,
                    ..Entry::default()
                }),
        );
        serde_json::to_vec(&entries).map_err(|error| Failure::internal(error.to_string()))
    }
}

/// Removes the oldest rejection entry of the tenant that has the most entries, so that one tenant
/// cannot evict those of the others.
fn evict_oldest_rejected_write(entries: &mut HashMap<RejectionKey, Entry>) {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for cause in entries.keys() {
        *counts.entry(&cause.tenant).or_default() += 1;
    }
    let rank = |entry: &&Entry| {
        (
            counts[&*entry.cause.tenant],
            std::cmp::Reverse(entry.last_ms),
        )
    };
    if let Some(cause) = entries
        .values()
        .max_by_key(rank)
        .map(|entry| entry.cause.clone())
    {
        entries.remove(&cause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_rejection_key(tenant: &str, address: usize) -> RejectionKey {
        RejectionKey {
            tenant: tenant.into(),
            address: address.to_string(),
            ..RejectionKey::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_rejection_is_logged_once_a_minute_with_suppressed_count() {
        let rejections = Rejections::default();
        let logged = [0, 1, 59_999, 60_000, 60_001]
            .map(|now| rejections.record_rejection(&test_rejection_key("a", 0), 1, "", now));
        assert_eq!(logged, [Some(0), None, None, Some(2), None]);
        let lines = (1..100)
            .filter_map(|address| {
                rejections.record_rejection(&test_rejection_key("a", address), 1, "", 0)
            })
            .count();
        assert_eq!(lines, 48, "the rest of the burst");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(
            rejections.record_rejection(&test_rejection_key("a", 99), 1, "", 0),
            Some(51)
        );
    }

    #[tokio::test]
    async fn rejection_list_is_bounded_and_one_tenant_cannot_evict_another() {
        let rejections = Rejections::default();
        rejections.record_rejection(&test_rejection_key("quiet", 0), 1, "", 0);
        for address in 1..=2 * MAX_ENTRIES {
            rejections.record_rejection(
                &test_rejection_key("noisy", address),
                1,
                "",
                address as i64,
            );
        }
        let entries = rejections.entries.lock();
        let kept = [
            test_rejection_key("quiet", 0),
            test_rejection_key("noisy", 1),
            test_rejection_key("noisy", 2 * MAX_ENTRIES),
        ];
        assert_eq!(
            (
                entries.len(),
                kept.map(|cause| entries.contains_key(&cause))
            ),
            (MAX_ENTRIES, [true, false, true])
        );
    }
}
