//! A shard's part of the TSDB status: its label pairs, its chunks in memory, its oldest and newest sample.

use std::sync::Arc;

use hashbrown::HashMap;
use model::TenantId;
use parking_lot::Mutex;

use crate::StorageError;
use crate::head::day_of;
use crate::head::source::{NEVER, Source};
use crate::kv::Family;
use crate::page::PageReader;
use crate::shard::Shard;
use crate::shard::keys::{self, PageKey};
use crate::status::{Totals, encode};

/// Sources that are looked at under one lock.
const SOURCES: usize = 64;

/// By tenant: its first day on the disk, and its oldest sample there. Finding that
/// takes two seeks for every 64 series, and a day that has ended seldom changes.
#[derive(Debug, Default)]
pub(in crate::shard) struct OldestSamples(Mutex<HashMap<TenantId, (DayVersion, i64)>>);

/// A day, and the log index of its last change.
type DayVersion = (i64, u64);

impl Shard {
    /// The status of one tenant, for [`crate::StatusSum`]. Series whose samples were all deleted do not count; as in
    /// Prometheus, deleted samples may still count as the oldest or newest one. Blocks.
    pub fn status(&self, tenant: &TenantId) -> Result<Vec<u8>, StorageError> {
        let mut totals = Totals::default();
        let (found, floor) = {
            let head = &self.state.read().head;
            let sources = |number| head.sources.with_ids().filter(move |(_, source)| source.tenant == number);
            let found = head.index_of(tenant).map(|(number, index)| {
                (number, index, sources(number).map(|(id, _)| id).collect::<Vec<_>>())
            });
            (found, head.floor)
        };
        let Some((number, index, sources)) = found else { return Ok(encode(totals, std::iter::empty())) };
        // Memory before the disk: a flush between the two then hides nothing.
        for ids in sources.chunks(SOURCES) {
            let mut pages = Vec::new();
            let state = self.state.read();
            for source in ids.iter().filter_map(|id| state.head.sources.get(*id)) {
                add_times(source, floor, &mut totals);
                pages.extend(source.sealed.iter().map(|page| Arc::clone(&page.content.bytes)));
            }
            drop(state);
            for bytes in pages {
                let damaged = |error| StorageError::corrupt("a page in memory", format!("{error}"));
                totals.chunks += PageReader::open(bytes).map_err(damaged)?.len() as u64;
            }
        }
        totals.min_time = totals.min_time.min(self.oldest_on_disk((tenant, number), &sources, floor)?);

        let _picking = self.picking.read();
        let deleted = self.deleted_series().into_iter().nth(number as usize).unwrap_or_default();
        let index = index.read();
        totals.series = index.len().saturating_sub(deleted.len());
        totals.chunks += totals.series;
        Ok(encode(totals, index.pair_counts(&deleted)))
    }

    /// The oldest timestamp from `floor` on in the stored pages of `sources`; `i64::MAX` when there is none.
    fn oldest_on_disk(
        &self,
        (tenant, number): (&TenantId, u32),
        sources: &[u32],
        floor: i64,
    ) -> Result<i64, StorageError> {
        for day in self.data_days().into_iter().filter(|day| *day >= day_of(floor)) {
            let version = (day, self.days.changed_at(day));
            if let Some((known, oldest)) = self.oldest.0.lock().get(tenant)
                && *known == version
            {
                return Ok(*oldest);
            }
            let is_flushed = version.1 <= self.durable().0.0;
            let in_pages = self.oldest_of_day(day, sources, floor)?;
            let in_file = self.days.get(day).file.map(|file| file.min_time(number)).transpose()?.flatten();
            let Some(oldest) = in_pages.into_iter().chain(in_file.map(|time| time.max(floor))).min() else {
                continue;
            };
            if is_flushed {
                self.oldest.0.lock().insert(tenant.clone(), (version, oldest));
            }
            return Ok(oldest);
        }
        Ok(i64::MAX)
    }

    /// The same for one day, by the keys of the first pages of each group; `sources` ascend.
    fn oldest_of_day(&self, day: i64, sources: &[u32], floor: i64) -> Result<Option<i64>, StorageError> {
        let mut oldest: Option<i64> = None;
        let mut cursor = self.kv.cursor(Family::Pages);
        cursor.seek(&keys::day(day, self.id));
        while oldest != Some(floor)
            && let Some(page) = cursor.entry().and_then(|(key, _)| PageKey::decode(key))
            && (page.day, page.shard) == (day, self.id.0)
            && let Some(source) = sources.get(sources.partition_point(|id| *id < page.source))
        {
            if *source != page.source {
                cursor.seek(&keys::group(day, self.id, *source, 0));
            } else if page.max_time < floor {
                cursor.advance();
            } else {
                oldest = Some(oldest.unwrap_or(i64::MAX).min(page.min_time.max(floor)));
                // On to the group's late pages, or after them to the next group.
                let group = keys::group(day, self.id, page.source, page.group + u32::from(page.late));
                cursor.seek(&keys::pages_from(&group, !page.late, i64::MIN));
            }
        }
        cursor.check()?;
        Ok(oldest)
    }
}

/// Widens the time range of `totals` by what a source has in memory from `floor` on.
fn add_times(source: &Source, floor: i64, totals: &mut Totals) {
    let tiles = source.tile.iter().chain(source.closed.iter().map(|closed| &closed.tile));
    let pages = source.sealed.iter().map(|page| (page.min_time, page.max_time));
    let late = source.late.iter().flat_map(|late| late.all()).map(|sample| sample.timestamp);
    let newest = source.slots.iter().map(|slot| slot.last).filter(|last| *last != NEVER).max();
    let ranges =
        tiles.filter_map(|tile| tile.time_range()).chain(pages).chain(late.chain(newest).map(|t| (t, t)));
    for (first, last) in ranges.filter(|(_, last)| *last >= floor) {
        totals.min_time = totals.min_time.min(first.max(floor));
        totals.max_time = totals.max_time.max(last);
    }
}
