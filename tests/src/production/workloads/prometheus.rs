//! A real Prometheus that writes to one node over TLS. The cluster ends up with exactly the samples
//! of its local storage.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tempfile::TempDir;
use testkit::eventually;

use super::Workload;
use super::scrapes::scrape_job_for_stub_targets;
use crate::cluster::Cluster;
use crate::peer::{ChildGuard, start_prometheus};
use crate::production::client::{Api, Request};
use crate::production::wait::now_ms;
use crate::scrape_targets::{METRIC, Stubs};
use crate::tls::{PASSWORD, Security, User};

const TARGETS: usize = 20;

pub(super) struct Prometheus {
    _process: ChildGuard,
    api: Api,
    directory: TempDir,
    ca_file: PathBuf,
    stubs: Stubs,
}

impl Prometheus {
    pub(super) fn new(binary: &str, security: &Security) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let (process, address) =
            start_prometheus(binary, directory.path(), "--web.enable-lifecycle")?;
        Ok(Self {
            _process: process,
            api: Api::new(&address),
            directory,
            ca_file: security.ca_file(),
            stubs: Stubs::start()?,
        })
    }

    fn write_and_reload_config(&self, config: &serde_json::Value) -> Result<()> {
        std::fs::write(
            self.directory.path().join("prometheus.yml"),
            config.to_string(),
        )?;
        self.api
            .send_expecting_success(&Request::post("/-/reload", "text/plain", Vec::new()))
            .map(drop)
    }
}

impl Workload for Prometheus {
    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        self.write_and_reload_config(&json!({
            "scrape_configs": [scrape_job_for_stub_targets(&self.stubs, TARGETS)],
            "remote_write": [{
                "url": format!("https://{}/api/v1/write", cluster.https_addresses[0]),
                "tls_config": {"ca_file": self.ca_file},
                "basic_auth": {"username": "shop", "password": PASSWORD},
                "queue_config": {"batch_send_deadline": "1s"},
            }],
        }))
    }

    /// Checks that each stored series is a prefix of Prometheus's own copy. Prometheus sends each
    /// series in order, so it may lag but never has a gap.
    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let query = format!("{METRIC}[5m]");
        let stored = api.with_user(User::Shop).instant_query(&query, as_of_ms)?;
        let scraped = self.api.instant_query(&query, as_of_ms)?;

        for series in stored {
            let original = scraped
                .iter()
                .find(|original| original.labels == series.labels);
            let original = original
                .with_context(|| format!("I3 phantom: Prometheus lacks {}", series.labels))?;
            ensure!(
                original.samples.starts_with(&series.samples),
                "I1 lost: {original:?} became {series:?}"
            );
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        let query = "{job='stubs'}[1d]";
        let end_ms = now_ms();
        let samples: usize = eventually("the cluster has all samples of Prometheus", || {
            let scraped = self.api.instant_query(query, end_ms)?;
            ensure!(
                scraped.len() >= TARGETS,
                "Prometheus has only {} series",
                scraped.len()
            );
            ensure!(
                api.with_user(User::Shop).instant_query(query, end_ms)? == scraped,
                "I1 lost: the samples differ"
            );
            Ok(scraped.iter().map(|series| series.samples.len()).sum())
        })?;
        Ok(format!("Prometheus: all {samples} samples arrived"))
    }
}
