//! The accumulators of the groups of a PromQL aggregation. They accept series (as columns, with one
//! value per step) in any order, merge with those of other shards or nodes, and yield the result at
//! the end.
//!
//! Everything that could depend on the order or distribution of the series (rounding, histogram
//! layouts, mixes of floats and histograms) is decided at the end, over all series. Not here: which
//! group a column belongs to (`eval/aggregate.rs`), the encoding (`partial.rs`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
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
use crate::step_span::Growth;
use crate::sum::ExactSums;

/// The memory that is charged for a group besides its labels and steps, in bytes.
const GROUP_BYTES: u64 = 128;

/// The accumulator for the float samples of one PromQL aggregation group, with one entry for each
/// step of the group's span.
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
    fn new(op: AggregateOp) -> Self {
        match op {
            AggregateOp::Sum | AggregateOp::Avg => Self::Sum {
                sums: ExactSums::new(0),
                count: Vec::new(),
            },
            AggregateOp::Min | AggregateOp::Max => Self::Extreme(Vec::new()),
            AggregateOp::Stddev | AggregateOp::Stdvar => Self::Moments(Moments::new(0)),
            AggregateOp::Quantile => Self::Values(Vec::new()),
            _ => Self::Count(Vec::new()),
        }
    }

    /// Returns the number of steps that have an entry.
    fn len(&self) -> usize {
        match self {
            Self::Sum { count, .. } | Self::Count(count) => count.len(),
            Self::Extreme(best) => best.len(),
            Self::Moments(moments) => moments.value_counts_per_step().len(),
            Self::Values(values) => values.len(),
        }
    }

    /// Returns the memory size of the entries in bytes, without the values that `quantile` keeps.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.len() as u64 * self.bytes_per_step()
    }

    fn bytes_per_step(&self) -> u64 {
        match self {
            Self::Sum { .. } => ExactSums::BYTES_PER_STEP + 4,
            Self::Extreme(_) => 8,
            Self::Count(_) => 4,
            Self::Moments(_) => Moments::BYTES_PER_STEP,
            // `quantile` keeps one `Vec` per step (24 bytes), which allocates at least four values
            // (32 bytes).
            Self::Values(_) => 24 + 32,
        }
    }

    fn grow(&mut self, growth: Growth) {
        match self {
            Self::Sum { sums, count } => {
                sums.grow(growth);
                growth.apply(count, 0);
            }
            Self::Extreme(best) => growth.apply(best, ABSENT),
            Self::Count(count) => growth.apply(count, 0),
            Self::Moments(moments) => moments.grow(growth),
            Self::Values(values) => growth.apply(values, Vec::new()),
        }
    }

    /// Adds `floats` to the entries from `offset` on.
    fn accumulate_float_values(&mut self, op: AggregateOp, offset: usize, floats: &[f64]) {
        match self {
            Self::Sum { sums, count } => {
                sums.add_one_value_per_step(offset, floats);
                count_present_values_per_step(&mut count[offset..], floats);
            }
            Self::Extreme(best) => {
                for (best, value) in best[offset..].iter_mut().zip(floats) {
                    *best = update_min_or_max_aggregate(op, *best, *value);
                }
            }
            Self::Count(count) => count_present_values_per_step(&mut count[offset..], floats),
            Self::Moments(moments) => moments.add_series_values(offset, floats),
            Self::Values(values) => {
                for (values, value) in values[offset..]
                    .iter_mut()
                    .zip(floats)
                    .filter(|(_, v)| !is_missing_value_marker(**v))
                {
                    values.push(*value);
                }
            }
        }
    }

    /// Adds to an aggregation group the values that another query engine has already aggregated,
    /// one per entry. `members` is the number of series that were aggregated into each.
    pub(crate) fn add_preaggregated_values(
        &mut self,
        op: AggregateOp,
        floats: &[f64],
        members: &[u32],
    ) {
        let count = match self {
            Self::Sum { sums, count } => {
                sums.add_one_value_per_step(0, floats);
                count
            }
            Self::Count(count) => count,
            _ => return self.accumulate_float_values(op, 0, floats),
        };
        add_counts(count, members);
    }

    /// Merges the state of the same group from another shard or node into the entries from `offset`
    /// on.
    fn merge(&mut self, op: AggregateOp, offset: usize, other: Self) {
        match (self, other) {
            (
                Self::Sum { sums, count },
                Self::Sum {
                    sums: more,
                    count: n,
                },
            ) => {
                for from in (0..n.len()).filter(|from| n[*from] > 0) {
                    sums.add_exact_sum_at_step(offset + from, &more.exact_sum_at_step(from));
                }
                add_counts(&mut count[offset..], &n);
            }
            (state @ Self::Extreme(_), Self::Extreme(more)) => {
                state.accumulate_float_values(op, offset, &more)
            }
            (Self::Count(count), Self::Count(n)) => add_counts(&mut count[offset..], &n),
            (Self::Moments(moments), Self::Moments(more)) => moments.merge(offset, &more),
            (Self::Values(values), Self::Values(more)) => {
                values[offset..]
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

fn add_counts(counts: &mut [u32], more: &[u32]) {
    for (count, more) in counts.iter_mut().zip(more) {
        *count = count.saturating_add(*more);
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
    /// The step that the first entry of `state` belongs to.
    pub(crate) first_step: usize,
    pub(crate) state: State,
    /// The sum of the aggregation group's native histograms, for each query step that has any.
    pub(crate) histograms: BTreeMap<usize, ExactHistogram>,
    /// The smallest metric name among the series with exponential buckets, and among those with
    /// custom buckets.
    pub(crate) histogram_metric_names: [Option<String>; 2],
}

impl Accumulator {
    /// Creates the accumulator of an aggregation group that has no series yet.
    fn new(op: AggregateOp, labels: Labels) -> Self {
        Self {
            labels,
            drop_name: false,
            first_step: 0,
            state: State::new(op),
            histograms: BTreeMap::new(),
            histogram_metric_names: [None, None],
        }
    }

    fn steps(&self) -> Range<usize> {
        self.first_step..self.first_step + self.state.len()
    }

    /// Returns the index in `state` at which `steps` begin. They must lie within the group's span.
    fn offset_of(&self, steps: &Range<usize>) -> usize {
        if steps.is_empty() {
            0
        } else {
            steps.start - self.first_step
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

    /// Returns the group whose labels have the canonical encoding `key`, with entries for at least
    /// `steps`. Creates it if needed.
    pub(crate) fn get_or_create_group_accumulator(
        &mut self,
        key: &[u8],
        steps: Range<usize>,
    ) -> Result<&mut Accumulator, EvalError> {
        let index = match self.index_by_key.get(key) {
            Some(index) => *index,
            None => {
                self.charge
                    .reserve_memory(2 * key.len() as u64 + GROUP_BYTES)?;
                let labels = Labels::from_canonical_bytes(key)
                    .map_err(|e| EvalError::Invalid(e.to_string()))?;
                self.index_by_key
                    .insert(key.to_vec(), self.accumulators.len());
                self.accumulators.push(Accumulator::new(self.op, labels));
                self.accumulators.len() - 1
            }
        };

        let group = &mut self.accumulators[index];
        if let Some(growth) = Growth::to_include(group.steps(), steps) {
            let bytes = growth.added_steps() as u64 * group.state.bytes_per_step();
            self.charge.reserve_memory(bytes)?;
            group.state.grow(growth);
            group.first_step = growth.first_step;
        }
        Ok(group)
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
            self.charge.reserve_memory(8 * column.floats.len() as u64)?;
        }

        let group = self.get_or_create_group_accumulator(key, column.steps())?;
        let offset = group.offset_of(&column.steps());
        group.drop_name |= column.drop_name;
        group
            .state
            .accumulate_float_values(op, offset, &column.floats);

        if column.histograms.iter().all(Option::is_none) {
            return Ok(());
        }
        if let State::Count(count) = &mut group.state {
            count[offset..]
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
        for (step, h) in column.histograms_by_step() {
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
            let steps = incoming.steps();
            let group =
                self.get_or_create_group_accumulator(incoming.labels.as_bytes(), steps.clone())?;
            group.drop_name |= incoming.drop_name;
            if let State::Values(values) = &incoming.state {
                added_bytes += values.iter().map(|v| 8 * v.len() as u64).sum::<u64>();
            }
            let offset = group.offset_of(&steps);
            group.state.merge(op, offset, incoming.state);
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
            accumulators,
            mut charge,
            ..
        } = self;
        accumulators.into_iter().map(move |group| {
            charge.release_memory(group.state.memory_bytes());
            compute_aggregation_group_result(
                op,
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
    group: Accumulator,
    quantiles: &[f64],
    site: AggregationSite,
    annotations: &mut Annotations,
) -> Column {
    let Accumulator {
        labels,
        drop_name,
        first_step,
        state,
        histograms,
        histogram_metric_names: names,
    } = group;
    let steps = state.len();
    let mut column = Column {
        labels,
        drop_name,
        first_step,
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
                        quantiles.get(first_step + s).copied().unwrap_or(f64::NAN),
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

        if !is_missing_value_marker(column.float_at(step)) {
            annotations.add_mixed_types_in_aggregation_warning(site.span);
            column.remove_value(step);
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
