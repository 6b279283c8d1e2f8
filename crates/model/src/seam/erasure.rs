//! The progress of removing deleted samples from all of a cluster's files.

/// The status of the erasure that covers all deletions so far. Times are in ms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErasureStatus {
    /// The time of the latest deletion; `None` if the cluster has had none.
    pub requested_ms: Option<i64>,
    /// Since when the files that the cluster manages have none of the samples.
    pub completed_ms: Option<i64>,
    /// What the erasure waits for, in sentences.
    pub waiting_for: Vec<String>,
    /// The copies that may still hold the samples, and that only an operator deletes.
    pub copies: Vec<String>,
}
