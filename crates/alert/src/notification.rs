//! One notification from decision to outcome: the receiver, its fallback if it is unreachable, and the journal entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use crate::config::{Integration, STAND_IN};
use crate::deliver::{DeliveryAttempt, DeliveryOutcome};
use crate::dispatch::{ActiveConfig, DispatcherShared};
use crate::metrics::IntegrationLabel;
use crate::state::{Delivery, Notification};

/// Whether somebody was told instead, by the flush (group, receiver, time): once for all integrations of a receiver.
#[derive(Default)]
pub(crate) struct Fallbacks(Mutex<BTreeMap<(String, String, i64), Stand>>);

/// Until when it matters, ms, and whether it succeeded.
type Stand = (i64, Arc<OnceCell<bool>>);

impl Fallbacks {
    fn of(&self, notification: &Notification) -> Arc<OnceCell<bool>> {
        let Notification { key, now, deadline, .. } = notification;
        let mut all = self.0.lock();
        all.retain(|_, (until, _)| *until > *now);
        let stand = all.entry((key.group.clone(), key.receiver.clone(), *now));
        Arc::clone(&stand.or_insert_with(|| (*deadline, Arc::default())).1)
    }
}

/// Has a notification delivered and writes down what became of it. `written` says whether it is safe that it is being sent.
pub(crate) async fn tell(
    shared: &Arc<DispatcherShared>,
    loaded: &ActiveConfig,
    notification: &Notification,
    written: bool,
    over: &CancellationToken,
) {
    let name = &notification.key.receiver;
    let route = &notification.group.0;
    let crate::Config { extras, receivers, .. } = loaded.config.of_route(route);
    let once = extras.no_duplicate.contains(name);
    let integrations = receivers.get(name).map(|receiver| receiver.integrations.as_slice());
    let integration =
        integrations.unwrap_or_default().iter().find(|i| i.name == notification.key.integration);
    let others = extras.fallback.get(name).map_or(&[][..], Vec::as_slice);
    let until = match others {
        [] => notification.deadline,
        _ => notification.deadline.min(notification.now + extras.fallback_after),
    };
    let outcome = match integration {
        _ if once && !written => DeliveryOutcome {
            error: Some(
                "failed to persist the notification intent, and the notification must not be sent twice"
                    .into(),
            ),
            ..DeliveryOutcome::default()
        },
        Some(integration) => {
            let errand = DeliveryAttempt {
                notification,
                receiver: name,
                integration,
                texts: loaded.templates(route),
                tenant: loaded.config.tenants.of_route(route),
                until,
                once,
                over,
            };
            deliver(shared, &errand).await
        }
        None => DeliveryOutcome {
            error: Some("the receiver no longer exists".into()),
            ..DeliveryOutcome::default()
        },
    };
    if outcome.abandoned {
        // Whoever does the alerting next finds that it may have been sent.
        return;
    }
    let mut delivered = outcome.is_delivered();
    note(shared, notification, name, "", &outcome, over).await;
    if !delivered && !others.is_empty() {
        let instead = || tell_others(shared, loaded, notification, others, over);
        delivered = *shared.stands.of(notification).get_or_init(instead).await;
    }
    // One that may have arrived counts as told where nobody is to be told twice.
    delivered |= once && outcome.unclear;
    {
        let mut core = shared.core.lock().await;
        if over.is_cancelled() {
            return;
        }
        let is_gone = !delivered && !notification.message.is_empty();
        if !outcome.message.is_empty() || is_gone {
            // The next one is a new message where this one could not be changed.
            core.state.name(notification, &outcome.message);
        }
        if delivered {
            core.state.delivered_at(notification, shared.clock.now_ms());
        }
        core.state.finish(notification, delivered);
    }
    tokio::select! {
        // When it cannot be written in time, the next change writes it too.
        _ = shared.saved() => {}
        // The last change of all is written by who stops it.
        () = shared.courier.stop.cancelled() => {}
    }
}

/// Tells the first receiver that can be reached; whether there was one.
async fn tell_others(
    shared: &DispatcherShared,
    loaded: &ActiveConfig,
    notification: &Notification,
    others: &[String],
    over: &CancellationToken,
) -> bool {
    for name in others {
        let Some(receiver) = loaded.config.receivers.get(name) else { continue };
        let until = shared.clock.now_ms() + STAND_IN;
        let tell = |integration: &Integration| {
            let integration = integration.clone();
            async move {
                let errand = DeliveryAttempt {
                    notification,
                    receiver: name,
                    integration: &integration,
                    texts: &loaded.texts,
                    tenant: None,
                    until,
                    once: loaded.config.extras.no_duplicate.contains(name),
                    over,
                };
                let outcome = deliver(shared, &errand).await;
                note(shared, notification, name, &integration.name, &outcome, over).await;
                outcome.is_delivered()
            }
        };
        let told = futures::future::join_all(receiver.integrations.iter().map(tell)).await;
        if told.contains(&true) {
            shared.metrics.stand_ins.inc();
            return true;
        }
    }
    false
}

/// Delivers, and counts it.
async fn deliver(shared: &DispatcherShared, errand: &DeliveryAttempt<'_>) -> DeliveryOutcome {
    let started = shared.clock.monotonic();
    let outcome = shared.courier.deliver(errand).await;
    let kind = errand.integration.name.split('[').next().unwrap_or_default().to_owned();
    let label = IntegrationLabel { integration: kind };
    shared.metrics.notifications.get_or_create(&label).inc();
    shared.metrics.requests.get_or_create(&label).inc_by(u64::from(outcome.attempts));
    shared.metrics.latency.observe(shared.clock.monotonic().saturating_sub(started).as_secs_f64());
    if outcome.error.is_some() {
        match errand.tenant {
            None => shared.metrics.failed.get_or_create(&label).inc(),
            // Counted apart, because the operator is paged for the failures of the operator's receivers.
            Some(own) => {
                let labels = [("tenant", own.tenant.to_string()), ("integration", label.integration)];
                shared.metrics.failed_of_tenants.get_or_create(&labels).inc()
            }
        };
    }
    outcome
}

/// Says in the log and the journal what became of it. `stand_in` is the integration of a receiver that was told instead.
async fn note(
    shared: &DispatcherShared,
    notification: &Notification,
    receiver: &str,
    stand_in: &str,
    outcome: &DeliveryOutcome,
    over: &CancellationToken,
) {
    let mut key = notification.key.clone();
    let mut instead_of = String::new();
    if !stand_in.is_empty() {
        stand_in.clone_into(&mut key.integration);
        instead_of = std::mem::replace(&mut key.receiver, receiver.to_owned());
    }
    let (integration, group, alerts) = (&key.integration, &key.group, notification.alerts.len());
    let loaded = Arc::clone(&shared.loaded.lock());
    let tenant = loaded.config.tenants.of_route(&notification.group.0).map(|own| own.tenant.as_str());
    match &outcome.error {
        None => {
            tracing::debug!(tenant, %receiver, %integration, %group, alerts, attempts = outcome.attempts, "notification delivered")
        }
        Some(error) if outcome.accepted => {
            tracing::warn!(tenant, %receiver, %integration, %group, alerts, %error, "a notification was accepted with an error; it is not sent again");
        }
        Some(error) => {
            tracing::error!(tenant, %receiver, %integration, %group, alerts, %error, "failed to deliver a notification");
        }
    }
    let resolved = notification.alerts.iter().filter(|alert| alert.is_resolved(notification.now)).count();
    let mut tenants = BTreeMap::<String, [usize; 2]>::new();
    for alert in notification.alerts.iter().filter(|_| loaded.config.tenants.is_enabled) {
        let counts = tenants.entry(loaded.config.tenants.owner(alert).to_owned()).or_default();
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
    if !over.is_cancelled() {
        core.state.note(delivery);
    }
}
