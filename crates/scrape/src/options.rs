//! Settings of the scraper that a reload does not change.

use std::sync::Arc;

use discovery::is_loopback;
use model::TenantId;
use model::seam::SampleSink;
use xxhash_rust::xxh3::xxh3_64;

use crate::self_scrape::OwnMetrics;

/// Memory for scrapes that wait for storage: about 15 million samples.
const BUFFER_BYTES: usize = 256 << 20;

/// What does not change with a reload.
#[derive(Clone)]
pub struct Options {
    /// Whose series the scraped ones are.
    pub tenant: TenantId,
    /// Moves the phases of targets that only this node scrapes, so that nodes do not at the same times: see
    /// [`Options::seed_of`].
    pub offset_seed: u64,
    /// How this node is reached from outside, for links on the targets page.
    pub external_url: Option<ExternalUrl>,
    /// Value of the `User-Agent` header.
    pub user_agent: String,
    /// Series get the labels `__type__` and `__unit__` of their family.
    pub type_and_unit_labels: bool,
    /// This node's metrics, for jobs that are [`crate::JobConfig::own`].
    pub own: Option<OwnMetrics>,
    /// Gets each scrape once, whether storage is available or not: the queue of remote write.
    pub forward: Option<Arc<dyn SampleSink>>,
    /// Memory for scrapes that wait for storage, bytes.
    pub buffer_bytes: usize,
}

/// How a node is reached from outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalUrl {
    /// `http` or `https`.
    pub scheme: String,
    /// Host, with the port where it is not the scheme's.
    pub host: String,
    /// The port on which this node listens itself.
    pub own_port: u16,
}

impl Default for Options {
    /// The anonymous tenant, no seed, links as scraped, no metrics of one's own.
    fn default() -> Self {
        Self {
            tenant: TenantId::anonymous(),
            offset_seed: 0,
            external_url: None,
            user_agent: http_client::USER_AGENT.into(),
            type_and_unit_labels: false,
            own: None,
            forward: None,
            buffer_bytes: BUFFER_BYTES,
        }
    }
}

impl Options {
    /// A seed from a node's name: the same after each restart.
    pub fn seed_of(node_name: &str) -> u64 {
        xxh3_64(node_name.as_bytes())
    }

    /// `url` as reachable from outside: loopback names become the external host, as upstream's page does.
    pub(crate) fn global_url(&self, url: &str) -> String {
        let Some(external) = &self.external_url else { return url.to_owned() };
        let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let Some((host, port)) = authority.rsplit_once(':') else { return url.to_owned() };
        if !is_loopback(host) {
            return url.to_owned();
        }
        if port.parse() == Ok(external.own_port) {
            return format!("{}://{}{path}", external.scheme, external.host);
        }
        let (external_host, _) = external.host.rsplit_once(':').unwrap_or((&external.host, ""));
        format!("{scheme}://{external_host}:{port}{path}")
    }
}
