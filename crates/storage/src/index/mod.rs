//! The label index of the series of one shard, tenant and (when sealed) partition: label pairs →
//! ordinals, and back.
//!
//! Ordinals are `u32`s that the caller assigns. Matchers have Prometheus's semantics: an absent
//! label is the empty string, so a matcher that accepts it also accepts series without the label.
//!
//! | file | content |
//! |---|---|
//! | `postings.rs` | the ordinals of one pair in memory: one, a few, or a bitmap |
//! | `forward.rs` | ordinal → pairs in memory |
//! | `values.rs` | the values of one name in memory |
//! | `mem.rs` | the mutable in-memory index |
//! | `shared.rs` | the head's index, shared between queries and apply |
//! | `query.rs` | matchers, label names and values, for both kinds of index |
//! | `seal.rs` | serializes the index of an ended partition (see `FORMAT.md`) |
//! | `sealed.rs` | lookups in a serialized index |
//! | `reader.rs` | reads the bytes of a serialized index, which may be loaded in blocks |
//! | `cardinality.rs` | statistics for the status page |
//! | `table.rs` | the labels of many series as numbers, for the cardinality explorer |
//!
//! This module does not map ordinals to sources and slots, and accesses neither samples nor the
//! database.

mod cardinality;
mod forward;
mod mem;
mod postings;
mod query;
mod reader;
mod seal;
mod sealed;
mod shared;
mod table;
#[cfg(test)]
mod tests;
mod values;

pub use mem::MemIndex;
pub(crate) use reader::IndexBlocks;
pub use sealed::SealedIndex;
pub(crate) use shared::SharedIndex;
pub use table::{LabelTable, TableLabel};

use std::borrow::Cow;

use model::seam::Terms;
use model::{Labels, Matcher};
use roaring::RoaringBitmap;

use crate::StorageError;

/// An error from building or reading a sealed index. An in-memory index never fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The index was written by a newer version, or the bytes are not an index.
    #[error("index has format version {0}, this binary supports {known}", known = seal::SPLIT_VERSION)]
    Version(u8),
    /// The checksum does not match the data.
    #[error("index checksum is {found:08x}, computed {expected:08x}")]
    Checksum {
        /// The checksum stored in the serialized index.
        found: u32,
        /// The checksum computed from the bytes of the serialized index.
        expected: u32,
    },
    /// The index cannot be decoded, although its checksum matches.
    #[error("index has an invalid {0}")]
    Format(&'static str),
    /// The serialized index would be larger than 4 GiB.
    #[error("index is too large to be sealed")]
    TooLarge,
    /// A block of the index could not be loaded. Corruption of the block is reported already.
    #[error(transparent)]
    Load(Box<StorageError>),
}

impl IndexError {
    /// Converts the error, with `report` if it means that the loaded bytes are corrupt.
    pub(crate) fn into_storage_error(
        self,
        report: impl FnOnce(&Self) -> StorageError,
    ) -> StorageError {
        match self {
            Self::Load(error) => *error,
            corrupt => report(&corrupt),
        }
    }
}

/// The queries that both in-memory and sealed indexes support.
pub trait SeriesIndex {
    /// Returns the ordinals of all series.
    fn all_series(&self) -> Cow<'_, RoaringBitmap>;

    /// Returns the series that satisfy all `matchers`, or all series if there are no matchers.
    fn select_series(&self, matchers: &[Matcher]) -> Result<RoaringBitmap, IndexError>;

    /// Returns the label names or values that pass `is_wanted` and occur in a series (one of
    /// `within`, if set). Each comes with an example series that has it, preferably one with a high
    /// ordinal.
    fn find_label_names_or_values(
        &self,
        terms: Terms<'_>,
        within: Option<&RoaringBitmap>,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<TermsWithSeries, IndexError>;

    /// Returns an upper bound on the number of values of the label `name`.
    fn n_label_values(&self, name: &str) -> Result<usize, IndexError>;

    /// Returns the lowest `count` values of the label `name` among the series `within`, or among all.
    /// They are ascending, and each has an example series.
    fn first_label_values(
        &self,
        name: &str,
        within: Option<&RoaringBitmap>,
        count: usize,
    ) -> Result<TermsWithSeries, IndexError>;

    /// Returns the series that have the label name or value `term`.
    fn series_with_label_name_or_value(
        &self,
        terms: Terms<'_>,
        term: &str,
    ) -> Result<RoaringBitmap, IndexError>;

    /// Returns a digest of the label names and values of all series.
    fn label_digest(&self) -> Result<model::digest::Digest, IndexError>;

    /// Calls `visit` with the labels of each series in `within` that the index contains, in
    /// ascending order of ordinals, until it returns `false`. Cheaper than separate lookups.
    fn visit_labels(
        &self,
        within: &RoaringBitmap,
        visit: &mut dyn FnMut(u32, Labels) -> bool,
    ) -> Result<(), IndexError>;

    /// Returns the labels of one series.
    fn get_labels(&self, ordinal: u32) -> Result<Option<Labels>, IndexError> {
        let mut found = None;
        self.visit_labels(&RoaringBitmap::from_iter([ordinal]), &mut |_, labels| {
            found = Some(labels);
            false
        })?;
        Ok(found)
    }

    /// Returns the approximate memory use in bytes.
    fn memory_bytes(&self) -> usize;
}

/// Label names or values, each with one example series that has it.
#[derive(Debug, Default)]
pub struct TermsWithSeries {
    /// The distinct label names or values.
    pub terms: model::StringList,
    /// For each label name or value in `terms`, the ordinal of one series that has it.
    pub series: Vec<u32>,
}

impl TermsWithSeries {
    /// Returns those whose name or value passes `is_kept`.
    pub(crate) fn filter(&self, is_kept: impl Fn(&str) -> bool) -> Self {
        let mut kept = Self::default();
        for (term, series) in self.terms.iter().zip(&self.series) {
            kept.add_label_name_or_value(term, is_kept(term).then_some(*series));
        }
        kept
    }

    /// Adds the label name or value `term` with its example `series`. Does nothing if `series` is
    /// `None`.
    fn add_label_name_or_value(&mut self, term: &str, series: Option<u32>) {
        if let Some(series) = series {
            self.terms.push(term);
            self.series.push(series);
        }
    }
}
