//! The samples of the benchmark. Days are numbered by their age: 0 is the last one.

use std::ops::Range;
use std::sync::mpsc::sync_channel;

use anyhow::Result;
use benches::generate::{KubernetesGenerator, Request, RequestWriter, encode_labels};
use benches::send::send_write_requests;
use testkit::Random;

use super::node::Node;

pub(crate) const DAY_MS: i64 = 86_400_000;
pub(crate) const LARGE_DAYS: i64 = 3;
/// The scrape interval of the short-lived pods, and the scrapes in one batch.
const CHURN_INTERVAL_MS: i64 = 60_000;
const CHURN_SCRAPES: i64 = 120;
/// The metrics and routes of each long-lived pod of a large day, and their scrape interval.
const LARGE_METRICS: usize = 10;
const ROUTES: usize = 6;
const LARGE_DAY_INTERVAL_MS: usize = 72_000;
const PODS_PER_BATCH: usize = 50;
/// Each metric of a small day is just too large to share its block with another.
const SMALL_DAY_METRICS: usize = 23_000;
const SMALL_DAY_METRICS_PER_POD: usize = 250;
const SMALL_DAY_INTERVAL_MS: usize = 288_000;
/// The number of series of `panel_bytes`, which every day has.
const PANEL_SERIES: usize = 20;
const CONNECTIONS: usize = 2;

pub(crate) struct History {
    /// The number of long-lived pods on a large day.
    pub(crate) pods: usize,
    pub(crate) days: i64,
    pub(crate) end_ms: i64,
}

/// Sends `batches` while the next one is generated.
fn write(node: &Node<'_>, batches: impl Iterator<Item = Vec<Request>> + Send) -> Result<()> {
    let (sender, generated) = sync_channel(1);
    std::thread::scope(|scope| {
        scope.spawn(move || batches.map(|batch| sender.send(batch)).all(|it| it.is_ok()));
        generated.into_iter().try_for_each(|batch| {
            node.wait_for_room()?;
            send_write_requests(&node.address, "/api/v1/write", &[batch], CONNECTIONS).map(drop)
        })
    })
}

impl History {
    pub(crate) fn start_of_day(&self, age: i64) -> i64 {
        self.end_ms - (age + 1) * DAY_MS
    }

    /// Long-lived pods fill the file, and a cluster of short-lived ones fills its index.
    pub(crate) fn write_large_day(&self, node: &Node<'_>, age: i64) -> Result<()> {
        let start = self.start_of_day(age);
        let mut churn = KubernetesGenerator::new(self.pods * 2 / 5, start, CHURN_INTERVAL_MS);
        let batches = DAY_MS / CHURN_INTERVAL_MS / CHURN_SCRAPES;
        write(
            node,
            (0..batches).map(|_| churn.next_requests(CHURN_SCRAPES)),
        )?;

        let pods = Vec::from_iter(0..self.pods);
        let generate = |pods: &[usize]| {
            let mut day = Day::new(start + pods[0] as i64, start);
            for pod in pods {
                for number in 0..LARGE_METRICS * ROUTES {
                    let name = format!("latency_{}_seconds", number / ROUTES);
                    day.add_series(&name, (*pod, number % ROUTES), LARGE_DAY_INTERVAL_MS);
                }
            }
            day.writer.finish()
        };
        let panels = [self.generate_small_day(age, 0)];
        write(
            node,
            pods.chunks(PODS_PER_BATCH).map(generate).chain(panels),
        )
    }

    pub(crate) fn write_small_days(&self, node: &Node<'_>, ages: Range<i64>) -> Result<()> {
        let generate = |age| self.generate_small_day(age, SMALL_DAY_METRICS);
        write(node, ages.rev().map(generate))
    }

    /// Returns `panel_bytes`, and `metrics` others with one series each.
    fn generate_small_day(&self, age: i64, metrics: usize) -> Vec<Request> {
        let mut day = Day::new(age, self.start_of_day(age));
        for number in 0..metrics {
            let pod = self.pods + number / SMALL_DAY_METRICS_PER_POD;
            let name = format!("runtime_statistic_{number}_seconds");
            day.add_series(&name, (pod, 0), SMALL_DAY_INTERVAL_MS);
        }
        for route in 0..PANEL_SERIES {
            day.add_series("panel_bytes", (99_999, route), SMALL_DAY_INTERVAL_MS);
        }
        day.writer.finish()
    }
}

/// Generates series that last a day, and whose values do not compress.
struct Day {
    start_ms: i64,
    random: Random,
    writer: RequestWriter,
}

impl Day {
    fn new(seed: i64, start_ms: i64) -> Self {
        Self {
            start_ms,
            random: Random::new(seed as u64),
            writer: RequestWriter::default(),
        }
    }

    fn add_series(&mut self, name: &str, (pod, route): (usize, usize), interval_ms: usize) {
        let uid = Random::new(pod as u64).hex_digits(32);
        let pod_name = format!("ledger-backend-7c9d5f6b84-{pod:05}");
        let node = format!("gke-production-west-general-pool-4f1c9a2e-{:04}", pod / 25);
        let labels = encode_labels(&[
            ("__name__", name),
            ("job", "ledger"),
            ("instance", &pod_name),
            ("namespace", "ledger"),
            ("pod", &pod_name),
            ("uid", &uid),
            ("container", "backend"),
            ("id", &format!("/kubepods/burstable/pod{uid}")),
            ("node", &node),
            ("route", &format!("/v3/customers/{{id}}/documents/{route}")),
        ]);
        let times = (self.start_ms..self.start_ms + DAY_MS).step_by(interval_ms);
        let samples = times.map(|time| (time, self.random.fraction().ln()));
        self.writer.add_floats(&labels, samples);
    }
}
