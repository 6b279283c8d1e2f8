//! The labels of many series as numbers, so that a label is decoded and hashed once per index, not
//! once per series.

use std::ops::Range;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use model::Labels;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::query::IndexView;
use super::{IndexError, MemIndex, SealedIndex};

/// A label pair in a [`LabelTable`].
#[derive(Debug)]
pub struct TableLabel {
    /// The position of the label's name in [`LabelTable::names`].
    pub name: usize,
    /// The hash of the name and value, which is the same on every node.
    pub hash: u64,
    value: Range<usize>,
}

/// The labels of many series, as one row of label numbers per series. A label that occurs in
/// several indexes has several numbers.
#[derive(Debug, Default)]
pub struct LabelTable {
    /// The distinct label names.
    pub names: Vec<String>,
    /// The labels, indexed by label number.
    pub labels: Vec<TableLabel>,
    name_numbers: HashMap<String, usize>,
    values: String,
    cells: Vec<u32>,
    row_ends: Vec<usize>,
    /// Maps the numbers that a label's name and value have in the index being read to the label's
    /// number in this table.
    label_numbers: HashMap<(u32, u32), u32>,
}

impl LabelTable {
    /// Returns the value of a label of this table.
    pub fn label_value(&self, label: &TableLabel) -> &str {
        &self.values[label.value.clone()]
    }

    /// Returns the label set that the label numbers in `row` represent.
    pub fn labels_from_numbers(&self, row: &[u32]) -> Labels {
        let labels = row.iter().map(|number| &self.labels[*number as usize]);
        Labels::from_sorted_pairs(
            labels.map(|label| (self.names[label.name].as_str(), self.label_value(label))),
        )
    }

    /// Returns a hash that identifies the label set represented by the label numbers in `row`.
    pub fn label_set_hash(&self, row: &[u32]) -> u64 {
        row.iter().fold(0, |sum, number| {
            sum.wrapping_add(self.labels[*number as usize].hash)
        })
    }

    pub(crate) fn series_label_numbers(&self, index: usize) -> &[u32] {
        &self.cells[index
            .checked_sub(1)
            .map_or(0, |before| self.row_ends[before])..self.row_ends[index]]
    }

    /// Adds the labels of these head series to the table, one row per series. May be called
    /// repeatedly for one index, but only before any sealed (immutable) index is added.
    pub(crate) fn add_series_from_head_index(
        &mut self,
        index: &MemIndex,
        series: &RoaringBitmap,
    ) -> Result<(), IndexError> {
        self.add_series_from_index(index, series)
    }

    /// Adds the labels of these `series` of a sealed (immutable) index to the table, one row per
    /// series.
    pub(crate) fn add_series_from_sealed_index(
        &mut self,
        index: &SealedIndex,
        series: &RoaringBitmap,
    ) -> Result<(), IndexError> {
        self.label_numbers.clear();
        self.add_series_from_index(index, series)
    }

    fn add_series_from_index(
        &mut self,
        index: &impl IndexView,
        series: &RoaringBitmap,
    ) -> Result<(), IndexError> {
        let expected_rows = self.row_ends.len() + series.len() as usize;
        // Adjacent series share most of their labels, so the label numbers of the previous series
        // are reused without a lookup.
        let mut previous = Vec::new();
        index.visit_series_label_pairs(series, &mut |_, pairs| {
            previous.resize(pairs.len(), (None, 0));
            for (pair, (previous_pair, number)) in pairs.iter().zip(&mut previous) {
                if previous_pair.replace(*pair) != Some(*pair) {
                    *number = self.intern_label(index, *pair)?;
                }
                self.cells.push(*number);
            }
            self.row_ends.push(self.cells.len());
            Ok(true)
        })?;

        if self.row_ends.len() == expected_rows {
            Ok(())
        } else {
            Err(IndexError::Format("ordinal"))
        }
    }

    fn intern_label(
        &mut self,
        index: &impl IndexView,
        pair: (u32, u32),
    ) -> Result<u32, IndexError> {
        let vacant = match self.label_numbers.entry(pair) {
            Entry::Occupied(occupied) => return Ok(*occupied.get()),
            Entry::Vacant(vacant) => vacant,
        };

        let text = index.label_name_text(pair.0)?;
        let value = index.label_value_text(pair.0, pair.1)?;
        let name = *self
            .name_numbers
            .entry_ref(text)
            .or_insert(self.names.len());
        if name == self.names.len() {
            self.names.push(text.to_owned());
        }

        let start = self.values.len();
        let hash = xxh3_64_with_seed(value.as_bytes(), xxh3_64(text.as_bytes()));
        self.values.push_str(&value);
        self.labels.push(TableLabel {
            name,
            hash,
            value: start..self.values.len(),
        });
        Ok(*vacant.insert(self.labels.len() as u32 - 1))
    }
}
