//! Collections of many short strings in one buffer. Label queries return tens of thousands, which
//! as `String`s would be allocated one by one and freed on another thread.

use std::cmp::Ordering;
use std::fmt;
use std::hash::BuildHasher as _;
use std::ops::{Index, Range};

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashTable};

/// The expected length of a string in bytes: about that of a pod name.
const TYPICAL_STRING_BYTES: usize = 32;
/// The maximum number of strings for which a set reserves space in advance: the capacity of a table
/// with 8,192 buckets.
const MAX_RESERVED_STRINGS: usize = 7 << 10;

/// A list of strings stored in one buffer.
#[derive(Clone, Default)]
pub struct StringList {
    buffer: String,
    spans: Vec<Range<usize>>,
}

impl StringList {
    /// Creates an empty list with space for `count` strings of typical length.
    pub fn with_capacity(count: usize) -> Self {
        Self {
            buffer: String::with_capacity(count * TYPICAL_STRING_BYTES),
            spans: Vec::with_capacity(count),
        }
    }

    /// Returns the number of strings.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether the list has no strings.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Iterates over the strings in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &str> {
        self.spans.iter().map(|span| &self.buffer[span.clone()])
    }

    /// Appends `text` to the list.
    #[inline]
    pub fn push(&mut self, text: &str) {
        self.spans
            .push(self.buffer.len()..self.buffer.len() + text.len());
        self.buffer.push_str(text);
    }
}

impl Index<usize> for StringList {
    type Output = str;

    #[inline]
    fn index(&self, index: usize) -> &str {
        &self.buffer[self.spans[index].clone()]
    }
}

impl PartialEq for StringList {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl fmt::Debug for StringList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<S: AsRef<str>> FromIterator<S> for StringList {
    fn from_iter<I: IntoIterator<Item = S>>(texts: I) -> Self {
        let mut list = Self::default();
        texts.into_iter().for_each(|text| list.push(text.as_ref()));
        list
    }
}

impl From<&StringList> for Vec<String> {
    fn from(texts: &StringList) -> Self {
        texts.iter().map(str::to_owned).collect()
    }
}

/// A set of strings stored in one buffer.
#[derive(Debug, Default)]
pub struct StringSet {
    /// The strings in insertion order, which is usually a few sorted runs.
    texts: StringList,
    /// A hash table of (hash, index into `texts`) entries. Storing the hash lets the table grow
    /// without reading the strings, and small entries keep it in the CPU cache.
    table: HashTable<(u32, u32)>,
    hasher: DefaultHashBuilder,
}

impl StringSet {
    /// Whether the set contains `text`.
    pub fn contains(&self, text: &str) -> bool {
        let hash = self.hasher.hash_one(text) as u32;
        self.table
            .find(widen_hash_to_64_bits(hash), |(stored_hash, index)| {
                *stored_hash == hash && self.texts[*index as usize] == *text
            })
            .is_some()
    }

    /// Returns the first `limit` (0 = all) strings in ascending order.
    pub fn into_sorted(self, limit: usize) -> StringList {
        let StringList { buffer, mut spans } = self.texts;
        // The stable sort is fast here, because it merges the already sorted runs.
        spans.sort_by(|a, b| {
            compare_eight_bytes_at_a_time(
                &buffer.as_bytes()[a.clone()],
                &buffer.as_bytes()[b.clone()],
            )
        });
        if limit > 0 {
            spans.truncate(limit);
        }
        StringList { buffer, spans }
    }
}

/// Compares byte strings a word at a time, which is faster than calling `memcmp` for short strings.
#[inline]
fn compare_eight_bytes_at_a_time(mut a: &[u8], mut b: &[u8]) -> Ordering {
    while let Some(((a_word, a_rest), (b_word, b_rest))) =
        a.split_first_chunk().zip(b.split_first_chunk())
    {
        if a_word != b_word {
            return u64::from_be_bytes(*a_word).cmp(&u64::from_be_bytes(*b_word));
        }
        (a, b) = (a_rest, b_rest);
    }
    a.cmp(b)
}

/// Expands a stored 32-bit hash to the 64-bit hash that a table needs, spreading it over all bits.
#[inline]
pub fn widen_hash_to_64_bits(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl<S: AsRef<str>> Extend<S> for StringSet {
    fn extend<I: IntoIterator<Item = S>>(&mut self, added: I) {
        let Self {
            texts,
            table,
            hasher,
        } = self;
        let added = added.into_iter();
        // Reserve generously: the strings of more shards will follow, and growing the hash table
        // moves all existing entries.
        let incoming = added.size_hint().1.unwrap_or(0);
        if table.capacity() - table.len() < incoming {
            let additional = incoming.saturating_mul(8).min(MAX_RESERVED_STRINGS);
            table.reserve(additional, |(hash, _)| widen_hash_to_64_bits(*hash));
            texts.spans.reserve(additional);
            texts.buffer.reserve(additional * TYPICAL_STRING_BYTES);
        }

        for text in added {
            let (text, hash) = (text.as_ref(), hasher.hash_one(text.as_ref()) as u32);
            let is_match = |(stored_hash, index): &(u32, u32)| {
                *stored_hash == hash && texts[*index as usize] == *text
            };
            if let Entry::Vacant(entry) =
                table.entry(widen_hash_to_64_bits(hash), is_match, |(hash, _)| {
                    widen_hash_to_64_bits(*hash)
                })
            {
                entry.insert((hash, texts.len() as u32));
                texts.push(text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn string_set_behaves_like_a_btree_set(texts in prop::collection::vec("(aaaaaaa|aaaaaaaaaaaaaaa)?[abé\\x00]{0,3}", 0..60), limit in 0..20usize) {
            let mut set = StringSet::default();
            let mut model = BTreeSet::new();
            for text in &texts {
                prop_assert_eq!(set.contains(text), !model.insert(text.clone()));
                set.extend([text]);
            }
            let first: Vec<_> = model.into_iter().take(if limit == 0 { usize::MAX } else { limit }).collect();
            prop_assert_eq!(Vec::from(&set.into_sorted(limit)), first);
        }
    }
}
