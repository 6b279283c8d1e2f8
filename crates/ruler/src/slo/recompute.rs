//! Backfills an SLO: recomputes its series from stored samples, and writes the values that differ
//! from the recorded ones.
//!
//! Every update compares before it writes, so any node can repeat it. Recorded samples are kept
//! where their inputs have expired. Expiry shows as a selector with fewer series than before
//! (`expiry`), or as a recount that finds less than the same queries recorded.

use std::collections::BTreeMap;

use engine::Series;
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::seam::BoxFuture;
use model::{Failure, Labels, Matcher, Sample, StepGrid, TimeRange, stale_nan};
use promql::ParseOptions;

use super::counting::{COUNTED_WINDOW, build_has_samples_expr, build_unextrapolated_rate_query};
use super::expiry::{
    find_slo_steps_with_missing_series, first_sample_day_if_slo_traffic_began_earlier,
};
use super::indicator::Indicator;
use super::rules::{
    ABSENT, COVERAGE, ERRORS, EVENTS, GROUP_ABSENT, INVALID, LONG_WINDOWS, PENDING_ERRORS,
    PENDING_EVENTS, RATIO, REVISION, SELECTOR_ABSENT, SELECTOR_SERIES, SHORT_WINDOWS,
};
use super::{DAY, MINUTE, SLO_ID_LABEL, Slo, SloPeriod};
use crate::{Group, Rule, RuleScope};

/// The longest gap between two samples of a counter whose increase is still counted, in ms. The
/// alerts read equally far back.
const MAX_GAP: i64 = 3 * DAY;
/// How long an input sample affects an SLO's event and error counts, in ms: the 5-minute rate
/// window, plus the lookback delta for which the last recorded count stays visible.
pub(super) const SAMPLE_REACH: i64 = 10 * MINUTE;
/// The relative difference between recomputed and recorded values that is attributed to
/// floating-point rounding.
const ROUNDING_TOLERANCE: f64 = 1e-9;
/// The fraction by which an SLO's recomputed event counts may be below the recorded ones although
/// no input sample was lost, because the two are evaluated at different seconds of the minute.
const RECOUNT_TOLERANCE: f64 = 1e-3;
/// The placeholder revision for recorded SLO counts that belong to no revision of the SLO's
/// queries. Such counts are excluded from every error budget.
const NO_REVISION: f64 = 0.0;

/// The storage interface through which a backfill queries and writes the series of the SLO's
/// tenant.
pub(super) trait Store: Sync {
    /// Runs a range query in the scope of the SLO: this cluster, or all regions for a global SLO.
    fn query_range_in_slo_scope<'a>(
        &'a self,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<Series>, Failure>>;

    /// Runs a range query on this cluster only, because a backfill cannot write to other regions.
    fn query_local_cluster<'a>(
        &'a self,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<Series>, Failure>>;

    /// Returns `false` if no matching series has a sample in the range.
    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>>;

    /// Returns whether retention may delete some series earlier than others.
    fn has_selective_retention(&self) -> bool;

    fn write_backfilled_samples(&self, change: Change) -> BoxFuture<'_, Result<(), Failure>>;
}

/// The samples that a backfill writes, and the time range that they replace.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) series: Vec<(Labels, Vec<Sample>)>,
    /// If set, the samples replace everything that their series have in this range.
    pub(super) replaced: Option<TimeRange>,
}

/// Selects the series that a backfill brings up to date.
#[derive(Clone, Copy, Debug)]
pub(super) enum Update<'r> {
    /// Updates the event and error counts that the SLO's error budget sums. A stored series is left
    /// unchanged if it deviates from the recomputed one by less than the fraction `tolerance` of
    /// its sum.
    Counts { tolerance: f64 },
    /// Updates the SLO's event and error counts that are older than a day. These counts are
    /// considered final, so a recomputed count below the recorded one means that input samples were
    /// lost.
    OldCounts,
    /// Writes the series of a rule only at steps that have no recorded value.
    Fill(&'r Rule),
    /// Overwrites the series of a rule at every step at which the rule has a result.
    Replace(&'r Rule),
}

impl Update<'_> {
    pub(super) const EXACT_COUNTS: Self = Self::Counts {
        tolerance: ROUNDING_TOLERANCE,
    };

    /// Returns the interval between the written samples, in ms.
    pub(super) fn step_ms(self) -> i64 {
        if matches!(self, Self::Counts { .. } | Self::OldCounts) {
            MINUTE
        } else {
            5 * MINUTE
        }
    }
}

/// The result of backfilling a time range of an SLO.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UpdateOutcome {
    pub(super) has_inputs: bool,
    pub(super) samples: usize,
    /// The latest time at which an earlier version of the SLO's queries counted errors whose input
    /// samples are no longer stored. Counts before that time must not be recomputed.
    pub(super) errors_lost_until: Option<i64>,
}

impl UpdateOutcome {
    pub(super) fn merge_backfill_outcome(&mut self, other: Self) {
        self.has_inputs |= other.has_inputs;
        self.samples += other.samples;
        self.errors_lost_until = self.errors_lost_until.max(other.errors_lost_until);
    }
}

/// For each series, its value at each step of a range query.
type Columns = BTreeMap<Labels, Vec<Option<f64>>>;

/// The recomputed counts of an SLO together with the recorded counts, for comparison.
struct Recount<'c> {
    computed: &'c Columns,
    stored: &'c Columns,
    /// For each step, whether its counts were recorded by the current revision of the SLO's
    /// queries.
    is_same_revision: &'c [bool],
    /// The query steps that have both recomputed and recorded SLO counts.
    steps: Vec<usize>,
    grid: StepGrid,
}

/// The queries and selectors from which an SLO is backfilled.
#[derive(Debug)]
pub(crate) struct History {
    pub(super) id: String,
    pub(super) period: SloPeriod,
    pub(super) revision: u64,
    /// The constants that fallbacks in the SLO's query, such as `or vector(1)`, yield without
    /// traffic. Stored event rates may contain them.
    guard_values: Vec<f64>,
    /// The label matchers for the SLO's recorded series: in all regions for a global SLO.
    /// `local_matchers` selects them in this cluster only.
    matchers: String,
    local_matchers: String,
    /// The name and expression of each metric that is summed to compute the error budget.
    counts: Vec<(String, String)>,
    is_ratio: bool,
    /// An expression that has a value at the times for which the SLO's input samples are stored.
    inputs_present_expr: Option<String>,
    /// A PromQL expression that has a value whenever every selector of the SLO has samples from
    /// before the 5-minute rate window.
    all_inputs_present_expr: Option<String>,
    /// An expression that has a value at the times at which an error counter has samples.
    errors_present_expr: Option<String>,
    traffic: Vec<Vec<Matcher>>,
    errors: Vec<Vec<Matcher>>,
    subtrahends: Vec<Vec<Matcher>>,
}

impl History {
    pub(super) fn new(slo: &Slo, scope: RuleScope, options: &ParseOptions) -> Result<Self, String> {
        let (indicator, findings) = slo
            .indicator
            .normalize_slo_queries_for_window("5m", options)?;
        let mut counts = match &indicator {
            Indicator::Events { errors, total } => vec![
                (
                    EVENTS.to_owned(),
                    build_unextrapolated_rate_query(total, MAX_GAP, options)?,
                ),
                (
                    ERRORS.to_owned(),
                    build_unextrapolated_rate_query(errors, MAX_GAP, options)?,
                ),
            ],
            Indicator::Ratio(ratio) => vec![(format!("{RATIO}5m"), format!("({ratio}) < Inf"))],
        };

        for (_, expr) in &mut counts {
            *expr = findings
                .inputs
                .wrap_expr_with_histogram_bucket_check(std::mem::take(expr), COUNTED_WINDOW);
        }

        let presences: Vec<String> = findings
            .selectors
            .iter()
            .filter_map(|(_, selector)| {
                build_has_samples_expr(std::slice::from_ref(selector), SAMPLE_REACH, COUNTED_WINDOW)
            })
            .collect();
        let scope_value = if scope == RuleScope::Local {
            ""
        } else {
            GLOBAL
        };

        Ok(Self {
            id: slo.id(),
            period: slo.period,
            revision: slo.sli_queries_hash(options)?,
            guard_values: findings
                .inventing_guards
                .iter()
                .map(|guard| guard.value)
                .collect(),
            matchers: slo.slo_series_matchers(scope),
            local_matchers: format!(
                "{SLO_ID_LABEL}={:?}, {SCOPE_LABEL}={scope_value:?}",
                slo.id()
            ),
            counts,
            is_ratio: matches!(indicator, Indicator::Ratio(_)),
            inputs_present_expr: findings
                .inputs
                .build_slo_inputs_present_expr(SAMPLE_REACH, 0),
            all_inputs_present_expr: (!presences.is_empty()).then(|| presences.join(" and ")),
            traffic: findings
                .inputs
                .traffic
                .into_iter()
                .map(|selector| selector.matchers)
                .collect(),
            errors_present_expr: build_has_samples_expr(
                &findings.error_counters,
                COUNTED_WINDOW,
                0,
            ),
            errors: findings
                .error_counters
                .into_iter()
                .map(|selector| selector.matchers)
                .collect(),
            subtrahends: findings.subtrahends,
        })
    }

    /// Returns the SLO rules of `group` that are backfilled after the event and error counts, in
    /// order.
    pub(super) fn derived_slo_rules_to_backfill<'g>(&self, group: &'g Group) -> Vec<&'g Rule> {
        let is_derived = |rule: &&Rule| {
            // Error ratios over long windows are not backfilled: each sample would read up to three
            // days of raw samples, and only alerts use them.
            let is_long = rule
                .name
                .strip_prefix(RATIO)
                .is_some_and(|window| LONG_WINDOWS.contains(&window));
            let is_count = [REVISION, SELECTOR_SERIES].contains(&rule.name.as_str())
                || self.counts.iter().any(|(name, _)| *name == rule.name);
            let is_status = [
                ABSENT,
                GROUP_ABSENT,
                SELECTOR_ABSENT,
                INVALID,
                COVERAGE,
                PENDING_ERRORS,
                PENDING_EVENTS,
            ]
            .contains(&rule.name.as_str());
            !(rule.is_alerting() || is_long || is_count || is_status)
        };
        group.rules.iter().filter(is_derived).collect()
    }

    /// Returns whether part of the SLO period that ends at `end` was recorded by another revision
    /// of the queries.
    pub(super) async fn has_slo_counts_from_other_query_revision(
        &self,
        store: &dyn Store,
        end: i64,
    ) -> Result<bool, Failure> {
        let recorded = format!(
            "{REVISION}{{{}}}[{}]",
            self.local_matchers,
            self.period.to_duration_string()
        );
        let expr = format!(
            "min_over_time({recorded}) != {0} or max_over_time({recorded}) != {0}",
            self.revision
        );
        Ok(!store
            .query_local_cluster(&expr, StepGrid::for_range_query(end, end, MINUTE))
            .await?
            .is_empty())
    }

    /// Returns the earliest time in `range` from which all input series of the SLO are still
    /// stored. If the series of good events expire before those of all events, that would look like
    /// an outage; if the error series do, that would hide one.
    pub(super) async fn earliest_time_with_complete_slo_inputs(
        &self,
        store: &dyn Store,
        range: TimeRange,
    ) -> Result<i64, Failure> {
        let mut first_day = first_sample_day_if_slo_traffic_began_earlier(
            store,
            &self.subtrahends,
            &self.traffic,
            range,
        )
        .await?;

        // If the samples of the SLO's error counter begin right at midnight, where retention cuts
        // off, older ones have probably expired. The counter can also start with the first error,
        // but rarely at exactly that time.
        if store.has_selective_retention()
            && let Some(has_errors) = &self.errors_present_expr
            && let Some(day) = first_sample_day_if_slo_traffic_began_earlier(
                store,
                &self.errors,
                &self.traffic,
                range,
            )
            .await?
        {
            let time = day + COUNTED_WINDOW;
            if !store
                .query_range_in_slo_scope(has_errors, StepGrid::for_range_query(time, time, MINUTE))
                .await?
                .is_empty()
            {
                first_day = first_day.max(Some(day));
            }
        }
        Ok(first_day.map_or(range.after, |day| day + SAMPLE_REACH))
    }

    /// Backfills the SLO series selected by `update` at the evaluation times of `grid`. The last of
    /// these times must be the present or already backfilled, so callers proceed from new to old.
    pub(super) async fn backfill_slo_series(
        &self,
        store: &dyn Store,
        group: &Group,
        update: Update<'_>,
        grid: StepGrid,
    ) -> Result<UpdateOutcome, Failure> {
        let (updated, change) = match update {
            Update::Counts { .. } | Update::OldCounts => {
                self.plan_slo_count_corrections(store, group, update, grid)
                    .await?
            }
            Update::Fill(rule) | Update::Replace(rule) => {
                let mut computed = evaluate_recording_rule_over_range(
                    store,
                    rule,
                    &self.backfill_expr_for_derived_slo_rule(rule),
                    grid,
                )
                .await?;
                let stored = self.read_recorded_series(store, &rule.name, grid).await?;
                let is_known = mask_of_query_steps_with_values(&computed, grid);
                let change = if matches!(update, Update::Fill(_)) {
                    plan_backfill_of_missing_samples(
                        &computed,
                        &mask_of_query_steps_with_values(&stored, grid),
                        grid,
                    )
                } else {
                    fill_uncomputed_query_steps_from_stored_series(
                        &mut computed,
                        &stored,
                        &is_known,
                    );
                    plan_backfill_of_differing_samples(&computed, &stored, grid, ROUNDING_TOLERANCE)
                };
                (
                    UpdateOutcome {
                        has_inputs: is_known.contains(&true),
                        ..UpdateOutcome::default()
                    },
                    change,
                )
            }
        };

        let samples = change.series.iter().map(|(_, samples)| samples.len()).sum();
        if samples > 0 {
            store.write_backfilled_samples(change).await?;
        }
        Ok(UpdateOutcome { samples, ..updated })
    }

    /// Returns the expression of `rule`, restricted so that constants and fallbacks such as
    /// `or vector(0)` produce no values before the SLO has input data.
    fn backfill_expr_for_derived_slo_rule(&self, rule: &Rule) -> String {
        let reads_inputs = rule
            .name
            .strip_prefix(RATIO)
            .is_some_and(|window| SHORT_WINDOWS.contains(&window));
        match &self.inputs_present_expr {
            Some(inputs_present) if reads_inputs && self.is_ratio => {
                format!("({}) and on () {inputs_present}", rule.expr)
            }
            _ if rule.tree.all_selectors().is_empty() => {
                format!(
                    "({}) and on () {RATIO}{}{{{}}}",
                    rule.expr,
                    self.period.to_duration_string(),
                    self.matchers
                )
            }
            _ => rule.expr.clone(),
        }
    }

    /// Recomputes the SLO's event and error counts and the series that records its query revision.
    /// Returns whether there are input samples, and the write that corrects the stored series.
    async fn plan_slo_count_corrections(
        &self,
        store: &dyn Store,
        group: &Group,
        update: Update<'_>,
        grid: StepGrid,
    ) -> Result<(UpdateOutcome, Change), Failure> {
        let find_rule = |name: &str| {
            let rule = group
                .rules
                .iter()
                .find(|rule| rule.name == name && !rule.is_alerting());
            rule.ok_or_else(|| Failure::internal(format!("the SLO has no rule {name}")))
        };
        let revision_rule = find_rule(REVISION)?;
        let mut computed = match &self.inputs_present_expr {
            Some(expr) => {
                evaluate_recording_rule_over_range(
                    store,
                    revision_rule,
                    &format!("{} * {expr}", self.revision),
                    grid,
                )
                .await?
            }
            None => Columns::new(),
        };
        let mut is_known = mask_of_query_steps_with_values(&computed, grid);
        let has_inputs = is_known.contains(&true);

        let mut stored = Columns::new();
        for (name, expr) in &self.counts {
            stored.extend(self.read_recorded_series(store, name, grid).await?);
            if has_inputs {
                computed.extend(
                    evaluate_recording_rule_over_range(store, find_rule(name)?, expr, grid).await?,
                );
            }
        }

        let has_counts = mask_of_query_steps_with_values(&stored, grid);
        let revisions = self.read_recorded_series(store, REVISION, grid).await?;
        let has_revision = mask_of_query_steps_with_values(&revisions, grid);
        let is_same_revision = |step: usize| {
            revisions
                .values()
                .filter_map(|values| values[step])
                .all(|revision| revision as u64 == self.revision)
        };
        let is_same_revision: Vec<bool> = (0..grid.count).map(is_same_revision).collect();
        let mut series_counts = self
            .read_recorded_series(store, SELECTOR_SERIES, grid)
            .await?;

        let mut errors_lost_until = None;
        if has_inputs {
            let recounted = (0..grid.count)
                .filter(|step| is_known[*step] && has_counts[*step])
                .collect();
            let recount = Recount {
                computed: &computed,
                stored: &stored,
                is_same_revision: &is_same_revision,
                steps: recounted,
                grid,
            };
            let lost = self
                .find_steps_with_lost_slo_input_samples(store, update, recount, &series_counts)
                .await?;
            lost.iter().for_each(|step| is_known[*step] = false);

            // Do not recompute the SLO counts of earlier steps either: skipping only the minutes
            // with lost error samples would make the time around them look error-free.
            if let Some(last) = lost
                .into_iter()
                .filter(|step| !is_same_revision[*step])
                .max()
            {
                is_known[..last].fill(false);
                errors_lost_until = Some(grid.time_at_step(last));
            }

            for rule in group
                .rules
                .iter()
                .filter(|rule| rule.name == SELECTOR_SERIES)
            {
                computed.extend(
                    evaluate_recording_rule_over_range(store, rule, &rule.expr, grid).await?,
                );
            }
        }

        // Each selector of the SLO has a recorded number of matching series. Leave those records
        // unchanged for selectors that are no longer used, so that lost series can be detected
        // after a later edit of the SLO's queries.
        series_counts.retain(|labels, _| computed.contains_key(labels));
        stored.extend(series_counts);
        stored.extend(revisions);
        fill_uncomputed_query_steps_from_stored_series(&mut computed, &stored, &is_known);

        // Record which revision of the SLO's queries produced the counts that have no revision yet,
        // so that a later edit of the queries can exclude them from the error budget.
        let revision_series = revision_rule
            .recording_rule_output_labels(&Labels::empty())
            .map_err(Failure::invalid)?;
        let revisions = computed
            .entry(revision_series)
            .or_insert_with(|| vec![None; grid.count]);
        for step in (0..grid.count).filter(|step| has_counts[*step] && !has_revision[*step]) {
            let is_invented =
                self.guard_values
                    .contains(&sum_metric_over_steps(&stored, EVENTS, &[step]))
                    && sum_metric_over_steps(&stored, ERRORS, &[step]) == 0.0;
            revisions[step].get_or_insert(if is_invented {
                NO_REVISION
            } else {
                self.revision as f64
            });
        }

        let tolerance = if let Update::Counts { tolerance } = update {
            tolerance
        } else {
            ROUNDING_TOLERANCE
        };
        let updated = UpdateOutcome {
            has_inputs,
            samples: 0,
            errors_lost_until,
        };
        Ok((
            updated,
            plan_backfill_of_differing_samples(&computed, &stored, grid, tolerance),
        ))
    }

    /// Returns the query steps at which input samples that the SLO once counted are no longer
    /// stored.
    async fn find_steps_with_lost_slo_input_samples(
        &self,
        store: &dyn Store,
        update: Update<'_>,
        recount: Recount<'_>,
        series_counts: &Columns,
    ) -> Result<Vec<usize>, Failure> {
        let Recount {
            computed,
            stored,
            is_same_revision,
            steps,
            grid,
        } = recount;
        let counts_selector = format!("{SELECTOR_SERIES}{{{}}}", self.local_matchers);
        let has_lost_series = find_slo_steps_with_missing_series(
            store,
            &counts_selector,
            &self.errors,
            is_same_revision,
            grid,
        )
        .await?;
        let (mut lost, mut others): (Vec<usize>, Vec<usize>) =
            steps.into_iter().partition(|step| has_lost_series[*step]);

        let same_revision_steps: Vec<usize> = others
            .iter()
            .copied()
            .filter(|step| is_same_revision[*step])
            .collect();
        if matches!(update, Update::OldCounts)
            && self.are_recomputed_slo_counts_below_recorded(computed, stored, &same_revision_steps)
        {
            lost.extend(same_revision_steps);
        }

        // Edited SLO queries may legitimately find fewer errors. That can be told from lost input
        // samples only at steps for which the number of series per selector was recorded.
        let has_series_counts = mask_of_query_steps_with_values(series_counts, grid);
        others.retain(|step| is_same_revision[*step] || !has_series_counts[*step]);
        lost.extend(
            self.find_steps_with_lost_slo_error_samples(store, computed, stored, others, grid)
                .await?,
        );
        Ok(lost)
    }

    /// Returns whether recomputing the SLO at `steps` finds fewer errors or events than were
    /// recorded. Events are not compared if fallbacks such as `or vector(1)` may have added some.
    fn are_recomputed_slo_counts_below_recorded(
        &self,
        computed: &Columns,
        stored: &Columns,
        steps: &[usize],
    ) -> bool {
        let mut names = self
            .counts
            .iter()
            .map(|(name, _)| name)
            .filter(|name| *name != EVENTS || self.guard_values.is_empty());
        names.any(|name| {
            is_recomputed_count_below_recorded(
                sum_metric_over_steps(computed, name, steps),
                sum_metric_over_steps(stored, name, steps),
                RECOUNT_TOLERANCE,
            )
        })
    }

    /// Returns the query `steps` at which recomputing the SLO finds fewer errors than were
    /// recorded, while one of its selectors has no samples.
    async fn find_steps_with_lost_slo_error_samples(
        &self,
        store: &dyn Store,
        computed: &Columns,
        stored: &Columns,
        mut steps: Vec<usize>,
        grid: StepGrid,
    ) -> Result<Vec<usize>, Failure> {
        let errors = if self.is_ratio {
            format!("{RATIO}5m")
        } else {
            ERRORS.to_owned()
        };
        steps.retain(|step| {
            is_recomputed_count_below_recorded(
                sum_metric_over_steps(computed, &errors, &[*step]),
                sum_metric_over_steps(stored, &errors, &[*step]),
                ROUNDING_TOLERANCE,
            )
        });
        if let Some(expr) = self
            .all_inputs_present_expr
            .as_ref()
            .filter(|_| !steps.is_empty())
        {
            for series in store.query_range_in_slo_scope(expr, grid).await? {
                let is_complete = series_values_at_query_steps(&series, grid);
                steps.retain(|step| is_complete[*step].is_none());
            }
        }
        Ok(steps)
    }

    /// Reads the SLO's series of the metric `name` in this cluster, as an instant selector sees
    /// them at each step.
    async fn read_recorded_series(
        &self,
        store: &dyn Store,
        name: &str,
        grid: StepGrid,
    ) -> Result<Columns, Failure> {
        let stored = store
            .query_local_cluster(&format!("{name}{{{}}}", self.local_matchers), grid)
            .await?;
        Ok(stored
            .iter()
            .map(|series| {
                (
                    series.labels.clone(),
                    series_values_at_query_steps(series, grid),
                )
            })
            .collect())
    }
}

/// Computes the series that `rule` would have recorded with the expression `expr`.
async fn evaluate_recording_rule_over_range(
    store: &dyn Store,
    rule: &Rule,
    expr: &str,
    grid: StepGrid,
) -> Result<Columns, Failure> {
    let mut columns = Columns::new();
    for series in store.query_range_in_slo_scope(expr, grid).await? {
        let labels = rule
            .recording_rule_output_labels(&series.labels)
            .map_err(Failure::invalid)?;
        // Result series that differ only in a label that the rule overwrites can follow each other
        // in time, so they are merged.
        let merged = columns
            .entry(labels)
            .or_insert_with(|| vec![None; grid.count]);
        for (existing, value) in merged
            .iter_mut()
            .zip(series_values_at_query_steps(&series, grid))
        {
            *existing = existing.or(value);
        }
    }
    Ok(columns)
}

pub(super) fn series_values_at_query_steps(series: &Series, grid: StepGrid) -> Vec<Option<f64>> {
    let mut points = series.floats.iter().peekable();
    let value_at = |step| {
        points
            .next_if(|point| point.timestamp == grid.time_at_step(step))
            .map(|point| point.value)
    };
    (0..grid.count).map(value_at).collect()
}

/// Returns, for each step, whether any series has a value.
fn mask_of_query_steps_with_values(columns: &Columns, grid: StepGrid) -> Vec<bool> {
    (0..grid.count)
        .map(|step| columns.values().any(|values| values[step].is_some()))
        .collect()
}

/// Returns the sum of all series of the metric `name` over `steps`.
fn sum_metric_over_steps(columns: &Columns, name: &str, steps: &[usize]) -> f64 {
    let series = columns
        .iter()
        .filter(|(labels, _)| labels.metric_name() == name);
    series
        .flat_map(|(_, values)| steps.iter().filter_map(|step| values[*step]))
        .sum()
}

fn is_recomputed_count_below_recorded(recounted: f64, recorded: f64, tolerance: f64) -> bool {
    recorded - recounted > tolerance * recorded.abs()
}

/// Adds all series of `stored` to `computed`, and copies their stored values at the steps that
/// could not be computed.
fn fill_uncomputed_query_steps_from_stored_series(
    computed: &mut Columns,
    stored: &Columns,
    is_known: &[bool],
) {
    for labels in stored.keys() {
        computed
            .entry(labels.clone())
            .or_insert_with(|| vec![None; is_known.len()]);
    }
    for (labels, values) in computed {
        let kept = stored.get(labels);
        for step in (0..is_known.len()).filter(|step| !is_known[*step]) {
            values[step] = kept.and_then(|kept| kept[step]);
        }
    }
}

/// Returns a change that writes the values of `computed` at the steps that have no stored value.
fn plan_backfill_of_missing_samples(
    computed: &Columns,
    has_stored_value: &[bool],
    grid: StepGrid,
) -> Change {
    let samples = |values: &[Option<f64>]| -> Vec<Sample> {
        let empty_steps = (0..grid.count).filter(|step| !has_stored_value[*step]);
        empty_steps
            .filter_map(|step| {
                Some(Sample {
                    timestamp: grid.time_at_step(step),
                    value: values[step]?,
                })
            })
            .collect()
    };
    let series = computed
        .iter()
        .map(|(labels, values)| (labels.clone(), samples(values)));
    Change {
        series: series.filter(|(_, samples)| !samples.is_empty()).collect(),
        replaced: None,
    }
}

/// Returns the first and last step at which two series differ, or `None` if they are equal within
/// `tolerance`.
fn first_and_last_step_where_series_differ(
    computed: &[Option<f64>],
    stored: &[Option<f64>],
    tolerance: f64,
) -> Option<(usize, usize)> {
    let distance = |step: usize| match (computed[step], stored[step]) {
        (Some(computed), Some(stored)) if computed.to_bits() == stored.to_bits() => 0.0,
        (Some(computed), Some(stored)) if (computed - stored).is_finite() => {
            (computed - stored).abs()
        }
        (None, None) => 0.0,
        _ => f64::INFINITY,
    };
    let size: f64 = computed
        .iter()
        .flatten()
        .filter(|value| value.is_finite())
        .map(|value| value.abs())
        .sum();
    if (0..computed.len()).map(distance).sum::<f64>() <= tolerance * size {
        return None;
    }

    let mut steps = (0..computed.len()).filter(|step| distance(*step) > 0.0);
    let first = steps.next()?;
    Some((first, steps.next_back().unwrap_or(first)))
}

/// Returns the backfill write that turns the `stored` series into the recomputed ones. `computed`
/// must contain all series of `stored`.
fn plan_backfill_of_differing_samples(
    computed: &Columns,
    stored: &Columns,
    grid: StepGrid,
    tolerance: f64,
) -> Change {
    let no_values = vec![None; grid.count];
    let mut changed = Vec::new();
    let mut first = grid.count;
    let mut last = 0;
    let mut replaces = false;

    for (labels, values) in computed {
        let stored_values = stored.get(labels).unwrap_or(&no_values);
        if let Some((from, to)) =
            first_and_last_step_where_series_differ(values, stored_values, tolerance)
        {
            changed.push((labels, values));
            (first, last) = (first.min(from), last.max(to));
            replaces |= stored_values[..=to].iter().any(Option::is_some);
        }
    }

    // Also rewrite the step after the last changed one. Through the PromQL lookback, it may have
    // taken its value from a sample that is being replaced, or would wrongly take it from a new
    // one.
    last = (last + 1).min(grid.count - 1);

    let samples = |values: &[Option<f64>]| {
        let mut samples = Vec::new();
        for step in first..=last {
            let may_see_earlier_sample = if step == first {
                replaces
            } else {
                values[step - 1].is_some()
            };
            let value = values[step].or_else(|| may_see_earlier_sample.then(stale_nan));
            samples.extend(value.map(|value| Sample {
                timestamp: grid.time_at_step(step),
                value,
            }));
        }
        samples
    };
    Change {
        series: changed
            .into_iter()
            .map(|(labels, values)| (labels.clone(), samples(values)))
            .collect(),
        replaced: replaces.then(|| {
            TimeRange::from_inclusive_bounds(grid.time_at_step(first), grid.time_at_step(last))
        }),
    }
}

impl Group {
    /// Returns the timestamp of the newest recorded SLO sample, up to the evaluation at
    /// `eval_time`, that counts towards the error budget. The error budget uses only the last
    /// sample before each full minute.
    pub(super) fn last_error_budget_sample_time(&self, eval_time: i64) -> i64 {
        let time = eval_time - self.query_offset;
        let next_minute = (time.div_euclid(MINUTE) + 1) * MINUTE;
        let next = self.eval_time_at_or_before(next_minute + self.query_offset) - self.query_offset;
        if next <= time { next } else { next - MINUTE }
    }
}
