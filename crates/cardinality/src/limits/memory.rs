//! Keeps storage nodes from running out of memory.
//!
//! A follower cannot reject what its leader has committed, so a node that is short of memory
//! notifies all leaders. Above its limit, its shards create no series, and somewhat higher their
//! histograms cannot grow. Once its memory is exhausted, their writes pause and their tiles are
//! closed, which frees the memory of the samples. If that is not enough, the node counts as stalled.

use std::sync::{Arc, Weak};
use std::time::Duration;

use hashbrown::HashMap;
use model::seam::{BoxFuture, ShardBatch, WriteOrigin};
use model::{Failure, LogLimit, NodeId, ShardId, size};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use prost::Message as _;
use replication::coordination::Responder;
use replication::{Replication, SeriesRoom};
use rpc::control::MemoryShortage;

use super::candidates::ResolvedBatch;
use super::{Limiter, Request, TOPIC};
use crate::{RETRY_AFTER, encode_json_message, upgrade_weak_ref_unless_node_is_stopping};

/// The topic of [`MemoryShortage`].
pub(super) const SHORTAGE_TOPIC: &str = "memory-shortage";
/// A notice expires after this long unless it is repeated.
const NOTICE_TTL: Duration = Duration::from_secs(3);
/// How long after a node exceeds its memory limit writes with new series fail with a retryable
/// error instead of being rejected, since a flush or compaction may be about to end. The period is
/// short because the other samples of such a write are delayed too.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// What a node has last said about its lack of memory.
#[derive(Clone, Debug)]
struct Notice {
    since: Duration,
    renewed_at: Duration,
    description: String,
}

/// The current notices of one kind, by node.
#[derive(Default)]
pub(super) struct Notices(Mutex<HashMap<NodeId, Notice>>);

impl Notices {
    pub(super) fn record(&self, node: NodeId, description: String, now: Duration) {
        let mut by_node = self.0.lock();
        let ongoing = (by_node.get(&node)).filter(|it| now < it.renewed_at + NOTICE_TTL);
        let notice = Notice {
            since: ongoing.map_or(now, |it| it.since),
            renewed_at: now,
            description,
        };
        by_node.insert(node, notice);
    }
}

/// The memory of this node and of the others, as far as it is short.
#[derive(Default)]
pub(super) struct MemoryState {
    pub(super) above_limit: Notices,
    exhausted: Notices,
    without_room_for_growth: Notices,
    is_above_limit: Gauge,
    need: Gauge,
    deferred_writes: Counter,
    deferral_log: LogLimit,
}

impl MemoryState {
    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let help = "Whether this node is above --ingest.memory-limit";
        let gauge = self.is_above_limit.clone();
        registry.register("isobar_ingest_memory_limit_exceeded", help, gauge);
        let help = "Memory that this node's series will need, or 0 if --ingest.memory-limit is set";
        registry.register("isobar_ingest_memory_need_bytes", help, self.need.clone());
        let help = "Writes to shards that got a retryable error because a node was short of memory";
        let counter = self.deferred_writes.clone();
        registry.register("isobar_ingest_memory_deferred_writes", help, counter);
    }
}

fn describe_node(replication: &Replication) -> String {
    (replication.node_name_if_clustered())
        .map_or("the node".to_owned(), |name| format!("node {name}"))
}

/// Describes a node whose series will need all of `limit`.
pub(super) fn describe_need(replication: &Replication, limit: u64) -> String {
    format!(
        "the series of {} will need all of its --ingest.memory-limit of {}",
        describe_node(replication),
        size::format_byte_size(limit)
    )
}

fn describe_lack_of_room_for_growth(replication: &Replication) -> String {
    let node = describe_node(replication);
    format!(
        "the series of {node} will need all of its memory, so native histograms cannot gain buckets"
    )
}

impl Limiter {
    /// Compares this node's memory with its limits, and notifies all nodes while one is exceeded.
    pub(super) fn check_memory(&self, replication: &Arc<Replication>) -> Result<(), Failure> {
        let (memory, node) = (replication.memory(), replication.node_id());
        let Some(limits) = memory
            .limits()
            .filter(|_| replication.is_storage_node(node))
        else {
            self.memory.is_above_limit.set(0);
            return Ok(());
        };
        let (used, need) = (memory.present_use().unwrap_or(0), memory.need());
        self.memory.need.set(need.cast_signed());
        if replication.is_bypassed_for_lack_of_memory() {
            self.memory.is_above_limit.set(1);
            return Ok(());
        }

        let uses = || {
            let (node, used) = (describe_node(replication), used.div_ceil(1 << 20));
            format!("{node} uses {used}MiB of memory without queries")
        };
        if used.max(need) > limits.exhausted_above {
            let is_exhausted = used > limits.exhausted_above;
            let description = match is_exhausted {
                true => format!("{} and is about to run out of it", uses()),
                false => describe_lack_of_room_for_growth(replication),
            };
            let message = MemoryShortage {
                node: node.0,
                description,
                is_exhausted,
            };
            Self::notify_all_nodes(replication, SHORTAGE_TOPIC, &message.encode_to_vec());
        }

        // Admission keeps the need just below the limit, so the last thousandth counts as full.
        let description = if need > limits.ingest - limits.ingest / 1000 {
            describe_need(replication, limits.ingest)
        } else if used > limits.ingest {
            let limit = size::format_byte_size(limits.ingest);
            format!("{}, above its --ingest.memory-limit of {limit}", uses())
        } else {
            if self.memory.is_above_limit.set(0) == 1 {
                tracing::info!("memory use is below --ingest.memory-limit again");
            }
            return Ok(());
        };
        if self.memory.is_above_limit.set(1) == 0 {
            tracing::warn!("{description}; its shards accept no new series");
        }
        let message = encode_json_message(&Request::Memory(node.0, description))?;
        Self::notify_all_nodes(replication, TOPIC, &message);
        Ok(())
    }

    /// Returns the oldest of the `notices` of the nodes that have a replica of `shard`.
    fn notice_for_shard(&self, notices: &Notices, shard: ShardId) -> Option<Notice> {
        let mut by_node = notices.0.lock();
        by_node.retain(|_, it| self.clock.monotonic_time() < it.renewed_at + NOTICE_TTL);
        if by_node.is_empty() {
            return None;
        }
        let nodes = self.replication.upgrade()?.replica_nodes(shard);
        let of_shard = nodes.iter().filter_map(|node| by_node.get(node));
        of_shard.min_by_key(|notice| notice.since).cloned()
    }

    /// Returns `Some` if a replica of `shard` is above its memory limit: a retryable failure during
    /// the grace period, and afterwards the reason for rejecting new series.
    pub(super) fn shard_memory_pressure(&self, shard: ShardId) -> Option<Result<String, Failure>> {
        let notice = self.notice_for_shard(&self.memory.above_limit, shard)?;
        // Unlike present use, the need does not fall within seconds.
        let replication = self.replication.upgrade()?;
        let limit = replication
            .memory()
            .limits()
            .map_or(u64::MAX, |it| it.ingest);
        if replication.memory().need() > limit - limit / 1000 {
            return Some(Ok(describe_need(&replication, limit)));
        }
        Some(if notice.renewed_at < notice.since + GRACE_PERIOD {
            Err(Failure::unavailable(notice.description, RETRY_AFTER))
        } else {
            Ok(notice.description)
        })
    }

    pub(super) fn is_memory_exhausted(&self, shard: ShardId) -> bool {
        (self.notice_for_shard(&self.memory.exhausted, shard)).is_some()
    }

    /// Whether [`Self::check_memory_for_existing_series`] can fail for `batch`.
    pub(super) fn may_defer_existing_series(&self, batch: &ShardBatch) -> bool {
        !batch.histograms.is_empty() || !self.memory.exhausted.0.lock().is_empty()
    }

    /// Fails with a retryable error if there is no memory for the samples of `batch`. The output of
    /// rules is exempt, because alerts depend on it.
    pub(super) fn check_memory_for_existing_series(
        &self,
        shard: ShardId,
        batch: &ShardBatch,
        resolved: &ResolvedBatch<'_>,
        room: Option<&mut SeriesRoom>,
    ) -> Result<(), Failure> {
        if batch.origin == WriteOrigin::Rule {
            return Ok(());
        }
        let growth = resolved.memory_need_of_growth();
        let reason = if let Some(notice) = self.notice_for_shard(&self.memory.exhausted, shard) {
            format!(
                "{}, so writes pause until it has freed some",
                notice.description
            )
        } else if growth == 0 {
            return Ok(());
        } else if let Some(notice) =
            self.notice_for_shard(&self.memory.without_room_for_growth, shard)
        {
            notice.description
        } else if room.is_none_or(|room| room.try_take_for_growth(growth)) {
            return Ok(());
        } else {
            describe_lack_of_room_for_growth(&*upgrade_weak_ref_unless_node_is_stopping(
                &self.replication,
            )?)
        };

        self.memory.deferred_writes.inc();
        let now = tokio::time::Instant::now().into_std();
        if let Some(writes) = (self.memory.deferral_log).record_events_and_take_count_to_log(1, now)
        {
            tracing::warn!(writes, "{reason}");
        }
        Err(Failure::unavailable(reason, RETRY_AFTER))
    }
}

/// Receives [`MemoryShortage`].
pub(super) struct ShortageResponder(pub(super) Weak<Limiter>);

impl Responder for ShortageResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let message = MemoryShortage::decode(&*request)
                .map_err(|error| Failure::invalid(error.to_string()))?;
            let limiter = upgrade_weak_ref_unless_node_is_stopping(&self.0)?;
            let notices = match message.is_exhausted {
                true => &limiter.memory.exhausted,
                false => &limiter.memory.without_room_for_growth,
            };
            let now = limiter.clock.monotonic_time();
            notices.record(NodeId(message.node), message.description, now);
            Ok(Vec::new())
        })
    }
}
