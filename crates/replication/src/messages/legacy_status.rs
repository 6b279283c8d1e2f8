//! The status of a node in the encoding of the versions that precede `NodeStatus` in
//! `proto/peer.proto`: rows of three numbers and a byte of flags.
//!
//! It is exchanged only with such a version, and gets no new fields. This module and
//! `Request::LegacyStatus` can go once no supported upgrade starts from one.

use model::seam::{ColdStorageStatus, ReplicaView};
use model::{NodeId, ShardId};

use super::status::{DiskSpace, NodeStatus, SplitReport};
use super::{Request, Response};
use crate::codec::{Reader, Writer};
use crate::context::transfers::IncomingSnapshot;
use crate::memory::MemoryUsage;

const VERSION: u8 = 1;
/// The flag of a failed replica in a row of an encoded node status message. Rows that carry other
/// data (reachable nodes, poor connectivity) set it too, so that older binaries, which do not know
/// such rows, take them for failed replicas and ignore them.
const FAILED: u8 = 1 << 2;
const REACHABLE_NODE: u8 = 1 << 6 | FAILED;
const POORLY_CONNECTED: u8 = 1 << 7 | FAILED;
/// The flag bits of a row in an encoded node status message that reports the progress of an
/// incoming Raft snapshot. The row's three fields are the shard, the bytes received and the total
/// bytes. The next row holds the remaining seconds.
const SNAPSHOT_PROGRESS: u8 = 1 << 6 | 1 << 7 | FAILED;
const SNAPSHOT_SECONDS_LEFT: u8 = SNAPSHOT_PROGRESS | 1;
/// The flag bits of a row in an encoded node status message that reports disk space. The row's
/// three fields are 0 or [`REJECTS_ENTRIES`], the total bytes and the free bytes.
const DISK: u8 = SNAPSHOT_PROGRESS | 2;
/// Older binaries ignore this value, or take it for a replica that does not exist.
const REJECTS_ENTRIES: u64 = u64::MAX;
/// The flag bits of a row in an encoded node status message that reports a corrupt replica. The
/// row's three fields are 0, the shard id and 0.
const CORRUPT: u8 = SNAPSHOT_PROGRESS | 3;
/// The flag bits of the rows that report the state of cold storage. The first field of each is 0,
/// and the others hold the next bytes of the encoded state.
const COLD_STORAGE: u8 = SNAPSHOT_PROGRESS | 8;
const COLD_BYTES_PER_ROW: usize = 16;
/// The flag bits of the row with a [`SplitReport`], which only a cluster of data format 5 sends. Its
/// fields are the parent above a byte with the percentage, the missing bytes and the files.
const SPLIT: u8 = SNAPSHOT_PROGRESS | 9;
/// The flag bits of the row with 0, the used memory and its limit. The next row has 0, the memory
/// of the replicas, and the memory that is missing for a split.
const MEMORY: u8 = SNAPSHOT_PROGRESS | 10;
const MEMORY_DETAILS: u8 = SNAPSHOT_PROGRESS | 11;
/// The bit above the percentage.
const SPLIT_FAILED: u8 = 1 << 7;

/// Requests the status of a node of any version through `send`.
pub(crate) async fn request_status<E, F>(send: impl Fn(Request) -> F) -> Result<Response, E>
where
    F: Future<Output = Result<Response, E>>,
{
    match send(Request::Status).await? {
        Response::Rejected(_) => send(Request::LegacyStatus).await,
        response => Ok(response),
    }
}

impl Response {
    /// Returns the status in a response of any version.
    pub(crate) fn node_status(&self) -> Option<NodeStatus> {
        match self {
            Self::Status(bytes) => NodeStatus::decode(bytes),
            Self::LegacyStatus(bytes) => NodeStatus::decode_legacy(bytes),
            _ => None,
        }
    }
}

/// Encodes the state of cold storage, padded to whole rows.
fn encode_cold_storage(status: &ColdStorageStatus) -> Vec<u8> {
    let mut out = Writer(Vec::new());
    out.write_u64(status.files);
    out.write_u64(status.bytes);
    out.write_u64(status.waiting_files);
    out.write_u64(status.cache_bytes);
    out.write_u64(status.problems.len() as u64);
    for problem in &status.problems {
        out.write_bytes(problem.as_bytes());
    }
    let padded_len = out.0.len().next_multiple_of(COLD_BYTES_PER_ROW);
    out.0.resize(padded_len, 0);
    out.0
}

fn decode_cold_storage(bytes: &[u8]) -> Option<ColdStorageStatus> {
    let mut input = Reader(bytes);
    Some(ColdStorageStatus {
        files: input.read_u64()?,
        bytes: input.read_u64()?,
        waiting_files: input.read_u64()?,
        cache_bytes: input.read_u64()?,
        problems: (0..input.read_u64()?)
            .map(|_| Some(String::from_utf8_lossy(input.read_bytes()?).into_owned()))
            .collect::<Option<_>>()?,
    })
}

impl NodeStatus {
    pub(crate) fn encode_legacy(&self) -> Vec<u8> {
        let mut out = Writer(vec![VERSION]);
        for (
            shard,
            IncomingSnapshot {
                bytes,
                total,
                seconds_left,
            },
        ) in &self.incoming_snapshots
        {
            for (numbers, flags) in [
                ([*bytes, *total], SNAPSHOT_PROGRESS),
                ([*seconds_left, 0], SNAPSHOT_SECONDS_LEFT),
            ] {
                out.write_u64(u64::from(shard.0));
                numbers.into_iter().for_each(|number| out.write_u64(number));
                out.write_u8(flags);
            }
        }

        let rejects = if self.rejects_entries {
            REJECTS_ENTRIES
        } else {
            0
        };
        let disk = self
            .disk
            .map(|disk| ([rejects, disk.total, disk.free], DISK));
        let corrupt = self
            .corrupt_shards
            .iter()
            .map(|shard| ([0, u64::from(shard.0), 0], CORRUPT));
        let split = (self.split != SplitReport::default()).then(|| {
            let (shard, percent) = self.split.prepared.unwrap_or((ShardId(0), 0));
            let failed = if self.split.has_failed {
                SPLIT_FAILED
            } else {
                0
            };
            let prepared = u64::from(shard.0) << 8 | u64::from(failed | percent);
            let numbers = [
                prepared,
                self.split.missing_bytes,
                self.split.untrimmed_files,
            ];
            (numbers, SPLIT)
        });
        let memory = self.memory.iter().flat_map(|it| {
            [
                ([0, it.used, it.limit], MEMORY),
                (
                    [0, it.of_replicas, self.split.missing_memory],
                    MEMORY_DETAILS,
                ),
            ]
        });
        for (numbers, flags) in corrupt.chain(disk).chain(split).chain(memory) {
            numbers.into_iter().for_each(|number| out.write_u64(number));
            out.write_u8(flags);
        }

        let cold_storage = self.cold_storage.as_ref().map(encode_cold_storage);
        for row in cold_storage.unwrap_or_default().chunks(COLD_BYTES_PER_ROW) {
            out.write_u64(0);
            out.0.extend_from_slice(row);
            out.write_u8(COLD_STORAGE);
        }

        let mut write_row = |id: u64, flags: u8| {
            for number in [id, 0, 0] {
                out.write_u64(number);
            }
            out.write_u8(flags);
        };
        if let Some(reachable) = &self.reachable_peers {
            // Write a placeholder row with node id 0 first, so that the receiver can tell an empty
            // list of reachable peers from an unreported one.
            write_row(0, REACHABLE_NODE);
            reachable
                .iter()
                .for_each(|node| write_row(node.0, REACHABLE_NODE));
        }
        if self.poorly_connected {
            write_row(0, POORLY_CONNECTED);
        }

        for (replica, view) in &self.replicas {
            for number in [*replica, view.applied, view.committed] {
                out.write_u64(number);
            }
            let flags = [
                view.is_leader,
                view.ready,
                view.failed,
                view.is_voter,
                view.disk_full,
                view.quarantined,
            ];
            out.write_u8(
                flags
                    .iter()
                    .enumerate()
                    .map(|(bit, flag)| u8::from(*flag) << bit)
                    .sum(),
            );
        }
        out.0
    }

    pub(crate) fn decode_legacy(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes);
        if input.read_u8()? != VERSION {
            return None;
        }

        let mut status = Self::default();
        let mut cold_storage = Writer(Vec::new());
        while input.expect_end().is_none() {
            let replica = input.read_u64()?;
            let applied = input.read_u64()?;
            let committed = input.read_u64()?;
            let flags = input.read_u8()?;
            if flags == REACHABLE_NODE {
                status
                    .reachable_peers
                    .get_or_insert_default()
                    .extend((replica != 0).then_some(NodeId(replica)));
                continue;
            }
            if flags == DISK {
                status.rejects_entries = replica == REJECTS_ENTRIES;
                status.disk = Some(DiskSpace {
                    total: applied,
                    free: committed,
                });
                continue;
            }
            if flags == CORRUPT {
                status
                    .corrupt_shards
                    .insert(ShardId(u32::try_from(applied).ok()?));
                continue;
            }
            if flags == SPLIT {
                let shard = ShardId(u32::try_from(replica >> 8).ok()?);
                status.split = SplitReport {
                    prepared: (shard.0 > 0).then_some((shard, replica as u8 & !SPLIT_FAILED)),
                    has_failed: replica as u8 & SPLIT_FAILED != 0,
                    missing_bytes: applied,
                    untrimmed_files: committed,
                    ..status.split
                };
                continue;
            }
            if flags == MEMORY {
                status.memory = Some(MemoryUsage {
                    used: applied,
                    limit: committed,
                    of_replicas: 0,
                    request: None,
                });
                continue;
            }
            if flags == MEMORY_DETAILS {
                status.memory.as_mut()?.of_replicas = applied;
                status.split.missing_memory = committed;
                continue;
            }
            if flags == COLD_STORAGE {
                cold_storage.write_u64(applied);
                cold_storage.write_u64(committed);
                continue;
            }
            if flags == POORLY_CONNECTED {
                status.poorly_connected = true;
                continue;
            }
            if flags == SNAPSHOT_PROGRESS || flags == SNAPSHOT_SECONDS_LEFT {
                let snapshot = status
                    .incoming_snapshots
                    .entry(ShardId(u32::try_from(replica).ok()?))
                    .or_default();
                if flags == SNAPSHOT_PROGRESS {
                    (snapshot.bytes, snapshot.total) = (applied, committed);
                } else {
                    snapshot.seconds_left = applied;
                }
                continue;
            }

            let [is_leader, ready, failed, is_voter, disk_full, quarantined] =
                [0, 1, 2, 3, 4, 5].map(|bit| flags >> bit & 1 == 1);
            let view = ReplicaView {
                applied,
                committed,
                is_leader,
                ready,
                failed,
                quarantined,
                is_voter,
                disk_full,
            };
            status.replicas.insert(replica, view);
        }

        status.cold_storage = decode_cold_storage(&cold_storage.0);
        Some(status)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::messages::status::tests::example_status;

    #[test]
    fn node_status_round_trips() {
        let isolated = NodeStatus {
            reachable_peers: Some(BTreeSet::new()),
            ..NodeStatus::default()
        };
        for status in [isolated, example_status()] {
            let bytes = status.encode_legacy();
            assert_eq!(NodeStatus::decode_legacy(&bytes), Some(status));
            assert_eq!(NodeStatus::decode_legacy(&bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(NodeStatus::decode_legacy(&[]), None);
    }

    #[test]
    fn older_binaries_take_the_rows_of_cold_storage_and_memory_for_an_unknown_failed_replica() {
        let status = NodeStatus {
            cold_storage: Some(ColdStorageStatus::default()),
            memory: Some(MemoryUsage {
                used: 7,
                limit: 8,
                of_replicas: 6,
                request: None,
            }),
            ..NodeStatus::default()
        };
        let bytes = status.encode_legacy();
        let (rows, rest) = bytes[1..].as_chunks::<25>();
        assert_eq!((rows.len(), rest.len()), (5, 0));
        // They would take a row with the bit of `disk_full` for a full disk.
        let failed_and_disk_full = 0b1_0100;
        for row in rows {
            assert_eq!(row[..8], [0; 8]);
            assert_eq!(row[24] & failed_and_disk_full, FAILED);
        }
        let leader_and_ready = 0b11;
        assert!(rows[2..].iter().all(|row| row[24] & leader_and_ready == 0));
    }
}
