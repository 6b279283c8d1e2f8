//! The priority of threads for computing: they are nice, and those that compute for long are in the idle scheduling class, where a
//! watchdog keeps them from starving.
//!
//! Linux wakes a thread on an idle processor if there is one, and counts those as idle that run only this class. Beside threads that
//! are merely nice, those of a write queue up on one processor while queries have the others.
//!
//! On a machine that others keep busy the class gets next to nothing, and its threads may hold a lock that writes wait for. So
//! it is used only where the process may take a thread out of it again (`RLIMIT_NICE` or `CAP_SYS_NICE`).

use std::cell::RefCell;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use rustix::thread::{Pid, gettid};

/// How much nicer than the rest of the process threads for computing are: beside one that writes, each gets a tenth of a core.
const NICENESS: i32 = 10;
/// How often the watchdog looks; a thread starves for at most twice as long. Short bursts of other work are not to count.
const LOOK: Duration = Duration::from_millis(50);
/// What a nice thread gets between two looks beside a busy one.
const ENOUGH: Duration = Duration::from_millis(5);
/// Threads that starve again within so many looks are on a machine that stays busy.
const SOON: u32 = 4;
/// The most looks for which the class is not used then.
const LONGEST_PAUSE: u32 = 64;

static WATCHDOG: LazyLock<Option<Arc<Watchdog>>> = LazyLock::new(|| {
    let explain = |error: &io::Error| {
        tracing::info!(%error, "long queries are only nice to writes: the idle scheduling class is not used");
    };
    Watchdog::start().inspect_err(explain).ok()
});

thread_local! {
    /// This thread, while it is watched.
    static OWN: RefCell<Option<Arc<Watched>>> = const { RefCell::new(None) };
}

/// How often threads starved in the class; `None` where it is not used. The first call starts the watchdog, and must come from a
/// thread of the process's own priority.
pub(crate) fn starvations() -> Option<Counter> {
    WATCHDOG.as_ref().map(|watchdog| watchdog.starvations.clone())
}

/// Lowers the priority of this thread and of those that it starts, for good.
pub(crate) fn be_nice() -> io::Result<()> {
    keep_disk_priority(rustix::process::nice(NICENESS)?)
}

/// To be called after each slice of computing, with this thread's `cpu` time: puts it into the class unless the machine is busy. Says
/// whether it is in it.
pub(crate) fn enter_idle_class(cpu: Duration) -> bool {
    WATCHDOG.as_ref().is_some_and(|watchdog| OWN.with_borrow_mut(|own| watchdog.enter(own, cpu)))
}

/// Takes this thread out of the idle scheduling class, in which long queries compute, until it has computed for another slice.
/// To be called before anything that may start a thread, which would inherit the class with nobody to watch it.
pub fn leave_idle_class() {
    if let (Some(own), Some(watchdog)) = (OWN.take(), &*WATCHDOG) {
        watchdog.leave(&own);
    }
}

/// A thread that computes for long.
struct Watched {
    id: Pid,
    is_idle: AtomicBool,
    /// Its CPU time at the end of its last slice, µs.
    cpu_us: AtomicU64,
    /// That figure at the last look; 0 before the first.
    seen_us: AtomicU64,
}

impl Watched {
    fn set_idle(&self, is_idle: bool) {
        self.is_idle.store(is_idle, Ordering::Relaxed);
        if let Err(error) = set_class(self.id, is_idle) {
            tracing::debug!(%error, is_idle, "a thread of a query keeps its scheduling class");
        }
    }

    /// Whether it runs or waits for a processor, and not for the disk, a lock or another node. True where `/proc` does not tell.
    fn is_runnable(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/self/task/{}/stat", self.id.as_raw_pid()));
        stat.ok().is_none_or(|stat| stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('R')))
    }
}

#[derive(Default)]
struct Watchdog {
    /// Never locked by a thread in the class, which could keep the watchdog waiting.
    threads: Mutex<Vec<Arc<Watched>>>,
    first_thread: Condvar,
    is_paused: AtomicBool,
    starvations: Counter,
}

impl Watchdog {
    /// Fails where a thread cannot be taken out of the class.
    fn start() -> io::Result<Arc<Self>> {
        probe()?;
        let watchdog = Arc::new(Self::default());
        let shared = Arc::clone(&watchdog);
        std::thread::Builder::new().name("query-watchdog".into()).spawn(move || watchdog.watch())?;
        Ok(shared)
    }

    #[allow(clippy::disallowed_methods, reason = "starving is the absence of events")]
    fn watch(&self) {
        let (mut pause, mut good_looks) = (0, 0u32);
        loop {
            self.first_thread.wait_while(&mut self.threads.lock(), |threads| threads.is_empty());
            std::thread::sleep(LOOK);
            if !starves(&self.progress()) {
                good_looks = good_looks.saturating_add(1);
                continue;
            }
            self.starvations.inc();
            pause = next_pause(pause, std::mem::take(&mut good_looks));
            // Again and again: a thread may have been on its way into the class.
            for _ in 0..pause {
                self.pause();
                std::thread::sleep(LOOK);
            }
            self.is_paused.store(false, Ordering::Relaxed);
        }
    }

    fn enter(&self, own: &mut Option<Arc<Watched>>, cpu: Duration) -> bool {
        let own = own.get_or_insert_with(|| {
            let own = Arc::new(Watched {
                id: gettid(),
                is_idle: false.into(),
                cpu_us: 0.into(),
                seen_us: 0.into(),
            });
            self.threads.lock().push(Arc::clone(&own));
            self.first_thread.notify_one();
            own
        });
        own.cpu_us.store(u64::try_from(cpu.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        let may = !self.is_paused.load(Ordering::Relaxed);
        if may != own.is_idle.load(Ordering::Relaxed) {
            own.set_idle(may);
        }
        may
    }

    fn leave(&self, own: &Arc<Watched>) {
        own.set_idle(false);
        self.threads.lock().retain(|other| !Arc::ptr_eq(other, own));
    }

    /// The CPU time since the last call of each thread that was watched then and wants a processor now.
    fn progress(&self) -> Vec<Duration> {
        let threads = self.threads.lock().clone();
        let progress = |thread: &Arc<Watched>| {
            let now = thread.cpu_us.load(Ordering::Relaxed);
            let before = thread.seen_us.swap(now, Ordering::Relaxed);
            let progress = Duration::from_micros(now.saturating_sub(before));
            (before > 0 && (progress >= ENOUGH || thread.is_runnable())).then_some(progress)
        };
        threads.iter().filter_map(progress).collect()
    }

    /// Takes all threads out of the class: any that stayed would starve beside the others.
    fn pause(&self) {
        self.is_paused.store(true, Ordering::Relaxed);
        // Under the lock, so that none has ended and left its id to another thread.
        self.threads.lock().iter().for_each(|thread| thread.set_idle(false));
    }
}

/// The pause that follows one of `last` looks, where threads starve after `good_looks`.
fn next_pause(last: u32, good_looks: u32) -> u32 {
    if good_looks < SOON { (2 * last).clamp(1, LONGEST_PAUSE) } else { 1 }
}

/// Whether one of the threads with this `progress` got nothing, or all together less than a nice one would.
fn starves(progress: &[Duration]) -> bool {
    !progress.is_empty() && (progress.contains(&Duration::ZERO) || progress.iter().sum::<Duration>() < ENOUGH)
}

/// Tries the way into the class and back on a thread that waits meanwhile, and that nobody waits for afterwards.
fn probe() -> io::Result<()> {
    let (tell, told) = std::sync::mpsc::channel();
    let (_end, ended) = std::sync::mpsc::channel::<()>();
    std::thread::Builder::new()
        .spawn(move || tell.send(be_nice().map(|()| gettid())).map(|()| ended.recv()))?;
    let failed = |what| move |error| io::Error::other(format!("{what}: {error}"));
    let id = told.recv().map_err(io::Error::other)?.map_err(failed("setting a thread's priorities"))?;
    set_class(id, true).map_err(failed("entering it"))?;
    set_class(id, false).map_err(failed("leaving it takes a higher limit of niceness (ulimit -e 20)"))
}

/// Niceness stays as it is.
#[allow(unsafe_code, reason = "neither the standard library nor rustix has this call")]
fn set_class(thread: Pid, is_idle: bool) -> io::Result<()> {
    let policy = if is_idle { libc::SCHED_IDLE } else { libc::SCHED_OTHER };
    let priority: libc::c_int = 0;
    // SAFETY: the kernel reads one number through the pointer and keeps nothing.
    let result = unsafe {
        libc::syscall(libc::SYS_sched_setscheduler, thread.as_raw_pid(), policy, &raw const priority)
    };
    checked(result).map(drop)
}

/// Fixes this thread's priority for the disk. Left to follow from the class, it would read only while nobody else uses the disk: see
/// ioprio_set(2).
#[allow(unsafe_code, reason = "neither the standard library nor rustix has these calls")]
fn keep_disk_priority(niceness: i32) -> io::Result<()> {
    const CLASS_SHIFT: u32 = 13;
    let (of_thread, this_one) = (1, 0);
    // SAFETY: it takes numbers alone.
    let given = checked(unsafe { libc::syscall(libc::SYS_ioprio_get, of_thread, this_one) })?;
    let best_effort = 2 << CLASS_SHIFT | libc::c_long::from((niceness + 20) / 5);
    let priority = if given >> CLASS_SHIFT == 0 { best_effort } else { given };
    // SAFETY: it takes numbers alone.
    checked(unsafe { libc::syscall(libc::SYS_ioprio_set, of_thread, this_one, priority) }).map(drop)
}

fn checked(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu() -> Duration {
        rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap()
    }

    fn is_in_class(thread: Pid) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/self/task/{}/stat", thread.as_raw_pid())).unwrap();
        let policy = stat.rsplit_once(") ").unwrap().1.split(' ').nth(38).unwrap();
        policy == libc::SCHED_IDLE.to_string()
    }

    /// A watchdog that looks when the test says so; none where the class is not used.
    fn watchdog() -> Option<Watchdog> {
        let explain = |error: &io::Error| println!("skipped: the idle class cannot be left here: {error}");
        probe().inspect_err(explain).ok().map(|()| Watchdog::default())
    }

    #[test]
    fn threads_starve_when_one_gets_nothing_or_all_too_little() {
        let starve = |us: &[u64]| starves(&us.iter().copied().map(Duration::from_micros).collect::<Vec<_>>());
        assert_eq!([starve(&[0]), starve(&[49_000, 0]), starve(&[2_400, 2_400])], [true; 3]);
        assert_eq!([starve(&[]), starve(&[5_000]), starve(&[500; 10])], [false; 3]);
    }

    #[test]
    fn pauses_grow_while_the_machine_stays_busy() {
        let pauses = [(0, 0), (1, 2), (100, 2), (100, SOON)].map(|(last, good)| next_pause(last, good));
        assert_eq!(pauses, [1, 2, LONGEST_PAUSE, 1]);
    }

    #[test]
    fn a_thread_beside_a_busy_one_is_found_starving_and_gets_on() {
        let Some(watchdog) = watchdog().map(|_| Watchdog::start().unwrap()) else { return };
        let mut one = rustix::thread::CpuSet::new();
        one.set(rustix::thread::sched_getcpu());
        // Inherited by the busy one.
        rustix::thread::sched_setaffinity(None, &one).unwrap();
        let (done, mut own) = (AtomicBool::new(false), None);
        let is_taken_out = std::thread::scope(|scope| {
            scope.spawn(|| (0..1u64 << 36).any(|_| done.load(Ordering::Relaxed)));
            let is_taken_out =
                (0..1 << 22).any(|_| !watchdog.enter(&mut own, cpu()) && !is_in_class(gettid()));
            done.store(true, Ordering::Relaxed);
            is_taken_out
        });
        watchdog.leave(&own.unwrap());
        assert!(is_taken_out && watchdog.starvations.get() > 0);
    }

    #[test]
    fn a_thread_without_progress_is_taken_out_of_the_class_until_the_pause_is_over() {
        let Some(watchdog) = watchdog() else { return };
        let mut own = None;
        assert!(watchdog.enter(&mut own, cpu()) && is_in_class(gettid()));
        assert_eq!([watchdog.progress(), watchdog.progress()], [vec![], vec![Duration::ZERO]]);
        watchdog.pause();
        assert!(!is_in_class(gettid()));
        assert!(!watchdog.enter(&mut own, cpu()) && !is_in_class(gettid()));
        watchdog.is_paused.store(false, Ordering::Relaxed);
        assert!(watchdog.enter(&mut own, cpu()) && is_in_class(gettid()));
        watchdog.leave(&own.unwrap());
        assert!(!is_in_class(gettid()) && watchdog.threads.lock().is_empty());
    }

    #[test]
    fn a_thread_that_waits_for_something_else_does_not_starve() {
        let Some(watchdog) = &watchdog() else { return };
        let (tell, told) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let mut own = None;
                watchdog.enter(&mut own, cpu());
                tell.send(own.unwrap()).unwrap();
                ended.recv().unwrap_err();
            });
            let waiting = told.recv().unwrap();
            // It may never get to its wait on a busy machine.
            waiting.set_idle(false);
            while waiting.is_runnable() {
                std::thread::yield_now();
            }
            assert_eq!([watchdog.progress(), watchdog.progress()], [[Duration::ZERO; 0]; 2]);
            drop(end);
        });
    }
}
