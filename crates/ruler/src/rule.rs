//! Rule groups that are ready for evaluation: defaults are filled in, and expressions and templates
//! are parsed.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Labels, LabelsBuilder, METRIC_NAME, TenantId};
use promql::{Expr, ParseOptions};

use crate::batching::{self, Batch};
use crate::file::{GroupSpec, RuleFile, RuleSpec};
use crate::scope::RuleScope;
use crate::templates::TemplateText;

/// The defaults for settings that a group does not specify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// The default evaluation interval (`global.evaluation_interval`) in ms. Must be positive.
    pub interval: i64,
    /// The default query offset (`global.rule_query_offset`) in ms.
    pub query_offset: i64,
}

/// A rule group: rules that are evaluated together at a fixed interval.
#[derive(Clone, Debug)]
pub struct Group {
    /// The tenant that owns the group, its alerts and the series that it writes.
    pub tenant: TenantId,
    /// The union of the tenants that the group reads; `None` if it reads its own.
    pub source_tenants: Option<TenantId>,
    /// Why the group may not read those tenants. All its queries then fail with this error.
    pub denial: Option<String>,
    /// Whether the group is evaluated at multiples of its interval.
    pub(crate) is_aligned: bool,
    /// The rule file or the namespace that contains the group.
    pub file: String,
    /// A cluster-wide identifier of the file or namespace, independent of how this node spells the
    /// path.
    pub source: String,
    /// Whether a tenant created the group through the rules API.
    pub is_from_api: bool,
    /// Whether the group reads only this cluster or other regions too.
    pub scope: RuleScope,
    /// The group name, unique within its file or namespace.
    pub name: String,
    /// The evaluation interval in ms. Must be positive.
    pub interval: i64,
    /// How far in the past the expressions are evaluated, in ms.
    pub query_offset: i64,
    /// The maximum number of series or alerts that a rule may produce; `usize::MAX` means
    /// unlimited.
    pub limit: usize,
    /// The rules, in file order.
    pub rules: Arc<[Rule]>,
    /// The group's rules, split into batches whose rules can be evaluated concurrently, in
    /// evaluation order.
    pub(crate) batches: Vec<Batch>,
    /// The stream aggregation that is evaluated instead of the rules, if any.
    pub(crate) aggregation: Option<Arc<crate::Aggregation>>,
    /// The backfill definition, if the group was expanded from an SLO.
    pub(crate) slo: Option<Arc<crate::slo::History>>,
}

/// A parsed recording or alerting rule.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The alert name or the recorded metric name.
    pub name: String,
    /// The PromQL expression in canonical form.
    pub expr: String,
    /// The labels that the rule sets, including those of its group, sorted by name.
    pub labels: Vec<(String, TemplateText)>,
    /// Whether the rule records series or produces alerts.
    pub kind: RuleKind,
    pub(crate) tree: Expr,
    pub(crate) is_global: bool,
}

/// The kind of a rule, with the settings that are specific to it.
#[derive(Clone, Debug, PartialEq)]
pub enum RuleKind {
    /// A recording rule, which writes its query result as new series.
    Recording,
    /// An alerting rule, which produces an alert for each sample of its query result.
    Alerting {
        /// The rule's `for`: how long the condition must hold before an alert fires, in ms.
        for_duration: i64,
        /// How long an alert keeps firing after its condition has cleared, in ms.
        keep_firing_for: i64,
        /// The annotation templates, sorted by name.
        annotations: Vec<(String, TemplateText)>,
    },
}

impl Rule {
    fn new(group: &GroupSpec, spec: &RuleSpec, options: &ParseOptions) -> Result<Self, String> {
        let tree = promql::parse(&spec.expr, options)
            .map_err(|error| format!("could not parse expression: {error}"))?;
        let is_alert = !spec.alert.is_empty();
        let parse_templates =
            |parse_templates: &BTreeMap<String, String>| -> Result<Vec<(String, TemplateText)>, String> {
                let parse_template = |parse_template: &str| {
                    if is_alert {
                        TemplateText::new(&spec.alert, parse_template).map_err(|e| e.0)
                    } else {
                        Ok(TemplateText::from_literal(parse_template))
                    }
                };
                parse_templates
                    .iter()
                    .map(|(name, value)| Ok((name.clone(), parse_template(value)?)))
                    .collect()
            };

        let mut labels = group.labels.clone();
        labels.extend(spec.labels.clone());
        let kind = match is_alert {
            true => RuleKind::Alerting {
                for_duration: spec.for_duration,
                keep_firing_for: spec.keep_firing_for,
                annotations: parse_templates(&spec.annotations)?,
            },
            false => RuleKind::Recording,
        };

        let expr = tree.to_string();
        Ok(Self {
            name: spec.name().to_owned(),
            expr,
            labels: parse_templates(&labels)?,
            kind,
            tree,
            is_global: false,
        })
    }

    /// Returns the labels of the series that the rule records for a result sample with `labels`.
    pub fn recording_rule_output_labels(&self, labels: &Labels) -> Result<Labels, String> {
        let mut builder = LabelsBuilder::from_labels(&self.inherited_labels(labels));
        builder.set(METRIC_NAME, &self.name);
        for (name, text) in &self.labels {
            builder.set(name, text.as_str());
        }
        builder.build().map_err(|error| error.to_string())
    }

    /// Returns whether this is an alerting rule.
    pub fn is_alerting(&self) -> bool {
        matches!(self.kind, RuleKind::Alerting { .. })
    }

    /// Returns the values of the rule's labels and annotations.
    pub(crate) fn label_and_annotation_texts(&self) -> impl Iterator<Item = &TemplateText> {
        let annotations = match &self.kind {
            RuleKind::Recording => &[][..],
            RuleKind::Alerting { annotations, .. } => annotations,
        };
        self.labels.iter().chain(annotations).map(|(_, text)| text)
    }

    /// Returns the rule's `keep_firing_for` in ms, or 0 for a recording rule.
    pub(crate) fn keep_firing_for(&self) -> i64 {
        match self.kind {
            RuleKind::Recording => 0,
            RuleKind::Alerting {
                keep_firing_for, ..
            } => keep_firing_for,
        }
    }

    /// Returns whether the rule inherits the state of `other` on a reload, which requires the same
    /// name, kind and labels.
    pub(crate) fn inherits_state_from(&self, other: &Self) -> bool {
        (&self.name, &self.labels, self.is_alerting())
            == (&other.name, &other.labels, other.is_alerting())
    }

    /// Returns the rule's labels as written, including those with an empty value, which remove a
    /// label.
    pub fn configured_labels(&self) -> BTreeMap<String, String> {
        self.labels
            .iter()
            .map(|(name, text)| (name.clone(), text.as_str().to_owned()))
            .collect()
    }
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, &self.expr, &self.labels, &self.kind)
            == (&other.name, &other.expr, &other.labels, &other.kind)
    }
}

impl PartialEq for Group {
    fn eq(&self, other: &Self) -> bool {
        let key = |g: &Self| (g.interval, g.query_offset, g.limit, g.scope, g.is_aligned);
        self.id() == other.id()
            && self.file == other.file
            && self.source_tenants == other.source_tenants
            && self.denial == other.denial
            && key(self) == key(other)
            && (Arc::ptr_eq(&self.rules, &other.rules) || self.rules == other.rules)
            && self.aggregation == other.aggregation
    }
}

impl Group {
    /// Builds the groups of a parsed rule file, for the anonymous tenant.
    pub fn from_rule_file(
        file: &str,
        rules: &RuleFile,
        defaults: Defaults,
        options: &ParseOptions,
    ) -> Result<Vec<Self>, String> {
        let group = |spec: &GroupSpec| -> Result<Self, String> {
            let rules: Result<Vec<Rule>, String> = spec
                .rules
                .iter()
                .map(|rule| Rule::new(spec, rule, options))
                .collect();
            let rules = rules.map_err(|error| {
                format!(
                    "{file}: group {}: {error}",
                    golang::quote_go_string(&spec.name)
                )
            })?;

            Ok(Self {
                tenant: TenantId::anonymous(),
                source_tenants: spec.source_tenant_union()?,
                denial: None,
                is_aligned: spec.align_evaluation_time_on_interval,
                file: file.to_owned(),
                source: file.to_owned(),
                is_from_api: false,
                scope: RuleScope::Local,
                name: spec.name.clone(),
                interval: if spec.interval > 0 {
                    spec.interval
                } else {
                    defaults.interval
                },
                query_offset: spec
                    .query_offset
                    .or(spec.evaluation_delay)
                    .unwrap_or(defaults.query_offset),
                limit: usize::try_from(spec.limit)
                    .ok()
                    .filter(|limit| *limit > 0)
                    .unwrap_or(usize::MAX),
                batches: batching::split_rules_into_concurrent_batches(&rules),
                rules: rules.into(),
                aggregation: None,
                slo: None,
            })
        };
        rules.groups.iter().map(group).collect()
    }

    /// Returns this group with its tenant set to `tenant`.
    #[must_use]
    pub fn with_tenant(self, tenant: TenantId) -> Self {
        Self { tenant, ..self }
    }

    /// Returns the tenant, or union of tenants, over which the group's expressions are evaluated.
    pub fn queried_tenant(&self) -> &TenantId {
        self.source_tenants.as_ref().unwrap_or(&self.tenant)
    }

    /// Returns this group with its [`Group::source`] set to `source`.
    #[must_use]
    pub fn with_rule_file_id(self, source: String) -> Self {
        Self { source, ..self }
    }

    /// Returns the group's unique identity: tenant, source and name.
    pub fn id(&self) -> (&str, &str, &str) {
        (self.tenant.as_str(), &self.source, &self.name)
    }

    /// Returns a hash of the group's id, which is the same on every node.
    pub fn id_hash(&self) -> u128 {
        let id = Labels::from_pairs([
            ("file", self.source.as_str()),
            ("name", &self.name),
            ("tenant", self.tenant.as_str()),
        ]);
        id.unwrap_or_else(|_| Labels::empty()).hash128()
    }

    /// Returns a hash of everything that determines the group's results, for comparing nodes.
    pub fn content_digest(&self) -> u128 {
        let rules = self.rules.iter().map(|rule| {
            let timing = match &rule.kind {
                RuleKind::Recording => None,
                RuleKind::Alerting {
                    for_duration,
                    keep_firing_for,
                    annotations,
                } => Some((
                    for_duration,
                    keep_firing_for,
                    annotations.iter().map(|(name, _)| name).collect::<Vec<_>>(),
                )),
            };
            let texts: Vec<&str> = rule
                .label_and_annotation_texts()
                .map(TemplateText::as_str)
                .collect();
            let names: Vec<&String> = rule.labels.iter().map(|(name, _)| name).collect();
            (&rule.name, &rule.expr, names, timing, texts)
        });

        // Hash only strings, numbers and standard containers, so that the `Debug` text contains no
        // type or field names.
        let fields = (
            &self.source,
            &self.name,
            self.interval,
            self.query_offset,
            self.limit,
            Vec::from_iter(rules),
        );
        let aggregation = self
            .aggregation
            .as_ref()
            .map(|spec| spec.settings_text_for_group_digest());
        let partial = if self.scope == RuleScope::Partial {
            "partial"
        } else {
            ""
        };
        let aligned = if self.is_aligned { "aligned" } else { "" };
        let sources = self.source_tenants.as_ref().map_or("", TenantId::as_str);
        Labels::empty()
            .with_label(
                "group",
                &format!(
                    "{fields:?}{partial}{aligned}{sources}{}",
                    aggregation.unwrap_or_default()
                ),
            )
            .hash128()
    }

    /// Returns the evaluation time at which an alert of `rule` starts firing if it has been active
    /// since `active_at`.
    pub(crate) fn firing_start_time(&self, rule: &Rule, active_at: i64) -> i64 {
        let RuleKind::Alerting { for_duration, .. } = rule.kind else {
            return active_at;
        };
        active_at + (for_duration + self.interval - 1) / self.interval * self.interval
    }

    /// Returns the group's last evaluation time at or before `now_ms`. Groups are spread over their
    /// interval by a hash of their id, so every node computes the same times.
    pub fn eval_time_at_or_before(&self, now_ms: i64) -> i64 {
        // Global groups hash only their name: regions may spell the file path differently, and
        // their samples only merge at equal timestamps.
        let hash = match self.scope {
            _ if self.is_aligned => 0,
            RuleScope::Local => self.id_hash(),
            _ => Labels::empty().with_label("name", &self.name).hash128(),
        };

        // The remainder is less than the interval, so it fits in an `i64`.
        let offset = (hash % u128::from(self.interval.unsigned_abs())) as i64;
        // The windows of an aggregation end at multiples of its interval.
        let offset = self.aggregation.as_ref().map_or(offset, |spec| spec.delay);
        (now_ms - offset).div_euclid(self.interval) * self.interval + offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eval_times_are_an_interval_apart_and_never_in_the_future() {
        let file = crate::parse_rule_file(
            "groups: [{name: g, interval: 7s}, {name: h, limit: -1}]",
            false,
            &ParseOptions::default(),
        );
        let defaults = Defaults {
            interval: 60_000,
            query_offset: 0,
        };
        let groups =
            Group::from_rule_file("f", &file.unwrap(), defaults, &ParseOptions::default()).unwrap();
        assert_eq!(
            (groups[0].interval, groups[1].interval, groups[1].limit),
            (7_000, 60_000, usize::MAX)
        );

        for now in [-5, 0, 1_766_080_513_120, 1_766_080_513_121] {
            let eval_time = groups[0].eval_time_at_or_before(now);
            assert!(
                eval_time <= now && now - eval_time < 7_000,
                "{now}: {eval_time}"
            );
            assert_eq!(groups[0].eval_time_at_or_before(eval_time), eval_time);
            assert_eq!(
                groups[0].eval_time_at_or_before(eval_time + 7_000),
                eval_time + 7_000
            );
        }
        assert_ne!(
            groups[1].eval_time_at_or_before(0),
            groups[0].eval_time_at_or_before(0)
        );
    }

    fn hash_text_as_group_label(text: &str) -> u128 {
        Labels::empty().with_label("group", text).hash128()
    }

    #[test]
    fn rule_group_content_digest_is_stable() {
        let text = "groups: [{name: g, limit: 3, rules: [{record: r, expr: up, labels: {a: b}}, \
            {alert: A, expr: up, for: 1s, keep_firing_for: 2s, annotations: {c: d}}]}]";
        let options = ParseOptions::default();
        let file = crate::parse_rule_file(text, false, &options).unwrap();
        let defaults = Defaults {
            interval: 60_000,
            query_offset: 5,
        };
        let mut group = Group::from_rule_file("f", &file, defaults, &options)
            .unwrap()
            .remove(0);

        let expected = r#"("f", "g", 60000, 5, 3, [("r", "up", ["a"], None, ["b"]), ("A", "up", [], Some((1000, 2000, ["c"])), ["d"])])"#;
        assert_eq!(group.content_digest(), hash_text_as_group_label(expected));
        group.scope = RuleScope::Partial;
        assert_eq!(
            group.content_digest(),
            hash_text_as_group_label(&format!("{expected}partial"))
        );
    }
}
