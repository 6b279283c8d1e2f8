//! The symbol table of a remote write 2.0 request, and its series as references into the table.
//!
//! References are valid only within one request, and expanding the labels of every series costs
//! more than the rest of the decoding. Each symbol is therefore hashed once, and a series is
//! identified by a digest of its symbols' hashes. The hashes are keyed with a per-process secret,
//! so that clients cannot craft collisions.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::LazyLock;

use model::labels::push_label_pair;
use model::seam::LabelResolver;
use xxhash_rust::xxh3::xxh3_128_with_secret;

/// The size of a series digest in bytes.
pub(super) const DIGEST_BYTES: usize = 16;

/// The error message for a reference to an unknown symbol.
const UNKNOWN_SYMBOL: &str = "label reference beyond the symbols";
/// The error message for a reference to a symbol that is not valid UTF-8.
const INVALID_UTF8: &str = "label that is not UTF-8";

static HASH_SECRET: LazyLock<Vec<u8>> = LazyLock::new(|| {
    (0..24)
        .flat_map(|at| RandomState::new().hash_one(at).to_le_bytes())
        .collect()
});

/// The symbol references of a label's name and value.
pub(super) type LabelRefs = [u32; 2];

#[derive(Debug)]
struct Symbol {
    /// The symbol's byte range in [`Symbols::text`].
    range: Range<u32>,
    hash: u128,
}

/// The symbols of a request and the label references of its series.
#[derive(Debug, Default)]
pub(super) struct Symbols {
    text: String,
    entries: Vec<Symbol>,
    /// The number of symbols that came with the remote write request. Symbols added by Isobar
    /// follow them.
    request_count: usize,
    /// The references of the symbols that are not valid UTF-8, ascending. They are stored as empty
    /// strings.
    invalid_utf8: Vec<u32>,
    static_symbols: Vec<(&'static str, u32)>,
    pairs: Vec<LabelRefs>,
    /// For each series, the index in `pairs` just after its last label.
    ends: Vec<u32>,
    label_bytes: usize,
}

impl Symbols {
    /// Returns the number of symbols in the request.
    pub(super) fn request_symbol_count(&self) -> usize {
        self.request_count
    }

    /// Adds the request's next symbol. Invalid UTF-8 affects only the series that use the symbol.
    pub(super) fn add_request_symbol(&mut self, bytes: &[u8]) {
        let text = std::str::from_utf8(bytes);
        let reference = self.add_symbol(text.unwrap_or(""));
        self.invalid_utf8.extend(text.is_err().then_some(reference));
        self.request_count += 1;
    }

    /// Returns the reference of a static string, adding it if necessary. All symbols of the request
    /// must have been added first.
    pub(super) fn intern_static_symbol(&mut self, text: &'static str) -> u32 {
        if let Some((_, reference)) = self
            .static_symbols
            .iter()
            .find(|(existing, _)| *existing == text)
        {
            return *reference;
        }
        let reference = self.add_symbol(text);
        self.static_symbols.push((text, reference));
        reference
    }

    fn add_symbol(&mut self, text: &str) -> u32 {
        let start = self.text.len() as u32;
        self.text.push_str(text);
        let hash = xxh3_128_with_secret(text.as_bytes(), &HASH_SECRET);
        self.entries.push(Symbol {
            range: start..self.text.len() as u32,
            hash,
        });
        self.entries.len() as u32 - 1
    }

    /// Returns the text of a symbol, or an empty string if the reference is unknown.
    #[inline]
    pub(super) fn resolve_symbol(&self, reference: u32) -> &str {
        let range = |symbol: &Symbol| symbol.range.start as usize..symbol.range.end as usize;
        self.entries
            .get(reference as usize)
            .map_or("", |symbol| &self.text[range(symbol)])
    }

    /// Checks that label references come in pairs and refer to valid symbols of the request.
    pub(super) fn validate_label_symbol_references(
        &self,
        references: &[u32],
    ) -> Result<(), &'static str> {
        if !references.len().is_multiple_of(2) {
            return Err("odd number of label references");
        }
        references.iter().try_for_each(|reference| {
            match *reference as usize >= self.request_count {
                true => Err(UNKNOWN_SYMBOL),
                false if self.invalid_utf8.binary_search(reference).is_ok() => Err(INVALID_UTF8),
                false => Ok(()),
            }
        })
    }

    /// Adds a series with the validated label `pairs` and returns its digest, which does not depend
    /// on the order of the labels.
    pub(super) fn add_series(&mut self, pairs: &[LabelRefs]) -> [u8; DIGEST_BYTES] {
        let encoded_len = |symbol: &Symbol| {
            symbol.range.len() + (symbol.range.len() | 1).ilog2() as usize / 7 + 1
        };
        let mut digest = 0u128;
        for pair in pairs {
            let [name, value] = pair.map(|at| &self.entries[at as usize]);
            if !value.range.is_empty() {
                // Multiplying the two hashes ties each label value to its name. The name's hash is
                // transformed first, so that swapping name and value changes the digest.
                let factor = (name.hash ^ name.hash >> 64).rotate_left(29) | 1;
                digest = digest.wrapping_add(factor.wrapping_mul(value.hash));
                self.label_bytes += encoded_len(name) + encoded_len(value);
                self.pairs.push(*pair);
            }
        }
        self.ends.push(self.pairs.len() as u32);
        digest.to_le_bytes()
    }
}

impl LabelResolver for Symbols {
    /// Returns the labels in canonical encoding. Duplicate names are kept, so that decoding fails
    /// on them.
    fn resolve_labels(&self, region: &Range<u32>) -> Vec<u8> {
        let series = region.start as usize / DIGEST_BYTES;
        let end = |series: Option<usize>| {
            series
                .and_then(|at| self.ends.get(at))
                .map_or(0, |end| *end as usize)
        };
        let pairs = self
            .pairs
            .get(end(series.checked_sub(1))..end(Some(series)))
            .unwrap_or_default();
        let mut pairs: Vec<_> = pairs
            .iter()
            .map(|pair| pair.map(|at| self.resolve_symbol(at)))
            .collect();
        pairs.sort_by_key(|[name, _]| *name);

        let mut bytes = Vec::with_capacity(
            pairs
                .iter()
                .map(|[name, value]| name.len() + value.len() + 2)
                .sum(),
        );
        pairs
            .iter()
            .for_each(|[name, value]| push_label_pair(&mut bytes, name, value));
        bytes
    }

    fn total_label_bytes(&self) -> usize {
        self.label_bytes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn series_digests_are_equal_exactly_when_labels_are_equal(
            requests in prop::collection::vec((
                Just(vec![String::new(), "a".into(), "b".into(), "ab".into(), "a".into(), "é".repeat(70)]).prop_shuffle(),
                prop::collection::vec(prop::collection::vec([0u32..6, 0u32..6], 0..4), 1..60),
            ), 1..4),
        ) {
            let mut by_digest = HashMap::new();
            let mut by_labels = HashMap::new();
            for (texts, series) in requests {
                let mut symbols = Symbols::default();
                texts.iter().for_each(|text| symbols.add_request_symbol(text.as_bytes()));
                let mut bytes = 0;
                for (start, pairs) in (0..).step_by(DIGEST_BYTES).zip(series) {
                    let digest = symbols.add_series(&pairs);
                    bytes += symbols.resolve_labels(&(start..start + DIGEST_BYTES as u32)).len();
                    let mut labels: Vec<_> = pairs.iter().map(|pair| pair.map(|at| texts[at as usize].clone())).collect();
                    labels.retain(|[_, value]| !value.is_empty());
                    labels.sort();
                    prop_assert_eq!(&*by_digest.entry(digest).or_insert(labels.clone()), &labels);
                    prop_assert_eq!(*by_labels.entry(labels).or_insert(digest), digest);
                }
                prop_assert_eq!(symbols.total_label_bytes(), bytes);
            }
        }
    }
}
