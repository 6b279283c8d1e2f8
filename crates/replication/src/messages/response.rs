//! Encoding of responses.

use model::LogIndex;
use storage::Digest;

use crate::codec::{Reader, Writer};
use crate::messages::{Response, VERSIONS};

impl Response {
    /// The version in which it has looked like this first.
    fn version(&self) -> u8 {
        match self {
            Self::Hello(_)
            | Self::Done
            | Self::Refused(_)
            | Self::Joined { .. }
            | Self::NotLeader(_)
            | Self::Held(_)
            | Self::Status(_)
            | Self::Hibernate(_)
            | Self::Compared(_)
            | Self::Size(_) => 1,
            Self::Removed(_)
            | Self::PeerRecord(_)
            | Self::Digests(_)
            | Self::Loads(_)
            | Self::Clock(_)
            | Self::Logs(_)
            | Self::Life(_) => 2,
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
            Self::Done => out.byte(2),
            Self::Logs(logs) => {
                out.byte(17);
                out.number(logs.len() as u64);
                logs.iter().for_each(|log| out.replica_log(log));
            }
            Self::Refused(reason) => {
                out.byte(3);
                out.text(reason);
            }
            Self::Life(life) => {
                out.byte(14);
                out.number(*life);
            }
            Self::Loads(loads) => {
                out.byte(15);
                out.number(loads.len() as u64);
                for (shard, bytes, series) in loads {
                    [u64::from(shard.0), *bytes, *series].into_iter().for_each(|number| out.number(number));
                }
            }
            Self::Clock(now_ms) => {
                out.byte(13);
                out.number(now_ms.cast_unsigned());
            }
            Self::Removed(reason) => {
                out.byte(11);
                out.text(reason);
            }
            Self::PeerRecord(known) => {
                out.byte(12);
                out.known(known);
            }
            Self::Joined { cluster_id, meta_replica, members } => {
                out.byte(4);
                out.number(*cluster_id);
                out.number(*meta_replica);
                out.members(members);
            }
            Self::NotLeader(node) => {
                out.byte(5);
                out.number(node.map_or(0, |node| node.0));
            }
            Self::Held(held) => {
                out.byte(6);
                out.byte(u8::from(*held));
            }
            Self::Status(bytes) => {
                out.byte(7);
                out.bytes(bytes);
            }
            Self::Hibernate(replicas) => {
                out.byte(8);
                out.numbers(replicas);
            }
            Self::Compared(hashes) => {
                out.byte(9);
                out.number(hashes.len() as u64);
                for (replica, hash) in hashes {
                    out.number(*replica);
                    out.number(*hash);
                }
            }
            Self::Digests(digests) => {
                out.byte(16);
                out.number(digests.len() as u64);
                for (replica, day, Digest { hash, from, until }) in digests {
                    let numbers = [*replica, day.cast_unsigned(), *hash, from.0, until.0];
                    numbers.into_iter().for_each(|number| out.number(number));
                }
            }
            Self::Size(bytes) => {
                out.byte(10);
                out.number(*bytes);
            }
        }
        out.0
    }

    /// Reads it back.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes);
        if !VERSIONS.contains(&input.byte()?) {
            return None;
        }
        let response = match input.byte()? {
            1 => Self::Hello(input.hello()?),
            2 => Self::Done,
            3 => Self::Refused(input.text()?),
            4 => Self::Joined {
                cluster_id: input.number()?,
                meta_replica: input.number()?,
                members: input.members()?,
            },
            5 => Self::NotLeader(input.node()?),
            6 => Self::Held(input.byte()? != 0),
            7 => Self::Status(input.bytes()?.to_vec()),
            8 => Self::Hibernate(input.numbers()?),
            9 => {
                let mut hashes = Vec::new();
                for _ in 0..input.number()? {
                    hashes.push((input.number()?, input.number()?));
                }
                Self::Compared(hashes)
            }
            10 => Self::Size(input.number()?),
            13 => Self::Clock(input.number()?.cast_signed()),
            14 => Self::Life(input.number()?),
            15 => {
                let mut loads = Vec::new();
                for _ in 0..input.number()? {
                    loads.push((input.shard()?, input.number()?, input.number()?));
                }
                Self::Loads(loads)
            }
            16 => {
                let mut digests = Vec::new();
                for _ in 0..input.number()? {
                    let (replica, day) = (input.number()?, input.number()?.cast_signed());
                    let hash = input.number()?;
                    let (from, until) = (LogIndex(input.number()?), LogIndex(input.number()?));
                    digests.push((replica, day, Digest { hash, from, until }));
                }
                Self::Digests(digests)
            }
            17 => Self::Logs((0..input.number()?).map(|_| input.replica_log()).collect::<Option<_>>()?),
            11 => Self::Removed(input.text()?),
            12 => Self::PeerRecord(input.known()?),
            _ => return None,
        };
        input.end()?;
        Some(response)
    }
}
