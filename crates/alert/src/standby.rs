//! Decides which region sends the notifications of global alerts, and how long the standby regions
//! wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// For each region, the names of the alerts whose rules it has evaluated on complete data, with no
/// source region missing.
pub(crate) type CompleteAlerts = Arc<BTreeMap<String, BTreeSet<String>>>;

/// How long a notification waits for each higher-ranked region, in ms: enough for one delivery and
/// a slow poll of that region.
const STANDBY_DELAY_MS: i64 = 15_000;
const MAX_STANDBY_DELAY_MS: i64 = 45_000;

/// This region's rank among the regions that evaluate global rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    /// Whether this region has yet to evaluate its rules after an outage. Reported to the other
    /// regions when they poll this one.
    pub is_catching_up: bool,
    /// The higher-ranked regions, which send notifications before this region does.
    pub regions_ahead: Vec<String>,
    /// How long this region defers notifications of global alerts, in ms.
    pub delay: i64,
    /// The names of the alerts whose rules this region has evaluated on complete data, with no
    /// source region missing. Reported to the other regions when they poll this one.
    pub complete_here: BTreeSet<String>,
    /// For each region that responded to the last poll, the names of the alerts whose rules it has
    /// evaluated on complete data.
    pub complete_elsewhere: CompleteAlerts,
    /// The regions that did not respond to the last poll, unless they are known to evaluate no
    /// global rules.
    pub unreachable: Arc<BTreeSet<String>>,
}

/// The standby state of a new lease holder, which must first learn which notifications other
/// regions have sent.
impl Default for Standby {
    fn default() -> Self {
        Self {
            is_catching_up: true,
            regions_ahead: Vec::new(),
            delay: STANDBY_DELAY_MS,
            complete_here: BTreeSet::new(),
            complete_elsewhere: Arc::default(),
            unreachable: Arc::default(),
        }
    }
}

impl Standby {
    /// Returns this region's standby state after a poll of the other regions. `peers` are those
    /// that responded, each with whether it is catching up.
    ///
    /// Regions that have caught up rank first. Ties are broken by name, so that all regions agree
    /// regardless of the order in their configurations.
    #[must_use]
    pub fn rank_among_polled_regions<'a>(
        &self,
        own_name: Option<&str>,
        is_catching_up: bool,
        peers: impl Iterator<Item = (&'a str, bool)>,
    ) -> Self {
        // Rank this region last for one more poll after it has caught up: the other regions learn
        // of that only at their next poll, and keep sending the notifications until then.
        let ranks_last = is_catching_up || self.is_catching_up;
        let is_ahead = |(name, is_behind): &(&str, bool)| {
            own_name.is_none_or(|own_name| (*is_behind, *name) < (ranks_last, own_name))
        };
        let regions_ahead: Vec<String> = peers
            .filter(is_ahead)
            .map(|(name, _)| name.to_owned())
            .collect();
        let delay = (STANDBY_DELAY_MS * regions_ahead.len() as i64).min(MAX_STANDBY_DELAY_MS);
        Self {
            is_catching_up,
            regions_ahead,
            delay,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovered_region_defers_alert_notifications_for_one_more_poll_after_catching_up() {
        let mut eu = Standby::default();
        let delays = [true, false, false].map(|is_catching_up| {
            eu = eu.rank_among_polled_regions(
                Some("eu"),
                is_catching_up,
                [("us", false)].into_iter(),
            );
            eu.delay
        });
        assert_eq!(delays, [STANDBY_DELAY_MS, STANDBY_DELAY_MS, 0]);
        assert_eq!(
            eu.rank_among_polled_regions(
                Some("us"),
                false,
                [("ap", true), ("eu", false)].into_iter()
            )
            .regions_ahead,
            ["eu"]
        );
        assert_eq!(
            Standby::default()
                .rank_among_polled_regions(Some("eu"), true, std::iter::empty())
                .delay,
            0
        );
    }
}
