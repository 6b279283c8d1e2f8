//! Entry points for the fuzz targets (`fuzz/targets`) into encodings that are otherwise private to
//! this crate.

use bytes::Bytes;
use openraft::raft::VoteRequest;

use crate::messages::status::NodeStatus;
use crate::messages::{Request, Response};
use crate::meta::members::Member;
use crate::raft::command::Command;
use crate::raft::encoding::{AppliedMark, decode_membership, encode_membership, new_log_id};
use crate::raft::types::RaftVote;
use crate::raft::wire::{Message, RaftResponse};

/// Asserts that, if `data` decodes, the value's encoding is stable across another round trip.
fn assert_encoding_is_stable_after_round_trip<T>(
    data: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(T) -> Vec<u8>,
) {
    let Some(value) = decode(data) else { return };
    let bytes = encode(value);
    let decoded =
        decode(&bytes).unwrap_or_else(|| panic!("the encoded value must decode: {bytes:02x?}"));
    assert_eq!(encode(decoded), bytes);
}

/// Decodes `data` as every kind of message and record, and checks the round trip of each that
/// decodes. Panics on a defect.
pub fn assert_decodable_messages_round_trip(data: &[u8]) {
    let copy = |data: &[u8]| Bytes::copy_from_slice(data);
    assert_encoding_is_stable_after_round_trip(
        data,
        |data| Message::decode(copy(data)).ok(),
        |message| message.encode().to_vec(),
    );
    assert_encoding_is_stable_after_round_trip(
        data,
        |data| RaftResponse::decode(copy(data)).ok(),
        |response| response.encode(),
    );
    assert_encoding_is_stable_after_round_trip(data, Command::decode, |command| command.encode());
    assert_encoding_is_stable_after_round_trip(data, decode_membership, |membership| {
        encode_membership(&membership)
    });
    assert_encoding_is_stable_after_round_trip(data, AppliedMark::decode, |mark| mark.encode());
    assert_encoding_is_stable_after_round_trip(data, Member::decode, |member| member.encode());
    assert_encoding_is_stable_after_round_trip(
        data,
        |data| Request::decode(data).ok(),
        |request| request.encode(),
    );
    assert_encoding_is_stable_after_round_trip(data, Response::decode, |reply| reply.encode());

    assert_encoding_is_stable_after_round_trip(data, NodeStatus::decode, |it| it.encode());

    let mut status = storage::StatusSum::default();
    if status
        .add_shard_status(data)
        .and_then(|()| status.add_shard_status(data))
        .is_ok()
    {
        assert!(status.into_tsdb_status(3).series_by_pair.len() <= 3);
    }
}

/// Returns the seed corpus: the names and bytes of a few valid messages.
pub fn fuzz_seed_corpus() -> Vec<(&'static str, Vec<u8>)> {
    let vote = VoteRequest::new(RaftVote::new(3, 9), Some(new_log_id(2, 40)));
    let command = Command {
        conditions: vec![(b"epoch".to_vec(), Some(vec![1])), (b"map".to_vec(), None)],
        writes: vec![storage::MetaWrite::Put {
            key: b"epoch".to_vec(),
            value: vec![2],
        }],
    };
    vec![
        (
            "vote",
            Message::Vote {
                request: vote,
                is_transfer: false,
            }
            .encode()
            .to_vec(),
        ),
        ("command", command.encode()),
        ("mark", AppliedMark::default().encode()),
        (
            "membership",
            encode_membership(&crate::raft::types::Membership::default()),
        ),
    ]
}
