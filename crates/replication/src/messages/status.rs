//! The status that a node reports about itself, and its conversion to `proto/peer.proto`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::seam::{ColdStorageStatus, ReplicaView};
use model::{NodeId, ShardId};
use prost::Message as _;
use rpc::control as proto;

use crate::context::transfers::IncomingSnapshot;
use crate::health::Progress;
use crate::memory::MemoryUsage;

/// A node's part in shard splits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SplitReport {
    /// The shard whose split the node is preparing, and the percentage that is done.
    pub(crate) prepared: Option<(ShardId, u8)>,
    /// Whether a preparation has failed, and is not to be repeated yet.
    pub(crate) has_failed: bool,
    /// The free disk space that the node lacks for the next split, in bytes.
    pub(crate) missing_bytes: u64,
    /// The same for memory.
    pub(crate) missing_memory: u64,
    /// The number of its local day files that two shards still share.
    pub(crate) untrimmed_files: u64,
}

/// The size and free space of a data directory's file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    pub(crate) total: u64,
    /// The free disk space in bytes beyond the minimum of `--storage.min-free`.
    pub(crate) free: u64,
}

/// The status that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeStatus {
    /// The node's replicas by id, including its replica of the meta group.
    pub(crate) replicas: BTreeMap<u64, ReplicaView>,
    /// The peers that respond to this node. `None` if the node does not report them.
    pub(crate) reachable_peers: Option<BTreeSet<NodeId>>,
    /// Whether other nodes can reach more of the cluster's nodes than this node can, and should
    /// therefore be the leaders.
    pub(crate) poorly_connected: bool,
    /// The snapshots that the node is receiving, by shard.
    pub(crate) incoming_snapshots: BTreeMap<ShardId, IncomingSnapshot>,
    /// The node's disk space. `None` if it is unknown, or the node's version does not report it.
    pub(crate) disk: Option<DiskSpace>,
    /// The node's memory. `None` if it is unknown, or the node's version does not report it.
    pub(crate) memory: Option<MemoryUsage>,
    /// Whether the disk is too full even for the entries of other leaders.
    pub(crate) rejects_entries: bool,
    /// The shards whose replica on this node has corrupt data.
    pub(crate) corrupt_shards: BTreeSet<ShardId>,
    /// The node's cold storage. `None` if it uses none.
    pub(crate) cold_storage: Option<ColdStorageStatus>,
    pub(crate) split: SplitReport,
    /// `None` if the node's version does not report it.
    pub(crate) progress: Option<Progress>,
}

impl NodeStatus {
    /// Whether the node's disk and apply threads are fast enough for it to take over work.
    pub(crate) fn is_healthy(&self) -> bool {
        self.progress.as_ref().is_none_or(Progress::is_healthy)
    }

    /// Whether the node reports that its disk has no space for writes.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.replicas.values().any(|view| view.disk_full)
    }

    /// Returns whether the node reports that other nodes can reach more of the cluster than it can,
    /// so that it should not be a leader.
    pub(crate) fn is_poorly_connected(&self) -> bool {
        self.poorly_connected
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let replicas = self.replicas.iter().map(|(id, it)| proto::ReplicaStatus {
            id: *id,
            applied: it.applied,
            committed: it.committed,
            is_leader: it.is_leader,
            is_voter: it.is_voter,
            ready: it.ready,
            failed: it.failed,
            quarantined: it.quarantined,
            disk_full: it.disk_full,
        });
        let snapshots =
            (self.incoming_snapshots.iter()).map(|(shard, it)| proto::IncomingSnapshot {
                shard: shard.0,
                received_bytes: it.bytes,
                total_bytes: it.total,
                seconds_left: it.seconds_left,
            });
        let message = proto::NodeStatus {
            replicas: replicas.collect(),
            reachable_peers: Vec::from_iter(self.reachable_peers.iter().flatten().map(|it| it.0)),
            poorly_connected: self.poorly_connected,
            incoming_snapshots: snapshots.collect(),
            disk: self.disk.map(|it| proto::DiskSpace {
                total_bytes: it.total,
                free_bytes: it.free,
            }),
            rejects_entries: self.rejects_entries,
            memory: self.memory.map(|it| proto::MemoryUsage {
                used_bytes: it.used,
                limit_bytes: it.limit,
                replica_bytes: it.of_replicas,
                request_bytes: it.request.unwrap_or(0),
            }),
            corrupt_shards: self.corrupt_shards.iter().map(|it| it.0).collect(),
            cold_storage: self
                .cold_storage
                .clone()
                .map(|it| proto::ColdStorageStatus {
                    files: it.files,
                    bytes: it.bytes,
                    waiting_files: it.waiting_files,
                    cache_bytes: it.cache_bytes,
                    problems: it.problems,
                }),
            split: Some(self.split.into()),
            progress: self.progress.clone().map(Into::into),
        };
        message.encode_to_vec()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let message = proto::NodeStatus::decode(bytes).ok()?;
        let replicas = message.replicas.into_iter().map(|it| {
            let view = ReplicaView {
                applied: it.applied,
                committed: it.committed,
                is_leader: it.is_leader,
                is_voter: it.is_voter,
                ready: it.ready,
                failed: it.failed,
                quarantined: it.quarantined,
                disk_full: it.disk_full,
            };
            (it.id, view)
        });
        let snapshots = message.incoming_snapshots.into_iter().map(|it| {
            let snapshot = IncomingSnapshot {
                bytes: it.received_bytes,
                total: it.total_bytes,
                seconds_left: it.seconds_left,
            };
            (ShardId(it.shard), snapshot)
        });
        Some(Self {
            replicas: replicas.collect(),
            reachable_peers: Some(message.reachable_peers.into_iter().map(NodeId).collect()),
            poorly_connected: message.poorly_connected,
            incoming_snapshots: snapshots.collect(),
            disk: message.disk.map(|it| DiskSpace {
                total: it.total_bytes,
                free: it.free_bytes,
            }),
            rejects_entries: message.rejects_entries,
            memory: message.memory.map(|it| MemoryUsage {
                used: it.used_bytes,
                limit: it.limit_bytes,
                of_replicas: it.replica_bytes,
                request: Some(it.request_bytes).filter(|bytes| *bytes > 0),
            }),
            corrupt_shards: message.corrupt_shards.into_iter().map(ShardId).collect(),
            cold_storage: message.cold_storage.map(|it| ColdStorageStatus {
                files: it.files,
                bytes: it.bytes,
                waiting_files: it.waiting_files,
                cache_bytes: it.cache_bytes,
                problems: it.problems,
            }),
            split: message.split.unwrap_or_default().into(),
            progress: message.progress.map(Into::into),
        })
    }
}

impl From<SplitReport> for proto::SplitStatus {
    fn from(report: SplitReport) -> Self {
        let (shard, percent) = report.prepared.unwrap_or((ShardId(0), 0));
        Self {
            prepared_shard: shard.0,
            prepared_percent: percent.into(),
            has_failed: report.has_failed,
            missing_disk_bytes: report.missing_bytes,
            missing_memory_bytes: report.missing_memory,
            untrimmed_files: report.untrimmed_files,
        }
    }
}

impl From<proto::SplitStatus> for SplitReport {
    fn from(message: proto::SplitStatus) -> Self {
        let percent = message.prepared_percent.min(100) as u8;
        Self {
            prepared: (message.prepared_shard > 0)
                .then_some((ShardId(message.prepared_shard), percent)),
            has_failed: message.has_failed,
            missing_bytes: message.missing_disk_bytes,
            missing_memory: message.missing_memory_bytes,
            untrimmed_files: message.untrimmed_files,
        }
    }
}

impl From<Progress> for proto::Progress {
    fn from(progress: Progress) -> Self {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self {
            fsync_wait_ms: ms(progress.fsync_wait),
            apply_wait_ms: ms(progress.apply_wait),
            is_stalled: progress.is_stalled,
            is_relieved: progress.is_relieved,
            out_of_service_ms: ms(progress.out_of_service_for),
            write_failure: progress.write_failure,
            evaluation_failure: progress.evaluation_failure,
            is_evaluating: progress.is_evaluating,
            is_out_of_memory: progress.is_out_of_memory,
        }
    }
}

impl From<proto::Progress> for Progress {
    fn from(message: proto::Progress) -> Self {
        Self {
            fsync_wait: Duration::from_millis(message.fsync_wait_ms),
            apply_wait: Duration::from_millis(message.apply_wait_ms),
            is_stalled: message.is_stalled,
            is_relieved: message.is_relieved,
            out_of_service_for: Duration::from_millis(message.out_of_service_ms),
            write_failure: message.write_failure,
            evaluation_failure: message.evaluation_failure,
            is_evaluating: message.is_evaluating,
            is_out_of_memory: message.is_out_of_memory,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a status with every field that both encodings have.
    fn example_status() -> NodeStatus {
        let view = |n: u64| ReplicaView {
            applied: n,
            committed: n + 1,
            is_leader: n.is_multiple_of(2),
            ready: n.is_multiple_of(3),
            failed: n == 4,
            quarantined: n == 5,
            is_voter: n > 2,
            disk_full: n > 5,
        };
        let replicas = (1..9).map(|n| (n, view(n))).collect();

        let reachable_peers = Some(BTreeSet::from([NodeId(7), NodeId(u64::MAX)]));
        let in_progress = IncomingSnapshot {
            bytes: 1 << 40,
            total: 1 << 41,
            seconds_left: 300,
        };
        let incoming_snapshots = BTreeMap::from([
            (ShardId(3), in_progress),
            (ShardId(9), IncomingSnapshot::default()),
        ]);
        let disk = Some(DiskSpace { total: 9, free: 5 });
        let corrupt_shards = BTreeSet::from([ShardId(2)]);
        NodeStatus {
            progress: None,
            replicas,
            reachable_peers,
            poorly_connected: true,
            incoming_snapshots,
            disk,
            memory: Some(MemoryUsage {
                used: 7,
                limit: 8,
                of_replicas: 6,
                request: None,
            }),
            rejects_entries: true,
            corrupt_shards,
            split: SplitReport {
                prepared: Some((ShardId(7), 42)),
                has_failed: true,
                missing_bytes: 1 << 33,
                missing_memory: 1 << 34,
                untrimmed_files: 800,
            },
            cold_storage: Some(ColdStorageStatus {
                files: 400,
                bytes: 1 << 40,
                waiting_files: 2,
                cache_bytes: 1 << 30,
                problems: vec!["a request to s3://métriques failed".into(), "x".into()],
            }),
        }
    }

    #[test]
    fn node_status_round_trips_and_ignores_the_fields_of_later_versions() {
        let progress = Progress {
            fsync_wait: Duration::from_millis(4500),
            apply_wait: Duration::from_secs(1),
            is_stalled: true,
            is_relieved: true,
            out_of_service_for: Duration::from_secs(900),
            write_failure: Some("no leader".into()),
            evaluation_failure: Some(String::new()),
            is_evaluating: true,
            is_out_of_memory: true,
        };
        let status = NodeStatus {
            progress: Some(progress),
            memory: (example_status().memory).map(|it| MemoryUsage {
                request: Some(5),
                ..it
            }),
            ..example_status()
        };
        let mut bytes = status.encode();
        assert_eq!(NodeStatus::decode(&bytes[..bytes.len() - 1]), None);
        let field_100_is_7 = [0xa0, 0x06, 7];
        bytes.extend(field_100_is_7);
        assert_eq!(NodeStatus::decode(&bytes), Some(status));
    }
}
