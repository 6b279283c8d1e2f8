//! Finds the raw series that a rule ultimately depends on. A recorded series does not show how
//! current its data is, nor from which regions, so its rules are followed to their own selectors.

use std::collections::{BTreeMap, BTreeSet};

use model::scope::{REGION_LABEL, SOURCE_REGION_LABEL};
use model::{METRIC_NAME, MatchOp, Matcher, TenantId};

use super::keeps_label_separate;
use super::outage::LONGEST_HOLD;
use crate::{Coverage, Group, Rule, RuleScope};

/// The labels by which series are assumed to reach Isobar in the same way.
pub(super) const JOB_LABELS: [&str; 2] = ["cluster", "job"];
/// The longest chain of recording rules that is followed.
const MAX_DEPTH: usize = 12;

/// A rule, as the indexes of its group and of the rule in that group.
type RuleId = (usize, usize);

/// The recording rules and aggregations of all tenants.
#[derive(Debug, Default)]
pub(crate) struct RecordingRules {
    groups: Vec<Group>,
    /// An aggregation is listed as `*SUFFIX`, after the suffix that it adds to metric names.
    by_metric: BTreeMap<(TenantId, String), Vec<RuleId>>,
}

/// What one rule reads, directly or through recording rules. Times are in ms.
#[derive(Debug, Default)]
pub(crate) struct Inputs {
    /// The selectors of the series that no rule records.
    pub(super) selectors: Vec<Vec<Matcher>>,
    /// The labels in which every output agrees with all raw series behind it.
    pub(crate) separate_labels: Vec<&'static str>,
    /// How long the recording rules in between can take to pass a change on.
    pub(crate) delay: i64,
    /// Their groups, by ID hash.
    pub(super) writers: BTreeMap<u128, Writer>,
    /// The length of their longest chain.
    pub(crate) depth: usize,
    /// Whether one of the rules reads its own output.
    pub(super) is_recursive: bool,
}

/// A group whose output a rule reads.
#[derive(Clone, Copy, Debug)]
pub(super) struct Writer {
    pub(super) interval: i64,
    pub(super) query_offset: i64,
    pub(super) is_aggregation: bool,
}

/// Returns the name of the metric that `matchers` select, if that is only one.
pub(super) fn only_metric_name(matchers: &[Matcher]) -> Option<&str> {
    let is_name = |it: &&Matcher| it.name() == METRIC_NAME && it.match_op() == MatchOp::Equal;
    matchers.iter().find(is_name).map(Matcher::value)
}

impl RecordingRules {
    pub(crate) fn new(groups: &[Group]) -> Self {
        let mut by_metric = BTreeMap::<_, Vec<_>>::new();
        for (position, group) in groups.iter().enumerate() {
            for (index, rule) in group.rules.iter().enumerate() {
                if !rule.is_alerting() {
                    let metric = (group.tenant.clone(), rule.name.clone());
                    by_metric.entry(metric).or_default().push((position, index));
                }
            }
        }
        Self {
            groups: groups.to_vec(),
            by_metric,
        }
    }

    fn get(&self, (group, rule): RuleId) -> (&Group, &Rule) {
        (&self.groups[group], &self.groups[group].rules[rule])
    }

    /// Whether no other rule of the tenant records the same metric.
    pub(super) fn is_only_writer(&self, group: &Group, rule: &Rule) -> bool {
        let writers = self
            .by_metric
            .get(&(group.tenant.clone(), rule.name.clone()));
        writers.is_some_and(|writers| writers.len() == 1)
    }

    /// Returns the rules whose output a selector in `reader` names.
    fn find_writers(&self, reader: &Group, matchers: &[Matcher]) -> Vec<RuleId> {
        let is_equal = |matcher: &&Matcher| matcher.match_op() == MatchOp::Equal;
        let selects_recorded = matchers
            .iter()
            .filter(|matcher| matcher.name() == REGION_LABEL)
            .all(|matcher| is_equal(&matcher) && matcher.value().is_empty());
        let Some(name) = only_metric_name(matchers).filter(|_| selects_recorded) else {
            return Vec::new();
        };

        let aggregated = name.rfind(':').map(|at| format!("*{}", &name[at..]));
        let mut writers = Vec::new();
        for tenant in reader.queried_tenant().members() {
            for name in [name.to_owned()].into_iter().chain(aggregated.clone()) {
                writers.extend(
                    self.by_metric
                        .get(&(tenant.clone(), name))
                        .into_iter()
                        .flatten(),
                );
            }
        }
        writers.retain(|id| {
            let (group, rule) = self.get(*id);
            let allows = |matcher: &Matcher| {
                let label = rule.labels.iter().find(|(name, _)| name == matcher.name());
                label.is_none_or(|(_, text)| matcher.matches(text.as_str()))
            };
            // The inputs of a rule that reads other tenants or regions are out of the reader's reach.
            rule.is_global == (reader.scope != RuleScope::Local)
                && group.source_tenants.is_none()
                && matchers.iter().all(allows)
        });
        writers
    }

    pub(super) fn find_inputs(&self, group: &Group, rule: &Rule) -> Inputs {
        let mut inputs = Inputs {
            separate_labels: JOB_LABELS.into(),
            ..Inputs::default()
        };
        let alike = self
            .by_metric
            .get(&(group.tenant.clone(), rule.name.clone()));
        let own = alike
            .into_iter()
            .flatten()
            .filter(|id| self.get(**id).1 == rule);
        let mut visited = own.map(|id| (*id, None)).collect();
        (inputs.depth, inputs.delay) = self.follow_inputs(&mut inputs, group, rule, &mut visited);
        if rule.is_global && inputs.depth == 0 && keeps_label_separate(&rule.tree, REGION_LABEL) {
            inputs.separate_labels.push(SOURCE_REGION_LABEL);
        }
        inputs
    }

    /// Adds all that `rule` reads, and returns its depth and delay. `visited` has those of other
    /// rules, or `None` while they are being followed.
    fn follow_inputs(
        &self,
        inputs: &mut Inputs,
        group: &Group,
        rule: &Rule,
        visited: &mut BTreeMap<RuleId, Option<(usize, i64)>>,
    ) -> (usize, i64) {
        let position = group.rules.iter().position(|other| other == rule);
        let (mut depth, mut delay) = (0, 0);
        for id in self.add_inputs_of_rule(inputs, group, rule) {
            let (writer, written) = self.get(id);
            let schedule = Writer {
                interval: writer.interval,
                query_offset: writer.query_offset,
                is_aggregation: writer.aggregation.is_some(),
            };
            inputs.writers.insert(writer.id_hash(), schedule);
            if !visited.contains_key(&id)
                && visited.values().filter(|it| it.is_none()).count() < MAX_DEPTH
            {
                visited.insert(id, None);
                let found = self.follow_inputs(inputs, writer, written, visited);
                visited.insert(id, Some(found));
            }
            let Some(&Some((writer_depth, writer_delay))) = visited.get(&id) else {
                inputs.is_recursive = true;
                continue;
            };

            let step = match &writer.aggregation {
                Some(aggregation) => 2 * writer.interval + aggregation.delay,
                None if writer.id() != group.id() => {
                    2 * writer.interval + writer.query_offset.max(0)
                }
                // Only the rules of a local group are evaluated as one.
                None if !rule.is_global && Some(id.1) <= position => 0,
                None => writer.interval,
            };
            depth = depth.max(writer_depth + 1);
            delay = delay.max(writer_delay + step.min(LONGEST_HOLD));
        }
        (depth, delay)
    }

    /// Adds what `rule` reads directly, and returns the recording rules among that.
    fn add_inputs_of_rule(
        &self,
        inputs: &mut Inputs,
        group: &Group,
        rule: &Rule,
    ) -> BTreeSet<RuleId> {
        inputs.separate_labels.retain(|label| {
            group.aggregation.is_none()
                && keeps_label_separate(&rule.tree, label)
                && rule.labels.iter().all(|(name, _)| name != label)
        });
        let mut all_writers = BTreeSet::new();
        for (selector, _) in rule.tree.all_selectors() {
            let writers = self.find_writers(group, &selector.matchers);
            if writers.is_empty() && !inputs.selectors.contains(&selector.matchers) {
                inputs.selectors.push(selector.matchers.clone());
            }
            all_writers.extend(writers);
        }
        all_writers
    }
}

impl Inputs {
    /// Returns whether one of the rule's source selectors can match series whose region label is
    /// `label`.
    pub(crate) fn may_depend_on_region(&self, label: &str) -> bool {
        // A region matcher with an empty value selects recorded series, which any region may have
        // written.
        let allows = |matcher: &Matcher| {
            matcher.name() != REGION_LABEL || matcher.value().is_empty() || matcher.matches(label)
        };
        self.selectors
            .iter()
            .any(|selector| selector.iter().all(allows))
    }

    /// Removes from `coverage` the regions that the rule's input series cannot come from. They may
    /// be listed because a selector for a recording rule's output is sent to all regions.
    pub(crate) fn remove_regions_not_read_by_rule(&self, coverage: &mut Coverage) {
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

        for (index, expected, delay) in [(1, &names[..2], 300_000), (2, &names[..], 240_000)] {
            let mut coverage = Coverage {
                own_region: Some("eu".into()),
                labels: names
                    .iter()
                    .map(|name| (name.clone(), name.clone()))
                    .collect(),
                unavailable: names.clone().into(),
                ..Coverage::default()
            };
            let sources =
                RecordingRules::new(&groups).find_inputs(&groups[1], &groups[1].rules[index]);
            sources.remove_regions_not_read_by_rule(&mut coverage);
            assert_eq!(
                (Vec::from_iter(coverage.unavailable), sources.delay),
                (expected.to_vec(), delay)
            );
        }
    }
}
