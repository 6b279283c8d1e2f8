//! Evaluates a query shard by shard, in parallel if the storage supports that. Any query part that
//! can be pushed down to a node (see `distribute`) can also run on a separate thread, with
//! bit-identical results.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use model::seam::Division;

use super::{Evaluator, SelectOptions, TypeLabels};
use crate::annotations::Annotations;
use crate::distribute::shardable::can_evaluate_expr_per_shard;
use crate::plan::Node;
use crate::{EvalContext, EvalError};

/// The number of samples that a query thread processes before more threads are requested.
/// Processing them takes several times as long as starting a thread.
const MIN_WORK_FOR_MORE_THREADS: u64 = 8_192;

/// The query result that one thread has accumulated over the shards that it evaluated.
struct ThreadResult<T> {
    value: T,
    annotations: RefCell<Annotations>,
    /// The work that the thread has done so far, measured in samples.
    work: Cell<u64>,
    error: Option<EvalError>,
}

impl Evaluator<'_> {
    /// Accumulates the series of a query into one value: `new` creates an accumulator, and `fill`
    /// adds the series to it.
    ///
    /// If `input`, the expression that `fill` evaluates, can be split, `fill` runs once per storage
    /// shard or part of one, with one accumulator per thread, and `merge` combines the accumulators.
    pub(super) fn evaluate_by_shard<T: Send>(
        &self,
        input: Option<&Node>,
        new: impl Fn(&EvalContext) -> T + Sync,
        fill: impl Fn(&Evaluator<'_>, &mut T) -> Result<(), EvalError> + Sync,
        merge: impl Fn(&mut T, T) -> Result<(), EvalError>,
    ) -> Result<T, EvalError> {
        let may_split =
            !self.select_options.sharding_attempted && !self.ctx.budget.is_on_shared_thread();
        let has_one_select = self.ctx.restriction.alternatives().len() <= 1;
        let counts = self.ctx.budget.read_counts();
        let thread_results = match input
            .filter(|node| may_split && can_evaluate_expr_per_shard(node))
        {
            // Such an expression has one selector, and never compares the labels of two series.
            Some(node) if self.can_omit_labels(node) && has_one_select => {
                self.accumulate_shards_in_parallel(Division::BySeries, &new, &fill)?
            }
            Some(_) => self.accumulate_shards_in_parallel(Division::ByPlacementKey, &new, &fill)?,
            None => None,
        };
        let was_split = thread_results.is_some();
        let mut values = thread_results.into_iter().flatten().map(|result| {
            self.with_annotations(|annotations| annotations.merge(result.annotations.into_inner()));
            result.value
        });

        let Some(mut merged) = values.next() else {
            if was_split {
                self.ctx.budget.restore_read_counts(counts);
            }
            let mut merged = new(self.ctx);
            let select_options = SelectOptions {
                sharding_attempted: self.select_options.sharding_attempted || was_split,
                ..self.select_options
            };
            fill(
                &Evaluator {
                    select_options,
                    ..*self
                },
                &mut merged,
            )?;
            return Ok(merged);
        };
        values.try_for_each(|more| merge(&mut merged, more))?;
        Ok(merged)
    }

    /// Runs `fill` on the storage shards in parallel, to add their series to one accumulator per
    /// thread, and returns these.
    ///
    /// Returns `None` if the storage does not divide its series. Returns an empty list, so that the
    /// caller evaluates all series in one pass, if a shard has an evaluation error. Only all series
    /// together determine which error there is, if any.
    #[inline(never)]
    fn accumulate_shards_in_parallel<T: Send>(
        &self,
        division: Division,
        new: &(impl Fn(&EvalContext) -> T + Sync),
        fill: &(impl Fn(&Evaluator<'_>, &mut T) -> Result<(), EvalError> + Sync),
    ) -> Result<Option<Vec<ThreadResult<T>>>, EvalError> {
        let ctx = self.ctx;
        let grid = self.grid;
        let labels = self.select_options.labels;
        let type_labels = self.type_labels.get();
        let idle = Mutex::new(Vec::new());
        let idle = || idle.lock().unwrap_or_else(PoisonError::into_inner);
        let saw_type_labels = AtomicBool::new(false);

        let is_divided = self
            .source
            .try_for_each_shard(division, &|source, more_threads| {
                let reused = idle().pop();
                let mut result = reused.unwrap_or_else(|| ThreadResult {
                    value: new(ctx),
                    annotations: RefCell::default(),
                    work: Cell::new(0),
                    error: None,
                });

                let progress = |samples: u64| {
                    if result.work.replace(result.work.get() + samples) >= MIN_WORK_FOR_MORE_THREADS
                    {
                        more_threads();
                    }
                };

                let remote_results = &RefCell::default();
                let type_labels = &Cell::new(type_labels);
                let annotations = &result.annotations;
                let select_options = SelectOptions {
                    labels,
                    progress: Some(&progress),
                    sharding_attempted: true,
                };
                let eval = Evaluator {
                    source,
                    ctx,
                    annotations,
                    grid,
                    remote_results,
                    sees_only_series_subset: true,
                    type_labels,
                    select_options,
                };
                result.error = result
                    .error
                    .or_else(|| fill(&eval, &mut result.value).err());
                saw_type_labels.fetch_or(type_labels.get() == TypeLabels::Seen, Ordering::Relaxed);

                let should_continue = result.error.is_none();
                idle().push(result);
                should_continue
            });

        let mut results = std::mem::take(&mut *idle());
        match results.iter_mut().find_map(|result| result.error.take()) {
            None => Ok(is_divided.then_some(results)),
            Some(error) if saw_type_labels.into_inner() => {
                self.type_labels.set(TypeLabels::Seen);
                Err(error)
            }
            // The query exceeded its memory limit. Each thread holds its own aggregation groups and
            // storage pages, so a retry on a single thread may still fit.
            Some(EvalError::Source(failure))
                if failure.code == model::Code::TooMany && results.len() > 1 =>
            {
                Ok(Some(Vec::new()))
            }
            Some(error @ EvalError::Source(_)) => Err(error),
            Some(_) => Ok(Some(Vec::new())),
        }
    }
}
