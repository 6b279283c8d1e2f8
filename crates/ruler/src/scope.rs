//! Global rules: groups that read all regions. Their output is the same in every region that evaluates them.

use std::collections::BTreeSet;

use model::scope::{GLOBAL, REGION_LABEL, SCOPE_LABEL, SOURCE_REGION_LABEL, is_global};
use model::{Labels, METRIC_NAME, Matcher};

use crate::{Group, Rule, Text};

/// The data that a group reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleScope {
    /// This cluster.
    Local,
    /// All regions.
    Global,
    /// The regions that are available.
    Partial,
}

impl Group {
    /// A local group in another scope.
    #[must_use]
    pub fn in_scope(self, scope: RuleScope) -> Self {
        if scope == RuleScope::Local {
            return self;
        }
        let marked = self.rules.iter().cloned().map(|mut rule| {
            rule.labels.push((SCOPE_LABEL.to_owned(), Text::plain(GLOBAL)));
            Rule { is_global: true, ..rule }
        });
        Self { scope, rules: marked.collect(), ..self }
    }

    /// A local group as a global one for unit tests, which see its output as global queries do: without the scope label.
    pub(crate) fn global_for_tests(self) -> Self {
        Self {
            rules: self.rules.iter().map(|rule| Rule { is_global: true, ..rule.clone() }).collect(),
            ..self
        }
    }

    fn place_of(&self, rule: &Rule) -> String {
        format!("{}: group {:?}, rule {:?}", self.file, self.name, rule.name)
    }

    /// A warning for each local rule that seems to be meant as a global one.
    pub fn region_warnings(&self) -> impl Iterator<Item = String> {
        self.rules.iter().filter(|rule| !rule.is_global && rule.expr.contains(REGION_LABEL)).map(|rule| {
            format!("{}: names {REGION_LABEL}, but reads only this cluster; list its file in isobar.federation.rule_files to read all regions", self.place_of(rule))
        })
    }
}

impl Rule {
    /// The labels that the output inherits from an element of the query result.
    pub(crate) fn inherited(&self, labels: &Labels) -> Labels {
        match labels.get(REGION_LABEL) {
            Some(region) if self.is_global => labels.without(REGION_LABEL).with(SOURCE_REGION_LABEL, region),
            _ if is_global(labels) => labels.without(SCOPE_LABEL),
            _ => labels.clone(),
        }
    }
}

/// Fails if a global rule records a metric that regions have too: a sum over that metric would count everything twice.
pub fn check_global_names(groups: &[Group]) -> Result<(), String> {
    let all = groups.iter().flat_map(|group| group.rules.iter().map(move |rule| (group, rule)));
    let (global, local): (Vec<_>, Vec<_>) =
        all.filter(|(_, rule)| !rule.is_alerting()).partition(|(_, rule)| rule.is_global);
    let local: BTreeSet<&String> = local.iter().map(|(_, rule)| &rule.name).collect();
    for (group, rule) in global {
        let (own, only_global) = (Matcher::equal(METRIC_NAME, &rule.name), Matcher::equal(REGION_LABEL, ""));
        let is_input = |matchers: &[Matcher]| matchers.contains(&own) && !matchers.contains(&only_global);
        if local.contains(&rule.name)
            || rule.tree.selectors().iter().any(|(selector, _)| is_input(&selector.matchers))
        {
            return Err(format!(
                "{}: a global rule must not record the name of its input or of a local rule, which global queries would count twice",
                group.place_of(rule)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Defaults, load_text};

    fn group(file: &str, expr: &str, scope: RuleScope) -> Group {
        let text = format!("groups: [{{name: g, rules: [{{record: r, expr: '{expr}'}}]}}]");
        let defaults = Defaults { interval: 60_000, query_offset: 0 };
        load_text(file, &text, defaults, &Default::default()).unwrap().remove(0).in_scope(scope)
    }

    #[test]
    fn global_output_is_marked_and_has_the_same_timestamps_everywhere() {
        let (eu, us) = (group("a.yml", "up", RuleScope::Global), group("b.yml", "up", RuleScope::Partial));
        assert_eq!(eu.slot_before(1_000_000), us.slot_before(1_000_000));
        let recorded = eu.rules[0].recorded(&Labels::empty().with(REGION_LABEL, "ap")).unwrap();
        assert_eq!(
            Vec::from_iter(&recorded),
            [("__name__", "r"), ("__scope__", "global"), ("source_region", "ap")]
        );
        assert!(!is_global(&group("c.yml", "r", RuleScope::Local).rules[0].recorded(&recorded).unwrap()));
    }

    #[test]
    fn names_that_would_be_counted_twice_are_rejected() {
        let global = |expr| group("a.yml", expr, RuleScope::Global);
        assert!(check_global_names(&[global("sum(r)")]).is_err());
        assert!(
            check_global_names(&[global("sum(up)"), group("b.yml", "sum(up)", RuleScope::Local)]).is_err()
        );
        assert_eq!(check_global_names(&[global(r#"sum(up) or r{__region__=""}"#)]), Ok(()));
    }
}
