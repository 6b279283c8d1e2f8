//! Settings of the scraper that a reload does not change.

use std::path::PathBuf;
use std::sync::Arc;

use discovery::is_loopback_host;
use model::TenantId;
use model::seam::SampleSink;
use xxhash_rust::xxh3::xxh3_64;

use crate::self_scrape::OwnMetrics;
use crate::series_budget::SeriesBudget;

/// The default memory limit for scrapes that wait for storage: about 15 million samples.
const DEFAULT_BUFFER_BYTES: usize = 256 << 20;
/// The default memory limit for bodies larger than 1 MiB that are being read or parsed.
const DEFAULT_BODY_BYTES: usize = 512 << 20;

/// The scraper settings that are fixed at startup.
#[derive(Clone)]
pub struct Options {
    /// The tenant that owns the scraped series.
    pub tenant: TenantId,
    /// A seed that shifts the scrape times of the targets that are not distributed among the nodes,
    /// so that the nodes do not all scrape them at once. See [`Options::seed_from_node_name`].
    pub offset_seed: u64,
    /// The external URL of this node, for links on the targets page.
    pub external_url: Option<ExternalUrl>,
    /// Value of the `User-Agent` header.
    pub user_agent: String,
    /// The feature flags that change which samples a scrape yields.
    pub features: Features,
    /// The source of this node's metrics, for jobs that set [`crate::JobConfig::own`].
    pub own_metrics: Option<OwnMetrics>,
    /// The remote write queue. It receives each scrape once, whether or not storage is available.
    pub forward: Option<Arc<dyn SampleSink>>,
    /// The memory limit in bytes for scrapes that wait for storage.
    pub buffer_bytes: usize,
    /// The memory limit in bytes for large bodies that are being read or parsed.
    pub body_bytes: usize,
    /// The memory for the series of all targets.
    pub series_budget: SeriesBudget,
    /// The directory in which waiting scrapes and the lists of targets outlive a restart.
    pub state_dir: Option<PathBuf>,
}

/// The feature flags that change which samples a scrape yields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// Whether series get the labels `__type__` and `__unit__` of their family.
    pub type_and_unit_labels: bool,
    /// Whether the `_created` lines of OpenMetrics are start timestamps instead of samples.
    pub created_lines_as_starts: bool,
    /// Whether counters without a start timestamp get one, and count from their first scrape.
    pub synthesize_starts: bool,
}

/// The scheme, host and port under which a node is reachable from outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalUrl {
    /// The scheme of the external URL: `http` or `https`.
    pub scheme: String,
    /// The host of the external URL, with the port unless it is the scheme's default.
    pub host: String,
    /// The local port on which this node listens, which may differ from the port of the external
    /// URL.
    pub own_port: u16,
}

impl Default for Options {
    /// Uses the anonymous tenant, and no seed, external URL or self-scraping.
    fn default() -> Self {
        Self {
            tenant: TenantId::anonymous(),
            offset_seed: 0,
            external_url: None,
            user_agent: http_client::USER_AGENT.into(),
            features: Features::default(),
            own_metrics: None,
            forward: None,
            buffer_bytes: DEFAULT_BUFFER_BYTES,
            body_bytes: DEFAULT_BODY_BYTES,
            series_budget: SeriesBudget::default(),
            state_dir: None,
        }
    }
}

impl Options {
    /// Derives an offset seed from a node's name, so that it is stable across restarts.
    pub fn seed_from_node_name(node_name: &str) -> u64 {
        xxh3_64(node_name.as_bytes())
    }

    /// Returns `url` as reachable from outside: a loopback host is replaced with the external host,
    /// as on Prometheus's targets page.
    pub(crate) fn externally_reachable_url(&self, url: &str) -> String {
        let Some(external) = &self.external_url else {
            return url.to_owned();
        };
        let Some((scheme, rest)) = url.split_once("://") else {
            return url.to_owned();
        };
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let Some((host, port)) = authority.rsplit_once(':') else {
            return url.to_owned();
        };
        if !is_loopback_host(host) {
            return url.to_owned();
        }

        if port.parse() == Ok(external.own_port) {
            return format!("{}://{}{path}", external.scheme, external.host);
        }
        let (external_host, _) = external
            .host
            .rsplit_once(':')
            .unwrap_or((&external.host, ""));
        format!("{scheme}://{external_host}:{port}{path}")
    }
}
