//! For how long an expired silence is kept.
//!
//! A region that has missed an expiry still has the silence, until the end that it knows. So the other regions keep the
//! expired version until then, however long that is: it ends the silence in the returning region, which cannot revive it.

use super::Silence;
use crate::state::SILENCE_RETENTION;

impl Silence {
    /// Whether lists of silences show it.
    pub fn is_listed(&self, now: i64) -> bool {
        self.ends_at + SILENCE_RETENTION > now
    }

    /// Until when a version of it may be active in some region, ms.
    pub(crate) fn latest_end(&self) -> i64 {
        self.scope().latest_end.map_or(self.ends_at, |end| end.max(self.ends_at))
    }

    /// Notes that another version of it ends at `end`, if other regions may have it.
    pub(crate) fn note_end(&mut self, end: i64) {
        let mut scope = self.scope();
        if let Some(latest) = &mut scope.latest_end {
            *latest = end.max(self.ends_at).max(*latest);
            self.set_scope(&scope);
        }
    }

    /// Whether a region that lacks it may have expired and forgotten it. That is so for an old one without a latest end.
    pub(crate) fn may_be_forgotten(&self, now: i64) -> bool {
        self.updated_at + SILENCE_RETENTION <= now && self.scope().latest_end.is_none()
    }
}
