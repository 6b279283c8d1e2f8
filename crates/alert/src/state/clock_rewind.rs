//! Corrects timestamps that were written while a wall clock was ahead.

use super::{GroupId, LogEntry, State};
use crate::config::Config;

/// How far times may lie ahead without a clock being wrong, ms: nodes' clocks differ a little.
const SLACK: i64 = 60_000;

impl State {
    /// Moves what is dated later than `now` into the present, with its ends and deadlines. Until that time came nobody would be told
    /// anything, and what had ended since would go on.
    pub fn turn_back(&mut self, config: &Config, now: i64) {
        let is_ahead = |at: i64| at > now + SLACK;
        self.alerts.change(
            |_, alert| is_ahead(alert.updated_at),
            |alert| {
                alert.ends_at -= alert.updated_at - now;
                alert.starts_at = alert.starts_at.min(now).min(alert.ends_at);
                alert.updated_at = now;
            },
        );
        let redate = |entry: &mut LogEntry| {
            let by = entry.at - now;
            entry.expires_at -= by;
            entry.at = now;
            by
        };
        self.log.change(
            |_, entry| is_ahead(entry.at),
            |entry| {
                redate(entry);
            },
        );
        self.intents.change(
            |_, intent| is_ahead(intent.entry.at),
            |intent| intent.deadline = (intent.deadline - redate(&mut intent.entry)).max(0),
        );
        // No group waits longer than its route says.
        let routes = config.all_routes();
        let longest = |id: &GroupId| {
            routes.get(id.0.as_str()).map_or(0, |route| route.timers.wait.max(route.timers.interval))
        };
        self.timers.change(|id, next| is_ahead(*next - longest(id)), |next| *next = now);
        for group in self.groups.values_mut() {
            for (fingerprint, alert) in &mut group.alerts {
                if let Some(known) = self.alerts.get(fingerprint).filter(|_| is_ahead(alert.updated_at)) {
                    alert.clone_from(known);
                }
            }
        }
    }
}
