//! Compares the disk usage of all nodes with the `retention-size` limit, before a new limit takes
//! effect and before historical data is imported.

use std::time::Duration;

use model::{Failure, NodeId, size};

use super::retention_record;
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::meta::Cluster;
use crate::meta::settings::SizeLimit;
use crate::shard::{LocalShards, placement};

/// The percentage of `retention-size` that imports may fill. The rest is for live writes and for
/// errors of the size estimate.
const IMPORT_PERCENT: u64 = 90;
/// How long an import budget, computed from the disk usage of all nodes, stays valid.
const BUDGET_VALIDITY: Duration = Duration::from_secs(5);

/// Returns whether the new retention size limit in the cluster's settings would delete no data that
/// the limit still in effect, `in_force`, keeps. Returns false if a node does not report its size.
pub(super) async fn new_size_limit_deletes_no_data(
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

    let Some(space) = placement::collect_replica_layout(local, cluster)
        .await
        .0
        .space
    else {
        return false;
    };
    cluster.storage_members().all(|(node, _)| {
        space
            .nodes
            .get(&node)
            .is_some_and(|node| node.limit.is_none_or(|limit| node.used <= limit))
    })
}

/// The number of bytes that this node may accept from imports before it must query the disk usage
/// of all nodes again.
#[derive(Debug, Default)]
pub(crate) struct ImportBudget {
    bytes: u64,
    /// The monotonic time at which the import budget expires and must be recomputed.
    valid_until: Duration,
}

impl ImportBudget {
    /// Reserves `bytes` of the import budget. Returns `None` on success, or the reason why the
    /// import is rejected.
    pub(crate) async fn try_reserve_import_bytes(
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
            return mark_import_running_in_retention_state(context)
                .await
                .map(|()| None);
        }

        if bytes > self.bytes || context.clock.monotonic_time() >= self.valid_until {
            let (available_bytes, node) = import_capacity_of_fullest_node(local, &cluster).await?;
            *self = Self {
                bytes: available_bytes,
                valid_until: context.clock.monotonic_time() + BUDGET_VALIDITY,
            };
            if bytes > available_bytes {
                if retention_record::load_retention_record(context)
                    .is_none_or(|(_, state)| state.limit.next != limit && !state.is_limit_suspended)
                {
                    return Err(Failure::unavailable(
                        "a new retention-size is about to take effect",
                        RETRY_AFTER,
                    ));
                }
                if context.cold.is_enabled() {
                    let reason = format!(
                        "node {} is at {IMPORT_PERCENT}% of retention-size={limit}; the import waits until \
                         days have moved to cold storage, which begins 10 minutes after their last sample",
                        cluster.display_name(node)
                    );
                    return Err(Failure::unavailable(reason, BUDGET_VALIDITY));
                }
                let reason = format!(
                    "importing more would take node {} above {IMPORT_PERCENT}% of retention-size={limit}, which deletes \
                     history ({} are left); raise the limit or add nodes, then resume the import",
                    cluster.display_name(node),
                    size::format_byte_size(available_bytes >> 10 << 10)
                );
                context.metrics.retention.rejected_imports.inc();
                tracing::warn!(%reason, "rejected an import request");
                return Ok(Some(reason));
            }
        }
        mark_import_running_in_retention_state(context).await?;
        self.bytes -= bytes;
        Ok(None)
    }
}

/// Records in the retention state that an import is running, so that the imported data does not
/// make the size limit delete anything.
async fn mark_import_running_in_retention_state(context: &Context) -> Result<(), Failure> {
    let unavailable = || Failure::unavailable("the retention record is being updated", RETRY_AFTER);
    let (record, mut state) =
        retention_record::load_retention_record(context).ok_or_else(unavailable)?;
    if state.record_last_import_time()
        && !retention_record::compare_and_swap_retention_record(context, Some(record), &state)
            .await?
    {
        return Err(unavailable());
    }
    Ok(())
}

/// Returns the bytes available for imports on the fullest storage node, and that node. An
/// unreachable node counts too, because it will catch up.
async fn import_capacity_of_fullest_node(
    local: &LocalShards,
    cluster: &Cluster,
) -> Result<(u64, NodeId), Failure> {
    let unknown = || {
        Failure::unavailable(
            "the sizes of some shards or disks are not known at the moment",
            RETRY_AFTER,
        )
    };
    let space = placement::collect_replica_layout(local, cluster)
        .await
        .0
        .space
        .ok_or_else(unknown)?;
    let lowest_limit = space.nodes.values().filter_map(|node| node.limit).min();

    let available_on = |node: NodeId| {
        let limit = space
            .nodes
            .get(&node)
            .and_then(|node| node.limit)
            .or(lowest_limit)?;
        let used: u64 = cluster
            .replicas_on(node)
            .iter()
            .map(|(shard, ..)| space.shards.get(shard))
            .sum::<Option<_>>()?;
        Some(((limit / 100 * IMPORT_PERCENT).saturating_sub(used), node))
    };
    let available: Option<Vec<_>> = cluster
        .storage_members()
        .map(|(node, _)| available_on(node))
        .collect();
    available
        .and_then(|rooms| rooms.into_iter().min())
        .ok_or_else(unknown)
}
