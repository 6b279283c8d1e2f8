//! Stream aggregation of the counters of short-lived pods. The total never falls or runs ahead, and ends at the true count.

use anyhow::{Result, ensure};
use serde_json::json;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::sender::{Round, Sender};
use crate::production::wait::{now_ms, wait_for};
use crate::remote_write::Series;
use crate::tls::User;

const OUTPUT: &str = "jobs_total:6s_without_instance_total";
/// Pods at a time. Each counts one job per round.
const PODS: usize = 3;
const ROUNDS_PER_POD: usize = 20;
/// The age of the input that a checkpoint waits for. Newer input would cost an evaluation interval each time.
const LAG_MS: i64 = 20_000;

#[derive(Default)]
pub(super) struct Aggregation {
    sender: Sender,
    /// The time of each checkpoint, and the count that the total had reached by then.
    checkpoints: Vec<(i64, usize)>,
}

fn encode(rounds: &[Round]) -> Result<Request> {
    let mut batch = Vec::new();
    for round in rounds {
        for pod in 0..PODS {
            let instance = format!("pod-{pod}-{}", round.number / ROUNDS_PER_POD);
            let series =
                Series::of(&[("__name__", "jobs_total"), ("instance", &instance), ("job", "workers")]);
            batch.push(series.float(round.time_ms, (round.number % ROUNDS_PER_POD + 1) as f64));
        }
    }
    Request::remote_write(&batch)
}

impl Aggregation {
    fn wait_for_total(&mut self, api: &Api, expected: usize) -> Result<()> {
        wait_for("the total has caught up", || {
            let total = api.with_user(User::Shop).value(OUTPUT, now_ms())?.unwrap_or_default();
            ensure!(total >= expected as f64, "I27 total: {total} of {expected} jobs are counted");
            Ok(())
        })?;
        self.checkpoints.push((now_ms(), expected));
        Ok(())
    }
}

impl Workload for Aggregation {
    fn configure(&self, config: &mut Config) -> Result<()> {
        config.add(json!({"isobar": {"stream_aggregation": [{
            "tenant": "shop",
            "match": "jobs_total",
            "interval": "6s",
            "delay": "1s",
            "without": ["instance"],
            "outputs": ["total"],
        }]}}));
        Ok(())
    }

    fn start(&mut self, cluster: &Cluster) -> Result<()> {
        self.sender = Sender::start(cluster, User::Shop, now_ms(), encode);
        Ok(())
    }

    fn advance(&mut self, api: &Api) -> Result<()> {
        self.sender.wait_for_progress()?;
        self.wait_for_total(api, self.sender.acknowledged_before(now_ms() - LAG_MS).len() * PODS)
    }

    fn check(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let totals = api.with_user(User::Shop).samples(&format!("{OUTPUT}[1d]"), now_ms())?;
        let sent = self.sender.sent();

        let mut previous = 0.0;
        for (time, total) in totals {
            let true_count = (sent.partition_point(|round| round.time_ms <= time) * PODS) as f64;
            ensure!(
                (previous..=true_count).contains(&total),
                "I27 total: {total} at {time}, after {previous} and with {true_count} jobs"
            );
            previous = total;
        }

        for (time, reached) in self.checkpoints.iter().filter(|(time, _)| *time <= as_of_ms) {
            ensure!(previous >= *reached as f64, "I27 total: {previous}, after {reached} at {time}");
        }
        Ok(())
    }

    fn finish(&mut self, api: &Api) -> Result<String> {
        let jobs = self.sender.stop()? * PODS;
        self.wait_for_total(api, jobs)?;
        Ok(format!("aggregation: all {jobs} increments counted"))
    }
}
