//! The symbols of a 2.0 request, and its series as references to them.
//!
//! References hold for one request only, and writing the labels of every series out costs more than all the rest of its decoding.
//! So each symbol is hashed once, and a series is recognised by a digest of the hashes that it refers to. They are keyed by a secret
//! of this process, so that nobody outside can make two series collide.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::LazyLock;

use model::labels::push_pair;
use model::seam::LabelResolver;
use xxhash_rust::xxh3::xxh3_128_with_secret;

/// Bytes of a digest.
pub(super) const DIGEST: usize = 16;

/// What is told of references that name no symbol.
const BEYOND: &str = "label reference beyond the symbols";
/// What is told of references to a symbol that is not UTF-8.
const NO_TEXT: &str = "label that is not UTF-8";

static SECRET: LazyLock<Vec<u8>> =
    LazyLock::new(|| (0..24).flat_map(|at| RandomState::new().hash_one(at).to_le_bytes()).collect());

/// The references of a name and a value.
pub(super) type Pair = [u32; 2];

#[derive(Debug)]
struct Symbol {
    /// In [`Symbols::text`].
    range: Range<u32>,
    hash: u128,
}

/// Symbols and series.
#[derive(Debug, Default)]
pub(super) struct Symbols {
    text: String,
    all: Vec<Symbol>,
    /// How many of them the request has; ours follow.
    given: usize,
    /// Those that are not UTF-8, ascending; they count as empty.
    broken: Vec<u32>,
    own: Vec<(&'static str, u32)>,
    pairs: Vec<Pair>,
    /// By series: where its pairs end.
    ends: Vec<u32>,
    bytes: usize,
}

impl Symbols {
    /// How many the request has.
    pub(super) fn count(&self) -> usize {
        self.given
    }

    /// Adds the next one of the request. What is no text costs the series that use it, not the others.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        let text = std::str::from_utf8(bytes);
        let at = self.add(text.unwrap_or(""));
        self.broken.extend(text.is_err().then_some(at));
        self.given += 1;
    }

    /// The reference of a text of ours; once all of the request are there.
    pub(super) fn own(&mut self, text: &'static str) -> u32 {
        if let Some((_, at)) = self.own.iter().find(|(known, _)| *known == text) {
            return *at;
        }
        let at = self.add(text);
        self.own.push((text, at));
        at
    }

    fn add(&mut self, text: &str) -> u32 {
        let start = self.text.len() as u32;
        self.text.push_str(text);
        let hash = xxh3_128_with_secret(text.as_bytes(), &SECRET);
        self.all.push(Symbol { range: start..self.text.len() as u32, hash });
        self.all.len() as u32 - 1
    }

    /// The text of a symbol; empty where there is none.
    #[inline]
    pub(super) fn text(&self, at: u32) -> &str {
        let range = |symbol: &Symbol| symbol.range.start as usize..symbol.range.end as usize;
        self.all.get(at as usize).map_or("", |symbol| &self.text[range(symbol)])
    }

    /// Fails with what is wrong with the references of a request's labels.
    pub(super) fn check(&self, references: &[u32]) -> Result<(), &'static str> {
        if !references.len().is_multiple_of(2) {
            return Err("odd number of label references");
        }
        references.iter().try_for_each(|at| match *at as usize >= self.given {
            true => Err(BEYOND),
            false if self.broken.binary_search(at).is_ok() => Err(NO_TEXT),
            false => Ok(()),
        })
    }

    /// Adds the series of these `pairs`, which were checked, and gives its digest: the same for the same labels in any order.
    pub(super) fn add_series(&mut self, pairs: &[Pair]) -> [u8; DIGEST] {
        let coded = |symbol: &Symbol| symbol.range.len() + (symbol.range.len() | 1).ilog2() as usize / 7 + 1;
        let mut digest = 0u128;
        for pair in pairs {
            let [name, value] = pair.map(|at| &self.all[at as usize]);
            if !value.range.is_empty() {
                // A product, so that values cannot be traded between names; of unlike factors, so that the two cannot be swapped.
                let factor = (name.hash ^ name.hash >> 64).rotate_left(29) | 1;
                digest = digest.wrapping_add(factor.wrapping_mul(value.hash));
                self.bytes += coded(name) + coded(value);
                self.pairs.push(*pair);
            }
        }
        self.ends.push(self.pairs.len() as u32);
        digest.to_le_bytes()
    }
}

impl LabelResolver for Symbols {
    /// Canonical bytes. A repeated name stays repeated, so that decoding fails.
    fn spell(&self, region: &Range<u32>) -> Vec<u8> {
        let series = region.start as usize / DIGEST;
        let end =
            |series: Option<usize>| series.and_then(|at| self.ends.get(at)).map_or(0, |end| *end as usize);
        let pairs = self.pairs.get(end(series.checked_sub(1))..end(Some(series))).unwrap_or_default();
        let mut pairs: Vec<_> = pairs.iter().map(|pair| pair.map(|at| self.text(at))).collect();
        pairs.sort_by_key(|[name, _]| *name);
        let mut bytes =
            Vec::with_capacity(pairs.iter().map(|[name, value]| name.len() + value.len() + 2).sum());
        pairs.iter().for_each(|[name, value]| push_pair(&mut bytes, name, value));
        bytes
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn digests_are_equal_where_labels_are(
            requests in prop::collection::vec((
                Just(vec![String::new(), "a".into(), "b".into(), "ab".into(), "a".into(), "é".repeat(70)]).prop_shuffle(),
                prop::collection::vec(prop::collection::vec([0u32..6, 0u32..6], 0..4), 1..60),
            ), 1..4),
        ) {
            let (mut by_digest, mut by_labels) = (HashMap::new(), HashMap::new());
            for (texts, all) in requests {
                let mut symbols = Symbols::default();
                texts.iter().for_each(|text| symbols.push(text.as_bytes()));
                let mut bytes = 0;
                for (start, pairs) in (0..).step_by(DIGEST).zip(all) {
                    let digest = symbols.add_series(&pairs);
                    bytes += symbols.spell(&(start..start + DIGEST as u32)).len();
                    let mut labels: Vec<_> = pairs.iter().map(|pair| pair.map(|at| texts[at as usize].clone())).collect();
                    labels.retain(|[_, value]| !value.is_empty());
                    labels.sort();
                    prop_assert_eq!(&*by_digest.entry(digest).or_insert(labels.clone()), &labels);
                    prop_assert_eq!(*by_labels.entry(labels).or_insert(digest), digest);
                }
                prop_assert_eq!(symbols.bytes(), bytes);
            }
        }
    }
}
