//! Background work on stored data: compaction and retention, removal of deleted samples, eviction of inactive series,
//! and checks for corruption.

pub(super) mod check;
pub(super) mod clean;
pub(super) mod evict;
pub(super) mod merge;
