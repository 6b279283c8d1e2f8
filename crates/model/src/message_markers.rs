//! Substrings of messages that another process searches for, so they must not be reworded.
//!
//! Between nodes, a [`Reason`] has replaced them. Messages keep their markers for the nodes that
//! know no reasons, and only [`infer_reason`] matches them. Both can go once no supported upgrade
//! starts from such a version. The other markers are matched across HTTP or before a node has joined.

use crate::{Code, Reason};

/// A substring that identifies the error of a node that has no handler for a coordination request,
/// usually because it runs an earlier version.
pub const NO_RESPONDER: &str = "answers nothing about";
/// The text that precedes the version number in the error for a query fragment or partial result
/// whose encoding version a node cannot decode.
pub const UNSUPPORTED_VERSION: &str = " version ";
/// The text that follows the number in a message about how many samples a node must still send by
/// remote write before it can be drained.
pub const UNSENT_SAMPLES: &str = " samples to send to remote write";
/// A substring that identifies the cluster status messages about replicas for which no node has
/// enough disk space.
pub const WAITING_FOR_SPACE: &str = "waiting for space";
/// Marks the error of a region without multi-tenancy for a request of another than the frontend's
/// default tenant.
pub const NOT_FRONTENDS_DEFAULT_TENANT: &str = "is not the frontend's default tenant";
/// Marks the error of a remote read that would return too many samples. Prometheus uses the same
/// words.
pub const SAMPLE_LIMIT_EXCEEDED: &str = "exceeded sample limit";
/// Marks a failure of cold storage. It has no code of its own, which earlier versions would reject.
pub const FROM_COLD_STORAGE: &str = " from cold storage: ";
/// Marks the failure to read a day that a restore has not downloaded yet.
pub const STILL_BEING_RESTORED: &str = " is still being restored from the backup";
/// Marks the failure of a request to a shard that two others have replaced.
pub const WAS_SPLIT: &str = " has been split";
/// The text that precedes the number of the data format, and a semicolon, when a cluster rejects a
/// joining node that does not accept that format.
pub const CLUSTER_USES_FORMAT: &str = "the cluster uses data format ";
/// Marks the failure of a request for a lease that has no holder. It was not executed.
pub const NO_LEASE_HOLDER: &str = "no node currently holds the lease";
/// The failure of a forwarded alerting request on a node without the lease. It was not executed.
pub const NOT_ALERTING_LEASE_HOLDER: &str = "this node no longer holds the alerting lease";

/// Returns the reason for a failure of a node that sends none.
pub fn infer_reason(code: Code, message: &str) -> Option<Reason> {
    use Code::{Unavailable, WrongOwner};
    let markers = [
        (Unavailable, NO_RESPONDER, Reason::NoHandler),
        (Unavailable, NO_LEASE_HOLDER, Reason::NoLeaseHolder),
        (
            Unavailable,
            NOT_ALERTING_LEASE_HOLDER,
            Reason::NoLeaseHolder,
        ),
        (WrongOwner, WAS_SPLIT, Reason::ShardWasSplit),
        (Unavailable, FROM_COLD_STORAGE, Reason::ColdStorage),
        (Unavailable, STILL_BEING_RESTORED, Reason::IncompleteRestore),
    ];
    (markers.into_iter())
        .find(|(expected, marker, _)| code == *expected && message.contains(marker))
        .map(|(.., reason)| reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Failure, ShardId};

    #[test]
    fn earlier_versions_recognize_each_reason_by_its_message() {
        for failure in [
            Failure::cold_storage(ShardId(7), "2026-01-31", &"timeout"),
            Failure::still_being_restored("2026-01-31"),
            Failure::shard_was_split(ShardId(7)),
        ] {
            assert!(failure.reason.is_some());
            assert_eq!(infer_reason(failure.code, &failure.message), failure.reason);
            assert_eq!(infer_reason(Code::Invalid, &failure.message), None);
        }
        assert_eq!(infer_reason(Code::WrongOwner, "shard 7 has moved"), None);
    }

    #[test]
    fn message_substrings_matched_by_peers_are_unchanged() {
        assert_eq!(NO_RESPONDER, "answers nothing about");
        assert_eq!(UNSUPPORTED_VERSION, " version ");
        assert_eq!(UNSENT_SAMPLES, " samples to send to remote write");
        assert_eq!(WAITING_FOR_SPACE, "waiting for space");
        assert_eq!(
            NOT_FRONTENDS_DEFAULT_TENANT,
            "is not the frontend's default tenant"
        );
        assert_eq!(SAMPLE_LIMIT_EXCEEDED, "exceeded sample limit");
        assert_eq!(
            NOT_ALERTING_LEASE_HOLDER,
            "this node no longer holds the alerting lease"
        );
        assert_eq!(NO_LEASE_HOLDER, "no node currently holds the lease");
        assert_eq!(CLUSTER_USES_FORMAT, "the cluster uses data format ");
        assert_eq!(WAS_SPLIT, " has been split");
        assert_eq!(
            STILL_BEING_RESTORED,
            " is still being restored from the backup"
        );
        assert_eq!(FROM_COLD_STORAGE, " from cold storage: ");
    }
}
