//! Collects the watches that are not running, for a notice to the operator. A watch that has stopped
//! looks like a cluster in which nothing changes, so a log line is not enough.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

/// The description of each failed watch, by the id of its [`WatchStatus`].
type Descriptions = BTreeMap<u64, String>;

/// The failed watches of a process. Clones share them.
#[derive(Clone, Default)]
pub struct WatchFailures(watch::Sender<Descriptions>);

impl WatchFailures {
    /// Returns the handle through which a watch of `objects`, such as "pods in namespace a", reports.
    pub fn status_of(&self, objects: String) -> WatchStatus {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        WatchStatus {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            objects,
            failures: self.clone(),
        }
    }

    /// Calls `show` with the current notice, and again after each change. Never returns.
    pub async fn follow_notice(&self, show: impl Fn(Option<String>)) -> ! {
        let mut changes = self.0.subscribe();
        loop {
            show(self.notice());
            // This cannot fail, because `self` is a sender.
            let _ = changes.changed().await;
        }
    }

    pub(super) fn notice(&self) -> Option<String> {
        let failed = self.0.borrow();
        let first = failed.values().min()?;
        let others = match failed.len() - 1 {
            0 => String::new(),
            count => format!(", and {count} more"),
        };
        Some(format!(
            "Kubernetes watches fail, so targets and rules may be missing or outdated: {first}{others}. The log has the errors."
        ))
    }
}

/// The state of one watch. Dropping it withdraws its failure.
pub struct WatchStatus {
    id: u64,
    objects: String,
    failures: WatchFailures,
}

impl WatchStatus {
    /// Records that the watch has failed, until [`WatchStatus::record_start`]. Every user sees the
    /// notice, so it has only the HTTP status of the error, without its URL and account names.
    pub fn record_failure(&self, http_status: Option<u16>) {
        let text = match http_status {
            Some(status) => format!("{} (HTTP {status})", self.objects),
            None => self.objects.clone(),
        };
        (self.failures.0)
            .send_if_modified(|failed| failed.insert(self.id, text.clone()) != Some(text));
    }

    /// Records that the API server has accepted the watch.
    pub fn record_start(&self) {
        (self.failures.0).send_if_modified(|failed| failed.remove(&self.id).is_some());
    }
}

impl Drop for WatchStatus {
    fn drop(&mut self) {
        self.record_start();
    }
}
