//! Queries over several shards and nodes: shard selection, snapshots, fan-out, and the execution of
//! fragments for other nodes.

pub(crate) mod candidates;
pub(crate) mod explain;
pub(crate) mod fan_out;
pub(crate) mod fragment_batch;
pub(crate) mod lookup;
pub(crate) mod runner;
mod shard_parts;
pub(crate) mod snapshot;
pub(crate) mod tenant_union;
pub(crate) mod union;
