//! Threads that apply committed entries or do other blocking work, so that Raft's runtime never
//! does.
//!
//! A group's entries always go to the same thread, in order. A panic in a state machine stops its
//! group, not the thread. The simulation has no threads; there the caller does the work.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use model::Failure;
use openraft::EntryPayload;
use openraft::entry::RaftEntry as _;
use openraft::storage::ApplyResponder;
use parking_lot::Mutex;
use storage::StorageError;

use super::encoding::AppliedMark;
use crate::ReplicationError;
use crate::raft::target::Target;
use crate::raft::types::{Applied, Proposal, RaftEntry, StoredMembership, Types};

/// Committed entries, each with the responder, if any, that waits for the result of applying it.
pub(crate) type Entries = VecDeque<(RaftEntry, Option<ApplyResponder<Types>>)>;

/// Committed Raft log entries to apply to one state machine.
pub(crate) struct ApplyJob {
    pub(crate) target: Target,
    pub(crate) mark: AppliedMark,
    pub(crate) entries: Entries,
    pub(crate) done: tokio::sync::oneshot::Sender<Result<AppliedMark, ApplyFailure>>,
}

/// The error that stopped a batch of committed Raft log entries from being applied completely.
pub(crate) struct ApplyFailure {
    pub(crate) error: io::Error,
    /// If the disk was full, the last applied log id and membership, and the unapplied log entries,
    /// so that the apply job can resume once there is space.
    pub(crate) remaining: Option<(AppliedMark, Entries)>,
}

/// What an apply thread has done.
#[derive(Default)]
struct ThreadProgress {
    applied_entries: AtomicU64,
    is_busy: AtomicBool,
}

/// The pool of threads that apply committed entries.
pub(crate) struct ApplyPool {
    senders: Mutex<Vec<Sender<ApplyJob>>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    progress: Vec<Arc<ThreadProgress>>,
    /// Whether apply jobs run on the calling thread instead of a pool thread.
    runs_inline: bool,
}

impl ApplyPool {
    pub(crate) fn start(threads: usize) -> Result<Arc<Self>, ReplicationError> {
        let mut senders = Vec::new();
        let mut handles = Vec::new();
        let progress =
            Vec::from_iter((0..threads.max(1)).map(|_| Arc::<ThreadProgress>::default()));
        for (thread_index, progress) in progress.iter().cloned().enumerate() {
            let (sender, receiver) = channel();
            let thread = std::thread::Builder::new()
                .name(format!("apply-{thread_index}"))
                .spawn(move || run_raft_apply_thread(&receiver, &progress))
                .map_err(ReplicationError::io("apply", "start thread"))?;
            senders.push(sender);
            handles.push(thread);
        }
        Ok(Arc::new(Self {
            senders: Mutex::new(senders),
            threads: Mutex::new(handles),
            progress,
            runs_inline: false,
        }))
    }

    /// Creates a pool without threads, which runs jobs on the calling thread.
    pub(crate) fn new_inline() -> Arc<Self> {
        Arc::new(Self {
            senders: Mutex::default(),
            threads: Mutex::default(),
            progress: Vec::new(),
            runs_inline: true,
        })
    }

    /// Returns for each thread how many entries it has applied, and whether it is applying another.
    pub(crate) fn progress_of_threads(&self) -> Vec<(u64, bool)> {
        Vec::from_iter(self.progress.iter().map(|it| {
            (
                it.applied_entries.load(Ordering::Relaxed),
                it.is_busy.load(Ordering::Relaxed),
            )
        }))
    }

    /// Runs `work` on a thread for blocking work. Fails if it panics.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        if self.runs_inline {
            return Ok(work());
        }
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| Failure::internal(error.to_string()))
    }

    /// Submits committed entries to the thread that applies those of the Raft group `group_id`.
    /// After `stop`, the job is dropped, which closes its `done` channel.
    pub(crate) fn submit_apply_job(&self, group_id: u64, job: ApplyJob) {
        if self.runs_inline {
            return run_raft_apply_job(job, &AtomicU64::new(0));
        }
        let senders = self.senders.lock();
        if senders.is_empty() {
            return;
        }
        let thread = (group_id % senders.len() as u64) as usize;
        // Sending fails only if the pool is stopping. Dropping the job then closes its `done`
        // channel.
        let _ = senders[thread].send(job);
    }

    /// Waits until all jobs that were submitted for group `group_id` have finished.
    pub(crate) async fn wait_for_pending_apply_jobs(&self, group_id: u64, target: Target) {
        let (done, finished) = tokio::sync::oneshot::channel();
        self.submit_apply_job(
            group_id,
            ApplyJob {
                target,
                mark: AppliedMark::default(),
                entries: Entries::new(),
                done,
            },
        );
        // A closed channel means that the pool has stopped, so no job is pending either.
        let _ = finished.await;
    }

    /// Stops the threads after they have finished their queued jobs.
    pub(crate) fn stop(&self) {
        self.senders.lock().clear();
        for thread in self.threads.lock().drain(..) {
            // Joining cannot fail, because the apply threads catch their own panics.
            let _ = thread.join();
        }
    }
}

fn run_raft_apply_thread(jobs: &Receiver<ApplyJob>, progress: &ThreadProgress) {
    storage::scheduling::request_short_time_slices();
    while let Ok(job) = jobs.recv() {
        progress.is_busy.store(true, Ordering::Relaxed);
        run_raft_apply_job(job, &progress.applied_entries);
        progress.is_busy.store(false, Ordering::Relaxed);
    }
}

fn run_raft_apply_job(job: ApplyJob, applied_entries: &AtomicU64) {
    let ApplyJob {
        target,
        mut mark,
        mut entries,
        done,
    } = job;
    let result = match catch_unwind(AssertUnwindSafe(|| {
        apply_committed_raft_entries(&target, &mut mark, &mut entries, applied_entries)
    })) {
        Ok(Ok(())) => Ok(mark),
        Ok(Err(error)) => {
            let remaining = error.is_disk_full().then_some((mark, entries));
            Err(ApplyFailure {
                error: io::Error::other(error),
                remaining,
            })
        }
        Err(panic) => {
            let text = panic.downcast_ref::<&str>().map(|t| (*t).to_owned());
            let text = text
                .or_else(|| panic.downcast_ref::<String>().cloned())
                .unwrap_or_default();
            let error = io::Error::other(format!("applying a log entry panicked: {text}"));
            Err(ApplyFailure {
                error,
                remaining: None,
            })
        }
    };

    // Sending the result fails if the Raft group has been stopped meanwhile, which is harmless.
    let _ = done.send(result);
}

/// Applies entries and removes them from the front of the queue. After an error, the queue holds
/// the unapplied entries.
fn apply_committed_raft_entries(
    target: &Target,
    mark: &mut AppliedMark,
    entries: &mut Entries,
    applied_entries: &AtomicU64,
) -> Result<(), StorageError> {
    while let Some((entry, _)) = entries.front() {
        let id = entry.log_id();
        let previous_last = mark.last.replace(id);
        let mut previous_membership = None;
        let applied = match &entry.payload {
            EntryPayload::Blank => target
                .advance_past_log_entry(id.index(), &mark.encode())
                .map(|()| Applied::Nothing),
            EntryPayload::Membership(membership) => {
                let new = StoredMembership::new(Some(id), membership.clone());
                previous_membership = Some(std::mem::replace(&mut mark.membership, new));
                target
                    .advance_past_log_entry(id.index(), &mark.encode())
                    .map(|()| Applied::Nothing)
            }
            EntryPayload::Normal(Proposal(bytes)) => {
                target.apply_log_entry(id.index(), bytes, &mark.encode())
            }
        };

        match applied {
            Ok(applied) => {
                applied_entries.fetch_add(1, Ordering::Relaxed);
                if let Some((_, Some(responder))) = entries.pop_front() {
                    responder.send(applied);
                }
            }
            Err(error) => {
                mark.last = previous_last;
                if let Some(membership) = previous_membership {
                    mark.membership = membership;
                }
                return Err(error);
            }
        }
    }
    Ok(())
}
