//! The incidents and faults of one seed, and the data that a region can read under them. Times are ms since the start.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::Duration;

use engine::distribute::{RecordedGaps, merge_recordings};
use model::scope::{REGION_LABEL, SCOPE_LABEL};
use model::seam::fake::MemorySource;
use model::seam::{Clock, SeriesData};
use model::{Labels, METRIC_NAME, stale_nan};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::region::Disk;
use crate::Coverage;

pub(super) const SECOND: i64 = 1000;
pub(super) const MINUTE: i64 = 60 * SECOND;
/// The wall clock at the start.
pub(super) const EPOCH: i64 = 1_700_000_040_000;
/// Faults begin before this time. The rest leaves room for the longest wait for a backlog.
const LAST_FAULT: i64 = 30 * MINUTE;
pub(super) const END: i64 = 75 * MINUTE;
const SCRAPE_INTERVAL: i64 = 15 * SECOND;
const LOOKBACK: i64 = 5 * MINUTE;

pub(super) const REGIONS: [&str; 3] = ["eu", "us", "za"];
pub(super) const EVALUATORS: [usize; 2] = [0, 1];

struct Random(u64);

impl Random {
    fn within(&mut self, range: Range<i64>) -> i64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        range.start + (self.0 >> 33) as i64 % (range.end - range.start)
    }

    fn period(&mut self, minutes: Range<i64>) -> Range<i64> {
        let start = self.within(60..LAST_FAULT / SECOND) * SECOND;
        start..start + self.within(minutes.start * 60 + 10..minutes.end * 60) * SECOND
    }
}

/// The errors of a service in one region. Its position is the service's name.
#[derive(Debug)]
pub(super) struct Incident {
    pub(super) region: usize,
    pub(super) time: Range<i64>,
}

#[derive(Debug)]
pub(super) enum Fault {
    /// `from` cannot reach `to`, and notices after `timeout`.
    Link { from: usize, to: usize, timeout: i64 },
    /// The region is stopped. Its sender resumes `backlog` after its return.
    Down { region: usize, backlog: i64 },
}

/// A notification as the receiver got it.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) at: i64,
    pub(super) sender: usize,
    /// When the sender last read the other region's alerting state.
    pub(super) polled_at: i64,
    pub(super) group: String,
    pub(super) reason: alert::NotifyReason,
    /// Alert name, service, and whether it is firing.
    pub(super) alerts: Vec<(String, usize, bool)>,
}

pub(super) struct World {
    started: Instant,
    pub(super) is_partial: bool,
    /// Whether all services share a notification group.
    pub(super) shares_groups: bool,
    /// Whether series exist only during incidents, so that most regions return no data.
    is_sparse: bool,
    pub(super) incidents: Vec<Incident>,
    pub(super) faults: Vec<(Range<i64>, Fault)>,
    pub(super) disks: [Disk; 2],
    pub(super) received: Mutex<Vec<Received>>,
}

impl Clock for World {
    fn now_ms(&self) -> i64 {
        EPOCH + self.now()
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random((seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let incident = |service| {
            let time = random.period(1..10);
            let end = if service == 0 { END } else { time.end };
            Incident { region: random.within(0..3) as usize, time: time.start..end }
        };
        let incidents = (0..6).map(incident).collect();

        let mut faults = Vec::new();
        for _ in 0..random.within(2..7) {
            let (time, from) = (random.period(0..8), random.within(0..2) as usize);
            let to = (from + random.within(1..3) as usize) % 3;
            match random.within(0..5) {
                0 => faults.push((time, Fault::Link { from, to, timeout: 0 })),
                1 => faults.push((time, Fault::Link { from, to, timeout: random.within(5..45) * SECOND })),
                2 => faults.extend(
                    EVALUATORS.map(|from| (time.clone(), Fault::Link { from, to: 1 - from, timeout: 0 })),
                ),
                _ => faults.push((time, Fault::Down { region: to, backlog: random.within(0..90) * SECOND })),
            }
        }
        Self {
            started: Instant::now(),
            is_partial: seed % 4 != 3,
            shares_groups: random.within(0..2) == 0,
            is_sparse: random.within(0..2) == 0,
            incidents,
            faults,
            disks: Default::default(),
            received: Mutex::default(),
        }
    }

    pub(super) fn now(&self) -> i64 {
        self.started.elapsed().as_millis() as i64
    }

    fn faults_at(&self, at: i64) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |(time, _)| time.contains(&at)).map(|(_, fault)| fault)
    }

    pub(super) fn is_up(&self, region: usize, at: i64) -> bool {
        !self.faults_at(at).any(|fault| matches!(fault, Fault::Down { region: down, .. } if *down == region))
    }

    /// If a request fails at that time: after how long.
    pub(super) fn failure(&self, source: usize, target: usize, at: i64) -> Option<i64> {
        let timeouts = self.faults_at(at).filter_map(|fault| match *fault {
            Fault::Link { from, to, timeout } => ((from, to) == (source, target)).then_some(timeout),
            Fault::Down { region, .. } => (region == target).then_some(0),
        });
        timeouts.max()
    }

    /// The last time in which each region refused the probes that `source` has sent `since`, on the wall clock.
    pub(super) fn probed_outages(&self, source: usize, since: i64) -> BTreeMap<String, Range<i64>> {
        let refusals = self.faults.iter().filter_map(|(time, fault)| {
            let target = match *fault {
                Fault::Link { from, to, timeout: 0 } if from == source => to,
                Fault::Down { region, .. } => region,
                Fault::Link { .. } => return None,
            };
            let seen = EPOCH + time.start.max(since)..EPOCH + time.end.min(self.now());
            (!seen.is_empty()).then(|| (REGIONS[target].to_owned(), seen))
        });
        let mut refusals: Vec<_> = refusals.collect();
        refusals.sort_by_key(|(_, time)| time.end);
        refusals.into_iter().collect()
    }

    /// Up to which time the sender of a region has delivered its samples.
    pub(super) fn delivered_until(&self, target: usize, at: i64) -> i64 {
        let interruptions = self.faults.iter().filter_map(|(time, fault)| match *fault {
            Fault::Down { region, backlog } if region == target => {
                (time.start..time.end + backlog).contains(&at).then_some(time.start)
            }
            _ => None,
        });
        interruptions.min().map_or(at, |start| self.delivered_until(target, start - 1))
    }

    /// The series `errors` in `regions` from `after` until `time`, which is on the wall clock.
    pub(super) fn read_errors(
        &self,
        regions: &[usize],
        after: i64,
        time: i64,
        coverage: &mut Coverage,
    ) -> MemorySource {
        let mut source = MemorySource::new();
        for (service, incident) in self.incidents.iter().enumerate() {
            for region in
                regions.iter().copied().filter(|region| *region == incident.region || !self.is_sparse)
            {
                let labels = Labels::empty()
                    .with(METRIC_NAME, "errors")
                    .with(REGION_LABEL, REGIONS[region])
                    .with("service", &service.to_string());
                let until = self.delivered_until(region, self.now()).min(time - EPOCH);
                for at in ((after - EPOCH) / SCRAPE_INTERVAL..=until / SCRAPE_INTERVAL)
                    .map(|scrape| scrape * SCRAPE_INTERVAL)
                {
                    let is_failing = |at: i64| region == incident.region && incident.time.contains(&at);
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

    /// The series `global:errors` in `regions`, of which the first wins a tie.
    pub(super) fn read_recorded(
        &self,
        regions: &[usize],
        time: i64,
        coverage: &mut Coverage,
    ) -> MemorySource {
        let mut merged: BTreeMap<Labels, SeriesData> = BTreeMap::new();
        for disk in regions.iter().filter_map(|region| self.disks.get(*region)) {
            for series in
                disk.read(|labels| labels.metric_name() == "global:errors", time - LOOKBACK..time + 1)
            {
                merge_recordings(merged.entry(series.labels.without(SCOPE_LABEL)).or_default(), &series);
            }
        }
        if let Some(gaps) = merged.values().filter_map(RecordedGaps::of).reduce(RecordedGaps::merge) {
            let unseen: Vec<&String> = gaps.in_all_newest.names(&coverage.regions).collect();
            coverage.with_data.extend(coverage.regions.iter().filter(|name| !unseen.contains(name)).cloned());
            coverage.missing.extend(gaps.in_some_newest.names(&coverage.regions).cloned());
        }

        let mut source = MemorySource::new();
        for (labels, series) in merged {
            series.stamps.iter().zip(series.values).for_each(|(at, value)| source.push(&labels, *at, value));
        }
        source
    }

    pub(super) fn describe(&self) -> String {
        let mut text = format!("partial: {}, sparse: {}\n", self.is_partial, self.is_sparse);
        self.incidents.iter().enumerate().for_each(|incident| writeln!(text, "{incident:?}").unwrap());
        self.faults.iter().for_each(|fault| writeln!(text, "{fault:?}").unwrap());
        for Received { at, sender, reason, alerts, .. } in self.received.lock().iter() {
            writeln!(text, "{at} {} {reason:?} {alerts:?}", REGIONS[*sender]).unwrap();
        }
        text
    }
}
