//! A tenant at its series limit: it loses no sample, gets no further series, and sees no other tenant's data.

use anyhow::{Result, ensure};
use benches::http::Client;
use serde_json::json;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::sender::Sender;
use crate::production::wait::now_ms;
use crate::remote_write::Series;
use crate::tls::User;

const MAX_SERIES: usize = 2;

#[derive(Default)]
pub(super) struct Tenants {
    sender: Sender,
    rejected: usize,
}

fn series(instance: usize) -> Series {
    Series::of(&[("__name__", "trial_rounds"), ("instance", &instance.to_string()), ("job", "trial")])
}

impl Workload for Tenants {
    fn configure(&self, config: &mut Config) -> Result<()> {
        config.add(json!({"isobar": {"tenancy": {
            "enabled": true,
            "limits": {"max_series": 100_000},
            "overrides": {"trial": {"max_series": MAX_SERIES}, "shop": {"max_samples_per_second": 10_000}},
        }}}));
        Ok(())
    }

    fn start(&mut self, cluster: &Cluster) -> Result<()> {
        self.sender = Sender::start(cluster, User::Trial, now_ms(), |rounds| {
            let with_samples = |series: Series| {
                rounds.iter().fold(series, |series, round| series.float(round.time_ms, round.number as f64))
            };
            Request::remote_write(&(0..MAX_SERIES).map(series).map(with_samples).collect::<Vec<_>>())
        });
        Ok(())
    }

    fn advance(&mut self, api: &Api) -> Result<()> {
        self.sender.wait_for_progress()?;

        let excess = series(MAX_SERIES + self.rejected).float(now_ms(), 1.0);
        let (status, body) = api.with_user(User::Trial).exchange(&Request::remote_write(&[excess])?)?;
        ensure!(
            status == 400 && body.contains("max_series"),
            "I29 limit: a series beyond it got {status} {body}"
        );
        self.rejected += 1;
        Ok(())
    }

    fn check(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let api = api.with_user(User::Trial);
        for instance in 0..MAX_SERIES {
            let selector = format!("trial_rounds{{instance='{instance}'}}");
            self.sender.check_series(&api, &selector, as_of_ms, |round| round as f64)?;
        }

        let visible = api.query("{__name__=~'.+'}", as_of_ms)?;
        ensure!(visible.len() == MAX_SERIES, "I29 isolation: the tenant sees {visible:?}");

        let headers = [("Authorization", User::Trial.authorization()), ("X-Scope-OrgID", "shop")];
        let (status, _) = Client::new(&api.address).request("GET", "/api/v1/labels", &headers, &[])?;
        ensure!(status == 403, "I29 isolation: a request for another tenant got {status}");
        Ok(())
    }

    fn finish(&mut self, _api: &Api) -> Result<String> {
        let samples = self.sender.stop()? * MAX_SERIES;
        Ok(format!("tenant at its limit: {samples} samples stored, {} new series rejected", self.rejected))
    }
}
