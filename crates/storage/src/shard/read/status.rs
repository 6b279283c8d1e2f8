//! One shard's contribution to the TSDB status: its label pairs, its chunks in memory, its oldest
//! and newest sample.

use std::sync::Arc;

use hashbrown::HashMap;
use model::TenantId;
use parking_lot::Mutex;

use crate::StorageError;
use crate::head::day_number_of_timestamp;
use crate::head::source::{NEVER, Source};
use crate::kv::Family;
use crate::page::PageReader;
use crate::shard::Shard;
use crate::shard::keys::{self, PageKey};
use crate::status::{Totals, encode_shard_tsdb_status};

/// The number of scrape sources (the series of one target) that are read per lock acquisition.
const SOURCES_PER_LOCK: usize = 64;

/// Caches each tenant's first day on disk and its oldest sample on that day, because finding the
/// sample takes two database seeks per 64 series, and a past day seldom changes.
#[derive(Debug, Default)]
pub(in crate::shard) struct OldestSamples(Mutex<HashMap<TenantId, (DayVersion, i64)>>);

/// A day and the log index of its last change, which together show whether a cached result is still
/// valid.
type DayVersion = (i64, u64);

impl Shard {
    /// Returns the encoded status of one tenant, for [`crate::StatusSum`]. Series whose samples
    /// were all deleted do not count; as in Prometheus, deleted samples may still count as the
    /// oldest or newest one. Blocks.
    pub fn tsdb_status(&self, tenant: &TenantId) -> Result<Vec<u8>, StorageError> {
        let mut totals = Totals::default();
        let (found, floor) = {
            let head = &self.state.read().head;
            let sources = |tenant_number| {
                head.sources
                    .iter_with_ids()
                    .filter(move |(_, source)| source.tenant == tenant_number)
            };
            let found = head
                .tenant_label_index(tenant)
                .map(|(tenant_number, index)| {
                    (
                        tenant_number,
                        index,
                        sources(tenant_number).map(|(id, _)| id).collect::<Vec<_>>(),
                    )
                });
            (found, head.floor)
        };
        let Some((tenant_number, index, sources)) = found else {
            return Ok(encode_shard_tsdb_status(totals, std::iter::empty()));
        };

        // Read the in-memory data before the disk, so that samples flushed in between are not
        // missed.
        for ids in sources.chunks(SOURCES_PER_LOCK) {
            let mut pages = Vec::new();
            let state = self.state.read();
            for source in ids.iter().filter_map(|id| state.head.sources.get(*id)) {
                extend_time_range_to_head_samples(source, floor, &mut totals);
                pages.extend(
                    source
                        .sealed
                        .iter()
                        .map(|page| Arc::clone(&page.content.bytes)),
                );
            }
            drop(state);
            for bytes in pages {
                let corrupt = |error| StorageError::corrupt("a page in memory", format!("{error}"));
                totals.chunks += PageReader::open(bytes).map_err(corrupt)?.len() as u64;
            }
        }

        totals.min_time = totals.min_time.min(self.oldest_timestamp_on_disk(
            (tenant, tenant_number),
            &sources,
            floor,
        )?);

        let _selection = self.selection_lock.read();
        let deleted = self
            .fully_deleted_series()
            .into_iter()
            .nth(tenant_number as usize)
            .unwrap_or_default();
        let index = index.read_lock_index();
        totals.series = index.len().saturating_sub(deleted.len());
        totals.chunks += totals.series;
        Ok(encode_shard_tsdb_status(
            totals,
            index.series_counts_by_label_pair(&deleted),
        ))
    }

    /// Returns the oldest sample timestamp at or after `floor` that is stored on disk for the
    /// scrape sources `sources`, or `i64::MAX` if there is none.
    fn oldest_timestamp_on_disk(
        &self,
        (tenant, tenant_number): (&TenantId, u32),
        sources: &[u32],
        floor: i64,
    ) -> Result<i64, StorageError> {
        for day in self
            .stored_days()
            .into_iter()
            .filter(|day| *day >= day_number_of_timestamp(floor))
        {
            let version = (day, self.days.log_index_of_last_day_change(day));
            if let Some((cached_version, oldest)) = self.oldest_samples.0.lock().get(tenant)
                && *cached_version == version
            {
                return Ok(*oldest);
            }

            let is_flushed = version.1 <= self.durable_raft_state().0.0;
            let in_pages = self.oldest_timestamp_in_day_pages(day, sources, floor)?;
            let in_file = self
                .days
                .get(day)
                .file
                .map(|file| file.min_time(tenant_number))
                .transpose()?
                .flatten();
            let Some(oldest) = in_pages
                .into_iter()
                .chain(in_file.map(|time| time.max(floor)))
                .min()
            else {
                continue;
            };

            if is_flushed {
                self.oldest_samples
                    .0
                    .lock()
                    .insert(tenant.clone(), (version, oldest));
            }
            return Ok(oldest);
        }
        Ok(i64::MAX)
    }

    /// Returns the oldest sample timestamp at or after `floor` in the storage pages of `day` that
    /// belong to the scrape sources `sources` (sorted ascending). Reads only the keys of the first
    /// pages of each group of series.
    fn oldest_timestamp_in_day_pages(
        &self,
        day: i64,
        sources: &[u32],
        floor: i64,
    ) -> Result<Option<i64>, StorageError> {
        let mut oldest: Option<i64> = None;
        let mut cursor = self.kv.open_cursor(Family::Pages);
        cursor.seek(&keys::shard_day_key_prefix(day, self.id));
        while oldest != Some(floor)
            && let Some((key, _)) = cursor.current_record()?
            && let Some(page) = PageKey::decode(key)
            && (page.day, page.shard) == (day, self.id.0)
            && let Some(source) = sources.get(sources.partition_point(|id| *id < page.source))
        {
            if *source != page.source {
                cursor.seek(&keys::page_key_prefix_for_series_group(
                    day, self.id, *source, 0,
                ));
            } else if page.max_time < floor {
                cursor.move_to_next_key();
            } else {
                oldest = Some(oldest.unwrap_or(i64::MAX).min(page.min_time.max(floor)));
                // The first storage page has the oldest samples, so skip the rest: seek from the
                // in-order to the out-of-order pages of this group of series, or from those to the
                // next group.
                let group = keys::page_key_prefix_for_series_group(
                    day,
                    self.id,
                    page.source,
                    page.group + u32::from(page.is_out_of_order),
                );
                cursor.seek(&keys::storage_page_seek_key(
                    &group,
                    !page.is_out_of_order,
                    i64::MIN,
                ));
            }
        }
        Ok(oldest)
    }
}

/// Extends the min and max time in `totals` to cover the in-memory samples of one scrape source
/// that are at or after the retention cutoff `floor`.
fn extend_time_range_to_head_samples(source: &Source, floor: i64, totals: &mut Totals) {
    let tiles = source
        .tile
        .iter()
        .chain(source.closed.iter().map(|closed| &closed.tile));
    let pages = source
        .sealed
        .iter()
        .map(|page| (page.min_time, page.max_time));
    let out_of_order = source
        .out_of_order
        .iter()
        .flat_map(|out_of_order| out_of_order.samples())
        .map(|sample| sample.timestamp);
    let newest = source
        .slots
        .iter()
        .map(|slot| slot.last_timestamp)
        .filter(|last| *last != NEVER)
        .max();
    let ranges = tiles
        .filter_map(|tile| tile.time_range())
        .chain(pages)
        .chain(out_of_order.chain(newest).map(|t| (t, t)));
    for (first, last) in ranges.filter(|(_, last)| *last >= floor) {
        totals.min_time = totals.min_time.min(first.max(floor));
        totals.max_time = totals.max_time.max(last);
    }
}
