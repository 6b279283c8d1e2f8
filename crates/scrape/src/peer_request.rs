//! The requests that scrapers send to each other.

use crate::wire::Wire;

/// Version of the answers.
pub(crate) const VERSION: u8 = 1;

/// What nodes ask each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum PeerRequest {
    /// What its targets cost: `crate::share::Loads`.
    Loads = 1,
    /// Its targets: `NodeTargets`.
    Targets = 2,
    /// What they expose: metadata by labels.
    Metadata = 3,
    /// What it finds for others, see `TargetsRequest`.
    Found = 4,
    /// What it finds for others and none of them shows: with what is shown (`key`).
    Unshown = 5,
    /// What relabelling drops of what it finds: `Dropped`.
    Dropped = 6,
}

impl PeerRequest {
    pub(crate) fn encode(self) -> Vec<u8> {
        vec![VERSION, self as u8]
    }

    /// The question with what belongs to it.
    pub(crate) fn with(self, more: &impl Wire) -> Vec<u8> {
        let mut question = self.encode();
        more.put(&mut question);
        question
    }

    /// What belongs to `question`, if it is this one.
    pub(crate) fn of<T: Wire>(self, question: &[u8]) -> Option<T> {
        let mut rest = question.strip_prefix(&*self.encode())?;
        T::take(&mut rest).filter(|_| rest.is_empty())
    }
}
