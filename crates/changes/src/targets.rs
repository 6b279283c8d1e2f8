//! What the series say about their targets: when each had samples, restarted or reloaded, and which
//! version it ran.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use model::seam::SeriesData;
use model::{Labels, METRIC_NAME, SCRAPE_REPORT_NAMES};

use crate::entity::{Directory, Entity, Field, is_label_of, is_service_label};
use crate::grid::{Grid, LOOKBACK, MINUTE, Window};
use crate::report::{Event, EventKind};
use crate::table::Row;

pub(crate) const VERSION_LABEL: &str = "version";
const VERSION_LABELS: [&str; 3] = [
    VERSION_LABEL,
    "service_version",
    "app_kubernetes_io_version",
];
/// Samples may take this long to arrive, so a job without newer ones has not vanished.
pub(crate) const DELIVERY_TIME: i64 = 2 * MINUTE;
/// How long after its start a process may behave differently.
const WARM_UP: i64 = 5 * MINUTE;
const CLUE_BYTES: usize = 64;

/// Returns the labels of the target that a series belongs to.
pub(crate) fn target_of(labels: &Labels) -> Labels {
    labels.filter_labels_by_name(|name| {
        name == "instance" || is_label_of(&[Field::Pod], name) || is_service_label(name)
    })
}

pub(crate) fn service_of(labels: &Labels) -> Labels {
    labels.filter_labels_by_name(is_service_label)
}

/// Returns an event whose entity is not known yet.
fn event(time: i64, kind: EventKind, labels: Labels) -> Event {
    Event {
        time,
        kind,
        labels,
        entity: Entity::default(),
    }
}

/// What single metrics say about their targets. It is collected while the series are read.
#[derive(Default)]
pub(crate) struct Clues {
    /// For each target and each metric with a version, when each version had its first sample.
    versions: BTreeMap<Labels, BTreeMap<String, BTreeSet<(i64, String)>>>,
    events: BTreeSet<Event>,
}

impl Clues {
    pub(crate) fn has_versions(&self) -> bool {
        !self.versions.is_empty()
    }

    /// Returns the bytes that it retains.
    pub(crate) fn note(&mut self, series: &SeriesData, window: &Window) -> usize {
        let (labels, name) = (&series.labels, series.labels.metric_name());
        let kind = match name {
            "process_start_time_seconds" => EventKind::Restart,
            _ if name.contains("reload") && name.ends_with("_timestamp_seconds") => {
                EventKind::Reload
            }
            "up" | "target_info" | "app_info" => return self.note_version(series),
            _ if name.ends_with("build_info") => return self.note_version(series),
            _ => return 0,
        };
        let count = self.events.len();
        for values in series.values.chunk_by(|a, b| a == b) {
            let time = (values[0] * 1000.0) as i64;
            if (window.first..=window.last()).contains(&time) {
                self.events.insert(event(time, kind, target_of(labels)));
            }
        }
        (self.events.len() - count) * (CLUE_BYTES + labels.as_bytes().len())
    }

    fn note_version(&mut self, series: &SeriesData) -> usize {
        let labels = &series.labels;
        let Some(version) = VERSION_LABELS.iter().find_map(|name| labels.get(name)) else {
            return 0;
        };
        let metrics = self.versions.entry(target_of(labels)).or_default();
        let versions = metrics.entry(labels.metric_name().to_owned()).or_default();
        versions.insert((series.timestamps[0], version.to_owned()));
        CLUE_BYTES + labels.as_bytes().len()
    }
}

/// One target.
pub(crate) struct Target {
    /// For each step, whether the target had samples of its own.
    pub(crate) has_samples: Vec<bool>,
    /// The steps in which its process started or restarted.
    pub(crate) starts: Vec<usize>,
    /// The step after its last samples, if no other target of its service has replaced it.
    pub(crate) lost_at: Option<usize>,
    /// Its latest version, and whether that was deployed within the grid.
    pub(crate) version: Option<(String, bool)>,
    /// Whether any of its series is about itself, and not about an object that it describes.
    is_real: bool,
    moving_counters: usize,
    resets: BTreeMap<usize, usize>,
}

impl Target {
    /// Whether its process had started shortly before `step`.
    pub(crate) fn is_warming_up(&self, step: usize, grid: &Grid) -> bool {
        let length = grid.steps_in(WARM_UP);
        (self.starts.iter()).any(|start| (start.saturating_sub(1)..=start + length).contains(&step))
    }

    /// Returns the steps in which most of its counters were reset. A single one may be a gauge.
    fn steps_with_restart(&self, grid: &Grid) -> Vec<usize> {
        let mut steps: Vec<usize> = Vec::new();
        for &step in self.resets.keys() {
            let resets: usize = self.resets.range(step..step + 2).map(|it| it.1).sum();
            let is_new = (steps.last()).is_none_or(|last| step > last + grid.steps_in(MINUTE));
            if is_new && 2 * resets > self.moving_counters {
                steps.push(step);
            }
        }
        steps
    }
}

/// The targets of one service together.
pub(crate) struct Service {
    /// For each step, whether a series without a sample was really absent. That is unknown before
    /// the service was first monitored, and while none of its samples have arrived for a short time.
    pub(crate) is_observed: Vec<bool>,
    pub(crate) targets: usize,
    /// Whether it had no samples in the baseline.
    pub(crate) is_new: bool,
}

/// The targets and services of all rows.
pub(crate) struct Targets {
    pub(crate) targets: HashMap<Labels, Target>,
    pub(crate) services: HashMap<Labels, Service>,
    pub(crate) events: Vec<Event>,
}

impl Targets {
    pub(crate) fn new<'r>(
        rows: impl Iterator<Item = &'r Row>,
        clues: &Clues,
        directory: &Directory,
        grid: &Grid,
    ) -> Self {
        let mut targets = collect_targets(rows, directory, grid);
        let mut by_service: BTreeMap<Labels, Vec<(&Labels, &mut Target)>> = BTreeMap::new();
        for target in &mut targets {
            let of_service = by_service.entry(service_of(target.0)).or_default();
            of_service.push(target);
        }

        let mut events = Vec::new();
        let mut services = HashMap::new();
        for (labels, mut members) in by_service {
            let mut has_samples = vec![false; grid.len()];
            for (_, target) in &members {
                std::iter::zip(&mut has_samples, &target.has_samples).for_each(|(a, b)| *a |= b);
            }
            // Recorded series have the job of its targets, but no instance.
            if members
                .iter()
                .any(|(labels, _)| labels.get("instance").is_some())
            {
                members
                    .retain(|(labels, _)| labels.get("instance").or(labels.get("pod")).is_some());
            }
            let service = Service {
                is_observed: observed_steps(&has_samples, grid),
                targets: members.len(),
                is_new: !has_samples[..grid.baseline_steps].contains(&true),
            };
            find_starts_and_stops(&mut members, &service, grid, &mut events);
            find_versions(&mut members, clues, grid, &mut events);
            services.insert(labels, service);
        }
        add_reported_events(&mut targets, clues, grid, &mut events);
        // The pods that an exporter describes come and go, but the exporter does not.
        events.retain(|it| {
            targets
                .get(&target_of(&it.labels))
                .is_none_or(|it| it.is_real)
        });
        let mut events = without_implied_events(events, grid);
        for event in &mut events {
            let series = event.labels.with_label(METRIC_NAME, "up");
            event.entity = directory.entity_of(&series);
        }

        Self {
            targets,
            services,
            events,
        }
    }
}

fn collect_targets<'r>(
    rows: impl Iterator<Item = &'r Row>,
    directory: &Directory,
    grid: &Grid,
) -> HashMap<Labels, Target> {
    let mut targets = HashMap::new();
    for row in rows {
        let target = targets.entry(target_of(&row.labels));
        let target = target.or_insert_with(|| Target {
            has_samples: vec![false; grid.len()],
            starts: Vec::new(),
            lost_at: None,
            version: None,
            is_real: false,
            moving_counters: 0,
            resets: BTreeMap::new(),
        });
        target.is_real = target.is_real || directory.object_of(&row.labels).is_none();
        // The scraper also reports a target that is down.
        let name = row.labels.metric_name();
        if name == "up" || !SCRAPE_REPORT_NAMES.contains(&name) {
            let least = if name == "up" { 1.0 } else { f32::MIN };
            let steps = std::iter::zip(&mut target.has_samples, &row.values);
            steps.for_each(|(has_samples, value)| *has_samples |= *value >= least);
        }
        if row.is_counter && row.values.iter().any(|rate| *rate > 0.0) {
            target.moving_counters += 1;
            for step in &row.resets {
                *target.resets.entry(usize::from(*step)).or_default() += 1;
            }
        }
    }
    targets
}

fn observed_steps(has_samples: &[bool], grid: &Grid) -> Vec<bool> {
    let mut is_observed = Vec::with_capacity(has_samples.len());
    for run in has_samples.chunk_by(|a, b| a == b) {
        let (start, end) = (is_observed.len(), is_observed.len() + run.len());
        let is_known = match (start, end) {
            _ if run[0] => true,
            (0, _) => end > grid.baseline_steps,
            _ if end == grid.len() => run.len() > grid.steps_in(DELIVERY_TIME),
            _ => end > grid.baseline_steps && run.len() > grid.steps_in(LOOKBACK),
        };
        is_observed.resize(end, is_known);
    }
    is_observed
}

fn find_starts_and_stops(
    targets: &mut [(&Labels, &mut Target)],
    service: &Service,
    grid: &Grid,
    events: &mut Vec<Event>,
) {
    let first_observed = service.is_observed.iter().position(|it| *it).unwrap_or(0);
    let margin = grid.steps_in(MINUTE);
    let mut latest_start = 0;
    for (labels, target) in targets.iter_mut() {
        let mut add = |kind, step| {
            events.push(event(grid.time(step), kind, (*labels).clone()));
        };
        target.starts = target.steps_with_restart(grid);
        (target.starts.iter()).for_each(|step| add(EventKind::Restart, *step));

        let first = target.has_samples.iter().position(|it| *it);
        if let Some(first) = first.filter(|first| *first > first_observed + margin) {
            add(EventKind::Start, first);
            target.starts.push(first);
            latest_start = latest_start.max(first);
        }
        let end = target.has_samples.iter().rposition(|it| *it);
        let end = end.map(|last| last + 1);
        target.lost_at = end.filter(|end| end + grid.steps_in(DELIVERY_TIME) < grid.len());
        target.lost_at.inspect(|end| add(EventKind::Stop, *end));
    }
    for (_, target) in targets {
        let is_replaced = |end: &mut usize| latest_start + grid.steps_in(WARM_UP) >= *end;
        target.lost_at.take_if(is_replaced);
    }
}

fn find_versions(
    targets: &mut [(&Labels, &mut Target)],
    clues: &Clues,
    grid: &Grid,
    events: &mut Vec<Event>,
) {
    // Of several metrics with a version, one that changes is more likely that of the application.
    let histories = Vec::from_iter(targets.iter().map(|(labels, _)| {
        let metrics = clues.versions.get(*labels)?.values();
        metrics.rev().max_by_key(|versions| versions.len())
    }));
    let all = || histories.iter().flatten().copied().flatten();
    let Some(earliest) = all().map(|(time, _)| *time).min() else {
        return;
    };
    let is_initial = |(time, _): &&(i64, String)| *time <= earliest + grid.step.max(MINUTE);
    let initial = BTreeSet::from_iter(all().filter(is_initial).map(|(_, version)| version));

    for ((labels, target), history) in targets.iter_mut().zip(&histories) {
        for (time, version) in history.iter().copied().flatten() {
            let is_new = match &target.version {
                Some((previous, _)) if previous == version => continue,
                Some(_) => true,
                None => !initial.contains(version),
            };
            target.version = Some((version.clone(), is_new));
            if is_new {
                let labels = labels.with_label(VERSION_LABEL, version);
                events.push(event(*time, EventKind::Version, labels));
            }
        }
    }
}

/// Adds the restarts and reloads whose times the targets expose.
fn add_reported_events(
    targets: &mut HashMap<Labels, Target>,
    clues: &Clues,
    grid: &Grid,
    events: &mut Vec<Event>,
) {
    let windows = grid.windows();
    for event in &clues.events {
        let target = targets.get_mut(&event.labels);
        if let Some(target) = target.filter(|_| event.kind == EventKind::Restart) {
            (target.starts).extend(windows.iter().find_map(|it| it.step_of(event.time)));
        }
        events.push(event.clone());
    }
}

/// Keeps one of the events that a target has at about the same time: a new version implies a start,
/// and a start implies that a process has started and has loaded its configuration.
fn without_implied_events(mut events: Vec<Event>, grid: &Grid) -> Vec<Event> {
    let order = [
        EventKind::Version,
        EventKind::Start,
        EventKind::Restart,
        EventKind::Reload,
        EventKind::Stop,
    ];
    events.sort_by_key(|it| (order.iter().position(|kind| *kind == it.kind), it.time));
    let tolerance = (2 * grid.step).max(MINUTE / 2);
    let mut kept: HashMap<Labels, BTreeSet<i64>> = HashMap::new();
    events.retain(|event| {
        let times = kept.entry(target_of(&event.labels)).or_default();
        let mut near = times.range(event.time - tolerance..=event.time + tolerance);
        let is_implied =
            near.next().is_some() && !matches!(event.kind, EventKind::Version | EventKind::Stop);
        if !is_implied {
            times.insert(event.time);
        }
        !is_implied
    });
    events.sort();
    events
}
