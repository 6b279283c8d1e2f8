//! Substrings of messages that another process searches for, so they must not be reworded.
//!
//! They are matched where no [`crate::Reason`] is available, such as across HTTP.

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_substrings_matched_by_peers_are_unchanged() {
        assert_eq!(UNSUPPORTED_VERSION, " version ");
        assert_eq!(UNSENT_SAMPLES, " samples to send to remote write");
        assert_eq!(WAITING_FOR_SPACE, "waiting for space");
        assert_eq!(
            NOT_FRONTENDS_DEFAULT_TENANT,
            "is not the frontend's default tenant"
        );
        assert_eq!(SAMPLE_LIMIT_EXCEEDED, "exceeded sample limit");
    }
}
