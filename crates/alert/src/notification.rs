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
use crate::state::{Delivery, LogKey, Notification, State};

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
    let extras = &loaded.config.config_for_route(route).extras;
    let at_most_once = loaded.config.is_no_duplicate(&notification.key);
    let integration = loaded.config.find_integration(&notification.key);

    // What only one integration or recipient still lacks is of no use to a fallback.
    let is_remainder = notification.is_owed_end || !notification.only_recipients.is_empty();
    let fallback_receivers = (extras.fallback.get(receiver_name))
        .filter(|_| !is_remainder)
        .map_or(&[][..], Vec::as_slice);
    let deadline = match fallback_receivers {
        [] => notification.deadline,
        _ => notification
            .deadline
            .min(notification.now + extras.fallback_after),
    };

    let outcome = match (integration, is_shared_with_cluster(shared, notification).await) {
        (_, Ok(true)) => {
            tracing::info!(group = notification.key.group, "the incident of a built-in alert stays open, because other alerts have fired with its key");
            let mut core = shared.core.lock().await;
            return core.state.finish_notification(notification, true);
        }
        (_, Err(error)) => DeliveryOutcome {
            error: Some(format!("failed to check whether other alerts share the incident: {error}")),
            ..DeliveryOutcome::default()
        },
        _ if at_most_once && !is_persisted => DeliveryOutcome {
            error: Some(
                "failed to persist the notification intent, and the notification must not be sent twice"
                    .into(),
            ),
            ..DeliveryOutcome::default()
        },
        (Some(integration), _) => {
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
        (None, _) => DeliveryOutcome {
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
    let key = &notification.key;
    record_delivery_outcome(
        shared,
        notification,
        key,
        &outcome,
        at_most_once,
        lease_lost,
    )
    .await;
    if !delivered && !fallback_receivers.is_empty() {
        let send_fallback = || {
            send_to_fallback_receivers(
                shared,
                loaded,
                notification,
                fallback_receivers,
                is_persisted,
                lease_lost,
            )
        };
        delivered = *shared
            .fallbacks
            .get_or_create_fallback_result_cell(notification)
            .get_or_init(send_fallback)
            .await;
    }

    // For a `no_duplicate` receiver, a notification that may have arrived counts as delivered.
    delivered |= at_most_once && outcome.may_have_arrived;
    if !notification.is_owed_end {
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
            core.state.record_delivery_details(
                notification,
                outcome.deferred,
                shared.clock.now_ms(),
            );
        }
        core.state.complete_notification(notification, delivered);
    }

    tokio::select! {
        // If persisting times out, the delivery outcome is persisted with the next change of the
        // alerting state.
        _ = shared.persist_with_timeout() => {}
        // During shutdown, `DispatcherShared::shutdown` persists the last changes.
        () = shared.delivery.stop.cancelled() => {}
    }
}

/// Whether this is the end of a built-in alert that was sent with the key of ordinary alerts, and
/// those have an incident with that key. Their own end then closes it.
async fn is_shared_with_cluster(
    shared: &DispatcherShared,
    notification: &Notification,
) -> Result<bool, String> {
    if shared.is_cluster_dispatcher || notification.key.is_built_in() {
        return Ok(false);
    }
    let records = shared.cluster_store.read_local_records().await?;
    let key = notification.key.clone();
    tokio::task::spawn_blocking(move || State::from_records(records).0.may_have_incident(&key))
        .await
        .map_err(|error| error.to_string())
}

/// Sends the notification to the first reachable fallback receiver. Returns whether one accepted
/// it. `can_persist` is whether the last attempt to persist the state succeeded.
async fn send_to_fallback_receivers(
    shared: &Arc<DispatcherShared>,
    loaded: &ActiveConfig,
    notification: &Notification,
    fallback_receivers: &[String],
    mut can_persist: bool,
    lease_lost: &CancellationToken,
) -> bool {
    for name in fallback_receivers {
        let Some(receiver) = loaded.config.receivers.get(name) else {
            continue;
        };
        let key_of = |integration: &Integration| LogKey {
            group: notification.key.group.clone(),
            receiver: name.clone(),
            integration: integration.name.clone(),
        };
        if !notification.is_end() {
            let mut core = shared.core.lock().await;
            if lease_lost.is_cancelled() {
                return false;
            }
            for integration in receiver.integrations.iter().filter(|it| it.send_resolved) {
                core.state.open_incident(&key_of(integration), notification);
            }
            drop(core);
            // The page matters more than its end, so it goes out even if this fails.
            can_persist = can_persist && shared.persist_with_timeout().await.is_ok();
        }

        let deadline = shared.clock.now_ms() + FALLBACK_TIMEOUT_MS;
        let at_most_once = loaded.config.extras.no_duplicate.contains(name);
        let send_to_integration = |integration: &Integration| {
            let (key, integration) = (key_of(integration), integration.clone());
            async move {
                let job = DeliveryJob {
                    notification,
                    receiver: name,
                    integration: &integration,
                    templates: &loaded.templates,
                    tenant: None,
                    deadline,
                    at_most_once,
                    lease_lost,
                };
                let outcome = deliver_notification_and_update_metrics(shared, &job).await;
                record_delivery_outcome(
                    shared,
                    notification,
                    &key,
                    &outcome,
                    at_most_once,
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

/// Logs the outcome of a delivery to the integration `key`, which may be that of a fallback, and
/// records it in the integration's incident and in the list of recent deliveries.
async fn record_delivery_outcome(
    shared: &DispatcherShared,
    notification: &Notification,
    key: &LogKey,
    outcome: &DeliveryOutcome,
    at_most_once: bool,
    lease_lost: &CancellationToken,
) {
    let LogKey {
        group,
        receiver,
        integration,
    } = key;
    let instead_of = Some(&notification.key.receiver).filter(|original| *original != receiver);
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
        Some(error) if !outcome.deferred.is_empty() => {
            tracing::warn!(tenant, %receiver, %integration, %group, alerts, %error, "some recipients have not got a notification yet");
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
        key: key.clone(),
        instead_of: instead_of.cloned().unwrap_or_default(),
    };

    let mut core = shared.core.lock().await;
    if !lease_lost.is_cancelled() {
        core.state.record_delivery(delivery);
        core.state
            .record_receipt(key, notification, &outcome.receipt(at_most_once));
    }
}
