//! Readers for the files of a Prometheus TSDB block ([`Meta`], [`Index`], [`Segment`] and
//! [`Tombstones`]) and for the six chunk encodings ([`decode_tsdb_chunk`]), which streamed remote
//! read also uses.
//!
//! Files are read incrementally through [`ReadAt`], so memory use does not grow with their size,
//! and the checksum of every record read is verified. File paths and the grouping of blocks are
//! handled elsewhere.

mod bits;
mod chunk;
mod file;
mod histograms;
mod index;
mod meta;
mod segment;
mod symbols;
mod tombstones;

pub use chunk::{MAX_DECODED_CHUNK, decode_tsdb_chunk};
pub use file::ReadAt;
pub use index::{ChunkMeta, Index, SeriesEntry};
pub use meta::Meta;
pub use segment::Segment;
pub use tombstones::Tombstones;

/// An error from reading a block file or a chunk. The caller adds the file name.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// Reading a block file failed with an I/O error.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// A block file or chunk contains bytes that do not follow its format.
    #[error("corrupt at offset {offset}: {problem}")]
    Corrupt {
        /// The byte offset of the corrupt record in its file, or 0 for a chunk that is decoded on
        /// its own.
        offset: u64,
        /// What is wrong with the corrupt record, such as "checksum mismatch".
        problem: &'static str,
    },
    /// An unknown format version or chunk encoding.
    #[error("{what} {number} is not supported")]
    Unsupported {
        /// The kind of number that is unsupported, such as "index version" or "chunk encoding".
        what: &'static str,
        /// The unsupported version or encoding number.
        number: u64,
    },
    /// The block's `meta.json` is invalid.
    #[error("corrupt: {0}")]
    Meta(String),
}

/// A description of the corruption in a record of a TSDB block file. The caller adds the byte
/// offset.
type Problem = &'static str;

fn corruption_error_at(offset: u64) -> impl Fn(Problem) -> BlockError {
    move |problem| BlockError::Corrupt { offset, problem }
}
