//! Converts [`Failure`] errors to and from protobuf messages, bytes and gRPC statuses.
//!
//! The gRPC code is only for observers of the wire. Isobar's own code is authoritative and travels
//! in the status details.

use std::time::Duration;

use model::{Code, Failure, Reason};
use prost::Message;
use tonic::Status;

use super::encoding::Malformed;
use crate::wire::{self, FailureReason};

const CODES: [Code; 11] = [
    Code::Internal,
    Code::Invalid,
    Code::Execution,
    Code::NotFound,
    Code::TooMany,
    Code::Unavailable,
    Code::WrongOwner,
    Code::Timeout,
    Code::Cancelled,
    Code::Corrupt,
    Code::Unimplemented,
];

const REASONS: [(Reason, FailureReason); 5] = [
    (Reason::NoHandler, FailureReason::NoHandler),
    (Reason::NoLeaseHolder, FailureReason::NoLeaseHolder),
    (Reason::ShardWasSplit, FailureReason::ShardWasSplit),
    (Reason::ColdStorage, FailureReason::ColdStorage),
    (Reason::IncompleteRestore, FailureReason::IncompleteRestore),
];

/// Converts `failure` to its protobuf message.
pub(crate) fn failure_to_proto(failure: &Failure) -> wire::Failure {
    let code = CODES
        .iter()
        .position(|code| *code == failure.code)
        .unwrap_or(0);
    let retry = failure.retry_after.map_or(0, |after| {
        u64::try_from(after.as_millis()).unwrap_or(u64::MAX).max(1)
    });
    let reason = REASONS.iter().find(|it| Some(it.0) == failure.reason);
    wire::Failure {
        code: code as u32,
        reason: reason.map_or(FailureReason::Other, |it| it.1).into(),
        message: failure.message.clone(),
        retry_after_ms: retry,
    }
}

/// Converts a protobuf message to a failure. An unknown code, sent by a newer node, counts as
/// internal.
pub(crate) fn failure_from_proto(failure: wire::Failure) -> Failure {
    let code = CODES
        .get(failure.code as usize)
        .copied()
        .unwrap_or(Code::Internal);
    let retry_after =
        (failure.retry_after_ms != 0).then(|| Duration::from_millis(failure.retry_after_ms));
    let sent = FailureReason::try_from(failure.reason);
    let reason = REASONS.iter().find(|it| Ok(it.1) == sent).map(|it| it.0);
    Failure {
        code,
        reason,
        message: failure.message,
        retry_after,
        http_status: None,
    }
}

/// Encodes `failure` as protobuf bytes.
pub fn encode_rpc_failure(failure: &Failure) -> Vec<u8> {
    failure_to_proto(failure).encode_to_vec()
}

/// Decodes a failure from the output of [`encode_rpc_failure`].
pub fn decode_rpc_failure(bytes: &[u8]) -> Result<Failure, Malformed> {
    wire::Failure::decode(bytes)
        .map(failure_from_proto)
        .map_err(|_| Malformed("not a failure"))
}

/// Converts `failure` to a gRPC status.
pub(crate) fn to_grpc_status(failure: &Failure) -> Status {
    let code = match failure.code {
        Code::Invalid => tonic::Code::InvalidArgument,
        Code::Execution | Code::WrongOwner => tonic::Code::FailedPrecondition,
        Code::NotFound => tonic::Code::NotFound,
        Code::TooMany => tonic::Code::ResourceExhausted,
        Code::Unavailable => tonic::Code::Unavailable,
        Code::Timeout => tonic::Code::DeadlineExceeded,
        Code::Cancelled => tonic::Code::Cancelled,
        Code::Corrupt => tonic::Code::DataLoss,
        Code::Unimplemented => tonic::Code::Unimplemented,
        Code::Internal => tonic::Code::Internal,
    };

    // Truncate the message: gRPC headers are size-limited, and the details, which repeat the
    // message, count towards the same limit.
    let mut truncated = failure.clone();
    if truncated.message.len() > 4096 {
        let cut = truncated.message.floor_char_boundary(4096);
        truncated.message.truncate(cut);
    }
    Status::with_details(
        code,
        truncated.message.clone(),
        encode_rpc_failure(&truncated).into(),
    )
}

/// Returns the failure that a peer's service sent in `status`, or `None` if the status came from
/// gRPC itself (a broken connection, an oversized message).
pub(crate) fn from_grpc_status(status: &Status) -> Option<Failure> {
    if status.details().is_empty() {
        return None;
    }
    decode_rpc_failure(status.details()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_round_trip_through_bytes_and_status() {
        for (index, code) in CODES.into_iter().enumerate() {
            let failure = Failure {
                code,
                reason: REASONS.get(index).map(|it| it.0),
                message: "ein Grund".into(),
                retry_after: Some(Duration::from_secs(2)),
                http_status: None,
            };
            assert_eq!(
                decode_rpc_failure(&encode_rpc_failure(&failure)),
                Ok(failure.clone())
            );
            assert_eq!(from_grpc_status(&to_grpc_status(&failure)), Some(failure));
        }

        assert_eq!(from_grpc_status(&Status::unavailable("h2")), None);
        let newer = wire::Failure {
            code: 99,
            reason: 99,
            message: "x".into(),
            retry_after_ms: 0,
        };
        assert_eq!(failure_from_proto(newer), Failure::internal("x"));
        let long = Failure::internal("ä".repeat(10_000));
        assert_eq!(
            from_grpc_status(&to_grpc_status(&long)).map(|failure| failure.message.len()),
            Some(4096)
        );
    }
}
