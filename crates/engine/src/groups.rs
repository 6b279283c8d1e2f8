//! The accumulators of the groups of a PromQL aggregation. They accept series (as columns, with one
//! value per step) in any order, merge with those of other shards or nodes, and yield the result at
//! the end.
//!
//! Everything that could depend on the order or distribution of the series (rounding, histogram
//! layouts, mixes of floats and histograms) is decided at the end, over all series. Not here: which
//! group a column belongs to (`eval/aggregate.rs`), the encoding (`partial.rs`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::QueryBudget;
use model::{Failure, Labels};
use promql::ast::{AggregateOp, Span};

use crate::EvalError;
use crate::annotations::{Annotations, Operation};
use crate::column::{ABSENT, Charge, Column, is_missing_value_marker};
use crate::histogram::{ExactHistogram, compact_histogram};
use crate::moments::Moments;
use crate::quantile::quantile_of_values;
use crate::sum::ExactSums;

/// The accumulator for the float samples of one PromQL aggregation group, with one entry per query
/// step.
#[derive(Debug)]
pub(crate) enum State {
    /// For `sum` and `avg`: the exact sums and the number of floats.
    Sum { sums: ExactSums, count: Vec<u32> },
    /// The state of `min` and `max`: the smallest or largest value so far.
    Extreme(Vec<f64>),
    /// The state of `count` and `group`: the number of floats and histograms. For `count_values`,
    /// only samples with the value in the group's label are counted.
    Count(Vec<u32>),
    /// The state of `stddev` and `stdvar`: the count, sum and sum of squares.
    Moments(Moments),
    /// The state of `quantile`: all values of the group at each step.
    Values(Vec<Vec<f64>>),
}

impl State {
    /// Creates the empty float accumulator for `op`. Operators that select series, such as `topk`,
    /// do not use an accumulator.
    pub(crate) fn new(op: AggregateOp, steps: usize) -> Self {
        match op {
            AggregateOp::Sum | AggregateOp::Avg => Self::Sum {
                sums: ExactSums::new(steps),
                count: vec![0; steps],
            },
            AggregateOp::Min | AggregateOp::Max => Self::Extreme(vec![ABSENT; steps]),
            AggregateOp::Stddev | AggregateOp::Stdvar => Self::Moments(Moments::new(steps)),
            AggregateOp::Quantile => Self::Values(vec![Vec::new(); steps]),
            _ => Self::Count(vec![0; steps]),
        }
    }

    /// Returns the memory size in bytes of an empty accumulator for `op` with `steps` steps.
    fn empty_accumulator_bytes(op: AggregateOp, steps: usize) -> u64 {
        let sums_bytes = ExactSums::initial_memory_bytes(steps);
        match op {
            AggregateOp::Sum | AggregateOp::Avg => sums_bytes + 4 * steps as u64,
            AggregateOp::Min | AggregateOp::Max => 8 * steps as u64,
            AggregateOp::Stddev | AggregateOp::Stdvar => Moments::initial_memory_bytes(steps),
            // `quantile` keeps one `Vec` per step (24 bytes), which allocates at least four values
            // (32 bytes).
            AggregateOp::Quantile => (24 + 32) * steps as u64,
            _ => 4 * steps as u64,
        }
    }

    fn accumulate_float_values(&mut self, op: AggregateOp, floats: &[f64]) {
        match self {
            Self::Sum { sums, count } => {
                sums.add_one_value_per_step(floats);
                count_present_values_per_step(count, floats);
            }
            Self::Extreme(best) => {
                for (best, value) in best.iter_mut().zip(floats) {
                    *best = update_min_or_max_aggregate(op, *best, *value);
                }
            }
            Self::Count(count) => count_present_values_per_step(count, floats),
            Self::Moments(moments) => moments.add_series_values(floats),
            Self::Values(values) => {
                for (values, value) in values
                    .iter_mut()
                    .zip(floats)
                    .filter(|(_, v)| !is_missing_value_marker(**v))
                {
                    values.push(*value);
                }
            }
        }
    }

    /// Adds to an aggregation group the values that another query engine has already aggregated.
    /// `members` is the number of series that were aggregated into the value at each step.
    pub(crate) fn add_preaggregated_values(
        &mut self,
        op: AggregateOp,
        floats: &[f64],
        members: &[u32],
    ) {
        let count = match self {
            Self::Sum { sums, count } => {
                sums.add_one_value_per_step(floats);
                count
            }
            Self::Count(count) => count,
            _ => return self.accumulate_float_values(op, floats),
        };
        count
            .iter_mut()
            .zip(members)
            .for_each(|(count, more)| *count = count.saturating_add(*more));
    }

    /// Merges in the state of the same group from another shard or node.
    fn merge(&mut self, op: AggregateOp, other: Self) {
        let merge_sums = |into: &mut ExactSums, from: &ExactSums, count: &[u32]| {
            for step in (0..count.len()).filter(|step| count[*step] > 0) {
                into.add_exact_sum_at_step(step, &from.exact_sum_at_step(step));
            }
        };
        let add_counts = |into: &mut [u32], from: &[u32]| {
            into.iter_mut()
                .zip(from)
                .for_each(|(a, b)| *a = a.saturating_add(*b));
        };

        match (self, other) {
            (
                Self::Sum { sums, count },
                Self::Sum {
                    sums: more,
                    count: n,
                },
            ) => {
                merge_sums(sums, &more, &n);
                add_counts(count, &n);
            }
            (Self::Extreme(best), Self::Extreme(more)) => {
                best.iter_mut().zip(more).for_each(|(best, value)| {
                    *best = update_min_or_max_aggregate(op, *best, value)
                });
            }
            (Self::Count(count), Self::Count(n)) => add_counts(count, &n),
            (Self::Moments(moments), Self::Moments(more)) => moments.merge(&more),
            (Self::Values(values), Self::Values(more)) => {
                values
                    .iter_mut()
                    .zip(more)
                    .for_each(|(all, mut more)| all.append(&mut more));
            }
            // Accumulators of the same operator are always the same variant, so no other pairs
            // occur.
            _ => {}
        }
    }
}

/// Returns the smaller of two values for `min`, or the larger for `max`, independent of their
/// order. Numbers replace NaN, any value replaces an absent one, and −0 is less than 0.
#[inline(always)]
fn update_min_or_max_aggregate(op: AggregateOp, best: f64, value: f64) -> f64 {
    let better = if op == AggregateOp::Min {
        value < best || (value == best && value.is_sign_negative())
    } else {
        value > best || (value == best && value.is_sign_positive())
    };
    if better || (best.is_nan() && !value.is_nan()) {
        value
    } else if is_missing_value_marker(best) && !is_missing_value_marker(value) {
        f64::NAN
    } else {
        best
    }
}

fn count_present_values_per_step(count: &mut [u32], floats: &[f64]) {
    for (count, value) in count.iter_mut().zip(floats) {
        *count += u32::from(!is_missing_value_marker(*value));
    }
}

/// The accumulated state of one group of a PromQL aggregation.
#[derive(Debug)]
pub(crate) struct Accumulator {
    pub(crate) labels: Labels,
    pub(crate) drop_name: bool,
    pub(crate) state: State,
    /// The sum of the aggregation group's native histograms, for each query step that has any.
    pub(crate) histograms: BTreeMap<usize, ExactHistogram>,
    /// The smallest metric name among the series with exponential buckets, and among those with
    /// custom buckets.
    pub(crate) histogram_metric_names: [Option<String>; 2],
}

impl Accumulator {
    /// Creates the accumulator of an aggregation group that has no series yet.
    pub(crate) fn new(op: AggregateOp, labels: Labels, steps: usize) -> Self {
        Self {
            labels,
            drop_name: false,
            state: State::new(op, steps),
            histograms: BTreeMap::new(),
            histogram_metric_names: [None, None],
        }
    }

    fn record_metric_name(&mut self, has_custom_buckets: bool, name: &str) {
        let slot = &mut self.histogram_metric_names[usize::from(has_custom_buckets)];
        if slot.as_deref().is_none_or(|current| name < current) {
            *slot = Some(name.to_owned());
        }
    }
}

/// The groups of a PromQL aggregation, each with its accumulator.
#[derive(Debug)]
pub(crate) struct Groups {
    pub(crate) op: AggregateOp,
    pub(crate) steps: usize,
    index_by_key: HashMap<Vec<u8>, usize>,
    pub(crate) accumulators: Vec<Accumulator>,
    charge: Charge,
}

/// The span of the aggregated expression in the query, for annotations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AggregationSite {
    pub(crate) span: Span,
}

impl Groups {
    /// Creates the state of an aggregation with the operator `op` that has no groups yet.
    pub(crate) fn new(op: AggregateOp, steps: usize, budget: &Arc<QueryBudget>) -> Self {
        Self {
            op,
            steps,
            index_by_key: HashMap::new(),
            accumulators: Vec::new(),
            charge: Charge::new(budget),
        }
    }

    /// Returns the group whose labels have the canonical encoding `key`, creating it if needed.
    pub(crate) fn get_or_create_group_accumulator(
        &mut self,
        key: &[u8],
    ) -> Result<&mut Accumulator, EvalError> {
        let index = match self.index_by_key.get(key) {
            Some(index) => *index,
            None => {
                self.charge.reserve_memory(
                    State::empty_accumulator_bytes(self.op, self.steps) + 2 * key.len() as u64 + 64,
                )?;
                let labels = Labels::from_canonical_bytes(key)
                    .map_err(|e| EvalError::Invalid(e.to_string()))?;
                self.index_by_key
                    .insert(key.to_vec(), self.accumulators.len());
                self.accumulators
                    .push(Accumulator::new(self.op, labels, self.steps));
                self.accumulators.len() - 1
            }
        };
        Ok(&mut self.accumulators[index])
    }

    /// Adds the series `column` (one value per step), whose metric name is `name`, to the
    /// aggregation group with the encoded labels `key`. Adds an annotation if the operator ignores
    /// the series' histograms.
    pub(crate) fn add_series_to_aggregation_group(
        &mut self,
        key: &[u8],
        column: &Column,
        name: &str,
        site: AggregationSite,
        annotations: &mut Annotations,
    ) -> Result<(), EvalError> {
        let op = self.op;
        if op == AggregateOp::Quantile {
            self.charge.reserve_memory(8 * self.steps as u64)?;
        }

        let group = self.get_or_create_group_accumulator(key)?;
        group.drop_name |= column.drop_name;
        group.state.accumulate_float_values(op, &column.floats);

        if column.histograms.iter().all(Option::is_none) {
            return Ok(());
        }
        if let State::Count(count) = &mut group.state {
            count
                .iter_mut()
                .zip(&column.histograms)
                .for_each(|(n, h)| *n += u32::from(h.is_some()));
            return Ok(());
        }
        if !matches!(op, AggregateOp::Sum | AggregateOp::Avg) {
            annotations.add_histogram_ignored_in_aggregation_info(op.as_str(), site.span);
            return Ok(());
        }

        let mut added_bytes = 0;
        let mut seen_bucket_kinds = [false; 2];
        for (step, h) in column
            .histograms
            .iter()
            .enumerate()
            .filter_map(|(step, h)| Some((step, h.as_ref()?)))
        {
            seen_bucket_kinds[usize::from(h.has_custom_buckets())] = true;
            let sum = group.histograms.entry(step).or_default();
            let bytes_before = sum.memory_bytes();
            sum.add(h);
            added_bytes += sum.memory_bytes().saturating_sub(bytes_before);
        }

        for custom in [false, true]
            .into_iter()
            .filter(|custom| seen_bucket_kinds[usize::from(*custom)])
        {
            group.record_metric_name(custom, name);
        }
        Ok(self.charge.reserve_memory(added_bytes)?)
    }

    /// Reserves `bytes` of the query's memory budget. Fails if the budget is exhausted.
    pub(crate) fn reserve_memory(&mut self, bytes: u64) -> Result<(), Failure> {
        self.charge.reserve_memory(bytes)
    }

    /// Merges in the groups of another shard or node, which must have the same operator and steps.
    pub(crate) fn merge(&mut self, other: Self) -> Result<(), EvalError> {
        let op = self.op;
        let mut added_bytes = 0;
        // Release the memory reserved by `other`, whose aggregation groups are freed as they are
        // merged.
        drop(other.charge);

        for incoming in other.accumulators {
            let group = self.get_or_create_group_accumulator(incoming.labels.as_bytes())?;
            group.drop_name |= incoming.drop_name;
            group.state.merge(op, incoming.state);
            for (step, sum) in incoming.histograms {
                let into = group.histograms.entry(step).or_default();
                let bytes_before = into.memory_bytes();
                into.merge(sum);
                added_bytes += into.memory_bytes().saturating_sub(bytes_before);
            }

            for (custom, name) in incoming.histogram_metric_names.into_iter().enumerate() {
                if let Some(name) = name {
                    group.record_metric_name(custom == 1, &name);
                }
            }
            if let (AggregateOp::Quantile, State::Values(values)) = (op, &group.state) {
                added_bytes += values.iter().map(|v| 8 * v.len() as u64).sum::<u64>();
            }
        }

        Ok(self.charge.reserve_memory(added_bytes)?)
    }

    /// Converts each group to a result column. The conversion is lazy, because a column can be
    /// larger than its group. `quantiles` has the φ of each step for `quantile`. Adds the
    /// annotations that depend on all series.
    pub(crate) fn into_aggregation_result_series(
        self,
        quantiles: &[f64],
        site: AggregationSite,
        annotations: &RefCell<Annotations>,
    ) -> impl Iterator<Item = Column> {
        let Self {
            op,
            steps,
            accumulators,
            mut charge,
            ..
        } = self;
        accumulators.into_iter().map(move |group| {
            charge.release_memory(State::empty_accumulator_bytes(op, steps));
            compute_aggregation_group_result(
                op,
                steps,
                group,
                quantiles,
                site,
                &mut annotations.borrow_mut(),
            )
        })
    }
}

fn compute_aggregation_group_result(
    op: AggregateOp,
    steps: usize,
    group: Accumulator,
    quantiles: &[f64],
    site: AggregationSite,
    annotations: &mut Annotations,
) -> Column {
    let Accumulator {
        labels,
        drop_name,
        state,
        histograms,
        histogram_metric_names: names,
    } = group;
    let mut column = Column {
        labels,
        drop_name,
        ..Column::default()
    };

    let or_absent = |count: u32, value: f64| if count == 0 { ABSENT } else { value };
    column.floats = match state {
        State::Sum { sums, count } if op == AggregateOp::Avg => (0..steps)
            .map(|s| or_absent(count[s], sums.mean(s, f64::from(count[s]))))
            .collect(),
        State::Sum { sums, count } => (0..steps)
            .map(|s| or_absent(count[s], sums.rounded_sum(s)))
            .collect(),
        State::Extreme(best) => best,
        State::Count(count) if op == AggregateOp::Group => {
            count.iter().map(|n| or_absent(*n, 1.0)).collect()
        }
        State::Count(count) => count.iter().map(|n| or_absent(*n, f64::from(*n))).collect(),
        State::Moments(moments) => (0..steps)
            .map(|step| match moments.variance(step) {
                None => ABSENT,
                Some(variance) if op == AggregateOp::Stddev => variance.sqrt(),
                Some(variance) => variance,
            })
            .collect(),
        State::Values(mut values) => (0..steps)
            .map(|s| {
                let count = u32::from(!values[s].is_empty());
                or_absent(
                    count,
                    quantile_of_values(
                        quantiles.get(s).copied().unwrap_or(f64::NAN),
                        &mut values[s],
                    ),
                )
            })
            .collect(),
    };

    for (step, sum) in histograms {
        if sum.has_mismatched_bounds() {
            annotations.add_mismatched_custom_buckets_info(Operation::Aggregation, site.span);
        }
        if sum.mixes_exponential_and_custom_buckets() {
            // The warning about mixed exponential and custom buckets must not depend on the order
            // of the series. So it names the metric at which the conflict would arise if series
            // were added in name order: the later of the first exponential and the first custom
            // histogram.
            let name = names.iter().flatten().max().map_or("", String::as_str);
            annotations.add_mixed_bucket_schemas_warning(name, site.span);
        }

        if !is_missing_value_marker(column.floats[step]) {
            annotations.add_mixed_types_in_aggregation_warning(site.span);
            column.floats[step] = ABSENT;
            continue;
        }
        if sum.mixes_exponential_and_custom_buckets() {
            continue;
        }

        if sum.has_conflicting_reset_hints() {
            annotations.add_counter_reset_collision_warning(Operation::Aggregation, site.span);
        }
        let mut h = sum.to_sum_or_mean(op == AggregateOp::Avg);
        compact_histogram(&mut h);
        column.set_histogram(step, Arc::new(h));
    }
    column
}
