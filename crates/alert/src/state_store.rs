//! Persistent alerting state, and the alerting lease, which one node of a cluster holds at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, Clock};
use parking_lot::Mutex;

use crate::state::RecordChange;

/// The target size of one write of state changes, in bytes. The last record of a batch may exceed
/// it.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The delay between attempts to write changes.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a successful write confirms the lease. After a longer time without one, another node
/// may hold the lease.
const LEASE_CONFIRMATION_TTL: Duration = Duration::from_secs(2);

/// The keys and values of persisted records.
pub type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// Durable storage for the records of the alerting state, guarded by the alerting lease.
pub trait AlertStateStore: Send + Sync {
    /// Waits until this node holds the alerting lease, and returns all persisted records.
    fn acquire_lease(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>>;

    /// Returns the persisted records as this node knows them, without the lease, or why it cannot.
    fn read_local_records(&self) -> BoxFuture<'_, Result<Records, String>> {
        Box::pin(async { Err("the store can be read only with the lease".into()) })
    }

    /// Writes the changes atomically. On success they are durable on a quorum of nodes.
    fn write_alert_state_changes(
        &self,
        changes: Vec<RecordChange>,
    ) -> BoxFuture<'_, Result<(), WriteError>>;

    /// Waits until this node no longer holds the lease.
    fn wait_for_lease_loss(&self) -> BoxFuture<'_, ()>;

    /// Releases the lease, so that another node can acquire it at once.
    fn release_lease(&self) -> BoxFuture<'_, ()>;
}

/// The error of a write to an [`AlertStateStore`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteError {
    /// This node no longer holds the alerting lease.
    LeaseLost,
    /// A temporary failure, with its reason. The write may have been applied anyway, and can be
    /// retried.
    Failed(String),
}

/// Wraps the store of the alerting state, and tracks when this node last confirmed that it holds
/// the alerting lease. A process that was frozen cannot otherwise detect that another node has
/// taken over.
pub(crate) struct LeaseCheckedStore {
    inner: Arc<dyn AlertStateStore>,
    clock: Arc<dyn Clock>,
    /// The monotonic time at which the last successful write started.
    confirmed_at: Mutex<Duration>,
}

/// Whether this node holds the alerting lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Held,
    Lost,
    /// The lease could not be checked, because no quorum responded.
    Unknown,
}

impl LeaseCheckedStore {
    pub(crate) fn new(inner: Arc<dyn AlertStateStore>, clock: Arc<dyn Clock>) -> Self {
        Self {
            inner,
            clock,
            confirmed_at: Mutex::default(),
        }
    }

    /// Returns the state of the lease. Checks it with an empty write unless it was confirmed
    /// recently, and waits up to `timeout` for that.
    pub(crate) async fn verify_lease_is_held(&self, timeout: Duration) -> LeaseState {
        if self
            .clock
            .monotonic_time()
            .saturating_sub(*self.confirmed_at.lock())
            < LEASE_CONFIRMATION_TTL
        {
            return LeaseState::Held;
        }
        match tokio::time::timeout(timeout, self.write_alert_state_changes(Vec::new())).await {
            Ok(Ok(())) => LeaseState::Held,
            Ok(Err(WriteError::LeaseLost)) => LeaseState::Lost,
            Ok(Err(WriteError::Failed(_))) | Err(_) => LeaseState::Unknown,
        }
    }
}

impl AlertStateStore for LeaseCheckedStore {
    fn acquire_lease(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        self.inner.acquire_lease()
    }

    fn write_alert_state_changes(
        &self,
        changes: Vec<RecordChange>,
    ) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async move {
            let started = self.clock.monotonic_time();
            self.inner.write_alert_state_changes(changes).await?;
            let mut confirmed_at = self.confirmed_at.lock();
            *confirmed_at = started.max(*confirmed_at);
            Ok(())
        })
    }

    fn wait_for_lease_loss(&self) -> BoxFuture<'_, ()> {
        self.inner.wait_for_lease_loss()
    }

    fn release_lease(&self) -> BoxFuture<'_, ()> {
        self.inner.release_lease()
    }
}

/// The changes that are not yet persisted. A later change of a record replaces an earlier one.
#[derive(Default)]
pub(crate) struct PendingChanges(tokio::sync::Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>);

/// An error that means that this node no longer holds the alerting lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseLost;

impl PendingChanges {
    /// Adds the result of `changes` to the pending changes and persists all of them, retrying until
    /// they are durable or the lease is lost. Cancellation-safe.
    pub(crate) async fn persist_pending_state_changes(
        &self,
        store: &dyn AlertStateStore,
        changes: impl FnOnce() -> BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    ) -> Result<(), LeaseLost> {
        let mut unsaved = self.0.lock().await;
        unsaved.append(&mut changes());

        let mut has_warned = false;
        while !unsaved.is_empty() {
            let mut size = 0;
            let batch = unsaved.iter().take_while(|(key, value)| {
                let fits = size == 0 || size < MAX_BATCH_BYTES;
                size += key.len() + value.as_ref().map_or(0, Vec::len);
                fits
            });
            let batch: Vec<RecordChange> = batch
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            let keys: Vec<Vec<u8>> = batch.iter().map(|(key, _)| key.clone()).collect();

            match store.write_alert_state_changes(batch).await {
                Ok(()) => keys.iter().for_each(|key| {
                    unsaved.remove(key);
                }),
                Err(WriteError::LeaseLost) => return Err(LeaseLost),
                Err(WriteError::Failed(error)) => {
                    if !has_warned {
                        tracing::warn!(%error, "failed to persist alerting state; will retry");
                        has_warned = true;
                    }
                    tokio::time::sleep(WRITE_RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }

    /// Discards the unpersisted changes to the alerting state, which date from an earlier period in
    /// which this node held the alerting lease.
    pub(crate) async fn clear(&self) {
        self.0.lock().await.clear();
    }
}
