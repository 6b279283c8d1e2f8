//! Measures this node's progress, and makes it give up the work that healthy nodes can take over.
//!
//! A stalled replica cannot hand over its leadership, because that needs an fsync. It is bypassed
//! instead: it sends nothing, so the others elect a leader as after a crash. It still receives
//! entries, unless it has no memory for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::NodeId;
use tokio::task::JoinHandle;

use super::waits::{CHECK_INTERVAL, Stall, Wait};
use super::{Evaluations, FSYNCS_PER_REQUEST, Progress};
use crate::context::Context;
use crate::coordination::CoordinatorInner;
use crate::raft::command::Command;
use crate::raft::group::Group;

#[derive(Default)]
struct Monitor {
    fsyncs: Wait,
    /// One for each apply thread.
    applies: Vec<Wait>,
    stall: Stall,
    probe: Option<JoinHandle<()>>,
}

/// Starts the monitor on Raft's runtime, whose threads never wait for the disk.
pub(crate) fn spawn_monitor(context: &Arc<Context>, coordinator: &Arc<CoordinatorInner>) {
    let (context, coordinator) = (Arc::clone(context), Arc::clone(coordinator));
    context.raft.control_runtime.clone().spawn(async move {
        let mut monitor = Monitor::default();
        while !context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let before = context.health().of(context.node);
            let mut progress = monitor.measure(&context, &before);
            progress.is_relieved = give_up_work(&context, &coordinator, progress.is_stalled);
            monitor.probe_if_idle(&context, &progress);
            update_metrics(&context, &progress);
            context
                .health()
                .record(context.node, Some(progress.clone()));
            log_change(&before, &progress);
            update_disk_allowance(&context);
        }
    });
}

impl Monitor {
    fn measure(&mut self, context: &Context, before: &Progress) -> Progress {
        self.fsyncs.check(context.log.sync_progress());
        let threads = context.raft.pool.progress_of_threads();
        self.applies.resize_with(threads.len(), Wait::default);
        for (wait, thread) in self.applies.iter_mut().zip(threads) {
            wait.check(thread);
        }

        let (health, now) = (context.health(), context.clock.monotonic_time());
        let evaluations = health.evaluations.lock().clone();
        let mut progress = Progress {
            fsync_wait: self.fsyncs.recent(),
            apply_wait: (self.applies.iter().map(|it| it.current).max()).unwrap_or_default(),
            write_failure: health.failing_writes.lasting_failure(now),
            is_evaluating: evaluations == Evaluations::Working,
            is_out_of_memory: context.memory.is_exhausted(),
            ..Progress::default()
        };
        if let Evaluations::Failing(reason) = evaluations {
            progress.evaluation_failure = Some(reason);
        }
        self.stall.check(progress.is_slow());
        progress.is_stalled = self.stall.is_stalled;
        if progress.is_hung() || context.fatal_storage_error().is_some() {
            progress.out_of_service_for = before.out_of_service_for + CHECK_INTERVAL;
        }
        progress
    }

    /// After a slow fsync, only another one shows how the disk is doing. An empty entry of the meta
    /// group causes one.
    fn probe_if_idle(&mut self, context: &Arc<Context>, progress: &Progress) {
        let (_, is_waiting) = context.log.sync_progress();
        let is_probing = self.probe.as_ref().is_some_and(|it| !it.is_finished());
        if !progress.has_long_wait()
            || is_waiting
            || is_probing
            || context.fatal_storage_error().is_some()
        {
            return;
        }
        let prober = Arc::clone(context);
        self.probe = Some(context.raft.data_runtime.spawn(async move {
            if let Err(error) = prober.commit_meta_command(&Command::default()).await {
                tracing::debug!(%error, "failed to probe the disk; retrying");
            }
        }));
    }
}

/// Gives up or resumes each group and lease. Returns whether this node has no work left.
fn give_up_work(context: &Context, coordinator: &CoordinatorInner, is_stalled: bool) -> bool {
    let is_substitute = |node: NodeId| {
        node != context.node && context.is_reachable(node) && context.health().of(node).is_healthy()
    };
    let groups = Vec::from_iter(context.groups.read().values().cloned());
    let mut has_no_group = true;
    for group in groups {
        let is_bypassed = is_stalled && has_quorum_among(&group, is_substitute);
        group.participation.set_bypassed(is_bypassed);
        has_no_group &= is_bypassed;
    }

    // The groups of a node whose storage has failed are stopped.
    let has_failed = context.fatal_storage_error().is_some();
    let can_withdraw = (is_stalled || has_failed)
        && (context.meta.load_full()).is_some_and(|meta| has_quorum_among(&meta, is_substitute));
    let has_no_lease = coordinator.suspend_offers(|node| can_withdraw && is_substitute(node));
    can_withdraw && has_no_lease && (has_no_group || has_failed)
}

fn has_quorum_among(group: &Group, includes: impl Fn(NodeId) -> bool) -> bool {
    let membership = group.membership();
    membership.get_joint_config().iter().all(|voters| {
        let peers = voters.iter().filter_map(|id| membership.get_node(id));
        peers.filter(|peer| includes(NodeId(peer.node))).count() * 2 > voters.len()
    })
}

fn update_disk_allowance(context: &Context) {
    let mut reports = context.health().reports.write();
    if let Some(cluster) = &*context.cluster.load() {
        reports.retain(|node, _| *node == context.node || cluster.members.contains_key(node));
    }
    let in_use = (reports.iter())
        .filter(|(node, it)| !it.is_relieved && !it.is_hung() && context.is_reachable(**node));
    let slowest = in_use.map(|(_, it)| it.fsync_wait).max();
    *context.health().disk_allowance.lock() =
        slowest.unwrap_or(Duration::ZERO) * FSYNCS_PER_REQUEST;
}

fn log_change(before: &Progress, now: &Progress) {
    if (before.is_stalled, before.is_relieved) == (now.is_stalled, now.is_relieved) {
        return;
    }
    match now.describe_stall() {
        Some(stall) => tracing::error!("this node {stall}"),
        None if before.is_stalled => tracing::info!("this node is no longer stalled"),
        None => {}
    }
}

fn update_metrics(context: &Context, progress: &Progress) {
    let metrics = &context.metrics;
    metrics.fsync_wait.set(progress.fsync_wait.as_secs_f64());
    metrics.apply_wait.set(progress.apply_wait.as_secs_f64());
    metrics.stalled.set(progress.is_stalled.into());
}
