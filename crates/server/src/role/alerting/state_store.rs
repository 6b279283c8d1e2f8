//! The alerting state in the coordination store: one node holds the lease, and all nodes replicate the state.

use std::time::Duration;

use alert::{RecordChange, WriteError};
use model::seam::BoxFuture;
use parking_lot::Mutex;
use replication::coordination::{Coordinator, Lease, LeaseWriteError};
use tokio::sync::watch;

/// The duty's name.
pub(super) const NAME: &str = "alerting";
/// Keys of records begin with this.
pub(super) const PREFIX: &[u8] = b"alerting/";
/// Before what was remembered is read again, when that failed.
const PAUSE: Duration = Duration::from_secs(1);

/// The replicated state of this cluster.
pub(super) struct ReplicatedStateStore {
    duties: Coordinator,
    /// Whether this node offers to do it.
    may: watch::Receiver<bool>,
    /// The right to write, and where it is told who has it.
    held: Mutex<Option<(Lease, watch::Receiver<Option<Lease>>)>>,
}

impl ReplicatedStateStore {
    pub(super) fn new(duties: Coordinator, may: watch::Receiver<bool>) -> Self {
        Self { duties, may, held: Mutex::default() }
    }

    /// Returns once whether this node may hold the lease is as `wanted`; never if the node stops before.
    async fn until_may(&self, wanted: bool) {
        if self.may.clone().wait_for(|may| *may == wanted).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl alert::AlertStateStore for ReplicatedStateStore {
    fn begin(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        Box::pin(async move {
            loop {
                self.until_may(true).await;
                let mut offered = self.duties.offer(NAME);
                let lease = tokio::select! {
                    lease = async { offered.wait_for(Option::is_some).await.ok().and_then(|lease| lease.clone()) } => lease,
                    () = self.until_may(false) => {
                        self.give_back().await;
                        continue;
                    }
                };
                if lease.is_none() {
                    // The node stops.
                    std::future::pending::<()>().await;
                }
                match self.duties.read(PREFIX) {
                    Ok(records) => {
                        *self.held.lock() = lease.map(|lease| (lease, offered));
                        return records
                            .into_iter()
                            .map(|(key, value)| (key[PREFIX.len()..].to_vec(), value))
                            .collect();
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to read alerting state; will retry");
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            }
        })
    }

    fn write(&self, changes: Vec<RecordChange>) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async move {
            let held = self.held.lock().as_ref().map(|(lease, _)| lease.clone());
            let lease = held.ok_or(WriteError::Lost)?;
            let writes = changes.into_iter().map(|(key, value)| ([PREFIX, &key].concat(), value)).collect();
            self.duties.write(&lease, writes).await.map_err(|refused| match refused {
                LeaseWriteError::Lost => WriteError::Lost,
                LeaseWriteError::Failed(failure) => WriteError::Failed(failure.message),
            })
        })
    }

    fn ended(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let held = self.held.lock().clone();
            let Some((lease, mut offered)) = held else { return };
            // An error means that the node stops: then it is over as well.
            let lost = async { drop(offered.wait_for(|now| now.as_ref() != Some(&lease)).await) };
            tokio::select! {
                () = lost => {}
                () = self.until_may(false) => self.give_back().await,
            }
        })
    }

    fn give_back(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.duties.withdraw(NAME).await {
                tracing::warn!(%error, "failed to hand over the alerting lease; another node acquires it once this node is gone");
            }
        })
    }
}
