//! The exchange of state with other regions that evaluate global rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{Failure, TenantId};
use serde::{Deserialize, Serialize};

use super::Alerting;
use crate::standby::Standby;
use crate::state::SharedState;

/// The global alerts of this region.
#[derive(Clone, Debug, Default)]
pub struct GlobalAlerts {
    /// The names of their rules.
    pub names: BTreeSet<String>,
    /// Whether their notifications wait for another region.
    pub standby: Standby,
}

/// What a region responds to another.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PeerResponse {
    /// A hash of the state; empty if the region has no global alerts.
    pub version: String,
    /// Omitted if the other region has this version.
    pub state: Option<Arc<SharedState>>,
    /// See [`Standby::is_catching_up`]. Earlier versions do not state it.
    #[serde(default)]
    pub is_catching_up: bool,
    /// See [`Standby::complete_here`]. Likewise.
    #[serde(default)]
    pub complete_alerts: BTreeSet<String>,
}

impl Alerting {
    /// Reads or changes the settings of global alerts.
    pub fn with_global<T>(&self, access: impl FnOnce(&mut GlobalAlerts) -> T) -> T {
        access(&mut self.shared.global.lock())
    }

    /// The response to a region that has the version `known`. Global rules belong to the tenant `owner`.
    pub async fn share(&self, owner: TenantId, known: String) -> Result<PeerResponse, Failure> {
        let (names, is_operator) = (self.with_global(|global| global.names.clone()), self.tenant.is_none());
        if names.is_empty() || self.tenant.as_ref().is_some_and(|tenant| *tenant != owner) {
            return Ok(PeerResponse::default());
        }
        let Standby { is_catching_up, complete_here, .. } = self.with_global(|global| global.standby.clone());
        self.shared
            .with_core(move |_, core, now| {
                let state = core.state.shared(
                    &names,
                    |silence| silence.tenant.as_ref().map_or(is_operator, |tenant| tenant == owner.as_str()),
                    now,
                );
                let version = crate::encoding::hash(
                    serde_json::to_vec(&state).map_err(|error| Failure::internal(error.to_string()))?,
                );
                Ok(PeerResponse {
                    state: (version != known).then(|| Arc::new(state)),
                    version,
                    is_catching_up,
                    complete_alerts: complete_here,
                })
            })
            .await
    }

    /// Since when this node has held the lease and seen the quorum without interruption, ms.
    pub fn running_since(&self) -> i64 {
        self.shared.quorum.lock().running_since(self.shared.clock.now_ms())
    }

    /// Forgets what regions other than these have found about global alerts.
    pub async fn retain_findings(&self, regions: BTreeSet<String>) -> Result<(), Failure> {
        self.change(move |_, core, _| core.state.retain_findings(&regions)).await
    }

    /// Takes over the notifications and silences of another region.
    pub async fn merge(&self, region: String, state: Arc<SharedState>) -> Result<(), Failure> {
        match self.change(move |_, core, now| core.state.merge(&region, &state, now)).await? {
            0 => Ok(()),
            count => Err(Failure::invalid(format!(
                "{count} of its silences exceed the maximum number of silences"
            ))),
        }
    }
}
