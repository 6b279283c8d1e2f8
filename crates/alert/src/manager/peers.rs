//! The exchange of state with other regions that evaluate global rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{Failure, TenantId};
use serde::{Deserialize, Serialize};

use super::Alerting;
use crate::standby::Standby;
use crate::state::SharedState;

/// The alerts of this region's global (multi-region) rules, and its rank among the regions that
/// notify about them.
#[derive(Clone, Debug, Default)]
pub struct GlobalAlerts {
    /// The alert names of the global rules.
    pub names: BTreeSet<String>,
    /// Whether and how long this region defers notifications of multi-region (global) alerts, so
    /// that another region can send them.
    pub standby: Standby,
}

/// A region's response to another region that polls its global alerting state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PeerResponse {
    /// A hash of the region's shared alerting state, to detect changes; empty if the region has no
    /// global alerts.
    pub version: String,
    /// The region's shared alerting state. Omitted if the polling region already has this version.
    pub state: Option<Arc<SharedState>>,
    /// Whether the region has yet to evaluate its rules after an outage; see
    /// [`Standby::is_catching_up`].
    pub is_catching_up: bool,
    /// The names of the global alerts whose rules the region has evaluated with no source region
    /// missing; see [`Standby::complete_here`].
    pub complete_alerts: BTreeSet<String>,
}

impl Alerting {
    /// Locks the settings of multi-region (global) alerts and calls `access` with them.
    pub fn with_global_alerts_locked<T>(&self, access: impl FnOnce(&mut GlobalAlerts) -> T) -> T {
        access(&mut self.shared.global.lock())
    }

    /// Builds the response to another region that polls this region's alerting state and already
    /// has `known_version` of it. Global rules belong to the tenant `owner`.
    pub async fn respond_to_region_poll(
        &self,
        owner: TenantId,
        known_version: String,
    ) -> Result<PeerResponse, Failure> {
        let names = self.with_global_alerts_locked(|global| global.names.clone());
        let is_operator = self.tenant.is_none();
        if names.is_empty() || self.tenant.as_ref().is_some_and(|tenant| *tenant != owner) {
            return Ok(PeerResponse::default());
        }

        let Standby {
            is_catching_up,
            complete_here,
            ..
        } = self.with_global_alerts_locked(|global| global.standby.clone());
        self.shared
            .with_locked_alerting_state(move |_, core, now| {
                let state = core.state.global_alerting_state_to_share(
                    &names,
                    |silence| {
                        silence
                            .tenant
                            .as_ref()
                            .map_or(is_operator, |tenant| tenant == owner.as_str())
                    },
                    now,
                );
                let version = crate::encoding::sha256_hex(
                    serde_json::to_vec(&state)
                        .map_err(|error| Failure::internal(error.to_string()))?,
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
    pub fn lease_and_quorum_held_since_ms(&self) -> i64 {
        self.shared
            .quorum
            .lock()
            .quorum_uninterrupted_since(self.shared.clock.now_ms())
    }

    /// Removes the recorded states of global alerts of all regions other than `regions`.
    pub async fn retain_alert_states_of_regions(
        &self,
        regions: BTreeSet<String>,
    ) -> Result<(), Failure> {
        self.update_and_persist_alerting_state(move |_, core, _| {
            core.state.retain_peer_alert_states(&regions)
        })
        .await
    }

    /// Merges another region's notification log, silences and global alert states into this
    /// region's alerting state.
    pub async fn merge_peer_state(
        &self,
        region: String,
        state: Arc<SharedState>,
    ) -> Result<(), Failure> {
        match self
            .update_and_persist_alerting_state(move |_, core, now| {
                core.state.merge_peer_state(&region, &state, now)
            })
            .await?
        {
            0 => Ok(()),
            count => Err(Failure::invalid(format!(
                "{count} of its silences exceed the maximum number of silences"
            ))),
        }
    }
}
