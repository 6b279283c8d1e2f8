//! Inhibition: alerts that mute other alerts of their tenant.

use std::collections::BTreeMap;

use model::Labels;

use crate::alert::Alert;
use crate::config::{Config, InhibitRule};
use crate::matcher::matches;

/// Fingerprints by the labels that must be equal: of the sources that are no targets, and of those that are.
type ByEqual = BTreeMap<Labels, [Vec<u64>; 2]>;

/// The alerts that fire and are sources of a rule.
pub(crate) struct InhibitSources<'a> {
    pub(super) config: &'a Config,
    by_tenant: BTreeMap<&'a str, Vec<(&'a InhibitRule, ByEqual)>>,
}

/// The labels of `rule.equal`; those that are not there are empty, and so equal.
fn equal(rule: &InhibitRule, labels: &Labels) -> Labels {
    labels.filtered(|name| rule.equal.iter().any(|equal| equal == name))
}

impl<'a> InhibitSources<'a> {
    pub(crate) fn new(config: &'a Config, alerts: &'a BTreeMap<u64, Alert>, now: i64) -> Self {
        let mut by_tenant: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (fingerprint, alert) in alerts.iter().filter(|(_, alert)| !alert.is_resolved(now)) {
            let labels = &alert.labels;
            let rules =
                || config.of_alert(alert).inhibit_rules.iter().map(|rule| (rule, ByEqual::new())).collect();
            for (rule, sources) in by_tenant.entry(config.tenants.owner(alert)).or_insert_with(rules) {
                if matches(&rule.source, labels) {
                    let is_target = usize::from(matches(&rule.target, labels));
                    sources.entry(equal(rule, labels)).or_default()[is_target].push(*fingerprint);
                }
            }
        }
        Self { config, by_tenant }
    }

    /// The alerts that inhibit `alert`, once for each rule by which they do.
    pub(crate) fn inhibit(&self, alert: &Alert) -> impl Iterator<Item = u64> {
        let labels = &alert.labels;
        let rules = self.by_tenant.get(self.config.tenants.owner(alert)).into_iter().flatten();
        rules.filter(|(rule, _)| matches(&rule.target, labels)).flat_map(|(rule, sources)| {
            // Two that are both source and target do not hold each other back.
            let lists = if matches(&rule.source, labels) { 1 } else { 2 };
            sources.get(&equal(rule, labels)).into_iter().flatten().take(lists).flatten().copied()
        })
    }
}
