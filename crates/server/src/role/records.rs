//! Gives a component its part of the coordination store.
//!
//! Many rule groups are evaluated at about the same time, so their changes are briefly batched into
//! one Raft log entry.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use model::Failure;
use model::seam::{BoxFuture, KeyValueStore};
use replication::coordination::Coordinator;
use tokio::sync::{mpsc, oneshot};

/// How long writes to the coordination store are collected into one batch.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// The limits of a batch of writes, which becomes one Raft log entry: the maximum number of writes,
/// and the size in bytes after which no more are added.
const BATCH_LIMITS: (usize, usize) = (2000, 1 << 20);

/// A queued compare-and-swap of one key.
struct PendingChange {
    key: Vec<u8>,
    before: Option<Vec<u8>>,
    after: Option<Vec<u8>>,
    done: oneshot::Sender<Result<bool, Failure>>,
}

/// The records of the coordination store whose keys have one prefix.
pub(super) struct ReplicatedRecords {
    coordinator: Coordinator,
    prefix: &'static str,
    changes: mpsc::UnboundedSender<PendingChange>,
}

impl ReplicatedRecords {
    /// Must be called inside a Tokio runtime.
    pub(super) fn new(coordinator: Coordinator, prefix: &'static str) -> Self {
        let (changes, pending) = mpsc::unbounded_channel();
        tokio::spawn(commit_coordination_changes_in_batches(
            coordinator.clone(),
            pending,
        ));
        Self {
            coordinator,
            prefix,
            changes,
        }
    }

    fn full_key(&self, key: &str) -> Vec<u8> {
        [self.prefix, key].concat().into_bytes()
    }
}

impl KeyValueStore for ReplicatedRecords {
    fn list_prefix(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let pairs = self
            .coordinator
            .list_entries_with_key_prefix(&self.full_key(prefix))?;
        let name = |key: Vec<u8>| String::from_utf8_lossy(&key[self.prefix.len()..]).into_owned();
        Ok(pairs
            .into_iter()
            .map(|(key, value)| (name(key), value))
            .collect())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.coordinator.get(&self.full_key(key))
    }

    fn compare_and_set(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let (done, outcome) = oneshot::channel();
        let change = PendingChange {
            key: self.full_key(&key),
            before,
            after,
            done,
        };
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", Duration::from_secs(1));
            self.changes.send(change).map_err(|_| stopping())?;
            outcome.await.unwrap_or_else(|_| Err(stopping()))
        })
    }
}

/// Commits changes as they arrive, batching those that arrive close together.
async fn commit_coordination_changes_in_batches(
    coordinator: Coordinator,
    mut pending: mpsc::UnboundedReceiver<PendingChange>,
) {
    while let Some(first) = pending.recv().await {
        tokio::time::sleep(BATCH_DELAY).await;
        let size = |change: &PendingChange| {
            [&change.before, &change.after]
                .into_iter()
                .flatten()
                .map(Vec::len)
                .sum::<usize>()
        };

        let mut bytes = size(&first);
        let mut changes = vec![first];
        while changes.len() < BATCH_LIMITS.0
            && bytes < BATCH_LIMITS.1
            && let Ok(next) = pending.try_recv()
        {
            bytes += size(&next);
            changes.push(next);
        }

        // Commit in a separate task, so that this loop can collect the next batch of changes
        // meanwhile.
        tokio::spawn(commit_coordination_batch(coordinator.clone(), changes));
    }
}

async fn commit_coordination_batch(coordinator: Coordinator, changes: Vec<PendingChange>) {
    let keys: BTreeSet<&[u8]> = changes.iter().map(|change| change.key.as_slice()).collect();
    if keys.len() == changes.len() {
        let expect = changes
            .iter()
            .map(|change| (change.key.clone(), change.before.clone()))
            .collect();
        let writes = changes
            .iter()
            .map(|change| (change.key.clone(), change.after.clone()))
            .collect();
        let outcome = coordinator.compare_and_set(expect, writes).await;
        if outcome != Ok(false) {
            for change in changes {
                // Sending the result fails only if the caller has stopped waiting; it then reads
                // the outcome from the coordination store.
                let _ = change.done.send(outcome.clone());
            }
            return;
        }
    }

    // The batch has a conflict or a duplicate key, so commit each change separately.
    let separate = changes.into_iter().map(|change| async {
        let outcome = commit_coordination_change(&coordinator, &change).await;
        let _ = change.done.send(outcome);
    });
    join_all(separate).await;
}

async fn commit_coordination_change(
    coordinator: &Coordinator,
    change: &PendingChange,
) -> Result<bool, Failure> {
    let PendingChange {
        key, before, after, ..
    } = change;
    let pair = |value: &Option<Vec<u8>>| vec![(key.clone(), value.clone())];
    Ok(
        coordinator.compare_and_set(pair(before), pair(after)).await?
        // The change may have been committed earlier, with only the response lost.
        || coordinator.compare_and_set(pair(after), Vec::new()).await?,
    )
}
