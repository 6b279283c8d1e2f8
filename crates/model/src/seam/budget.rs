//! The limits of one query, shared by all tasks that work on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::{Code, Failure};

const NOT_IN_PLACE: u64 = u64::MAX;

/// A query's part of the memory that all queries of a node share.
pub trait MemoryAccount: std::fmt::Debug + Send + Sync {
    /// The query is about to use `used` bytes in all. May wait briefly, while other queries free theirs.
    fn grow_to(&self, used: u64) -> Result<(), Failure>;

    /// It uses only `used` bytes now.
    fn shrink_to(&self, used: u64);

    /// Fails when it has to yield its memory to others.
    fn check(&self) -> Result<(), Failure>;
}

/// What one query may use. 0 is no limit.
#[derive(Clone, Copy, Debug)]
pub struct QueryLimits {
    /// Memory at a time.
    pub memory_bytes: u64,
    /// The flag or key that set `memory_bytes`.
    pub memory_setting: &'static str,
    /// Samples that it reads.
    pub samples: u64,
    /// It evaluates a rule, and so takes precedence over other queries on every node.
    pub is_rule: bool,
}

impl QueryLimits {
    /// Of an ad-hoc query under `--query.max-memory` alone.
    pub fn of_memory(memory_bytes: u64) -> Self {
        Self { memory_bytes, memory_setting: "--query.max-memory", samples: 0, is_rule: false }
    }
}

/// What bounds one query wherever it runs: cancellation, deadline (set by whoever owns a timer) and memory.
/// Shared by all parts of a query; cheap to check.
#[derive(Debug)]
pub struct QueryBudget {
    stopped: AtomicBool,
    timed_out: AtomicBool,
    used_bytes: AtomicU64,
    peak_bytes: AtomicU64,
    limits: QueryLimits,
    account: Option<Arc<dyn MemoryAccount>>,
    samples: AtomicU64,
    received_bytes: AtomicU64,
    /// The work that may still be done in place, or [`NOT_IN_PLACE`].
    allowance: AtomicU64,
    give_way: fn(usize),
}

impl QueryBudget {
    /// A budget of `limit_bytes` (0 = no limit).
    pub fn new(limit_bytes: u64) -> Arc<Self> {
        Self::cooperative(QueryLimits::of_memory(limit_bytes), None, |_| ())
    }

    /// A budget that takes its memory from `account`. Every check calls `give_way` with the number of series that it follows: there
    /// the query's thread may let others run.
    pub fn cooperative(
        limits: QueryLimits,
        account: Option<Arc<dyn MemoryAccount>>,
        give_way: fn(usize),
    ) -> Arc<Self> {
        Arc::new(Self {
            give_way,
            stopped: AtomicBool::new(false),
            timed_out: AtomicBool::new(false),
            used_bytes: AtomicU64::new(0),
            peak_bytes: AtomicU64::new(0),
            limits,
            account,
            samples: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            allowance: AtomicU64::new(NOT_IN_PLACE),
        })
    }

    /// A budget without limits.
    pub fn unlimited() -> Arc<Self> {
        Self::new(0)
    }

    /// Stops the query at its next check: the caller went away, or an operator cancelled it.
    pub fn cancel(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Stops the query at its next check because its deadline passed.
    pub fn time_out(&self) {
        self.timed_out.store(true, Ordering::Relaxed);
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Fails when the query should stop. To be called every few thousand samples, with no lock that writers need.
    #[inline]
    pub fn check(&self) -> Result<(), Failure> {
        self.check_after(1)
    }

    /// The same after work on so many `series` at once.
    pub fn check_after(&self, series: usize) -> Result<(), Failure> {
        if !self.stopped.load(Ordering::Relaxed) {
            self.account.iter().try_for_each(|account| account.check())?;
            self.check_samples()?;
            (self.give_way)(series);
            return Ok(());
        }
        if self.timed_out.load(Ordering::Relaxed) {
            return Err(Failure::new(Code::Timeout, "query timed out in expression evaluation"));
        }
        Err(Failure::new(Code::Cancelled, "query was canceled in expression evaluation"))
    }

    /// Fails when the query has read more samples than it may.
    pub fn check_samples(&self) -> Result<(), Failure> {
        let limit = self.limits.samples;
        if limit != 0 && self.samples() > limit {
            let message = format!(
                "query processing would load too many samples into memory in query execution: limit {limit} (max_query_samples)"
            );
            return Err(Failure::new(Code::TooMany, message));
        }
        Ok(())
    }

    /// Tries `work` in place: on a thread that others need, where it may neither wait nor [spend](Self::spend) `allowance`. `None`
    /// where it came to either; it is then to be done anew elsewhere.
    pub fn in_place<T>(&self, allowance: u64, work: impl FnOnce() -> T) -> Option<T> {
        let samples = self.samples();
        self.allowance.store(allowance, Ordering::Relaxed);
        let done = work();
        if self.allowance.swap(NOT_IN_PLACE, Ordering::Relaxed) == 0 {
            self.samples.store(samples, Ordering::Relaxed);
            return None;
        }
        Some(done)
    }

    /// Whether this is inside [`Self::in_place`].
    #[inline]
    pub fn is_in_place(&self) -> bool {
        self.allowance.load(Ordering::Relaxed) != NOT_IN_PLACE
    }

    /// Announces as much work as so many `samples` are. Fails only in place.
    #[inline]
    pub fn spend(&self, samples: u64) -> Result<(), Failure> {
        if !self.is_in_place() {
            return Ok(());
        }
        let left = self.allowance.load(Ordering::Relaxed).saturating_sub(samples);
        self.allowance.store(left, Ordering::Relaxed);
        if left == 0 {
            Err(Failure::new(Code::Cancelled, "query is too large to run inline"))
        } else {
            Ok(())
        }
    }

    /// Announces a wait for a lock or the disk, or work of unknown size. Fails only in place.
    pub fn may_wait(&self) -> Result<(), Failure> {
        self.spend(u64::MAX)
    }

    /// Takes `bytes` of memory, or fails when the budget is used up.
    pub fn charge(&self, bytes: u64) -> Result<(), Failure> {
        let used = self.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.peak_bytes.fetch_max(used, Ordering::Relaxed);
        let QueryLimits { memory_bytes: limit, memory_setting: setting, .. } = self.limits;
        if limit != 0 && used > limit {
            return Err(Failure::new(
                Code::TooMany,
                format!(
                    "query processing would load too much data into memory: limit {limit} bytes ({setting})"
                ),
            ));
        }
        self.account.iter().try_for_each(|account| account.grow_to(used))
    }

    /// Gives `bytes` back.
    pub fn release(&self, bytes: u64) {
        self.used_bytes.fetch_sub(bytes.min(self.used_bytes.load(Ordering::Relaxed)), Ordering::Relaxed);
        if let Some(account) = &self.account {
            account.shrink_to(self.used_bytes());
        }
    }

    /// The memory in use, bytes.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Counts `samples` as touched, for the query's statistics: done once, by who reads them of a source.
    pub fn count_samples(&self, samples: u64) {
        self.samples.fetch_add(samples, Ordering::Relaxed);
    }

    /// Samples touched so far.
    pub fn samples(&self) -> u64 {
        self.samples.load(Ordering::Relaxed)
    }

    /// Counts `bytes` as received from other nodes, for the query's statistics.
    pub fn count_received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Bytes received from other nodes so far.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// What it may use.
    pub fn limits(&self) -> QueryLimits {
        self.limits
    }

    /// The most memory that was in use at a time, bytes.
    pub fn peak_bytes(&self) -> u64 {
        self.peak_bytes.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_in_place_that_is_too_large_or_waits_leaves_no_trace() {
        let budget = QueryBudget::unlimited();
        let read = |samples| {
            budget.count_samples(samples);
            budget.spend(samples).is_ok()
        };
        assert_eq!(budget.in_place(10, || read(4) && read(5)), Some(true));
        assert_eq!(budget.in_place(10, || read(4) && read(6)), None);
        assert_eq!(budget.in_place(10, || (budget.may_wait().is_ok(), read(0))), None);
        assert_eq!(budget.samples(), 9);
        assert!(read(1 << 40) && budget.may_wait().is_ok());
    }
}
