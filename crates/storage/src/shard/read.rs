//! The read path: series selection (`pick`), samples (`select`, `samples`), and label names and values (`terms`).

mod active;
mod census;
pub(super) mod page_cache;
pub(super) mod pick;
pub(super) mod present;
pub(super) mod samples;
mod sealed_series;
pub(super) mod select;
pub(super) mod spans;
pub(super) mod status;
pub(super) mod terms;
