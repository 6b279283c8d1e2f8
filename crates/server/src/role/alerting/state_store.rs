//! The alerting state in the coordination store: one node holds the lease, and all nodes replicate
//! the state.

use std::sync::{OnceLock, Weak};
use std::time::Duration;

use alert::{RecordChange, Records, WriteError};
use model::Failure;
use model::seam::BoxFuture;
use parking_lot::Mutex;
use replication::coordination::{Coordinator, Lease, LeaseWriteError};
use tokio::sync::watch;

use super::tenants::TenantConfigs;

/// The name of the alerting lease.
pub(super) const LEASE_NAME: &str = "alerting";
/// The key prefix of all alerting records.
pub(super) const PREFIX: &[u8] = b"alerting/";
/// The delay before a failed read of the stored alerting state is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The replicated alerting state of this cluster.
pub(super) struct ReplicatedStateStore {
    coordinator: Coordinator,
    /// Whether this node may hold the alerting lease.
    may_alert: watch::Receiver<bool>,
    /// The held alerting lease, which permits writes, and a channel that reports when this node
    /// gains or loses it.
    held_lease: Mutex<Option<(Lease, watch::Receiver<Option<Lease>>)>>,
    /// Set after construction, because the configurations need the dispatcher that uses this store.
    tenants: OnceLock<Weak<TenantConfigs>>,
}

impl ReplicatedStateStore {
    pub(super) fn new(coordinator: Coordinator, may_alert: watch::Receiver<bool>) -> Self {
        Self {
            coordinator,
            may_alert,
            held_lease: Mutex::default(),
            tenants: OnceLock::new(),
        }
    }

    /// Makes this node load the configurations of `tenants` whenever it gets the lease.
    pub(super) fn load_with_lease(&self, tenants: Weak<TenantConfigs>) {
        self.tenants.get_or_init(|| tenants);
    }

    async fn load_state(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failure> {
        // A change may have been confirmed when only the previous holder had loaded it.
        if let Some(tenants) = self.tenants.get().and_then(Weak::upgrade) {
            tenants.load_stored_configs().await?;
        }
        read_local_records(&self.coordinator).await
    }

    /// Waits until this node's permission to hold the alerting lease equals `wanted`. Never returns
    /// if the node stops first.
    async fn wait_for_lease_eligibility(&self, wanted: bool) {
        if self
            .may_alert
            .clone()
            .wait_for(|may_alert| *may_alert == wanted)
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
    }
}

/// Reads the alerting records in this node's replica, which needs neither the lease nor a quorum.
pub(super) async fn read_local_records(coordinator: &Coordinator) -> Result<Records, Failure> {
    let coordinator = coordinator.clone();
    let read = move || {
        let records = coordinator
            .list_entries_with_key_prefix(PREFIX)?
            .into_iter();
        Ok(Vec::from_iter(
            records.map(|(key, value)| (key[PREFIX.len()..].to_vec(), value)),
        ))
    };
    tokio::task::spawn_blocking(read)
        .await
        .map_err(|error| Failure::internal(error.to_string()))?
}

impl alert::AlertStateStore for ReplicatedStateStore {
    fn read_local_records(&self) -> BoxFuture<'_, Result<Records, String>> {
        Box::pin(async {
            let records = read_local_records(&self.coordinator).await;
            records.map_err(|failure| failure.message)
        })
    }

    fn acquire_lease(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        Box::pin(async move {
            loop {
                self.wait_for_lease_eligibility(true).await;
                let mut lease_updates = self.coordinator.offer_to_hold_lease(LEASE_NAME);
                #[cfg(feature = "seeded_bugs")]
                let offered_at = tokio::time::Instant::now();
                let lease = tokio::select! {
                    lease = async { lease_updates.wait_for(Option::is_some).await.ok().and_then(|lease| lease.clone()) } => lease,
                    () = self.wait_for_lease_eligibility(false) => {
                        self.release_lease().await;
                        continue;
                    }
                };
                #[cfg(feature = "seeded_bugs")]
                if crate::role::has_seeded_bug("no-lease-takeover")
                    && offered_at.elapsed() > Duration::from_secs(30)
                {
                    // A node that has waited for another holder never begins to notify.
                    std::future::pending::<()>().await;
                }
                if lease.is_none() {
                    // The lease channel closed because the node is stopping, so never return.
                    std::future::pending::<()>().await;
                }

                match self.load_state().await {
                    Ok(records) => {
                        *self.held_lease.lock() = lease.map(|lease| (lease, lease_updates));
                        return records;
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to read alerting state; will retry");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        })
    }

    fn write_alert_state_changes(
        &self,
        changes: Vec<RecordChange>,
    ) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async move {
            let held = self
                .held_lease
                .lock()
                .as_ref()
                .map(|(lease, _)| lease.clone());
            let lease = held.ok_or(WriteError::LeaseLost)?;
            let writes = changes
                .into_iter()
                .map(|(key, value)| ([PREFIX, &key].concat(), value))
                .collect();
            self.coordinator
                .write_if_lease_is_held(&lease, writes)
                .await
                .map_err(|error| match error {
                    LeaseWriteError::Lost => WriteError::LeaseLost,
                    LeaseWriteError::Failed(failure) => WriteError::Failed(failure.message),
                })
        })
    }

    fn wait_for_lease_loss(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let held = self.held_lease.lock().clone();
            let Some((lease, mut lease_updates)) = held else {
                return;
            };
            // An error from the lease channel means that the node is stopping, which also ends the
            // lease.
            let lost = async {
                drop(
                    lease_updates
                        .wait_for(|current| current.as_ref() != Some(&lease))
                        .await,
                )
            };
            tokio::select! {
                () = lost => {}
                () = self.wait_for_lease_eligibility(false) => self.release_lease().await,
            }
        })
    }

    fn release_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.coordinator.withdraw_lease_offer(LEASE_NAME).await {
                tracing::warn!(%error, "failed to hand over the alerting lease; another node acquires it once this node is gone");
            }
        })
    }
}
