//! A tenant saves a dashboard at each progress check. Each is returned unchanged, and only to that
//! tenant.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;

use super::Workload;
use crate::production::client::{Api, Request};
use crate::production::wait::now_ms;

const TENANT: &str = "viewers";
const PATH: &str = "/api/v1/dashboards";

#[derive(Default)]
pub(super) struct SavedDashboards {
    /// The time at which each dashboard was acknowledged.
    saved_at: Vec<i64>,
}

fn dashboard(number: usize) -> Value {
    let panel = json!({"type": "stat", "targets": [{"expr": format!("vector({number})")}]});
    json!({"uid": format!("saved-{number}"), "title": "Saved", "panels": [panel]})
}

impl Workload for SavedDashboards {
    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        let body = dashboard(self.saved_at.len()).to_string().into();
        let request = Request::post(PATH, "application/json", body);
        api.with_tenant(TENANT).send_expecting_success(&request)?;
        self.saved_at.push(now_ms());
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        for number in 0..self.saved_at.partition_point(|time| *time < as_of_ms) {
            let request = Request::get(&format!("{PATH}?uid=saved-{number}"));
            // A node that lacks the dashboard needs a quorum to catch up.
            eventually("I1: a saved dashboard is returned", || {
                let (status, body) = api.with_tenant(TENANT).try_send(&request)?;
                let is_unchanged = body.contains(&dashboard(number).to_string());
                ensure!(is_unchanged, "dashboard {number}: {status} {body}");
                Ok(())
            })?;
        }
        let others = api.send_expecting_success(&Request::get(PATH))?;
        ensure!(!others.contains("saved-"), "another tenant lists {others}");
        Ok(())
    }

    fn finish_and_summarize(&mut self, _api: &Api) -> Result<String> {
        Ok(format!("saved dashboards: {} kept", self.saved_at.len()))
    }
}
