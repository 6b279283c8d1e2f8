//! Sends a test notification to a receiver. It bypasses routes and silences, and leaves no state.

use std::sync::Arc;

use futures::future::join_all;
use model::{Failure, Labels};
use tokio_util::sync::CancellationToken;

use super::Alerting;
use crate::alert::{Alert, Expiry};
use crate::config::Integration;
use crate::deliver::DeliveryJob;
use crate::state::{LogKey, Notification, NotifyReason};

const TIMEOUT_MS: i64 = 5000;
const ALERT_DURATION_MS: i64 = 300_000;

fn test_alert(owner: Option<String>, now: i64) -> Result<Alert, Failure> {
    let labels = |pairs: &[(&str, &str)]| {
        Labels::from_pairs(pairs.iter().copied()).map_err(|it| Failure::internal(it.to_string()))
    };
    Ok(Alert {
        labels: labels(&[("alertname", "TestNotification")])?,
        annotations: labels(&[(
            "summary",
            "This is a test of the receiver. Nothing is wrong.",
        )])?,
        starts_at: now,
        ends_at: now + ALERT_DURATION_MS,
        updated_at: now,
        timeout: false,
        generator_url: String::new(),
        expiry: Expiry::default(),
        owner,
        evidence: None,
    })
}

impl Alerting {
    /// Notifies each integration of the receiver `name` about a test alert. Returns the name of each,
    /// and its error if it failed. A tenant can test only the receivers of its own configuration.
    pub async fn send_test_notification(
        &self,
        name: &str,
    ) -> Result<Vec<(String, Option<String>)>, Failure> {
        let receiver =
            self.with_tenant_visible_config(|config| config.receivers.get(name).cloned());
        let receiver =
            receiver.ok_or_else(|| Failure::invalid(format!("there is no receiver {name:?}")))?;
        let loaded = Arc::clone(&self.shared.loaded.lock());
        let tenant = (self.tenant.as_ref()).and_then(|it| loaded.config.tenants.configs.get(it));

        let delivery = &self.shared.delivery;
        let now = delivery.clock.now_ms();
        let alert = test_alert(self.tenant.as_ref().map(ToString::to_string), now)?;
        let send = |integration: Integration| {
            let notification = Notification {
                // Services such as PagerDuty would merge tests with one key into one incident.
                key: LogKey {
                    group: format!("test/{now}"),
                    receiver: name.to_owned(),
                    integration: integration.name.clone(),
                },
                group: (String::new(), alert.labels.clone()),
                route_labels: Default::default(),
                reason: NotifyReason::First,
                alerts: vec![alert.clone()],
                now,
                since: now,
                deadline: now + TIMEOUT_MS,
                previous_message_id: String::new(),
                only_recipients: Vec::new(),
                is_owed_end: false,
            };
            let templates = tenant.map_or(&loaded.templates, |tenant| &tenant.templates);
            async move {
                let job = DeliveryJob {
                    notification: &notification,
                    receiver: name,
                    integration: &integration,
                    templates,
                    tenant,
                    deadline: notification.deadline,
                    at_most_once: true,
                    lease_lost: &CancellationToken::new(),
                };
                let error = delivery.deliver_with_retries(&job).await.error;
                tracing::info!(
                    receiver = name,
                    integration = integration.name,
                    error,
                    "tested a receiver"
                );
                (integration.name, error)
            }
        };
        Ok(join_all(Vec::from_iter(
            receiver.integrations.iter().cloned().map(send),
        ))
        .await)
    }
}
