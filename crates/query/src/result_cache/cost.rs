//! Estimates what a cached query would use without the cache, so that the same limits apply.

use model::seam::{QueryBudget, QueryLimits};
use serde::{Deserialize, Serialize};

/// The limits of a query. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct CostLimits {
    pub(crate) samples: u64,
    pub(crate) series: u64,
    pub(crate) memory_bytes: u64,
}

impl From<QueryLimits> for CostLimits {
    fn from(limits: QueryLimits) -> Self {
        Self {
            samples: limits.samples,
            series: limits.series,
            memory_bytes: limits.memory_bytes,
        }
    }
}

impl CostLimits {
    /// Returns the stricter of each limit.
    pub(crate) fn intersect(self, other: Self) -> Self {
        let stricter = |a: u64, b: u64| if a == 0 || b == 0 { a.max(b) } else { a.min(b) };
        Self {
            samples: stricter(self.samples, other.samples),
            series: stricter(self.series, other.series),
            memory_bytes: stricter(self.memory_bytes, other.memory_bytes),
        }
    }

    /// Whether the samples or series that a query reads are limited.
    pub(crate) fn limits_reads(self) -> bool {
        self.samples != 0 || self.series != 0
    }
}

/// The usage of a full evaluation, plus that of the steps which were evaluated since.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    samples: u64,
    series: u64,
    peak_bytes: u64,
    /// The number of steps of the full evaluation.
    steps: u64,
}

impl Cost {
    /// Returns the cost of a query with this many `steps` that was evaluated under `budget`.
    pub(crate) fn of_full_evaluation(steps: usize, budget: &QueryBudget) -> Self {
        let cost = Self {
            steps: steps as u64,
            ..Self::default()
        };
        cost.add_usage_of(budget)
    }

    /// Returns this cost plus that of the steps which were evaluated under `budget`.
    pub(crate) fn add_usage_of(self, budget: &QueryBudget) -> Self {
        Self {
            samples: self.samples.saturating_add(budget.samples_read()),
            series: self.series.saturating_add(budget.series_read()),
            peak_bytes: self.peak_bytes.max(budget.peak_bytes()),
            ..self
        }
    }

    /// Whether a full evaluation of this many `steps` is expected to stay within `limits`.
    pub(crate) fn is_within(self, limits: CostLimits, steps: usize) -> bool {
        let fits = |used: u64, limit: u64| limit == 0 || used <= limit;
        let peak_bytes = self.peak_bytes.saturating_mul(steps as u64) / self.steps.max(1);
        fits(self.samples, limits.samples)
            && fits(self.series, limits.series)
            && fits(peak_bytes, limits.memory_bytes)
    }
}
