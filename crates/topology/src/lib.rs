//! Placement: the placement key of a series, the source of its rows, and the shard map from key to
//! shard. It also decides which nodes get replicas, votes, leaderships and scrape
//! targets.
//!
//! The crate consists of pure functions and depends on neither Raft nor the network. Other crates
//! store and distribute the shard map and carry out placements.
//!
//! Reading order: [`placement`] (labels to key), [`shard_map`] (key to shard),
//! [`encoding`] (the map as bytes), [`replicas`] (shards to nodes), [`moves`] (moving replicas
//! between nodes), [`space`] (disk space and memory for replicas), [`buckets`] (scrape targets to nodes).

pub mod buckets;
pub mod encoding;
pub mod moves;
pub mod placement;
pub mod replicas;
mod ring;
pub mod shard_map;
pub mod space;

pub use placement::{
    Placement, SourceKey, compute_shard_and_scrape_source_keys, metric_metadata_placement_key,
    placement_key, scrape_source_key_of_series,
};
pub use shard_map::{KeyRange, MAX_SHARDS, ShardMap};

/// An error from validating or decoding a shard map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyError {
    /// The encoded map is truncated or holds an out-of-range number at this byte offset.
    #[error("shard map bytes are corrupt at offset {0}")]
    Corrupt(usize),
    /// The encoded shard map is followed by extra bytes. Holds their number.
    #[error("shard map has {0} trailing bytes")]
    TrailingBytes(usize),
    /// The map uses a placement scheme that this build does not support.
    #[error("unknown placement scheme {0}, this binary supports {known}", known = shard_map::SCHEME)]
    UnknownScheme(u32),
    /// The key ranges do not begin at key 0 or are not strictly ascending. Holds the position of the
    /// first invalid one.
    #[error("key range {0} of the shard map is out of order")]
    RangeOrder(usize),
}
