//! The memory for the series of all targets.
//!
//! The scraper keeps every series that a target exposes, whether or not storage accepts it, so the
//! limits of storage do not bound that memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The memory that the scrape caches of a process share. Clones share it too.
#[derive(Clone, Debug)]
pub struct SeriesBudget {
    limit: u64,
    used: Arc<AtomicU64>,
}

impl SeriesBudget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: u64) -> Self {
        let used = Arc::default();
        Self { limit, used }
    }

    /// Returns the bytes that the caches hold.
    pub fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    pub(crate) fn new_share(&self) -> BudgetShare {
        let budget = self.clone();
        BudgetShare { budget, bytes: 0 }
    }
}

impl Default for SeriesBudget {
    /// Creates a budget without a limit.
    fn default() -> Self {
        Self::new(u64::MAX)
    }
}

/// What one cache holds of the budget, until it is dropped.
#[derive(Default)]
pub(crate) struct BudgetShare {
    budget: SeriesBudget,
    bytes: u64,
}

impl BudgetShare {
    /// Takes `bytes` more. Returns whether the budget had them.
    pub(crate) fn try_grow(&mut self, bytes: u64) -> bool {
        let SeriesBudget { limit, used } = &self.budget;
        let add = |used: u64| Some(used + bytes).filter(|used| used <= limit);
        let has_room = (used.try_update(Ordering::Relaxed, Ordering::Relaxed, add)).is_ok();
        self.bytes += u64::from(has_room) * bytes;
        has_room
    }

    /// Returns everything above `bytes` to the budget.
    pub(crate) fn shrink_to(&mut self, bytes: u64) {
        let freed = self.bytes.saturating_sub(bytes);
        self.budget.used.fetch_sub(freed, Ordering::Relaxed);
        self.bytes -= freed;
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}
