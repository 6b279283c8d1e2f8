//! Connects the built-in alerts to this node's alerting.

use std::sync::Arc;
use std::time::Duration;

use config::LoadedConfig;
use model::seam::BoxFuture;
use model::{Failure, NodeId};
use ruler::built_in::Settings;

use super::Rules;
use crate::role::alerting::Alerting;

/// How long a node may take to become ready before it applies its alerting configuration early,
/// just so that it can send built-in alerts.
const SLOW_START: Duration = Duration::from_secs(10);

impl outages::AlertingRole for Alerting {
    fn settings(&self) -> Option<Arc<Settings>> {
        self.built_in.load_full()
    }

    fn is_enabled(&self) -> bool {
        self.has_role
    }

    fn lease_holder(&self) -> Option<NodeId> {
        self.lease_holder()
    }

    fn has_lease_candidate_among(&self, nodes: &std::collections::BTreeSet<NodeId>) -> bool {
        self.has_alerting_lease_candidate_among(nodes)
    }

    fn serve_alerts_from_local_replica(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.serve_alerts_from_local_replica())
    }

    fn read_firing_alerts(&self) -> BoxFuture<'_, Result<Vec<alert::Alert>, Failure>> {
        Box::pin(self.read_firing_alerts_from_local_replica())
    }
}

impl Rules {
    /// Enables built-in alerts if startup is slow. Run this while the node waits to become ready,
    /// which needs a quorum. Never returns.
    pub(in crate::role) async fn enable_built_in_alerts_if_startup_is_slow(
        &self,
        load_config: impl FnOnce() -> LoadedConfig,
        scraper: &scrape::Manager,
    ) -> ! {
        tokio::time::sleep(SLOW_START).await;
        let loaded = load_config();
        match self
            .external_alertmanagers
            .validate_config_and_build_clients(&loaded.alerting)
            .and_then(|a| {
                Ok((
                    a,
                    self.alerting
                        .load_and_validate_alertmanager_config(&loaded)?,
                ))
            }) {
            Ok((notifier, alerting)) => {
                self.external_alertmanagers
                    .apply_config(notifier, scraper.discovery_context());
                self.alerting.apply_config_to_built_in_alerts(alerting);
            }
            Err(error) => {
                tracing::error!(%error, "built-in alerts cannot be sent before this node is ready")
            }
        }
        std::future::pending().await
    }

    /// Stops watching the cluster. Call this when the node begins to stop.
    pub(in crate::role) fn stop_built_in_alerts(&self) {
        self.alerting.stopping.cancel();
    }
}
