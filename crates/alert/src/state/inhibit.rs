//! Inhibition: alerts that mute other alerts of their tenant.

use std::collections::BTreeMap;

use model::Labels;

use crate::alert::Alert;
use crate::config::{Config, InhibitRule};
use crate::matcher::all_matchers_match;

/// The fingerprints of an inhibit rule's source alerts, by their `equal` labels. The first list has
/// the alerts that do not also match the rule's target matchers, the second those that do.
type SourcesByEqualLabels = BTreeMap<Labels, [Vec<u64>; 2]>;

/// An index of the firing alerts that match the source matchers of an inhibit rule.
pub(crate) struct InhibitSources<'a> {
    pub(super) config: &'a Config,
    by_tenant: BTreeMap<&'a str, Vec<(&'a InhibitRule, SourcesByEqualLabels)>>,
}

/// Returns the labels that `rule.equal` names. A missing label counts as empty, so two alerts that
/// both lack it are equal.
fn inhibit_rule_equal_labels(rule: &InhibitRule, labels: &Labels) -> Labels {
    labels.filter_labels_by_name(|name| rule.equal.iter().any(|equal| equal == name))
}

impl<'a> InhibitSources<'a> {
    pub(crate) fn new(config: &'a Config, alerts: &'a BTreeMap<u64, Alert>, now: i64) -> Self {
        let mut by_tenant: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (fingerprint, alert) in alerts.iter().filter(|(_, alert)| !alert.is_resolved(now)) {
            let labels = &alert.labels;
            let rules = || {
                config
                    .config_for_alert(alert)
                    .inhibit_rules
                    .iter()
                    .map(|rule| (rule, SourcesByEqualLabels::new()))
                    .collect()
            };
            for (rule, sources) in by_tenant
                .entry(config.tenants.owning_tenant(alert))
                .or_insert_with(rules)
            {
                if all_matchers_match(&rule.source, labels) {
                    let is_target = usize::from(all_matchers_match(&rule.target, labels));
                    sources
                        .entry(inhibit_rule_equal_labels(rule, labels))
                        .or_default()[is_target]
                        .push(*fingerprint);
                }
            }
        }
        Self { config, by_tenant }
    }

    /// Returns the fingerprints of the alerts that inhibit `alert`, once for each rule that
    /// applies.
    pub(crate) fn inhibiting_fingerprints(&self, alert: &Alert) -> impl Iterator<Item = u64> {
        let labels = &alert.labels;
        let rules = self
            .by_tenant
            .get(self.config.tenants.owning_tenant(alert))
            .into_iter()
            .flatten();
        rules
            .filter(|(rule, _)| all_matchers_match(&rule.target, labels))
            .flat_map(|(rule, sources)| {
                // Two alerts that each match both the source and the target matchers of an inhibit rule
                // do not inhibit each other.
                let list_count = if all_matchers_match(&rule.source, labels) {
                    1
                } else {
                    2
                };
                sources
                    .get(&inhibit_rule_equal_labels(rule, labels))
                    .into_iter()
                    .flatten()
                    .take(list_count)
                    .flatten()
                    .copied()
            })
    }
}
