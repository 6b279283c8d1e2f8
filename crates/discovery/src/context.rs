//! The state that all discovery sources of a process share.

use std::sync::Arc;

use http_client::ClientContext;
use prometheus_client::registry::Registry;

use crate::kubernetes::Clusters;
use crate::metrics::Metrics;

/// The HTTP resources, metrics and Kubernetes watches that all discovery sources use. Clones share
/// them.
#[derive(Clone)]
pub struct Context {
    pub(crate) client: ClientContext,
    pub(crate) metrics: Metrics,
    pub(crate) clusters: Arc<Clusters>,
}

impl Context {
    /// Creates the context and registers the discovery metrics in `registry`.
    pub fn new(client: ClientContext, registry: &mut Registry) -> Self {
        Self {
            client,
            metrics: Metrics::new(registry),
            clusters: Arc::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn for_tests() -> Self {
        let budget = Arc::new(http_client::BodyBudget::new(1 << 20));
        Self::new(
            ClientContext {
                connection: http_client::test_server::test_connection_context(),
                budget,
            },
            &mut Registry::default(),
        )
    }
}
