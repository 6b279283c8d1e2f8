//! The limits of one query, shared by all tasks that work on it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::ReadVersions;
use crate::{Code, Failure};

const NOT_INLINE: u64 = u64::MAX;
const MAX_QUERY_SAMPLES: &str = "max_query_samples";

/// A query's share of the memory that all queries of a node use.
pub trait MemoryAccount: std::fmt::Debug + Send + Sync {
    /// Grows the query's total usage to `used` bytes. May wait briefly for other queries to free
    /// memory.
    fn grow_memory_usage_to(&self, used: u64) -> Result<(), Failure>;

    /// Reduces the query's total usage to `used` bytes.
    fn shrink_memory_usage_to(&self, used: u64);

    /// Fails if the query must yield its memory to other queries.
    fn fail_if_preempted_for_memory(&self) -> Result<(), Failure>;
}

/// The resource limits of one query. 0 means no limit.
#[derive(Clone, Copy, Debug)]
pub struct QueryLimits {
    /// The maximum memory that the query may use at any time, in bytes.
    pub memory_bytes: u64,
    /// The name of the flag or configuration key that set `memory_bytes`, for error messages.
    pub memory_setting: &'static str,
    /// The maximum number of samples that the query may read.
    pub samples: u64,
    /// The name of the setting that set `samples`, for error messages.
    pub samples_setting: &'static str,
    /// The maximum number of series that the query may read, summed over its selectors.
    pub series: u64,
    /// The name of the setting that set `series`, for error messages.
    pub series_setting: &'static str,
    /// The maximum number of bytes that the query may download from cold storage.
    pub cold_bytes: u64,
    /// Whether the query evaluates a rule, and so takes precedence over other queries on every
    /// node.
    pub is_rule: bool,
}

impl QueryLimits {
    /// Returns the limits of an ad-hoc query that is bounded only by `--query.max-memory`.
    pub fn from_memory_limit(memory_bytes: u64) -> Self {
        Self {
            memory_bytes,
            memory_setting: "--query.max-memory",
            samples: 0,
            samples_setting: MAX_QUERY_SAMPLES,
            series: 0,
            series_setting: "max_query_series",
            cold_bytes: 0,
            is_rule: false,
        }
    }

    /// Whether other nodes must report how many series they read for the query.
    pub fn counts_series(&self) -> bool {
        self.series != 0
    }

    /// Fails if a query that reads this many `series` exceeds its limit.
    pub fn check_series_count(&self, series: u64) -> Result<(), Failure> {
        if self.series == 0 || series <= self.series {
            return Ok(());
        }
        let message = format!(
            "query would load too many series into memory in query execution: limit {} ({})",
            self.series, self.series_setting
        );
        Err(Failure::new(Code::TooMany, message))
    }

    fn check_sample_count(&self, samples: u64) -> Result<(), Failure> {
        if self.samples == 0 || samples <= self.samples {
            return Ok(());
        }
        // These are Prometheus's messages for `--query.max-samples` and for its cost limits.
        let problem = match self.samples_setting {
            MAX_QUERY_SAMPLES => "processing would load too many samples into memory",
            _ => "would read too many samples",
        };
        let message = format!(
            "query {problem} in query execution: limit {} ({})",
            self.samples, self.samples_setting
        );
        Err(Failure::new(Code::TooMany, message))
    }
}

/// How much a query has read.
#[derive(Clone, Copy, Debug)]
pub struct ReadCounts {
    samples: u64,
    series: u64,
}

/// Enforces cancellation, the deadline (signalled by the owner of a timer) and the memory limit of
/// one query, wherever it runs. It is shared by all parts of the query and is cheap to check.
#[derive(Debug)]
pub struct QueryBudget {
    stopped: AtomicBool,
    timed_out: AtomicBool,
    used_bytes: AtomicU64,
    peak_bytes: AtomicU64,
    limits: QueryLimits,
    account: Option<Arc<dyn MemoryAccount>>,
    samples: AtomicU64,
    series: AtomicU64,
    received_bytes: AtomicU64,
    cold_requests: AtomicU64,
    cold_bytes: AtomicU64,
    has_waited_for_cold_storage: AtomicBool,
    read_versions: Mutex<ReadVersions>,
    /// The work, measured in samples read, that the query may still do on the shared thread in
    /// [`QueryBudget::try_run_on_shared_thread`]; [`NOT_INLINE`] outside that call.
    inline_allowance: AtomicU64,
    yield_hook: fn(usize),
}

impl QueryBudget {
    /// Creates a budget with a memory limit of `limit_bytes` (0 = no limit).
    pub fn new(limit_bytes: u64) -> Arc<Self> {
        Self::new_with_yield_hook(QueryLimits::from_memory_limit(limit_bytes), None, |_| ())
    }

    /// Creates a budget that takes its memory from `account`. Every check calls `yield_hook` with
    /// the number of series just processed, so that the query's thread can let other work run.
    pub fn new_with_yield_hook(
        limits: QueryLimits,
        account: Option<Arc<dyn MemoryAccount>>,
        yield_hook: fn(usize),
    ) -> Arc<Self> {
        Arc::new(Self {
            yield_hook,
            stopped: AtomicBool::new(false),
            timed_out: AtomicBool::new(false),
            used_bytes: AtomicU64::new(0),
            peak_bytes: AtomicU64::new(0),
            limits,
            account,
            samples: AtomicU64::new(0),
            series: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            cold_requests: AtomicU64::new(0),
            cold_bytes: AtomicU64::new(0),
            has_waited_for_cold_storage: AtomicBool::new(false),
            read_versions: Mutex::default(),
            inline_allowance: AtomicU64::new(NOT_INLINE),
        })
    }

    /// Creates a query budget without limits.
    pub fn unlimited() -> Arc<Self> {
        Self::new(0)
    }

    /// Stops the query at its next check, because the caller disconnected or an operator cancelled
    /// it.
    pub fn cancel(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Stops the query at its next check because its deadline passed.
    pub fn mark_timed_out(&self) {
        self.timed_out.store(true, Ordering::Relaxed);
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Fails if the query was cancelled, timed out, was preempted or has read too much.
    /// Call it every few thousand samples, without holding a lock that writers need.
    #[inline]
    pub fn check_cancellation_and_limits(&self) -> Result<(), Failure> {
        self.check_cancellation_and_limits_after_series(1)
    }

    /// Fails if the query should stop, like [`Self::check_cancellation_and_limits`], for a caller
    /// that has just processed `series` series at once.
    pub fn check_cancellation_and_limits_after_series(&self, series: usize) -> Result<(), Failure> {
        if !self.stopped.load(Ordering::Relaxed) {
            self.account
                .iter()
                .try_for_each(|account| account.fail_if_preempted_for_memory())?;
            self.check_read_limits()?;
            (self.yield_hook)(series);
            return Ok(());
        }
        if self.timed_out.load(Ordering::Relaxed) {
            return Err(Failure::new(
                Code::Timeout,
                "query timed out in expression evaluation",
            ));
        }
        Err(Failure::new(
            Code::Cancelled,
            "query was canceled in expression evaluation",
        ))
    }

    /// Fails if the query may not download `planned` more bytes from cold storage.
    pub fn check_cold_bytes(&self, planned: u64) -> Result<(), Failure> {
        let limit = self.limits.cold_bytes;
        if limit == 0 || self.cold_reads().1 + planned <= limit {
            return Ok(());
        }
        let message = format!(
            "query would download too much data from cold storage: limit {limit} bytes (max_query_cold_bytes)"
        );
        Err(Failure::new(Code::TooMany, message))
    }

    /// Fails if the query has read more than its limits allow.
    pub fn check_read_limits(&self) -> Result<(), Failure> {
        self.check_cold_bytes(0)?;
        self.limits.check_sample_count(self.samples_read())?;
        self.limits.check_series_count(self.series_read())
    }

    /// Returns how much the query has read so far, for [`Self::restore_read_counts`].
    pub fn read_counts(&self) -> ReadCounts {
        ReadCounts {
            samples: self.samples_read(),
            series: self.series_read(),
        }
    }

    /// Forgets what was read since `counts` were taken, because it is about to be read again.
    pub fn restore_read_counts(&self, counts: ReadCounts) {
        self.samples.store(counts.samples, Ordering::Relaxed);
        self.series.store(counts.series, Ordering::Relaxed);
    }

    /// Tries to run `work` inline, that is, on a shared thread where it must neither block nor
    /// [exceed](Self::charge_shared_thread_work) `allowance`. Returns `None` if it would; the work
    /// must then be restarted on another thread.
    pub fn try_run_on_shared_thread<T>(
        &self,
        allowance: u64,
        work: impl FnOnce() -> T,
    ) -> Option<T> {
        let counts = self.read_counts();
        self.inline_allowance.store(allowance, Ordering::Relaxed);
        let result = work();
        if self.inline_allowance.swap(NOT_INLINE, Ordering::Relaxed) == 0 {
            self.restore_read_counts(counts);
            return None;
        }
        Some(result)
    }

    /// Whether the query is running inside [`Self::try_run_on_shared_thread`].
    #[inline]
    pub fn is_on_shared_thread(&self) -> bool {
        self.inline_allowance.load(Ordering::Relaxed) != NOT_INLINE
    }

    /// Deducts upcoming work, equivalent to reading `samples` samples, from the allowance of
    /// [`Self::try_run_on_shared_thread`]. Fails only inside that call, once the allowance is used
    /// up.
    #[inline]
    pub fn charge_shared_thread_work(&self, samples: u64) -> Result<(), Failure> {
        if !self.is_on_shared_thread() {
            return Ok(());
        }
        let remaining = self
            .inline_allowance
            .load(Ordering::Relaxed)
            .saturating_sub(samples);
        self.inline_allowance.store(remaining, Ordering::Relaxed);
        if remaining == 0 {
            Err(Failure::new(
                Code::Cancelled,
                "query is too large to run inline",
            ))
        } else {
            Ok(())
        }
    }

    /// Declares an upcoming wait for a lock or the disk, or work of unknown size. Fails only inside
    /// [`Self::try_run_on_shared_thread`], where neither is allowed.
    pub fn fail_if_blocking_is_forbidden(&self) -> Result<(), Failure> {
        self.charge_shared_thread_work(u64::MAX)
    }

    /// Charges `bytes` of memory to the query. Fails if the budget is exhausted.
    pub fn charge_memory(&self, bytes: u64) -> Result<(), Failure> {
        let used = self.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.peak_bytes.fetch_max(used, Ordering::Relaxed);

        let QueryLimits {
            memory_bytes: limit,
            memory_setting: setting,
            ..
        } = self.limits;
        if limit != 0 && used > limit {
            return Err(Failure::new(
                Code::TooMany,
                format!(
                    "query processing would load too much data into memory: limit {limit} bytes ({setting})"
                ),
            ));
        }
        self.account
            .iter()
            .try_for_each(|account| account.grow_memory_usage_to(used))
    }

    /// Releases `bytes` of memory charged earlier.
    pub fn release_memory(&self, bytes: u64) {
        self.used_bytes.fetch_sub(
            bytes.min(self.used_bytes.load(Ordering::Relaxed)),
            Ordering::Relaxed,
        );
        if let Some(account) = &self.account {
            account.shrink_memory_usage_to(self.used_bytes());
        }
    }

    /// Returns the memory that the query currently uses, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Adds `samples` to the query's statistics. They are counted once, by the code that reads them
    /// from a source.
    pub fn count_samples(&self, samples: u64) {
        self.samples.fetch_add(samples, Ordering::Relaxed);
    }

    /// Returns the number of samples read so far.
    pub fn samples_read(&self) -> u64 {
        self.samples.load(Ordering::Relaxed)
    }

    /// Adds `series` to the number of series that the query has read.
    pub fn count_series(&self, series: u64) {
        self.series.fetch_add(series, Ordering::Relaxed);
    }

    /// Returns the number of series read so far.
    pub fn series_read(&self) -> u64 {
        self.series.load(Ordering::Relaxed)
    }

    /// Counts `bytes` as received from other nodes, for the query's statistics.
    pub fn count_received_bytes(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of bytes received from other nodes so far.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Records that the query begins to wait for cold storage.
    pub fn mark_waiting_for_cold_storage(&self) {
        self.has_waited_for_cold_storage
            .store(true, Ordering::Relaxed);
    }

    /// Returns whether the query waits for cold storage, or has done so.
    pub fn has_waited_for_cold_storage(&self) -> bool {
        self.has_waited_for_cold_storage.load(Ordering::Relaxed)
    }

    /// Counts `requests` to cold storage that returned `bytes`, for the query's statistics.
    pub fn count_cold_reads(&self, requests: u64, bytes: u64) {
        self.cold_requests.fetch_add(requests, Ordering::Relaxed);
        self.cold_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of requests to cold storage so far, and the bytes that they returned.
    pub fn cold_reads(&self) -> (u64, u64) {
        let requests = self.cold_requests.load(Ordering::Relaxed);
        (requests, self.cold_bytes.load(Ordering::Relaxed))
    }

    /// Locks the versions of the shards that the query has read.
    pub fn read_versions(&self) -> MutexGuard<'_, ReadVersions> {
        self.read_versions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the query records the versions that it reads, so that its result can be cached.
    pub fn records_versions(&self) -> bool {
        *self.read_versions() != ReadVersions::NotRecorded
    }

    /// Starts recording the versions that the query reads, and forgets those recorded so far.
    pub fn start_recording_versions(&self) {
        *self.read_versions() = ReadVersions::Known(Vec::new());
    }

    /// Returns the query's resource limits.
    pub fn limits(&self) -> QueryLimits {
        self.limits
    }

    /// Returns the peak memory usage in bytes.
    pub fn peak_bytes(&self) -> u64 {
        self.peak_bytes.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_work_on_a_shared_thread_is_rolled_back_if_it_is_too_large_or_blocks() {
        let budget = QueryBudget::unlimited();
        let read = |samples| {
            budget.count_samples(samples);
            budget.charge_shared_thread_work(samples).is_ok()
        };
        assert_eq!(
            budget.try_run_on_shared_thread(10, || read(4) && read(5)),
            Some(true)
        );
        assert_eq!(
            budget.try_run_on_shared_thread(10, || read(4) && read(6)),
            None
        );
        assert_eq!(
            budget.try_run_on_shared_thread(10, || (
                budget.fail_if_blocking_is_forbidden().is_ok(),
                read(0)
            )),
            None
        );
        assert_eq!(budget.samples_read(), 9);
        assert!(read(1 << 40) && budget.fail_if_blocking_is_forbidden().is_ok());
    }
}
