//! The day files that a query reads, with the memory that their readers hold.

use std::sync::Arc;

use model::seam::Windows;
use model::{Failure, TimeRange};

use super::selection::{SampleLocation, SelectedSeries, time_range_of_day};
use crate::StorageError;
use crate::day_file::{DayFile, DayReader, FetchPlan};
use crate::memory_charge::MemoryCharge;

/// A day file in the queried range, opened lazily on the first read.
pub(super) struct LazyFile {
    pub(super) file: Arc<DayFile>,
    reader: Option<Box<DayReader>>,
    /// The most memory that the reader has held.
    charged_bytes: u64,
}

impl LazyFile {
    pub(super) fn new(file: Arc<DayFile>) -> Self {
        Self {
            file,
            reader: None,
            charged_bytes: 0,
        }
    }

    pub(super) fn is_cold(&self) -> bool {
        self.file.record.cold.is_some()
    }

    /// Returns whether the day file must be read: its day is within retention and, if `windows` is
    /// set, overlaps one of the windows.
    pub(super) fn is_needed_by_query(&self, floor: i64, windows: Option<&Windows>) -> bool {
        let day = time_range_of_day(self.file.day);
        day.until >= floor
            && windows.is_none_or(|windows| {
                !windows.has_gaps() || windows.overlaps_range(day.after + 1, day.until)
            })
    }

    /// Calls `read` with the file's reader, and adds the memory that this keeps to `charge`.
    pub(super) fn read<T>(
        &mut self,
        charge: &mut MemoryCharge,
        read: impl FnOnce(&mut DayReader) -> Result<T, StorageError>,
    ) -> Result<T, Failure> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            unopened => {
                charge.budget.fail_if_blocking_is_forbidden()?;
                let reader = unopened.insert(Box::new(DayReader::new(&self.file)?));
                if self.file.record.cold.is_some() {
                    reader.cold_block_reader().budget = Some(Arc::clone(&charge.budget));
                }
                reader
            }
        };
        let result = read(reader)?;
        if let growth @ 1.. = reader.memory_bytes().saturating_sub(self.charged_bytes) {
            self.charged_bytes += growth;
            charge.add_bytes(growth)?;
        }
        Ok(result)
    }

    /// Returns whether the file lists a series, and `tombstones` leave some of the day in `range`.
    /// That is all that a cold file reveals without a download.
    pub(super) fn may_have_samples(
        &mut self,
        charge: &mut MemoryCharge,
        (location, range): (SampleLocation, TimeRange),
        tombstones: &[(u64, TimeRange)],
    ) -> Result<bool, Failure> {
        let day = time_range_of_day(self.file.day);
        let (mut after, until) = (range.after.max(day.after), range.until.min(day.until));
        let sequence = self.file.record.sequence;
        while let Some((_, deleted)) = (tombstones.iter())
            .find(|(index, it)| *index > sequence && (it.after..it.until).contains(&after))
        {
            after = deleted.until;
        }
        let location = location.to_source_slot_ref_tuple();
        Ok(after < until && self.read(charge, |reader| reader.has_series(location))?)
    }
}

/// Returns those of `files`, which are sorted by day, whose day overlaps `range`.
pub(super) fn files_in_range(
    files: &mut [LazyFile],
    range: TimeRange,
) -> impl Iterator<Item = &mut LazyFile> {
    let day_of = |lazy: &LazyFile| time_range_of_day(lazy.file.day);
    let earlier = files.partition_point(|lazy| day_of(lazy).until <= range.after);
    (files[earlier..].iter_mut()).take_while(move |lazy| day_of(lazy).after < range.until)
}

/// Plans to fetch the blocks that `series` have in the cold ones of `files`. Returns `None` if they
/// exceed `max_bytes`.
pub(super) fn plan_fetch(
    files: &mut [LazyFile],
    (series, windows): (&[SelectedSeries], Option<&Windows>),
    max_bytes: u64,
    charge: &mut MemoryCharge,
) -> Result<Option<FetchPlan>, Failure> {
    let mut plan = FetchPlan::default();
    for file in files.iter_mut().filter(|file| file.is_cold()) {
        charge.budget.check_cancellation_and_limits()?;
        let locations: Vec<_> = (series.iter())
            .filter(|s| s.newest.is_none() && file.is_needed_by_query(s.floor, windows))
            .flat_map(SelectedSeries::all_sample_locations)
            .map(|location| location.to_source_slot_ref_tuple())
            .collect();
        if !locations.is_empty() {
            file.read(charge, |reader| reader.plan_fetch(locations, &mut plan))?;
        }
        if plan.bytes > max_bytes {
            return Ok(None);
        }
    }
    Ok(Some(plan))
}
