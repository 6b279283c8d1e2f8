//! What is known without a guess: rollouts, scaling, terminations, and the states of pods and nodes.
//!
//! `objects.rs` reads the series of kube-state-metrics. `rollouts.rs`, `pods.rs` and `states.rs`
//! make statements about one workload, node or namespace, and `usage.rs` about load. This file
//! keeps those that concern the subject, and orders them.

mod objects;
mod pods;
mod rollouts;
mod states;
mod usage;
mod words;

use std::collections::{BTreeMap, BTreeSet};

use model::Failure;
use model::seam::QueryBudget;

pub(crate) use self::objects::Objects;
use self::objects::{History, Thing, WANTED_PODS};
use crate::entity::{Directory, Entity, Field};
use crate::grid::{Grid, LOOKBACK};
use crate::locate::Criteria;
use crate::report::{Fact, FactKind, MissingSource, Relation};
use crate::subject::Subject;
use crate::table::Table;
use crate::targets::DELIVERY_TIME;

/// The metrics without which a kind of fact is unknown.
const SOURCES: [(&[&str], &str); 8] = [
    (&["kube_pod_info"], "the nodes of pods"),
    (&["kube_pod_container_info"], "images"),
    (&["kube_pod_container_resource_limits"], "limits"),
    (
        &["kube_pod_container_status_restarts_total"],
        "terminations",
    ),
    (&["kube_pod_status_phase"], "pending pods"),
    (&["kube_pod_status_ready"], "readiness"),
    (&WANTED_PODS, "scaling"),
    (&["kube_node_status_condition"], "lost nodes"),
];

/// A fact, without what it is about.
struct Statement {
    kind: FactKind,
    text: String,
    time: Option<i64>,
    until: Option<i64>,
    /// The last time at which it held.
    last: i64,
    is_lasting: bool,
    /// Whether it says that something went wrong, and not only that something was done.
    is_failure: bool,
}

impl Statement {
    fn event(kind: FactKind, time: i64, text: String) -> Self {
        Self {
            kind,
            text,
            time: Some(time),
            until: None,
            last: time,
            is_lasting: false,
            is_failure: false,
        }
    }
}

/// The start of the period, and the first and the last sample of a cluster's kube-state-metrics.
#[derive(Clone, Copy)]
struct Times {
    start: i64,
    first: i64,
    last: i64,
}

impl Times {
    /// Returns the times of the exporters of one series.
    fn of(self, series: &History) -> Self {
        let (first, last) = series.observed;
        Self {
            first,
            last,
            ..self
        }
    }

    /// Returns the time of a first sample, unless nothing was observed before it.
    fn known_start(self, time: i64) -> Option<i64> {
        (time > self.first + DELIVERY_TIME).then_some(time)
    }

    /// Returns the time of a last sample, unless nothing was observed after it.
    fn known_end(self, time: i64) -> Option<i64> {
        (time < self.last - DELIVERY_TIME).then_some(time)
    }

    fn state(self, kind: FactKind, (start, end): (i64, i64), text: String) -> Statement {
        Statement {
            kind,
            text,
            time: self.known_start(start),
            until: self.known_end(end),
            last: end,
            is_lasting: true,
            is_failure: true,
        }
    }
}

/// What statements about pods need to know of their cluster.
struct Cluster<'t> {
    times: Times,
    /// When each lost node stopped being ready.
    lost: BTreeMap<&'t str, i64>,
    /// The most that any node has of each resource.
    largest: BTreeMap<&'t str, f64>,
}

impl<'t> Cluster<'t> {
    fn new(things: &'t [Thing], start: i64) -> Option<Self> {
        let all = things.iter().flat_map(|it| &it.series);
        let own = all
            .filter(|it| it.0.starts_with("kube_"))
            .flat_map(|it| it.1);
        let seen = own.map(|it| (it.first().start, it.last().end));
        let any = things.iter().flat_map(|it| it.series.values().flatten());
        let widest = |a: (i64, i64), b: (i64, i64)| (a.0.min(b.0), a.1.max(b.1));
        let (first, last) = (seen.reduce(widest)).or_else(|| {
            any.map(|it| (it.first().start, it.last().end))
                .reduce(widest)
        })?;
        let mut cluster = Self {
            times: Times { start, first, last },
            lost: BTreeMap::new(),
            largest: BTreeMap::new(),
        };
        for node in things.iter().filter(|it| it.entity.is_node()) {
            let loss = states::time_of_loss(node, cluster.times);
            (cluster.lost).extend(loss.map(|time| (node.entity.get(Field::Node), time)));
            for series in node.all("kube_node_status_allocatable") {
                let largest = cluster.largest.entry(series.label("resource")).or_default();
                *largest = largest.max(series.last().value);
            }
        }
        Some(cluster)
    }
}

/// The statements about one workload, service, node or namespace.
struct Line {
    entity: Entity,
    relation: Relation,
    statements: Vec<Statement>,
}

/// What a search for facts is given.
pub(crate) struct Search<'a> {
    pub(crate) subject: &'a Subject,
    pub(crate) directory: &'a Directory,
    pub(crate) table: &'a Table,
    pub(crate) criteria: Criteria<'a>,
    /// The nodes on which it matters who uses their resources.
    pub(crate) strained: &'a BTreeSet<String>,
    /// Whether the changes of workloads that have no relation to the subject count too.
    pub(crate) is_wide: bool,
}

impl Search<'_> {
    /// Returns the facts, the most relevant first, and the sources that were missing.
    pub(crate) fn run(
        &self,
        objects: Objects,
        budget: &QueryBudget,
    ) -> Result<(Vec<Fact>, Vec<MissingSource>), Failure> {
        let grid = self.criteria.grid;
        let mut by_place = objects.into_things(self.directory);
        let places = BTreeSet::from_iter(by_place.keys().cloned());
        let homes = self.subject.homes_among(&places);
        by_place.retain(|place, _| homes.contains(place));

        let mut lines = Vec::new();
        for things in by_place.values() {
            lines.extend(self.lines_of(things, budget)?);
        }
        let (table, directory, criteria) = (self.table, self.directory, self.criteria);
        let traffic = usage::traffic(table, self.subject, directory, criteria);
        let consumers = usage::consumers(table, self.strained, directory, criteria);
        for (entity, statement) in traffic.into_iter().chain(consumers) {
            match lines.iter_mut().find(|it| it.entity.is_same_thing(&entity)) {
                Some(line) => line.statements.push(statement),
                None => lines.push(Line {
                    relation: self.subject.relation_of(&entity),
                    entity,
                    statements: vec![statement],
                }),
            }
        }

        let things = Vec::from_iter(by_place.values().flatten());
        Ok((self.rank(lines), self.missing_sources(&things, grid)))
    }

    fn lines_of(&self, things: &[Thing], budget: &QueryBudget) -> Result<Vec<Line>, Failure> {
        let start = self.criteria.grid.period_start();
        let Some(cluster) = Cluster::new(things, start) else {
            return Ok(Vec::new());
        };
        let (mut lines, mut hosts) = (Vec::new(), BTreeSet::new());
        for thing in things {
            budget.check_cancellation_and_limits()?;
            let pods = pods::pods_of(thing);
            let mut statements = rollouts::rollouts(thing, &pods, cluster.times);
            statements.extend(pods::troubles(thing, &pods, &statements, &cluster));
            statements.extend(rollouts::scaling(thing, cluster.times));
            statements.extend(states::states(thing, cluster.times));

            let nodes = pods.values().flat_map(pods::Pod::nodes);
            let nodes = BTreeSet::from_iter(nodes.filter(|it| it.1 >= start).map(|it| it.0));
            let on_nodes = nodes.iter().map(|it| thing.entity.with(Field::Node, it));
            let relations = on_nodes.map(|it| self.subject.relation_of(&it));
            let relation = relations.fold(self.subject.relation_of(&thing.entity), Relation::min);
            if matches!(relation, Relation::Own | Relation::Dependency) {
                hosts.extend(nodes);
            }
            lines.push(Line {
                entity: thing.entity.clone(),
                relation,
                statements,
            });
        }

        // A workload that does not get its pods depends on every node, and on its namespace.
        let is_blocked = |line: &&Line| {
            let mut kinds = line.statements.iter().map(|it| it.kind);
            self.may_be_cause(line) && kinds.any(|it| it == FactKind::Unschedulable)
        };
        let blocked = lines.iter().filter(is_blocked);
        let blocked =
            BTreeSet::from_iter(blocked.map(|it| it.entity.get(Field::Namespace).to_owned()));
        for Line {
            entity, relation, ..
        } in &mut lines
        {
            if entity.is_node() && (!blocked.is_empty() || hosts.contains(entity.get(Field::Node)))
            {
                *relation = Relation::Node.min(*relation);
            } else if !entity.has(Field::Workload) && blocked.contains(entity.get(Field::Namespace))
            {
                *relation = Relation::Dependency.min(*relation);
            }
        }
        Ok(lines)
    }

    /// An alert on a volume, a quota or a node is about whatever runs there.
    fn may_be_cause(&self, line: &Line) -> bool {
        line.relation <= Relation::Dependency
            || line.relation == Relation::Neighbour && !self.subject.has_workloads()
    }

    /// Keeps what happened in the period, and of the subject and what it depends on also what still
    /// held then, and the last rollout before it.
    fn keep_relevant(&self, line: &mut Line) {
        let start = self.criteria.grid.period_start();
        let is_close = line.relation <= Relation::Dependency;
        let may_be_cause = self.may_be_cause(line);
        let statements = &mut line.statements;
        statements.sort_by_key(|it| (it.time, it.kind));
        let has_failure = statements
            .iter()
            .any(|it| it.is_failure && it.time >= Some(start));
        let is_wanted = match line.relation {
            Relation::Foreign => false,
            Relation::Elsewhere => has_failure || self.is_wide,
            _ => true,
        };
        let is_rollout = |it: &&Statement| it.kind == FactKind::Rollout && it.last < start;
        let earlier = statements.iter().rfind(is_rollout).map(|it| it.last);
        // A stuck rollout can be older than all samples, and still have its old pods.
        let is_stuck = statements
            .iter()
            .any(|it| it.is_failure && it.last >= start);
        let earliest = self.criteria.grid.objects_range().after;
        let earlier = earlier.filter(|time| is_stuck || *time > earliest);
        statements.retain(|it| {
            let is_last_rollout = it.kind == FactKind::Rollout && Some(it.last) == earlier;
            let is_context = is_close && it.last >= start || may_be_cause && is_last_rollout;
            is_wanted && (it.time >= Some(start) || is_context)
        });
    }

    fn rank(&self, mut lines: Vec<Line>) -> Vec<Fact> {
        let grid = self.criteria.grid;
        let start = grid.period_start();
        let onset = (self.criteria.signal_shift).map_or(start, |it| grid.time(it.onset));
        lines.iter_mut().for_each(|it| self.keep_relevant(it));
        lines.sort_by_cached_key(|line| {
            let current = Vec::from_iter(line.statements.iter().filter(|it| it.last >= start));
            let has_failure = current.iter().any(|it| it.is_failure);
            let is_close = line.relation <= Relation::Dependency;
            // A node that fails takes many workloads with it.
            let is_failed_node = has_failure && line.entity.is_node();
            let times = current.iter().filter_map(|it| it.time);
            let distance = times.map(|it| (it - onset).abs()).min();
            (
                current.is_empty(),
                !is_close,
                distance.is_none() && line.relation != Relation::Own,
                !is_failed_node,
                !is_close && !has_failure,
                line.relation,
                !has_failure,
                distance.unwrap_or(i64::MAX),
            )
        });
        let to_facts = |Line {
                            entity,
                            relation,
                            statements,
                        }| {
            statements.into_iter().map(move |it: Statement| Fact {
                kind: it.kind,
                name: name_of(&entity),
                entity: entity.clone(),
                relation,
                text: it.text,
                time: it.time,
                until: it.until,
                is_lasting: it.is_lasting,
                is_failure: it.is_failure,
            })
        };
        lines.into_iter().flat_map(to_facts).collect()
    }

    /// Returns the sources that lack samples in a part of the period, if the subject is on Kubernetes.
    fn missing_sources(&self, things: &[&Thing], grid: &Grid) -> Vec<MissingSource> {
        let subject = self.subject;
        let mut entities = subject.origins.iter().map(|it| &it.1);
        let fields = [Field::Namespace, Field::Pod, Field::Node];
        if things.is_empty() && !entities.any(|it| fields.iter().any(|field| it.has(*field))) {
            return Vec::new();
        }
        let is_missing = |metrics: &[&str]| {
            let series = things
                .iter()
                .flat_map(|it| metrics.iter().flat_map(|name| it.all(name)));
            !covers(series, grid.period_start(), grid.time(grid.len() - 1))
        };
        let missing = SOURCES.iter().filter(|(metrics, _)| is_missing(metrics));
        let to_source = |(metrics, shows): &(&[&'static str], &'static str)| MissingSource {
            metric: metrics[0],
            shows,
        };
        let mut missing = Vec::from_iter(missing.map(to_source));

        // A replaced exporter hands its objects on, but a shard that is down does not.
        let lasting = ["kube_node_info", WANTED_PODS[0], WANTED_PODS[1]];
        let mut lasting = things
            .iter()
            .flat_map(|it| lasting.iter().flat_map(|name| it.all(name)));
        let (start, end) = (grid.period_start(), grid.time(grid.len() - 1));
        let is_cut_off = |it: &History| {
            let (first, last) = it.observed;
            let is_late = first > start && it.first().start - first < DELIVERY_TIME;
            is_late
                || (start..end - LOOKBACK).contains(&last) && last - it.last().end < DELIVERY_TIME
        };
        if missing.is_empty() && lasting.any(is_cut_off) {
            missing.push(MissingSource {
                metric: "kube_pod_info",
                shows: "the objects of one instance of kube-state-metrics",
            });
        }
        missing
    }
}

/// Whether any of `series` has a sample at all times from `start` to `end`.
fn covers<'h>(series: impl Iterator<Item = &'h History>, start: i64, end: i64) -> bool {
    let spans = series.flat_map(|it| &it.spans).map(|it| (it.start, it.end));
    let spans = BTreeSet::from_iter(spans.filter(|it| it.1 >= start));
    let covered = spans
        .iter()
        .fold(start, |until, (from, to)| match *from - until <= LOOKBACK {
            true => until.max(*to),
            false => until,
        });
    !spans.is_empty() && end - covered <= LOOKBACK
}

fn name_of(entity: &Entity) -> String {
    match entity.names().next() {
        Some(name) => name.to_owned(),
        None if entity.is_node() => entity.get(Field::Node).to_owned(),
        None => format!("namespace {}", entity.get(Field::Namespace)),
    }
}
