//! Finds the raw series that a rule ultimately depends on. A recorded series does not show how
//! current its data is, nor from which regions, so its rules are followed to their own selectors.

use std::collections::{BTreeMap, BTreeSet};

use model::scope::{REGION_LABEL, SOURCE_REGION_LABEL};
use model::{METRIC_NAME, MatchOp, Matcher, TenantId};

use super::keeps_label_separate;
use super::selector::{Selector, TARGET_LABELS, only_metric_name};
use super::warm_up::{RecordedWindows, WarmUp};
use crate::batching::ALERT_SERIES;
use crate::{Coverage, Group, Rule, RuleScope};

/// The longest chain of recording rules that is followed.
const MAX_DEPTH: usize = 12;
/// The longest wait for one recording rule, in ms. Slower ones are read through ranges, which bridge
/// their gaps.
const MAX_DELAY: i64 = 5 * 60_000;

/// A rule, as the indexes of its group and of the rule in that group.
type RuleId = (usize, usize);

/// The recording rules and aggregations of all tenants.
#[derive(Debug, Default)]
pub(crate) struct RecordingRules {
    groups: Vec<Group>,
    /// An aggregation is listed as `*SUFFIX`, after the suffix that it adds to metric names.
    by_metric: BTreeMap<(TenantId, String), Vec<RuleId>>,
    windows: RecordedWindows,
}

/// What one rule reads, directly or through recording rules. Times are in ms.
#[derive(Debug, Default)]
pub(crate) struct Inputs {
    /// The selectors of all series that senders may write.
    pub(super) selectors: Vec<Selector>,
    /// Whether an alert has a range beyond the lookback delta, in which a rare series has no sample.
    pub(super) may_read_rare_series: bool,
    /// The lengths of all range selectors.
    pub(super) ranges: BTreeSet<i64>,
    /// The labels in which every output agrees with all raw series behind it.
    pub(super) separate_labels: Vec<&'static str>,
    /// How long the recording rules in between can take to notice that senders have caught up, and
    /// to write their results.
    pub(super) delay: i64,
    /// The intervals of their groups, by ID hash.
    pub(super) writers: BTreeMap<u128, i64>,
    /// The length of their longest chain.
    pub(super) depth: usize,
    /// Whether one of the rules reads its own output.
    pub(super) is_recursive: bool,
    /// Whether the past of a recorded series is read, and not only its newest sample.
    pub(super) reads_recorded_range: bool,
    pub(super) query_offset: i64,
    pub(super) warm_up: WarmUp,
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
            windows: RecordedWindows::new(groups),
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
            separate_labels: TARGET_LABELS.into(),
            query_offset: group.query_offset,
            warm_up: self
                .windows
                .alert_warm_up_after_gap(group.queried_tenant(), rule),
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
            inputs.writers.insert(writer.id_hash(), writer.interval);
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
                // Only the rules of a local group share their waits.
                None if !rule.is_global && Some(id.1) <= position => 0,
                None => writer.interval,
            };
            depth = depth.max(writer_depth + 1);
            delay = delay.max(writer_delay + step.min(MAX_DELAY));
        }
        (depth, delay)
    }

    /// Returns the selector for those series of `matchers` that senders may write.
    fn select_sent_series(
        &self,
        group: &Group,
        rule: &Rule,
        mut matchers: Vec<Matcher>,
        writers: &[RuleId],
    ) -> Option<Selector> {
        let name = only_metric_name(&matchers);
        if !writers.is_empty() || name.is_some_and(|name| ALERT_SERIES.contains(&name)) {
            let writers = Vec::from_iter(writers.iter().map(|id| self.get(*id).0));
            let is_ordinary =
                |it: &&Group| it.scope == RuleScope::Local && it.aggregation.is_none();
            return (writers.iter().all(is_ordinary))
                .then(|| Selector::of_rule_output(matchers, writers));
        }

        // A rule that reads all metrics would wait for its own output, which is held.
        let allows_own = |it: &Matcher| it.name() != METRIC_NAME || it.matches(&rule.name);
        if name.is_none() && matchers.iter().all(allows_own) {
            let recorded = self
                .by_metric
                .keys()
                .filter(|(tenant, _)| *tenant == group.tenant);
            let names = recorded.map(|(_, name)| name.as_str()).chain(ALERT_SERIES);
            matchers
                .extend(names.flat_map(|name| Matcher::new(METRIC_NAME, MatchOp::NotEqual, name)));
        }
        Some(Selector::of_raw_series(matchers))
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
        for (selector, range) in rule.tree.all_selectors() {
            let writers = self.find_writers(group, &selector.matchers);
            let sent = self.select_sent_series(group, rule, selector.matchers.clone(), &writers);
            let new = sent.filter(|selector| !inputs.selectors.contains(selector));
            inputs.selectors.extend(new);
            inputs.ranges.extend(range);
            inputs.reads_recorded_range |=
                !writers.is_empty() && (range.is_some() || has_subquery(&rule.tree));
            all_writers.extend(writers);
        }
        all_writers
    }
}

fn has_subquery(expr: &promql::Expr) -> bool {
    matches!(expr.kind, promql::ExprKind::Subquery(_))
        || expr.children().into_iter().any(has_subquery)
}

impl Inputs {
    pub(super) fn raw_selectors(&self) -> impl Iterator<Item = &Selector> {
        self.selectors.iter().filter(|selector| selector.is_raw())
    }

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
            .any(|selector| selector.matchers.iter().all(allows))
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
