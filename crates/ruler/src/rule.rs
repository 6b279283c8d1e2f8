//! Groups ready to be evaluated: files' specs with defaults filled in, expressions and templates parsed.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Labels, LabelsBuilder, METRIC_NAME, TenantId};
use promql::{Expr, ParseOptions};

use crate::file::{GroupSpec, RuleFile, RuleSpec};
use crate::order::{self, Batch};
use crate::scope::RuleScope;
use crate::templates::Text;

/// What groups take that do not say otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// `global.evaluation_interval`, ms; positive.
    pub interval: i64,
    /// `global.rule_query_offset`, ms.
    pub query_offset: i64,
}

/// A group of rules.
#[derive(Clone, Debug)]
pub struct Group {
    /// Whose series it reads and writes.
    pub tenant: TenantId,
    /// The file it stands in, or the namespace.
    pub file: String,
    /// What identifies that file or namespace in the whole cluster, however this node spells it.
    pub source: String,
    /// Whether a tenant stored it by the API.
    pub stored: bool,
    /// The data that it reads.
    pub scope: RuleScope,
    /// Its name there.
    pub name: String,
    /// How often it is evaluated, ms; positive.
    pub interval: i64,
    /// How far back its expressions look, ms.
    pub query_offset: i64,
    /// The most series or alerts that a rule may give; `usize::MAX` = any number.
    pub limit: usize,
    /// Its rules, in order.
    pub rules: Arc<[Rule]>,
    /// The order in which they are evaluated.
    pub(crate) batches: Vec<Batch>,
    /// Evaluated in place of the rules.
    pub(crate) aggregation: Option<Arc<crate::Aggregation>>,
    /// How its past is computed, if it was expanded from an SLO.
    pub(crate) slo: Option<Arc<crate::slo::History>>,
}

/// A rule.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The name of what it records or alerts.
    pub name: String,
    /// Its expression in canonical form.
    pub expr: String,
    /// Labels that it sets, those of the group among them, by name.
    pub labels: Vec<(String, Text)>,
    /// What it does with what the expression gives.
    pub kind: RuleKind,
    pub(crate) tree: Expr,
    pub(crate) is_global: bool,
}

/// What a rule does.
#[derive(Clone, Debug, PartialEq)]
pub enum RuleKind {
    /// Writes series.
    Recording,
    /// Makes alerts.
    Alerting {
        /// How long it must hold before an alert fires, ms.
        hold: i64,
        /// How long an alert fires on when it no longer holds, ms.
        keep_firing: i64,
        /// Annotations by name.
        annotations: Vec<(String, Text)>,
    },
}

impl Rule {
    fn new(group: &GroupSpec, spec: &RuleSpec, options: &ParseOptions) -> Result<Self, String> {
        let tree = promql::parse(&spec.expr, options)
            .map_err(|error| format!("could not parse expression: {error}"))?;
        let is_alert = !spec.alert.is_empty();
        let texts = |texts: &BTreeMap<String, String>| -> Result<Vec<(String, Text)>, String> {
            let text = |text: &str| {
                if is_alert { Text::new(&spec.alert, text).map_err(|e| e.0) } else { Ok(Text::plain(text)) }
            };
            texts.iter().map(|(name, value)| Ok((name.clone(), text(value)?))).collect()
        };
        let mut labels = group.labels.clone();
        labels.extend(spec.labels.clone());
        let kind = match is_alert {
            true => RuleKind::Alerting {
                hold: spec.hold,
                keep_firing: spec.keep_firing,
                annotations: texts(&spec.annotations)?,
            },
            false => RuleKind::Recording,
        };
        let expr = tree.to_string();
        Ok(Self { name: spec.name().to_owned(), expr, labels: texts(&labels)?, kind, tree, is_global: false })
    }

    /// The series that it records for an element of what its expression gives.
    pub fn recorded(&self, labels: &Labels) -> Result<Labels, String> {
        let mut builder = LabelsBuilder::from_labels(&self.inherited(labels));
        builder.set(METRIC_NAME, &self.name);
        for (name, text) in &self.labels {
            builder.set(name, text.as_str());
        }
        builder.build().map_err(|error| error.to_string())
    }

    /// Whether it makes alerts.
    pub fn is_alerting(&self) -> bool {
        matches!(self.kind, RuleKind::Alerting { .. })
    }

    /// Its labels and annotations.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &Text> {
        let annotations = match &self.kind {
            RuleKind::Recording => &[][..],
            RuleKind::Alerting { annotations, .. } => annotations,
        };
        self.labels.iter().chain(annotations).map(|(_, text)| text)
    }

    /// Its `keep_firing_for`, ms.
    pub(crate) fn keep_firing(&self) -> i64 {
        match self.kind {
            RuleKind::Recording => 0,
            RuleKind::Alerting { keep_firing, .. } => keep_firing,
        }
    }

    /// Whether it goes on with the state of `other` after a reload: same name, kind and labels.
    pub(crate) fn continues(&self, other: &Self) -> bool {
        (&self.name, &self.labels, self.is_alerting()) == (&other.name, &other.labels, other.is_alerting())
    }

    /// Its labels as written, also those that it takes away with an empty value.
    pub fn written_labels(&self) -> BTreeMap<String, String> {
        self.labels.iter().map(|(name, text)| (name.clone(), text.as_str().to_owned())).collect()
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
        let key = |g: &Self| (g.interval, g.query_offset, g.limit, g.scope);
        self.id() == other.id()
            && self.file == other.file
            && key(self) == key(other)
            && (Arc::ptr_eq(&self.rules, &other.rules) || self.rules == other.rules)
            && self.aggregation == other.aggregation
    }
}

impl Group {
    /// The groups of a file that has been read, of the anonymous tenant.
    pub fn all_of(
        file: &str,
        rules: &RuleFile,
        defaults: Defaults,
        options: &ParseOptions,
    ) -> Result<Vec<Self>, String> {
        let group = |spec: &GroupSpec| -> Result<Self, String> {
            let rules: Result<Vec<Rule>, String> =
                spec.rules.iter().map(|rule| Rule::new(spec, rule, options)).collect();
            let rules =
                rules.map_err(|error| format!("{file}: group {}: {error}", golang::quote(&spec.name)))?;
            Ok(Self {
                tenant: TenantId::anonymous(),
                file: file.to_owned(),
                source: file.to_owned(),
                stored: false,
                scope: RuleScope::Local,
                name: spec.name.clone(),
                interval: if spec.interval > 0 { spec.interval } else { defaults.interval },
                query_offset: spec.query_offset.unwrap_or(defaults.query_offset),
                limit: usize::try_from(spec.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX),
                batches: order::batches(&rules),
                rules: rules.into(),
                aggregation: None,
                slo: None,
            })
        };
        rules.groups.iter().map(group).collect()
    }

    /// The same group as one of `tenant`.
    #[must_use]
    pub fn of(self, tenant: TenantId) -> Self {
        Self { tenant, ..self }
    }

    /// The same group with another [`Group::source`].
    #[must_use]
    pub fn identified_by(self, source: String) -> Self {
        Self { source, ..self }
    }

    /// What tells it from all others: tenant, source and name.
    pub fn id(&self) -> (&str, &str, &str) {
        (self.tenant.as_str(), &self.source, &self.name)
    }

    /// A hash of its id, the same on every node.
    pub(crate) fn hash(&self) -> u128 {
        let id = Labels::from_pairs([
            ("file", self.source.as_str()),
            ("name", &self.name),
            ("tenant", self.tenant.as_str()),
        ]);
        id.unwrap_or_else(|_| Labels::empty()).hash128()
    }

    /// A hash of all that decides its results, to compare nodes by.
    pub fn digest(&self) -> u128 {
        let rules = self.rules.iter().map(|rule| {
            let timing = match &rule.kind {
                RuleKind::Recording => None,
                RuleKind::Alerting { hold, keep_firing, annotations } => {
                    Some((hold, keep_firing, annotations.iter().map(|(name, _)| name).collect::<Vec<_>>()))
                }
            };
            let texts: Vec<&str> = rule.texts().map(Text::as_str).collect();
            let names: Vec<&String> = rule.labels.iter().map(|(name, _)| name).collect();
            (&rule.name, &rule.expr, names, timing, texts)
        });
        // Only strings, numbers and standard containers: the text must not contain the name of a type or field.
        let all =
            (&self.source, &self.name, self.interval, self.query_offset, self.limit, Vec::from_iter(rules));
        let aggregation = self.aggregation.as_ref().map(|spec| spec.comparable_text());
        let partial = if self.scope == RuleScope::Partial { "partial" } else { "" };
        Labels::empty()
            .with("group", &format!("{all:?}{partial}{}", aggregation.unwrap_or_default()))
            .hash128()
    }

    /// The slot at which an alert of `rule` fires that is active since `active_at`.
    pub(crate) fn fired_at(&self, rule: &Rule, active_at: i64) -> i64 {
        let RuleKind::Alerting { hold, .. } = rule.kind else { return active_at };
        active_at + (hold + self.interval - 1) / self.interval * self.interval
    }

    /// The last moment up to `now_ms` at which it is due. Groups are spread over their interval by a hash of their id, so that
    /// each node would choose the same moments.
    pub fn slot_before(&self, now_ms: i64) -> i64 {
        // Regions may spell a file differently, but their samples only merge at equal timestamps.
        let hash = if self.scope == RuleScope::Local {
            self.hash()
        } else {
            Labels::empty().with("name", &self.name).hash128()
        };
        // An interval fits.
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
    fn slots_are_an_interval_apart_and_never_ahead() {
        let file = crate::parse(
            "groups: [{name: g, interval: 7s}, {name: h, limit: -1}]",
            false,
            &ParseOptions::default(),
        );
        let defaults = Defaults { interval: 60_000, query_offset: 0 };
        let groups = Group::all_of("f", &file.unwrap(), defaults, &ParseOptions::default()).unwrap();
        assert_eq!((groups[0].interval, groups[1].interval, groups[1].limit), (7_000, 60_000, usize::MAX));
        for now in [-5, 0, 1_766_080_513_120, 1_766_080_513_121] {
            let slot = groups[0].slot_before(now);
            assert!(slot <= now && now - slot < 7_000, "{now}: {slot}");
            assert_eq!(groups[0].slot_before(slot), slot);
            assert_eq!(groups[0].slot_before(slot + 7_000), slot + 7_000);
        }
        assert_ne!(groups[1].slot_before(0), groups[0].slot_before(0));
    }

    fn hash_text(text: &str) -> u128 {
        Labels::empty().with("group", text).hash128()
    }

    #[test]
    fn the_digest_of_a_group_is_stable() {
        let text = "groups: [{name: g, limit: 3, rules: [{record: r, expr: up, labels: {a: b}}, \
            {alert: A, expr: up, for: 1s, keep_firing_for: 2s, annotations: {c: d}}]}]";
        let options = ParseOptions::default();
        let file = crate::parse(text, false, &options).unwrap();
        let defaults = Defaults { interval: 60_000, query_offset: 5 };
        let mut group = Group::all_of("f", &file, defaults, &options).unwrap().remove(0);

        let expected = r#"("f", "g", 60000, 5, 3, [("r", "up", ["a"], None, ["b"]), ("A", "up", [], Some((1000, 2000, ["c"])), ["d"])])"#;
        assert_eq!(group.digest(), hash_text(expected));
        group.scope = RuleScope::Partial;
        assert_eq!(group.digest(), hash_text(&format!("{expected}partial")));
    }

    #[test]
    fn the_digest_of_an_aggregation_is_that_of_earlier_versions() {
        for (is_settle_set, settle) in [(false, 900_000), (true, 10_800_000)] {
            let aggregation = crate::Aggregation {
                name: "n".to_owned(),
                selectors: vec![("m".to_owned(), Vec::new())],
                interval: 60_000,
                interval_text: "1m".to_owned(),
                outputs: vec![crate::AggregationOutput::Total],
                settle: 10_800_000,
                is_settle_set,
                staleness_interval: 7,
                ..crate::Aggregation::default()
            };
            let group = format!(
                r#"("isobar.stream_aggregation", "n", 60000, 0, {}, [("*:1m_total", "m", [], None, [])])"#,
                usize::MAX
            );
            let digest = aggregation.group(&TenantId::anonymous()).unwrap().digest();
            assert_eq!(digest, hash_text(&format!("{group}{settle} 7")));
        }
    }
}
