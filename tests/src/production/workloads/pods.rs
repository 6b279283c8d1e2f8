//! Pods that live for one sample send native histograms with more buckets than their tenant may
//! have. A join with their owners must count every observation, and requests for a few of them must
//! return exactly those.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::http::percent_encode;

use super::Workload;
use crate::production::client::{Api, Request, json_array_items};
use crate::production::config::Config;
use crate::production::wait::now_ms;

const TENANT: &str = "batch";
const PODS_PER_ROUND: usize = 5;
const SENT_BUCKETS: usize = 16;
const MAX_BUCKETS: usize = SENT_BUCKETS / 2;

#[derive(Default)]
pub(super) struct Pods {
    acknowledged_ms: Vec<i64>,
}

/// Returns an OTLP request with the new pods of a round. Each bucket has one observation.
fn build_round(round: usize) -> Request {
    let points = |fields: Value| {
        Vec::from_iter((0..PODS_PER_ROUND).map(|pod| {
            let attributes = [("round", round), ("pod", pod)]
                .map(|(key, value)| json!({"key": key, "value": {"intValue": value}}));
            let mut point = fields.clone();
            point["attributes"] = json!(attributes);
            point["timeUnixNano"] = json!(now_ms() * 1_000_000);
            point
        }))
    };
    let buckets = json!({"offset": 0, "bucketCounts": vec![1; SENT_BUCKETS]});
    let latency =
        points(json!({"count": SENT_BUCKETS, "sum": 40, "scale": 3, "positive": buckets}));
    let metrics = json!([
        {"name": "pod_latency", "exponentialHistogram": {"aggregationTemporality": 2, "dataPoints": latency}},
        {"name": "pod_owner", "gauge": {"dataPoints": points(json!({"asInt": 1}))}},
    ]);
    let body = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": metrics}]}]});
    Request::post("/v1/metrics", "application/json", body.to_string().into())
}

/// Checks requests that read only some of the pods of `rounds`, an alternation of round numbers.
fn verify_small_results(api: &Api, rounds: &str, first_ms: i64) -> Result<()> {
    let round_count = rounds.split('|').count();
    let all = format!("last_over_time(pod_owner{{round=~'{rounds}'}}[1d])");
    let one = "last_over_time(pod_latency{pod='1'}[1d])";
    let none = "last_over_time(pod_latency{pod='none'}[1d])";
    for (operator, right, pods) in [
        ("and", one, 1),
        ("unless", one, PODS_PER_ROUND - 1),
        ("and", none, 0),
        ("unless", none, PODS_PER_ROUND),
    ] {
        let query = format!("count({all} {operator} on (round, pod) {right}) or vector(0)");
        let found = api.query_value(&query, now_ms())?;
        let expected = (round_count * pods) as f64;
        ensure!(
            found == Some(expected),
            "I1: {query} is {found:?} instead of {expected}"
        );
    }

    let start = first_ms / 1000 - 3600;
    let path = format!("/api/v1/label/pod/values?start={start}&extra_label=pod=1");
    let response: Value = serde_json::from_str(&api.send_expecting_success(&Request::get(&path))?)?;
    ensure!(
        response["data"] == json!(["1"]),
        "{path} must have one value: {response}"
    );
    for limit in [PODS_PER_ROUND - 1, PODS_PER_ROUND] {
        let path = format!("/api/v1/label/pod/values?start={start}&limit={limit}");
        let response = api.send_expecting_success(&Request::get(&path))?;
        let parsed: Value = serde_json::from_str(&response)?;
        ensure!(
            json_array_items(&parsed["data"]).len() == limit
                && response.contains("truncated") == (limit < PODS_PER_ROUND),
            "{path} must have {limit} values, and a warning only if there are more: {response}"
        );
    }
    Ok(())
}

impl Workload for Pods {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        let limits = json!({TENANT: {"max_native_histogram_buckets": MAX_BUCKETS}});
        config.merge_config_fragment(json!({"isobar": {"tenancy": {"overrides": limits}}}));
        Ok(())
    }

    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        let request = build_round(self.acknowledged_ms.len());
        api.with_tenant(TENANT).send_expecting_success(&request)?;
        self.acknowledged_ms.push(now_ms());
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let rounds = self
            .acknowledged_ms
            .partition_point(|time| *time < as_of_ms);
        if rounds == 0 {
            return Ok(());
        }
        let numbers = Vec::from_iter((0..rounds).map(|round| round.to_string())).join("|");
        let query = percent_encode(&format!(
            "sum(last_over_time(pod_latency{{round=~'{numbers}'}}[1d]) \
             * on (round, pod) last_over_time(pod_owner[1d]))"
        ));
        let request = Request::get(&format!("/api/v1/query?query={query}"));
        let response = api.with_tenant(TENANT).send_expecting_success(&request)?;
        let parsed: Value = serde_json::from_str(&response)?;
        let total = &parsed["data"]["result"][0]["histogram"][1];
        let observations = (rounds * PODS_PER_ROUND * SENT_BUCKETS).to_string();
        ensure!(
            total["count"] == observations
                && json_array_items(&total["buckets"]).len() == MAX_BUCKETS,
            "I1: expected {observations} observations in {MAX_BUCKETS} buckets: {response}"
        );
        verify_small_results(&api.with_tenant(TENANT), &numbers, self.acknowledged_ms[0])
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        // Profiles must work with all features on, and must leave the node serving.
        for profile in ["profile", "heap"] {
            api.send_expecting_success(&Request::get(&format!(
                "/debug/pprof/{profile}?seconds=1"
            )))?;
        }
        self.verify_acked_data_is_stored(api, now_ms())?;
        let pods = self.acknowledged_ms.len() * PODS_PER_ROUND;
        Ok(format!(
            "short-lived pods: {pods} histograms reduced and joined"
        ))
    }
}
