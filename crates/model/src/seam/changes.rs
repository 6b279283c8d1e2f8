//! Versions of a shard's samples, with which a cached query result is validated.

use crate::{TenantId, TimeRange};

/// A position in the history of one replica's samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataVersion {
    /// Identifies the history. A replica begins a new one when it starts or installs a snapshot, so
    /// versions of different replicas, or from before a restore, are never confused.
    pub history: u64,
    /// The number of log entries that have changed samples in this history.
    pub sequence: u64,
}

/// Asks shards which sample times have changed since a query read them.
#[derive(Clone, Copy, Debug)]
pub struct ChangesRequest<'a> {
    /// The tenant, or union of tenants, that the query reads.
    pub tenant: &'a TenantId,
    /// The metric names that the query reads; `None` if it may read any.
    pub metrics: Option<&'a [String]>,
    /// The versions that the query read, one for each replica.
    pub since: &'a [DataVersion],
}

/// The response of one or more shards to a [`ChangesRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SampleChanges {
    /// The current version of each shard.
    pub versions: Vec<DataVersion>,
    /// Time ranges that cover all samples which were added or deleted. They may cover more, and
    /// cover all times if a shard has none of the requested versions.
    pub ranges: Vec<TimeRange>,
}

impl SampleChanges {
    /// Adds the changes of further shards, and joins ranges that overlap.
    pub fn merge(&mut self, other: Self) {
        self.versions.extend(other.versions);
        self.ranges.extend(other.ranges);
        self.ranges.sort_unstable_by_key(|range| range.after);
        self.ranges.dedup_by(|next, kept| {
            let overlaps = next.after <= kept.until;
            if overlaps {
                kept.until = kept.until.max(next.until);
            }
            overlaps
        });
    }
}

/// The versions of the shards that a query has read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReadVersions {
    /// The query's result is not going to be cached, so versions are not recorded.
    #[default]
    NotRecorded,
    /// The oldest version that was read of each replica, sorted.
    Known(Vec<DataVersion>),
    /// The query has read something that has no version, such as a third-party store.
    Unknown,
}

impl ReadVersions {
    /// Records a read of `version`, or of a source without one.
    pub fn record(&mut self, version: Option<DataVersion>) {
        let Self::Known(versions) = self else {
            return;
        };
        let Some(version) = version else {
            *self = Self::Unknown;
            return;
        };
        match versions.binary_search_by_key(&version.history, |known| known.history) {
            Ok(position) => versions[position] = versions[position].min(version),
            Err(position) => versions.insert(position, version),
        }
    }
}
