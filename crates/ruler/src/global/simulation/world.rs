//! The incidents and faults that one simulation seed generates, and the data that a region can read
//! during them. Times are in ms since the start of the simulation.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::Duration;

use engine::distribute::{RecordedGaps, merge_samples_from_other_region};
use model::scope::{REGION_LABEL, SCOPE_LABEL};
use model::seam::fake::MemorySource;
use model::seam::{Clock, SeriesData};
use model::{Labels, METRIC_NAME, stale_nan};
use parking_lot::Mutex;
use testkit::Random;
use tokio::time::Instant;

use super::region::Disk;
use crate::Coverage;

pub(super) const SECOND: i64 = 1000;
pub(super) const MINUTE: i64 = 60 * SECOND;
/// The wall-clock time at which the simulation starts, in ms.
pub(super) const EPOCH: i64 = 1_700_000_040_000;
/// All simulated faults begin before this time. The rest of the simulation is long enough for the
/// longest wait for a recovered region's delayed samples.
const LAST_FAULT: i64 = 30 * MINUTE;
pub(super) const END: i64 = 75 * MINUTE;
const SCRAPE_INTERVAL: i64 = 15 * SECOND;
const LOOKBACK: i64 = 5 * MINUTE;

pub(super) const REGIONS: [&str; 3] = ["eu", "us", "za"];
pub(super) const EVALUATORS: [usize; 2] = [0, 1];

fn random_time_range(random: &mut Random, minutes: Range<i64>) -> Range<i64> {
    let start = random.in_range(60..LAST_FAULT / SECOND) * SECOND;
    start..start + random.in_range(minutes.start * 60 + 10..minutes.end * 60) * SECOND
}

/// A period in which a service has errors in one region. The incident's index is the name of the
/// service.
#[derive(Debug)]
pub(super) struct Incident {
    pub(super) region: usize,
    pub(super) time: Range<i64>,
}

#[derive(Debug)]
pub(super) enum Fault {
    /// Requests from region `from` to region `to` fail after `timeout` ms.
    Link {
        from: usize,
        to: usize,
        timeout: i64,
    },
    /// The simulated region is down. Delivery of its samples resumes `backlog` ms after it
    /// recovers.
    Down { region: usize, backlog: i64 },
}

/// A notification as the receiver got it.
#[derive(Debug)]
pub(super) struct ReceivedNotification {
    pub(super) at: i64,
    pub(super) sender: usize,
    /// The time at which the region that sent the notification last read the other region's
    /// alerting state.
    pub(super) polled_at: i64,
    pub(super) group: String,
    pub(super) reason: alert::NotifyReason,
    /// For each alert: its name, its service, and whether it is firing.
    pub(super) alerts: Vec<(String, usize, bool)>,
}

pub(super) struct World {
    started: Instant,
    pub(super) is_partial: bool,
    /// Whether all services share a notification group.
    pub(super) shares_groups: bool,
    /// Whether the simulated error series exist only during incidents, so that most regions return
    /// no data.
    is_sparse: bool,
    pub(super) incidents: Vec<Incident>,
    pub(super) faults: Vec<(Range<i64>, Fault)>,
    pub(super) disks: [Disk; 2],
    pub(super) received: Mutex<Vec<ReceivedNotification>>,
}

impl Clock for World {
    fn now_ms(&self) -> i64 {
        EPOCH + self.elapsed_ms()
    }

    fn monotonic_time(&self) -> Duration {
        self.started.elapsed()
    }
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random::new((seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let incident = |service| {
            let time = random_time_range(&mut random, 1..10);
            let end = if service == 0 { END } else { time.end };
            Incident {
                region: random.in_range(0..3) as usize,
                time: time.start..end,
            }
        };
        let incidents = (0..6).map(incident).collect();

        let mut faults = Vec::new();
        for _ in 0..random.in_range(2..7) {
            let time = random_time_range(&mut random, 0..8);
            let from = random.in_range(0..2) as usize;
            let to = (from + random.in_range(1..3) as usize) % 3;
            match random.in_range(0..5) {
                0 => faults.push((
                    time,
                    Fault::Link {
                        from,
                        to,
                        timeout: 0,
                    },
                )),
                1 => faults.push((
                    time,
                    Fault::Link {
                        from,
                        to,
                        timeout: random.in_range(5..45) * SECOND,
                    },
                )),
                2 => faults.extend(EVALUATORS.map(|from| {
                    (
                        time.clone(),
                        Fault::Link {
                            from,
                            to: 1 - from,
                            timeout: 0,
                        },
                    )
                })),
                _ => faults.push((
                    time,
                    Fault::Down {
                        region: to,
                        backlog: random.in_range(0..90) * SECOND,
                    },
                )),
            }
        }

        Self {
            started: Instant::now(),
            is_partial: seed % 4 != 3,
            shares_groups: random.in_range(0..2) == 0,
            is_sparse: random.in_range(0..2) == 0,
            incidents,
            faults,
            disks: Default::default(),
            received: Mutex::default(),
        }
    }

    pub(super) fn elapsed_ms(&self) -> i64 {
        self.started.elapsed().as_millis() as i64
    }

    fn faults_active_at(&self, at: i64) -> impl Iterator<Item = &Fault> {
        self.faults
            .iter()
            .filter(move |(time, _)| time.contains(&at))
            .map(|(_, fault)| fault)
    }

    pub(super) fn is_region_up(&self, region: usize, at: i64) -> bool {
        !self
            .faults_active_at(at)
            .any(|fault| matches!(fault, Fault::Down { region: down, .. } if *down == region))
    }

    /// Returns after how many ms a request from `source` to `target` fails at time `at`, or `None`
    /// if it succeeds.
    pub(super) fn delay_until_cross_region_request_fails(
        &self,
        source: usize,
        target: usize,
        at: i64,
    ) -> Option<i64> {
        let timeouts = self.faults_active_at(at).filter_map(|fault| match *fault {
            Fault::Link { from, to, timeout } => {
                ((from, to) == (source, target)).then_some(timeout)
            }
            Fault::Down { region, .. } => (region == target).then_some(0),
        });
        timeouts.max()
    }

    /// Returns the last outage of each region that the probes of `source` have observed after
    /// `since`. The result is in wall-clock time.
    pub(super) fn region_outages_seen_by_health_probes(
        &self,
        source: usize,
        since: i64,
    ) -> BTreeMap<String, Range<i64>> {
        let outages = self.faults.iter().filter_map(|(time, fault)| {
            let target = match *fault {
                Fault::Link {
                    from,
                    to,
                    timeout: 0,
                } if from == source => to,
                Fault::Down { region, .. } => region,
                Fault::Link { .. } => return None,
            };
            let seen = EPOCH + time.start.max(since)..EPOCH + time.end.min(self.elapsed_ms());
            (!seen.is_empty()).then(|| (REGIONS[target].to_owned(), seen))
        });
        let mut outages: Vec<_> = outages.collect();
        outages.sort_by_key(|(_, time)| time.end);
        outages.into_iter().collect()
    }

    /// Returns the time up to which the sender of region `target` has delivered its samples at time
    /// `at`.
    pub(super) fn newest_delivered_sample_time_in_region(&self, target: usize, at: i64) -> i64 {
        let interruptions = self.faults.iter().filter_map(|(time, fault)| match *fault {
            Fault::Down { region, backlog } if region == target => (time.start..time.end + backlog)
                .contains(&at)
                .then_some(time.start),
            _ => None,
        });
        interruptions.min().map_or(at, |start| {
            self.newest_delivered_sample_time_in_region(target, start - 1)
        })
    }

    /// Returns the simulated samples of the metric `errors` in `regions` from `after` until `time`,
    /// both in wall-clock time.
    pub(super) fn simulated_errors_series(
        &self,
        regions: &[usize],
        after: i64,
        time: i64,
        coverage: &mut Coverage,
    ) -> MemorySource {
        let mut source = MemorySource::new();
        for (service, incident) in self.incidents.iter().enumerate() {
            for region in regions
                .iter()
                .copied()
                .filter(|region| *region == incident.region || !self.is_sparse)
            {
                let labels = Labels::empty()
                    .with_label(METRIC_NAME, "errors")
                    .with_label(REGION_LABEL, REGIONS[region])
                    .with_label("service", &service.to_string());

                let until = self
                    .newest_delivered_sample_time_in_region(region, self.elapsed_ms())
                    .min(time - EPOCH);
                for at in ((after - EPOCH) / SCRAPE_INTERVAL..=until / SCRAPE_INTERVAL)
                    .map(|scrape| scrape * SCRAPE_INTERVAL)
                {
                    let is_failing =
                        |at: i64| region == incident.region && incident.time.contains(&at);
                    let value = match (is_failing(at), self.is_sparse) {
                        (true, _) => 10.0,
                        (false, false) => 0.0,
                        (false, true) if is_failing(at - SCRAPE_INTERVAL) => stale_nan(),
                        (false, true) => continue,
                    };
                    source.push(&labels, EPOCH + at, value);
                    if EPOCH + at > time - 2 * SCRAPE_INTERVAL {
                        coverage.with_data.insert(REGIONS[region].to_owned());
                    }
                }
            }
        }
        source
    }

    /// Returns the series that the recording rule `global:errors` wrote, merged from `regions`. On
    /// equal timestamps, the first region's sample is kept.
    pub(super) fn merged_errors_recording_rule_series(
        &self,
        regions: &[usize],
        time: i64,
        coverage: &mut Coverage,
    ) -> MemorySource {
        let mut merged: BTreeMap<Labels, SeriesData> = BTreeMap::new();
        for disk in regions.iter().filter_map(|region| self.disks.get(*region)) {
            for series in disk.read_series(
                |labels| labels.metric_name() == "global:errors",
                time - LOOKBACK..time + 1,
            ) {
                merge_samples_from_other_region(
                    merged
                        .entry(series.labels.without_label(SCOPE_LABEL))
                        .or_default(),
                    &series,
                );
            }
        }

        if let Some(gaps) = merged
            .values()
            .filter_map(RecordedGaps::from_series)
            .reduce(RecordedGaps::merge)
        {
            let unseen: Vec<&String> = gaps
                .in_all_newest
                .filter_region_names(&coverage.regions)
                .collect();
            coverage.with_data.extend(
                coverage
                    .regions
                    .iter()
                    .filter(|name| !unseen.contains(name))
                    .cloned(),
            );
            coverage.missing.extend(
                gaps.in_some_newest
                    .filter_region_names(&coverage.regions)
                    .cloned(),
            );
        }

        let mut source = MemorySource::new();
        for (labels, series) in merged {
            series
                .timestamps
                .iter()
                .zip(series.values)
                .for_each(|(at, value)| source.push(&labels, *at, value));
        }
        source
    }

    pub(super) fn format_simulation_report(&self) -> String {
        let mut text = format!("partial: {}, sparse: {}\n", self.is_partial, self.is_sparse);
        self.incidents
            .iter()
            .enumerate()
            .for_each(|incident| writeln!(text, "{incident:?}").unwrap());
        self.faults
            .iter()
            .for_each(|fault| writeln!(text, "{fault:?}").unwrap());
        for ReceivedNotification {
            at,
            sender,
            reason,
            alerts,
            ..
        } in self.received.lock().iter()
        {
            writeln!(text, "{at} {} {reason:?} {alerts:?}", REGIONS[*sender]).unwrap();
        }
        text
    }
}
