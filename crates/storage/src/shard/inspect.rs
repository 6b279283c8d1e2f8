//! Decodes one file of the database by itself, so that tests see the records that newer files hide.

use std::path::Path;

use model::seam::SeriesData;
use model::{Labels, ShardId, TimeRange};

use super::keys::{self, StateKind};
use super::load::{decode_scrape_source_record, decode_series_record};
use super::persist::STATE_VERSION;
use crate::StorageError;
use crate::codec::decode_checksummed_record;
use crate::index::{SealedIndex, SeriesIndex as _};
use crate::kv::{Family, RocksKv, for_each_key_with_prefix};
use crate::page::{PageReader, PageScratch};

/// The samples and series of which a file has a trace.
#[derive(Debug, Default)]
pub struct TableContents {
    /// The values of floats and the sums of histograms.
    pub values: Vec<f64>,
    /// The labels of series.
    pub series: Vec<Labels>,
}

type Decoded = Result<(), Box<dyn std::error::Error>>;

impl TableContents {
    /// Decodes the table file at `path`, in the empty directory `scratch`.
    pub fn read(path: &Path, scratch: &Path) -> Result<Self, StorageError> {
        let kv = RocksKv::open_table_file(path, scratch)?;
        let mut contents = Self::default();
        for family in [Family::State, Family::Pages, Family::Index] {
            for_each_key_with_prefix(&kv, family, &[], |key, value| {
                let decoded = match family {
                    Family::State => contents.add_state_record(key, value),
                    Family::Pages => contents.add_page(value),
                    _ => contents.add_index(value),
                };
                decoded
                    .map_err(|it| StorageError::corrupt(path.display().to_string(), it.to_string()))
            })?;
        }
        Ok(contents)
    }

    fn add_state_record(&mut self, key: &[u8], record: &[u8]) -> Decoded {
        let is_of_kind = |kind| key.get(4) == keys::shard_state_key_prefix(ShardId(0), kind).last();
        if is_of_kind(StateKind::Series) {
            let body = decode_checksummed_record(STATE_VERSION, record)?;
            self.series.push(decode_series_record(body)?.labels);
        } else if is_of_kind(StateKind::Source) {
            let source =
                decode_scrape_source_record(decode_checksummed_record(STATE_VERSION, record)?)?;
            let extras = source.extras.as_deref();
            for (number, slot) in (0u32..).zip(&source.slots) {
                let rows = source.tile.iter().flat_map(|tile| {
                    (tile.row_timestamps().iter())
                        .filter_map(|time| tile.get_sample_bits(number, *time))
                });
                self.values
                    .extend(rows.chain([slot.bits]).map(f64::from_bits));
                self.values.extend(
                    extras
                        .and_then(|it| it.newest_histogram(number))
                        .map(|it| it.sum),
                );
            }
        }
        Ok(())
    }

    fn add_page(&mut self, bytes: &[u8]) -> Decoded {
        let (page, mut scratch) = (PageReader::open(bytes)?, PageScratch::new());
        for position in 0..page.iter_series().count() {
            let mut data = SeriesData::default();
            page.read_series(position, TimeRange::ALL, &mut scratch, &mut data)?;
            self.values.append(&mut data.values);
            self.values
                .extend(data.histograms.iter().map(|(_, it)| it.sum));
        }
        Ok(())
    }

    /// The other records of the family are no indexes, and have no labels.
    fn add_index(&mut self, bytes: &[u8]) -> Decoded {
        if let Ok(index) = SealedIndex::open(bytes.to_vec()) {
            for ordinal in index.all_series().iter() {
                self.series.extend(index.get_labels(ordinal)?);
            }
        }
        Ok(())
    }
}
