//! The retention of expired silences.
//!
//! A region that has missed the expiry of a silence keeps it active until the end time that it has
//! stored. The other regions therefore retain the expired version until then, however far away that
//! is. When the region returns, the expired version ends its silence, and its stale version cannot
//! revive the silence elsewhere.

use super::Silence;
use crate::state::SILENCE_RETENTION_MS;

impl Silence {
    /// Whether the silence is recent enough to appear in lists of silences.
    pub fn is_within_retention(&self, now: i64) -> bool {
        self.ends_at + SILENCE_RETENTION_MS > now
    }

    /// Returns the latest time at which a version of this silence may be active in any region, in
    /// ms.
    pub(crate) fn latest_end_in_any_region(&self) -> i64 {
        self.scope()
            .latest_end
            .map_or(self.ends_at, |end| end.max(self.ends_at))
    }

    /// Raises this silence's latest known end time to `end`, the end of another version of it.
    /// Applies only to silences that other regions may also have.
    pub(crate) fn extend_latest_end_time(&mut self, end: i64) {
        let mut scope = self.scope();
        if let Some(latest) = &mut scope.latest_end {
            *latest = end.max(self.ends_at).max(*latest);
            self.set_scope_annotation(&scope);
        }
    }

    /// Whether a region that lacks this silence may have expired and deleted it. True if the
    /// silence does not record the latest end time of its versions (`latest_end`) and was last
    /// updated at least one retention period ago.
    pub(crate) fn may_be_deleted_in_other_regions(&self, now: i64) -> bool {
        self.updated_at + SILENCE_RETENTION_MS <= now && self.scope().latest_end.is_none()
    }
}
