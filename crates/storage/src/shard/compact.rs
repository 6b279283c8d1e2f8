//! Background work on stored data: compaction, day files, retention, removal of deleted samples,
//! eviction of inactive series, and checks for corruption.

pub(super) mod cold_files;
mod day_files;
mod erase;
mod late_pages;
pub(super) mod merge;
pub(super) mod purge_deleted;
mod rewrite;
pub(super) mod scrub;
pub(super) mod shared;
mod space;
pub(super) mod unload;
