//! Label sets: immutable, sorted by name, unique, without empty values, in one compact allocation.
//!
//! The canonical bytes (per pair: varint length, name, varint length, value) are hashed, stored and
//! sent between nodes. Label names and values are UTF-8. Names are validated by `ingest`, not here.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

/// The label that holds the metric's name.
pub const METRIC_NAME: &str = "__name__";
/// The names of the series that report on every scrape, in order. The last three are written only
/// with `extra_scrape_metrics`.
pub const SCRAPE_REPORT_NAMES: [&str; 8] = [
    "up",
    "scrape_duration_seconds",
    "scrape_samples_scraped",
    "scrape_samples_post_metric_relabeling",
    "scrape_series_added",
    "scrape_timeout_seconds",
    "scrape_sample_limit",
    "scrape_body_size_bytes",
];

/// The label that holds the type of a series' metric family, if the feature `type-and-unit-labels`
/// is enabled.
pub const TYPE_LABEL: &str = "__type__";

/// The label that holds the unit of a series' family, if the feature `type-and-unit-labels` is
/// enabled.
pub const UNIT_LABEL: &str = "__unit__";

/// The reason why bytes are not canonical label bytes, or why labels do not form a valid set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The encoded labels end inside a name/value pair or contain an impossible length.
    #[error("label bytes are truncated at offset {0}")]
    Truncated(usize),
    /// A label name or value is not valid UTF-8.
    #[error("label bytes are not valid UTF-8 at offset {0}")]
    NotUtf8(usize),
    /// The labels are not in strictly ascending order of their names.
    #[error("labels are not sorted at label name {0:?}")]
    NotSorted(String),
    /// The same label name appears twice.
    #[error("label name {0:?} appears twice")]
    Duplicate(String),
    /// A label name is empty.
    #[error("a label name is empty")]
    EmptyName,
}

/// A label set. Cloning is cheap (a reference count).
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Labels(
    /// The canonical encoding of the labels; `None` for the empty set, so that resetting a buffer
    /// for every series is cheap.
    Option<Arc<[u8]>>,
);

impl Labels {
    /// Returns the empty label set.
    pub fn empty() -> Self {
        Self(None)
    }

    fn from_canonical_bytes_unchecked(canonical: &[u8]) -> Self {
        Self((!canonical.is_empty()).then(|| canonical.into()))
    }

    /// Builds a set from `pairs` in any order, omitting pairs with an empty value. Fails on an
    /// empty or duplicate name.
    pub fn from_pairs<N: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (N, V)>,
    ) -> Result<Self, LabelError> {
        let mut sorted: Vec<(N, V)> = pairs.into_iter().collect();
        sorted.sort_by(|a, b| a.0.as_ref().cmp(b.0.as_ref()));

        let mut bytes = Vec::with_capacity(
            sorted
                .iter()
                .map(|(n, v)| n.as_ref().len() + v.as_ref().len() + 4)
                .sum(),
        );
        let mut previous: Option<&str> = None;
        for (name, value) in &sorted {
            let name = name.as_ref();
            let value = value.as_ref();
            if name.is_empty() {
                return Err(LabelError::EmptyName);
            }
            if previous == Some(name) {
                return Err(LabelError::Duplicate(name.to_owned()));
            }
            previous = Some(name);
            if !value.is_empty() {
                push_label_pair(&mut bytes, name, value);
            }
        }
        Ok(Self::from_canonical_bytes_unchecked(&bytes))
    }

    /// Builds a label set from its canonical encoding, after validating `bytes`.
    pub fn from_canonical_bytes(bytes: &[u8]) -> Result<Self, LabelError> {
        // Try to validate the whole buffer as UTF-8 at once, which is much faster than validating
        // each string. This succeeds for valid labels as long as every length prefix is a single
        // (ASCII) byte.
        let text = std::str::from_utf8(bytes).unwrap_or_default();
        let mut offset = 0;
        let mut previous: Option<&str> = None;

        while offset < bytes.len() {
            let start = offset;
            let name = take_length_prefixed_str(bytes, text, &mut offset)?;
            take_length_prefixed_str(bytes, text, &mut offset)?;
            match previous.map(|p| p.cmp(name)) {
                None | Some(Ordering::Less) => {}
                Some(Ordering::Equal) => return Err(LabelError::Duplicate(name.to_owned())),
                Some(Ordering::Greater) => return Err(LabelError::NotSorted(name.to_owned())),
            }
            if name.is_empty() {
                return Err(LabelError::EmptyName);
            }
            debug_assert!(offset > start, "a pair has at least its two lengths");
            previous = Some(name);
        }
        Ok(Self::from_canonical_bytes_unchecked(bytes))
    }

    /// Builds a set from `pairs` without validation. They must come from a valid set: sorted by
    /// name, unique, and without empty strings.
    pub fn from_sorted_pairs<'p>(pairs: impl IntoIterator<Item = (&'p str, &'p str)>) -> Self {
        let mut bytes = Vec::with_capacity(1024);
        for (name, value) in pairs {
            push_label_pair(&mut bytes, name, value);
        }
        Self::from_canonical_bytes_unchecked(&bytes)
    }

    /// Returns the canonical encoding of the label set.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Iterates over the labels as (name, value) pairs, in ascending order of their names.
    pub fn iter(&self) -> LabelsIter<'_> {
        let bytes = self.as_bytes();
        LabelsIter {
            bytes,
            text: std::str::from_utf8(bytes).unwrap_or_default(),
            offset: 0,
        }
    }

    /// Returns the value of label `name`, or `None` if it is absent.
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut rest: &[u8] = self.as_bytes();
        while let (Some(label_name), Some(value)) = (
            take_length_prefixed_bytes(&mut rest),
            take_length_prefixed_bytes(&mut rest),
        ) {
            if label_name == name.as_bytes() {
                return std::str::from_utf8(value).ok();
            }
        }
        None
    }

    /// Returns the metric name, or the empty string.
    pub fn metric_name(&self) -> &str {
        self.get(METRIC_NAME).unwrap_or("")
    }

    /// Returns the number of labels.
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Whether the set has no labels.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns a stable 128-bit hash (xxh3 of the canonical bytes), the same on every node and in
    /// every version.
    pub fn hash128(&self) -> u128 {
        xxh3_128(self.as_bytes())
    }

    /// Returns the set of the labels whose name satisfies `keep`.
    pub fn filter_labels_by_name(&self, mut keep: impl FnMut(&str) -> bool) -> Self {
        let canonical = self.as_bytes();
        let mut bytes = Vec::new();
        // The byte offsets of the first kept label that has not been copied yet, and of the next
        // label.
        let mut uncopied_start = 0;
        let mut pair_start = 0;
        let mut pairs = self.iter();
        while let Some((name, _)) = pairs.next() {
            if !keep(name) {
                bytes.extend_from_slice(&canonical[uncopied_start..pair_start]);
                uncopied_start = pairs.offset;
            }
            pair_start = pairs.offset;
        }

        if uncopied_start == 0 {
            return self.clone();
        }
        if bytes.is_empty() {
            return Self::from_canonical_bytes_unchecked(&canonical[uncopied_start..]);
        }
        bytes.extend_from_slice(&canonical[uncopied_start..]);
        Self::from_canonical_bytes_unchecked(&bytes)
    }

    /// Returns a copy in which label `name`, which must not be empty, has `value`. An empty value
    /// removes the label.
    pub fn with_label(&self, name: &str, value: &str) -> Self {
        let canonical = self.as_bytes();
        let mut prefix_end = 0;
        let mut suffix_start = 0;
        let mut rest = canonical;
        while let (Some(label_name), Some(_)) = (
            take_length_prefixed_bytes(&mut rest),
            take_length_prefixed_bytes(&mut rest),
        ) && label_name <= name.as_bytes()
        {
            suffix_start = canonical.len() - rest.len();
            if label_name != name.as_bytes() {
                prefix_end = suffix_start;
            }
        }

        let mut bytes = Vec::with_capacity(canonical.len() + name.len() + value.len() + 4);
        bytes.extend_from_slice(&canonical[..prefix_end]);
        if !value.is_empty() {
            push_label_pair(&mut bytes, name, value);
        }
        bytes.extend_from_slice(&canonical[suffix_start..]);
        Self::from_canonical_bytes_unchecked(&bytes)
    }

    /// Returns a copy without the label `name`.
    pub fn without_label(&self, name: &str) -> Self {
        self.filter_labels_by_name(|n| n != name)
    }
}

impl Default for Labels {
    fn default() -> Self {
        Self::empty()
    }
}

/// Order by pairs (name, value) as Prometheus orders label sets (`labels.Compare`).
impl Ord for Labels {
    fn cmp(&self, other: &Self) -> Ordering {
        // Compare the raw bytes: they sort like the strings, and were validated when the label sets
        // were built.
        let mut a = self.as_bytes();
        let mut b = other.as_bytes();
        // Compared sets usually share a prefix; strings within that prefix need not be compared.
        let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
        let len_after_prefix = a.len() - 8 * words.take_while(|(a, b)| a == b).count();
        loop {
            match (
                take_length_prefixed_bytes(&mut a),
                take_length_prefixed_bytes(&mut b),
            ) {
                (Some(left), Some(right)) if a.len() >= len_after_prefix || left == right => {}
                (left, right) => return left.cmp(&right),
            }
        }
    }
}

impl PartialOrd for Labels {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

// Stored keys and fingerprints contain this `Debug` output, so it must not change.
impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<'a> IntoIterator for &'a Labels {
    type Item = (&'a str, &'a str);
    type IntoIter = LabelsIter<'a>;

    fn into_iter(self) -> LabelsIter<'a> {
        self.iter()
    }
}

/// An iterator over the (name, value) pairs of a label set.
#[derive(Clone, Debug)]
pub struct LabelsIter<'a> {
    bytes: &'a [u8],
    /// The encoded labels as one string, which saves validating each name and value as UTF-8. Empty
    /// if `bytes` is not valid UTF-8, which can happen when a length prefix takes several bytes.
    text: &'a str,
    offset: usize,
}

impl<'a> LabelsIter<'a> {
    #[inline]
    fn next_name_or_value(&mut self) -> Option<&'a str> {
        let length = usize::from(*self.bytes.get(self.offset)?);
        if length < 0x80
            && let Some(text) = self.text.get(self.offset + 1..self.offset + 1 + length)
        {
            self.offset += 1 + length;
            return Some(text);
        }
        // Decoding cannot fail, because the bytes were validated when the label set was built.
        take_length_prefixed_str(self.bytes, "", &mut self.offset).ok()
    }
}

impl<'a> Iterator for LabelsIter<'a> {
    type Item = (&'a str, &'a str);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        Some((self.next_name_or_value()?, self.next_name_or_value()?))
    }
}

/// Collects, replaces and removes labels, then builds a set of them. It can be reused after
/// [`LabelsBuilder::clear`].
#[derive(Clone, Debug, Default)]
pub struct LabelsBuilder {
    pairs: Vec<(String, String)>,
}

impl LabelsBuilder {
    /// Creates an empty builder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a builder that starts with the labels of `base`.
    pub fn from_labels(base: &Labels) -> Self {
        Self {
            pairs: base
                .iter()
                .map(|(n, v)| (n.to_owned(), v.to_owned()))
                .collect(),
        }
    }

    /// Removes all labels.
    pub fn clear(&mut self) {
        self.pairs.clear();
    }

    /// Sets label `name`; an empty `value` removes it.
    pub fn set(&mut self, name: &str, value: &str) -> &mut Self {
        match self.pairs.iter().position(|(n, _)| n == name) {
            Some(at) if value.is_empty() => {
                self.pairs.remove(at);
            }
            Some(at) => self.pairs[at].1 = value.to_owned(),
            None if value.is_empty() => {}
            None => self.pairs.push((name.to_owned(), value.to_owned())),
        }
        self
    }

    /// Adds a label without checking whether `name` is already set; a duplicate name makes
    /// [`LabelsBuilder::build`] fail. Meant for external label sets, which may be very large.
    pub fn push(&mut self, name: &str, value: &str) {
        self.pairs.push((name.to_owned(), value.to_owned()));
    }

    /// Removes label `name`.
    pub fn remove(&mut self, name: &str) -> &mut Self {
        self.set(name, "")
    }

    /// Returns the current value of label `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.pairs
            .iter()
            .find(|(n, _)| n == name)
            .map(|(_, v)| v.as_str())
    }

    /// Iterates over the builder's (name, value) pairs in no particular order.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs.iter().map(|(n, v)| (n.as_str(), v.as_str()))
    }

    /// Builds the label set. Fails on an empty or duplicate name.
    pub fn build(&self) -> Result<Labels, LabelError> {
        Labels::from_pairs(self.pairs())
    }
}

/// Appends one label in canonical encoding. The caller must keep the names sorted and the values
/// non-empty.
#[inline]
pub fn push_label_pair(bytes: &mut Vec<u8>, name: &str, value: &str) {
    for part in [name, value] {
        let mut rest = part.len();
        while rest >= 0x80 {
            bytes.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        bytes.push(rest as u8);
        bytes.extend_from_slice(part.as_bytes());
    }
}

/// Consumes the next name or value of an encoded, already validated label set. Returns `None` at
/// the end.
#[inline]
fn take_length_prefixed_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut length = 0;
    let mut shift = 0;
    loop {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        length |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
        shift += 7;
    }
    let (text, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(text)
}

/// Validates and consumes the label name or value at `offset`. `validated` is all of `bytes` as a
/// string if that is known to be valid UTF-8, and empty otherwise.
fn take_length_prefixed_str<'a>(
    bytes: &'a [u8],
    validated: &'a str,
    offset: &mut usize,
) -> Result<&'a str, LabelError> {
    let start = *offset;
    let mut len = 0usize;
    let mut shift = 0u32;
    loop {
        let byte = *bytes.get(*offset).ok_or(LabelError::Truncated(start))?;
        *offset += 1;
        len |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
        shift += 7;
        if shift > 28 {
            return Err(LabelError::Truncated(start));
        }
    }

    let end = offset
        .checked_add(len)
        .filter(|end| *end <= bytes.len())
        .ok_or(LabelError::Truncated(start))?;
    let text = validated
        .get(*offset..end)
        .map_or_else(|| std::str::from_utf8(&bytes[*offset..end]), Ok)
        .map_err(|_| LabelError::NotUtf8(start))?;
    *offset = end;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_sorted_by_name_and_empty_values_are_dropped() {
        let labels = Labels::from_pairs([("job", "a"), ("__name__", "up"), ("zone", "")]).unwrap();
        assert_eq!(
            labels.iter().collect::<Vec<_>>(),
            [("__name__", "up"), ("job", "a")]
        );
        assert_eq!(labels.metric_name(), "up");
        assert_eq!(
            Labels::from_canonical_bytes(labels.as_bytes()).unwrap(),
            labels
        );
        assert_eq!(Labels::from_sorted_pairs(&labels), labels);
        assert_eq!((labels.get("job"), labels.get("zone")), (Some("a"), None));
    }

    #[test]
    fn label_sets_are_ordered_like_their_name_value_pairs() {
        let long = "x".repeat(200);
        let sets: Vec<Labels> = [
            vec![],
            vec![("a", "1")],
            vec![("a", "1"), ("b", "2")],
            vec![("a", "10")],
            vec![("a", "2")],
            vec![("a", long.as_str())],
            vec![("ab", "1")],
            vec![("b", "ü"), ("c", "")],
        ]
        .into_iter()
        .map(|pairs| Labels::from_pairs(pairs).unwrap())
        .collect();

        for a in &sets {
            for b in &sets {
                assert_eq!(a.cmp(b), a.iter().cmp(b.iter()), "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn duplicate_or_empty_label_names_and_malformed_encodings_are_rejected() {
        assert_eq!(
            Labels::from_pairs([("a", "1"), ("a", "2")]),
            Err(LabelError::Duplicate("a".into()))
        );
        assert_eq!(Labels::from_pairs([("", "1")]), Err(LabelError::EmptyName));
        assert_eq!(
            Labels::from_canonical_bytes(&[3, b'a']),
            Err(LabelError::Truncated(0))
        );
        assert_eq!(
            Labels::from_canonical_bytes(&[1, b'b', 1, b'x', 1, b'a', 1, b'x']),
            Err(LabelError::NotSorted("a".into()))
        );
        assert_eq!(
            Labels::from_canonical_bytes(&[1, 0xff, 0]),
            Err(LabelError::NotUtf8(0))
        );
    }

    #[test]
    fn builder_replaces_and_removes_labels() {
        let mut builder =
            LabelsBuilder::from_labels(&Labels::from_pairs([("a", "1"), ("b", "2")]).unwrap());
        builder.set("a", "9").remove("b").set("c", &"x".repeat(300));
        let labels = builder.build().unwrap();
        assert_eq!(labels.get("a"), Some("9"));
        assert_eq!(labels.get("b"), None);
        assert_eq!(labels.get("c").map(str::len), Some(300));
    }

    proptest::proptest! {
        #[test]
        fn label_sets_behave_like_maps(
            pairs in proptest::collection::btree_map("[a-cé]{1,2}", "[aé]{1,100}", 0..6),
            name in "[a-cé]{1,2}",
            value in "[aé]{0,100}",
        ) {
            let labels = Labels::from_pairs(&pairs).unwrap();
            assert!(labels.iter().eq(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str()))));
            let mut changed = pairs.clone();
            changed.remove(&name);
            assert_eq!(labels.without_label(&name), Labels::from_pairs(&changed).unwrap());
            changed.extend((!value.is_empty()).then(|| (name.clone(), value.clone())));
            let with_label = labels.with_label(&name, &value);
            assert_eq!(with_label, Labels::from_pairs(&changed).unwrap());
            assert_eq!((labels.cmp(&with_label), with_label.cmp(&labels)), (pairs.cmp(&changed), changed.cmp(&pairs)));
        }
    }
}
