//! The samples of the benchmark. Days are numbered by their age: 0 is the last one.

use std::ops::Range;
use std::sync::mpsc::sync_channel;

use anyhow::Result;
use benches::generate::{KubernetesGenerator, Request, RequestWriter, encode_labels};
use benches::send::send_write_requests;
use testkit::Random;

use crate::node::Node;

pub(crate) const DAY_MS: i64 = 86_400_000;
pub(crate) const LARGE_DAYS: i64 = 3;
const INTERVAL_MS: i64 = 15_000;
/// An hour of each series in one request.
const SCRAPES_PER_BATCH: i64 = 240;
/// Each metric of a small day fills one block of the smallest size.
const SMALL_DAY_METRICS: usize = 11_000;
const SMALL_DAY_INTERVAL_MS: usize = 160_000;
/// The number of series of `panel_bytes`, which every day has.
const PANEL_SERIES: usize = 20;
const CONNECTIONS: usize = 2;

pub(crate) struct History {
    /// The size of the cluster on a large day.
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

    pub(crate) fn write_large_days(&self, node: &Node<'_>) -> Result<()> {
        let start = self.start_of_day(LARGE_DAYS - 1);
        let mut generator = KubernetesGenerator::new(self.pods, start, INTERVAL_MS);
        let batches = LARGE_DAYS * DAY_MS / INTERVAL_MS / SCRAPES_PER_BATCH;
        let panels = (0..LARGE_DAYS).map(|age| self.generate_day(age, 0));
        let pods = (0..batches).map(|_| generator.next_requests(SCRAPES_PER_BATCH));
        write(node, panels.chain(pods))
    }

    pub(crate) fn write_small_days(&self, node: &Node<'_>, ages: Range<i64>) -> Result<()> {
        let generate = |age| self.generate_day(age, SMALL_DAY_METRICS);
        write(node, ages.rev().map(generate))
    }

    /// Returns `panel_bytes`, and `metrics` others with one series each. Their values do not compress.
    fn generate_day(&self, age: i64, metrics: usize) -> Vec<Request> {
        let (mut writer, mut random) = (RequestWriter::default(), Random::new(age as u64));
        let names = (0..metrics).map(|number| format!("runtime_statistic_{number}_seconds"));
        let panels = (0..PANEL_SERIES).map(|_| "panel_bytes".to_owned());
        for (number, name) in panels.chain(names).enumerate() {
            let pod = format!("ledger-backend-7c9d5f6b84-{:05}", number % 100);
            let labels = encode_labels(&[
                ("__name__", &name),
                ("job", "ledger"),
                ("instance", &pod),
                ("namespace", "ledger"),
                ("pod", &pod),
                ("container", "backend"),
                ("node", "gke-production-west-general-pool-4f1c9a2e-0001"),
            ]);
            let start = self.start_of_day(age);
            let times = (start..start + DAY_MS).step_by(SMALL_DAY_INTERVAL_MS);
            writer.add_floats(&labels, times.map(|time| (time, random.fraction().ln())));
        }
        writer.finish()
    }
}
