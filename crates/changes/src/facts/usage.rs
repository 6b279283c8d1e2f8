//! Who has begun to use more: the requests of a service, and the workloads on a strained node.

use std::collections::{BTreeMap, BTreeSet};

use super::Statement;
use super::objects::CONTAINER_MEMORY;
use super::words::{number, quantity};
use crate::entity::{Directory, Entity, Field, SURROUNDINGS};
use crate::locate::{CLEAR_SHARE, Criteria};
use crate::report::{FactKind, Relation};
use crate::resample::Part;
use crate::shift::{Curve, Resolution, Shift};
use crate::subject::Subject;
use crate::table::{Row, Table};

const CONTAINER_CPU: &str = "container_cpu_usage_seconds_total";

/// The sum of some rows in each step, or NaN if none has a value.
struct Sum(Vec<f64>);

impl Sum {
    fn add<K: Ord>(sums: &mut BTreeMap<K, Self>, key: K, row: &Row) {
        let sum = sums.entry(key);
        let sum = sum.or_insert_with(|| Self(vec![f64::NAN; row.values.len()]));
        for (sum, value) in std::iter::zip(&mut sum.0, &row.values).filter(|it| !it.1.is_nan()) {
            *sum = f64::from(*value) + if sum.is_nan() { 0.0 } else { *sum };
        }
    }

    fn rise(self, criteria: Criteria<'_>) -> Option<Shift> {
        let curve = Curve {
            values: self.0,
            resolution: Resolution::Exact,
        };
        let shift = criteria.find_change(&curve, 0)?;
        (shift.sign() > 0.0 && shift.share() >= CLEAR_SHARE).then_some(shift)
    }
}

/// Whether a counter of this name counts the requests that its target serves.
fn counts_served_requests(name: &str) -> bool {
    let has = |words: &[&str]| name.split(['_', '.']).any(|word| words.contains(&word));
    let others = [
        "client", "outgoing", "outbound", "egress", "upstream", "promhttp", "errors", "failed",
        "failures", "retries", "sum", "bucket", "size", "bytes",
    ];
    has(&["request", "requests", "handled"])
        && !has(&others)
        && !name.ends_with("seconds_total")
        && !name.contains(':')
}

fn statement(shift: &Shift, criteria: Criteria<'_>, text: String) -> Statement {
    let last = criteria.grid.time(shift.steps.end - 1);
    Statement {
        last,
        until: shift.is_over.then_some(last),
        is_lasting: true,
        ..Statement::event(FactKind::Load, criteria.grid.time(shift.onset), text)
    }
}

/// Returns the rises in the requests of the subject and its dependencies.
pub(super) fn traffic(
    table: &Table,
    subject: &Subject,
    directory: &Directory,
    criteria: Criteria<'_>,
) -> Vec<(Entity, Statement)> {
    // A service may count its requests several times, and the largest count has them all.
    let mut largest: BTreeMap<Entity, (f64, Sum)> = BTreeMap::new();
    let is_served = |row: &&Row| {
        let is_count = row.is_counter && matches!(row.part, Part::Whole | Part::Count);
        is_count && row.labels.get("reporter") != Some("source")
    };
    let counters = (table.metrics.iter()).filter(|(name, _)| counts_served_requests(name));
    for (_, metric) in counters {
        let mut sums = BTreeMap::new();
        for row in metric.rows.iter().filter(is_served) {
            let entity = directory.entity_of(&row.labels);
            if matches!(
                subject.relation_of(&entity),
                Relation::Own | Relation::Dependency
            ) {
                Sum::add(&mut sums, entity.without(&[Field::Pod, Field::Node]), row);
            }
        }
        for (entity, sum) in sums {
            let total = sum.0.iter().filter(|it| !it.is_nan()).sum();
            if largest.get(&entity).is_none_or(|it| it.0 < total) {
                largest.insert(entity, (total, sum));
            }
        }
    }
    let describe = |(entity, (_, sum)): (Entity, (f64, Sum))| {
        let shift = sum.rise(criteria)?;
        let [before, after] = [shift.before, shift.after].map(number);
        let text = format!("requests rose from {before}/s to {after}/s");
        Some((entity, statement(&shift, criteria, text)))
    };
    largest.into_iter().filter_map(describe).collect()
}

/// Returns for each of `nodes` the workloads that have taken a large part of its memory or CPU.
pub(super) fn consumers(
    table: &Table,
    nodes: &BTreeSet<String>,
    directory: &Directory,
    criteria: Criteria<'_>,
) -> Vec<(Entity, Statement)> {
    let mut found = Vec::new();
    for (metric, resource) in [(CONTAINER_MEMORY, "memory"), (CONTAINER_CPU, "CPU")] {
        let (mut totals, mut parts) = (BTreeMap::new(), BTreeMap::new());
        let rows = table.metrics.get(metric).filter(|_| !nodes.is_empty());
        // cAdvisor also has a series for each whole pod.
        let is_container = |row: &&Row| row.labels.get("container").is_some_and(|it| it != "POD");
        for row in rows
            .into_iter()
            .flat_map(|it| &it.rows)
            .filter(is_container)
        {
            let entity = directory.entity_of(&row.labels);
            if nodes.contains(entity.get(Field::Node)) {
                let place = Entity::from_labels(&row.labels, &SURROUNDINGS);
                let node = place.with(Field::Node, entity.get(Field::Node));
                Sum::add(
                    &mut parts,
                    (node.clone(), entity.without(&[Field::Pod])),
                    row,
                );
                Sum::add(&mut totals, node, row);
            }
        }
        for ((node, workload), mut sum) in parts {
            let total = &totals[&node].0;
            for (value, total) in std::iter::zip(&mut sum.0, total).filter(|it| it.0.is_nan()) {
                *value = 0.0 * total;
            }
            let is_large = |shift: &Shift| {
                let peak = total[shift.steps.clone()]
                    .iter()
                    .copied()
                    .fold(0.0, f64::max);
                shift.after - shift.before >= CLEAR_SHARE * peak
            };
            if let Some(shift) = sum.rise(criteria).filter(is_large) {
                let [before, after] = [shift.before, shift.after].map(|it| quantity(resource, it));
                let [namespace, name] =
                    [Field::Namespace, Field::Workload].map(|it| workload.get(it));
                let text =
                    format!("{resource} use of {namespace}/{name} rose from {before} to {after}");
                found.push((node, statement(&shift, criteria, text)));
            }
        }
    }
    found
}
