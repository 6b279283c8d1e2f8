//! Alerts and groups as the API lists them, computed from a copy so that no notification waits for a listing.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Labels, TenantId};

use crate::alert::Alert;
use crate::data::TemplateData;
use crate::dispatch::{ActiveConfig, DispatcherCore};
use crate::route::Route;
use crate::state::{GroupId, InhibitSources, SilenceIndex, Suppression};
use crate::{order, route_labels};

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
    /// The route's labels, rendered.
    pub route_labels: BTreeMap<String, String>,
    /// Who is told.
    pub receiver: String,
    /// The time intervals that mute it.
    pub muted_by: Vec<String>,
    /// Its alerts.
    pub alerts: Vec<AlertStatus>,
}

/// The alerts that fire at one moment. Its methods take time in proportion to their number: not for threads of the runtime.
pub struct Snapshot {
    pub(crate) tables: [FiringAlerts; 2],
    pub(crate) external_url: String,
}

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
    pub(crate) fn of(
        DispatcherCore { state, loaded }: &mut DispatcherCore,
        tenant: Option<&TenantId>,
        now: i64,
    ) -> Self {
        let is_visible =
            |alert: &Alert| tenant.is_none_or(|tenant| loaded.config.tenants.owner(alert) == tenant.as_str());
        let firing = state.alerts.iter().filter(|(_, alert)| !alert.is_resolved(now) && is_visible(alert));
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
        InhibitSources::new(&self.loaded.config, &self.alerts, self.now)
    }

    fn route_labels(
        &self,
        route: &Route,
        group_labels: &Labels,
        alerts: &[&Alert],
        external_url: &str,
    ) -> BTreeMap<String, String> {
        if route.labels.values().all(|value| !value.contains("{{")) {
            return route.labels.clone();
        }
        let data = TemplateData {
            receiver: &route.receiver,
            group_labels,
            route_labels: &route.labels,
            reason: "unknown",
            external_url,
            alerts: &alerts.iter().copied().cloned().collect::<Vec<_>>(),
            now: self.now,
            since: self.now,
            message: "",
        };
        // Errors are logged with each notification instead of each listing.
        route_labels::render(self.loaded.templates(&route.id), &data).0
    }

    fn status(&self, alert: &Alert, sources: &InhibitSources<'_>) -> AlertStatus {
        let routes = self.loaded.config.routes_of(alert);
        let ends_at = if alert.ends_at > self.now { alert.ends_at } else { self.now + HELD_FOR };
        AlertStatus {
            suppressed: Suppression::of(alert, &self.silences, sources, self.now),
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
        for table in &self.tables {
            let sources = table.sources();
            let alerts = table.alerts.values().filter(|alert| wanted(&alert.labels));
            found.extend(alerts.map(|alert| table.status(alert, &sources)));
        }
        found
    }

    /// The groups of those alerts whose receivers are `wanted_receiver`, sorted by labels and receiver. Each alert lists the
    /// receivers of these groups only.
    pub fn groups(
        &self,
        wanted: impl Fn(&Labels) -> bool,
        wanted_receiver: impl Fn(&str) -> bool,
    ) -> Vec<GroupStatus> {
        let mut groups = Vec::new();
        for table in &self.tables {
            let (sources, routes) = (table.sources(), table.loaded.config.all_routes());
            let status = |alert: &&Alert| {
                let mut status = table.status(alert, &sources);
                status.receivers.retain(|name| wanted_receiver(name));
                status.receivers.sort();
                status
            };
            for ((route, labels), muted_by, alerts) in &table.groups {
                let Some(route) = routes.get(route.as_str()).filter(|route| wanted_receiver(&route.receiver))
                else {
                    continue;
                };
                let mut all: Vec<&Alert> = alerts.iter().filter_map(|id| table.alerts.get(id)).collect();
                all.sort_by(|a, b| order::of_alerts(&a.labels, &b.labels));
                let alerts: Vec<_> = all.iter().filter(|alert| wanted(&alert.labels)).map(status).collect();
                if !alerts.is_empty() {
                    groups.push(GroupStatus {
                        labels: labels.clone(),
                        route_labels: table.route_labels(route, labels, &all, &self.external_url),
                        receiver: route.receiver.clone(),
                        muted_by: muted_by.clone(),
                        alerts,
                    });
                }
            }
        }
        groups
            .sort_by(|a, b| order::of_labels(&a.labels, &b.labels).then_with(|| a.receiver.cmp(&b.receiver)));
        groups
    }
}
