//! Keeps the past of an SLO up to date, on the node that evaluates its group.
//!
//! The whole period is computed when the SLO is new or its queries or period have changed. The key `slo/GROUP` in the coordination
//! store says for which of them that is done. After that, the last day is checked regularly for what evaluations have missed.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::Series;
use model::seam::{BoxFuture, RejectReason, WriteBatch, WriteOrigin};
use model::{Failure, Matcher, StepGrid, TimeRange};

use super::history::{Change, Store, Update, Updated};
use super::{DAY, History};
use crate::group::RunningGroup;

const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// The first and the longest time between two checks. They are frequent after a start, which may have ended an outage.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(900));
/// A check leaves counts alone that are off by less than this share, since each replacement costs a deletion.
const CHECK_TOLERANCE: f64 = 1e-4;
/// The value of the key in versions that recorded no revision.
const DONE_WITHOUT_REVISION: [u8; 1] = [1];
/// The value of the key while the history of other queries is being replaced.
const REPLACING: &[u8] = b"replacing";

/// The cluster during one backfill or check.
struct Cluster<'g> {
    running: &'g RunningGroup,
    history: &'g History,
    /// Whether samples were rejected as too old: the retention of a first SLO takes a moment to apply.
    has_expired_samples: AtomicBool,
}

impl Store for Cluster<'_> {
    fn evaluate<'a>(&'a self, expr: &'a str, grid: StepGrid) -> BoxFuture<'a, Result<Vec<Series>, Failure>> {
        self.running.queries.range(&self.running.group.tenant, expr, grid)
    }

    fn read_local<'a>(
        &'a self,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<Series>, Failure>> {
        self.running.shared.queries.range(&self.running.group.tenant, expr, grid)
    }

    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        self.running.queries.may_have_samples(&self.running.group.tenant, selectors, range)
    }

    fn has_selective_retention(&self) -> bool {
        // The retention of other regions is not known.
        self.running.group.scope != crate::RuleScope::Local
            || self.running.shared.has_selective_retention.load(Ordering::Relaxed)
    }

    fn write(&self, change: Change) -> BoxFuture<'_, Result<(), Failure>> {
        let empty = WriteBatch::new(self.running.group.tenant.clone());
        let mut batch = WriteBatch { backfill: true, origin: WriteOrigin::Rule, ..empty };
        for (labels, samples) in change.series {
            batch.push(&labels, samples, []);
        }

        let sink = &self.running.shared.sink;
        Box::pin(async move {
            let reports = match change.replaced {
                Some(range) => sink.replace(batch, range).await?,
                None => vec![sink.write(batch).await?],
            };
            for (reason, example) in reports.into_iter().flat_map(|report| report.examples) {
                match reason {
                    RejectReason::TooOld => self.has_expired_samples.store(true, Ordering::Relaxed),
                    // An evaluation has written it meanwhile.
                    RejectReason::DuplicateTimestamp => {}
                    _ => return Err(Failure::invalid(example)),
                }
            }
            Ok(())
        })
    }
}

impl<'g> Cluster<'g> {
    fn new(running: &'g RunningGroup, history: &'g History) -> Self {
        Self { running, history, has_expired_samples: AtomicBool::new(false) }
    }

    /// The last slot up to now.
    fn present_slot(&self) -> i64 {
        self.running.group.slot_before(self.running.shared.clock.now_ms())
    }

    /// Computes the whole period unless that is done. Returns false if it has to be repeated.
    async fn backfill(&self) -> Result<bool, Failure> {
        let (history, board) = (self.history, &self.running.shared.board);
        let key = self.running.backfill_key();
        let done = format!("{} {}", history.revision, history.period.window()).into_bytes();
        let mut state = board.get(&key)?;
        if state.as_ref() == Some(&done) {
            return Ok(true);
        }

        // After an edit of the period alone, what the same queries have recorded is still right.
        let revision = format!("{} ", history.revision);
        let is_corrected = match &state {
            Some(state) if *state != DONE_WITHOUT_REVISION => !state.starts_with(revision.as_bytes()),
            _ => history.has_other_revision(self, self.present_slot()).await?,
        };
        if is_corrected {
            // Once the counts are replaced, nothing else tells a successor that the other series still need it.
            if !board.change(key.clone(), state, Some(REPLACING.to_vec())).await? {
                return Ok(false);
            }
            state = Some(REPLACING.to_vec());
        }

        let updated = self.compute_period(is_corrected).await?;
        if self.has_expired_samples.load(Ordering::Relaxed) {
            tracing::warn!(
                slo = history.id,
                "samples of an SLO were older than their retention; repeating its backfill"
            );
            return Ok(false);
        }
        tracing::info!(slo = history.id, samples = updated.samples, "the SLO is backfilled");
        // The history of an empty cluster may yet be imported, so the next start looks again.
        if !updated.has_inputs {
            return Ok(true);
        }
        board.change(key, state, Some(done)).await
    }

    async fn compute_period(&self, is_corrected: bool) -> Result<Updated, Failure> {
        let (history, group) = (self.history, &self.running.group);
        let end = group.last_counted_time(self.present_slot());
        let period = TimeRange { after: end - history.period.ms(), until: end };
        let mut start = history.first_complete_time(self, period).await?;

        tracing::info!(slo = history.id, is_corrected, "backfilling the budget of an SLO");
        let last_day = start.max(end - DAY);
        let mut updated = self.update_range(Update::EXACT_COUNTS, last_day, end).await;
        if updated.errors_lost_until.is_none() {
            updated.add(self.update_range(Update::OldCounts, start, last_day).await);
        }
        start = updated.errors_lost_until.unwrap_or(start);
        if start > period.after {
            tracing::warn!(
                slo = history.id,
                days = (start - period.after) / DAY,
                "an SLO has older samples of its total than of its errors or good events; these days are not recomputed"
            );
        }

        // Evaluations until now have seen a part of the counts only.
        let end = self.present_slot() - group.query_offset;
        let rules = history.derived_rules(group);
        for (position, rule) in rules.iter().enumerate() {
            tracing::info!(
                slo = history.id,
                rule = rule.name,
                "backfilling an SLO: rule {} of {}",
                position + 1,
                rules.len()
            );
            let update = if is_corrected { Update::Replace(rule) } else { Update::Fill(rule) };
            updated.samples += self.update_range(update, start, end).await.samples;
        }
        Ok(updated)
    }

    /// Adds what the evaluations of the last day did not count: samples that arrived after them, long gaps, and their own gaps.
    async fn check_last_day(&self) -> Result<(), Failure> {
        let Some(slot) = self.running.last_slot() else { return Ok(()) };
        let end = self.running.group.last_counted_time(slot);
        let start =
            self.history.first_complete_time(self, TimeRange { after: end - DAY, until: end }).await?;
        let Updated { samples, .. } =
            self.update_range(Update::Counts { tolerance: CHECK_TOLERANCE }, start, end).await;
        if samples > 0 {
            tracing::info!(slo = self.history.id, samples, "corrected the recent counts of an SLO");
        }
        Ok(())
    }

    /// Goes back from `end` a day at a time, and retries until it succeeds.
    async fn update_range(&self, update: Update<'_>, start: i64, mut end: i64) -> Updated {
        let (shared, step) = (&self.running.shared, update.step());
        let mut steps = DAY / step;
        let mut backoff = BACKOFF.0;
        let mut total = Updated::default();
        while end - start >= step && total.errors_lost_until.is_none() {
            let grid = StepGrid::range(end - steps.min((end - start) / step) * step, end, step);
            let turn = shared.backfill.lock().await;
            let outcome = self.history.update(self, &self.running.group, update, grid).await;
            drop(turn);

            match outcome {
                Ok(updated) => {
                    total.add(updated);
                    end = grid.start;
                    backoff = BACKOFF.0;
                }
                Err(error) => {
                    shared.metrics.backfill_failures.inc();
                    tracing::warn!(slo = self.history.id, %error, "failed to backfill an SLO; retrying with a shorter range");
                    tokio::time::sleep(backoff).await;
                    steps = (steps / 2).max(12);
                    backoff = (backoff * 2).min(BACKOFF.1);
                }
            }
        }
        total
    }
}

impl RunningGroup {
    fn backfill_key(&self) -> String {
        format!("slo/{:032x}", self.group.hash())
    }

    /// Backfills and checks the group if it is an SLO. Never ends.
    pub(crate) async fn backfill_slo(&self) -> Infallible {
        let Some(history) = &self.group.slo else { return std::future::pending().await };
        let mut is_backfilled = false;
        let mut interval = CHECK_INTERVAL.0;
        loop {
            let cluster = Cluster::new(self, history);
            let outcome = if is_backfilled {
                Box::pin(cluster.check_last_day()).await
            } else {
                Box::pin(cluster.backfill()).await.map(|is_done| is_backfilled = is_done)
            };
            if let Err(error) = outcome {
                self.shared.metrics.backfill_failures.inc();
                tracing::warn!(slo = history.id, %error, "failed to backfill an SLO; will retry");
            }

            tokio::time::sleep(interval).await;
            interval = (interval * 4).min(CHECK_INTERVAL.1);
        }
    }

    /// An SLO that is removed and added again is new.
    pub(crate) async fn forget_backfill(&self) {
        let Some(history) = &self.group.slo else { return };
        let (board, key) = (&self.shared.board, self.backfill_key());
        let deleted = async { board.change(key.clone(), board.get(&key)?, None).await };
        if let Err(error) = deleted.await {
            tracing::warn!(slo = history.id, %error, "failed to delete the state of a removed SLO");
        }
    }
}
