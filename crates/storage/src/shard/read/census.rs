//! The series of a time range with their size on disk, for cardinality statistics.

use hashbrown::HashSet;
use model::seam::{Projection, SelectRequest};
use model::{Failure, Labels};

use super::pick::{clip, index_failure, overlaps, times_of};
use super::samples::Charge;
use crate::day_file::DayReader;
use crate::head::day_of;
use crate::index::SeriesIndex as _;
use crate::shard::Shard;

/// Gets the labels of a series, and a function that returns about how many bytes its samples take. That may read from disk.
type SeriesVisitor<'v> =
    dyn FnMut(&Labels, &mut dyn FnMut() -> Result<u64, Failure>) -> Result<(), Failure> + 'v;

impl Shard {
    /// Visits each series that matches and has a sample in the range, once. Blocks.
    pub fn visit_series(&self, request: &SelectRequest, each: &mut SeriesVisitor<'_>) -> Result<(), Failure> {
        if self.visit_day_file(request, each)? {
            return Ok(());
        }
        let picking = self.picking.read();
        let mut picks = self.pick(request, None, &Projection::default())?;
        picks.sort_unstable_by_key(|pick| pick.place);
        let places = picks.iter().flat_map(|pick| pick.places().copied());
        let mut samples = self.samples(places, request, Charge::new(&request.budget, 0)?)?;
        drop(picking);
        for pick in picks {
            let mut counts = pick.sure;
            for place in pick.places() {
                counts = counts || samples.has_any(*place, pick.floor)?;
            }
            if counts {
                each(&pick.labels, &mut || pick.places().map(|place| samples.stored_bytes(*place)).sum())?;
            }
        }
        Ok(())
    }

    /// The same without a look at the head, if the range is a day whose file, or lack of data, is the whole truth.
    fn visit_day_file(&self, request: &SelectRequest, each: &mut SeriesVisitor<'_>) -> Result<bool, Failure> {
        let (range, number) = (request.range, day_of(request.range.until));
        let (tenant, day) = {
            let head = &self.readable()?.head;
            let is_intact = clip(head, range) == times_of(number)
                && head.series_floors.highest(&request.tenant) <= range.after.saturating_add(1)
                && !head.tombstones.iter().any(|tombstone| overlaps(tombstone.range, range));
            let Some(tenant) = head.find_tenant(request.tenant.as_str()).filter(|_| is_intact) else {
                return Ok(false);
            };
            let day = self.days.get(number);
            if day.has_pages || crate::shard::compact::merge::is_in_memory(head, number) {
                return Ok(false);
            }
            (tenant, day)
        };
        let Some(file) = day.file else { return Ok(true) };
        let Some(loaded) = file.index(tenant)? else { return Ok(true) };
        let ordinals = loaded.index.select(&request.matchers).map_err(|e| index_failure(&e))?;
        // A series that left memory and came back is in the file twice.
        let (mut reader, mut seen, mut outcome) =
            (DayReader::new(&file)?, HashSet::with_capacity(ordinals.len() as usize), Ok(()));
        let visited = loaded.index.visit_labels(&ordinals, &mut |ordinal, labels| {
            if seen.insert(labels.hash128()) {
                outcome = each(&labels, &mut || {
                    Ok(reader.location(ordinal).and_then(|at| reader.stored_bytes(at))?)
                });
            }
            outcome.is_ok()
        });
        visited.map_err(|e| index_failure(&e)).and(outcome).map(|()| true)
    }
}
