//! Columns: one series evaluated at the steps of a grid, from its first value to its last.
//!
//! A missing value is represented by the staleness marker, which no function can return: it is a
//! signalling NaN, which every arithmetic operation makes quiet, and selectors filter it out.

use std::ops::Range;
use std::sync::Arc;

use model::seam::QueryBudget;
use model::{Failure, Histogram, Labels, STALE_NAN_BITS};

use crate::step_span::Growth;

/// The placeholder in a column for a step that has no float value.
pub(crate) const ABSENT: f64 = f64::from_bits(STALE_NAN_BITS);

/// Whether `value` is the [`ABSENT`] marker.
#[inline(always)]
pub(crate) fn is_missing_value_marker(value: f64) -> bool {
    value.to_bits() == STALE_NAN_BITS
}

/// The values of one series in a span of evaluation steps. It has no value at other steps. Methods
/// take the number of a step in the whole grid.
#[derive(Clone, Debug, Default)]
pub(crate) struct Column {
    /// The labels of the series. They may include the metric name until the end of the evaluation.
    pub(crate) labels: Labels,
    /// Whether the metric name (with `__type__` and `__unit__`) must be dropped from the labels.
    pub(crate) drop_name: bool,
    /// The step that the first entries of `floats` and `histograms` belong to.
    pub(crate) first_step: usize,
    /// One value per step of the span; [`ABSENT`] for steps without a float.
    pub(crate) floats: Vec<f64>,
    /// The histogram at each step of the span, or an empty vector if the series has no histograms.
    /// A step has a float, a histogram or neither.
    pub(crate) histograms: Vec<Option<Arc<Histogram>>>,
}

/// The value of a series at one step: a float or a histogram.
#[derive(Clone, Debug)]
pub(crate) enum Cell {
    Float(f64),
    Histogram(Arc<Histogram>),
}

impl Column {
    /// Creates a column without any values, with room for `steps`.
    pub(crate) fn new_empty(labels: Labels, steps: Range<usize>) -> Self {
        Self {
            labels,
            drop_name: false,
            first_step: steps.start,
            floats: vec![ABSENT; steps.len()],
            histograms: Vec::new(),
        }
    }

    /// Clears the column and gives it room for `steps`, keeping its allocations.
    pub(crate) fn reset(&mut self, labels: Labels, steps: Range<usize>) {
        self.labels = labels;
        self.drop_name = false;
        self.first_step = steps.start;
        self.floats.clear();
        self.floats.resize(steps.len(), ABSENT);
        self.histograms.clear();
    }

    /// Returns the span of steps outside which the column has no value.
    #[inline]
    pub(crate) fn steps(&self) -> Range<usize> {
        self.first_step..self.first_step + self.floats.len()
    }

    /// Returns the float at `step`, or [`ABSENT`].
    #[inline]
    pub(crate) fn float_at(&self, step: usize) -> f64 {
        let index = step.wrapping_sub(self.first_step);
        self.floats.get(index).copied().unwrap_or(ABSENT)
    }

    /// Returns the floats at `steps`, which must lie within the column's span.
    pub(crate) fn floats_at(&self, steps: Range<usize>) -> &[f64] {
        &self.floats[steps.start - self.first_step..steps.end - self.first_step]
    }

    #[inline]
    pub(crate) fn histogram_at(&self, step: usize) -> Option<&Arc<Histogram>> {
        let index = step.wrapping_sub(self.first_step);
        self.histograms.get(index).and_then(Option::as_ref)
    }

    /// Iterates over the histograms, each with its step.
    pub(crate) fn histograms_by_step(&self) -> impl Iterator<Item = (usize, &Arc<Histogram>)> {
        (self.steps().zip(&self.histograms)).filter_map(|(step, h)| Some((step, h.as_ref()?)))
    }

    /// Returns the float or histogram at `step`.
    pub(crate) fn value_at(&self, step: usize) -> Option<Cell> {
        if let Some(histogram) = self.histogram_at(step) {
            return Some(Cell::Histogram(Arc::clone(histogram)));
        }
        let value = self.float_at(step);
        (!is_missing_value_marker(value)).then_some(Cell::Float(value))
    }

    /// Whether the column has a float or histogram at `step`.
    #[inline]
    pub(crate) fn has_value(&self, step: usize) -> bool {
        !is_missing_value_marker(self.float_at(step)) || self.histogram_at(step).is_some()
    }

    /// Extends the span to include `step`, and returns the index of that step's entries.
    #[inline]
    fn include_step(&mut self, step: usize) -> usize {
        if let Some(growth) = Growth::to_include(self.steps(), step..step + 1) {
            growth.apply(&mut self.floats, ABSENT);
            if !self.histograms.is_empty() {
                growth.apply(&mut self.histograms, None);
            }
            self.first_step = growth.first_step;
        }
        step - self.first_step
    }

    /// Sets the column's float or histogram value at `step`.
    pub(crate) fn set_value(&mut self, step: usize, cell: Cell) {
        match cell {
            Cell::Float(value) => self.set_float(step, value),
            Cell::Histogram(histogram) => self.set_histogram(step, histogram),
        }
    }

    /// Sets the float at `step`. A histogram at that step stays, and takes precedence.
    #[inline]
    pub(crate) fn set_float(&mut self, step: usize, value: f64) {
        let index = self.include_step(step);
        self.floats[index] = value;
    }

    /// Sets the column's value at `step` to `histogram`, replacing any float.
    pub(crate) fn set_histogram(&mut self, step: usize, histogram: Arc<Histogram>) {
        let index = self.include_step(step);
        if self.histograms.is_empty() {
            self.histograms.resize(self.floats.len(), None);
        }
        self.histograms[index] = Some(histogram);
        self.floats[index] = ABSENT;
    }

    /// Removes the float or histogram at `step`, which must lie within the span.
    pub(crate) fn remove_value(&mut self, step: usize) {
        let index = step - self.first_step;
        self.floats[index] = ABSENT;
        if let Some(histogram) = self.histograms.get_mut(index) {
            *histogram = None;
        }
    }

    /// Narrows the span to the steps from the first value to the last.
    fn trim(&mut self) {
        let end = self.steps().rfind(|step| self.has_value(*step));
        let end = end.map_or(self.first_step, |last| last + 1);
        let start = self.first_step_with_value().unwrap_or(end);
        if (start..end) != self.steps() {
            let kept = start - self.first_step..end - self.first_step;
            if !self.histograms.is_empty() {
                self.histograms = self.histograms.drain(kept.clone()).collect();
            }
            self.floats = self.floats[kept].to_vec();
            self.first_step = start;
        }
    }

    /// Whether no step has a value.
    pub(crate) fn is_empty(&self) -> bool {
        self.floats.iter().all(|v| is_missing_value_marker(*v))
            && self.histograms.iter().all(Option::is_none)
    }

    /// Returns the first step that has a value.
    pub(crate) fn first_step_with_value(&self) -> Option<usize> {
        self.steps().find(|step| self.has_value(*step))
    }

    /// Returns the memory size of the column in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let histograms: usize = self
            .histograms
            .iter()
            .flatten()
            .map(|h| histogram_bytes(h))
            .sum();
        (size_of::<Self>()
            + self.floats.len() * size_of::<f64>()
            + self.histograms.len() * size_of::<usize>()
            + self.labels.as_bytes().len()
            + histograms) as u64
    }
}

/// Returns the memory size of a histogram in bytes.
pub(crate) fn histogram_bytes(h: &Histogram) -> usize {
    size_of::<Histogram>()
        + (h.positive_buckets.len() + h.negative_buckets.len()) * 8
        + (h.positive_spans.len() + h.negative_spans.len()) * 8
}

/// Memory reserved from a query's budget. It is released on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<QueryBudget>,
    bytes: u64,
}

impl Charge {
    /// Creates a reservation of zero bytes.
    pub(crate) fn new(budget: &Arc<QueryBudget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            bytes: 0,
        }
    }

    /// Reserves another `bytes` of memory from the query's budget. Fails if the budget is
    /// exhausted.
    pub(crate) fn reserve_memory(&mut self, bytes: u64) -> Result<(), Failure> {
        self.bytes += bytes;
        self.budget.charge_memory(bytes)
    }

    /// Releases up to `bytes` of the reserved memory back to the query's budget.
    pub(crate) fn release_memory(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.budget.release_memory(bytes);
    }

    /// Takes over the memory reservation of `other`, if both belong to the same query budget.
    pub(crate) fn absorb_memory_reservation(&mut self, mut other: Self) {
        if Arc::ptr_eq(&self.budget, &other.budget) {
            self.bytes += std::mem::take(&mut other.bytes);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.release_memory(self.bytes);
    }
}

/// A list of columns, with the reservation for their memory in the query's budget.
#[derive(Debug)]
pub(crate) struct Columns {
    pub(crate) list: Vec<Column>,
    /// The number of steps in the grid.
    pub(crate) steps: usize,
    charge: Charge,
}

impl Columns {
    /// Creates an empty list of columns whose memory is charged to `budget`.
    pub(crate) fn new(steps: usize, budget: &Arc<QueryBudget>) -> Self {
        Self {
            list: Vec::new(),
            steps,
            charge: Charge::new(budget),
        }
    }

    /// Returns the columns. Their memory stays charged to the query's budget until the query ends,
    /// to cover the query result that is built from them.
    pub(crate) fn into_vec_keeping_memory_reserved(mut self) -> Vec<Column> {
        self.charge.bytes = 0;
        self.list
    }

    /// Appends the columns of `other` and takes over their memory reservation.
    pub(crate) fn append(&mut self, other: Self) {
        let Self {
            mut list, charge, ..
        } = other;
        self.list.append(&mut list);
        self.charge.absorb_memory_reservation(charge);
    }

    /// Reserves memory for columns that have grown. Fails if the memory budget is exhausted.
    pub(crate) fn reserve_memory(&mut self, bytes: u64) -> Result<(), Failure> {
        self.charge.reserve_memory(bytes)
    }

    /// Appends a column. Fails if the memory budget is exhausted.
    pub(crate) fn push(&mut self, mut column: Column) -> Result<(), Failure> {
        column.trim();
        self.charge.reserve_memory(column.memory_bytes())?;
        self.list.push(column);
        Ok(())
    }
}
