//! Turns a finding into a change with labels, an expression and a score.

use std::collections::BTreeSet;
use std::ops::Range;

use model::time::format_duration;
use model::{Labels, METRIC_NAME, Matcher, TYPE_LABEL, UNIT_LABEL};

use crate::entity::{Directory, Entity, names_object};
use crate::family::{Family, FamilyKey, FamilyType};
use crate::locate::{Criteria, Finding};
use crate::report::{Change, Direction, Measure, Relation};
use crate::scope::{Selector, any_of, format_selector};
use crate::shift::{Curve, Shift};
use crate::subject::Subject;
use crate::targets::VERSION_LABEL;

/// Labels that name the exporter of an object, or name the object in a way that nobody reads.
const OPAQUE_LABELS: [&str; 7] = [
    "instance",
    "id",
    "name",
    "uid",
    "pod_uid",
    "container_id",
    "image_id",
];

/// A change, with what its ranking and its comparison with other days need.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(crate) change: Change,
    pub(crate) family: FamilyKey,
    /// The matchers of the group, without the metric name.
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) is_per_replica: bool,
    /// Whether its whole service is new.
    pub(crate) is_of_new_service: bool,
    is_of_traffic: bool,
    pub(crate) curve: Curve,
    pub(crate) shift: Shift,
}

/// Describes the findings of one family.
pub(crate) struct Describer<'a> {
    pub(crate) family: &'a Family<'a>,
    pub(crate) criteria: Criteria<'a>,
    /// The labels that tell the families of its metric apart.
    pub(crate) key_labels: &'a BTreeSet<String>,
    /// Whether another family has the same labels, and differs only in what other series say of it.
    pub(crate) has_namesake: bool,
    pub(crate) subject: &'a Subject,
    pub(crate) directory: &'a Directory,
    /// The labels of the signal's series.
    pub(crate) signal_labels: &'a Labels,
    /// The selectors of the search.
    pub(crate) scope: &'a [Selector],
    /// The selectors that the signal is computed from.
    pub(crate) inputs: &'a [Selector],
}

/// Whether a matcher applies to the members of a family, which have neither of these labels as
/// they are stored.
fn is_for_members(matcher: &&Matcher) -> bool {
    !matches!(matcher.name(), METRIC_NAME | "le")
}

pub(crate) fn matches_all<'m>(
    matchers: impl IntoIterator<Item = &'m Matcher>,
    labels: &Labels,
) -> bool {
    let matches = |it: &Matcher| it.matches(labels.get(it.name()).unwrap_or(""));
    matchers.into_iter().all(matches)
}

/// Returns the labels that all of `sets` have.
pub(crate) fn common_labels<'l>(mut sets: impl Iterator<Item = &'l Labels>) -> Labels {
    let first = sets.next().cloned().unwrap_or_else(Labels::empty);
    sets.fold(first, |common, labels| {
        let is_shared = |name: &str| labels.get(name) == common.get(name);
        match common.iter().all(|(name, _)| is_shared(name)) {
            true => common,
            false => common.filter_labels_by_name(is_shared),
        }
    })
}

impl Describer<'_> {
    pub(crate) fn describe_all(&self, findings: Vec<Finding>) -> Vec<Candidate> {
        let mut all = Vec::from_iter(findings.into_iter().filter_map(|it| self.describe(it)));
        // If requests fail everywhere, more or less traffic in one part is not where they fail.
        let everywhere = all
            .iter()
            .filter(|it| it.change.repeats_signal && !it.is_of_traffic);
        if let Some(best) = everywhere.map(|it| it.change.score).reduce(f64::max) {
            for Candidate { change, .. } in all.iter_mut().filter(|it| it.is_of_traffic) {
                change.score = change.score.min(best.next_down());
            }
        }
        all
    }

    /// Returns `None` for a gauge that appeared with the value 0.
    fn describe(&self, finding: Finding) -> Option<Candidate> {
        let (family, grid, shift) = (self.family, self.criteria.grid, &finding.shift);
        let direction = self.direction(&finding);
        let (before, after) = match finding.measure {
            Measure::Presence => {
                let values = family.totals(&finding.group, grid).curve(Measure::Value);
                let latest = values.values.iter().rev().copied().find(|it| !it.is_nan());
                match direction {
                    Direction::Appeared => (None, Some(latest.filter(|it| *it != 0.0)?)),
                    _ => (latest, None),
                }
            }
            _ => (Some(shift.before), Some(shift.after)),
        };

        let involved = match direction {
            Direction::Vanished => self.sampled_in(&finding, &(0..shift.onset)),
            _ => self.sampled_in(&finding, &shift.steps),
        };
        let labels = self.labels_of(&involved);
        let location = self.location_of(&labels);
        let matchers = self.matchers_of(&finding);
        let input = self.inputs.iter().find(|it| self.reads_family(it));
        let is_borrowed =
            |member: &usize| family.replica_of(*member).born_at > grid.baseline_steps / 2;
        let entity = self.entity_of(&involved, &finding);
        let relation = self.subject.relation_of(&entity);
        let is_in_signal = |name: &String| {
            let is_selected = |it: &Matcher| it.name() == name && !it.matches_empty();
            self.signal_labels.get(name).is_some()
                || input.is_some_and(|it| it.iter().any(is_selected))
        };
        let input = input.filter(|_| relation != Relation::Foreign);
        let repeats_signal = input.is_some() && location.iter().all(is_in_signal);
        let change = Change {
            score: self.score(&finding, relation, input.map(|_| repeats_signal)),
            entity,
            relation,
            repeats_signal,
            repeats_fact: false,
            expr: self.expr_of(&finding, &matchers),
            labels,
            location,
            measure: finding.measure,
            direction,
            before,
            after,
            since: grid.time(shift.onset),
            until: shift.is_over.then(|| grid.time(shift.steps.end - 1)),
            is_compared_with_peers: finding.group.is_per_replica
                && finding.group.members.iter().all(is_borrowed),
            is_signal_input: input.is_some(),
            similar: Vec::new(),
        };
        Some(Candidate {
            change,
            family: family.key.clone(),
            matchers,
            is_per_replica: finding.group.is_per_replica,
            is_of_traffic: finding.is_of_traffic,
            is_of_new_service: family.service.is_new,
            curve: finding.curve.filled(shift.before, 0..shift.onset),
            shift: finding.shift,
        })
    }

    /// Returns the members of a finding that have samples in `steps`.
    fn sampled_in(&self, finding: &Finding, steps: &Range<usize>) -> Vec<usize> {
        let overlaps = |member: &usize| {
            let sampled = &self.family.members[*member].sampled;
            sampled.start < steps.end && steps.start < sampled.end
        };
        let members = finding.group.members.iter().copied();
        members.filter(overlaps).collect()
    }

    fn direction(&self, finding: &Finding) -> Direction {
        let (shift, is_presence) = (&finding.shift, finding.measure == Measure::Presence);
        let is_absent = |steps| self.sampled_in(finding, &steps).is_empty();
        let baseline = 0..shift.onset.min(self.criteria.grid.baseline_steps);
        let middle = (shift.steps.start + shift.steps.end) / 2;
        match shift.sign() > 0.0 {
            true if is_presence || shift.before == 0.0 && is_absent(baseline) => {
                Direction::Appeared
            }
            true => Direction::Rose,
            false if is_presence || is_absent(middle..shift.steps.end) => Direction::Vanished,
            false => Direction::Fell,
        }
    }

    /// Returns the labels that `members` share, and their version if it is news.
    fn labels_of(&self, members: &[usize]) -> Labels {
        let family = self.family;
        let common = common_labels(members.iter().map(|it| &family.members[*it].labels));
        let common = match common.is_empty() {
            true => family.key.0.clone(),
            false => common.filter_labels_by_name(|name| !matches!(name, TYPE_LABEL | UNIT_LABEL)),
        };
        // A rollout begins before the change and ends during it, so the latest members decide.
        let end = members
            .iter()
            .map(|it| family.members[*it].sampled.end)
            .max();
        let latest = (members.iter()).filter(|it| Some(family.members[**it].sampled.end) == end);
        let versions = BTreeSet::from_iter(latest.map(|it| &family.replica_of(*it).target.version));
        let has_several = family.dimensions.iter().any(|it| it.name == VERSION_LABEL);
        match Vec::from_iter(versions)[..] {
            [Some((version, is_new))]
                if (*is_new || has_several) && common.get(VERSION_LABEL).is_none() =>
            {
                common.with_label(VERSION_LABEL, version)
            }
            _ => common,
        }
    }

    /// Returns what the `involved` members of a finding belong to.
    fn entity_of(&self, involved: &[usize], finding: &Finding) -> Entity {
        let members = if involved.is_empty() {
            &finding.group.members
        } else {
            involved
        };
        let labels = members.iter().map(|it| &self.family.members[*it].labels);
        let distinct = BTreeSet::from_iter(labels.map(Directory::identifying_labels));
        let entities = Vec::from_iter(distinct.iter().map(|it| self.directory.entity_of(it)));
        Entity::common(entities.iter())
    }

    fn location_of(&self, labels: &Labels) -> Vec<String> {
        let family = self.family;
        let first = family.members.first().map(|it| &it.labels);
        let describes_object = first.is_some_and(|it| self.directory.object_of(it).is_some());
        let is_distinctive = |name: &&str| match *name {
            VERSION_LABEL => true,
            name if describes_object && OPAQUE_LABELS.contains(&name) => false,
            "container" | "reason" if describes_object => {
                *name == "reason" || labels.metric_name().contains("container")
            }
            "instance" if family.service.targets > 1 => true,
            _ => family.dimensions.iter().any(|it| it.name == *name),
        };
        let names = labels.iter().map(|(name, _)| name);
        names.filter(is_distinctive).map(str::to_owned).collect()
    }

    /// Returns matchers that select the members of a finding and no other series of the metric.
    fn matchers_of(&self, finding: &Finding) -> Vec<Matcher> {
        let family = self.family;
        let labels = || (finding.group.members.iter()).map(|it| &family.members[*it].labels);
        let common = common_labels(labels());
        let is_needed = |name: &str| match name {
            METRIC_NAME | TYPE_LABEL | UNIT_LABEL => false,
            _ if name == "instance" && family.service.targets > 1 => true,
            _ => {
                family.key.0.get(name).is_some()
                    || family.dimensions.iter().any(|it| it.name == name)
            }
        };
        let needed = common.iter().filter(|(name, _)| is_needed(name));
        let mut matchers = Vec::from_iter(needed.map(|(name, value)| Matcher::equal(name, value)));

        let absent = self
            .key_labels
            .iter()
            .filter(|it| family.key.0.get(it).is_none());
        matchers.extend(absent.map(|name| Matcher::equal(name, "")));

        let covers = |selector: &&Selector| {
            labels().all(|it| matches_all(selector.iter().filter(is_for_members), it))
        };
        let of_scope = self.scope.iter().filter(covers).min_by_key(|it| it.len());
        let of_scope = of_scope.into_iter().flatten().filter(is_for_members);
        matchers.extend(
            of_scope.filter_map(|matcher| match common.get(matcher.name()) {
                None => Some(matcher.clone()),
                Some(value) => {
                    (!is_needed(matcher.name())).then(|| Matcher::equal(matcher.name(), value))
                }
            }),
        );

        let of_object = |name: &str| names_object(name.strip_prefix("exported_").unwrap_or(name));
        let first = labels().next().filter(|_| self.has_namesake);
        for (name, _) in first.into_iter().flatten().filter(|it| of_object(it.0)) {
            let values = BTreeSet::from_iter(labels().map(|it| it.get(name).unwrap_or("")));
            if matchers.iter().all(|it| it.name() != name) {
                matchers.extend(any_of(name, values));
            }
        }

        // A version from an info metric, or the absence of a label, is no label of the series.
        for dimension in &family.dimensions {
            let selected = family
                .members
                .iter()
                .filter(|it| matches_all(&matchers, &it.labels));
            if selected.count() == finding.group.members.len() {
                break;
            }
            let name = dimension.name.as_str();
            let values = BTreeSet::from_iter(labels().map(|it| it.get(name).unwrap_or("")));
            let is_other = |labels: &Labels| !values.contains(labels.get(name).unwrap_or(""));
            let mut others = family.members.iter().map(|it| &it.labels);
            if others.any(|labels| is_other(labels) && matches_all(&matchers, labels)) {
                matchers.extend(any_of(name, values.iter().copied()));
            }
        }
        matchers
    }

    fn expr_of(&self, finding: &Finding, matchers: &[Matcher]) -> String {
        let family = self.family;
        let selector = |suffix: &str| {
            let name = Matcher::equal(METRIC_NAME, family.key.0.metric_name().to_owned() + suffix);
            format_selector(&[&[name], matchers].concat())
        };
        let interval = (family.interval + 500) / 1000 * 1000;
        let range = format_duration(self.criteria.grid.step.max(4 * interval));
        let rate = |suffix| format!("rate({}[{range}])", selector(suffix));
        let is_native = matches!(
            family.family_type(),
            FamilyType::NativeDistribution | FamilyType::NativeCount
        );
        let quantile = |quantile: f64| match is_native {
            true => format!("histogram_quantile({quantile}, sum({}))", rate("")),
            false => format!(
                "histogram_quantile({quantile}, sum by (le) ({}))",
                rate("_bucket")
            ),
        };
        match finding.measure {
            Measure::Value | Measure::Presence => format!("avg({})", selector("")),
            Measure::Mean if is_native => format!("histogram_avg(sum({}))", rate("")),
            Measure::Mean => format!("sum({}) / sum({})", rate("_sum"), rate("_count")),
            Measure::P95 => quantile(0.95),
            Measure::Median => quantile(0.5),
            Measure::Rate if is_native => {
                self.sum_of_rates(finding, &format!("histogram_count({})", rate("")))
            }
            Measure::Rate => self.sum_of_rates(finding, &rate("")),
        }
    }

    fn sum_of_rates(&self, finding: &Finding, rates: &str) -> String {
        let (family, group) = (self.family, &finding.group);
        if !group.is_per_replica || family.replicas_in(group).len() == 1 {
            return format!("sum({rates})");
        }
        let names = family.dimensions.iter().filter(|it| it.is_of_replica);
        let names = Vec::from_iter(names.map(|it| query::format_label_name(&it.name)));
        format!("avg(sum by ({}) ({rates}))", names.join(", "))
    }

    fn has_metric_of(&self, selector: &Selector) -> bool {
        let suffixes = self.family.family_type().suffixes();
        let matches = |name: &String| {
            let mut matchers = selector.iter().filter(|it| it.name() == METRIC_NAME);
            matchers.all(|it| it.matches(name))
        };
        let base = self.family.key.0.metric_name();
        (suffixes.iter()).any(|suffix| matches(&format!("{base}{suffix}")))
    }

    /// Whether `selector` may select series of the family.
    fn reads_family(&self, selector: &Selector) -> bool {
        let key = &self.family.key.0;
        let fits = |it: &Matcher| key.get(it.name()).is_none_or(|value| it.matches(value));
        self.has_metric_of(selector) && selector.iter().filter(is_for_members).all(fits)
    }

    /// `repeats_signal` is `None` unless the signal is computed from the finding's metric.
    fn score(&self, finding: &Finding, relation: Relation, repeats_signal: Option<bool>) -> f64 {
        let coincidence = self.criteria.coincidence(&finding.curve, &finding.shift);
        let relevance = match repeats_signal {
            // It shows where the signal changed.
            Some(false) => 1.5,
            Some(true) => 0.5,
            // It may only have begun to be monitored, or it cannot affect the subject.
            None if self.family.service.is_new || relation == Relation::Foreign => 0.2,
            // It repeats the metrics that it is recorded from.
            None if self.family.key.0.metric_name().contains(':') => 0.7,
            // It shows where else the symptom is.
            None if self.inputs.iter().any(|it| self.has_metric_of(it)) => 1.5,
            None => 1.0,
        };
        // A fall of availability from 100 % to 97 % is explained by changes that are as small.
        let scale =
            (self.criteria.signal_shift).map_or(1.0, |signal| (signal.magnitude() / 2.0).min(1.0));
        let coincidence = coincidence.map_or(1.0, |it| it.powi(2).max(0.05));
        finding.shift.strength_beside(scale) * coincidence * relevance
    }
}
