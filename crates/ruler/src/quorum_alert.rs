//! The built-in alert `IsobarQuorumLost`: when it fires and what it says. A cluster without a
//! quorum evaluates no rules, so no rule could raise this alert.

use std::time::Duration;

use model::{Labels, TenantId};

use crate::evaluation::OutgoingAlert;

/// The name of the built-in alert for a lost quorum.
pub const NAME: &str = "IsobarQuorumLost";
/// The interval between two quorum checks. Durations are counted in checks instead of elapsed time,
/// because a process that resumes after a freeze must first hear from its peers.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of checks without a quorum after which the alert fires. This is longer than an
/// election.
const FIRE_AFTER_CHECKS: u32 = 20;
/// The number of checks without a quorum after which the alert fires in a process that has never
/// seen a quorum. It is higher than [`FIRE_AFTER_CHECKS`], because the nodes of a cluster do not
/// all start at once.
const STARTUP_FIRE_AFTER_CHECKS: u32 = 120;
/// The number of consecutive checks with a quorum that end an outage.
const RECOVER_AFTER_CHECKS: u32 = 6;
/// How long a sent alert stays valid, in ms.
pub const ALERT_VALIDITY_MS: i64 = 240_000;

/// Tells a real loss of quorum apart from a leader election or a cluster that is still starting.
#[derive(Default)]
pub struct OutageDetector {
    had_quorum: bool,
    /// The number of checks without a quorum in the current outage; 0 outside an outage.
    checks_without_quorum: u32,
    healthy_checks: u32,
}

impl OutageDetector {
    /// Records whether a periodic check found a quorum. Call this once per [`CHECK_INTERVAL`].
    pub fn record_quorum_check(&mut self, has_quorum: bool) {
        self.healthy_checks = if has_quorum {
            self.healthy_checks.saturating_add(1)
        } else {
            0
        };
        self.checks_without_quorum = if self.healthy_checks >= RECOVER_AFTER_CHECKS {
            0
        } else {
            self.checks_without_quorum
                .saturating_add(u32::from(!has_quorum))
        };
        if has_quorum && !std::mem::replace(&mut self.had_quorum, true) {
            self.checks_without_quorum = 0;
        }
    }

    /// Returns the number of checks without a quorum in the current outage, or 0 outside an outage.
    pub fn checks_without_quorum(&self) -> u32 {
        self.checks_without_quorum
    }

    /// Returns whether the last check found no quorum, and the outage has lasted long enough for
    /// the alert to fire.
    pub fn should_fire_quorum_alert(&self) -> bool {
        self.healthy_checks == 0
            && self.checks_without_quorum
                >= if self.had_quorum {
                    FIRE_AFTER_CHECKS
                } else {
                    STARTUP_FIRE_AFTER_CHECKS
                }
    }
}

/// Describes which Raft groups have lost their quorum, as seen by one node.
#[derive(Clone, Copy, Debug)]
pub struct QuorumLoss<'a> {
    /// Whether the meta group still has a quorum.
    pub has_meta_quorum: bool,
    /// The number of shards without a quorum.
    pub lost_shards: usize,
    /// The names of the storage nodes that the node cannot reach.
    pub unreachable: &'a [String],
    /// The name of the node that raises the alert.
    pub node: &'a str,
}

/// Returns the alert for a loss of quorum, firing from `now` (ms).
pub fn quorum_lost_alert(
    quorum: QuorumLoss<'_>,
    external_labels: &Labels,
    now: i64,
) -> OutgoingAlert {
    let problem = match (quorum.has_meta_quorum, quorum.lost_shards) {
        (false, _) => "The Isobar cluster has lost its quorum".to_owned(),
        (true, 1) => "A shard of the Isobar cluster has lost its quorum".to_owned(),
        (true, count) => format!("{count} shards of the Isobar cluster have lost their quorum"),
    };
    let cause = match quorum.unreachable {
        [] => "sees no leader".to_owned(),
        names => format!("cannot reach {}", names.join(", ")),
    };
    let summary = format!("{problem}: node {} {cause}.", quorum.node);
    let description = "Rules are not evaluated, so no new alert can fire; firing alerts stay firing. Writes and queries fail. \
                       Restore the nodes or the network between them.";

    OutgoingAlert {
        labels: external_labels
            .with_label("alertname", NAME)
            .with_label("severity", "critical"),
        annotations: Labels::empty()
            .with_label("summary", &summary)
            .with_label("description", description),
        starts_at: now,
        ends_at: now + ALERT_VALIDITY_MS,
        expr: String::new(),
        evaluated_at: now,
        owner: Some(TenantId::anonymous()),
        evidence: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_alert_ignores_elections_and_startup_and_survives_flapping() {
        let mut detector = OutageDetector::default();
        let mut state_after = |checks: u32, has_quorum: bool| {
            (0..checks).for_each(|_| detector.record_quorum_check(has_quorum));
            (
                detector.should_fire_quorum_alert(),
                detector.checks_without_quorum > 0,
            )
        };

        assert_eq!(
            state_after(STARTUP_FIRE_AFTER_CHECKS - 1, false),
            (false, true)
        );
        assert_eq!(state_after(1, true), (false, false));

        for _ in 0..3 {
            assert_eq!(state_after(FIRE_AFTER_CHECKS - 1, false), (false, true));
            assert_eq!(state_after(RECOVER_AFTER_CHECKS, true), (false, false));
        }

        assert_eq!(state_after(FIRE_AFTER_CHECKS, false), (true, true));
        assert_eq!(state_after(RECOVER_AFTER_CHECKS - 1, true), (false, true));
        assert_eq!(state_after(1, false), (true, true));
        assert_eq!(state_after(RECOVER_AFTER_CHECKS, true), (false, false));
    }
}
