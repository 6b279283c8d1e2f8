//! Alerts and groups as the API lists them, computed from a copy so that no notification waits for a listing.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Labels;

use crate::alert::Alert;
use crate::dispatch::{ActiveConfig, DispatcherCore};
use crate::state::{GroupId, InhibitSources, SilenceIndex, Suppression};

/// An alert that is held beyond its end is shown as valid for so long, ms: clients hide alerts whose end has passed.
const HELD_FOR: i64 = 60_000;

/// An alert with why nobody is told of it.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertStatus {
    /// The alert.
    pub alert: Alert,
    /// What mutes it.
    pub suppressed: Suppression,
    /// The receivers that it goes to; none when nobody is told.
    pub receivers: Vec<String>,
}

/// A group of alerts as it is shown.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupStatus {
    /// The labels that they have in common by the route.
    pub labels: Labels,
    /// The route's labels, as written.
    pub route_labels: BTreeMap<String, String>,
    /// Who is told.
    pub receiver: String,
    /// The time intervals that mute it.
    pub muted_by: Vec<String>,
    /// Its alerts.
    pub alerts: Vec<AlertStatus>,
}

/// The alerts that fire at one moment. Its methods take time in proportion to their number: not for threads of the runtime.
pub struct Snapshot(pub(crate) [FiringAlerts; 2]);

/// The firing alerts of one dispatcher.
pub(crate) struct FiringAlerts {
    alerts: BTreeMap<u64, Alert>,
    /// With the time intervals that mute them, and their alerts.
    groups: Vec<(GroupId, Vec<String>, Vec<u64>)>,
    silences: Arc<SilenceIndex>,
    loaded: Arc<ActiveConfig>,
    now: i64,
}

impl FiringAlerts {
    pub(crate) fn of(DispatcherCore { state, loaded }: &mut DispatcherCore, now: i64) -> Self {
        let firing = state.alerts.iter().filter(|(_, alert)| !alert.is_resolved(now));
        let groups = state.groups.iter();
        Self {
            alerts: firing.map(|(fingerprint, alert)| (*fingerprint, alert.clone())).collect(),
            groups: groups
                .map(|(id, group)| {
                    (id.clone(), group.muted_by.clone(), group.alerts.keys().copied().collect())
                })
                .collect(),
            silences: state.silence_index(now),
            loaded: Arc::clone(loaded),
            now,
        }
    }

    fn sources(&self) -> InhibitSources<'_> {
        InhibitSources::new(&self.loaded.config.inhibit_rules, &self.alerts, self.now)
    }

    fn status(&self, alert: &Alert, sources: &InhibitSources<'_>) -> AlertStatus {
        let routes = self.loaded.config.route.find(&alert.labels);
        let ends_at = if alert.ends_at > self.now { alert.ends_at } else { self.now + HELD_FOR };
        AlertStatus {
            suppressed: Suppression::of(&alert.labels, &self.silences, sources, self.now),
            receivers: routes
                .iter()
                .map(|route| route.receiver.clone())
                .filter(|name| !name.is_empty())
                .collect(),
            alert: Alert { ends_at, ..alert.clone() },
        }
    }
}

impl Snapshot {
    /// The alerts whose labels are `wanted`, by fingerprint; built-in ones come last.
    pub fn alerts(&self, wanted: impl Fn(&Labels) -> bool) -> Vec<AlertStatus> {
        let mut found = Vec::new();
        for table in &self.0 {
            let sources = table.sources();
            let alerts = table.alerts.values().filter(|alert| wanted(&alert.labels));
            found.extend(alerts.map(|alert| table.status(alert, &sources)));
        }
        found
    }

    /// The groups of those alerts, by labels and receiver.
    pub fn groups(&self, wanted: impl Fn(&Labels) -> bool) -> Vec<GroupStatus> {
        let mut groups = Vec::new();
        for table in &self.0 {
            let (sources, routes) = (table.sources(), table.loaded.config.route.all());
            for ((route, labels), muted_by, alerts) in &table.groups {
                let Some(route) = routes.get(route.as_str()) else { continue };
                let alerts = alerts.iter().filter_map(|fingerprint| table.alerts.get(fingerprint));
                let alerts = alerts.filter(|alert| wanted(&alert.labels));
                groups.push(GroupStatus {
                    labels: labels.clone(),
                    route_labels: route.labels.clone(),
                    receiver: route.receiver.clone(),
                    muted_by: muted_by.clone(),
                    alerts: alerts.map(|alert| table.status(alert, &sources)).collect(),
                });
            }
        }
        groups.retain(|group| !group.alerts.is_empty());
        groups.sort_by(|a, b| (&a.labels, &a.receiver).cmp(&(&b.labels, &b.receiver)));
        groups
    }
}
