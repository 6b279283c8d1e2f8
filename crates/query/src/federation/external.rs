//! The `external_labels` of a Prometheus. It adds them to remote read responses and to nothing else, and
//! matches selectors against stored series, which lack them. So selectors are translated on the way there,
//! and applied again to the response.

use model::{Labels, METRIC_NAME, MatchOp, Matcher};

/// The external labels of a store; `None` where it does not show its configuration, so that any label may be one.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExternalLabels(pub(super) Option<Labels>);

/// A selector must have a matcher that the empty value fails.
fn valid(mut matchers: Vec<Matcher>) -> Vec<Matcher> {
    if matchers.iter().all(Matcher::matches_empty) {
        matchers.extend(Matcher::new(METRIC_NAME, MatchOp::NotEqual, ""));
    }
    matchers
}

/// Whether all of `matchers` hold.
pub(super) fn matches(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers.iter().all(|matcher| matcher.matches(labels.get(matcher.name()).unwrap_or("")))
}

impl ExternalLabels {
    /// Those of a store that treats them like all other labels.
    pub(super) fn none() -> Self {
        Self(Some(Labels::empty()))
    }

    /// From the text of `/api/v1/status/config`.
    pub(super) fn of_config(yaml: &str) -> Self {
        let read = |config: golang::yaml::Node| {
            let Some(golang::yaml::Kind::Map(pairs)) =
                config.get("global")?.get("external_labels").map(|node| &node.kind)
            else {
                return Some(Labels::empty());
            };
            let pairs = pairs.iter().filter_map(|(name, value)| Some((name.text()?, value.text()?)));
            Labels::from_pairs(pairs.filter(|(_, value)| !value.is_empty())).ok()
        };
        Self(golang::yaml::parse(yaml).ok().and_then(read))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().flat_map(Labels::iter)
    }

    /// `labels` with those that it does not have itself.
    pub(super) fn added_to(&self, labels: Labels) -> Labels {
        let add = |labels: Labels, (name, value)| {
            if labels.get(name).is_some() { labels } else { labels.with(name, value) }
        };
        self.iter().fold(labels, add)
    }

    /// A selector for the stored series that finds all that `matchers` select, and perhaps more.
    pub(super) fn widened(&self, matchers: &[Matcher]) -> Vec<Matcher> {
        let widen = |matcher: &Matcher| match (&self.0, matcher.op()) {
            (Some(known), _) if known.get(matcher.name()).is_some_and(|value| matcher.matches(value)) => None,
            // Prometheus itself translates an equality.
            (Some(_), _) | (None, MatchOp::Equal) => Some(matcher.clone()),
            _ if matcher.name() == METRIC_NAME || matcher.matches_empty() => Some(matcher.clone()),
            (None, MatchOp::Regex) => {
                Matcher::new(matcher.name(), MatchOp::Regex, format!("(?:{})|", matcher.value())).ok()
            }
            (None, _) => None,
        };
        valid(matchers.iter().filter_map(widen).collect())
    }

    /// Selectors for the stored series that together find exactly what `matchers` select; none without matchers.
    pub(super) fn exact(&self, matchers: &[Matcher]) -> Vec<Vec<Matcher>> {
        if matchers.is_empty() {
            return Vec::new();
        }
        let mut all = vec![matchers.to_vec()];
        for (name, value) in self.iter().filter(|(name, _)| matchers.iter().any(|one| one.name() == *name)) {
            let selects = matchers.iter().filter(|one| one.name() == name).all(|one| one.matches(value));
            let split = |selector: Vec<Matcher>| {
                let others = selector.iter().filter(|one| one.name() != name).cloned();
                let without = selects.then(|| others.chain([Matcher::equal(name, "")]).collect());
                let with_own =
                    selector.into_iter().chain(Matcher::new(name, MatchOp::NotEqual, "")).collect();
                [Some(with_own), without].into_iter().flatten()
            };
            all = all.into_iter().flat_map(split).collect();
        }
        all.into_iter().map(valid).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every matcher on the external label, against series without it and with values of their own.
    #[test]
    fn translated_selectors_find_what_the_shown_labels_match() {
        let known = ExternalLabels::of_config("global:\n  external_labels:\n    cluster: eu\n");
        let stored = [vec![], vec![("cluster", "eu")], vec![("cluster", "us")]]
            .map(|own| Labels::from_pairs(own.into_iter().chain([("__name__", "up")])).unwrap());
        for op in [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex] {
            for value in ["", "eu", "us", "eu|us", ".+", ".*", "us|"] {
                let selector = [Matcher::new("cluster", op, value).unwrap()];
                for labels in &stored {
                    let is_wanted = matches(&selector, &known.added_to(labels.clone()));
                    let is_found = known.exact(&selector).iter().any(|exact| matches(exact, labels));
                    assert_eq!(is_found, is_wanted, "{selector:?} {labels:?}");
                    assert!(
                        !is_wanted || matches(&known.widened(&selector), labels),
                        "{selector:?} {labels:?}"
                    );
                    let blind = ExternalLabels(None).widened(&selector);
                    assert!(
                        !is_wanted || op == MatchOp::Equal || matches(&blind, labels),
                        "{selector:?} {labels:?}"
                    );
                }
            }
        }
        assert_eq!(ExternalLabels::of_config("global: {}"), ExternalLabels::none());
        assert_eq!(ExternalLabels::of_config("<html>"), ExternalLabels(None));
    }
}
