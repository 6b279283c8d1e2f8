//! What a signal is about, and how any other entity relates to that.

use std::collections::{BTreeMap, BTreeSet};

use model::{Labels, MatchOp, Matcher};

use crate::calls::Party;
use crate::entity::{CLUSTER, Directory, Entity, Field, SERVICE, SURROUNDINGS};
use crate::report::Relation;
use crate::scope::{Selector, any_of};

/// The entities of the series that a signal is computed from. Without a signal it is empty.
#[derive(Clone, Default)]
pub(crate) struct Subject {
    /// The labels of these series.
    pub(crate) origins: Vec<(Labels, Entity)>,
    /// The known values of each field of the surroundings.
    pub(crate) surroundings: BTreeMap<Field, BTreeSet<String>>,
    /// The surroundings that kube-state-metrics has if it watches the subject.
    homes: BTreeSet<Entity>,
    workloads: BTreeSet<Party>,
    /// Its services that have no known workload.
    services: BTreeSet<Entity>,
    pub(crate) namespaces: BTreeSet<String>,
    /// The namespaces whose quotas or volumes it is about.
    whole_namespaces: BTreeSet<String>,
    /// The nodes that it is about.
    pub(crate) nodes: BTreeSet<String>,
    /// The nodes that it runs on.
    pub(crate) hosts: BTreeSet<String>,
    pub(crate) dependencies: BTreeSet<Party>,
}

/// Whether a series satisfies what `matchers` say about `field`, in whichever spelling they name it.
/// Returns `None` if they say nothing about it.
fn satisfies(labels: &Labels, entity: &Entity, field: Field, matchers: &[Matcher]) -> Option<bool> {
    let names = field.label_names();
    let own = Vec::from_iter(matchers.iter().filter(|it| names.contains(&it.name())));
    let accepts = |it: &&Matcher| {
        !entity.has(field) || it.matches(labels.get(it.name()).unwrap_or(entity.get(field)))
    };
    (!own.is_empty()).then(|| own.iter().all(accepts))
}

impl Subject {
    /// A rule may select its environment only on the other side of a join, so the matchers of all
    /// `inputs` decide which of the `series` are its own.
    pub(crate) fn new(
        series: &BTreeSet<Labels>,
        inputs: &[Selector],
        filter: &[Matcher],
        directory: &Directory,
    ) -> Self {
        let is_selected = |labels: &Labels, entity: &Entity| {
            SURROUNDINGS.into_iter().all(|field| {
                let verdicts = inputs
                    .iter()
                    .filter_map(|it| satisfies(labels, entity, field, it));
                verdicts.reduce(|a, b| a || b) != Some(false)
                    && satisfies(labels, entity, field, filter) != Some(false)
            })
        };
        let mut subject = Self::default();
        for labels in series {
            let entity = directory.entity_of(labels);
            if is_selected(labels, &entity) {
                subject.add(&entity, directory);
                subject.origins.push((labels.clone(), entity));
            }
        }
        // The series of a cluster lack the external labels that its alerts have.
        for matcher in filter.iter().filter(|it| it.match_op() == MatchOp::Equal) {
            let mut fields = SURROUNDINGS.into_iter();
            if let Some(field) = fields.find(|it| it.label_names().contains(&matcher.name())) {
                subject.add_surroundings(field, matcher.value());
            }
        }
        subject
    }

    fn add_surroundings(&mut self, field: Field, value: &str) {
        if !value.is_empty() {
            (self.surroundings.entry(field).or_default()).insert(value.to_owned());
        }
    }

    fn add(&mut self, entity: &Entity, directory: &Directory) {
        (SURROUNDINGS.into_iter()).for_each(|it| self.add_surroundings(it, entity.get(it)));
        self.homes.insert(entity.only(&SURROUNDINGS));
        self.homes.extend(directory.surroundings_of_pod(entity));
        let value = |field| Some(entity.get(field).to_owned()).filter(|it| !it.is_empty());
        self.namespaces.extend(value(Field::Namespace));
        self.hosts.extend(value(Field::Node));
        if entity.is_node() {
            self.nodes.extend(value(Field::Node));
        } else if entity.has(Field::Workload) {
            self.workloads.extend(Party::of(entity));
        } else if entity.has(Field::Job) {
            self.services.insert(entity.only(&SERVICE));
        } else {
            self.whole_namespaces.extend(value(Field::Namespace));
        }
    }

    /// Adds the workloads that have the name of a service whose series name no pod.
    pub(crate) fn adopt_workloads(&mut self, workloads: &BTreeSet<Party>) {
        for service in &self.services {
            let named = Vec::from_iter(workloads.iter().filter(|it| it.is(service)));
            if let [workload] = named[..] {
                self.namespaces.insert(workload.namespace.clone());
                self.workloads.insert(workload.clone());
            }
        }
    }

    /// Returns the names under which it may appear as a caller.
    pub(crate) fn callers(&self) -> impl Iterator<Item = Party> {
        (self.workloads.iter().cloned()).chain(self.services.iter().filter_map(Party::of))
    }

    /// Returns the fields that all its entities share, and the surroundings that only its alert names.
    pub(crate) fn common(&self) -> Entity {
        let mut common = Entity::common(self.origins.iter().map(|it| &it.1));
        for (field, values) in &self.surroundings {
            if let [value] = Vec::from_iter(values)[..] {
                common = common.with(*field, value);
            }
        }
        common
    }

    pub(crate) fn has_workloads(&self) -> bool {
        !self.workloads.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.origins.is_empty()
    }

    /// Returns matchers for its surroundings, in the spellings of its own series. Related series
    /// need not have these labels, but must not have other values.
    pub(crate) fn matchers(&self) -> Vec<Matcher> {
        let mut matchers = Vec::new();
        for (field, values) in &self.surroundings {
            let is_used = |name: &&&str| self.origins.iter().any(|it| it.0.get(name).is_some());
            // Of several spellings in one series, only the first gives the field.
            if let Some(name) = field.label_names().iter().find(is_used) {
                matchers.extend(any_of(name, values.iter().map(String::as_str).chain([""])));
            }
        }
        matchers
    }

    /// Returns those of the surroundings of kube-state-metrics in which the subject runs. One
    /// without an environment serves all, unless the subject's has its own.
    pub(crate) fn homes_among<'e>(&self, places: &'e BTreeSet<Entity>) -> BTreeSet<&'e Entity> {
        let home_of = |own: &Entity| {
            (places.get(own)).or_else(|| places.get(&own.without(&[Field::Environment])))
        };
        match self.is_empty() {
            true => places.iter().collect(),
            false => self.homes.iter().filter_map(home_of).collect(),
        }
    }

    pub(crate) fn relation_of(&self, entity: &Entity) -> Relation {
        let is_other = |(field, values): (&Field, &BTreeSet<String>)| {
            entity.has(*field) && !values.contains(entity.get(*field))
        };
        if self.surroundings.iter().any(is_other) {
            return Relation::Foreign;
        }
        // A label that only one of them has may be what tells two clusters apart.
        let is_at_home = self.homes.iter().any(|it| it.equals_in(entity, &CLUSTER))
            && (!entity.has(Field::Environment)
                || self.surroundings.contains_key(&Field::Environment));
        let (namespace, node) = (entity.get(Field::Namespace), entity.get(Field::Node));
        let is_own = match Party::of(entity) {
            _ if entity.is_node() => self.nodes.contains(node),
            Some(party) => {
                self.workloads.contains(&party) || self.services.contains(&entity.only(&SERVICE))
            }
            None => self.whole_namespaces.contains(namespace),
        };
        // The same name in other surroundings is a twin. kube-state-metrics knows no environments.
        let may_lack_environment = entity.has(Field::Workload) || !entity.has(Field::Job);
        let is_twin = !is_at_home
            || !may_lack_environment && !self.homes.contains(&entity.only(&SURROUNDINGS));
        if is_own && is_twin {
            Relation::Foreign
        } else if is_own {
            Relation::Own
        } else if Party::all_of(entity).any(|it| self.dependencies.contains(&it)) {
            Relation::Dependency
        } else if !is_at_home {
            Relation::Elsewhere
        } else if entity.is_node() && self.hosts.contains(node) {
            Relation::Node
        } else if self.namespaces.contains(namespace) || self.nodes.contains(node) {
            Relation::Neighbour
        } else {
            Relation::Elsewhere
        }
    }
}
