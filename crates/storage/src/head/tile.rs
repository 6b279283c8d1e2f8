//! The open tile of a source: the newest samples of one target's series, which are not yet sealed
//! into chunks. A series is identified by its slot, its index in the source.
//!
//! A *dense* tile has rows of all slots, ascending in time, with a presence bit per cell. It suits
//! sources whose series share timestamps. A *sparse* tile has single samples chained by slot, for
//! sources whose series have independent timestamps. A tile turns sparse when its rows stay nearly
//! empty. In both, the samples of a slot ascend in time. Whether a tile is full depends only on its
//! content, so that all replicas seal at the same entry.

use std::ops::RangeInclusive;

use hashbrown::HashSet;

use super::day_number_of_timestamp;
use super::slots::has_bit;

/// The number of rows (timestamps) at which a dense tile of samples is sealed into chunks, if its
/// series have at least half as many samples on average.
const TARGET_ROWS: usize = 32;
/// The number of rows at which a dense tile is always sealed.
const MAX_ROWS: usize = 128;
/// The number of samples at which a sparse tile (a target's unsealed samples, as one list per
/// series) is always sealed into chunks.
const MAX_SPARSE_SAMPLES: usize = 1 << 18;

/// One sample among those of a timestamp, as (slot of its series, bits of the float value).
pub(crate) type Cell = (u32, u64);

/// The newest samples of one target's series, which are not yet sealed into chunks.
#[derive(Clone, Debug)]
pub(crate) enum Tile {
    Dense(DenseTile),
    Sparse(SparseTile),
}

/// A target's unsealed samples, stored as one row per timestamp with a cell for each series.
#[derive(Clone, Debug, Default)]
pub(crate) struct DenseTile {
    timestamps: Vec<i64>,
    stride: usize,
    words_per_row: usize,
    values: Vec<u64>,
    present: Vec<u64>,
    n_samples: usize,
}

/// A target's unsealed samples, stored as one linked list per series.
#[derive(Clone, Debug, Default)]
pub(crate) struct SparseTile {
    samples: Vec<SparseSample>,
    /// For each series, by slot, 1 + the position of its newest sample in `samples`, or 0 if it has
    /// none.
    newest: Vec<u32>,
    n_active_slots: usize,
}

#[derive(Clone, Copy, Debug)]
struct SparseSample {
    timestamp: i64,
    bits: u64,
    slot: u32,
    /// 1 + the position of the same series' previous sample, or 0 if there is none.
    previous: u32,
}

impl Tile {
    /// Creates an empty tile (buffer of unsealed samples) for a target with `n_slots` series.
    pub(crate) fn new(is_sparse: bool, n_slots: usize) -> Self {
        if is_sparse {
            Self::Sparse(SparseTile {
                newest: vec![0; n_slots],
                ..SparseTile::default()
            })
        } else {
            Self::Dense(DenseTile {
                stride: n_slots,
                words_per_row: n_slots.div_ceil(64),
                ..DenseTile::default()
            })
        }
    }

    /// Adds samples that share one timestamp. Each must be newer than the samples of its series,
    /// and `cells` must be sorted by series slot. `n_slots` is the number of slots of the target's
    /// series.
    pub(crate) fn insert_samples_at_timestamp(
        &mut self,
        timestamp: i64,
        n_slots: usize,
        cells: &[Cell],
    ) {
        if let Self::Dense(dense) = self {
            match dense.search_row_by_timestamp(timestamp) {
                Err(_) if dense.is_mostly_empty() => *self = Self::Sparse(dense.to_sparse()),
                found => return dense.insert_samples_into_row(found, timestamp, n_slots, cells),
            }
        }
        if let Self::Sparse(sparse) = self {
            for (slot, bits) in cells {
                sparse.push(*slot, timestamp, *bits);
            }
        }
    }

    /// Adds a sample that is not newer than the samples of its series, for the deliberately seeded
    /// bug `RetryAppendsTwice`.
    #[cfg(feature = "seeded_bugs")]
    pub(crate) fn append_duplicate_sample(&mut self, timestamp: i64, (slot, bits): Cell) {
        if let Self::Dense(dense) = self {
            *self = Self::Sparse(dense.to_sparse());
        }
        if let Self::Sparse(sparse) = self {
            sparse.push(slot, timestamp, bits);
        }
    }

    /// Returns the float bits of the sample that the series in `slot` has at `timestamp`.
    pub(crate) fn get_sample_bits(&self, slot: u32, timestamp: i64) -> Option<u64> {
        match self {
            Self::Dense(dense) => {
                let row = dense.search_row_by_timestamp(timestamp).ok()?;
                dense.get_sample_bits_in_row(row, slot as usize)
            }
            Self::Sparse(sparse) => sparse
                .samples_newest_first(slot)
                .find(|s| s.timestamp <= timestamp)
                .filter(|s| s.timestamp == timestamp)
                .map(|s| s.bits),
        }
    }

    /// Appends the samples in `range` of the series in `slot` to `timestamps` and `values`, oldest
    /// first.
    pub(crate) fn read_series(
        &self,
        slot: u32,
        range: &RangeInclusive<i64>,
        timestamps: &mut Vec<i64>,
        values: &mut Vec<f64>,
    ) {
        match self {
            Self::Dense(dense) => {
                let slot = slot as usize;
                if slot >= dense.stride {
                    return;
                }

                let first = dense.timestamps.partition_point(|t| t < range.start());
                let rows = first
                    ..dense
                        .timestamps
                        .partition_point(|t| t <= range.end())
                        .max(first);
                if dense.n_samples == dense.timestamps.len() * dense.stride {
                    timestamps.extend_from_slice(&dense.timestamps[rows.clone()]);
                    values.extend(
                        rows.map(|row| f64::from_bits(dense.values[row * dense.stride + slot])),
                    );
                    return;
                }

                for row in rows {
                    if dense.present[row * dense.words_per_row + slot / 64] >> (slot % 64) & 1 == 1
                    {
                        timestamps.push(dense.timestamps[row]);
                        values.push(f64::from_bits(dense.values[row * dense.stride + slot]));
                    }
                }
            }
            Self::Sparse(sparse) => {
                let from = timestamps.len();
                for sample in sparse
                    .samples_newest_first(slot)
                    .take_while(|s| s.timestamp >= *range.start())
                {
                    if range.contains(&sample.timestamp) {
                        timestamps.push(sample.timestamp);
                        values.push(f64::from_bits(sample.bits));
                    }
                }

                timestamps[from..].reverse();
                values[from..].reverse();
            }
        }
    }

    /// Removes the samples with timestamps in `range` from the series selected by `slots`, a bitmap
    /// of series indexes within the target.
    pub(crate) fn remove_samples(&mut self, slots: &[u64], range: &RangeInclusive<i64>) {
        match self {
            Self::Dense(dense) => {
                for row in 0..dense.timestamps.len() {
                    if !range.contains(&dense.timestamps[row]) {
                        continue;
                    }
                    for (present, deleted) in dense.present
                        [row * dense.words_per_row..(row + 1) * dense.words_per_row]
                        .iter_mut()
                        .zip(slots)
                    {
                        dense.n_samples -= (*present & deleted).count_ones() as usize;
                        *present &= !deleted;
                    }
                }
            }
            Self::Sparse(sparse) => {
                let mut rebuilt = SparseTile {
                    newest: vec![0; sparse.newest.len()],
                    ..SparseTile::default()
                };
                let is_deleted =
                    |s: &SparseSample| has_bit(slots, s.slot) && range.contains(&s.timestamp);
                for s in sparse.samples.iter().filter(|s| !is_deleted(s)) {
                    rebuilt.push(s.slot, s.timestamp, s.bits);
                }
                *sparse = rebuilt;
            }
        }
    }

    /// Returns whether the tile has enough samples to be sealed into chunks.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            Self::Dense(dense) => {
                let rows = dense.timestamps.len();
                rows >= MAX_ROWS
                    || rows >= TARGET_ROWS && dense.n_samples >= TARGET_ROWS / 2 * dense.stride
            }
            Self::Sparse(sparse) => {
                sparse.samples.len() >= MAX_SPARSE_SAMPLES
                    || sparse.samples.len()
                        >= (TARGET_ROWS * sparse.n_active_slots).max(TARGET_ROWS * 16)
            }
        }
    }

    /// Returns whether the buffer for the target's next samples should use the sparse layout (one
    /// list per series) instead of one row per timestamp.
    pub(crate) fn next_tile_is_sparse(&self) -> bool {
        match self {
            Self::Dense(_) => false,
            Self::Sparse(sparse) => {
                // The next tile uses the sparse layout if this tile's samples have more than
                // `max_timestamps` distinct timestamps, so counting stops there.
                let Some(max_timestamps) =
                    (sparse.samples.len() * 4).checked_div(sparse.n_active_slots)
                else {
                    return false;
                };
                let mut timestamps: HashSet<i64> = HashSet::new();
                let mut last = None;
                sparse.samples.iter().any(|s| {
                    let is_new = last.replace(s.timestamp) != Some(s.timestamp);
                    is_new && timestamps.insert(s.timestamp) && timestamps.len() > max_timestamps
                })
            }
        }
    }

    pub(crate) fn is_sparse(&self) -> bool {
        matches!(self, Self::Sparse(_))
    }

    /// Returns the oldest and newest timestamp, or `None` if the tile is empty.
    pub(crate) fn time_range(&self) -> Option<(i64, i64)> {
        match self {
            Self::Dense(dense) => Some((*dense.timestamps.first()?, *dense.timestamps.last()?)),
            Self::Sparse(sparse) => {
                let timestamps = sparse.samples.iter().map(|s| s.timestamp);
                Some((timestamps.clone().min()?, timestamps.max()?))
            }
        }
    }

    /// Returns the UTC days of the tile's samples, ascending.
    pub(crate) fn days_with_samples(&self) -> Vec<i64> {
        let mut days = Vec::new();
        let mut last = None;
        let mut add = |timestamp: i64| {
            let day = day_number_of_timestamp(timestamp);
            if last.replace(day) != Some(day) && !days.contains(&day) {
                days.push(day);
            }
        };

        match self {
            Self::Dense(dense) => dense
                .timestamps
                .iter()
                .for_each(|timestamp| add(*timestamp)),
            Self::Sparse(sparse) => sparse.samples.iter().for_each(|s| add(s.timestamp)),
        }
        days.sort_unstable();
        days
    }

    /// Returns the number of samples in the tile.
    pub(crate) fn n_samples(&self) -> usize {
        match self {
            Self::Dense(dense) => dense.n_samples,
            Self::Sparse(sparse) => sparse.samples.len(),
        }
    }

    /// Returns the number of series slots that the tile has capacity for.
    pub(crate) fn n_series_slots(&self) -> usize {
        match self {
            Self::Dense(dense) => dense.stride,
            Self::Sparse(sparse) => sparse.newest.len(),
        }
    }

    /// Returns the timestamps of the buffer's rows, including rows that a deletion emptied. Empty
    /// for the sparse layout, which has no rows.
    pub(crate) fn row_timestamps(&self) -> &[i64] {
        match self {
            Self::Dense(dense) => &dense.timestamps,
            Self::Sparse(_) => &[],
        }
    }

    /// Creates empty rows at the ascending `timestamps` in an empty dense tile. Used for loading.
    pub(crate) fn create_empty_rows(&mut self, timestamps: &[i64]) {
        if let Self::Dense(dense) = self {
            for timestamp in timestamps {
                let found = dense.search_row_by_timestamp(*timestamp);
                dense.insert_samples_into_row(found, *timestamp, dense.stride, &[]);
            }
        }
    }

    /// Restores one persisted sample: stores it in a row made by [`Tile::create_empty_rows`], or
    /// appends it if the tile has the sparse layout.
    pub(crate) fn load_sample(&mut self, slot: u32, timestamp: i64, bits: u64) {
        match self {
            Self::Dense(dense) => {
                let found = dense.search_row_by_timestamp(timestamp);
                dense.insert_samples_into_row(
                    found,
                    timestamp,
                    dense.stride.max(slot as usize + 1),
                    &[(slot, bits)],
                );
            }
            Self::Sparse(sparse) => sparse.push(slot, timestamp, bits),
        }
    }

    /// Returns the memory use of the tile's sample buffers in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Dense(dense) => {
                (dense.timestamps.capacity() + dense.values.capacity() + dense.present.capacity())
                    * 8
            }
            Self::Sparse(sparse) => sparse.samples.capacity() * 24 + sparse.newest.capacity() * 4,
        }
    }
}

impl DenseTile {
    fn search_row_by_timestamp(&self, timestamp: i64) -> Result<usize, usize> {
        match self.timestamps.last() {
            Some(last) if *last == timestamp => Ok(self.timestamps.len() - 1),
            Some(last) if *last > timestamp => self.timestamps.binary_search(&timestamp),
            _ => Err(self.timestamps.len()),
        }
    }

    fn get_sample_bits_in_row(&self, row: usize, slot: usize) -> Option<u64> {
        let present = slot < self.stride
            && self.present[row * self.words_per_row + slot / 64] >> (slot % 64) & 1 == 1;
        present.then(|| self.values[row * self.stride + slot])
    }

    fn is_mostly_empty(&self) -> bool {
        self.timestamps.len() >= 8 && self.n_samples * 8 < self.timestamps.len() * self.stride
    }

    fn insert_samples_into_row(
        &mut self,
        found: Result<usize, usize>,
        timestamp: i64,
        n_slots: usize,
        cells: &[Cell],
    ) {
        if n_slots > self.stride {
            self.grow_series_slots(n_slots);
        }
        let row = found.unwrap_or_else(|at| {
            self.reserve_space_for_sample_row();
            self.timestamps.insert(at, timestamp);
            insert_zeros(&mut self.values, at * self.stride, self.stride);
            insert_zeros(
                &mut self.present,
                at * self.words_per_row,
                self.words_per_row,
            );
            at
        });

        let values = &mut self.values[row * self.stride..(row + 1) * self.stride];
        let present = &mut self.present[row * self.words_per_row..(row + 1) * self.words_per_row];
        for (slot, bits) in cells {
            let slot = *slot as usize;
            values[slot] = *bits;
            present[slot / 64] |= 1 << (slot % 64);
        }
        self.n_samples += cells.len();
    }

    /// Reserves space for one more row. The buffers grow by a quarter of a tile rather than by
    /// doubling, because tiles hold most of a shard's memory.
    fn reserve_space_for_sample_row(&mut self) {
        if self.values.capacity() < self.values.len() + self.stride {
            let rows = TARGET_ROWS / 4;
            self.timestamps.reserve_exact(rows);
            self.values.reserve_exact(rows * self.stride);
            self.present.reserve_exact(rows * self.words_per_row);
        }
    }

    fn grow_series_slots(&mut self, n_slots: usize) {
        let stride = n_slots;
        let words = n_slots.div_ceil(64);
        let rows = self.timestamps.len();
        let mut values = Vec::with_capacity(rows.next_multiple_of(TARGET_ROWS / 4) * stride);
        let mut present = Vec::with_capacity(rows.next_multiple_of(TARGET_ROWS / 4) * words);
        for row in 0..rows {
            values.extend_from_slice(&self.values[row * self.stride..(row + 1) * self.stride]);
            values.resize((row + 1) * stride, 0);
            present.extend_from_slice(
                &self.present[row * self.words_per_row..(row + 1) * self.words_per_row],
            );
            present.resize((row + 1) * words, 0);
        }
        (self.stride, self.words_per_row, self.values, self.present) =
            (stride, words, values, present);
    }

    fn to_sparse(&self) -> SparseTile {
        let mut sparse = SparseTile {
            newest: vec![0; self.stride],
            ..SparseTile::default()
        };
        for (row, timestamp) in self.timestamps.iter().enumerate() {
            for slot in 0..self.stride {
                if let Some(bits) = self.get_sample_bits_in_row(row, slot) {
                    sparse.push(slot as u32, *timestamp, bits);
                }
            }
        }
        sparse
    }
}

fn insert_zeros(values: &mut Vec<u64>, at: usize, len: usize) {
    let old_len = values.len();
    values.resize(old_len + len, 0);
    if at < old_len {
        values.copy_within(at..old_len, at + len);
        values[at..at + len].fill(0);
    }
}

impl SparseTile {
    fn push(&mut self, slot: u32, timestamp: i64, bits: u64) {
        let index = slot as usize;
        if index >= self.newest.len() {
            self.newest.resize(index + 1, 0);
        }
        let previous = self.newest[index];
        self.n_active_slots += usize::from(previous == 0);
        self.samples.push(SparseSample {
            timestamp,
            bits,
            slot,
            previous,
        });
        self.newest[index] = self.samples.len() as u32;
    }

    fn samples_newest_first(&self, slot: u32) -> impl Iterator<Item = &SparseSample> {
        let mut next = self.newest.get(slot as usize).copied().unwrap_or(0);
        std::iter::from_fn(move || {
            let sample = self.samples.get((next as usize).checked_sub(1)?)?;
            next = sample.previous;
            Some(sample)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn read_series_samples_from_tile(tile: &Tile, slot: u32) -> Vec<(i64, u64)> {
        let mut timestamps = Vec::new();
        let mut values = Vec::new();
        tile.read_series(slot, &(i64::MIN..=i64::MAX), &mut timestamps, &mut values);
        timestamps
            .into_iter()
            .zip(values.into_iter().map(f64::to_bits))
            .collect()
    }

    proptest! {
        #[test]
        fn head_sample_buffer_returns_the_same_samples_as_a_reference_map(
            sparse in any::<bool>(),
            rows in proptest::collection::vec((0i64..40, proptest::collection::btree_map(0u32..70, any::<u64>(), 0..9)), 0..60),
        ) {
            let mut tile = Tile::new(sparse, 3);
            let mut model: BTreeMap<u32, BTreeMap<i64, u64>> = BTreeMap::new();
            let mut slots = 3;
            for (timestamp, cells) in rows {
                let cells: Vec<Cell> = cells
                    .into_iter()
                    .filter(|(slot, _)| model.get(slot).and_then(|m| m.last_key_value()).is_none_or(|(t, _)| *t < timestamp))
                    .collect();
                if cells.is_empty() {
                    continue;
                }
                for (slot, bits) in &cells {
                    slots = slots.max(*slot as usize + 1);
                    model.entry(*slot).or_default().insert(timestamp, *bits);
                }
                tile.insert_samples_at_timestamp(timestamp, slots, &cells);
            }

            for slot in 0..70 {
                let expected: Vec<_> = model.get(&slot).into_iter().flatten().map(|(t, b)| (*t, *b)).collect();
                prop_assert_eq!(read_series_samples_from_tile(&tile, slot), expected);
                for t in 0..40 {
                    prop_assert_eq!(tile.get_sample_bits(slot, t), model.get(&slot).and_then(|m| m.get(&t)).copied());
                }
            }

            tile.remove_samples(&[0b10], &(10..=20));
            let expected: Vec<_> =
                model.get(&1).into_iter().flatten().filter(|(t, _)| !(10..=20).contains(*t)).map(|(t, b)| (*t, *b)).collect();
            prop_assert_eq!(read_series_samples_from_tile(&tile, 1), expected);
        }
    }

    #[test]
    fn head_sample_buffer_switches_to_sparse_layout_when_rows_are_nearly_empty() {
        let mut tile = Tile::new(false, 100);
        for i in 0..20 {
            tile.insert_samples_at_timestamp(i, 100, &[(i as u32, 1)]);
        }
        assert!(tile.is_sparse());
        assert!(tile.next_tile_is_sparse());
        assert_eq!(read_series_samples_from_tile(&tile, 7), [(7, 1)]);
    }

    #[test]
    fn dense_head_sample_buffer_is_full_after_32_complete_scrapes() {
        let mut tile = Tile::new(false, 2);
        for i in 0..32 {
            assert!(!tile.is_full());
            tile.insert_samples_at_timestamp(i, 2, &[(0, 1), (1, 2)]);
        }
        assert!(tile.is_full() && !tile.is_sparse());
    }
}
