//! The outputs of a rule that must not change in one evaluation.

use std::collections::BTreeSet;

use model::Labels;

use super::sensitivity::may_fire_on_missing_samples;
use crate::rule::Rule;

fn keep_labels(labels: &Labels, names: &[&str]) -> Labels {
    let kept = labels.iter().filter(|(name, _)| names.contains(name));
    // A subset of valid labels is valid.
    Labels::from_pairs(kept).unwrap_or_default()
}

/// A set of alerts or recorded series: those that agree with one of `values` in the labels `names`.
#[derive(Clone, Debug)]
pub(crate) struct Outputs {
    names: Vec<&'static str>,
    values: BTreeSet<Labels>,
}

impl Outputs {
    /// Returns the outputs that `sources` contribute to, in a rule that keeps `names` separate.
    pub(crate) fn of_sources(names: Vec<&'static str>, sources: &[Labels]) -> Self {
        let values = sources.iter().map(|it| keep_labels(it, &names)).collect();
        Self { names, values }
    }

    pub(super) fn all() -> Self {
        Self::of_sources(Vec::new(), &[Labels::empty()])
    }

    pub(super) fn contains(&self, labels: &Labels) -> bool {
        self.values.contains(&keep_labels(labels, &self.names))
    }
}

/// What a rule must not do in one evaluation, because its data is incomplete. The default holds
/// nothing.
#[derive(Clone, Debug, Default)]
pub struct Hold {
    pub(super) resolutions: Vec<Outputs>,
    pub(super) starts: Vec<Outputs>,
    pub(super) recordings: Vec<Outputs>,
    /// The explanation for the operator.
    pub(crate) reason: String,
}

impl Hold {
    /// Returns a hold under which no alert starts firing.
    pub(crate) fn of_all_starts() -> Self {
        Self {
            starts: vec![Outputs::all()],
            ..Self::default()
        }
    }

    /// Returns a hold of the changes that missing samples could cause in the `outputs` of `rule`.
    pub(crate) fn of_outputs(rule: &Rule, outputs: &Outputs, reason: String) -> Self {
        let held_if = |is_held: bool| Vec::from_iter(is_held.then(|| outputs.clone()));
        Self {
            resolutions: held_if(rule.is_alerting()),
            starts: held_if(may_fire_on_missing_samples(&rule.tree)),
            recordings: held_if(!rule.is_alerting()),
            reason,
        }
    }

    /// Returns a hold that only explains why the result is incomplete.
    pub(crate) fn of_nothing(reason: String) -> Self {
        Self {
            reason,
            ..Self::default()
        }
    }

    pub(crate) fn without_resolutions(self) -> Self {
        Self {
            resolutions: Vec::new(),
            ..self
        }
    }

    /// Combines the holds of several outages. The first one gives the reason.
    pub(crate) fn combine(holds: impl IntoIterator<Item = Self>) -> Option<Self> {
        holds.into_iter().reduce(|mut first, next| {
            first.resolutions.extend(next.resolutions);
            first.starts.extend(next.starts);
            first.recordings.extend(next.recordings);
            first
        })
    }

    pub(crate) fn blocks_resolution(&self, alert: &Labels) -> bool {
        self.resolutions.iter().any(|held| held.contains(alert))
    }

    pub(crate) fn blocks_start(&self, alert: &Labels) -> bool {
        self.starts.iter().any(|held| held.contains(alert))
    }

    pub(crate) fn blocks_recording(&self, series: &Labels) -> bool {
        self.recordings.iter().any(|held| held.contains(series))
    }
}
