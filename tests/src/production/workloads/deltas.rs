//! OTLP deltas, sent through all nodes and retried. Every stored sample is the true running total.

use anyhow::{Context as _, Result};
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

fn data_point(round: &Round) -> Value {
    json!({
        "startTimeUnixNano": (round.time_ms - INTERVAL_MS) * 1_000_000,
        "timeUnixNano": round.time_ms * 1_000_000,
        "asInt": round.number + 1,
    })
}

impl Workload for Deltas {
    fn start(&mut self, cluster: &Cluster) -> Result<()> {
        self.sender = Sender::start(cluster, User::Shop, now_ms(), |rounds| {
            let points: Vec<Value> = rounds.iter().map(data_point).collect();
            let sum = json!({"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": points});
            let body = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [{"name": "orders", "sum": sum}]}]}]});
            Ok(Request::post("/v1/metrics", "application/json", body.to_string().into_bytes()))
        });
        Ok(())
    }

    fn advance(&mut self, _api: &Api) -> Result<()> {
        self.sender.wait_for_progress()
    }

    fn check(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let total = |round: usize| ((round + 1) * (round + 2) / 2) as f64;
        self.sender
            .check_series(&api.with_user(User::Shop), "orders_total", as_of_ms, total)
            .context("I27 total of deltas")
    }

    fn finish(&mut self, _api: &Api) -> Result<String> {
        Ok(format!("OTLP: {} deltas counted once", self.sender.stop()?))
    }
}
