//! The mutable in-memory index: label pairs are interned once, each with its postings.

use std::borrow::Cow;
use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashMap, HashTable};
use model::labels::push_label_pair;
use model::seam::Terms;
use model::strings::widen_hash_to_64_bits;
use model::{Labels, Matcher, StringList};
use roaring::RoaringBitmap;

use super::forward::ForwardIndex;
use super::postings::{Postings, PostingsView};
use super::query::{self, IndexView};
use super::values::{LabelValues, ValueRef};
use super::{IndexError, SeriesIndex, TermsWithSeries, seal};
use crate::blocks::Blocks;

/// The number of label values that an index lookup processes per batch, so that their CPU cache
/// misses overlap.
const VALUE_BATCH_LEN: usize = 128;

/// The index of a growing set of series.
///
/// Uses about 25 bytes per series with ten typical labels, and about 100 bytes plus the text for
/// each distinct label pair.
#[derive(Clone, Debug, Default)]
pub struct MemIndex {
    names: Vec<LabelName>,
    name_numbers: HashMap<Box<str>, u32>,
    pairs: Blocks<LabelPair>,
    /// The hash and number of each label pair. Storing the hash lets the table grow without reading
    /// the label strings.
    pair_numbers: HashTable<(u32, u32)>,
    hasher: DefaultHashBuilder,
    all_series: RoaringBitmap,
    forward: ForwardIndex,
    /// The number of series inserted since the postings bitmaps were last converted to their
    /// smallest representation.
    inserts_since_optimize: u64,
}

#[derive(Clone, Debug)]
pub(super) struct LabelName {
    pub(super) text: Box<str>,
    pub(super) values: LabelValues,
}

#[derive(Clone, Debug)]
pub(super) struct LabelPair {
    pub(super) name: u32,
    value: ValueRef,
    pub(super) postings: Postings,
    /// The lowest and highest series ordinal (id in the index) in the postings. They are copied
    /// here because reading them from the postings takes up to three CPU cache misses.
    first: u32,
    last: u32,
    /// The start of the run of consecutive series ordinals (ids in the index) at the end of the
    /// postings: every ordinal from here to `last` is present.
    tail_run_start: u32,
}

impl LabelPair {
    /// Adds the series with the ordinals `first..=last` to the postings of this label pair.
    fn add_ordinal_range_to_postings(&mut self, first: u32, last: u32) {
        let was_empty = matches!(self.postings, Postings::None);
        self.postings
            .insert_consecutive_series_ordinals(first..=last);
        if was_empty || first > self.last.saturating_add(1) {
            self.tail_run_start = first;
        }
        (self.first, self.last) = (self.first.min(first), self.last.max(last));
    }
}

impl MemIndex {
    /// Creates an empty index.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of series.
    pub fn len(&self) -> u64 {
        self.all_series.len()
    }

    /// Returns whether the index has no series.
    pub fn is_empty(&self) -> bool {
        self.all_series.is_empty()
    }

    /// Returns the number of distinct label pairs.
    pub fn label_pair_count(&self) -> usize {
        self.pair_numbers.len()
    }

    /// Adds the series with the id `ordinal` and these `labels` to the index. An existing series
    /// keeps its labels. Ascending ids are the cheapest to add; memory grows with the highest id (8
    /// bytes per 256).
    pub fn insert(&mut self, ordinal: u32, labels: &Labels) {
        if !self.all_series.insert(ordinal) {
            return;
        }

        let mut pairs = [0u32; 32];
        let mut len = 0;
        let mut overflow = Vec::new();
        for (name, value) in labels {
            let number = self.intern_label_pair(name, value);
            self.pairs[number].add_ordinal_range_to_postings(ordinal, ordinal);
            match pairs.get_mut(len) {
                Some(slot) => {
                    *slot = number;
                    len += 1;
                }
                None if overflow.is_empty() => {
                    overflow.extend_from_slice(&pairs);
                    overflow.push(number);
                }
                None => overflow.push(number),
            }
        }

        self.forward.insert(
            ordinal,
            if overflow.is_empty() {
                &pairs[..len]
            } else {
                &overflow
            },
        );
        self.count_inserts_and_optimize_bitmaps_if_due(1);
    }

    /// Adds new series with consecutive ordinals, starting at `first`. Adjacent series share most
    /// label pairs, and a run of series with the same pair costs only one lookup and one insertion.
    pub fn insert_consecutive_series<'a>(
        &mut self,
        first: u32,
        series: impl IntoIterator<Item = &'a Labels>,
    ) {
        // A run is a sequence of adjacent series with the same label pair at the same position. For
        // each label of the previous series, `runs` holds the pair and the first series of its run,
        // and `numbers` holds the pair's id.
        let mut runs = Vec::new();
        let mut numbers = Vec::new();
        let mut ordinal = first;
        for labels in series {
            let mut len = 0;
            for pair in labels {
                if len == runs.len() {
                    runs.push((pair, ordinal));
                    numbers.push(self.intern_label_pair(pair.0, pair.1));
                } else if runs[len].0 != pair {
                    self.pairs[numbers[len]]
                        .add_ordinal_range_to_postings(runs[len].1, ordinal - 1);
                    (runs[len], numbers[len]) =
                        ((pair, ordinal), self.intern_label_pair(pair.0, pair.1));
                }
                len += 1;
            }

            for ((_, start), number) in runs.drain(len..).zip(numbers.drain(len..)) {
                self.pairs[number].add_ordinal_range_to_postings(start, ordinal - 1);
            }
            self.forward.insert(ordinal, &numbers);
            ordinal += 1;
        }

        for ((_, start), number) in runs.into_iter().zip(numbers) {
            self.pairs[number].add_ordinal_range_to_postings(start, ordinal - 1);
        }
        let added = self.all_series.insert_range(first..ordinal);
        self.count_inserts_and_optimize_bitmaps_if_due(added);
    }

    fn count_inserts_and_optimize_bitmaps_if_due(&mut self, n_series: u64) {
        self.inserts_since_optimize += n_series;
        if self.inserts_since_optimize >= 1024
            && self.inserts_since_optimize * 4 >= self.all_series.len()
        {
            self.optimize_bitmaps();
        }
    }

    /// Converts the postings bitmaps to their smallest representation. Runs automatically each time
    /// the index has grown by a third.
    pub fn optimize_bitmaps(&mut self) {
        self.inserts_since_optimize = 0;
        self.all_series.optimize();
        for pair in self.pairs.iter_mut() {
            pair.postings.optimize_bitmap();
        }
    }

    /// Removes the series with the id `ordinal` from the index and returns whether it existed. For
    /// many series, [`Self::remove_series_set`] is cheaper.
    pub fn remove(&mut self, ordinal: u32) -> bool {
        let exists = self.all_series.contains(ordinal);
        if exists {
            self.remove_series_set(&RoaringBitmap::from_iter([ordinal]));
        }
        exists
    }

    /// Removes these series, and the label names and values that no other series has.
    pub fn remove_series_set(&mut self, ordinals: &RoaringBitmap) {
        let ordinals = ordinals & &self.all_series;
        let mut affected_pairs: Vec<u32> = Vec::new();
        for ordinal in &ordinals {
            affected_pairs.extend(self.forward.label_pair_numbers(ordinal));
            self.forward.remove(ordinal);
        }
        self.all_series -= &ordinals;

        affected_pairs.sort_unstable();
        affected_pairs.dedup();
        let mut names = Vec::new();
        for number in affected_pairs {
            let pair = &mut self.pairs[number];
            pair.postings.remove_all(&ordinals);
            if let Some(span) = pair.postings.as_postings_view().ordinal_range() {
                (pair.first, pair.tail_run_start, pair.last) =
                    (*span.start(), *span.end(), *span.end());
            } else {
                let hash = hash_label_pair(
                    &self.hasher,
                    pair.name,
                    &self.names[pair.name as usize].values[pair.value],
                );
                if let Ok(entry) = self
                    .pair_numbers
                    .find_entry(widen_hash_to_64_bits(hash), |(_, n)| *n == number)
                {
                    entry.remove();
                }
                names.push(pair.name);
                self.pairs.remove(number);
            }
        }

        names.sort_unstable();
        names.dedup();
        for name in names {
            let values = &mut self.names[name as usize].values;
            if values.retain(|number| self.pairs.get(number).is_some()) {
                values
                    .iter()
                    .for_each(|value| self.pairs[value.pair].value = value);
            }
        }

        self.pairs.free_empty_blocks();
        if self.pair_numbers.capacity() > 1024
            && self.pair_numbers.capacity() / 4 > self.pair_numbers.len()
        {
            self.pair_numbers
                .shrink_to_fit(|(hash, _)| widen_hash_to_64_bits(*hash));
        }
    }

    /// Appends the encoded labels (`Labels::as_bytes`) of the series with the id `ordinal` to
    /// `out`. Appends nothing if the series is absent.
    pub fn append_encoded_series_labels(&self, ordinal: u32, out: &mut Vec<u8>) {
        for number in self.forward.label_pair_numbers(ordinal) {
            let (name, value) = self.label_name_and_value(&self.pairs[number]);
            push_label_pair(out, name, value);
        }
    }

    fn series_labels(&self, ordinal: u32) -> Labels {
        self.labels_from_label_pair_ids(self.forward.label_pair_numbers(ordinal))
    }

    fn labels_from_label_pair_ids(&self, pairs: impl Iterator<Item = u32>) -> Labels {
        Labels::from_sorted_pairs(
            pairs.map(|number| self.label_name_and_value(&self.pairs[number])),
        )
    }

    /// Returns the label name and value of `pair`.
    #[inline]
    pub(super) fn label_name_and_value(&self, pair: &LabelPair) -> (&str, &str) {
        let name = &self.names[pair.name as usize];
        (&name.text, &name.values[pair.value])
    }

    /// Returns a function that reads the labels of an existing series: all labels, or only those in
    /// `names`.
    pub(crate) fn series_labels_lookup_fn(
        &self,
        names: Option<&[String]>,
    ) -> impl FnMut(u32) -> Labels + '_ {
        let numbers = |names: &[String]| {
            let existing_names = names
                .iter()
                .filter_map(|name| self.name_numbers.get(name.as_str()));
            let mut numbers: Vec<u32> = existing_names.copied().collect();
            numbers.sort_unstable();
            numbers
        };
        let wanted = names.map(numbers);

        // Adjacent series mostly have the same values for the requested labels, so the previous
        // result is reused and they share one allocation.
        let mut pairs = Vec::new();
        let mut last_pairs = Vec::new();
        let mut last_labels = Labels::empty();
        move |ordinal| {
            let Some(wanted) = &wanted else {
                return self.series_labels(ordinal);
            };
            pairs.clear();
            let is_wanted = |pair: &u32| wanted.binary_search(&self.pairs[*pair].name).is_ok();
            pairs.extend(self.forward.label_pair_numbers(ordinal).filter(is_wanted));
            if pairs != last_pairs {
                last_labels = self.labels_from_label_pair_ids(pairs.iter().copied());
                std::mem::swap(&mut pairs, &mut last_pairs);
            }
            last_labels.clone()
        }
    }

    /// Returns a function that computes the hash of all labels of an existing series, as
    /// [`super::SealedIndex::visit_named_labels`] does.
    pub(crate) fn label_set_hash_fn(&self) -> impl FnMut(u32) -> u128 + '_ {
        // Adjacent series share most of their labels, whose hashes are then reused.
        let mut previous: Vec<(u32, u128)> = Vec::new();
        move |ordinal| {
            let mut sum = 0u128;
            for (at, pair) in self.forward.label_pair_numbers(ordinal).enumerate() {
                if previous.get(at).is_none_or(|(hashed, _)| *hashed != pair) {
                    let (name, value) = self.label_name_and_value(&self.pairs[pair]);
                    let hashed = (pair, super::sealed::hash_label(name, value));
                    previous.resize(previous.len().max(at + 1), hashed);
                    previous[at] = hashed;
                }
                sum = sum.wrapping_add(previous[at].1);
            }
            sum
        }
    }

    /// Prefetches the label pairs of the series with the ids `ordinals` into the CPU cache, so that
    /// the memory accesses run in parallel rather than one by one.
    pub(crate) fn prefetch_label_pairs(&self, ordinals: impl Iterator<Item = u32>) {
        std::hint::black_box(
            ordinals
                .filter_map(|ordinal| self.forward.label_pair_numbers(ordinal).next())
                .max(),
        );
    }

    /// Appends the serialized form of the index, which [`super::SealedIndex`] reads.
    pub fn serialize_index_into(&self, out: &mut Vec<u8>) -> Result<(), IndexError> {
        let (block, _) = seal::serialize_immutable_label_index(self, seal::VERSION)?;
        if out.is_empty() {
            *out = block;
        } else {
            out.extend_from_slice(&block);
        }
        Ok(())
    }

    /// Returns the block with which a [`super::SealedIndex`] is opened, and the body that it loads
    /// on demand.
    pub(crate) fn serialize_index_with_body(&self) -> Result<(Vec<u8>, Vec<u8>), IndexError> {
        seal::serialize_immutable_label_index(self, seal::SPLIT_VERSION)
    }

    pub(super) fn label_pairs_in_use(&self) -> impl Iterator<Item = &LabelPair> {
        self.pairs.iter()
    }

    pub(super) fn label_names_in_use(&self) -> impl Iterator<Item = (u32, &LabelName)> {
        (0..)
            .zip(&self.names)
            .filter(|(_, name)| name.values.len() > 0)
    }

    pub(super) fn all_series_ids_bitmap(&self) -> &RoaringBitmap {
        &self.all_series
    }

    pub(super) fn label_pair_by_id(&self, number: u32) -> &LabelPair {
        &self.pairs[number]
    }

    /// Returns the ids of the interned label pairs of a series, ordered by label name.
    pub(super) fn label_pair_ids_of_series(&self, ordinal: u32) -> impl Iterator<Item = u32> + '_ {
        self.forward.label_pair_numbers(ordinal)
    }

    /// Returns the id of the label pair with this name and value, and interns the pair if it is
    /// new.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "2^32 pairs would not fit into memory"
    )]
    fn intern_label_pair(&mut self, name: &str, value: &str) -> u32 {
        let name_number = match self.name_numbers.get(name) {
            Some(number) => *number,
            None => {
                let number = self.names.len() as u32;
                self.names.push(LabelName {
                    text: name.into(),
                    values: LabelValues::default(),
                });
                self.name_numbers.insert(name.into(), number);
                number
            }
        };

        let pair_hash = hash_label_pair(&self.hasher, name_number, value);
        if let Some(number) = self.find_label_pair(pair_hash, name_number, value) {
            return number;
        }

        let values = &mut self.names[name_number as usize].values;
        let number = self.pairs.insert_with(|number| LabelPair {
            name: name_number,
            value: values.insert(number, value),
            postings: Postings::None,
            first: u32::MAX,
            last: 0,
            tail_run_start: 0,
        });
        let entry = (pair_hash, number);
        self.pair_numbers
            .insert_unique(widen_hash_to_64_bits(pair_hash), entry, |(hash, _)| {
                widen_hash_to_64_bits(*hash)
            });
        number
    }

    /// Returns the id of the interned label pair with this name and value. `hash` must come from
    /// [`hash_label_pair`].
    fn find_label_pair(&self, hash: u32, name: u32, value: &str) -> Option<u32> {
        let is_same_pair =
            |pair: &LabelPair| pair.name == name && self.label_name_and_value(pair).1 == value;
        let is_match = |(stored_hash, number): &(u32, u32)| {
            *stored_hash == hash && is_same_pair(&self.pairs[*number])
        };
        self.pair_numbers
            .find(widen_hash_to_64_bits(hash), is_match)
            .map(|(_, number)| *number)
    }
}

fn hash_label_pair(hasher: &DefaultHashBuilder, name: u32, value: &str) -> u32 {
    hasher.hash_one((name, value)) as u32
}

impl IndexView for MemIndex {
    const PAIRS_COST: u64 = 1;

    fn all_series_ordinals(&self) -> &RoaringBitmap {
        &self.all_series
    }

    fn find_label_name_number(&self, name: &str) -> Result<Option<u32>, IndexError> {
        Ok(self
            .name_numbers
            .get(name)
            .copied()
            .filter(|n| self.names[*n as usize].values.len() > 0))
    }

    fn visit_label_names(&self, visit: &mut dyn FnMut(u32, &str)) -> Result<(), IndexError> {
        let mut names: Vec<(u32, &LabelName)> = self.label_names_in_use().collect();
        names.sort_unstable_by(|a, b| a.1.text.cmp(&b.1.text));
        for (number, name) in names {
            visit(number, &name.text);
        }
        Ok(())
    }

    fn label_value_count(&self, name: u32) -> Result<usize, IndexError> {
        Ok(self.names[name as usize].values.len())
    }

    fn find_postings(
        &self,
        name: u32,
        value: &str,
    ) -> Result<Option<PostingsView<'_>>, IndexError> {
        let found = self.find_label_pair(hash_label_pair(&self.hasher, name, value), name, value);
        Ok(found.map(|number| self.pairs[number].postings.as_postings_view()))
    }

    fn visit_label_values<'s>(
        &'s self,
        name: u32,
        prefix: &str,
        visit: &mut query::ValueVisitor<'_, 's>,
    ) -> Result<(), IndexError> {
        let values = &self.names[name as usize].values;
        for value in values.values_with_prefix(prefix) {
            if !visit(&values[value], &|| {
                Ok(self.pairs[value.pair].postings.as_postings_view())
            })? {
                break;
            }
        }
        Ok(())
    }

    fn visit_values_that_may_contain<'s>(
        &'s self,
        name: u32,
        substring: &str,
        visit: &mut query::ValueVisitor<'_, 's>,
    ) -> Result<(), IndexError> {
        let values = &self.names[name as usize].values;
        for value in values.values_that_may_contain(substring) {
            let postings = || Ok(self.pairs[value.pair].postings.as_postings_view());
            if !visit(&values[value], &postings)? {
                break;
            }
        }
        Ok(())
    }

    fn sorted_value_count(&self, name: u32) -> Result<usize, IndexError> {
        let values = &self.names[name as usize].values;
        Ok(values.len() - values.unsorted().len())
    }

    fn visit_unsorted_values<'s>(
        &'s self,
        name: u32,
        visit: &mut query::ValueVisitor<'_, 's>,
    ) -> Result<(), IndexError> {
        let values = &self.names[name as usize].values;
        for value in values.unsorted() {
            let postings = || Ok(self.pairs[value.pair].postings.as_postings_view());
            if !visit(&values[*value], &postings)? {
                break;
            }
        }
        Ok(())
    }

    /// Processes the label values in batches, so that their CPU cache misses overlap. The series
    /// that share a label value mostly have consecutive ids, in which case the value's postings
    /// need not be read.
    fn label_values_with_highest_series_ordinal(
        &self,
        name: u32,
        within: Option<&RoaringBitmap>,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<TermsWithSeries, IndexError> {
        let values = &self.names[name as usize].values;
        let capacity = values.len().min(8 * VALUE_BATCH_LEN);
        let mut found = TermsWithSeries {
            terms: StringList::with_capacity(capacity),
            series: Vec::with_capacity(capacity),
        };
        let mut wanted_values = Vec::with_capacity(VALUE_BATCH_LEN);
        let mut candidates = Vec::with_capacity(VALUE_BATCH_LEN);
        let pair_of = |value: &ValueRef| &self.pairs[value.pair];

        for batch in values.iter_batches(VALUE_BATCH_LEN) {
            // Drop the label values that no series in `within` can have before calling the
            // predicate `is_wanted`, because `within` is the more selective filter.
            if let Some(set) = within {
                candidates.extend(batch.iter().map(pair_of).map(|pair| (pair, pair.last)));
                candidates.retain_mut(|(pair, last)| {
                    set.range(pair.first..=*last)
                        .next_back()
                        .map(|series| *last = series)
                        .is_some()
                });
                candidates.retain(|(pair, _)| is_wanted(&values[pair.value]));
            } else {
                wanted_values.extend(batch.iter().filter(|value| is_wanted(&values[**value])));
                candidates.extend(
                    wanted_values
                        .drain(..)
                        .map(pair_of)
                        .map(|pair| (pair, pair.last)),
                );
            }

            for (pair, last) in candidates.drain(..) {
                let series = match within {
                    Some(set) if last < pair.tail_run_start => pair
                        .postings
                        .as_postings_view()
                        .last_series_ordinal_in_intersection(set),
                    _ => Some(last),
                };
                found.add_label_name_or_value(&values[pair.value], series);
            }
        }
        Ok(found)
    }

    fn label_name_text(&self, name: u32) -> Result<&str, IndexError> {
        Ok(&self.names[name as usize].text)
    }

    fn label_value_text(&self, _name: u32, value: u32) -> Result<Cow<'_, str>, IndexError> {
        Ok(Cow::Borrowed(
            self.label_name_and_value(&self.pairs[value]).1,
        ))
    }

    fn visit_series_label_pairs(
        &self,
        within: &RoaringBitmap,
        visit: &mut query::PairsVisitor<'_>,
    ) -> Result<(), IndexError> {
        self.prefetch_label_pairs(within.iter().take(1 << 12));
        let mut pairs = Vec::new();
        for ordinal in within {
            pairs.clear();
            pairs.extend(
                self.forward
                    .label_pair_numbers(ordinal)
                    .map(|n| (self.pairs[n].name, n)),
            );
            if (!pairs.is_empty() || self.all_series.contains(ordinal)) && !visit(ordinal, &pairs)?
            {
                break;
            }
        }
        Ok(())
    }
}

impl SeriesIndex for MemIndex {
    fn all_series(&self) -> Cow<'_, RoaringBitmap> {
        Cow::Borrowed(&self.all_series)
    }

    fn select_series(&self, matchers: &[Matcher]) -> Result<RoaringBitmap, IndexError> {
        query::select_series_by_matchers(self, matchers)
    }

    fn find_label_names_or_values(
        &self,
        terms: Terms<'_>,
        within: Option<&RoaringBitmap>,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<TermsWithSeries, IndexError> {
        query::find_label_names_or_values_with_example_series(self, terms, within, is_wanted)
    }

    fn n_label_values(&self, name: &str) -> Result<usize, IndexError> {
        let number = self.find_label_name_number(name)?;
        number.map_or(Ok(0), |number| self.label_value_count(number))
    }

    fn first_label_values(
        &self,
        name: &str,
        within: Option<&RoaringBitmap>,
        count: usize,
    ) -> Result<TermsWithSeries, IndexError> {
        query::first_label_values(self, name, within, count)
    }

    fn series_with_label_name_or_value(
        &self,
        terms: Terms<'_>,
        term: &str,
    ) -> Result<RoaringBitmap, IndexError> {
        query::series_with_label_name_or_value(self, terms, term)
    }

    fn label_digest(&self) -> Result<model::digest::Digest, IndexError> {
        query::summarize_label_names_and_values(self)
    }

    fn visit_labels(
        &self,
        within: &RoaringBitmap,
        visit: &mut dyn FnMut(u32, Labels) -> bool,
    ) -> Result<(), IndexError> {
        for ordinal in within {
            if self.all_series.contains(ordinal) && !visit(ordinal, self.series_labels(ordinal)) {
                break;
            }
        }
        Ok(())
    }

    fn get_labels(&self, ordinal: u32) -> Result<Option<Labels>, IndexError> {
        Ok(self
            .all_series
            .contains(ordinal)
            .then(|| self.series_labels(ordinal)))
    }

    fn memory_bytes(&self) -> usize {
        let postings = self
            .pairs
            .iter()
            .map(|pair| pair.postings.memory_bytes())
            .sum::<usize>()
            + self.pairs.memory_bytes();
        let names: usize = self
            .names
            .iter()
            .map(|name| size_of::<LabelName>() + 64 + name.text.len() + name.values.memory_bytes())
            .sum();
        let table = self.pair_numbers.capacity() * 10;
        self.forward.memory_bytes() + self.all_series.serialized_size() + postings + names + table
    }
}
