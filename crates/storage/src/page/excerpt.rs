//! A page → the same with only some of its series, for keeping in memory.

use std::sync::Arc;

use super::format::{PRESENCE, Reader, SAME_AS, Table};
use super::{MAX_SERIES, PageError, PageReader, presence};

/// The bit of a slot among those of its group.
pub(crate) fn slot_bit(slot: u32) -> u64 {
    1 << (slot as usize % MAX_SERIES)
}

/// Of the bits that are set, ascending.
fn positions(bits: u64) -> impl Iterator<Item = usize> {
    let rests = std::iter::successors(Some(bits), |rest| Some(rest & rest.wrapping_sub(1)));
    rests.take_while(|rest| *rest != 0).map(|rest| rest.trailing_zeros() as usize)
}

impl<B: AsRef<[u8]>> PageReader<B> {
    /// A copy that has the series with one of these [`slot_bit`]s, and those whose values they share. Its times stay those of the
    /// whole page, and its bytes are no page of the stored format.
    pub(crate) fn excerpt(&self, slots: u64) -> Result<PageReader<Arc<[u8]>>, PageError> {
        let all = &self.table.series;
        // A page's series are of one group.
        let first_slot = all.first().map_or(0, |entry| entry.slot - entry.slot % MAX_SERIES as u32);
        let found = positions(slots).filter_map(|bit| self.find(first_slot + bit as u32));
        let wanted = found.fold(0, |bits, at| bits | 1 << at);
        let mut kept = wanted;
        for at in positions(wanted) {
            kept |= self.reference(at)?.map_or(0, |(_, to)| 1 << to);
        }
        let mut columns = self.table.columns.clone();
        columns.iter_mut().for_each(|column| (column.start, column.len) = (0, 0));
        let mut bytes = Vec::with_capacity(self.bytes().len());
        let mut series = Vec::with_capacity(kept.count_ones() as usize);
        for at in positions(kept) {
            let packed = all[at];
            let entry = packed.unpack();
            if columns[entry.column].len == 0 {
                let column = self.table.columns[entry.column];
                (columns[entry.column].start, columns[entry.column].len) = (bytes.len(), column.len);
                bytes.extend_from_slice(&self.bytes()[column.start..][..column.len]);
            }
            let start = bytes.len();
            bytes.extend_from_slice(self.blob(&entry));
            if let Some((offset, to)) = self.reference(at)? {
                bytes[start + offset] = (kept & ((1 << to) - 1)).count_ones() as u8;
            }
            series.push(packed.moved_to(start));
        }
        let Table { meta, min_time, max_time, .. } = self.table;
        Ok(PageReader { bytes: bytes.into(), table: Table { meta, min_time, max_time, columns, series } })
    }

    /// Where the series at position `at` has the values of another: the offset of that position in its bytes, and the position.
    fn reference(&self, at: usize) -> Result<Option<(usize, usize)>, PageError> {
        let entry = &self.table.series[at].unpack();
        let mut reader = Reader { bytes: self.blob(entry), at: 0 };
        if entry.flags & PRESENCE != 0 {
            presence::skip(&mut reader, self.table.columns[entry.column].rows)?;
        }
        match *reader.values(entry)? {
            [SAME_AS, to] if usize::from(to) < at => Ok(Some((reader.at - 1, to.into()))),
            [SAME_AS, _] => Err(PageError::Format("reference to another series")),
            _ => Ok(None),
        }
    }
}
