//! Label sets: immutable, sorted by name, unique, without empty values, in one compact allocation.
//!
//! The canonical bytes (per pair: varint length, name, varint length, value) are hashed, stored and sent
//! between nodes. Label names and values are UTF-8. Names are validated by `ingest`, not here.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

/// The label that holds the metric's name.
pub const METRIC_NAME: &str = "__name__";
/// The series that every scrape writes about itself, in order; the last three only with `extra_scrape_metrics`.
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

/// The label that holds the type of a series' family, where the feature `type-and-unit-labels` is on.
pub const TYPE_LABEL: &str = "__type__";

/// The label that holds the unit of a series' family, likewise.
pub const UNIT_LABEL: &str = "__unit__";

/// Why bytes are not canonical label bytes, or labels do not form a set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The bytes end inside a pair or hold an impossible length.
    #[error("label bytes are truncated at offset {0}")]
    Truncated(usize),
    /// A name or value is not UTF-8.
    #[error("label bytes are not valid UTF-8 at offset {0}")]
    NotUtf8(usize),
    /// The pairs are not in strictly ascending order of their names.
    #[error("labels are not sorted at label name {0:?}")]
    NotSorted(String),
    /// The same name appears twice.
    #[error("label name {0:?} appears twice")]
    Duplicate(String),
    /// A label name is empty.
    #[error("a label name is empty")]
    EmptyName,
}

/// A label set. Cloning is cheap (a reference count).
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Labels(
    /// `None` for the empty set, which buffers are reset to for every series.
    Option<Arc<[u8]>>,
);

impl Labels {
    /// The empty set.
    pub fn empty() -> Self {
        Self(None)
    }

    fn of(canonical: &[u8]) -> Self {
        Self((!canonical.is_empty()).then(|| canonical.into()))
    }

    /// The set of `pairs`, in any order; pairs with an empty value are left out. Fails on an empty or
    /// repeated name.
    pub fn from_pairs<N: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (N, V)>,
    ) -> Result<Self, LabelError> {
        let mut all: Vec<(N, V)> = pairs.into_iter().collect();
        all.sort_by(|a, b| a.0.as_ref().cmp(b.0.as_ref()));
        let mut bytes =
            Vec::with_capacity(all.iter().map(|(n, v)| n.as_ref().len() + v.as_ref().len() + 4).sum());
        let mut previous: Option<&str> = None;
        for (name, value) in &all {
            let (name, value) = (name.as_ref(), value.as_ref());
            if name.is_empty() {
                return Err(LabelError::EmptyName);
            }
            if previous == Some(name) {
                return Err(LabelError::Duplicate(name.to_owned()));
            }
            previous = Some(name);
            if !value.is_empty() {
                push_pair(&mut bytes, name, value);
            }
        }
        Ok(Self::of(&bytes))
    }

    /// The set that `bytes` code, after checking that they are canonical.
    pub fn from_canonical(bytes: &[u8]) -> Result<Self, LabelError> {
        // Valid as a whole unless a length takes two bytes. That is checked much faster than each text.
        let text = std::str::from_utf8(bytes).unwrap_or_default();
        let mut at = 0;
        let mut previous: Option<&str> = None;
        while at < bytes.len() {
            let start = at;
            let name = take_str(bytes, text, &mut at)?;
            take_str(bytes, text, &mut at)?;
            match previous.map(|p| p.cmp(name)) {
                None | Some(Ordering::Less) => {}
                Some(Ordering::Equal) => return Err(LabelError::Duplicate(name.to_owned())),
                Some(Ordering::Greater) => return Err(LabelError::NotSorted(name.to_owned())),
            }
            if name.is_empty() {
                return Err(LabelError::EmptyName);
            }
            debug_assert!(at > start, "a pair has at least its two lengths");
            previous = Some(name);
        }
        Ok(Self::of(bytes))
    }

    /// The set of `pairs`, which come ascending by name, each name once, without empty texts: they were a set before.
    pub fn from_sorted<'p>(pairs: impl IntoIterator<Item = (&'p str, &'p str)>) -> Self {
        let mut bytes = Vec::with_capacity(1024);
        for (name, value) in pairs {
            push_pair(&mut bytes, name, value);
        }
        Self::of(&bytes)
    }

    /// The canonical bytes.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }

    /// The pairs, in ascending order of their names.
    pub fn iter(&self) -> LabelsIter<'_> {
        let bytes = self.as_bytes();
        LabelsIter { bytes, text: std::str::from_utf8(bytes).unwrap_or_default(), at: 0 }
    }

    /// The value of label `name`, or `None` when it is absent.
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut rest: &[u8] = self.as_bytes();
        while let (Some(found), Some(value)) = (take_bytes(&mut rest), take_bytes(&mut rest)) {
            if found == name.as_bytes() {
                return std::str::from_utf8(value).ok();
            }
        }
        None
    }

    /// The metric name, or the empty string.
    pub fn metric_name(&self) -> &str {
        self.get(METRIC_NAME).unwrap_or("")
    }

    /// How many labels there are.
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Whether there is no label.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// A stable 128-bit hash (xxh3 of the canonical bytes), the same on every node and in every version.
    pub fn hash128(&self) -> u128 {
        xxh3_128(self.as_bytes())
    }

    /// The set with only the labels that `keep` says yes to.
    pub fn filtered(&self, mut keep: impl FnMut(&str) -> bool) -> Self {
        let all = self.as_bytes();
        let mut bytes = Vec::new();
        // Where the pairs begin that are kept and not copied yet, and where the next pair does.
        let (mut kept, mut start) = (0, 0);
        let mut pairs = self.iter();
        while let Some((name, _)) = pairs.next() {
            if !keep(name) {
                bytes.extend_from_slice(&all[kept..start]);
                kept = pairs.at;
            }
            start = pairs.at;
        }
        if kept == 0 {
            return self.clone();
        }
        if bytes.is_empty() {
            return Self::of(&all[kept..]);
        }
        bytes.extend_from_slice(&all[kept..]);
        Self::of(&bytes)
    }

    /// The set in which label `name`, which is not empty, has `value`; an empty value removes it.
    pub fn with(&self, name: &str, value: &str) -> Self {
        let all = self.as_bytes();
        let (mut before, mut after, mut rest) = (0, 0, all);
        while let (Some(found), Some(_)) = (take_bytes(&mut rest), take_bytes(&mut rest))
            && found <= name.as_bytes()
        {
            after = all.len() - rest.len();
            if found != name.as_bytes() {
                before = after;
            }
        }
        let mut bytes = Vec::with_capacity(all.len() + name.len() + value.len() + 4);
        bytes.extend_from_slice(&all[..before]);
        if !value.is_empty() {
            push_pair(&mut bytes, name, value);
        }
        bytes.extend_from_slice(&all[after..]);
        Self::of(&bytes)
    }

    /// The set without the label `name`.
    pub fn without(&self, name: &str) -> Self {
        self.filtered(|n| n != name)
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
        // As texts compare; they were checked when the sets were made.
        let (mut a, mut b) = (self.as_bytes(), other.as_bytes());
        // Sets that are compared mostly begin alike: texts inside of that need no look.
        let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
        let unlike = a.len() - 8 * words.take_while(|(a, b)| a == b).count();
        loop {
            match (take_bytes(&mut a), take_bytes(&mut b)) {
                (Some(one), Some(two)) if a.len() >= unlike || one == two => {}
                (one, two) => return one.cmp(&two),
            }
        }
    }
}

impl PartialOrd for Labels {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

// Stored keys and fingerprints contain this output, so it must not change.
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

/// Iterator over the pairs of a label set.
#[derive(Clone, Debug)]
pub struct LabelsIter<'a> {
    bytes: &'a [u8],
    /// The same where all of it is UTF-8, as it is while lengths take one byte: one check instead of one a text. Else empty.
    text: &'a str,
    at: usize,
}

impl<'a> LabelsIter<'a> {
    #[inline]
    fn next_text(&mut self) -> Option<&'a str> {
        let length = usize::from(*self.bytes.get(self.at)?);
        if length < 0x80
            && let Some(text) = self.text.get(self.at + 1..self.at + 1 + length)
        {
            self.at += 1 + length;
            return Some(text);
        }
        // The bytes were checked when the set was made.
        take_str(self.bytes, "", &mut self.at).ok()
    }
}

impl<'a> Iterator for LabelsIter<'a> {
    type Item = (&'a str, &'a str);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        Some((self.next_text()?, self.next_text()?))
    }
}

/// Collects, replaces and removes labels, then makes a set of them. Reusable: [`LabelsBuilder::clear`].
#[derive(Clone, Debug, Default)]
pub struct LabelsBuilder {
    pairs: Vec<(String, String)>,
}

impl LabelsBuilder {
    /// An empty builder.
    pub fn new() -> Self {
        Self::default()
    }

    /// A builder that starts from the labels of `base`.
    pub fn from_labels(base: &Labels) -> Self {
        Self { pairs: base.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect() }
    }

    /// Forgets all labels.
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

    /// Adds a label without looking whether `name` is there already: a repeated name makes [`LabelsBuilder::build`]
    /// fail. For label sets from outside, which may have very many labels.
    pub fn push(&mut self, name: &str, value: &str) {
        self.pairs.push((name.to_owned(), value.to_owned()));
    }

    /// Removes label `name`.
    pub fn remove(&mut self, name: &str) -> &mut Self {
        self.set(name, "")
    }

    /// The value of label `name` as set so far.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.pairs.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// The pairs as set so far, in no particular order.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs.iter().map(|(n, v)| (n.as_str(), v.as_str()))
    }

    /// The set. Fails on an empty name.
    pub fn build(&self) -> Result<Labels, LabelError> {
        Labels::from_pairs(self.pairs())
    }
}

/// Appends one pair in canonical coding. The caller keeps the names sorted and the values not empty.
#[inline]
pub fn push_pair(bytes: &mut Vec<u8>, name: &str, value: &str) {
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

/// The next text of a checked set, as bytes; `None` at its end.
#[inline]
fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (mut length, mut shift) = (0, 0);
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

/// `valid` is `bytes` as text, or empty.
fn take_str<'a>(bytes: &'a [u8], valid: &'a str, at: &mut usize) -> Result<&'a str, LabelError> {
    let start = *at;
    let mut len = 0usize;
    let mut shift = 0u32;
    loop {
        let byte = *bytes.get(*at).ok_or(LabelError::Truncated(start))?;
        *at += 1;
        len |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
        shift += 7;
        if shift > 28 {
            return Err(LabelError::Truncated(start));
        }
    }
    let end = at.checked_add(len).filter(|end| *end <= bytes.len()).ok_or(LabelError::Truncated(start))?;
    let text = valid
        .get(*at..end)
        .map_or_else(|| std::str::from_utf8(&bytes[*at..end]), Ok)
        .map_err(|_| LabelError::NotUtf8(start))?;
    *at = end;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_come_back_sorted_without_empty_values() {
        let labels = Labels::from_pairs([("job", "a"), ("__name__", "up"), ("zone", "")]).unwrap();
        assert_eq!(labels.iter().collect::<Vec<_>>(), [("__name__", "up"), ("job", "a")]);
        assert_eq!(labels.metric_name(), "up");
        assert_eq!(Labels::from_canonical(labels.as_bytes()).unwrap(), labels);
        assert_eq!(Labels::from_sorted(&labels), labels);
        assert_eq!((labels.get("job"), labels.get("zone")), (Some("a"), None));
    }

    #[test]
    fn sets_compare_as_their_pairs_do() {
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
    fn repeated_and_empty_names_and_bad_bytes_are_errors() {
        assert_eq!(Labels::from_pairs([("a", "1"), ("a", "2")]), Err(LabelError::Duplicate("a".into())));
        assert_eq!(Labels::from_pairs([("", "1")]), Err(LabelError::EmptyName));
        assert_eq!(Labels::from_canonical(&[3, b'a']), Err(LabelError::Truncated(0)));
        assert_eq!(
            Labels::from_canonical(&[1, b'b', 1, b'x', 1, b'a', 1, b'x']),
            Err(LabelError::NotSorted("a".into()))
        );
        assert_eq!(Labels::from_canonical(&[1, 0xff, 0]), Err(LabelError::NotUtf8(0)));
    }

    #[test]
    fn builder_replaces_and_removes() {
        let mut builder = LabelsBuilder::from_labels(&Labels::from_pairs([("a", "1"), ("b", "2")]).unwrap());
        builder.set("a", "9").remove("b").set("c", &"x".repeat(300));
        let labels = builder.build().unwrap();
        assert_eq!(labels.get("a"), Some("9"));
        assert_eq!(labels.get("b"), None);
        assert_eq!(labels.get("c").map(str::len), Some(300));
    }

    proptest::proptest! {
        #[test]
        fn sets_change_and_compare_as_maps_do(
            pairs in proptest::collection::btree_map("[a-cé]{1,2}", "[aé]{1,100}", 0..6),
            name in "[a-cé]{1,2}",
            value in "[aé]{0,100}",
        ) {
            let labels = Labels::from_pairs(&pairs).unwrap();
            assert!(labels.iter().eq(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str()))));
            let mut changed = pairs.clone();
            changed.remove(&name);
            assert_eq!(labels.without(&name), Labels::from_pairs(&changed).unwrap());
            changed.extend((!value.is_empty()).then(|| (name.clone(), value.clone())));
            let with = labels.with(&name, &value);
            assert_eq!(with, Labels::from_pairs(&changed).unwrap());
            assert_eq!((labels.cmp(&with), with.cmp(&labels)), (pairs.cmp(&changed), changed.cmp(&pairs)));
        }
    }
}
