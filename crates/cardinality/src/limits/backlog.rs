//! Lets a backlog wait for the room that its own staleness markers have freed.
//!
//! Room is freed by periodic recounts. A backlog compresses time, so between two recounts it can
//! replace more series than a live sender does, although it never exceeds the limit. Its writes are
//! therefore retried until all shards have recounted. Waiting delays the sender's active series
//! too, so it is bounded, and a tenant that is known to be at its limit does not wait.

use std::time::Duration;

use model::seam::{ShardBatch, WriteOrigin};
use model::{Labels, TenantLimits};

use super::claims::{Claims, limit_scopes_for_series};
use super::reserves::Reserve;

/// The age from which samples belong to a backlog, in ms.
const MIN_AGE_MS: i64 = 30_000;
/// The time that the other parts of a request get to commit their staleness markers.
const COMMIT_MARGIN: Duration = Duration::from_secs(2);
/// The longest wait without progress. It exceeds the longest interval between recounts.
const MAX_WAIT: Duration = Duration::from_secs(70);
/// How long a backlog may be slowed down in total, and how long a rejection is remembered.
const EPISODE: Duration = Duration::from_secs(300);

/// Returns whether a sender or scraper delivers `batch` late.
pub(super) fn is_backlog(batch: &ShardBatch, now_ms: i64) -> bool {
    let is_old = |timestamp: i64| timestamp < now_ms - MIN_AGE_MS;
    match (batch.origin, batch.scrape) {
        (WriteOrigin::Rule | WriteOrigin::Import, _) => false,
        (_, Some(scrape)) => is_old(scrape.timestamp),
        (_, None) => {
            batch.samples.iter().any(|sample| is_old(sample.timestamp))
                || batch.histograms.iter().any(|(time, _)| is_old(*time))
        }
    }
}

/// A batch that is part of a backlog.
pub(super) struct BacklogBatch {
    pub(super) is_scrape: bool,
    /// The series that take up room, and that the batch ends.
    pub(super) ending_series: Vec<Labels>,
}

impl BacklogBatch {
    /// Raises the limits in `claims` by the series that the batch ends. No recount could free their
    /// room in time, because the markers are stored only with the batch.
    pub(super) fn add_room_of_ending_series(&self, claims: &mut Claims, limits: &TenantLimits) {
        let mut freed = hashbrown::HashMap::<_, u64>::new();
        for labels in &self.ending_series {
            let reserve = Reserve::category_for_series(WriteOrigin::External, labels.metric_name());
            for (scope, _) in limit_scopes_for_series(limits, labels, reserve) {
                *freed.entry(scope).or_default() += 1;
            }
        }
        for (scope, limit) in &mut claims.scopes {
            if !scope.is_daily_series_limit() {
                *limit = limit.saturating_add(freed.get(scope).copied().unwrap_or(0));
            }
        }
    }
}

/// Decides whether a tenant's backlog waits for room in one shard. Times are monotonic.
#[derive(Debug, Default)]
pub(super) struct BacklogWait {
    /// When a write of the current backlog was first and last deferred.
    episode: Option<(Duration, Duration)>,
    /// When a write was first deferred since the backlog last got room.
    stalled_since: Option<Duration>,
    last_rejection: Option<Duration>,
}

impl BacklogWait {
    pub(super) fn record_progress(&mut self) {
        self.stalled_since = None;
    }

    pub(super) fn record_rejection(&mut self, now: Duration) {
        self.last_rejection = Some(now);
    }

    pub(super) fn is_tenant_at_limit(&self, now: Duration) -> bool {
        self.last_rejection.is_some_and(|at| now < at + EPISODE)
    }

    /// Returns whether a write that does not fit should be retried instead of rejected.
    /// `count_age` is the age of the oldest count of any shard, if known.
    pub(super) fn should_defer(&mut self, now: Duration, count_age: Option<Duration>) -> bool {
        let started = match self.episode {
            Some((first, last)) if now < last + EPISODE => first,
            _ => {
                self.stalled_since = None;
                now
            }
        };
        self.episode = Some((started, now));

        let waited = now.saturating_sub(*self.stalled_since.get_or_insert(now));
        let is_recounted = count_age.is_some_and(|age| age + COMMIT_MARGIN <= waited);
        !is_recounted && waited < MAX_WAIT && now < started + EPISODE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defers(wait: &mut BacklogWait, now: u64, count_age: Option<u64>) -> bool {
        wait.should_defer(Duration::from_secs(now), count_age.map(Duration::from_secs))
    }

    #[test]
    fn backlog_is_rejected_only_after_every_shard_has_recounted() {
        let mut wait = BacklogWait::default();
        assert!(defers(&mut wait, 100, Some(0)));
        assert!(defers(&mut wait, 150, Some(50)));
        wait.record_progress();
        assert!(defers(&mut wait, 160, Some(1)));
        assert!(!defers(&mut wait, 166, Some(2)));

        wait.record_rejection(Duration::from_secs(166));
        assert!(wait.is_tenant_at_limit(Duration::from_secs(400)));
        assert!(!wait.is_tenant_at_limit(Duration::from_secs(500)));
        assert!(defers(&mut wait, 500, Some(0)), "the next backlog waits");
    }

    #[test]
    fn wait_ends_without_recounts_and_with_a_trickle_of_room() {
        let mut wait = BacklogWait::default();
        assert_eq!((0..).find(|now| !defers(&mut wait, *now, None)), Some(70));

        let mut wait = BacklogWait::default();
        let end = (0..).find(|now| {
            wait.record_progress();
            !defers(&mut wait, *now, Some(0))
        });
        assert_eq!(end, Some(300));
    }
}
