//! A platform team reads other tenants with queries and a rule group. One of them sends series that
//! relabelling drops or changes, and has a blocked query and query limits.

use anyhow::{Result, ensure};
use serde_json::json;
use testkit::eventually;

use super::Workload;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::wait::now_ms;
use crate::remote_write::Series;

const SERIES: usize = 12;
const RECORDED: &str = "tenant:lab_rounds:max";

#[derive(Default)]
pub(super) struct AcrossTenants {
    /// The time at which each round of writes was acknowledged.
    acknowledged_ms: Vec<i64>,
}

fn write_round(api: &Api, round: usize) -> Result<()> {
    let time = now_ms();
    let build = |name: &str, instance: usize| {
        let instance = instance.to_string();
        let labels = [("__name__", name), ("instance", &instance), ("secret", "s")];
        Series::from_labels(&labels).with_float(time, round as f64)
    };
    let series = (0..SERIES).flat_map(|id| [build("lab_rounds", id), build("lab_noise", id)]);
    api.with_tenant("lab").write_series(&Vec::from_iter(series))
}

impl Workload for AcrossTenants {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        let drop_noise =
            json!({"source_labels": ["__name__"], "regex": "lab_noise", "action": "drop"});
        config.merge_config_fragment(json!({"isobar": {"tenancy": {"overrides": {
            "platform": {"allowed_source_tenants": ["lab", "trial"]},
            "lab": {
                "metric_relabel_configs": [drop_noise],
                "drop_labels": ["secret"],
                "blocked_queries": [{"pattern": "count(lab_rounds)"}],
                "max_query_series": 2 * SERIES,
                "max_concurrent_queries": 1,
            },
        }}}}));
        Ok(())
    }

    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        let platform = api.with_tenant("platform");
        if self.acknowledged_ms.is_empty() {
            let rule = json!({"record": RECORDED, "expr": "max by (__tenant_id__) (last_over_time(lab_rounds[1d]))"});
            let group = json!({"name": "all", "interval": "3s", "source_tenants": ["lab", "trial"], "rules": [rule]});
            let path = "/prometheus/config/v1/rules/platform";
            platform.send_expecting_success(&Request::post(
                path,
                "application/yaml",
                group.to_string().into(),
            ))?;
        }

        let round = self.acknowledged_ms.len() + 1;
        write_round(api, round)?;
        self.acknowledged_ms.push(now_ms());
        eventually("a rule reads the newest samples of another tenant", || {
            let recorded =
                platform.query_value(&format!("{RECORDED}{{__tenant_id__='lab'}}"), now_ms())?;
            ensure!(
                recorded == Some(round as f64),
                "{recorded:?} in round {round}"
            );
            Ok(())
        })
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let both = api.with_tenant("lab|trial");
        let (status, _) =
            both.send_with_retries(&Request::get("/api/v1/query?query=count(lab_rounds)"))?;
        ensure!(status == 400, "a blocked query got {status}");

        let unwanted =
            "last_over_time(lab_noise[1d]) or last_over_time(lab_rounds{secret!=''}[1d])";
        let unwanted = both.instant_query(unwanted, as_of_ms)?;
        ensure!(unwanted.is_empty(), "relabelling was skipped: {unwanted:?}");

        let rounds = self
            .acknowledged_ms
            .iter()
            .filter(|time| **time < as_of_ms)
            .count();
        let query = "sum(count_over_time(lab_rounds{__tenant_id__='lab'}[1d]))";
        let stored = both.query_value(query, as_of_ms)?.unwrap_or(0.0) as usize;
        ensure!(
            (rounds * SERIES..=self.acknowledged_ms.len() * SERIES).contains(&stored),
            "I1 lost: {stored} samples of {rounds} rounds across tenants"
        );
        Ok(())
    }

    fn finish_and_summarize(&mut self, _api: &Api) -> Result<String> {
        let rounds = self.acknowledged_ms.len();
        Ok(format!(
            "across tenants: {rounds} rounds relabelled, queried and recorded"
        ))
    }
}
