//! The routing tree: selects an alert's receivers and its group.

use std::collections::BTreeMap;

use model::scope::{SCOPE_LABEL, is_global};
use model::{Labels, Matcher};

use crate::matcher::{matchers_text, matches};

/// When a group is told of, ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupTimers {
    /// How long a new group waits for more alerts.
    pub wait: i64,
    /// How long it waits before it tells of changes; positive.
    pub interval: i64,
    /// How long before it tells the same again; positive.
    pub repeat: i64,
}

impl Default for GroupTimers {
    fn default() -> Self {
        Self { wait: 30_000, interval: 300_000, repeat: 4 * 3_600_000 }
    }
}

/// A route with everything that it takes from those above it.
#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    /// Who is told.
    pub receiver: String,
    /// What an alert must have to go here.
    pub matchers: Vec<Matcher>,
    /// Alerts equal in these labels are one group; `None` = equal in all.
    pub group_by: Option<Vec<String>>,
    /// When groups are told of.
    pub timers: GroupTimers,
    /// Time intervals in which nobody is told. Not taken from above.
    pub muted: Vec<String>,
    /// Time intervals outside of which nobody is told. Not taken from above.
    pub active: Vec<String>,
    /// An alert that goes here is also tried with the routes that follow.
    pub goes_on: bool,
    /// Labels for the templates of notifications: templates themselves.
    pub labels: BTreeMap<String, String>,
    /// Routes below.
    pub routes: Vec<Self>,
    /// The matchers from the root on: what groups are known by.
    pub key: String,
    /// As `key`, but with the place among the routes beside it: unique.
    pub id: String,
    /// How many are above it.
    pub depth: usize,
}

impl Route {
    /// A route with `matchers` that takes everything else from its parent, whose routes it is the `at`th of, or the defaults.
    pub(crate) fn below(place: Option<(&Self, usize)>, matchers: Vec<Matcher>) -> Self {
        let own = matchers_text(&matchers);
        let parent = place.map(|(parent, _)| parent);
        let (key, id) = match place {
            Some((parent, at)) => (format!("{}/{own}", parent.key), format!("{}/{own}/{at}", parent.id)),
            None => (own.clone(), own),
        };
        Self {
            receiver: parent.map_or(String::new(), |parent| parent.receiver.clone()),
            matchers,
            group_by: parent.map_or(Some(Vec::new()), |parent| parent.group_by.clone()),
            timers: parent.map_or_else(GroupTimers::default, |parent| parent.timers),
            muted: Vec::new(),
            active: Vec::new(),
            goes_on: false,
            labels: parent.map_or_else(BTreeMap::new, |parent| parent.labels.clone()),
            routes: Vec::new(),
            key,
            id,
            depth: parent.map_or(0, |parent| parent.depth + 1),
        }
    }

    /// The routes that an alert with `labels` goes to: the deepest that match, at least the root.
    pub fn find(&self, labels: &Labels) -> Vec<&Self> {
        if !matches(&self.matchers, labels) {
            return Vec::new();
        }
        let mut found = Vec::new();
        for route in &self.routes {
            let below = route.find(labels);
            let ends = !below.is_empty() && !route.goes_on;
            found.extend(below);
            if ends {
                break;
            }
        }
        if found.is_empty() {
            found.push(self);
        }
        found
    }

    /// Itself and all below, by id.
    pub fn all(&self) -> BTreeMap<&str, &Self> {
        let mut all: BTreeMap<&str, &Self> = self.routes.iter().flat_map(Self::all).collect();
        all.insert(&self.id, self);
        all
    }

    /// The labels that an alert's group has.
    pub fn group_labels(&self, labels: &Labels) -> Labels {
        match &self.group_by {
            None => labels.clone(),
            // Global alerts never share a group with local ones, which other regions do not have.
            Some(names) => labels.filtered(|name| {
                name == SCOPE_LABEL && is_global(labels) || names.iter().any(|by| by == name)
            }),
        }
    }
}
