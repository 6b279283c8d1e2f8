//! Storage pages: the chunks of up to 64 adjacent series of one source (the series of one target)
//! over one time range, stored as one database value.
//!
//! A page stores each distinct column of timestamps once. A series refers to a column and lists the
//! rows that it lacks, if any. Reading one series decodes only its timestamp column (once per page)
//! and its own bytes.
//!
//! | file | content |
//! |---|---|
//! | `format.rs` | encodes the header and tables (see `FORMAT.md`) |
//! | `presence.rs` | encodes which rows of a column a series has |
//! | `build.rs` | builds a page from series |
//! | `read.rs` | reads the samples of one series from a page |
//! | `excerpt.rs` | copies some series of a page, for the cache |
//! | `join.rs` | merges the parts of one series and resolves duplicates |
//! | `merge.rs` | compacts consecutive pages into larger ones |
//!
//! This module deals with neither the database nor labels. A page's source, shard and day are in
//! its database key.

mod build;
#[cfg(test)]
pub(crate) mod example;
mod excerpt;
mod format;
mod join;
mod merge;
mod presence;
mod read;
#[cfg(test)]
mod tests;

pub use build::{PageBuilder, PageSummary, SeriesInput};
pub(crate) use excerpt::page_bitmask_for_series_slot;
pub use join::{Precedence, merge_samples_by_precedence};
pub use merge::{Mask, MergeInput, compact_storage_pages};
pub(crate) use read::SharedPage;
pub use read::{PageReader, PageScratch, PageSeries};

use chunk::ChunkError;
use model::LogIndex;

/// The maximum number of series in a page.
pub const MAX_SERIES: usize = 64;

/// The maximum number of rows (samples) of one series in a page.
pub const MAX_ROWS: usize = 4096;

/// An error from building or reading a page.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// The page was written by a newer version, or the bytes are not a page.
    #[error("page has format version {0}, this binary supports {known}", known = format::VERSION)]
    Version(u8),
    /// The page's checksum does not match its bytes.
    #[error("page checksum is {found:08x}, computed {expected:08x}")]
    Checksum {
        /// The checksum stored in the page.
        found: u32,
        /// The checksum computed from the page's bytes.
        expected: u32,
    },
    /// The page's header or tables cannot be decoded, although its checksum matches.
    #[error("page has an invalid {0}")]
    Format(&'static str),
    /// A column of a series cannot be decoded, although the checksum matches.
    #[error("page series of slot {slot}: {error}")]
    Series {
        /// The slot (index among its target's series) of the series that cannot be decoded.
        slot: u32,
        /// The error from decoding the series' chunk.
        error: ChunkError,
    },
    /// A timestamp column cannot be decoded, although the checksum matches.
    #[error("page stamp column {column}: {error}")]
    Timestamps {
        /// The index of the timestamp column within the page.
        column: usize,
        /// The error from decoding the timestamp column.
        error: ChunkError,
    },
    /// The caller's series cannot be put into a page.
    #[error("series of slot {slot} cannot be put into a page: {what}")]
    Input {
        /// The slot (index among its target's series) of the series that was rejected.
        slot: u32,
        /// The requirement that the series violates.
        what: &'static str,
    },
}

/// The properties that apply to all samples of a storage page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageMeta {
    /// The Raft log index at which the storage page was built from in-memory samples. For a page
    /// made by compaction, the lowest such index of the pages that were merged.
    pub sequence: LogIndex,
    /// For a compacted page, the highest log index of its inputs. Otherwise equal to `sequence`.
    pub last_sequence: LogIndex,
    /// Whether the page holds out-of-order samples: those that arrived when their series already
    /// had a newer one.
    pub is_out_of_order: bool,
}

impl PageMeta {
    /// Returns the metadata for a page of in-order rows, sealed at `sequence`.
    pub fn for_in_order_samples(sequence: LogIndex) -> Self {
        Self {
            sequence,
            last_sequence: sequence,
            is_out_of_order: false,
        }
    }

    /// Returns the metadata for a storage page of out-of-order samples that is built at the Raft
    /// log index `sequence`.
    pub fn for_out_of_order_samples(sequence: LogIndex) -> Self {
        Self {
            sequence,
            last_sequence: sequence,
            is_out_of_order: true,
        }
    }

    /// Returns the precedence of the page's samples, which decides between two samples at one
    /// timestamp.
    pub fn duplicate_sample_precedence(&self) -> Precedence {
        Precedence {
            is_out_of_order: self.is_out_of_order,
            sequence: self.sequence,
        }
    }
}
