//! Compares the data of all nodes with `retention-size`, before a new limit takes effect and before history is imported.

use std::time::Duration;

use model::{Failure, NodeId, size};

use super::retention_record;
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::meta::Cluster;
use crate::meta::settings::SizeLimit;
use crate::shard::{LocalShards, placement};

/// The percentage of the limit that imports may fill. The rest is for live writes and for errors of
/// the estimate.
const IMPORT_PERCENT: u64 = 90;
/// How long a survey of the nodes is used for imports.
const SURVEY_VALIDITY: Duration = Duration::from_secs(5);

/// Returns whether the limit in the cluster's settings deletes nothing that the limit `in_force`
/// keeps. Returns false if a node does not report its size.
pub(super) async fn new_limit_deletes_nothing(
    local: &LocalShards,
    cluster: &Cluster,
    in_force: SizeLimit,
) -> bool {
    let is_no_lower = match (cluster.settings.size_limit(), in_force) {
        (SizeLimit::None, _) => true,
        (_, SizeLimit::None) => false,
        (requested, _) => {
            let disk = local.context.disk_guard.total_bytes();
            requested.to_bytes(disk) >= in_force.to_bytes(disk)
        }
    };
    if is_no_lower {
        return true;
    }
    #[cfg(feature = "seeded_bugs")]
    if local.context.log.seeded_bug() == Some(storage::log::SeededBug::RestoreEnforcesSizeLimit) {
        return true;
    }

    let Some(space) = placement::collect_layout(local, cluster).await.0.space else { return false };
    cluster.storage_members().all(|(node, _)| {
        space.nodes.get(&node).is_some_and(|node| node.limit.is_none_or(|limit| node.used <= limit))
    })
}

/// The bytes that this node may accept from imports until it surveys the nodes again.
#[derive(Debug, Default)]
pub(crate) struct ImportBudget {
    bytes: u64,
    /// The monotonic time at which the budget expires.
    valid_until: Duration,
}

impl ImportBudget {
    /// Takes `bytes` from the budget, or returns why they must not be imported.
    pub(crate) async fn try_reserve(
        &mut self,
        local: &LocalShards,
        bytes: u64,
    ) -> Result<Option<String>, Failure> {
        let context = &local.context;
        let cluster = context.cluster_state()?;
        let limit = cluster.settings.size_limit();
        if bytes == 0 {
            return Ok(None);
        }
        if limit == SizeLimit::None {
            return record_import(context).await.map(|()| None);
        }

        if bytes > self.bytes || context.clock.monotonic_time() >= self.valid_until {
            let (room, node) = fullest_node(local, &cluster).await?;
            *self = Self { bytes: room, valid_until: context.clock.monotonic_time() + SURVEY_VALIDITY };
            if bytes > room {
                if retention_record::load_record(context)
                    .is_none_or(|(_, state)| state.limit.next != limit && !state.is_limit_suspended)
                {
                    return Err(Failure::unavailable(
                        "a new retention-size is about to take effect",
                        RETRY_AFTER,
                    ));
                }
                let reason = format!(
                    "importing more would take node {} above {IMPORT_PERCENT}% of retention-size={limit}, which deletes \
                     history ({} are left); raise the limit or add nodes, then resume the import",
                    cluster.display_name(node),
                    size::format(room >> 10 << 10)
                );
                context.metrics.retention.rejected_imports.inc();
                tracing::warn!(%reason, "rejected an import request");
                return Ok(Some(reason));
            }
        }
        record_import(context).await?;
        self.bytes -= bytes;
        Ok(None)
    }
}

/// Records the import in the retention state, so that it does not make the size limit delete
/// anything.
async fn record_import(context: &Context) -> Result<(), Failure> {
    let unavailable = || Failure::unavailable("the retention record is being updated", RETRY_AFTER);
    let (record, mut state) = retention_record::load_record(context).ok_or_else(unavailable)?;
    if state.record_import() && !retention_record::replace_record(context, Some(record), &state).await? {
        return Err(unavailable());
    }
    Ok(())
}

/// Returns the least space that any node has for imports, and that node. An unreachable node
/// counts, because it will catch up.
async fn fullest_node(local: &LocalShards, cluster: &Cluster) -> Result<(u64, NodeId), Failure> {
    let unknown =
        || Failure::unavailable("the sizes of some shards or disks are not known at the moment", RETRY_AFTER);
    let space = placement::collect_layout(local, cluster).await.0.space.ok_or_else(unknown)?;
    let lowest_limit = space.nodes.values().filter_map(|node| node.limit).min();

    let room = |node: NodeId| {
        let limit = space.nodes.get(&node).and_then(|node| node.limit).or(lowest_limit)?;
        let used: u64 =
            cluster.replicas_on(node).iter().map(|(shard, ..)| space.shards.get(shard)).sum::<Option<_>>()?;
        Some(((limit / 100 * IMPORT_PERCENT).saturating_sub(used), node))
    };
    let rooms: Option<Vec<_>> = cluster.storage_members().map(|(node, _)| room(node)).collect();
    rooms.and_then(|rooms| rooms.into_iter().min()).ok_or_else(unknown)
}
