//! Fencing: how storage distinguishes a target's current scraper from its former owners.

/// Authorises writing the result of a scrape when several scrapers share the targets. Storage
/// rejects the token once another scraper owns the target's bucket; see [`Fence`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencingToken {
    /// The bucket (the group of scrape targets that one node owns) that the target is in.
    pub bucket: u16,
    /// The ownership epoch of the target's bucket (group of scrape targets). It increases whenever
    /// the bucket gets a new owner.
    pub epoch: u64,
    /// The scheduled time of the scrape in ms. It follows from the target's offset within its
    /// interval, so it is the same on every node.
    pub due: i64,
}

/// Records that some buckets (groups of scrape targets) have a new owner. Storage accepts their
/// scrapes due at `from` or later only under `epoch` or a newer one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fence {
    /// The buckets of scrape targets whose owner changes, in ascending order.
    pub buckets: Vec<u16>,
    /// The ownership epoch of the buckets' new owner.
    pub epoch: u64,
    /// The time from which the new owner scrapes the buckets' targets, in ms.
    pub from: i64,
}
