//! Samples that the retention floors hide and that are still stored: their size, and their final deletion.
//!
//! Each replica removes expired samples from its disk on its own schedule, so a lower floor would reveal different samples
//! on each. The leader therefore deletes them first. It may have removed their series already and cannot name them: its
//! entry is a deletion without refs, and each replica finds the expired series that it still has.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{TenantId, TimeRange};
use roaring::RoaringBitmap;

use super::Shard;
use crate::StorageError;
use crate::day_file::{DayFile, DayReader, date};
use crate::head::day_of;
use crate::index::{IndexError, SeriesIndex};
use crate::retention::SeriesFloors;

impl Shard {
    /// The distinct floors of the shard and of its series, ms.
    pub fn distinct_floors(&self) -> BTreeSet<i64> {
        let head = &self.state.read().head;
        let of_series = head.series_floors.rows().map(|(_, floor)| *floor);
        of_series.chain([head.floor]).filter(|floor| *floor != i64::MIN).collect()
    }

    /// Whether `floors` may give some series a lower floor than it has.
    pub fn may_lower_floors(&self, floors: &SeriesFloors) -> bool {
        floors.may_be_below(&self.state.read().head.series_floors)
    }

    /// The refs of this replica's series whose samples up to `until` have all expired, ascending.
    pub(super) fn expired_refs(&self, until: i64) -> Result<Vec<u64>, StorageError> {
        let _picking = self.picking.read();
        let floors = Arc::clone(&self.state.read().head.series_floors);
        let expires_all = until < self.floor();
        let days = self.indexed_days(TimeRange { after: i64::MIN, until });

        let mut refs = BTreeSet::new();
        for tenant in self.tenants() {
            let Some((number, index)) = self.state.read().head.index_of(&tenant) else { continue };
            let expired = |index: &dyn SeriesIndex| {
                if expires_all {
                    return Ok(index.all().into_owned());
                }
                floors.expired(&tenant, index, day_of(until)).map_err(|error| self.corrupt_index(&error))
            };

            let in_head = expired(&*index.read())?;
            let state = self.state.read();
            refs.extend(in_head.iter().map(|series| state.head.series.reference(series)));
            drop(state);

            for day in &days {
                let found = self.day_indexes(*day, number).and_then(|indexes| {
                    for index in indexes {
                        let locations = index.locations(expired(index.labels())?)?;
                        refs.extend(locations.into_iter().map(|(.., reference)| reference));
                    }
                    Ok(())
                });
                match found {
                    // The day serves nothing until it is repaired, which a stopped replica would prevent.
                    Err(error @ StorageError::Corrupt { .. }) => {
                        tracing::error!(shard = %self.id, day = date(*day), %error, "failed to find expired series");
                    }
                    found => found?,
                }
            }
        }
        Ok(refs.into_iter().collect())
    }

    /// About how many bytes of `day` belong to series that have expired under `floors`. For a sealed day, the result is 0
    /// only if there is no such series. Reads the day's indexes.
    pub fn expired_bytes(&self, day: i64, floors: &SeriesFloors) -> Result<u64, StorageError> {
        let tenants = self.tenants();
        let mut in_pages = self.day_bytes(day);
        let mut bytes = 0;

        if let Some(file) = self.days.get(day).file {
            in_pages = in_pages.saturating_sub(file.record.id.size);
            bytes += DayReader::new(&file)?.estimate_bytes(&expired_in_file(&file, &tenants, floors)?)?;
        }

        // Pages mix the series of a target, so each series in memory is assumed to have the same share.
        let mut expired = 0;
        let mut all = 0;
        for tenant in tenants.iter().filter(|_| in_pages > 0) {
            let Some((_, index)) = self.state.read().head.index_of(tenant) else { continue };
            let index = index.read();
            expired +=
                floors.expired(tenant, &*index, day).map_err(|error| self.corrupt_index(&error))?.len();
            all += index.len();
        }
        Ok(bytes + (in_pages as f64 * (expired as f64 / all.max(1) as f64)).ceil() as u64)
    }

    fn corrupt_index(&self, error: &IndexError) -> StorageError {
        self.damaged("label index", error.to_string())
    }
}

/// The ordinals of the series of a file that have expired. `tenants` are those of the shard, by number.
pub(super) fn expired_in_file(
    file: &DayFile,
    tenants: &[TenantId],
    floors: &SeriesFloors,
) -> Result<RoaringBitmap, StorageError> {
    let mut expired = RoaringBitmap::new();
    for (number, tenant) in (0..).zip(tenants) {
        if file.day < day_of(floors.highest(tenant))
            && let Some(loaded) = file.index(number)?
        {
            expired |=
                floors.expired(tenant, &loaded.index, file.day).map_err(|error| file.corrupt(&error))?;
        }
    }
    Ok(expired)
}
