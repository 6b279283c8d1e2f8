//! Failover: resumes from the state of another node, or of this node before its restart.

use std::collections::BTreeSet;

use super::{State, group_key};
use crate::config::Config;

impl State {
    /// Makes what was remembered the present. Alerts that fired when somebody last looked fire on, until whoever sends them has had
    /// time to say otherwise. Of notifications without a known outcome, those are sent again at once whose receivers are rather
    /// told twice than never; the key by which a receiver can tell is the same.
    pub fn take_over(&mut self, config: &Config, now: i64) {
        self.turn_back(config, now);
        let updates = self.alerts.values().map(|alert| alert.updated_at);
        let told = self.log.values().chain(self.intents.values().map(|intent| &intent.entry));
        let last_seen = updates.chain(told.map(|entry| entry.at)).max().unwrap_or(now);
        self.resume_expiry(config, last_seen, now);
        let mut open = BTreeSet::new();
        for (key, mut intent) in (*self.intents).clone() {
            open.insert(key.group.clone());
            if intent.deadline != 0 && config.of_route(&key.group).extras.no_duplicate.contains(&key.receiver)
            {
                self.intents.remove(&key);
                self.log.insert(key, intent.entry);
            } else {
                intent.deadline = 0;
                self.intents.insert(key, intent);
            }
        }
        self.regroup(config, now);
        let routes = config.all_routes();
        let known = |id: &super::GroupId| routes.get(id.0.as_str()).map(|route| group_key(route, &id.1));
        let due: Vec<_> =
            self.groups.keys().filter(|id| known(id).is_some_and(|key| open.contains(&key))).collect();
        for id in due {
            self.timers.insert(id.clone(), now);
        }
        let groups = &self.groups;
        self.timers.retain(|id, _| groups.contains_key(id));
    }
}
