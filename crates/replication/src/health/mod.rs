//! Judges nodes by the progress of their work, because a node that responds may do none.
//!
//! Each node measures how long its WAL has been waiting for an fsync, and its apply threads for an
//! entry (`waits`). It reports that in its status, so all nodes reach the same judgement:
//!
//! | state | when | consequence |
//! |---|---|---|
//! | slow | a wait lasts [`SLOW`], or its memory is exhausted | It takes over no work. |
//! | stalled | it has been slow for [`STALL`], until it has been fast for [`RECOVERY`] | It gives up each group and lease that healthy nodes can take over (`monitor`). |
//! | relieved | it has given up all of them | It is unready, and counts as dead. |
//! | hung | one fsync lasts [`STALL`] | It counts towards no quorum. |
//!
//! Timeouts that include an fsync grow with the disks that are still in use, so a cluster of slow
//! nodes works. `failing_writes` notices that nothing is stored, whatever the cause.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;
use parking_lot::{Mutex, RwLock};

use self::failing_writes::FailingWrites;

mod failing_writes;
pub(crate) mod monitor;
mod report;
mod waits;

/// Above the two seconds that throttled cloud volumes take.
const SLOW: Duration = Duration::from_secs(3);
const STALL: Duration = Duration::from_secs(10);
const RECOVERY: Duration = Duration::from_secs(60);
/// A request can wait for the entry before its own, and each entry for the fsync before its own.
const FSYNCS_PER_REQUEST: u32 = 4;

/// What a node reports about its work. `proto/peer.proto` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) fsync_wait: Duration,
    pub(crate) apply_wait: Duration,
    pub(crate) is_stalled: bool,
    pub(crate) is_relieved: bool,
    pub(crate) out_of_service_for: Duration,
    pub(crate) write_failure: Option<String>,
    pub(crate) evaluation_failure: Option<String>,
    pub(crate) is_evaluating: bool,
    pub(crate) is_out_of_memory: bool,
}

impl Progress {
    /// A node without memory makes writes wait too.
    pub(crate) fn is_slow(&self) -> bool {
        self.has_long_wait() || self.is_out_of_memory
    }

    fn has_long_wait(&self) -> bool {
        self.fsync_wait.max(self.apply_wait) >= SLOW
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.fsync_wait >= STALL
    }

    /// Whether the node can take over work.
    pub(crate) fn is_healthy(&self) -> bool {
        !self.is_slow() && !self.is_stalled && self.out_of_service_for.is_zero()
    }

    /// Returns the states that other nodes must learn of at once.
    pub(crate) fn states(&self) -> [bool; 4] {
        [
            self.is_slow(),
            self.is_stalled,
            self.is_relieved,
            self.is_hung(),
        ]
    }
}

/// Whether a node evaluates the rules that it owns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Evaluations {
    /// None was due recently.
    #[default]
    Idle,
    /// It has recently evaluated a rule, or is waiting for a backlog.
    Working,
    /// All recent evaluations have failed. Holds a reason.
    Failing(String),
}

/// The progress of all nodes, as this node knows it.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The last report of each node, including this one.
    reports: RwLock<BTreeMap<NodeId, Progress>>,
    disk_allowance: Mutex<Duration>,
    evaluations: Mutex<Evaluations>,
    pub(crate) failing_writes: FailingWrites,
}

impl Health {
    /// Records what `node` has reported.
    pub(crate) fn record(&self, node: NodeId, progress: Option<Progress>) {
        match progress {
            Some(progress) => self.reports.write().insert(node, progress),
            None => self.reports.write().remove(&node),
        };
    }

    /// Returns the last report of `node`. A node without one is judged by its responses alone.
    pub(crate) fn of(&self, node: NodeId) -> Progress {
        self.reports.read().get(&node).cloned().unwrap_or_default()
    }

    /// Returns what to add to a timeout that includes an fsync. It is zero with ordinary disks.
    pub(crate) fn disk_allowance(&self) -> Duration {
        *self.disk_allowance.lock()
    }
}
