//! A digest of a store's label values, sufficient to prove that a selector matches nothing there.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::Xxh3;

use crate::{METRIC_NAME, Matcher};

/// The values of a label; `None` where they are too many to list.
pub type Values = Option<BTreeSet<String>>;

/// Label names with their values. It may have more than the store, never less.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digest(pub BTreeMap<String, Values>);

impl Digest {
    /// How many values of a label are listed at most. Labels with more, such as `pod`, change all the time and rule out little.
    pub fn most_values(name: &str) -> usize {
        if name == METRIC_NAME { 20_000 } else { 1_000 }
    }

    /// Adds values of a label.
    pub fn add(&mut self, name: String, values: Values) {
        let most = Self::most_values(&name);
        let known = self.0.entry(name).or_insert_with(|| Some(BTreeSet::new()));
        *known = known.take().zip(values).and_then(|(mut all, more)| {
            all.extend(more);
            (all.len() <= most).then_some(all)
        });
    }

    /// Adds all of `other`.
    pub fn join(&mut self, other: Self) {
        other.0.into_iter().for_each(|(name, values)| self.add(name, values));
    }

    /// False only where no series can satisfy `matcher`.
    pub fn may_match(&self, matcher: &Matcher) -> bool {
        matcher.matches_empty()
            || match self.0.get(matcher.name()) {
                None => false,
                Some(None) => true,
                Some(Some(values)) if matcher.op() == crate::MatchOp::Equal => {
                    values.contains(matcher.value())
                }
                Some(Some(values)) => values.iter().any(|value| matcher.matches(value)),
            }
    }

    /// A hash of the values of each label, for [`Digest::changes`].
    pub fn hashes(&self) -> BTreeMap<String, u64> {
        self.0.iter().map(|(name, values)| (name.clone(), hash(values))).collect()
    }

    /// What one who has a digest with these hashes needs to have this one; a label that is gone has no values.
    pub fn changes(mut self, known: &BTreeMap<String, u64>) -> Self {
        for name in known.keys() {
            self.add(name.clone(), Some(BTreeSet::new()));
        }
        self.0.retain(|name, values| known.get(name) != Some(&hash(values)));
        self
    }

    /// Takes over [`Digest::changes`].
    pub fn apply(&mut self, changes: Self) {
        self.0.extend(changes.0);
        self.0.retain(|_, values| !values.as_ref().is_some_and(BTreeSet::is_empty));
    }
}

fn hash(values: &Values) -> u64 {
    let mut hasher = Xxh3::with_seed(values.is_some().into());
    for value in values.iter().flatten() {
        hasher.update(value.as_bytes());
        // In no UTF-8.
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
        fn a_digest_kept_by_changes_rules_out_what_is_not_there_and_nothing_else(
            states in vec(vec(btree_map("[a-c]", "[x-z]{1,2}", 0..3), 0..4), 1..5),
            name in "[a-d]",
            op in prop::sample::select(vec![Equal, NotEqual, Regex, NotRegex]),
            value in r"[x-z]{0,2}(\.\*)?",
        ) {
            let matcher = Matcher::new(name.as_str(), op, value).unwrap();
            let mut known = Digest::default();
            for series in states {
                let mut now = Digest::default();
                series.iter().flatten().for_each(|(name, value)| now.add(name.clone(), Some([value.clone()].into())));
                known.apply(now.clone().changes(&known.hashes()));
                prop_assert_eq!(&known, &now);
                prop_assert_eq!(now.changes(&known.hashes()), Digest::default());
                let found = series.iter().any(|labels| matcher.matches(labels.get(&name).map_or("", String::as_str)));
                prop_assert_eq!(known.may_match(&matcher), found || matcher.matches_empty());
            }
        }
    }

    #[test]
    fn a_label_with_too_many_values_may_have_any() {
        let mut digest = Digest::default();
        (0..1_002).for_each(|n| digest.add("pod".into(), Some([n.to_string()].into())));
        assert_eq!(digest.0["pod"], None);
        assert!(digest.may_match(&Matcher::equal("pod", "other")));
    }
}
