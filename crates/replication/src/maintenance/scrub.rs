//! Scrubbing: slowly reads all stored data once per `--storage.scrub-interval`, to find corruption
//! while peers still have the data.
//!
//! Each day of each shard, the data outside the days, and the WAL have a fixed offset in the
//! interval, the same on all nodes. Replicas of a day are thus read at about the same time and can
//! be compared (`shard::day_digests`). The only state kept across a restart is the time up to which
//! the schedule is done.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Failure, ShardId};
use storage::Shard;
use storage::log::{GroupId, LogError};

use crate::context::Context;
use crate::raft::target::Target;
use crate::shard::{LocalShards, day_digests};

/// The longest interval between checks for data that is due to be scrubbed.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The number of bytes that one step of scrubbing reads.
const STEP_BYTES: u64 = 1 << 20;
/// The minimum read rate in bytes per second. The rate is higher if scrubbing would otherwise take
/// more than half of the interval.
const MIN_BYTES_PER_SECOND: u64 = 8 << 20;

/// A unit of stored data that is scrubbed (read to detect corruption) in one pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScrubTarget {
    Day(ShardId, i64),
    /// The part of a shard's stored data that belongs to no particular day.
    State(ShardId),
    Log,
}

impl ScrubTarget {
    /// Returns the fixed offset in ms at which this data is scrubbed within each scrub interval of
    /// `interval_ms`.
    fn offset_in_scrub_interval(self, interval_ms: i64) -> i64 {
        let (shard, day) = match self {
            Self::Day(shard, day) => (u64::from(shard.0), day.cast_unsigned()),
            Self::State(shard) => (u64::from(shard.0), u64::MAX),
            Self::Log => (u64::MAX, 0),
        };
        let mut mixed = (shard << 32 ^ day).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ mixed >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93);
        ((mixed ^ mixed >> 32) % interval_ms.unsigned_abs()).cast_signed()
    }

    /// Returns whether this data is scheduled to be scrubbed after `last` and no later than `now`,
    /// both in ms.
    fn is_due_for_scrub(self, interval_ms: i64, last: i64, now: i64) -> bool {
        let offset = self.offset_in_scrub_interval(interval_ms);
        (now - offset).div_euclid(interval_ms) > (last - offset).div_euclid(interval_ms)
    }
}

/// Returns the `stored` days with their gaps and the day before. A replica that lacks a day then has
/// the digest of an empty one, which differs from that of the others.
fn days_to_scrub(stored: &[i64]) -> impl Iterator<Item = i64> + use<> {
    let bounds = stored.first().zip(stored.last());
    (bounds.map(|(first, last)| first - 1..=*last).into_iter()).flatten()
}

/// Lists the units in which this node's data is scrubbed: each day and the remaining state of every
/// shard, and the WAL.
fn list_data_to_scrub(local: &LocalShards) -> Vec<ScrubTarget> {
    let shard_parts = local.ready_shards().into_iter().flat_map(|(id, handle)| {
        let days =
            days_to_scrub(&handle.shard.stored_days()).map(move |day| ScrubTarget::Day(id, day));
        days.chain([ScrubTarget::State(id)])
    });
    shard_parts.chain([ScrubTarget::Log]).collect()
}

fn duration_to_nonzero_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis())
        .unwrap_or(i64::MAX)
        .max(1)
}

/// Describes the scrub progress for operators. Empty if this node does not scrub.
pub(crate) fn describe_scrub_progress(local: &LocalShards) -> String {
    let context = &local.context;
    if context.config.scrub_every.is_zero() || !context.config.is_storage_node {
        return String::new();
    }

    let interval_ms = duration_to_nonzero_millis(context.config.scrub_every);
    let now = context.clock.now_ms();
    let parts = list_data_to_scrub(local);
    let done = parts
        .iter()
        .filter(|part| part.offset_in_scrub_interval(interval_ms) <= now.rem_euclid(interval_ms))
        .count();
    format!(
        "{done} of {} parts read in this round of {}, {} MiB since the start; {}",
        parts.len(),
        model::time::format_duration(interval_ms),
        context.metrics.scrubbed_bytes.get().div_ceil(1 << 20),
        match local.corrupt.list_corrupt_replicas().len() {
            0 => "no corruption found".to_owned(),
            count => format!("{count} replicas are corrupt"),
        }
    )
}

/// Starts the task that scrubs each part of the stored data when it is due, until the node stops.
pub(crate) fn start_scrubbing(local: &Arc<LocalShards>) {
    let interval = local.context.config.scrub_every;
    if interval.is_zero() || !local.context.config.is_storage_node {
        return;
    }

    let local = Arc::clone(local);
    local.context.raft.data_runtime.clone().spawn(async move {
        let progress_file = ProgressFile(local.context.data_dir.dir().join("scrubbed"));
        let mut last = progress_file.read_scrub_progress().unwrap_or_else(|| local.context.clock.now_ms());
        progress_file.write_scrub_progress(last);

        while !local.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(MAX_POLL_INTERVAL.min(interval / 20)).await;
            let interval_ms = duration_to_nonzero_millis(interval);
            let now = local.context.clock.now_ms();
            // Clamp the time of the last scrub check, because the clock may have been ahead, or the
            // node may have been down for more than a scrub interval.
            last = last.clamp(now.saturating_sub(interval_ms), now);
            for part in list_data_to_scrub(&local)
                .into_iter()
                .filter(|part| part.is_due_for_scrub(interval_ms, last, now))
            {
                if let Err(failure) = scrub_shard_data_or_wal(&local, part).await {
                    tracing::warn!(?part, error = %failure, "failed to scrub part of the stored data");
                }
            }

            last = now;
            progress_file.write_scrub_progress(last);
        }
    });
}

/// The file that records the time in ms up to which all scheduled scrubs have run.
struct ProgressFile(PathBuf);

impl ProgressFile {
    fn read_scrub_progress(&self) -> Option<i64> {
        std::fs::read_to_string(&self.0).ok()?.trim().parse().ok()
    }

    fn write_scrub_progress(&self, last: i64) {
        // The scrub progress file is not synced: if this write is lost, some data is merely
        // scrubbed again.
        if let Err(error) = std::fs::write(&self.0, format!("{last}\n")) {
            tracing::debug!(%error, "failed to record scrub progress");
        }
    }
}

/// Counts `bytes` as scrubbed, and sleeps long enough to keep to the read rate.
async fn throttle_scrub_reads(context: &Context, bytes: u64) {
    context.metrics.scrubbed_bytes.inc_by(bytes);
    let required_rate =
        context.store.disk_bytes() * 2 / context.config.scrub_every.as_secs().max(1);
    tokio::time::sleep(Duration::from_secs_f64(
        bytes as f64 / MIN_BYTES_PER_SECOND.max(required_rate) as f64,
    ))
    .await;
}

async fn scrub_shard_data_or_wal(
    local: &Arc<LocalShards>,
    part: ScrubTarget,
) -> Result<(), Failure> {
    let (ScrubTarget::Day(id, _) | ScrubTarget::State(id)) = part else {
        return scrub_wal_and_cluster_metadata(local).await;
    };
    // The replica may have been moved off this node since the data to scrub was listed.
    let Some(handle) = local.ready_replica(id) else {
        return Ok(());
    };
    let context = &local.context;
    let shard = &handle.shard;
    let ScrubTarget::Day(_, day) = part else {
        return verify_shard_checksums(context, shard, None).await;
    };

    verify_shard_checksums(context, shard, Some(day)).await?;
    if let Some(digest) = local
        .digests
        .get(shard, day)
        .filter(|_| shard.is_fully_in_day_file(day))
    {
        // Reuse the cached digest of the day's samples: they are all in a file that is unchanged
        // and has valid checksums.
        local.digests.set_day_digest(id, day, Some(digest));
    } else if shard.lacks_samples_of_day(day) {
        // A digest would download the day, whose object is verified against its hash instead.
        local.digests.set_day_digest(id, day, None);
    } else if shard.is_day_over(day) {
        let digest = day_digests::compute_day_digest(context, shard, day, |bytes| {
            throttle_scrub_reads(context, bytes)
        })
        .await?;
        local.digests.set_day_digest(id, day, digest);
    }
    Ok(())
}

async fn verify_shard_checksums(
    context: &Context,
    shard: &Arc<Shard>,
    day: Option<i64>,
) -> Result<(), Failure> {
    let mut position = None;
    loop {
        let shard = Arc::clone(shard);
        let (bytes, next) = context
            .raft
            .pool
            .run_blocking(move || shard.verify_checksums(day, position, STEP_BYTES))
            .await?
            .map_err(Failure::from)?;
        throttle_scrub_reads(context, bytes).await;
        let Some(next) = next else { return Ok(()) };
        position = Some(next);
    }
}

/// Scrubs the data that all shards share: the WAL and the meta group's table.
async fn scrub_wal_and_cluster_metadata(local: &Arc<LocalShards>) -> Result<(), Failure> {
    let context = &local.context;
    let store = Arc::clone(&context.store);
    context
        .raft
        .pool
        .run_blocking(move || store.meta_table().scan_by_prefix(b"").map(drop))
        .await??;

    for (group, state, _) in context.log.list_raft_groups() {
        if let Err(error) = verify_raft_group_wal(context, group, state.first).await? {
            tracing::error!(%error, "the WAL is corrupt; flushing the applied state and discarding the WAL up to that point");
            flush_state_and_purge_wal(local, group).await?;
            let Err(error) = verify_raft_group_wal(context, group, 0).await? else {
                continue;
            };
            let shard = context.groups.read().get(&group.0).and_then(|running| {
                match running.state_machine() {
                    Target::Shard(shard) => Some(shard.id()),
                    Target::Meta(_) => None,
                }
            });
            if let Some(shard) = shard {
                local
                    .corrupt
                    .record_corruption(group.0, shard, &error.to_string());
            }
        }
    }
    Ok(())
}

/// Verifies a group's WAL entries from `index` on. Corruption is returned as the inner error.
async fn verify_raft_group_wal(
    context: &Context,
    group: GroupId,
    mut index: u64,
) -> Result<Result<(), LogError>, Failure> {
    loop {
        let log = Arc::clone(&context.log);
        match context
            .raft
            .pool
            .run_blocking(move || log.verify_entries(group, index, STEP_BYTES))
            .await?
        {
            Ok((bytes, next)) => {
                throttle_scrub_reads(context, bytes).await;
                let Some(next) = next else { return Ok(Ok(())) };
                index = next;
            }
            Err(error @ LogError::Corrupt { .. }) => return Ok(Err(error)),
            Err(error) => return Err(Failure::internal(error.to_string())),
        }
    }
}

/// Flushes the state that a group has applied, and purges the WAL entries that this makes
/// unnecessary.
async fn flush_state_and_purge_wal(local: &LocalShards, group: GroupId) -> Result<(), Failure> {
    let running = local.context.groups.read().get(&group.0).cloned();
    let Some(running) = running else {
        return Ok(());
    };
    let target = running.state_machine().clone();
    let flush = move || match target {
        Target::Shard(shard) => shard.flush().map(drop),
        Target::Meta(store) => store.meta_table().flush().map(drop),
    };
    local.context.raft.pool.run_blocking(flush).await??;
    running.purge_log_to_durable_index(true).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_day_and_the_wal_are_scrubbed_once_per_interval() {
        const INTERVAL_MS: i64 = 7 * 86_400_000;
        let parts: Vec<ScrubTarget> = (0..40)
            .flat_map(|shard| {
                (20_000..20_015).map(move |day| ScrubTarget::Day(ShardId(shard), day))
            })
            .chain([ScrubTarget::State(ShardId(1)), ScrubTarget::Log])
            .collect();
        let start = 1_765_000_000_000;
        let mut scrub_counts = vec![0; parts.len()];
        let hour = 3_600_000;
        let mut busiest = 0;

        for step in 0..INTERVAL_MS / hour * 2 {
            let last = start + step * hour;
            let now = start + (step + 1) * hour;
            let due = parts
                .iter()
                .enumerate()
                .filter(|(_, part)| part.is_due_for_scrub(INTERVAL_MS, last, now));
            busiest = busiest.max(due.map(|(at, _)| scrub_counts[at] += 1).count());
        }

        assert!(
            scrub_counts.iter().all(|times| *times == 2),
            "{scrub_counts:?}"
        );
        assert!(
            busiest < 15,
            "{busiest} of {} parts in one hour of 168",
            parts.len()
        );
    }

    #[test]
    fn the_days_that_a_replica_may_have_lost_are_scrubbed_too() {
        assert_eq!(Vec::from_iter(days_to_scrub(&[5, 8])), [4, 5, 6, 7, 8]);
        assert_eq!(days_to_scrub(&[]).count(), 0);
    }
}
