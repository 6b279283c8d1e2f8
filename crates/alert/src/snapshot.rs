//! Lists alerts and groups for the API from a snapshot of the state, so that a listing never blocks
//! notifications.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::{Labels, TenantId};

use crate::alert::Alert;
use crate::dispatch::{ActiveConfig, DispatcherCore};
use crate::route::Route;
use crate::state::{GroupId, InhibitSources, SilenceIndex, Suppression};
use crate::template_data::TemplateData;
use crate::{order, route_labels};

/// An alert that still fires after its `ends_at` is listed as ending this far in the future, in ms,
/// because clients hide alerts whose end has passed.
const HELD_ALERT_VALIDITY_MS: i64 = 60_000;

/// An alert with its suppression status and its receivers.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertStatus {
    /// The alert, with an `ends_at` that lies in the future.
    pub alert: Alert,
    /// The silences and inhibiting alerts that mute the alert.
    pub suppressed: Suppression,
    /// The receivers to which the alert is routed. Empty if its routes have no receiver.
    pub receivers: Vec<String>,
}

/// An alert group as the API lists it.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupStatus {
    /// The `group_by` labels that the group's alerts share.
    pub labels: Labels,
    /// The labels of the group's route, with their templates rendered.
    pub route_labels: BTreeMap<String, String>,
    /// The name of the group's receiver.
    pub receiver: String,
    /// The names of the Alertmanager time intervals that mute the alert group.
    pub muted_by: Vec<String>,
    /// The firing alerts of the group.
    pub alerts: Vec<AlertStatus>,
}

/// A snapshot of the firing alerts. Its methods take time proportional to the number of alerts, so
/// they must not run on the async runtime's threads.
pub struct Snapshot {
    pub(crate) tables: [FiringAlerts; 2],
    pub(crate) external_url: String,
}

/// The firing alerts of one dispatcher.
pub(crate) struct FiringAlerts {
    alerts: BTreeMap<u64, Alert>,
    /// Each group's ID, the time intervals that mute it, and the fingerprints of its alerts.
    groups: Vec<(GroupId, Vec<String>, Vec<u64>)>,
    silences: Arc<SilenceIndex>,
    active_config: Arc<ActiveConfig>,
    now: i64,
}

impl FiringAlerts {
    pub(crate) fn snapshot_dispatcher_alerts(
        DispatcherCore { state, loaded }: &mut DispatcherCore,
        tenant: Option<&TenantId>,
        now: i64,
    ) -> Self {
        let visible: Option<BTreeSet<TenantId>> = tenant.map(|union| union.members().collect());
        let is_visible = |alert: &Alert| {
            let owner = loaded.config.tenants.owning_tenant(alert);
            visible.as_ref().is_none_or(|all| all.contains(owner))
        };
        let firing = state
            .alerts
            .iter()
            .filter(|(_, alert)| !alert.is_resolved(now) && is_visible(alert));
        let groups = state.groups.iter();

        Self {
            alerts: firing
                .map(|(fingerprint, alert)| (*fingerprint, alert.clone()))
                .collect(),
            groups: groups
                .map(|(id, group)| {
                    (
                        id.clone(),
                        group.muted_by.clone(),
                        group.alerts.keys().copied().collect(),
                    )
                })
                .collect(),
            silences: state.silence_index(now),
            active_config: Arc::clone(loaded),
            now,
        }
    }

    fn index_inhibiting_alerts(&self) -> InhibitSources<'_> {
        InhibitSources::new(&self.active_config.config, &self.alerts, self.now)
    }

    fn render_route_labels(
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
            region: "",
            alerts: &alerts.iter().copied().cloned().collect::<Vec<_>>(),
            now: self.now,
            since: self.now,
            previous_message_id: "",
        };
        // Template errors are ignored when listing groups, because they are logged with each
        // notification.
        route_labels::render_valid_route_labels(
            self.active_config.templates_for_route(&route.id),
            &data,
        )
        .0
    }

    fn alert_status(&self, alert: &Alert, sources: &InhibitSources<'_>) -> AlertStatus {
        let routes = self.active_config.config.routes_for_alert(alert);
        let ends_at = if alert.ends_at > self.now {
            alert.ends_at
        } else {
            self.now + HELD_ALERT_VALIDITY_MS
        };
        AlertStatus {
            suppressed: Suppression::for_alert(alert, &self.silences, sources, self.now),
            receivers: routes
                .iter()
                .map(|route| route.receiver.clone())
                .filter(|name| !name.is_empty())
                .collect(),
            alert: Alert {
                ends_at,
                ..alert.clone()
            },
        }
    }
}

impl Snapshot {
    /// Returns the alerts whose labels pass `label_filter`, sorted by fingerprint, with built-in
    /// alerts last.
    pub fn list_alerts(&self, label_filter: impl Fn(&Labels) -> bool) -> Vec<AlertStatus> {
        let mut statuses = Vec::new();
        for table in &self.tables {
            let sources = table.index_inhibiting_alerts();
            let alerts = table
                .alerts
                .values()
                .filter(|alert| label_filter(&alert.labels));
            statuses.extend(alerts.map(|alert| table.alert_status(alert, &sources)));
        }
        statuses
    }

    /// Returns the groups whose receiver passes `receiver_filter`, with their alerts that pass
    /// `label_filter`, sorted by labels and receiver. Each alert lists only the receivers that pass
    /// the filter.
    pub fn list_groups(
        &self,
        label_filter: impl Fn(&Labels) -> bool,
        receiver_filter: impl Fn(&str) -> bool,
    ) -> Vec<GroupStatus> {
        let mut groups = Vec::new();
        for table in &self.tables {
            let sources = table.index_inhibiting_alerts();
            let routes = table.active_config.config.all_routes();
            let status = |alert: &&Alert| {
                let mut status = table.alert_status(alert, &sources);
                status.receivers.retain(|name| receiver_filter(name));
                status.receivers.sort();
                status
            };

            for ((route, labels), muted_by, fingerprints) in &table.groups {
                let Some(route) = routes
                    .get(route.as_str())
                    .filter(|route| receiver_filter(&route.receiver))
                else {
                    continue;
                };

                let mut members: Vec<&Alert> = fingerprints
                    .iter()
                    .filter_map(|id| table.alerts.get(id))
                    .collect();
                members.sort_by(|a, b| order::compare_alerts(&a.labels, &b.labels));
                let alerts: Vec<_> = members
                    .iter()
                    .filter(|alert| label_filter(&alert.labels))
                    .map(status)
                    .collect();
                if !alerts.is_empty() {
                    groups.push(GroupStatus {
                        labels: labels.clone(),
                        route_labels: table.render_route_labels(
                            route,
                            labels,
                            &members,
                            &self.external_url,
                        ),
                        receiver: route.receiver.clone(),
                        muted_by: muted_by.clone(),
                        alerts,
                    });
                }
            }
        }

        groups.sort_by(|a, b| {
            order::compare_labels(&a.labels, &b.labels).then_with(|| a.receiver.cmp(&b.receiver))
        });
        groups
    }
}
