//! Checks of the budget inside one series or group: steps times the samples that each looks at may take hours.

use model::Failure;
use model::seam::QueryBudget;

/// Counts the samples that a loop looks at.
pub(super) struct Meter<'b> {
    budget: &'b QueryBudget,
    unchecked: usize,
}

impl<'b> Meter<'b> {
    const SAMPLES_PER_CHECK: usize = 1 << 14;
    /// The budget counts work in series; an estimate.
    const SAMPLES_PER_SERIES: usize = 1 << 10;

    pub(super) fn new(budget: &'b QueryBudget) -> Self {
        Self { budget, unchecked: 0 }
    }

    /// Announces work on so many `samples`. Fails when the query is to stop.
    #[inline(always)]
    pub(super) fn add(&mut self, samples: usize) -> Result<(), Failure> {
        self.unchecked += samples;
        if self.unchecked < Self::SAMPLES_PER_CHECK {
            return Ok(());
        }
        self.budget.check_after(std::mem::take(&mut self.unchecked) / Self::SAMPLES_PER_SERIES)
    }
}
