//! Graceful shutdown of a node, within a time limit even if a step hangs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::Failure;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Replication;
use crate::error::RETRY_AFTER;
use crate::meta;
use crate::node::reconcile::transfer_all_leaderships;
use crate::raft::group::Group;

/// The time limit of [`Replication::shutdown`]. Work that is still running by then ends with the
/// process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout for transferring all leaderships.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a quorum to commit the departure of a stateless node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the tasks of a runtime to finish.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Replication {
    /// Shuts down gracefully: rejects new writes, completes those in flight, transfers leadership,
    /// flushes to the database and closes the WAL. Idempotent.
    ///
    /// Returns within 25 s: a step that hangs is abandoned and named in the error. No acknowledged
    /// write is lost by that, because the next start replays it from the WAL.
    pub async fn shutdown(&self) -> Result<(), Failure> {
        self.shutdown_within(SHUTDOWN_TIMEOUT).await
    }

    /// Like [`Replication::shutdown`], but returns within `limit`. Waiting for other nodes takes at
    /// most half of it.
    pub async fn shutdown_within(&self, limit: Duration) -> Result<(), Failure> {
        if self.parts.context.stopping.swap(true, Ordering::SeqCst) {
            return Ok(());
        }

        let current_step = Mutex::new("");
        match timeout(
            limit,
            self.run_shutdown_steps(TRANSFER_TIMEOUT.min(limit / 4), |step| {
                *current_step.lock() = step
            }),
        )
        .await
        {
            Ok(result) => result,
            Err(_) => {
                self.shutdown_timed_out.store(true, Ordering::Relaxed);
                // Leak a reference to the node's components, because dropping the last one would
                // block on the shutdown step that hangs.
                std::mem::forget(Arc::clone(&self.parts));
                let reason = format!(
                    "{} did not finish within the total limit of {limit:.0?} and was abandoned; acknowledged writes are in the \
                     WAL, so the next start takes a little longer",
                    current_step.lock()
                );
                Err(Failure::unavailable(reason, RETRY_AFTER))
            }
        }
    }

    async fn run_shutdown_steps(
        &self,
        step_timeout: Duration,
        begin_step: impl Fn(&'static str),
    ) -> Result<(), Failure> {
        begin_step("completing writes");
        // A timeout is ignored: writes that are still stuck fail when their group stops.
        let _ = timeout(
            step_timeout,
            self.parts
                .local
                .pending_bytes
                .wait_until_no_pending_writes(),
        )
        .await;

        self.hand_over(step_timeout, &begin_step).await;

        begin_step("a Raft group");
        self.stop_raft_groups().await;

        begin_step("a maintenance thread");
        // The maintenance threads can stop now, because stopping the Raft groups has resolved all
        // proposals that they were waiting for.
        self.stop_maintenance().await;

        begin_step("flushing to the database");
        let flushed = self.flush_all_shards().await;

        begin_step("a task or thread of the Raft groups");
        self.stop_apply_threads_and_runtimes().await;

        begin_step("closing the WAL");
        let log = Arc::clone(&self.parts.context.log);
        let closed = spawn_blocking(move || log.close()).await;
        let closed = closed.map_err(|error| Failure::internal(error.to_string()))?;
        flushed.and(closed.map_err(|error| Failure::internal(error.to_string())))
    }

    /// Transfers all leaderships. A stateless node also leaves the cluster.
    pub(super) async fn hand_over(
        &self,
        step_timeout: Duration,
        begin_step: impl Fn(&'static str),
    ) {
        begin_step("transferring leadership");
        // A timeout is ignored: if no replica can take over now, the others elect a leader once
        // this node is unreachable.
        let _ = timeout(step_timeout, transfer_all_leaderships(&self.parts.local)).await;

        if !self.parts.context.config.is_storage_node {
            begin_step("leaving the cluster");
            // If leaving fails, the cluster removes this node after a timeout.
            let _ = timeout(LEAVE_TIMEOUT, self.leave_cluster()).await;
        }
    }

    /// Removes this stateless node from the cluster.
    async fn leave_cluster(&self) -> Result<(), Failure> {
        let context = &self.parts.context;
        let cluster = context.cluster_state()?;
        let Some(member) = cluster.members.get(&context.node) else {
            return Ok(());
        };
        context
            .commit_meta_command(&meta::remove_member(context.node, member))
            .await
            .map(|_| ())
    }

    async fn stop_maintenance(&self) {
        let maintenance = Arc::clone(&self.maintenance);
        // `stop` blocks while it joins threads that may be in the middle of a flush. It logs their
        // panics itself.
        let _ = spawn_blocking(move || maintenance.stop()).await;
    }

    /// Stops the peer server and all Raft groups. The node no longer responds, as if it had been
    /// killed.
    async fn stop_raft_groups(&self) {
        drop(self.peer_server.lock().take());
        // Drop the query fragment runner, because it references this node and would keep it alive
        // forever.
        drop(self.fragment_runner.write().take());
        self.parts.coordinator.shutdown();
        let groups: Vec<Arc<Group>> = self
            .parts
            .context
            .groups
            .write()
            .drain()
            .map(|(_, group)| group)
            .collect();
        futures::future::join_all(groups.iter().map(|group| group.stop())).await;
    }

    /// Stops the apply threads and the runtimes.
    async fn stop_apply_threads_and_runtimes(&self) {
        let pool = Arc::clone(&self.parts.context.raft.pool);
        // Blocks until the apply threads have finished their queued jobs.
        let _ = spawn_blocking(move || pool.stop()).await;

        let runtimes = self.runtimes.lock().take();
        if let Some((raft, data)) = runtimes {
            // Wait until the tasks have dropped the last handles of the database and the WAL, so
            // that the data directory can be opened again, even by this process.
            let ended = spawn_blocking(move || {
                raft.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
                data.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            });
            if ended.await.is_err() {
                tracing::error!("panic while stopping the runtimes of the Raft groups");
            }
        }
    }

    /// Stops without flushing or closing anything, as a kill would. For tests.
    pub async fn simulate_kill(&self) {
        self.parts.context.stopping.store(true, Ordering::SeqCst);
        self.parts.context.log.stop_without_flushing();
        self.stop_raft_groups().await;
        self.stop_maintenance().await;
        self.stop_apply_threads_and_runtimes().await;
    }
}
