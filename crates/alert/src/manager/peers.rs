//! The exchange of state with other regions that evaluate global rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{Failure, TenantId};
use serde::{Deserialize, Serialize};

use super::Alerting;
use crate::standby::Standby;
use crate::state::SharedState;

/// The global alerting rules of this region, and its standby position.
#[derive(Clone, Debug, Default)]
pub struct GlobalAlerts {
    /// The alert names of the global rules.
    pub names: BTreeSet<String>,
    /// Whether and how long notifications of global alerts wait for other regions.
    pub standby: Standby,
}

/// A region's response to another region that polls its global alerting state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PeerResponse {
    /// A hash of the state; empty if the region has no global alerts.
    pub version: String,
    /// The state. Omitted if the polling region already has this version.
    pub state: Option<Arc<SharedState>>,
    /// See [`Standby::is_catching_up`]. Earlier Isobar versions do not send this field.
    #[serde(default)]
    pub is_catching_up: bool,
    /// See [`Standby::complete_here`]. Earlier Isobar versions do not send this field.
    #[serde(default)]
    pub complete_alerts: BTreeSet<String>,
}

impl Alerting {
    /// Reads or changes the settings of global alerts.
    pub fn with_global_alerts<T>(&self, access: impl FnOnce(&mut GlobalAlerts) -> T) -> T {
        access(&mut self.shared.global.lock())
    }

    /// Builds the response to a polling region that already has `known_version` of the state.
    /// Global rules belong to the tenant `owner`.
    pub async fn respond_to_peer(
        &self,
        owner: TenantId,
        known_version: String,
    ) -> Result<PeerResponse, Failure> {
        let names = self.with_global_alerts(|global| global.names.clone());
        let is_operator = self.tenant.is_none();
        if names.is_empty() || self.tenant.as_ref().is_some_and(|tenant| *tenant != owner) {
            return Ok(PeerResponse::default());
        }

        let Standby { is_catching_up, complete_here, .. } =
            self.with_global_alerts(|global| global.standby.clone());
        self.shared
            .with_core(move |_, core, now| {
                let state = core.state.shared_state(
                    &names,
                    |silence| silence.tenant.as_ref().map_or(is_operator, |tenant| tenant == owner.as_str()),
                    now,
                );
                let version = crate::encoding::sha256_hex(
                    serde_json::to_vec(&state).map_err(|error| Failure::internal(error.to_string()))?,
                );

                Ok(PeerResponse {
                    state: (version != known_version).then(|| Arc::new(state)),
                    version,
                    is_catching_up,
                    complete_alerts: complete_here,
                })
            })
            .await
    }

    /// Returns the time since which this node has held the lease and seen a quorum without
    /// interruption, in ms.
    pub fn running_since(&self) -> i64 {
        self.shared.quorum.lock().running_since(self.shared.clock.now_ms())
    }

    /// Removes the findings about global alerts of all regions other than `regions`.
    pub async fn retain_findings(&self, regions: BTreeSet<String>) -> Result<(), Failure> {
        self.update_and_persist(move |_, core, _| core.state.retain_findings(&regions)).await
    }

    /// Merges the notification log, silences and findings of another region into the state.
    pub async fn merge_peer_state(&self, region: String, state: Arc<SharedState>) -> Result<(), Failure> {
        match self
            .update_and_persist(move |_, core, now| core.state.merge_peer_state(&region, &state, now))
            .await?
        {
            0 => Ok(()),
            count => Err(Failure::invalid(format!(
                "{count} of its silences exceed the maximum number of silences"
            ))),
        }
    }
}
