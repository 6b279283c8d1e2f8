//! A process in virtual time: a runtime that runs only when the simulation advances it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

#[derive(Clone, Copy, Default, PartialEq)]
enum BlockingThread {
    #[default]
    Absent,
    Waiting,
    Running,
}

/// Lets the blocking thread of a runtime run only while its tasks are idle, so that the order of
/// events does not depend on the operating system.
#[derive(Default)]
struct Turns {
    thread: Mutex<BlockingThread>,
    changed: Condvar,
}

impl Turns {
    fn set(&self, state: BlockingThread) {
        *self.thread.lock() = state;
        self.changed.notify_all();
    }

    fn wait_for(&self, state: BlockingThread) {
        (self.changed).wait_while(&mut self.thread.lock(), |current| *current != state);
    }

    fn run_blocking_thread(&self) {
        if *self.thread.lock() == BlockingThread::Waiting {
            self.set(BlockingThread::Running);
            self.wait_for(BlockingThread::Absent);
        }
    }
}

pub(super) struct Process {
    pub(super) runtime: Runtime,
    /// The time up to which the runtime has run.
    now: Instant,
}

impl Process {
    pub(super) fn new() -> Self {
        let turns = Arc::<Turns>::default();
        let [on_spawn, on_start, on_stop] = [(); 3].map(|()| Arc::clone(&turns));
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::ZERO)
            // This is the only hook that runs on the spawning thread.
            .thread_name_fn(move || {
                on_spawn.set(BlockingThread::Waiting);
                "blocking".to_owned()
            })
            .on_thread_start(move || on_start.wait_for(BlockingThread::Running))
            .on_thread_stop(move || on_stop.set(BlockingThread::Absent))
            .on_thread_park(move || turns.run_blocking_thread())
            .build()
            .unwrap();
        let now = runtime.block_on(async { Instant::now() });
        Self { runtime, now }
    }

    pub(super) fn advance(&mut self, ms: i64) {
        self.now += Duration::from_millis(ms.unsigned_abs());
        (self.runtime).block_on(async { tokio::time::sleep_until(self.now).await });
    }

    /// Drops all tasks without waiting for the blocking thread.
    pub(super) fn kill(self) {
        self.runtime.shutdown_background();
    }
}
