//! Banners of the web UI, such as a failed configuration reload or a shutdown (upstream: `util/notifications`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::broadcast;

/// Streams open at a time; one more gets 204, as upstream's default has it.
const MAX_SUBSCRIBERS: usize = 16;

/// Changes that a slow reader of a stream may lag behind; then it gets the list anew.
const BACKLOG: usize = 64;

/// One notification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// What to show.
    pub text: String,
    /// Since when, ms.
    pub since_ms: i64,
    /// Whether it holds; a stream also says when it no longer does.
    pub active: bool,
}

/// The notifications of a node.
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
    /// Says that `text` holds from `now_ms` on, or no longer. Nothing happens when that is known.
    pub fn set(&self, text: &str, active: bool, now_ms: i64) {
        let mut list = self.list.lock();
        let known = list.iter().position(|n| n.text == text);
        let change = Notification { text: text.to_owned(), since_ms: now_ms, active };
        match (known, active) {
            (None, true) => list.push(change.clone()),
            (Some(at), false) => {
                list.remove(at);
            }
            (Some(_), true) | (None, false) => return,
        }
        if let Some(changes) = self.changes.lock().as_ref() {
            // Without subscribers nobody needs to know.
            let _ = changes.send(change);
        }
    }

    /// Shows `texts` in place of the previous ones of `topic`.
    pub fn replace(&self, topic: &'static str, texts: Vec<String>, now_ms: i64) {
        let mut topics = self.topics.lock();
        for text in topics.get(topic).into_iter().flatten().chain(&texts) {
            self.set(text, texts.contains(text), now_ms);
        }
        topics.insert(topic, texts);
    }

    /// What holds now, oldest first.
    pub fn list(&self) -> Vec<Notification> {
        self.list.lock().clone()
    }

    /// Ends all streams, for an orderly shutdown.
    pub fn close(&self) {
        *self.changes.lock() = None;
    }

    /// The present list and what comes after it, unless there are too many subscribers or the node stops.
    pub(crate) fn subscribe(
        &self,
    ) -> Option<(Vec<Notification>, broadcast::Receiver<Notification>, Subscriber)> {
        let subscriber = Subscriber::enter(&self.subscribers)?;
        // Under the lock of the list, so that no change falls between the two.
        let list = self.list.lock();
        let receiver = self.changes.lock().as_ref()?.subscribe();
        Some((list.clone(), receiver, subscriber))
    }
}

/// A place among the subscribers; free again when dropped.
#[derive(Debug)]
pub(crate) struct Subscriber(Arc<AtomicUsize>);

impl Subscriber {
    fn enter(count: &Arc<AtomicUsize>) -> Option<Self> {
        let one_more = |n: usize| (n < MAX_SUBSCRIBERS).then_some(n + 1);
        count.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more).ok()?;
        Some(Self(Arc::clone(count)))
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::broadcast::error::RecvError;

    use super::*;

    #[test]
    fn each_text_is_listed_once_while_it_holds() {
        let all = Notifications::default();
        all.set("a", true, 1);
        all.set("a", true, 2);
        all.set("b", true, 3);
        all.set("c", false, 4);
        let texts =
            |all: &Notifications| all.list().iter().map(|n| (n.text.clone(), n.since_ms)).collect::<Vec<_>>();
        assert_eq!(texts(&all), [("a".into(), 1), ("b".into(), 3)]);
        all.set("a", false, 5);
        assert_eq!(texts(&all), [("b".into(), 3)]);
    }

    #[tokio::test]
    async fn streams_are_bounded_and_end_at_shutdown() {
        let all = Notifications::default();
        all.set("a", true, 1);
        let mut open: Vec<_> = std::iter::from_fn(|| all.subscribe()).take(100).collect();
        assert_eq!(open.len(), MAX_SUBSCRIBERS);
        open.truncate(1);
        assert!(all.subscribe().is_some());
        all.set("b", true, 2);
        let (list, receiver, _) = &mut open[0];
        assert_eq!(list.len(), 1);
        assert_eq!(receiver.recv().await.map(|n| n.text), Ok("b".into()));
        all.close();
        assert_eq!(receiver.recv().await, Err(RecvError::Closed));
        assert!(all.subscribe().is_none());
    }
}
