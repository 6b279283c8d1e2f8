//! What the receiver must and must not have got.

use std::collections::BTreeMap;

use alert::NotifyReason;

use super::world::{END, EVALUATORS, Fault, Incident, MINUTE, Received, SECOND, World};

const ALERT_NAMES: [&str; 3] = ["Summed", "ByRegion", "Recorded"];
/// From the beginning of an incident to its page: a scrape, `for`, slow evaluations, the group's timers and the standby's wait.
const TIME_TO_PAGE: i64 = 4 * MINUTE;

/// How often the situations that the invariants are about have occurred.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pages_due: u32,
    pages_by_standby: u32,
    resolutions: u32,
    /// Live incidents in a region that was cut off, slow, stopped, and lagging after its return.
    hidden_incidents: [u32; 4],
}

impl Tally {
    pub(super) fn has_all_situations(&self) -> bool {
        self.pages_due > 20
            && self.pages_by_standby > 5
            && self.resolutions > 50
            && self.hidden_incidents.iter().all(|count| *count > 2)
    }

    fn count_hidden_incidents(&mut self, world: &World) {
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

pub(super) fn check(world: &World, tally: &mut Tally) -> Result<(), String> {
    let received = world.received.lock();
    tally.count_hidden_incidents(world);
    for (position, notification) in received.iter().enumerate() {
        check_resolutions(world, notification, &received[..position])?;
        check_pages(world, notification, &received[..position])?;
        tally.pages_by_standby +=
            u32::from(notification.sender == 1 && notification.reason == NotifyReason::First);
        tally.resolutions += u32::from(notification.reason == NotifyReason::AllResolved);
    }

    for (service, incident) in world.incidents.iter().enumerate() {
        let Some(deadline) = page_deadline(world, incident) else { continue };
        tally.pages_due += 1;
        for name in ALERT_NAMES {
            if !received.iter().any(|one| one.at <= deadline && one.fires(name, service)) {
                return Err(format!("lost page: {name} for service {service} by {deadline}"));
            }
        }
    }
    check_final_state(&received)
}

impl Received {
    fn fires(&self, name: &str, service: usize) -> bool {
        self.alerts.contains(&(name.to_owned(), service, true))
    }
}

/// By when an incident must be paged, if a region could see it for long enough.
fn page_deadline(world: &World, incident: &Incident) -> Option<i64> {
    let is_visible = |evaluator: usize, at: i64| {
        let is_readable = |region| world.failure(evaluator, region, at).is_none();
        incident.time.contains(&at)
            && world.is_up(evaluator, at)
            && world.delivered_until(incident.region, at) == at
            && if world.is_partial { is_readable(incident.region) } else { (0..3).all(is_readable) }
    };
    let step = 5 * SECOND as usize;
    let mut starts = incident.time.clone().step_by(step);
    let start = starts.find(|start| {
        EVALUATORS.iter().any(|evaluator| {
            (*start..start + TIME_TO_PAGE).step_by(step).all(|at| is_visible(*evaluator, at))
        })
    });
    start.map(|start| start + TIME_TO_PAGE)
}

/// No false resolution: neither of an alert, nor of a group that has a live alert which the sender could know of.
fn check_resolutions(world: &World, notification: &Received, earlier: &[Received]) -> Result<(), String> {
    let is_live = |service: usize| world.incidents[service].time.contains(&notification.at);
    let mut resolved: Vec<_> = notification.alerts.iter().filter(|(.., is_firing)| !is_firing).collect();
    if notification.reason == NotifyReason::AllResolved {
        let could_know =
            |one: &&Received| one.sender == notification.sender || one.at < notification.polled_at;
        resolved.extend(
            earlier
                .iter()
                .filter(|one| one.group == notification.group)
                .filter(could_know)
                .flat_map(|one| &one.alerts),
        );
    }
    match resolved.into_iter().find(|(_, service, _)| is_live(*service)) {
        Some(alert) => Err(format!("false resolution of {alert:?} at {}", notification.at)),
        None => Ok(()),
    }
}

/// Old state never pages: a notification with firing alerts has a recent incident, or one that was never paged.
fn check_pages(world: &World, notification: &Received, earlier: &[Received]) -> Result<(), String> {
    let is_justified = |(name, service, is_firing): &(String, usize, bool)| {
        // A recorded sample is current for as long as queries look back.
        let lookback = if name == "Recorded" { 5 * MINUTE } else { 0 };
        let is_recent = notification.at < world.incidents[*service].time.end + TIME_TO_PAGE + lookback;
        *is_firing && (is_recent || !earlier.iter().any(|one| one.fires(name, *service)))
    };
    let is_page = !matches!(notification.reason, NotifyReason::SomeResolved | NotifyReason::AllResolved);
    if is_page && !notification.alerts.iter().any(is_justified) {
        return Err(format!("page from old state at {}: {:?}", notification.at, notification.alerts));
    }
    Ok(())
}

/// Long after the last fault, exactly the groups of the incident that never ends are open.
fn check_final_state(received: &[Received]) -> Result<(), String> {
    let last: BTreeMap<&str, &Received> = received.iter().map(|one| (one.group.as_str(), one)).collect();
    let open: Vec<&Received> =
        last.into_values().filter(|one| one.reason != NotifyReason::AllResolved).collect();
    let is_right = |one: &&Received| {
        one.at > END - 6 * MINUTE
            && one.alerts.iter().all(|(_, service, is_firing)| *is_firing == (*service == 0))
    };
    if open.len() == ALERT_NAMES.len() && open.iter().all(is_right) {
        Ok(())
    } else {
        Err(format!("open in the end: {open:?}"))
    }
}
