//! Compute threads for queries: they yield to writes, and a query gets more of them while cores are
//! free.
//!
//! Helper threads are started for one piece of work and end with it. No query queues behind the
//! parts of another, and when every core has a query, each query has one thread.

use std::cell::Cell;
use std::num::NonZero;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use model::seam::{QueryBudget, QueryLimits};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::throttle;
use crate::memory::Account;

/// How long an idle compute thread is kept. This exceeds the refresh intervals of dashboards and
/// rules, since starting a thread takes longer than a small query.
const KEEP_ALIVE: Duration = Duration::from_secs(150);

/// The amount added to the niceness of query threads. When one competes with a thread that handles
/// writes, it gets a tenth of the core.
const NICENESS: i32 = 10;

/// Evaluation recurses once for each level of an expression, and the deepest that the parser accepts
/// needs more than the default of 2 MiB. Only the pages that are used take memory.
const STACK_SIZE: usize = 16 << 20;

/// The scheduling priority of the thread that evaluates a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Priority {
    /// A lower thread priority than that of writes, for ad-hoc queries.
    Low,
    /// The same thread priority as that of writes, for rules, whose alerts must not wait for
    /// dashboards.
    Normal,
}

/// The pool of low-priority compute threads: a runtime of which only the blocking threads are used.
/// There is one pool per priority, because a thread cannot regain a priority that it gave up.
/// Helper threads inherit the priority.
static LOW_PRIORITY_POOL: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    build_thread_pool("query", || {
        if let Err(error) = rustix::process::nice(NICENESS) {
            tracing::debug!(%error, "failed to lower the priority of a query thread");
        }
    })
});
static NORMAL_PRIORITY_POOL: LazyLock<std::io::Result<Runtime>> =
    LazyLock::new(|| build_thread_pool("rule", || ()));

static USES_POOLS: AtomicBool = AtomicBool::new(true);

/// Runs all further queries of the process on the blocking threads of their caller's runtime, and
/// without helper threads. A simulation needs this to decide when they run.
pub fn compute_on_runtime_of_caller() {
    USES_POOLS.store(false, Ordering::Relaxed);
    FREE_CORES.store(0, Ordering::Relaxed);
}

fn build_thread_pool(name: &str, on_start: fn()) -> std::io::Result<Runtime> {
    // The thread limit is effectively unlimited, since query permits already bound the number of
    // threads. Work that waited for a thread while holding a permit could deadlock.
    Builder::new_current_thread()
        .thread_name(name)
        .thread_stack_size(STACK_SIZE)
        .max_blocking_threads(1 << 16)
        .thread_keep_alive(KEEP_ALIVE)
        .on_thread_start(on_start)
        .build()
}

/// Runs `work` on a low-priority compute thread, with access to the caller's async runtime.
pub fn spawn_compute_task<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    spawn_compute_task_with_priority(Priority::Low, work)
}

pub(crate) fn spawn_compute_task_with_priority<T: Send + 'static>(
    priority: Priority,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let caller = Handle::current();
    let pool = match priority {
        Priority::Low => &*LOW_PRIORITY_POOL,
        Priority::Normal => &*NORMAL_PRIORITY_POOL,
    };
    let pool = (pool.as_ref().ok()).filter(|_| USES_POOLS.load(Ordering::Relaxed));
    let pool = pool.map_or(&caller, Runtime::handle).clone();

    let allowance = model::regex::current_allowance();
    pool.spawn_blocking(move || {
        let _runtime_guard = caller.enter();
        let _computing = ComputeGuard::mark_current_thread_as_compute_thread();
        model::regex::with_allowance(allowance, work)
    })
}

/// Starts encoding a small portion of a response on a query thread, with at most two such tasks per
/// core. `work` must be short, since all large responses wait for it.
pub async fn spawn_response_encoding_task<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(2 * *CORES));
    // Acquiring the permit cannot fail, because the semaphore is never closed.
    let permit = PERMITS.acquire().await;
    spawn_compute_task(move || {
        let _permit = permit;
        work()
    })
}

/// Yields the core if the thread's time slice is over. Work that does not check a `QueryBudget`
/// must call this at least every 0.1 ms. Does nothing outside compute threads.
pub fn yield_if_time_slice_expired() {
    count_series_and_yield_cpu_if_due(SERIES_PER_CLOCK_CHECK);
}

/// Marks the current thread as a compute thread with time slices, until dropped.
struct ComputeGuard;

impl ComputeGuard {
    fn mark_current_thread_as_compute_thread() -> Self {
        begin_time_slice(Duration::ZERO);
        Self
    }
}

impl Drop for ComputeGuard {
    fn drop(&mut self) {
        SLICE_END.set(None);
    }
}

/// How long a compute thread runs before it yields its core. The slice is short because, regardless
/// of niceness, the kernel often lets a thread run for milliseconds before it switches, and a write
/// wakes half a dozen threads one after the other.
const TIME_SLICE: Duration = Duration::from_micros(200);
/// The number of series that a compute thread processes between two checks of whether its time
/// slice is over.
const SERIES_PER_CLOCK_CHECK: usize = 16;

thread_local! {
    /// When the time slice of this thread ends. `None` outside compute threads.
    static SLICE_END: Cell<Option<Instant>> = const { Cell::new(None) };
    static SERIES_SINCE_CLOCK_CHECK: Cell<usize> = const { Cell::new(0) };
}

/// Creates a query budget whose checks make compute threads yield at the end of their time slice.
pub(crate) fn new_cpu_yielding_query_budget(
    limits: QueryLimits,
    account: Arc<Account>,
) -> Arc<QueryBudget> {
    QueryBudget::new_with_yield_hook(limits, Some(account), count_series_and_yield_cpu_if_due)
}

/// Whether the caller runs on a compute thread, and so may block.
pub(crate) fn is_compute_thread() -> bool {
    SLICE_END.get().is_some()
}

fn count_series_and_yield_cpu_if_due(series: usize) {
    SERIES_SINCE_CLOCK_CHECK.set(SERIES_SINCE_CLOCK_CHECK.get() + series);
    if SERIES_SINCE_CLOCK_CHECK.get() < SERIES_PER_CLOCK_CHECK {
        return;
    }

    SERIES_SINCE_CLOCK_CHECK.set(0);
    let now = Instant::now();
    if SLICE_END.get().is_some_and(|end| end <= now) {
        std::thread::yield_now();
        let waited = now.elapsed();
        throttle::wait_for_cpu_quota(next_time_slice_length(waited));
        begin_time_slice(waited);
    }
}

/// Returns the length of the thread's next time slice. It grows with the time that the thread
/// `waited` for the core, so that processes that never yield do not starve queries.
fn next_time_slice_length(waited: Duration) -> Duration {
    TIME_SLICE.max(waited / 8)
}

fn begin_time_slice(waited: Duration) {
    SLICE_END.set(Some(Instant::now() + next_time_slice_length(waited)));
}

static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

/// Returns the number of cores that this process may use.
pub(crate) fn core_count() -> usize {
    *CORES
}

/// The number of this process's cores on which no query computes. Negative while there are more
/// queries than cores.
static FREE_CORES: LazyLock<AtomicIsize> = LazyLock::new(|| AtomicIsize::new(CORES.cast_signed()));

/// The reservation of one CPU core for a query thread, released on drop.
struct CoreClaim<'c>(&'c AtomicIsize);

impl<'c> CoreClaim<'c> {
    fn claim_core(free: &'c AtomicIsize) -> Self {
        free.fetch_sub(1, Ordering::Relaxed);
        Self(free)
    }

    fn try_claim_free_core(free: &'c AtomicIsize) -> Option<Self> {
        let taken = free.try_update(Ordering::Relaxed, Ordering::Relaxed, |free| {
            (free > 0).then(|| free - 1)
        });
        taken.ok().map(|_| Self(free))
    }
}

impl Drop for CoreClaim<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Moves this thread to another CPU if it runs on `busy_cpu`. Some kernels pack the threads of a
/// nearly idle machine onto a few CPUs, and spread them only after most queries have ended.
fn move_thread_off_busy_cpu(busy_cpu: usize) -> rustix::io::Result<()> {
    if rustix::thread::sched_getcpu() != busy_cpu {
        return Ok(());
    }
    let allowed = rustix::thread::sched_getaffinity(None)?;
    let mut others = allowed;
    others.unset(busy_cpu);
    rustix::thread::sched_setaffinity(None, &others)?;
    rustix::thread::sched_setaffinity(None, &allowed)
}

/// Runs `work` on each of `items`, until it returns false. Processing starts on the calling thread.
/// `work` can request helper threads by calling the callback that it gets as its second argument.
pub(crate) fn for_each_parallel<T: Sync>(items: &[T], work: impl Fn(&T, &dyn Fn()) -> bool + Sync) {
    for_each_on_free_cores(&FREE_CORES, items, work);
}

fn for_each_on_free_cores<T: Sync>(
    free_cores: &AtomicIsize,
    items: &[T],
    work: impl Fn(&T, &dyn Fn()) -> bool + Sync,
) {
    let next = AtomicUsize::new(0);
    let process_next = |more_threads: &dyn Fn()| {
        let item = items.get(next.fetch_add(1, Ordering::Relaxed));
        let should_continue = item.is_some_and(|item| work(item, more_threads));
        if !should_continue {
            next.store(items.len(), Ordering::Relaxed);
        }
        should_continue
    };

    // Helper threads need the async runtime to read replicas on other nodes.
    let runtime = Handle::try_current().ok();
    let run_helper = &|_core: CoreClaim<'_>, busy: usize| {
        if let Err(error) = move_thread_off_busy_cpu(busy) {
            tracing::debug!(%error, "failed to move a helper thread to another CPU");
        }
        let _runtime_guard = runtime.as_ref().map(Handle::enter);
        let _computing = ComputeGuard::mark_current_thread_as_compute_thread();
        while free_cores.load(Ordering::Relaxed) >= 0 && process_next(&|| ()) {}
    };

    let _own_core = CoreClaim::claim_core(free_cores);
    std::thread::scope(|scope| {
        let helpers_started = Cell::new(false);
        let more_threads = || {
            if helpers_started.replace(true) {
                return;
            }

            let remaining = items.len().saturating_sub(next.load(Ordering::Relaxed));
            for core in
                std::iter::from_fn(|| CoreClaim::try_claim_free_core(free_cores)).take(remaining)
            {
                let helper = std::thread::Builder::new().name("query-helper".into());
                let helper = helper.stack_size(STACK_SIZE);
                let current_cpu = rustix::thread::sched_getcpu();
                if let Err(error) =
                    helper.spawn_scoped(scope, move || run_helper(core, current_cpu))
                {
                    tracing::debug!(%error, "failed to start a helper thread for a query");
                    break;
                }
                // Yield, so that a helper thread that was scheduled on this CPU can run and move
                // itself to another CPU.
                std::thread::yield_now();
            }
        };
        while process_next(&more_threads) {}
    });
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;

    use parking_lot::Mutex;

    use super::*;

    /// Processes eight items, of which the first `together` wait for each other, and returns the
    /// number of threads used.
    fn count_threads_used_for_parallel_work(
        cores: isize,
        is_large: bool,
        together: usize,
    ) -> usize {
        let free = AtomicIsize::new(cores);
        let barrier = Barrier::new(together);
        let done = Mutex::new(Vec::new());
        for_each_on_free_cores(&free, &[0, 1, 2, 3, 4, 5, 6, 7], |item, more_threads| {
            if is_large {
                more_threads();
            }
            if *item < together {
                barrier.wait();
            }
            done.lock().push((*item, std::thread::current().id()));
            true
        });

        assert_eq!((free.into_inner(), done.lock().len()), (cores, 8));
        let (items, threads): (HashSet<_>, HashSet<_>) = done.into_inner().into_iter().unzip();
        assert_eq!(items.len(), 8);
        threads.len()
    }

    #[tokio::test(start_paused = true)]
    async fn only_compute_threads_yield_when_their_time_slice_is_over() {
        let remaining = || {
            QueryBudget::new_with_yield_hook(
                QueryLimits::from_memory_limit(0),
                None,
                count_series_and_yield_cpu_if_due,
            )
            .check_cancellation_and_limits_after_series(SERIES_PER_CLOCK_CHECK)
            .unwrap();
            SLICE_END.get().map(|end| end - Instant::now())
        };
        assert_eq!(remaining(), None);

        let computing = ComputeGuard::mark_current_thread_as_compute_thread();
        begin_time_slice(Duration::from_millis(80));
        assert_eq!(remaining(), Some(Duration::from_millis(10)));
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(remaining(), Some(TIME_SLICE));
        drop(computing);
        assert_eq!(remaining(), None);
    }

    #[test]
    fn cpu_affinity_is_restored_after_moving_off_a_cpu() {
        let allowed = rustix::thread::sched_getaffinity(None).unwrap();
        // Moving the thread fails if the process may use only one CPU.
        assert_eq!(
            move_thread_off_busy_cpu(rustix::thread::sched_getcpu()).is_ok(),
            allowed.count() > 1
        );
        assert_eq!(rustix::thread::sched_getaffinity(None).unwrap(), allowed);
    }

    #[test]
    fn large_query_work_uses_all_free_cores_and_small_work_uses_one() {
        assert_eq!(count_threads_used_for_parallel_work(3, true, 3), 3);
        assert_eq!(count_threads_used_for_parallel_work(64, true, 8), 8);
        assert_eq!(count_threads_used_for_parallel_work(3, false, 1), 1);
        assert_eq!(count_threads_used_for_parallel_work(-2, true, 1), 1);
    }
}
