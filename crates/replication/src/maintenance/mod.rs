//! Background maintenance of storage: free disk space checks, flushes, WAL purges, retention,
//! series eviction and compaction.
//!
//! Free disk space is checked once a second. One thread schedules and runs flushes once a second, a
//! low-priority thread does background work in small steps, and a third encodes the head's recent
//! samples into storage pages. On shutdown each stops at its next step.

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
pub(crate) mod retention_record;
pub(crate) mod retention_report;
pub(crate) mod retention_rules;
pub(crate) mod retention_state;
pub(crate) mod retention_watermarks;
pub(crate) mod scrub;
pub(crate) mod size_limit;
mod size_plan;
pub(crate) mod throttle;

/// The base interval of the maintenance loops.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between measurements of the memory that the series will need.
const MEMORY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between retention checks until a new cluster has a retention record.
const INITIAL_RETENTION_INTERVAL: Duration = Duration::from_millis(100);
/// How often deleted samples are removed from disk.
pub(crate) const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
/// How often idle series are evicted.
const EVICTION_INTERVAL: Duration = Duration::from_secs(60);
/// How long after the node's start no series is evicted as idle, which leaves time to correct a
/// clock that is ahead. Series that have ended are evicted regardless.
const IDLE_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// The average unflushed bytes per series (about fifty samples) above which a flush is worthwhile.
/// A flush has the fixed cost of also writing the head's samples that are not in chunks yet.
const FLUSH_BYTES_PER_SERIES: u64 = 200;
/// The lower bound of the number of unflushed bytes that triggers a flush. A smaller flush is not
/// worth the files that it creates.
const MIN_FLUSH_BYTES: u64 = 16 << 20;
/// The number of bytes that one step of background compaction processes.
const STEP_BYTES: u64 = 4 << 20;
/// Once the storage pages that compaction has replaced reach this many bytes, their disk space is
/// reclaimed, even if more day files are waiting to be written.
const RECLAIM_BYTES: u64 = 128 << 20;
/// The maximum number of series evicted from the head by one log entry.
pub(crate) const EVICT_LIMIT: usize = 10_000;
/// The delay between two log entries that evict series of the same shard.
const EVICT_DELAY: Duration = Duration::from_millis(50);
/// How long after a series has ended it is evicted from the head, in ms. A scrape target that is
/// down for a shorter time keeps its series.
const EVICT_ENDED_AFTER_MS: i64 = 600_000;
/// Replaces [`EVICT_ENDED_AFTER_MS`] when [`MANY_ENDED_SERIES`] series of a shard have ended, to
/// free their memory sooner.
const EVICT_MANY_ENDED_AFTER_MS: i64 = 120_000;
/// The number of ended series in a shard from which they are evicted sooner, because freeing memory
/// then matters more than keeping the series of targets that may come back.
const MANY_ENDED_SERIES: usize = 10_000;

/// The maintenance threads of a node.
#[derive(Default)]
pub(crate) struct MaintenanceTasks {
    stop: Arc<StopSignal>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

#[derive(Default)]
struct StopSignal {
    stopped: Mutex<bool>,
    changed: Condvar,
    /// Cancelled when `stopped` is set, so that futures can wait for it.
    cancellation: CancellationToken,
}

impl StopSignal {
    fn signal_stop(&self) {
        *self.stopped.lock() = true;
        self.changed.notify_all();
        self.cancellation.cancel();
    }

    /// Runs `work` until it completes or the stop signal is triggered. On shutdown the Raft groups
    /// stop first, so `work` could otherwise wait for them forever.
    fn block_on_until_stopped(&self, runtime: &Handle, work: impl Future<Output = ()>) {
        runtime.block_on(self.cancellation.run_until_cancelled(work));
    }

    /// Sleeps for `timeout` or until the stop signal is triggered. Returns whether it has been
    /// triggered.
    fn wait_for_stop(&self, timeout: Duration) -> bool {
        let mut stopped = self.stopped.lock();
        if !*stopped {
            self.changed.wait_for(&mut stopped, timeout);
        }
        *stopped
    }
}

impl MaintenanceTasks {
    pub(crate) fn start(
        local: &Arc<LocalShards>,
        runtime: &Handle,
    ) -> Result<Self, ReplicationError> {
        let stop = Arc::new(StopSignal::default());
        let mut threads = Vec::new();
        let mut spawn = |name: &'static str,
                         run: fn(&Arc<LocalShards>, &StopSignal, &Handle)|
         -> Result<(), ReplicationError> {
            let local = Arc::clone(local);
            let stop = Arc::clone(&stop);
            let runtime = runtime.clone();
            let thread = std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || run(&local, &stop, &runtime));
            threads.push(thread.map_err(ReplicationError::io(name, "start thread"))?);
            Ok(())
        };

        spawn("disk-guard", run_disk_and_status_monitor_loop)?;
        if local.context.memory.limits().is_some() {
            spawn("memory", run_memory_loop)?;
        }
        spawn("seal", run_chunk_sealing_loop)?;
        spawn("flush", run_shard_flush_loop)?;
        spawn("background", run_retention_eviction_compaction_loop)?;
        Ok(Self {
            stop,
            threads: Mutex::new(threads),
        })
    }

    /// Stops the maintenance threads at their next step and waits for them to exit.
    pub(crate) fn stop(&self) {
        self.stop.signal_stop();
        for thread in self.threads.lock().drain(..) {
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("a maintenance thread panicked");
            }
        }
    }
}

/// Runs the thread that seals tiles (recent samples in the head) into storage pages, which keeps
/// that work off the write path. A new shard starts using this thread at the loop's next iteration.
fn run_chunk_sealing_loop(local: &Arc<LocalShards>, stop: &StopSignal, _runtime: &Handle) {
    while !stop.wait_for_stop(Duration::ZERO) {
        local
            .ready_shards()
            .into_iter()
            .for_each(|(_, handle)| handle.shard.encode_head_samples_on_dedicated_thread());
        std::thread::park_timeout(CHECK_INTERVAL);
    }
}

/// Runs the thread that measures what the series will need, and compares that with the request.
fn run_memory_loop(local: &Arc<LocalShards>, stop: &StopSignal, _runtime: &Handle) {
    let (context, memory) = (&local.context, &local.context.memory);
    let mut is_above_request = false;
    loop {
        if memory.limits().is_some_and(|it| it.counts_need) {
            memory.update_need(|| {
                let groups = context.running_shards().into_iter();
                let needs = groups.map(|(_, group)| match group.state_machine() {
                    Target::Shard(shard) => shard.memory_need(),
                    _ => 0,
                });
                needs.sum()
            });
        }

        if memory.limits().is_some_and(|it| it.request.is_some())
            && let Some(usage) = memory.measure()
            && let Some(request) = usage.request
        {
            // Present use fluctuates, so the warning ends only well below the request.
            is_above_request = usage.used > request - u64::from(is_above_request) * request / 10;
            let warning = is_above_request.then(|| {
                format!(
                    "node {} needs more memory than its request of {}, so Kubernetes may evict it: raise the request",
                    context.node_name(context.node),
                    model::size::format_byte_size(request)
                )
            });
            if context.set_note("memory", warning.as_deref())
                && let Some(warning) = warning
            {
                tracing::warn!("{warning}");
            }
        }
        if stop.wait_for_stop(MEMORY_INTERVAL) {
            return;
        }
    }
}

fn run_disk_and_status_monitor_loop(
    local: &Arc<LocalShards>,
    stop: &StopSignal,
    _runtime: &Handle,
) {
    let context = &local.context;
    loop {
        if context.store.take_disk_space_exhausted_flag() {
            context.disk_guard.release_reserved_disk_space();
        }
        context
            .disk_guard
            .refresh_disk_usage(context.log.available_bytes());
        context.store.set_disk_space(
            context.disk_guard.usable_bytes(),
            context.disk_guard.free_bytes(),
        );

        context
            .metrics
            .waiting_bytes
            .set(i64::try_from(local.pending_bytes.used_bytes()).unwrap_or(i64::MAX));
        let entries_left = local.startup_progress().entries_left;
        context
            .metrics
            .replay_entries_left
            .set(i64::try_from(entries_left).unwrap_or(i64::MAX));
        crate::shard::status::update_cluster_metrics(local);
        crate::shard::readiness::update_replica_lag_and_readiness_metric(local);

        if stop.wait_for_stop(CHECK_INTERVAL) {
            return;
        }
    }
}

/// Runs the thread that flushes shards, based on the age and size of their unflushed data, their
/// number of out-of-order samples, and the size of the WAL.
fn run_shard_flush_loop(local: &Arc<LocalShards>, stop: &StopSignal, runtime: &Handle) {
    let mut scheduler = FlushScheduler::default();
    while !stop.wait_for_stop(CHECK_INTERVAL) {
        scheduler.flush_due_groups(&local.context, runtime, &|| {
            stop.wait_for_stop(Duration::ZERO)
        });
    }
}

/// Schedules flushes. Tracks since when each shard and the meta group have had unflushed data.
#[derive(Default)]
pub(crate) struct FlushScheduler {
    shards_dirty_since: HashMap<ShardId, Duration>,
    meta_dirty_since: Option<Duration>,
    /// For each shard, [`storage::Shard::last_arrival_in_complete_days`] at the last check.
    complete_days: HashMap<ShardId, i64>,
}

impl FlushScheduler {
    /// Flushes the state of the Raft groups that are due for a flush, and purges the WAL. Returns
    /// early once `should_stop` is true.
    pub(crate) fn flush_due_groups(
        &mut self,
        context: &Context,
        runtime: &Handle,
        should_stop: &(dyn Fn() -> bool + Sync),
    ) {
        if context.fatal_storage_error().is_some() {
            // Flush nothing after a storage failure: entries that may be missing from the WAL must
            // not be flushed, and a failed database accepts no writes.
            return;
        }

        let now = context.clock.monotonic_time();
        // Also flush replicas that are not serving yet, because their unflushed entries would keep
        // the WAL from being purged.
        let shards = context.running_shards();
        let mut due: Vec<(ShardId, Arc<Group>)> = Vec::new();
        let mut not_due: Vec<(u64, ShardId, Arc<Group>)> = Vec::new();
        let mut total = 0;
        let mut series = 0;
        for (id, group) in shards {
            let Target::Shard(shard) = group.state_machine() else {
                continue;
            };
            let stats = shard.unflushed_data_stats();
            if stats.entries == 0 {
                self.shards_dirty_since.remove(&id);
                continue;
            }
            let dirty_since = *self.shards_dirty_since.entry(id).or_insert(now);
            let bytes = stats.sealed_bytes + stats.entry_bytes;
            total += bytes;
            series += stats.series;
            // Otherwise the flush interval would add to the seal delay of a shard with writes.
            let completes_day = shard
                .last_arrival_in_complete_days()
                .is_some_and(|at| self.complete_days.insert(id, at) != Some(at));
            if stats.is_urgent
                || completes_day
                || now.saturating_sub(dirty_since) >= context.config.flush_age
            {
                due.push((id, group));
            } else {
                not_due.push((bytes, id, group));
            }
        }

        // If the unflushed bytes exceed the threshold, flush the largest shards until half of the
        // threshold remains.
        not_due.sort_by_key(|(bytes, ..)| std::cmp::Reverse(*bytes));
        let mut not_due = not_due.into_iter();
        let threshold = (series * FLUSH_BYTES_PER_SERIES)
            .max(MIN_FLUSH_BYTES)
            .min(context.config.flush_bytes);
        if total > threshold {
            while total > threshold / 2
                && let Some((bytes, id, group)) = not_due.next()
            {
                total -= bytes;
                due.push((id, group));
            }
        }

        // If the WAL is too large, flush every group that pins its oldest segments, however little
        // data it has.
        let mut meta_due = false;
        let meta = context.meta.load_full();
        let mut pinning_groups: Vec<u64> = Vec::new();
        // A group with a member that is catching up is exempt from the WAL size limit until the WAL
        // takes half of the usable disk space.
        let mut catching_up: Vec<u64> = context
            .groups
            .read()
            .values()
            .filter(|group| group.has_member_catching_up())
            .map(|group| group.id.0)
            .collect();
        catching_up.retain(|_| context.disk_guard.usable_bytes() > context.log.disk_bytes());
        if context.log.disk_bytes() > context.config.log_bytes {
            let keep = context.config.log_bytes / 2;
            pinning_groups = context
                .log
                .segments_retained_per_raft_group()
                .into_iter()
                .filter(|h| h.retained_bytes > keep && !catching_up.contains(&h.group.0))
                .map(|h| h.group.0)
                .collect();
            meta_due = meta
                .as_ref()
                .is_some_and(|meta| pinning_groups.contains(&meta.id.0));
            due.extend(
                not_due
                    .filter(|(_, _, group)| pinning_groups.contains(&group.id.0))
                    .map(|(_, id, group)| (id, group)),
            );
        }

        self.shards_dirty_since
            .retain(|id, _| due.iter().all(|(flushed, _)| flushed != id));
        for_each_on_compaction_threads(context, &due, |(_, group)| {
            if !should_stop() {
                flush_shard(
                    context,
                    group,
                    pinning_groups.contains(&group.id.0),
                    runtime,
                );
            }
        });
        if should_stop() {
            return;
        }

        let is_meta_dirty = context.store.meta_table().applied_index_and_raft_state().0
            != context.store.meta_table().durable_index_and_raft_state().0;
        if is_meta_dirty {
            let dirty_since = *self.meta_dirty_since.get_or_insert(now);
            meta_due |= now.saturating_sub(dirty_since) >= context.config.flush_age;
        }
        if meta_due && is_meta_dirty {
            self.meta_dirty_since = None;
            if let Err(error) = context.store.meta_table().flush() {
                context.metrics.flush_failures.inc();
                tracing::error!(%error, "failed to flush the meta group");
            }
        }

        // Also purge the Raft logs of groups that were not flushed now: a lagging follower may have
        // caught up since the last purge, or the WAL may have become too large to keep entries for
        // it.
        for group in context.groups.read().values() {
            spawn_raft_log_purge(group, pinning_groups.contains(&group.id.0), runtime);
        }
    }
}

/// Runs `work` for each of the `items`, on up to `--storage.compaction-threads` threads with the
/// caller's priority.
fn for_each_on_compaction_threads<T: Sync>(
    context: &Context,
    items: &[T],
    work: impl Fn(&T) + Sync,
) {
    let next = AtomicUsize::new(0);
    let run =
        || std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed))).for_each(&work);
    std::thread::scope(|scope| {
        for _ in 1..context.config.store.compaction_threads.min(items.len()) {
            if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, run) {
                tracing::warn!(%error, "failed to start a maintenance thread; continuing with fewer");
            }
        }
        run();
    });
}

fn flush_shard(context: &Context, group: &Arc<Group>, is_wal_too_large: bool, runtime: &Handle) {
    let Target::Shard(shard) = group.state_machine() else {
        return;
    };
    let started = context.clock.monotonic_time();
    match shard.flush() {
        Ok(_) => {
            context.metrics.flushes.inc();
            let elapsed = context.clock.monotonic_time().saturating_sub(started);
            context.metrics.flush_seconds.observe(elapsed.as_secs_f64());
            spawn_raft_log_purge(group, is_wal_too_large, runtime);
        }
        Err(error) => {
            context.metrics.flush_failures.inc();
            tracing::error!(group = %group.name, %error, "failed to flush; will retry");
        }
    }
}

/// Purges the entries that the group no longer needs, in the background. If the WAL is too large,
/// also purges entries that only lagging members need.
fn spawn_raft_log_purge(group: &Arc<Group>, is_wal_too_large: bool, runtime: &Handle) {
    let group = Arc::clone(group);
    runtime.spawn(async move {
        if let Err(error) = group.purge_log_to_durable_index(is_wal_too_large).await {
            tracing::debug!(group = %group.name, %error, "failed to purge the WAL");
        }
    });
}

/// A wall clock that ignores forward jumps: it advances monotonically from the lowest reading since
/// the start.
struct JumpResistantClock {
    /// The lowest value of wall-clock time minus monotonic time that has been observed, in ms.
    offset: i64,
}

impl JumpResistantClock {
    fn now_ms(&mut self, clock: &dyn Clock) -> i64 {
        let monotonic = i64::try_from(clock.monotonic_time().as_millis()).unwrap_or(i64::MAX);
        self.offset = self.offset.min(clock.now_ms().saturating_sub(monotonic));
        self.offset.saturating_add(monotonic)
    }
}

/// Runs retention, series eviction and compaction at low priority, in small steps.
fn run_retention_eviction_compaction_loop(
    local: &Arc<LocalShards>,
    stop: &StopSignal,
    runtime: &Handle,
) {
    let context = &local.context;
    // Best effort: without permission, the thread keeps its normal priority.
    let _ = rustix::process::setpriority_process(None, 10);
    let started = context.clock.monotonic_time();
    let mut clock = JumpResistantClock { offset: i64::MAX };
    let mut tracker = retention::RetentionTracker::default();
    let mut erasure = crate::erasure::pass::Pass::default();

    // A new cluster sets its retention floor immediately, because until then samples of any age are
    // accepted.
    while !retention::has_stored_cluster_retention_state(context) {
        if stop.wait_for_stop(INITIAL_RETENTION_INTERVAL) {
            return;
        }
        stop.block_on_until_stopped(runtime, tracker.apply_retention(local));
    }

    let mut last_retention = None;
    let mut last_erasure_step = None;
    let mut last_eviction = started;
    let mut last_cleanup = started;
    let interval = context.config.maintenance_interval;
    let seal_delay = Duration::from_millis(context.config.store.seal_delay_ms.unsigned_abs());
    let mut delay = CHECK_INTERVAL.min(interval / 2);
    while !stop.wait_for_stop(delay) {
        if context.fatal_storage_error().is_some() {
            // Skip all background work after a storage failure, which lasts until the process
            // restarts.
            continue;
        }

        let now = context.clock.monotonic_time();
        let now_ms = clock.now_ms(&*context.clock);
        let is_cleanup_due = now.saturating_sub(last_cleanup) >= CLEANUP_INTERVAL;
        if is_cleanup_due {
            last_cleanup = now;
        }

        if last_retention.is_none_or(|at| now.saturating_sub(at) >= interval) {
            last_retention = Some(now);
            stop.block_on_until_stopped(runtime, tracker.apply_retention(local));
            if last_eviction == started || seal_delay < EVICTION_INTERVAL {
                // If a day ended while the node was down, close its tiles (recent samples in the
                // head) right away, instead of waiting for the first series eviction. A short seal
                // delay would likewise be lost in the time between evictions.
                stop.block_on_until_stopped(
                    runtime,
                    remove_targets_without_series_from_head(local),
                );
            }
        }

        if now.saturating_sub(last_eviction) >= EVICTION_INTERVAL {
            last_eviction = now;
            stop.block_on_until_stopped(
                runtime,
                evict_ended_and_idle_series_from_head(
                    local,
                    now_ms,
                    now.saturating_sub(started) >= IDLE_GRACE_PERIOD,
                ),
            );
        }

        let has_more = AtomicBool::new(false);
        for_each_on_compaction_threads(context, &local.ready_shards(), |(_, handle)| {
            if !stop.wait_for_stop(Duration::ZERO)
                && retention::may_delete_shard_files_past_retention(context, &handle.shard)
            {
                has_more.fetch_or(
                    run_compaction_step(&handle.shard, is_cleanup_due),
                    Ordering::Relaxed,
                );
            }
        });
        let has_more = has_more.into_inner();

        if !stop.wait_for_stop(Duration::ZERO)
            && let Err(error) =
                context
                    .store
                    .reclaim_disk_space(if has_more { RECLAIM_BYTES } else { 0 })
        {
            tracing::error!(%error, "failed to free the disk space of sealed pages; will retry");
        }
        if last_erasure_step.is_none_or(|at| now.saturating_sub(at) >= interval / 2) {
            last_erasure_step = Some(now);
            stop.block_on_until_stopped(runtime, erasure.advance(local, !has_more));
        }
        delay = if has_more {
            Duration::from_millis(20)
        } else {
            interval / 2
        };
    }
}

/// Runs one compaction step of a shard, and removes deleted samples if `is_cleanup_due`. Returns
/// whether more work is waiting.
fn run_compaction_step(shard: &storage::Shard, is_cleanup_due: bool) -> bool {
    let id = shard.id().0;
    let stepped = shard.run_maintenance_step(STEP_BYTES).inspect_err(
        |error| tracing::error!(shard = id, %error, "background work failed; will retry"),
    );
    let has_more = stepped.is_ok_and(|progress| progress.has_more);

    // Remove deleted samples only once compaction has no work left, because it rewrites the per-day
    // files in small steps. The removal would otherwise rewrite them itself, without pausing.
    match (is_cleanup_due && !has_more).then(|| shard.purge_deleted_samples()) {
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
    has_more
}

/// Evicts from the head the series that have ended at `now_ms`, and the idle series if `evict_idle`
/// is set, by proposing small Raft log entries until no such series is left. Then retires the
/// targets that have no series left.
async fn evict_ended_and_idle_series_from_head(local: &LocalShards, now_ms: i64, evict_idle: bool) {
    let context = &local.context;
    let idle_before = if evict_idle {
        now_ms.saturating_sub(context.config.idle_series_ms)
    } else {
        i64::MIN
    };
    for (id, handle) in local.ready_shards() {
        if handle.group.leader_term().is_none() {
            continue;
        }

        let early_cutoff = now_ms.saturating_sub(EVICT_MANY_ENDED_AFTER_MS);
        let has_many_ended = handle.shard.count_ended_series(early_cutoff) >= MANY_ENDED_SERIES;
        let ended_before = if has_many_ended {
            early_cutoff
        } else {
            now_ms.saturating_sub(EVICT_ENDED_AFTER_MS)
        };

        while let Some(term) = handle.group.leader_term() {
            let now = context.clock.now_ms();
            let entry = handle.shard.build_evict_idle_and_stale_series_entry(
                idle_before,
                ended_before,
                EVICT_LIMIT,
                now,
            );
            if entry.is_empty() || context.stopping.load(Ordering::Relaxed) {
                break;
            }
            if let Err(failure) = handle.propose_maintenance_entry(term, entry).await {
                tracing::warn!(shard = id.0, error = %failure, "failed to propose housekeeping; will retry");
                break;
            }
            tokio::time::sleep(EVICT_DELAY).await;
        }
    }

    remove_targets_without_series_from_head(local).await;
}

/// Proposes Raft log entries that retire the sources (one per target) that have no series left, and
/// close the tiles (recent samples in the head) of days that have ended.
async fn remove_targets_without_series_from_head(local: &LocalShards) {
    let context = &local.context;
    for (id, handle) in local.ready_shards() {
        if let Some(term) = handle.group.leader_term() {
            let entry = handle
                .shard
                .build_retire_unused_targets_entry(EVICT_LIMIT, context.clock.now_ms());
            if !entry.is_empty()
                && let Err(failure) = handle.propose_maintenance_entry(term, entry).await
            {
                tracing::warn!(shard = id.0, error = %failure, "failed to propose housekeeping; will retry");
            }
        }
    }
}

/// Applies retention and evicts ended and idle series from the head immediately, instead of
/// periodically.
#[cfg(test)]
pub(crate) async fn run_retention_and_series_eviction(local: &LocalShards) {
    retention::RetentionTracker::default()
        .apply_retention(local)
        .await;
    evict_ended_and_idle_series_from_head(local, local.context.clock.now_ms(), true).await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicI64;

    use super::*;

    /// A mock clock whose wall time and monotonic time are set by the test.
    #[derive(Default)]
    pub(super) struct MockClock {
        pub(super) wall: AtomicI64,
        pub(super) monotonic: AtomicI64,
    }

    impl Clock for MockClock {
        fn now_ms(&self) -> i64 {
            self.wall.load(Ordering::SeqCst)
        }

        fn monotonic_time(&self) -> Duration {
            Duration::from_millis(self.monotonic.load(Ordering::SeqCst).unsigned_abs())
        }
    }

    #[test]
    fn jump_resistant_clock_ignores_forward_jumps() {
        let clock = MockClock::default();
        let mut resistant_clock = JumpResistantClock { offset: i64::MAX };
        let mut read_at = |wall, monotonic| {
            clock.wall.store(wall, Ordering::SeqCst);
            clock.monotonic.store(monotonic, Ordering::SeqCst);
            resistant_clock.now_ms(&clock)
        };
        assert_eq!(
            [
                read_at(9_000, 1),
                read_at(1_002, 2),
                read_at(9_003, 3),
                read_at(1_004, 4)
            ],
            [9_000, 1_002, 1_003, 1_004]
        );
    }

    #[test]
    fn stop_signal_cancels_maintenance_work_that_would_wait_forever() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let stop = StopSignal::default();
        stop.block_on_until_stopped(runtime.handle(), async {
            stop.signal_stop();
            std::future::pending().await
        });
        assert!(stop.wait_for_stop(Duration::MAX));
    }
}
