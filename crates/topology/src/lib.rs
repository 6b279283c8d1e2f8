//! Placement: the placement key of a series, the source of its rows, and the shard map from key and sample time to shard. It
//! also decides which nodes get replicas, votes, leaderships and scrape targets.
//!
//! Everything is a pure function. Storing and distributing the shard map and carrying out placements happen elsewhere; this
//! crate knows neither Raft nor the network.
//!
//! Reading order: [`placement`] (labels to key), [`shard_map`] (key and time to shard), [`encoding`] (the map as
//! bytes), [`replicas`] (shards to nodes), [`moves`] (to other nodes), [`space`] (room for them),
//! [`buckets`] (scrape targets to nodes).

pub mod buckets;
pub mod encoding;
pub mod moves;
pub mod placement;
pub mod replicas;
pub mod shard_map;
pub mod space;

pub use placement::{Placement, SourceKey, family_key, place, placement_key, source_key};
pub use shard_map::{KeyRange, MapVersion, ShardMap, day_of};

/// Why a shard map, or its bytes, is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyError {
    /// The bytes end early or hold an impossible number.
    #[error("shard map bytes are corrupt at offset {0}")]
    Damaged(usize),
    /// Bytes follow the end of the map.
    #[error("shard map has {0} trailing bytes")]
    Trailing(usize),
    /// The map was made under a placement scheme that this build does not know.
    #[error("unknown placement scheme {0}, this binary supports {known}", known = shard_map::SCHEME)]
    UnknownScheme(u32),
    /// The list of versions is empty, not ascending, or does not begin with the beginning of time.
    #[error("shard map version {0} is out of order")]
    VersionOrder(usize),
    /// The ranges of a version do not begin at key 0 or are not strictly ascending.
    #[error("key range {range} of shard map version {version} is out of order")]
    RangeOrder {
        /// Index of the version.
        version: usize,
        /// Index of the range in it.
        range: usize,
    },
}
