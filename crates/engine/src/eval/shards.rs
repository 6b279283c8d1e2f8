//! Evaluation shard by shard, which the source may run in parallel: any part that can be pushed down to a
//! node (`distribute`) can be pushed to a thread, with bit-identical results.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use super::{Evaluator, SelectOptions, TypeLabels};
use crate::annotations::Annotations;
use crate::{EvalContext, EvalError};

/// Samples that take several times as long as it takes to start a thread.
const WORTH_THREADS: u64 = 8_192;

/// What one thread made of the shards that it took.
struct Share<T> {
    made: T,
    notes: RefCell<Annotations>,
    /// Work so far, in samples.
    work: Cell<u64>,
    error: Option<EvalError>,
}

impl Evaluator<'_> {
    /// Has `fill` add what the series give to something `new`. If `splits`, that is done for each shard of the source, into as
    /// many values as there were threads, which `join` makes one.
    pub(super) fn by_shard<T: Send>(
        &self,
        splits: impl FnOnce() -> bool,
        new: impl Fn(&EvalContext) -> T + Sync,
        fill: impl Fn(&Evaluator<'_>, &mut T) -> Result<(), EvalError> + Sync,
        join: impl Fn(&mut T, T) -> Result<(), EvalError>,
    ) -> Result<T, EvalError> {
        let splits = !self.reading.is_split && !self.ctx.budget.is_in_place() && splits();
        let shares = if splits { self.shares(&new, &fill)? } else { Vec::new() };
        let mut made = shares.into_iter().map(|share| {
            self.note(|notes| notes.merge(share.notes.into_inner()));
            share.made
        });
        let Some(mut all) = made.next() else {
            let mut all = new(self.ctx);
            let reading = SelectOptions { is_split: self.reading.is_split || splits, ..self.reading };
            fill(&Evaluator { reading, ..*self }, &mut all)?;
            return Ok(all);
        };
        made.try_for_each(|more| join(&mut all, more))?;
        Ok(all)
    }

    /// None where the source has no shards, or one of them has an error of evaluation: which error there is, if any, only all
    /// series together tell.
    #[inline(never)]
    fn shares<T: Send>(
        &self,
        new: &(impl Fn(&EvalContext) -> T + Sync),
        fill: &(impl Fn(&Evaluator<'_>, &mut T) -> Result<(), EvalError> + Sync),
    ) -> Result<Vec<Share<T>>, EvalError> {
        let (ctx, grid, types) = (self.ctx, self.grid, self.types.get());
        let idle = Mutex::new(Vec::new());
        let idle = || idle.lock().unwrap_or_else(PoisonError::into_inner);
        let has_types = AtomicBool::new(false);
        self.source.each_shard(&|source, more_threads| {
            let taken = idle().pop();
            let mut share = taken.unwrap_or_else(|| Share {
                made: new(ctx),
                notes: RefCell::default(),
                work: Cell::new(0),
                error: None,
            });
            let progress = |samples: u64| {
                if share.work.replace(share.work.get() + samples) >= WORTH_THREADS {
                    more_threads();
                }
            };
            let (found, types, notes) = (&RefCell::default(), &Cell::new(types), &share.notes);
            let reading = SelectOptions { labels: None, progress: Some(&progress), is_split: true };
            let eval = Evaluator { source, ctx, notes, grid, found, is_part: true, types, reading };
            share.error = share.error.or_else(|| fill(&eval, &mut share.made).err());
            has_types.fetch_or(types.get() == TypeLabels::Seen, Ordering::Relaxed);
            let goes_on = share.error.is_none();
            idle().push(share);
            goes_on
        });
        let mut shares = std::mem::take(&mut *idle());
        match shares.iter_mut().find_map(|share| share.error.take()) {
            None => Ok(shares),
            Some(error) if has_types.into_inner() => {
                self.types.set(TypeLabels::Seen);
                Err(error)
            }
            // Each thread has its own groups and pages: one alone may get along.
            Some(EvalError::Source(failure)) if failure.code == model::Code::TooMany && shares.len() > 1 => {
                Ok(Vec::new())
            }
            Some(error @ EvalError::Source(_)) => Err(error),
            Some(_) => Ok(Vec::new()),
        }
    }
}
