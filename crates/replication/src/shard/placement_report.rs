//! Reports shards that wait for space, and shards whose quorum lies in one zone, in the status and as metrics.

use std::time::Duration;

use model::message_markers::WAITING_FOR_SPACE;
use model::{Failure, ShardId};
use parking_lot::Mutex;
use storage::MetaWrite;

use crate::context::Context;
use crate::meta::Cluster;
use crate::raft::command::Command;
use crate::shard::LocalShards;
use crate::shard::placement::layout_from_meta;

/// The meta group's leader lists the waiting shards under this key, so that every node can report them.
const WAITING_KEY: &[u8] = b"waiting-for-space";

/// How long a rejected replacement is reported. The new node keeps repeating its request.
const REJECTION_LIFETIME: Duration = Duration::from_secs(15);

/// The shards of the last replacement that this node has rejected for lack of space, and when.
#[derive(Debug, Default)]
pub(crate) struct RejectedReplacement(Mutex<(Vec<ShardId>, Duration)>);

impl RejectedReplacement {
    pub(crate) fn record(&self, context: &Context, shards: Vec<ShardId>) {
        *self.0.lock() = (shards, context.clock.monotonic_time());
    }

    fn recent_shards(&self, context: &Context) -> Vec<ShardId> {
        let (shards, rejected_at) = &*self.0.lock();
        if context.clock.monotonic_time() < *rejected_at + REJECTION_LIFETIME {
            shards.clone()
        } else {
            Vec::new()
        }
    }
}

/// Shard numbers for a message: `1, 4, 7`.
pub(crate) fn list_shards(shards: &[ShardId]) -> String {
    shards.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn read_waiting_shards(context: &Context) -> Result<String, Failure> {
    let stored = context.store.meta().get(WAITING_KEY)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&stored).into_owned())
}

/// Records the shards that wait for space, if they have changed.
pub(crate) async fn publish_waiting_shards(context: &Context, shards: &[ShardId]) -> Result<(), Failure> {
    let shards = list_shards(shards);
    if shards == read_waiting_shards(context)? {
        return Ok(());
    }

    let key = WAITING_KEY.to_vec();
    let write = if shards.is_empty() {
        tracing::info!("no shard is waiting for space any more");
        MetaWrite::Delete { key }
    } else {
        tracing::warn!(%shards, "shards are waiting for space for a new replica");
        MetaWrite::Put { key, value: shards.into_bytes() }
    };
    context.commit_command(&Command { expect: Vec::new(), writes: vec![write] }).await.map(|_| ())
}

/// Returns the notes on placement problems for the cluster status.
pub(crate) fn placement_notes(local: &LocalShards, cluster: &Cluster) -> Vec<String> {
    let context = &local.context;
    let mut notes = Vec::new();
    match read_waiting_shards(context) {
        Ok(shards) if shards.is_empty() => {}
        Ok(shards) => notes.push(format!(
            "shards {shards} are {WAITING_FOR_SPACE}: no node in the zone that needs a new replica reports enough room on its \
             disk and within retention-size; add a node, enlarge the disks or raise retention-size"
        )),
        Err(failure) => notes.push(format!("failed to read which shards are waiting for space: {failure}")),
    }

    let rejected = local.rejected_replacement.recent_shards(context);
    if !rejected.is_empty() {
        notes.push(format!(
            "shards {} are {WAITING_FOR_SPACE} on a node that is to replace a lost one: enlarge its disk",
            list_shards(&rejected)
        ));
    }

    let exposed = layout_from_meta(cluster).shards_with_quorum_in_one_zone();
    if !exposed.is_empty() {
        notes.push(format!(
            "shards {} have their quorum in one zone and become unavailable if it fails; rebalancing corrects this once \
             three zones have nodes with room",
            list_shards(&exposed)
        ));
    }
    notes
}

/// Updates the metrics on zones and on shards that wait for space.
pub(super) fn update_placement_metrics(local: &LocalShards, cluster: &Cluster) {
    let context = &local.context;
    let metrics = &context.metrics;
    let layout = layout_from_meta(cluster);
    metrics.zones.set(layout.zone_count() as i64);
    metrics.quorum_in_one_zone.set(layout.shards_with_quorum_in_one_zone().len() as i64);

    // If the read fails, which the status reports, the gauge keeps its last value.
    if let Ok(shards) = read_waiting_shards(context) {
        let rejected = local.rejected_replacement.recent_shards(context).len();
        metrics.waiting_for_space.set(shards.split_terminator(',').count().max(rejected) as i64);
    }
}
