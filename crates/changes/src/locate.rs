//! Finds the groups of a family that changed, and narrows each down to the labels that the change
//! is confined to.

use std::collections::BTreeSet;

use model::Failure;
use model::seam::QueryBudget;

use crate::curve::Group;
use crate::effect::Effect;
use crate::family::{Dimension, Family};
use crate::grid::Grid;
use crate::report::Measure;
use crate::shift::{Curve, Shift};

/// The share by which a change is unusual by itself, and by which it is even if the signal shows
/// nothing of it.
pub(crate) const CLEAR_SHARE: f64 = 0.25;
const CLEAR_SHARE_IF_UNRELATED: f64 = 0.6;
/// The same for a brief change.
const DRASTIC_SHARE: f64 = 0.9;
const DRASTIC_SHARE_IF_UNRELATED: f64 = 0.99;
/// The distance in units of noise and the share that suffice for a change that coincides with one
/// of the signal.
const WEAK_DEVIATIONS: f64 = 3.0;
const WEAK_SHARE: f64 = 0.01;
/// The correlation with which a weak change coincides with the signal's, and with which a certain
/// but small one shows that a noisy signal has changed too.
const MIN_CORRELATION: f64 = 0.4;
const MIN_CORRELATION_IF_CALM: f64 = 0.8;
/// A change that is confined to more values of a label than this counts as one of all.
const MAX_VALUES: usize = 3;
/// The factor by which the change of a part must exceed that of the rest for the part to be named.
const CONTRAST: f64 = 3.0;
const MAX_PEERS: usize = 16;
/// How many changes of one metric and service are kept, without and with a label to rank.
const MAX_FINDINGS: usize = 50;
const MAX_FINDINGS_BY_LABEL: usize = 500;

/// Decides which shifts count as changes.
#[derive(Clone, Copy)]
pub(crate) struct Criteria<'a> {
    pub(crate) grid: &'a Grid,
    pub(crate) signal_curve: Option<&'a Curve>,
    /// The change of the signal, if it is unusual.
    pub(crate) signal_shift: Option<&'a Shift>,
    /// The metrics that the signal is computed from.
    pub(crate) signal_metrics: &'a BTreeSet<String>,
    /// How many series are searched.
    pub(crate) series: usize,
    /// The label whose values are ranked.
    pub(crate) by: Option<&'a str>,
}

/// Returns for how many steps a change must last: a tenth of the period.
pub(crate) fn min_steps(grid: &Grid) -> usize {
    ((grid.period_steps + 5) / 10).max(1)
}

impl Criteria<'_> {
    /// Returns how closely a change follows the signal, from 0 to 1.
    pub(crate) fn coincidence(&self, curve: &Curve, shift: &Shift) -> Option<f64> {
        let signal = self.signal_curve?;
        let curve = curve.filled(shift.before, 0..shift.onset);
        Some(curve.correlation(signal, self.grid).abs())
    }

    /// `interval` is the time between the samples of `curve`, in ms.
    pub(crate) fn find_change(&self, curve: &Curve, interval: i64) -> Option<Shift> {
        let grid = self.grid;
        // The more series there are, the further some of them stray by chance.
        let clear = 4.0 + 1.5 * (self.series.max(10) as f64).log10();
        let (min_steps, deviations) = match self.signal_shift {
            Some(signal) => (min_steps(grid).min(signal.steps.len()), WEAK_DEVIATIONS),
            // One sample of a series that has few covers many steps, but is only a peak.
            None => (min_steps(grid).max(grid.steps_in(2 * interval)), clear),
        };
        let shift = curve.find_shift(grid, min_steps, deviations)?;
        let reaches =
            |(deviations, share)| shift.deviations >= deviations && shift.share() >= share;
        let is_old = shift.onset < grid.baseline_steps * 3 / 4;
        let coincidence = self.coincidence(curve, &shift);
        let is_unrelated =
            self.signal_shift.is_none() && coincidence.is_some_and(|it| it < MIN_CORRELATION);
        let share = if is_unrelated {
            CLEAR_SHARE_IF_UNRELATED
        } else {
            CLEAR_SHARE
        };
        let is_brief = shift.steps.len() < grid.period_steps / 5
            && match is_unrelated {
                true => shift.share() < DRASTIC_SHARE_IF_UNRELATED,
                false => shift.is_over && shift.share() < DRASTIC_SHARE,
            };
        let is_clear = reaches((clear, share))
            && shift.is_sustained
            && !is_brief
            && (!is_old || self.signal_shift.is_some());
        let correlation = match self.signal_shift {
            Some(_) => MIN_CORRELATION,
            None => MIN_CORRELATION_IF_CALM,
        };
        (is_clear || reaches((WEAK_DEVIATIONS, WEAK_SHARE)) && coincidence >= Some(correlation))
            .then_some(shift)
    }
}

/// A group that has changed.
#[derive(Clone)]
pub(crate) struct Finding {
    pub(crate) group: Group,
    pub(crate) measure: Measure,
    pub(crate) curve: Curve,
    pub(crate) shift: Shift,
    /// Whether a counter with outcomes has only had more or fewer events.
    pub(crate) is_of_traffic: bool,
}

/// Returns the changes of a family, the strongest first.
pub(crate) fn find_changes_in_family(
    family: &Family<'_>,
    criteria: Criteria<'_>,
    budget: &QueryBudget,
) -> Result<Vec<Finding>, Failure> {
    let new_search = |measure: &Measure| Search {
        family,
        criteria,
        budget,
        measure: *measure,
        explained: vec![[Effect::default(); 4]; family.members.len()],
        findings: Vec::new(),
        deferred: Vec::new(),
    };
    let mut searches = Vec::from_iter(family.measures().iter().map(new_search));
    for group in groups_to_test(family) {
        let totals = family.totals(&group, criteria.grid);
        for search in &mut searches {
            search.examine(&group, totals.curve(search.measure));
        }
        // This also reports why a search has stopped narrowing.
        budget.check_cancellation_and_limits()?;
    }

    let mut lists = Vec::from_iter(searches.into_iter().map(Search::finish));
    if family.measures().contains(&Measure::Median) {
        // The measures of a histogram describe the same change. Percentiles exaggerate one that
        // crosses a bucket's bound, so the mean is preferred.
        let strength = |list: &Vec<Finding>| match list.first() {
            Some(it) if it.measure == Measure::Mean => 1.5 * it.shift.strength(),
            Some(it) => it.shift.strength(),
            None => 0.0,
        };
        lists.sort_by(|a, b| strength(b).total_cmp(&strength(a)));
        lists.truncate(1);
    }
    Ok(lists.concat())
}

/// Splits `members` by their number in `numbers`.
fn split(members: &[usize], number: impl Fn(usize) -> usize) -> Vec<Vec<usize>> {
    let mut members = members.to_vec();
    members.sort_by_key(|member| number(*member));
    let parts = members.chunk_by(|a, b| number(*a) == number(*b));
    parts.map(<[usize]>::to_vec).collect()
}

fn split_group(group: &Group, dimension: &Dimension) -> Vec<Group> {
    let parts = split(&group.members, |member| dimension.values[member]);
    let is_per_replica = group.is_per_replica || dimension.is_of_replica;
    let to_group = |members| Group {
        members,
        is_per_replica,
    };
    parts.into_iter().map(to_group).collect()
}

/// Whether a part of [`split_group`] has the label. Its absence is no place, and sparse labels are
/// absent from nearly all series.
fn has_label(part: &Group, dimension: &Dimension) -> bool {
    Some(dimension.values[part.members[0]]) != dimension.absent
}

/// Returns the whole family, the members with each value of each label, those of each kind, and
/// each member alone, the largest groups first.
fn groups_to_test(family: &Family<'_>) -> Vec<Group> {
    let whole = Group {
        members: (0..family.members.len()).collect(),
        is_per_replica: false,
    };
    let kinds = split(&whole.members, |member| family.members[member].kind);
    let mut groups = Vec::from_iter(kinds.into_iter().map(|members| Group {
        members,
        is_per_replica: false,
    }));
    for dimension in &family.dimensions {
        let parts = split_group(&whole, dimension).into_iter();
        groups.extend(parts.filter(|part| has_label(part, dimension)));
    }
    groups.extend(whole.members.iter().map(|member| Group {
        members: vec![*member],
        is_per_replica: family.replicas.len() > 1,
    }));
    groups.extend(Some(whole).filter(|it| !it.members.is_empty()));
    groups.sort_by(|a, b| {
        let by_size = b.members.len().cmp(&a.members.len());
        by_size.then_with(|| (a.is_per_replica, &a.members).cmp(&(b.is_per_replica, &b.members)))
    });
    groups.dedup_by(|a, b| a.members == b.members && a.is_per_replica == b.is_per_replica);
    groups
}

/// A fall explains no rise, and more traffic explains no larger share of errors.
fn slot(shift: &Shift, effect: Effect) -> usize {
    usize::from(shift.sign() > 0.0) + 2 * usize::from(effect.is_of_outcome)
}

/// The search of a family for the changes of one measure.
struct Search<'a> {
    family: &'a Family<'a>,
    criteria: Criteria<'a>,
    budget: &'a QueryBudget,
    measure: Measure,
    /// For each member, the largest effect of each [`slot`] that it is known to be part of.
    explained: Vec<[Effect; 4]>,
    findings: Vec<Finding>,
    /// Changes of an outcome that were found within a change of traffic. The whole outcome, which
    /// is tested later, may explain them.
    deferred: Vec<Finding>,
}

impl Search<'_> {
    fn curve_of(&self, group: &Group) -> Curve {
        (self.family.totals(group, self.criteria.grid)).curve(self.measure)
    }

    fn test(&self, group: &Group, curve: Curve) -> Option<Finding> {
        Some(Finding {
            shift: self.criteria.find_change(&curve, self.family.interval)?,
            group: group.clone(),
            measure: self.measure,
            curve,
            is_of_traffic: false,
        })
    }

    fn examine(&mut self, group: &Group, curve: Curve) {
        let Some(found) = self.test(group, curve) else {
            return;
        };
        if self.is_explained(&found) || self.have_peers_changed_too(&found) {
            return;
        }
        let has_outcome = self.own_effect(&found).is_of_outcome;
        for finding in self.narrow(found) {
            match !has_outcome && self.own_effect(&finding).is_of_outcome {
                true => self.deferred.push(finding),
                false => self.keep_if_new(finding),
            }
        }
    }

    fn keep_if_new(&mut self, finding: Finding) {
        if !self.is_explained(&finding) && !self.is_due_to_restart(&finding) {
            self.keep(finding);
        }
    }

    fn keep(&mut self, mut finding: Finding) {
        let effect = self.own_effect(&finding);
        finding.is_of_traffic = self.family.sources.is_some() && !effect.is_of_outcome;
        for member in &finding.group.members {
            let explained = &mut self.explained[*member][slot(&finding.shift, effect)];
            if effect.size() > explained.size() {
                *explained = effect;
            }
        }

        let mut dimensions = self.family.dimensions.iter();
        let by = dimensions.find(|it| Some(it.name.as_str()) == self.criteria.by);
        match by.map(|dimension| split_group(&finding.group, dimension)) {
            Some(parts) if parts.len() > 1 => {
                let changed = parts
                    .iter()
                    .filter_map(|it| self.test(it, self.curve_of(it)));
                let changed = Vec::from_iter(changed);
                self.findings.extend(changed);
            }
            _ => self.findings.push(finding),
        }
        if self.findings.len() > 2 * MAX_FINDINGS_BY_LABEL {
            self.keep_strongest();
        }
    }

    fn keep_strongest(&mut self) {
        (self.findings).sort_by(|a, b| b.shift.strength().total_cmp(&a.shift.strength()));
        self.findings.truncate(match self.criteria.by {
            None => MAX_FINDINGS,
            Some(_) => MAX_FINDINGS_BY_LABEL,
        });
    }

    fn finish(mut self) -> Vec<Finding> {
        for finding in std::mem::take(&mut self.deferred) {
            self.keep_if_new(finding);
        }
        self.keep_strongest();
        // A few more errors show in every route, but as few fewer successes only in a busy one.
        let sources = |it: &Finding| {
            self.family
                .sources_of(&it.group)
                .filter(|_| !it.is_of_traffic)
        };
        let rises = self.findings.iter().filter(|it| it.shift.sign() > 0.0);
        let rises = Vec::from_iter(rises.filter_map(sources));
        self.findings.retain(|finding| {
            let fallen = sources(finding).filter(|_| finding.shift.sign() < 0.0);
            fallen.is_none_or(|own| {
                !rises
                    .iter()
                    .any(|it| !it.is_subset(&own) && !it.is_disjoint(&own))
            })
        });
        self.findings
    }

    /// Returns how far a group moved in the steps of `shift`, or `None` if it had no values then.
    fn effect(&self, group: &Group, curve: &Curve, shift: &Shift) -> Option<Effect> {
        let (family, grid) = (self.family, self.criteria.grid);
        let is_distribution = family.measures().contains(&Measure::Mean);
        let effect = Effect::of(curve, group.members.len(), is_distribution, shift, grid)?;
        Some(match family.with_any_outcome(group) {
            Some(all) => effect.among(curve, &self.curve_of(&all), shift, grid),
            None => effect,
        })
    }

    fn own_effect(&self, finding: &Finding) -> Effect {
        (self.effect(&finding.group, &finding.curve, &finding.shift)).unwrap_or_default()
    }

    /// Returns whether `group` may have moved at least `factor` times as far as a finding, in its steps.
    fn has_moved(&self, group: &Group, factor: f64, finding: &Finding) -> Option<bool> {
        let effect = self.effect(group, &self.curve_of(group), &finding.shift)?;
        Some(effect.may_reach(factor, self.own_effect(finding)))
    }

    fn is_explained(&self, finding: &Finding) -> bool {
        let effect = self.own_effect(finding);
        let is_explained = |member: &usize| {
            let explained = self.explained[*member][slot(&finding.shift, effect)];
            explained.size() > 0.0 && explained.may_reach(1.0 / CONTRAST, effect)
        };
        finding.group.members.iter().all(is_explained)
    }

    /// Whether other replicas changed about as much. That is then a change of their kind, or only
    /// one in the number of replicas.
    fn have_peers_changed_too(&self, finding: &Finding) -> bool {
        let (family, Finding { group, shift, .. }) = (self.family, finding);
        if !group.is_per_replica {
            return false;
        }
        let own = family.replicas_in(group);
        let kinds = BTreeSet::from_iter(group.members.iter().map(|it| family.members[*it].kind));
        let is_peer = |replica: &usize| {
            family.replicas[*replica].is_alive[shift.steps.end - 1]
                && own.binary_search(replica).is_err()
        };
        let stride = (family.replicas.len() / (4 * MAX_PEERS)).max(1);
        let peers = (0..family.replicas.len()).step_by(stride).filter(is_peer);
        let members = peers.take(MAX_PEERS).flat_map(|peer| {
            let of_kind = move |kind: &usize| family.by_replica_and_kind.get(&(peer, *kind));
            kinds.iter().filter_map(of_kind).copied()
        });
        let peers = Group {
            members: members.collect(),
            is_per_replica: true,
        };
        self.has_moved(&peers, 0.5, finding) == Some(true)
    }

    /// Returns the parts of a finding that its change is confined to, or else the finding.
    fn narrow(&self, finding: Finding) -> Vec<Finding> {
        let size = |parts: &Vec<Finding>| {
            let members: usize = parts.iter().map(|part| part.group.members.len()).sum();
            (parts.len(), members)
        };
        let candidates = (self.family.dimensions.iter())
            .filter_map(|dimension| self.confine_to_values(&finding, dimension));
        match candidates.min_by_key(size) {
            Some(parts) => parts.into_iter().flat_map(|it| self.narrow(it)).collect(),
            None => vec![finding],
        }
    }

    /// Returns the few values of a label that have changed, if the others together have hardly.
    fn confine_to_values(&self, finding: &Finding, dimension: &Dimension) -> Option<Vec<Finding>> {
        let (shift, effect) = (&finding.shift, self.own_effect(finding));
        let parts = split_group(&finding.group, dimension);
        let mut rest = Group {
            members: Vec::new(),
            is_per_replica: parts.get(1)?.is_per_replica,
        };
        let mut changed = Vec::new();
        for part in parts {
            self.budget.check_cancellation_and_limits().ok()?;
            if !has_label(&part, dimension) {
                rest.members.extend(part.members);
                continue;
            }
            let curve = self.curve_of(&part);
            let is_affected =
                (self.effect(&part, &curve, shift)).is_some_and(|it| it.reaches(0.5, effect));
            let found = is_affected.then(|| self.test(&part, curve)).flatten();
            match found.filter(|found| found.shift.sign() == shift.sign()) {
                Some(_) if changed.len() == MAX_VALUES => return None,
                Some(found) => changed.push(found),
                None => rest.members.extend(part.members),
            }
        }
        // A replica that has gone was not spared.
        let is_there = |member: &usize| {
            let has_samples = &self.family.replica_of(*member).target.has_samples;
            has_samples[shift.steps.clone()].contains(&true)
        };
        rest.members.retain(is_there);
        if changed.is_empty() || rest.members.is_empty() {
            return None;
        }
        // Values that had no samples at that time do not show that the change spared them.
        (!self.has_moved(&rest, 1.0 / CONTRAST, finding)?).then_some(changed)
    }

    /// Whether a change is what processes do when they start: they hold less, and for some minutes
    /// take more time.
    fn is_due_to_restart(&self, finding: &Finding) -> bool {
        let (family, grid, shift) = (self.family, self.criteria.grid, &finding.shift);
        let name = family.key.0.metric_name();
        let replicas = family.replicas_in(&finding.group);
        let targets = Vec::from_iter(replicas.iter().map(|it| family.replicas[*it].target));
        let is_quiet = self.criteria.signal_shift.is_none() && name != "up";
        let is_signal = !is_quiet && self.criteria.signal_metrics.contains(name);
        if self.measure == Measure::Value && shift.sign() < 0.0 && shift.after != 0.0 && !is_signal
        {
            let is_at_start = targets.iter().any(|it| it.is_warming_up(shift.onset, grid));
            let may_be_harmless = match grows_with_age(name) {
                true => is_at_start || shift.onset <= grid.baseline_steps,
                false => is_at_start && is_quiet,
            };
            if may_be_harmless && self.is_confined_to_young_processes(finding) {
                return true;
            }
        }
        is_quiet && shift.is_warm_up(&targets, grid)
    }

    fn is_confined_to_young_processes(&self, finding: &Finding) -> bool {
        let recent = self.criteria.grid.baseline_steps / 2..finding.shift.steps.end;
        let is_old = |member: &usize| {
            let starts = &self.family.replica_of(*member).target.starts;
            !starts.iter().any(|start| recent.contains(start))
        };
        let members = finding.group.members.iter().copied();
        let old = Group {
            members: members.filter(is_old).collect(),
            is_per_replica: true,
        };
        old.members.len() < finding.group.members.len()
            && self.has_moved(&old, 0.5, finding) != Some(true)
    }
}

/// Whether a gauge of this name measures what a process accumulates.
fn grows_with_age(name: &str) -> bool {
    let resources = [
        "memory",
        "memstats",
        "heap",
        "rss",
        "gc",
        "uptime",
        "goroutines",
        "threads",
        "fds",
        "samples",
    ];
    let has_word = |words: &[&str]| name.split(['_', '.']).any(|word| words.contains(&word));
    has_word(&resources) && !has_word(&["free", "available", "max", "limit", "config"])
}
