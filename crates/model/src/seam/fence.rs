//! Fencing: how storage distinguishes a target's current scraper from its former owners.

/// The right to write what a scrape has found, where several scrapers share the targets. Storage refuses it once another
/// scraper has the target's bucket, see [`Fence`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencingToken {
    /// The bucket that the target is in.
    pub bucket: u16,
    /// Counts the owners of buckets: that of a later owner is greater.
    pub epoch: u64,
    /// When the scrape was due, ms: the target's point of its interval, which is the same on every node.
    pub due: i64,
}

/// That buckets of targets have another owner: what is due at `from` or later is taken under `epoch` and newer ones alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fence {
    /// The buckets, ascending.
    pub buckets: Vec<u16>,
    /// The epoch of the new owner.
    pub epoch: u64,
    /// The first moment that is its own, ms.
    pub from: i64,
}
