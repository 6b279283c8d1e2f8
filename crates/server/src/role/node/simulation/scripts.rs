//! Scenarios that are written by hand, so that no change of the generator changes them.
//!
//! Together they must have every kind of fault, and need every allowance. A bug that a seed has
//! found gets a script, which is as short as its cause allows.

use std::ops::Range;

use super::SECOND;
use super::rules::RuleGroups;
use super::scenario::Fault::{self, *};
use super::scenario::{ONE_NODE, SEPARATE_SCRAPER, Scenario, THREE_NODES, THREE_TIERS, Topology};
use super::services::Incident::{self, Errors, Gone, PodDown};
use super::services::{Service, Transport};

type Job = (&'static str, Transport);
const SHOP: Job = ("shop", Transport::Scrape);
const EDGE: Job = ("edge", Transport::Prometheus);
const CART: Job = ("cart", Transport::Vmagent);
const MAIL: Job = ("mail", Transport::Otlp);

/// Times are in seconds since the first evaluation of the alerting rules. Samples are 15 s apart.
pub(super) struct Script {
    pub(super) name: &'static str,
    topology: Topology,
    jobs: &'static [Job],
    evaluation_interval: i64,
    query_offset: i64,
    faults: &'static [(Fault, Range<i64>)],
    incidents: &'static [(Job, Incident, Range<i64>)],
    end: i64,
}

const USUAL: Script = Script {
    name: "",
    topology: THREE_NODES,
    jobs: &[SHOP, EDGE, CART],
    evaluation_interval: 15,
    query_offset: 0,
    faults: &[],
    incidents: &[],
    end: 0,
};

/// The first runs twice, to show that runs are reproducible.
pub(super) const SCRIPTS: &[Script] = &[
    // Whichever node has a rule group or the alerting lease, an alert begins while it is down.
    Script {
        name: "survivors-take-over",
        faults: &[
            (CrashOne, 95..165),
            (CrashOne, 185..255),
            (CrashOne, 275..345),
        ],
        incidents: &[
            (EDGE, Gone, 105..165),
            (CART, Gone, 195..255),
            (SHOP, Gone, 285..345),
        ],
        end: 400,
        ..USUAL
    },
    Script {
        name: "disks-of-a-quorum-hang",
        faults: &[(DisksHang, 95..400)],
        incidents: &[(EDGE, PodDown, 200..600)],
        end: 590,
        ..USUAL
    },
    // The leader crashes meanwhile. A page and its end are late, but arrive.
    Script {
        name: "all-disks-are-slow",
        faults: &[(AllDisksSlow, 95..330)],
        incidents: &[(EDGE, Gone, 30..120), (CART, Gone, 130..330)],
        end: 400,
        ..USUAL
    },
    // The node must give up its work and cause a page, while the others page as usual.
    Script {
        name: "one-disk-hangs",
        faults: &[(OneHungDisk, 89..400)],
        incidents: &[
            (EDGE, Gone, 76..170),
            (CART, Gone, 30..76),
            (SHOP, Gone, 45..91),
            (SHOP, PodDown, 130..300),
        ],
        end: 480,
        ..USUAL
    },
    Script {
        name: "one-disk-is-slow",
        faults: &[(OneSlowDisk, 95..170)],
        incidents: &[(EDGE, Gone, 105..170)],
        end: 250,
        ..USUAL
    },
    Script {
        name: "one-clock-is-wrong",
        faults: &[(OneWrongClock, 95..400)],
        incidents: &[(EDGE, PodDown, 130..300)],
        end: 440,
        ..USUAL
    },
    Script {
        name: "rule-node-dies",
        topology: THREE_TIERS,
        jobs: &[SHOP],
        evaluation_interval: 30,
        faults: &[(RuleNodeDies, 95..400)],
        incidents: &[(SHOP, PodDown, 200..600)],
        end: 540,
        ..USUAL
    },
    // An alert begins and ends between two restarts.
    Script {
        name: "rolling-restart",
        faults: &[(RollingRestart, 95..320)],
        incidents: &[(EDGE, Gone, 105..170)],
        end: 330,
        ..USUAL
    },
    Script {
        name: "quorum-is-lost",
        faults: &[(QuorumLost, 95..140)],
        incidents: &[(CART, Gone, 110..400)],
        end: 330,
        ..USUAL
    },
    // An alert once ran before the recording rule that it reads, and so started one interval late.
    Script {
        name: "alerts-wait-for-recorded-series",
        topology: SEPARATE_SCRAPER,
        jobs: &[SHOP, MAIL],
        evaluation_interval: 30,
        query_offset: 30,
        faults: &[(ScrapersDie, 125..214)],
        incidents: &[(MAIL, Errors, 185..600)],
        end: 430,
    },
    Script {
        name: "scrapers-die-as-an-sdk-stops",
        topology: SEPARATE_SCRAPER,
        jobs: &[SHOP, MAIL],
        faults: &[(ScrapersDie, 125..330)],
        incidents: &[(MAIL, Errors, 30..110), (MAIL, Gone, 110..600)],
        end: 420,
        ..USUAL
    },
    // Because of the offset, the buffered scrapes arrive before the rules read them.
    Script {
        name: "scrapers-are-cut-off",
        topology: SEPARATE_SCRAPER,
        jobs: &[SHOP],
        query_offset: 120,
        faults: &[(ScrapersCutOff, 95..170)],
        incidents: &[(SHOP, PodDown, 100..400)],
        end: 380,
        ..USUAL
    },
    Script {
        name: "storage-is-away",
        topology: SEPARATE_SCRAPER,
        jobs: &[SHOP, EDGE],
        faults: &[(StorageAway, 95..170)],
        incidents: &[(SHOP, Gone, 70..90), (EDGE, Errors, 100..400)],
        end: 400,
        ..USUAL
    },
    // An alert that has only just begun is held.
    Script {
        name: "disks-are-full",
        topology: ONE_NODE,
        jobs: &[SHOP],
        faults: &[(DisksFull, 95..215)],
        incidents: &[(SHOP, Gone, 76..200)],
        end: 420,
        ..USUAL
    },
    // One alert is firing and another is pending. The gap is too long to be filled.
    Script {
        name: "stop-of-seven-hours",
        topology: ONE_NODE,
        jobs: &[EDGE],
        evaluation_interval: 30,
        faults: &[(StopAll, 185..25400)],
        incidents: &[(EDGE, PodDown, 30..26000), (EDGE, Errors, 50..26000)],
        end: 25700,
        ..USUAL
    },
    // Without senders the wait is short, so the new `for` outlasts it.
    Script {
        name: "pending-alert-starts-again",
        topology: ONE_NODE,
        jobs: &[SHOP],
        evaluation_interval: 30,
        faults: &[(StopAll, 160..3916)],
        incidents: &[(SHOP, PodDown, 95..5000)],
        end: 4100,
        ..USUAL
    },
    Script {
        name: "crash-during-the-wait",
        topology: ONE_NODE,
        jobs: &[EDGE],
        faults: &[(Suspend, 95..155), (CrashAll, 225..245)],
        incidents: &[(EDGE, Errors, 120..500)],
        end: 440,
        ..USUAL
    },
    Script {
        name: "clock-steps-back-during-the-wait",
        topology: ONE_NODE,
        jobs: &[SHOP, EDGE],
        faults: &[(DisksHang, 125..215), (ClockBack, 281..456)],
        incidents: &[(EDGE, PodDown, 135..320)],
        end: 676,
        ..USUAL
    },
    Script {
        name: "slow-disks-prolong-a-fill",
        topology: ONE_NODE,
        jobs: &[SHOP, EDGE],
        faults: &[(StopAll, 95..20000), (AllDisksSlow, 20040..20500)],
        incidents: &[(EDGE, Errors, 20140..20600)],
        end: 20560,
        ..USUAL
    },
];

impl Script {
    pub(super) fn scenario(&self) -> Scenario {
        let (interval, offset) = (self.evaluation_interval, self.query_offset);
        let rules = RuleGroups::new(interval * SECOND, offset * SECOND, self.jobs);
        let origin = rules.first_alerting_at;
        let period = |it: &Range<i64>| origin + it.start * SECOND..origin + it.end * SECOND;
        let scrape_interval = 15 * SECOND;
        let services = self.jobs.iter().map(|job| {
            let own = self.incidents.iter().filter(|it| it.0 == *job);
            let incidents = own.map(|(_, kind, it)| (*kind, period(it))).collect();
            Service::with_incidents(job.0, job.1, scrape_interval, &rules, incidents)
        });
        Scenario {
            seed: None,
            topology: self.topology,
            scrape_interval,
            groups_by_alertname: true,
            services: services.collect(),
            rules,
            faults: Vec::from_iter(self.faults.iter().map(|(fault, it)| (*fault, period(it)))),
            end: origin + self.end * SECOND,
        }
    }
}
