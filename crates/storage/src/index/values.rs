//! The values of one label name in memory. They are sorted except for a short tail of new ones, so
//! that inserts stay cheap and reads need no full sort. Their texts share one buffer, because label
//! requests and regular expressions read all of them.

use std::ops::Index;

use memchr::memmem::Finder;

/// The number of unsorted label values that must be exceeded before they are merged into the sorted
/// ones.
const MIN_UNSORTED: usize = 32;
/// The number of unsorted label values at which they are always merged into the sorted ones. This
/// bounds the time of one insert.
const MAX_UNSORTED: usize = 1 << 14;

/// A handle to a label value. Index [`LabelValues`] with it to get the text.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValueRef {
    /// The id of the label pair (name and value) that this value belongs to.
    pub(super) pair: u32,
    len: u32,
    start: usize,
}

#[derive(Clone, Debug, Default)]
pub(super) struct LabelValues {
    /// The concatenated label values. Removed values stay in the buffer until they make up half of
    /// it.
    texts: String,
    /// The label values that are already sorted, in ascending order.
    sorted: Vec<ValueRef>,
    /// Recently inserted label values that are not sorted yet.
    unsorted: Vec<ValueRef>,
}

impl Index<ValueRef> for LabelValues {
    type Output = str;

    #[inline]
    fn index(&self, value: ValueRef) -> &str {
        &self.texts[value.start..value.start + value.len as usize]
    }
}

impl LabelValues {
    pub(super) fn len(&self) -> usize {
        self.sorted.len() + self.unsorted.len()
    }

    /// Iterates over all values of the label, in mostly ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = ValueRef> {
        self.sorted.iter().chain(&self.unsorted).copied()
    }

    /// Returns the values that follow the sorted ones.
    pub(super) fn unsorted(&self) -> &[ValueRef] {
        &self.unsorted
    }

    /// Iterates over all values of the label in batches of at most `count`, in mostly ascending
    /// order.
    pub(super) fn iter_batches(&self, count: usize) -> impl Iterator<Item = &[ValueRef]> {
        self.sorted.chunks(count).chain(self.unsorted.chunks(count))
    }

    /// Adds the label value `text`, which must be new. `pair` is the index's id for the label name
    /// with this value.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "no request is as long as 4 GiB"
    )]
    pub(super) fn insert(&mut self, pair: u32, text: &str) -> ValueRef {
        let value = ValueRef {
            pair,
            len: text.len() as u32,
            start: self.texts.len(),
        };
        self.texts.push_str(text);
        if self.unsorted.is_empty() && self.sorted.last().is_none_or(|last| &self[*last] < text) {
            self.sorted.push(value);
            return value;
        }

        self.unsorted.push(value);
        let is_tail_long =
            self.unsorted.len() * 8 > self.sorted.len() || self.unsorted.len() >= MAX_UNSORTED;
        if self.unsorted.len() > MIN_UNSORTED && is_tail_long {
            self.sorted = self.to_sorted();
            self.unsorted.clear();
        }
        value
    }

    /// Keeps the label values whose label pair id passes `is_kept`. Returns whether the string
    /// buffer was compacted, in which case every earlier [`ValueRef`] must be replaced.
    #[must_use]
    pub(super) fn retain(&mut self, is_kept: impl Fn(u32) -> bool) -> bool {
        for list in [&mut self.sorted, &mut self.unsorted] {
            list.retain(|value| is_kept(value.pair));
            if list.capacity() > 1024 && list.capacity() / 2 > list.len() {
                list.shrink_to_fit();
            }
        }

        let used: usize = self.iter().map(|value| value.len as usize).sum();
        let should_compact = used * 2 < self.texts.len();
        if should_compact {
            let old = std::mem::replace(&mut self.texts, String::with_capacity(used));
            for value in self.sorted.iter_mut().chain(&mut self.unsorted) {
                let start = std::mem::replace(&mut value.start, self.texts.len());
                self.texts.push_str(&old[start..][..value.len as usize]);
            }
        }
        should_compact
    }

    /// Returns the label values that start with `prefix`: the sorted ones in ascending order, then
    /// the few recently inserted ones.
    pub(super) fn values_with_prefix(&self, prefix: &str) -> impl Iterator<Item = ValueRef> {
        let has_prefix =
            move |value: &ValueRef| prefix.is_empty() || self[*value].starts_with(prefix);
        let mut sorted = &self.sorted[..];
        if !prefix.is_empty() {
            sorted = &sorted[sorted.partition_point(|value| &self[*value] < prefix)..];
            sorted = &sorted[..sorted.partition_point(has_prefix)];
        }
        sorted
            .iter()
            .copied()
            .chain(self.unsorted.iter().copied().filter(has_prefix))
    }

    /// Returns the values that contain `substring`, and a few others. One search of the whole buffer
    /// is several times faster than one of each value.
    pub(super) fn values_that_may_contain(
        &self,
        substring: &str,
    ) -> impl Iterator<Item = ValueRef> {
        const CELL_BYTES: usize = 64;
        let (finder, texts) = (Finder::new(substring), self.texts.as_bytes());
        let mut has_match = vec![false; texts.len() / CELL_BYTES + 1];
        let mut start = 0;
        while let Some(found) = texts.get(start..).and_then(|rest| finder.find(rest)) {
            let cell = (start + found) / CELL_BYTES;
            has_match[cell] = true;
            start = (cell + 1) * CELL_BYTES;
        }
        self.iter().filter(move |value| {
            let (first, last) = (
                value.start / CELL_BYTES,
                (value.start + value.len as usize) / CELL_BYTES,
            );
            has_match[first] | has_match[last]
                || last > first + 1 && has_match[first..last].contains(&true)
        })
    }

    /// Returns all values of the label, sorted by text.
    pub(super) fn to_sorted(&self) -> Vec<ValueRef> {
        let mut unsorted = self.unsorted.clone();
        unsorted.sort_unstable_by_key(|value| &self[*value]);
        let mut merged = Vec::with_capacity(self.len());
        let mut rest = &self.sorted[..];
        for value in unsorted {
            let n_smaller = rest.partition_point(|other| self[*other] < self[value]);
            merged.extend_from_slice(&rest[..n_smaller]);
            merged.push(value);
            rest = &rest[n_smaller..];
        }
        merged.extend_from_slice(rest);
        merged
    }

    /// Returns the memory that the label values use, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.texts.capacity()
            + (self.sorted.capacity() + self.unsorted.capacity()) * size_of::<ValueRef>()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn removing_label_values_keeps_the_others_sorted_and_frees_memory(
            rounds in prop::collection::vec((prop::collection::vec("[abé]{1,6}|x{70}[abé]{4}x{70}", 0..120), 1..5u32), 1..5),
            prefix in "[abé]{0,2}",
        ) {
            let mut values = LabelValues::default();
            let mut model = BTreeMap::new();
            let mut pairs = 0..;
            for (texts, every) in rounds {
                for (text, pair) in texts.into_iter().zip(&mut pairs) {
                    model.entry(text).or_insert_with_key(|text| values.insert(pair, text));
                }
                model.retain(|_, value| value.pair % every == 0);
                if values.retain(|pair| pair % every == 0) {
                    for moved in values.iter() {
                        *model.values_mut().find(|value| value.pair == moved.pair).unwrap() = moved;
                    }
                }

                prop_assert!(model.iter().all(|(text, value)| values[*value] == **text));
                prop_assert!(values.to_sorted().into_iter().map(|value| &values[value]).eq(model.keys()));
                prop_assert!(values.texts.len() <= 2 * model.keys().map(String::len).sum::<usize>());
                let mut found: Vec<_> = values.values_with_prefix(&prefix).map(|value| &values[value]).collect();
                found.sort_unstable();
                prop_assert!(found.into_iter().eq(model.keys().filter(|text| text.starts_with(&prefix))));
                let substring = prefix.repeat(2);
                let found: Vec<_> = values.values_that_may_contain(&substring).map(|value| &values[value]).collect();
                prop_assert!(model.keys().all(|text| !text.contains(&substring) || found.contains(&text.as_str())));
            }
        }
    }
}
