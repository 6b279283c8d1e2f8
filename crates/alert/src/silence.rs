//! The silence type: its fields, states and validation.

mod repair;
mod retention;
mod scope;

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Labels, MatchOp, Matcher, TenantId};
use serde::{Deserialize, Serialize};

pub use self::repair::{LatestSilences, RegionSilences};
pub use self::scope::{SilenceScope, matcher_for_values};
use crate::encoding::matchers;
use crate::schedule::Schedule;

/// The maximum total size of a silence's matchers, annotations, author and comment, in bytes.
const MAX_SILENCE_BYTES: usize = 128 << 10;

/// The state of a silence at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilenceState {
    /// The silence has not started, or is outside its schedule.
    Pending,
    /// The silence mutes matching alerts.
    Active,
    /// The silence has ended.
    Expired,
}

impl SilenceState {
    /// Returns the name of the state in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Expired => "expired",
        }
    }
}

/// A silence, which mutes matching alerts for a period. Times are in ms.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Silence {
    /// The UUID of the silence.
    pub id: String,
    /// The matchers that an alert must satisfy to be muted.
    #[serde(with = "matchers")]
    pub matchers: Vec<Matcher>,
    /// The time at which the silence starts.
    pub starts_at: i64,
    /// The time at which the silence ends.
    pub ends_at: i64,
    /// The time of the last change to the silence.
    pub updated_at: i64,
    /// The author of the silence.
    pub created_by: String,
    /// The author's reason for the silence.
    pub comment: String,
    /// Metadata that tools attach to the silence.
    pub annotations: BTreeMap<String, String>,
    /// The recurring intervals in which the silence mutes alerts. With `None`, it mutes from its
    /// start to its end.
    #[serde(default)]
    pub schedule: Option<Schedule>,
    /// The tenant whose alerts the silence mutes. `None` for the operator's silences, which apply
    /// to all tenants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl Silence {
    /// Assigns the silence to `tenant` and adds a matcher on the tenant label. The matcher confines
    /// the silence wherever only its matchers are read.
    pub(crate) fn confine_to_tenant(&mut self, tenant: &TenantId) -> Result<(), String> {
        self.matchers.push(match tenant.as_str() {
            TenantId::ANONYMOUS => {
                Matcher::new(TenantId::LABEL, MatchOp::Regex, format!("{tenant}|"))
                    .map_err(|error| error.to_string())?
            }
            name => Matcher::equal(TenantId::LABEL, name),
        });
        self.tenant = Some(tenant.to_string());
        Ok(())
    }

    /// Returns the silence as `tenant` created it, or `None` if it does not belong to that tenant.
    /// If `tenant` is `None`, returns the silence unchanged.
    pub(crate) fn view_for_tenant(
        self: &Arc<Self>,
        tenant: Option<&TenantId>,
    ) -> Option<Arc<Self>> {
        let Some(tenant) = tenant else {
            return Some(Arc::clone(self));
        };
        (self.tenant.as_deref() == Some(tenant.as_str())).then(|| {
            Arc::new(Self {
                matchers: self.matchers_without_tenant_label().to_vec(),
                ..Self::clone(self)
            })
        })
    }

    /// Returns the state of the silence at `now`. A silence with a schedule is pending between its
    /// intervals.
    pub fn state_at(&self, now: i64) -> SilenceState {
        match self.state_ignoring_schedule(now) {
            SilenceState::Active
                if self
                    .schedule
                    .as_ref()
                    .is_some_and(|schedule| !schedule.contains_timestamp(now)) =>
            {
                SilenceState::Pending
            }
            state => state,
        }
    }

    /// Returns the state of the silence at `now` from its start and end times, ignoring its
    /// schedule.
    pub(crate) fn state_ignoring_schedule(&self, now: i64) -> SilenceState {
        match now {
            _ if now < self.starts_at => SilenceState::Pending,
            _ if now > self.ends_at => SilenceState::Expired,
            _ => SilenceState::Active,
        }
    }

    /// Returns the silence's matchers, except the matcher that confines it to its tenant.
    pub(crate) fn matchers_without_tenant_label(&self) -> &[Matcher] {
        match (&self.tenant, self.matchers.split_last()) {
            (Some(_), Some((_, others))) => others,
            _ => &self.matchers,
        }
    }

    /// Whether the silence mutes an alert with `labels` at `now`. `owner` is the alert's tenant, or
    /// `None` without multi-tenancy.
    pub fn mutes_alert(&self, labels: &Labels, owner: Option<&str>, now: i64) -> bool {
        self.state_at(now) == SilenceState::Active
            && match (self.tenant.as_deref(), owner) {
                (Some(tenant), Some(owner)) => {
                    tenant == owner
                        && self.matches_within_scope(self.matchers_without_tenant_label(), labels)
                }
                _ => self.matches_within_scope(&self.matchers, labels),
            }
    }

    /// Validates the silence. The errors use Alertmanager's wording.
    pub fn validate(&self) -> Result<(), String> {
        if self.matchers.is_empty() {
            return Err("invalid silence: matcher set 0 is empty".into());
        }
        if let Some(index) = self
            .matchers
            .iter()
            .position(|matcher| matcher.name().is_empty())
        {
            return Err(format!(
                "invalid silence: invalid label matcher {index} in set 0: invalid label name \"\""
            ));
        }

        // As in Alertmanager, a negative matcher counts as a restriction even if it matches the
        // empty string.
        let is_unrestrictive = |matcher: &Matcher| {
            matches!(matcher.match_op(), MatchOp::Equal | MatchOp::Regex) && matcher.matches_empty()
        };
        if self.matchers.iter().all(is_unrestrictive) {
            let message = "invalid silence: matcher set 0: at least one matcher must not match the empty string";
            return Err(message.into());
        }

        if self.ends_at < self.starts_at {
            return Err("invalid silence: end time must not be before start time".into());
        }

        let texts = self
            .annotations
            .iter()
            .flat_map(|(name, value)| [name, value]);
        let text_sizes = texts
            .chain([&self.created_by, &self.comment])
            .map(String::len);
        let matcher_sizes = self
            .matchers
            .iter()
            .map(|matcher| matcher.name().len() + matcher.value().len());
        let size: usize = text_sizes.chain(matcher_sizes).sum();
        if size > MAX_SILENCE_BYTES {
            return Err(format!(
                "invalid silence: it has {size} bytes, the limit is {MAX_SILENCE_BYTES}"
            ));
        }
        Ok(())
    }

    /// Whether the silence can be updated to `other` in place, without changing which alerts were
    /// muted in the past.
    pub(crate) fn can_update_in_place(&self, other: &Self, now: i64) -> bool {
        self.matchers == other.matchers
            && self.schedule == other.schedule
            && match self.state_ignoring_schedule(now) {
                SilenceState::Active => {
                    self.starts_at / 1000 == other.starts_at / 1000 && other.ends_at >= now
                }
                SilenceState::Pending => other.starts_at >= now,
                SilenceState::Expired => false,
            }
    }
}
