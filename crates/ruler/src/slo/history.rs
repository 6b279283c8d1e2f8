//! Computes the past of an SLO's series from stored samples, and writes what differs from what was recorded.
//!
//! Every update compares first, so any node can repeat it. Times for which inputs have expired keep their samples: that shows
//! in selectors with fewer series than before (`expiry`), or in a recount that finds less than the same queries have recorded.

use std::collections::BTreeMap;

use engine::Series;
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::seam::BoxFuture;
use model::{Failure, Labels, Matcher, Sample, StepGrid, TimeRange, stale_nan};
use promql::ParseOptions;

use super::counting::{COUNTED_WINDOW, exact_rates, presence};
use super::expiry::{first_day_after_traffic, steps_with_lost_series};
use super::indicator::Indicator;
use super::rules::{
    ABSENT, COVERAGE, ERRORS, EVENTS, GROUP_ABSENT, INVALID, LONG_WINDOWS, PENDING_ERRORS, PENDING_EVENTS,
    RATIO, REVISION, SELECTOR_ABSENT, SELECTOR_SERIES, SHORT_WINDOWS,
};
use super::{DAY, MINUTE, SLO_ID_LABEL, Slo, SloPeriod};
use crate::{Group, Rule, RuleScope};

/// The longest gap between two samples of a counter whose increase is counted, ms. The alerts read as far back.
const MAX_GAP: i64 = 3 * DAY;
/// A sample affects the counts for this long, ms: one window, and the lookback of the last recorded sample.
pub(super) const SAMPLE_REACH: i64 = 10 * MINUTE;
/// The relative difference that rounding can cause.
const ROUNDING: f64 = 1e-9;
/// A recount at other seconds of the minute can find less by this share, although no sample is gone.
const RECOUNT_TOLERANCE: f64 = 1e-3;
/// The revision of counts that belong in no budget.
const NO_REVISION: f64 = 0.0;

/// The series of the SLO's tenant.
pub(super) trait Store: Sync {
    /// A range query in the scope of the SLO.
    fn evaluate<'a>(&'a self, expr: &'a str, grid: StepGrid) -> BoxFuture<'a, Result<Vec<Series>, Failure>>;

    /// A range query of this cluster alone, which is all that `write` can change.
    fn read_local<'a>(&'a self, expr: &'a str, grid: StepGrid)
    -> BoxFuture<'a, Result<Vec<Series>, Failure>>;

    /// False if no series that matches has a sample in the range.
    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>>;

    /// Whether some series may expire before others.
    fn has_selective_retention(&self) -> bool;

    fn write(&self, change: Change) -> BoxFuture<'_, Result<(), Failure>>;
}

/// Samples to write.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) series: Vec<(Labels, Vec<Sample>)>,
    /// They take the place of all that their series have in this range.
    pub(super) replaced: Option<TimeRange>,
}

/// What to bring up to date.
#[derive(Clone, Copy, Debug)]
pub(super) enum Update<'r> {
    /// The series that the budget adds up. One whose values are off by less than this share of their sum stays as it is.
    Counts { tolerance: f64 },
    /// The same before the last day. No check corrects these any more, so finding less than they have means that samples are gone.
    OldCounts,
    /// The series of a rule, where they have no value.
    Fill(&'r Rule),
    /// The series of a rule, wherever it has a result.
    Replace(&'r Rule),
}

impl Update<'_> {
    pub(super) const EXACT_COUNTS: Self = Self::Counts { tolerance: ROUNDING };

    /// The distance of the samples, ms.
    pub(super) fn step(self) -> i64 {
        if matches!(self, Self::Counts { .. } | Self::OldCounts) { MINUTE } else { 5 * MINUTE }
    }
}

/// What came of an update.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Updated {
    pub(super) has_inputs: bool,
    pub(super) samples: usize,
    /// Up to this time, errors that other queries have counted are gone. Nothing older may be recounted.
    pub(super) errors_lost_until: Option<i64>,
}

impl Updated {
    pub(super) fn add(&mut self, other: Self) {
        self.has_inputs |= other.has_inputs;
        self.samples += other.samples;
        self.errors_lost_until = self.errors_lost_until.max(other.errors_lost_until);
    }
}

/// The values of series at the steps of a grid.
type Columns = BTreeMap<Labels, Vec<Option<f64>>>;

/// Counts that were computed again, next to the recorded ones.
struct Recount<'c> {
    wanted: &'c Columns,
    stored: &'c Columns,
    /// For each step, whether the same queries have recorded it.
    is_own: &'c [bool],
    /// The steps that have both.
    steps: Vec<usize>,
    grid: StepGrid,
}

/// How the past of an SLO is computed.
#[derive(Debug)]
pub(crate) struct History {
    pub(super) id: String,
    pub(super) period: SloPeriod,
    pub(super) revision: u64,
    /// What the versions that recorded no revision counted as events while there were none.
    guard_values: Vec<f64>,
    /// The matchers of its series in its scope, and in this cluster.
    own: String,
    own_local: String,
    /// The metrics that the budget adds up, with their expressions.
    counts: Vec<(String, String)>,
    is_ratio: bool,
    /// An expression that has a value at the times whose inputs are stored.
    has_inputs: Option<String>,
    /// The same for the times at which every selector has samples from before the window.
    has_all_inputs: Option<String>,
    /// The same for the times at which a counter of errors has samples.
    has_errors: Option<String>,
    traffic: Vec<Vec<Matcher>>,
    errors: Vec<Vec<Matcher>>,
    subtrahends: Vec<Vec<Matcher>>,
}

impl History {
    pub(super) fn new(slo: &Slo, scope: RuleScope, options: &ParseOptions) -> Result<Self, String> {
        let (indicator, findings) = slo.indicator.normalized("5m", options)?;
        let mut counts = match &indicator {
            Indicator::Events { errors, total } => vec![
                (EVENTS.to_owned(), exact_rates(total, MAX_GAP, options)?),
                (ERRORS.to_owned(), exact_rates(errors, MAX_GAP, options)?),
            ],
            Indicator::Ratio(ratio) => vec![(format!("{RATIO}5m"), format!("({ratio}) < Inf"))],
        };

        for (_, expr) in &mut counts {
            *expr = findings.inputs.where_buckets_exist(std::mem::take(expr), COUNTED_WINDOW);
        }

        let presences: Vec<String> = findings
            .selectors
            .iter()
            .filter_map(|(_, selector)| {
                presence(std::slice::from_ref(selector), SAMPLE_REACH, COUNTED_WINDOW)
            })
            .collect();
        let scope_value = if scope == RuleScope::Local { "" } else { GLOBAL };
        Ok(Self {
            id: slo.id(),
            period: slo.period,
            revision: slo.revision(options)?,
            guard_values: findings.inventing_guards.iter().map(|guard| guard.value).collect(),
            own: slo.matchers(scope),
            own_local: format!("{SLO_ID_LABEL}={:?}, {SCOPE_LABEL}={scope_value:?}", slo.id()),
            counts,
            is_ratio: matches!(indicator, Indicator::Ratio(_)),
            has_inputs: findings.inputs.presence(SAMPLE_REACH, 0),
            has_all_inputs: (!presences.is_empty()).then(|| presences.join(" and ")),
            traffic: findings.inputs.traffic.into_iter().map(|selector| selector.matchers).collect(),
            has_errors: presence(&findings.error_counters, COUNTED_WINDOW, 0),
            errors: findings.error_counters.into_iter().map(|selector| selector.matchers).collect(),
            subtrahends: findings.subtrahends,
        })
    }

    /// The rules of `group` that are backfilled after the counts, in order.
    pub(super) fn derived_rules<'g>(&self, group: &'g Group) -> Vec<&'g Rule> {
        let is_derived = |rule: &&Rule| {
            // Each sample of a long window would read up to three days of raw samples, and only alerts use them.
            let is_long = rule.name.strip_prefix(RATIO).is_some_and(|window| LONG_WINDOWS.contains(&window));
            let is_count = [REVISION, SELECTOR_SERIES].contains(&rule.name.as_str())
                || self.counts.iter().any(|(name, _)| *name == rule.name);
            let is_status =
                [ABSENT, GROUP_ABSENT, SELECTOR_ABSENT, INVALID, COVERAGE, PENDING_ERRORS, PENDING_EVENTS]
                    .contains(&rule.name.as_str());
            !(rule.is_alerting() || is_long || is_count || is_status)
        };
        group.rules.iter().filter(is_derived).collect()
    }

    /// Whether other queries have recorded a part of the period up to `end`.
    pub(super) async fn has_other_revision(&self, store: &dyn Store, end: i64) -> Result<bool, Failure> {
        let recorded = format!("{REVISION}{{{}}}[{}]", self.own_local, self.period.window());
        let expr =
            format!("min_over_time({recorded}) != {0} or max_over_time({recorded}) != {0}", self.revision);
        Ok(!store.read_local(&expr, StepGrid::range(end, end, MINUTE)).await?.is_empty())
    }

    /// From when on `range` can be computed. Good events that expire before the total would look like an outage, and errors
    /// like none.
    pub(super) async fn first_complete_time(
        &self,
        store: &dyn Store,
        range: TimeRange,
    ) -> Result<i64, Failure> {
        let mut first_day = first_day_after_traffic(store, &self.subtrahends, &self.traffic, range).await?;

        // A counter of errors can also begin with the first error, but hardly at midnight.
        if store.has_selective_retention()
            && let Some(has_errors) = &self.has_errors
            && let Some(day) = first_day_after_traffic(store, &self.errors, &self.traffic, range).await?
        {
            let time = day + COUNTED_WINDOW;
            if !store.evaluate(has_errors, StepGrid::range(time, time, MINUTE)).await?.is_empty() {
                first_day = first_day.max(Some(day));
            }
        }
        Ok(first_day.map_or(range.after, |day| day + SAMPLE_REACH))
    }

    /// Updates the steps of `grid`. Its last step must be the present or up to date, so callers go from new to old.
    pub(super) async fn update(
        &self,
        store: &dyn Store,
        group: &Group,
        update: Update<'_>,
        grid: StepGrid,
    ) -> Result<Updated, Failure> {
        let (updated, change) = match update {
            Update::Counts { .. } | Update::OldCounts => self.count(store, group, update, grid).await?,
            Update::Fill(rule) | Update::Replace(rule) => {
                let mut computed = compute(store, rule, &self.derived_expr(rule), grid).await?;
                let stored = self.read(store, &rule.name, grid).await?;
                let is_known = has_value(&computed, grid);
                let change = if matches!(update, Update::Fill(_)) {
                    additions(&computed, &has_value(&stored, grid), grid)
                } else {
                    keep_unknown_steps(&mut computed, &stored, &is_known);
                    corrections(&computed, &stored, grid, ROUNDING)
                };
                (Updated { has_inputs: is_known.contains(&true), ..Updated::default() }, change)
            }
        };

        let samples = change.series.iter().map(|(_, samples)| samples.len()).sum();
        if samples > 0 {
            store.write(change).await?;
        }
        Ok(Updated { samples, ..updated })
    }

    /// The expression of `rule`, without the values that a constant or a guard has before there is data.
    fn derived_expr(&self, rule: &Rule) -> String {
        let reads_inputs =
            rule.name.strip_prefix(RATIO).is_some_and(|window| SHORT_WINDOWS.contains(&window));
        match &self.has_inputs {
            Some(has_inputs) if reads_inputs && self.is_ratio => {
                format!("({}) and on () {has_inputs}", rule.expr)
            }
            _ if rule.tree.selectors().is_empty() => {
                format!("({}) and on () {RATIO}{}{{{}}}", rule.expr, self.period.window(), self.own)
            }
            _ => rule.expr.clone(),
        }
    }

    /// Whether there are inputs, and what makes the counts and their revision match them.
    async fn count(
        &self,
        store: &dyn Store,
        group: &Group,
        update: Update<'_>,
        grid: StepGrid,
    ) -> Result<(Updated, Change), Failure> {
        let rule_of = |name: &str| {
            let rule = group.rules.iter().find(|rule| rule.name == name && !rule.is_alerting());
            rule.ok_or_else(|| Failure::internal(format!("the SLO has no rule {name}")))
        };
        let revision_rule = rule_of(REVISION)?;
        let mut wanted = match &self.has_inputs {
            Some(expr) => compute(store, revision_rule, &format!("{} * {expr}", self.revision), grid).await?,
            None => Columns::new(),
        };
        let mut is_known = has_value(&wanted, grid);
        let has_inputs = is_known.contains(&true);

        let mut stored = Columns::new();
        for (name, expr) in &self.counts {
            stored.extend(self.read(store, name, grid).await?);
            if has_inputs {
                wanted.extend(compute(store, rule_of(name)?, expr, grid).await?);
            }
        }
        let has_counts = has_value(&stored, grid);
        let revisions = self.read(store, REVISION, grid).await?;
        let has_revision = has_value(&revisions, grid);
        let is_own = |step: usize| {
            revisions
                .values()
                .filter_map(|values| values[step])
                .all(|revision| revision as u64 == self.revision)
        };
        let is_own: Vec<bool> = (0..grid.count).map(is_own).collect();
        let mut series_numbers = self.read(store, SELECTOR_SERIES, grid).await?;

        let mut errors_lost_until = None;
        if has_inputs {
            let recounted = (0..grid.count).filter(|step| is_known[*step] && has_counts[*step]).collect();
            let recount =
                Recount { wanted: &wanted, stored: &stored, is_own: &is_own, steps: recounted, grid };
            let lost = self.steps_with_lost_samples(store, update, recount, &series_numbers).await?;
            lost.iter().for_each(|step| is_known[*step] = false);

            // Leaving out only the minutes with errors would make the time around them look flawless.
            if let Some(last) = lost.into_iter().filter(|step| !is_own[*step]).max() {
                is_known[..last].fill(false);
                errors_lost_until = Some(grid.at(last));
            }

            for rule in group.rules.iter().filter(|rule| rule.name == SELECTOR_SERIES) {
                wanted.extend(compute(store, rule, &rule.expr, grid).await?);
            }
        }

        // The numbers of other selectors stay, as evidence for a later edit.
        series_numbers.retain(|labels, _| wanted.contains_key(labels));
        stored.extend(series_numbers);
        stored.extend(revisions);
        keep_unknown_steps(&mut wanted, &stored, &is_known);

        // Counts without a revision get one, or no later edit could take them out of the budget.
        let revision_series = revision_rule.recorded(&Labels::empty()).map_err(Failure::invalid)?;
        let revisions = wanted.entry(revision_series).or_insert_with(|| vec![None; grid.count]);
        for step in (0..grid.count).filter(|step| has_counts[*step] && !has_revision[*step]) {
            let is_invented = self.guard_values.contains(&sum(&stored, EVENTS, &[step]))
                && sum(&stored, ERRORS, &[step]) == 0.0;
            revisions[step].get_or_insert(if is_invented { NO_REVISION } else { self.revision as f64 });
        }

        let tolerance = if let Update::Counts { tolerance } = update { tolerance } else { ROUNDING };
        let updated = Updated { has_inputs, samples: 0, errors_lost_until };
        Ok((updated, corrections(&wanted, &stored, grid, tolerance)))
    }

    /// The steps of a recount at which samples are gone that were counted before.
    async fn steps_with_lost_samples(
        &self,
        store: &dyn Store,
        update: Update<'_>,
        recount: Recount<'_>,
        series_numbers: &Columns,
    ) -> Result<Vec<usize>, Failure> {
        let Recount { wanted, stored, is_own, steps, grid } = recount;
        let numbers = format!("{SELECTOR_SERIES}{{{}}}", self.own_local);
        let has_lost_series = steps_with_lost_series(store, &numbers, &self.errors, is_own, grid).await?;
        let (mut lost, mut others): (Vec<usize>, Vec<usize>) =
            steps.into_iter().partition(|step| has_lost_series[*step]);

        let own: Vec<usize> = others.iter().copied().filter(|step| is_own[*step]).collect();
        if matches!(update, Update::OldCounts) && self.finds_less(wanted, stored, &own) {
            lost.extend(own);
        }

        // Other queries may find fewer errors. Without numbers of series, that cannot be told from a loss.
        let has_numbers = has_value(series_numbers, grid);
        others.retain(|step| is_own[*step] || !has_numbers[*step]);
        lost.extend(self.steps_with_lost_errors(store, wanted, stored, others, grid).await?);
        Ok(lost)
    }

    /// Whether a recount of `steps` misses errors or events. It is meant to miss the events of guards.
    fn finds_less(&self, wanted: &Columns, stored: &Columns, steps: &[usize]) -> bool {
        let mut names = self
            .counts
            .iter()
            .map(|(name, _)| name)
            .filter(|name| *name != EVENTS || self.guard_values.is_empty());
        names.any(|name| is_less(sum(wanted, name, steps), sum(stored, name, steps), RECOUNT_TOLERANCE))
    }

    /// Those of `steps` at which a recount misses errors while a selector lacks samples.
    async fn steps_with_lost_errors(
        &self,
        store: &dyn Store,
        wanted: &Columns,
        stored: &Columns,
        mut steps: Vec<usize>,
        grid: StepGrid,
    ) -> Result<Vec<usize>, Failure> {
        let errors = if self.is_ratio { format!("{RATIO}5m") } else { ERRORS.to_owned() };
        steps
            .retain(|step| is_less(sum(wanted, &errors, &[*step]), sum(stored, &errors, &[*step]), ROUNDING));
        if let Some(expr) = self.has_all_inputs.as_ref().filter(|_| !steps.is_empty()) {
            for series in store.evaluate(expr, grid).await? {
                let is_complete = column(&series, grid);
                steps.retain(|step| is_complete[*step].is_none());
            }
        }
        Ok(steps)
    }

    /// What an instant selector of one of its metrics finds.
    async fn read(&self, store: &dyn Store, name: &str, grid: StepGrid) -> Result<Columns, Failure> {
        let found = store.read_local(&format!("{name}{{{}}}", self.own_local), grid).await?;
        Ok(found.iter().map(|series| (series.labels.clone(), column(series, grid))).collect())
    }
}

/// What `rule` would have recorded with the expression `expr`.
async fn compute(store: &dyn Store, rule: &Rule, expr: &str, grid: StepGrid) -> Result<Columns, Failure> {
    let mut columns = Columns::new();
    for series in store.evaluate(expr, grid).await? {
        let labels = rule.recorded(&series.labels).map_err(Failure::invalid)?;
        // Series that differ only in an overwritten label can follow each other.
        let merged = columns.entry(labels).or_insert_with(|| vec![None; grid.count]);
        for (known, value) in merged.iter_mut().zip(column(&series, grid)) {
            *known = known.or(value);
        }
    }
    Ok(columns)
}

pub(super) fn column(series: &Series, grid: StepGrid) -> Vec<Option<f64>> {
    let mut points = series.floats.iter().peekable();
    let value_at = |step| points.next_if(|point| point.timestamp == grid.at(step)).map(|point| point.value);
    (0..grid.count).map(value_at).collect()
}

/// For each step, whether any series has a value.
fn has_value(columns: &Columns, grid: StepGrid) -> Vec<bool> {
    (0..grid.count).map(|step| columns.values().any(|values| values[step].is_some())).collect()
}

/// The sum of the series of one metric at `steps`.
fn sum(columns: &Columns, name: &str, steps: &[usize]) -> f64 {
    let series = columns.iter().filter(|(labels, _)| labels.metric_name() == name);
    series.flat_map(|(_, values)| steps.iter().filter_map(|step| values[*step])).sum()
}

fn is_less(found: f64, recorded: f64, tolerance: f64) -> bool {
    recorded - found > tolerance * recorded.abs()
}

/// Gives `wanted` all series of `stored`, and their values at the steps that are not known.
fn keep_unknown_steps(wanted: &mut Columns, stored: &Columns, is_known: &[bool]) {
    for labels in stored.keys() {
        wanted.entry(labels.clone()).or_insert_with(|| vec![None; is_known.len()]);
    }
    for (labels, values) in wanted {
        let kept = stored.get(labels);
        for step in (0..is_known.len()).filter(|step| !is_known[*step]) {
            values[step] = kept.and_then(|kept| kept[step]);
        }
    }
}

/// The values of `computed` at the steps that are not taken.
fn additions(computed: &Columns, is_taken: &[bool], grid: StepGrid) -> Change {
    let samples = |values: &[Option<f64>]| -> Vec<Sample> {
        let free = (0..grid.count).filter(|step| !is_taken[*step]);
        free.filter_map(|step| Some(Sample { timestamp: grid.at(step), value: values[step]? })).collect()
    };
    let series = computed.iter().map(|(labels, values)| (labels.clone(), samples(values)));
    Change { series: series.filter(|(_, samples)| !samples.is_empty()).collect(), replaced: None }
}

/// The first and last step at which a series differs, unless it is the same within `tolerance`.
fn differing_steps(wanted: &[Option<f64>], stored: &[Option<f64>], tolerance: f64) -> Option<(usize, usize)> {
    let distance = |step: usize| match (wanted[step], stored[step]) {
        (Some(wanted), Some(stored)) if wanted.to_bits() == stored.to_bits() => 0.0,
        (Some(wanted), Some(stored)) if (wanted - stored).is_finite() => (wanted - stored).abs(),
        (None, None) => 0.0,
        _ => f64::INFINITY,
    };
    let size: f64 = wanted.iter().flatten().filter(|value| value.is_finite()).map(|value| value.abs()).sum();
    if (0..wanted.len()).map(distance).sum::<f64>() <= tolerance * size {
        return None;
    }

    let mut steps = (0..wanted.len()).filter(|step| distance(*step) > 0.0);
    let first = steps.next()?;
    Some((first, steps.next_back().unwrap_or(first)))
}

/// What turns `stored` into `wanted`, which has all its series.
fn corrections(wanted: &Columns, stored: &Columns, grid: StepGrid, tolerance: f64) -> Change {
    let nothing = vec![None; grid.count];
    let mut changed = Vec::new();
    let (mut first, mut last) = (grid.count, 0);
    let mut replaces = false;
    for (labels, values) in wanted {
        let before = stored.get(labels).unwrap_or(&nothing);
        if let Some((from, to)) = differing_steps(values, before, tolerance) {
            changed.push((labels, values));
            (first, last) = (first.min(from), last.max(to));
            replaces |= before[..=to].iter().any(Option::is_some);
        }
    }
    // The next step may have its value from a replaced sample, or must be kept from seeing a new one.
    last = (last + 1).min(grid.count - 1);

    let samples = |values: &[Option<f64>]| {
        let mut samples = Vec::new();
        for step in first..=last {
            let may_see_earlier_sample = if step == first { replaces } else { values[step - 1].is_some() };
            let value = values[step].or_else(|| may_see_earlier_sample.then(stale_nan));
            samples.extend(value.map(|value| Sample { timestamp: grid.at(step), value }));
        }
        samples
    };
    Change {
        series: changed.into_iter().map(|(labels, values)| (labels.clone(), samples(values))).collect(),
        replaced: replaces.then(|| TimeRange::closed(grid.at(first), grid.at(last))),
    }
}

impl Group {
    /// The time of the newest sample of an SLO, up to its evaluation at `slot`, that the budget reads. The budget takes the last
    /// sample before each full minute.
    pub(super) fn last_counted_time(&self, slot: i64) -> i64 {
        let time = slot - self.query_offset;
        let next_minute = (time.div_euclid(MINUTE) + 1) * MINUTE;
        let next = self.slot_before(next_minute + self.query_offset) - self.query_offset;
        if next <= time { next } else { next - MINUTE }
    }
}
