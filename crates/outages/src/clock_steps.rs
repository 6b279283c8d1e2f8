//! Waits until the cluster has judged a step of this node's clock.
//!
//! Until then, the cluster time ignores the step. A node that wakes from a suspension would thus see
//! no outage, and send the alerts of an evaluation that is minutes old.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use model::seam::Clock;

use crate::periods::TOLERATED_GAP;

/// The time in which a node notices a step of its clock, and asks the other nodes for theirs.
const JUDGEMENT_TIME: Duration = Duration::from_secs(2);

pub(crate) struct ClockSteps {
    local_clock: Arc<dyn Clock>,
    /// How many ms the local clock was ahead of the cluster's after the last step.
    judged_lead: AtomicI64,
}

impl ClockSteps {
    pub(crate) fn new(local_clock: Arc<dyn Clock>) -> Self {
        Self {
            local_clock,
            judged_lead: AtomicI64::new(0),
        }
    }

    /// Returns at once unless the local clock has just stepped.
    pub(crate) async fn wait_until_judged(&self, cluster_clock: &dyn Clock) {
        let lead = || (self.local_clock.now_ms()).saturating_sub(cluster_clock.now_ms());
        let step = lead().abs_diff(self.judged_lead.load(Ordering::Relaxed));
        if step > TOLERATED_GAP.unsigned_abs() {
            tokio::time::sleep(JUDGEMENT_TIME).await;
            self.judged_lead.store(lead(), Ordering::Relaxed);
        }
    }
}
