//! Encoding of Raft messages between nodes.
//!
//! A version byte and a kind, then fixed-width little-endian numbers. Entries are encoded as in the
//! log: log id, kind, length, bytes. Decoding does not copy large entries; they share the received
//! frame. `rpc` carries the bytes together with the group's id.

use bytes::Bytes;
use openraft::entry::RaftEntry as _;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};

use super::encoding::{decode_membership, encode_membership, new_log_id, raft_term_of_log_id};
use crate::raft::log_store::{from_wal_entry, to_wal_entry, to_wal_log_id};
use crate::raft::types::{RaftEntry, RaftLogId, RaftVote, SnapshotMeta, StoredMembership, Types};

const VERSION: u8 = 1;

const APPEND: u8 = 1;
const VOTE: u8 = 2;
const PRE_VOTE: u8 = 3;
const TRANSFER: u8 = 4;
const SNAPSHOT: u8 = 5;
const NO_SPACE: u8 = 6;

/// The minimum size in bytes of an entry that shares the frame's memory instead of being copied.
const MIN_ZERO_COPY_BYTES: usize = 4096;

/// A Raft message to a replica.
#[derive(Debug)]
pub(crate) enum Message {
    /// An `AppendEntries` request, which carries log entries or is a heartbeat.
    Append(AppendEntriesRequest<Types>),
    /// A candidate's `RequestVote` message.
    Vote {
        /// The request, without the leader that has authorized a transfer.
        request: VoteRequest<Types>,
        /// Whether the leader of the previous term has told the candidate to take over.
        is_transfer: bool,
    },
    /// Checks whether the replica would grant its vote, without starting an election.
    PreVote(VoteRequest<Types>),
    /// Requests that the replica take over the leadership.
    Transfer(TransferLeaderRequest<Types>),
    /// Instructs the replica to fetch a snapshot from the sender, because the entries that it needs
    /// are purged.
    Snapshot {
        /// The vote of the leader that offers the snapshot, which holds its term and replica id.
        vote: RaftVote,
        /// The last log id and the membership of the snapshot.
        meta: SnapshotMeta,
    },
}

/// The response to a Raft [`Message`].
#[derive(Clone, Debug)]
pub(crate) enum RaftResponse {
    Append(AppendResponse),
    Vote(VoteResponse<Types>),
    Transfer(TransferLeaderResponse<Types>),
    Snapshot(SnapshotResponse<Types>),
    /// The response to an append if the disk is full and the WAL accepts no entries.
    NoSpace,
}

/// A follower's response to an append. It does not repeat the log ids of the request.
#[derive(Clone, Debug)]
pub(crate) enum AppendResponse {
    Success,
    /// The follower has stored the entries up to this one.
    PartialSuccess(Option<RaftLogId>),
    /// The follower lacks the entry that precedes those of the request.
    Conflict,
    HigherVote(RaftVote),
}

impl AppendResponse {
    /// Converts the result of a request that ends at the entry `last`.
    pub(crate) fn from_result(result: &AppendResult<Types>, last: Option<RaftLogId>) -> Self {
        match *result {
            Ok(stored) if stored == last => Self::Success,
            Ok(stored) => Self::PartialSuccess(stored),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Returns the result of a request for the entries after `previous` up to `last`, or `None` if
    /// this cannot be its response.
    pub(crate) fn into_result(
        self,
        previous: Option<RaftLogId>,
        last: Option<RaftLogId>,
    ) -> Option<AppendResult<Types>> {
        match self {
            Self::Success => Some(Ok(last)),
            Self::PartialSuccess(stored) => {
                (previous..=last).contains(&stored).then_some(Ok(stored))
            }
            Self::Conflict => {
                previous.map(|log_id| Err(AppendError::Conflict { log_id, hint: None }))
            }
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

/// The error for bytes that are not a valid Raft message or response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed Raft message: {0}")]
pub(crate) struct Malformed(&'static str);

type Result<T> = std::result::Result<T, Malformed>;

struct Writer(Vec<u8>);

impl Writer {
    fn new(kind: u8, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(capacity + 64);
        bytes.extend_from_slice(&[VERSION, kind]);
        Self(bytes)
    }

    fn write_u8(&mut self, byte: u8) {
        self.0.push(byte);
    }

    fn write_u64(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u64(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    fn write_log_id(&mut self, id: Option<&RaftLogId>) {
        self.write_u8(u8::from(id.is_some()));
        if let Some(id) = id {
            self.write_u64(raft_term_of_log_id(id));
            self.write_u64(id.index());
        }
    }

    fn write_vote(&mut self, vote: &RaftVote) {
        let leader = vote.leader_id();
        self.write_u64(leader.term);
        self.write_u64(leader.voted_for);
        self.write_u8(u8::from(vote.is_committed()));
    }

    fn write_entry(&mut self, entry: RaftEntry) {
        let stored = to_wal_entry(entry);
        self.write_u64(stored.id.term);
        self.write_u64(stored.id.index);
        self.write_u8(stored.tag);
        self.write_bytes(&stored.bytes);
    }
}

struct Reader(Bytes);

impl Reader {
    fn read_u8(&mut self) -> Result<u8> {
        let byte = *self.0.first().ok_or(Malformed("truncated"))?;
        let _ = self.0.split_to(1);
        Ok(byte)
    }

    fn read_u64(&mut self) -> Result<u64> {
        let number = u64::from_le_bytes(*self.0.first_chunk().ok_or(Malformed("truncated"))?);
        let _ = self.0.split_to(8);
        Ok(number)
    }

    fn read_bytes(&mut self) -> Result<Bytes> {
        let len = self.read_u64()?;
        if len > self.0.len() as u64 {
            return Err(Malformed("truncated"));
        }
        let len = len as usize;
        let bytes = self.0.split_to(len);
        Ok(if len < MIN_ZERO_COPY_BYTES {
            Bytes::copy_from_slice(&bytes)
        } else {
            bytes
        })
    }

    fn read_bool(&mut self) -> Result<bool> {
        match self.read_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed("a flag is neither 0 nor 1")),
        }
    }

    fn read_log_id(&mut self) -> Result<Option<RaftLogId>> {
        if !self.read_bool()? {
            return Ok(None);
        }
        Ok(Some(new_log_id(self.read_u64()?, self.read_u64()?)))
    }

    fn read_vote(&mut self) -> Result<RaftVote> {
        let term = self.read_u64()?;
        let node = self.read_u64()?;
        Ok(if self.read_bool()? {
            RaftVote::new_committed(term, node)
        } else {
            RaftVote::new(term, node)
        })
    }

    fn read_entry(&mut self) -> Result<RaftEntry> {
        let id = storage::log::LogId {
            term: self.read_u64()?,
            index: self.read_u64()?,
        };
        let entry = storage::log::LogEntry {
            id,
            tag: self.read_u8()?,
            bytes: self.read_bytes()?,
        };
        from_wal_entry(entry).map_err(|_| Malformed("failed to decode an entry"))
    }

    /// Checks the version. Returns the message kind and a reader for the remaining bytes.
    fn read_header(bytes: Bytes) -> Result<(u8, Self)> {
        let mut reader = Self(bytes);
        if reader.read_u8()? != VERSION {
            return Err(Malformed("an unknown version"));
        }
        Ok((reader.read_u8()?, reader))
    }

    fn expect_end(&self) -> Result<()> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(Malformed("trailing bytes"))
        }
    }
}

impl Message {
    pub(crate) fn encode(self) -> Bytes {
        let out = match self {
            Self::Append(AppendEntriesRequest {
                vote,
                prev_log_id,
                entries,
                leader_commit,
            }) => {
                let capacity = entries
                    .iter()
                    .map(|entry| estimate_entry_size(entry) + 25)
                    .sum();
                let mut out = Writer::new(APPEND, capacity);
                out.write_vote(&vote);
                out.write_log_id(prev_log_id.as_ref());
                out.write_log_id(leader_commit.as_ref());
                out.write_u64(entries.len() as u64);
                for entry in entries {
                    out.write_entry(entry);
                }
                out
            }
            Self::Vote {
                request,
                is_transfer,
            } => encode_vote_request(VOTE, &request, is_transfer),
            Self::PreVote(request) => encode_vote_request(PRE_VOTE, &request, false),
            Self::Transfer(request) => {
                let mut out = Writer::new(TRANSFER, 0);
                out.write_vote(request.from_leader());
                out.write_u64(*request.to_node_id());
                out.write_log_id(request.last_log_id());
                out
            }
            Self::Snapshot { vote, meta } => {
                let mut out = Writer::new(SNAPSHOT, 0);
                out.write_vote(&vote);
                out.write_log_id(meta.last_log_id.as_ref());
                out.write_log_id(meta.last_membership.log_id().as_ref());
                out.write_bytes(&encode_membership(meta.last_membership.membership()));
                out
            }
        };
        out.0.into()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self> {
        let (kind, mut reader) = Reader::read_header(bytes)?;
        let message = match kind {
            APPEND => {
                let vote = reader.read_vote()?;
                let prev_log_id = reader.read_log_id()?;
                let leader_commit = reader.read_log_id()?;
                let count = reader.read_u64()?;
                // Reject an entry count that cannot fit in the message, since an encoded Raft entry
                // takes at least 25 bytes.
                if count > reader.0.len() as u64 / 25 {
                    return Err(Malformed("it declares more entries than it has"));
                }

                let mut entries: Vec<RaftEntry> = Vec::with_capacity(count as usize);
                for _ in 0..count {
                    let entry = reader.read_entry()?;
                    let previous = entries.last().map(RaftEntry::log_id).or(prev_log_id);
                    if previous.is_some_and(|previous| {
                        previous.index().checked_add(1)
                            != Some(to_wal_log_id(&entry.log_id()).index)
                    }) {
                        return Err(Malformed("its entries are not consecutive"));
                    }
                    entries.push(entry);
                }
                Self::Append(AppendEntriesRequest {
                    vote,
                    prev_log_id,
                    entries,
                    leader_commit,
                })
            }
            VOTE | PRE_VOTE => {
                let request = VoteRequest::new(reader.read_vote()?, reader.read_log_id()?);
                let is_transfer = reader.read_bool()?;
                if kind == VOTE {
                    Self::Vote {
                        request,
                        is_transfer,
                    }
                } else {
                    Self::PreVote(request)
                }
            }
            TRANSFER => Self::Transfer(TransferLeaderRequest::new(
                reader.read_vote()?,
                reader.read_u64()?,
                reader.read_log_id()?,
            )),
            SNAPSHOT => {
                let vote = reader.read_vote()?;
                let last_log_id = reader.read_log_id()?;
                let membership_log_id = reader.read_log_id()?;
                let membership = decode_membership(&reader.read_bytes()?);
                let membership = membership.ok_or(Malformed("failed to decode a membership"))?;
                let last_membership = StoredMembership::new(membership_log_id, membership);
                Self::Snapshot {
                    vote,
                    meta: SnapshotMeta {
                        last_log_id,
                        last_membership,
                    },
                }
            }
            _ => return Err(Malformed("an unknown kind of message")),
        };

        reader.expect_end()?;
        Ok(message)
    }
}

/// Returns the approximate size of `entry` in bytes.
pub(crate) fn estimate_entry_size(entry: &RaftEntry) -> usize {
    match &entry.payload {
        openraft::EntryPayload::Normal(proposal) => proposal.0.len(),
        openraft::EntryPayload::Blank | openraft::EntryPayload::Membership(_) => 256,
    }
}

fn encode_vote_request(kind: u8, request: &VoteRequest<Types>, is_transfer: bool) -> Writer {
    let mut out = Writer::new(kind, 0);
    out.write_vote(&request.vote);
    out.write_log_id(request.last_log_id.as_ref());
    out.write_u8(u8::from(is_transfer));
    out
}

impl RaftResponse {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let out = match self {
            Self::Append(response) => {
                let mut out = Writer::new(APPEND, 0);
                match response {
                    AppendResponse::Success => out.write_u8(0),
                    AppendResponse::PartialSuccess(upto) => {
                        out.write_u8(1);
                        out.write_log_id(upto.as_ref());
                    }
                    AppendResponse::Conflict => out.write_u8(2),
                    AppendResponse::HigherVote(vote) => {
                        out.write_u8(3);
                        out.write_vote(vote);
                    }
                }
                out
            }
            Self::Vote(response) => {
                let mut out = Writer::new(VOTE, 0);
                out.write_vote(&response.vote);
                out.write_u8(u8::from(response.vote_granted));
                out.write_log_id(response.last_log_id.as_ref());
                out
            }
            Self::Transfer(response) => {
                let mut out = Writer::new(TRANSFER, 0);
                match response {
                    Ok(()) => out.write_u8(0),
                    Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                        out.write_u8(1);
                        out.write_vote(expected);
                        out.write_vote(actual);
                    }
                    Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                        out.write_u8(2);
                        out.write_log_id(expected.as_ref());
                        out.write_log_id(actual.as_ref());
                    }
                }
                out
            }
            Self::Snapshot(response) => {
                let mut out = Writer::new(SNAPSHOT, 0);
                out.write_vote(&response.vote);
                out
            }
            Self::NoSpace => Writer::new(NO_SPACE, 0),
        };
        out.0
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self> {
        let (kind, mut reader) = Reader::read_header(bytes)?;
        let response = match kind {
            APPEND => Self::Append(match reader.read_u8()? {
                0 => AppendResponse::Success,
                1 => AppendResponse::PartialSuccess(reader.read_log_id()?),
                2 => AppendResponse::Conflict,
                3 => AppendResponse::HigherVote(reader.read_vote()?),
                _ => return Err(Malformed("unknown response to an append")),
            }),
            VOTE => {
                let vote = reader.read_vote()?;
                let granted = reader.read_bool()?;
                Self::Vote(VoteResponse::new(vote, reader.read_log_id()?, granted))
            }
            TRANSFER => Self::Transfer(match reader.read_u8()? {
                0 => Ok(()),
                1 => Err(TransferLeaderError::VoteChanged {
                    expected: reader.read_vote()?,
                    actual: reader.read_vote()?,
                }),
                2 => Err(TransferLeaderError::LogNotFlushed {
                    expected: reader.read_log_id()?,
                    actual: reader.read_log_id()?,
                }),
                _ => return Err(Malformed("unknown response to a transfer")),
            }),
            NO_SPACE => Self::NoSpace,
            SNAPSHOT => Self::Snapshot(SnapshotResponse::new(reader.read_vote()?)),
            _ => return Err(Malformed("unknown response type")),
        };

        reader.expect_end()?;
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::EntryPayload;
    use proptest::prelude::*;

    use super::*;
    use crate::raft::types::{Membership, Peer, Proposal};

    fn arbitrary_raft_log_id() -> impl Strategy<Value = Option<RaftLogId>> {
        prop::option::of(
            (1..u64::MAX, 0..u64::MAX / 2).prop_map(|(term, index)| new_log_id(term, index)),
        )
    }

    fn arbitrary_raft_vote() -> impl Strategy<Value = RaftVote> {
        (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(term, node, committed)| {
            if committed {
                RaftVote::new_committed(term, node)
            } else {
                RaftVote::new(term, node)
            }
        })
    }

    fn example_joint_raft_membership() -> Membership {
        let nodes: BTreeMap<u64, Peer> = (1..4).map(|id| (id, Peer { node: id * 10 })).collect();
        Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])], nodes).unwrap()
    }

    fn arbitrary_raft_entry_payload() -> impl Strategy<Value = EntryPayload<Proposal, Membership>> {
        prop_oneof![
            Just(EntryPayload::Blank),
            Just(EntryPayload::Membership(example_joint_raft_membership())),
            prop::collection::vec(any::<u8>(), 0..6000)
                .prop_map(|bytes| EntryPayload::Normal(Proposal(bytes.into()))),
        ]
    }

    prop_compose! {
        fn arbitrary_append_entries_request()(
            vote in arbitrary_raft_vote(),
            prev in arbitrary_raft_log_id(),
            leader_commit in arbitrary_raft_log_id(),
            payloads in prop::collection::vec(arbitrary_raft_entry_payload(), 0..6),
        ) -> Message {
            let first = prev.as_ref().map_or(0, |prev| prev.index() + 1);
            let entries = payloads.into_iter().enumerate();
            let entries = entries.map(|(n, payload)| RaftEntry::new(new_log_id(7, first + n as u64), payload)).collect();
            Message::Append(AppendEntriesRequest { vote, prev_log_id: prev, entries, leader_commit })
        }
    }

    fn arbitrary_raft_message() -> impl Strategy<Value = Message> {
        prop_oneof![
            arbitrary_append_entries_request(),
            (
                arbitrary_raft_vote(),
                arbitrary_raft_log_id(),
                any::<bool>()
            )
                .prop_map(|(vote, last, is_transfer)| Message::Vote {
                    request: VoteRequest::new(vote, last),
                    is_transfer
                }),
            (arbitrary_raft_vote(), arbitrary_raft_log_id())
                .prop_map(|(vote, last)| Message::PreVote(VoteRequest::new(vote, last))),
            (arbitrary_raft_vote(), any::<u64>(), arbitrary_raft_log_id()).prop_map(
                |(vote, to, last)| Message::Transfer(TransferLeaderRequest::new(vote, to, last))
            ),
            (
                arbitrary_raft_vote(),
                arbitrary_raft_log_id(),
                arbitrary_raft_log_id()
            )
                .prop_map(|(vote, last_log_id, membership_log_id)| {
                    Message::Snapshot {
                        vote,
                        meta: SnapshotMeta {
                            last_log_id,
                            last_membership: StoredMembership::new(
                                membership_log_id,
                                example_joint_raft_membership(),
                            ),
                        },
                    }
                }),
        ]
    }

    fn arbitrary_raft_response() -> impl Strategy<Value = RaftResponse> {
        prop_oneof![
            Just(RaftResponse::Append(AppendResponse::Success)),
            Just(RaftResponse::Append(AppendResponse::Conflict)),
            arbitrary_raft_log_id()
                .prop_map(|upto| RaftResponse::Append(AppendResponse::PartialSuccess(upto))),
            arbitrary_raft_vote()
                .prop_map(|vote| RaftResponse::Append(AppendResponse::HigherVote(vote))),
            (
                arbitrary_raft_vote(),
                arbitrary_raft_log_id(),
                any::<bool>()
            )
                .prop_map(|(vote, last, granted)| RaftResponse::Vote(
                    VoteResponse::new(vote, last, granted)
                )),
            Just(RaftResponse::Transfer(Ok(()))),
            (arbitrary_raft_vote(), arbitrary_raft_vote()).prop_map(|(expected, actual)| {
                RaftResponse::Transfer(Err(TransferLeaderError::VoteChanged { expected, actual }))
            }),
            (arbitrary_raft_log_id(), arbitrary_raft_log_id()).prop_map(|(expected, actual)| {
                RaftResponse::Transfer(Err(TransferLeaderError::LogNotFlushed { expected, actual }))
            }),
            arbitrary_raft_vote()
                .prop_map(|vote| RaftResponse::Snapshot(SnapshotResponse::new(vote))),
            Just(RaftResponse::NoSpace),
        ]
    }

    /// Formats a message for comparison, including the bytes of its proposals, which `Debug` omits.
    fn format_raft_message_with_payloads(message: &Message) -> String {
        let Message::Append(request) = message else {
            return format!("{message:?}");
        };
        let bytes: Vec<&[u8]> = request
            .entries
            .iter()
            .filter_map(|entry| match &entry.payload {
                EntryPayload::Normal(proposal) => Some(&proposal.0[..]),
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            })
            .collect();
        format!("{message:?} {bytes:?}")
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn raft_messages_round_trip_and_truncated_ones_are_rejected(message in arbitrary_raft_message()) {
            let expected = format_raft_message_with_payloads(&message);
            let bytes = message.encode();
            prop_assert_eq!(format_raft_message_with_payloads(&Message::decode(bytes.clone()).unwrap()), expected);
            for cut in (0..bytes.len()).step_by(1 + bytes.len() / 200) {
                prop_assert!(Message::decode(bytes.slice(..cut)).is_err(), "cut at {}", cut);
            }
        }

        #[test]
        fn raft_responses_round_trip_and_truncated_ones_are_rejected(response in arbitrary_raft_response()) {
            let expected = format!("{response:?}");
            let bytes = Bytes::from(response.encode());
            prop_assert_eq!(format!("{:?}", RaftResponse::decode(bytes.clone()).unwrap()), expected);
            for cut in 0..bytes.len() {
                prop_assert!(RaftResponse::decode(bytes.slice(..cut)).is_err(), "cut at {}", cut);
            }
        }

        #[test]
        fn decoding_garbage_as_raft_message_does_not_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..300), kind in 0..7_u8) {
            let _ = Message::decode(bytes.clone().into());
            let _ = RaftResponse::decode(bytes.clone().into());
            if bytes.len() > 1 {
                bytes[0] = VERSION;
                bytes[1] = kind;
            }
            let _ = Message::decode(bytes.clone().into());
            let _ = RaftResponse::decode(bytes.into());
        }
    }

    #[test]
    fn append_entries_request_with_nonconsecutive_indexes_is_rejected() {
        let entry = |index| RaftEntry::new(new_log_id(1, index), EntryPayload::Blank);
        let round_trip = |prev: Option<RaftLogId>, entries| {
            let request = AppendEntriesRequest {
                vote: RaftVote::new_committed(1, 1),
                prev_log_id: prev,
                entries,
                leader_commit: None,
            };
            Message::decode(Message::Append(request).encode())
        };

        assert!(round_trip(Some(new_log_id(1, 4)), vec![entry(5), entry(6)]).is_ok());
        assert!(round_trip(None, vec![entry(5), entry(7)]).is_err(), "a gap");
        assert!(
            round_trip(Some(new_log_id(1, 4)), vec![entry(6)]).is_err(),
            "a gap after the previous log id"
        );
        assert!(
            round_trip(Some(new_log_id(1, u64::MAX)), vec![entry(0)]).is_err(),
            "the index overflows"
        );
    }
}
