//! Who calls whom, as far as labels such as `upstream="db.shop.svc:5432"` show it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use model::Labels;

use crate::describe::Candidate;
use crate::entity::{Directory, Entity, Field, is_service_label};
use crate::report::{Change, Direction, Measure};

/// A workload or a service, as others name it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Party {
    /// Empty if it is unknown.
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Party {
    fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn of(entity: &Entity) -> Option<Self> {
        Self::all_of(entity).next()
    }

    /// Returns every party that stands for `entity`, the most specific first.
    pub(crate) fn all_of(entity: &Entity) -> impl Iterator<Item = Self> {
        let namespaces = [entity.get(Field::Namespace), ""];
        (entity.names()).flat_map(move |name| namespaces.map(|it| Self::new(it, name)))
    }

    pub(crate) fn is(&self, entity: &Entity) -> bool {
        let namespace = entity.get(Field::Namespace);
        (namespace.is_empty() || self.namespace == namespace)
            && entity.names().any(|name| name == self.name)
    }
}

/// The namespaces in which each job and workload exists. Those of a job are unknown.
pub(crate) struct Names(HashMap<String, BTreeSet<String>>);

impl Names {
    pub(crate) fn new(jobs: &BTreeSet<String>, workloads: &BTreeSet<Party>) -> Self {
        let mut names: HashMap<String, BTreeSet<String>> = HashMap::new();
        for job in jobs {
            let (namespace, name) = job.rsplit_once('/').unwrap_or(("", job));
            let namespaces = names.entry(name.to_owned()).or_default();
            let is_namespace = workloads.contains(&Party::new(namespace, name));
            namespaces.insert(if is_namespace { namespace } else { "" }.to_owned());
        }
        for Party { namespace, name } in workloads {
            (names.entry(name.clone()).or_default()).insert(namespace.clone());
        }
        Self(names)
    }

    /// Returns the party that `value`, a label of `labels`, names. It may be an address, a URL or
    /// Envoy's name of a cluster.
    fn resolve(&self, value: &str, labels: &Labels) -> Option<Party> {
        let address = value.rsplit_once("://").or(value.rsplit_once('|'));
        let mut words = address.map_or(value, |it| it.1).split(['.', ':']);
        let whole = self.0.get_key_value(value);
        let (name, namespaces) = whole.or_else(|| self.0.get_key_value(words.next()?))?;

        let known = Vec::from_iter(namespaces.iter().filter(|it| !it.is_empty()));
        let of_callee = labels.iter().filter(|(name, _)| {
            name.ends_with("namespace") && !is_service_label(name) && !names_caller(name)
        });
        let hints = (words.next().into_iter()).chain(of_callee.map(|it| it.1));
        let mut hints = hints.chain(Field::Namespace.value_in(labels));
        let namespace = match (hints.find(|it| namespaces.contains(*it)), &known[..]) {
            (Some(namespace), _) => namespace,
            (None, [only]) => only,
            _ => namespaces.get("")?,
        };
        Some(Party::new(namespace, name))
    }
}

/// Whether a label such as `source_workload` names the side that has made a call.
fn names_caller(name: &str) -> bool {
    let word = name.split(['_', '.']).next();
    matches!(word, Some("source" | "client" | "caller"))
}

/// The callees of each caller.
#[derive(Clone, Default)]
pub(crate) struct Calls(BTreeMap<Party, BTreeSet<Party>>);

impl Calls {
    /// Finds the calls of those series whose entity is wanted.
    pub(crate) fn find<'l>(
        series: impl Iterator<Item = &'l Labels>,
        names: &Names,
        directory: &Directory,
        is_wanted: impl Fn(&Entity) -> bool,
    ) -> Self {
        let mut calls = Self::default();
        for labels in series.filter(|it| directory.object_of(it).is_none()) {
            let (mut callers, mut callees) = (BTreeSet::new(), BTreeSet::new());
            for (name, value) in labels {
                // These name the target itself, or a namespace that may share a service's name.
                let is_own = is_service_label(name)
                    || matches!(name, "__name__" | "instance" | "container")
                    || name.ends_with("namespace")
                    || labels.get("job") == Some(value) && !names_caller(name);
                let named = (!is_own).then(|| names.resolve(value, labels)).flatten();
                match names_caller(name) {
                    true => callers.extend(named),
                    false => callees.extend(named),
                }
            }
            if callers.is_empty() && callees.is_empty() {
                continue;
            }
            let entity = directory.entity_of(labels);
            for side in [&mut callers, &mut callees] {
                side.extend(Party::of(&entity).filter(|_| side.is_empty()));
            }
            for caller in callers.into_iter().filter(|_| is_wanted(&entity)) {
                let others = Vec::from_iter(callees.iter().filter(|it| it.name != caller.name));
                (calls.0.entry(caller).or_default()).extend(others.into_iter().cloned());
            }
        }
        calls
    }

    /// Returns the parties that `callers` call, directly or through others.
    pub(crate) fn callees_of(&self, callers: impl Iterator<Item = Party>) -> BTreeSet<Party> {
        let (mut found, mut pending) = (BTreeSet::new(), Vec::from_iter(callers));
        while let Some(party) = pending.pop() {
            let is_same = |it: &Party| {
                it.name == party.name
                    && (it.namespace == party.namespace
                        || it.namespace.is_empty()
                        || party.namespace.is_empty())
            };
            let callees = self.0.iter().filter(|it| is_same(it.0)).flat_map(|it| it.1);
            pending.extend(callees.filter(|it| found.insert((*it).clone())).cloned());
        }
        found
    }

    /// Puts each service that has become slow before the slow services that wait for it.
    pub(crate) fn prefer_slow_callees(&self, candidates: &mut [Candidate]) {
        let changes = candidates.iter_mut().map(|it| &mut it.change);
        let mut slow: BTreeMap<Party, Vec<&mut Change>> = BTreeMap::new();
        for change in changes.filter(|it| is_slowdown(it) && !self.0.is_empty()) {
            if let Some(party) = Party::of(&change.entity) {
                slow.entry(party).or_default().push(change);
            }
        }
        let best = slow.into_values().filter_map(|changes| {
            changes
                .into_iter()
                .max_by(|a, b| a.score.total_cmp(&b.score))
        });
        let best = Vec::from_iter(best);
        let callers = Vec::from_iter(best.iter().map(|change| {
            let callees = self.callees_of(Party::all_of(&change.entity));
            (change.entity.clone(), change.score, callees)
        }));
        for (change, (entity, _, callees)) in std::iter::zip(best, &callers) {
            let waits = |(caller, _, called): &&(Entity, f64, BTreeSet<Party>)| {
                Party::all_of(entity).any(|it| called.contains(&it))
                    && !Party::all_of(caller).any(|it| callees.contains(&it))
            };
            // A callee further down has more callers, so it ends up before those in between.
            let scores = Vec::from_iter(callers.iter().filter(waits).map(|it| it.1));
            let highest = scores.iter().copied().fold(0.0, f64::max);
            let above = scores.iter().fold(highest, |score, _| score.next_up());
            change.score = change.score.max(above);
        }
    }
}

fn is_slowdown(change: &Change) -> bool {
    let name = change.labels.metric_name();
    let is_time = ["duration", "latency", "seconds"].map(|it| name.contains(it));
    change.direction == Direction::Rose
        && match change.measure {
            Measure::Mean | Measure::P95 | Measure::Median => is_time.contains(&true),
            Measure::Value => is_time[..2].contains(&true),
            Measure::Rate | Measure::Presence => false,
        }
}
