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

/// How long a thread waits for more work: longer than dashboards and rules pause, since a small query takes less than its start.
const KEEP_ALIVE: Duration = Duration::from_secs(150);

/// Added to the niceness of query threads: beside a thread that writes, each gets a tenth of a core.
const NICENESS: i32 = 10;

/// The scheduling priority of an evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Priority {
    /// Below that of writes: ad-hoc queries.
    Low,
    /// That of writes: rules, whose alerts must not wait for dashboards.
    Normal,
}

/// Runtimes of which only the blocking threads are used. There is one per priority, because a thread cannot regain a priority that
/// it gave up. Helper threads inherit it.
static LOW: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    pool("query", || {
        if let Err(error) = rustix::process::nice(NICENESS) {
            tracing::debug!(%error, "failed to lower the priority of a query thread");
        }
    })
});
static NORMAL: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| pool("rule", || ()));

fn pool(name: &str, on_start: fn()) -> std::io::Result<Runtime> {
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
    spawn_at(Priority::Low, work)
}

pub(crate) fn spawn_at<T: Send + 'static>(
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
        let _inside = caller.enter();
        let _computing = Computing::begin();
        work()
    })
}

/// Begins to make a few pieces of an answer on one of these threads: for each core at most two do. `work` must be short, since all
/// large answers wait for it.
pub async fn begin_encoding<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    static PLACES: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(2 * *CORES));
    // It is never closed.
    let place = PLACES.acquire().await;
    spawn(move || {
        let _place = place;
        work()
    })
}

/// To be called by work without a budget at least every 0.1 ms; does nothing on other threads.
pub fn give_way_after_piece() {
    give_way(SERIES_PER_LOOK);
}

/// This thread computes in slices until this is dropped.
struct Computing;

impl Computing {
    fn begin() -> Self {
        begin_slice(Duration::ZERO);
        Self
    }
}

impl Drop for Computing {
    fn drop(&mut self) {
        SLICE_END.set(None);
    }
}

/// How long a thread computes before it offers its core to others. However nice it is, the kernel often lets it finish a slice of
/// milliseconds first, and a write wakes half a dozen threads one after the other.
const SLICE: Duration = Duration::from_micros(200);
/// Series for each look at the clock.
const SERIES_PER_LOOK: usize = 16;

thread_local! {
    /// When the slice of this thread ends; never of one that is not for computing.
    static SLICE_END: Cell<Option<Instant>> = const { Cell::new(None) };
    static SERIES_SINCE_LOOK: Cell<usize> = const { Cell::new(0) };
}

/// A budget at whose checks these threads give way.
pub(crate) fn budget(limits: QueryLimits, account: Arc<Account>) -> Arc<QueryBudget> {
    QueryBudget::cooperative(limits, Some(account), give_way)
}

/// Whether the caller is on one of these threads, which may block.
pub(crate) fn is_computing() -> bool {
    SLICE_END.get().is_some()
}

fn give_way(series: usize) {
    SERIES_SINCE_LOOK.set(SERIES_SINCE_LOOK.get() + series);
    if SERIES_SINCE_LOOK.get() < SERIES_PER_LOOK {
        return;
    }
    SERIES_SINCE_LOOK.set(0);
    let now = Instant::now();
    if SLICE_END.get().is_some_and(|end| end <= now) {
        std::thread::yield_now();
        let waited = now.elapsed();
        throttle::wait_for_slice(slice_after(waited));
        begin_slice(waited);
    }
}

/// After a long wait comes a long slice, so that programs that never give way do not starve queries.
fn slice_after(waited: Duration) -> Duration {
    SLICE.max(waited / 8)
}

fn begin_slice(waited: Duration) {
    SLICE_END.set(Some(Instant::now() + slice_after(waited)));
}

static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

/// Cores of this process on which no query computes; negative while there are more queries.
static FREE_CORES: LazyLock<AtomicIsize> = LazyLock::new(|| AtomicIsize::new(CORES.cast_signed()));

/// A core that is in use, until this is dropped.
struct Core<'c>(&'c AtomicIsize);

impl<'c> Core<'c> {
    fn take(free: &'c AtomicIsize) -> Self {
        free.fetch_sub(1, Ordering::Relaxed);
        Self(free)
    }

    fn take_free(free: &'c AtomicIsize) -> Option<Self> {
        let taken =
            free.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |free| (free > 0).then(|| free - 1));
        taken.ok().map(|_| Self(free))
    }
}

impl Drop for Core<'_> {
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

/// Does `work` on each of `items` until it says false: on this thread, and on more from when it calls what it is given.
pub(crate) fn each<T: Sync>(items: &[T], work: impl Fn(&T, &dyn Fn()) -> bool + Sync) {
    each_on(&FREE_CORES, items, work);
}

fn each_on<T: Sync>(free: &AtomicIsize, items: &[T], work: impl Fn(&T, &dyn Fn()) -> bool + Sync) {
    let next = AtomicUsize::new(0);
    let one = |more_threads: &dyn Fn()| {
        let item = items.get(next.fetch_add(1, Ordering::Relaxed));
        let goes_on = item.is_some_and(|item| work(item, more_threads));
        if !goes_on {
            next.store(items.len(), Ordering::Relaxed);
        }
        goes_on
    };
    // Replicas on other nodes are read by way of the runtime.
    let runtime = Handle::try_current().ok();
    let help = &|_core: Core<'_>, busy: usize| {
        if let Err(error) = leave_cpu(busy) {
            tracing::debug!(%error, "failed to move a helper thread to another CPU");
        }
        let _inside = runtime.as_ref().map(Handle::enter);
        let _computing = Computing::begin();
        while free.load(Ordering::Relaxed) >= 0 && one(&|| ()) {}
    };
    let _own = Core::take(free);
    std::thread::scope(|scope| {
        let asked = Cell::new(false);
        let more_threads = || {
            if asked.replace(true) {
                return;
            }
            let left = items.len().saturating_sub(next.load(Ordering::Relaxed));
            for core in std::iter::from_fn(|| Core::take_free(free)).take(left) {
                let helper = std::thread::Builder::new().name("query-helper".into());
                let own = rustix::thread::sched_getcpu();
                if let Err(error) = helper.spawn_scoped(scope, move || help(core, own)) {
                    tracing::debug!(%error, "failed to start a helper thread for a query");
                    break;
                }
                // One that was put on this processor leaves it as soon as it runs.
                std::thread::yield_now();
            }
        };
        while one(&more_threads) {}
    });
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;

    use parking_lot::Mutex;

    use super::*;

    /// On how many threads eight items are done, of which the first `together` wait for each other.
    fn threads(cores: isize, is_large: bool, together: usize) -> usize {
        let (free, meeting, done) = (AtomicIsize::new(cores), Barrier::new(together), Mutex::new(Vec::new()));
        each_on(&free, &[0, 1, 2, 3, 4, 5, 6, 7], |item, more_threads| {
            if is_large {
                more_threads();
            }
            if *item < together {
                meeting.wait();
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
    async fn only_threads_for_computing_give_way_when_their_slice_is_over() {
        let left = || {
            QueryBudget::cooperative(QueryLimits::of_memory(0), None, give_way)
                .check_after(SERIES_PER_LOOK)
                .unwrap();
            SLICE_END.get().map(|end| end - Instant::now())
        };
        assert_eq!(left(), None);
        let computing = Computing::begin();
        begin_slice(Duration::from_millis(80));
        assert_eq!(left(), Some(Duration::from_millis(10)));
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(left(), Some(SLICE));
        drop(computing);
        assert_eq!(left(), None);
    }

    #[test]
    fn a_helper_may_run_anywhere_after_it_left_a_processor() {
        let allowed = rustix::thread::sched_getaffinity(None).unwrap();
        // With a single one there is no other to go to.
        assert_eq!(leave_cpu(rustix::thread::sched_getcpu()).is_ok(), allowed.count() > 1);
        assert_eq!(rustix::thread::sched_getaffinity(None).unwrap(), allowed);
    }

    #[test]
    fn large_work_takes_the_free_cores_and_small_work_one() {
        assert_eq!(threads(3, true, 3), 3);
        assert_eq!(threads(64, true, 8), 8);
        assert_eq!(threads(3, false, 1), 1);
        assert_eq!(threads(-2, true, 1), 1);
    }
}
