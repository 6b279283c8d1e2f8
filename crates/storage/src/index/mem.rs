//! The index that grows and shrinks: label pairs interned once, each with its postings.

use std::borrow::Cow;
use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashMap, HashTable};
use model::labels::push_pair;
use model::seam::Terms;
use model::strings::spread;
use model::{Labels, Matcher, StringList};
use roaring::RoaringBitmap;

use super::forward::ForwardIndex;
use super::postings::{Ids, Postings};
use super::query::{self, View};
use super::values::{Value, Values};
use super::{IndexError, SeriesIndex, Witnesses, seal};
use crate::blocks::Blocks;

/// Values whose cache misses overlap.
const TOGETHER: usize = 128;

/// The index of a growing set of series.
///
/// About 25 bytes a series with ten ordinary labels, and about 100 bytes and its text for each distinct label pair.
#[derive(Clone, Debug, Default)]
pub struct MemIndex {
    names: Vec<Name>,
    name_numbers: HashMap<Box<str>, u32>,
    pairs: Blocks<Pair>,
    /// Hashes and numbers: a table that grows needs no look at the texts.
    pair_numbers: HashTable<(u32, u32)>,
    hasher: DefaultHashBuilder,
    all: RoaringBitmap,
    forward: ForwardIndex,
    /// Series inserted since bitmaps were last made small.
    unoptimized: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Name {
    pub(super) text: Box<str>,
    pub(super) values: Values,
}

#[derive(Clone, Debug)]
pub(super) struct Pair {
    pub(super) name: u32,
    value: Value,
    pub(super) postings: Postings,
    /// The first and the last of them, which there take up to three cache misses to get at.
    first: u32,
    last: u32,
    /// From this one to the last, all ordinals are among them.
    run: u32,
}

impl Pair {
    /// Adds the ordinals from `first` to `last`.
    fn insert(&mut self, first: u32, last: u32) {
        let is_first = matches!(self.postings, Postings::None);
        self.postings.insert_run(first..=last);
        if is_first || first > self.last.saturating_add(1) {
            self.run = first;
        }
        (self.first, self.last) = (self.first.min(first), self.last.max(last));
    }
}

impl MemIndex {
    /// An empty index.
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of series.
    pub fn len(&self) -> u64 {
        self.all.len()
    }

    /// Whether there is no series.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Number of distinct label pairs.
    pub fn label_pairs(&self) -> usize {
        self.pair_numbers.len()
    }

    /// Adds the series `ordinal`. One that is already there keeps its labels. Ascending ordinals are the cheapest;
    /// memory grows with the highest one (8 bytes for each 256).
    pub fn insert(&mut self, ordinal: u32, labels: &Labels) {
        if !self.all.insert(ordinal) {
            return;
        }
        let mut pairs = [0u32; 32];
        let mut len = 0;
        let mut more = Vec::new();
        for (name, value) in labels {
            let number = self.pair(name, value);
            self.pairs[number].insert(ordinal, ordinal);
            match pairs.get_mut(len) {
                Some(slot) => {
                    *slot = number;
                    len += 1;
                }
                None if more.is_empty() => {
                    more.extend_from_slice(&pairs);
                    more.push(number);
                }
                None => more.push(number),
            }
        }
        self.forward.insert(ordinal, if more.is_empty() { &pairs[..len] } else { &more });
        self.note_inserted(1);
    }

    /// Adds new series with the ordinals from `first` on. Neighbours share most label pairs, and each run of a pair costs
    /// one lookup and one insertion.
    pub fn insert_consecutive<'a>(&mut self, first: u32, series: impl IntoIterator<Item = &'a Labels>) {
        // By position among the labels of the previous series: the pair and the beginning of its run, and its number.
        let (mut runs, mut numbers) = (Vec::new(), Vec::new());
        let mut ordinal = first;
        for labels in series {
            let mut len = 0;
            for pair in labels {
                if len == runs.len() {
                    runs.push((pair, ordinal));
                    numbers.push(self.pair(pair.0, pair.1));
                } else if runs[len].0 != pair {
                    self.pairs[numbers[len]].insert(runs[len].1, ordinal - 1);
                    (runs[len], numbers[len]) = ((pair, ordinal), self.pair(pair.0, pair.1));
                }
                len += 1;
            }
            for ((_, start), number) in runs.drain(len..).zip(numbers.drain(len..)) {
                self.pairs[number].insert(start, ordinal - 1);
            }
            self.forward.insert(ordinal, &numbers);
            ordinal += 1;
        }
        for ((_, start), number) in runs.into_iter().zip(numbers) {
            self.pairs[number].insert(start, ordinal - 1);
        }
        let added = self.all.insert_range(first..ordinal);
        self.note_inserted(added);
    }

    fn note_inserted(&mut self, series: u64) {
        self.unoptimized += series;
        if self.unoptimized >= 1024 && self.unoptimized * 4 >= self.all.len() {
            self.optimize();
        }
    }

    /// Brings the bitmaps into their smallest form. Happens by itself each time the index has grown by a third.
    pub fn optimize(&mut self) {
        self.unoptimized = 0;
        self.all.optimize();
        for pair in self.pairs.iter_mut() {
            pair.postings.optimize();
        }
    }

    /// Removes the series `ordinal` and says whether it was there. For many, [`Self::remove_all`] is cheaper.
    pub fn remove(&mut self, ordinal: u32) -> bool {
        let known = self.all.contains(ordinal);
        if known {
            self.remove_all(&RoaringBitmap::from_iter([ordinal]));
        }
        known
    }

    /// Removes these series, and what of names and values only they had.
    pub fn remove_all(&mut self, ordinals: &RoaringBitmap) {
        let ordinals = ordinals & &self.all;
        let mut touched: Vec<u32> = Vec::new();
        for ordinal in &ordinals {
            touched.extend(self.forward.pairs(ordinal));
            self.forward.remove(ordinal);
        }
        self.all -= &ordinals;
        touched.sort_unstable();
        touched.dedup();
        let mut names = Vec::new();
        for number in touched {
            let pair = &mut self.pairs[number];
            pair.postings.remove_all(&ordinals);
            if let Some(span) = pair.postings.ids().span() {
                (pair.first, pair.run, pair.last) = (*span.start(), *span.end(), *span.end());
            } else {
                let hash = hash(&self.hasher, pair.name, &self.names[pair.name as usize].values[pair.value]);
                if let Ok(entry) = self.pair_numbers.find_entry(spread(hash), |(_, n)| *n == number) {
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
                values.iter().for_each(|value| self.pairs[value.pair].value = value);
            }
        }
        self.pairs.tidy();
        if self.pair_numbers.capacity() > 1024 && self.pair_numbers.capacity() / 4 > self.pair_numbers.len() {
            self.pair_numbers.shrink_to_fit(|(hash, _)| spread(*hash));
        }
    }

    /// Appends the canonical bytes of the labels of `ordinal` (`Labels::as_bytes`); nothing when it is not there.
    pub fn put_labels(&self, ordinal: u32, out: &mut Vec<u8>) {
        for number in self.forward.pairs(ordinal) {
            let (name, value) = self.texts(&self.pairs[number]);
            push_pair(out, name, value);
        }
    }

    fn labels_of(&self, ordinal: u32) -> Labels {
        self.labels_from(self.forward.pairs(ordinal))
    }

    fn labels_from(&self, pairs: impl Iterator<Item = u32>) -> Labels {
        Labels::from_sorted(pairs.map(|number| self.texts(&self.pairs[number])))
    }

    /// Name and value.
    #[inline]
    pub(super) fn texts(&self, pair: &Pair) -> (&str, &str) {
        let name = &self.names[pair.name as usize];
        (&name.text, &name.values[pair.value])
    }

    /// What gives the labels of series that are there: all, or those of these `names`.
    pub(crate) fn label_reader(&self, names: Option<&[String]>) -> impl FnMut(u32) -> Labels + '_ {
        let numbers = |names: &[String]| {
            let known = names.iter().filter_map(|name| self.name_numbers.get(name.as_str()));
            let mut numbers: Vec<u32> = known.copied().collect();
            numbers.sort_unstable();
            numbers
        };
        let wanted = names.map(numbers);
        // Neighbours mostly have the same few labels, and then share them.
        let (mut pairs, mut last_pairs, mut last) = (Vec::new(), Vec::new(), Labels::empty());
        move |ordinal| {
            let Some(wanted) = &wanted else { return self.labels_of(ordinal) };
            pairs.clear();
            let is_wanted = |pair: &u32| wanted.binary_search(&self.pairs[*pair].name).is_ok();
            pairs.extend(self.forward.pairs(ordinal).filter(is_wanted));
            if pairs != last_pairs {
                last = self.labels_from(pairs.iter().copied());
                std::mem::swap(&mut pairs, &mut last_pairs);
            }
            last.clone()
        }
    }

    /// Has the processor fetch the pairs of these series, so that their cache misses overlap.
    pub(crate) fn prefetch(&self, ordinals: impl Iterator<Item = u32>) {
        std::hint::black_box(ordinals.filter_map(|ordinal| self.forward.pairs(ordinal).next()).max());
    }

    /// How many values label `name` has.
    pub(crate) fn n_values(&self, name: &str) -> usize {
        self.name_numbers.get(name).map_or(0, |number| self.names[*number as usize].values.len())
    }

    /// Appends the sealed form, see [`super::SealedIndex`].
    pub fn seal(&self, out: &mut Vec<u8>) -> Result<(), IndexError> {
        seal::seal(self, out)
    }

    pub(super) fn pairs_in_use(&self) -> impl Iterator<Item = &Pair> {
        self.pairs.iter()
    }

    pub(super) fn names_in_use(&self) -> impl Iterator<Item = (u32, &Name)> {
        (0..).zip(&self.names).filter(|(_, name)| name.values.len() > 0)
    }

    pub(super) fn series_bitmap(&self) -> &RoaringBitmap {
        &self.all
    }

    pub(super) fn pair_at(&self, number: u32) -> &Pair {
        &self.pairs[number]
    }

    /// The pairs of a series, in the order of the labels' names.
    pub(super) fn pairs_of(&self, ordinal: u32) -> impl Iterator<Item = u32> + '_ {
        self.forward.pairs(ordinal)
    }

    /// The number of the pair, made if it is new.
    #[allow(clippy::cast_possible_truncation, reason = "2^32 pairs would not fit into memory")]
    fn pair(&mut self, name: &str, value: &str) -> u32 {
        let name_number = match self.name_numbers.get(name) {
            Some(number) => *number,
            None => {
                let number = self.names.len() as u32;
                self.names.push(Name { text: name.into(), values: Values::default() });
                self.name_numbers.insert(name.into(), number);
                number
            }
        };
        let hash_of_pair = hash(&self.hasher, name_number, value);
        if let Some(number) = self.find_pair(hash_of_pair, name_number, value) {
            return number;
        }
        let values = &mut self.names[name_number as usize].values;
        let number = self.pairs.insert_with(|number| Pair {
            name: name_number,
            value: values.insert(number, value),
            postings: Postings::None,
            first: u32::MAX,
            last: 0,
            run: 0,
        });
        let entry = (hash_of_pair, number);
        self.pair_numbers.insert_unique(spread(hash_of_pair), entry, |(hash, _)| spread(*hash));
        number
    }

    /// The number of the pair with that [`hash`], name and value.
    fn find_pair(&self, hash: u32, name: u32, value: &str) -> Option<u32> {
        let is_it = |pair: &Pair| pair.name == name && self.texts(pair).1 == value;
        let same = |(known, number): &(u32, u32)| *known == hash && is_it(&self.pairs[*number]);
        self.pair_numbers.find(spread(hash), same).map(|(_, number)| *number)
    }
}

fn hash(hasher: &DefaultHashBuilder, name: u32, value: &str) -> u32 {
    hasher.hash_one((name, value)) as u32
}

impl View for MemIndex {
    const PAIRS_COST: u64 = 1;

    fn series(&self) -> &RoaringBitmap {
        &self.all
    }

    fn name(&self, name: &str) -> Result<Option<u32>, IndexError> {
        Ok(self.name_numbers.get(name).copied().filter(|n| self.names[*n as usize].values.len() > 0))
    }

    fn visit_names(&self, each: &mut dyn FnMut(u32, &str)) -> Result<(), IndexError> {
        let mut names: Vec<(u32, &Name)> = self.names_in_use().collect();
        names.sort_unstable_by(|a, b| a.1.text.cmp(&b.1.text));
        for (number, name) in names {
            each(number, &name.text);
        }
        Ok(())
    }

    fn values(&self, name: u32) -> Result<usize, IndexError> {
        Ok(self.names[name as usize].values.len())
    }

    fn find(&self, name: u32, value: &str) -> Result<Option<Ids<'_>>, IndexError> {
        let found = self.find_pair(hash(&self.hasher, name, value), name, value);
        Ok(found.map(|number| self.pairs[number].postings.ids()))
    }

    fn visit_values<'s>(
        &'s self,
        name: u32,
        prefix: &str,
        each: &mut query::EachValue<'_, 's>,
    ) -> Result<(), IndexError> {
        let values = &self.names[name as usize].values;
        for value in values.starting_with(prefix) {
            if !each(&values[value], &|| Ok(self.pairs[value.pair].postings.ids()))? {
                break;
            }
        }
        Ok(())
    }

    /// Step by step for many values, so that their cache misses overlap. The series of a value mostly lie together: then its
    /// postings need no look.
    fn last_of_values(
        &self,
        name: u32,
        within: Option<&RoaringBitmap>,
        wanted: &dyn Fn(&str) -> bool,
    ) -> Result<Witnesses, IndexError> {
        let values = &self.names[name as usize].values;
        let room = values.len().min(8 * TOGETHER);
        let mut found =
            Witnesses { terms: StringList::with_capacity(room), series: Vec::with_capacity(room) };
        let (mut asked, mut near) = (Vec::with_capacity(TOGETHER), Vec::with_capacity(TOGETHER));
        let pair_of = |value: &Value| &self.pairs[value.pair];
        for part in values.parts(TOGETHER) {
            // The test that fewer pass comes first.
            if let Some(set) = within {
                near.extend(part.iter().map(pair_of).map(|pair| (pair, pair.last)));
                near.retain_mut(|(pair, last)| {
                    set.range(pair.first..=*last).next_back().map(|series| *last = series).is_some()
                });
                near.retain(|(pair, _)| wanted(&values[pair.value]));
            } else {
                asked.extend(part.iter().filter(|value| wanted(&values[**value])));
                near.extend(asked.drain(..).map(pair_of).map(|pair| (pair, pair.last)));
            }
            for (pair, last) in near.drain(..) {
                let series = match within {
                    Some(set) if last < pair.run => pair.postings.ids().last_among(set),
                    _ => Some(last),
                };
                found.add(&values[pair.value], series);
            }
        }
        Ok(found)
    }

    fn name_text(&self, name: u32) -> Result<&str, IndexError> {
        Ok(&self.names[name as usize].text)
    }

    fn value(&self, _name: u32, value: u32) -> Result<Cow<'_, str>, IndexError> {
        Ok(Cow::Borrowed(self.texts(&self.pairs[value]).1))
    }

    fn visit_pairs(&self, within: &RoaringBitmap, each: &mut query::EachPairs<'_>) -> Result<(), IndexError> {
        self.prefetch(within.iter().take(1 << 12));
        let mut pairs = Vec::new();
        for ordinal in within {
            pairs.clear();
            pairs.extend(self.forward.pairs(ordinal).map(|n| (self.pairs[n].name, n)));
            if (!pairs.is_empty() || self.all.contains(ordinal)) && !each(ordinal, &pairs)? {
                break;
            }
        }
        Ok(())
    }
}

impl SeriesIndex for MemIndex {
    fn all(&self) -> Cow<'_, RoaringBitmap> {
        Cow::Borrowed(&self.all)
    }

    fn select(&self, matchers: &[Matcher]) -> Result<RoaringBitmap, IndexError> {
        query::select(self, matchers)
    }

    fn witnesses(
        &self,
        terms: Terms<'_>,
        within: Option<&RoaringBitmap>,
        wanted: &dyn Fn(&str) -> bool,
    ) -> Result<Witnesses, IndexError> {
        query::witnesses(self, terms, within, wanted)
    }

    fn having(&self, terms: Terms<'_>, term: &str) -> Result<RoaringBitmap, IndexError> {
        query::having(self, terms, term)
    }

    fn digest(&self) -> Result<model::digest::Digest, IndexError> {
        query::digest(self)
    }

    fn visit_labels(
        &self,
        within: &RoaringBitmap,
        each: &mut dyn FnMut(u32, Labels) -> bool,
    ) -> Result<(), IndexError> {
        for ordinal in within {
            if self.all.contains(ordinal) && !each(ordinal, self.labels_of(ordinal)) {
                break;
            }
        }
        Ok(())
    }

    fn labels(&self, ordinal: u32) -> Result<Option<Labels>, IndexError> {
        Ok(self.all.contains(ordinal).then(|| self.labels_of(ordinal)))
    }

    fn memory(&self) -> usize {
        let postings =
            self.pairs.iter().map(|pair| pair.postings.memory()).sum::<usize>() + self.pairs.memory();
        let names: usize = self
            .names
            .iter()
            .map(|name| size_of::<Name>() + 64 + name.text.len() + name.values.memory())
            .sum();
        let table = self.pair_numbers.capacity() * 10;
        self.forward.memory() + self.all.serialized_size() + postings + names + table
    }
}
