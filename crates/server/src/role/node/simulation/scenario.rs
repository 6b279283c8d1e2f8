//! Generates an installation and its faults from a seed.

use std::fmt;
use std::ops::Range;

use testkit::Random;
use testkit::simulation::splitmix64_mix;

use super::rules::RuleGroups;
use super::services::{Service, Transport};
use super::{HOUR, MINUTE, SECOND, START};

const ALL_ROLES: &str = "store,scrape,rule,alert";
/// The roles of the nodes of an installation.
pub(super) type Topology = &'static [&'static str];
pub(super) const ONE_NODE: Topology = &[ALL_ROLES];
pub(super) const THREE_NODES: Topology = &[ALL_ROLES; 3];
pub(super) const SEPARATE_SCRAPER: Topology = &["store,rule,alert", "scrape"];
pub(super) const THREE_TIERS: Topology = &["store,alert", "scrape", "rule,alert"];
const REPLICATED_TIERS: Topology = &[
    "store,alert",
    "store,alert",
    "store,alert",
    "scrape",
    "scrape",
    "rule,alert",
];
/// Single nodes are the most common. The largest installations come early, so that the seeds of a
/// short run end at about the same time.
const TOPOLOGIES: [Topology; 8] = [
    ONE_NODE,
    REPLICATED_TIERS,
    THREE_NODES,
    THREE_TIERS,
    SEPARATE_SCRAPER,
    ONE_NODE,
    ONE_NODE,
    ONE_NODE,
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    StopAll,
    CrashAll,
    /// A single node is suspended, or its clock steps forward.
    Suspend,
    /// The clock of a single node steps back, and is corrected later.
    ClockBack,
    RollingRestart,
    CrashOne,
    OneWrongClock,
    QuorumLost,
    StorageAway,
    DisksFull,
    ScrapersDie,
    ScrapersCutOff,
    RuleNodeDies,
    /// Each fsync of one node takes 5 s. Others can take over.
    OneSlowDisk,
    OneHungDisk,
    /// Each fsync of every node takes up to 2 s, and one of three storage nodes crashes.
    AllDisksSlow,
    /// The disks of a quorum hang.
    DisksHang,
}

impl Fault {
    pub(super) const ALL: [Self; 17] = [
        Self::StopAll,
        Self::CrashAll,
        Self::Suspend,
        Self::ClockBack,
        Self::RollingRestart,
        Self::CrashOne,
        Self::OneWrongClock,
        Self::QuorumLost,
        Self::StorageAway,
        Self::DisksFull,
        Self::ScrapersDie,
        Self::ScrapersCutOff,
        Self::RuleNodeDies,
        Self::OneSlowDisk,
        Self::OneHungDisk,
        Self::AllDisksSlow,
        Self::DisksHang,
    ];

    fn possible_in(topology: &[&str], has_slow_disks: bool) -> Vec<Self> {
        let mut faults = vec![Self::StopAll, Self::CrashAll, Self::DisksFull];
        faults.extend([Self::AllDisksSlow, Self::DisksHang]);
        if topology.len() == 1 {
            faults.extend([Self::StopAll, Self::StopAll, Self::Suspend, Self::ClockBack]);
        }
        if topology.iter().filter(|it| it.contains("store")).count() == 3 {
            faults.extend([Self::RollingRestart, Self::RollingRestart, Self::CrashOne]);
            faults.extend([Self::OneWrongClock, Self::QuorumLost, Self::QuorumLost]);
            faults.extend([Self::OneSlowDisk, Self::OneHungDisk, Self::OneHungDisk]);
        }
        if topology.contains(&"scrape") {
            faults.extend([Self::StorageAway, Self::ScrapersDie, Self::ScrapersCutOff]);
        }
        if topology.contains(&"rule,alert") {
            faults.push(Self::RuleNodeDies);
        }
        faults.retain(|fault| has_slow_disks || !fault.slows_down_disks());
        faults
    }

    fn slows_down_disks(self) -> bool {
        matches!(
            self,
            Self::OneSlowDisk | Self::OneHungDisk | Self::AllDisksSlow | Self::DisksHang
        )
    }

    /// Whether time passes without any node running, which costs nothing.
    pub(super) fn stops_all_nodes(self) -> bool {
        matches!(self, Self::StopAll | Self::CrashAll | Self::Suspend)
    }

    fn random_duration(self, random: &mut Random) -> i64 {
        let class = random.below(8);
        random.in_range(match (self, class) {
            (Self::RollingRestart, _) => 3 * MINUTE..4 * MINUTE,
            (Self::ClockBack, _) => 30 * SECOND..7 * MINUTE,
            (_, 0) if self.stops_all_nodes() => HOUR..9 * HOUR,
            (_, 1) if self.stops_all_nodes() => 8 * MINUTE..HOUR,
            (_, 2) => 5 * SECOND..20 * SECOND,
            (_, 3 | 4) => 20 * SECOND..2 * MINUTE,
            (_, 5) => 2 * MINUTE..5 * MINUTE,
            _ => 5 * MINUTE..7 * MINUTE,
        })
    }
}

pub(super) struct Scenario {
    /// The seed of the choices that are made during the run. A script has none.
    pub(super) seed: Option<u64>,
    pub(super) topology: Topology,
    pub(super) scrape_interval: i64,
    pub(super) groups_by_alertname: bool,
    pub(super) rules: RuleGroups,
    pub(super) services: Vec<Service>,
    pub(super) faults: Vec<(Fault, Range<i64>)>,
    pub(super) end: i64,
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let random = &mut Random::new(splitmix64_mix(seed + 1));
        let topology = TOPOLOGIES[seed as usize % TOPOLOGIES.len()];
        let [scrape_interval, evaluation_interval] =
            [(); 2].map(|()| random.in_range(1..3) * 15 * SECOND);

        // Half of the seeds, so that the others still combine the remaining faults often.
        let has_slow_disks = seed % 32 >= 16;
        let (possible, mut faults) = (Fault::possible_in(topology, has_slow_disks), Vec::new());
        let mut time = START + random.in_range(4 * MINUTE..5 * MINUTE);
        for _ in 0..random.in_range(2..4) {
            let fault = possible[random.below(possible.len())];
            let end = time + fault.random_duration(random);
            faults.push((fault, time..end));
            // Some faults interrupt the recovery from the previous one.
            time = end + random.in_range(40 * SECOND..7 * MINUTE);
        }

        let mut transports = vec![("shop", Transport::Scrape)];
        if !random.chance_one_in(4) {
            transports.truncate(random.below(4).min(1));
            transports.extend([
                ("edge", Transport::Prometheus),
                ("cart", Transport::Vmagent),
                ("cloud", Transport::AlwaysLate),
                ("history", Transport::Backfill),
            ]);
            if !random.chance_one_in(3) {
                transports.extend([("mail", Transport::Otlp), ("batch", Transport::Otlp)]);
            }
            let slow = [
                ("slow", Transport::Slow),
                ("team", Transport::SlowOfOtherTenant),
            ];
            transports.extend(slow.get(random.below(8)));
        }
        let is_slow = transports.iter().any(|(_, it)| it.is_slow());
        let end = faults.last().unwrap().1.end + if is_slow { 14 } else { 9 } * MINUTE;
        // The guide to a production installation sets an offset.
        let query_offset = [0, 0, 30 * SECOND, 2 * MINUTE][random.below(4)];
        let rules = RuleGroups::new(evaluation_interval, query_offset, &transports);
        let periods = Vec::from_iter(faults.iter().map(|(_, period)| period.clone()));
        let services = transports.into_iter().map(|(job, transport)| {
            Service::generate(job, transport, scrape_interval, &rules, &periods, random)
        });
        Self {
            seed: Some(seed),
            topology,
            scrape_interval,
            services: services.collect(),
            groups_by_alertname: random.chance_one_in(2),
            rules,
            faults,
            end,
        }
    }

    pub(super) fn transport_of(&self, job: &str) -> Option<Transport> {
        let service = self.services.iter().find(|it| it.job == job);
        service.map(|it| it.transport)
    }

    pub(super) fn has(&self, transport: Transport) -> bool {
        self.services.iter().any(|it| it.transport == transport)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "nodes {:?}; jobs {:?}; scrapes every {} s; evaluations every {} s, with an offset of {} s",
            self.topology,
            Vec::from_iter(self.services.iter().map(|it| it.job)),
            self.scrape_interval / SECOND,
            self.rules.interval / SECOND,
            self.rules.query_offset / SECOND,
        )
    }
}
