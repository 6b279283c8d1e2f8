//! Budget checks within a single series or group, whose work (steps times samples per step) can
//! take hours.

use model::Failure;
use model::seam::QueryBudget;

/// Counts the samples that a loop processes, and checks the budget periodically.
pub(super) struct Meter<'b> {
    budget: &'b QueryBudget,
    samples_since_check: usize,
}

impl<'b> Meter<'b> {
    const SAMPLES_PER_CHECK: usize = 1 << 14;
    /// An estimate that converts samples to series, the unit in which the budget counts work.
    const SAMPLES_PER_SERIES: usize = 1 << 10;

    pub(super) fn new(budget: &'b QueryBudget) -> Self {
        Self { budget, samples_since_check: 0 }
    }

    /// Records upcoming work on `samples` samples. Fails if the budget stops the query.
    #[inline(always)]
    pub(super) fn record_work(&mut self, samples: usize) -> Result<(), Failure> {
        self.samples_since_check += samples;
        if self.samples_since_check < Self::SAMPLES_PER_CHECK {
            return Ok(());
        }
        self.budget
            .check_after_series(std::mem::take(&mut self.samples_since_check) / Self::SAMPLES_PER_SERIES)
    }
}
