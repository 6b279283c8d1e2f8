//! Backfills the history of an SLO and keeps it up to date, on the node that evaluates its group.
//!
//! The whole period is computed when the SLO is new or its queries or period have changed. The key
//! `slo/GROUP` in the coordination store records the query revision and period for which that is
//! done. After that, the last day is checked regularly for events that evaluations have missed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::Series;
use model::seam::{BoxFuture, RejectReason, WriteBatch, WriteOrigin};
use model::{Backoff, Failure, Matcher, StepGrid, TimeRange};

use super::recompute::{Change, Store, Update, UpdateOutcome};
use super::{DAY, History};
use crate::group::RunningGroup;

const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// The initial and the maximum interval between two checks of an SLO's recently recorded event
/// counts. Checks are frequent at first, because an outage just before the start may have left the
/// counts incomplete.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(900));
/// The relative error below which an SLO's recorded event counts are not corrected, because
/// correcting a stored sample requires deleting it first.
const CHECK_TOLERANCE: f64 = 1e-4;
/// The stored value that marks an SLO backfill as done, without a revision of the SLO's queries.
const DONE_WITHOUT_REVISION: [u8; 1] = [1];
/// The stored value that marks an SLO backfill as replacing the series that were recorded before
/// the SLO's queries were edited.
const REPLACING: &[u8] = b"replacing";

/// The cluster-backed [`Store`] that one SLO backfill, or one check of an SLO's recent counts,
/// reads and writes.
struct ClusterStore<'g> {
    running: &'g RunningGroup,
    history: &'g History,
    /// Whether backfilled samples were rejected as too old. This can happen for the first SLO,
    /// because the longer retention of SLO series takes a moment to apply.
    has_expired_samples: AtomicBool,
}

impl Store for ClusterStore<'_> {
    fn query_range_in_slo_scope<'a>(
        &'a self,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<Series>, Failure>> {
        self.running
            .queries
            .range_query(&self.running.group.tenant, expr, grid)
    }

    fn query_local_cluster<'a>(
        &'a self,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<Series>, Failure>> {
        self.running
            .shared
            .queries
            .range_query(&self.running.group.tenant, expr, grid)
    }

    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        self.running
            .queries
            .may_have_samples(&self.running.group.tenant, selectors, range)
    }

    fn has_selective_retention(&self) -> bool {
        // A global SLO also reads other regions, whose retention rules are unknown. Assume that
        // they keep some series longer than others.
        self.running.group.scope != crate::RuleScope::Local
            || self
                .running
                .shared
                .has_selective_retention
                .load(Ordering::Relaxed)
    }

    fn write_backfilled_samples(&self, change: Change) -> BoxFuture<'_, Result<(), Failure>> {
        let empty = WriteBatch::new(self.running.group.tenant.clone());
        let mut batch = WriteBatch {
            backfill: true,
            origin: WriteOrigin::Rule,
            ..empty
        };
        for (labels, samples) in change.series {
            batch.push(&labels, samples, []);
        }

        let sink = &self.running.shared.sink;
        Box::pin(async move {
            let reports = match change.replaced {
                Some(range) => sink.replace_samples_in_range(batch, range).await?,
                None => vec![sink.write(batch).await?],
            };
            for (reason, example) in reports.into_iter().flat_map(|report| report.examples) {
                match reason {
                    RejectReason::TooOld => self.has_expired_samples.store(true, Ordering::Relaxed),
                    // A regular rule evaluation has already written this sample since the backfill
                    // read the series.
                    RejectReason::DuplicateTimestamp => {}
                    _ => return Err(Failure::invalid(example)),
                }
            }
            Ok(())
        })
    }
}

impl<'g> ClusterStore<'g> {
    fn new(running: &'g RunningGroup, history: &'g History) -> Self {
        Self {
            running,
            history,
            has_expired_samples: AtomicBool::new(false),
        }
    }

    /// Returns the group's latest evaluation time that is not in the future.
    fn latest_due_eval_time(&self) -> i64 {
        self.running
            .group
            .eval_time_at_or_before(self.running.shared.clock.now_ms())
    }

    /// Backfills the whole SLO period unless that is already done. Returns `false` if the backfill
    /// must be repeated.
    async fn backfill_slo_if_needed(&self) -> Result<bool, Failure> {
        let history = self.history;
        let coordination = &self.running.shared.coordination;
        let key = self.running.slo_backfill_state_key();
        let done_state = format!(
            "{} {}",
            history.revision,
            history.period.to_duration_string()
        )
        .into_bytes();
        let mut state = coordination.records().get(&key)?;
        if state.as_ref() == Some(&done_state) {
            return Ok(true);
        }

        // If only the SLO's period was edited and its queries are unchanged, the series recorded so
        // far are still correct.
        let revision = format!("{} ", history.revision);
        let has_changed_queries = match &state {
            Some(state) if *state != DONE_WITHOUT_REVISION => {
                !state.starts_with(revision.as_bytes())
            }
            _ => {
                history
                    .has_slo_counts_from_other_query_revision(self, self.latest_due_eval_time())
                    .await?
            }
        };
        if has_changed_queries {
            // Persist a marker that the SLO's history is being replaced. If this node stops after
            // replacing only the event counts, the next node can tell from nothing else that the
            // series derived from those counts must be replaced too.
            if !coordination
                .records()
                .compare_and_set(key.clone(), state, Some(REPLACING.to_vec()))
                .await?
            {
                return Ok(false);
            }
            state = Some(REPLACING.to_vec());
        }

        let updated = self.backfill_whole_slo_period(has_changed_queries).await?;
        if self.has_expired_samples.load(Ordering::Relaxed) {
            tracing::warn!(
                slo = history.id,
                "samples of an SLO were older than their retention; repeating its backfill"
            );
            return Ok(false);
        }

        tracing::info!(
            slo = history.id,
            samples = updated.samples,
            "the SLO is backfilled"
        );
        // The SLO has no input samples, but older data may yet be imported. The backfill is
        // therefore not recorded as done, and runs again at the next start.
        if !updated.has_inputs {
            return Ok(true);
        }
        coordination
            .records()
            .compare_and_set(key, state, Some(done_state))
            .await
    }

    async fn backfill_whole_slo_period(
        &self,
        has_changed_queries: bool,
    ) -> Result<UpdateOutcome, Failure> {
        let history = self.history;
        let group = &self.running.group;
        let end = group.last_error_budget_sample_time(self.latest_due_eval_time());
        let period = TimeRange {
            after: end - history.period.as_millis(),
            until: end,
        };
        let mut start = history
            .earliest_time_with_complete_slo_inputs(self, period)
            .await?;

        tracing::info!(
            slo = history.id,
            is_corrected = has_changed_queries,
            "backfilling the budget of an SLO"
        );
        let last_day = start.max(end - DAY);
        let mut updated = self
            .backfill_slo_time_range(Update::EXACT_COUNTS, last_day, end)
            .await;
        if updated.errors_lost_until.is_none() {
            updated.merge_backfill_outcome(
                self.backfill_slo_time_range(Update::OldCounts, start, last_day)
                    .await,
            );
        }

        start = updated.errors_lost_until.unwrap_or(start);
        if start > period.after {
            tracing::warn!(
                slo = history.id,
                days = (start - period.after) / DAY,
                "an SLO has older samples of its total than of its errors or good events; these days are not recomputed"
            );
        }

        // Regular rule evaluations that ran during the backfill saw incomplete event counts, so
        // recompute the series derived from the counts up to the present.
        let end = self.latest_due_eval_time() - group.query_offset;
        let rules = history.derived_slo_rules_to_backfill(group);
        for (position, rule) in rules.iter().enumerate() {
            tracing::info!(
                slo = history.id,
                rule = rule.name,
                "backfilling an SLO: rule {} of {}",
                position + 1,
                rules.len()
            );
            let update = if has_changed_queries {
                Update::Replace(rule)
            } else {
                Update::Fill(rule)
            };
            updated.samples += self
                .backfill_slo_time_range(update, start, end)
                .await
                .samples;
        }
        Ok(updated)
    }

    /// Corrects the counts of the last day for events that evaluations missed: late samples, long
    /// scrape gaps, and skipped evaluations.
    async fn correct_last_day_slo_counts(&self) -> Result<(), Failure> {
        let Some(eval_time) = self.running.last_eval_time() else {
            return Ok(());
        };
        let end = self.running.group.last_error_budget_sample_time(eval_time);
        let start = self
            .history
            .earliest_time_with_complete_slo_inputs(
                self,
                TimeRange {
                    after: end - DAY,
                    until: end,
                },
            )
            .await?;
        let UpdateOutcome { samples, .. } = self
            .backfill_slo_time_range(
                Update::Counts {
                    tolerance: CHECK_TOLERANCE,
                },
                start,
                end,
            )
            .await;
        if samples > 0 {
            tracing::info!(
                slo = self.history.id,
                samples,
                "corrected the recent counts of an SLO"
            );
        }
        Ok(())
    }

    /// Backfills the SLO series that `update` specifies, from `end` back to `start`, one day at a
    /// time. Retries until it succeeds.
    async fn backfill_slo_time_range(
        &self,
        update: Update<'_>,
        start: i64,
        mut end: i64,
    ) -> UpdateOutcome {
        let shared = &self.running.shared;
        let step = update.step_ms();
        let mut steps = DAY / step;
        let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
        let mut total = UpdateOutcome::default();

        while end - start >= step && total.errors_lost_until.is_none() {
            let grid =
                StepGrid::for_range_query(end - steps.min((end - start) / step) * step, end, step);
            let guard = shared.backfill_lock.lock().await;
            let outcome = self
                .history
                .backfill_slo_series(self, &self.running.group, update, grid)
                .await;
            drop(guard);

            match outcome {
                Ok(updated) => {
                    total.merge_backfill_outcome(updated);
                    end = grid.start;
                    backoff.reset();
                }
                Err(error) => {
                    shared.metrics.backfill_failures.inc();
                    tracing::warn!(slo = self.history.id, %error, "failed to backfill an SLO; retrying with a shorter range");
                    tokio::time::sleep(backoff.advance()).await;
                    steps = (steps / 2).max(12);
                }
            }
        }
        total
    }
}

impl RunningGroup {
    fn slo_backfill_state_key(&self) -> String {
        format!("slo/{:032x}", self.group.id_hash())
    }

    /// Backfills the group's SLO, if it has one, and then corrects its recent counts periodically.
    /// Never returns.
    pub(crate) async fn backfill_slo(&self) -> ! {
        let Some(history) = &self.group.slo else {
            std::future::pending().await
        };
        let mut is_backfilled = false;
        let mut interval = CHECK_INTERVAL.0;
        loop {
            let cluster = ClusterStore::new(self, history);
            let outcome = if is_backfilled {
                Box::pin(cluster.correct_last_day_slo_counts()).await
            } else {
                Box::pin(cluster.backfill_slo_if_needed())
                    .await
                    .map(|is_done| is_backfilled = is_done)
            };
            if let Err(error) = outcome {
                self.shared.metrics.backfill_failures.inc();
                tracing::warn!(slo = history.id, %error, "failed to backfill an SLO; will retry");
            }

            tokio::time::sleep(interval).await;
            self.wait_until_gap_is_filled().await;
            interval = (interval * 4).min(CHECK_INTERVAL.1);
        }
    }

    /// Deletes the backfill state of a removed SLO, so that it is backfilled again if it is added
    /// back.
    pub(crate) async fn delete_slo_backfill_state(&self) {
        let Some(history) = &self.group.slo else {
            return;
        };
        let coordination = &self.shared.coordination;
        let key = self.slo_backfill_state_key();
        let deleted = async {
            coordination
                .records()
                .compare_and_set(key.clone(), coordination.records().get(&key)?, None)
                .await
        };
        if let Err(error) = deleted.await {
            tracing::warn!(slo = history.id, %error, "failed to delete the state of a removed SLO");
        }
    }
}
