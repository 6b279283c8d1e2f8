//! Copies a subset of a page's series, for caching in memory.

use std::sync::Arc;

use super::format::{PRESENCE, PageTable, Reader, SAME_AS};
use super::{MAX_SERIES, PageError, PageReader, presence};

/// Returns the bit that stands for a series in a storage page's 64-bit series bitmap. `slot` is the
/// index of the series in its scrape source.
pub(crate) fn page_bitmask_for_series_slot(slot: u32) -> u64 {
    1 << (slot as usize % MAX_SERIES)
}

/// Returns the positions of the set bits, ascending.
fn positions_of_set_bits(bits: u64) -> impl Iterator<Item = usize> {
    let rests = std::iter::successors(Some(bits), |rest| Some(rest & rest.wrapping_sub(1)));
    rests
        .take_while(|rest| *rest != 0)
        .map(|rest| rest.trailing_zeros() as usize)
}

impl<B: AsRef<[u8]>> PageReader<B> {
    /// Returns an excerpt of the storage page: a copy with only the series whose
    /// [`page_bitmask_for_series_slot`] is in `slots`, and those whose values they share. It keeps
    /// the time range of the whole page, and its bytes are not in the stored page format.
    pub(crate) fn copy_selected_series(
        &self,
        slots: u64,
    ) -> Result<PageReader<Arc<[u8]>>, PageError> {
        let entries = &self.table.series;
        // A storage page covers one aligned group of 64 series indexes (slots), so any of its
        // series gives the group's first index.
        let first_slot = entries
            .first()
            .map_or(0, |entry| entry.slot - entry.slot % MAX_SERIES as u32);
        let found = positions_of_set_bits(slots)
            .filter_map(|bit| self.series_position_of_slot(first_slot + bit as u32));
        let wanted = found.fold(0, |bits, index| bits | 1 << index);
        let mut kept = wanted;
        for index in positions_of_set_bits(wanted) {
            kept |= self
                .find_shared_values_reference(index)?
                .map_or(0, |(_, target)| 1 << target);
        }

        let mut columns = self.table.columns.clone();
        columns
            .iter_mut()
            .for_each(|column| (column.start, column.len) = (0, 0));
        let mut bytes = Vec::with_capacity(self.bytes().len());
        let mut series = Vec::with_capacity(kept.count_ones() as usize);

        for index in positions_of_set_bits(kept) {
            let packed = entries[index];
            let entry = packed.unpack_entry();
            if columns[entry.column].len == 0 {
                let column = self.table.columns[entry.column];
                (columns[entry.column].start, columns[entry.column].len) =
                    (bytes.len(), column.len);
                bytes.extend_from_slice(&self.bytes()[column.start..][..column.len]);
            }
            let start = bytes.len();
            bytes.extend_from_slice(self.series_bytes(&entry));
            if let Some((offset, target)) = self.find_shared_values_reference(index)? {
                bytes[start + offset] = (kept & ((1 << target) - 1)).count_ones() as u8;
            }
            series.push(packed.with_start_offset(start));
        }

        let PageTable {
            meta,
            min_time,
            max_time,
            ..
        } = self.table;
        Ok(PageReader {
            bytes: bytes.into(),
            table: PageTable {
                meta,
                min_time,
                max_time,
                columns,
                series,
            },
        })
    }

    /// If the series at position `index` refers to the values of another series, returns the byte
    /// offset of that reference and the other series' position.
    fn find_shared_values_reference(
        &self,
        index: usize,
    ) -> Result<Option<(usize, usize)>, PageError> {
        let entry = &self.table.series[index].unpack_entry();
        let mut reader = Reader {
            bytes: self.series_bytes(entry),
            offset: 0,
        };
        if entry.flags & PRESENCE != 0 {
            presence::skip_timestamp_subset(&mut reader, self.table.columns[entry.column].rows)?;
        }
        match *reader.read_encoded_sample_values(entry)? {
            [SAME_AS, target] if usize::from(target) < index => {
                Ok(Some((reader.offset - 1, target.into())))
            }
            [SAME_AS, _] => Err(PageError::Format("reference to another series")),
            _ => Ok(None),
        }
    }
}
