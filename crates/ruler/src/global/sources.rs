//! Finds the raw series that a global rule ultimately depends on. A recorded series does not show
//! which regions it is computed from, nor how current their data is, so its recording rules are
//! followed to their own selectors.

use std::collections::{BTreeMap, BTreeSet};

use model::scope::REGION_LABEL;
use model::{METRIC_NAME, MatchOp, Matcher};

use super::Coverage;
use crate::{Group, Rule, RuleScope};

/// The recording rules that query several regions, keyed by the metric that they write. Each comes
/// with the ID hash and the evaluation interval of its rule group.
#[derive(Debug, Default)]
pub(crate) struct GlobalRecordingRules(BTreeMap<String, Vec<(Rule, u128, i64)>>);

/// The raw series that one rule depends on.
#[derive(Debug, Default)]
pub(super) struct SourceSeries {
    /// The selectors of the raw series that the rule depends on. None of them selects the output of
    /// this region's global rules.
    pub(super) selectors: Vec<Vec<Matcher>>,
    /// How long a change in the original input series can take to reach the rule through
    /// intermediate recording rules of other groups, in ms.
    pub(super) delay: i64,
}

impl GlobalRecordingRules {
    pub(crate) fn new(groups: &[Group]) -> Self {
        let mut by_metric: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for group in groups
            .iter()
            .filter(|group| group.scope != RuleScope::Local)
        {
            for rule in group.rules.iter().filter(|rule| !rule.is_alerting()) {
                by_metric.entry(rule.name.clone()).or_default().push((
                    rule.clone(),
                    group.id_hash(),
                    group.interval,
                ));
            }
        }
        Self(by_metric)
    }

    /// Returns the recording rules whose output a selector names.
    fn recording_rules_for_selector(&self, matchers: &[Matcher]) -> Vec<&(Rule, u128, i64)> {
        let is_equal = |matcher: &&Matcher| matcher.match_op() == MatchOp::Equal;
        let selects_recorded = matchers
            .iter()
            .filter(|matcher| matcher.name() == REGION_LABEL)
            .all(|matcher| is_equal(&matcher) && matcher.value().is_empty());
        let name = matchers
            .iter()
            .filter(is_equal)
            .find(|matcher| matcher.name() == METRIC_NAME);
        let rules = name
            .filter(|_| selects_recorded)
            .and_then(|name| self.0.get(name.value()));

        let has_labels = |(rule, ..): &&(Rule, u128, i64)| {
            rule.labels.iter().all(|(name, text)| {
                matchers
                    .iter()
                    .all(|matcher| matcher.name() != name || matcher.matches(text.as_str()))
            })
        };
        rules.into_iter().flatten().filter(has_labels).collect()
    }

    pub(super) fn find_transitive_input_series_of_rule(
        &self,
        group: &Group,
        rule: &Rule,
    ) -> SourceSeries {
        let mut sources = SourceSeries::default();
        let mut groups = BTreeSet::from([group.id_hash()]);
        let mut rules = vec![rule];
        let mut position = 0;

        while let Some(rule) = rules.get(position).copied() {
            position += 1;
            for (selector, _) in rule.tree.all_selectors() {
                let writers = self.recording_rules_for_selector(&selector.matchers);
                if writers.is_empty() && !sources.selectors.contains(&selector.matchers) {
                    sources.selectors.push(selector.matchers.clone());
                }
                for (writer, group, interval) in writers {
                    sources.delay += if groups.insert(*group) { *interval } else { 0 };
                    if !rules.iter().any(|visited| std::ptr::eq(*visited, writer)) {
                        rules.push(writer);
                    }
                }
            }
        }
        sources
    }
}

impl SourceSeries {
    /// Returns whether one of the rule's source selectors can match series whose region label is
    /// `label`.
    pub(super) fn may_depend_on_region(&self, label: &str) -> bool {
        // A region matcher with an empty value selects recorded series, which any region may have
        // written.
        let allows = |matcher: &Matcher| {
            matcher.name() != REGION_LABEL || matcher.value().is_empty() || matcher.matches(label)
        };
        self.selectors
            .iter()
            .any(|matchers| matchers.iter().all(allows))
    }

    /// Removes from `coverage` the regions that the rule's input series cannot come from. They may
    /// be listed because a selector for a recording rule's output is sent to all regions.
    pub(super) fn remove_regions_not_read_by_rule(&self, coverage: &mut Coverage) {
        let Coverage {
            labels,
            own_region,
            with_data,
            unavailable,
            degraded,
            gaps,
            missing,
            ..
        } = coverage;
        let may_depend_on = |region: &String| {
            own_region.as_ref() == Some(region)
                || labels
                    .get(region)
                    .is_none_or(|label| self.may_depend_on_region(label))
        };
        for regions in [with_data, unavailable, degraded, gaps, missing] {
            regions.retain(may_depend_on);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Defaults, load_rule_groups_from_text};

    #[test]
    fn rule_depends_on_the_source_regions_of_the_recorded_series_it_reads() {
        let text = "groups:
- name: slow
  interval: 2m
  rules:
  - {record: e, expr: 'sum(errors{__region__=\"us\"})', labels: {team: a}}
  - {record: e, expr: 'sum(errors)', labels: {team: b}}
- name: g
  rules:
  - {record: f, expr: 'e{team=\"a\"} or f{__region__=\"\"}'}
  - {alert: A, expr: 'f > 5'}
  - {alert: B, expr: 'e > 5'}";
        let groups = load_rule_groups_from_text(
            "f",
            text,
            Defaults {
                interval: 60_000,
                query_offset: 0,
            },
            &Default::default(),
        )
        .unwrap();
        let groups: Vec<Group> = groups
            .into_iter()
            .map(|group| group.with_region_scope(RuleScope::Global))
            .collect();
        let names = ["eu", "us", "za"].map(str::to_owned);

        for (index, expected) in [(1, &names[..2]), (2, &names[..])] {
            let mut coverage = Coverage {
                own_region: Some("eu".into()),
                labels: names
                    .iter()
                    .map(|name| (name.clone(), name.clone()))
                    .collect(),
                unavailable: names.clone().into(),
                ..Coverage::default()
            };
            let sources = GlobalRecordingRules::new(&groups)
                .find_transitive_input_series_of_rule(&groups[1], &groups[1].rules[index]);
            sources.remove_regions_not_read_by_rule(&mut coverage);
            assert_eq!(
                (Vec::from_iter(coverage.unavailable), sources.delay),
                (expected.to_vec(), 120_000)
            );
        }
    }
}
