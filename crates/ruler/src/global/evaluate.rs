//! Evaluates one global rule (a rule over all regions) at one evaluation time, without writing its
//! samples or sending its alerts.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use model::Failure;
use model::seam::BoxFuture;
use parking_lot::Mutex;

use super::Coverage;
use crate::catch_up::{Hold, Inputs, OutageCause, RecoveryPhase};
use crate::evaluation::{AlertState, Outcome, RuleState, global_rule_outcome_after_failed_query};
use crate::group::{DueEvaluation, RuleResult, RunningGroup};
use crate::rule::Rule;
use crate::sample::Sample;
use crate::scope::RuleScope;
use crate::templates::TemplateEnvironment;

const RETRY_AFTER: Duration = Duration::from_secs(5);

impl RunningGroup {
    pub(super) async fn evaluate_global_rule(
        &self,
        index: usize,
        due: DueEvaluation,
        template_env: &TemplateEnvironment,
    ) -> RuleResult {
        let shared = &self.shared;
        let rule = &self.group.rules[index];
        let started = shared.clock.monotonic_time();
        let started_ms = shared.clock.now_ms();
        shared.metrics.evaluations.get_or_create(&self.label).inc();

        let mut previous_state = self.rules[index].lock().0.clone();
        let result = self
            .query_across_regions(rule, due, &mut previous_state)
            .await;
        previous_state.last_eval_time = due.eval_time;

        let outcome = match result {
            Ok((samples, coverage, hold)) => {
                let outcome = self
                    .compute_rule_outcome(
                        rule,
                        &previous_state,
                        due,
                        template_env,
                        (&samples, Some(&coverage), hold.as_ref()),
                    )
                    .await;
                outcome.map(|outcome| (outcome, coverage))
            }
            Err(failure) => Err(failure.message),
        };
        let outcome = match outcome {
            Ok((mut outcome, coverage)) => {
                outcome.state.coverage = coverage;
                outcome
            }
            Err(error) => {
                self.outcome_for_failed_global_rule_evaluation(rule, previous_state, due, error)
            }
        };

        let took = shared.clock.monotonic_time().saturating_sub(started);
        shared.metrics.duration.observe(took.as_secs_f64());
        RuleResult {
            index,
            started_at: started_ms,
            duration: took,
            outcome: Ok(outcome),
        }
    }

    /// Evaluates the rule's expression over all regions. Recovered regions count as missing until
    /// they have caught up.
    async fn query_across_regions(
        &self,
        rule: &Rule,
        due: DueEvaluation,
        state: &mut RuleState,
    ) -> Result<(Vec<Sample>, Coverage, Option<Hold>), Failure> {
        let time = due.eval_time - self.group.query_offset;
        let is_strict = self.group.scope == RuleScope::Global;
        let sources = self.inputs_of(rule);

        let last_read = time - self.group.interval;
        let attempts = AtomicUsize::new(0);
        let outages = Mutex::new(&mut state.outages);
        let depends_on = |label: &str| sources.may_depend_on_region(label);
        let attempt = || -> BoxFuture<'_, _> {
            Box::pin(async {
                attempts.fetch_add(1, Ordering::Relaxed);
                let (result, mut coverage) = self
                    .queries
                    .instant_query_over_regions(
                        self.group.queried_tenant(),
                        &rule.expr,
                        time,
                        &depends_on,
                    )
                    .await;
                sources.remove_regions_not_read_by_rule(&mut coverage);
                outages.lock().record_outage(
                    &coverage.unavailable,
                    &(last_read..self.shared.clock.now_ms()),
                );
                if is_strict && !coverage.unavailable.is_empty() {
                    return Err(Failure::unavailable(coverage.warnings, RETRY_AFTER));
                }
                Ok((result?, coverage))
            })
        };

        let (samples, mut coverage) = self
            .retry_until_deadline(due.retry_until, None, attempt)
            .await?;
        if attempts.into_inner() > 1 && self.is_in_ingestion_outage(due.eval_time).await {
            return Err(Failure::unavailable(
                "ingestion was unavailable at this time",
                Duration::ZERO,
            ));
        }

        self.record_outages_of_own_region(state, &sources, &mut coverage);
        record_region_outages_between_evaluations(state, &coverage);
        if state.outages.is_empty() && !self.is_recovering() {
            state.outages.ended.clear();
        }
        let hold = (state.outages).update_hold(rule, &sources, &coverage, due.eval_time);
        // The regions that an alert depends on decide whether it resolves.
        let hold = hold.map(|hold| match is_strict {
            true => hold.without_resolutions(),
            false => Hold::of_nothing(hold.reason),
        });
        if let Some(start) = state
            .outages
            .earliest_start()
            .filter(|_| is_strict && hold.is_some())
        {
            self.extend_gap(start, due.eval_time);
        }

        let lagging = state.outages.regions();
        coverage.degraded.retain(|region| !lagging.contains(region));
        coverage.gaps.retain(|region| !lagging.contains(region));
        if sources.depth > 0 {
            // Recorded samples that are marked as lacking these regions may already have their data.
            (coverage.with_data).extend(lagging.difference(&coverage.unavailable).cloned());
        }
        coverage.missing.extend(lagging);
        Ok((samples, coverage, hold))
    }

    /// Records what this cluster knows of itself. Queries cannot detect that it fails to scrape or
    /// to store.
    fn record_outages_of_own_region(
        &self,
        state: &mut RuleState,
        sources: &Inputs,
        coverage: &mut Coverage,
    ) {
        let Some(own) =
            (coverage.own_region.as_ref()).filter(|it| sources.may_depend_on_region(it))
        else {
            return;
        };
        let (now, mut phase) = (self.shared.clock.now_ms(), RecoveryPhase::Complete);
        let outages = self.recovery.lock().outages.clone();
        for outage in outages.iter().filter(|it| it.cause != OutageCause::Rules) {
            phase = phase.max(outage.phase(now));
            if outage.phase(now) != RecoveryPhase::Complete
                || outage.complete_at() > state.last_eval_time
            {
                state
                    .outages
                    .record_outage([own], &(outage.start..outage.complete_at().min(now)));
            }
        }
        coverage.past_outages.remove(own);
        coverage.recoveries.insert(own.clone(), (now, phase));
    }

    /// Returns the outcome of a failed evaluation, in which the alerts keep their state.
    fn outcome_for_failed_global_rule_evaluation(
        &self,
        rule: &Rule,
        mut state: RuleState,
        due: DueEvaluation,
        error: String,
    ) -> Outcome {
        // A failed rule evaluation may hide a region outage. So record an outage of every region
        // that an active alert depends on, unless a recorded outage already explains the failure.
        let now = self.shared.clock.now_ms();
        let active = state
            .alerts
            .values()
            .filter(|alert| alert.state != AlertState::Inactive);
        let is_explained = !state.outages.is_empty();
        for evidence in active
            .filter_map(|alert| alert.evidence.as_ref())
            .filter(|_| !is_explained)
        {
            state.outages.record_outage(
                &evidence.regions,
                &(evidence.at - self.group.query_offset..now),
            );
        }

        state.coverage = Coverage::default();
        global_rule_outcome_after_failed_query(
            &self.group,
            rule,
            state,
            self.eval_time_with_resend_delay(due, None),
            error,
        )
    }
}

/// Records the region outages since the rule's last evaluation that none of the rule's queries
/// encountered.
fn record_region_outages_between_evaluations(state: &mut RuleState, coverage: &Coverage) {
    let evidence = state
        .alerts
        .values()
        .filter_map(|alert| alert.evidence.as_ref());
    let mut read_regions: BTreeSet<&String> =
        evidence.flat_map(|evidence| &evidence.regions).collect();
    read_regions.extend(state.coverage.with_data.iter().chain(&coverage.with_data));

    // A region whose outage goes on has stopped returning data.
    let awaited = state.outages.regions();
    read_regions.extend(&awaited);

    for (region, time) in &coverage.past_outages {
        if time.end > state.last_eval_time
            && state.last_eval_time > 0
            && read_regions.contains(region)
        {
            state.outages.record_outage([region], time);
        }
    }
}

impl RuleState {
    /// Describes for the operator which regions the rule's last evaluation lacked. Returns an empty
    /// string if it was complete.
    pub(crate) fn describe_missing_regions(&self) -> String {
        let Coverage {
            regions, missing, ..
        } = &self.coverage;
        if missing.is_empty() {
            return String::new();
        }

        let (missing, seen): (Vec<&str>, Vec<&str>) = regions
            .iter()
            .map(String::as_str)
            .partition(|name| missing.contains(*name));
        let mut text = format!(
            "partial result: with [{}], without [{}] (unavailable or catching up)",
            seen.join(", "),
            missing.join(", ")
        );
        let unconfirmed = self
            .alerts
            .values()
            .filter(|alert| alert.is_alert_state_unconfirmed())
            .count();
        if unconfirmed > 0 {
            text += &format!("; alerts that cannot resolve without them: {unconfirmed}");
        }
        text
    }
}
