//! What was done to a workload: new images, limits and revisions, and scaling.

use std::collections::{BTreeMap, BTreeSet};

use super::objects::{CONTAINER_MEMORY, History, Step, Thing, WANTED_PODS};
use super::pods::Pod;
use super::words::{images, quantity};
use super::{Statement, Times};
use crate::entity::Field;
use crate::grid::LOOKBACK;
use crate::report::FactKind;
use crate::targets::DELIVERY_TIME;

const NONE: &str = "none";

/// A part of a pod's specification.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Setting<'t> {
    Image {
        container: &'t str,
    },
    /// `bound` is "limit" or "request".
    Resource {
        bound: &'static str,
        container: &'t str,
        resource: &'t str,
    },
    Revision,
}

/// A time in which one pod had a value of a setting.
struct Use {
    start: i64,
    end: i64,
    value: String,
    /// Whether the exporter had reported other objects before the first sample.
    is_start_known: bool,
}

/// The first use of a value that no pod had at that time.
struct Replacement<'t> {
    time: i64,
    setting: Setting<'t>,
    from: String,
    to: String,
}

/// Returns the image of each container.
pub(super) fn image_series(thing: &Thing) -> impl Iterator<Item = (&History, &str)> {
    let main = match thing.all("kube_pod_container_info") {
        [] => thing.all(CONTAINER_MEMORY),
        series => series,
    };
    let all = main.iter().chain(thing.all("kube_pod_init_container_info"));
    // The runtime may report another tag of the same image.
    let images = all.map(|it| match it.label("image_spec") {
        "" => (it, it.label("image")),
        image => (it, image),
    });
    images.filter(|(it, image)| !image.is_empty() && !matches!(it.label("container"), "" | "POD"))
}

fn uses_of<'t>(
    thing: &'t Thing,
    pods: &BTreeMap<&str, Pod<'_>>,
    times: Times,
) -> BTreeMap<Setting<'t>, Vec<Use>> {
    let mut by_pod: BTreeMap<(Setting<'t>, &str, &str), Vec<Use>> = BTreeMap::new();
    let mut add = |setting, series: &'t History, value: &dyn Fn(f64) -> String| {
        let is_start_known = times.of(series).known_start(series.first().start).is_some();
        let uses = by_pod.entry((setting, series.label("pod"), series.label("uid")));
        uses.or_default().extend(series.spans.iter().map(|it| Use {
            start: it.start,
            end: it.end,
            value: value(it.value),
            is_start_known,
        }));
    };
    for (series, image) in image_series(thing) {
        let container = series.label("container");
        add(Setting::Image { container }, series, &|_| image.to_owned());
    }
    for (bound, metric) in [
        ("limit", "kube_pod_container_resource_limits"),
        ("request", "kube_pod_container_resource_requests"),
    ] {
        let mut settings: BTreeMap<(&str, &str), BTreeSet<(&str, &str)>> = BTreeMap::new();
        let setting = |(container, resource)| Setting::Resource {
            bound,
            container,
            resource,
        };
        for series in thing.all(metric) {
            let key = (series.label("container"), series.label("resource"));
            add(setting(key), series, &|value| quantity(key.1, value));
            (settings.entry(key).or_default()).insert((series.label("pod"), series.label("uid")));
        }
        for (key, having) in settings {
            let containers = thing.all("kube_pod_container_info").iter();
            for series in containers.filter(|it| it.label("container") == key.0) {
                if !having.contains(&(series.label("pod"), series.label("uid"))) {
                    add(setting(key), series, &|_| NONE.to_owned());
                }
            }
        }
    }
    for (metric, kind, name) in [
        ("kube_pod_owner", "owner_kind", "owner_name"),
        ("kube_pod_info", "created_by_kind", "created_by_name"),
    ] {
        for series in thing.matching(metric, &[(kind, "ReplicaSet")]) {
            add(Setting::Revision, series, &|_| {
                series.label(name).to_owned()
            });
        }
    }
    for series in thing.all("kube_statefulset_status_update_revision") {
        add(Setting::Revision, series, &|_| {
            series.label("revision").to_owned()
        });
    }
    for series in thing.all("kube_daemonset_metadata_generation") {
        add(Setting::Revision, series, &|value| value.to_string());
    }

    let mut all: BTreeMap<Setting<'t>, Vec<Use>> = BTreeMap::new();
    for ((setting, pod, uid), mut uses) in by_pod {
        // A pod has had its first value since it was created, whenever that was first reported.
        if let Some(first) = uses.iter_mut().min_by_key(|it| it.start) {
            let created = pods.get(pod).and_then(|it| it.created(uid));
            let created = created.or(first.is_start_known.then_some(first.start));
            first.start = created.unwrap_or(i64::MIN).min(first.start);
        }
        all.entry(setting).or_default().extend(uses);
    }
    all
}

fn replacements<'t>(setting: Setting<'t>, mut uses: Vec<Use>) -> Vec<Replacement<'t>> {
    uses.sort_by(|a, b| (a.start, &a.value).cmp(&(b.start, &b.value)));
    let mut found: Vec<Replacement<'t>> = Vec::new();
    // For each value so far, the start of its latest use and the end of its last.
    let mut earlier: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
    for Use {
        start, end, value, ..
    } in &uses
    {
        let is_in_use = earlier.get(&**value).is_some_and(|it| it.1 >= *start);
        let recent = start.saturating_sub(DELIVERY_TIME);
        let previous = (earlier.iter()).max_by_key(|(_, (start, end))| (recent.min(*end), *start));
        let is_repeated = found.last().is_some_and(|it| it.to == *value);
        if let Some((from, _)) = previous.filter(|it| *it.0 != value)
            && !is_in_use
            && !is_repeated
            && *start != i64::MIN
        {
            found.push(Replacement {
                time: *start,
                setting,
                from: (*from).to_owned(),
                to: value.clone(),
            });
        }
        let times = earlier.entry(value).or_insert((*start, *end));
        *times = (*start, times.1.max(*end));
    }
    found
}

/// Returns the rollouts of a workload, in order.
pub(super) fn rollouts(
    thing: &Thing,
    pods: &BTreeMap<&str, Pod<'_>>,
    times: Times,
) -> Vec<Statement> {
    let uses = uses_of(thing, pods, times).into_iter();
    let mut all = Vec::from_iter(uses.flat_map(|(setting, uses)| replacements(setting, uses)));
    all.sort_by_key(|it| (it.time, it.setting));
    let mut rollouts: Vec<Vec<Replacement<'_>>> = Vec::new();
    for one in all {
        match rollouts.last_mut() {
            Some(parts)
                if one.time - parts[0].time <= LOOKBACK
                    && parts.iter().all(|it| it.setting != one.setting) =>
            {
                parts.push(one);
            }
            _ => rollouts.push(vec![one]),
        }
    }

    let containers = BTreeSet::from_iter(image_series(thing).map(|it| it.0.label("container")));
    let workload = thing.entity.get(Field::Workload);
    let of = |container: &str| match containers.len() > 1 && container != workload {
        true => format!("container {container} "),
        false => String::new(),
    };
    let describe = |Replacement {
                        setting, from, to, ..
                    }: &Replacement<'_>| match *setting {
        Setting::Image { container } => Some(format!("{}{}", of(container), images(from, to))),
        Setting::Resource {
            bound,
            container,
            resource,
        } => {
            let resource = if resource == "cpu" { "CPU" } else { resource };
            Some(format!("{}{resource} {bound} {from} → {to}", of(container)))
        }
        Setting::Revision => None,
    };
    let to_statement = |mut parts: Vec<Replacement<'_>>| {
        let time = parts[0].time;
        parts.sort_by_key(|it| it.setting);
        let has_image = || image_series(thing).any(|it| it.0.first().start >= time);
        let text = match Vec::from_iter(parts.iter().filter_map(describe)).join(", ") {
            text if !text.is_empty() => text,
            _ if has_image() => "rolled out with the same image".to_owned(),
            _ => "rolled out".to_owned(),
        };
        Statement::event(FactKind::Rollout, time, text)
    };
    rollouts.into_iter().map(to_statement).collect()
}

/// Returns when a workload was created, scaled and deleted.
pub(super) fn scaling(thing: &Thing, times: Times) -> Vec<Statement> {
    let mut statements = Vec::new();
    let maximum = thing.all("kube_horizontalpodautoscaler_spec_max_replicas");
    for Step { time, from, to } in maximum.iter().flat_map(History::steps) {
        let text = format!("maximum of its autoscaler {from} → {to}");
        statements.push(Statement::event(FactKind::Configuration, time, text));
    }
    for series in WANTED_PODS.iter().flat_map(|it| thing.all(it)) {
        if let Some(time) = times.of(series).known_start(series.first().start) {
            statements.push(Statement::event(
                FactKind::Scaling,
                time,
                "created".to_owned(),
            ));
        }
        // An autoscaler takes many steps in one direction.
        let steps = Vec::from_iter(series.steps());
        let is_one_move = |a: &Step, b: &Step| {
            (a.to > a.from) == (b.to > b.from) && (a.time >= times.start) == (b.time >= times.start)
        };
        for steps in steps.chunk_by(is_one_move) {
            let (Step { time, from, .. }, last) = (steps[0], steps[steps.len() - 1]);
            let mut text = format!("scaled from {from} to {}", last.to);
            if maximum.iter().any(|it| it.value_at(last.time) == last.to) {
                text += " (the maximum of its autoscaler)";
            }
            statements.push(Statement {
                is_failure: last.to == 0.0,
                ..Statement::event(FactKind::Scaling, time, text)
            });
        }
        if let Some(time) = times.of(series).known_end(series.last().end) {
            statements.push(Statement {
                is_failure: true,
                ..Statement::event(FactKind::Scaling, time, "deleted".to_owned())
            });
        }
    }
    statements
}
