//! Finds the changes of silences that regions have missed.
//!
//! A frontend stores nothing: each silence names its regions, and its latest version in any of them is the right one. So any
//! frontend can repair any region at any time, and repeating a repair does no harm.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Silence, SilenceState};

/// The silences that frontends have created in a region, without the matchers that confine them to tenants.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RegionSilences {
    /// Includes expired ones.
    pub silences: Vec<Silence>,
    /// The names of the global alerts that the region evaluates.
    pub global_alerts: BTreeSet<String>,
}

/// The latest version of each silence, by tenant and ID.
#[derive(Clone, Debug, Default)]
pub struct LatestSilences(BTreeMap<(Option<String>, String), (String, Silence)>);

impl Silence {
    /// Whether passing it on from `region` mutes no alert about another region. Any administrator there may have written it.
    pub fn is_harmless_from(&self, region: &str, now: i64) -> bool {
        let scope = self.scope();
        let is_own = scope.regions == [region] && scope.source_regions.is_some_and(|names| names == [region]);
        is_own || self.span(now) == SilenceState::Expired
    }
}

impl LatestSilences {
    /// Considers the versions of `region` for a frontend that has tenants or not.
    pub fn add(&mut self, region: &str, silences: &[Silence], has_tenants: bool) {
        for silence in silences {
            let scope = silence.scope();
            let is_in_scope = silence.is_copy() || scope.regions.iter().any(|name| name == region);
            // A tenant can write any annotation, and must not reach the alerts of others by it.
            let is_of_owner = match has_tenants {
                true => silence.tenant.is_none() || silence.tenant == scope.tenant,
                false => scope.tenant.is_none(),
            };
            if !is_in_scope || !is_of_owner {
                continue;
            }

            let key = (scope.tenant, silence.id.clone());
            if self.0.get(&key).is_none_or(|(_, known)| known.updated_at < silence.updated_at) {
                self.0.insert(key, (region.to_owned(), Silence { tenant: None, ..silence.original() }));
            }
        }
    }

    /// What `region` must store, by tenant. Global alerts belong to `default_tenant`.
    pub fn missed_by(
        &self,
        region: &str,
        stored: &RegionSilences,
        default_tenant: &str,
        now: i64,
    ) -> BTreeMap<Option<String>, Vec<Silence>> {
        let by_id: BTreeMap<&String, &Silence> = stored.silences.iter().map(|one| (&one.id, one)).collect();
        let mut missed = BTreeMap::<_, Vec<_>>::new();
        for ((tenant, id), (origin, latest)) in &self.0 {
            let is_in_scope = latest.scope().regions.iter().any(|name| name == region);
            let is_missed = match by_id.get(id) {
                Some(own) if own.is_copy() && is_in_scope => own.updated_at <= latest.updated_at,
                Some(own) => own.updated_at < latest.updated_at,
                None if latest.span(now) == SilenceState::Expired => false,
                None if latest.may_be_forgotten(now) => false,
                None => {
                    let has_global_alerts = tenant.as_ref().is_none_or(|tenant| tenant == default_tenant);
                    is_in_scope || has_global_alerts && latest.may_mute_global(&stored.global_alerts)
                }
            };
            if is_missed {
                let silence = if is_in_scope { latest.clone() } else { latest.copied_from(origin) };
                missed.entry(tenant.clone()).or_default().push(silence);
            }
        }
        missed
    }
}
