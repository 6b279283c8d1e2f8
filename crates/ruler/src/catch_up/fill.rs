//! Records what recording rules skipped or held during an outage, once the backlog has arrived.
//!
//! Rules are filled in the order of their depth, the length of the chain of recording rules below
//! them. That order also holds between groups that read each other's output.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{RejectReason, SeriesData, WriteBatch, WriteOrigin};
use model::{
    Backoff, Code, Failure, Labels, METRIC_NAME, Matcher, StepGrid, TimeRange, is_stale, stale_nan,
};
use parking_lot::Mutex;

use super::unscraped::{JobsByQuery, SHORTEST_GAP};
use super::{Inputs, Outage, OutageCause, Outputs, Recovery};
use crate::assignment::{Progress, rule_group_progress_key};
use crate::evaluation::RuleState;
use crate::group::{EvaluationReport, RunningGroup};
use crate::rule::Rule;
use crate::sample::SampleValue;

/// The maximum length of a gap that is filled, in ms.
const MAX_GAP: i64 = 6 * 3_600_000;
/// The maximum number of evaluations in one query.
const MAX_STEPS: usize = 60;

/// The evaluations of a group that may be missing. Times are in ms.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Gap {
    pub(super) after: i64,
    pub(super) until: i64,
    /// The rules of a lower depth than this are filled.
    pub(super) filled_depth: usize,
}

impl Gap {
    /// The depth that shows that all rules are filled.
    pub(super) const FILLED: usize = usize::MAX;
}

/// Samples by series and time.
type Samples<T> = BTreeMap<Labels, BTreeMap<i64, T>>;
/// Recorded series whose inputs have no samples, and the period of that.
type Unscraped = Vec<(Outputs, Range<i64>)>;

impl RunningGroup {
    /// Adds the evaluations after `after`, up to `until`, to the gap.
    pub(crate) fn extend_gap(&self, after: i64, until: i64) {
        let has_recordings =
            self.group.aggregation.is_none() && !self.group.rules.iter().all(Rule::is_alerting);
        // Readers take the end of the gap for the last evaluation that it covers.
        let until = self.group.eval_time_at_or_before(until);
        let gap = &mut self.recovery.lock().gap;
        if has_recordings && gap.is_none_or(|it| after < it.after || it.until < until) {
            *gap = Some(Gap {
                after: gap.map_or(after, |it| it.after.min(after)),
                until: gap.map_or(until, |it| it.until.max(until)),
                filled_depth: 0,
            });
            self.gap_opened.notify_one();
        }
    }

    /// Fills the group's gap whenever there is one, and its senders have caught up.
    pub(crate) async fn fill_gaps(&self) -> ! {
        let new_backoff = || Backoff::new(Recovery::POLL_INTERVAL, Duration::from_secs(60));
        let mut backoff = new_backoff();
        loop {
            let Some(gap) = ({ self.recovery.lock().gap }) else {
                self.gap_opened.notified().await;
                continue;
            };
            match self.continue_filling(gap).await {
                Ok(()) => backoff = new_backoff(),
                Err(error) => {
                    tracing::warn!(group = %self.group.name, %error, "failed to fill the gap in recorded series; will retry");
                }
            }
            self.store_recovery().await;
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Does the next step of filling `gap`, if that is possible yet.
    async fn continue_filling(&self, gap: Gap) -> Result<(), Failure> {
        let mut outages = self
            .recent_outages(gap.after - self.group.query_offset)
            .await;
        outages.retain(Outage::may_postpone_rules);
        let complete_at = outages.iter().map(|it| it.complete_at()).max().unwrap_or(0);
        let awaits_regions = self.rules.iter().any(|it| !it.lock().0.outages.is_empty());
        if self.shared.clock.now_ms() < complete_at || awaits_regions {
            return Ok(());
        }

        let periods = outages
            .iter()
            .filter_map(|it| Some((it.cause, it.start..it.end?)));
        let periods = Vec::from_iter(periods);
        let rest = if gap.filled_depth != Gap::FILLED {
            self.fill_gap(gap.after, gap.until, &periods, complete_at)
                .await?;
            Some(Gap {
                filled_depth: Gap::FILLED,
                ..gap
            })
        } else if self.last_eval_time() > Some(gap.until) {
            // That evaluation may have overlapped the fill, or have run on another node.
            for rule in self.group.rules.iter().filter(|rule| !rule.is_alerting()) {
                self.fill_evaluation_after(rule, gap.until).await?;
            }
            None
        } else {
            return Ok(());
        };

        let current = &mut self.recovery.lock().gap;
        *current = match *current {
            Some(it) if (it.after, it.until) == (gap.after, gap.until) => rest,
            // The gap has grown meanwhile.
            grown => grown.map(|it| Gap {
                after: if it.after < gap.after {
                    it.after
                } else {
                    gap.until
                },
                filled_depth: 0,
                ..it
            }),
        };
        Ok(())
    }

    /// Waits until the group's inputs and recorded series are complete.
    pub(crate) async fn wait_until_gap_is_filled(&self) {
        while self.is_recovering() {
            tokio::time::sleep(Recovery::POLL_INTERVAL).await;
        }
    }

    async fn fill_gap(
        &self,
        after: i64,
        until: i64,
        outages: &[(OutageCause, Range<i64>)],
        complete_at: i64,
    ) -> Result<(), Failure> {
        let group = &self.group;
        let first = group.eval_time_at_or_before(after.max(until - MAX_GAP)) + group.interval;
        let rules = group
            .rules
            .iter()
            .zip(&self.rules)
            .filter(|(rule, _)| !rule.is_alerting());
        let mut rules =
            Vec::from_iter(rules.map(|(rule, state)| (rule, state, self.inputs_of(rule))));
        rules.sort_by_key(|(.., inputs)| inputs.depth);

        let (mut samples, mut known) = (0, JobsByQuery::new());
        for (rule, state, inputs) in &rules {
            if let Some(gap) = &mut self.recovery.lock().gap {
                gap.filled_depth = inputs.depth;
            }
            while !self.are_inputs_recorded(inputs, until + 1, complete_at) {
                self.store_recovery().await;
                tokio::time::sleep(Recovery::POLL_INTERVAL).await;
            }

            let of_regions = state.lock().0.outages.ended.clone();
            let of_regions = of_regions.into_iter().map(|it| (OutageCause::Storage, it));
            let mut unscraped = Unscraped::new();
            for (cause, period) in outages.iter().cloned().chain(of_regions) {
                if period.end - period.start > SHORTEST_GAP
                    && period.end > after - group.query_offset
                {
                    let outputs = self.find_outputs_with_gap(
                        inputs,
                        (cause, period.clone()),
                        None,
                        &mut known,
                    );
                    unscraped.extend(
                        outputs
                            .await
                            .or_else(all_outputs_unless_retryable)?
                            .map(|it| (it, period)),
                    );
                }
            }
            samples += self
                .fill_rule(rule, inputs, first..until + 1, &unscraped)
                .await?;
            // Readers must not find series that end with the gap without their staleness markers.
            if self.last_eval_time() > Some(until) {
                self.fill_evaluation_after(rule, until).await?;
            } else {
                self.adopt_filled_series(rule, state, until).await?;
            }
        }

        let evaluations = ((first - 1 - after) / group.interval).unsigned_abs();
        if evaluations > 0 {
            tracing::warn!(group = %group.name, evaluations, "only the last six hours of the gap in recorded series are filled; use `isobar backfill rules` for the rest");
            self.shared
                .metrics
                .unfilled
                .inc_by(evaluations * rules.len() as u64);
        }
        if samples > 0 {
            tracing::info!(group = %group.name, samples, "filled the gap in recorded series");
        }
        Ok(())
    }

    /// Adds the staleness markers to the evaluation after `time`, which did not know the filled series.
    async fn fill_evaluation_after(&self, rule: &Rule, time: i64) -> Result<u64, Failure> {
        let next = self.group.eval_time_at_or_before(time) + self.group.interval;
        let inputs = self.inputs_of(rule);
        self.fill_rule(rule, &inputs, next..next + 1, &Unscraped::new())
            .await
    }

    /// Lets the rule's next evaluation mark the series stale that end with the one at `eval_time`.
    async fn adopt_filled_series(
        &self,
        rule: &Rule,
        state: &Mutex<(RuleState, EvaluationReport)>,
        eval_time: i64,
    ) -> Result<(), Failure> {
        let time = eval_time - self.group.query_offset;
        let grid = StepGrid::for_range_query(time, time, self.group.interval);
        match self.compute_samples(rule, grid).await {
            Ok(computed) => {
                Arc::make_mut(&mut state.lock().0.series).extend(computed.into_keys());
            }
            Err(error) if is_retryable(&error) => return Err(error),
            // The fill has reported this failure, and has written nothing for that evaluation.
            Err(_) => {}
        }
        Ok(())
    }

    /// Whether the rules that a rule reads have recorded what its evaluation at `eval_time` would
    /// find without an outage. The samples of senders were complete at `complete_at`.
    pub(super) fn are_inputs_recorded(
        &self,
        inputs: &Inputs,
        eval_time: i64,
        complete_at: i64,
    ) -> bool {
        inputs.writers.iter().all(|(&id, writer)| {
            let time = eval_time - (self.group.query_offset - writer.query_offset).max(0);
            let is_unfilled = |gap: Gap| gap.after < time && gap.filled_depth < inputs.depth;
            if id == self.group.id_hash() {
                return !self.recovery.lock().gap.is_some_and(is_unfilled);
            }
            let records = self.shared.coordination.records();
            let progress = match records.get(&rule_group_progress_key(id)) {
                Ok(record) => record.as_deref().and_then(Progress::decode),
                Err(error) => {
                    tracing::error!(group = %self.group.name, %error, "failed to read the progress of a rule group; waiting for it");
                    return false;
                }
            };
            let has_owner = self.shared.roster.borrow().rule_group_has_owner(id);
            let Some(progress) = progress.filter(|_| has_owner) else {
                return true;
            };
            let done = progress.eval_time - if progress.is_done { 0 } else { writer.interval };
            if writer.is_aggregation {
                // Its next evaluation revises what it computed from incomplete samples.
                return done >= complete_at && done + writer.interval >= time;
            }
            // A group records its gap before it claims an evaluation.
            let gap = self.read_gap_of(id);
            let covered = gap.map_or(done, |it| it.until.max(done));
            covered + writer.interval >= time && !gap.is_some_and(is_unfilled)
        })
    }

    /// Fills the evaluations in `times`, and returns the number of new samples.
    async fn fill_rule(
        &self,
        rule: &Rule,
        inputs: &Inputs,
        times: Range<i64>,
        unscraped: &Unscraped,
    ) -> Result<u64, Failure> {
        let (mut next, last) = (times.start, times.end - 1);
        let (interval, offset) = (self.group.interval, self.group.query_offset);
        // These give other results in a range query than step by step.
        let uses_query_range = ["start()", "end()", "step()", "range()"]
            .iter()
            .any(|call| rule.expr.contains(call));
        let mut max_steps = if inputs.is_recursive || uses_query_range {
            1
        } else {
            MAX_STEPS
        };
        let mut samples = 0;
        while next <= last {
            let mut grid = StepGrid::for_range_query(next - offset, last - offset, interval);
            grid.count = grid.count.min(max_steps);
            let permit = self.shared.fill_permits.request_permit(&self.group.tenant);
            let _permit = permit.wait_until_granted().await;
            match self.fill_steps(rule, grid, unscraped).await {
                Ok(count) => samples += count,
                Err(error) if is_retryable(&error) => {
                    return Err(error);
                }
                Err(_) if grid.count > 1 => {
                    max_steps = grid.count / 2;
                    continue;
                }
                Err(error) => {
                    tracing::warn!(group = %self.group.name, rule = %rule.name, slot = next, %error, "failed to fill an evaluation of a recording rule");
                    self.shared.metrics.unfilled.inc();
                }
            }
            next += grid.count as i64 * interval;
        }
        Ok(samples)
    }

    async fn fill_steps(
        &self,
        rule: &Rule,
        grid: StepGrid,
        unscraped: &Unscraped,
    ) -> Result<u64, Failure> {
        let mut computed = self.compute_samples(rule, grid).await?;
        let mut stored = self.read_stored_samples(rule, grid).await?;
        // Only series that are known to be this rule's get a staleness marker.
        let is_only_writer = self
            .shared
            .recording_rules
            .read()
            .is_only_writer(&self.group, rule);
        for labels in stored.keys().filter(|_| is_only_writer) {
            computed.entry(labels.clone()).or_default();
        }
        let evaluations = remove_incomplete_samples(&mut computed, &stored, unscraped);
        if evaluations > 0 {
            tracing::warn!(group = %self.group.name, rule = %rule.name, evaluations, "some recorded series keep their gap, because their inputs lack samples");
            self.shared.metrics.unfilled.inc_by(evaluations);
        }

        let mut batch = WriteBatch {
            backfill: true,
            origin: WriteOrigin::Rule,
            ..WriteBatch::new(self.group.tenant.clone())
        };
        for (labels, samples) in computed {
            let stored = stored.remove(&labels).unwrap_or_default();
            push_missing_samples(&mut batch, &labels, samples, &stored, grid);
        }

        let count = (batch.samples.len() + batch.histograms.len()) as u64;
        if count > 0 {
            let report = self.shared.sink.write(batch).await?;
            let mut rejected = report.examples.into_iter();
            if let Some((_, example)) =
                rejected.find(|(reason, _)| *reason != RejectReason::DuplicateTimestamp)
            {
                return Err(Failure::invalid(example));
            }
        }
        self.shared.metrics.filled.inc_by(count);
        Ok(count)
    }

    /// Evaluates `rule` at the times of `grid`. Fails where a regular evaluation would.
    async fn compute_samples(
        &self,
        rule: &Rule,
        grid: StepGrid,
    ) -> Result<Samples<SampleValue>, Failure> {
        let tenant = self.group.queried_tenant();
        let mut computed = Samples::new();
        for series in self.queries.range_query(tenant, &rule.expr, grid).await? {
            let labels = rule.recording_rule_output_labels(&series.labels);
            let samples = computed
                .entry(labels.map_err(Failure::invalid)?)
                .or_default();
            let floats = (series.floats.into_iter())
                .map(|point| (point.timestamp, SampleValue::Float(point.value)));
            let histograms = (series.histograms.into_iter())
                .map(|point| (point.timestamp, SampleValue::Histogram(point.histogram)));
            for (time, value) in floats.chain(histograms) {
                if samples.insert(time, value).is_some() {
                    return Err(Failure::invalid(
                        "several series have the same labels after applying rule labels",
                    ));
                }
            }
        }
        match computed.len() {
            count if count > self.group.limit => Err(Failure::invalid(format!(
                "{count} series exceed the group's limit"
            ))),
            _ => Ok(computed),
        }
    }

    /// Reads the rule's samples in `grid` and at the step before it. `false` is a staleness marker.
    async fn read_stored_samples(
        &self,
        rule: &Rule,
        grid: StepGrid,
    ) -> Result<Samples<bool>, Failure> {
        let mut matchers = vec![Matcher::equal(METRIC_NAME, &rule.name)];
        matchers
            .extend((rule.labels.iter()).map(|(name, text)| Matcher::equal(name, text.as_str())));
        let range = TimeRange::from_inclusive_bounds(grid.start - grid.step, grid.last_step_time());
        let stored = Arc::new(Mutex::new(Samples::new()));
        let found = Arc::clone(&stored);
        let visit = Box::new(move |_, series: &SeriesData| {
            let are_live = series.values.iter().map(|value| !is_stale(*value));
            let samples = series.timestamps.iter().copied().zip(are_live);
            found
                .lock()
                .insert(series.labels.clone(), samples.collect());
        });
        let queries = &self.shared.queries;
        queries
            .scan_series(&self.group.tenant, vec![matchers], range, visit)
            .await?;
        Ok(std::mem::take(&mut stored.lock()))
    }
}

fn is_retryable(error: &Failure) -> bool {
    matches!(error.code, Code::Unavailable | Code::WrongOwner)
}

fn all_outputs_unless_retryable(error: Failure) -> Result<Option<Outputs>, Failure> {
    if is_retryable(&error) {
        return Err(error);
    }
    tracing::warn!(%error, "failed to find the jobs without samples; all series of the rule keep their gap");
    Ok(Some(Outputs::all()))
}

/// Removes the samples whose inputs are incomplete, and returns the number of evaluations that lack
/// a series because of that.
fn remove_incomplete_samples(
    computed: &mut Samples<SampleValue>,
    stored: &Samples<bool>,
    unscraped: &Unscraped,
) -> u64 {
    let mut unfilled = BTreeSet::new();
    for (labels, samples) in computed {
        for (_, period) in unscraped.iter().filter(|(it, _)| it.contains(labels)) {
            let removed = samples.extract_if(period.start + 1..=period.end, |_, _| true);
            let times = removed.map(|(time, _)| time);
            unfilled.extend(
                times.filter(|time| stored.get(labels).is_none_or(|it| !it.contains_key(time))),
            );
        }
    }
    unfilled.len() as u64
}

/// Adds the `computed` samples that are not `stored`, and a staleness marker where the series ends.
fn push_missing_samples(
    batch: &mut WriteBatch,
    labels: &Labels,
    mut computed: BTreeMap<i64, SampleValue>,
    stored: &BTreeMap<i64, bool>,
    grid: StepGrid,
) {
    let (mut floats, mut histograms) = (Vec::new(), Vec::new());
    let mut is_live = stored.get(&(grid.start - grid.step)) == Some(&true);
    for timestamp in (0..grid.count).map(|step| grid.time_at_step(step)) {
        if let Some(is_stored_live) = stored.get(&timestamp) {
            is_live = *is_stored_live;
            continue;
        }
        let value = computed.remove(&timestamp);
        let was_live = std::mem::replace(&mut is_live, value.is_some());
        match value.or(was_live.then(|| SampleValue::Float(stale_nan()))) {
            Some(SampleValue::Float(value)) => floats.push(model::Sample { timestamp, value }),
            Some(SampleValue::Histogram(histogram)) => histograms.push((timestamp, histogram)),
            None => {}
        }
    }
    if !floats.is_empty() || !histograms.is_empty() {
        batch.push(labels, floats, histograms);
    }
}
