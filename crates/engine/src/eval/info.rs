//! `info(v, {selector})`: adds labels of info series (by default of `target_info`) to series of the
//! same target.

use std::ops::Range;

use hashbrown::HashMap;
use model::{Labels, LabelsBuilder, METRIC_NAME, MatchOp, Matcher, TimeRange};

use super::name_removal::is_metadata_label;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{Column, Columns};
use crate::label_set::format_labels;
use crate::plan::{Call, Kind, Node, ReferenceTime, TimeShift};
use crate::step_span::{Sweep, common_steps};

/// The labels that identify the target of a series.
const IDENTIFYING_LABELS: [&str; 2] = ["instance", "job"];

/// An info series: its labels, and the timestamp of its visible sample at each of `steps`.
struct InfoSeries {
    labels: Labels,
    steps: Range<usize>,
    sample_times: Vec<Option<i64>>,
}

impl InfoSeries {
    /// Returns the timestamp of the sample that `step` sees. It must be one of `steps`.
    fn sample_time_at(&self, step: usize) -> Option<i64> {
        self.sample_times[step - self.steps.start]
    }
}

/// The matchers in the selector argument of `info()`, excluding those on the metric name.
struct DataLabelMatchers {
    matchers: Vec<Matcher>,
}

impl DataLabelMatchers {
    fn selects_label(&self, label: &str) -> bool {
        self.matchers.is_empty() || self.matchers.iter().any(|m| m.name() == label)
    }

    fn all_match_empty_value(&self) -> bool {
        self.matchers.iter().all(Matcher::matches_empty)
    }
}

/// Returns the effective name matchers for info series. Without matchers, that is `target_info`.
/// With only negative matchers, the name must also end in `_info`. Otherwise `matchers` is returned
/// unchanged.
pub fn info_name_matchers(matchers: Vec<Matcher>) -> Result<Vec<Matcher>, EvalError> {
    if matchers
        .iter()
        .any(|m| matches!(m.match_op(), MatchOp::Equal | MatchOp::Regex))
    {
        return Ok(matchers);
    }
    if matchers.is_empty() {
        return Ok(vec![Matcher::equal(METRIC_NAME, "target_info")]);
    }
    let info_suffix = Matcher::new(METRIC_NAME, MatchOp::Regex, ".+_info")
        .map_err(|e| EvalError::Execution(e.to_string()))?;
    Ok([vec![info_suffix], matchers].concat())
}

/// Splits the selector of an `info` call into name matchers and data label matchers.
fn split_info_matchers(call: &Call) -> Result<(Vec<Matcher>, Vec<Matcher>), EvalError> {
    let matchers: &[Matcher] = match call.args.get(1).map(|arg| &arg.kind) {
        Some(Kind::Select(select)) => &select.matchers,
        _ => &[],
    };
    let (name_matchers, data): (Vec<Matcher>, Vec<Matcher>) = matchers
        .iter()
        .cloned()
        .partition(|m| m.name() == METRIC_NAME);
    Ok((info_name_matchers(name_matchers)?, data))
}

/// Returns the matchers of all info series that an `info` call may read, regardless of its targets.
pub(crate) fn info_matchers(call: &Call) -> Result<Vec<Matcher>, EvalError> {
    let (name_matchers, data) = split_info_matchers(call)?;
    Ok([name_matchers, data].concat())
}

/// Returns the `@` time or offset at which an `info` call reads its info series.
pub(crate) fn time_modifiers_for_info_function(call: &Call) -> TimeShift {
    match call.args.first().map(Node::selector_evaluation_time) {
        Some(ReferenceTime::Fixed(time)) => TimeShift {
            at: Some(time),
            offset: 0,
        },
        Some(ReferenceTime::Before(offset)) => TimeShift { at: None, offset },
        _ => TimeShift {
            at: None,
            offset: 0,
        },
    }
}

/// Returns the values of the `instance` and `job` labels of a series, in that order.
fn instance_and_job_label_values(labels: &Labels) -> [String; 2] {
    IDENTIFYING_LABELS.map(|name| labels.get(name).unwrap_or("").to_owned())
}

impl Evaluator<'_> {
    pub(super) fn evaluate_info_function(
        &self,
        call: &Call,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let [base, ..] = call.args.as_slice() else {
            return Err(EvalError::Invalid(
                "expected an argument in call to function \"info\"".into(),
            ));
        };
        let shift = time_modifiers_for_info_function(call);
        let (name_matchers, data) = split_info_matchers(call)?;
        let data_matchers = DataLabelMatchers { matchers: data };

        let columns = self.evaluate_and_collect_in_order(base)?;

        // Input series that are info series themselves get no labels added.
        let is_info = |c: &Column| {
            let labels = self.labels_after_name_removal(c);
            name_matchers
                .iter()
                .all(|m| m.matches(labels.metric_name()))
        };
        let targets: Vec<[String; 2]> = columns
            .list
            .iter()
            .filter(|c| !is_info(c))
            .map(|c| instance_and_job_label_values(&self.labels_after_name_removal(c)))
            .collect();
        let infos = self.read_info_series(&targets, &name_matchers, &data_matchers, shift)?;

        let mut by_target: HashMap<[String; 2], Vec<usize>> = HashMap::new();
        for (index, info) in infos.iter().enumerate() {
            by_target
                .entry(instance_and_job_label_values(&info.labels))
                .or_default()
                .push(index);
        }

        let mut out = self.new_columns();
        for column in &columns.list {
            self.ctx.budget.check_cancellation_and_limits()?;
            if is_info(column) {
                out.push(column.clone())?;
                continue;
            }
            let candidates = by_target
                .get(&instance_and_job_label_values(
                    &self.labels_after_name_removal(column),
                ))
                .map_or(&[][..], Vec::as_slice);
            self.add_info_labels(column, candidates, &infos, &data_matchers, &mut out)?;
        }
        self.merge_equal_label_sets(out)?
            .list
            .iter_mut()
            .try_for_each(sink)
    }

    /// Reads the info series of the given targets, each identified by its `instance` and `job`.
    fn read_info_series(
        &self,
        targets: &[[String; 2]],
        name_matchers: &[Matcher],
        data_matchers: &DataLabelMatchers,
        shift: TimeShift,
    ) -> Result<Vec<InfoSeries>, EvalError> {
        if targets.iter().flatten().all(String::is_empty) {
            return Ok(Vec::new());
        }

        let mut matchers = name_matchers.to_vec();
        for (index, name) in IDENTIFYING_LABELS.iter().enumerate() {
            let mut values: Vec<&str> = targets.iter().map(|t| t[index].as_str()).collect();
            values.sort_unstable();
            values.dedup();
            // Narrow the selection of info series by this label only if it has few values. With
            // many, a regex matcher costs more than it saves, and series of other targets are
            // filtered out later anyway.
            if values.len() == 1 {
                matchers.push(Matcher::equal(*name, values[0]));
            } else if values.len() <= 200 {
                let quoted: Vec<String> = values.iter().map(|v| regex::escape(v)).collect();
                let alternation = Matcher::new(*name, MatchOp::Regex, quoted.join("|"));
                matchers.push(alternation.map_err(|e| EvalError::Execution(e.to_string()))?);
            }
        }
        matchers.extend(data_matchers.matchers.iter().cloned());

        let lookback = self.ctx.lookback_ms;
        let range = TimeRange {
            after: shift
                .evaluation_time_for_step(self.grid.start)
                .saturating_sub(lookback),
            until: shift.evaluation_time_for_step(self.grid.last_step_time()),
        };
        let mut infos = Vec::new();
        self.read_series(&matchers, range, &mut |data| {
            let steps = self.steps_that_see_series(data, shift, 0);
            let mut sample_times = vec![None; steps.len()];
            let mut next = 0;
            for (step, time) in self.steps_with_times(steps.clone()) {
                let time = shift.evaluation_time_for_step(time);
                while next < data.timestamps.len() && data.timestamps[next] <= time {
                    next += 1;
                }
                let Some(index) = next
                    .checked_sub(1)
                    .filter(|index| data.timestamps[*index] > time.saturating_sub(lookback))
                else {
                    continue;
                };
                if let Some((_, h)) = data
                    .histograms
                    .iter()
                    .find(|(position, _)| *position as usize == index)
                {
                    if !h.is_stale() {
                        let text = format_labels(&data.labels);
                        return Err(EvalError::Execution(format!(
                            "this should be an info metric, with float samples: {text}"
                        )));
                    }
                } else if !model::is_stale(data.values[index]) {
                    sample_times[step - steps.start] = Some(data.timestamps[index]);
                }
            }

            if let Some(counts) = self.per_step_sample_counts() {
                for (step, _) in
                    (steps.clone().zip(&sample_times)).filter(|(_, timestamp)| timestamp.is_some())
                {
                    counts.add_samples(step, 1, 1);
                }
            }
            if sample_times.iter().any(Option::is_some) {
                infos.push(InfoSeries {
                    labels: data.labels.clone(),
                    steps,
                    sample_times,
                });
            }
            Ok(())
        })?;

        infos.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
        Ok(infos)
    }

    /// Adds the labels of the matching info series to one input series, and appends the result to
    /// `out`. If the matching info series change over time, appends one output series for each
    /// distinct set of them.
    fn add_info_labels(
        &self,
        column: &Column,
        candidates: &[usize],
        infos: &[InfoSeries],
        data_matchers: &DataLabelMatchers,
        out: &mut Columns,
    ) -> Result<(), EvalError> {
        let base = self.labels_after_name_removal(column).into_owned();
        let shared_steps =
            |index: &usize| common_steps(infos[*index].steps.clone(), column.steps());
        let mut sweep = Sweep::new(candidates.iter().map(|index| (*index, shared_steps(index))));
        let mut variants: Vec<Column> = Vec::new();
        let mut variant_by_infos: HashMap<Vec<usize>, usize> = HashMap::new();
        for step in column.steps() {
            let Some(cell) = column.value_at(step) else {
                continue;
            };
            let chosen = select_newest_info_series(sweep.series_at(step), infos, step)?;
            if chosen.is_empty() && !data_matchers.all_match_empty_value() {
                continue;
            }

            let index = match variant_by_infos.get(&chosen) {
                Some(index) => *index,
                None => {
                    variants.push(Column {
                        labels: merge_info_labels(&base, &chosen, infos, data_matchers)?,
                        drop_name: column.drop_name,
                        ..Column::default()
                    });
                    variant_by_infos.insert(chosen, variants.len() - 1);
                    variants.len() - 1
                }
            };
            variants[index].set_value(step, cell);
        }

        for column in variants {
            out.push(column)?;
        }
        Ok(())
    }
}

/// Selects the info series that apply at `step`: for each metric name, the one with the newest
/// sample.
fn select_newest_info_series(
    candidates: impl Iterator<Item = usize>,
    infos: &[InfoSeries],
    step: usize,
) -> Result<Vec<usize>, EvalError> {
    let mut chosen: Vec<usize> = Vec::new();
    for index in candidates {
        let Some(time) = infos[index].sample_time_at(step) else {
            continue;
        };
        let name = infos[index].labels.metric_name();
        let Some(slot) = chosen
            .iter_mut()
            .find(|other| infos[**other].labels.metric_name() == name)
        else {
            chosen.push(index);
            continue;
        };

        let existing_time = infos[*slot].sample_time_at(step).unwrap_or(i64::MIN);
        match existing_time.cmp(&time) {
            std::cmp::Ordering::Greater => {}
            std::cmp::Ordering::Less => *slot = index,
            std::cmp::Ordering::Equal => {
                return Err(EvalError::Execution(format!(
                    "found duplicate series for info metric: existing {} @ {existing_time}, new {} @ {time}",
                    format_labels(&infos[*slot].labels),
                    format_labels(&infos[index].labels),
                )));
            }
        }
    }
    Ok(chosen)
}

/// Returns the labels of `base` plus the selected data labels of the `chosen` info series.
fn merge_info_labels(
    base: &Labels,
    chosen: &[usize],
    infos: &[InfoSeries],
    data_matchers: &DataLabelMatchers,
) -> Result<Labels, EvalError> {
    let mut added = LabelsBuilder::new();
    for index in chosen {
        for (name, value) in infos[*index]
            .labels
            .iter()
            .filter(|(name, _)| !is_metadata_label(name) && data_matchers.selects_label(name))
        {
            if added.get(name).is_some_and(|other| other != value) {
                return Err(EvalError::Execution(format!("conflicting label: {name}")));
            }
            if base.get(name).is_none() {
                added.set(name, value);
            }
        }
    }

    let mut builder = LabelsBuilder::from_labels(base);
    for (name, value) in added.pairs() {
        builder.set(name, value);
    }
    builder
        .build()
        .map_err(|e| EvalError::Execution(e.to_string()))
}
