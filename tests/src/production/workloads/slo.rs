//! A workload with two SLOs: one of a service that fails a tenth of its requests during the whole
//! run, and one of a service that disappears at the start. The `alerting` workload checks their
//! paging alerts.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::http::percent_encode;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request, json_array_items};
use crate::production::config::Config;
use crate::production::sender::Sender;
use crate::production::wait::now_ms;
use crate::remote_write::Series;
use crate::tls::User;

pub(super) const ALERT: &str = "ErrorBudgetBurn";
pub(super) const ABSENT_ALERT: &str = "SLOMetricAbsent";
pub(super) const ABSENT_SERVICE: &str = "gone";
const RATIO: &str = "slo:sli_error:ratio_rate5m{sloth_service='api'}";
const REQUESTS_PER_ROUND: [(&str, usize); 2] = [("200", 9), ("500", 1)];

#[derive(Default)]
pub(super) struct Slo {
    sender: Sender,
}

fn failing_service_slo_file() -> Value {
    let slo = json!({
        "name": "availability",
        "objective": 99.9,
        "sli": {"events": {
            "error_query": "sum(rate(requests_total{code='500'}[{{.window}}]))",
            "total_query": "sum(rate(requests_total[{{.window}}]))",
        }},
        "alerting": {"name": ALERT, "ticket_alert": {"disable": true}},
    });
    json!({"version": "prometheus/v1", "service": "api", "slos": [slo]})
}

/// Checks that the preview of the SLO has the one page that the running SLO has sent.
fn check_preview(api: &Api) -> Result<()> {
    let slo = percent_encode(&failing_service_slo_file().to_string());
    let end = now_ms() / 1000;
    let path = format!(
        "/api/v1/rules_preview?start={}&end={end}&slo={slo}",
        end - 600
    );
    let preview = api.post_without_body(&path)?;
    let pages: Vec<&Value> = json_array_items(&preview["alerts"])
        .iter()
        .filter(|alert| alert["labels"]["alertname"] == ALERT)
        .collect();
    ensure!(
        pages.len() == 1 && pages[0]["resolvedAt"].is_null(),
        "I27 SLO: the preview is {preview}"
    );
    Ok(())
}

fn absent_service_slo_file() -> Value {
    let slo = json!({
        "name": "availability",
        "objective": 99,
        "sli": {"events": {
            "error_query": "sum(rate(gone_total{code='500'}[{{.window}}]))",
            "total_query": "sum(rate(gone_total[{{.window}}]))",
        }},
        "alerting": {
            "page_alert": {"disable": true},
            "ticket_alert": {"disable": true},
            // The cluster evaluates this alert before the service has written its samples, so `for`
            // must be long enough to keep it from firing then.
            "no_data_alert": {"window": "30s", "for": "40s"},
        },
    });
    json!({"version": "prometheus/v1", "service": ABSENT_SERVICE, "slos": [slo]})
}

impl Workload for Slo {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        let file = config.write_file("slo.yml", &failing_service_slo_file())?;
        let absent_file = config.write_file("absent-slo.yml", &absent_service_slo_file())?;
        config.merge_config_fragment(json!({"isobar": {"slo_files": [file, absent_file]}}));
        Ok(())
    }

    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        let last_requests = Series::from_labels(&[
            ("__name__", "gone_total"),
            ("code", "200"),
            ("job", ABSENT_SERVICE),
        ]);
        Api::for_node(cluster, 0).write_series(&[last_requests
            .with_float(now_ms() - 1_000, 1.0)
            .with_float(now_ms(), 2.0)])?;

        self.sender = Sender::start(cluster, User::Operator, now_ms(), |rounds| {
            Request::remote_write(&REQUESTS_PER_ROUND.map(|(code, count)| {
                let series = Series::from_labels(&[
                    ("__name__", "requests_total"),
                    ("code", code),
                    ("instance", "api"),
                    ("job", "api"),
                ]);
                rounds.iter().fold(series, |series, round| {
                    series.with_float(round.time_ms, (round.number * count) as f64)
                })
            }))
        });
        Ok(())
    }

    fn wait_for_progress(&mut self, _api: &Api) -> Result<()> {
        self.sender.wait_for_next_acknowledged_batch()
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        for (code, count) in REQUESTS_PER_ROUND {
            let selector = format!("requests_total{{code='{code}'}}");
            self.sender
                .verify_series_matches_sent_samples(api, &selector, as_of_ms, |round| {
                    (round * count) as f64
                })?;
        }
        for (time, ratio) in api.query_samples(&format!("{RATIO}[1d]"), as_of_ms)? {
            ensure!(
                (ratio - 0.1).abs() < 1e-9,
                "I27 SLO: the error ratio is {ratio} at {time}"
            );
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        eventually("the SLO has a recent error ratio", || {
            ensure!(
                api.query_value(&format!("{RATIO}[1m]"), now_ms())?
                    .is_some()
            );
            Ok(())
        })?;
        check_preview(api)?;
        Ok(format!(
            "SLO: {} error ratios recorded",
            api.query_samples(&format!("{RATIO}[1d]"), now_ms())?.len()
        ))
    }
}
