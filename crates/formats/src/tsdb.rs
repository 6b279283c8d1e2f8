//! The files of a Prometheus TSDB block, for reading: [`Meta`], [`Index`], [`Segment`] and [`Tombstones`], and the six
//! encodings of chunks ([`decode_chunk`]), which streamed remote read has too.
//!
//! Files are read piece by piece through [`ReadAt`], so memory does not grow with them, and every piece that has a checksum is
//! checked. Not here: paths, and which blocks belong together.

mod bits;
mod chunk;
mod file;
mod histograms;
mod index;
mod meta;
mod segment;
mod symbols;
mod tombstones;

pub use chunk::{MAX_DECODED_CHUNK, decode_chunk};
pub use file::ReadAt;
pub use index::{ChunkMeta, Index, SeriesEntry};
pub use meta::Meta;
pub use segment::Segment;
pub use tombstones::Tombstones;

/// Why a file or a chunk is not usable. The caller adds its name.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// The operating system's error.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Bytes that do not follow the format.
    #[error("corrupt at offset {offset}: {problem}")]
    Corrupt {
        /// Where the record with the problem begins.
        offset: u64,
        /// What is wrong.
        problem: &'static str,
    },
    /// A version or an encoding that is not known.
    #[error("{what} {number} is not supported")]
    Unsupported {
        /// What the number stands for.
        what: &'static str,
        /// The number in the file.
        number: u64,
    },
    /// An invalid `meta.json`.
    #[error("corrupt: {0}")]
    Meta(String),
}

/// What is wrong with a record whose offset only the caller knows.
type Problem = &'static str;

fn corrupt(offset: u64) -> impl Fn(Problem) -> BlockError {
    move |problem| BlockError::Corrupt { offset, problem }
}
