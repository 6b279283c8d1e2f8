//! Chooses the active replica of an HA pair for one shard, and detects whether the pair writes
//! through a relay.
//!
//! Only the leader has this state. A wrong choice costs at most a failover, because
//! [`super::ha_series`] keeps the samples of two replicas apart whichever is active. A relay is a
//! proxy that forwards for both replicas from one queue.

use model::seam::HaFailover;

use super::ha_churn::DeferredMarkers;

/// How long a standby replica's sample waits for the active replica before a failover, in ms: twice
/// Prometheus's default `batch_send_deadline`.
pub(super) const FAILOVER_MS: i64 = 10_000;
/// The extra failover delay for a standby whose name sorts after the active replica's, in ms. Two
/// replicas that are active in different shards can wait for each other. The one whose name sorts
/// first then wins; otherwise they might just swap shards.
const TIE_BREAK_MS: i64 = 1000;
/// The maximum delay of the samples of an HA pair's active Prometheus replica, in ms. A replica
/// that lags more counts as not writing.
const MAX_LAG_MS: i64 = 60_000;
/// How long after an HA pair's active replica has changed its samples may lag by more than
/// [`MAX_LAG_MS`], in ms. This prevents repeated failovers after an outage, when both replicas lag.
const LAG_GRACE_MS: i64 = 300_000;
/// How long an HA pair is assumed to write through a relay (a proxy with one queue for both
/// replicas) after one was last detected, in ms.
const RELAY_MEMORY_MS: i64 = 3_600_000;
/// If the formerly active HA replica writes within this many ms after a failover, its request was
/// queued behind the standby's. That reveals a relay: a proxy with one queue for both replicas. The
/// window allows for the relay's `batch_send_deadline`.
const SHARED_QUEUE_WINDOW_MS: i64 = 6000;
/// The maximum number of Prometheus replica names listed for an HA pair. Pods of a Kubernetes
/// Deployment get a new name at every start.
const MAX_REPLICAS: usize = 16;

/// A shard leader's failover state for one HA pair of Prometheus replicas.
#[derive(Debug)]
pub(super) struct PairState {
    pub(super) active: Option<String>,
    /// The name of each replica, and when it last wrote.
    pub(super) replicas: Vec<(String, i64)>,
    pub(super) last_failover: Option<HaFailover>,
    /// When the current active replica became active.
    activated_ms: i64,
    /// When the active replica last wrote new samples.
    last_progress_ms: i64,
    /// Timestamp of the active replica's newest sample.
    pub(super) watermark: i64,
    /// The newest sample timestamp in the last request that brought new samples from the HA pair's
    /// active replica. Unlike `watermark`, it may be ahead of the shard leader's clock.
    last_newest: i64,
    /// When the HA pair's standby replica first sent a sample with no counterpart from the active
    /// replica, in ms. Reset when the active replica sends new samples.
    stalled_ms: Option<i64>,
    /// The time of the HA pair's last failover in ms, if that failover released a write request of
    /// the standby replica that had been held back. Otherwise `None`.
    released_ms: Option<i64>,
    /// When the HA pair was last seen to write through a relay (a proxy with one queue for both
    /// replicas), in ms.
    relayed_ms: Option<i64>,
    pub(super) markers: DeferredMarkers,
}

impl PairState {
    pub(super) fn new(now_ms: i64) -> Self {
        Self {
            active: None,
            replicas: Vec::new(),
            last_failover: None,
            activated_ms: now_ms,
            last_progress_ms: now_ms,
            watermark: i64::MIN,
            last_newest: i64::MIN,
            stalled_ms: None,
            released_ms: None,
            relayed_ms: None,
            markers: DeferredMarkers::default(),
        }
    }

    /// Forgets which replica of the HA pair is active, because another shard leader may have
    /// changed that. Keeps the deferred staleness markers, the detection of a shared proxy and the
    /// status information.
    pub(super) fn reset_active_replica(&mut self, now_ms: i64) {
        *self = Self {
            replicas: std::mem::take(&mut self.replicas),
            last_failover: self.last_failover.take(),
            relayed_ms: self.relayed_ms,
            markers: std::mem::take(&mut self.markers),
            ..Self::new(now_ms)
        };
    }

    pub(super) fn record_shared_ha_proxy_detected(&mut self, now_ms: i64) {
        self.relayed_ms = Some(now_ms);
    }

    /// Returns whether both HA replicas write through a proxy with one shared queue. The standby's
    /// requests must not be held back then, because the active replica's samples that they wait for
    /// are queued behind them.
    pub(super) fn is_behind_shared_ha_proxy(&self, now_ms: i64) -> bool {
        self.relayed_ms
            .is_some_and(|at| now_ms - at < RELAY_MEMORY_MS)
    }

    /// Returns whether the active replica may have failed, judged by a series with the scrape
    /// interval `interval_ms` whose samples already come from a standby.
    pub(super) fn is_active_replica_missing(&self, interval_ms: i64, now_ms: i64) -> bool {
        let is_silent = now_ms - self.last_progress_ms >= interval_ms + FAILOVER_MS;
        is_silent || self.stalled_ms.is_some() && self.is_behind_shared_ha_proxy(now_ms)
    }

    pub(super) fn is_active_replica(&self, replica: &str) -> bool {
        self.active.as_deref() == Some(replica)
    }

    pub(super) fn last_seen_ms(&self) -> i64 {
        self.replicas
            .iter()
            .map(|(_, seen)| *seen)
            .max()
            .unwrap_or(i64::MIN)
    }

    /// Records a write by `replica` whose newest sample has the timestamp `newest`.
    pub(super) fn record_ha_replica_write(&mut self, replica: &str, newest: i64, now_ms: i64) {
        match self.replicas.iter_mut().find(|(name, _)| name == replica) {
            Some((_, seen)) => *seen = now_ms,
            None => {
                self.replicas
                    .sort_by_key(|(_, seen)| std::cmp::Reverse(*seen));
                self.replicas.truncate(MAX_REPLICAS - 1);
                self.replicas.push((replica.to_owned(), now_ms));
            }
        }

        if !self.is_active_replica(replica) {
            let replaced = self
                .last_failover
                .as_ref()
                .and_then(|failover| failover.from.as_deref());
            if self
                .released_ms
                .is_some_and(|at| now_ms - at <= SHARED_QUEUE_WINDOW_MS)
                && replaced.is_none_or(|replaced| replaced == replica)
            {
                self.record_shared_ha_proxy_detected(now_ms);
            }
            return;
        }

        // A retried request brings no new samples, so it must not count as progress and delay a
        // failover.
        if newest <= self.watermark || newest == self.last_newest {
            return;
        }
        // Cap the active replica's newest sample timestamp at the current time, so that a replica
        // whose clock is ahead does not appear to have sent future samples already.
        (self.watermark, self.last_newest) = (self.watermark.max(newest.min(now_ms)), newest);
        if now_ms.saturating_sub(self.watermark) < MAX_LAG_MS
            || now_ms - self.activated_ms < LAG_GRACE_MS
        {
            (self.last_progress_ms, self.stalled_ms) = (now_ms, None);
        }
    }

    pub(super) fn set_active_replica(&mut self, replica: &str, now_ms: i64) {
        self.reset_active_replica(now_ms);
        self.active = Some(replica.to_owned());
    }

    /// Records that the standby `replica` has sent a sample at `timestamp` for which the active
    /// replica has sent no counterpart, and fails over if the active replica has been stalled for
    /// too long. Returns whether the standby became active.
    pub(super) fn fail_over_to_standby_if_overdue(
        &mut self,
        replica: &str,
        timestamp: i64,
        now_ms: i64,
    ) -> bool {
        // Do not fail over if a proxy that both HA replicas share has put new samples of the active
        // replica into this same request.
        if self.is_behind_shared_ha_proxy(now_ms) && self.last_progress_ms == now_ms {
            return false;
        }

        let stalled_ms = *self.stalled_ms.get_or_insert(now_ms);
        let sorts_after_active = self
            .active
            .as_deref()
            .is_some_and(|active| active < replica);
        let timeout = if sorts_after_active {
            FAILOVER_MS + TIE_BREAK_MS
        } else {
            FAILOVER_MS
        };
        // A sufficiently old sample from the standby replica counts as overdue at once, because it
        // has already waited in its sender's queue. Otherwise each shard and HA pair that the
        // sender writes to would add a failover timeout to that delay.
        let is_overdue =
            now_ms - stalled_ms >= timeout || now_ms.saturating_sub(timestamp) >= 2 * FAILOVER_MS;
        if !is_overdue || now_ms - self.last_progress_ms < timeout {
            return false;
        }

        self.last_failover = Some(HaFailover {
            at_ms: now_ms,
            from: self.active.take(),
            to: replica.to_owned(),
        });
        self.set_active_replica(replica, now_ms);
        self.released_ms = (now_ms > stalled_ms).then_some(now_ms);
        true
    }
}
