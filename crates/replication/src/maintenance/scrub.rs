//! Scrubbing: slowly reads all stored data once per `--storage.scrub-interval`, to find corruption while peers still have
//! the data.
//!
//! Each day of each shard, the data outside the days, and the WAL have a fixed offset in the interval, the same on all
//! nodes. Replicas of a day are thus read at about the same time and can be compared (`shard::contents`). The only state
//! kept across a restart is the time up to which the schedule is done.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Failure, ShardId};
use storage::Shard;
use storage::log::{GroupId, LogError};

use crate::context::Context;
use crate::raft::target::Target;
use crate::shard::{LocalShards, contents};

/// Between two looks, at most.
const LOOK: Duration = Duration::from_secs(10);
/// Bytes that are read in one step.
const STEP: u64 = 1 << 20;
/// Bytes a second that are read at least; more where there is so much that it would not be done in half of the interval.
const RATE: u64 = 8 << 20;

/// What is read in one go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Day(ShardId, i64),
    /// What a shard has beside its days.
    State(ShardId),
    Log,
}

impl Part {
    /// Its moment in each interval of `every` ms.
    fn moment(self, every: i64) -> i64 {
        let (shard, day) = match self {
            Self::Day(shard, day) => (u64::from(shard.0), day.cast_unsigned()),
            Self::State(shard) => (u64::from(shard.0), u64::MAX),
            Self::Log => (u64::MAX, 0),
        };
        let mut mixed = (shard << 32 ^ day).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ mixed >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93);
        ((mixed ^ mixed >> 32) % every.unsigned_abs()).cast_signed()
    }

    /// Whether its moment came after `last` and up to `now`, ms.
    fn is_due(self, every: i64, last: i64, now: i64) -> bool {
        let moment = self.moment(every);
        (now - moment).div_euclid(every) > (last - moment).div_euclid(every)
    }
}

/// All there is to read here.
fn parts(local: &LocalShards) -> Vec<Part> {
    let of_shards = local.ready_shards().into_iter().flat_map(|(id, handle)| {
        let days = handle.shard.data_days().into_iter().map(move |day| Part::Day(id, day));
        days.chain([Part::State(id)])
    });
    of_shards.chain([Part::Log]).collect()
}

fn millis(every: Duration) -> i64 {
    i64::try_from(every.as_millis()).unwrap_or(i64::MAX).max(1)
}

/// How far reading is, for people; empty where nothing is read.
pub(crate) fn progress(local: &LocalShards) -> String {
    let context = &local.context;
    if context.config.scrub_every.is_zero() || !context.config.stores {
        return String::new();
    }
    let (every, now) = (millis(context.config.scrub_every), context.clock.now_ms());
    let all = parts(local);
    let done = all.iter().filter(|part| part.moment(every) <= now.rem_euclid(every)).count();
    format!(
        "{done} of {} parts read in this round of {}, {} MiB since the start; {}",
        all.len(),
        model::time::format_duration(every),
        context.metrics.scrubbed.get().div_ceil(1 << 20),
        match local.damages.all().len() {
            0 => "no corruption found".to_owned(),
            count => format!("{count} replicas are corrupt"),
        }
    )
}

/// Reads what is due until the node stops.
pub(crate) fn start(local: &Arc<LocalShards>) {
    let every = local.context.config.scrub_every;
    if every.is_zero() || !local.context.config.stores {
        return;
    }
    let local = Arc::clone(local);
    local.context.raft.data.clone().spawn(async move {
        let note = Note(local.context.folder.dir().join("scrubbed"));
        let mut last = note.read().unwrap_or_else(|| local.context.clock.now_ms());
        note.write(last);
        while !local.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(LOOK.min(every / 20)).await;
            let (every, now) = (millis(every), local.context.clock.now_ms());
            // A clock that was ahead, or a node that was away for long.
            last = last.clamp(now.saturating_sub(every), now);
            for part in parts(&local).into_iter().filter(|part| part.is_due(every, last, now)) {
                if let Err(failure) = read(&local, part).await {
                    tracing::warn!(?part, %failure, "failed to scrub part of the stored data");
                }
            }
            last = now;
            note.write(last);
        }
    });
}

/// The file with the time up to which everything was read, ms.
struct Note(PathBuf);

impl Note {
    fn read(&self) -> Option<i64> {
        std::fs::read_to_string(&self.0).ok()?.trim().parse().ok()
    }

    fn write(&self, last: i64) {
        // Where that is lost a little is read again.
        if let Err(error) = std::fs::write(&self.0, format!("{last}\n")) {
            tracing::debug!(%error, "failed to record scrub progress");
        }
    }
}

/// Counts what was read, and waits for as long as it may take.
async fn pace(context: &Context, bytes: u64) {
    context.metrics.scrubbed.inc_by(bytes);
    let needed = context.store.disk_bytes() * 2 / context.config.scrub_every.as_secs().max(1);
    tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / RATE.max(needed) as f64)).await;
}

async fn read(local: &Arc<LocalShards>, part: Part) -> Result<(), Failure> {
    let (Part::Day(id, _) | Part::State(id)) = part else { return read_log(local).await };
    // It may have left meanwhile.
    let Some(handle) = local.ready_replica(id) else { return Ok(()) };
    let (context, shard) = (&local.context, &handle.shard);
    let Part::Day(_, day) = part else { return check(context, shard, None).await };
    check(context, shard, Some(day)).await?;
    if let Some(digest) = local.digests.get(shard, day).filter(|_| shard.is_in_file(day)) {
        // An unchanged file with valid checksums still has the same samples.
        local.digests.set(id, day, Some(digest));
    } else if shard.is_over(day) {
        let digest = contents::digest(context, shard, day, |bytes| pace(context, bytes)).await?;
        local.digests.set(id, day, digest);
    }
    Ok(())
}

async fn check(context: &Context, shard: &Arc<Shard>, day: Option<i64>) -> Result<(), Failure> {
    let mut at = None;
    loop {
        let reading = Arc::clone(shard);
        let (bytes, next) = context
            .raft
            .pool
            .run_blocking(move || reading.check(day, at, STEP))
            .await?
            .map_err(Failure::from)?;
        pace(context, bytes).await;
        let Some(next) = next else { return Ok(()) };
        at = Some(next);
    }
}

/// Reads what all shards share: the log, and the meta group's table.
async fn read_log(local: &Arc<LocalShards>) -> Result<(), Failure> {
    let context = &local.context;
    let store = Arc::clone(&context.store);
    context.raft.pool.run_blocking(move || store.meta().scan(b"").map(drop)).await??;
    for (group, state, _) in context.log.groups() {
        if let Err(error) = read_group(context, group, state.first).await? {
            tracing::error!(%error, "the WAL is corrupt; flushing the applied state and discarding the WAL up to that point");
            give_up(local, group).await?;
            let Err(error) = read_group(context, group, 0).await? else { continue };
            let shard = context.groups.read().get(&group.0).and_then(|found| match found.target() {
                Target::Shard(shard) => Some(shard.id()),
                Target::Meta(_) => None,
            });
            if let Some(shard) = shard {
                local.damages.note(group.0, shard, &error.to_string());
            }
        }
    }
    Ok(())
}

/// Reads a group's entries; what is damaged of them is the inner error.
async fn read_group(context: &Context, group: GroupId, mut at: u64) -> Result<Result<(), LogError>, Failure> {
    loop {
        let log = Arc::clone(&context.log);
        match context.raft.pool.run_blocking(move || log.verify(group, at, STEP)).await? {
            Ok((bytes, next)) => {
                pace(context, bytes).await;
                let Some(next) = next else { return Ok(Ok(())) };
                at = next;
            }
            Err(error @ LogError::Damaged { .. }) => return Ok(Err(error)),
            Err(error) => return Err(Failure::internal(error.to_string())),
        }
    }
}

/// Stores what a group has applied, so that it needs no log for that.
async fn give_up(local: &LocalShards, group: GroupId) -> Result<(), Failure> {
    let found = local.context.groups.read().get(&group.0).cloned();
    let Some(found) = found else { return Ok(()) };
    let target = found.target().clone();
    let flush = move || match target {
        Target::Shard(shard) => shard.flush().map(drop),
        Target::Meta(store) => store.meta().flush().map(drop),
    };
    local.context.raft.pool.run_blocking(flush).await??;
    found.purge_durable(true).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_has_one_moment_in_each_interval() {
        const EVERY: i64 = 7 * 86_400_000;
        let parts: Vec<Part> = (0..40)
            .flat_map(|shard| (20_000..20_015).map(move |day| Part::Day(ShardId(shard), day)))
            .chain([Part::State(ShardId(1)), Part::Log])
            .collect();
        let start = 1_765_000_000_000;
        let mut read = vec![0; parts.len()];
        let (hour, mut busiest) = (3_600_000, 0);
        for step in 0..EVERY / hour * 2 {
            let (last, now) = (start + step * hour, start + (step + 1) * hour);
            let due = parts.iter().enumerate().filter(|(_, part)| part.is_due(EVERY, last, now));
            busiest = busiest.max(due.map(|(at, _)| read[at] += 1).count());
        }
        assert!(read.iter().all(|times| *times == 2), "{read:?}");
        assert!(busiest < 15, "{busiest} of {} parts in one hour of 168", parts.len());
    }
}
