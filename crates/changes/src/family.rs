//! Groups the series of one metric and service, and finds the labels in which they differ.
//!
//! Some labels say which replica has a series, such as `instance`, `pod` and `zone`. The others say
//! what kind of series it is, such as `route` and `status`. Replicas come and go, so a new one gets
//! the baseline of its peers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use model::{Labels, METRIC_NAME, TYPE_LABEL, UNIT_LABEL};

use crate::entity::{Directory, Entity, is_service_label};
use crate::grid::Grid;
use crate::resample::Part;
use crate::table::{Metric, Row, base_name};
use crate::targets::{Service, Target, Targets, VERSION_LABEL, service_of, target_of};

/// Series that differ in these labels are no peers, in addition to those of different services.
const SEPARATING_LABELS: [&str; 4] = ["container", "deployment", "quantile", "le"];
/// For how many steps a new replica takes the baseline of one peer before that of the next.
const STEPS_PER_PEER: usize = 10;
/// Of more labels, those that the fewest series have are not searched one by one.
const MAX_LABELS: usize = 40;
/// The positions of a distribution's sum, count and first bucket among its columns.
pub(crate) const SUM: usize = 0;
pub(crate) const COUNT: usize = 1;
pub(crate) const BUCKETS: usize = 2;

/// Whether a label of this name tells replicas apart.
fn names_replica(name: &str) -> bool {
    let words = [
        "instance",
        "pod",
        "replicaset",
        "uid",
        "pid",
        "version",
        "revision",
        "image",
        "commit",
    ];
    let name = name.strip_suffix("_name").unwrap_or(name);
    let name = name.strip_suffix("_id").unwrap_or(name);
    words.contains(&name.rsplit(['_', '.']).next().unwrap_or(name))
}

/// Whether a label of this name says how a request or another event has ended.
fn names_outcome(name: &str) -> bool {
    let words = [
        "code",
        "status",
        "result",
        "outcome",
        "error",
        "exception",
        "success",
    ];
    name.split(['_', '.']).any(|word| words.contains(&word))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FamilyType {
    Gauge,
    Counter,
    /// A classic histogram, or the sum and count of a summary.
    Distribution,
    NativeDistribution,
    /// The count of a native histogram.
    NativeCount,
}

impl FamilyType {
    pub(crate) fn is_counter(self) -> bool {
        matches!(self, Self::Counter | Self::NativeCount)
    }

    /// Returns what follows the family's name in the names of its stored series.
    pub(crate) fn suffixes(self) -> &'static [&'static str] {
        match self {
            Self::Distribution => &["_sum", "_count", "_bucket"],
            _ => &[""],
        }
    }
}

/// What identifies a family: its metric name and the labels of its service, its type, and what other
/// series say about its workload and environment.
pub(crate) type FamilyKey = (Labels, FamilyType, Entity);

/// One series of a family, or all series of one histogram.
pub(crate) struct Member {
    pub(crate) labels: Labels,
    /// The values of each column. Gauges and counters have only column 0.
    pub(crate) columns: Vec<(usize, Box<[f32]>)>,
    /// The steps from the first to the last with a sample.
    pub(crate) sampled: std::ops::Range<usize>,
    pub(crate) replica: usize,
    pub(crate) kind: usize,
}

/// A label that has several values in a family.
pub(crate) struct Dimension {
    pub(crate) name: String,
    pub(crate) is_of_replica: bool,
    /// The number of each member's value.
    pub(crate) values: Vec<usize>,
    /// The number of the members without the label, if there are any.
    pub(crate) absent: Option<usize>,
}

pub(crate) struct Replica<'t> {
    pub(crate) target: &'t Target,
    /// For each step, whether the replica existed, or has the values of a peer.
    pub(crate) is_alive: Vec<bool>,
    /// The step from which its values are its own.
    pub(crate) born_at: usize,
}

pub(crate) struct Family<'t> {
    pub(crate) key: FamilyKey,
    pub(crate) service: &'t Service,
    /// They are sorted by labels.
    pub(crate) members: Vec<Member>,
    pub(crate) dimensions: Vec<Dimension>,
    pub(crate) replicas: Vec<Replica<'t>>,
    pub(crate) by_replica_and_kind: HashMap<(usize, usize), usize>,
    /// For each member of a counter with outcomes, a number that those share which differ only in
    /// their outcome. And for each such number, its members.
    pub(crate) sources: Option<(Vec<usize>, Vec<Vec<usize>>)>,
    /// The upper and lower bound of each bucket, in ascending order.
    pub(crate) buckets: Vec<(f64, f64)>,
    pub(crate) counts_events: bool,
    /// The usual time between samples in ms.
    pub(crate) interval: i64,
}

/// Sorts the rows of all metrics into families. The count of a histogram is also a counter.
pub(crate) fn group_rows(
    metrics: BTreeMap<String, Metric>,
    directory: &Directory,
) -> BTreeMap<FamilyKey, Vec<Row>> {
    let mut families: BTreeMap<FamilyKey, Vec<Row>> = BTreeMap::new();
    let mut add = |row: Row, family_type| {
        let key = row.labels.filter_labels_by_name(|name| {
            name == METRIC_NAME || is_service_label(name) || SEPARATING_LABELS.contains(&name)
        });
        let peers = directory.peer_group_of(&row.labels);
        families
            .entry((key, family_type, peers))
            .or_default()
            .push(row);
    };
    for (name, metric) in metrics {
        for row in metric.rows {
            let (family_type, counter_type) = match row.part {
                Part::Whole => (FamilyType::Distribution, FamilyType::Counter),
                _ => (FamilyType::NativeDistribution, FamilyType::NativeCount),
            };
            match part_of_distribution(&name, &row) {
                None if row.is_counter => add(row, FamilyType::Counter),
                None => add(row, FamilyType::Gauge),
                Some((labels, part)) => {
                    if part == Part::Count {
                        let counter = Row {
                            labels: row.labels.clone(),
                            part: Part::Whole,
                            values: row.values.clone(),
                            resets: Vec::new(),
                            ..row
                        };
                        add(counter, counter_type);
                    }
                    add(
                        Row {
                            labels,
                            part,
                            ..row
                        },
                        family_type,
                    );
                }
            }
        }
    }
    families
}

/// Returns the labels of the histogram or summary that a row belongs to, and its part. The lower
/// bound of a classic bucket is not known yet.
fn part_of_distribution(name: &str, row: &Row) -> Option<(Labels, Part)> {
    if row.part != Part::Whole {
        return Some((row.labels.clone(), row.part));
    }
    let base = base_name(name);
    let part = match &name[base.len()..] {
        _ if !row.is_counter => return None,
        "_sum" => Part::Sum,
        "_count" => Part::Count,
        "_bucket" => {
            let upper: f64 = row.labels.get("le")?.parse().ok()?;
            let upper = Some(upper).filter(|bound| !bound.is_nan())?;
            Part::Bucket { upper, lower: 0.0 }
        }
        _ => return None,
    };
    let labels = (row.labels).filter_labels_by_name(|name| !matches!(name, "le" | UNIT_LABEL));
    Some((labels.with_label(METRIC_NAME, base), part))
}

/// Numbers the distinct items in the order in which they first occur.
fn number_items<T: Hash + Eq>(items: impl Iterator<Item = T>) -> Vec<usize> {
    let mut numbers = HashMap::new();
    let number = |item| {
        let next = numbers.len();
        *numbers.entry(item).or_insert(next)
    };
    items.map(number).collect()
}

/// Numbers the distinct combinations of values of `dimensions`.
fn number_combinations<'d>(
    members: usize,
    dimensions: impl Iterator<Item = &'d Dimension>,
) -> Vec<usize> {
    dimensions.fold(vec![0; members], |numbers, dimension| {
        number_items(std::iter::zip(numbers, &dimension.values))
    })
}

impl<'t> Family<'t> {
    /// With `has_lost_targets`, the series of a target that nothing has replaced count as vanished.
    pub(crate) fn new(
        key: FamilyKey,
        mut rows: Vec<Row>,
        targets: &'t Targets,
        grid: &Grid,
        has_lost_targets: bool,
    ) -> Self {
        rows.sort_by(|a, b| {
            let by_part = a.part.partial_cmp(&b.part);
            (a.labels.cmp(&b.labels)).then(by_part.unwrap_or(std::cmp::Ordering::Equal))
        });
        if key.1 == FamilyType::Distribution {
            (rows.chunk_by_mut(|a, b| a.labels == b.labels)).for_each(separate_classic_buckets);
        }
        let mut intervals = Vec::from_iter(rows.iter().map(|row| row.interval));
        let mut family = Self {
            service: &targets.services[&service_of(&key.0)],
            key,
            members: Vec::new(),
            dimensions: Vec::new(),
            replicas: Vec::new(),
            by_replica_and_kind: HashMap::new(),
            sources: None,
            buckets: distinct_buckets(&rows),
            counts_events: rows.iter().all(|row| row.counts_events),
            interval: *intervals.select_nth_unstable(rows.len() / 2).1,
        };
        rows.into_iter().for_each(|row| family.add_row(row));
        family.find_dimensions(grid);
        family.find_replicas(targets, has_lost_targets);
        family.fill_absent_counters();
        family.lend_baselines(grid);
        family.find_sources();
        family.add_version_dimension();
        family
    }

    pub(crate) fn family_type(&self) -> FamilyType {
        self.key.1
    }

    pub(crate) fn replica_of(&self, member: usize) -> &Replica<'t> {
        &self.replicas[self.members[member].replica]
    }

    fn add_row(&mut self, row: Row) {
        let column = match row.part {
            Part::Whole | Part::Sum => SUM,
            Part::Count => COUNT,
            Part::Bucket { upper, lower } => {
                BUCKETS + (self.buckets).partition_point(|bucket| *bucket < (upper, lower))
            }
        };
        let first = row.values.iter().position(|value| !value.is_nan());
        let last = row.values.iter().rposition(|value| !value.is_nan());
        let Some(sampled) = first.zip(last).map(|(first, last)| first..last + 1) else {
            return;
        };
        match (self.members.last_mut()).filter(|member| member.labels == row.labels) {
            Some(member) => member.columns.push((column, row.values)),
            None => self.members.push(Member {
                labels: row.labels,
                columns: vec![(column, row.values)],
                sampled,
                replica: 0,
                kind: 0,
            }),
        }
    }

    fn find_dimensions(&mut self, grid: &Grid) {
        let count = self.members.len();
        let mut frequencies: BTreeMap<&str, usize> = BTreeMap::new();
        for (name, _) in self.members.iter().flat_map(|it| it.labels.iter()) {
            *frequencies.entry(name).or_default() += 1;
        }
        let mut names = Vec::from_iter(frequencies);
        names.sort_by_key(|(name, frequency)| (!names_replica(name), Reverse(*frequency)));
        let names = names.into_iter().take(MAX_LABELS);
        let mut values_by_name =
            BTreeMap::from_iter(names.map(|(name, _)| (name, vec![""; count])));
        for (position, member) in self.members.iter().enumerate() {
            for (name, value) in member.labels.iter() {
                if let Some(values) = values_by_name.get_mut(name) {
                    values[position] = value;
                }
            }
        }
        values_by_name.retain(|name, values| {
            *name != TYPE_LABEL && values.iter().any(|value| *value != values[0])
        });
        let mut dimensions = Vec::from_iter(values_by_name.into_iter().map(|(name, values)| {
            let first_without = values.iter().position(|value| value.is_empty());
            let values = number_items(values.into_iter());
            Dimension {
                absent: first_without.map(|member| values[member]),
                name: name.to_owned(),
                is_of_replica: names_replica(name) || self.has_short_lived_values(&values, grid),
                values,
            }
        }));

        // A label that is the same for all series of each replica, such as `zone`, belongs to it.
        let replicas = number_combinations(count, dimensions.iter().filter(|it| it.is_of_replica));
        for dimension in &mut dimensions {
            let combined = number_items(std::iter::zip(&replicas, &dimension.values));
            dimension.is_of_replica |= combined == replicas;
        }
        let kinds = number_combinations(count, dimensions.iter().filter(|it| !it.is_of_replica));
        for (position, member) in self.members.iter_mut().enumerate() {
            (member.replica, member.kind) = (replicas[position], kinds[position]);
            (self.by_replica_and_kind).insert((member.replica, member.kind), position);
        }
        self.dimensions = dimensions;
    }

    /// Whether values of a label came and went during the baseline, as the names of batch jobs do.
    fn has_short_lived_values(&self, values: &[usize], grid: &Grid) -> bool {
        let mut lives = vec![(usize::MAX, 0); values.iter().max().map_or(0, |last| last + 1)];
        for (member, value) in std::iter::zip(&self.members, values) {
            let (start, end) = &mut lives[*value];
            (*start, *end) = (
                member.sampled.start.min(*start),
                member.sampled.end.max(*end),
            );
        }
        let within = grid.baseline_steps / 10 + 1..grid.baseline_steps;
        let began = lives.iter().filter(|life| within.contains(&life.0)).count();
        let ended = lives.iter().filter(|life| within.contains(&life.1)).count();
        began >= 2 && ended >= 2 && 10 * began.min(ended) >= lives.len()
    }

    fn find_replicas(&mut self, targets: &'t Targets, has_lost_targets: bool) {
        let mut lives: Vec<(Labels, std::ops::Range<usize>)> = Vec::new();
        for member in &self.members {
            match lives.get_mut(member.replica) {
                Some((_, life)) => {
                    *life = life.start.min(member.sampled.start)..life.end.max(member.sampled.end);
                }
                None => lives.push((target_of(&member.labels), member.sampled.clone())),
            }
        }
        let mut replicas_by_target: HashMap<&Labels, usize> = HashMap::new();
        for (target, _) in &lives {
            *replicas_by_target.entry(target).or_default() += 1;
        }

        self.replicas = Vec::from_iter(lives.iter().map(|(labels, life)| {
            let target = &targets.targets[labels];
            let lost_at = target.lost_at.filter(|_| has_lost_targets);
            let is_whole_target = replicas_by_target[labels] == 1;
            let is_alive = Vec::from_iter(target.has_samples.iter().enumerate().map(
                |(step, has_samples)| match is_whole_target {
                    true => *has_samples || lost_at.is_some_and(|lost_at| step >= lost_at),
                    false => *has_samples && life.contains(&step),
                },
            ));
            let first_alive = is_alive.iter().position(|it| *it);
            Replica {
                target,
                born_at: first_alive.map_or(life.start, |first| first.min(life.start)),
                is_alive,
            }
        }));
    }

    /// Clients expose a counter only from its first event on.
    fn fill_absent_counters(&mut self) {
        if !self.family_type().is_counter() {
            return;
        }
        for member in &mut self.members {
            let is_alive = &self.replicas[member.replica].is_alive;
            let steps = member.columns[0].1.iter_mut().zip(is_alive).enumerate();
            for (step, (rate, is_alive)) in steps {
                // A rate begins and ends up to a step apart from the target's gauges.
                let is_absent = step + 1 < member.sampled.start || step > member.sampled.end;
                if *is_alive && is_absent {
                    *rate = 0.0;
                }
            }
        }
    }

    /// Gives each replica the values of its peers for the part of the baseline before it existed.
    /// The peers take turns, so that the differences between them count as noise.
    fn lend_baselines(&mut self, grid: &Grid) {
        let turns = (0..grid.baseline_steps).step_by(STEPS_PER_PEER);
        let turns = turns.map(|start| start..grid.baseline_steps.min(start + STEPS_PER_PEER));
        let lenders = Vec::from_iter(turns.enumerate().map(|(turn, steps)| {
            let has_all = |replica: &usize| {
                let is_alive = &self.replicas[*replica].is_alive[steps.clone()];
                is_alive.iter().all(|it| *it)
            };
            let candidates = Vec::from_iter((0..self.replicas.len()).filter(has_all));
            let lender = candidates.get(turn % candidates.len().max(1));
            (steps, lender.copied())
        }));

        let is_counter = self.family_type().is_counter();
        for borrower in 0..self.members.len() {
            let Member { replica, kind, .. } = self.members[borrower];
            let born_at = self.replicas[replica].born_at;
            for (steps, lender) in lenders.iter().take_while(|it| it.0.start < born_at) {
                let steps = steps.start..steps.end.min(born_at);
                let Some(lender) = lender else { continue };
                self.replicas[replica].is_alive[steps.clone()].fill(true);
                let lender = self.by_replica_and_kind.get(&(*lender, kind));
                match lender.map(|lender| self.members.get_disjoint_mut([*lender, borrower])) {
                    Some(Ok([lender, borrower])) => copy_steps(lender, borrower, steps),
                    _ if is_counter => self.members[borrower].columns[0].1[steps].fill(0.0),
                    _ => {}
                }
            }
        }
    }

    fn find_sources(&mut self) {
        let others = self.dimensions.iter().filter(|it| !names_outcome(&it.name));
        if self.family_type().is_counter() && others.clone().count() < self.dimensions.len() {
            let numbers = number_combinations(self.members.len(), others);
            let mut members = vec![Vec::new(); numbers.iter().max().map_or(0, |last| last + 1)];
            (numbers.iter().enumerate()).for_each(|(member, number)| members[*number].push(member));
            self.sources = Some((numbers, members));
        }
    }

    /// Lets a change be confined to a version that only an info metric names.
    fn add_version_dimension(&mut self) {
        let versions = (0..self.members.len()).map(|member| {
            let version = self.replica_of(member).target.version.as_ref();
            version.map(|(version, _)| version)
        });
        let values = number_items(versions);
        let has_label = self.dimensions.iter().any(|it| it.name == VERSION_LABEL);
        if !has_label && values.contains(&1) {
            self.dimensions.push(Dimension {
                name: VERSION_LABEL.to_owned(),
                is_of_replica: true,
                absent: None,
                values,
            });
        }
    }
}

fn copy_steps(from: &Member, to: &mut Member, steps: std::ops::Range<usize>) {
    for (column, values) in &from.columns {
        let position = to.columns.iter().position(|it| it.0 == *column);
        let position = position.unwrap_or_else(|| {
            (to.columns).push((*column, vec![f32::NAN; values.len()].into()));
            to.columns.len() - 1
        });
        to.columns[position].1[steps.clone()].copy_from_slice(&values[steps.clone()]);
    }
}

/// Subtracts from each bucket of one classic histogram the bucket below it, so that histograms with
/// different bounds can be added. The rows are sorted.
fn separate_classic_buckets(rows: &mut [Row]) {
    for position in (1..rows.len()).rev() {
        let (below, row) = rows.split_at_mut(position);
        let (below, row) = (&below[position - 1], &mut row[0]);
        if let (Part::Bucket { upper, .. }, Part::Bucket { lower, .. }) =
            (below.part, &mut row.part)
        {
            *lower = upper;
            for (rate, rate_below) in std::iter::zip(&mut row.values, &below.values) {
                *rate -= rate_below.max(0.0).min(*rate);
            }
        }
    }
}

fn distinct_buckets(rows: &[Row]) -> Vec<(f64, f64)> {
    let mut buckets = Vec::from_iter(rows.iter().filter_map(|row| match row.part {
        Part::Bucket { upper, lower } => Some((upper, lower)),
        _ => None,
    }));
    buckets.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1)));
    buckets.dedup();
    buckets
}
