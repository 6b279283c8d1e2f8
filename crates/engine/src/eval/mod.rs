//! Evaluation of a plan over a step grid.
//!
//! Vectors are produced as a stream of columns, series by series, so that `sum by (…) (rate(…))`
//! never holds a matrix. An operation that needs all series at once collects them and charges them
//! to the memory budget. Each family of operations has one file.

mod aggregate;
mod binary;
mod classic;
mod count_values;
mod float_windows;
mod functions;
mod info;
mod join;
mod labels;
mod matching;
mod matrix;
mod meter;
mod name_removal;
mod operators;
mod projection;
mod ranges;
mod remote_results;
mod select;
mod shards;
mod sorting;
mod split;
mod topk;

pub use info::info_name_matchers;
pub(crate) use info::{info_matchers, time_modifiers_for_info_function};
pub(crate) use ranges::subquery_evaluation_steps;
pub(crate) use remote_results::{RemoteResult, RemoteResults};
pub(crate) use select::SelectOptions;

use std::cell::{Cell, RefCell};
use std::ops::Range;

use model::StepGrid;
use model::seam::SeriesSource;
use promql::ast::ValueType;

use crate::annotations::Annotations;
use crate::column::{Column, Columns};
use crate::plan::{Kind, Node, TimeShift};
use crate::value::{HistogramPoint, Point, Sample, SampleValue, Series, Value};
use crate::{EvalContext, EvalError};

/// The maximum number of steps in a grid. A subquery could otherwise request more than fits into
/// memory.
const MAX_STEPS: usize = 20_000_000;

/// A callback that receives the columns of a vector one at a time. It may move the contents out of
/// the column.
pub(crate) type Sink<'s> = dyn FnMut(&mut Column) -> Result<(), EvalError> + 's;

/// Whether series carry `__type__` or `__unit__`, which are dropped with the metric name.
///
/// These labels are rare, and only they can make series of one metric collide when the name is
/// dropped. An evaluation therefore assumes that they are absent, and restarts if it finds one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TypeLabels {
    /// No series with `__type__` or `__unit__` has been seen so far. The evaluation aborts at the
    /// first one.
    Unseen,
    /// A series with `__type__` or `__unit__` was seen, and the evaluation aborted so that it can
    /// restart.
    Seen,
    /// Series may have `__type__` or `__unit__`, so the evaluation checks for label set collisions.
    Allowed,
}

/// Runs `evaluate`. If it aborts at a series with a `__type__` or `__unit__` label, clears
/// `annotations` and runs it again with such labels allowed.
pub(crate) fn evaluate_with_retry_on_type_or_unit_labels<T>(
    annotations: &RefCell<Annotations>,
    budget: &model::seam::QueryBudget,
    evaluate: impl Fn(&Cell<TypeLabels>) -> Result<T, EvalError>,
) -> Result<T, EvalError> {
    let type_labels = Cell::new(TypeLabels::Unseen);
    let counts = budget.read_counts();
    let first_attempt = evaluate(&type_labels);
    if type_labels.get() != TypeLabels::Seen {
        return first_attempt;
    }
    annotations.take();
    budget.restore_read_counts(counts);
    type_labels.set(TypeLabels::Allowed);
    evaluate(&type_labels)
}

/// Evaluates plan nodes over one step grid. Subqueries and step-invariant subexpressions get
/// separate evaluators.
#[derive(Clone, Copy)]
pub(crate) struct Evaluator<'a> {
    pub(crate) source: &'a dyn SeriesSource,
    pub(crate) ctx: &'a EvalContext,
    pub(crate) annotations: &'a RefCell<Annotations>,
    pub(crate) grid: StepGrid,
    /// The results of the subexpressions that were evaluated on other nodes.
    pub(crate) remote_results: &'a RemoteResults,
    /// Whether the evaluator sees only a subset of the series, as on one node or shard. It then
    /// reports an error wherever the unseen series could cause one.
    pub(crate) sees_only_series_subset: bool,
    /// Whether series carry `__type__` or `__unit__` labels.
    pub(crate) type_labels: &'a Cell<TypeLabels>,
    /// The options for reading series from the source.
    pub(crate) select_options: SelectOptions<'a>,
}

/// Iterates over the timestamps of `grid` in ascending order.
fn step_times(grid: StepGrid) -> impl Iterator<Item = i64> {
    (0..grid.count).map(move |step| grid.time_at_step(step))
}

impl<'a> Evaluator<'a> {
    fn with_grid(&self, grid: StepGrid) -> Self {
        Self { grid, ..*self }
    }

    fn num_steps(&self) -> usize {
        self.grid.count
    }

    fn new_columns(&self) -> Columns {
        Columns::new(self.num_steps(), &self.ctx.budget)
    }

    /// Iterates over `steps`, each with its timestamp.
    fn steps_with_times(&self, steps: Range<usize>) -> impl Iterator<Item = (usize, i64)> + use<> {
        let grid = self.grid;
        steps.map(move |step| (step, grid.time_at_step(step)))
    }

    /// Returns a span outside which no step sees a sample from `first` to `last`, if a step sees
    /// the samples from `before` ms before its evaluation time to `after` ms after it.
    fn steps_that_see(
        &self,
        (first, last): (i64, i64),
        shift: TimeShift,
        (before, after): (i64, i64),
    ) -> Range<usize> {
        let count = self.num_steps();
        if count == 1 || shift.at.is_some() {
            return 0..count;
        }
        let origin = i128::from(self.grid.start) - i128::from(shift.offset);
        let first_step_from = |time: i128| {
            let distance = u64::try_from((time - origin).max(0)).unwrap_or(u64::MAX);
            let step = distance.div_ceil(self.grid.step.unsigned_abs());
            step.min(count as u64) as usize
        };
        let start = first_step_from(i128::from(first) - i128::from(after));
        start..first_step_from(i128::from(last) + i128::from(before)).max(start)
    }

    /// Fails if the query is cancelled or timed out, or if one series with a value at every step
    /// does not fit into the query's memory budget.
    pub(crate) fn check_query_time_and_memory_limits(&self) -> Result<(), EvalError> {
        self.ctx.budget.check_cancellation_and_limits()?;
        self.check_step_count_and_memory_limits()
    }

    /// Fails if the query has too many steps, or if one series with a value at every step does not
    /// fit into the remaining memory budget.
    fn check_step_count_and_memory_limits(&self) -> Result<(), EvalError> {
        if self.grid.count > MAX_STEPS {
            let count = self.grid.count;
            return Err(EvalError::Execution(format!(
                "evaluation at {count} steps, the limit is {MAX_STEPS}"
            )));
        }
        let bytes = (2 * size_of::<f64>() * self.grid.count) as u64;
        Ok(crate::column::Charge::new(&self.ctx.budget).reserve_memory(bytes)?)
    }

    /// Whether metric names are dropped only at the end of the evaluation.
    fn is_metric_name_removal_delayed(&self) -> bool {
        self.ctx.features.delayed_name_removal
    }

    /// Returns an evaluator for only the first step, if `node` is step-invariant and the grid has
    /// several steps.
    fn first_step_evaluator(&self, node: &Node) -> Option<Self> {
        (node.evaluate_once && self.grid.count > 1).then(|| {
            self.with_grid(StepGrid {
                start: self.grid.start,
                step: self.grid.step,
                count: 1,
            })
        })
    }

    fn with_annotations<R>(&self, add: impl FnOnce(&mut Annotations) -> R) -> R {
        add(&mut self.annotations.borrow_mut())
    }

    /// Evaluates the top-level expression of the query.
    pub(crate) fn evaluate_root_expression(&self, node: &Node) -> Result<Value, EvalError> {
        let kind = node.value_type();
        if !self.ctx.is_instant {
            return match kind {
                ValueType::Vector => self.evaluate_to_matrix(node),
                ValueType::Scalar => Ok(self.scalar_to_matrix(&self.evaluate_scalar(node)?)),
                ValueType::String | ValueType::Matrix => Err(EvalError::Invalid(format!(
                    "invalid expression type {:?} for range query, must be Scalar or instant Vector",
                    if kind == ValueType::String {
                        "string"
                    } else {
                        "range vector"
                    }
                ))),
            };
        }

        let time = self.grid.start;
        match (kind, &node.kind) {
            (ValueType::Scalar, _) => Ok(Value::Scalar(Point {
                timestamp: time,
                value: self.evaluate_scalar(node)?[0],
            })),
            (ValueType::String, Kind::Text(text)) => Ok(Value::String(text.clone(), time)),
            (ValueType::String, Kind::Bytes(bytes)) => Ok(Value::String(
                String::from_utf8_lossy(bytes).into_owned(),
                time,
            )),
            (ValueType::Vector, _) => self.evaluate_to_instant_vector(node),
            (ValueType::Matrix, Kind::Matrix(select, range)) => {
                self.evaluate_range_selector(select, *range)
            }
            (ValueType::Matrix, Kind::Subquery(sub)) => {
                let Some(grid) = self.subquery_evaluation_steps(sub) else {
                    return Ok(Value::Matrix(Vec::new()));
                };
                self.with_grid(grid).evaluate_to_matrix(&sub.inner)
            }
            _ => Err(EvalError::Invalid("the expression has no value".into())),
        }
    }

    fn scalar_to_matrix(&self, values: &[f64]) -> Value {
        let floats = step_times(self.grid)
            .zip(values)
            .map(|(timestamp, v)| Point {
                timestamp,
                value: *v,
            })
            .collect();
        Value::Matrix(vec![Series {
            floats,
            ..Series::default()
        }])
    }

    fn evaluate_to_matrix(&self, node: &Node) -> Result<Value, EvalError> {
        if node.value_type() == ValueType::Scalar {
            return Ok(self.scalar_to_matrix(&self.evaluate_scalar(node)?));
        }

        // A result series takes twice the memory of the column (one value per step) that it is
        // built from, but each column is freed as soon as it is converted.
        let columns = self
            .collect_result_series(node)?
            .into_vec_keeping_memory_reserved();
        let mut matrix = Vec::with_capacity(columns.len());
        for column in columns {
            let mut series = Series {
                labels: column.labels.clone(),
                ..Series::default()
            };
            if column.histograms.is_empty() {
                series.floats.reserve_exact(column.floats.len());
                let present = (self.steps_with_times(column.steps()))
                    .zip(&column.floats)
                    .filter(|(_, v)| !crate::column::is_missing_value_marker(**v));
                series
                    .floats
                    .extend(present.map(|((_, timestamp), value)| Point {
                        timestamp,
                        value: *value,
                    }));
            }
            for (step, timestamp) in
                (self.steps_with_times(column.steps())).take(column.histograms.len())
            {
                if let Some(histogram) = column.histogram_at(step) {
                    series.histograms.push(HistogramPoint {
                        timestamp,
                        histogram: histogram.clone(),
                    });
                } else if !crate::column::is_missing_value_marker(column.float_at(step)) {
                    series.floats.push(Point {
                        timestamp,
                        value: column.float_at(step),
                    });
                }
            }

            if !series.floats.is_empty() || !series.histograms.is_empty() {
                self.ctx.budget.charge_memory(column.memory_bytes())?;
                matrix.push(series);
            }
        }
        Ok(Value::Matrix(matrix))
    }

    fn evaluate_to_instant_vector(&self, node: &Node) -> Result<Value, EvalError> {
        let columns = self.collect_result_series(node)?;
        let timestamp = self.grid.start;
        let mut samples = Vec::with_capacity(columns.list.len());
        for column in &columns.list {
            let value = match column.value_at(0) {
                None => continue,
                Some(crate::column::Cell::Float(value)) => SampleValue::Float(value),
                Some(crate::column::Cell::Histogram(histogram)) => {
                    SampleValue::Histogram(histogram)
                }
            };
            self.ctx.budget.charge_memory(column.memory_bytes())?;
            samples.push(Sample {
                labels: column.labels.clone(),
                timestamp,
                value,
            });
        }
        Ok(Value::Vector(samples))
    }

    /// Evaluates a vector and drops the metric names that are marked for removal. The columns are
    /// sorted by labels, unless their order is significant.
    fn collect_result_series(&self, node: &Node) -> Result<Columns, EvalError> {
        let mut columns = self.evaluate_and_collect_vector(node)?;
        let mut any_name_dropped = false;
        for column in columns.list.iter_mut().filter(|c| c.drop_name) {
            column.labels = name_removal::without_metadata_labels(&column.labels);
            any_name_dropped = true;
        }

        if node.is_ordered {
            return if any_name_dropped {
                self.merge_equal_label_sets(columns)
            } else {
                Ok(columns)
            };
        }
        columns
            .list
            .sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
        if any_name_dropped
            && columns
                .list
                .windows(2)
                .any(|pair| pair[0].labels == pair[1].labels)
        {
            columns = self.merge_equal_label_sets(columns)?;
        }
        Ok(columns)
    }

    /// Evaluates a vector and collects all its columns.
    pub(crate) fn evaluate_and_collect_vector(&self, node: &Node) -> Result<Columns, EvalError> {
        let steps = self.num_steps();
        self.evaluate_by_shard(
            Some(node),
            |ctx| Columns::new(steps, &ctx.budget),
            |eval, columns| {
                eval.evaluate_vector_to_sink(node, &mut |column| {
                    Ok(columns.push(std::mem::take(column))?)
                })
            },
            |columns, more| {
                columns.append(more);
                Ok(())
            },
        )
    }

    /// Evaluates a vector and collects its columns in their significant order, or else by labels.
    fn evaluate_and_collect_in_order(&self, node: &Node) -> Result<Columns, EvalError> {
        let mut columns = self.evaluate_and_collect_vector(node)?;
        if !node.is_ordered {
            self.sort_by_labels(&mut columns);
        }
        Ok(columns)
    }

    fn sort_by_labels(&self, columns: &mut Columns) {
        // One node may already have removed a dropped name from its columns while another has not.
        self.remove_dropped_names(columns);
        columns
            .list
            .sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
    }

    /// Evaluates a vector and passes its columns to `sink` one at a time.
    pub(crate) fn evaluate_vector_to_sink(
        &self,
        node: &Node,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        self.check_query_time_and_memory_limits()?;
        if let Some(first) = self.first_step_evaluator(node) {
            let steps = self.num_steps();
            return first.dispatch_vector_expression(node, &mut |column| {
                let value = column.float_at(0);
                column.first_step = 0;
                column.floats.clear();
                column.floats.resize(steps, value);
                if let Some(histogram) = column.histograms.first().cloned() {
                    column.histograms.resize(steps, histogram);
                }
                sink(column)
            });
        }
        self.dispatch_vector_expression(node, sink)
    }

    fn dispatch_vector_expression(
        &self,
        node: &Node,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        if let Some(part_index) = node.remote_part {
            return self.emit_remote_subexpression_result(node, part_index, sink);
        }

        match &node.kind {
            Kind::Select(select) => self.evaluate_instant_selector(select, node.span, sink),
            Kind::Call(call) => self.evaluate_vector_function_call(call, node.span, sink),
            Kind::Aggregate(aggregation) => {
                self.evaluate_aggregation_to_sink(aggregation, node.span, sink)
            }
            Kind::Binary(binary) => self.evaluate_binary_operation(binary, node, sink),
            Kind::Plus(inner) => self.evaluate_vector_to_sink(inner, sink),
            Kind::Negate(inner) => {
                self.evaluate_merging_duplicate_label_sets(inner, sink, |sink| {
                    self.evaluate_vector_to_sink(inner, &mut |column| {
                        column.drop_name = true;
                        operators::negate_series_values(column);
                        sink(column)
                    })
                })
            }
            Kind::Number(_)
            | Kind::Text(_)
            | Kind::Bytes(_)
            | Kind::Matrix(..)
            | Kind::Subquery(_) => Err(EvalError::Invalid("expected an instant vector".into())),
        }
    }

    /// Evaluates a scalar to one value per step.
    pub(crate) fn evaluate_scalar(&self, node: &Node) -> Result<Vec<f64>, EvalError> {
        self.check_step_count_and_memory_limits()?;
        if let Some(first) = self.first_step_evaluator(node) {
            return Ok(vec![
                first.dispatch_scalar_expression(node)?[0];
                self.num_steps()
            ]);
        }
        self.dispatch_scalar_expression(node)
    }

    fn dispatch_scalar_expression(&self, node: &Node) -> Result<Vec<f64>, EvalError> {
        Ok(match &node.kind {
            Kind::Number(value) => vec![*value; self.num_steps()],
            Kind::Plus(inner) => self.evaluate_scalar(inner)?,
            Kind::Negate(inner) => {
                let mut values = self.evaluate_scalar(inner)?;
                values.iter_mut().for_each(|v| *v = -*v);
                values
            }
            Kind::Binary(binary) => {
                let mut lhs = self.evaluate_scalar(&binary.lhs)?;
                let rhs = self.evaluate_scalar(&binary.rhs)?;
                operators::apply_binary_op_to_scalars(binary.op, &mut lhs, &rhs)?;
                lhs
            }
            Kind::Call(call) => self.evaluate_scalar_call(call)?,
            _ => return Err(EvalError::Invalid("expected a scalar".into())),
        })
    }
}
