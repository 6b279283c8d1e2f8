//! Sends a test notification to a receiver, or only renders one. Both bypass silences, and leave no
//! state.

use std::sync::Arc;

use futures::future::join_all;
use model::{Failure, Labels};
use tokio_util::sync::CancellationToken;

use super::Alerting;
use crate::alert::{Alert, Expiry};
use crate::deliver::DeliveryJob;
use crate::route::Route;
use crate::state::{LogKey, Notification, NotifyReason};

const TIMEOUT_MS: i64 = 5000;
const ALERT_DURATION_MS: i64 = 300_000;

/// What becomes of a test notification.
#[derive(Clone, Copy)]
enum Action<'a> {
    Send,
    /// It is only rendered, as a notification of this route.
    Render(&'a Route),
}

impl Alerting {
    /// Notifies each integration of the receiver `name` about a test alert. Returns the name of each,
    /// and its error if it failed. A tenant can test only the receivers of its own configuration.
    pub async fn send_test_notification(
        &self,
        name: &str,
    ) -> Result<Vec<(String, Option<String>)>, Failure> {
        let labels = Labels::empty().with_label("alertname", "TestNotification");
        let summary = "This is a test of the receiver. Nothing is wrong.";
        let annotations = Labels::empty().with_label("summary", summary);
        self.test_receiver(name, (labels, annotations), Action::Send)
            .await
    }

    /// Like [`Alerting::send_test_notification`], but only renders the messages that `route` would
    /// send for an alert.
    pub async fn render_test_notification(
        &self,
        route: &Route,
        labels: Labels,
        annotations: Labels,
    ) -> Result<Vec<(String, Option<String>)>, Failure> {
        self.test_receiver(
            &route.receiver,
            (labels, annotations),
            Action::Render(route),
        )
        .await
    }

    async fn test_receiver(
        &self,
        name: &str,
        (labels, annotations): (Labels, Labels),
        action: Action<'_>,
    ) -> Result<Vec<(String, Option<String>)>, Failure> {
        let receiver =
            self.with_tenant_visible_config(|config| config.receivers.get(name).cloned());
        let receiver =
            receiver.ok_or_else(|| Failure::invalid(format!("there is no receiver {name:?}")))?;
        let loaded = Arc::clone(&self.shared.loaded.lock());
        let tenant = (self.tenant.as_ref()).and_then(|it| loaded.config.tenants.configs.get(it));
        let templates = tenant.map_or(&loaded.templates, |tenant| &tenant.templates);

        let delivery = &self.shared.delivery;
        let now = delivery.clock.now_ms();
        let (group_labels, route_labels) = match action {
            Action::Send => (labels.clone(), Default::default()),
            Action::Render(route) => (route.group_labels_for_alert(&labels), route.labels.clone()),
        };
        let alert = Alert {
            labels,
            annotations,
            starts_at: now,
            ends_at: now + ALERT_DURATION_MS,
            updated_at: now,
            timeout: false,
            generator_url: String::new(),
            expiry: Expiry::default(),
            owner: self.tenant.as_ref().map(ToString::to_string),
            evidence: None,
            is_from_rule: false,
        };
        let outcomes = receiver.integrations.iter().map(|integration| {
            let notification = Notification {
                // Services such as PagerDuty would merge tests with one key into one incident.
                key: LogKey {
                    group: format!("test/{now}"),
                    receiver: name.to_owned(),
                    integration: integration.name.clone(),
                },
                key_region: String::new(),
                group: (String::new(), group_labels.clone()),
                route_labels: route_labels.clone(),
                reason: NotifyReason::First,
                alerts: vec![alert.clone()],
                now,
                since: now,
                deadline: now + TIMEOUT_MS,
                previous_message_id: String::new(),
                only_recipients: Vec::new(),
                is_owed_end: false,
            };
            async move {
                let job = DeliveryJob {
                    notification: &notification,
                    receiver: name,
                    integration,
                    templates,
                    tenant,
                    deadline: notification.deadline,
                    at_most_once: true,
                    lease_lost: &CancellationToken::new(),
                };
                if let Action::Render(_) = action {
                    return (
                        integration.name.clone(),
                        delivery.find_render_error(&job).await,
                    );
                }
                let error = delivery.deliver_with_retries(&job).await.error;
                tracing::info!(
                    receiver = name,
                    integration = integration.name,
                    error,
                    "tested a receiver"
                );
                (integration.name.clone(), error)
            }
        });
        Ok(join_all(Vec::from_iter(outcomes)).await)
    }
}
