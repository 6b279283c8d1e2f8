//! Chooses the active replica of an HA pair, for one shard.
//!
//! Only the leader has this state. A wrong choice costs at most a failover, because [`super::ha_series`] keeps the samples
//! of two replicas apart whichever is active.

use model::seam::HaFailover;

use super::ha_churn::DeferredMarkers;

/// How long a standby waits for the active replica, ms: twice Prometheus's default `batch_send_deadline`.
pub(super) const FAILOVER_MS: i64 = 10_000;
/// How much longer it waits if its name sorts after the active one's, ms. Replicas that are active in different shards can
/// wait for each other. The first name then wins, where otherwise they might swap shards.
const TIE_BREAK_MS: i64 = 1000;
/// An active replica whose samples arrive later than this counts as absent, ms.
const MAX_LAG_MS: i64 = 60_000;
/// How long after a change that does not apply, ms: after an outage both replicas lag.
const LAG_GRACE_MS: i64 = 300_000;
/// Replicas that are listed. Pods of a Deployment get a new name at every start.
const MAX_REPLICAS: usize = 16;

/// The state of one pair.
#[derive(Debug)]
pub(super) struct PairState {
    pub(super) active: Option<String>,
    /// Name of each replica, and when it last wrote.
    pub(super) replicas: Vec<(String, i64)>,
    pub(super) last_failover: Option<HaFailover>,
    /// When the active replica became so.
    changed_ms: i64,
    /// When the active replica last wrote.
    heard_ms: i64,
    /// Timestamp of the active replica's newest sample.
    pub(super) watermark: i64,
    /// When a standby first had to wait since the active replica last wrote.
    stalled_ms: Option<i64>,
    pub(super) markers: DeferredMarkers,
}

impl PairState {
    pub(super) fn new(now_ms: i64) -> Self {
        Self {
            active: None,
            replicas: Vec::new(),
            last_failover: None,
            changed_ms: now_ms,
            heard_ms: now_ms,
            watermark: i64::MIN,
            stalled_ms: None,
            markers: DeferredMarkers::default(),
        }
    }

    /// Forgets the active replica, which another leader may have changed, and keeps the markers and what the status shows.
    pub(super) fn begin_term(&mut self, now_ms: i64) {
        let (replicas, last_failover) = (std::mem::take(&mut self.replicas), self.last_failover.take());
        *self =
            Self { replicas, last_failover, markers: std::mem::take(&mut self.markers), ..Self::new(now_ms) };
    }

    pub(super) fn is_active(&self, replica: &str) -> bool {
        self.active.as_deref() == Some(replica)
    }

    pub(super) fn last_seen_ms(&self) -> i64 {
        self.replicas.iter().map(|(_, seen)| *seen).max().unwrap_or(i64::MIN)
    }

    /// Records a write of `replica` whose newest sample has this timestamp.
    pub(super) fn observe(&mut self, replica: &str, newest: i64, now_ms: i64) {
        match self.replicas.iter_mut().find(|(name, _)| name == replica) {
            Some((_, seen)) => *seen = now_ms,
            None => {
                self.replicas.sort_by_key(|(_, seen)| std::cmp::Reverse(*seen));
                self.replicas.truncate(MAX_REPLICAS - 1);
                self.replicas.push((replica.to_owned(), now_ms));
            }
        }
        if !self.is_active(replica) {
            return;
        }
        // A clock that is ahead covers nothing of the future.
        self.watermark = self.watermark.max(newest.min(now_ms));
        if now_ms.saturating_sub(self.watermark) < MAX_LAG_MS || now_ms - self.changed_ms < LAG_GRACE_MS {
            (self.heard_ms, self.stalled_ms) = (now_ms, None);
        }
    }

    pub(super) fn activate(&mut self, replica: &str, now_ms: i64) {
        self.begin_term(now_ms);
        self.active = Some(replica.to_owned());
    }

    /// Records that a standby's sample at `timestamp` is not covered; returns whether the standby takes over.
    pub(super) fn stall(&mut self, replica: &str, timestamp: i64, now_ms: i64) -> bool {
        let stalled_ms = *self.stalled_ms.get_or_insert(now_ms);
        let is_second = self.active.as_deref().is_some_and(|active| active < replica);
        let timeout = if is_second { FAILOVER_MS + TIE_BREAK_MS } else { FAILOVER_MS };
        // An old sample has waited in its sender's queue. Otherwise every shard and pair would add its own wait.
        let is_overdue =
            now_ms - stalled_ms >= timeout || now_ms.saturating_sub(timestamp) >= 2 * FAILOVER_MS;
        if !is_overdue || now_ms - self.heard_ms < timeout {
            return false;
        }
        self.last_failover =
            Some(HaFailover { at_ms: now_ms, from: self.active.take(), to: replica.to_owned() });
        self.activate(replica, now_ms);
        true
    }
}
