//! Compute threads for queries: they yield to writes, and a query gets more of them while cores are free.
//!
//! Helper threads are started for one piece of work and end with it. No query queues behind the parts of another, and when
//! every core has a query, each query has one thread.

use std::cell::Cell;
use std::num::NonZero;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use model::seam::{QueryBudget, QueryLimits};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::throttle;
use crate::memory::Account;

/// How long an idle thread is kept. It exceeds the intervals of dashboards and rules, since
/// starting a thread takes longer than a small query.
const KEEP_ALIVE: Duration = Duration::from_secs(150);

/// Added to the niceness of query threads: beside a thread that writes, each gets a tenth of a core.
const NICENESS: i32 = 10;

/// The scheduling priority of an evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Priority {
    /// Lower priority than writes, for ad-hoc queries.
    Low,
    /// The same priority as writes, for rules, whose alerts must not wait for dashboards.
    Normal,
}

/// Runtimes of which only the blocking threads are used. There is one per priority, because a thread cannot regain a priority that
/// it gave up. Helper threads inherit it.
static LOW: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    build_thread_pool("query", || {
        if let Err(error) = rustix::process::nice(NICENESS) {
            tracing::debug!(%error, "failed to lower the priority of a query thread");
        }
    })
});
static NORMAL: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| build_thread_pool("rule", || ()));

fn build_thread_pool(name: &str, on_start: fn()) -> std::io::Result<Runtime> {
    // Permits bound the threads; work that waited for a thread while holding a permit could deadlock.
    Builder::new_current_thread()
        .thread_name(name)
        .max_blocking_threads(1 << 16)
        .thread_keep_alive(KEEP_ALIVE)
        .on_thread_start(on_start)
        .build()
}

/// Runs `work` on a query thread, inside the caller's runtime.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn_with_priority(Priority::Low, work)
}

pub(crate) fn spawn_with_priority<T: Send + 'static>(
    priority: Priority,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let caller = Handle::current();
    let pool = match priority {
        Priority::Low => &*LOW,
        Priority::Normal => &*NORMAL,
    };
    let pool = pool.as_ref().map_or(&caller, Runtime::handle).clone();

    pool.spawn_blocking(move || {
        let _runtime_guard = caller.enter();
        let _computing = ComputeGuard::begin();
        work()
    })
}

/// Starts encoding a few pieces of a response on a query thread, with at most two such tasks per
/// core. `work` must be short, since all large responses wait for it.
pub async fn spawn_encoding<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(2 * *CORES));
    // The semaphore is never closed.
    let permit = PERMITS.acquire().await;
    spawn(move || {
        let _permit = permit;
        work()
    })
}

/// Yields the core if the thread's time slice is over. Work without a budget must call this at
/// least every 0.1 ms. Does nothing outside compute threads.
pub fn yield_if_slice_expired() {
    count_series_and_yield(SERIES_PER_CLOCK_CHECK);
}

/// Marks the current thread as a compute thread with time slices, until dropped.
struct ComputeGuard;

impl ComputeGuard {
    fn begin() -> Self {
        begin_slice(Duration::ZERO);
        Self
    }
}

impl Drop for ComputeGuard {
    fn drop(&mut self) {
        SLICE_END.set(None);
    }
}

/// How long a thread computes before it offers its core to others. Regardless of niceness, the
/// kernel often lets it finish a slice of milliseconds first, and a write wakes half a dozen
/// threads one after the other.
const SLICE: Duration = Duration::from_micros(200);
/// The number of series between two checks of the clock.
const SERIES_PER_CLOCK_CHECK: usize = 16;

thread_local! {
    /// When the time slice of this thread ends. `None` outside compute threads.
    static SLICE_END: Cell<Option<Instant>> = const { Cell::new(None) };
    static SERIES_SINCE_CLOCK_CHECK: Cell<usize> = const { Cell::new(0) };
}

/// Creates a query budget whose checks make compute threads yield at the end of their time slice.
pub(crate) fn cooperative_budget(limits: QueryLimits, account: Arc<Account>) -> Arc<QueryBudget> {
    QueryBudget::new_cooperative(limits, Some(account), count_series_and_yield)
}

/// Whether the caller runs on a compute thread, and so may block.
pub(crate) fn is_compute_thread() -> bool {
    SLICE_END.get().is_some()
}

fn count_series_and_yield(series: usize) {
    SERIES_SINCE_CLOCK_CHECK.set(SERIES_SINCE_CLOCK_CHECK.get() + series);
    if SERIES_SINCE_CLOCK_CHECK.get() < SERIES_PER_CLOCK_CHECK {
        return;
    }

    SERIES_SINCE_CLOCK_CHECK.set(0);
    let now = Instant::now();
    if SLICE_END.get().is_some_and(|end| end <= now) {
        std::thread::yield_now();
        let waited = now.elapsed();
        throttle::wait_for_slice(next_slice_length(waited));
        begin_slice(waited);
    }
}

/// Returns the length of the next time slice. It grows with the wait, so that processes that never
/// yield do not starve queries.
fn next_slice_length(waited: Duration) -> Duration {
    SLICE.max(waited / 8)
}

fn begin_slice(waited: Duration) {
    SLICE_END.set(Some(Instant::now() + next_slice_length(waited)));
}

static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

/// The number of this process's cores on which no query computes. Negative while there are more
/// queries than cores.
static FREE_CORES: LazyLock<AtomicIsize> = LazyLock::new(|| AtomicIsize::new(CORES.cast_signed()));

/// A claim on one core, released on drop.
struct CoreClaim<'c>(&'c AtomicIsize);

impl<'c> CoreClaim<'c> {
    fn claim(free: &'c AtomicIsize) -> Self {
        free.fetch_sub(1, Ordering::Relaxed);
        Self(free)
    }

    fn try_claim_free(free: &'c AtomicIsize) -> Option<Self> {
        let taken =
            free.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |free| (free > 0).then(|| free - 1));
        taken.ok().map(|_| Self(free))
    }
}

impl Drop for CoreClaim<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Moves this thread to another processor, if it runs on `busy`. Kernels that pack the threads of a nearly idle machine on few
/// processors spread them later than most queries end.
fn leave_cpu(busy: usize) -> rustix::io::Result<()> {
    if rustix::thread::sched_getcpu() != busy {
        return Ok(());
    }
    let allowed = rustix::thread::sched_getaffinity(None)?;
    let mut others = allowed;
    others.unset(busy);
    rustix::thread::sched_setaffinity(None, &others)?;
    rustix::thread::sched_setaffinity(None, &allowed)
}

/// Runs `work` on each of `items` until it returns false. It starts on this thread, and helper
/// threads join once `work` calls its second argument.
pub(crate) fn for_each_parallel<T: Sync>(items: &[T], work: impl Fn(&T, &dyn Fn()) -> bool + Sync) {
    for_each_on_cores(&FREE_CORES, items, work);
}

fn for_each_on_cores<T: Sync>(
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

    // Helpers need the runtime to read replicas on other nodes.
    let runtime = Handle::try_current().ok();
    let run_helper = &|_core: CoreClaim<'_>, busy: usize| {
        if let Err(error) = leave_cpu(busy) {
            tracing::debug!(%error, "failed to move a helper thread to another CPU");
        }
        let _runtime_guard = runtime.as_ref().map(Handle::enter);
        let _computing = ComputeGuard::begin();
        while free_cores.load(Ordering::Relaxed) >= 0 && process_next(&|| ()) {}
    };

    let _own_core = CoreClaim::claim(free_cores);
    std::thread::scope(|scope| {
        let helpers_started = Cell::new(false);
        let more_threads = || {
            if helpers_started.replace(true) {
                return;
            }

            let remaining = items.len().saturating_sub(next.load(Ordering::Relaxed));
            for core in std::iter::from_fn(|| CoreClaim::try_claim_free(free_cores)).take(remaining) {
                let helper = std::thread::Builder::new().name("query-helper".into());
                let current_cpu = rustix::thread::sched_getcpu();
                if let Err(error) = helper.spawn_scoped(scope, move || run_helper(core, current_cpu)) {
                    tracing::debug!(%error, "failed to start a helper thread for a query");
                    break;
                }
                // Lets a helper that was scheduled on this processor run, so that it moves to
                // another.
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
    fn count_threads_used(cores: isize, is_large: bool, together: usize) -> usize {
        let free = AtomicIsize::new(cores);
        let barrier = Barrier::new(together);
        let done = Mutex::new(Vec::new());
        for_each_on_cores(&free, &[0, 1, 2, 3, 4, 5, 6, 7], |item, more_threads| {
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
    async fn only_compute_threads_yield_when_their_slice_is_over() {
        let remaining = || {
            QueryBudget::new_cooperative(QueryLimits::from_memory_limit(0), None, count_series_and_yield)
                .check_after_series(SERIES_PER_CLOCK_CHECK)
                .unwrap();
            SLICE_END.get().map(|end| end - Instant::now())
        };
        assert_eq!(remaining(), None);

        let computing = ComputeGuard::begin();
        begin_slice(Duration::from_millis(80));
        assert_eq!(remaining(), Some(Duration::from_millis(10)));
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(remaining(), Some(SLICE));
        drop(computing);
        assert_eq!(remaining(), None);
    }

    #[test]
    fn a_helper_may_run_anywhere_after_it_left_a_processor() {
        let allowed = rustix::thread::sched_getaffinity(None).unwrap();
        // With a single processor there is no other to move to.
        assert_eq!(leave_cpu(rustix::thread::sched_getcpu()).is_ok(), allowed.count() > 1);
        assert_eq!(rustix::thread::sched_getaffinity(None).unwrap(), allowed);
    }

    #[test]
    fn large_work_takes_the_free_cores_and_small_work_one() {
        assert_eq!(count_threads_used(3, true, 3), 3);
        assert_eq!(count_threads_used(64, true, 8), 8);
        assert_eq!(count_threads_used(3, false, 1), 1);
        assert_eq!(count_threads_used(-2, true, 1), 1);
    }
}
