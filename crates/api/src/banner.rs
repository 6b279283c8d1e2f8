//! Banners of the web UI, such as a failed configuration reload or a shutdown (upstream:
//! `util/notifications`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::broadcast;

/// The maximum number of open notification streams, as in Prometheus by default. Further
/// subscribers get HTTP 204.
const MAX_SUBSCRIBERS: usize = 16;

/// The number of notification changes by which a slow subscriber may lag before it is sent the
/// whole list again.
const BACKLOG: usize = 64;

/// A banner at the top of the web UI.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// The text of the banner.
    pub text: String,
    /// The Unix time in ms at which the banner was shown or hidden.
    pub since_ms: i64,
    /// Whether the banner is shown. Streams also report banners that have become inactive.
    pub active: bool,
}

/// The banners that a node shows in its web UI, and the subscribers to their changes.
#[derive(Debug)]
pub struct Notifications {
    list: Mutex<Vec<Notification>>,
    topics: Mutex<BTreeMap<&'static str, Vec<String>>>,
    changes: Mutex<Option<broadcast::Sender<Notification>>>,
    subscribers: Arc<AtomicUsize>,
}

impl Default for Notifications {
    fn default() -> Self {
        Self {
            list: Mutex::default(),
            topics: Mutex::default(),
            changes: Mutex::new(Some(broadcast::Sender::new(BACKLOG))),
            subscribers: Arc::default(),
        }
    }
}

impl Notifications {
    /// Activates or deactivates the banner `text` at `now_ms`. Does nothing if it is already in
    /// that state.
    pub fn set_banner_active(&self, text: &str, active: bool, now_ms: i64) {
        let mut list = self.list.lock();
        let position = list.iter().position(|n| n.text == text);
        let change = Notification {
            text: text.to_owned(),
            since_ms: now_ms,
            active,
        };
        match (position, active) {
            (None, true) => list.push(change.clone()),
            (Some(index), false) => {
                list.remove(index);
            }
            (Some(_), true) | (None, false) => return,
        }

        if let Some(changes) = self.changes.lock().as_ref() {
            // The result is ignored because sending fails only if there are no subscribers.
            let _ = changes.send(change);
        }
    }

    /// Replaces the banners of `topic` with `texts`.
    pub fn replace_banners_of_topic(&self, topic: &'static str, texts: Vec<String>, now_ms: i64) {
        let mut topics = self.topics.lock();
        for text in topics.get(topic).into_iter().flatten().chain(&texts) {
            self.set_banner_active(text, texts.contains(text), now_ms);
        }
        topics.insert(topic, texts);
    }

    /// Returns the active notification banners of the web UI, oldest first.
    pub fn list_active_banners(&self) -> Vec<Notification> {
        self.list.lock().clone()
    }

    /// Ends all notification streams, for an orderly shutdown.
    pub fn close_notification_streams(&self) {
        *self.changes.lock() = None;
    }

    /// Returns the active notifications and a receiver of later changes. Returns `None` if there
    /// are too many subscribers or the node is shutting down.
    pub(crate) fn subscribe_to_changes(
        &self,
    ) -> Option<(
        Vec<Notification>,
        broadcast::Receiver<Notification>,
        SubscriberPermit,
    )> {
        let subscriber = SubscriberPermit::try_acquire(&self.subscribers)?;
        // Subscribe while the list is locked, so that no change is missed between the snapshot and
        // the stream.
        let list = self.list.lock();
        let receiver = self.changes.lock().as_ref()?.subscribe();
        Some((list.clone(), receiver, subscriber))
    }
}

/// A permit for one subscriber of the notification stream, released on drop.
#[derive(Debug)]
pub(crate) struct SubscriberPermit(Arc<AtomicUsize>);

impl SubscriberPermit {
    fn try_acquire(count: &Arc<AtomicUsize>) -> Option<Self> {
        let increment = |n: usize| (n < MAX_SUBSCRIBERS).then_some(n + 1);
        count
            .try_update(Ordering::AcqRel, Ordering::Acquire, increment)
            .ok()?;
        Some(Self(Arc::clone(count)))
    }
}

impl Drop for SubscriberPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::broadcast::error::RecvError;

    use super::*;

    #[test]
    fn active_notification_is_listed_once() {
        let notifications = Notifications::default();
        notifications.set_banner_active("a", true, 1);
        notifications.set_banner_active("a", true, 2);
        notifications.set_banner_active("b", true, 3);
        notifications.set_banner_active("c", false, 4);

        let texts = |notifications: &Notifications| {
            notifications
                .list_active_banners()
                .iter()
                .map(|n| (n.text.clone(), n.since_ms))
                .collect::<Vec<_>>()
        };
        assert_eq!(texts(&notifications), [("a".into(), 1), ("b".into(), 3)]);
        notifications.set_banner_active("a", false, 5);
        assert_eq!(texts(&notifications), [("b".into(), 3)]);
    }

    #[tokio::test]
    async fn ui_notification_streams_are_limited_in_number_and_end_at_shutdown() {
        let notifications = Notifications::default();
        notifications.set_banner_active("a", true, 1);
        let mut open: Vec<_> = std::iter::from_fn(|| notifications.subscribe_to_changes())
            .take(100)
            .collect();
        assert_eq!(open.len(), MAX_SUBSCRIBERS);
        open.truncate(1);
        assert!(notifications.subscribe_to_changes().is_some());

        notifications.set_banner_active("b", true, 2);
        let (list, receiver, _) = &mut open[0];
        assert_eq!(list.len(), 1);
        assert_eq!(receiver.recv().await.map(|n| n.text), Ok("b".into()));

        notifications.close_notification_streams();
        assert_eq!(receiver.recv().await, Err(RecvError::Closed));
        assert!(notifications.subscribe_to_changes().is_none());
    }
}
