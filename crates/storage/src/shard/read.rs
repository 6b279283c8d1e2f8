//! The read path: series selection (`selection`), samples (`select`, `samples`), and label names
//! and values (`label_queries`).

mod active;
mod cardinality;
mod histograms;
pub(super) mod label_queries;
mod open_files;
pub(super) mod page_cache;
pub(super) mod presence;
pub(super) mod samples;
mod sealed_labels;
mod sealed_series;
pub(super) mod select;
pub(super) mod selection;
pub(super) mod spans;
pub(super) mod status;
