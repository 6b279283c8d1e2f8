//! Checks, for the simulation of global alerts, which notifications the receiver must and must not
//! get.

use std::collections::BTreeMap;

use alert::NotifyReason;

use super::world::{END, EVALUATORS, Fault, Incident, MINUTE, ReceivedNotification, SECOND, World};

const ALERT_NAMES: [&str; 3] = ["Summed", "ByRegion", "Recorded"];
/// The maximum time from the start of an incident to its first notification: a scrape, `for`, slow
/// evaluations, the group's timers and the standby region's delay.
const TIME_TO_PAGE: i64 = 4 * MINUTE;

/// Counts how often each situation that the invariants cover has occurred.
#[derive(Debug, Default)]
pub(super) struct ScenarioCounts {
    pages_due: u32,
    pages_by_standby: u32,
    resolutions: u32,
    /// How often a simulated incident was ongoing in a region that was (in this order) partitioned,
    /// slow, stopped, or lagging after its recovery.
    hidden_incidents: [u32; 4],
}

impl ScenarioCounts {
    pub(super) fn has_exercised_each_scenario_enough(&self) -> bool {
        self.pages_due > 20
            && self.pages_by_standby > 5
            && self.resolutions > 50
            && self.hidden_incidents.iter().all(|count| *count > 2)
    }

    fn count_incidents_in_regions_with_faults(&mut self, world: &World) {
        for (time, fault) in &world.faults {
            let (kind, region, at) = match *fault {
                Fault::Link { to, timeout, .. } => (usize::from(timeout > 0), to, time.start),
                Fault::Down { region, backlog } if backlog < 30 * SECOND => (2, region, time.start),
                Fault::Down { region, .. } => (3, region, time.end),
            };
            let hidden = world
                .incidents
                .iter()
                .filter(|incident| incident.region == region && incident.time.contains(&at));
            self.hidden_incidents[kind] += hidden.count() as u32;
        }
    }
}

pub(super) fn check_global_alert_notification_invariants(
    world: &World,
    tally: &mut ScenarioCounts,
) -> Result<(), String> {
    let received = world.received.lock();
    tally.count_incidents_in_regions_with_faults(world);
    for (position, notification) in received.iter().enumerate() {
        check_no_active_alert_was_resolved(world, notification, &received[..position])?;
        check_no_notification_for_long_ended_incident(world, notification, &received[..position])?;
        tally.pages_by_standby +=
            u32::from(notification.sender == 1 && notification.reason == NotifyReason::First);
        tally.resolutions += u32::from(notification.reason == NotifyReason::AllResolved);
    }

    for (service, incident) in world.incidents.iter().enumerate() {
        let Some(deadline) = incident_notification_deadline(world, incident) else {
            continue;
        };
        tally.pages_due += 1;
        for name in ALERT_NAMES {
            if !received
                .iter()
                .any(|sent| sent.at <= deadline && sent.has_firing_alert(name, service))
            {
                return Err(format!(
                    "lost page: {name} for service {service} by {deadline}"
                ));
            }
        }
    }
    check_only_alerts_of_ongoing_incident_still_fire(&received)
}

impl ReceivedNotification {
    fn has_firing_alert(&self, name: &str, service: usize) -> bool {
        self.alerts.contains(&(name.to_owned(), service, true))
    }
}

/// Returns the time by which an incident must have been notified, or `None` if no region could
/// observe it for long enough.
fn incident_notification_deadline(world: &World, incident: &Incident) -> Option<i64> {
    let is_visible = |evaluator: usize, at: i64| {
        let is_readable = |region| {
            world
                .delay_until_cross_region_request_fails(evaluator, region, at)
                .is_none()
        };
        incident.time.contains(&at)
            && world.is_region_up(evaluator, at)
            && world.newest_delivered_sample_time_in_region(incident.region, at) == at
            && if world.is_partial {
                is_readable(incident.region)
            } else {
                (0..3).all(is_readable)
            }
    };

    let step = 5 * SECOND as usize;
    let mut starts = incident.time.clone().step_by(step);
    let start = starts.find(|start| {
        EVALUATORS.iter().any(|evaluator| {
            (*start..start + TIME_TO_PAGE)
                .step_by(step)
                .all(|at| is_visible(*evaluator, at))
        })
    });
    start.map(|start| start + TIME_TO_PAGE)
}

/// Checks that no active alert is resolved, and that no group is resolved while it has an active
/// alert that the sender could have observed.
fn check_no_active_alert_was_resolved(
    world: &World,
    notification: &ReceivedNotification,
    earlier: &[ReceivedNotification],
) -> Result<(), String> {
    let is_live = |service: usize| world.incidents[service].time.contains(&notification.at);
    let mut resolved: Vec<_> = notification
        .alerts
        .iter()
        .filter(|(.., is_firing)| !is_firing)
        .collect();
    if notification.reason == NotifyReason::AllResolved {
        let could_know = |previous: &&ReceivedNotification| {
            previous.sender == notification.sender || previous.at < notification.polled_at
        };
        resolved.extend(
            earlier
                .iter()
                .filter(|previous| previous.group == notification.group)
                .filter(could_know)
                .flat_map(|previous| &previous.alerts),
        );
    }

    match resolved
        .into_iter()
        .find(|(_, service, _)| is_live(*service))
    {
        Some(alert) => Err(format!(
            "false resolution of {alert:?} at {}",
            notification.at
        )),
        None => Ok(()),
    }
}

/// Checks that outdated alert state never triggers a notification: one with firing alerts must
/// concern a simulated incident that is recent or was never notified.
fn check_no_notification_for_long_ended_incident(
    world: &World,
    notification: &ReceivedNotification,
    earlier: &[ReceivedNotification],
) -> Result<(), String> {
    let is_justified = |(name, service, is_firing): &(String, usize, bool)| {
        // The alert that queries a recording rule's output may fire longer, because queries keep
        // finding the last recorded sample for the lookback delta.
        let lookback = if name == "Recorded" { 5 * MINUTE } else { 0 };
        let is_recent =
            notification.at < world.incidents[*service].time.end + TIME_TO_PAGE + lookback;
        *is_firing
            && (is_recent
                || !earlier
                    .iter()
                    .any(|previous| previous.has_firing_alert(name, *service)))
    };
    let is_page = !matches!(
        notification.reason,
        NotifyReason::SomeResolved | NotifyReason::AllResolved
    );
    if is_page && !notification.alerts.iter().any(is_justified) {
        return Err(format!(
            "notification from stale state at {}: {:?}",
            notification.at, notification.alerts
        ));
    }
    Ok(())
}

/// Checks that, long after the last simulated fault, the only alert groups still firing are those
/// of the one incident that never ends.
fn check_only_alerts_of_ongoing_incident_still_fire(
    received: &[ReceivedNotification],
) -> Result<(), String> {
    let last: BTreeMap<&str, &ReceivedNotification> = received
        .iter()
        .map(|notification| (notification.group.as_str(), notification))
        .collect();
    let open: Vec<&ReceivedNotification> = last
        .into_values()
        .filter(|notification| notification.reason != NotifyReason::AllResolved)
        .collect();
    let is_expected = |notification: &&ReceivedNotification| {
        notification.at > END - 6 * MINUTE
            && notification
                .alerts
                .iter()
                .all(|(_, service, is_firing)| *is_firing == (*service == 0))
    };
    if open.len() == ALERT_NAMES.len() && open.iter().all(is_expected) {
        Ok(())
    } else {
        Err(format!("groups still firing at the end: {open:?}"))
    }
}
