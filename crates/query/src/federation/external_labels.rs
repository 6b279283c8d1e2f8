//! The `external_labels` of a Prometheus server. Prometheus adds them only to remote read
//! responses, and matches selectors against stored series, which lack them. Selectors are therefore
//! translated before they are sent, and applied again to the response.

use model::{Labels, METRIC_NAME, MatchOp, Matcher};

/// The external labels of a Prometheus server. `None` if its configuration is unreadable, so that
/// any label may be external.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExternalLabels(pub(super) Option<Labels>);

/// Adds `__name__!=""` if needed, because a selector must have a matcher that rejects the empty
/// value.
fn add_name_matcher_if_all_match_empty(mut matchers: Vec<Matcher>) -> Vec<Matcher> {
    if matchers.iter().all(Matcher::matches_empty) {
        matchers.extend(Matcher::new(METRIC_NAME, MatchOp::NotEqual, ""));
    }
    matchers
}

/// Whether `labels` satisfy all `matchers`.
pub(super) fn labels_match_all(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers
        .iter()
        .all(|matcher| matcher.matches(labels.get(matcher.name()).unwrap_or("")))
}

impl ExternalLabels {
    /// Returns an empty set of external labels, for a store that treats them like all other labels.
    pub(super) fn empty() -> Self {
        Self(Some(Labels::empty()))
    }

    /// Parses the external labels from the YAML returned by `/api/v1/status/config`.
    pub(super) fn from_config(yaml: &str) -> Self {
        let read = |config: golang::yaml::Node| {
            let Some(golang::yaml::Kind::Map(pairs)) = config
                .get("global")?
                .get("external_labels")
                .map(|node| &node.kind)
            else {
                return Some(Labels::empty());
            };
            let pairs = pairs
                .iter()
                .filter_map(|(name, value)| Some((name.scalar_text()?, value.scalar_text()?)));
            Labels::from_pairs(pairs.filter(|(_, value)| !value.is_empty())).ok()
        };
        Self(golang::yaml::parse_yaml_document(yaml).ok().and_then(read))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().flat_map(Labels::iter)
    }

    /// Adds the external labels to `labels`, except for names that are already present.
    pub(super) fn add_missing_external_labels(&self, labels: Labels) -> Labels {
        let add = |labels: Labels, (name, value)| {
            if labels.get(name).is_some() {
                labels
            } else {
                labels.with_label(name, value)
            }
        };
        self.iter().fold(labels, add)
    }

    /// Translates `matchers` into a selector over the stored series that finds a superset of the
    /// selected series.
    pub(super) fn translate_to_superset_selector(&self, matchers: &[Matcher]) -> Vec<Matcher> {
        let widen = |matcher: &Matcher| match (&self.0, matcher.match_op()) {
            (Some(external), _)
                if external
                    .get(matcher.name())
                    .is_some_and(|value| matcher.matches(value)) =>
            {
                None
            }
            // Prometheus itself translates an equality matcher on an external label, so the matcher
            // is sent unchanged.
            (Some(_), _) | (None, MatchOp::Equal) => Some(matcher.clone()),
            _ if matcher.name() == METRIC_NAME || matcher.matches_empty() => Some(matcher.clone()),
            (None, MatchOp::Regex) => Matcher::new(
                matcher.name(),
                MatchOp::Regex,
                format!("(?:{})|", matcher.value()),
            )
            .ok(),
            (None, _) => None,
        };
        add_name_matcher_if_all_match_empty(matchers.iter().filter_map(widen).collect())
    }

    /// Translates `matchers` into selectors over the stored series that together find exactly the
    /// selected series. Returns none if there are no matchers.
    pub(super) fn translate_to_exact_selectors(&self, matchers: &[Matcher]) -> Vec<Vec<Matcher>> {
        if matchers.is_empty() {
            return Vec::new();
        }

        let mut selectors = vec![matchers.to_vec()];
        for (name, value) in self
            .iter()
            .filter(|(name, _)| matchers.iter().any(|matcher| matcher.name() == *name))
        {
            let matches_external = matchers
                .iter()
                .filter(|matcher| matcher.name() == name)
                .all(|matcher| matcher.matches(value));
            let split = |selector: Vec<Matcher>| {
                let others = selector
                    .iter()
                    .filter(|matcher| matcher.name() != name)
                    .cloned();
                let without =
                    matches_external.then(|| others.chain([Matcher::equal(name, "")]).collect());
                let with_own = selector
                    .into_iter()
                    .chain(Matcher::new(name, MatchOp::NotEqual, ""))
                    .collect();
                [Some(with_own), without].into_iter().flatten()
            };
            selectors = selectors.into_iter().flat_map(split).collect();
        }
        selectors
            .into_iter()
            .map(add_name_matcher_if_all_match_empty)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every kind of matcher on the external label, against series that lack it and series
    /// with their own value.
    #[test]
    fn translated_selectors_respect_external_labels() {
        let external =
            ExternalLabels::from_config("global:\n  external_labels:\n    cluster: eu\n");
        let stored = [vec![], vec![("cluster", "eu")], vec![("cluster", "us")]]
            .map(|own| Labels::from_pairs(own.into_iter().chain([("__name__", "up")])).unwrap());

        for op in [
            MatchOp::Equal,
            MatchOp::NotEqual,
            MatchOp::Regex,
            MatchOp::NotRegex,
        ] {
            for value in ["", "eu", "us", "eu|us", ".+", ".*", "us|"] {
                let selector = [Matcher::new("cluster", op, value).unwrap()];
                for labels in &stored {
                    let is_wanted = labels_match_all(
                        &selector,
                        &external.add_missing_external_labels(labels.clone()),
                    );
                    let is_found = external
                        .translate_to_exact_selectors(&selector)
                        .iter()
                        .any(|exact| labels_match_all(exact, labels));
                    assert_eq!(is_found, is_wanted, "{selector:?} {labels:?}");
                    assert!(
                        !is_wanted
                            || labels_match_all(
                                &external.translate_to_superset_selector(&selector),
                                labels
                            ),
                        "{selector:?} {labels:?}"
                    );
                    let without_config =
                        ExternalLabels(None).translate_to_superset_selector(&selector);
                    assert!(
                        !is_wanted
                            || op == MatchOp::Equal
                            || labels_match_all(&without_config, labels),
                        "{selector:?} {labels:?}"
                    );
                }
            }
        }

        assert_eq!(
            ExternalLabels::from_config("global: {}"),
            ExternalLabels::empty()
        );
        assert_eq!(ExternalLabels::from_config("<html>"), ExternalLabels(None));
    }
}
