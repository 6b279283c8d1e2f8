//! The outputs of a rule that must not change in one evaluation.

use std::collections::BTreeSet;

use model::Labels;

use super::check::keep_labels;

/// A set of alerts or recorded series: those that agree with one of `values` in the labels `names`.
#[derive(Clone, Debug)]
pub(super) struct Outputs {
    names: Vec<&'static str>,
    values: BTreeSet<Labels>,
}

impl Outputs {
    /// Returns the outputs that `targets` contribute to, in a rule that keeps `names` separate.
    pub(super) fn of_targets(
        names: Vec<&'static str>,
        targets: impl Iterator<Item = Labels>,
    ) -> Self {
        let values = targets.map(|target| keep_labels(&target, &names)).collect();
        Self { names, values }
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
        let all = Outputs::of_targets(Vec::new(), std::iter::once(Labels::empty()));
        Self {
            starts: vec![all],
            ..Self::default()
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
