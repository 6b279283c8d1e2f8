//! Which region sends the notifications of global alerts, and how long the others wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The names of the alerts whose rules have read all their regions, by the region that has evaluated them.
pub(crate) type CompleteAlerts = Arc<BTreeMap<String, BTreeSet<String>>>;

/// How long a notification waits for each region ahead of this one, ms: enough for a delivery and a slow poll.
const STANDBY_DELAY: i64 = 15_000;
const MAX_STANDBY_DELAY: i64 = 45_000;

/// This region's place among those that evaluate global rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    /// Whether it has yet to evaluate its rules after an outage. The other regions read this.
    pub is_catching_up: bool,
    /// The regions that notify before it.
    pub ahead: Vec<String>,
    /// How long its notifications wait, ms.
    pub delay: i64,
    /// The names of the alerts whose rules have read all their regions here. The other regions read this.
    pub complete_here: BTreeSet<String>,
    /// The same of the regions that responded to the last poll.
    pub complete_elsewhere: CompleteAlerts,
    /// The regions that did not respond to the last poll, unless they are known to evaluate no global rules.
    pub unreachable: Arc<BTreeSet<String>>,
}

/// That of a new lease holder, which first has to learn what other regions have sent.
impl Default for Standby {
    fn default() -> Self {
        Self {
            is_catching_up: true,
            ahead: Vec::new(),
            delay: STANDBY_DELAY,
            complete_here: BTreeSet::new(),
            complete_elsewhere: Arc::default(),
            unreachable: Arc::default(),
        }
    }
}

impl Standby {
    /// The place after a poll of the other regions. `peers` are those that responded, each with whether it is catching up.
    ///
    /// Regions that have caught up come first, then they rank by name, which all agree on however they order their lists.
    #[must_use]
    pub fn after_poll<'a>(
        &self,
        own: Option<&str>,
        is_catching_up: bool,
        peers: impl Iterator<Item = (&'a str, bool)>,
    ) -> Self {
        // The others learn only at their next poll that it has caught up, and notify until then.
        let ranks_last = is_catching_up || self.is_catching_up;
        let is_ahead =
            |(name, is_behind): &(&str, bool)| own.is_none_or(|own| (*is_behind, *name) < (ranks_last, own));
        let ahead: Vec<String> = peers.filter(is_ahead).map(|(name, _)| name.to_owned()).collect();
        let delay = (STANDBY_DELAY * ahead.len() as i64).min(MAX_STANDBY_DELAY);
        Self { is_catching_up, ahead, delay, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_returning_region_is_on_standby_until_the_others_know_that_it_has_caught_up() {
        let mut eu = Standby::default();
        let delays = [true, false, false].map(|is_catching_up| {
            eu = eu.after_poll(Some("eu"), is_catching_up, [("us", false)].into_iter());
            eu.delay
        });
        assert_eq!(delays, [STANDBY_DELAY, STANDBY_DELAY, 0]);
        assert_eq!(eu.after_poll(Some("us"), false, [("ap", true), ("eu", false)].into_iter()).ahead, ["eu"]);
        assert_eq!(Standby::default().after_poll(Some("eu"), true, std::iter::empty()).delay, 0);
    }
}
