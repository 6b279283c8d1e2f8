//! The label indexes of a day. A day file contains an index. The day's pages have indexes in the
//! database if some of their series have left memory, or if the day was sealed without a file.

use std::sync::Arc;

use model::seam::{QueryBudget, SelectRequest};
use model::{Failure, TimeRange};
use roaring::RoaringBitmap;

use super::Shard;
use super::page_index::PageIndex;
use super::read::selection::corrupt_label_index_error;
use crate::StorageError;
use crate::day_file::{DayFile, DayReader, SeriesLocation};
use crate::index::{SealedIndex, SeriesIndex as _};
use crate::memory_charge::MemoryCharge;
use crate::periods::Periods;

/// The label index of one tenant for one day, from a day file or from the database.
#[derive(Debug)]
pub(super) enum DayIndex {
    File(Arc<DayFile>, SealedIndex),
    Pages {
        day: i64,
        index: Arc<PageIndex>,
        /// The index may outlast the cache's entry.
        _charge: Option<MemoryCharge>,
    },
}

impl DayIndex {
    /// Opens a tenant's index in a day file, and charges its memory to `budget`. Returns `None` if
    /// the tenant has no series in the file.
    pub(super) fn from_file(
        file: &Arc<DayFile>,
        tenant: u32,
        budget: Option<&Arc<QueryBudget>>,
    ) -> Result<Option<Self>, StorageError> {
        let index = file.load_index(tenant, budget)?;
        Ok(index.map(|index| Self::File(Arc::clone(file), index)))
    }

    pub(super) fn label_index(&self) -> &SealedIndex {
        match self {
            Self::File(_, index) => index,
            Self::Pages { index, .. } => &index.labels,
        }
    }

    /// Returns the series that match `request` and may have samples in `range`.
    pub(super) fn select_series(
        &self,
        request: &SelectRequest,
        range: TimeRange,
    ) -> Result<RoaringBitmap, Failure> {
        let mut ordinals = (self.label_index().select_series(&request.matchers))
            .map_err(|error| corrupt_label_index_error(&error))?;
        self.retain_series_in_range(&mut ordinals, range)?;
        Ok(ordinals)
    }

    /// Removes the series that are known to have no sample in `range` from `ordinals`.
    pub(super) fn retain_series_in_range(
        &self,
        ordinals: &mut RoaringBitmap,
        range: TimeRange,
    ) -> Result<(), StorageError> {
        match self {
            _ if ordinals.is_empty() => {}
            Self::File(file, _) => {
                if let Some(periods) = file.periods_that_exclude_series(range)? {
                    file.retain_series_in_periods(ordinals, periods)?;
                }
            }
            Self::Pages { index, .. } if index.periods.is_empty() => {}
            Self::Pages { day, index, .. } => {
                let wanted = Periods::of_range(*day, range);
                let is_inside = |ordinal: &u32| {
                    (index.periods.get(*ordinal as usize)).is_none_or(|it| it.overlaps(wanted))
                };
                *ordinals = ordinals.iter().filter(is_inside).collect();
            }
        }
        Ok(())
    }

    /// Returns the storage location of each series whose number in the label index is in
    /// `ordinals`.
    pub(super) fn series_locations(
        &self,
        ordinals: impl IntoIterator<Item = u32>,
    ) -> Result<Vec<SeriesLocation>, StorageError> {
        let ordinals = ordinals.into_iter();
        match self {
            Self::File(file, _) => {
                let mut reader = DayReader::new(file)?;
                (ordinals.map(|ordinal| reader.locate_series_by_ordinal(ordinal))).collect()
            }
            Self::Pages { index, .. } => {
                let missing = || StorageError::corrupt("a label index", "a series has no location");
                let locate = |ordinal| index.locations.get(ordinal as usize).copied();
                (ordinals.map(|ordinal| locate(ordinal).ok_or_else(missing))).collect()
            }
        }
    }
}

impl Shard {
    /// Returns the indexes of the pages of `day` that may have series of a tenant with samples in
    /// `range`, and charges their memory to `budget`.
    ///
    /// A reader must call this before it looks up the day's file. A new file is published before
    /// these indexes are deleted, so that order misses no series.
    pub(super) fn label_indexes_of_pages(
        &self,
        (day, range): (i64, TimeRange),
        tenant: u32,
        budget: Option<&Arc<QueryBudget>>,
    ) -> Result<Vec<DayIndex>, StorageError> {
        let charged = |index: Arc<PageIndex>| {
            let charge = budget.map(|it| MemoryCharge::new(it, index.memory_bytes() as u64));
            Ok(DayIndex::Pages {
                day,
                index,
                _charge: charge.transpose()?,
            })
        };
        (self
            .page_indexes(day, tenant, range)?
            .into_iter()
            .map(charged))
        .collect()
    }

    /// Returns the indexes of the pages and of the file of `day`, like
    /// [`Self::label_indexes_of_pages`].
    pub(super) fn label_indexes_of_day(
        &self,
        (day, range): (i64, TimeRange),
        tenant: u32,
    ) -> Result<Vec<DayIndex>, StorageError> {
        let mut indexes = self.label_indexes_of_pages((day, range), tenant, None)?;
        if let Some(file) = self.days.get(day).file {
            indexes.extend(DayIndex::from_file(&file, tenant, None)?);
        }
        Ok(indexes)
    }
}
