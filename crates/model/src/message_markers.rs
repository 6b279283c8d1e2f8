//! Parts of messages that another process matches, because the protocol has no code for them.
//!
//! Nodes, regions and command-line clients of other versions send and match the same texts, so they must not be reworded.

/// A node has no responder for a coordination request, usually because it runs an earlier version.
pub const NO_RESPONDER: &str = "answers nothing about";
/// Precedes the version of a query fragment or partial result that a node cannot decode.
pub const UNSUPPORTED_VERSION: &str = " version ";
/// Follows the number of samples that a node must send before it can be drained.
pub const UNSENT_SAMPLES: &str = " samples to send to remote write";
/// Marks the notes of the cluster status about replicas that fit on no disk.
pub const WAITING_FOR_SPACE: &str = "waiting for space";
/// A remote read would return too many samples. Prometheus uses the same words.
pub const SAMPLE_LIMIT_EXCEEDED: &str = "exceeded sample limit";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_those_of_earlier_versions() {
        assert_eq!(NO_RESPONDER, "answers nothing about");
        assert_eq!(UNSUPPORTED_VERSION, " version ");
        assert_eq!(UNSENT_SAMPLES, " samples to send to remote write");
        assert_eq!(WAITING_FOR_SPACE, "waiting for space");
        assert_eq!(SAMPLE_LIMIT_EXCEEDED, "exceeded sample limit");
    }
}
