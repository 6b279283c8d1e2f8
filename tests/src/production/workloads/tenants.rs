//! A tenant at its series limit: it loses no sample, gets no further series, and sees no other
//! tenant's data. Its recording rule, and an alert on the rule's output, start at the limit and are
//! still stored and delivered. Its sender compresses with zstd, as vmagent does.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use testkit::eventually;
use testkit::http::Client;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::sender::Sender;
use crate::production::wait::now_ms;
use crate::receivers::Receivers;
use crate::remote_write::Series;
use crate::tls::User;

const MAX_SERIES: usize = 2;
const RECORDED: &str = "trial:series:count";
const PATH: &str = "/trial";

#[derive(Default)]
pub(super) struct Tenants {
    sender: Sender,
    rejected: usize,
    receivers: Option<Receivers>,
    /// The time since which the output of the rules is known to be stored.
    recorded_ms: Option<i64>,
}

fn build_series_of_test_tenant(instance: usize) -> Series {
    Series::from_labels(&[
        ("__name__", "trial_rounds"),
        ("instance", &instance.to_string()),
        ("job", "trial"),
    ])
}

impl Tenants {
    /// Stores the tenant's own receiver and rules, and waits for their output.
    fn create_rules_and_wait_for_output(&mut self, api: &Api) -> Result<()> {
        let receivers = self.receivers.insert(Receivers::start()?);
        let routing = json!({
            "route": {"receiver": "own", "group_wait": "0s", "group_interval": "1s", "repeat_interval": "1d"},
            "receivers": [{"name": "own", "webhook_configs": [{"url": format!("http://{}{PATH}", receivers.address)}]}],
        });
        let group = json!({"name": "at-limit", "interval": "3s", "rules": [
            {"record": RECORDED, "expr": "count(last_over_time(trial_rounds[1h]))"},
            {"alert": "TrialAtLimit", "expr": format!("{RECORDED} >= {MAX_SERIES}"), "for": "1s"},
        ]});
        let documents = [
            (
                "/api/v1/alerts",
                json!({"alertmanager_config": routing.to_string()}),
            ),
            ("/prometheus/config/v1/rules/trial", group),
        ];
        for (path, document) in documents {
            api.send_expecting_success(&Request::post(
                path,
                "application/yaml",
                document.to_string().into_bytes(),
            ))?;
        }

        let stored_ms = eventually("the rules of a tenant at its limit are stored", || {
            let now = now_ms();
            verify_rule_output_is_stored(api, now).map(|()| now)
        })?;
        self.recorded_ms = Some(stored_ms);
        Ok(())
    }
}

fn verify_rule_output_is_stored(api: &Api, as_of_ms: i64) -> Result<()> {
    let recorded = api.query_value(&format!("max_over_time({RECORDED}[1d])"), as_of_ms)?;
    ensure!(
        recorded == Some(MAX_SERIES as f64),
        "I29 limit: the recording rule has counted {recorded:?} series"
    );
    let firing = api.query_value("last_over_time(ALERTS{alertstate='firing'}[1d])", as_of_ms)?;
    ensure!(
        firing.is_some(),
        "I29 limit: the state of the alert is not stored"
    );
    Ok(())
}

impl Workload for Tenants {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        config.merge_config_fragment(json!({"isobar": {"tenancy": {
            "enabled": true,
            "limits": {"max_series": 100_000},
            "overrides": {
                "trial": {"max_series": MAX_SERIES, "allowed_receiver_networks": ["127.0.0.0/8"]},
                "shop": {"max_samples_per_second": 10_000},
            },
        }}}));
        Ok(())
    }

    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        self.sender = Sender::start(cluster, User::Trial, now_ms(), |rounds| {
            let with_samples = |series: Series| {
                rounds.iter().fold(series, |series, round| {
                    series.with_float(round.time_ms, round.number as f64)
                })
            };
            Ok(Request::vmagent_remote_write(
                &(0..MAX_SERIES)
                    .map(build_series_of_test_tenant)
                    .map(with_samples)
                    .collect::<Vec<_>>(),
            ))
        });
        Ok(())
    }

    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        self.sender.wait_for_next_acknowledged_batch()?;

        let excess =
            build_series_of_test_tenant(MAX_SERIES + self.rejected).with_float(now_ms(), 1.0);
        let (status, body) = api
            .with_user(User::Trial)
            .send_with_retries(&Request::remote_write(&[excess])?)?;
        ensure!(
            status == 400 && body.contains("max_series"),
            "I29 limit: a series beyond it got {status} {body}"
        );
        self.rejected += 1;
        eventually("the node that tracks the tenant knows its usage", || {
            let request = Request::get("/api/v1/status/limits");
            let body = api
                .with_user(User::Trial)
                .send_expecting_success(&request)?;
            let limits: serde_json::Value = serde_json::from_str(&body)?;
            let series = &limits["data"]["usage"][0];
            ensure!(
                series["limit"] == "max_series" && series["used"] == MAX_SERIES,
                "I29 limit: the usage is {body}"
            );
            Ok(())
        })?;

        if self.recorded_ms.is_none() {
            self.create_rules_and_wait_for_output(&api.with_user(User::Trial))?;
        }
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let api = api.with_user(User::Trial);
        for instance in 0..MAX_SERIES {
            let selector = format!("trial_rounds{{instance='{instance}'}}");
            self.sender
                .verify_series_matches_sent_samples(&api, &selector, as_of_ms, |round| {
                    round as f64
                })?;
        }

        let stored = api.instant_query("count_over_time(trial_rounds[1d])", as_of_ms)?;
        ensure!(
            stored.len() == MAX_SERIES,
            "I29 limit: the tenant has stored {stored:?}"
        );
        if self.recorded_ms.is_some_and(|since| since < as_of_ms) {
            verify_rule_output_is_stored(&api, as_of_ms)?;
        }

        let others = format!(
            "{{__name__=~'.+', __name__!~'{RECORDED}|ALERTS.*'}} or ALERTS{{alertname!='TrialAtLimit'}}"
        );
        let visible = api.instant_query(&others, as_of_ms)?;
        ensure!(
            visible.len() == MAX_SERIES,
            "I29 isolation: the tenant sees {visible:?}"
        );

        let headers = [
            ("Authorization", User::Trial.authorization_header()),
            ("X-Scope-OrgID", "shop"),
        ];
        let (status, _) = Client::new(&api.address).fetch_status_and_body(
            "GET",
            "/api/v1/labels",
            &headers,
            &[],
        )?;
        ensure!(
            status == 403,
            "I29 isolation: a request for another tenant got {status}"
        );
        Ok(())
    }

    fn finish_and_summarize(&mut self, _api: &Api) -> Result<String> {
        let receivers = self
            .receivers
            .as_ref()
            .context("the rules were never stored")?;
        eventually("the receiver of a tenant at its limit is notified", || {
            let is_paged = receivers
                .notifications_at(PATH)
                .iter()
                .any(|notification| notification.body["status"] == "firing");
            ensure!(
                is_paged,
                "I24 lost: the alert on a recorded series of a tenant at its limit"
            );
            Ok(())
        })?;

        let samples = self.sender.stop_and_drain()? * MAX_SERIES;
        Ok(format!(
            "tenant at its limit: {samples} samples stored, {} new series rejected, its alert delivered",
            self.rejected
        ))
    }
}
