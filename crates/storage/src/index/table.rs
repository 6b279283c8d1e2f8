//! The labels of many series as numbers, so that a label is decoded and hashed once per index, not once per series.

use std::ops::Range;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use model::Labels;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::query::View;
use super::{IndexError, MemIndex, SealedIndex};

/// A name and a value.
#[derive(Debug)]
pub struct TableLabel {
    /// Its position in [`LabelTable::names`].
    pub name: usize,
    /// Of the name and the value, the same on every node.
    pub hash: u64,
    value: Range<usize>,
}

/// One row of label numbers for each series. A label that is in several indexes has several numbers.
#[derive(Debug, Default)]
pub struct LabelTable {
    /// Each once.
    pub names: Vec<String>,
    /// By number.
    pub labels: Vec<TableLabel>,
    name_numbers: HashMap<String, usize>,
    values: String,
    cells: Vec<u32>,
    row_ends: Vec<usize>,
    /// By the numbers of the index that is being read.
    known: HashMap<(u32, u32), u32>,
}

impl LabelTable {
    /// The value of one of its labels.
    pub fn value(&self, label: &TableLabel) -> &str {
        &self.values[label.value.clone()]
    }

    /// The label set of a row.
    pub fn labels_of(&self, row: &[u32]) -> Labels {
        let labels = row.iter().map(|number| &self.labels[*number as usize]);
        Labels::from_sorted(labels.map(|label| (self.names[label.name].as_str(), self.value(label))))
    }

    /// Identifies the label set of a row.
    pub fn hash_of(&self, row: &[u32]) -> u64 {
        row.iter().fold(0, |sum, number| sum.wrapping_add(self.labels[*number as usize].hash))
    }

    pub(crate) fn row(&self, at: usize) -> &[u32] {
        &self.cells[at.checked_sub(1).map_or(0, |before| self.row_ends[before])..self.row_ends[at]]
    }

    /// Adds a row for each of these series. May be repeated for one index, before any sealed one is added.
    pub(crate) fn add_head(&mut self, index: &MemIndex, series: &RoaringBitmap) -> Result<(), IndexError> {
        self.add(index, series)
    }

    /// Adds a row for each of these series.
    pub(crate) fn add_sealed(
        &mut self,
        index: &SealedIndex<Vec<u8>>,
        series: &RoaringBitmap,
    ) -> Result<(), IndexError> {
        self.known.clear();
        self.add(index, series)
    }

    fn add(&mut self, index: &impl View, series: &RoaringBitmap) -> Result<(), IndexError> {
        let rows = self.row_ends.len() + series.len() as usize;
        // Neighbours share most of their labels, which saves the lookup.
        let mut previous = Vec::new();
        index.visit_pairs(series, &mut |_, pairs| {
            previous.resize(pairs.len(), (None, 0));
            for (pair, (before, number)) in pairs.iter().zip(&mut previous) {
                if before.replace(*pair) != Some(*pair) {
                    *number = self.number_of(index, *pair)?;
                }
                self.cells.push(*number);
            }
            self.row_ends.push(self.cells.len());
            Ok(true)
        })?;
        if self.row_ends.len() == rows { Ok(()) } else { Err(IndexError::Format("ordinal")) }
    }

    fn number_of(&mut self, index: &impl View, pair: (u32, u32)) -> Result<u32, IndexError> {
        let vacant = match self.known.entry(pair) {
            Entry::Occupied(known) => return Ok(*known.get()),
            Entry::Vacant(vacant) => vacant,
        };
        let (text, value) = (index.name_text(pair.0)?, index.value(pair.0, pair.1)?);
        let name = *self.name_numbers.entry_ref(text).or_insert(self.names.len());
        if name == self.names.len() {
            self.names.push(text.to_owned());
        }
        let (start, hash) =
            (self.values.len(), xxh3_64_with_seed(value.as_bytes(), xxh3_64(text.as_bytes())));
        self.values.push_str(&value);
        self.labels.push(TableLabel { name, hash, value: start..self.values.len() });
        Ok(*vacant.insert(self.labels.len() as u32 - 1))
    }
}
