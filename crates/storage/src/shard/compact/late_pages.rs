//! Decides when the out-of-order samples of a day that has a file are merged into it.
//!
//! A rewrite costs as much as the whole day, however few samples it adds. Queries read the pages
//! beside the file, so a few samples can wait for others.

use model::TimeRange;

use crate::StorageError;
use crate::head::{DAY_MS, day_number_of_timestamp};
use crate::kv::Family;
use crate::shard::days::Rewrite;
use crate::shard::read::selection::{ranges_overlap, time_range_of_day};
use crate::shard::{Shard, keys};

/// The size in bytes below which a file is rewritten at once.
const SMALL_FILE_BYTES: u64 = if cfg!(test) { 256 << 10 } else { 1 << 20 };
/// A file is rewritten once it is at most this many times as large as its day's pages.
const FILE_TO_PAGES_RATIO: u64 = 10;
const MAX_WAIT_MS: u64 = DAY_MS as u64;

impl Shard {
    /// Returns whether the pages of a complete `day` stay beside its file for now.
    pub(super) fn do_pages_wait_for_rewrite(&self, day: i64) -> bool {
        let clock = self.state.read().head.clock;
        let since = match self.days.get(day).rewrite {
            Rewrite::Due => return false,
            Rewrite::Undecided => clock,
            Rewrite::WaitingSince(since) => since,
        };
        // An error is reported by the rewrite, which reads the same data.
        let waits =
            clock.abs_diff(since) < MAX_WAIT_MS && self.can_pages_wait(day).unwrap_or(false);
        self.days.set_rewrite(
            day,
            match waits {
                true => Rewrite::WaitingSince(since),
                false => Rewrite::Due,
            },
        );
        waits
    }

    fn can_pages_wait(&self, day: i64) -> Result<bool, StorageError> {
        let Some(file) = self.days.get(day).file else {
            return Ok(false);
        };
        let prefix = keys::shard_day_key_prefix(day, self.id);
        let page_bytes = self.disk_bytes_with_prefix(Family::Pages, &prefix);
        if !file.has_local_samples()
            || file.needs_trimming()
            || file.record.id.size < SMALL_FILE_BYTES.max(page_bytes * FILE_TO_PAGES_RATIO)
        {
            return Ok(false);
        }

        let (tombstones, floors) = {
            let head = &self.state.read().head;
            (head.tombstones.clone(), head.series_floors.clone())
        };
        let has_deletion = (tombstones.iter()).any(|it| {
            it.index > file.record.sequence && ranges_overlap(it.range, time_range_of_day(day))
        });
        if has_deletion || floors.0.is_empty() {
            return Ok(!has_deletion);
        }
        for (number, tenant) in (0..).zip(self.tenants()) {
            if day >= day_number_of_timestamp(floors.highest_retention_floor(&tenant)) {
                continue;
            }
            for index in self.page_indexes(day, number, TimeRange::ALL)? {
                let expired = floors.expired_series(&tenant, &index.labels, day);
                if !expired.is_ok_and(|it| it.is_empty()) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
