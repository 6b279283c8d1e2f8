//! The state of a running job that its scrape loops read.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use discovery::Discovery;
use http_client::HttpClient;
use model::text::without_passwords;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::JobConfig;
use crate::shared::Shared;

/// What changes with a reload of a job.
pub(crate) struct Runtime {
    pub(crate) job: Arc<JobConfig>,
    pub(crate) client: HttpClient,
    /// Tells what the job says from what it says elsewhere.
    pub(crate) fingerprint: u64,
}

impl Runtime {
    pub(crate) fn new(job: &JobConfig, shared: &Shared) -> Self {
        // Secrets are not in it, nor what follows from the node.
        let everywhere = JobConfig { loopback_name: None, ..job.clone() };
        let servers = job.discovery.iter().flat_map(Discovery::servers).map(without_passwords);
        let servers: Vec<_> = servers.collect();
        let fingerprint = xxh3_64(format!("{everywhere:?} {servers:?}").as_bytes());
        Self { job: Arc::new(job.clone()), client: HttpClient::new(&job.http, &shared.client), fingerprint }
    }
}

/// What the loops of a job's targets see of it.
pub(crate) struct PoolShared {
    pub(crate) name: String,
    pub(crate) runtime: ArcSwap<Runtime>,
    pub(crate) forced_error: ArcSwapOption<String>,
}

impl PoolShared {
    #[cfg(test)]
    pub(crate) fn for_tests(job: &JobConfig, shared: &Shared) -> Arc<Self> {
        Arc::new(Self {
            name: job.job_name.clone(),
            runtime: ArcSwap::from_pointee(Runtime::new(job, shared)),
            forced_error: ArcSwapOption::empty(),
        })
    }

    /// Why all scrapes of the job fail just now.
    pub(crate) fn forced_error(&self) -> Option<String> {
        self.forced_error.load().as_deref().cloned()
    }
}
