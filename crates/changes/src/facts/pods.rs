//! What happened to the pods of a workload: terminations, and why pods do not run or serve.

use std::collections::{BTreeMap, BTreeSet};

use super::objects::{History, Thing};
use super::rollouts::image_series;
use super::words::{quantity, share_of_pods, short_image};
use super::{Cluster, Statement, Times};
use crate::grid::LOOKBACK;
use crate::report::FactKind;
use crate::targets::DELIVERY_TIME;

const CRASH_LOOP: &str = "CrashLoopBackOff";

/// The series of one pod. A pod of a StatefulSet keeps its name when it is replaced.
pub(super) struct Pod<'t> {
    series: BTreeMap<&'t str, Vec<&'t History>>,
    first_seen: i64,
    last_seen: i64,
}

/// What went wrong with one pod.
struct Trouble {
    kind: FactKind,
    /// What is said of one pod, and of several.
    text: [String; 2],
    start: i64,
    end: i64,
    restarts: f64,
}

impl Trouble {
    fn new(kind: FactKind, (start, end): (i64, i64), text: [String; 2]) -> Self {
        Self {
            kind,
            text,
            start,
            end,
            restarts: 0.0,
        }
    }
}

fn same(text: String) -> [String; 2] {
    [text.clone(), text]
}

fn was(what: &str) -> [String; 2] {
    ["was", "were"].map(|verb| format!("{verb} {what}"))
}

pub(super) fn pods_of(thing: &Thing) -> BTreeMap<&str, Pod<'_>> {
    let mut pods: BTreeMap<&str, Pod<'_>> = BTreeMap::new();
    for (metric, all) in &thing.series {
        for series in all.iter().filter(|it| !it.label("pod").is_empty()) {
            let pod = pods.entry(series.label("pod")).or_insert(Pod {
                series: BTreeMap::new(),
                first_seen: i64::MAX,
                last_seen: i64::MIN,
            });
            pod.series.entry(metric).or_default().push(series);
            pod.first_seen = pod.first_seen.min(series.first().start);
            pod.last_seen = pod.last_seen.max(series.last().end);
        }
    }
    pods
}

impl<'t> Pod<'t> {
    fn matching(&self, metric: &str, labels: &[(&str, &str)]) -> impl Iterator<Item = &'t History> {
        let all = self.series.get(metric).into_iter().flatten().copied();
        all.filter(|it| it.has(labels))
    }

    /// Returns the value that a metric had at `time`, in the pod that had the name then.
    fn series_at(&self, metric: &str, labels: &[(&str, &str)], time: i64) -> Option<&'t History> {
        let distance = |it: &&History| {
            let spans = it.spans.iter().filter(|it| it.value != 0.0);
            spans
                .map(|it| (it.start - time).max(time - it.end).max(0))
                .min()
        };
        let all = self.matching(metric, labels);
        all.filter(|it| distance(it).is_some()).min_by_key(distance)
    }

    fn value_at(&self, metric: &str, labels: &[(&str, &str)], time: i64) -> Option<f64> {
        Some(self.series_at(metric, labels, time)?.value_at(time))
    }

    /// Returns when the pod with `uid` was created, or without one, the latest.
    pub(super) fn created(&self, uid: &str) -> Option<i64> {
        let all = self.matching("kube_pod_created", &[]);
        let own = all.filter(|it| uid.is_empty() || it.label("uid") == uid);
        own.map(|it| (it.last().value * 1000.0) as i64).max()
    }

    /// Returns its nodes, each with the last time that it was there.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&'t str, i64)> {
        let nodes = self.matching("kube_pod_info", &[]);
        let nodes = nodes.map(|it| (it.label("node"), it.last().end));
        nodes.filter(|it| !it.0.is_empty())
    }

    fn is_in_phase(&self, phase: &str, time: i64) -> bool {
        let covers = |it: &History| (it.first().start..=it.last().end).contains(&time);
        (self.matching("kube_pod_status_phase", &[("phase", phase)]))
            .any(|it| covers(it) && it.value_at(time) == 1.0)
    }

    /// Returns the terminations of its containers. `prefix` begins the names of their metrics.
    fn terminations(&self, prefix: &str, times: Times, has_several: bool) -> Vec<Trouble> {
        let mut found: BTreeMap<&str, (i64, i64, f64)> = BTreeMap::new();
        let mut add = |series: &'t History, (start, end): (i64, i64), restarts: f64| {
            let known = found.entry(series.label("container"));
            let known = known.or_insert((start, end, 0.0));
            *known = (known.0.min(start), known.1.max(end), known.2 + restarts);
        };
        let metric = |suffix| format!("{prefix}_status_{suffix}");
        for series in self.matching(&metric("restarts_total"), &[]) {
            let steps = series.steps().filter(|it| it.to > it.from);
            for step in steps.filter(|it| it.time >= times.start) {
                add(series, (step.time, step.time), step.to - step.from);
            }
        }
        for series in self.matching(&metric("waiting_reason"), &[("reason", CRASH_LOOP)]) {
            series
                .when_set(times.start)
                .inspect(|it| add(series, *it, 0.0));
        }
        let ended = Vec::from_iter(self.matching(&metric("terminated_reason"), &[]));
        for series in ended.iter().filter(|it| it.label("reason") != "Completed") {
            // A failed pod of a Job keeps this state until it is deleted.
            let episode = series.when_set(times.start);
            // Many programs exit with an error when their pod is deleted.
            let is_deleted = |it: &(i64, i64)| {
                let has_gone = times.known_end(self.last_seen).is_some();
                has_gone
                    && self.last_seen - it.0 <= DELIVERY_TIME
                    && series.label("reason") == "Error"
            };
            let episode = episode.filter(|it| !is_deleted(it));
            episode.inspect(|it| add(series, (it.0, it.0.max(times.start)), 0.0));
        }

        let describe = |(container, (start, end, restarts)): (&str, (i64, i64, f64))| {
            let own = [("container", container)];
            let reason = ["last_terminated_reason", "terminated_reason"]
                .into_iter()
                .find_map(|it| self.series_at(&metric(it), &own, end));
            let code = self.value_at(&metric("last_terminated_exitcode"), &own, end);
            let limit = [own[0], ("resource", "memory")];
            let limit = self.value_at("kube_pod_container_resource_limits", &limit, end);
            let mut text = match (reason.map_or("", |it| it.label("reason")), limit, code) {
                ("OOMKilled", Some(limit), _) => [("was", "its"), ("were", "their")].map(|it| {
                    let limit = quantity("memory", limit);
                    format!("{} OOMKilled at {} limit of {limit}", it.0, it.1)
                }),
                ("OOMKilled", None, _) => was("OOMKilled without a limit"),
                _ if self.fails_probe("Liveness", container, start, end) => {
                    was("restarted after failed liveness probes")
                }
                _ if self.fails_probe("Startup", container, start, end) => {
                    was("restarted after failed startup probes")
                }
                ("Completed", ..) => same("exited with code 0".to_owned()),
                ("" | "Error", _, Some(code)) => same(format!("crashed with exit code {code}")),
                ("Error", ..) => same("exited with an error".to_owned()),
                ("", ..) => same("restarted".to_owned()),
                (reason, ..) => was(&format!("terminated ({reason})")),
            };
            for text in &mut text {
                match prefix.contains("init") {
                    true => *text += &format!(" in the init container {container}"),
                    false if has_several => *text += &format!(" in the container {container}"),
                    false => {}
                }
            }
            Trouble {
                restarts,
                ..Trouble::new(FactKind::Termination, (start, end), text)
            }
        };
        found.into_iter().map(describe).collect()
    }

    fn fails_probe(&self, probe: &str, container: &str, start: i64, end: i64) -> bool {
        let failed = [
            ("probe_type", probe),
            ("result", "failed"),
            ("container", container),
        ];
        let is_near = |time| (start - LOOKBACK..=end).contains(&time);
        (self.matching("prober_probe_total", &failed))
            .any(|series| series.steps().any(|it| it.to > it.from && is_near(it.time)))
    }

    fn waiting_containers(&self, prefix: &str, thing: &Thing, times: Times) -> Vec<Trouble> {
        let metric = format!("{prefix}_status_waiting_reason");
        let describe = |series: &History| {
            let (start, end) = series.when_set(times.start)?;
            let own = ["pod", "uid", "container"].map(|name| (name, series.label(name)));
            let text = match series.label("reason") {
                CRASH_LOOP | "PodInitializing" => return None,
                "ContainerCreating" if end - start <= LOOKBACK => return None,
                "ErrImagePull" | "ImagePullBackOff" => {
                    let image = image_series(thing).find(|it| it.0.has(&own));
                    let image = image.map(|it| format!(" {}", short_image(it.1)));
                    format!("cannot pull the image{}", image.unwrap_or_default())
                }
                reason => format!("cannot start ({reason})"),
            };
            Some(Trouble::new(FactKind::Waiting, (start, end), same(text)))
        };
        self.matching(&metric, &[]).filter_map(describe).collect()
    }

    fn unschedulable(&self, cluster: &Cluster<'_>) -> Option<Trouble> {
        let from = cluster.times.start;
        let reported = (self.matching("kube_pod_status_unschedulable", &[]))
            .chain(self.matching("kube_pod_status_scheduled", &[("condition", "false")]));
        let without_node = self.matching("kube_pod_info", &[("node", "")]);
        let without_node = without_node.filter_map(|it| it.when_set(from));
        let episode = (reported.filter_map(|it| it.when_set(from)))
            .chain(without_node.filter(|it| it.1 - it.0 > DELIVERY_TIME))
            .min()?;

        let mut requests: BTreeMap<&str, f64> = BTreeMap::new();
        for series in self.matching("kube_pod_container_resource_requests", &[]) {
            if series.last().end >= episode.1 && series.first().start <= episode.1 {
                *requests.entry(series.label("resource")).or_default() += series.last().value;
            }
        }
        let is_too_large =
            |it: (&&str, &f64)| cluster.largest.get(it.0).is_some_and(|max| it.1 > max);
        let describe = |(resource, value): (&&str, &f64)| {
            let resource = if *resource == "cpu" { "CPU" } else { resource };
            format!("{} {resource}", quantity(resource, *value))
        };
        let text = match requests.iter().find(|it| is_too_large(*it)) {
            Some(request) => format!("cannot be scheduled (no node has {})", describe(request)),
            None if requests.is_empty() => "cannot be scheduled".to_owned(),
            None => {
                let requests = Vec::from_iter(requests.iter().map(describe)).join(", ");
                format!("cannot be scheduled (requests: {requests})")
            }
        };
        Some(Trouble::new(FactKind::Unschedulable, episode, same(text)))
    }

    fn troubles(&self, thing: &Thing, cluster: &Cluster<'_>, has_several: bool) -> Vec<Trouble> {
        let times = cluster.times;
        let mut troubles = Vec::from_iter(self.unschedulable(cluster));
        for prefix in ["kube_pod_container", "kube_pod_init_container"] {
            troubles.extend(self.terminations(prefix, times, has_several));
            troubles.extend(self.waiting_containers(prefix, thing, times));
        }
        for series in self.matching("kube_pod_status_reason", &[]) {
            // An evicted pod keeps its reason until it is deleted.
            if let Some((time, _)) = series.when_set(times.start) {
                let node = self.nodes().last().map(|it| format!(" from {}", it.0));
                let text = match series.label("reason") {
                    "Evicted" => was(&format!("evicted{}", node.unwrap_or_default())),
                    reason => was(&format!("terminated ({reason})")),
                };
                // Its containers have ended for that reason.
                troubles.retain(|it| it.kind != FactKind::Termination || it.restarts > 0.0);
                troubles.push(Trouble::new(FactKind::Termination, (time, time), text));
            }
        }
        for (node, until) in self.nodes() {
            let lost = cluster.lost.get(node).copied();
            if let Some(time) = lost.filter(|it| (self.first_seen..=until).contains(it)) {
                let text = was(&format!("on the lost node {node}"));
                troubles.push(Trouble::new(FactKind::Node, (time, time), text));
            }
        }
        if troubles.is_empty() {
            troubles.extend(self.unready(times));
        }
        troubles
    }

    /// Every pod is briefly not ready when it starts and when it stops.
    fn unready(&self, times: Times) -> Option<Trouble> {
        let mut all = self.matching("kube_pod_status_ready", &[("condition", "true")]);
        let episode = all.find_map(|series| {
            series.episode(times.start, |it| {
                let has_ended =
                    ["Succeeded", "Failed"].map(|phase| self.is_in_phase(phase, it.end));
                let has_started = it.start == series.first().start && series.last().value == 1.0;
                let is_brief =
                    it.end - it.start <= if has_started { LOOKBACK } else { DELIVERY_TIME };
                it.value == 0.0 && !is_brief && !has_ended.contains(&true)
            })
        })?;
        let text = match self.is_in_phase("Pending", episode.1) {
            true => ["is", "are"].map(|verb| format!("{verb} pending")),
            false => ["runs but fails its", "run but fail their"]
                .map(|verb| format!("{verb} readiness probe")),
        };
        Some(Trouble::new(FactKind::Readiness, episode, text))
    }
}

/// Returns one statement for each kind of trouble. Pods that were created since one of the
/// `rollouts` are new.
pub(super) fn troubles(
    thing: &Thing,
    pods: &BTreeMap<&str, Pod<'_>>,
    rollouts: &[Statement],
    cluster: &Cluster<'_>,
) -> Vec<Statement> {
    let containers = thing.all("kube_pod_container_info").iter();
    let has_several = BTreeSet::from_iter(containers.map(|it| it.label("container"))).len() > 1;
    let mut alike: BTreeMap<_, Vec<(&str, Trouble)>> = BTreeMap::new();
    for (name, pod) in pods {
        for trouble in pod.troubles(thing, cluster, has_several) {
            let key = (trouble.kind, trouble.text.clone());
            alike.entry(key).or_default().push((name, trouble));
        }
    }

    let describe = |all: Vec<(&str, Trouble)>| {
        let (_, Trouble { kind, text, .. }) = all.first()?;
        let kind = *kind;
        let start = all.iter().map(|it| it.1.start).min()?;
        let end = all.iter().map(|it| it.1.end).max()?;
        let affected = BTreeSet::from_iter(all.iter().map(|it| it.0));
        let rollout = rollouts
            .iter()
            .filter_map(|it| it.time)
            .rfind(|it| *it <= start);
        let is_new = |pod: &Pod<'_>| {
            let created = pod.created("").unwrap_or(pod.first_seen);
            rollout.is_some_and(|time| created >= time)
        };
        let are_new = affected.iter().all(|it| is_new(&pods[it]));
        let is_peer = |(name, pod): &(&&str, &Pod<'_>)| {
            affected.contains(*name)
                || (pod.first_seen..=pod.last_seen).contains(&end)
                    && (!are_new || is_new(pod))
                    && !pod.is_in_phase("Succeeded", end)
        };
        let who = share_of_pods(affected.len(), pods.iter().filter(is_peer).count(), are_new);
        let mut text = format!("{who} {}", text[usize::from(affected.len() > 1)]);
        let restarts: f64 = all.iter().map(|it| it.1.restarts).sum();
        if restarts > affected.len() as f64 {
            text += &format!(" ({restarts} restarts)");
        }
        let is_lasting = !matches!(kind, FactKind::Termination | FactKind::Node)
            || restarts > affected.len() as f64;
        let statement = cluster.times.state(kind, (start, end), text);
        Some(Statement {
            is_lasting,
            until: statement
                .until
                .filter(|_| kind != FactKind::Termination && is_lasting),
            ..statement
        })
    };
    alike.into_values().filter_map(describe).collect()
}
