//! The state of a running job that its scrape loops read.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use discovery::Discovery;
use http_client::HttpClient;
use model::text::mask_url_passwords;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::JobConfig;
use crate::metadata_pool::MetadataPool;
use crate::shared::Shared;

/// The state of a scrape job that is replaced when the configuration is reloaded.
pub(crate) struct JobRuntime {
    pub(crate) job: Arc<JobConfig>,
    pub(crate) client: HttpClient,
    /// A hash of the job's configuration, to detect whether it differs between nodes.
    pub(crate) fingerprint: u64,
}

impl JobRuntime {
    pub(crate) fn new(job: &JobConfig, shared: &Shared) -> Self {
        let fingerprint = hash_scrape_job_config(job);
        Self {
            job: Arc::new(job.clone()),
            client: HttpClient::new(&job.http, &shared.client),
            fingerprint,
        }
    }
}

/// Returns a hash of the job configuration's `Debug` output. Nodes of different versions compare
/// it, so the types within [`JobConfig`] must keep their names, fields and variants.
/// `config/src/job_fingerprint_tests.rs` pins that output.
fn hash_scrape_job_config(job: &JobConfig) -> u64 {
    // The fingerprint excludes secrets and the node-specific `loopback_name`.
    let node_independent = JobConfig {
        loopback_name: None,
        ..job.clone()
    };
    let servers = job
        .discovery
        .iter()
        .flat_map(Discovery::server_urls)
        .map(mask_url_passwords);
    let servers: Vec<_> = servers.collect();
    xxh3_64(format!("{node_independent:?} {servers:?}").as_bytes())
}

/// The state of a job that its scrape loops share.
pub(crate) struct PoolShared {
    pub(crate) name: String,
    pub(crate) runtime: ArcSwap<JobRuntime>,
    pub(crate) job_wide_scrape_error: ArcSwapOption<String>,
    /// The number of metric families with metadata, summed over the targets of this node.
    pub(crate) metadata_entries: Gauge,
    pub(crate) metadata_pool: Mutex<MetadataPool>,
}

impl PoolShared {
    #[cfg(test)]
    pub(crate) fn for_tests(job: &JobConfig, shared: &Shared) -> Arc<Self> {
        Arc::new(Self {
            name: job.job_name.clone(),
            runtime: ArcSwap::from_pointee(JobRuntime::new(job, shared)),
            job_wide_scrape_error: ArcSwapOption::empty(),
            metadata_entries: Gauge::default(),
            metadata_pool: Mutex::default(),
        })
    }

    /// Returns the error with which all scrapes of the job currently fail, if any.
    pub(crate) fn job_wide_scrape_error(&self) -> Option<String> {
        self.job_wide_scrape_error.load().as_deref().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrape_job_config_hash_is_stable() {
        let source = Discovery::Http {
            url: http_client::Secret::new("http://user:password@host/"),
            refresh: std::time::Duration::from_secs(1),
            http: Box::default(),
        };
        let job = JobConfig {
            loopback_name: Some("node".to_owned()),
            discovery: vec![source],
            ..JobConfig::new("a")
        };
        assert_eq!(hash_scrape_job_config(&job), 9_006_600_916_128_119_774);
    }
}
