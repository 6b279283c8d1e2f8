//! Persistent alerting state, and the alerting lease, which one node of a cluster holds at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, Clock};
use parking_lot::Mutex;

use crate::state::RecordChange;

/// The most bytes that are written at once, unless a single record has more.
const MAX_WRITE: usize = 1 << 20;
/// Between attempts to write.
const PAUSE: Duration = Duration::from_millis(250);
/// Another node has the right when this one was silent for longer than this.
const MISSED: Duration = Duration::from_secs(2);
/// How long it may take to find out.
const PROOF: Duration = Duration::from_millis(1500);

/// Where records are kept.
pub trait AlertStateStore: Send + Sync {
    /// Waits until this node has the right to do the alerting; gives everything that was written.
    fn begin(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>>;

    /// Writes all changes or none. When it returns they survive whatever a majority of the nodes survives.
    fn write(&self, changes: Vec<RecordChange>) -> BoxFuture<'_, Result<(), WriteError>>;

    /// Waits until another node has the right, or nobody.
    fn ended(&self) -> BoxFuture<'_, ()>;

    /// Gives the right back, so that another node has it at once.
    fn give_back(&self) -> BoxFuture<'_, ()>;
}

/// Keeps nothing and needs no lease: for the built-in alerts, which must be sent when nothing can be stored.
pub(crate) struct VolatileStateStore;

impl AlertStateStore for VolatileStateStore {
    fn begin(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn write(&self, _changes: Vec<RecordChange>) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn ended(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn give_back(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Why nothing was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteError {
    /// This node has no right to any more.
    Lost,
    /// Not just now, for the reason given; it may have been written all the same, and can be repeated.
    Failed(String),
}

/// A memory that knows when this node last had the right for certain: a process that was frozen does not know that others have gone
/// on.
pub(crate) struct LeaseCheckedStore {
    memory: Arc<dyn AlertStateStore>,
    clock: Arc<dyn Clock>,
    /// In monotonic time.
    at: Mutex<Duration>,
}

/// Whether this node has the right to do the alerting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Held,
    Lost,
    /// No majority answers.
    Unknown,
}

impl LeaseCheckedStore {
    pub(crate) fn new(memory: Arc<dyn AlertStateStore>, clock: Arc<dyn Clock>) -> Self {
        Self { memory, clock, at: Mutex::default() }
    }

    /// Asks where that is not certain.
    pub(crate) async fn right(&self) -> LeaseState {
        if self.clock.monotonic().saturating_sub(*self.at.lock()) < MISSED {
            return LeaseState::Held;
        }
        match tokio::time::timeout(PROOF, self.write(Vec::new())).await {
            Ok(Ok(())) => LeaseState::Held,
            Ok(Err(WriteError::Lost)) => LeaseState::Lost,
            Ok(Err(WriteError::Failed(_))) | Err(_) => LeaseState::Unknown,
        }
    }
}

impl AlertStateStore for LeaseCheckedStore {
    fn begin(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        self.memory.begin()
    }

    fn write(&self, changes: Vec<RecordChange>) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async move {
            let began = self.clock.monotonic();
            self.memory.write(changes).await?;
            let mut at = self.at.lock();
            *at = began.max(*at);
            Ok(())
        })
    }

    fn ended(&self) -> BoxFuture<'_, ()> {
        self.memory.ended()
    }

    fn give_back(&self) -> BoxFuture<'_, ()> {
        self.memory.give_back()
    }
}

/// The changes that are not written yet; later ones of a record take the place of earlier ones.
#[derive(Default)]
pub(crate) struct PendingChanges(tokio::sync::Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>);

/// This node does the alerting no longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseLost;

impl PendingChanges {
    /// Writes what `changes` gives, with what others are waiting for: returns when all of it is safe. Tries until it is; can be
    /// given up at any time.
    pub(crate) async fn write(
        &self,
        memory: &dyn AlertStateStore,
        changes: impl FnOnce() -> BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    ) -> Result<(), LeaseLost> {
        let mut unsaved = self.0.lock().await;
        unsaved.append(&mut changes());
        let mut complained = false;
        while !unsaved.is_empty() {
            let mut size = 0;
            let part = unsaved.iter().take_while(|(key, value)| {
                let fits = size == 0 || size < MAX_WRITE;
                size += key.len() + value.as_ref().map_or(0, Vec::len);
                fits
            });
            let part: Vec<RecordChange> = part.map(|(key, value)| (key.clone(), value.clone())).collect();
            let keys: Vec<Vec<u8>> = part.iter().map(|(key, _)| key.clone()).collect();
            match memory.write(part).await {
                Ok(()) => keys.iter().for_each(|key| {
                    unsaved.remove(key);
                }),
                Err(WriteError::Lost) => return Err(LeaseLost),
                Err(WriteError::Failed(error)) => {
                    if !complained {
                        tracing::warn!(%error, "failed to persist alerting state; will retry");
                        complained = true;
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        Ok(())
    }

    /// Forgets all: they were of a time when this node did the alerting.
    pub(crate) async fn clear(&self) {
        self.0.lock().await.clear();
    }
}
