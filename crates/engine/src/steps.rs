//! Counts the samples that each step of a query sees. This has a cost, so it is done only on
//! request.

use std::sync::atomic::{AtomicU64, Ordering};

use model::StepGrid;

/// The number of samples that each step of a query sees, for query statistics. Shared by all
/// evaluators of the query.
#[derive(Debug)]
pub struct StepCounts {
    step_grid: StepGrid,
    counts: Vec<(AtomicU64, AtomicU64)>,
}

impl StepCounts {
    /// Creates zero counts for the steps of `grid`.
    pub fn new(grid: StepGrid) -> Self {
        Self {
            step_grid: grid,
            counts: (0..grid.count).map(|_| Default::default()).collect(),
        }
    }

    /// Returns the query's step grid.
    pub fn step_grid(&self) -> StepGrid {
        self.step_grid
    }

    /// Adds `total` samples to `step`, of which `new` were not visible to the previous step. Steps
    /// beyond the grid are ignored.
    pub fn add_samples(&self, step: usize, total: u64, new: u64) {
        if let Some((total_count, new_count)) = self.counts.get(step) {
            total_count.fetch_add(total, Ordering::Relaxed);
            new_count.fetch_add(new, Ordering::Relaxed);
        }
    }

    /// Returns the total and new samples counted so far for each step.
    pub fn sample_counts_by_step(&self) -> Vec<(u64, u64)> {
        let read = |(total, new): &(AtomicU64, AtomicU64)| {
            (total.load(Ordering::Relaxed), new.load(Ordering::Relaxed))
        };
        self.counts.iter().map(read).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::seam::QueryBudget;
    use model::seam::fake::MemorySource;
    use model::{Labels, TenantId};
    use promql::{ParseOptions, parse};

    use super::*;
    use crate::{EvalContext, evaluate_promql_query};

    /// The counts match Prometheus's `IncrementSamplesAtStep` and `IncrementSamplesReadAtStep`
    /// (3.16, `promql/engine.go`).
    #[test]
    fn query_stats_count_samples_per_evaluation_step() {
        let mut source = MemorySource::new();
        let labels = |name: &str, extra: &[(&str, &str)]| {
            let base = [("__name__", name), ("job", "j"), ("instance", "i")];
            Labels::from_pairs(base.iter().chain(extra).copied()).unwrap()
        };
        for minute in 0..4 {
            source.push(&labels("m", &[]), minute * 60_000, 1.0);
            source.push(
                &labels("target_info", &[("version", "1")]),
                minute * 60_000,
                1.0,
            );
        }

        let check = |query: &str, expected: &[(u64, u64)]| {
            let expr = parse(query, &ParseOptions::ALL).unwrap();
            let grid = StepGrid::for_range_query(60_000, 180_000, 60_000);
            let mut ctx = EvalContext::for_range_query(
                TenantId::anonymous(),
                grid.last_step_time(),
                QueryBudget::unlimited(),
            );
            let counts = Arc::new(StepCounts::new(grid));
            ctx.step_counts = Some(Arc::clone(&counts));
            evaluate_promql_query(&expr, grid, &source, &ctx).unwrap();
            assert_eq!(counts.sample_counts_by_step(), expected, "{query}");
        };

        check("m", &[(1, 1), (1, 1), (1, 1)]);
        check("count_over_time(m[2m])", &[(2, 2), (2, 1), (2, 1)]);
        check("absent_over_time(m[2m])", &[(2, 2), (2, 1), (2, 1)]);
        check("absent_over_time(nothing[2m])", &[(0, 0), (0, 0), (0, 0)]);
        check("info(m)", &[(2, 2), (2, 2), (2, 2)]);
    }
}
