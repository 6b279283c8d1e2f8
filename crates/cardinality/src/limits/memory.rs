//! Rejects new series before a storage node runs out of memory. A follower cannot reject what its
//! leader has committed, so the node notifies all leaders.

use std::sync::Arc;
use std::time::Duration;

use model::{Failure, NodeId, ShardId, size};
use replication::Replication;

use super::{Limiter, Request};
use crate::{RETRY_AFTER, upgrade_weak_ref_unless_node_is_stopping};

/// A memory pressure notification expires after this long unless it is repeated.
const PRESSURE_TTL: Duration = Duration::from_secs(3);
/// How long after a node exceeds its memory limit writes with new series fail with a retryable
/// error instead of being rejected, since a flush or compaction may be about to end. The period is
/// short because the other samples of such a write are delayed too.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// A record that a node is above its memory limit.
#[derive(Debug)]
pub(super) struct MemoryPressure {
    since: Duration,
    renewed_at: Duration,
    description: String,
}

impl Limiter {
    /// Compares this node's memory usage with its limit, and notifies all nodes while it is
    /// exceeded.
    pub(super) fn check_memory_limit(&self, replication: &Arc<Replication>) -> Result<(), Failure> {
        let used = replication.memory_usage().map_or(0, |usage| usage.used);
        let is_over =
            used > self.memory_limit && replication.is_storage_node(replication.node_id());
        let was_over = self.is_over_memory.set(is_over.into()) == 1;
        if !is_over {
            if was_over {
                tracing::info!("memory use is below --ingest.memory-limit again");
            }
            return Ok(());
        }

        let node = replication
            .node_name_if_clustered()
            .map_or("the node".to_owned(), |name| format!("node {name}"));
        let used = used.div_ceil(1 << 20);
        let limit = size::format_byte_size(self.memory_limit);
        let description = format!(
            "{node} uses {used}MiB of memory without queries, above its --ingest.memory-limit of {limit}"
        );
        if !was_over {
            tracing::warn!("{description}; its shards accept no new series");
        }

        let notification = Request::Memory(replication.node_id().0, description);
        Self::notify_all_nodes(replication, &notification)
    }

    pub(super) fn record_memory_pressure(&self, node: NodeId, description: String) {
        let now = self.clock.monotonic_time();
        let mut by_node = self.memory_pressure.lock();
        let ongoing = by_node
            .get(&node)
            .filter(|pressure| now.saturating_sub(pressure.renewed_at) < PRESSURE_TTL);
        let since = ongoing.map_or(now, |pressure| pressure.since);
        by_node.insert(
            node,
            MemoryPressure {
                since,
                renewed_at: now,
                description,
            },
        );
    }

    /// Returns `Some` if a replica of `shard` is above its memory limit: a retryable failure during
    /// the grace period, and afterwards the reason for rejecting new series.
    pub(super) fn shard_memory_pressure(&self, shard: ShardId) -> Option<Result<String, Failure>> {
        let now = self.clock.monotonic_time();
        let mut by_node = self.memory_pressure.lock();
        by_node.retain(|_, pressure| now.saturating_sub(pressure.renewed_at) < PRESSURE_TTL);
        if by_node.is_empty() {
            return None;
        }

        let nodes = upgrade_weak_ref_unless_node_is_stopping(&self.replication)
            .ok()?
            .replica_nodes(shard);
        let MemoryPressure {
            since,
            renewed_at,
            description,
        } = nodes
            .iter()
            .filter_map(|node| by_node.get(node))
            .min_by_key(|pressure| pressure.since)?;
        Some(if renewed_at.saturating_sub(*since) < GRACE_PERIOD {
            Err(Failure::unavailable(description, RETRY_AFTER))
        } else {
            Ok(description.clone())
        })
    }
}
