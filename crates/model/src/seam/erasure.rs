//! The progress of removing deleted samples from all of a cluster's files. Times are in ms.

/// A round of erasure whose samples are in none of the files that the cluster manages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompleteErasure {
    /// Its number. It covers the deletions of all earlier rounds too.
    pub round: u64,
    /// The time of its latest deletion.
    pub requested_ms: i64,
    /// Since when it is complete.
    pub completed_ms: i64,
}

/// The status of the erasure of all deletions so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErasureStatus {
    /// The number of the round that covers them, which may not have begun yet.
    pub round: u64,
    /// The time of the latest deletion; `None` if the cluster has had none.
    pub requested_ms: Option<i64>,
    /// The latest round that is complete.
    pub complete: Option<CompleteErasure>,
    /// What the erasure waits for, in sentences.
    pub waiting_for: Vec<String>,
    /// The copies that may still hold the samples, and that only an operator deletes.
    pub copies: Vec<String>,
}

impl ErasureStatus {
    /// Returns whether all deletions so far are erased.
    pub fn is_complete(&self) -> bool {
        self.complete.is_some_and(|it| it.round == self.round)
    }
}
