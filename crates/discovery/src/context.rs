//! The state that all discovery sources of a process share.

use std::sync::{Arc, Weak};

use http_client::{ClientContext, ProxyConfig};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use crate::config::Discovery;
use crate::kubernetes::{Clusters, WatchFailures};
use crate::lookups::LastResults;
use crate::metrics::{MechanismLabel, Metrics};
use crate::refresh::Refreshed;

/// The last results of the lookups of each configuration that has a source.
type LastResultsByConfig = Vec<(Refreshed, Weak<LastResults>)>;

/// The HTTP resources, metrics and Kubernetes watches that all discovery sources use. Clones share
/// them.
#[derive(Clone)]
pub struct Context {
    pub(crate) client: ClientContext,
    pub(crate) metrics: Metrics,
    pub(crate) clusters: Arc<Clusters>,
    /// The proxy of the process's environment. It is not part of a job's configuration, which must
    /// be equal on all nodes.
    pub(crate) environment_proxy: Option<ProxyConfig>,
    last_results: Arc<Mutex<LastResultsByConfig>>,
    /// The value of the metric label `config`; see [`Context::for_config`].
    config: String,
}

impl Context {
    /// Creates the context and registers the discovery metrics in `registry`.
    pub fn new(client: ClientContext, registry: &mut Registry) -> Self {
        #[allow(
            clippy::disallowed_methods,
            reason = "the SDKs that Prometheus uses read the proxy from there"
        )]
        let env = |name: &str| std::env::var(name).ok();
        Self {
            client,
            metrics: Metrics::new(registry),
            clusters: Arc::default(),
            environment_proxy: ProxyConfig::from_environment(&env),
            last_results: Arc::default(),
            config: String::new(),
        }
    }

    /// Returns a context for the sources of the scrape job or set of Alertmanagers called `name`.
    #[must_use]
    pub fn for_config(&self, name: &str) -> Self {
        Self {
            config: name.to_owned(),
            ..self.clone()
        }
    }

    /// Returns the Kubernetes watches that are not running.
    pub fn watch_failures(&self) -> &WatchFailures {
        &self.clusters.failures
    }

    /// Returns the last results of the lookups of `config`. A reload creates each source again
    /// before it stops the old one, so the results survive it.
    pub(crate) fn last_results(&self, config: &Refreshed) -> Arc<LastResults> {
        let mut all = self.last_results.lock();
        all.retain(|(_, results)| results.strong_count() > 0);
        let shared = all.iter().find(|(other, _)| other == config);
        shared
            .and_then(|(_, results)| results.upgrade())
            .unwrap_or_else(|| {
                let results = Arc::<LastResults>::default();
                all.push((config.clone(), Arc::downgrade(&results)));
                results
            })
    }

    fn mechanism_label(&self, mechanism: &'static str) -> MechanismLabel {
        MechanismLabel {
            mechanism,
            config: self.config.clone(),
        }
    }

    /// Returns the counter of the failed refreshes of `mechanism`, which is exported from now on.
    pub(crate) fn refresh_failures(&self, mechanism: &'static str) -> Counter {
        let family = &self.metrics.refresh_failures;
        family.get_or_create_owned(&self.mechanism_label(mechanism))
    }

    /// Stops exporting the metrics of the mechanisms in `removed` that are not in `kept`.
    pub fn remove_refresh_metrics(&self, removed: &[Discovery], kept: &[Discovery]) {
        let polled_mechanism = |source: &Discovery| match source {
            Discovery::Http { .. } => Some(crate::http::MECHANISM),
            Discovery::Refreshed(service) => Some(service.kind.name()),
            Discovery::Static(_) | Discovery::File { .. } | Discovery::Kubernetes(_) => None,
        };
        let kept: Vec<&str> = kept.iter().filter_map(polled_mechanism).collect();
        for mechanism in removed.iter().filter_map(polled_mechanism) {
            if !kept.contains(&mechanism) {
                let label = self.mechanism_label(mechanism);
                self.metrics.refresh_failures.remove(&label);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn for_tests() -> Self {
        let budget = Arc::new(http_client::BodyBudget::new(1 << 20));
        Self::new(
            ClientContext {
                connection: test_connection_context(),
                budget,
            },
            &mut Registry::default(),
        )
    }
}

/// Returns a connection context for tests.
#[cfg(test)]
pub(crate) fn test_connection_context() -> http_client::ConnectionContext {
    http_client::ConnectionContext {
        firewall: http_client::Firewall::default(),
        user_agent: http_client::user_agent("test"),
        clock: Arc::new(model::seam::SystemClock::new()),
    }
}
