//! Queues the alerts of this node's rules for the holder of the alerting lease. Rules wait only
//! briefly, and only the latest update of an alert is kept.
//!
//! Rules fill a batch round-robin, so many or large alerts of one rule do not delay those of
//! another.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use model::seam::BoxFuture;
use model::{Code, Failure, Labels};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::alert::Alert;
use crate::dropped::DropReason;
use crate::manager::Alerting;

/// The maximum number of queued alerts. Rules resend each alert after a minute.
const MAX_QUEUED: usize = 100_000;
/// The number of alerts that each rule may have queued even if the queue is full, up to twice
/// [`MAX_QUEUED`] in total.
const RESERVED_PER_RULE: usize = 100;
/// The maximum number of alerts in a batch.
const MAX_BATCH_ALERTS: usize = 1000;
/// The size of alert text in bytes at which a batch is full. Encoded as JSON, the batch may be six
/// times as large.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The delay between two attempts to deliver alerts to the lease holder.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest time that a rule waits for the delivery of its alerts.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A client for the other node that holds the alerting lease.
pub trait LeaseHolderClient: Send + Sync {
    /// Sends alerts to the lease holder. Fails with [`Code::Invalid`] if the holder rejects the
    /// whole batch. The inbox retries after any other failure.
    fn forward_alerts<'a>(&'a self, alerts: &'a [Alert]) -> BoxFuture<'a, Result<(), Failure>>;
}

/// A queued alert, with the sequence number of the `enqueue_alerts` call that added it.
type SequencedAlert = (u64, Alert);

#[derive(Default)]
struct AlertQueue {
    /// The queued alerts, keyed by [`alert_identity_hash`].
    alerts: HashMap<u64, SequencedAlert>,
    /// One queue of alert keys for each rule, oldest first, keyed by [`alert_rule_hash`].
    queues: BTreeMap<u64, VecDeque<u64>>,
    /// The round-robin cursor: the next alert comes from the first rule at or after this key.
    next_rule: u64,
    next_sequence: u64,
}

/// Returns a hash that identifies the rule that produced an alert.
fn alert_rule_hash(alert: &Alert) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((
        &alert.owner,
        ["tenant", "alertname"].map(|name| alert.labels.get(name)),
    ))
}

/// Returns a hash that identifies an alert. It includes the owner, because alerts of two tenants
/// may have equal labels.
fn alert_identity_hash(alert: &Alert) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((&alert.owner, alert.labels.as_bytes()))
}

fn alert_text_bytes(alert: &Alert) -> usize {
    alert.labels.as_bytes().len() + alert.annotations.as_bytes().len() + alert.generator_url.len()
}

impl AlertQueue {
    fn has_room_for(&self, alert: &Alert) -> bool {
        self.alerts.len() < MAX_QUEUED
            || self.alerts.contains_key(&alert_identity_hash(alert))
            || self.alerts.len() < 2 * MAX_QUEUED
                && self
                    .queues
                    .get(&alert_rule_hash(alert))
                    .map_or(0, VecDeque::len)
                    < RESERVED_PER_RULE
    }

    fn push_alert(&mut self, (sequence, alert): SequencedAlert) {
        let key = alert_identity_hash(&alert);
        let rule = alert_rule_hash(&alert);
        if self.alerts.insert(key, (sequence, alert)).is_none() {
            self.queues.entry(rule).or_default().push_back(key);
        }
    }

    fn pop_round_robin(&mut self) -> Option<SequencedAlert> {
        let rule = *self
            .queues
            .range(self.next_rule..)
            .chain(&self.queues)
            .next()?
            .0;
        self.next_rule = rule.wrapping_add(1);
        let queue = self.queues.get_mut(&rule)?;
        let key = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&rule);
        }
        self.alerts.remove(&key?)
    }
}

/// The alerts of this node's rules that have not reached the holder of the alerting lease yet.
#[derive(Default)]
pub struct Inbox {
    queue: Mutex<AlertQueue>,
    alerts_added: Notify,
    /// The delivery watermark: all alerts with a lower sequence number than this have been
    /// delivered.
    delivered_below: watch::Sender<u64>,
}

impl Inbox {
    /// Queues alerts for [`Inbox::run_alert_delivery_loop`]. Returns when they are delivered, or
    /// after `DELIVERY_TIMEOUT`.
    pub async fn queue_alerts_and_await_delivery(
        &self,
        mut alerts: Vec<Alert>,
        alerting: &Alerting,
    ) {
        // Drop oversized alerts here, since the lease holder would reject them.
        alerts.retain(|alert| {
            let count_invalid = |error: &&str| {
                alerting.record_dropped_alerts(
                    DropReason::Invalid,
                    std::slice::from_ref(&alert.labels),
                    error,
                );
            };
            alert
                .validate_times_and_labels()
                .inspect_err(count_invalid)
                .is_ok()
        });

        let mut delivered_below = self.delivered_below.subscribe();
        let (sequence, dropped) = self.enqueue_alerts(
            alerts
                .into_iter()
                .map(Alert::with_truncated_annotations)
                .collect(),
        );
        alerting.record_dropped_alerts(
            DropReason::QueueFull,
            &dropped,
            "too many alerts are waiting for the lease holder",
        );

        // On a timeout the alerts stay queued. The channel cannot close, because its sender lives
        // as long as `self`.
        let _ = tokio::time::timeout(
            DELIVERY_TIMEOUT,
            delivered_below.wait_for(|delivered_below| *delivered_below > sequence),
        )
        .await;
    }

    /// Queues alerts. Returns the sequence number of this call and the labels of the alerts that
    /// did not fit.
    fn enqueue_alerts(&self, alerts: Vec<Alert>) -> (u64, Vec<Labels>) {
        let mut queue = self.queue.lock();
        let mut dropped = Vec::new();
        let sequence = queue.next_sequence;
        queue.next_sequence += 1;

        for alert in alerts {
            match queue.has_room_for(&alert) {
                true => queue.push_alert((sequence, alert)),
                false => dropped.push(alert.labels),
            }
        }

        self.alerts_added.notify_one();
        (sequence, dropped)
    }

    /// Removes and returns a batch of at most `count` alerts.
    fn take_queued_alert_batch(&self, count: usize) -> Vec<SequencedAlert> {
        let mut queue = self.queue.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < count
            && bytes < MAX_BATCH_BYTES
            && let Some(next) = queue.pop_round_robin()
        {
            bytes += alert_text_bytes(&next.1);
            batch.push(next);
        }
        batch
    }

    /// Requeues undelivered alerts behind the other alerts of their rule, unless a newer update of
    /// the alert is queued.
    fn requeue_alerts(&self, alerts: Vec<SequencedAlert>) {
        let mut queue = self.queue.lock();
        for entry in alerts {
            if !queue.alerts.contains_key(&alert_identity_hash(&entry.1)) {
                queue.push_alert(entry);
            }
        }
    }

    /// Notifies waiting callers of the delivery progress. Must only be called while no batch is in
    /// flight.
    fn publish_delivery_progress(&self) {
        let queue = self.queue.lock();
        let lowest_queued = queue
            .alerts
            .values()
            .map(|(sequence, _)| *sequence)
            .min()
            .unwrap_or(queue.next_sequence);
        self.delivered_below
            .send_if_modified(|current| std::mem::replace(current, lowest_queued) != lowest_queued);
    }

    /// Delivers queued alerts to the lease holder, which may be this node. Never returns.
    pub async fn run_alert_delivery_loop(
        self: Arc<Self>,
        alerting: Alerting,
        lease_holder: impl LeaseHolderClient,
    ) {
        let alerting = &alerting;
        let lease_holder = &lease_holder;
        let send_batch = |alerts: Vec<Alert>| async move {
            if alerting.holds_lease() {
                alerting.put_alerts(alerts).await.map(drop)
            } else {
                lease_holder.forward_alerts(&alerts).await
            }
        };
        let on_rejected = |labels, error: &str| {
            alerting.record_dropped_alerts(DropReason::Invalid, &[labels], error)
        };
        self.deliver_alert_batches(send_batch, on_rejected).await;
    }

    async fn deliver_alert_batches<F: Future<Output = Result<(), Failure>>>(
        &self,
        send_batch: impl Fn(Vec<Alert>) -> F,
        on_rejected: impl Fn(Labels, &str),
    ) {
        let mut batch_size = MAX_BATCH_ALERTS;
        let mut has_warned = false;
        loop {
            let mut parts = vec![self.take_queued_alert_batch(batch_size)];
            if parts[0].is_empty() {
                self.publish_delivery_progress();
                self.alerts_added.notified().await;
                continue;
            }

            while let Some(mut part) = parts.pop() {
                match send_batch(part.iter().map(|(_, alert)| alert.clone()).collect()).await {
                    Ok(()) => {
                        (batch_size, has_warned) = ((batch_size * 2).min(MAX_BATCH_ALERTS), false)
                    }
                    // The lease holder rejected the batch of alerts as invalid: bisect it until the
                    // invalid alerts are isolated.
                    Err(failure) if failure.code == Code::Invalid => match part.as_slice() {
                        [(_, alert)] => on_rejected(alert.labels.clone(), &failure.message),
                        _ => parts.extend([part.split_off(part.len() / 2), part]),
                    },
                    Err(failure) => {
                        if !std::mem::replace(&mut has_warned, true) {
                            tracing::warn!(error = %failure, "alerts from rules are waiting for the alerting lease holder");
                        }
                        // Halve the batch size: the batch itself may be the cause, for example if
                        // it is too large for a slow link.
                        batch_size = part.len().div_ceil(2);
                        parts
                            .drain(..)
                            .chain([part])
                            .for_each(|part| self.requeue_alerts(part));
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
            self.publish_delivery_progress();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_alert(name: &str, instance: usize, ends_at: i64) -> Alert {
        Alert {
            labels: Labels::from_pairs([("alertname", name), ("instance", &instance.to_string())])
                .unwrap(),
            annotations: Labels::empty(),
            starts_at: 1,
            ends_at,
            updated_at: 0,
            timeout: false,
            generator_url: String::new(),
            expiry: crate::Expiry::Held,
            owner: None,
            evidence: None,
            is_from_rule: true,
        }
    }

    fn alert_name(alert: &Alert) -> &str {
        alert.labels.get("alertname").unwrap()
    }

    #[test]
    fn only_the_latest_update_of_an_alert_stays_queued() {
        let inbox = Inbox::default();
        let delivered_below = inbox.delivered_below.subscribe();
        inbox.enqueue_alerts(vec![test_alert("a", 0, 10), test_alert("b", 0, 10)]);
        let taken = inbox.take_queued_alert_batch(MAX_BATCH_ALERTS);

        let (sequence, _) = inbox.enqueue_alerts(vec![test_alert("a", 0, 20)]);
        inbox.requeue_alerts(taken);
        inbox.publish_delivery_progress();
        assert!(
            *delivered_below.borrow() < sequence,
            "an alert of the first call is still queued"
        );

        let mut remaining: Vec<_> = inbox
            .take_queued_alert_batch(MAX_BATCH_ALERTS)
            .iter()
            .map(|(_, alert)| alert.ends_at)
            .collect();
        remaining.sort_unstable();
        assert_eq!(remaining, [10, 20]);
        inbox.publish_delivery_progress();
        assert!(*delivered_below.borrow() > sequence);
    }

    #[test]
    fn flood_of_large_alerts_does_not_starve_other_rules() {
        let inbox = Inbox::default();
        let annotations = Labels::from_pairs([("a", "x".repeat(60_000))]).unwrap();
        let flood = (0..MAX_QUEUED + 5).map(|i| Alert {
            annotations: annotations.clone(),
            ..test_alert("Wordy", i, 10)
        });
        assert_eq!(inbox.enqueue_alerts(flood.collect()).1.len(), 5);
        assert_eq!(inbox.enqueue_alerts(vec![test_alert("Page", 0, 10)]).1, []);

        let batch = inbox.take_queued_alert_batch(MAX_BATCH_ALERTS);
        assert!(
            batch
                .iter()
                .map(|(_, alert)| alert_text_bytes(alert))
                .sum::<usize>()
                < MAX_BATCH_BYTES + 61_000
        );
        assert!(batch.iter().any(|(_, alert)| alert_name(alert) == "Page"));
    }

    #[tokio::test]
    async fn only_the_rejected_alert_of_a_batch_is_dropped() {
        let inbox = Inbox::default();
        let accepted = Mutex::new(0);
        let dropped = Mutex::new(Vec::new());
        inbox.enqueue_alerts(
            (0..50)
                .map(|i| test_alert("Good", i, 10))
                .chain([test_alert("Bad", 0, 10)])
                .collect(),
        );
        let send_batch = |alerts: Vec<Alert>| {
            let is_good = alerts.iter().all(|alert| alert_name(alert) == "Good");
            *accepted.lock() += if is_good { alerts.len() } else { 0 };
            std::future::ready(if is_good {
                Ok(())
            } else {
                Err(Failure::invalid("no"))
            })
        };

        let mut delivered_below = inbox.delivered_below.subscribe();
        tokio::select! {
            () = inbox.deliver_alert_batches(send_batch, |labels, _| dropped.lock().push(labels)) => {}
            _ = delivered_below.wait_for(|delivered_below| *delivered_below > 0) => {}
        }
        assert_eq!(
            (*accepted.lock(), dropped.lock().clone()),
            (50, vec![test_alert("Bad", 0, 10).labels])
        );
    }
}
