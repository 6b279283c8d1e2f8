//! The past states of Kubernetes objects, as runs of equal samples.

use std::collections::{BTreeMap, BTreeSet};

use model::seam::SeriesData;
use model::{Labels, METRIC_NAME, MatchOp, Matcher, TimeRange};
use query::QueryError;

use crate::calls::Party;
use crate::entity::{Directory, Entity, Field, Object, SURROUNDINGS, is_label_of, object_label};
use crate::grid::LOOKBACK;
use crate::reader::Reader;
use crate::scope::{Selector, alternatives, any_of, in_namespaces};

/// How many pods a workload of each kind should have, and how many serve.
pub(super) const WANTED_PODS: [&str; 2] =
    ["kube_deployment_spec_replicas", "kube_statefulset_replicas"];
const READY_PODS: [&str; 3] = [
    "kube_deployment_status_replicas_available",
    "kube_statefulset_status_replicas_ready",
    "kube_daemonset_status_number_ready",
];
const OF_NODES: [&str; 6] = [
    "kube_node_info",
    "kube_node_spec_taint",
    "kube_node_spec_unschedulable",
    "kube_node_status_allocatable",
    "kube_node_status_condition",
    "node_boot_time_seconds",
];
/// Only the labels of this metric are used, in place of a missing `kube_pod_container_info`.
pub(super) const CONTAINER_MEMORY: &str = "container_memory_working_set_bytes";
const OF_NAMESPACES: [&str; 39] = [
    CONTAINER_MEMORY,
    "kube_configmap_metadata_resource_version",
    "kube_cronjob_spec_suspend",
    "kube_daemonset_metadata_generation",
    "kube_deployment_spec_paused",
    "kube_deployment_status_condition",
    "kube_horizontalpodautoscaler_spec_max_replicas",
    "kube_job_failed",
    "kube_job_status_failed",
    "kube_persistentvolumeclaim_status_phase",
    "kube_pod_container_info",
    "kube_pod_container_resource_limits",
    "kube_pod_container_resource_requests",
    "kube_pod_container_status_last_terminated_exitcode",
    "kube_pod_container_status_last_terminated_reason",
    "kube_pod_container_status_restarts_total",
    "kube_pod_container_status_terminated_reason",
    "kube_pod_container_status_waiting_reason",
    "kube_pod_created",
    "kube_pod_info",
    "kube_pod_init_container_info",
    "kube_pod_init_container_status_last_terminated_reason",
    "kube_pod_init_container_status_restarts_total",
    "kube_pod_init_container_status_terminated_reason",
    "kube_pod_init_container_status_waiting_reason",
    "kube_pod_owner",
    "kube_pod_status_phase",
    "kube_pod_status_ready",
    "kube_pod_status_reason",
    "kube_pod_status_scheduled",
    "kube_pod_status_unschedulable",
    "kube_resourcequota",
    "kube_secret_metadata_resource_version",
    "kube_statefulset_status_update_revision",
    "kubelet_volume_stats_available_bytes",
    "kubelet_volume_stats_capacity_bytes",
    "kubelet_volume_stats_inodes",
    "kubelet_volume_stats_inodes_free",
    "prober_probe_total",
];
/// Kubernetes shortens the name of a workload in that of its pods, but not to less than this.
const POD_STEM: usize = 40;
/// The labels that say something about an object. The others are its exporter's, so they change
/// when that restarts.
const DETAILS: [&str; 22] = [
    "condition",
    "configmap",
    "created_by_kind",
    "created_by_name",
    "effect",
    "image",
    "image_spec",
    "job_name",
    "key",
    "kubelet_version",
    "owner_kind",
    "owner_name",
    "persistentvolumeclaim",
    "phase",
    "probe_type",
    "reason",
    "resource",
    "resourcequota",
    "result",
    "revision",
    "secret",
    "status",
];

/// A time in which a series had one value, from its first to its last sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) value: f64,
}

fn spans_of(series: &SeriesData) -> Vec<Span> {
    let is_info = series.labels.metric_name() == CONTAINER_MEMORY;
    let mut spans: Vec<Span> = Vec::new();
    for (&time, &value) in std::iter::zip(&series.timestamps, &series.values) {
        let value = if is_info && !value.is_nan() {
            1.0
        } else {
            value
        };
        match spans.last_mut() {
            Some(last) if last.value == value && time - last.end <= LOOKBACK => last.end = time,
            _ => spans.push(Span {
                start: time,
                end: time,
                value,
            }),
        }
    }
    spans.retain(|it| !it.value.is_nan());
    spans
}

/// The series that have been read.
#[derive(Clone, Default)]
pub(crate) struct Objects {
    series: Vec<(Labels, Vec<Span>)>,
}

impl Objects {
    /// Reads the nodes, and the size of every workload.
    pub(crate) async fn read_clusters(
        &mut self,
        reader: &mut Reader<'_>,
        within: &[Matcher],
        range: TimeRange,
    ) -> Result<(), QueryError> {
        let names = [&WANTED_PODS[..], &READY_PODS, &OF_NODES].concat();
        let selector = Vec::from_iter(any_of(METRIC_NAME, names));
        self.read(reader, vec![selector], within, range).await
    }

    /// Reads all objects of `namespaces`, and the pods of `workloads`.
    pub(crate) async fn read_pods(
        &mut self,
        reader: &mut Reader<'_>,
        namespaces: &BTreeSet<String>,
        workloads: &BTreeSet<Party>,
        within: &[Matcher],
        range: TimeRange,
    ) -> Result<(), QueryError> {
        let mut selectors = Vec::new();
        if !namespaces.is_empty() {
            selectors.extend(in_namespaces(&OF_NAMESPACES, namespaces));
        }
        if !workloads.is_empty() {
            let stems = workloads
                .iter()
                .map(|it| it.name.get(..POD_STEM).unwrap_or(&it.name));
            let pattern = format!("({}).*", alternatives(stems));
            let namespaces = workloads.iter().map(|it| it.namespace.clone()).collect();
            let spellings = std::iter::zip(
                in_namespaces(&OF_NAMESPACES, &namespaces),
                ["pod", "exported_pod"],
            );
            for (mut selector, label) in spellings {
                selector.extend(Matcher::new(label, MatchOp::Regex, pattern.clone()).ok());
                selectors.push(selector);
            }
        }
        match selectors.is_empty() {
            true => Ok(()),
            false => self.read(reader, selectors, within, range).await,
        }
    }

    async fn read(
        &mut self,
        reader: &mut Reader<'_>,
        selectors: Vec<Selector>,
        within: &[Matcher],
        range: TimeRange,
    ) -> Result<(), QueryError> {
        let selections = selectors.iter().map(|it| ([it, within].concat(), range));
        let add = |all: &mut Vec<(Labels, Vec<Span>)>, _, series: &SeriesData| {
            let spans = spans_of(series);
            // The analysis needs about as much again.
            let bytes = 2 * (series.labels.as_bytes().len() + size_of_val(&spans[..]) + 64);
            all.extend((!spans.is_empty()).then(|| (series.labels.clone(), spans)));
            bytes
        };
        let series = reader.read_raw(selections.collect(), Vec::new(), add);
        self.series.extend(series.await?);
        Ok(())
    }

    fn named<'s>(&'s self, names: &'s [&str]) -> impl Iterator<Item = &'s (Labels, Vec<Span>)> {
        (self.series.iter()).filter(|it| names.contains(&it.0.metric_name()))
    }

    /// Returns the workloads of the clusters that are wanted.
    pub(crate) fn workloads(&self, is_wanted: impl Fn(&Entity) -> bool) -> BTreeSet<Party> {
        let names = [&WANTED_PODS[..], &READY_PODS].concat();
        let entities = (self.named(&names)).map(|it| Directory::default().entity_of(&it.0));
        entities
            .filter(is_wanted)
            .filter_map(|it| Party::of(&it))
            .collect()
    }

    /// Returns the workloads that have lost all their pods since `start`.
    pub(crate) fn workloads_with_outage(&self, start: i64) -> BTreeSet<Party> {
        let now = self.named(&READY_PODS).flat_map(|it| it.1.last());
        let now = now.map(|it| it.end).max().unwrap_or(start);
        let has_outage = |(_, spans): &&(Labels, Vec<Span>)| {
            let is_deleted = spans
                .last()
                .is_some_and(|it| (start..now - LOOKBACK).contains(&it.end));
            is_deleted || spans.iter().any(|it| it.value == 0.0 && it.start >= start)
        };
        let failed = self.named(&READY_PODS).filter(has_outage);
        (failed.filter_map(|it| Party::of(&Directory::default().entity_of(&it.0)))).collect()
    }

    /// Returns the nodes that were short of a resource after `start`.
    pub(crate) fn nodes_under_pressure(&self, start: i64) -> BTreeSet<String> {
        let is_under_pressure = |(labels, spans): &&(Labels, Vec<Span>)| {
            labels
                .get("condition")
                .is_some_and(|it| it.ends_with("Pressure"))
                && labels.get("status") == Some("true")
                && spans.iter().any(|it| it.value == 1.0 && it.end >= start)
        };
        let nodes = (self.named(&["kube_node_status_condition"])).filter(is_under_pressure);
        let nodes = nodes.filter_map(|it| object_label(&it.0, "node"));
        nodes.map(str::to_owned).collect()
    }

    /// Sorts the series by the surroundings of their exporter, and by what they belong to.
    pub(super) fn into_things(self, directory: &Directory) -> BTreeMap<Entity, Vec<Thing>> {
        let mut exporters: BTreeMap<Labels, Observed> = BTreeMap::new();
        for (labels, spans) in &self.series {
            let seen = (spans[0].start, spans[spans.len() - 1].end);
            let observed = exporters.entry(exporter_of(labels)).or_insert(seen);
            *observed = (observed.0.min(seen.0), observed.1.max(seen.1));
        }
        let mut things: BTreeMap<(Entity, Entity), BTreeMap<Labels, History>> = BTreeMap::new();
        for (labels, spans) in self.series {
            let Some(object) = directory.object_of(&labels) else {
                continue;
            };
            let own: &[&str] = match (object, labels.metric_name()) {
                (Object::Pod, "kube_pod_info") => &["pod", "uid", "node"],
                (Object::Pod, _) => &["pod", "uid", "container"],
                (_, "kube_resourcequota") => &["type"],
                _ => &[],
            };
            let names = DETAILS.iter().chain(own).chain(&[METRIC_NAME]);
            let mut details = Vec::from_iter(
                names.filter_map(|name| Some((*name, object_label(&labels, name)?))),
            );
            details.sort_unstable();
            let entity = match directory.entity_of(&labels) {
                node if node.is_node() => node,
                entity => entity.without(&[Field::Pod, Field::Node]),
            };
            let key = (Entity::from_labels(&labels, &SURROUNDINGS), entity);
            let details = Labels::from_sorted_pairs(details);
            let observed = exporters[&exporter_of(&labels)];
            let history = things.entry(key).or_default().entry(details.clone());
            let history = history.or_insert(History {
                labels: details,
                spans: Vec::new(),
                observed,
            });
            history.spans.extend(spans);
            history.observed = (
                history.observed.0.min(observed.0),
                history.observed.1.max(observed.1),
            );
        }

        let mut by_place: BTreeMap<Entity, Vec<Thing>> = BTreeMap::new();
        for ((place, entity), all) in things {
            let mut series: BTreeMap<String, Vec<History>> = BTreeMap::new();
            for (labels, history) in all {
                let of_metric = series.entry(labels.metric_name().to_owned()).or_default();
                of_metric.push(history.joined());
            }
            (by_place.entry(place).or_default()).push(Thing { entity, series });
        }
        by_place
    }
}

/// The first and the last sample of an exporter.
pub(super) type Observed = (i64, i64);

/// A shard of kube-state-metrics reports only some objects, so it vouches for no others.
fn exporter_of(labels: &Labels) -> Labels {
    labels.filter_labels_by_name(|it| {
        matches!(it, "job" | "instance") || is_label_of(&SURROUNDINGS, it)
    })
}

/// A workload with its pods, a node, or the other objects of a namespace.
pub(super) struct Thing {
    pub(super) entity: Entity,
    pub(super) series: BTreeMap<String, Vec<History>>,
}

impl Thing {
    pub(super) fn all(&self, metric: &str) -> &[History] {
        self.series.get(metric).map_or(&[], Vec::as_slice)
    }

    /// Returns the series of `metric` that have these labels.
    pub(super) fn matching<'t>(
        &'t self,
        metric: &str,
        labels: &[(&str, &str)],
    ) -> impl Iterator<Item = &'t History> {
        self.all(metric).iter().filter(|it| it.has(labels))
    }
}

/// One property of an object, from all exporters that have reported it.
pub(super) struct History {
    labels: Labels,
    /// They are sorted, and there is at least one.
    pub(super) spans: Vec<Span>,
    /// When these exporters reported anything.
    pub(super) observed: Observed,
}

/// A change of a value.
#[derive(Clone, Copy)]
pub(super) struct Step {
    pub(super) time: i64,
    pub(super) from: f64,
    pub(super) to: f64,
}

impl History {
    fn joined(mut self) -> Self {
        self.spans.sort_by_key(|it| (it.start, it.end));
        self.spans.dedup_by(|next, last| {
            let is_same = next.value == last.value && next.start - last.end <= LOOKBACK;
            if is_same {
                last.end = last.end.max(next.end);
            }
            is_same
        });
        self
    }

    pub(super) fn label(&self, name: &str) -> &str {
        self.labels.get(name).unwrap_or("")
    }

    pub(super) fn has(&self, labels: &[(&str, &str)]) -> bool {
        labels
            .iter()
            .all(|(name, value)| self.label(name) == *value)
    }

    pub(super) fn first(&self) -> Span {
        self.spans[0]
    }

    pub(super) fn last(&self) -> Span {
        self.spans[self.spans.len() - 1]
    }

    /// Returns the value at `time`, or else the nearest one.
    pub(super) fn value_at(&self, time: i64) -> f64 {
        let later = self.spans.partition_point(|it| it.start <= time);
        self.spans[later.saturating_sub(1)].value
    }

    pub(super) fn steps(&self) -> impl Iterator<Item = Step> {
        let steps = self.spans.array_windows().map(|[before, after]| Step {
            time: after.start,
            from: before.value,
            to: after.value,
        });
        steps.filter(|it| it.from != it.to)
    }

    /// Returns the time from the start of the first episode of a state that lasts until `from` or
    /// later, to the end of the last.
    pub(super) fn episode(&self, from: i64, holds: impl Fn(&Span) -> bool) -> Option<(i64, i64)> {
        let mut found: Option<(i64, i64)> = None;
        for span in self.spans.iter().filter(|it| holds(it)) {
            found = match found {
                Some((start, end)) if end >= from || span.start - end <= LOOKBACK => {
                    Some((start, span.end))
                }
                _ => Some((span.start, span.end)),
            };
        }
        found.filter(|(_, end)| *end >= from)
    }

    /// Returns the [`episode`](Self::episode) in which the value is not zero.
    pub(super) fn when_set(&self, from: i64) -> Option<(i64, i64)> {
        self.episode(from, |it| it.value > 0.0)
    }
}
