//! Alerts of one rule that differ only in external labels. Receivers see them as one alert, so they
//! share their `for` and resolve together.
//!
//! Remote write adds external labels to series, and a scrape or a recording rule of Isobar does not.
//! An alert therefore has a twin while its rule or its target moves from Prometheus to Isobar.

use std::collections::{BTreeMap, BTreeSet};

use model::Labels;

use crate::evaluation::{Alert, AlertState};

/// Returns the labels that receivers see for an alert with `labels`.
pub(crate) fn with_external_labels(labels: &Labels, external_labels: &Labels) -> Labels {
    (external_labels.iter())
        .filter(|(name, _)| labels.get(name).is_none())
        .fold(labels.clone(), |labels, (name, value)| {
            labels.with_label(name, value)
        })
}

/// Gives each of `new_alerts` the earliest start among its active twins in `alerts`. It is used only
/// if the alert is not active itself.
pub(crate) fn inherit_starts(
    new_alerts: &mut BTreeMap<Labels, Alert>,
    alerts: &BTreeMap<Labels, Alert>,
    external_labels: &Labels,
) {
    let is_active = |alert: &Alert| alert.state != AlertState::Inactive;
    let mut starting = (new_alerts.iter_mut())
        .filter(|(labels, _)| !alerts.get(*labels).is_some_and(is_active))
        .peekable();
    if external_labels.is_empty() || starting.peek().is_none() {
        return;
    }

    let mut starts = BTreeMap::new();
    for (labels, alert) in alerts.iter().filter(|(_, alert)| is_active(alert)) {
        let start = starts
            .entry(with_external_labels(labels, external_labels))
            .or_insert(alert.active_at);
        *start = alert.active_at.min(*start);
    }
    for (labels, alert) in starting {
        if let Some(start) = starts.get(&with_external_labels(labels, external_labels)) {
            alert.active_at = alert.active_at.min(*start);
        }
    }
}

/// Removes the resolved alerts that have a firing twin, whose incident they would close.
pub(crate) fn remove_resolved_twins(
    alerts: &mut BTreeMap<Labels, Alert>,
    external_labels: &Labels,
) {
    if external_labels.is_empty() || alerts.values().all(|it| it.state != AlertState::Inactive) {
        return;
    }
    let firing = alerts
        .iter()
        .filter(|(_, it)| it.state == AlertState::Firing);
    let firing: BTreeSet<Labels> = firing
        .map(|(labels, _)| with_external_labels(labels, external_labels))
        .collect();
    alerts.retain(|labels, alert| {
        alert.state != AlertState::Inactive
            || !firing.contains(&with_external_labels(labels, external_labels))
    });
}
