//! The labels of a target group. In a large cluster many targets share most of their labels, so
//! those are stored once.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::iter::Peekable;
use std::ops::Index;
use std::slice;
use std::sync::Arc;

/// A label name and its value.
type Pair = (Arc<str>, Arc<str>);

/// A set of labels, sorted by name. Clones share the strings.
#[derive(Clone, Default)]
pub struct GroupLabels {
    /// The labels shared with other groups, sorted by name.
    common: Arc<[Pair]>,
    /// The labels that only this target group has, sorted by name. They override the labels shared
    /// with other groups.
    own: Vec<Pair>,
}

impl GroupLabels {
    /// Creates a label set from shared `common` labels and the group's `own` labels.
    pub(crate) fn with_common_labels(
        common: &Arc<[Pair]>,
        own: BTreeMap<Arc<str>, Arc<str>>,
    ) -> Self {
        Self {
            common: Arc::clone(common),
            own: own.into_iter().collect(),
        }
    }

    /// Sets the label `name` to `value` for this group only.
    pub fn insert(&mut self, name: &str, value: &str) {
        let pair = (Arc::from(name), Arc::from(value));
        match self.own.binary_search_by(|(key, _)| (**key).cmp(name)) {
            Ok(index) => self.own[index] = pair,
            Err(index) => self.own.insert(index, pair),
        }
    }

    /// Returns the value of the label `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        let find = |pairs: &'_ [Pair]| pairs.binary_search_by(|(key, _)| (**key).cmp(name)).ok();
        let own = find(&self.own).map(|index| &*self.own[index].1);
        own.or_else(|| find(&self.common).map(|index| &*self.common[index].1))
    }

    /// Iterates over all labels in name order.
    pub fn iter(&self) -> Iter<'_> {
        Iter {
            common: self.common.iter().peekable(),
            own: self.own.iter().peekable(),
        }
    }
}

/// An iterator over the labels of a target group, in name order.
#[derive(Debug)]
pub struct Iter<'a> {
    common: Peekable<slice::Iter<'a, Pair>>,
    own: Peekable<slice::Iter<'a, Pair>>,
}

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let from_common = match (self.common.peek(), self.own.peek()) {
            (Some(common), Some(own)) => common.0 < own.0,
            (common, _) => common.is_some(),
        };
        let (name, value) = match from_common {
            true => self.common.next()?,
            false => {
                let own = self.own.next()?;
                self.common.next_if(|common| common.0 == own.0);
                own
            }
        };
        Some((name, value))
    }
}

impl<'a> IntoIterator for &'a GroupLabels {
    type Item = (&'a str, &'a str);
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for GroupLabels {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let pair = |(name, value): (N, V)| (Arc::from(name.as_ref()), Arc::from(value.as_ref()));
        let own: BTreeMap<Arc<str>, Arc<str>> = pairs.into_iter().map(pair).collect();
        Self {
            common: Arc::default(),
            own: own.into_iter().collect(),
        }
    }
}

impl From<BTreeMap<String, String>> for GroupLabels {
    fn from(labels: BTreeMap<String, String>) -> Self {
        labels.into_iter().collect()
    }
}

impl Index<&str> for GroupLabels {
    type Output = str;

    /// Returns the value of the label `name`. Panics if the label does not exist.
    fn index(&self, name: &str) -> &str {
        self.get(name)
            .unwrap_or_else(|| panic!("no label {name:?}"))
    }
}

impl PartialEq for GroupLabels {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for GroupLabels {}

impl Hash for GroupLabels {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.iter().for_each(|pair| pair.hash(state));
    }
}

impl fmt::Debug for GroupLabels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_groups_own_labels_override_common_labels() {
        let pairs = |names: &[(&str, &str)]| -> BTreeMap<Arc<str>, Arc<str>> {
            names
                .iter()
                .map(|(name, value)| (Arc::from(*name), Arc::from(*value)))
                .collect()
        };
        let common: Arc<[Pair]> = pairs(&[("a", "1"), ("c", "1"), ("d", "1")])
            .into_iter()
            .collect();
        let mut labels = GroupLabels::with_common_labels(&common, pairs(&[("b", "2"), ("c", "2")]));
        let want = [("a", "1"), ("b", "2"), ("c", "2"), ("d", "1")];
        assert!(labels.iter().eq(want));
        assert_eq!(labels, want.into_iter().collect());
        assert_eq!(
            (labels.get("c"), labels.get("d"), labels.get("e")),
            (Some("2"), Some("1"), None)
        );
        labels.insert("d", "3");
        labels.insert("d", "4");
        assert_eq!(&labels["d"], "4");
        assert_eq!(labels.iter().count(), 4);
    }
}
