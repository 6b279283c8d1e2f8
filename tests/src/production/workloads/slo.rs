//! An SLO of a service that fails a tenth of its requests during the whole run. `alerting` checks its page.

use anyhow::{Result, ensure};
use serde_json::json;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::sender::Sender;
use crate::production::wait::{now_ms, wait_for};
use crate::remote_write::Series;
use crate::tls::User;

pub(super) const ALERT: &str = "ErrorBudgetBurn";
const RATIO: &str = "slo:sli_error:ratio_rate5m";
const REQUESTS_PER_ROUND: [(&str, usize); 2] = [("200", 9), ("500", 1)];

#[derive(Default)]
pub(super) struct Slo {
    sender: Sender,
}

impl Workload for Slo {
    fn configure(&self, config: &mut Config) -> Result<()> {
        let slo = json!({
            "name": "availability",
            "objective": 99.9,
            "sli": {"events": {
                "error_query": "sum(rate(requests_total{code='500'}[{{.window}}]))",
                "total_query": "sum(rate(requests_total[{{.window}}]))",
            }},
            "alerting": {"name": ALERT, "ticket_alert": {"disable": true}},
        });
        let file = config
            .write_file("slo.yml", &json!({"version": "prometheus/v1", "service": "api", "slos": [slo]}))?;
        config.add(json!({"isobar": {"slo_files": [file], "retention": [{"match": "{sloth_id!=''}", "time": "31d"}]}}));
        Ok(())
    }

    fn start(&mut self, cluster: &Cluster) -> Result<()> {
        self.sender = Sender::start(cluster, User::Operator, now_ms(), |rounds| {
            Request::remote_write(&REQUESTS_PER_ROUND.map(|(code, count)| {
                let series = Series::of(&[
                    ("__name__", "requests_total"),
                    ("code", code),
                    ("instance", "api"),
                    ("job", "api"),
                ]);
                rounds
                    .iter()
                    .fold(series, |series, round| series.float(round.time_ms, (round.number * count) as f64))
            }))
        });
        Ok(())
    }

    fn advance(&mut self, _api: &Api) -> Result<()> {
        self.sender.wait_for_progress()
    }

    fn check(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        for (code, count) in REQUESTS_PER_ROUND {
            let selector = format!("requests_total{{code='{code}'}}");
            self.sender.check_series(api, &selector, as_of_ms, |round| (round * count) as f64)?;
        }
        for (time, ratio) in api.samples(&format!("{RATIO}[1d]"), as_of_ms)? {
            ensure!((ratio - 0.1).abs() < 1e-9, "I27 SLO: the error ratio is {ratio} at {time}");
        }
        Ok(())
    }

    fn finish(&mut self, api: &Api) -> Result<String> {
        wait_for("the SLO has a recent error ratio", || {
            ensure!(api.value(&format!("{RATIO}[1m]"), now_ms())?.is_some());
            Ok(())
        })?;
        Ok(format!("SLO: {} error ratios recorded", api.samples(&format!("{RATIO}[1d]"), now_ms())?.len()))
    }
}
