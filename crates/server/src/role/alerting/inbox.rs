//! Queues the alerts of this node's rules for the holder of the alerting lease. Rules wait only briefly, and only the latest
//! update of an alert is kept.
//!
//! Rules fill a batch round-robin, so many or large alerts of one rule do not delay those of another.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use alert::{Alert, DropReason};
use model::{Code, Failure, Labels};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::cluster::{RemoteLeaseHolder, send};

/// Alerts that may wait. Rules send each again after a minute.
const MOST: usize = 100_000;
/// Beyond that, up to twice as many, a rule may still have so many waiting.
const FEW: usize = 100;
/// Alerts that are sent at once.
const BATCH: usize = 1000;
/// Bytes of their texts, unless a single alert has more. As JSON they may be six times as many.
const BATCH_BYTES: usize = 1 << 20;
/// Between attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// How long rules wait at most until their alerts are handed over.
const HANDED: Duration = Duration::from_secs(2);

/// An alert with the number of the call that brought it.
type Numbered = (u64, Alert);

#[derive(Default)]
struct Waiting {
    /// By [`key_of`].
    alerts: HashMap<u64, Numbered>,
    /// Their keys by rule, oldest first.
    queues: BTreeMap<u64, VecDeque<u64>>,
    /// The rule whose turn it is.
    turn: u64,
    next: u64,
}

/// Tells the alerts of one rule from those of others.
fn rule_of(alert: &Alert) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new()
        .hash_one((&alert.owner, ["tenant", "alertname"].map(|name| alert.labels.get(name))))
}

/// Identifies an alert. Those of two tenants may have equal labels.
fn key_of(alert: &Alert) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((&alert.owner, alert.labels.as_bytes()))
}

fn size(alert: &Alert) -> usize {
    alert.labels.as_bytes().len() + alert.annotations.as_bytes().len() + alert.generator_url.len()
}

impl Waiting {
    fn has_room_for(&self, alert: &Alert) -> bool {
        self.alerts.len() < MOST
            || self.alerts.contains_key(&key_of(alert))
            || self.alerts.len() < 2 * MOST && self.queues.get(&rule_of(alert)).map_or(0, VecDeque::len) < FEW
    }

    fn push(&mut self, (number, alert): Numbered) {
        let (key, rule) = (key_of(&alert), rule_of(&alert));
        if self.alerts.insert(key, (number, alert)).is_none() {
            self.queues.entry(rule).or_default().push_back(key);
        }
    }

    fn pop(&mut self) -> Option<Numbered> {
        let rule = *self.queues.range(self.turn..).chain(&self.queues).next()?.0;
        self.turn = rule.wrapping_add(1);
        let queue = self.queues.get_mut(&rule)?;
        let key = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&rule);
        }
        self.alerts.remove(&key?)
    }
}

#[derive(Default)]
pub(super) struct Inbox {
    waiting: Mutex<Waiting>,
    filled: Notify,
    /// All that came with a lower number is handed over.
    done: watch::Sender<u64>,
}

impl Inbox {
    /// Takes alerts; they are delivered by [`Inbox::deliver`]. Returns when they are, or after a moment.
    pub(super) async fn put(&self, mut alerts: Vec<Alert>, alerting: &alert::Alerting) {
        // What the holder would reject for its size is not sent in the first place.
        alerts.retain(|alert| {
            let count = |error: &&str| {
                alerting.count_dropped(DropReason::Invalid, std::slice::from_ref(&alert.labels), error);
            };
            alert.check().inspect_err(count).is_ok()
        });
        let mut done = self.done.subscribe();
        let (number, left_out) = self.add(alerts.into_iter().map(Alert::bounded).collect());
        alerting.count_dropped(
            DropReason::QueueFull,
            &left_out,
            "too many alerts are waiting for the lease holder",
        );
        // Late ones stay here; the sender lives as long as `self`.
        let _ = tokio::time::timeout(HANDED, done.wait_for(|done| *done > number)).await;
    }

    /// Returns the number of the call, and the alerts for which there is no room.
    fn add(&self, alerts: Vec<Alert>) -> (u64, Vec<Labels>) {
        let (mut waiting, mut left_out) = (self.waiting.lock(), Vec::new());
        let number = waiting.next;
        waiting.next += 1;
        for alert in alerts {
            match waiting.has_room_for(&alert) {
                true => waiting.push((number, alert)),
                false => left_out.push(alert.labels),
            }
        }
        self.filled.notify_one();
        (number, left_out)
    }

    /// A batch of at most `count` alerts.
    fn take(&self, count: usize) -> Vec<Numbered> {
        let (mut waiting, mut batch, mut bytes) = (self.waiting.lock(), Vec::new(), 0);
        while batch.len() < count
            && bytes < BATCH_BYTES
            && let Some(next) = waiting.pop()
        {
            bytes += size(&next.1);
            batch.push(next);
        }
        batch
    }

    /// Puts back what was not delivered, behind the other alerts of its rule, unless there is news of it.
    fn put_back(&self, alerts: Vec<Numbered>) {
        let mut waiting = self.waiting.lock();
        for numbered in alerts {
            if !waiting.alerts.contains_key(&key_of(&numbered.1)) {
                waiting.push(numbered);
            }
        }
    }

    /// Tells those who wait what is handed over, once nothing is under way.
    fn settle(&self) {
        let waiting = self.waiting.lock();
        let done = waiting.alerts.values().map(|(number, _)| *number).min().unwrap_or(waiting.next);
        self.done.send_if_modified(|known| std::mem::replace(known, done) != done);
    }

    /// Delivers for ever.
    pub(super) async fn deliver(self: Arc<Self>, alerting: alert::Alerting, there: RemoteLeaseHolder) {
        let (alerting, there) = (&alerting, &there);
        let hand_over = |alerts: Vec<Alert>| async move {
            if alerting.is_here() {
                alerting.take(alerts).await.map(drop)
            } else {
                send(there, &alerts).await
            }
        };
        let rejected = |labels, error: &str| alerting.count_dropped(DropReason::Invalid, &[labels], error);
        self.run(hand_over, rejected).await;
    }

    async fn run<F: Future<Output = Result<(), Failure>>>(
        &self,
        hand_over: impl Fn(Vec<Alert>) -> F,
        rejected: impl Fn(Labels, &str),
    ) {
        let (mut count, mut complained) = (BATCH, false);
        loop {
            let mut parts = vec![self.take(count)];
            if parts[0].is_empty() {
                self.settle();
                self.filled.notified().await;
                continue;
            }
            while let Some(mut part) = parts.pop() {
                match hand_over(part.iter().map(|(_, alert)| alert.clone()).collect()).await {
                    Ok(()) => (count, complained) = ((count * 2).min(BATCH), false),
                    // Halves are sent until the alerts that are to blame stand alone.
                    Err(failure) if failure.code == Code::Invalid => match part.as_slice() {
                        [(_, alert)] => rejected(alert.labels.clone(), &failure.message),
                        _ => parts.extend([part.split_off(part.len() / 2), part]),
                    },
                    Err(failure) => {
                        if !std::mem::replace(&mut complained, true) {
                            tracing::warn!(%failure, "alerts from rules are waiting for the alerting lease holder");
                        }
                        // The batch itself may be the cause: too large for a slow link, for example.
                        count = part.len().div_ceil(2);
                        parts.drain(..).chain([part]).for_each(|part| self.put_back(part));
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            }
            self.settle();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alert(name: &str, instance: usize, ends_at: i64) -> Alert {
        Alert {
            labels: Labels::from_pairs([("alertname", name), ("instance", &instance.to_string())]).unwrap(),
            annotations: Labels::empty(),
            starts_at: 1,
            ends_at,
            updated_at: 0,
            timeout: false,
            generator_url: String::new(),
            expiry: alert::Expiry::Held,
            owner: None,
            evidence: None,
        }
    }

    fn name(alert: &Alert) -> &str {
        alert.labels.get("alertname").unwrap()
    }

    #[test]
    fn only_the_latest_news_waits() {
        let inbox = Inbox::default();
        let done = inbox.done.subscribe();
        inbox.add(vec![alert("a", 0, 10), alert("b", 0, 10)]);
        let taken = inbox.take(BATCH);
        let (number, _) = inbox.add(vec![alert("a", 0, 20)]);
        inbox.put_back(taken);
        inbox.settle();
        assert!(*done.borrow() < number, "one of the first call waits still");
        let mut left: Vec<_> = inbox.take(BATCH).iter().map(|(_, alert)| alert.ends_at).collect();
        left.sort_unstable();
        assert_eq!(left, [10, 20]);
        inbox.settle();
        assert!(*done.borrow() > number);
    }

    #[test]
    fn a_flood_of_large_alerts_leaves_room_in_the_queue_and_in_the_next_batch() {
        let (inbox, annotations) =
            (Inbox::default(), Labels::from_pairs([("a", "x".repeat(60_000))]).unwrap());
        let flood =
            (0..MOST + 5).map(|i| Alert { annotations: annotations.clone(), ..alert("Wordy", i, 10) });
        assert_eq!(inbox.add(flood.collect()).1.len(), 5);
        assert_eq!(inbox.add(vec![alert("Page", 0, 10)]).1, []);
        let batch = inbox.take(BATCH);
        assert!(batch.iter().map(|(_, alert)| size(alert)).sum::<usize>() < BATCH_BYTES + 61_000);
        assert!(batch.iter().any(|(_, alert)| name(alert) == "Page"));
    }

    #[tokio::test]
    async fn only_the_rejected_alert_of_a_batch_is_dropped() {
        let (inbox, taken, dropped) = (Inbox::default(), Mutex::new(0), Mutex::new(Vec::new()));
        inbox.add((0..50).map(|i| alert("Good", i, 10)).chain([alert("Bad", 0, 10)]).collect());
        let hand_over = |alerts: Vec<Alert>| {
            let is_good = alerts.iter().all(|alert| name(alert) == "Good");
            *taken.lock() += if is_good { alerts.len() } else { 0 };
            std::future::ready(if is_good { Ok(()) } else { Err(Failure::invalid("no")) })
        };
        let mut done = inbox.done.subscribe();
        tokio::select! {
            () = inbox.run(hand_over, |labels, _| dropped.lock().push(labels)) => {}
            _ = done.wait_for(|done| *done > 0) => {}
        }
        assert_eq!((*taken.lock(), dropped.lock().clone()), (50, vec![alert("Bad", 0, 10).labels]));
    }
}
