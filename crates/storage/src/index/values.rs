//! The values of one label name in memory: sorted but for a short tail of new ones, so that inserting stays cheap and reading needs
//! no sorting of everything. Their texts lie in one buffer, since label calls and regular expressions look at all of them.

use std::ops::Index;

/// Fewer new values than this are not sorted in.
const MIN_FRESH: usize = 32;
/// New values that are sorted in at the latest: an insert must not take long for the many before it.
const MAX_FRESH: usize = 1 << 14;

/// One of [`Values`], which give its text.
#[derive(Clone, Copy, Debug)]
pub(super) struct Value {
    /// The number of its pair.
    pub(super) pair: u32,
    len: u32,
    start: usize,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Values {
    /// With those of removed values, until they are half of it.
    texts: String,
    /// Ascending by text.
    sorted: Vec<Value>,
    /// Those that came later, in any order.
    fresh: Vec<Value>,
}

impl Index<Value> for Values {
    type Output = str;

    #[inline]
    fn index(&self, value: Value) -> &str {
        &self.texts[value.start..value.start + value.len as usize]
    }
}

impl Values {
    pub(super) fn len(&self) -> usize {
        self.sorted.len() + self.fresh.len()
    }

    /// All, nearly all of them ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = Value> {
        self.sorted.iter().chain(&self.fresh).copied()
    }

    /// The same, at most `count` at a time.
    pub(super) fn parts(&self, count: usize) -> impl Iterator<Item = &[Value]> {
        self.sorted.chunks(count).chain(self.fresh.chunks(count))
    }

    /// Adds `text`, which is not among them, as the value of that `pair`.
    #[allow(clippy::cast_possible_truncation, reason = "no request is as long as 4 GiB")]
    pub(super) fn insert(&mut self, pair: u32, text: &str) -> Value {
        let value = Value { pair, len: text.len() as u32, start: self.texts.len() };
        self.texts.push_str(text);
        if self.fresh.is_empty() && self.sorted.last().is_none_or(|last| &self[*last] < text) {
            self.sorted.push(value);
            return value;
        }
        self.fresh.push(value);
        let many = self.fresh.len() * 8 > self.sorted.len() || self.fresh.len() >= MAX_FRESH;
        if self.fresh.len() > MIN_FRESH && many {
            self.sorted = self.ascending();
            self.fresh.clear();
        }
        value
    }

    /// Keeps those whose pair `is_kept`. Says whether their texts have moved: then each [`Value`] from before is to be replaced.
    #[must_use]
    pub(super) fn retain(&mut self, is_kept: impl Fn(u32) -> bool) -> bool {
        for list in [&mut self.sorted, &mut self.fresh] {
            list.retain(|value| is_kept(value.pair));
            if list.capacity() > 1024 && list.capacity() / 2 > list.len() {
                list.shrink_to_fit();
            }
        }
        let used: usize = self.iter().map(|value| value.len as usize).sum();
        let moves = used * 2 < self.texts.len();
        if moves {
            let old = std::mem::replace(&mut self.texts, String::with_capacity(used));
            for value in self.sorted.iter_mut().chain(&mut self.fresh) {
                let start = std::mem::replace(&mut value.start, self.texts.len());
                self.texts.push_str(&old[start..][..value.len as usize]);
            }
        }
        moves
    }

    /// Those that start with `prefix`; nearly all of them ascending.
    pub(super) fn starting_with(&self, prefix: &str) -> impl Iterator<Item = Value> {
        let fits = move |value: &Value| prefix.is_empty() || self[*value].starts_with(prefix);
        let mut sorted = &self.sorted[..];
        if !prefix.is_empty() {
            sorted = &sorted[sorted.partition_point(|value| &self[*value] < prefix)..];
            sorted = &sorted[..sorted.partition_point(fits)];
        }
        sorted.iter().copied().chain(self.fresh.iter().copied().filter(fits))
    }

    /// All, ascending by text.
    pub(super) fn ascending(&self) -> Vec<Value> {
        let mut fresh = self.fresh.clone();
        fresh.sort_unstable_by_key(|value| &self[*value]);
        let mut merged = Vec::with_capacity(self.len());
        let mut rest = &self.sorted[..];
        for value in fresh {
            let before = rest.partition_point(|other| self[*other] < self[value]);
            merged.extend_from_slice(&rest[..before]);
            merged.push(value);
            rest = &rest[before..];
        }
        merged.extend_from_slice(rest);
        merged
    }

    /// Bytes of memory.
    pub(super) fn memory(&self) -> usize {
        self.texts.capacity() + (self.sorted.capacity() + self.fresh.capacity()) * size_of::<Value>()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn values_keep_their_texts_and_order_and_free_those_of_removed_ones(
            rounds in prop::collection::vec((prop::collection::vec("[abé]{1,6}", 0..120), 1..5u32), 1..5),
            prefix in "[abé]{0,2}",
        ) {
            let (mut values, mut model, mut pairs) = (Values::default(), BTreeMap::new(), 0..);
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
                prop_assert!(values.ascending().into_iter().map(|value| &values[value]).eq(model.keys()));
                prop_assert!(values.texts.len() <= 2 * model.keys().map(String::len).sum::<usize>());
                let mut found: Vec<_> = values.starting_with(&prefix).map(|value| &values[value]).collect();
                found.sort_unstable();
                prop_assert!(found.into_iter().eq(model.keys().filter(|text| text.starts_with(&prefix))));
            }
        }
    }
}
