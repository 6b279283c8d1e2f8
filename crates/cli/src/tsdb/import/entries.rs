//! Sorts the series of several blocks in bounded memory, one range of keys at a time.

use formats::tsdb::SeriesEntry;
use model::Labels;

use super::source::SeriesKey;

/// The maximum number of series entries that are sorted in memory at once. Each takes 32 bytes.
pub(super) const MAX_ENTRIES: usize = 2 << 20;

/// A reference to a series in one block, with the key by which it is sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) key: SeriesKey,
    pub(super) block: u32,
    pub(super) id: u32,
}

impl Entry {
    pub(super) fn new(block: usize, series: &SeriesEntry, labels: &Labels) -> Result<Self, String> {
        let id =
            u32::try_from(series.id).map_err(|_| "the file is larger than the format allows")?;
        Ok(Self {
            key: SeriesKey::from_labels(labels),
            block: block as u32,
            id,
        })
    }
}

/// Collects, in bounded memory, the series entries with the smallest keys that are at least `from`.
/// Entries with the same key are never split between two scans.
pub(super) struct SmallestEntries {
    from: Option<SeriesKey>,
    /// The smallest key that did not fit in memory, at which the next scan starts. `None` if all
    /// remaining entries fit.
    pub(super) next_key: Option<SeriesKey>,
    pub(super) entries: Vec<Entry>,
    limit: usize,
}

impl SmallestEntries {
    pub(super) fn new(from: Option<SeriesKey>, limit: usize) -> Self {
        Self {
            from,
            next_key: None,
            entries: Vec::new(),
            limit,
        }
    }

    pub(super) fn push(&mut self, entry: Entry) {
        if self.from.is_some_and(|from| entry.key < from)
            || self.next_key.is_some_and(|next| entry.key >= next)
        {
            return;
        }
        self.entries.push(entry);
        if self.entries.len() >= self.limit {
            let (smaller, pivot, _) = self.entries.select_nth_unstable(self.limit / 4 * 3);
            let next = pivot.key;
            // To bound memory, postpone the series with larger sort keys to a later pass over the
            // blocks, but only if some with smaller keys remain; otherwise this pass would return
            // no series.
            if smaller.iter().any(|entry| entry.key < next) {
                self.entries.retain(|entry| entry.key < next);
                self.next_key = Some(next);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_memory_sort_of_tsdb_block_series_returns_each_once_and_keeps_equal_keys_together() {
        let key = |id: u32| {
            SeriesKey::from_labels(&Labels::from_pairs([("instance", id.to_string())]).unwrap())
        };
        let mut entries: Vec<Entry> = (0..3)
            .flat_map(|block| {
                (0..500).map(move |id| Entry {
                    key: key(id),
                    block,
                    id,
                })
            })
            .collect();

        let mut found = Vec::new();
        let mut from = None;
        let mut scans = 0;
        while scans == 0 || from.is_some() {
            let mut smallest = SmallestEntries::new(from, 64);
            for entry in &entries {
                smallest.push(*entry);
                assert!(smallest.entries.len() < 64);
            }
            smallest.entries.sort_unstable();
            assert!(
                smallest
                    .entries
                    .chunk_by(|a, b| a.key == b.key)
                    .all(|series| series.len() == 3)
            );
            found.extend(smallest.entries);
            (from, scans) = (smallest.next_key, scans + 1);
        }

        entries.sort_unstable();
        assert_eq!(found, entries);
        assert!(scans > 20, "{scans}");
    }
}
