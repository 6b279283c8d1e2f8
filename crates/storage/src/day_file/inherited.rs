//! Day files that a split has handed down. Both children link the parent's file, and each hides the
//! series of the other in its label indexes, through which every read finds series. A child then
//! *trims* a local file by rewriting it. A cold file stays shared, until samples of either child are
//! deleted from it.

use std::ops::RangeInclusive;
use std::sync::Arc;

use model::TenantId;
use roaring::RoaringBitmap;

use super::blocks::BlockWindow;
use super::layout::{FileDirectory, PAGE_SERIES};
use super::{DayFile, ShardFiles};
use crate::StorageError;
use crate::head::Head;
use crate::index::{SealedIndex, SeriesIndex as _};

/// The [`DayFile::view_id`] that shows all series.
pub(super) const WHOLE_VIEW: u64 = 0;

/// What decides whether a series belongs to a shard.
#[derive(Debug)]
pub(super) struct OwnedSeries {
    keys: RangeInclusive<u64>,
    /// The tenants by number. Those that the shard adds later are in no inherited file.
    tenants: Vec<TenantId>,
}

impl ShardFiles {
    /// Takes the shard's range of placement keys from its loaded `head`.
    pub(crate) fn set_owned_series(&self, head: &Head) {
        self.set_owned_range(head.range, &head.tenants);
    }

    pub(crate) fn set_owned_range(&self, range: Option<(u64, u64)>, tenants: &[TenantId]) {
        *self.owned.lock() = range.map(|(first, last)| {
            Arc::new(OwnedSeries {
                keys: first..=last,
                tenants: tenants.to_vec(),
            })
        });
    }
}

impl DayFile {
    /// Returns whether the file is inherited, and can be rewritten without a download.
    pub(crate) fn needs_trimming(&self) -> bool {
        self.record.inherited.is_some() && self.has_local_samples()
    }

    /// Distinguishes the shards that share this file, in the keys of cached search results.
    pub(crate) fn view_id(&self) -> u64 {
        (self.record.inherited).map_or(WHOLE_VIEW, |_| self.shard.shard.0.into())
    }

    /// Returns `None` unless the file is inherited. An offline tool has no range, and sees all series.
    fn owned_series_filter(&self) -> Option<Arc<OwnedSeries>> {
        (self.record.inherited).and_then(|_| self.shard.owned.lock().clone())
    }

    /// Returns the ordinals of the shard's series in the file.
    pub(crate) fn owned_ordinals(self: &Arc<Self>) -> Result<RoaringBitmap, StorageError> {
        let mut ordinals = RoaringBitmap::new();
        if self.owned_series_filter().is_none() {
            ordinals.insert_range(0..self.get_or_load_block_directory()?.n_series);
            return Ok(ordinals);
        }
        for tenant in self.tenant_numbers()? {
            if let Some(index) = self.load_index(tenant, None)? {
                ordinals |= &*index.all_series();
            }
        }
        Ok(ordinals)
    }

    /// Returns the shard's series in the file's `index` of `tenant`, or `None` if it owns all. A split
    /// divides no source, so the labels of one series decide for all others of its source.
    pub(super) fn find_owned_series(
        &self,
        directory: &FileDirectory,
        tenant: u32,
        index: &SealedIndex,
    ) -> Result<Option<RoaringBitmap>, StorageError> {
        let Some(owned) = self.owned_series_filter() else {
            return Ok(None);
        };
        let tenant = (owned.tenants.get(tenant as usize))
            .ok_or_else(|| self.report_corruption(&"it has a tenant that the shard lacks"))?;
        let (mut visible, mut window) = (RoaringBitmap::new(), BlockWindow::default());
        for (page, (_, record)) in directory.pages.iter().enumerate() {
            let entries = self.load_series_table_page(&mut window, (*record, directory.layout))?;
            let mut first = (page * PAGE_SERIES) as u32;
            for source in entries.chunk_by(|a, b| a.location.0 == b.location.0) {
                let end = first + source.len() as u32;
                let labels = (index.get_labels(first)).map_err(|e| self.report_index_error(e))?;
                let key = labels.map(|labels| topology::placement_key(tenant, &labels));
                if key.is_some_and(|key| owned.keys.contains(&key)) {
                    visible.insert_range(first..end);
                }
                first = end;
            }
        }
        Ok(Some(visible))
    }
}
