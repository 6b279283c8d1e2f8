//! Joins series with those that say where they run and who owns them: `target_info`, `up`, and the
//! info metrics of kube-state-metrics.

use std::collections::{BTreeSet, HashMap};

use model::{Labels, METRIC_NAME, Matcher, TimeRange};
use query::{Frontend, Options, QueryError};

use super::{
    CLUSTER, Entity, Field, SERVICE, SURROUNDINGS, WORKLOAD_KINDS, is_label_of, is_service_label,
};
use crate::reader::Reader;
use crate::scope::{Selector, any_of, host_of, in_namespaces};

const OBJECT_INFO: [&str; 6] = [
    "kube_pod_info",
    "kube_pod_owner",
    "kube_replicaset_owner",
    "kube_job_owner",
    "kube_horizontalpodautoscaler_info",
    "kube_pod_spec_volumes_persistentvolumeclaims_info",
];
const AUTOSCALER: &str = "horizontalpodautoscaler";
const CLAIM: &str = "persistentvolumeclaim";

/// The Kubernetes object that a series describes, in place of its exporter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Object {
    Pod,
    Node,
    /// A workload, or an object that belongs to one: its kind, and the label with its name.
    Owned(&'static str, &'static str),
    /// Any other object, which belongs to its namespace.
    Other,
}

/// Returns a label of the described object. Without `honor_labels`, the exporter has taken its name.
pub(crate) fn object_label<'l>(labels: &'l Labels, name: &str) -> Option<&'l str> {
    let mut exported = labels.iter();
    let exported = exported.find(|it| it.0.strip_prefix("exported_") == Some(name));
    exported.map(|it| it.1).or_else(|| labels.get(name))
}

fn owned_objects() -> impl Iterator<Item = (&'static str, &'static str)> {
    let workloads = WORKLOAD_KINDS
        .iter()
        .map(|(kind, label, _)| (*kind, *label));
    workloads.chain([(AUTOSCALER, AUTOSCALER), (CLAIM, CLAIM)])
}

/// Whether a label names the target or the object of a series.
pub(crate) fn names_object(name: &str) -> bool {
    name == "instance"
        || is_label_of(&[Field::Pod, Field::Node], name)
        || owned_objects().any(|it| it.1 == name)
        || WORKLOAD_KINDS.iter().any(|it| it.2.contains(&name))
}

/// What is looked up.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Link {
    /// The resource attributes of a job and an instance.
    Target,
    /// The surroundings in the labels of the `up` series of a job and an instance.
    Up,
    /// The node of a namespace and a pod.
    Node,
    /// The owner of a namespace and an object of this kind.
    Owner(&'static str),
    /// The services of a namespace and a workload.
    Service,
    /// The node with a name or an address.
    Host,
}

type Key = (Link, String, String);

/// The info series that have been loaded.
#[derive(Clone, Default)]
pub(crate) struct Directory {
    entries: HashMap<Key, BTreeSet<Entity>>,
    /// The jobs of kube-state-metrics.
    exporters: BTreeSet<String>,
    jobs: BTreeSet<String>,
    namespaces: BTreeSet<String>,
    /// The labels of the targets in `namespaces`.
    targets: BTreeSet<Labels>,
}

/// Returns the series of `selectors`, each with what it belongs to.
pub async fn find_entities(
    frontend: &Frontend,
    selectors: Vec<Vec<Matcher>>,
    range: TimeRange,
    limit: usize,
    options: &Options,
) -> Result<Vec<(Labels, Entity)>, QueryError> {
    let reader = Reader::new(frontend, options, String::new());
    let series = reader.series(selectors, range, limit).await?;
    let mut directory = Directory::default();
    let needs = Directory::needs_of(series.iter());
    Box::pin(directory.load(&reader, needs, &[], range)).await?;
    let resolve = |labels: Labels| (labels.clone(), directory.entity_of(&labels));
    Ok(series.into_iter().map(resolve).collect())
}

/// The jobs and namespaces whose info series are needed.
#[derive(Default)]
pub(crate) struct Needs {
    jobs: BTreeSet<String>,
    pub(crate) namespaces: BTreeSet<String>,
}

impl Directory {
    pub(crate) fn needs_of<'l>(series: impl Iterator<Item = &'l Labels>) -> Needs {
        let (mut jobs, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
        for labels in series {
            jobs.extend(labels.get("job"));
            namespaces.extend(Field::Namespace.value_in(labels));
            namespaces.extend(labels.get("exported_namespace"));
        }
        let owned = |set: BTreeSet<&str>| set.into_iter().map(str::to_owned).collect();
        Needs {
            jobs: owned(jobs),
            namespaces: owned(namespaces),
        }
    }

    /// Returns the labels of a series that decide what it belongs to.
    pub(crate) fn identifying_labels(labels: &Labels) -> Labels {
        let kind = labels.metric_name().split('_').nth(1);
        labels.filter_labels_by_name(|name| {
            let name = name.strip_prefix("exported_").unwrap_or(name);
            name == METRIC_NAME
                || Some(name) == kind
                || is_service_label(name)
                || names_object(name)
        })
    }

    /// Loads what it lacks of `needs`, among the series that match `within`.
    pub(crate) async fn load(
        &mut self,
        reader: &Reader<'_>,
        mut needs: Needs,
        within: &[Matcher],
        range: TimeRange,
    ) -> Result<(), QueryError> {
        let lookup = async |selectors: Vec<Selector>, within: &[Matcher]| {
            let selectors = selectors.into_iter().map(|it| [&it, within].concat());
            reader.series(selectors.collect(), range, 0).await
        };
        let named = |name| Matcher::equal(METRIC_NAME, name);
        let new_jobs = Vec::from_iter(needs.jobs.difference(&self.jobs).map(String::as_str));
        if !new_jobs.is_empty() {
            let of_jobs = any_of(METRIC_NAME, ["up", "target_info"]).into_iter();
            let mut selectors = vec![of_jobs.chain(any_of("job", new_jobs)).collect()];
            selectors.extend((self.jobs.is_empty()).then(|| vec![named("kube_node_info")]));
            // Only `target_info` may show that a series is in another environment or cluster.
            let is_region = |it: &&Matcher| is_label_of(&[Field::Region], it.name());
            let region = Vec::from_iter(within.iter().filter(is_region).cloned());
            let mut series = lookup(selectors, &region).await?;
            for up in series.extract_if(.., |it| it.metric_name() == "up") {
                let ((job, instance), place) = target_and_place(&up);
                self.insert(Link::Up, job, instance, place);
            }
            (needs.namespaces).extend(Self::needs_of(series.iter()).namespaces);
            series.iter().for_each(|it| self.add(it));
            self.jobs.extend(needs.jobs);
        }

        let new = &needs.namespaces - &self.namespaces;
        if !new.is_empty() {
            let mut selectors = in_namespaces(&OBJECT_INFO, &new);
            for name in Field::Namespace.label_names() {
                let metrics = any_of(METRIC_NAME, ["up", "target_info"]).into_iter();
                let namespaces = any_of(name, new.iter().map(String::as_str));
                selectors.push(metrics.chain(namespaces).collect());
            }
            lookup(selectors, within)
                .await?
                .iter()
                .for_each(|it| self.add(it));
            self.namespaces.extend(new);
        }

        // The workload of a target is known only once its pod's owners are.
        for labels in std::mem::take(&mut self.targets) {
            let target = self.entity_of(&labels);
            if target.has(Field::Workload) {
                let (namespace, name) = (target.get(Field::Namespace), target.get(Field::Workload));
                let service = target.only(&[&SURROUNDINGS[..], &SERVICE].concat());
                self.insert(Link::Service, namespace, name, service);
            }
        }
        Ok(())
    }

    /// Gives the other series of a target the surroundings that only some of its metrics name.
    /// Without an `up`, nothing shows that they are of the same target.
    pub(crate) fn learn_surroundings<'l>(&mut self, series: impl Iterator<Item = &'l Labels>) {
        let mut learned: HashMap<Key, BTreeSet<Entity>> = HashMap::new();
        for labels in series.filter(|it| self.object_of(it).is_none()) {
            let ((job, instance), place) = target_and_place(labels);
            let key = |link| (link, job.to_owned(), instance.to_owned());
            if self.entries.contains_key(&key(Link::Up)) {
                learned.entry(key(Link::Target)).or_default().insert(place);
            }
        }
        for (key, places) in learned {
            self.entries.entry(key).or_insert(places);
        }
    }

    fn insert(&mut self, link: Link, scope: &str, name: &str, entity: Entity) {
        let key = (link, scope.to_owned(), name.to_owned());
        self.entries.entry(key).or_default().insert(entity);
    }

    fn add(&mut self, labels: &Labels) {
        let get = |name| object_label(labels, name).unwrap_or("");
        let (place, namespace) = (Entity::from_labels(labels, &SURROUNDINGS), get("namespace"));
        let mut add_owner = |kind, name, owner_kind, owner: &str| {
            // A static pod is owned by its node.
            if !matches!(owner_kind, "" | "<none>" | "Node") && !owner.is_empty() {
                let owner = place.with_workload(owner_kind, owner);
                self.insert(Link::Owner(kind), namespace, get(name), owner);
            }
        };
        let (owner_kind, owner) = (get("owner_kind"), get("owner_name"));
        match labels.metric_name() {
            "kube_pod_owner" => add_owner("Pod", "pod", owner_kind, owner),
            "kube_replicaset_owner" => add_owner("ReplicaSet", "replicaset", owner_kind, owner),
            "kube_job_owner" => add_owner("Job", "job_name", owner_kind, owner),
            "kube_horizontalpodautoscaler_info" => {
                let (kind, name) = (get("scaletargetref_kind"), get("scaletargetref_name"));
                add_owner(AUTOSCALER, AUTOSCALER, kind, name);
            }
            "kube_pod_spec_volumes_persistentvolumeclaims_info" => {
                add_owner(CLAIM, CLAIM, "Pod", get("pod"));
            }
            "kube_pod_info" => {
                add_owner("Pod", "pod", get("created_by_kind"), get("created_by_name"));
                // A pod that is pending at first has a second series without a node.
                let node = place.with(Field::Node, get("node"));
                self.insert(Link::Node, namespace, get("pod"), node);
            }
            "kube_node_info" => {
                for host in [get("node"), get("internal_ip")] {
                    let node = place.with(Field::Node, get("node"));
                    self.insert(Link::Host, "", host, node);
                }
            }
            name => {
                self.targets.insert(labels.clone());
                if name == "target_info" {
                    let ((job, instance), _) = target_and_place(labels);
                    self.insert(Link::Target, job, instance, own_entity(labels));
                }
                return;
            }
        }
        self.exporters.extend(labels.get("job").map(str::to_owned));
    }

    /// Returns the entries in the surroundings of `entity`, or else those that may be in them.
    fn entries(&self, link: Link, scope: &str, name: &str, of: &Entity) -> Vec<&Entity> {
        if self.entries.is_empty() || name.is_empty() && link != Link::Target {
            return Vec::new();
        }
        let all = (self.entries).get(&(link, scope.to_owned(), name.to_owned()));
        let mut found = Vec::from_iter(all.into_iter().flatten());
        found.retain(|it| it.agrees_in(of, &SURROUNDINGS));
        let is_same_cluster = |it: &&Entity| it.equals_in(of, &CLUSTER);
        if found.iter().any(is_same_cluster) {
            found.retain(is_same_cluster);
        }
        found
    }

    /// Returns what the entries have in common, so that an ambiguous field stays unknown.
    fn find(&self, link: Link, scope: &str, name: &str, of: &Entity) -> Entity {
        let mut found = self.entries(link, scope, name, of);
        if link == Link::Node && found.iter().any(|it| it.has(Field::Node)) {
            found.retain(|it| it.has(Field::Node));
        }
        Entity::common(found.into_iter())
    }

    /// Returns the surroundings in which kube-state-metrics reports the pod of `entity`.
    pub(crate) fn surroundings_of_pod(&self, entity: &Entity) -> Option<Entity> {
        let (namespace, pod) = (entity.get(Field::Namespace), entity.get(Field::Pod));
        let found = self.entries(Link::Node, namespace, pod, entity);
        let mut places = BTreeSet::from_iter(found.iter().map(|it| it.only(&SURROUNDINGS)));
        places.pop_first().filter(|_| places.is_empty())
    }

    /// Returns the names and addresses of `nodes`.
    pub(crate) fn hosts_of(&self, nodes: &BTreeSet<String>) -> BTreeSet<String> {
        let is_wanted = |it: &Entity| nodes.contains(it.get(Field::Node));
        let hosts = (self.entries.iter())
            .filter(|(key, found)| key.0 == Link::Host && found.iter().any(is_wanted));
        let hosts = hosts.map(|(key, _)| &key.2);
        hosts.chain(nodes).cloned().collect()
    }

    /// Returns the object that a series describes, if that is not its own target.
    pub(crate) fn object_of(&self, labels: &Labels) -> Option<Object> {
        let (name, has) = (labels.metric_name(), |it| {
            object_label(labels, it).is_some()
        });
        let owned = |(kind, label)| Object::Owned(kind, label);
        if name.is_empty() || name.contains(':') || name.starts_with("ALERTS") {
            // The result of a rule has lost the name of its metric, and may have kept its job.
            let is_of_exporter = labels.get("job").is_none_or(|job| {
                self.exporters.contains(job) || job.contains("kubelet") || job.contains("cadvisor")
            });
            let object = owned_objects().find(|(_, label)| has(label) && has("namespace"));
            let object = object.map(owned).or_else(|| match has("node") {
                true if !has("pod") || self.is_exporters_pod(labels) => Some(Object::Node),
                _ => (has("pod") && has("namespace")).then_some(Object::Pod),
            });
            return object.filter(|_| is_of_exporter);
        }
        let mut words = name.split('_');
        match (words.next()?, words.next()?) {
            ("kube", "pod") | ("container" | "prober", _) if has("pod") && has("namespace") => {
                Some(Object::Pod)
            }
            ("kube", "node") if has("node") => Some(Object::Node),
            ("kube", kind) => {
                let label = if kind == "job" { "job_name" } else { kind };
                let object = owned_objects().find(|it| it.1 == label);
                has(label).then(|| object.map_or(Object::Other, owned))
            }
            ("kubelet", "volume") => has(CLAIM).then_some(Object::Owned(CLAIM, CLAIM)),
            ("container" | "machine" | "node", _) => {
                let node = self.node_of_exporter(labels);
                node.has(Field::Node).then_some(Object::Node)
            }
            _ => None,
        }
    }

    /// Whether the label `pod` of a series names the exporter, because the object has none.
    fn is_exporters_pod(&self, labels: &Labels) -> bool {
        let pod = self.with_owners(&Entity::from_labels(labels, &Field::OF_LABELS));
        let (namespace, workload) = (pod.get(Field::Namespace), pod.get(Field::Workload));
        let mut services = (self.entries(Link::Service, namespace, workload, &pod)).into_iter();
        labels.get("exported_pod").is_none() && services.any(|it| it.equals_in(&pod, &[Field::Job]))
    }

    fn node_of_exporter(&self, labels: &Labels) -> Entity {
        let own = Entity::from_labels(labels, &Field::OF_LABELS);
        let (namespace, pod) = (own.get(Field::Namespace), own.get(Field::Pod));
        let host = host_of(labels.get("instance").unwrap_or(""));
        let node = own.only(&[&SURROUNDINGS[..], &[Field::Node]].concat());
        let node = node.or(&self.find(Link::Node, namespace, pod, &own));
        node.or(&self.find(Link::Host, "", host, &own))
    }

    /// Returns what a series belongs to.
    pub(crate) fn entity_of(&self, labels: &Labels) -> Entity {
        let Some(object) = self.object_of(labels) else {
            return self.with_owners(&self.target_of(labels));
        };
        let get = |name| object_label(labels, name).unwrap_or("");
        let place = Entity::from_labels(labels, &SURROUNDINGS);
        let in_namespace = || place.with(Field::Namespace, get("namespace"));
        let entity = match object {
            Object::Node if labels.get("exported_node").is_some() => {
                return place.with(Field::Node, get("node"));
            }
            Object::Node => return self.node_of_exporter(labels),
            Object::Other => return in_namespace(),
            Object::Owned(kind, label) => {
                self.with_owners(&in_namespace().with_workload(kind, get(label)))
            }
            Object::Pod => {
                let pod = self.with_owners(&in_namespace().with(Field::Pod, get("pod")));
                // kube-state-metrics may have the label `node` of its own pod.
                let is_node_known = !labels.metric_name().starts_with("kube_pod_")
                    || labels.metric_name() == "kube_pod_info";
                let node = if is_node_known { get("node") } else { "" };
                let pod = Entity::default().with(Field::Node, node).or(&pod);
                pod.or(&Entity::default().with_workload("Pod", get("pod")))
            }
        };
        self.with_service(entity)
    }

    /// Returns the fields in which the series of one metric and job must agree to be peers, as far
    /// as their labels do not have them.
    pub(crate) fn peer_group_of(&self, labels: &Labels) -> Entity {
        match self.object_of(labels) {
            Some(Object::Pod | Object::Owned(..)) => {
                (self.entity_of(labels)).without(&[Field::Pod, Field::Node])
            }
            Some(_) => Entity::default(),
            None => {
                let ((job, instance), place) = target_and_place(labels);
                let target = self.inherited(job, instance, &place);
                target.only(&[&SURROUNDINGS[..], &[Field::Namespace]].concat())
            }
        }
    }

    fn target_of(&self, labels: &Labels) -> Entity {
        let own = own_entity(labels);
        let instance = labels.get("instance").unwrap_or("");
        let target = self.inherited(own.get(Field::Job), instance, &own);
        own.or(&target)
    }

    /// Returns the fields that a series takes from its target. All series of a target have the
    /// labels of its `up`, so one that lacks such a label belongs to a twin.
    fn inherited(&self, job: &str, instance: &str, own: &Entity) -> Entity {
        let target = self.find(Link::Target, job, instance, own);
        let ups = (self.entries).get(&(Link::Up, job.to_owned(), instance.to_owned()));
        let is_lacking = |up: &Entity| {
            let mut fields = SURROUNDINGS.into_iter();
            fields.any(|it| up.has(it) && up.get(it) == target.get(it) && !own.has(it))
        };
        match ups.into_iter().flatten().any(is_lacking) {
            true => Entity::default(),
            false => target,
        }
    }

    /// Adds the node of a pod, and replaces an object by the workload that owns it.
    fn with_owners(&self, entity: &Entity) -> Entity {
        let namespace = entity.get(Field::Namespace);
        let (kind, name) = match entity.get(Field::Workload) {
            "" => ("Pod", entity.get(Field::Pod)),
            name => (entity.get(Field::WorkloadKind), name),
        };
        let mut workload = (kind.to_owned(), name.to_owned());
        // The longest chain leads from a claim through a pod and a ReplicaSet to a Deployment.
        for kind in [AUTOSCALER, CLAIM, "Pod", "ReplicaSet", "Job"] {
            if workload.0 == kind {
                let owners = self.entries(Link::Owner(kind), namespace, &workload.1, entity);
                workload = match owners.first() {
                    Some(it) => (
                        it.get(Field::WorkloadKind).into(),
                        it.get(Field::Workload).into(),
                    ),
                    None => owner_by_name(kind, &workload.1),
                };
            }
        }
        let node = self.find(Link::Node, namespace, entity.get(Field::Pod), entity);
        entity.with_workload(&workload.0, &workload.1).or(&node)
    }

    /// Adds the service and the environment that the targets of a workload have.
    fn with_service(&self, entity: Entity) -> Entity {
        let (namespace, workload) = (entity.get(Field::Namespace), entity.get(Field::Workload));
        let services = self.entries(Link::Service, namespace, workload, &entity);
        let environments = services.iter().map(|it| it.only(&[Field::Environment]));
        let environments = Vec::from_iter(environments.filter(|it| it.has(Field::Environment)));
        // A sidecar has a job of its own.
        let is_named_alike = |it: &&&Entity| it.names().any(|name| workload.contains(name));
        let service = services.iter().find(is_named_alike).or(services.first());
        let service = service.map(|it| it.only(&SERVICE)).unwrap_or_default();
        entity.or(&service).or(&Entity::common(environments.iter()))
    }
}

/// Returns the job and the instance of a series, and the surroundings in its labels.
fn target_and_place(labels: &Labels) -> ((&str, &str), Entity) {
    let [job, instance] = ["job", "instance"].map(|it| labels.get(it).unwrap_or(""));
    ((job, instance), Entity::from_labels(labels, &SURROUNDINGS))
}

/// Returns what the labels of a series say about its own target.
fn own_entity(labels: &Labels) -> Entity {
    let entity = Entity::from_labels(labels, &Field::OF_LABELS);
    let workload = WORKLOAD_KINDS.iter().find_map(|(kind, _, attributes)| {
        Some((kind, attributes.iter().find_map(|it| labels.get(it))?))
    });
    match workload {
        Some((kind, name)) => entity.with_workload(kind, name),
        None => entity,
    }
}

/// Returns the kind and name of the owner that Kubernetes has named an object after.
fn owner_by_name(kind: &str, name: &str) -> (String, String) {
    let (stem, suffix) = name.rsplit_once('-').unwrap_or_default();
    let is_time = |text: &str| text.len() >= 8 && text.bytes().all(|it| it.is_ascii_digit());
    let is_hash = |text: &str| {
        let is_word = text.contains(['a', 'e', 'i', 'o', 'u']) && !text.contains(char::is_numeric);
        (8..=10).contains(&text.len()) && !is_word
    };
    let of_stem = stem.rsplit_once('-').filter(|_| suffix.len() == 5);
    let (kind, name) = match (kind, of_stem) {
        ("Pod", Some((_, time))) if is_time(time) => ("Job", stem),
        ("Pod", Some((_, hash))) if is_hash(hash) => ("ReplicaSet", stem),
        ("Pod" | CLAIM, _) => ("", ""),
        ("ReplicaSet", _) if !stem.is_empty() => ("Deployment", stem),
        ("Job", _) if is_time(suffix) => ("CronJob", stem),
        (AUTOSCALER, _) => ("Deployment", name),
        _ => (kind, name),
    };
    (kind.to_owned(), name.to_owned())
}
