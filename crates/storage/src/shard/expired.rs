//! Measures and finally deletes expired samples: those that are still stored, but hidden because
//! they are older than their retention floor (the oldest time that is retained).
//!
//! Each replica removes expired samples from its disk on its own schedule, so extending the
//! retention would reveal different samples on each. The leader therefore first proposes a log
//! entry that deletes them. The leader may already have removed the expired series itself, so the
//! entry lists no series, and each replica finds the expired series that it still has.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{TenantId, TimeRange};
use roaring::RoaringBitmap;

use super::Shard;
use crate::StorageError;
use crate::day_file::{DayFile, DayReader, format_day_as_date};
use crate::head::day_number_of_timestamp;
use crate::index::{IndexError, SeriesIndex};
use crate::retention::SeriesFloors;

impl Shard {
    /// Returns the distinct retention floors (oldest retained times) of the shard and of its
    /// series, in ms.
    pub fn distinct_retention_floors(&self) -> BTreeSet<i64> {
        let head = &self.state.read().head;
        let series_floors = head
            .series_floors
            .selectors_with_retention_floors()
            .map(|(_, floor)| *floor);
        series_floors
            .chain([head.floor])
            .filter(|floor| *floor != i64::MIN)
            .collect()
    }

    /// Returns whether `floors` may lower the retention floor (oldest retained time) of any series,
    /// that is, extend its retention.
    pub fn would_lower_retention_floors(&self, floors: &SeriesFloors) -> bool {
        floors.may_retain_longer_than(&self.state.read().head.series_floors)
    }

    /// Returns the refs of this replica's series whose samples up to `until` have all expired,
    /// ascending.
    pub(super) fn expired_series_refs(&self, until: i64) -> Result<Vec<u64>, StorageError> {
        let _selection = self.selection_lock.read();
        let floors = Arc::clone(&self.state.read().head.series_floors);
        let expires_all = until < self.retention_floor();
        let days = self.indexed_days(TimeRange {
            after: i64::MIN,
            until,
        });

        let mut refs = BTreeSet::new();
        for tenant in self.tenants() {
            let Some((tenant_number, index)) = self.state.read().head.tenant_label_index(&tenant)
            else {
                continue;
            };
            let expired = |index: &dyn SeriesIndex| {
                if expires_all {
                    return Ok(index.all_series().into_owned());
                }
                floors
                    .expired_series(&tenant, index, day_number_of_timestamp(until))
                    .map_err(|error| self.report_index_error(error))
            };

            let in_head = expired(&*index.read_lock_index())?;
            let state = self.state.read();
            refs.extend(
                in_head
                    .iter()
                    .map(|series| state.head.series.series_ref(series)),
            );
            drop(state);

            for day in &days {
                let result = self
                    .label_indexes_of_day((*day, TimeRange::ALL), tenant_number)
                    .and_then(|indexes| {
                        for index in indexes {
                            let locations =
                                index.series_locations(expired(index.label_index())?)?;
                            refs.extend(locations.into_iter().map(|(.., series_ref)| series_ref));
                        }
                        Ok(())
                    });
                match result {
                    // A corrupt index is only logged: the day is unreadable until it is repaired,
                    // and stopping the replica would prevent the repair.
                    Err(error @ StorageError::Corrupt { .. }) => {
                        tracing::error!(shard = %self.id, day = format_day_as_date(*day), %error, "failed to find expired series");
                    }
                    // The leader proposes no such entry during a restore.
                    Err(error)
                        if self
                            .days
                            .get(*day)
                            .file
                            .is_some_and(|file| file.is_pending()) =>
                    {
                        tracing::error!(shard = %self.id, %error, "failed to find expired series");
                    }
                    result => result?,
                }
            }
        }
        Ok(refs.into_iter().collect())
    }

    /// Returns approximately how many bytes of `day` belong to series that have expired under the
    /// retention cutoffs `floors`. For a day that is sealed into a day file, the result is 0 only
    /// if there is no such series. Reads the day's indexes.
    pub fn estimate_expired_series_bytes(
        &self,
        day: i64,
        floors: &SeriesFloors,
    ) -> Result<u64, StorageError> {
        let tenants = self.tenants();
        let mut in_pages = self.disk_bytes_of_day(day);
        let mut bytes = 0;

        if let Some(file) = self.days.get(day).file.filter(|file| !file.is_pending()) {
            in_pages = in_pages.saturating_sub(file.record.id.size);
            bytes += DayReader::new(&file)?.estimate_series_disk_bytes(
                &expired_series_in_day_file(&file, &tenants, floors)?,
            )?;
        }

        // The size of a single series is unknown, because a storage page holds several. Estimate it
        // by giving each series in memory an equal share of the pages' bytes.
        let mut expired = 0;
        let mut total = 0;
        for tenant in tenants.iter().filter(|_| in_pages > 0) {
            let Some((_, index)) = self.state.read().head.tenant_label_index(tenant) else {
                continue;
            };
            let index = index.read_lock_index();
            expired += floors
                .expired_series(tenant, &*index, day)
                .map_err(|error| self.report_index_error(error))?
                .len();
            total += index.len();
        }
        Ok(bytes + (in_pages as f64 * (expired as f64 / total.max(1) as f64)).ceil() as u64)
    }

    pub(super) fn report_index_error(&self, error: IndexError) -> StorageError {
        error.into_storage_error(|error| self.report_corruption("label index", error.to_string()))
    }
}

/// Returns the ordinals of the expired series in a day file, including those of other shards.
/// `tenants` are the shard's tenants, indexed by number.
pub(super) fn expired_series_in_day_file(
    file: &Arc<DayFile>,
    tenants: &[TenantId],
    floors: &SeriesFloors,
) -> Result<RoaringBitmap, StorageError> {
    let mut expired = RoaringBitmap::new();
    for (number, tenant) in (0..).zip(tenants) {
        if file.day < day_number_of_timestamp(floors.highest_retention_floor(tenant))
            && let Some(index) = file.load_index_of_all_shards(number)?
        {
            expired |= floors
                .expired_series(tenant, &index, file.day)
                .map_err(|error| file.report_index_error(error))?;
        }
    }
    Ok(expired)
}
