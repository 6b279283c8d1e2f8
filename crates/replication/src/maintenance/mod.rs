//! Background maintenance: the disk guard, flushes and purges, retention, eviction and compaction.
//!
//! The guard checks the file system once a second. One thread schedules and runs flushes once a second, a low-priority
//! thread does background work in small steps, and a third seals tiles. On shutdown each stops at its next step.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use model::ShardId;
use model::seam::Clock;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::ReplicationError;
use crate::context::Context;
use crate::raft::group::Group;
use crate::raft::target::Target;
use crate::shard::LocalShards;

pub(crate) mod cluster_size;
pub(crate) mod disk_size;
pub(crate) mod retention;
pub(crate) mod retention_holds;
pub(crate) mod retention_record;
pub(crate) mod retention_report;
pub(crate) mod retention_rules;
pub(crate) mod retention_state;
pub(crate) mod scrub;
mod size_limit;
mod size_plan;
pub(crate) mod throttle;

/// How often things are looked at.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same until a new cluster has decided what it keeps.
const FIRST_CHECK: Duration = Duration::from_millis(100);
/// How often deleted samples are taken off the disk.
const CLEAN: Duration = Duration::from_secs(600);
/// How often retention is looked at.
const RETAIN: Duration = Duration::from_secs(10);
/// How often idle series are looked at.
const SWEEP: Duration = Duration::from_secs(60);
/// How long after a start no series counts as idle: a clock that was ahead is set right meanwhile. One that ended has ended.
const SETTLE: Duration = Duration::from_secs(600);
/// Unflushed bytes for each series from which on a flush is worth what it writes of open rows: about fifty samples.
const FLUSH_BYTES_PER_SERIES: u64 = 200;
/// Fewer are not worth the files that it makes.
const MIN_FLUSH_BYTES: u64 = 16 << 20;
/// Bytes of one step of background work.
const STEP_BYTES: u64 = 4 << 20;
/// Bytes of replaced pages whose space is reclaimed although more days wait to be sealed.
const RECLAIM_BYTES: u64 = 128 << 20;
/// Series that leave the head with one entry, at most.
const EVICT_LIMIT: usize = 10_000;
/// Between two such entries of a shard.
const EVICT_PAUSE: Duration = Duration::from_millis(50);
/// How long after its end a series leaves the head, ms: a target that is away for less keeps its series.
const ENDED_MS: i64 = 600_000;
/// The same where [`MANY`] series of a shard ended: their memory is wanted.
const MANY_ENDED_MS: i64 = 120_000;
/// So many series that ended are worth more than those of targets that come back.
const MANY: usize = 10_000;

/// The threads and tasks of upkeep.
pub(crate) struct MaintenanceTasks {
    stop: Arc<Stop>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

#[derive(Default)]
struct Stop {
    stopped: Mutex<bool>,
    changed: Condvar,
    /// The same as `stopped`, for futures.
    cancellation: CancellationToken,
}

impl Stop {
    fn trigger(&self) {
        *self.stopped.lock() = true;
        self.changed.notify_all();
        self.cancellation.cancel();
    }

    /// Runs `work` until it ends or it is time to stop. The groups stop first, so it could wait for them in vain.
    fn block_on(&self, data: &Handle, work: impl Future<Output = ()>) {
        data.block_on(self.cancellation.run_until_cancelled(work));
    }

    /// Waits for `pause`; true when it is time to stop.
    fn wait(&self, pause: Duration) -> bool {
        let mut stopped = self.stopped.lock();
        if !*stopped {
            self.changed.wait_for(&mut stopped, pause);
        }
        *stopped
    }
}

impl MaintenanceTasks {
    pub(crate) fn start(local: &Arc<LocalShards>, data: &Handle) -> Result<Self, ReplicationError> {
        let stop = Arc::new(Stop::default());
        let mut threads = Vec::new();
        let mut spawn = |name: &'static str,
                         run: fn(&LocalShards, &Stop, &Handle)|
         -> Result<(), ReplicationError> {
            let (local, stop, data) = (Arc::clone(local), Arc::clone(&stop), data.clone());
            let thread =
                std::thread::Builder::new().name(name.to_owned()).spawn(move || run(&local, &stop, &data));
            threads.push(thread.map_err(ReplicationError::io(name, "start thread"))?);
            Ok(())
        };
        spawn("disk-guard", watch_disk)?;
        spawn("seal", seal_when_woken)?;
        spawn("flush", flush_when_due)?;
        spawn("background", background)?;
        Ok(Self { stop, threads: Mutex::new(threads) })
    }

    /// Ends the threads at their next step.
    pub(crate) fn stop(&self) {
        self.stop.trigger();
        for thread in self.threads.lock().drain(..) {
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("a maintenance thread panicked");
            }
        }
    }
}

/// Takes from writes the work of turning tiles into pages. Shards learn of this thread at its next look.
fn seal_when_woken(local: &LocalShards, stop: &Stop, _data: &Handle) {
    while !stop.wait(Duration::ZERO) {
        local.ready_shards().into_iter().for_each(|(_, handle)| handle.shard.seal_for_apply());
        std::thread::park_timeout(CHECK_INTERVAL);
    }
}

fn watch_disk(local: &LocalShards, stop: &Stop, _data: &Handle) {
    let context = &local.context;
    loop {
        if context.store.take_space_exhausted() {
            context.guard.release_reserve();
        }
        context.guard.look(context.log.room());
        context.store.set_disk_space(context.guard.room(), context.guard.free());
        context.metrics.waiting_bytes.set(i64::try_from(local.waiting.used()).unwrap_or(i64::MAX));
        let left = local.progress().entries_left;
        context.metrics.replay_left.set(i64::try_from(left).unwrap_or(i64::MAX));
        crate::shard::status::measure(local);
        crate::shard::ready::look(local);
        if stop.wait(CHECK_INTERVAL) {
            return;
        }
    }
}

/// Flushes by age, by bytes, by the number of late samples, and by the length of the log.
fn flush_when_due(local: &LocalShards, stop: &Stop, data: &Handle) {
    let mut flushes = Flushes::default();
    while !stop.wait(CHECK_INTERVAL) {
        flushes.look(&local.context, data, &|| stop.wait(Duration::ZERO));
    }
}

/// Since when there is something to flush.
#[derive(Default)]
pub(crate) struct Flushes {
    shards: HashMap<ShardId, Duration>,
    meta: Option<Duration>,
}

impl Flushes {
    /// Flushes what is due now, until it is time to stop.
    pub(crate) fn look(&mut self, context: &Context, data: &Handle, stops: &(dyn Fn() -> bool + Sync)) {
        if context.failure().is_some() {
            // What is not in the log for sure may not be stored, and a database that has failed takes nothing.
            return;
        }
        let now = context.clock.monotonic();
        // Also those that serve nothing just now: the log must not grow for them.
        let shards = context.running_shards();
        let mut due: Vec<(ShardId, Arc<Group>)> = Vec::new();
        let mut rest: Vec<(u64, ShardId, Arc<Group>)> = Vec::new();
        let (mut total, mut series) = (0, 0);
        for (id, group) in shards {
            let Target::Shard(shard) = group.target() else { continue };
            let figures = shard.flush_due();
            if figures.entries == 0 {
                self.shards.remove(&id);
                continue;
            }
            let started = *self.shards.entry(id).or_insert(now);
            let bytes = figures.sealed_bytes + figures.entry_bytes;
            total += bytes;
            series += figures.series;
            if figures.is_urgent || now.saturating_sub(started) >= context.config.flush_age {
                due.push((id, group));
            } else {
                rest.push((bytes, id, group));
            }
        }
        // Over the bound: the largest first, until half of it would be left.
        rest.sort_by_key(|(bytes, ..)| std::cmp::Reverse(*bytes));
        let mut rest = rest.into_iter();
        let bound = (series * FLUSH_BYTES_PER_SERIES).max(MIN_FLUSH_BYTES).min(context.config.flush_bytes);
        if total > bound {
            while total > bound / 2
                && let Some((bytes, id, group)) = rest.next()
            {
                total -= bytes;
                due.push((id, group));
            }
        }
        // The log is too long: whoever holds its oldest segments back flushes, however little it has.
        let mut meta_due = false;
        let meta = context.meta.load_full();
        let mut held: Vec<u64> = Vec::new();
        // For a member that is catching up, the WAL may take half of the disk's room.
        let mut catching_up: Vec<u64> = context
            .groups
            .read()
            .values()
            .filter(|group| group.has_member_catching_up())
            .map(|group| group.id.0)
            .collect();
        catching_up.retain(|_| context.guard.room() > context.log.size());
        if context.log.size() > context.config.log_bytes {
            let keep = context.config.log_bytes / 2;
            held = context
                .log
                .holdings()
                .into_iter()
                .filter(|h| h.behind_bytes > keep && !catching_up.contains(&h.group.0))
                .map(|h| h.group.0)
                .collect();
            meta_due = meta.as_ref().is_some_and(|meta| held.contains(&meta.id.0));
            due.extend(
                rest.filter(|(_, _, group)| held.contains(&group.id.0)).map(|(_, id, group)| (id, group)),
            );
        }
        self.shards.retain(|id, _| due.iter().all(|(flushed, _)| flushed != id));
        in_parallel(context, &due, |(_, group)| {
            if !stops() {
                flush_shard(context, group, held.contains(&group.id.0), data);
            }
        });
        if stops() {
            return;
        }
        let meta_applied = context.store.meta().mark().0 != context.store.meta().durable().0;
        if meta_applied {
            let started = *self.meta.get_or_insert(now);
            meta_due |= now.saturating_sub(started) >= context.config.flush_age;
        }
        if meta_due && meta_applied {
            self.meta = None;
            if let Err(error) = context.store.meta().flush() {
                context.metrics.flush_failures.inc();
                tracing::error!(%error, "failed to flush the meta group");
            }
        }
        // Also what needed no flush: a member may have caught up since, or the log may have become too long.
        for group in context.groups.read().values() {
            purge(group, held.contains(&group.id.0), data);
        }
    }
}

/// Does `work` for all `items`, on up to `--storage.compaction-threads` threads with the caller's priority.
fn in_parallel<T: Sync>(context: &Context, items: &[T], work: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    let run = || std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed))).for_each(&work);
    std::thread::scope(|scope| {
        for _ in 1..context.config.store.compaction_threads.min(items.len()) {
            if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, run) {
                tracing::warn!(%error, "failed to start a maintenance thread; continuing with fewer");
            }
        }
        run();
    });
}

fn flush_shard(context: &Context, group: &Arc<Group>, too_long: bool, data: &Handle) {
    let Target::Shard(shard) = group.target() else { return };
    let started = context.clock.monotonic();
    match shard.flush() {
        Ok(_) => {
            context.metrics.flushes.inc();
            let took = context.clock.monotonic().saturating_sub(started);
            context.metrics.flush_seconds.observe(took.as_secs_f64());
            purge(group, too_long, data);
        }
        Err(error) => {
            context.metrics.flush_failures.inc();
            tracing::error!(group = %group.name, %error, "failed to flush; will retry");
        }
    }
}

/// Purges what the group does not need any more; also what only members need that are behind, when the log is too long.
fn purge(group: &Arc<Group>, too_long: bool, data: &Handle) {
    let group = Arc::clone(group);
    data.spawn(async move {
        if let Err(error) = group.purge_durable(too_long).await {
            tracing::debug!(group = %group.name, %error, "failed to purge the WAL");
        }
    });
}

/// The wall clock as far as everything that it said since the start allows: it goes on from its lowest word.
struct LowestClock {
    /// Wall clock less monotonic time, ms.
    offset: i64,
}

impl LowestClock {
    fn now_ms(&mut self, clock: &dyn Clock) -> i64 {
        let monotonic = i64::try_from(clock.monotonic().as_millis()).unwrap_or(i64::MAX);
        self.offset = self.offset.min(clock.now_ms().saturating_sub(monotonic));
        self.offset.saturating_add(monotonic)
    }
}

/// Retention, idle series, merges: at low priority, in small steps.
fn background(local: &LocalShards, stop: &Stop, data: &Handle) {
    let context = &local.context;
    // Only a wish: without the right to it the thread runs as any other.
    let _ = rustix::process::setpriority_process(None, 10);
    let started = context.clock.monotonic();
    let mut clock = LowestClock { offset: i64::MAX };
    let mut keeper = retention::RetentionTracker::default();
    // A new cluster decides at once what is too old: until then samples of any age are taken.
    while !retention::is_decided(context) {
        if stop.wait(FIRST_CHECK) {
            return;
        }
        stop.block_on(data, keeper.look(local));
    }
    let mut retained = None;
    let mut swept = started;
    let mut cleaned = started;
    let mut pause = CHECK_INTERVAL;
    while !stop.wait(pause) {
        if context.failure().is_some() {
            // Final until the process is started again.
            continue;
        }
        let now = context.clock.monotonic();
        let now_ms = clock.now_ms(&*context.clock);
        let clean = now.saturating_sub(cleaned) >= CLEAN;
        if clean {
            cleaned = now;
        }
        if retained.is_none_or(|at| now.saturating_sub(at) >= RETAIN) {
            retained = Some(now);
            stop.block_on(data, keeper.look(local));
            if swept == started {
                // Days that ended while the node was down need not wait for the first sweep.
                stop.block_on(data, retire(local));
            }
        }
        if now.saturating_sub(swept) >= SWEEP {
            swept = now;
            stop.block_on(data, evict(local, now_ms, now.saturating_sub(started) >= SETTLE));
        }
        let more = AtomicBool::new(false);
        in_parallel(context, &local.ready_shards(), |(_, handle)| {
            if !stop.wait(Duration::ZERO) && retention::may_drop(context, &handle.shard) {
                more.fetch_or(compact(&handle.shard, clean), Ordering::Relaxed);
            }
        });
        let more = more.into_inner();
        if !stop.wait(Duration::ZERO)
            && let Err(error) = context.store.reclaim(if more { RECLAIM_BYTES } else { 0 })
        {
            tracing::error!(%error, "failed to free the disk space of sealed pages; will retry");
        }
        pause = if more { Duration::from_millis(20) } else { CHECK_INTERVAL * 5 };
    }
}

/// One step of a shard's background work; returns whether more is waiting.
fn compact(shard: &storage::Shard, clean: bool) -> bool {
    let id = shard.id().0;
    let stepped = shard
        .merge_step(STEP_BYTES)
        .inspect_err(|error| tracing::error!(shard = id, %error, "background work failed; will retry"));
    let more = stepped.is_ok_and(|progress| progress.more);
    // The steps rewrite the day files first, which cleaning would do without a pause.
    match (clean && !more).then(|| shard.clean_deleted()) {
        Some(Ok(done)) if done.pages > 0 => tracing::info!(
            shard = id,
            pages = done.pages,
            bytes = done.freed_bytes,
            "removed deleted samples from disk"
        ),
        Some(Err(error)) => {
            tracing::error!(shard = id, %error, "failed to remove deleted samples from disk; will retry")
        }
        Some(Ok(_)) | None => {}
    }
    more
}

/// Proposes that series leave memory which ended, or (where the clock has `settled`) are idle, at `now_ms`: in small
/// entries until none is left. Then retires the sources that have no series any more.
async fn evict(local: &LocalShards, now_ms: i64, settled: bool) {
    let context = &local.context;
    let idle_before = if settled { now_ms.saturating_sub(context.config.idle_series_ms) } else { i64::MIN };
    for (id, handle) in local.ready_shards() {
        if handle.group.leading().is_none() {
            continue;
        }
        let soon = now_ms.saturating_sub(MANY_ENDED_MS);
        let many = handle.shard.n_ended(soon) >= MANY;
        let ended_before = if many { soon } else { now_ms.saturating_sub(ENDED_MS) };
        while let Some(term) = handle.group.leading() {
            let now = context.clock.now_ms();
            let entry = handle.shard.plan_evict_ended(idle_before, ended_before, EVICT_LIMIT, now);
            if entry.is_empty() || context.stopping.load(Ordering::Relaxed) {
                break;
            }
            if let Err(failure) = handle.propose(term, entry).await {
                tracing::warn!(shard = id.0, %failure, "failed to propose housekeeping; will retry");
                break;
            }
            tokio::time::sleep(EVICT_PAUSE).await;
        }
    }
    retire(local).await;
}

/// Proposes to retire the sources without series, and to close the tiles of complete days.
async fn retire(local: &LocalShards) {
    let context = &local.context;
    for (id, handle) in local.ready_shards() {
        if let Some(term) = handle.group.leading().filter(|_| context.has_newest_format()) {
            let entry = handle.shard.plan_retire(EVICT_LIMIT, context.clock.now_ms());
            if !entry.is_empty()
                && let Err(failure) = handle.propose(term, entry).await
            {
                tracing::warn!(shard = id.0, %failure, "failed to propose housekeeping; will retry");
            }
        }
    }
}

/// What time brings, at once.
#[cfg(test)]
pub(crate) async fn sweep(local: &LocalShards) {
    retention::RetentionTracker::default().look(local).await;
    evict(local, local.context.clock.now_ms(), true).await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicI64;

    use super::*;

    /// Clocks that are set.
    #[derive(Default)]
    pub(super) struct SetClock {
        pub(super) wall: AtomicI64,
        pub(super) monotonic: AtomicI64,
    }

    impl Clock for SetClock {
        fn now_ms(&self) -> i64 {
            self.wall.load(Ordering::SeqCst)
        }

        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.monotonic.load(Ordering::SeqCst).unsigned_abs())
        }
    }

    #[test]
    fn a_clock_that_was_right_once_is_not_believed_when_it_runs_ahead() {
        let (clock, mut lowest) = (SetClock::default(), LowestClock { offset: i64::MAX });
        let mut says = |wall, monotonic| {
            clock.wall.store(wall, Ordering::SeqCst);
            clock.monotonic.store(monotonic, Ordering::SeqCst);
            lowest.now_ms(&clock)
        };
        assert_eq!(
            [says(9_000, 1), says(1_002, 2), says(9_003, 3), says(1_004, 4)],
            [9_000, 1_002, 1_003, 1_004]
        );
    }

    #[test]
    fn a_stop_ends_work_that_waits_for_stopped_groups() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let stop = Stop::default();
        stop.block_on(runtime.handle(), async {
            stop.trigger();
            std::future::pending().await
        });
        assert!(stop.wait(Duration::MAX));
    }
}
