//! Chooses, for each step of a pushed-down aggregation, the replica of a pair whose result is used.
//!
//! A sum does not show what it lacks. So each replica also reports how many scrapes and series of each target went into it,
//! and a replica is used only at the steps at which it has what the others have.

use std::collections::BTreeMap;
use std::ops::Range;

use engine::distribute::GroupValues;
use model::Labels;

/// What a replica has of one target at one step.
#[derive(Clone, Copy, Default)]
struct TargetCoverage {
    /// The most samples that a series has in the window.
    scrapes: u32,
    series: u32,
}

/// What a replica lacks at one step, compared with the others. Less is better, and series weigh more.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Deficit {
    series: u64,
    /// At most one for each target.
    scrapes: u64,
}

/// What one replica has, by target and step.
#[derive(Default)]
pub(super) struct Coverage(BTreeMap<Labels, Vec<TargetCoverage>>);

impl Coverage {
    /// Adds a target's scrapes, which are the `values`, and its series, which are the `members`.
    pub(super) fn add(&mut self, target: GroupValues) {
        let steps = self.0.entry(target.labels).or_default();
        steps.resize(target.values.len(), TargetCoverage::default());
        for ((step, scrapes), series) in steps.iter_mut().zip(target.values).zip(target.members) {
            step.scrapes = step.scrapes.max(scrapes.unwrap_or(0.0) as u32);
            step.series = step.series.saturating_add(series);
        }
    }

    /// For each step, what this replica lacks; `None` where it has certainly missed scrapes that other `replicas` have.
    fn deficits(&self, replicas: &[&Self], steps: usize) -> Vec<Option<Deficit>> {
        let mut deficits = vec![Some(Deficit::default()); steps];
        for (target, others) in replicas.iter().flat_map(|replica| &replica.0) {
            let own = self.0.get(target);
            for (step, other) in others.iter().enumerate() {
                let own = own.map(|own| own[step]).unwrap_or_default();

                let series = u64::from(other.series.saturating_sub(own.series));
                let scrapes = u64::from(other.scrapes.saturating_sub(own.scrapes));

                // Replicas scrape at different times, so a window can hold one sample more.
                deficits[step] = deficits[step]
                    .filter(|_| scrapes <= 1)
                    .map(|sum| Deficit { series: sum.series + series, scrapes: sum.scrapes + scrapes });
            }
        }
        deficits
    }
}

/// The position of the replica to use at each step; `None` where each lacks something that another has.
pub(super) fn choose_replicas(replicas: &[&Coverage], steps: usize) -> Vec<Option<usize>> {
    let deficits: Vec<_> = replicas.iter().map(|replica| replica.deficits(replicas, steps)).collect();

    // Series begin and end up to one scrape apart on the replicas. A graph accepts that, since with frequent churn it would
    // need all raw series. An instant query, as of an alert, does not.
    let tolerated = if steps > 1 { u64::MAX } else { 0 };

    let mut current = 0;
    let choose = |step: usize| {
        let candidates = deficits.iter().enumerate().filter_map(|(replica, deficits)| {
            let deficit = deficits[step].filter(|deficit| deficit.series <= tolerated)?;
            Some((deficit, replica != current, replica))
        });
        (_, _, current) = candidates.min()?;
        Some(current)
    };
    (0..steps).map(choose).collect()
}

/// The runs of steps for which no replica was chosen.
pub(super) fn undecided_runs(choices: &[Option<usize>]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for step in (0..choices.len()).filter(|step| choices[*step].is_none()) {
        match runs.last_mut() {
            Some(run) if run.end == step => run.end += 1,
            _ => runs.push(step..step + 1),
        }
    }
    runs
}

/// `group` at the steps for which `replica` was chosen; `None` if nothing remains.
pub(super) fn restrict_to_chosen(
    mut group: GroupValues,
    replica: usize,
    choices: &[Option<usize>],
) -> Option<GroupValues> {
    for step in (0..choices.len()).filter(|step| choices[*step] != Some(replica)) {
        group.values[step] = None;
        group.members[step] = 0;
    }
    let has_values = group.values.iter().any(Option::is_some) || group.members.iter().any(|count| *count > 0);
    has_values.then_some(group)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Targets with their scrapes and series at each step.
    fn coverage(targets: &[&[(u32, u32)]]) -> Coverage {
        let mut coverage = Coverage::default();
        for (number, steps) in targets.iter().enumerate() {
            coverage.add(GroupValues {
                labels: Labels::from_pairs([("instance", number.to_string())]).unwrap(),
                values: steps.iter().map(|(scrapes, _)| Some(f64::from(*scrapes))).collect(),
                members: steps.iter().map(|(_, series)| *series).collect(),
            });
        }
        coverage
    }

    #[test]
    fn a_replica_is_followed_until_it_lacks_something() {
        let a = coverage(&[&[(8, 5), (7, 5), (8, 5), (8, 5), (8, 4)]]);
        let b = coverage(&[&[(8, 5), (8, 5), (8, 5), (0, 0), (8, 5)]]);
        assert_eq!(choose_replicas(&[&a, &b], 5), [0, 1, 1, 0, 1].map(Some));
    }

    #[test]
    fn no_replica_is_used_where_each_misses_another_target() {
        let a = coverage(&[&[(8, 5); 4], &[(8, 5), (0, 0), (3, 5), (8, 5)]]);
        let b = coverage(&[&[(8, 5), (0, 0), (3, 5), (8, 5)], &[(8, 5); 4]]);
        let choices = choose_replicas(&[&a, &b], 4);
        assert_eq!(choices, [Some(0), None, None, Some(0)]);
        assert_eq!(undecided_runs(&choices), Vec::from_iter(Some(1..3)));
    }

    #[test]
    fn an_instant_query_accepts_no_missing_series() {
        let a = coverage(&[&[(8, 5)], &[(7, 0)]]);
        let b = coverage(&[&[(7, 0)], &[(8, 5)]]);
        assert_eq!(choose_replicas(&[&a, &b], 1), [None]);
    }
}
