//! Sends one notification to its receiver, or to a fallback if the receiver is unreachable, and
//! records the outcome.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use crate::config::{FALLBACK_TIMEOUT_MS, Integration};
use crate::deliver::{DeliveryJob, DeliveryOutcome};
use crate::dispatch::{ActiveConfig, DispatcherShared};
use crate::metrics::IntegrationLabel;
use crate::state::{Delivery, Notification};

/// The delivery to fallback receivers for each flush of an alert group, keyed by group, receiver
/// and flush time, so that it runs once for all integrations of a receiver.
#[derive(Default)]
pub(crate) struct Fallbacks(Mutex<BTreeMap<(String, String, i64), FallbackEntry>>);

/// The state of one fallback delivery: when the entry expires (in ms), and a cell for whether the
/// delivery succeeded.
type FallbackEntry = (i64, Arc<OnceCell<bool>>);

impl Fallbacks {
    fn get_or_create_fallback_result_cell(
        &self,
        notification: &Notification,
    ) -> Arc<OnceCell<bool>> {
        let Notification {
            key, now, deadline, ..
        } = notification;
        let mut entries = self.0.lock();
        entries.retain(|_, (expires_at, _)| *expires_at > *now);
        let entry = entries.entry((key.group.clone(), key.receiver.clone(), *now));
        Arc::clone(&entry.or_insert_with(|| (*deadline, Arc::default())).1)
    }
}

/// Delivers a notification, using fallback receivers if that fails, and records the outcome.
/// `is_persisted` is whether the record that the notification is about to be sent is durable.
pub(crate) async fn send_notification(
    shared: &Arc<DispatcherShared>,
    loaded: &ActiveConfig,
    notification: &Notification,
    is_persisted: bool,
    lease_lost: &CancellationToken,
) {
    let receiver_name = &notification.key.receiver;
    let route = &notification.group.0;
    let crate::Config {
        extras, receivers, ..
    } = loaded.config.config_for_route(route);
    let at_most_once = extras.no_duplicate.contains(receiver_name);
    let integrations = receivers
        .get(receiver_name)
        .map(|receiver| receiver.integrations.as_slice());
    let integration = integrations
        .unwrap_or_default()
        .iter()
        .find(|i| i.name == notification.key.integration);

    let fallback_receivers = extras
        .fallback
        .get(receiver_name)
        .map_or(&[][..], Vec::as_slice);
    let deadline = match fallback_receivers {
        [] => notification.deadline,
        _ => notification
            .deadline
            .min(notification.now + extras.fallback_after),
    };

    let outcome = match integration {
        _ if at_most_once && !is_persisted => DeliveryOutcome {
            error: Some(
                "failed to persist the notification intent, and the notification must not be sent twice"
                    .into(),
            ),
            ..DeliveryOutcome::default()
        },
        Some(integration) => {
            let job = DeliveryJob {
                notification,
                receiver: receiver_name,
                integration,
                templates: loaded.templates_for_route(route),
                tenant: loaded.config.tenants.tenant_config_for_route(route),
                deadline,
                at_most_once,
                lease_lost,
            };
            deliver_notification_and_update_metrics(shared, &job).await
        }
        None => DeliveryOutcome {
            error: Some("the receiver no longer exists".into()),
            ..DeliveryOutcome::default()
        },
    };
    if outcome.is_abandoned {
        // The delivery was abandoned, so record no outcome. The notification was persisted as in
        // flight before sending, so the next holder of the alerting lease knows that it may have
        // been sent.
        return;
    }

    let mut delivered = outcome.is_delivered();
    record_delivery_outcome(
        shared,
        notification,
        receiver_name,
        "",
        &outcome,
        lease_lost,
    )
    .await;
    if !delivered && !fallback_receivers.is_empty() {
        let send_fallback = || {
            send_to_fallback_receivers(shared, loaded, notification, fallback_receivers, lease_lost)
        };
        delivered = *shared
            .fallbacks
            .get_or_create_fallback_result_cell(notification)
            .get_or_init(send_fallback)
            .await;
    }

    // For a `no_duplicate` receiver, a notification that may have arrived counts as delivered.
    delivered |= at_most_once && outcome.may_have_arrived;
    {
        let mut core = shared.core.lock().await;
        if lease_lost.is_cancelled() {
            return;
        }
        let has_update_failed = !delivered && !notification.previous_message_id.is_empty();
        if !outcome.message_id.is_empty() || has_update_failed {
            // If the message posted by an earlier notification could not be updated, its stored ID
            // is cleared, so the next notification posts a new message.
            core.state
                .record_notification_message_id(notification, &outcome.message_id);
        }
        if delivered {
            core.state
                .record_delivery_time(notification, shared.clock.now_ms());
        }
        core.state.finish_notification(notification, delivered);
    }

    tokio::select! {
        // If persisting times out, the delivery outcome is persisted with the next change of the
        // alerting state.
        _ = shared.persist_with_timeout() => {}
        // During shutdown, `DispatcherShared::shutdown` persists the last changes.
        () = shared.delivery.stop.cancelled() => {}
    }
}

/// Sends the notification to the first reachable fallback receiver. Returns whether one accepted
/// it.
async fn send_to_fallback_receivers(
    shared: &DispatcherShared,
    loaded: &ActiveConfig,
    notification: &Notification,
    fallback_receivers: &[String],
    lease_lost: &CancellationToken,
) -> bool {
    for name in fallback_receivers {
        let Some(receiver) = loaded.config.receivers.get(name) else {
            continue;
        };
        let deadline = shared.clock.now_ms() + FALLBACK_TIMEOUT_MS;
        let send_to_integration = |integration: &Integration| {
            let integration = integration.clone();
            async move {
                let job = DeliveryJob {
                    notification,
                    receiver: name,
                    integration: &integration,
                    templates: &loaded.templates,
                    tenant: None,
                    deadline,
                    at_most_once: loaded.config.extras.no_duplicate.contains(name),
                    lease_lost,
                };
                let outcome = deliver_notification_and_update_metrics(shared, &job).await;
                record_delivery_outcome(
                    shared,
                    notification,
                    name,
                    &integration.name,
                    &outcome,
                    lease_lost,
                )
                .await;
                outcome.is_delivered()
            }
        };

        let delivered =
            futures::future::join_all(receiver.integrations.iter().map(send_to_integration)).await;
        if delivered.contains(&true) {
            shared.metrics.fallback_deliveries.inc();
            return true;
        }
    }
    false
}

/// Delivers a notification and updates the notification metrics.
async fn deliver_notification_and_update_metrics(
    shared: &DispatcherShared,
    job: &DeliveryJob<'_>,
) -> DeliveryOutcome {
    let started = shared.clock.monotonic_time();
    let outcome = shared.delivery.deliver_with_retries(job).await;

    let label = IntegrationLabel::new(job.integration);
    shared.metrics.notifications.get_or_create(&label).inc();
    shared
        .metrics
        .requests
        .get_or_create(&label)
        .inc_by(u64::from(outcome.attempts));
    shared.metrics.latency.get_or_create(&label).observe(
        shared
            .clock
            .monotonic_time()
            .saturating_sub(started)
            .as_secs_f64(),
    );

    if outcome.error.is_some() {
        match job.tenant {
            None => shared.metrics.failed.get_or_create(&label).inc(),
            // Failures of a tenant's receivers are counted separately, because the main failure
            // counter pages the cluster's operator.
            Some(tenant_config) => {
                let labels = [
                    ("tenant", tenant_config.tenant.to_string()),
                    ("integration", label.integration),
                ];
                shared.metrics.tenant_failures.get_or_create(&labels).inc()
            }
        };
    }
    outcome
}

/// Logs the outcome of a delivery and adds it to the list of recent deliveries.
/// `fallback_integration` is the integration of the fallback receiver, or empty for the original
/// receiver.
async fn record_delivery_outcome(
    shared: &DispatcherShared,
    notification: &Notification,
    receiver: &str,
    fallback_integration: &str,
    outcome: &DeliveryOutcome,
    lease_lost: &CancellationToken,
) {
    let mut key = notification.key.clone();
    let mut instead_of = String::new();
    if !fallback_integration.is_empty() {
        fallback_integration.clone_into(&mut key.integration);
        instead_of = std::mem::replace(&mut key.receiver, receiver.to_owned());
    }

    let integration = &key.integration;
    let group = &key.group;
    let alerts = notification.alerts.len();
    let loaded = Arc::clone(&shared.loaded.lock());
    let tenant = loaded
        .config
        .tenants
        .tenant_config_for_route(&notification.group.0)
        .map(|config| config.tenant.as_str());
    match &outcome.error {
        None => {
            tracing::debug!(tenant, %receiver, %integration, %group, alerts, attempts = outcome.attempts, "notification delivered")
        }
        Some(error) if outcome.is_accepted => {
            tracing::warn!(tenant, %receiver, %integration, %group, alerts, %error, "a notification was accepted with an error; it is not sent again");
        }
        Some(error) => {
            tracing::error!(tenant, %receiver, %integration, %group, alerts, %error, "failed to deliver a notification");
        }
    }

    let resolved = notification
        .alerts
        .iter()
        .filter(|alert| alert.is_resolved(notification.now))
        .count();
    let mut tenants = BTreeMap::<String, [usize; 2]>::new();
    for alert in notification
        .alerts
        .iter()
        .filter(|_| loaded.config.tenants.is_enabled)
    {
        let counts = tenants
            .entry(loaded.config.tenants.owning_tenant(alert).to_owned())
            .or_default();
        counts[usize::from(alert.is_resolved(notification.now))] += 1;
    }

    let delivery = Delivery {
        tenants,
        at: shared.clock.now_ms(),
        reason: notification.reason,
        firing: notification.alerts.len() - resolved,
        resolved,
        attempts: outcome.attempts,
        error: outcome.error.clone().unwrap_or_default(),
        labels: notification.group.1.clone(),
        key,
        instead_of,
    };

    let mut core = shared.core.lock().await;
    if !lease_lost.is_cancelled() {
        core.state.record_delivery(delivery);
    }
}
