//! The hourly totals of the cluster, from which its growth follows.
//!
//! Unlike the usage of a node, totals do not change with moves, splits or restarts. They are compared
//! over a whole day, because days expire at once and the number of series has a daily pattern.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::Failure;
use storage::MetaWrite;

use crate::codec::{Reader, Writer};
use crate::context::Context;
use crate::raft::command::Command;
use crate::shard::LocalShards;
use crate::shard::placement::collect_replica_layout;

/// The key in the meta table. Its value has an hour, bytes and series for each total.
const KEY: &[u8] = b"hourly-totals";
const HOUR_MS: i64 = 3_600_000;
const KEPT_HOURS: u64 = 48;
const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The growth in one day, as a share of the amount at its end.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Growth {
    pub(super) bytes: f64,
    pub(super) series: f64,
}

/// The bytes and active series of one replica of all shards, by hour since the epoch.
#[derive(Debug, Default, PartialEq)]
struct Totals(BTreeMap<u64, (u64, u64)>);

impl Totals {
    fn read(context: &Context, hour: u64) -> Result<Self, Failure> {
        let stored = context.store.meta_table().get(KEY)?.unwrap_or_default();
        Ok(Self::decode(&stored, hour))
    }

    /// Keeps only the totals of the two days until `hour`.
    fn decode(bytes: &[u8], hour: u64) -> Self {
        let mut input = Reader(bytes);
        let totals = std::iter::from_fn(|| {
            Some((input.read_u64()?, (input.read_u64()?, input.read_u64()?)))
        });
        let recent = hour.saturating_sub(KEPT_HOURS)..=hour;
        Self(totals.filter(|(hour, _)| recent.contains(hour)).collect())
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Writer(Vec::new());
        for (hour, (bytes, series)) in &self.0 {
            [hour, bytes, series]
                .into_iter()
                .for_each(|it| out.write_u64(*it));
        }
        out.0
    }

    fn last_daily_growth(&self) -> Option<Growth> {
        self.0.iter().rev().find_map(|(hour, now)| {
            let before = self.0.get(&hour.checked_sub(24)?)?;
            let share =
                |now: u64, before: u64| now.saturating_sub(before) as f64 / now.max(1) as f64;
            Some(Growth {
                bytes: share(now.0, before.0),
                series: share(now.1, before.1),
            })
        })
    }
}

fn current_hour(context: &Context) -> u64 {
    (context.clock.now_ms() / HOUR_MS).unsigned_abs()
}

/// Returns the growth of the last day, or `None` if no whole day was observed.
pub(super) fn read_growth(context: &Context) -> Result<Option<Growth>, Failure> {
    Ok(Totals::read(context, current_hour(context))?.last_daily_growth())
}

/// Spawns the task that records the totals while this node leads the meta group.
pub(crate) fn spawn_growth_recorder(local: &Arc<LocalShards>) {
    let (runtime, local) = (&local.context.raft.data_runtime, Arc::clone(local));
    runtime.spawn(async move {
        while !local.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(error) = record_totals(&local).await {
                tracing::warn!(%error, "failed to record the size of the cluster; retrying");
            }
        }
    });
}

async fn record_totals(local: &LocalShards) -> Result<(), Failure> {
    let context = &local.context;
    let hour = current_hour(context);
    let mut totals = Totals::read(context, hour)?;
    let is_leader = context
        .meta_group()
        .is_ok_and(|it| it.leader_term().is_some());
    let Some(cluster) = context
        .cluster
        .load_full()
        .filter(|_| is_leader && !totals.0.contains_key(&hour))
    else {
        return Ok(());
    };
    let (layout, loads) = collect_replica_layout(local, &cluster).await;
    // The sizes are incomplete without a shard, and during a split.
    if loads.len() < layout.shards.len() || cluster.split.is_some() || !layout.trimming.is_empty() {
        return Ok(());
    }

    let sum = loads
        .values()
        .fold((0, 0), |sum, load| (sum.0 + load.0, sum.1 + load.1));
    totals.0.insert(hour, sum);
    let command = Command {
        conditions: Vec::new(),
        writes: vec![MetaWrite::Put {
            key: KEY.to_vec(),
            value: totals.encode(),
        }],
    };
    context.commit_meta_command(&command).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_compares_the_same_hour_of_two_recent_days() {
        let stored = Totals(
            [
                (100, (75, 90)),
                (110, (99, 10)),
                (124, (100, 80)),
                (125, (7, 7)),
            ]
            .into(),
        )
        .encode();
        let growth = |hour| Totals::decode(&stored, hour).last_daily_growth();
        assert_eq!(growth(123), None);
        assert_eq!(
            growth(125),
            Some(Growth {
                bytes: 0.25,
                series: 0.0
            })
        );
        assert_eq!(growth(149), None);
    }
}
