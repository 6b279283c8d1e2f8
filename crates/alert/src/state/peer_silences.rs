//! Silences from other regions: copies that mute a global alert wherever it is evaluated, and
//! silence changes that this region has missed.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::TenantId;

use super::{MAX_SILENCES, State};
use crate::{Config, Silence, SilenceState};

/// The annotation of a silence that was copied from another region, and mutes only global alerts.
pub const COPIED_FROM: &str = "copied_from_region";
/// The maximum number of expired silences that are kept only for other regions, so that they do not
/// crowd out new silences.
const MAX_UNLISTED: usize = MAX_SILENCES / 10;

impl State {
    /// Returns the silences to share with other regions: those that pass `is_visible` and may match
    /// a global alert with one of these names.
    pub(super) fn silences_to_share_with_peers(
        &self,
        names: &BTreeSet<String>,
        is_visible: impl Fn(&Silence) -> bool,
    ) -> Vec<Arc<Silence>> {
        let may_match =
            |silence: &&Arc<Silence>| is_visible(silence) && silence.may_mute_global_alerts(names);
        self.silences
            .values()
            .filter(may_match)
            .map(Silence::to_silence_for_peer_regions)
            .collect()
    }

    /// Merges the silences that are newer in `region`. Returns the number that were rejected
    /// because of the silence limit.
    pub(super) fn merge_silences_from_region(
        &mut self,
        region: &str,
        silences: &[Arc<Silence>],
        now: i64,
    ) -> usize {
        let mut rejected = 0;
        for silence in silences {
            let merged = match self.silences.get(&silence.id) {
                Some(existing) if existing.updated_at >= silence.updated_at => continue,
                Some(existing) => {
                    let mut merged = Silence {
                        matchers: existing.matchers.clone(),
                        tenant: existing.tenant.clone(),
                        ..Silence::clone(silence)
                    };
                    merged.copy_scope_annotations_from(existing);
                    merged.extend_latest_end_time(silence.latest_end_in_any_region());
                    merged
                }
                None if silence.state_ignoring_schedule(now) == SilenceState::Expired
                    || silence.may_be_deleted_in_other_regions(now) =>
                {
                    continue;
                }
                None if self.silences.len() >= MAX_SILENCES => {
                    rejected += 1;
                    continue;
                }
                None => silence.copy_that_mutes_only_global_alerts(region),
            };

            self.silences.insert(merged.id.clone(), Arc::new(merged));
            self.index.invalidate();
        }
        rejected
    }

    /// Returns the silences that frontends have created, for [`crate::RegionSilences`]. With a
    /// `tenant`, returns only that tenant's.
    pub(crate) fn silences_created_by_frontends(&self, tenant: Option<&TenantId>) -> Vec<Silence> {
        let is_visible = |silence: &&Arc<Silence>| {
            tenant.is_none_or(|tenant| silence.tenant.as_deref() == Some(tenant.as_str()))
        };
        let created = self
            .silences
            .values()
            .filter(is_visible)
            .filter(|silence| !silence.scope().regions.is_empty());
        created
            .map(|silence| Silence {
                matchers: silence.matchers_without_tenant_label().to_vec(),
                ..Silence::clone(silence)
            })
            .collect()
    }

    /// Stores a version of a silence of `tenant`, unless this region has a later one.
    pub(crate) fn store_silence_if_newer(
        &mut self,
        mut silence: Silence,
        tenant: Option<&TenantId>,
        config: &Config,
        now: i64,
    ) -> Result<(), String> {
        silence.tenant = None;
        silence.validate()?;
        tenant
            .iter()
            .try_for_each(|tenant| silence.confine_to_tenant(tenant))?;

        let rank = |version: &Silence| (version.updated_at, !version.is_copy_from_peer_region());
        match self.silences.get(&silence.id) {
            Some(existing) if existing.tenant != silence.tenant => {
                return Err(format!("silence {} belongs to another tenant", silence.id));
            }
            Some(existing) if rank(existing) >= rank(&silence) => return Ok(()),
            None if self.silences.len() >= MAX_SILENCES => {
                return Err(format!(
                    "exceeded maximum number of silences: limit {MAX_SILENCES}"
                ));
            }
            _ if silence.state_ignoring_schedule(now) == SilenceState::Expired => {}
            _ => self.enforce_tenant_silence_limit(&silence, config, now)?,
        }

        if let Some(existing) = self.silences.get(&silence.id) {
            silence.extend_latest_end_time(existing.latest_end_in_any_region());
        }
        self.silences.insert(silence.id.clone(), Arc::new(silence));
        self.index.invalidate();
        Ok(())
    }

    /// Removes the silences that are past their retention, unless another region may have yet to
    /// learn of their expiry.
    pub(super) fn remove_old_silences(&mut self, now: i64) {
        self.silences.retain(|_, silence| {
            silence.is_within_retention(now) || silence.latest_end_in_any_region() > now
        });

        let unlisted = self
            .silences
            .values()
            .filter(|silence| !silence.is_within_retention(now));
        let mut unlisted: Vec<_> = unlisted
            .map(|silence| (silence.ends_at, silence.id.clone()))
            .collect();
        unlisted.sort_unstable();
        for (_, id) in unlisted.iter().rev().skip(MAX_UNLISTED) {
            self.silences.remove(id);
        }
    }
}
