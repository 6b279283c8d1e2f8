//! Aggregates a group of a family's members into one value per step.

use std::collections::BTreeSet;

use crate::family::{BUCKETS, COUNT, Family, FamilyType, SUM};
use crate::grid::Grid;
use crate::report::Measure;
use crate::shift::{Curve, Resolution};

/// A step with fewer observations says nothing about a mean or a percentile.
const MIN_OBSERVATIONS: f64 = 3.0;

/// Some members of a family.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) members: Vec<usize>,
    /// Whether the group has only some replicas. Which ones exist varies, so its rate is then their
    /// average instead of their sum, and new ones have the baseline of their peers.
    pub(crate) is_per_replica: bool,
}

/// The sums over a group's members in each step.
pub(crate) struct Totals<'f> {
    family: &'f Family<'f>,
    grid: &'f Grid,
    is_per_replica: bool,
    /// The steps of each column, one column after the other.
    sums: Vec<f32>,
    /// How many members have a value.
    members: Vec<f32>,
    /// How many of the members' replicas exist, if the group has only some.
    replicas: Vec<f32>,
}

impl Family<'_> {
    pub(crate) fn measures(&self) -> &'static [Measure] {
        match self.family_type() {
            FamilyType::Gauge => &[Measure::Value, Measure::Presence],
            FamilyType::Counter | FamilyType::NativeCount => &[Measure::Rate],
            _ if self.buckets.is_empty() => &[Measure::Mean],
            _ => &[Measure::Mean, Measure::P95, Measure::Median],
        }
    }

    /// Returns the distinct replicas of a group.
    pub(crate) fn replicas_in(&self, group: &Group) -> Vec<usize> {
        let mut replicas = Vec::from_iter(group.members.iter().map(|it| self.members[*it].replica));
        replicas.sort_unstable();
        replicas.dedup();
        replicas
    }

    /// Returns the numbers of a group's series without their outcome, if they have one.
    pub(crate) fn sources_of(&self, group: &Group) -> Option<BTreeSet<usize>> {
        let (numbers, _) = self.sources.as_ref()?;
        Some(group.members.iter().map(|it| numbers[*it]).collect())
    }

    /// Returns the group with the other outcomes of its events, unless it has them all.
    pub(crate) fn with_any_outcome(&self, group: &Group) -> Option<Group> {
        let (sources, (_, members)) = (self.sources_of(group)?, self.sources.as_ref()?);
        let all = Vec::from_iter(sources.into_iter().flat_map(|it| &members[it]).copied());
        (all.len() > group.members.len()).then_some(Group {
            members: all,
            is_per_replica: group.is_per_replica,
        })
    }

    pub(crate) fn totals<'f>(&'f self, group: &Group, grid: &'f Grid) -> Totals<'f> {
        let steps = grid.len();
        let columns = match self.measures()[0] {
            Measure::Mean => BUCKETS + self.buckets.len(),
            _ => 1,
        };
        let mut totals = Totals {
            family: self,
            grid,
            is_per_replica: group.is_per_replica,
            sums: vec![0.0; columns * steps],
            members: vec![0.0; steps],
            replicas: vec![0.0; steps],
        };
        for &position in &group.members {
            let from = match group.is_per_replica {
                true => 0,
                false => self.replica_of(position).born_at,
            };
            for (column, values) in &self.members[position].columns {
                let sums = &mut totals.sums[column * steps..][from..steps];
                for (sum, value) in std::iter::zip(sums, &values[from..]) {
                    *sum += if value.is_nan() { 0.0 } else { *value };
                }
                if *column == SUM {
                    let counts = std::iter::zip(&mut totals.members[from..], &values[from..]);
                    counts.for_each(|(count, value)| *count += f32::from(!value.is_nan()));
                }
            }
        }
        if group.is_per_replica {
            for replica in self.replicas_in(group) {
                let counts = std::iter::zip(&mut totals.replicas, &self.replicas[replica].is_alive);
                counts.for_each(|(count, is_alive)| *count += f32::from(*is_alive));
            }
        }
        totals
    }
}

impl Totals<'_> {
    pub(crate) fn curve(&self, measure: Measure) -> Curve {
        let steps = 0..self.grid.len();
        let values = match measure {
            Measure::Value => Vec::from_iter(steps.map(|step| self.average(step))),
            Measure::Presence => Vec::from_iter(steps.map(|step| self.presence(step))),
            Measure::Rate => Vec::from_iter(steps.map(|step| self.rate(step))),
            Measure::Mean => Vec::from_iter(steps.map(|step| self.mean(step))),
            Measure::P95 => Vec::from_iter(steps.map(|step| self.quantile(0.95, step))),
            Measure::Median => Vec::from_iter(steps.map(|step| self.quantile(0.5, step))),
        };
        let resolution = match measure {
            Measure::Rate if self.family.counts_events => {
                let replicas = self.replicas.iter().copied().fold(1.0, f32::max);
                Resolution::Events(f64::from(replicas))
            }
            Measure::P95 | Measure::Median => Resolution::Buckets,
            _ => Resolution::Exact,
        };
        Curve { values, resolution }
    }

    fn sum(&self, column: usize, step: usize) -> f64 {
        f64::from(self.sums[column * self.grid.len() + step])
    }

    fn average(&self, step: usize) -> f64 {
        self.sum(SUM, step) / f64::from(self.members[step])
    }

    fn presence(&self, step: usize) -> f64 {
        let is_known = match self.is_per_replica {
            true => self.replicas[step] > 0.0,
            false => self.family.service.is_observed[step],
        };
        match self.members[step] > 0.0 {
            true => 1.0,
            false if is_known => 0.0,
            false => f64::NAN,
        }
    }

    fn rate(&self, step: usize) -> f64 {
        match self.is_per_replica {
            true if self.members[step] == 0.0 => f64::NAN,
            true => self.sum(SUM, step) / f64::from(self.replicas[step].max(1.0)),
            false if self.presence(step).is_nan() => f64::NAN,
            false => self.sum(SUM, step),
        }
    }

    fn is_enough(&self, rate: f64) -> bool {
        // A step may be shorter than the time between samples.
        rate * self.grid.step.max(self.family.interval) as f64 / 1000.0 >= MIN_OBSERVATIONS
    }

    fn mean(&self, step: usize) -> f64 {
        let count = self.sum(COUNT, step);
        match self.members[step] > 0.0 && self.is_enough(count) {
            true => self.sum(SUM, step) / count,
            false => f64::NAN,
        }
    }

    /// Interpolates as `histogram_quantile` does for classic histograms.
    fn quantile(&self, quantile: f64, step: usize) -> f64 {
        let rates = (0..self.family.buckets.len()).map(|bucket| self.sum(BUCKETS + bucket, step));
        let total: f64 = rates.clone().sum();
        if !self.is_enough(total) {
            return f64::NAN;
        }
        let mut rank = quantile * total;
        for (rate, &(upper, lower)) in rates.zip(&self.family.buckets) {
            if rank <= rate {
                let width = if upper.is_finite() {
                    upper - lower
                } else {
                    0.0
                };
                return lower + width * rank / rate;
            }
            rank -= rate;
        }
        f64::NAN
    }
}
