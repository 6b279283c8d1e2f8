//! Silences: their author, matchers, start and end.

mod repair;
mod retention;
mod scope;

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Labels, MatchOp, Matcher, TenantId};
use serde::{Deserialize, Serialize};

pub use self::repair::{LatestSilences, RegionSilences};
pub use self::scope::{SilenceScope, matcher_of_any};
use crate::encoding::matchers;
use crate::schedule::Schedule;

/// Bytes of a silence's texts.
const MAX_SIZE: usize = 128 << 10;

/// Where a silence stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilenceState {
    /// It has not begun.
    Pending,
    /// It mutes.
    Active,
    /// It is over.
    Expired,
}

impl SilenceState {
    /// The word used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Expired => "expired",
        }
    }
}

/// A silence. Times in ms.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Silence {
    /// A UUID.
    pub id: String,
    /// What an alert must have to be muted.
    #[serde(with = "matchers")]
    pub matchers: Vec<Matcher>,
    /// From when.
    pub starts_at: i64,
    /// Until when.
    pub ends_at: i64,
    /// When it was last changed.
    pub updated_at: i64,
    /// Who made it.
    pub created_by: String,
    /// Why.
    pub comment: String,
    /// What tools note with it.
    pub annotations: BTreeMap<String, String>,
    /// It mutes only in these hours; always when absent.
    #[serde(default)]
    pub schedule: Option<Schedule>,
    /// The tenant whose alerts it mutes; `None` for the operator's, which mute those of all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl Silence {
    /// Makes it one of `tenant`. The added matcher confines it on a lease holder of an earlier version.
    pub(crate) fn confine_to(&mut self, tenant: &TenantId) -> Result<(), String> {
        self.matchers.push(match tenant.as_str() {
            TenantId::ANONYMOUS => Matcher::new(TenantId::LABEL, MatchOp::Regex, format!("{tenant}|"))
                .map_err(|error| error.to_string())?,
            name => Matcher::equal(TenantId::LABEL, name),
        });
        self.tenant = Some(tenant.to_string());
        Ok(())
    }

    /// As `tenant` has created it; `None` if it is not one of that tenant. Without a tenant, as it is.
    pub(crate) fn seen_by(self: &Arc<Self>, tenant: Option<&TenantId>) -> Option<Arc<Self>> {
        let Some(tenant) = tenant else { return Some(Arc::clone(self)) };
        (self.tenant.as_deref() == Some(tenant.as_str()))
            .then(|| Arc::new(Self { matchers: self.own_matchers().to_vec(), ..Self::clone(self) }))
    }

    /// Where it stands at `now`. One with a schedule waits between the hours in which it mutes.
    pub fn state(&self, now: i64) -> SilenceState {
        match self.span(now) {
            SilenceState::Active if self.schedule.as_ref().is_some_and(|hours| !hours.contains(now)) => {
                SilenceState::Pending
            }
            state => state,
        }
    }

    /// The same without regard to its schedule.
    pub(crate) fn span(&self, now: i64) -> SilenceState {
        match now {
            _ if now < self.starts_at => SilenceState::Pending,
            _ if now > self.ends_at => SilenceState::Expired,
            _ => SilenceState::Active,
        }
    }

    /// The matchers without the one that confines it to its tenant.
    pub(crate) fn own_matchers(&self) -> &[Matcher] {
        match (&self.tenant, self.matchers.split_last()) {
            (Some(_), Some((_, own))) => own,
            _ => &self.matchers,
        }
    }

    /// Whether it mutes an alert with `labels` at `now`. `owner` is the alert's tenant, or `None` without multi-tenancy.
    pub fn mutes(&self, labels: &Labels, owner: Option<&str>, now: i64) -> bool {
        self.state(now) == SilenceState::Active
            && match (self.tenant.as_deref(), owner) {
                (Some(tenant), Some(owner)) => tenant == owner && self.selects(self.own_matchers(), labels),
                _ => self.selects(&self.matchers, labels),
            }
    }

    /// What is wrong with it, in upstream's words.
    pub fn check(&self) -> Result<(), String> {
        if self.matchers.is_empty() {
            return Err("invalid silence: matcher set 0 is empty".into());
        }
        if let Some(at) = self.matchers.iter().position(|matcher| matcher.name().is_empty()) {
            return Err(format!(
                "invalid silence: invalid label matcher {at} in set 0: invalid label name \"\""
            ));
        }
        // One that excludes something is taken for a condition, as upstream has it.
        let asks_nothing = |matcher: &Matcher| {
            matches!(matcher.op(), MatchOp::Equal | MatchOp::Regex) && matcher.matches_empty()
        };
        if self.matchers.iter().all(asks_nothing) {
            let message =
                "invalid silence: matcher set 0: at least one matcher must not match the empty string";
            return Err(message.into());
        }
        if self.ends_at < self.starts_at {
            return Err("invalid silence: end time must not be before start time".into());
        }
        let texts = self.annotations.iter().flat_map(|(name, value)| [name, value]);
        let texts = texts.chain([&self.created_by, &self.comment]).map(String::len);
        let matchers = self.matchers.iter().map(|matcher| matcher.name().len() + matcher.value().len());
        let size: usize = texts.chain(matchers).sum();
        if size > MAX_SIZE {
            return Err(format!("invalid silence: it has {size} bytes, the limit is {MAX_SIZE}"));
        }
        Ok(())
    }

    /// Whether it can become `other` without changing what was muted in the past.
    pub(crate) fn can_become(&self, other: &Self, now: i64) -> bool {
        self.matchers == other.matchers
            && self.schedule == other.schedule
            && match self.span(now) {
                SilenceState::Active => {
                    self.starts_at / 1000 == other.starts_at / 1000 && other.ends_at >= now
                }
                SilenceState::Pending => other.starts_at >= now,
                SilenceState::Expired => false,
            }
    }
}
