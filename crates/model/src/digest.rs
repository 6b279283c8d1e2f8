//! A digest of a store's label values, sufficient to prove that a selector matches nothing there.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::Xxh3;

use crate::{METRIC_NAME, Matcher};

/// The values of a label; `None` if there are too many to list.
pub type Values = Option<BTreeSet<String>>;

/// Label names with their values. A digest may contain values that the store lacks, but never omits
/// one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digest(pub BTreeMap<String, Values>);

impl Digest {
    /// Returns the maximum number of values listed for a label. Labels with more values, such as
    /// `pod`, change constantly and rule out few selectors.
    pub fn max_listed_label_values(name: &str) -> usize {
        if name == METRIC_NAME { 20_000 } else { 1_000 }
    }

    /// Adds `values` to the digest's entry for the label `name`. If the entry then exceeds
    /// [`Self::max_listed_label_values`], its values are no longer listed.
    pub fn add_label_values(&mut self, name: String, values: Values) {
        let limit = Self::max_listed_label_values(&name);
        let existing = self.0.entry(name).or_insert_with(|| Some(BTreeSet::new()));
        *existing = existing.take().zip(values).and_then(|(mut merged, added)| {
            merged.extend(added);
            (merged.len() <= limit).then_some(merged)
        });
    }

    /// Adds all label values of the digest `other` to this digest.
    pub fn merge(&mut self, other: Self) {
        other
            .0
            .into_iter()
            .for_each(|(name, values)| self.add_label_values(name, values));
    }

    /// Whether the summarised store may hold a series that satisfies `matcher`. Returns false only
    /// if no series can.
    pub fn may_match(&self, matcher: &Matcher) -> bool {
        matcher.matches_empty()
            || match self.0.get(matcher.name()) {
                None => false,
                Some(None) => true,
                Some(Some(values)) if matcher.match_op() == crate::MatchOp::Equal => {
                    values.contains(matcher.value())
                }
                Some(Some(values)) => values.iter().any(|value| matcher.matches(value)),
            }
    }

    /// Returns a hash of the values of each label, for [`Digest::label_value_changes_since`].
    pub fn value_hash_per_label(&self) -> BTreeMap<String, u64> {
        self.0
            .iter()
            .map(|(name, values)| (name.clone(), hash_values(values)))
            .collect()
    }

    /// Returns the changes that turn a digest with `previous_hashes` into this one. A removed label
    /// has an empty set of values.
    pub fn label_value_changes_since(mut self, previous_hashes: &BTreeMap<String, u64>) -> Self {
        for name in previous_hashes.keys() {
            self.add_label_values(name.clone(), Some(BTreeSet::new()));
        }
        self.0
            .retain(|name, values| previous_hashes.get(name) != Some(&hash_values(values)));
        self
    }

    /// Updates the digest with the changes that [`Digest::label_value_changes_since`] returned.
    pub fn apply_label_value_changes(&mut self, changes: Self) {
        self.0.extend(changes.0);
        self.0
            .retain(|_, values| !values.as_ref().is_some_and(BTreeSet::is_empty));
    }
}

fn hash_values(values: &Values) -> u64 {
    let mut hasher = Xxh3::with_seed(values.is_some().into());
    for value in values.iter().flatten() {
        hasher.update(value.as_bytes());
        // 0xff separates the values, because it never occurs in UTF-8.
        hasher.update(&[0xff]);
    }
    hasher.digest()
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::MatchOp::{Equal, NotEqual, NotRegex, Regex};

    proptest! {
        #[test]
        fn incrementally_updated_label_digest_rules_out_exactly_the_absent_label_values(
            states in vec(vec(btree_map("[a-c]", "[x-z]{1,2}", 0..3), 0..4), 1..5),
            name in "[a-d]",
            op in prop::sample::select(vec![Equal, NotEqual, Regex, NotRegex]),
            value in r"[x-z]{0,2}(\.\*)?",
        ) {
            let matcher = Matcher::new(name.as_str(), op, value).unwrap();
            let mut incremental = Digest::default();
            for series in states {
                let mut current = Digest::default();
                series.iter().flatten().for_each(|(name, value)| current.add_label_values(name.clone(), Some([value.clone()].into())));
                incremental.apply_label_value_changes(current.clone().label_value_changes_since(&incremental.value_hash_per_label()));
                prop_assert_eq!(&incremental, &current);
                prop_assert_eq!(current.label_value_changes_since(&incremental.value_hash_per_label()), Digest::default());
                let found = series.iter().any(|labels| matcher.matches(labels.get(&name).map_or("", String::as_str)));
                prop_assert_eq!(incremental.may_match(&matcher), found || matcher.matches_empty());
            }
        }
    }

    #[test]
    fn label_digest_matches_any_value_of_a_label_with_too_many_values() {
        let mut digest = Digest::default();
        (0..1_002)
            .for_each(|n| digest.add_label_values("pod".into(), Some([n.to_string()].into())));
        assert_eq!(digest.0["pod"], None);
        assert!(digest.may_match(&Matcher::equal("pod", "other")));
    }
}
