//! The endpoints in a region through which frontends poll and repair silences.

use model::{Failure, TenantId};
use serde::{Deserialize, Serialize};

use super::Alerting;
use crate::silence::{RegionSilences, Silence};

/// A region's response to a frontend that polls its silences.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RegionSilencesResponse {
    /// A hash of the region's silences and global alert names, to detect changes.
    pub version: String,
    /// The region's silences. Omitted if the frontend already has this version.
    pub state: Option<RegionSilences>,
}

impl Alerting {
    /// Builds the response to a frontend that already has `known_version` of the silences. Global
    /// rules belong to the tenant `owner`.
    pub async fn respond_to_silence_poll(
        &self,
        owner: &TenantId,
        known_version: &str,
    ) -> Result<RegionSilencesResponse, Failure> {
        let tenant = self.tenant.clone();
        let is_owner = tenant.as_ref().is_none_or(|tenant| tenant == owner);
        let global_alerts = self
            .with_global_alerts_locked(|global| is_owner.then(|| global.names.clone()))
            .unwrap_or_default();

        let silences = self
            .shared
            .with_locked_alerting_state(move |_, core, _| {
                core.state.silences_created_by_frontends(tenant.as_ref())
            })
            .await;
        let state = RegionSilences {
            silences,
            global_alerts,
        };

        let encoded =
            serde_json::to_vec(&state).map_err(|error| Failure::internal(error.to_string()))?;
        let version = crate::encoding::sha256_hex(encoded);
        Ok(RegionSilencesResponse {
            state: (version != known_version).then_some(state),
            version,
        })
    }

    /// Stores each of `silences` that is newer than this region's version. Tries all of them, then
    /// returns the first error.
    pub async fn store_newer_silences(&self, silences: Vec<Silence>) -> Result<(), Failure> {
        let tenant = self.tenant.clone();
        let outcomes: Vec<Result<(), String>> = self
            .update_and_persist_alerting_state(move |_, core, now| {
                let repair = |silence| {
                    core.state.store_silence_if_newer(
                        silence,
                        tenant.as_ref(),
                        &core.loaded.config,
                        now,
                    )
                };
                silences.into_iter().map(repair).collect()
            })
            .await?;
        outcomes
            .into_iter()
            .collect::<Result<(), String>>()
            .map_err(Failure::invalid)
    }
}
