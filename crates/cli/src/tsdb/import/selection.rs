//! Which samples are imported, and under which labels.

use model::{Labels, LabelsBuilder, Matcher, TimeRange};

#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) range: TimeRange,
    pub(super) added: Labels,
    pub(super) removed: Vec<(String, String)>,
    /// A series must match one of them, if there are any.
    pub(super) selectors: Vec<Vec<Matcher>>,
}

/// Parses the value of `--label`.
pub(super) fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() && !value.is_empty() => {
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => Err("expected NAME=VALUE".to_owned()),
    }
}

impl Selection {
    /// The labels that a series of a block with `external` labels gets. Its own labels win, as they do in remote write, so
    /// that its history and its live samples are one series.
    pub(super) fn relabel(&self, own: Labels, external: &Labels) -> Result<Labels, String> {
        if self.added.is_empty() && self.removed.is_empty() && external.is_empty() {
            return Ok(own);
        }
        let mut builder = LabelsBuilder::from_labels(&self.added);
        for (name, value) in external.iter().chain(&own) {
            if !self.removed.iter().any(|pair| pair.0 == name && pair.1 == value) {
                builder.set(name, value);
            }
        }
        builder.build().map_err(|error| format!("series {own:?}: {error}"))
    }

    /// The position of the first selector that `labels` match; 0 if there are no selectors.
    pub(super) fn selector_of(&self, labels: &Labels) -> Option<usize> {
        let matches = |matcher: &Matcher| matcher.matches(labels.get(matcher.name()).unwrap_or(""));
        if self.selectors.is_empty() {
            Some(0)
        } else {
            self.selectors.iter().position(|all| all.iter().all(matches))
        }
    }

    /// A text that differs between selections.
    pub(super) fn identity(&self) -> String {
        let describe = |all: &Vec<Matcher>| all.iter().map(Matcher::to_string).collect::<Vec<_>>();
        let selectors: Vec<_> = self.selectors.iter().map(describe).collect();
        format!("{:?} {:?} {:?} {selectors:?}", self.range, self.added, self.removed)
    }
}

/// `labels` as PromQL writes them.
pub(super) fn series_text(labels: &Labels) -> String {
    let others = labels.iter().filter(|(name, _)| *name != model::METRIC_NAME);
    let pairs: Vec<String> =
        others.map(|(name, value)| format!("{name}={}", promql::quote::quote(value))).collect();
    promql::quote::printable(&format!("{}{{{}}}", labels.metric_name(), pairs.join(", ")))
}
