//! The states of nodes, jobs, volumes, quotas and configuration objects.

use std::collections::BTreeMap;

use super::objects::{History, Thing};
use super::words::{duration, percent, quantity};
use super::{Statement, Times};
use crate::grid::LOOKBACK;
use crate::report::FactKind;

/// The shares from which kube-prometheus alerts on a volume and on a quota.
const FULL_VOLUME: f64 = 0.85;
const FULL_QUOTA: f64 = 0.9;

/// Returns the text for a series whose value says that an object is in a state.
fn describe_state(metric: &str, series: &History, thing: &Thing) -> Option<(FactKind, String)> {
    let label = |name| series.label(name);
    let (condition, status) = (label("condition"), label("status"));
    Some(match metric {
        "kube_node_status_condition" => match (condition, status) {
            ("Ready", "unknown") => (FactKind::Node, "not responding".to_owned()),
            ("Ready", "false") => (FactKind::Node, "not ready".to_owned()),
            (_, "true")
                if condition.ends_with("Pressure") || condition.ends_with("Unavailable") =>
            {
                (FactKind::Node, format!("reports {condition}"))
            }
            _ => return None,
        },
        "kube_node_spec_unschedulable" => (FactKind::Node, "cordoned".to_owned()),
        // Kubernetes turns the states above into such taints.
        "kube_node_spec_taint" if !label("key").starts_with("node.kubernetes.io/") => {
            let text = format!("has the taint {}:{}", label("key"), label("effect"));
            (FactKind::Configuration, text)
        }
        "kube_deployment_spec_paused" => (FactKind::Configuration, "paused".to_owned()),
        "kube_cronjob_spec_suspend" => (FactKind::Configuration, "suspended".to_owned()),
        "kube_deployment_status_condition" if (condition, status) == ("ReplicaFailure", "true") => {
            (FactKind::Unschedulable, "cannot create pods".to_owned())
        }
        "kube_persistentvolumeclaim_status_phase" if label("phase") != "Bound" => {
            let (name, phase) = (label("persistentvolumeclaim"), label("phase"));
            (FactKind::Volume, format!("volume claim {name} is {phase}"))
        }
        "kube_job_failed" if condition == "true" => {
            let job = label("job_name");
            let own = [("job_name", job)];
            let mut reasons = thing.matching("kube_job_status_failed", &own);
            let reason = reasons.find(|it| it.last().value > 0.0 && !it.label("reason").is_empty());
            let reason = reason.map(|it| format!(" ({})", it.label("reason")));
            let text = format!("job {job} failed{}", reason.unwrap_or_default());
            (FactKind::Termination, text)
        }
        _ => return None,
    })
}

/// Returns the states that `thing` was in during the period, and its single events.
pub(super) fn states(thing: &Thing, times: Times) -> Vec<Statement> {
    let mut statements = Vec::new();
    for (metric, all) in &thing.series {
        for series in all {
            let Some((kind, text)) = describe_state(metric, series, thing) else {
                continue;
            };
            let episode = match series.label("condition") {
                "Ready" => loss(thing, series, times),
                _ => series.when_set(times.start),
            };
            let Some(episode) = episode else {
                continue;
            };
            let state = times.of(series).state(kind, episode, text);
            // Nodes are born with their taints, and a job does not recover when it is deleted.
            match (kind, state.time) {
                (_, None) if metric == "kube_node_spec_taint" => {}
                (FactKind::Termination, Some(time)) => statements.push(Statement {
                    is_failure: true,
                    ..Statement::event(kind, time, state.text)
                }),
                _ => statements.push(Statement {
                    is_failure: kind != FactKind::Configuration,
                    ..state
                }),
            }
        }
    }
    statements.extend(node_events(thing, times));
    statements.extend(configuration_changes(thing, times));
    statements.extend(full_volumes(thing, times));
    statements.extend(full_quotas(thing, times));
    statements
}

/// Returns when a `series` of a node's readiness says that it was lost. A node is also not ready
/// when it joins, and when an autoscaler removes it.
fn loss(node: &Thing, series: &History, times: Times) -> Option<(i64, i64)> {
    let (start, end) = series.when_set(times.start)?;
    let times = times.of(series);
    let has_joined = start == series.first().start
        && times.known_start(start).is_some()
        && end - start <= LOOKBACK;
    let is_removal = |it: &History| {
        let key = it.label("key");
        let is_of_autoscaler =
            key == "ToBeDeletedByClusterAutoscaler" || key.starts_with("karpenter.sh/disrupt");
        is_of_autoscaler && it.first().start <= start && it.last().end >= start
    };
    let is_planned = has_joined || node.all("kube_node_spec_taint").iter().any(is_removal);
    (series.label("status") != "true" && !is_planned).then_some((start, end))
}

/// Returns when a node stopped being ready during the period.
pub(super) fn time_of_loss(node: &Thing, times: Times) -> Option<i64> {
    let all = node.matching("kube_node_status_condition", &[("condition", "Ready")]);
    all.filter_map(|it| loss(node, it, times))
        .map(|it| it.0)
        .min()
}

fn node_events(node: &Thing, times: Times) -> Vec<Statement> {
    let mut events = Vec::new();
    for step in node
        .all("node_boot_time_seconds")
        .iter()
        .flat_map(History::steps)
    {
        // The boot time also moves with the clock.
        let time = (step.to * 1000.0) as i64;
        if time > times.first {
            events.push(Statement {
                is_failure: true,
                ..Statement::event(FactKind::Node, time.min(step.time), "rebooted".to_owned())
            });
        }
    }
    events.dedup_by(|a, b| a.last - b.last < LOOKBACK);

    let mut infos = Vec::from_iter(node.all("kube_node_info"));
    infos.sort_by_key(|it| it.first().start);
    for [old, new] in infos.array_windows() {
        let versions = [old, new].map(|it| it.label("kubelet_version"));
        let text = format!("kubelet {} → {}", versions[0], versions[1]);
        events.push(Statement::event(FactKind::Rollout, new.first().start, text));
    }
    let latest = infos.iter().max_by_key(|it| it.last().end);
    if let Some(time) = latest.and_then(|it| times.of(it).known_end(it.last().end)) {
        let text = "removed from the cluster".to_owned();
        events.push(Statement::event(FactKind::Node, time, text));
    }
    events
}

fn configuration_changes(thing: &Thing, times: Times) -> Vec<Statement> {
    let mut changes = Vec::new();
    for (label, noun) in [("configmap", "config map"), ("secret", "secret")] {
        for series in thing.all(&format!("kube_{label}_metadata_resource_version")) {
            // Controllers keep their leases and their status in objects that change all the time.
            let edit = series.steps().next().filter(|it| it.time >= times.start);
            let deletion = times.of(series).known_end(series.last().end);
            for (time, verb) in [
                (edit.map(|it| it.time), "changed"),
                (deletion, "was deleted"),
            ] {
                let text = || format!("{noun} {} {verb}", series.label(label));
                changes
                    .extend(time.map(|it| Statement::event(FactKind::Configuration, it, text())));
            }
        }
    }
    changes
}

fn full_volumes(thing: &Thing, times: Times) -> Vec<Statement> {
    let mut statements = Vec::new();
    for (free, total, resource) in [
        ("available_bytes", "capacity_bytes", "bytes"),
        ("inodes_free", "inodes", "inodes"),
    ] {
        let totals = thing.all(&format!("kubelet_volume_stats_{total}")).iter();
        let totals = BTreeMap::from_iter(totals.map(|it| (it.label("persistentvolumeclaim"), it)));
        for free in thing.all(&format!("kubelet_volume_stats_{free}")) {
            let name = free.label("persistentvolumeclaim");
            let Some(total) = totals.get(name) else {
                continue;
            };
            let used = |value: f64, time| 1.0 - value / total.value_at(time);
            let is_full = |it: &super::objects::Span| used(it.value, it.start) >= FULL_VOLUME;
            let Some(episode) = free.episode(times.start, is_full) else {
                continue;
            };
            let (start, end) = (times.start.max(free.first().start), episode.1);
            let (before, after) = (free.value_at(start), free.value_at(end));
            let mut text = format!("volume {name} has used {}", percent(used(after, end)));
            if resource == "inodes" {
                text += " of its inodes";
            }
            let left = after / (before - after) * (end - start) as f64;
            if left.is_finite() && left > 0.0 {
                let hourly = quantity(resource, (before - after) / (end - start) as f64 * 3.6e6);
                text += &format!(" (full in {} at {hourly} an hour)", duration(left));
            }
            // The time is that of crossing this share.
            text += &format!(", and over {}", percent(FULL_VOLUME));
            statements.push(times.state(FactKind::Volume, episode, text));
        }
    }
    statements
}

fn full_quotas(thing: &Thing, times: Times) -> Vec<Statement> {
    let mut statements = Vec::new();
    for hard in thing.matching("kube_resourcequota", &[("type", "hard")]) {
        let (name, resource) = (hard.label("resourcequota"), hard.label("resource"));
        for step in hard.steps() {
            let [from, to] = [step.from, step.to].map(|it| quantity(resource, it));
            let text = format!("quota {name} for {resource} {from} → {to}");
            statements.push(Statement::event(FactKind::Configuration, step.time, text));
        }
        let own = [
            ("type", "used"),
            ("resourcequota", name),
            ("resource", resource),
        ];
        for used in thing.matching("kube_resourcequota", &own) {
            let is_full = |it: &super::objects::Span| {
                it.value > 0.0 && it.value >= FULL_QUOTA * hard.value_at(it.end)
            };
            if let Some(episode) = used.episode(times.start, is_full) {
                let [used, hard] =
                    [used, hard].map(|it| quantity(resource, it.value_at(episode.1)));
                let text = format!("quota {name} has used {used} of {hard} for {resource}");
                statements.push(times.state(FactKind::Quota, episode, text));
            }
        }
    }
    statements
}
