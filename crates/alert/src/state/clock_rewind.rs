//! Corrects timestamps that were written while a wall clock was ahead.

use super::{GroupId, LogEntry, State};
use crate::config::Config;

/// How far a timestamp may lie in the future before it is corrected, in ms. Allows for clock skew
/// between nodes.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

impl State {
    /// Moves timestamps that lie in the future back to `now`, and shifts the related end times and
    /// deadlines with them. Otherwise no notification would be sent until that future time, and
    /// alerts that resolved meanwhile would keep firing.
    pub fn rewind_future_timestamps(&mut self, config: &Config, now: i64) {
        let is_ahead = |timestamp: i64| timestamp > now + MAX_CLOCK_SKEW_MS;
        self.alerts.update_matching_entries(
            |_, alert| is_ahead(alert.updated_at),
            |alert| {
                alert.ends_at -= alert.updated_at - now;
                alert.starts_at = alert.starts_at.min(now).min(alert.ends_at);
                alert.updated_at = now;
            },
        );

        let rewind_entry = |entry: &mut LogEntry| {
            let shift = entry.at - now;
            entry.expires_at -= shift;
            entry.at = now;
            shift
        };
        self.log.update_matching_entries(
            |_, entry| is_ahead(entry.at),
            |entry| {
                rewind_entry(entry);
            },
        );
        self.intents.update_matching_entries(
            |_, intent| is_ahead(intent.entry.at),
            |intent| intent.deadline = (intent.deadline - rewind_entry(&mut intent.entry)).max(0),
        );

        self.incidents.update_matching_entries(
            |_, incident| incident.ending.is_some_and(|it| is_ahead(it.last_at)),
            |incident| incident.ending = None,
        );

        // A group's flush time needs correcting if it is further in the future than the route's
        // `group_wait` and `group_interval` allow.
        let routes = config.all_routes();
        let longest_wait = |id: &GroupId| {
            routes
                .get(id.0.as_str())
                .map_or(0, |route| route.timers.wait.max(route.timers.interval))
        };
        self.timers.update_matching_entries(
            |id, next| is_ahead(*next - longest_wait(id)),
            |next| *next = now,
        );

        for group in self.groups.values_mut() {
            for (fingerprint, alert) in &mut group.alerts {
                if let Some(corrected) = self
                    .alerts
                    .get(fingerprint)
                    .filter(|_| is_ahead(alert.updated_at))
                {
                    alert.clone_from(corrected);
                }
            }
        }
    }
}
