//! Finds the silence changes that regions have missed.
//!
//! A frontend is stateless: each silence lists its regions, and the latest version in any of them
//! is authoritative. Any frontend can therefore repair any region at any time, and repairs are
//! idempotent.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Silence, SilenceState};

/// The silences that frontends have created in a region, without the matchers that confine them to
/// tenants.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RegionSilences {
    /// The region's silences, including expired ones.
    pub silences: Vec<Silence>,
    /// The names of the global alerts that the region evaluates.
    pub global_alerts: BTreeSet<String>,
}

/// The latest version of each silence, by tenant and ID.
#[derive(Clone, Debug, Default)]
pub struct LatestSilences(BTreeMap<(Option<String>, String), (String, Silence)>);

impl Silence {
    /// Whether it is safe to copy this silence from `region` to other regions: it is expired, or
    /// can mute only alerts about `region`. The check is needed because any administrator of
    /// `region` may have written the silence.
    pub fn is_safe_to_propagate_from(&self, region: &str, now: i64) -> bool {
        let scope = self.scope();
        let is_limited_to_region = scope.regions == [region]
            && scope.source_regions.is_some_and(|names| names == [region]);
        is_limited_to_region || self.state_ignoring_schedule(now) == SilenceState::Expired
    }
}

impl LatestSilences {
    /// Adds the `silences` of `region`, keeping the latest version of each. `has_tenants` is
    /// whether the frontend has multi-tenancy enabled.
    pub fn add_region_silences(&mut self, region: &str, silences: &[Silence], has_tenants: bool) {
        for silence in silences {
            let scope = silence.scope();
            let is_in_scope = silence.is_copy_from_peer_region()
                || scope.regions.iter().any(|name| name == region);
            // Tenants can write any annotation, so the tenant annotation must be verified.
            // Otherwise a tenant could mute the alerts of other tenants.
            let has_valid_tenant = match has_tenants {
                true => silence.tenant.is_none() || silence.tenant == scope.tenant,
                false => scope.tenant.is_none(),
            };
            if !is_in_scope || !has_valid_tenant {
                continue;
            }

            let key = (scope.tenant, silence.id.clone());
            if self
                .0
                .get(&key)
                .is_none_or(|(_, latest)| latest.updated_at < silence.updated_at)
            {
                self.0.insert(
                    key,
                    (
                        region.to_owned(),
                        Silence {
                            tenant: None,
                            ..silence.undo_copy_for_peer_region()
                        },
                    ),
                );
            }
        }
    }

    /// Returns the silence versions that `region` has missed and must store, by tenant. Global
    /// alerts belong to `default_tenant`.
    pub fn silence_updates_missed_by_region(
        &self,
        region: &str,
        stored: &RegionSilences,
        default_tenant: &str,
        now: i64,
    ) -> BTreeMap<Option<String>, Vec<Silence>> {
        let by_id: BTreeMap<&String, &Silence> = stored
            .silences
            .iter()
            .map(|silence| (&silence.id, silence))
            .collect();
        let mut missed = BTreeMap::<_, Vec<_>>::new();

        for ((tenant, id), (origin, latest)) in &self.0 {
            let is_in_scope = latest.scope().regions.iter().any(|name| name == region);
            let is_missed = match by_id.get(id) {
                Some(existing) if existing.is_copy_from_peer_region() && is_in_scope => {
                    existing.updated_at <= latest.updated_at
                }
                Some(existing) => existing.updated_at < latest.updated_at,
                None if latest.state_ignoring_schedule(now) == SilenceState::Expired => false,
                None if latest.may_be_deleted_in_other_regions(now) => false,
                None => {
                    let has_global_alerts = tenant
                        .as_ref()
                        .is_none_or(|tenant| tenant == default_tenant);
                    is_in_scope
                        || has_global_alerts && latest.may_mute_global_alerts(&stored.global_alerts)
                }
            };

            if is_missed {
                let silence = if is_in_scope {
                    latest.clone()
                } else {
                    latest.copy_that_mutes_only_global_alerts(origin)
                };
                missed.entry(tenant.clone()).or_default().push(silence);
            }
        }
        missed
    }
}
