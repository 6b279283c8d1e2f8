//! The alerting workload: simulated incidents begin and end each time the test checks its progress.
//! Each must be notified once as firing and once as resolved, and never as resolved while it lasts.
//!
//! The incidents alternate between a rule file and a tenant's stored rule group. Both alert on the
//! output of a recording rule.
//!
//! All incidents carry the label `tenant="shop"`, but each must reach only its owner. That tenant
//! has its own Alertmanager configuration, with one receiver that always fails.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;

use super::Workload;
use super::slo;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request, json_array_items};
use crate::production::config::Config;
use crate::production::wait::now_ms;
use crate::receivers::{Received, Receivers};
use crate::remote_write::Series;
use crate::tls::User;

const PATH: &str = "/pager";
const SHOP_PATH: &str = "/shop";
const BROKEN_PATH: &str = "/broken";
/// The name of the tenant's alert that is routed to the failing receiver at `BROKEN_PATH`.
const UNDELIVERABLE: &str = "Undeliverable";
/// The number of progress checks for which a simulated incident keeps firing, so that some
/// incidents span each injected fault.
const OPEN_INCIDENTS: usize = 3;

pub(super) struct Alerting {
    receivers: Receivers,
    /// For each incident, the time at which it ended.
    ended_ms: Vec<Option<i64>>,
}

fn incident_alerting_rule_group() -> Value {
    json!({"name": "incidents", "interval": "3s", "rules": [
        {"record": "incident:active", "expr": "last_over_time(incident_active[1h]) == 1"},
        {"alert": "Incident", "expr": "incident:active", "for": "1s"},
    ]})
}

fn write_sample_of_incident_active_metric(api: &Api, incident: usize, value: f64) -> Result<()> {
    let series = Series::from_labels(&[
        ("__name__", "incident_active"),
        ("instance", &incident.to_string()),
        ("job", "incidents"),
        ("tenant", "shop"),
    ]);
    let user = [User::Operator, User::Shop][incident % 2];
    api.with_user(user)
        .write_series(&[series.with_float(now_ms(), value)])
}

/// Returns the number of the incident that a notification is about, or else the name of its alert.
fn notified_incident_or_alert_name(notification: &Received) -> &str {
    let labels = &notification.body["commonLabels"];
    labels["instance"]
        .as_str()
        .or(labels["alertname"].as_str())
        .unwrap_or_default()
}

/// Returns the URL path of the receiver that must get the notifications about `subject`, an
/// incident number or alert name.
fn expected_webhook_path_for_incident(subject: &str) -> &'static str {
    subject
        .parse::<usize>()
        .map_or(PATH, |incident| [PATH, SHOP_PATH][incident % 2])
}

impl Alerting {
    /// Returns an Alertmanager configuration that sends alerts to the webhook at `path`, except
    /// that alerts named `other` go to `other_receiver`.
    fn alertmanager_config(&self, path: &str, other: &str, other_receiver: &str) -> Value {
        let webhook =
            |path: &str| json!([{"url": format!("http://{}{path}", self.receivers.address)}]);
        json!({
            "route": {
                "receiver": "pager",
                "group_by": ["..."],
                "group_wait": "0s",
                "group_interval": "1s",
                "repeat_interval": "1d",
                "routes": [
                    {"matchers": [format!("alertname={other}")], "receiver": other_receiver, "group_interval": "10s"},
                ],
            },
            "receivers": [
                {"name": "pager", "webhook_configs": webhook(path)},
                {"name": "broken", "webhook_configs": webhook(BROKEN_PATH)},
                {"name": "none"},
            ],
        })
    }

    /// Returns the notifications of both the operator and the tenant.
    fn received_notifications(&self) -> Vec<Received> {
        [PATH, SHOP_PATH]
            .map(|path| self.receivers.notifications_at(path))
            .concat()
    }

    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            receivers: Receivers::start()?,
            ended_ms: Vec::new(),
        })
    }

    fn wait_for_notification(&self, wanted: &str, status: &str) -> Result<()> {
        eventually("the receiver is notified", || {
            let received = self.received_notifications();
            let is_received = received.iter().any(|notification| {
                notified_incident_or_alert_name(notification) == wanted
                    && notification.body["status"] == status
            });
            ensure!(is_received, "I24 lost: incident {wanted} is {status}");
            Ok(())
        })
    }

    fn end_incident(&mut self, api: &Api, incident: usize) -> Result<()> {
        self.wait_for_notification(&incident.to_string(), "firing")?;
        self.ended_ms[incident] = Some(now_ms());
        write_sample_of_incident_active_metric(api, incident, 0.0)
    }
}

impl Workload for Alerting {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        let rules = config.write_file(
            "rules.yml",
            &json!({"groups": [incident_alerting_rule_group()]}),
        )?;
        // Ignore `IsobarQuorumLost`, which a node correctly sends when a busy machine stalls it.
        let routing = self.alertmanager_config(PATH, "IsobarQuorumLost", "none");
        let routing = config.write_file("alertmanager.yml", &routing)?;
        let tenancy =
            json!({"overrides": {"shop": {"allowed_receiver_networks": ["127.0.0.0/8"]}}});
        config.merge_config_fragment(
            json!({"rule_files": [rules], "isobar": {"alertmanager_file": routing, "tenancy": tenancy}}),
        );
        Ok(())
    }

    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        let group = incident_alerting_rule_group().to_string().into_bytes();
        let request = Request::post(
            "/prometheus/config/v1/rules/production",
            "application/yaml",
            group,
        );
        let shop = Api::for_node(cluster, 0).with_user(User::Shop);
        let routing = self
            .alertmanager_config(SHOP_PATH, UNDELIVERABLE, "broken")
            .to_string();
        let document = json!({"alertmanager_config": routing})
            .to_string()
            .into_bytes();
        shop.send_expecting_success(&Request::post(
            "/api/v1/alerts",
            "application/yaml",
            document,
        ))?;
        shop.send_expecting_success(&request)?;

        self.receivers.set_status(BROKEN_PATH, 400);
        // The configuration is confirmed, so the very next alert must follow it.
        let alerts =
            json!([{"labels": {"alertname": UNDELIVERABLE}, "endsAt": "2100-01-01T00:00:00Z"}]);
        let request = Request::post(
            "/api/v2/alerts",
            "application/json",
            alerts.to_string().into_bytes(),
        );
        shop.send_expecting_success(&request).map(drop)
    }

    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        let visible: Value = serde_json::from_str(
            &api.with_user(User::Shop)
                .send_expecting_success(&Request::get("/api/v2/alerts"))?,
        )?;
        for incident in json_array_items(&visible)
            .iter()
            .filter_map(|alert| alert["labels"]["instance"].as_str())
        {
            ensure!(
                expected_webhook_path_for_incident(incident) == SHOP_PATH,
                "I29 the tenant sees the operator's incident {incident}"
            );
        }

        let next = self.ended_ms.len();
        self.ended_ms.push(None);
        write_sample_of_incident_active_metric(api, next, 1.0)?;

        if let Some(oldest) = next.checked_sub(OPEN_INCIDENTS) {
            self.end_incident(api, oldest)?;
        }
        if let Some(ended) = next.checked_sub(OPEN_INCIDENTS + 1) {
            self.wait_for_notification(&ended.to_string(), "resolved")?;
        }
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, _api: &Api, _as_of_ms: i64) -> Result<()> {
        let received = self.received_notifications();
        if let Some(stray) = received.iter().find(|notification| {
            notification.path
                != expected_webhook_path_for_incident(notified_incident_or_alert_name(notification))
        }) {
            anyhow::bail!(
                "I29 sent to {}, which is not the receiver of its owner: {}",
                stray.path,
                stray.body
            );
        }
        check_no_false_or_duplicate_notifications(&received, &self.ended_ms)
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        let count = self.ended_ms.len();
        for incident in count.saturating_sub(OPEN_INCIDENTS)..count {
            self.end_incident(api, incident)?;
        }
        for incident in 0..count {
            self.wait_for_notification(&incident.to_string(), "resolved")?;
        }
        self.wait_for_notification(slo::ALERT, "firing")?;
        self.wait_for_notification(slo::ABSENT_ALERT, "firing")?;
        eventually("the tenant's failing receiver is tried", || {
            ensure!(!self.receivers.notifications_at(BROKEN_PATH).is_empty());
            Ok(())
        })?;
        Ok(format!(
            "alerting: {count} incidents and two SLO pages in {} notifications",
            self.received_notifications().len()
        ))
    }
}

fn check_no_false_or_duplicate_notifications(
    received: &[Received],
    ended_ms: &[Option<i64>],
) -> Result<()> {
    let mut deliveries = BTreeMap::<_, Vec<_>>::new();
    for notification in received {
        let Received {
            body,
            received_ms: at,
            headers,
            ..
        } = notification;
        let ended_ms = match notified_incident_or_alert_name(notification) {
            slo::ALERT => None,
            slo::ABSENT_ALERT if body["commonLabels"]["sloth_service"] == slo::ABSENT_SERVICE => {
                None
            }
            other => {
                let incident = other
                    .parse::<usize>()
                    .ok()
                    .and_then(|number| ended_ms.get(number));
                *incident.with_context(|| format!("I23 false page: {body}"))?
            }
        };
        let is_resolved = body["status"] == "resolved";
        ensure!(
            !is_resolved || ended_ms.is_some_and(|end| end <= *at),
            "I23 resolved during the incident, at {at}: {body}"
        );

        // A notification that is in flight when its node fails is sent again with the same
        // idempotency key, so allow one such duplicate.
        let keys = deliveries
            .entry((notified_incident_or_alert_name(notification), is_resolved))
            .or_default();
        keys.push(
            headers
                .get("idempotency-key")
                .context("no idempotency key")?,
        );
        ensure!(
            keys.len() <= 2 && keys.first() == keys.last(),
            "I24 duplicate at {at}, with the keys {keys:?}: {body}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn false_duplicate_and_premature_notifications_are_detected() {
        let notification = |incident: &str, status: &str, key: &str, at| Received {
            body: json!({"status": status, "commonLabels": {"instance": incident}}),
            headers: [("idempotency-key".to_owned(), key.to_owned())].into(),
            received_ms: at,
            ..Received::default()
        };
        let passes = |second| {
            check_no_false_or_duplicate_notifications(
                &[notification("0", "firing", "a", 1), second],
                &[Some(10), None],
            )
            .is_ok()
        };

        assert!(passes(notification("0", "resolved", "b", 11)));
        assert!(passes(notification("0", "firing", "a", 2)));
        assert!(!passes(notification("0", "firing", "b", 2)));
        assert!(!passes(notification("0", "resolved", "b", 9)));
        assert!(!passes(notification("1", "resolved", "b", 11)));
        assert!(!passes(notification("2", "firing", "b", 11)));
    }
}
