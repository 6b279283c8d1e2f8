//! Stream aggregation of the counters of short-lived pods, with a second sender that lags. The
//! aggregated total must never decrease or exceed the sent count, and in the end every interval
//! must have its true count.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::json;
use testkit::eventually;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::sender::{Round, Sender};
use crate::production::wait::now_ms;
use crate::remote_write::Series;
use crate::tls::User;

const TOTAL: &str = "jobs_total:6s_without_instance_total";
const INCREASE: &str = "jobs_total:6s_without_instance_increase";
const INTERVAL_MS: i64 = 6_000;
/// The number of concurrent pods that each sender simulates. Each pod's job counter increases by
/// one per batch.
const PODS: usize = 3;
const ROUNDS_PER_POD: usize = 20;
/// How far the sample timestamps of each sender lag behind the current time, in ms.
const LAGS_MS: [i64; 2] = [0, 120_000];
/// The minimum age of the input that must be aggregated at a checkpoint. Waiting for newer input
/// would cost an evaluation interval each time.
const CHECKPOINT_AGE_MS: i64 = 20_000;

#[derive(Default)]
pub(super) struct Aggregation {
    senders: [Sender; 2],
    /// The test's observations of the aggregated total: the time of each, and the count that the
    /// total had reached by then.
    checkpoints: Vec<(i64, usize)>,
}

fn build_write_request_of_pod_counters(rounds: &[Round], lag_ms: i64) -> Result<Request> {
    let mut batch = Vec::new();
    for round in rounds {
        for pod in 0..PODS {
            let instance = format!("pod-{lag_ms}-{pod}-{}", round.number / ROUNDS_PER_POD);
            let series = Series::from_labels(&[
                ("__name__", "jobs_total"),
                ("instance", &instance),
                ("job", "workers"),
            ]);
            batch.push(series.with_float(
                round.time_ms - lag_ms,
                (round.number % ROUNDS_PER_POD + 1) as f64,
            ));
        }
    }
    Request::remote_write(&batch)
}

impl Aggregation {
    /// Returns the number of jobs that were sent in each aggregation interval, keyed by the end of
    /// the interval.
    fn sent_jobs_by_interval(&self) -> BTreeMap<i64, f64> {
        let mut jobs = BTreeMap::new();
        for (sender, lag_ms) in self.senders.iter().zip(LAGS_MS) {
            for round in sender.sent_sample_batches() {
                let end = (round.time_ms - lag_ms + INTERVAL_MS - 1) / INTERVAL_MS * INTERVAL_MS;
                *jobs.entry(end).or_default() += PODS as f64;
            }
        }
        jobs
    }

    fn wait_for_aggregated_total(&mut self, api: &Api, expected: usize) -> Result<()> {
        eventually("the total has caught up", || {
            let total = api
                .with_user(User::Shop)
                .query_value(TOTAL, now_ms())?
                .unwrap_or_default();
            ensure!(
                total >= expected as f64,
                "I27 total: {total} of {expected} jobs are counted"
            );
            Ok(())
        })?;
        self.checkpoints.push((now_ms(), expected));
        Ok(())
    }
}

impl Workload for Aggregation {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        config.merge_config_fragment(json!({"isobar": {"stream_aggregation": [{
            "tenant": "shop",
            "match": "jobs_total",
            "interval": "6s",
            "delay": "1s",
            "without": ["instance"],
            "outputs": ["total", "increase"],
            "keep_input_for": "1d",
        }]}}));
        Ok(())
    }

    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        self.senders = LAGS_MS.map(|lag_ms| {
            Sender::start(cluster, User::Shop, now_ms(), move |rounds| {
                build_write_request_of_pod_counters(rounds, lag_ms)
            })
        });
        Ok(())
    }

    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        let mut jobs = 0;
        for sender in &mut self.senders {
            sender.wait_for_next_acknowledged_batch()?;
            jobs += sender
                .sample_batches_acknowledged_before(now_ms() - CHECKPOINT_AGE_MS)
                .len()
                * PODS;
        }
        self.wait_for_aggregated_total(api, jobs)
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let totals = api
            .with_user(User::Shop)
            .query_samples(&format!("{TOTAL}[1d]"), now_ms())?;
        let sent = self.sent_jobs_by_interval();

        let mut previous = 0.0;
        for (time, total) in totals {
            let true_count: f64 = sent.range(..=time).map(|(_, jobs)| jobs).sum();
            ensure!(
                (previous..=true_count).contains(&total),
                "I27 total: {total} at {time}, after {previous} and with {true_count} jobs"
            );
            previous = total;
        }

        // Compare only with observations of the total that are too old for late samples to change.
        // For newer ones, a backup or a fault may have come between the deletion of an aggregated
        // sample and the write of its corrected value, which is missing until the next evaluation.
        let is_revised = |time: i64| time <= as_of_ms - LAGS_MS[1] - CHECKPOINT_AGE_MS;
        for (time, reached) in self
            .checkpoints
            .iter()
            .filter(|(time, _)| is_revised(*time))
        {
            ensure!(
                previous >= *reached as f64,
                "I27 total: {previous}, after {reached} at {time}"
            );
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        let jobs = (self.senders[0].stop_and_drain()? + self.senders[1].stop_and_drain()?) * PODS;
        self.wait_for_aggregated_total(api, jobs)?;

        let expected = self.sent_jobs_by_interval();
        eventually("every interval has its true count", || {
            let read = |name: &str| {
                api.with_user(User::Shop)
                    .query_samples(&format!("{name}[1d]"), now_ms())
            };
            let increases = BTreeMap::from_iter(read(INCREASE)?);
            ensure!(
                increases == expected,
                "I27 increase: {increases:?} instead of {expected:?}"
            );

            let totals = BTreeMap::from_iter(read(TOTAL)?);
            let mut count = 0.0;
            for (time, jobs) in &expected {
                count += jobs;
                ensure!(
                    totals.get(time) == Some(&count),
                    "I27 total: {:?} instead of {count} at {time}",
                    totals.get(time)
                );
            }
            Ok(())
        })?;
        Ok(format!(
            "aggregation: all {jobs} increments counted in their {} intervals, half of them two minutes late",
            expected.len()
        ))
    }
}
