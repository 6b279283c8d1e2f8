//! Runs the stages of a search.

use std::collections::{BTreeMap, BTreeSet};

use model::seam::QueryBudget;
use model::{Failure, Labels, Matcher};
use query::{Frontend, Options, QueryError};

use crate::context::Context;
use crate::coverage::Coverage;
use crate::daily::{COMPARE, find_daily};
use crate::describe::{Candidate, Describer};
use crate::entity::Entity;
use crate::facts;
use crate::family::{Family, group_rows};
use crate::grid::{Grid, Period};
use crate::locate::{Criteria, find_changes_in_family};
use crate::rank::{merge_by_label, merge_near_duplicates, sort_by_score};
use crate::reader::{Reader, or_warn};
use crate::report::{Change, Direction, Event, Fact, MissingSource, Relation, Report};
use crate::scope::{Selector, format_selector};
use crate::shift::Shift;
use crate::signal::{Evaluator, Position, Signal};
use crate::table::Table;
use crate::targets::Targets;

/// How many changes are compared with the previous days and ranked.
const MAX_CANDIDATES: usize = 500;
const MAX_EVENTS: usize = 500;
const MAX_FACTS: usize = 500;

/// What to search.
#[derive(Clone, Debug)]
pub struct Request {
    /// The time in which to look for changes.
    pub period: Period,
    /// The time to compare it with.
    pub baseline: Period,
    /// The expressions of the signal to explain. The one that changed most counts.
    pub queries: Vec<String>,
    /// Selects series of the signal. A matcher does not apply to series without its label.
    pub filter: Vec<Matcher>,
    /// The series to search. Without any, those that are related to the signal, or else all.
    pub selectors: Vec<Vec<Matcher>>,
    /// The label whose values are ranked instead of metrics.
    pub by: Option<String>,
    /// The rules through which the signal is traced to its targets.
    pub recording_rules: Vec<RecordingRule>,
}

/// A recording rule.
#[derive(Clone, Debug)]
pub struct RecordingRule {
    /// The metric that it records.
    pub name: String,
    /// The labels that it adds.
    pub labels: Labels,
    /// Its expression.
    pub expr: String,
}

/// Compares the period of `request` with its baseline, as the user of `options`.
pub async fn find_changes(
    frontend: &Frontend,
    request: &Request,
    options: &Options,
) -> Result<Report, QueryError> {
    let grid = Grid::new(request.period, request.baseline).map_err(QueryError::Invalid)?;
    let given = Vec::from_iter(request.selectors.iter().map(|it| format_selector(it)));
    let reader = &mut Reader::new(
        frontend,
        options,
        [&request.queries[..], &given].concat().join(" "),
    );
    let mut warnings = Vec::new();

    let evaluator = Evaluator {
        reader,
        request,
        grid,
        warnings: &mut warnings,
    };
    let (signal, inputs) = Box::pin(evaluator.find_signal()).await?;
    let (context, table) =
        Box::pin(Context::read(reader, request, &inputs, grid, &mut warnings)).await?;
    let selectors = Vec::from_iter(context.selectors.iter().map(|it| format_selector(it)));
    let subject = context.subject.common();
    let (series, types) = (table.series_count(), table.types.clone());
    let signal_jobs = match &inputs.of_changed_series[..] {
        [] => BTreeSet::new(),
        selectors => (reader.label_values("job", selectors, grid.whole_range())).await?,
    };

    let summary = signal.as_ref().map(|it| it.summary.clone());
    let analysis = Analysis {
        signal,
        signal_jobs,
        signal_metrics: inputs.base_names(),
        context,
        is_selected: !request.selectors.is_empty(),
        inputs: inputs.selectors,
        by: request.by.clone(),
    };
    let Outcome {
        candidates,
        mut facts,
        missing_sources,
        mut events,
        coverage,
    } = reader.compute(|budget| analysis.run(table, budget)).await?;
    reader.release_results();
    warnings.extend(coverage.warnings);
    if (request.by.as_ref()).is_some_and(|by| count_values(&candidates, by) == MAX_CANDIDATES) {
        warnings.push(format!(
            "only the {MAX_CANDIDATES} strongest values are ranked"
        ));
    }
    if facts.len() > MAX_FACTS {
        warnings.push(format!(
            "only the {MAX_FACTS} most relevant facts are listed"
        ));
        facts.truncate(MAX_FACTS);
    }
    if events.len() > MAX_EVENTS {
        warnings.push(format!("only the latest {MAX_EVENTS} events are listed"));
        events.drain(..events.len() - MAX_EVENTS);
    }

    let is_daily = Box::pin(find_daily(reader, &candidates, &grid, &types)).await;
    let is_daily =
        or_warn(is_daily, COMPARE, &mut warnings)?.unwrap_or(vec![false; candidates.len()]);
    let rank = |of_every_day: bool| -> Vec<Change> {
        let selected = std::iter::zip(&candidates, &is_daily).filter(|it| *it.1 == of_every_day);
        let selected = selected.map(|it| it.0.clone()).collect();
        match &request.by {
            Some(label) => merge_by_label(selected, label),
            None => merge_near_duplicates(selected, &grid),
        }
    };
    Ok(Report {
        step: grid.step,
        signal: summary,
        subject,
        facts,
        missing_sources,
        changes: rank(false),
        daily: rank(true),
        events,
        selectors,
        series,
        first_sample: coverage.first_step.map(|step| grid.time(step)),
        warnings,
    })
}

/// The part of a search that only computes.
struct Analysis {
    signal: Option<Signal>,
    signal_jobs: BTreeSet<String>,
    signal_metrics: BTreeSet<String>,
    context: Context,
    /// Whether the request has selected the series, so that those of other surroundings count.
    is_selected: bool,
    inputs: Vec<Selector>,
    by: Option<String>,
}

struct Outcome {
    /// The best ones, in order.
    candidates: Vec<Candidate>,
    facts: Vec<Fact>,
    missing_sources: Vec<MissingSource>,
    events: Vec<Event>,
    coverage: Coverage,
}

impl Analysis {
    fn run(mut self, table: Table, budget: &QueryBudget) -> Result<Outcome, Failure> {
        let objects = std::mem::take(&mut self.context.objects);
        let (grid, context) = (&table.grid.clone(), &self.context);
        let targets = Targets::new(table.rows(), &table.clues, &context.directory, grid);
        let criteria = Criteria {
            grid,
            signal_shift: self.unusual_signal(&targets, grid),
            signal_curve: self.signal.as_ref().map(|it| &it.series.curve),
            signal_metrics: &self.signal_metrics,
            series: table.series_count(),
            by: self.by.as_deref(),
        };
        let search = facts::Search {
            subject: &context.subject,
            directory: &context.directory,
            table: &table,
            criteria,
            strained: &context.strained,
            is_wide: context.subject.is_empty() || self.is_selected && self.signal.is_some(),
        };
        let (facts, missing_sources) = search.run(objects, budget)?;

        let coverage = Coverage::of(&table, &self.signal_jobs, criteria.by);
        let mut candidates = match coverage.has_baseline {
            true => self.find_candidates(table, &targets, criteria, budget)?,
            false => Vec::new(),
        };
        context.calls.prefer_slow_callees(&mut candidates);
        keep_best(&mut candidates, criteria.by);
        for Candidate { change, .. } in &mut candidates {
            change.repeats_fact = repeats_fact(change, &facts, grid);
        }
        let mut events = targets.events;
        let is_near = |it: &Event| context.subject.relation_of(&it.entity) != Relation::Foreign;
        events.retain(|it| self.is_selected || is_near(it));
        Ok(Outcome {
            candidates,
            facts,
            missing_sources,
            events,
            coverage,
        })
    }

    fn find_candidates(
        &self,
        table: Table,
        targets: &Targets,
        criteria: Criteria<'_>,
        budget: &QueryBudget,
    ) -> Result<Vec<Candidate>, Failure> {
        let families = group_rows(table.metrics, &self.context.directory);
        let mut key_labels: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut namesakes: BTreeMap<Labels, BTreeSet<Entity>> = BTreeMap::new();
        for (labels, _, peers) in families.keys() {
            let names = key_labels
                .entry(labels.metric_name().to_owned())
                .or_default();
            names.extend(labels.iter().map(|(name, _)| name.to_owned()));
            namesakes
                .entry(labels.clone())
                .or_default()
                .insert(peers.clone());
        }
        let no_labels = Labels::empty();
        let mut candidates = Vec::new();
        for (key, rows) in families {
            let has_signal = criteria.signal_shift.is_some();
            let family = Family::new(key, rows, targets, criteria.grid, has_signal);
            let describer = Describer {
                family: &family,
                key_labels: &key_labels[family.key.0.metric_name()],
                has_namesake: namesakes[&family.key.0].len() > 1,
                criteria,
                subject: &self.context.subject,
                directory: &self.context.directory,
                signal_labels: self
                    .signal
                    .as_ref()
                    .map_or(&no_labels, |it| &it.shared_labels),
                scope: &self.context.selectors,
                inputs: &self.inputs,
            };
            let findings = find_changes_in_family(&family, criteria, budget)?;
            let described = describer.describe_all(findings).into_iter();
            let is_wanted = |Candidate { change, .. }: &Candidate| {
                (self.is_selected || change.relation != Relation::Foreign)
                    && (criteria.by).is_none_or(|by| change.labels.get(by).is_some())
            };
            candidates.extend(described.filter(is_wanted));
            if candidates.len() > 4 * MAX_CANDIDATES {
                keep_best(&mut candidates, criteria.by);
            }
        }
        keep_best(&mut candidates, criteria.by);
        Ok(candidates)
    }

    /// Returns the change of the signal if it is worth explaining.
    fn unusual_signal(&self, targets: &Targets, grid: &Grid) -> Option<&Shift> {
        let signal = self.signal.as_ref().filter(|it| !it.summary.is_daily)?;
        let shift = signal.series.shift.as_ref()?;
        let is_own = |labels: &Labels| self.signal_jobs.contains(labels.get("job").unwrap_or(""));
        let own = targets.targets.iter().filter(|(labels, _)| is_own(labels));
        let own = Vec::from_iter(own.map(|(_, target)| target));
        let is_routine = signal.series.position == Position::Within
            && shift.is_over
            && shift.is_warm_up(&own, grid);
        (!is_routine).then_some(shift)
    }
}

/// Whether a change only shows the state of an object, or that its pods came or went, while the
/// period has a fact about that object.
fn repeats_fact(change: &Change, facts: &[Fact], grid: &Grid) -> bool {
    let name = change.labels.metric_name();
    let is_about_entity = |fact: &Fact| {
        fact.entity.is_same_thing(&change.entity)
            && (fact.is_lasting || fact.time >= Some(grid.period_start()))
    };
    let is_new_container =
        change.direction == Direction::Appeared && name.starts_with("container_");
    let has_ended = change.direction == Direction::Vanished;
    (name.starts_with("kube_") || name == "up" || is_new_container || has_ended)
        && facts.iter().any(is_about_entity)
}

/// Keeps the best candidates, in order. With `by`, the best of each of its values come first.
fn keep_best(candidates: &mut Vec<Candidate>, by: Option<&str>) {
    sort_by_score(candidates);
    if let Some(by) = by {
        let mut seen = BTreeSet::new();
        let is_repeated =
            |it: &Candidate| !seen.insert(it.change.labels.get(by).map(str::to_owned));
        candidates.sort_by_cached_key(is_repeated);
    }
    candidates.truncate(MAX_CANDIDATES);
}

fn count_values(candidates: &[Candidate], label: &str) -> usize {
    BTreeSet::from_iter(candidates.iter().map(|it| it.change.labels.get(label))).len()
}
