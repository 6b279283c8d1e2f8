//! A workload that sends OTLP delta sums through all nodes, with retries. Every stored sample must
//! be the true running total.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::sender::{INTERVAL_MS, Round, Sender};
use crate::production::wait::now_ms;
use crate::tls::User;

#[derive(Default)]
pub(super) struct Deltas {
    sender: Sender,
}

fn otlp_delta_data_point(round: &Round) -> Value {
    json!({
        "startTimeUnixNano": (round.time_ms - INTERVAL_MS) * 1_000_000,
        "timeUnixNano": round.time_ms * 1_000_000,
        "asInt": round.number + 1,
    })
}

impl Workload for Deltas {
    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        self.sender = Sender::start(cluster, User::Shop, now_ms(), |rounds| {
            let points: Vec<Value> = rounds.iter().map(otlp_delta_data_point).collect();
            let sum =
                json!({"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": points});
            let body = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [{"name": "orders", "sum": sum}]}]}]});
            Ok(Request::post(
                "/v1/metrics",
                "application/json",
                body.to_string().into_bytes(),
            ))
        });
        Ok(())
    }

    fn wait_for_progress(&mut self, _api: &Api) -> Result<()> {
        self.sender.wait_for_next_acknowledged_batch()
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let stored = api
            .with_user(User::Shop)
            .query_samples("orders_total[1d]", now_ms())?;
        let required = self
            .sender
            .sample_batches_acknowledged_before(as_of_ms)
            .len();
        let counted = stored.len().saturating_sub(1);
        ensure!(
            counted >= required,
            "I27 total of deltas: {counted} of {required} are counted"
        );

        let sent = self.sender.sent_sample_batches();
        let zero = sent.first().map(|first| (first.time_ms - INTERVAL_MS, 0.0));
        let total = |round: &Round| {
            (
                round.time_ms,
                ((round.number + 1) * (round.number + 2) / 2) as f64,
            )
        };
        let expected: Vec<_> = zero.into_iter().chain(sent.iter().map(total)).collect();
        ensure!(
            expected.starts_with(&stored),
            "I27 total of deltas: {stored:?} instead of {expected:?}"
        );
        Ok(())
    }

    fn finish_and_summarize(&mut self, _api: &Api) -> Result<String> {
        Ok(format!(
            "OTLP: {} deltas counted once",
            self.sender.stop_and_drain()?
        ))
    }
}
