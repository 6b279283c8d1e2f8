//! Judges together the counters of a target whose series all appear in one scrape.
//!
//! Such a target is either a new process, or an old one with new labels. A small counter does not
//! show which. So the target is old, with all its counters, if its process started long before, if
//! it takes over the values of a target that has just ended, or if one of its counters is old.

use std::collections::{BTreeSet, HashMap};

use model::seam::SeriesData;
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher, TimeRange};

use super::first_sample::{FirstSample, MAX_EVIDENCE_DISTANCE};
use super::renamed::{
    RenameCandidates, candidates_by_metric, label_names, metric_and_target_labels,
};
use super::store::{AggregationStore, run_blocking, selectors_for_series};
use super::sum::{Point, samples_without_nan_or_infinity};

const UP: &str = "up";
const PROCESS_START: &str = "process_start_time_seconds";
/// How far before a first sample evidence is considered, in ms.
const HISTORY: i64 = 3 * MAX_EVIDENCE_DISTANCE;
/// The longest gap between a target's last scrape and its first under new labels, in intervals.
const MAX_GAP_INTERVALS: i64 = 3;

fn is_target_name(name: &str) -> bool {
    name == "job" || name == "instance"
}

fn target_of(labels: &Labels) -> Labels {
    labels.filter_labels_by_name(is_target_name)
}

/// Whether a label's value names a pod, as `pod` and `kubernetes_pod_name` do. New labels leave it.
fn identifies_pod(name: &str) -> bool {
    name.contains("pod")
}

/// Whether new labels could have turned one target into the other. A pod that has nothing in common
/// with a target outside Kubernetes is another process.
fn may_be_same_process(a: &Labels, b: &Labels) -> bool {
    (["job", "instance", "pod"].iter()).any(|name| a.get(name) == b.get(name))
}

/// The counters that first appeared in one scrape of a target.
#[derive(Default)]
struct Scrape {
    time: i64,
    /// The counters, as positions in the list of first samples.
    counters: Vec<usize>,
    /// Whether a series with the same `job` and `instance` has an earlier sample.
    has_earlier_samples: bool,
    /// The series `up` that begins with this scrape, as after any change of the target's labels.
    new_up: Option<Labels>,
    /// When the target's process started, in ms.
    process_start: Option<i64>,
}

impl Scrape {
    fn is_first_of_target(&self) -> bool {
        self.new_up.is_some() || !self.has_earlier_samples
    }

    /// Returns the labels of a counter that would be the same under other labels of its target.
    fn lasting_labels(&self, counter: &Labels) -> Labels {
        counter.filter_labels_by_name(|name| {
            let is_of_target = (self.new_up.as_ref()).is_some_and(|up| up.get(name).is_some());
            name == METRIC_NAME || identifies_pod(name) || !(is_of_target || is_target_name(name))
        })
    }
}

/// What the series of other targets with the same labels show about one counter.
#[derive(Clone, Default)]
struct Predecessors {
    /// Whether the counter could continue one of them, as far as its first sample shows.
    has_suspect: bool,
    /// Up to two that have ended with at most its value, with their last samples.
    ended: Vec<(Labels, Point)>,
    /// Whether one has ended with a higher value.
    has_ended_higher: bool,
}

/// The first samples of counters, grouped by target and scrape.
pub(super) struct NewTargets {
    first_samples: Vec<FirstSample>,
    scrapes: HashMap<Labels, Vec<Scrape>>,
    predecessors: Vec<Predecessors>,
    /// For each start time of a process, when any target first exposed it. Both are in ms.
    first_exposed: HashMap<i64, i64>,
    /// The counters whose predecessors are looked for.
    searched: HashMap<String, Vec<RenameCandidates>>,
}

impl NewTargets {
    pub(super) fn new(first_samples: Vec<FirstSample>) -> Self {
        let mut counters: HashMap<(Labels, i64), Vec<usize>> = HashMap::new();
        for (position, first) in first_samples.iter().enumerate() {
            if first.labels.get("instance").is_some() {
                let key = (target_of(&first.labels), first.sample.0);
                counters.entry(key).or_default().push(position);
            }
        }

        let mut scrapes: HashMap<Labels, Vec<Scrape>> = HashMap::new();
        for ((target, time), counters) in counters {
            let firsts = || counters.iter().map(|position| &first_samples[*position]);
            let has_returned = firsts().any(|first| first.previous.is_some() && !first.is_renamed);
            if !has_returned && firsts().any(FirstSample::may_continue_renamed_series) {
                scrapes.entry(target).or_default().push(Scrape {
                    time,
                    counters,
                    ..Scrape::default()
                });
            }
        }
        Self {
            predecessors: vec![Predecessors::default(); first_samples.len()],
            first_samples,
            scrapes,
            first_exposed: HashMap::new(),
            searched: HashMap::new(),
        }
    }

    /// Reads the other series of the targets, and then the series that their counters may continue.
    pub(super) async fn read_evidence(
        self,
        store: &dyn AggregationStore,
        read_range: TimeRange,
    ) -> Result<Self, Failure> {
        let Some(oldest) = self.scrapes.values().flatten().map(|s| s.time).min() else {
            return Ok(self);
        };
        let range = TimeRange {
            after: oldest - HISTORY,
            ..read_range
        };
        let (selectors, targets) = run_blocking(move || (self.target_selectors(), self)).await?;
        let visit = |targets: &mut Self, _, series: &SeriesData| targets.add_own_series(series);
        let mut targets = store.fold_series(selectors, range, targets, visit).await?;

        let (selectors, targets) = run_blocking(move || (targets.begin_search(), targets)).await?;
        let visit = |targets: &mut Self, _, series: &SeriesData| targets.add_other_series(series);
        store.fold_series(selectors, range, targets, visit).await
    }

    fn target_selectors(&self) -> Vec<Vec<Matcher>> {
        let mut series = BTreeSet::new();
        for (target, scrapes) in &self.scrapes {
            series.insert(target.with_label(METRIC_NAME, UP));
            let counters = scrapes.iter().flat_map(|scrape| &scrape.counters);
            series.extend(
                counters.map(|at| metric_and_target_labels(&self.first_samples[*at].labels)),
            );
        }
        let mut selectors = selectors_for_series(&mut Vec::from_iter(series));
        selectors.push(vec![Matcher::equal(METRIC_NAME, PROCESS_START)]);
        selectors
    }

    fn add_own_series(&mut self, series: &SeriesData) {
        if series.labels.metric_name() == PROCESS_START {
            let mut previous = None;
            for (time, start) in samples_without_nan_or_infinity(series, 0..series.timestamps.len())
            {
                let start = (start.value_or_count() * 1000.0) as i64;
                if previous.replace(start) != Some(start) {
                    let first = self.first_exposed.entry(start).or_insert(time);
                    *first = time.min(*first);
                }
            }
        }
        for scrape in (self.scrapes.get_mut(&target_of(&series.labels)).into_iter()).flatten() {
            let from = (series.timestamps).partition_point(|at| *at <= scrape.time - HISTORY);
            let mut samples =
                samples_without_nan_or_infinity(series, from..series.timestamps.len());
            match (samples.next(), series.labels.metric_name()) {
                (Some((time, _)), _) if time < scrape.time => scrape.has_earlier_samples = true,
                (Some((time, _)), UP) if time == scrape.time => {
                    scrape.new_up = Some(series.labels.clone());
                }
                (Some((time, start)), PROCESS_START) if time == scrape.time => {
                    let start = (start.value_or_count() * 1000.0) as i64;
                    scrape.process_start = scrape.process_start.max(Some(start));
                }
                _ => {}
            }
        }
    }

    /// Chooses the counters whose age is still unknown, and returns selectors for the series of any
    /// target that have the same value or none for each of their lasting labels.
    fn begin_search(&mut self) -> Vec<Vec<Matcher>> {
        // A young process whose start time was exposed before may have run under other labels.
        let is_age_unknown = |scrape: &Scrape| {
            scrape.process_start.is_none_or(|start| {
                scrape.time - start <= MAX_EVIDENCE_DISTANCE
                    && self
                        .first_exposed
                        .get(&start)
                        .is_some_and(|at| *at < scrape.time)
            })
        };
        let counters: Vec<(usize, Labels)> = (self.scrapes.values().flatten())
            .filter(|scrape| scrape.is_first_of_target() && is_age_unknown(scrape))
            .flat_map(|scrape| scrape.counters.iter().map(move |at| (*at, scrape)))
            .map(|(at, scrape)| (at, scrape, &self.first_samples[at]))
            .filter(|(.., first)| first.previous.is_none() && !first.has_recent_start())
            .map(|(at, scrape, first)| (at, scrape.lasting_labels(&first.labels)))
            .collect();
        self.searched = candidates_by_metric(counters.iter().map(|(at, labels)| (*at, labels)));

        let series: BTreeSet<Labels> = counters.into_iter().map(|(_, labels)| labels).collect();
        let or_absent = |matcher: Matcher| match matcher.match_op() {
            _ if matcher.name() == METRIC_NAME => Some(matcher),
            MatchOp::Equal => {
                let pattern = format!("{}|", regex::escape(matcher.value()));
                Matcher::new(matcher.name(), MatchOp::Regex, pattern).ok()
            }
            _ => Matcher::new(
                matcher.name(),
                MatchOp::Regex,
                format!("{}|", matcher.value()),
            )
            .ok(),
        };
        (selectors_for_series(&mut Vec::from_iter(series)).into_iter())
            .map(|matchers| matchers.into_iter().filter_map(or_absent).collect())
            .collect()
    }

    fn add_other_series(&mut self, series: &SeriesData) {
        let labels = &series.labels;
        for candidates in (self.searched.get_mut(labels.metric_name()).into_iter()).flatten() {
            let mut common = label_names(labels);
            common.retain(|name| candidates.shape.contains(name));
            for at in candidates.find_all_matching_labels(&self.first_samples, labels, common) {
                self.predecessors[*at].add(&self.first_samples[*at], series);
            }
        }
    }

    /// Returns the first samples, with those of old targets marked as old or continued.
    pub(super) fn judge_counters(mut self, max_initial_value: f64) -> Vec<FirstSample> {
        for scrape in (self.scrapes.values().flatten()).filter(|s| s.is_first_of_target()) {
            let firsts = || scrape.counters.iter().map(|at| &self.first_samples[*at]);
            let found = || scrape.counters.iter().map(|at| &self.predecessors[*at]);
            let was_restarted = found().any(|p| p.has_ended_higher && p.ended.is_empty());
            let is_successor = !was_restarted && found().any(|p| !p.ended.is_empty());

            // The time from which the target is known to be new, or `None` if it is old.
            let new_from = match scrape.process_start {
                Some(start) if scrape.time - start > MAX_EVIDENCE_DISTANCE => None,
                _ if is_successor => None,
                None if firsts().any(|first| first.is_renamed) => None,
                start => firsts()
                    .zip(found())
                    .try_fold(scrape.time, |mut from, (first, found)| {
                        // Whether a suspect has ended shows only at the counter's next sample.
                        if found.has_suspect {
                            from = from.max(first.next_time?);
                        }
                        if start.is_none() {
                            from = from.max(first.time_of_evidence_for_zero(max_initial_value)?);
                        }
                        Some(from)
                    }),
            };

            for at in &scrape.counters {
                let first = &mut self.first_samples[*at];
                first.is_old |= new_from.is_none() && !first.has_recent_start();
                if first.previous.is_none() {
                    first.counts_from = new_from.unwrap_or(scrape.time);
                }
                if let ([(_, last)], Some(next_time), true) = (
                    &self.predecessors[*at].ended[..],
                    first.next_time,
                    is_successor,
                ) {
                    (first.previous, first.counts_from) = (Some(last.clone()), next_time);
                    first.continues_other_target = true;
                }
            }
        }
        self.first_samples
    }
}

impl Predecessors {
    fn add(&mut self, first: &FirstSample, other: &SeriesData) {
        let Some((last, interval)) = first.last_regular_sample_of(other) else {
            return;
        };
        let value = last.1.value_or_count();
        if value <= 0.0
            || first.sample.0 - last.0 > MAX_GAP_INTERVALS * interval
            || !may_be_same_process(&other.labels, &first.labels)
        {
            return;
        }
        let can_follow = value <= first.sample.1.value_or_count();
        self.has_suspect |= can_follow;

        // The two may have different scrape intervals, but a live series has no gap this long.
        let Some(next_time) = first.next_time else {
            return;
        };
        let has_ended = next_time - last.0 > interval
            && (first.next_sample_time_of(other)).is_none_or(|at| at > next_time);
        self.has_ended_higher |= has_ended && !can_follow;
        let is_known = self.ended.iter().any(|(labels, _)| *labels == other.labels);
        if has_ended && can_follow && !is_known && self.ended.len() < 2 {
            self.ended.push((other.labels.clone(), last));
        }
    }
}
