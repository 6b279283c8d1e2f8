//! Many short strings in one buffer. Label calls return tens of thousands, which as `String`s would be allocated one by one
//! and freed on another thread.

use std::cmp::Ordering;
use std::fmt;
use std::hash::BuildHasher as _;
use std::ops::{Index, Range};

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashTable};

/// About the length of a pod's name.
const USUAL_BYTES: usize = 32;
/// The most texts for which a set makes room before they come: what a table of 8,192 entries takes.
const MOST_AHEAD: usize = 7 << 10;

/// A list of texts.
#[derive(Clone, Default)]
pub struct StringList {
    buffer: String,
    spans: Vec<Range<usize>>,
}

impl StringList {
    /// None yet, with room for `count` of a usual length.
    pub fn with_capacity(count: usize) -> Self {
        Self { buffer: String::with_capacity(count * USUAL_BYTES), spans: Vec::with_capacity(count) }
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// All, in their order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &str> {
        self.spans.iter().map(|span| &self.buffer[span.clone()])
    }

    /// Appends `text`.
    #[inline]
    pub fn push(&mut self, text: &str) {
        self.spans.push(self.buffer.len()..self.buffer.len() + text.len());
        self.buffer.push_str(text);
    }
}

impl Index<usize> for StringList {
    type Output = str;

    #[inline]
    fn index(&self, at: usize) -> &str {
        &self.buffer[self.spans[at].clone()]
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
        let mut all = Self::default();
        texts.into_iter().for_each(|text| all.push(text.as_ref()));
        all
    }
}

impl From<&StringList> for Vec<String> {
    fn from(texts: &StringList) -> Self {
        texts.iter().map(str::to_owned).collect()
    }
}

/// Texts, each once.
#[derive(Debug, Default)]
pub struct StringSet {
    /// In the order in which they came, which mostly is a few sorted runs.
    texts: StringList,
    /// Hashes and positions: a table that grows needs no look at the texts. Small, so that it stays in the processor's cache.
    table: HashTable<(u32, u32)>,
    hasher: DefaultHashBuilder,
}

impl StringSet {
    /// Whether `text` is among them.
    pub fn contains(&self, text: &str) -> bool {
        let hash = self.hasher.hash_one(text) as u32;
        self.table.find(spread(hash), |(its, at)| *its == hash && self.texts[*at as usize] == *text).is_some()
    }

    /// The first `limit` (0 = all), ascending.
    pub fn into_sorted(self, limit: usize) -> StringList {
        let StringList { buffer, mut spans } = self.texts;
        // The stable sort merges the runs.
        spans.sort_by(|a, b| compare(&buffer.as_bytes()[a.clone()], &buffer.as_bytes()[b.clone()]));
        if limit > 0 {
            spans.truncate(limit);
        }
        StringList { buffer, spans }
    }
}

/// The order of bytes, by words: for short texts quicker than a call of `memcmp`.
#[inline]
fn compare(mut a: &[u8], mut b: &[u8]) -> Ordering {
    while let Some(((a_word, a_rest), (b_word, b_rest))) = a.split_first_chunk().zip(b.split_first_chunk()) {
        if a_word != b_word {
            return u64::from_be_bytes(*a_word).cmp(&u64::from_be_bytes(*b_word));
        }
        (a, b) = (a_rest, b_rest);
    }
    a.cmp(b)
}

/// The hash for a table whose entries keep only these 32 bits of theirs: all its bits depend on them.
#[inline]
pub fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl<S: AsRef<str>> Extend<S> for StringSet {
    fn extend<I: IntoIterator<Item = S>>(&mut self, more: I) {
        let (Self { texts, table, hasher }, more) = (self, more.into_iter());
        // Far ahead: more shards follow, and growing moves all that is there.
        let coming = more.size_hint().1.unwrap_or(0);
        if table.capacity() - table.len() < coming {
            let room = coming.saturating_mul(8).min(MOST_AHEAD);
            table.reserve(room, |(hash, _)| spread(*hash));
            texts.spans.reserve(room);
            texts.buffer.reserve(room * USUAL_BYTES);
        }
        for text in more {
            let (text, hash) = (text.as_ref(), hasher.hash_one(text.as_ref()) as u32);
            let is_it = |(its, at): &(u32, u32)| *its == hash && texts[*at as usize] == *text;
            if let Entry::Vacant(place) = table.entry(spread(hash), is_it, |(hash, _)| spread(*hash)) {
                place.insert((hash, texts.len() as u32));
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
        fn a_set_is_like_one_of_strings(texts in prop::collection::vec("(aaaaaaa|aaaaaaaaaaaaaaa)?[abé\\x00]{0,3}", 0..60), limit in 0..20usize) {
            let (mut set, mut model) = (StringSet::default(), BTreeSet::new());
            for text in &texts {
                prop_assert_eq!(set.contains(text), !model.insert(text.clone()));
                set.extend([text]);
            }
            let first: Vec<_> = model.into_iter().take(if limit == 0 { usize::MAX } else { limit }).collect();
            prop_assert_eq!(Vec::from(&set.into_sorted(limit)), first);
        }
    }
}
