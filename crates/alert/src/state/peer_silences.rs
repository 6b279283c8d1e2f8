//! Silences that come from other regions: copies, so that a global alert is muted wherever it is evaluated, and the changes
//! that this region has missed.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::TenantId;

use super::{MAX_SILENCES, State};
use crate::{Config, Silence, SilenceState};

/// The annotation of a silence that was copied from another region, and mutes only global alerts.
pub const COPIED_FROM: &str = "copied_from_region";
/// The most expired silences that are kept for other regions only. They must not take the room of new ones.
const MAX_UNLISTED: usize = MAX_SILENCES / 10;

impl State {
    /// The visible silences that may match a global alert with one of these names.
    pub(super) fn shared_silences(
        &self,
        names: &BTreeSet<String>,
        is_visible: impl Fn(&Silence) -> bool,
    ) -> Vec<Arc<Silence>> {
        let may_match = |silence: &&Arc<Silence>| is_visible(silence) && silence.may_mute_global(names);
        self.silences.values().filter(may_match).map(Silence::for_peers).collect()
    }

    /// Takes over the silences that are newer in `region`. Returns the number for which there is no room.
    pub(super) fn merge_silences(&mut self, region: &str, silences: &[Arc<Silence>], now: i64) -> usize {
        let mut left_out = 0;
        for silence in silences {
            let merged = match self.silences.get(&silence.id) {
                Some(own) if own.updated_at >= silence.updated_at => continue,
                Some(own) => {
                    let mut merged = Silence {
                        matchers: own.matchers.clone(),
                        tenant: own.tenant.clone(),
                        ..Silence::clone(silence)
                    };
                    merged.keep_scope_of(own);
                    merged.note_end(silence.latest_end());
                    merged
                }
                None if silence.span(now) == SilenceState::Expired || silence.may_be_forgotten(now) => {
                    continue;
                }
                None if self.silences.len() >= MAX_SILENCES => {
                    left_out += 1;
                    continue;
                }
                None => silence.copied_from(region),
            };
            self.silences.insert(merged.id.clone(), Arc::new(merged));
            self.index.reset();
        }
        left_out
    }

    /// The silences that frontends have created, for [`crate::RegionSilences`]; those of `tenant`, if there is one.
    pub(crate) fn frontend_silences(&self, tenant: Option<&TenantId>) -> Vec<Silence> {
        let is_visible =
            |one: &&Arc<Silence>| tenant.is_none_or(|tenant| one.tenant.as_deref() == Some(tenant.as_str()));
        let created = self.silences.values().filter(is_visible).filter(|one| !one.scope().regions.is_empty());
        created.map(|one| Silence { matchers: one.own_matchers().to_vec(), ..Silence::clone(one) }).collect()
    }

    /// Stores a version of a silence of `tenant`, unless this region has a later one.
    pub(crate) fn repair_silence(
        &mut self,
        mut silence: Silence,
        tenant: Option<&TenantId>,
        config: &Config,
        now: i64,
    ) -> Result<(), String> {
        silence.tenant = None;
        silence.check()?;
        tenant.iter().try_for_each(|tenant| silence.confine_to(tenant))?;

        let rank = |one: &Silence| (one.updated_at, !one.is_copy());
        match self.silences.get(&silence.id) {
            Some(own) if own.tenant != silence.tenant => {
                return Err(format!("silence {} belongs to another tenant", silence.id));
            }
            Some(own) if rank(own) >= rank(&silence) => return Ok(()),
            None if self.silences.len() >= MAX_SILENCES => {
                return Err(format!("exceeded maximum number of silences: limit {MAX_SILENCES}"));
            }
            _ if silence.span(now) == SilenceState::Expired => {}
            _ => self.make_room_for(&silence, config, now)?,
        }
        if let Some(own) = self.silences.get(&silence.id) {
            silence.note_end(own.latest_end());
        }
        self.silences.insert(silence.id.clone(), Arc::new(silence));
        self.index.reset();
        Ok(())
    }

    /// Forgets the silences that are no longer listed, unless another region may have yet to learn of their end.
    pub(super) fn clean_silences(&mut self, now: i64) {
        self.silences.retain(|_, silence| silence.is_listed(now) || silence.latest_end() > now);

        let unlisted = self.silences.values().filter(|silence| !silence.is_listed(now));
        let mut unlisted: Vec<_> = unlisted.map(|silence| (silence.ends_at, silence.id.clone())).collect();
        unlisted.sort_unstable();
        for (_, id) in unlisted.iter().rev().skip(MAX_UNLISTED) {
            self.silences.remove(id);
        }
    }
}
