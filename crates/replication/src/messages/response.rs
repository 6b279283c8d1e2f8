//! The binary encoding of responses to cluster management requests.

use model::LogIndex;
use storage::Digest;

use crate::codec::{Reader, Writer};
use crate::messages::status::NodeStatus;
use crate::messages::{Response, VERSIONS};

impl Response {
    /// Returns the status in this response, if it is one.
    pub(crate) fn node_status(&self) -> Option<NodeStatus> {
        match self {
            Self::Status(bytes) => NodeStatus::decode(bytes),
            _ => None,
        }
    }

    /// Returns the first byte of this response.
    fn message_version(&self) -> u8 {
        match self {
            Self::Hello(_)
            | Self::Done
            | Self::Rejected(_)
            | Self::Joined { .. }
            | Self::NotLeader(_)
            | Self::CommandResult(_)
            | Self::Hibernate(_)
            | Self::Compared(_)
            | Self::Size(_) => 1,
            Self::Removed(_)
            | Self::PeerRecord(_)
            | Self::Digests(_)
            | Self::Loads(_)
            | Self::Clock(_)
            | Self::Logs(_)
            | Self::Status(_)
            | Self::Incarnation(_) => 2,
        }
    }

    /// Encodes the response, starting with its message version.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer(vec![self.message_version()]);
        match self {
            Self::Hello(hello) => {
                out.write_u8(1);
                out.write_peer_hello_message(hello);
            }
            Self::Done => out.write_u8(2),
            Self::Logs(logs) => {
                out.write_u8(17);
                out.write_u64(logs.len() as u64);
                logs.iter().for_each(|log| out.write_replica_log_state(log));
            }
            Self::Rejected(reason) => {
                out.write_u8(3);
                out.write_str(reason);
            }
            Self::Incarnation(incarnation) => {
                out.write_u8(14);
                out.write_u64(*incarnation);
            }
            Self::Loads(loads) => {
                out.write_u8(15);
                out.write_u64(loads.len() as u64);
                for (shard, bytes, series) in loads {
                    [u64::from(shard.0), *bytes, *series]
                        .into_iter()
                        .for_each(|number| out.write_u64(number));
                }
            }
            Self::Clock(now_ms) => {
                out.write_u8(13);
                out.write_u64(now_ms.cast_unsigned());
            }
            Self::Removed(reason) => {
                out.write_u8(11);
                out.write_str(reason);
            }
            Self::PeerRecord(record) => {
                out.write_u8(12);
                out.write_peer_record(record);
            }
            Self::Joined {
                cluster_id,
                meta_replica,
                members,
            } => {
                out.write_u8(4);
                out.write_u64(*cluster_id);
                out.write_u64(*meta_replica);
                out.write_cluster_members(members);
            }
            Self::NotLeader(node) => {
                out.write_u8(5);
                out.write_u64(node.map_or(0, |node| node.0));
            }
            Self::CommandResult(conditions_held) => {
                out.write_u8(6);
                out.write_u8(u8::from(*conditions_held));
            }
            Self::Status(bytes) => {
                out.write_u8(18);
                out.write_bytes(bytes);
            }
            Self::Hibernate(replicas) => {
                out.write_u8(8);
                out.write_u64_list(replicas);
            }
            Self::Compared(hashes) => {
                out.write_u8(9);
                out.write_u64(hashes.len() as u64);
                for (replica, hash) in hashes {
                    out.write_u64(*replica);
                    out.write_u64(*hash);
                }
            }
            Self::Digests(digests) => {
                out.write_u8(16);
                out.write_u64(digests.len() as u64);
                for (replica, day, Digest { hash, from, until }) in digests {
                    let numbers = [*replica, day.cast_unsigned(), *hash, from.0, until.0];
                    numbers.into_iter().for_each(|number| out.write_u64(number));
                }
            }
            Self::Size(bytes) => {
                out.write_u8(10);
                out.write_u64(*bytes);
            }
        }

        out.0
    }

    /// Decodes a response. Returns `None` if it is malformed or has an unsupported version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes);
        if !VERSIONS.contains(&input.read_u8()?) {
            return None;
        }

        let response = match input.read_u8()? {
            1 => Self::Hello(input.read_peer_hello_message()?),
            2 => Self::Done,
            3 => Self::Rejected(input.read_string()?),
            4 => Self::Joined {
                cluster_id: input.read_u64()?,
                meta_replica: input.read_u64()?,
                members: input.read_cluster_members()?,
            },
            5 => Self::NotLeader(input.read_optional_node_id()?),
            6 => Self::CommandResult(input.read_u8()? != 0),
            // 7 is reserved.
            18 => Self::Status(input.read_bytes()?.to_vec()),
            8 => Self::Hibernate(input.read_u64_list()?),
            9 => {
                let mut hashes = Vec::new();
                for _ in 0..input.read_u64()? {
                    hashes.push((input.read_u64()?, input.read_u64()?));
                }
                Self::Compared(hashes)
            }
            10 => Self::Size(input.read_u64()?),
            13 => Self::Clock(input.read_u64()?.cast_signed()),
            14 => Self::Incarnation(input.read_u64()?),
            15 => {
                let mut loads = Vec::new();
                for _ in 0..input.read_u64()? {
                    loads.push((input.read_shard_id()?, input.read_u64()?, input.read_u64()?));
                }
                Self::Loads(loads)
            }
            16 => {
                let mut digests = Vec::new();
                for _ in 0..input.read_u64()? {
                    let replica = input.read_u64()?;
                    let day = input.read_u64()?.cast_signed();
                    let hash = input.read_u64()?;
                    let from = LogIndex(input.read_u64()?);
                    let until = LogIndex(input.read_u64()?);
                    digests.push((replica, day, Digest { hash, from, until }));
                }
                Self::Digests(digests)
            }
            17 => Self::Logs(
                (0..input.read_u64()?)
                    .map(|_| input.read_replica_log_state())
                    .collect::<Option<_>>()?,
            ),
            11 => Self::Removed(input.read_string()?),
            12 => Self::PeerRecord(input.read_peer_record()?),
            _ => return None,
        };

        input.expect_end()?;
        Some(response)
    }
}
