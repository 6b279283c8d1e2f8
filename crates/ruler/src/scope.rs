//! Global rules: groups that read all regions. Their output is the same in every region that
//! evaluates them.

use std::collections::BTreeSet;

use model::scope::{
    GLOBAL, REGION_LABEL, SCOPE_LABEL, SOURCE_REGION_LABEL, has_global_rule_scope_label,
};
use model::{Labels, METRIC_NAME, Matcher};

use crate::{Group, Rule, TemplateText};

/// The regions whose data a rule group reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleScope {
    /// The rule group reads only this cluster.
    Local,
    /// The group reads all regions, and fails if one is unavailable.
    Global,
    /// The group reads all available regions, and tolerates unavailable ones.
    Partial,
}

impl Group {
    /// Converts a local group to `scope`. Outside the local scope, its rules get the global scope
    /// label.
    #[must_use]
    pub fn with_region_scope(self, scope: RuleScope) -> Self {
        if scope == RuleScope::Local {
            return self;
        }
        let marked = self.rules.iter().cloned().map(|mut rule| {
            rule.labels
                .push((SCOPE_LABEL.to_owned(), TemplateText::from_literal(GLOBAL)));
            Rule {
                is_global: true,
                ..rule
            }
        });
        Self {
            scope,
            rules: marked.collect(),
            ..self
        }
    }

    /// Converts a local group to a global one for rule unit tests. Its output has no scope label,
    /// which is how global queries return it.
    pub(crate) fn into_global_group_for_unit_tests(self) -> Self {
        Self {
            rules: self
                .rules
                .iter()
                .map(|rule| Rule {
                    is_global: true,
                    ..rule.clone()
                })
                .collect(),
            ..self
        }
    }

    fn rule_location(&self, rule: &Rule) -> String {
        format!("{}: group {:?}, rule {:?}", self.file, self.name, rule.name)
    }

    /// Returns a warning for each local rule that seems to be meant as a global one.
    pub fn region_label_warnings(&self) -> impl Iterator<Item = String> {
        self.rules.iter().filter(|rule| !rule.is_global && rule.expr.contains(REGION_LABEL)).map(|rule| {
            format!("{}: names {REGION_LABEL}, but reads only this cluster; list its file in isobar.federation.rule_files to read all regions", self.rule_location(rule))
        })
    }
}

impl Rule {
    /// Returns the labels that the rule's output inherits from a sample of the query result.
    pub(crate) fn inherited_labels(&self, labels: &Labels) -> Labels {
        match labels.get(REGION_LABEL) {
            Some(region) if self.is_global => labels
                .without_label(REGION_LABEL)
                .with_label(SOURCE_REGION_LABEL, region),
            _ if has_global_rule_scope_label(labels) => labels.without_label(SCOPE_LABEL),
            _ => labels.clone(),
        }
    }
}

/// Fails if a global rule records a metric that also exists in the regions, because a global sum
/// over that metric would count everything twice.
pub fn check_global_rule_names(groups: &[Group]) -> Result<(), String> {
    let rules = groups
        .iter()
        .flat_map(|group| group.rules.iter().map(move |rule| (group, rule)));
    let (global, local): (Vec<_>, Vec<_>) = rules
        .filter(|(_, rule)| !rule.is_alerting())
        .partition(|(_, rule)| rule.is_global);
    let local: BTreeSet<&String> = local.iter().map(|(_, rule)| &rule.name).collect();

    for (group, rule) in global {
        let same_name = Matcher::equal(METRIC_NAME, &rule.name);
        let only_global = Matcher::equal(REGION_LABEL, "");
        let is_input = |matchers: &[Matcher]| {
            matchers.contains(&same_name) && !matchers.contains(&only_global)
        };
        if local.contains(&rule.name)
            || rule
                .tree
                .all_selectors()
                .iter()
                .any(|(selector, _)| is_input(&selector.matchers))
        {
            return Err(format!(
                "{}: a global rule must not record the name of its input or of a local rule, which global queries would count twice",
                group.rule_location(rule)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Defaults, load_rule_groups_from_text};

    fn group_with_one_recording_rule(file: &str, expr: &str, scope: RuleScope) -> Group {
        let text = format!("groups: [{{name: g, rules: [{{record: r, expr: '{expr}'}}]}}]");
        let defaults = Defaults {
            interval: 60_000,
            query_offset: 0,
        };
        load_rule_groups_from_text(file, &text, defaults, &Default::default())
            .unwrap()
            .remove(0)
            .with_region_scope(scope)
    }

    #[test]
    fn global_rule_output_has_scope_label_and_same_timestamps_in_all_regions() {
        let eu = group_with_one_recording_rule("a.yml", "up", RuleScope::Global);
        let us = group_with_one_recording_rule("b.yml", "up", RuleScope::Partial);
        assert_eq!(
            eu.eval_time_at_or_before(1_000_000),
            us.eval_time_at_or_before(1_000_000)
        );
        let recorded = eu.rules[0]
            .recording_rule_output_labels(&Labels::empty().with_label(REGION_LABEL, "ap"))
            .unwrap();
        assert_eq!(
            Vec::from_iter(&recorded),
            [
                ("__name__", "r"),
                ("__scope__", "global"),
                ("source_region", "ap")
            ]
        );
        assert!(!has_global_rule_scope_label(
            &group_with_one_recording_rule("c.yml", "r", RuleScope::Local).rules[0]
                .recording_rule_output_labels(&recorded)
                .unwrap()
        ));
    }

    #[test]
    fn global_rule_named_like_its_input_or_a_local_rule_is_rejected() {
        let global = |expr| group_with_one_recording_rule("a.yml", expr, RuleScope::Global);
        assert!(check_global_rule_names(&[global("sum(r)")]).is_err());
        assert!(
            check_global_rule_names(&[
                global("sum(up)"),
                group_with_one_recording_rule("b.yml", "sum(up)", RuleScope::Local)
            ])
            .is_err()
        );
        assert_eq!(
            check_global_rule_names(&[global(r#"sum(up) or r{__region__=""}"#)]),
            Ok(())
        );
    }
}
