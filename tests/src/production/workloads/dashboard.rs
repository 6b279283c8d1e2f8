//! A dashboard whose range slides while samples arrive late, so that it is served from the result
//! cache.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::Workload;
use crate::production::client::{Api, Request, json_array_items};
use crate::production::wait::now_ms;
use crate::remote_write::Series;

const STEP_MS: i64 = 2_000;
const RANGE_MS: i64 = 100 * STEP_MS;

#[derive(Default)]
pub(super) struct Dashboard {
    /// The timestamp of each acknowledged sample, and the time of its acknowledgement.
    samples: Vec<(i64, i64)>,
    reused_steps: u64,
}

impl Dashboard {
    /// Checks that the panel shows exactly the acknowledged samples.
    fn refresh_panel(&mut self, api: &Api) -> Result<()> {
        let end_ms = now_ms() / STEP_MS * STEP_MS;
        let path = format!(
            "/api/v1/query_range?query=count(dashboard_events)&lookback_delta=1&stats=true&start={}&end={}&step={}",
            (end_ms - RANGE_MS) / 1000,
            end_ms / 1000,
            STEP_MS / 1000
        );
        let response: Value =
            serde_json::from_str(&api.send_expecting_success(&Request::get(&path))?)?;
        let data = &response["data"];

        let mut shown = Vec::new();
        for point in json_array_items(&data["result"][0]["values"]) {
            let count: usize = point[1].as_str().unwrap_or_default().parse()?;
            shown.extend(vec![point[0].as_i64().unwrap_or_default() * 1000; count]);
        }
        let mut expected = Vec::from_iter(self.samples.iter().map(|(timestamp, _)| *timestamp));
        expected.retain(|timestamp| *timestamp >= end_ms - RANGE_MS);
        expected.sort_unstable();
        ensure!(
            shown == expected,
            "the dashboard is stale: {expected:?}, but {data}"
        );

        let reused = &data["stats"]["isobar"]["cache"]["reusedSteps"];
        self.reused_steps += reused.as_u64().unwrap_or(0);
        Ok(())
    }
}

impl Workload for Dashboard {
    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        self.refresh_panel(api)?;
        for age_ms in [STEP_MS, 40 * STEP_MS] {
            let timestamp = now_ms() / STEP_MS * STEP_MS - age_ms;
            let instance = self.samples.len().to_string();
            let series =
                Series::from_labels(&[("__name__", "dashboard_events"), ("instance", &instance)]);
            api.write_series(&[series.with_float(timestamp, 1.0)])?;
            self.samples.push((timestamp, now_ms()));
            self.refresh_panel(api)?;
        }
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let acknowledged = self
            .samples
            .iter()
            .filter(|(_, time)| *time < as_of_ms)
            .count();
        let query = "sum(count_over_time(dashboard_events[1d]))";
        let stored = api.query_value(query, as_of_ms)?.unwrap_or(0.0) as usize;
        ensure!(
            (acknowledged..=self.samples.len()).contains(&stored),
            "I1 lost: {stored} of {acknowledged} samples of the dashboard"
        );
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        self.wait_for_progress(api)?;
        ensure!(self.reused_steps > 0, "the dashboard never used the cache");
        Ok(format!(
            "dashboard: {} steps from the cache, none stale",
            self.reused_steps
        ))
    }
}
