//! The binary encoding of cluster management requests.

use model::seam::Fence;
use model::{NodeId, ShardId};

use crate::codec::{Reader, Writer};
use crate::data_dir::BootstrapAgreement;
use crate::messages::{ComparisonRequest, ComparisonResult, Request, VERSIONS, Verdict};
use crate::raft::hibernate::HibernationRequest;

impl Request {
    /// Returns the first byte of this request.
    fn message_version(&self) -> u8 {
        match self {
            Self::Hello(_)
            | Self::Bootstrap(_)
            | Self::Command(_)
            | Self::TransferLeader { .. }
            | Self::Delete { .. }
            | Self::Hibernate(_)
            | Self::Compare(_)
            | Self::ComparisonResults(_)
            | Self::Size(_) => 1,
            Self::Join { .. }
            | Self::PeerRecord(_)
            | Self::Renew { .. }
            | Self::Fence { .. }
            | Self::Digests(_)
            | Self::DayMismatch { .. }
            | Self::Loads
            | Self::Clock
            | Self::ClusterTime
            | Self::Recovery(_)
            | Self::BeginReplacement { .. }
            | Self::EndReplacement { .. }
            | Self::Status
            | Self::StatusChanged
            | Self::Incarnation => 2,
        }
    }

    /// Encodes the request, starting with its message version.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer(vec![self.message_version()]);
        match self {
            Self::Hello(hello) => {
                out.write_u8(1);
                out.write_peer_hello_message(hello);
            }
            Self::Bootstrap(agreement) => {
                out.write_u8(2);
                out.write_u64(agreement.cluster_id);
                out.write_u64(agreement.initiator.0);
                out.write_cluster_members(&agreement.founders);
            }
            Self::Join {
                candidate,
                facts,
                replaces,
            } => {
                out.write_u8(3);
                out.write_node_identity_and_config(candidate);
                out.write_node_runtime_info(*facts);
                out.write_u8(u8::from(*replaces));
            }
            Self::Clock => out.write_u8(14),
            Self::ClusterTime => out.write_u8(24),
            Self::Incarnation => out.write_u8(15),
            Self::Loads => out.write_u8(17),
            Self::Recovery(request) => {
                out.write_u8(21);
                out.write_recovery_request(request);
            }
            Self::PeerRecord(replicas) => {
                out.write_u8(12);
                out.write_u64_list(replicas);
            }
            Self::Renew {
                candidate,
                facts,
                meta_replica,
                is_corrupt,
            } => {
                out.write_u8(if *is_corrupt { 18 } else { 13 });
                out.write_node_identity_and_config(candidate);
                out.write_node_runtime_info(*facts);
                out.write_u64(*meta_replica);
            }
            Self::Command(bytes) => {
                out.write_u8(4);
                out.write_bytes(bytes);
            }
            Self::Status => out.write_u8(26),
            Self::StatusChanged => out.write_u8(25),
            Self::TransferLeader { shard, to } => {
                out.write_u8(6);
                out.write_u64(u64::from(shard.0));
                out.write_u64(to.0);
            }
            Self::Delete { shard, deletion } => {
                out.write_u8(7);
                out.write_u64(u64::from(shard.0));
                out.write_series_deletion(deletion);
            }
            Self::BeginReplacement { shard, replacement } => {
                out.write_u8(22);
                out.write_u64(u64::from(shard.0));
                out.write_sample_replacement(replacement);
            }
            Self::EndReplacement { shard, id } => {
                out.write_u8(23);
                out.write_u64(u64::from(shard.0));
                out.write_u64(*id);
            }
            Self::Fence { shard, fence } => {
                out.write_u8(16);
                out.write_u64(u64::from(shard.0));
                out.write_u64(fence.epoch);
                out.write_u64(fence.from.cast_unsigned());
                out.write_u64_list(
                    &fence
                        .buckets
                        .iter()
                        .map(|bucket| u64::from(*bucket))
                        .collect::<Vec<_>>(),
                );
            }
            Self::Hibernate(groups) => {
                out.write_u8(8);
                out.write_u64(groups.len() as u64);
                for HibernationRequest {
                    replica,
                    term,
                    last_index: last,
                } in groups
                {
                    out.write_u64(*replica);
                    out.write_u64(*term);
                    out.write_u64(*last);
                }
            }
            Self::Compare(replicas) => {
                out.write_u8(9);
                out.write_u64(replicas.len() as u64);
                for ComparisonRequest { replica, index } in replicas {
                    out.write_u64(*replica);
                    out.write_u64(*index);
                }
            }
            Self::Digests(days) => {
                out.write_u8(19);
                out.write_u64(days.len() as u64);
                for (replica, day) in days {
                    out.write_u64(*replica);
                    out.write_u64(day.cast_unsigned());
                }
            }
            Self::DayMismatch {
                replica,
                day,
                hash,
                from,
            } => {
                out.write_u8(20);
                [*replica, day.cast_unsigned(), *hash, *from]
                    .into_iter()
                    .for_each(|number| out.write_u64(number));
            }
            Self::Size(shards) => {
                out.write_u8(11);
                out.write_u64_list(
                    &shards
                        .iter()
                        .map(|shard| u64::from(shard.0))
                        .collect::<Vec<_>>(),
                );
            }
            Self::ComparisonResults(replicas) => {
                out.write_u8(10);
                out.write_u64(replicas.len() as u64);
                for ComparisonResult {
                    replica,
                    index,
                    verdict,
                } in replicas
                {
                    out.write_u64(*replica);
                    out.write_u64(*index);
                    match verdict {
                        Verdict::Identical => out.write_u8(0),
                        Verdict::Undecided => out.write_u8(1),
                        Verdict::Majority { hash, healthy } => {
                            out.write_u8(2);
                            out.write_u64(*hash);
                            out.write_u64_list(healthy);
                        }
                    }
                }
            }
        }

        out.0
    }

    /// Decodes a request. The error is a reason to send back to the requesting node.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let mut input = Reader(bytes);
        match input.read_u8() {
            Some(version) if VERSIONS.contains(&version) => {}
            Some(other) => {
                return Err(format!(
                    "unknown cluster message version {other}, this node supports up to {}",
                    VERSIONS.end()
                ));
            }
            None => return Err("empty cluster message".to_owned()),
        }

        let mut read_request = || {
            let request = match input.read_u8()? {
                1 => Self::Hello(input.read_peer_hello_message()?),
                2 => {
                    let cluster_id = input.read_u64()?;
                    let initiator = NodeId(input.read_u64()?);
                    Self::Bootstrap(BootstrapAgreement {
                        cluster_id,
                        initiator,
                        founders: input.read_cluster_members()?,
                    })
                }
                3 => Self::Join {
                    candidate: input.read_node_identity_and_config()?,
                    facts: input.read_node_runtime_info()?,
                    replaces: input.read_u8()? != 0,
                },
                4 => Self::Command(input.read_bytes()?.to_vec()),
                // 5 is reserved.
                26 => Self::Status,
                25 => Self::StatusChanged,
                6 => Self::TransferLeader {
                    shard: input.read_shard_id()?,
                    to: NodeId(input.read_u64()?),
                },
                7 => Self::Delete {
                    shard: input.read_shard_id()?,
                    deletion: input.read_series_deletion()?,
                },
                8 => {
                    let mut groups = Vec::new();
                    for _ in 0..input.read_u64()? {
                        let replica = input.read_u64()?;
                        let term = input.read_u64()?;
                        let last = input.read_u64()?;
                        groups.push(HibernationRequest {
                            replica,
                            term,
                            last_index: last,
                        });
                    }
                    Self::Hibernate(groups)
                }
                9 => {
                    let mut replicas = Vec::new();
                    for _ in 0..input.read_u64()? {
                        replicas.push(ComparisonRequest {
                            replica: input.read_u64()?,
                            index: input.read_u64()?,
                        });
                    }
                    Self::Compare(replicas)
                }
                10 => {
                    let mut replicas = Vec::new();
                    for _ in 0..input.read_u64()? {
                        let replica = input.read_u64()?;
                        let index = input.read_u64()?;
                        let verdict = match input.read_u8()? {
                            0 => Verdict::Identical,
                            1 => Verdict::Undecided,
                            2 => Verdict::Majority {
                                hash: input.read_u64()?,
                                healthy: input.read_u64_list()?,
                            },
                            _ => return None,
                        };
                        replicas.push(ComparisonResult {
                            replica,
                            index,
                            verdict,
                        });
                    }
                    Self::ComparisonResults(replicas)
                }
                11 => {
                    let shards = input
                        .read_u64_list()?
                        .into_iter()
                        .map(|shard| u32::try_from(shard).ok());
                    Self::Size(
                        shards
                            .map(|shard| shard.map(ShardId))
                            .collect::<Option<_>>()?,
                    )
                }
                14 => Self::Clock,
                24 => Self::ClusterTime,
                15 => Self::Incarnation,
                17 => Self::Loads,
                21 => Self::Recovery(input.read_recovery_request()?),
                22 => Self::BeginReplacement {
                    shard: input.read_shard_id()?,
                    replacement: input.read_sample_replacement()?,
                },
                23 => Self::EndReplacement {
                    shard: input.read_shard_id()?,
                    id: input.read_u64()?,
                },
                16 => {
                    let shard = input.read_shard_id()?;
                    let epoch = input.read_u64()?;
                    let from = input.read_u64()?.cast_signed();
                    let buckets = input
                        .read_u64_list()?
                        .into_iter()
                        .map(|bucket| u16::try_from(bucket).ok());
                    Self::Fence {
                        shard,
                        fence: Fence {
                            buckets: buckets.collect::<Option<_>>()?,
                            epoch,
                            from,
                        },
                    }
                }
                12 => Self::PeerRecord(input.read_u64_list()?),
                kind @ (13 | 18) => Self::Renew {
                    candidate: input.read_node_identity_and_config()?,
                    facts: input.read_node_runtime_info()?,
                    meta_replica: input.read_u64()?,
                    is_corrupt: kind == 18,
                },
                19 => {
                    let mut days = Vec::new();
                    for _ in 0..input.read_u64()? {
                        days.push((input.read_u64()?, input.read_u64()?.cast_signed()));
                    }
                    Self::Digests(days)
                }
                20 => Self::DayMismatch {
                    replica: input.read_u64()?,
                    day: input.read_u64()?.cast_signed(),
                    hash: input.read_u64()?,
                    from: input.read_u64()?,
                },
                _ => return None,
            };

            input.expect_end()?;
            Some(request)
        };

        read_request().ok_or_else(|| "failed to decode a cluster message".to_owned())
    }
}
