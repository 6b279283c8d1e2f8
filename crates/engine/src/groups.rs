//! The state of the groups of an aggregation: accumulators that take columns in any order, merge with those
//! of other parts of the data, and give the result at the end.
//!
//! Everything that could depend on the order or on the parts (rounding, the layout of histograms, mixtures of floats
//! and histograms) is decided at the end, over all. Not here: which group a column belongs to (`eval/aggregate.rs`),
//! the bytes (`partial.rs`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::QueryBudget;
use model::{Failure, Labels};
use promql::ast::{AggregateOp, Span};

use crate::EvalError;
use crate::annotations::{Annotations, Operation};
use crate::column::{ABSENT, Charge, Column, is_absent};
use crate::histogram::{ExactHistogram, compact};
use crate::moments::Moments;
use crate::quantile::of_values;
use crate::sum::ExactSums;

/// What is known of a group so far, one entry a step.
#[derive(Debug)]
pub(crate) enum State {
    /// `sum`, `avg`, with the number of floats.
    Sum { sums: ExactSums, count: Vec<u32> },
    /// `min`, `max`.
    Extreme(Vec<f64>),
    /// `count`, `group`: floats and histograms. `count_values`: those with the value that the group's labels name.
    Count(Vec<u32>),
    /// `stddev`, `stdvar`.
    Moments(Moments),
    /// `quantile`.
    Values(Vec<Vec<f64>>),
}

impl State {
    /// Nothing yet. The operators that pick series have no state.
    pub(crate) fn new(op: AggregateOp, steps: usize) -> Self {
        match op {
            AggregateOp::Sum | AggregateOp::Avg => {
                Self::Sum { sums: ExactSums::new(steps), count: vec![0; steps] }
            }
            AggregateOp::Min | AggregateOp::Max => Self::Extreme(vec![ABSENT; steps]),
            AggregateOp::Stddev | AggregateOp::Stdvar => Self::Moments(Moments::new(steps)),
            AggregateOp::Quantile => Self::Values(vec![Vec::new(); steps]),
            _ => Self::Count(vec![0; steps]),
        }
    }

    /// Bytes of a new state.
    fn bytes(op: AggregateOp, steps: usize) -> u64 {
        let one = ExactSums::bytes(steps);
        match op {
            AggregateOp::Sum | AggregateOp::Avg => one + 4 * steps as u64,
            AggregateOp::Min | AggregateOp::Max => 8 * steps as u64,
            AggregateOp::Stddev | AggregateOp::Stdvar => Moments::bytes(steps),
            // A vector for each step, which allocates four values at least.
            AggregateOp::Quantile => (24 + 32) * steps as u64,
            _ => 4 * steps as u64,
        }
    }

    fn add_floats(&mut self, op: AggregateOp, floats: &[f64]) {
        match self {
            Self::Sum { sums, count } => {
                sums.add_column(floats);
                count_present(count, floats);
            }
            Self::Extreme(best) => {
                for (best, value) in best.iter_mut().zip(floats) {
                    *best = extreme(op, *best, *value);
                }
            }
            Self::Count(count) => count_present(count, floats),
            Self::Moments(moments) => moments.add_column(floats),
            Self::Values(values) => {
                for (values, value) in values.iter_mut().zip(floats).filter(|(_, v)| !is_absent(**v)) {
                    values.push(*value);
                }
            }
        }
    }

    /// Adds the aggregates that another engine has computed over `members` series.
    pub(crate) fn add_aggregated(&mut self, op: AggregateOp, floats: &[f64], members: &[u32]) {
        let count = match self {
            Self::Sum { sums, count } => {
                sums.add_column(floats);
                count
            }
            Self::Count(count) => count,
            _ => return self.add_floats(op, floats),
        };
        count.iter_mut().zip(members).for_each(|(count, more)| *count = count.saturating_add(*more));
    }

    /// Adds what another part of the data gave for the same group.
    fn absorb(&mut self, op: AggregateOp, other: Self) {
        let join = |into: &mut ExactSums, from: &ExactSums, count: &[u32]| {
            for step in (0..count.len()).filter(|step| count[*step] > 0) {
                into.absorb(step, &from.at(step));
            }
        };
        let add = |into: &mut [u32], from: &[u32]| {
            into.iter_mut().zip(from).for_each(|(a, b)| *a = a.saturating_add(*b));
        };
        match (self, other) {
            (Self::Sum { sums, count }, Self::Sum { sums: more, count: n }) => {
                join(sums, &more, &n);
                add(count, &n);
            }
            (Self::Extreme(best), Self::Extreme(more)) => {
                best.iter_mut().zip(more).for_each(|(best, value)| *best = extreme(op, *best, value));
            }
            (Self::Count(count), Self::Count(n)) => add(count, &n),
            (Self::Moments(moments), Self::Moments(more)) => moments.absorb(&more),
            (Self::Values(values), Self::Values(more)) => {
                values.iter_mut().zip(more).for_each(|(all, mut more)| all.append(&mut more));
            }
            // States of the same operator are of the same kind.
            _ => {}
        }
    }
}

/// The better of two values for `min` or `max`, whichever comes first: NaN gives way to numbers, and absence to all;
/// −0 is less than 0.
#[inline(always)]
fn extreme(op: AggregateOp, best: f64, value: f64) -> f64 {
    let better = if op == AggregateOp::Min {
        value < best || (value == best && value.is_sign_negative())
    } else {
        value > best || (value == best && value.is_sign_positive())
    };
    if better || (best.is_nan() && !value.is_nan()) {
        value
    } else if is_absent(best) && !is_absent(value) {
        f64::NAN
    } else {
        best
    }
}

fn count_present(count: &mut [u32], floats: &[f64]) {
    for (count, value) in count.iter_mut().zip(floats) {
        *count += u32::from(!is_absent(*value));
    }
}

/// One group.
#[derive(Debug)]
pub(crate) struct Accumulator {
    pub(crate) labels: Labels,
    pub(crate) drop_name: bool,
    pub(crate) state: State,
    /// By step, where there are histograms to be added.
    pub(crate) histograms: BTreeMap<usize, ExactHistogram>,
    /// The smallest metric names of series with exponential, and with custom buckets.
    pub(crate) names: [Option<String>; 2],
}

impl Accumulator {
    /// A group without members.
    pub(crate) fn new(op: AggregateOp, labels: Labels, steps: usize) -> Self {
        Self {
            labels,
            drop_name: false,
            state: State::new(op, steps),
            histograms: BTreeMap::new(),
            names: [None, None],
        }
    }

    fn name(&mut self, custom: bool, name: &str) {
        let slot = &mut self.names[usize::from(custom)];
        if slot.as_deref().is_none_or(|known| name < known) {
            *slot = Some(name.to_owned());
        }
    }
}

/// The groups of an aggregation.
#[derive(Debug)]
pub(crate) struct Groups {
    pub(crate) op: AggregateOp,
    pub(crate) steps: usize,
    places: HashMap<Vec<u8>, usize>,
    pub(crate) all: Vec<Accumulator>,
    charge: Charge,
}

/// What stands in the query, for annotations: the span of what is aggregated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AggregationSite {
    pub(crate) span: Span,
}

impl Groups {
    /// No groups yet.
    pub(crate) fn new(op: AggregateOp, steps: usize, budget: &Arc<QueryBudget>) -> Self {
        Self { op, steps, places: HashMap::new(), all: Vec::new(), charge: Charge::new(budget) }
    }

    /// The group with the labels whose canonical bytes are `key`.
    pub(crate) fn group(&mut self, key: &[u8]) -> Result<&mut Accumulator, EvalError> {
        let at = match self.places.get(key) {
            Some(at) => *at,
            None => {
                self.charge.take(State::bytes(self.op, self.steps) + 2 * key.len() as u64 + 64)?;
                let labels = Labels::from_canonical(key).map_err(|e| EvalError::Invalid(e.to_string()))?;
                self.places.insert(key.to_vec(), self.all.len());
                self.all.push(Accumulator::new(self.op, labels, self.steps));
                self.all.len() - 1
            }
        };
        Ok(&mut self.all[at])
    }

    /// Adds `column`, of the metric `name`, to the group of `key`. Kinds that the operator ignores are noted.
    pub(crate) fn add(
        &mut self,
        key: &[u8],
        column: &Column,
        name: &str,
        site: AggregationSite,
        notes: &mut Annotations,
    ) -> Result<(), EvalError> {
        let op = self.op;
        if op == AggregateOp::Quantile {
            self.charge.take(8 * self.steps as u64)?;
        }
        let group = self.group(key)?;
        group.drop_name |= column.drop_name;
        group.state.add_floats(op, &column.floats);
        if column.histograms.iter().all(Option::is_none) {
            return Ok(());
        }
        if let State::Count(count) = &mut group.state {
            count.iter_mut().zip(&column.histograms).for_each(|(n, h)| *n += u32::from(h.is_some()));
            return Ok(());
        }
        if !matches!(op, AggregateOp::Sum | AggregateOp::Avg) {
            notes.ignored_in_aggregation(op.as_str(), site.span);
            return Ok(());
        }
        let (mut taken, mut kinds) = (0, [false; 2]);
        for (step, h) in
            column.histograms.iter().enumerate().filter_map(|(step, h)| Some((step, h.as_ref()?)))
        {
            kinds[usize::from(h.has_custom_buckets())] = true;
            let sum = group.histograms.entry(step).or_default();
            let before = sum.bytes();
            sum.add(h);
            taken += sum.bytes().saturating_sub(before);
        }
        for custom in [false, true].into_iter().filter(|custom| kinds[usize::from(*custom)]) {
            group.name(custom, name);
        }
        Ok(self.charge.take(taken)?)
    }

    /// Takes `bytes` of memory, or fails when the budget is used up.
    pub(crate) fn take(&mut self, bytes: u64) -> Result<(), Failure> {
        self.charge.take(bytes)
    }

    /// Adds the groups of another part of the data, evaluated over the same steps by the same operator.
    pub(crate) fn absorb(&mut self, other: Self) -> Result<(), EvalError> {
        let op = self.op;
        let mut taken = 0;
        // Each of its groups is freed as it is added.
        drop(other.charge);
        for from in other.all {
            let group = self.group(from.labels.as_bytes())?;
            group.drop_name |= from.drop_name;
            group.state.absorb(op, from.state);
            for (step, sum) in from.histograms {
                let into = group.histograms.entry(step).or_default();
                let before = into.bytes();
                into.absorb(sum);
                taken += into.bytes().saturating_sub(before);
            }
            for (custom, name) in from.names.into_iter().enumerate() {
                if let Some(name) = name {
                    group.name(custom == 1, &name);
                }
            }
            if let (AggregateOp::Quantile, State::Values(values)) = (op, &group.state) {
                taken += values.iter().map(|v| 8 * v.len() as u64).sum::<u64>();
            }
        }
        Ok(self.charge.take(taken)?)
    }

    /// The columns of the groups, one at a time, because a column can be larger than its group; `quantiles` by step, for
    /// `quantile`. Adds the annotations that only the whole can give.
    pub(crate) fn finish(
        self,
        quantiles: &[f64],
        site: AggregationSite,
        notes: &RefCell<Annotations>,
    ) -> impl Iterator<Item = Column> {
        let Self { op, steps, all, mut charge, .. } = self;
        all.into_iter().map(move |group| {
            charge.give_back(State::bytes(op, steps));
            finish(op, steps, group, quantiles, site, &mut notes.borrow_mut())
        })
    }
}

fn finish(
    op: AggregateOp,
    steps: usize,
    from: Accumulator,
    quantiles: &[f64],
    site: AggregationSite,
    notes: &mut Annotations,
) -> Column {
    let Accumulator { labels, drop_name, state, histograms, names } = from;
    let mut column = Column { labels, drop_name, ..Column::default() };
    let or_absent = |count: u32, value: f64| if count == 0 { ABSENT } else { value };
    column.floats = match state {
        State::Sum { sums, count } if op == AggregateOp::Avg => {
            (0..steps).map(|s| or_absent(count[s], sums.mean(s, f64::from(count[s])))).collect()
        }
        State::Sum { sums, count } => (0..steps).map(|s| or_absent(count[s], sums.sum(s))).collect(),
        State::Extreme(best) => best,
        State::Count(count) if op == AggregateOp::Group => count.iter().map(|n| or_absent(*n, 1.0)).collect(),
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
                or_absent(count, of_values(quantiles.get(s).copied().unwrap_or(f64::NAN), &mut values[s]))
            })
            .collect(),
    };
    for (step, sum) in histograms {
        if sum.is_reconciled() {
            notes.mismatched_custom_buckets(Operation::Aggregation, site.span);
        }
        if sum.is_incompatible() {
            // In the order of names, the one that no longer fits is the later of the two.
            let name = names.iter().flatten().max().map_or("", String::as_str);
            notes.mixed_exponential_custom(name, site.span);
        }
        if !is_absent(column.floats[step]) {
            notes.mixed_in_aggregation(site.span);
            column.floats[step] = ABSENT;
            continue;
        }
        if sum.is_incompatible() {
            continue;
        }
        if sum.resets_collide() {
            notes.reset_collision(Operation::Aggregation, site.span);
        }
        let mut h = sum.finish(op == AggregateOp::Avg);
        compact(&mut h);
        column.put_histogram(step, Arc::new(h));
    }
    column
}
