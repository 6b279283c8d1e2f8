//! The model: the samples that the cluster must return. Each has a value of its own, by which it is
//! recognized in any file.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use model::time::format_rfc3339;

pub(super) type Value = u64;
/// The target and the time of each sample.
pub(super) type Samples = BTreeMap<Value, (String, i64)>;

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub(super) samples: Samples,
    /// The samples whose erasure was reported as complete.
    pub(super) erased: BTreeSet<Value>,
    /// The targets of which all samples were erased.
    pub(super) erased_targets: BTreeSet<String>,
    /// The samples that were reported as lost.
    pub(super) lost: Samples,
}

pub(super) fn date_of(time: i64) -> String {
    format_rfc3339(time)[..10].to_owned()
}

impl Model {
    /// Forgets the samples that `found` lacks. Fails unless `was_reported` accepts the date of each.
    pub(super) fn accept_loss(
        &mut self,
        found: &Samples,
        was_reported: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let lost = self
            .samples
            .extract_if(.., |value, _| !found.contains_key(value));
        for (value, (target, time)) in Vec::from_iter(lost) {
            let date = date_of(time);
            ensure!(
                was_reported(&date),
                "{target} has lost a sample of {date} without a report"
            );
            self.lost.insert(value, (target, time));
        }
        Ok(())
    }

    pub(super) fn compare(&self, found: &Samples) -> Result<()> {
        let dates_only_in = |a: &Samples, b: &Samples| {
            let only = a
                .iter()
                .filter(|(value, sample)| b.get(value) != Some(sample));
            BTreeSet::from_iter(only.map(|(_, (_, time))| date_of(*time)))
        };
        let missing = dates_only_in(&self.samples, found);
        let extra = dates_only_in(found, &self.samples);
        ensure!(
            missing.is_empty() && extra.is_empty(),
            "samples of {missing:?} are missing, and samples of {extra:?} should not exist"
        );
        Ok(())
    }
}
