//! Periodic checks of the query budget while a single series or group is evaluated, because that
//! work alone (steps times samples per step) can take hours.

use model::Failure;
use model::seam::QueryBudget;

/// Counts the samples that a loop processes, and checks the budget periodically.
pub(super) struct Meter<'b> {
    budget: &'b QueryBudget,
    samples_since_check: usize,
}

impl<'b> Meter<'b> {
    const SAMPLES_PER_CHECK: usize = 1 << 14;
    /// The assumed number of samples per series. The query budget counts work in series, so sample
    /// counts are divided by this.
    const SAMPLES_PER_SERIES: usize = 1 << 10;

    pub(super) fn new(budget: &'b QueryBudget) -> Self {
        Self {
            budget,
            samples_since_check: 0,
        }
    }

    /// Records that `samples` samples are about to be processed. Fails if the query budget stops
    /// the query.
    #[inline(always)]
    pub(super) fn count_samples_and_check_budget(&mut self, samples: usize) -> Result<(), Failure> {
        self.samples_since_check += samples;
        if self.samples_since_check < Self::SAMPLES_PER_CHECK {
            return Ok(());
        }
        self.budget.check_cancellation_and_limits_after_series(
            std::mem::take(&mut self.samples_since_check) / Self::SAMPLES_PER_SERIES,
        )
    }
}
