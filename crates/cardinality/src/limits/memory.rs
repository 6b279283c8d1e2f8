//! Stops new series before a storage node runs out of memory. A follower cannot reject what its leader has committed, so the
//! node notifies all leaders.
//!
//! The memory of queries does not count: they have their own budget, and yield when samples need it.

use std::sync::Arc;
use std::time::Duration;

use model::{Failure, NodeId, ShardId, size};
use replication::Replication;

use super::{Limiter, Request, TOPIC};
use crate::{RETRY, encode, running};

/// A notice holds for so long unless it is repeated.
const VALIDITY: Duration = Duration::from_secs(3);
/// For so long writes with new series are retried, not rejected: a flush or a compaction may be about to end. No longer,
/// because the other samples of such a write wait too.
const GRACE: Duration = Duration::from_secs(15);

/// Returns how much of the process's memory is due to queries, bytes.
pub(super) type QueryFootprint = Box<dyn Fn() -> u64 + Send + Sync>;

/// That a node is above its limit.
#[derive(Debug)]
pub(super) struct MemoryPressure {
    since: Duration,
    renewed: Duration,
    description: String,
}

/// The anonymous resident memory of this process, bytes: the kernel cannot reclaim it.
fn used_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    kib.trim_end_matches("kB").trim().parse::<u64>().ok().map(|kib| kib << 10)
}

impl Limiter {
    /// Compares this node's memory with its limit.
    pub(super) fn check_memory(&self, replication: &Arc<Replication>) -> Result<(), Failure> {
        let used = used_bytes().unwrap_or(0).saturating_sub((self.query_footprint)());
        let is_over = used > self.memory_limit && replication.stores(replication.node());
        let was_over = self.is_over_memory.set(is_over.into()) == 1;
        if !is_over {
            if was_over {
                tracing::info!("memory use is below --ingest.memory-limit again");
            }
            return Ok(());
        }
        let node =
            replication.name_among_others().map_or("the node".to_owned(), |name| format!("node {name}"));
        let (used, limit) = (used.div_ceil(1 << 20), size::format(self.memory_limit));
        let description = format!(
            "{node} uses {used}MiB of memory without queries, above its --ingest.memory-limit of {limit}"
        );
        if !was_over {
            tracing::warn!("{description}; its shards accept no new series");
        }
        let notice = encode(&Request::Memory(replication.node().0, description))?;
        for (node, _) in replication.members() {
            let (coordinator, notice) = (replication.duties(), notice.clone());
            // It is repeated, and a node that is down leads nothing.
            tokio::spawn(async move { drop(coordinator.ask_node(node, TOPIC, notice).await) });
        }
        Ok(())
    }

    pub(super) fn note_pressure(&self, node: NodeId, description: String) {
        let (now, mut all) = (self.clock.monotonic(), self.pressure.lock());
        let ongoing = all.get(&node).filter(|known| now.saturating_sub(known.renewed) < VALIDITY);
        let since = ongoing.map_or(now, |known| known.since);
        all.insert(node, MemoryPressure { since, renewed: now, description });
    }

    /// If a replica of `shard` lacks memory: the reason for rejecting new series, or at first a failure to retry.
    pub(super) fn pressure_on(&self, shard: ShardId) -> Option<Result<String, Failure>> {
        let (now, mut all) = (self.clock.monotonic(), self.pressure.lock());
        all.retain(|_, known| now.saturating_sub(known.renewed) < VALIDITY);
        if all.is_empty() {
            return None;
        }
        let nodes = running(&self.replication).ok()?.replica_nodes(shard);
        let MemoryPressure { since, renewed, description } =
            nodes.iter().filter_map(|node| all.get(node)).min_by_key(|known| known.since)?;
        Some(if renewed.saturating_sub(*since) < GRACE {
            Err(Failure::unavailable(description, RETRY))
        } else {
            Ok(description.clone())
        })
    }
}
