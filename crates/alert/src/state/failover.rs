//! Failover: resumes from the state of another node, or of this node before its restart.

use std::collections::BTreeSet;

use super::State;
use crate::config::Config;

impl State {
    /// Flushes none of the existing groups before `time`.
    pub(crate) fn postpone_flushes(&mut self, time: i64) {
        (self.timers).update_matching_entries(|_, next| *next < time, |next| *next = time);
    }

    /// Resumes alerting from the restored state after this node has acquired the lease.
    ///
    /// Alerts that were firing under the previous lease holder keep firing until their senders have
    /// had time to resend them. Notifications without a known outcome are resent at once with the
    /// same idempotency key, except to `no_duplicate` receivers.
    pub fn resume_alerting_after_lease_takeover(&mut self, config: &Config, now: i64) {
        self.rewind_future_timestamps(config, now);

        let updates = self.alerts.values().map(|alert| alert.updated_at);
        let entries = self
            .log
            .values()
            .chain(self.intents.values().map(|intent| &intent.entry));
        let last_seen = updates
            .chain(entries.map(|entry| entry.at))
            .max()
            .unwrap_or(now);
        self.extend_alerts_after_takeover(config, last_seen, now);

        self.rebuild_alert_groups(config, now);
        self.open_untracked_incidents(config, now);
        self.resume_ends_in_flight(config);

        let mut unfinished_groups = BTreeSet::new();
        for (key, mut intent) in (*self.intents).clone() {
            unfinished_groups.insert(key.group.clone());
            if intent.deadline != 0 && config.is_no_duplicate(&key) {
                if intent.entry.firing.is_empty() {
                    self.incidents.remove(&key);
                }
                self.intents.remove(&key);
                self.log.insert(key, intent.entry);
            } else {
                intent.deadline = 0;
                self.intents.insert(key, intent);
            }
        }

        let routes = config.all_routes();
        let key_of = |id: &super::GroupId| {
            routes
                .get(id.0.as_str())
                .map(|route| self.group_key(route, &id.1))
        };
        let due: Vec<_> = self
            .groups
            .keys()
            .filter(|id| key_of(id).is_some_and(|key| unfinished_groups.contains(&key)))
            .collect();
        for id in due {
            self.timers.insert(id.clone(), now);
        }

        let groups = &self.groups;
        self.timers.retain(|id, _| groups.contains_key(id));
    }
}
