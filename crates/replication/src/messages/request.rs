//! Encoding of requests.

use model::seam::Fence;
use model::{NodeId, ShardId};

use crate::codec::{Reader, Writer};
use crate::data_dir::BootstrapAgreement;
use crate::messages::{ComparisonRequest, ComparisonResult, Request, VERSIONS, Verdict};
use crate::meta::members::NodeFacts;
use crate::raft::hibernate::Hibernating;

impl Request {
    /// The version in which it has looked like this first.
    fn version(&self) -> u8 {
        match self {
            Self::Hello(_)
            | Self::Agree(_)
            | Self::Command(_)
            | Self::Status
            | Self::Transfer { .. }
            | Self::Delete { .. }
            | Self::Hibernate(_)
            | Self::Compare(_)
            | Self::Judge(_)
            | Self::Size(_) => 1,
            Self::Join { .. }
            | Self::PeerRecord(_)
            | Self::Renew { .. }
            | Self::Fence { .. }
            | Self::Digests(_)
            | Self::Differs { .. }
            | Self::Loads
            | Self::Clock
            | Self::Recovery(_)
            | Self::BeginReplacement { .. }
            | Self::EndReplacement { .. }
            | Self::Life => 2,
        }
    }

    /// Its bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer(vec![self.version()]);
        match self {
            Self::Hello(hello) => {
                out.byte(1);
                out.hello(hello);
            }
            Self::Agree(agreement) => {
                out.byte(2);
                out.number(agreement.cluster_id);
                out.number(agreement.initiator.0);
                out.members(&agreement.founders);
            }
            Self::Join { candidate, facts, replaces } => {
                out.byte(3);
                out.candidate(candidate);
                out.facts(*facts);
                out.byte(u8::from(*replaces));
            }
            Self::Clock => out.byte(14),
            Self::Life => out.byte(15),
            Self::Loads => out.byte(17),
            Self::Recovery(request) => {
                out.byte(21);
                out.recovery_request(request);
            }
            Self::PeerRecord(replicas) => {
                out.byte(12);
                out.numbers(replicas);
            }
            Self::Renew { candidate, facts, meta_replica, damaged } => {
                out.byte(if *damaged { 18 } else { 13 });
                out.candidate(candidate);
                out.facts(*facts);
                out.number(*meta_replica);
            }
            Self::Command(bytes) => {
                out.byte(4);
                out.bytes(bytes);
            }
            Self::Status => out.byte(5),
            Self::Transfer { shard, to } => {
                out.byte(6);
                out.number(u64::from(shard.0));
                out.number(to.0);
            }
            Self::Delete { shard, what } => {
                out.byte(7);
                out.number(u64::from(shard.0));
                out.deletion(what);
            }
            Self::BeginReplacement { shard, what } => {
                out.byte(22);
                out.number(u64::from(shard.0));
                out.replacement(what);
            }
            Self::EndReplacement { shard, id } => {
                out.byte(23);
                out.number(u64::from(shard.0));
                out.number(*id);
            }
            Self::Fence { shard, fence } => {
                out.byte(16);
                out.number(u64::from(shard.0));
                out.number(fence.epoch);
                out.number(fence.from.cast_unsigned());
                out.numbers(&fence.buckets.iter().map(|bucket| u64::from(*bucket)).collect::<Vec<_>>());
            }
            Self::Hibernate(groups) => {
                out.byte(8);
                out.number(groups.len() as u64);
                for Hibernating { replica, term, last } in groups {
                    out.number(*replica);
                    out.number(*term);
                    out.number(*last);
                }
            }
            Self::Compare(replicas) => {
                out.byte(9);
                out.number(replicas.len() as u64);
                for ComparisonRequest { replica, index } in replicas {
                    out.number(*replica);
                    out.number(*index);
                }
            }
            Self::Digests(days) => {
                out.byte(19);
                out.number(days.len() as u64);
                for (replica, day) in days {
                    out.number(*replica);
                    out.number(day.cast_unsigned());
                }
            }
            Self::Differs { replica, day, hash, from } => {
                out.byte(20);
                [*replica, day.cast_unsigned(), *hash, *from]
                    .into_iter()
                    .for_each(|number| out.number(number));
            }
            Self::Size(shards) => {
                out.byte(11);
                out.numbers(&shards.iter().map(|shard| u64::from(shard.0)).collect::<Vec<_>>());
            }
            Self::Judge(replicas) => {
                out.byte(10);
                out.number(replicas.len() as u64);
                for ComparisonResult { replica, index, verdict } in replicas {
                    out.number(*replica);
                    out.number(*index);
                    match verdict {
                        Verdict::Alike => out.byte(0),
                        Verdict::Undecided => out.byte(1),
                        Verdict::Majority { hash, healthy } => {
                            out.byte(2);
                            out.number(*hash);
                            out.numbers(healthy);
                        }
                    }
                }
            }
        }
        out.0
    }

    /// Reads it back; fails with a reason for the one who asked.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let mut input = Reader(bytes);
        let version = match input.byte() {
            Some(known) if VERSIONS.contains(&known) => known,
            Some(other) => {
                return Err(format!(
                    "unknown cluster message version {other}, this node supports up to {}",
                    VERSIONS.end()
                ));
            }
            None => return Err("empty cluster message".to_owned()),
        };
        let mut read = || {
            let request = match input.byte()? {
                1 => Self::Hello(input.hello()?),
                2 => {
                    let (cluster_id, initiator) = (input.number()?, NodeId(input.number()?));
                    Self::Agree(BootstrapAgreement { cluster_id, initiator, founders: input.members()? })
                }
                3 if version == 1 => {
                    Self::Join { candidate: input.candidate()?, facts: NodeFacts::default(), replaces: false }
                }
                3 => Self::Join {
                    candidate: input.candidate()?,
                    facts: input.facts()?,
                    replaces: input.byte()? != 0,
                },
                4 => Self::Command(input.bytes()?.to_vec()),
                5 => Self::Status,
                6 => Self::Transfer { shard: input.shard()?, to: NodeId(input.number()?) },
                7 => Self::Delete { shard: input.shard()?, what: input.deletion()? },
                8 => {
                    let mut groups = Vec::new();
                    for _ in 0..input.number()? {
                        let (replica, term, last) = (input.number()?, input.number()?, input.number()?);
                        groups.push(Hibernating { replica, term, last });
                    }
                    Self::Hibernate(groups)
                }
                9 => {
                    let mut replicas = Vec::new();
                    for _ in 0..input.number()? {
                        replicas.push(ComparisonRequest { replica: input.number()?, index: input.number()? });
                    }
                    Self::Compare(replicas)
                }
                10 => {
                    let mut replicas = Vec::new();
                    for _ in 0..input.number()? {
                        let (replica, index) = (input.number()?, input.number()?);
                        let verdict = match input.byte()? {
                            0 => Verdict::Alike,
                            1 => Verdict::Undecided,
                            2 => Verdict::Majority { hash: input.number()?, healthy: input.numbers()? },
                            _ => return None,
                        };
                        replicas.push(ComparisonResult { replica, index, verdict });
                    }
                    Self::Judge(replicas)
                }
                11 => {
                    let shards = input.numbers()?.into_iter().map(|shard| u32::try_from(shard).ok());
                    Self::Size(shards.map(|shard| shard.map(ShardId)).collect::<Option<_>>()?)
                }
                14 => Self::Clock,
                15 => Self::Life,
                17 => Self::Loads,
                21 => Self::Recovery(input.recovery_request()?),
                22 => Self::BeginReplacement { shard: input.shard()?, what: input.replacement()? },
                23 => Self::EndReplacement { shard: input.shard()?, id: input.number()? },
                16 => {
                    let (shard, epoch) = (input.shard()?, input.number()?);
                    let from = input.number()?.cast_signed();
                    let buckets = input.numbers()?.into_iter().map(|bucket| u16::try_from(bucket).ok());
                    Self::Fence {
                        shard,
                        fence: Fence { buckets: buckets.collect::<Option<_>>()?, epoch, from },
                    }
                }
                12 => Self::PeerRecord(input.numbers()?),
                kind @ (13 | 18) => Self::Renew {
                    candidate: input.candidate()?,
                    facts: input.facts()?,
                    meta_replica: input.number()?,
                    damaged: kind == 18,
                },
                19 => {
                    let mut days = Vec::new();
                    for _ in 0..input.number()? {
                        days.push((input.number()?, input.number()?.cast_signed()));
                    }
                    Self::Digests(days)
                }
                20 => Self::Differs {
                    replica: input.number()?,
                    day: input.number()?.cast_signed(),
                    hash: input.number()?,
                    from: input.number()?,
                },
                _ => return None,
            };
            input.end()?;
            Some(request)
        };
        read().ok_or_else(|| "failed to decode a cluster message".to_owned())
    }
}
