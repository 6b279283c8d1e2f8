//! Blocks as a source: merges the series of blocks that overlap, and takes each from one replica at a time.
//!
//! An index is sorted by metric name, and series are sent by target, so a window's series are sorted by [`SeriesKey`] first.
//! That also brings together the entries of one series. If there are too many to sort at once, the indexes are scanned again
//! for each range of keys.

use formats::import::fill_gaps;
use model::TimeRange;
use model::seam::SeriesData;

use super::block::{OpenBlock, overlap};
use super::catalog::Block;
use super::selection::Selection;
use super::source::{Emit, Plan, SeriesKey, Source, Survey, intersection, union};

/// The most entries in memory, of 32 bytes each.
const MAX_ENTRIES: usize = 2 << 20;
/// For the symbols of all blocks that are read together.
const SYMBOL_CACHE_BYTES: usize = 32 << 20;

pub(super) struct Blocks {
    /// In the order of the catalog.
    all: Vec<Slot>,
    selection: Selection,
}

struct Slot {
    block: Block,
    /// Of its selected chunks, after the survey.
    range: Option<TimeRange>,
    open: Option<OpenBlock>,
}

/// A series of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    key: SeriesKey,
    block: u32,
    id: u32,
}

/// The entries with the smallest keys from `from` on, in bounded memory. Those of one key stay together.
struct SmallestEntries {
    from: Option<SeriesKey>,
    /// The first key that is left for the next scan.
    next: Option<SeriesKey>,
    entries: Vec<Entry>,
    limit: usize,
}

impl SmallestEntries {
    fn new(from: Option<SeriesKey>, limit: usize) -> Self {
        Self { from, next: None, entries: Vec::new(), limit }
    }

    fn push(&mut self, entry: Entry) {
        if self.from.is_some_and(|from| entry.key < from) || self.next.is_some_and(|next| entry.key >= next) {
            return;
        }
        self.entries.push(entry);
        if self.entries.len() >= self.limit {
            let (smaller, pivot, _) = self.entries.select_nth_unstable(self.limit / 4 * 3);
            let next = pivot.key;
            // Otherwise the scan would end with nothing.
            if smaller.iter().any(|entry| entry.key < next) {
                self.entries.retain(|entry| entry.key < next);
                self.next = Some(next);
            }
        }
    }
}

impl Blocks {
    pub(super) fn new(blocks: Vec<Block>, selection: Selection) -> Self {
        Self {
            all: blocks.into_iter().map(|block| Slot { block, range: None, open: None }).collect(),
            selection,
        }
    }
}

impl Source for Blocks {
    fn identity(&self) -> String {
        let describe = |Slot { block, .. }: &Slot| {
            format!("{} {:?} {:?};", block.meta.ulid, block.external, block.replica)
        };
        self.all.iter().map(describe).collect()
    }

    fn survey(&mut self) -> Result<Plan, String> {
        let (mut survey, wanted) = (Survey::default(), self.selection.range);
        for slot in &mut self.all {
            let mut open = OpenBlock::new(&slot.block)?;
            open.reset_caches(SYMBOL_CACHE_BYTES);
            open.scan(wanted, &self.selection, |series, _| {
                for range in series.chunks.iter().filter_map(|chunk| overlap(chunk, wanted)) {
                    survey.add(range)?;
                    slot.range = Some(slot.range.map_or(range, |known| union(known, range)));
                }
                Ok(())
            })?;
        }
        survey.finish()
    }

    fn read(&mut self, range: TimeRange, emit: &mut Emit<'_>) -> Result<(), String> {
        for slots in self.all.chunk_by_mut(|a, b| a.block.external == b.block.external) {
            let mut blocks = Vec::new();
            for Slot { block, range: selected, open } in slots {
                if selected.and_then(|selected| intersection(selected, range)).is_none() {
                    *open = None;
                    continue;
                }
                let opened = open.take().map_or_else(|| OpenBlock::new(block), Ok)?;
                blocks.push((&*block, open.insert(opened)));
            }
            let cache_bytes = SYMBOL_CACHE_BYTES / blocks.len().max(1);
            blocks.iter_mut().for_each(|(_, open)| open.reset_caches(cache_bytes));
            read_together(&mut blocks, range, &self.selection, emit)?;
            blocks.iter_mut().for_each(|(_, open)| open.reset_caches(0));
        }
        Ok(())
    }
}

/// Emits the series of blocks with the same external labels.
fn read_together(
    blocks: &mut [(&Block, &mut OpenBlock)],
    range: TimeRange,
    selection: &Selection,
    emit: &mut Emit<'_>,
) -> Result<(), String> {
    let mut from = None;
    loop {
        let mut smallest = SmallestEntries::new(from, MAX_ENTRIES);
        for (block, (_, open)) in (0..).zip(blocks.iter_mut()) {
            open.scan(range, selection, |series, labels| {
                let id = u32::try_from(series.id).map_err(|_| "the file is larger than the format allows")?;
                smallest.push(Entry { key: SeriesKey::of(labels), block, id });
                Ok(())
            })?;
        }
        smallest.entries.sort_unstable();
        for entries in smallest.entries.chunk_by(|a, b| a.key == b.key) {
            let (data, chunks) = read_series(blocks, entries, range, selection)?;
            emit(data, chunks)?;
        }
        from = smallest.next;
        if from.is_none() {
            return Ok(());
        }
    }
}

/// The blocks of a replica are joined. Each further replica only fills the gaps of those before it. That is decided for each
/// series, since the replicas of Thanos Receive hold different series.
fn read_series(
    blocks: &mut [(&Block, &mut OpenBlock)],
    entries: &[Entry],
    range: TimeRange,
    selection: &Selection,
) -> Result<(SeriesData, u64), String> {
    let (mut merged, mut replica, mut chunks) = (SeriesData::default(), SeriesData::default(), 0);
    for (at, entry) in entries.iter().enumerate() {
        let (data, count) = blocks[entry.block as usize].1.read(entry.id.into(), range, selection)?;
        chunks += count;
        if replica.stamps.is_empty() {
            replica = data;
        } else {
            replica.join(&data);
        }
        let replica_of = |entry: &Entry| &blocks[entry.block as usize].0.replica;
        if entries.get(at + 1).is_none_or(|next| replica_of(next) != replica_of(entry)) {
            let complete = std::mem::take(&mut replica);
            if merged.stamps.is_empty() {
                merged = complete;
            } else {
                fill_gaps(&mut merged, &complete);
            }
        }
    }
    Ok((merged, chunks))
}

#[cfg(test)]
mod tests {
    use model::Labels;

    use super::*;

    #[test]
    fn scans_return_every_entry_once_and_keep_a_series_together() {
        let key = |id: u32| SeriesKey::of(&Labels::from_pairs([("instance", id.to_string())]).unwrap());
        let mut all: Vec<Entry> =
            (0..3).flat_map(|block| (0..500).map(move |id| Entry { key: key(id), block, id })).collect();
        let (mut found, mut from, mut scans) = (Vec::new(), None, 0);
        while scans == 0 || from.is_some() {
            let mut smallest = SmallestEntries::new(from, 64);
            for entry in &all {
                smallest.push(*entry);
                assert!(smallest.entries.len() < 64);
            }
            smallest.entries.sort_unstable();
            assert!(smallest.entries.chunk_by(|a, b| a.key == b.key).all(|series| series.len() == 3));
            found.extend(smallest.entries);
            (from, scans) = (smallest.next, scans + 1);
        }
        all.sort_unstable();
        assert_eq!(found, all);
        assert!(scans > 20, "{scans}");
    }
}
