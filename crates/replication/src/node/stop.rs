//! Graceful shutdown of a node, within a time limit even if a step hangs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::Failure;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Replication;
use crate::error::RETRY;
use crate::meta;
use crate::node::reconcile::hand_over_all;
use crate::raft::group::Group;

/// Within which time [`Replication::shutdown`] returns. What has not ended by then ends with the process.
const STOP: Duration = Duration::from_secs(25);
/// How long leaderships may take to change hands.
const HAND_OVER: Duration = Duration::from_secs(5);
/// How long a majority may take to note that a node has left.
const FAREWELL: Duration = Duration::from_secs(2);
/// How long the tasks of a runtime may take to end.
const TASKS: Duration = Duration::from_secs(5);

impl Replication {
    /// Stops in order: no more writes, what is in flight is answered, others lead, everything is flushed to the database, the
    /// log is closed. Returns within 25 s: a step that hangs is given up and named in the error. Nothing acknowledged is lost
    /// by that, since it is in the log, which the next start reads. Idempotent.
    pub async fn shutdown(&self) -> Result<(), Failure> {
        self.shutdown_within(STOP).await
    }

    /// The same within `limit`, of which waiting for other nodes takes half at most.
    pub async fn shutdown_within(&self, limit: Duration) -> Result<(), Failure> {
        if self.parts.context.stopping.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        let step = Mutex::new("");
        match timeout(limit, self.stop_in_order(HAND_OVER.min(limit / 4), |now| *step.lock() = now)).await {
            Ok(result) => result,
            Err(_) => {
                self.given_up.store(true, Ordering::Relaxed);
                // Whoever is last to let go of it would wait for what hangs.
                std::mem::forget(Arc::clone(&self.parts));
                let reason = format!(
                    "{} did not finish within the total limit of {limit:.0?} and was abandoned; acknowledged writes are in the \
                     WAL, so the next start takes a little longer",
                    step.lock()
                );
                Err(Failure::unavailable(reason, RETRY))
            }
        }
    }

    async fn stop_in_order(&self, patience: Duration, step: impl Fn(&'static str)) -> Result<(), Failure> {
        step("completing writes");
        // Writes that are stuck are told by the stop of their group.
        let _ = timeout(patience, self.parts.local.waiting.drained()).await;
        step("transferring leadership");
        // Where nobody can take them, others elect once this node is silent.
        let _ = timeout(patience, hand_over_all(&self.parts.local)).await;
        if !self.parts.context.config.stores {
            step("leaving the cluster");
            // Where that does not succeed the cluster forgets this node after a while.
            let _ = timeout(FAREWELL, self.leave()).await;
        }
        step("a Raft group");
        self.end_groups().await;
        step("a maintenance thread");
        // What it proposed has been answered by the end of the groups.
        self.stop_upkeep().await;
        step("flushing to the database");
        let flushed = self.flush().await;
        step("a task or thread of the Raft groups");
        self.end_threads().await;
        step("closing the WAL");
        let log = Arc::clone(&self.parts.context.log);
        let closed = spawn_blocking(move || log.close()).await;
        let closed = closed.map_err(|error| Failure::internal(error.to_string()))?;
        flushed.and(closed.map_err(|error| Failure::internal(error.to_string())))
    }

    /// Takes a node out that stores nothing.
    async fn leave(&self) -> Result<(), Failure> {
        let context = &self.parts.context;
        let cluster = context.cluster()?;
        let Some(member) = cluster.members.get(&context.node) else { return Ok(()) };
        context.command(&meta::remove_member(context.node, member)).await.map(|_| ())
    }

    async fn stop_upkeep(&self) {
        let upkeep = Arc::clone(&self.upkeep);
        // Joins threads that may be in the middle of a flush; their panics are told there.
        let _ = spawn_blocking(move || upkeep.stop()).await;
    }

    /// Ends Raft on this node: nobody is answered any more, as after a kill.
    async fn end_groups(&self) {
        drop(self.serving.lock().take());
        // The runner reads through this node, and would keep it for ever.
        drop(self.fragments.write().take());
        self.parts.duties.end();
        let groups: Vec<Arc<Group>> =
            self.parts.context.groups.write().drain().map(|(_, group)| group).collect();
        futures::future::join_all(groups.iter().map(|group| group.stop())).await;
    }

    /// Ends what applies entries, and the runtimes.
    async fn end_threads(&self) {
        let pool = Arc::clone(&self.parts.context.raft.pool);
        // A blocking join of threads that only finish what they have.
        let _ = spawn_blocking(move || pool.stop()).await;
        let runtimes = self.runtimes.lock().take();
        if let Some((raft, data)) = runtimes {
            // Waits until their tasks are gone, and with them the last handles of the database and the log: whoever
            // opens the folder next, also in this process, finds it free.
            let ended = spawn_blocking(move || {
                raft.shutdown_timeout(TASKS);
                data.shutdown_timeout(TASKS);
            });
            if ended.await.is_err() {
                tracing::error!("panic while stopping the runtimes of the Raft groups");
            }
        }
    }

    /// Stops without flushing or closing anything, as a kill would. For tests.
    pub async fn abandon(&self) {
        self.parts.context.stopping.store(true, Ordering::SeqCst);
        self.parts.context.log.abandon();
        self.end_groups().await;
        self.stop_upkeep().await;
        self.end_threads().await;
    }
}
