//! An index that finds an alert's silences without testing all of them.
//!
//! Each silence is indexed by its most selective matcher, whose values it shares with the fewest
//! other silences.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use model::{Labels, MatchOp, Matcher};

use super::State;
use crate::silence::{Silence, SilenceState};

type Silences = Vec<Arc<Silence>>;

/// An index of the silences that had not expired when the index was built.
#[derive(Debug, Default)]
pub(crate) struct SilenceIndex {
    built_at: i64,
    by_label: HashMap<String, SilencesByValue>,
    /// The silences that cannot be indexed, because all their matchers accept a missing label.
    unindexed: Silences,
}

/// The silences that require a certain label, by the value that they require.
#[derive(Debug, Default)]
struct SilencesByValue {
    exact: HashMap<String, Silences>,
    /// The silences by the prefix that the label value must have. The prefix may be empty.
    prefixes: HashMap<String, Silences>,
    prefix_lengths: BTreeSet<usize>,
}

/// The exact value or the prefix that a matcher requires of a label.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum IndexKey<'a> {
    Exact(&'a str),
    Prefix(&'a str),
}

/// Returns the keys under which the silence index stores `matcher`: exact label values or prefixes,
/// one of which fits every value that it matches. Returns no keys if the matcher accepts a missing
/// label.
fn silence_index_keys_for_matcher(matcher: &Matcher) -> Vec<IndexKey<'_>> {
    match (matcher.match_op(), matcher.regex()) {
        _ if matcher.matches_empty() => Vec::new(),
        (MatchOp::Equal, _) => vec![IndexKey::Exact(matcher.value())],
        (MatchOp::Regex, Some(regex)) => match regex.matching_literal_set() {
            Some(values) => values.iter().map(|value| IndexKey::Exact(value)).collect(),
            None => vec![IndexKey::Prefix(regex.literal_prefix())],
        },
        _ => vec![IndexKey::Prefix("")],
    }
}

impl SilenceIndex {
    fn new(silences: &[&Arc<Silence>], now: i64) -> Self {
        let mut key_counts: HashMap<(&str, IndexKey<'_>), usize> = HashMap::new();
        for matcher in silences
            .iter()
            .flat_map(|silence| silence.matchers_without_tenant_label())
        {
            silence_index_keys_for_matcher(matcher)
                .into_iter()
                .for_each(|key| *key_counts.entry((matcher.name(), key)).or_default() += 1);
        }

        let mut index = Self {
            built_at: now,
            ..Self::default()
        };
        for silence in silences {
            let choices = silence
                .matchers_without_tenant_label()
                .iter()
                .map(|matcher| (matcher.name(), silence_index_keys_for_matcher(matcher)));
            let best = choices
                .filter(|(_, keys)| !keys.is_empty())
                .min_by_key(|(name, keys)| {
                    (
                        keys[0] == IndexKey::Prefix(""),
                        keys.iter().map(|key| key_counts[&(*name, *key)]).max(),
                    )
                });
            let Some((name, keys)) = best else {
                index.unindexed.push(Arc::clone(silence));
                continue;
            };

            let by_value = index.by_label.entry(name.to_owned()).or_default();
            for key in keys {
                let list = match key {
                    IndexKey::Exact(value) => by_value.exact.entry(value.to_owned()),
                    IndexKey::Prefix(prefix) => {
                        by_value.prefix_lengths.insert(prefix.len());
                        by_value.prefixes.entry(prefix.to_owned())
                    }
                };
                list.or_default().push(Arc::clone(silence));
            }
        }
        index
    }

    /// Returns the silences that may match `labels`.
    fn candidate_silences<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = &'a Arc<Silence>> {
        let indexed_labels = labels
            .iter()
            .filter_map(|(name, value)| Some((self.by_label.get(name)?, value)));
        let lists = indexed_labels.flat_map(|(by_value, value)| {
            let prefixes = by_value
                .prefix_lengths
                .range(..=value.len())
                .filter_map(|length| value.get(..*length));
            by_value
                .exact
                .get(value)
                .into_iter()
                .chain(prefixes.filter_map(|prefix| by_value.prefixes.get(prefix)))
        });
        lists.flatten().chain(&self.unindexed)
    }

    /// Returns the silences that [mute](Silence::mutes_alert) an alert at `now`.
    pub(crate) fn muting_silences<'a>(
        &'a self,
        labels: &'a Labels,
        owner: Option<&'a str>,
        now: i64,
    ) -> impl Iterator<Item = &'a Arc<Silence>> {
        self.candidate_silences(labels)
            .filter(move |silence| silence.mutes_alert(labels, owner, now))
    }
}

/// A silence index that is built on first use. It is derived from the silences, so it is ignored
/// when states are compared.
#[derive(Clone, Debug, Default)]
pub(super) struct LazySilenceIndex(Option<Arc<SilenceIndex>>);

impl PartialEq for LazySilenceIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl LazySilenceIndex {
    pub(super) fn invalidate(&mut self) {
        self.0 = None;
    }
}

impl State {
    /// Returns an index of the silences that is valid from `now` on, building it if necessary.
    pub(crate) fn silence_index(&mut self, now: i64) -> Arc<SilenceIndex> {
        self.index.0.take_if(|index| index.built_at > now);
        Arc::clone(self.index.0.get_or_insert_with(|| {
            let live = self
                .silences
                .values()
                .filter(|silence| silence.state_ignoring_schedule(now) != SilenceState::Expired);
            Arc::new(SilenceIndex::new(&live.collect::<Vec<_>>(), now))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matcher::parse_matchers;
    use crate::state::tests::{START, maintenance_silence};

    fn build_silence_index(matchers: impl Iterator<Item = String>) -> (Silences, SilenceIndex) {
        let silence = |id: String| {
            Arc::new(Silence {
                matchers: parse_matchers(&id).unwrap(),
                id,
                ..maintenance_silence()
            })
        };
        let silences: Silences = matchers.map(silence).collect();
        let index = SilenceIndex::new(&silences.iter().collect::<Vec<_>>(), START);
        (silences, index)
    }

    #[test]
    fn silence_index_finds_the_same_silences_as_a_full_scan() {
        let values = [
            "", "x", "xy", "X", "é", "x|xy", "x|", "x.*", "xy.+", ".*y", ".+", ".*", "(?i)x.*",
            "[xé]y?",
        ];
        let matchers = |name: &'static str| {
            let ops = ["=", "!=", "=~", "!~"].into_iter();
            ops.flat_map(move |op| values.map(|value| format!("{name}{op}\"{value}\"")))
        };
        let (silences, index) = build_silence_index(
            matchers("a").flat_map(|a| matchers("b").map(move |b| format!("{a},{b}"))),
        );

        let values = ["", "x", "xy", "xyz", "Xy", "é", "éy"];
        for (a, b) in values.iter().flat_map(|a| values.map(|b| (*a, b))) {
            let labels = Labels::from_pairs([("a", a), ("b", b)]).unwrap();
            let expected: BTreeSet<_> = silences
                .iter()
                .filter(|s| s.mutes_alert(&labels, None, START))
                .map(|s| &s.id)
                .collect();
            assert!(!expected.is_empty());
            assert_eq!(
                index
                    .muting_silences(&labels, None, START)
                    .map(|s| &s.id)
                    .collect::<BTreeSet<_>>(),
                expected,
                "{labels:?}"
            );
        }
    }

    #[test]
    fn only_silences_with_matching_values_are_candidates() {
        let (_, index) = build_silence_index((0..3000).map(|i| match i % 3 {
            0 => format!("alertname=Down,instance=h{i}"),
            1 => format!("alertname=Down,instance=~\"h{i}|g{i}\""),
            _ => format!("alertname=Down,instance=~\"h{i}:.*\""),
        }));
        for (instance, count) in [("h3", 1), ("g4", 1), ("h5:9100", 1), ("other", 0)] {
            let labels =
                Labels::from_pairs([("alertname", "Down"), ("instance", instance)]).unwrap();
            assert_eq!(
                index.candidate_silences(&labels).count(),
                count,
                "{instance}"
            );
        }
    }
}
