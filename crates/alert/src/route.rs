//! The routing tree: selects an alert's receivers and its group.

use std::collections::BTreeMap;

use model::scope::{SCOPE_LABEL, has_global_rule_scope_label};
use model::{Labels, Matcher};

use crate::matcher::{all_matchers_match, format_matchers};

/// The timers that decide when a group is notified, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupTimers {
    /// `group_wait`: how long a new group waits for more alerts before its first notification.
    pub wait: i64,
    /// `group_interval`: how long a group waits before it notifies of changes. Positive.
    pub interval: i64,
    /// `repeat_interval`: how long a group waits before it repeats an unchanged notification.
    /// Positive.
    pub repeat: i64,
}

impl Default for GroupTimers {
    fn default() -> Self {
        Self {
            wait: 30_000,
            interval: 300_000,
            repeat: 4 * 3_600_000,
        }
    }
}

/// A node of the routing tree, including the settings that it inherits from its ancestors.
#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    /// The name of the receiver to notify.
    pub receiver: String,
    /// The matchers that an alert must satisfy to take this route.
    pub matchers: Vec<Matcher>,
    /// The names of the labels by which alerts are grouped. `None` groups by all labels.
    pub group_by: Option<Vec<String>>,
    /// The notification timers of the route's groups.
    pub timers: GroupTimers,
    /// The names of the time intervals during which the route is muted. Not inherited.
    pub mute_time_intervals: Vec<String>,
    /// The names of the time intervals outside of which the route is muted. Not inherited.
    pub active_time_intervals: Vec<String>,
    /// `continue`: whether an alert that matches this route is also matched against the following
    /// sibling routes.
    pub continue_matching: bool,
    /// Labels that notification templates can use. Their values are templates too.
    pub labels: BTreeMap<String, String>,
    /// The child routes, in the order in which alerts are matched against them.
    pub routes: Vec<Self>,
    /// The route key: the matchers of all routes on the path from the root to this route. It is the
    /// prefix of the route's group keys.
    pub key: String,
    /// The unique ID of the route: its `key`, extended with the sibling index of each route on the
    /// path.
    pub id: String,
    /// The number of ancestors of this route.
    pub depth: usize,
}

impl Route {
    /// Creates a route with `matchers` that inherits its other settings. `position` is the parent
    /// and the route's index among its children, or `None` for the root, which gets the defaults.
    pub(crate) fn new_inheriting_from_parent(
        position: Option<(&Self, usize)>,
        matchers: Vec<Matcher>,
    ) -> Self {
        let own_key = format_matchers(&matchers);
        let parent = position.map(|(parent, _)| parent);
        let (key, id) = match position {
            Some((parent, index)) => (
                format!("{}/{own_key}", parent.key),
                format!("{}/{own_key}/{index}", parent.id),
            ),
            None => (own_key.clone(), own_key),
        };

        Self {
            receiver: parent.map_or(String::new(), |parent| parent.receiver.clone()),
            matchers,
            group_by: parent.map_or(Some(Vec::new()), |parent| parent.group_by.clone()),
            timers: parent.map_or_else(GroupTimers::default, |parent| parent.timers),
            mute_time_intervals: Vec::new(),
            active_time_intervals: Vec::new(),
            continue_matching: false,
            labels: parent.map_or_else(BTreeMap::new, |parent| parent.labels.clone()),
            routes: Vec::new(),
            key,
            id,
            depth: parent.map_or(0, |parent| parent.depth + 1),
        }
    }

    /// Returns the deepest routes that match `labels`, or this route itself if it matches and no
    /// child does.
    pub fn matching_routes(&self, labels: &Labels) -> Vec<&Self> {
        if !all_matchers_match(&self.matchers, labels) {
            return Vec::new();
        }

        let mut matched = Vec::new();
        for route in &self.routes {
            let child_matches = route.matching_routes(labels);
            let stops_matching = !child_matches.is_empty() && !route.continue_matching;
            matched.extend(child_matches);
            if stops_matching {
                break;
            }
        }

        if matched.is_empty() {
            matched.push(self);
        }
        matched
    }

    /// Returns this route and all its descendants, by ID.
    pub fn routes_by_id(&self) -> BTreeMap<&str, &Self> {
        let mut routes: BTreeMap<&str, &Self> =
            self.routes.iter().flat_map(Self::routes_by_id).collect();
        routes.insert(&self.id, self);
        routes
    }

    /// Returns the labels that identify the group of an alert with `labels`.
    pub fn group_labels_for_alert(&self, labels: &Labels) -> Labels {
        match &self.group_by {
            None => labels.clone(),
            // Global alerts never share a group with local alerts, because other regions do not
            // have the local alerts.
            Some(names) => labels.filter_labels_by_name(|name| {
                name == SCOPE_LABEL && has_global_rule_scope_label(labels)
                    || names.iter().any(|by| by == name)
            }),
        }
    }
}
