//! Inhibition: alerts that mute other alerts.

use std::collections::BTreeMap;

use model::Labels;

use crate::alert::Alert;
use crate::config::InhibitRule;
use crate::matcher::matches;

/// Fingerprints by the labels that must be equal: of the sources that are no targets, and of those that are.
type ByEqual = BTreeMap<Labels, [Vec<u64>; 2]>;

/// The alerts that fire and are sources of a rule.
pub(crate) struct InhibitSources<'a>(Vec<(&'a InhibitRule, ByEqual)>);

/// The labels of `rule.equal`; those that are not there are empty, and so equal.
fn equal(rule: &InhibitRule, labels: &Labels) -> Labels {
    labels.filtered(|name| rule.equal.iter().any(|equal| equal == name))
}

impl<'a> InhibitSources<'a> {
    pub(crate) fn new(rules: &'a [InhibitRule], alerts: &BTreeMap<u64, Alert>, now: i64) -> Self {
        let of_rule = |rule: &'a InhibitRule| {
            let mut sources = ByEqual::new();
            for (fingerprint, alert) in alerts {
                if !alert.is_resolved(now) && matches(&rule.source, &alert.labels) {
                    let is_target = usize::from(matches(&rule.target, &alert.labels));
                    sources.entry(equal(rule, &alert.labels)).or_default()[is_target].push(*fingerprint);
                }
            }
            (rule, sources)
        };
        Self(rules.iter().map(of_rule).collect())
    }

    /// The alerts that hold back one with `labels`, once for each rule by which they do.
    pub(crate) fn inhibit(&self, labels: &Labels) -> impl Iterator<Item = u64> {
        self.0.iter().filter(|(rule, _)| matches(&rule.target, labels)).flat_map(|(rule, sources)| {
            // Two that are both source and target do not hold each other back.
            let lists = if matches(&rule.source, labels) { 1 } else { 2 };
            sources.get(&equal(rule, labels)).into_iter().flatten().take(lists).flatten().copied()
        })
    }
}
