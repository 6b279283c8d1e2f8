//! Selects the samples to import, and the labels to import them with.

use model::{Labels, LabelsBuilder, Matcher, TimeRange};

#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) range: TimeRange,
    pub(super) added: Labels,
    pub(super) removed: Vec<(String, String)>,
    /// Whether the external labels of a block override series labels of the same name.
    pub(super) prefer_external: bool,
    /// A series must match at least one of these selectors, if there are any.
    pub(super) selectors: Vec<Vec<Matcher>>,
}

/// The labels of a series before and after the import.
pub(super) struct Relabeled {
    /// The labels that the series is imported with.
    pub(super) labels: Labels,
    /// The labels that the series has in the source, without replica labels.
    pub(super) original: Labels,
    pub(super) replica: Labels,
}

/// Parses the value of `--label`.
pub(super) fn parse_label_flag(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() && !value.is_empty() => {
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => Err("expected NAME=VALUE".to_owned()),
    }
}

impl Selection {
    /// Relabels a series of a block that has the `external` labels. By default the series' own
    /// labels take precedence, as they do in remote write, so that its history and its live samples
    /// form one series.
    pub(super) fn relabel_series(
        &self,
        mut original: Labels,
        external: &Labels,
        replica_labels: &[String],
    ) -> Result<Relabeled, String> {
        let is_replica = |name: &str| replica_labels.iter().any(|label| label == name);
        let mut replica = Labels::empty();
        if !replica_labels.is_empty() && original.iter().any(|(name, _)| is_replica(name)) {
            replica = original.filter_labels_by_name(is_replica);
            original = original.filter_labels_by_name(|name| !is_replica(name));
        }
        if self.added.is_empty() && self.removed.is_empty() && external.is_empty() {
            return Ok(Relabeled {
                labels: original.clone(),
                original,
                replica,
            });
        }

        let mut builder = LabelsBuilder::from_labels(&self.added);
        let layers = if self.prefer_external {
            [&original, external]
        } else {
            [external, &original]
        };
        for (name, value) in layers
            .into_iter()
            .flatten()
            .filter(|(name, value)| !self.is_label_removed(name, value))
        {
            builder.set(name, value);
        }
        let labels = builder
            .build()
            .map_err(|error| format!("series {original:?}: {error}"))?;
        Ok(Relabeled {
            labels,
            original,
            replica,
        })
    }

    pub(super) fn is_label_removed(&self, name: &str, value: &str) -> bool {
        self.removed
            .iter()
            .any(|pair| pair.0 == name && pair.1 == value)
    }

    /// Returns the index of the first selector that `labels` match, or 0 if there are no selectors.
    pub(super) fn first_matching_selector(&self, labels: &Labels) -> Option<usize> {
        if self.selectors.is_empty() {
            Some(0)
        } else {
            self.selectors
                .iter()
                .position(|matchers| labels_match_all(matchers, labels))
        }
    }

    /// Returns a string that identifies the import's time range, series selectors and label
    /// changes. It is part of the ID of the file that records the import's progress.
    pub(super) fn import_checkpoint_identity(&self) -> String {
        let describe =
            |matchers: &Vec<Matcher>| matchers.iter().map(Matcher::to_string).collect::<Vec<_>>();
        let selectors: Vec<_> = self.selectors.iter().map(describe).collect();
        let TimeRange { after, until } = self.range;
        let range = format!("TimeRange {{ after: {after}, until: {until} }}");
        format!(
            "{range} {:?} {:?} {} {selectors:?}",
            self.added, self.removed, self.prefer_external
        )
    }
}

pub(super) fn labels_match_all(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers
        .iter()
        .all(|matcher| matcher.matches(labels.get(matcher.name()).unwrap_or("")))
}

/// Returns the error message for two series of the source that would get the same `labels`.
pub(super) fn format_collision_error(
    first: &str,
    second: &str,
    labels: &Labels,
    remedy: &str,
) -> String {
    format!(
        "{first} and {second} would both become {}. Nothing was written. {remedy}",
        format_series(labels)
    )
}

/// Formats `labels` in PromQL notation.
pub(super) fn format_series(labels: &Labels) -> String {
    let others = labels
        .iter()
        .filter(|(name, _)| *name != model::METRIC_NAME);
    let pairs: Vec<String> = others
        .map(|(name, value)| format!("{name}={}", promql::quote::quote_go_string(value)))
        .collect();
    promql::quote::escape_for_terminal(&format!("{}{{{}}}", labels.metric_name(), pairs.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_checkpoint_identity_is_stable() {
        let selection = Selection {
            range: TimeRange { after: 1, until: 2 },
            added: Labels::empty().with_label("a", "b"),
            removed: vec![("c".to_owned(), "d".to_owned())],
            prefer_external: true,
            selectors: vec![vec![Matcher::equal("e", "f")]],
        };
        let expected =
            r#"TimeRange { after: 1, until: 2 } {"a": "b"} [("c", "d")] true [["e=\"f\""]]"#;
        assert_eq!(selection.import_checkpoint_identity(), expected);
    }
}
