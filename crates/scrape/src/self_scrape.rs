//! Scrapes the node's own metrics in-process, so that neither passwords nor TLS are involved.

use std::fmt;
use std::sync::Arc;

/// The response to an in-process scrape of this node.
#[derive(Clone, Debug)]
pub struct SelfScrapeResponse {
    /// The value of the response's `Content-Type` header.
    pub content_type: String,
    /// The metrics in the exposition format.
    pub body: Vec<u8>,
}

/// Renders this node's metrics in the format that the given `Accept` header requests. An error
/// becomes the scrape's error.
type RenderFn = dyn Fn(&str) -> Result<SelfScrapeResponse, String> + Send + Sync;

/// An in-process source of this node's `/metrics`; see [`crate::JobConfig::own`].
#[derive(Clone)]
pub struct OwnMetrics(Arc<RenderFn>);

impl OwnMetrics {
    /// Creates an in-process metrics endpoint that calls `render` with the `Accept` header of each
    /// scrape.
    pub fn new(
        render: impl Fn(&str) -> Result<SelfScrapeResponse, String> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(render))
    }

    pub(crate) fn render_response(&self, accept: &str) -> Result<SelfScrapeResponse, String> {
        (self.0)(accept)
    }
}

impl fmt::Debug for OwnMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OwnMetrics")
    }
}
