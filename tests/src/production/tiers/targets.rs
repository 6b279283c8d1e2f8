//! The scrape targets and their discovery, and the series that every instance has.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use anyhow::Result;
use serde_json::{Value, json};
use testkit::mock_http::{
    BackgroundServer, TestResponse, http_200_response, http_response,
    prometheus_text_format_response,
};

use crate::production::wait::now_ms;

/// The number of targets in each of the jobs `shop` and `canary`.
pub(super) const PODS: usize = 5;

/// Returns the samples of an instance. Its counter is the true time in seconds, so every stored or
/// recorded value shows when it was taken.
pub(super) fn instance_samples(time_ms: i64, workers: f64) -> [(&'static str, f64); 3] {
    [
        ("requests_total", time_ms as f64 / 1000.0),
        ("broken", 1.0),
        ("workers", workers),
    ]
}

#[derive(Default)]
pub(super) struct TargetState {
    /// Fails the scrapes of the job `canary`, which has no series but `up`.
    pub(super) are_canaries_down: AtomicBool,
    pub(super) is_discovery_down: AtomicBool,
    pub(super) failed_discoveries: AtomicUsize,
}

pub(super) struct Targets {
    pub(super) state: Arc<TargetState>,
    pub(super) pods: BackgroundServer,
    pub(super) discovery: BackgroundServer,
}

impl Targets {
    pub(super) fn start() -> Result<Self> {
        let state = Arc::new(TargetState::default());
        let shared = Arc::clone(&state);
        let pods = BackgroundServer::start(move |request| Ok(scrape(&shared, request.path())))?;

        let groups: Value = ["shop", "canary"]
            .iter()
            .flat_map(|job| (0..PODS).map(move |pod| (job, format!("{job}-{pod}"))))
            .map(|(job, instance)| {
                let labels = json!({"job": job, "instance": instance, "__metrics_path__": format!("/{job}")});
                json!({"targets": [pods.address], "labels": labels})
            })
            .collect();
        let shared = Arc::clone(&state);
        let discovery = BackgroundServer::start(move |_| {
            if shared.is_discovery_down.load(Relaxed) {
                shared.failed_discoveries.fetch_add(1, Relaxed);
                return Ok(http_response(503, &[], ""));
            }
            Ok(http_200_response("application/json", groups.to_string()))
        })?;
        Ok(Self {
            state,
            pods,
            discovery,
        })
    }

    /// Returns a scrape job with one instance.
    pub(super) fn static_job(&self, name: &str) -> Value {
        let group =
            json!({"targets": [self.pods.address], "labels": {"instance": format!("{name}-0")}});
        json!({"job_name": name, "static_configs": [group]})
    }
}

fn scrape(state: &TargetState, path: &str) -> TestResponse {
    match path {
        "/canary" if state.are_canaries_down.load(Relaxed) => http_response(503, &[], ""),
        "/canary" => prometheus_text_format_response(""),
        _ => {
            let lines =
                instance_samples(now_ms(), 1.0).map(|(name, value)| format!("{name} {value}\n"));
            prometheus_text_format_response(lines.concat())
        }
    }
}
