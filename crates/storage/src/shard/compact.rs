//! Background work on stored data: compaction, day files, retention, removal of deleted samples, eviction of inactive series,
//! and checks for corruption.

pub(super) mod check;
pub(super) mod clean;
mod day_files;
pub(super) mod evict;
pub(super) mod merge;
mod rewrite;
pub(super) mod shared;
mod space;
