//! Simulated incidents that trigger an alert in two regions, and checks of the resulting
//! notifications. Partitioned regions may both notify, so duplicates are allowed.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use testkit::eventually;

use crate::production::client::Api;
use crate::production::wait::now_ms;
use crate::receivers::{Received, Receivers};
use crate::remote_write::Series;

pub(super) const ALERT: &str = "RegionIncident";
pub(super) const PATH: &str = "/global";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct Incident {
    region: usize,
    ended_ms: Option<i64>,
}

#[derive(Default)]
struct Shared {
    by_name: BTreeMap<&'static str, Incident>,
    /// The error that stopped the thread that writes the incidents' samples.
    failure: Option<String>,
}

/// The incidents of both regions. A thread writes their samples until this value is dropped.
pub(super) struct Incidents {
    shared: Arc<Mutex<Shared>>,
    receivers: Receivers,
}

impl Incidents {
    pub(super) fn new(regions: [Api; 2], receivers: Receivers) -> Self {
        let shared = Arc::<Mutex<Shared>>::default();
        let weak = Arc::downgrade(&shared);
        std::thread::spawn(move || {
            if let Err(error) = write_incident_samples_periodically(&regions, &weak)
                && let Some(shared) = weak.upgrade()
            {
                shared.lock().failure = Some(format!("{error:#}"));
            }
        });
        Self { shared, receivers }
    }

    pub(super) fn begin_incident(&self, name: &'static str, region: usize) {
        self.shared.lock().by_name.insert(
            name,
            Incident {
                region,
                ended_ms: None,
            },
        );
    }

    pub(super) fn end_incident(&self, name: &str) -> Result<()> {
        self.shared
            .lock()
            .by_name
            .get_mut(name)
            .context("unknown incident")?
            .ended_ms = Some(now_ms());
        Ok(())
    }

    pub(super) fn end_all_incidents(&self) -> Result<()> {
        self.ongoing_incident_names()
            .into_iter()
            .try_for_each(|name| self.end_incident(name))
    }

    /// Returns the sorted names of the incidents that have not ended.
    pub(super) fn ongoing_incident_names(&self) -> Vec<&'static str> {
        let shared = self.shared.lock();
        shared
            .by_name
            .iter()
            .filter(|(_, incident)| incident.ended_ms.is_none())
            .map(|(name, _)| *name)
            .collect()
    }

    /// Waits until `check_state` succeeds, but fails as soon as a wrong notification arrives.
    /// `state` describes the awaited state.
    pub(super) fn wait_for_condition_failing_on_wrong_notification(
        &self,
        state: &str,
        check_state: impl Fn() -> Result<()>,
    ) -> Result<()> {
        eventually(state, || {
            match self.ensure_no_wrong_notification_received() {
                Ok(()) => check_state().map(Ok),
                violation => Ok(violation),
            }
        })?
    }

    /// Waits until a firing notification has arrived for every incident.
    pub(super) fn wait_for_firing_notifications(&self) -> Result<()> {
        self.wait_for_notifications_with_status("firing", |_| true)
    }

    /// Waits until a resolved notification has arrived for every incident that has ended.
    pub(super) fn wait_for_resolved_notifications(&self) -> Result<()> {
        self.wait_for_notifications_with_status("resolved", |incident| incident.ended_ms.is_some())
    }

    fn wait_for_notifications_with_status(
        &self,
        status: &str,
        is_due: impl Fn(&Incident) -> bool,
    ) -> Result<()> {
        self.wait_for_condition_failing_on_wrong_notification("the receiver is notified", || {
            let received = self.receivers.notifications_at(PATH);
            for (name, _) in self
                .shared
                .lock()
                .by_name
                .iter()
                .filter(|(_, incident)| is_due(incident))
            {
                let is_received = received.iter().any(|notification| {
                    incident_name(notification) == *name && notification.body["status"] == status
                });
                ensure!(is_received, "I24 lost: incident {name} is {status}");
            }
            Ok(())
        })
    }

    pub(super) fn ensure_no_wrong_notification_received(&self) -> Result<()> {
        let received = self.receivers.notifications_at(PATH);
        let shared = self.shared.lock();
        ensure!(
            shared.failure.is_none(),
            "writing the incidents: {:?}",
            shared.failure
        );
        ensure_notifications_match_incidents(&received, &shared.by_name)
    }
}

fn write_incident_samples_periodically(
    regions: &[Api; 2],
    shared: &Weak<Mutex<Shared>>,
) -> Result<()> {
    while let Some(incidents) = shared.upgrade().map(|shared| shared.lock().by_name.clone()) {
        for (region, api) in regions.iter().enumerate() {
            let sample = |(name, incident): (&&str, &Incident)| {
                let series = Series::from_labels(&[
                    ("__name__", "region_incident"),
                    ("instance", name),
                    ("job", "regions"),
                ]);
                series.with_float(now_ms(), f64::from(incident.ended_ms.is_none()))
            };
            let series: Vec<Series> = incidents
                .iter()
                .filter(|(_, incident)| incident.region == region)
                .map(sample)
                .collect();
            if !series.is_empty() {
                api.write_series(&series)?;
            }
        }
        std::thread::park_timeout(SAMPLE_INTERVAL);
    }
    Ok(())
}

fn incident_name(notification: &Received) -> &str {
    notification.body["commonLabels"]["instance"]
        .as_str()
        .unwrap_or_default()
}

/// Fails on a notification for an unknown incident, a resolved notification during an incident, or
/// a firing notification after the resolved one. `received` must be in arrival order.
fn ensure_notifications_match_incidents(
    received: &[Received],
    incidents: &BTreeMap<&str, Incident>,
) -> Result<()> {
    let mut resolved = Vec::new();
    for notification in received {
        let Received {
            body,
            received_ms: at,
            ..
        } = notification;
        let name = incident_name(notification);
        let incident = incidents
            .get(name)
            .with_context(|| format!("I23 false page: {body}"))?;

        if body["status"] == "resolved" {
            ensure!(
                incident.ended_ms.is_some_and(|end| end <= *at),
                "I23 resolved during the incident, at {at}: {body}"
            );
            resolved.push(name);
        } else {
            ensure!(
                !resolved.contains(&name),
                "I23 paged for an incident that has ended, at {at}: {body}"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn false_resolutions_and_late_pages_are_detected() {
        let incidents = [(
            "a",
            Incident {
                region: 0,
                ended_ms: Some(10),
            },
        )]
        .into();
        let passes = |sequence: &[(&str, i64)]| {
            let notification = |&(status, at): &(&str, i64)| Received {
                body: json!({"status": status, "commonLabels": {"instance": "a"}}),
                received_ms: at,
                ..Received::default()
            };
            ensure_notifications_match_incidents(
                &sequence.iter().map(notification).collect::<Vec<_>>(),
                &incidents,
            )
            .is_ok()
        };

        assert!(passes(&[
            ("firing", 1),
            ("firing", 2),
            ("resolved", 11),
            ("resolved", 12)
        ]));
        assert!(!passes(&[("firing", 1), ("resolved", 9)]));
        assert!(!passes(&[("firing", 1), ("resolved", 11), ("firing", 12)]));
    }
}
