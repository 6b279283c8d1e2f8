//! Models of what receives alerts: a pager that keeps incidents by their keys, and an external
//! Alertmanager at which alerts expire.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use alert::{HttpConfigYaml, Request, ServiceResponse, Transport, TransportFailure};
use model::Labels;
use model::seam::BoxFuture;
use parking_lot::Mutex;
use ruler::OutgoingAlert;
use serde_json::Value;

use super::cluster::now;
use super::note;

/// The periods in which each alert is open or firing. The last may end at `i64::MAX`.
pub(super) type Periods = BTreeMap<Labels, Vec<Range<i64>>>;

#[derive(Default)]
pub(super) struct Receivers {
    /// The firing alerts of each open incident.
    incidents: Mutex<BTreeMap<String, BTreeSet<Labels>>>,
    pub(super) pager: Mutex<Periods>,
    pub(super) external: Mutex<Periods>,
}

pub(super) fn format_alert(labels: &Labels) -> String {
    let values = ["alertname", "job", "instance", "role"].map(|name| labels.get(name));
    Vec::from_iter(values.into_iter().flatten()).join(" ")
}

/// Makes an alert open from now until `end`, or closes it if that has passed.
fn set_open_until(periods: &mut Periods, labels: &Labels, end: i64) {
    let periods = periods.entry(labels.clone()).or_default();
    match periods.last_mut().filter(|it| it.end > now()) {
        Some(period) => period.end = end.max(now()),
        None => periods.extend((end > now()).then_some(now()..end)),
    }
}

impl Receivers {
    pub(super) fn post_to_external_alertmanager(&self, alert: &OutgoingAlert) {
        // The validity is measured by the sender's clock, which may have been set back.
        let is_resolved = alert.ends_at <= alert.evaluated_at;
        let end = if is_resolved { now() } else { alert.ends_at };
        let external = &mut self.external.lock();
        // This stands in for the notifier, which asks the Alertmanager before it sends a renewal.
        let last = external.get(&alert.labels).and_then(|it| it.last());
        if !alert.is_renewal || last.is_some_and(|it| it.end > now()) {
            set_open_until(external, &alert.labels, end);
        }
    }

    fn notify_pager(&self, message: &Value) {
        let alerts = message["alerts"].as_array().unwrap().iter();
        let firing = alerts.filter(|it| it["status"] == "firing").map(|alert| {
            let labels = alert["labels"].as_object().unwrap().iter();
            Labels::from_pairs(labels.map(|(name, it)| (name.as_str(), it.as_str().unwrap())))
                .unwrap()
        });
        let firing = BTreeSet::from_iter(firing);
        let key = message["groupKey"].as_str().unwrap();
        let names = Vec::from_iter(firing.iter().map(format_alert));
        note(now(), format!("pager: the incident {key} has {names:?}"));

        let before = self.incidents.lock().insert(key.to_owned(), firing.clone());
        for labels in before.unwrap_or_default().union(&firing) {
            let end = if firing.contains(labels) {
                i64::MAX
            } else {
                now()
            };
            set_open_until(&mut self.pager.lock(), labels, end);
        }
    }
}

impl Transport for Receivers {
    fn send_request<'a>(
        &'a self,
        _: &'a HttpConfigYaml,
        request: &'a Request,
        _: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>> {
        self.notify_pager(&serde_json::from_str(&request.body).unwrap());
        Box::pin(std::future::ready(Ok(ServiceResponse {
            status: 200,
            ..ServiceResponse::default()
        })))
    }
}
