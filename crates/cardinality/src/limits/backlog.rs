//! Lets a backlog wait for the room that its own staleness markers have freed.
//!
//! Room is freed by periodic recounts. A backlog compresses time, so between two recounts it can
//! replace more series than a live sender does, although it never exceeds the limit. Its writes are
//! therefore retried until there is evidence of a real excess: either a recount of all shards frees
//! no room, or room comes so slowly that the sender keeps falling behind. The length of the wait is
//! no evidence, and neither is a missing count.

use std::time::Duration;

use hashbrown::HashMap;
use model::seam::{ShardBatch, WriteOrigin};
use model::{Labels, TenantLimits};

use super::claims::{Claims, Scope, limit_scopes_for_series};
use super::reserves::Reserve;

/// The age from which samples belong to a backlog, in ms.
const MIN_AGE_MS: i64 = 30_000;
/// The time that the other parts of a request get to commit their staleness markers.
const COMMIT_MARGIN: Duration = Duration::from_secs(2);
/// The same for scrapes. The buffers of all targets are stored in parallel, so the target that this
/// one replaced can end much later.
const SCRAPE_COMMIT_MARGIN: Duration = Duration::from_secs(60);
/// A time in which every working shard recounts, and a sender retries.
const ROUND: Duration = Duration::from_secs(120);
/// The number of consecutive rounds in which a sender may fall behind. One is not enough, because
/// another sender may have returned with an older backlog. Three would exceed the lookback delta.
const MAX_LOSING_ROUNDS: u32 = 2;
/// How long a wait, a grant or a rejection is remembered.
pub(super) const MEMORY: Duration = Duration::from_secs(300);

/// Returns the age in ms of the oldest sample of `batch`, if a sender or scraper wrote it.
pub(super) fn delivery_lag(batch: &ShardBatch, now_ms: i64) -> Option<i64> {
    let oldest = match (batch.origin, batch.scrape) {
        (WriteOrigin::Rule | WriteOrigin::Import, _) => return None,
        (_, Some(scrape)) => scrape.timestamp,
        (_, None) => {
            let floats = batch.samples.iter().map(|sample| sample.timestamp);
            floats
                .chain(batch.histograms.iter().map(|(time, _)| *time))
                .min()?
        }
    };
    Some(now_ms.saturating_sub(oldest))
}

/// A batch of a sender or scraper, which may be part of a backlog.
pub(super) struct BacklogBatch {
    pub(super) lag_ms: i64,
    pub(super) is_scrape: bool,
    /// The series that take up room, and that the batch ends.
    pub(super) ending_series: Vec<Labels>,
}

impl BacklogBatch {
    /// Raises the limits in `claims` by the series that the batch ends. No recount could free their
    /// room in time, because the markers are stored only with the batch.
    pub(super) fn add_room_of_ending_series(&self, claims: &mut Claims, limits: &TenantLimits) {
        let mut freed = HashMap::<_, u64>::new();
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

/// What the usage ledger knows about the limits that a write exceeds.
#[derive(Clone, Copy, Debug)]
pub(super) enum Counts {
    /// The ledger is unavailable.
    Missing,
    /// The ledger enforces the limits but did not report ages.
    OfUnknownAge,
    /// The ages of the oldest count of any shard, and of the last grant under these limits.
    Aged { count: Duration, grant: Duration },
}

/// Whether the deferred writes are catching up, judged by their worst lag in each [`ROUND`].
#[derive(Debug, Default)]
struct Pace {
    round_end: Duration,
    lag_ms: i64,
    previous_lag_ms: Option<i64>,
    losing_rounds: u32,
}

impl Pace {
    fn record_lag(&mut self, now: Duration, lag_ms: i64) {
        if now >= self.round_end {
            let previous = self.previous_lag_ms.replace(self.lag_ms);
            let is_losing = previous.is_some_and(|previous| self.lag_ms >= previous);
            self.losing_rounds = if is_losing { self.losing_rounds + 1 } else { 0 };
            (self.round_end, self.lag_ms) = (now + ROUND, lag_ms);
        }
        self.lag_ms = self.lag_ms.max(lag_ms);
    }
}

/// Decides whether a tenant's backlog waits for room in one shard. Times are monotonic.
#[derive(Debug, Default)]
pub(super) struct BacklogWait {
    last_delayed_write: Option<Duration>,
    last_deferral: Duration,
    /// When a write was first deferred since one of the backlog last went ahead.
    stalled_since: Option<Duration>,
    was_recounted: bool,
    pace: Pace,
    /// When series were last rejected under each limit.
    rejections: HashMap<Scope, Duration>,
}

impl BacklogWait {
    /// Records a write with new series, and returns whether it counts as part of a backlog. Fresh
    /// writes do until the series that the backlog ended have been recounted.
    pub(super) fn record_write(&mut self, now: Duration, batch: &BacklogBatch) -> bool {
        if batch.lag_ms > MIN_AGE_MS {
            self.last_delayed_write = Some(now);
        }
        self.last_delayed_write.is_some_and(|at| now < at + ROUND)
    }

    pub(super) fn record_progress(&mut self) {
        self.stalled_since = None;
    }

    pub(super) fn record_rejections(&mut self, now: Duration, exceeded: Vec<Scope>) {
        self.rejections.retain(|_, at| now < *at + MEMORY);
        self.rejections
            .extend(exceeded.into_iter().map(|scope| (scope, now)));
    }

    /// Whether the tenant is known to exceed this limit. Waiting would only delay its active series.
    pub(super) fn is_exceeded(&self, now: Duration, scope: &Scope) -> bool {
        self.rejections
            .get(scope)
            .is_some_and(|at| now < *at + MEMORY)
    }

    /// Returns whether a `batch` that does not fit should be retried instead of rejected.
    pub(super) fn should_defer(
        &mut self,
        now: Duration,
        batch: &BacklogBatch,
        counts: Counts,
    ) -> bool {
        let is_uncounted = match counts {
            Counts::Missing => true,
            Counts::OfUnknownAge => false,
            Counts::Aged { count, .. } => count > ROUND,
        };
        if is_uncounted || now >= self.last_deferral + MEMORY {
            (self.stalled_since, self.pace) = Default::default();
        }
        self.last_deferral = now;
        self.pace.record_lag(now, batch.lag_ms);

        let waited = now.saturating_sub(*self.stalled_since.get_or_insert(now));
        let margin = if batch.is_scrape {
            SCRAPE_COMMIT_MARGIN
        } else {
            COMMIT_MARGIN
        };
        // A write that got room in another shard has probably ended series too.
        let is_recounted =
            matches!(counts, Counts::Aged { count, grant } if count + margin <= waited.min(grant));
        // The last count may have arrived just after this attempt, so the next one decides.
        let is_full = std::mem::replace(&mut self.was_recounted, is_recounted) && is_recounted;
        !is_full && self.pace.losing_rounds < MAX_LOSING_ROUNDS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;

    fn batch(lag: u64) -> BacklogBatch {
        BacklogBatch {
            lag_ms: lag as i64 * 1000,
            is_scrape: false,
            ending_series: Vec::new(),
        }
    }

    fn aged(count: u64, grant: u64) -> Counts {
        let [count, grant] = [count, grant].map(Duration::from_secs);
        Counts::Aged { count, grant }
    }

    /// Returns the first rejection of writes that are attempted every second for two hours.
    fn rejected_at(attempt: impl Fn(u64) -> (BacklogBatch, Counts)) -> Option<u64> {
        let mut wait = BacklogWait::default();
        (0..2 * HOUR).find(|now| {
            let (batch, counts) = attempt(*now);
            !wait.should_defer(Duration::from_secs(*now), &batch, counts)
        })
    }

    #[test]
    fn backlog_is_rejected_once_a_recount_of_every_shard_has_freed_no_room() {
        for (is_scrape, expected) in [(false, 51), (true, 101)] {
            let write = |now| BacklogBatch {
                is_scrape,
                ..batch(HOUR + now)
            };
            assert_eq!(
                rejected_at(|now| (write(now), aged(now % 50, now))),
                Some(expected)
            );
        }
    }

    #[test]
    fn backlog_that_catches_up_waits_for_hours() {
        // Each recount, once a minute, makes room for 90 s of samples.
        let lag = |now| 2 * HOUR + now - now / 60 * 90;
        let counts = |now| aged(now % 60, now % 60);
        assert_eq!(rejected_at(|now| (batch(lag(now)), counts(now))), None);

        let second_sender = |now| if now > 700 { now % 2 * HOUR } else { 0 };
        assert_eq!(
            rejected_at(|now| (batch(lag(now) + second_sender(now)), counts(now))),
            None
        );
    }

    #[test]
    fn backlog_waits_for_as_long_as_a_count_is_missing() {
        assert_eq!(rejected_at(|now| (batch(HOUR + now), aged(now, now))), None);
        let counts = |now| {
            if now < HOUR {
                Counts::Missing
            } else {
                aged(now % 5, now)
            }
        };
        assert_eq!(
            rejected_at(|now| (batch(HOUR + now), counts(now))),
            Some(HOUR + 6)
        );
    }

    #[test]
    fn sender_that_keeps_falling_behind_is_rejected() {
        for counts in [aged(0, 0), Counts::OfUnknownAge] {
            assert_eq!(
                rejected_at(|now| (batch(HOUR + now / 2), counts)),
                Some(240)
            );
        }
    }

    #[test]
    fn fresh_writes_wait_only_after_a_backlog_and_a_rejection_affects_only_its_limit() {
        let (mut wait, at) = (BacklogWait::default(), Duration::from_secs);
        assert!(!wait.record_write(at(0), &batch(1)));
        assert!(wait.record_write(at(1), &batch(40)));
        assert!(wait.record_write(at(60), &batch(1)));
        assert!(!wait.record_write(at(130), &batch(1)));

        let flooded = Scope::Metric("m".to_owned());
        wait.record_rejections(at(200), vec![flooded.clone()]);
        assert!(wait.is_exceeded(at(400), &flooded));
        assert!(!wait.is_exceeded(at(400), &Scope::All));
        assert!(!wait.is_exceeded(at(500), &flooded));
    }
}
