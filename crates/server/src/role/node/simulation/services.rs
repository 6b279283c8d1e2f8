//! The monitored services: their pods, their incidents and the samples that follow from these.

use std::collections::BTreeMap;
use std::ops::Range;

use model::{Labels, METRIC_NAME};
use testkit::Random;

use super::rules::RuleGroups;
use super::{MINUTE, SECOND, START, format_time, note};

/// How the samples of a service reach Isobar.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Transport {
    Scrape,
    Prometheus,
    Vmagent,
    /// An SDK, which has no queue and sends no staleness markers.
    Otlp,
    /// A sender whose samples are three minutes old. No rule reads this or the following ones.
    AlwaysLate,
    /// A sender that replays the last days.
    Backfill,
    /// A sender that barely gains on the clock.
    Slow,
    /// The same in a tenant without rules.
    SlowOfOtherTenant,
}

impl Transport {
    /// Whether no sample is lost, whatever happens to Isobar.
    pub(super) fn is_lossless(self) -> bool {
        matches!(self, Self::Prometheus | Self::Vmagent)
    }

    pub(super) fn is_slow(self) -> bool {
        matches!(self, Self::Slow | Self::SlowOfOtherTenant)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Incident {
    /// Half of the requests fail.
    Errors,
    /// One pod does not respond.
    PodDown,
    /// The service has no pods.
    Gone,
}

/// The counters of a service's pods.
pub(super) type Counters = BTreeMap<Labels, f64>;

pub(super) struct Service {
    pub(super) job: &'static str,
    pub(super) transport: Transport,
    pub(super) interval: i64,
    pub(super) first_sample_at: i64,
    /// The numbers of the pods, from each time on.
    pods: BTreeMap<i64, Range<i64>>,
    incidents: Vec<(Incident, Range<i64>)>,
}

impl Service {
    /// Generates a service on which most happens around the periods of the `faults`.
    pub(super) fn generate(
        job: &'static str,
        transport: Transport,
        scrape_interval: i64,
        rules: &RuleGroups,
        faults: &[Range<i64>],
        random: &mut Random,
    ) -> Self {
        let mut service = Self {
            job,
            transport,
            interval: match transport {
                Transport::Scrape => scrape_interval,
                _ => random.in_range(1..3) * 15 * SECOND,
            },
            first_sample_at: rules.random_time_between_evaluations(random),
            pods: [(START, 0..random.in_range(1..4))].into(),
            incidents: Vec::new(),
        };
        if job == "batch" {
            let ends_at = faults[0].start - random.in_range(0..2 * MINUTE);
            service.pods.insert(ends_at, 0..0);
        } else if RuleGroups::read_job(job, transport) {
            for fault in faults {
                service.add_events_around(fault, random);
            }
        }
        service
    }

    /// Creates a service with two pods and the given `incidents`.
    pub(super) fn with_incidents(
        job: &'static str,
        transport: Transport,
        interval: i64,
        rules: &RuleGroups,
        incidents: Vec<(Incident, Range<i64>)>,
    ) -> Self {
        for (kind, period) in &incidents {
            let end = format_time(period.end);
            note(period.start, format!("{job}: {kind:?} until {end}"));
        }
        Self {
            job,
            transport,
            interval,
            first_sample_at: rules.last_time_before_evaluations(),
            pods: [(START, 0..2)].into(),
            incidents,
        }
    }

    fn add_events_around(&mut self, fault: &Range<i64>, random: &mut Random) {
        let mut random_time = || {
            let edge = [fault.start, fault.end][random.below(2)];
            edge + random.in_range(-3 * MINUTE..2 * MINUTE)
        };
        let (changed_at, start) = (random_time(), random_time());
        let next = self.pods.values().map(|it| it.end).max().unwrap();
        // The pods are either scaled, or all replaced.
        let first = [self.pods_at(changed_at).start, next][random.below(2)];
        let pods = first..first + random.in_range(1..4);
        note(changed_at, format!("{} has the pods {pods:?}", self.job));
        self.pods.insert(changed_at, pods);

        let kinds = [
            Incident::Errors,
            Incident::Errors,
            Incident::PodDown,
            Incident::Gone,
        ];
        let kind = kinds[random.below(if self.transport == Transport::Otlp {
            2
        } else {
            4
        })];
        let earliest_end = [start, start.max(fault.end - 2 * MINUTE)][random.below(2)];
        let end = earliest_end + random.in_range(30 * SECOND..6 * MINUTE);
        note(
            start,
            format!("{}: {kind:?} until {}", self.job, format_time(end)),
        );
        self.incidents.push((kind, start..end));
    }

    fn pods_at(&self, time: i64) -> Range<i64> {
        self.pods.range(..=time).next_back().unwrap().1.clone()
    }

    /// Advances the `counters` by one interval, and returns the samples at `time`.
    pub(super) fn sample(&self, time: i64, counters: &mut Counters) -> BTreeMap<Labels, f64> {
        let has = |kind| (self.incidents.iter()).any(|it| it.0 == kind && it.1.contains(&time));
        let mut samples = BTreeMap::new();
        let pods = self.pods_at(time);
        for pod in pods.clone().filter(|_| !has(Incident::Gone)) {
            let target = Labels::empty()
                .with_label("job", self.job)
                .with_label("instance", &format!("pod-{pod}"));
            if !RuleGroups::read_job(self.job, self.transport) {
                samples.insert(target.with_label(METRIC_NAME, "other"), 1.0);
                continue;
            }
            let is_up = pod != pods.start || !has(Incident::PodDown);
            if self.transport != Transport::Otlp {
                samples.insert(target.with_label(METRIC_NAME, "up"), is_up.into());
            }
            // The traffic varies, so that an old recorded value differs from the right one.
            let requests = (self.interval / SECOND * 100 + time / self.interval % 37) as f64;
            let errors = if has(Incident::Errors) {
                requests / 2.0
            } else {
                0.0
            };
            for (code, count) in [("200", requests - errors), ("500", errors)] {
                let labels = target.with_label(METRIC_NAME, "requests_total");
                let labels = labels.with_label("code", code);
                let total = counters.entry(labels.clone()).or_default();
                *total += count;
                // As in client libraries, a series appears with its first event.
                samples.extend((is_up && *total > 0.0).then_some((labels, *total)));
            }
        }
        samples
    }
}
