//! The built-in alerts: when they fire and what they say. They report the failures that keep rules
//! from working, so they need neither samples nor rule files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{Labels, TenantId};

use crate::evaluation::OutgoingAlert;

/// The name of the alert for a lost quorum.
pub const QUORUM_LOST: &str = "IsobarQuorumLost";
const CANNOT_STORE: &str = "IsobarCannotStore";
const NO_NODE_FOR_ROLE: &str = "IsobarNoNodeForRole";
const CLOCK_WRONG: &str = "IsobarClockWrong";
const SENDERS_MISSING: &str = "IsobarSendersMissing";
const NODE_STALLED: &str = "IsobarNodeStalled";
const NO_PROGRESS: &str = "IsobarNoProgress";
const SENDERS_REJECTED: &str = "IsobarSendersRejected";
/// The names of all built-in alerts.
pub const NAMES: [&str; 8] = [
    QUORUM_LOST,
    CANNOT_STORE,
    NO_NODE_FOR_ROLE,
    CLOCK_WRONG,
    SENDERS_MISSING,
    NODE_STALLED,
    NO_PROGRESS,
    SENDERS_REJECTED,
];

/// The number of senders that an alert names.
const NAMED_SENDERS: usize = 20;
/// The number of checks between two resends of an alert.
pub const RESEND_AFTER_CHECKS: u32 = 120;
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
/// The number of checks that a restarted node gets to see again what it has reported before.
const RESUME_CHECKS: u32 = 30;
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
    /// A sentence for each stalled node.
    pub stalled: &'a [String],
    /// The name of the node that raises the alert.
    pub node: &'a str,
}

/// A failure that a node sees. All nodes give it the same labels, so only the summary names nodes.
#[derive(Clone, Debug)]
pub struct Problem {
    labels: Labels,
    summary: String,
    description: String,
    /// Whether the failure has ended and may recur. That keeps its alert, but does not start it.
    is_recovering: bool,
}

impl Problem {
    fn new(name: &str, summary: String, description: &str) -> Self {
        Self {
            labels: Labels::empty().with_label("alertname", name),
            summary,
            description: description.to_owned(),
            is_recovering: false,
        }
    }

    /// The meta group or a shard has no quorum.
    pub fn quorum_lost(quorum: QuorumLoss<'_>) -> Self {
        let problem = match (quorum.has_meta_quorum, quorum.lost_shards) {
            (false, _) => "The Isobar cluster has lost its quorum".to_owned(),
            (true, 1) => "A shard of the Isobar cluster has lost its quorum".to_owned(),
            (true, count) => format!("{count} shards of the Isobar cluster have lost their quorum"),
        };
        let (node, mut causes) = (quorum.node, quorum.stalled.to_vec());
        match quorum.unreachable {
            [] if causes.is_empty() => causes.push(format!("node {node} sees no leader")),
            [] => {}
            names => causes.insert(0, format!("node {node} cannot reach {}", names.join(", "))),
        }
        let description = "Rules are not evaluated, so no new alert can fire; firing alerts stay firing. Writes and queries fail. \
                           Restore the nodes, their disks or the network between them.";
        Self::new(
            QUORUM_LOST,
            format!("{problem}: {}.", causes.join("; ")),
            description,
        )
    }

    /// Writes fail because of `obstacle`.
    pub fn cannot_store(obstacle: &str) -> Self {
        let description = "Rules see no new samples; firing alerts stay firing. Senders buffer their samples for a limited time. \
                           Free or add disk space, or restart the nodes whose WAL has failed.";
        Self::new(
            CANNOT_STORE,
            format!(
                "Isobar cannot store samples: {}.",
                obstacle.trim_end_matches('.')
            ),
            description,
        )
    }

    /// Nodes respond, but wait for their disks. `nodes` has a sentence for each.
    pub fn nodes_stalled(nodes: &[String], is_ongoing: bool) -> Self {
        let description = "The cluster tolerates fewer failures, and is slow if no healthy node can take over. \
                           Check the volume and its limits. The node returns by itself once it is fast again.";
        Self {
            is_recovering: !is_ongoing,
            ..Self::new(
                NODE_STALLED,
                format!("Isobar {}.", nodes.join(", and ")),
                description,
            )
        }
    }

    /// Nothing is stored or evaluated, and no other alert knows why. `failures` has a sentence for each.
    pub fn no_progress(failures: &[String]) -> Self {
        let description =
            "New incidents may go unnoticed. Check the cluster status and the log of that node.";
        let summary = format!("Isobar makes no progress: {}.", failures.join(", and "));
        Self::new(NO_PROGRESS, summary, description)
    }

    /// Work is configured for `role`, and no running node does it.
    pub fn no_node_for_role(role: &str) -> Self {
        let summary = format!("No running Isobar node does the work of the role {role}.");
        let description = "New incidents may go unnoticed; firing alerts stay firing. Start the nodes with that role, \
                           or restore the network to them and from them to the Kubernetes API server.";
        let mut problem = Self::new(NO_NODE_FOR_ROLE, summary, description);
        problem.labels = problem.labels.with_label("role", role);
        problem
    }

    /// The clocks of `nodes` differ from the cluster's by so many ms.
    pub fn clock_wrong(nodes: &[(String, i64)]) -> Self {
        let offsets = nodes
            .iter()
            .map(|(name, ms)| format!("{name} ({:+.0} s)", *ms as f64 / 1000.0));
        let summary = format!(
            "Clocks differ from that of the Isobar cluster: {}.",
            Vec::from_iter(offsets).join(", ")
        );
        let description = "Scrapes, rules and queries use the cluster's clock, which is right only while most clocks are. \
                           Fix the time synchronization.";
        Self::new(CLOCK_WRONG, summary, description)
    }

    /// Rules have stopped waiting for the backlog of these targets of each tenant.
    pub fn senders_missing(by_tenant: &BTreeMap<String, BTreeSet<String>>) -> Self {
        let mut names = Vec::new();
        for (tenant, senders) in by_tenant {
            names.extend(senders.iter().map(|sender| match tenant.as_str() {
                TenantId::ANONYMOUS => sender.clone(),
                _ => format!("{sender} of tenant {tenant}"),
            }));
        }
        let more = if names.len() > NAMED_SENDERS {
            " and more"
        } else {
            ""
        };
        names.truncate(NAMED_SENDERS);
        let summary = format!(
            "A backlog is still arriving after an outage of Isobar, for example that of {}{more}.",
            names.join(", ")
        );
        let description = "Rules no longer wait for their samples, so alerts on them may resolve although the incident lasts. \
                           Check these senders and their queues.";
        Self::new(SENDERS_MISSING, summary, description)
    }

    /// Senders are rejected until a setting changes. `rejections` has a sentence for each tenant.
    pub fn senders_rejected(rejections: &[String], is_ongoing: bool) -> Self {
        let shown = &rejections[..rejections.len().min(NAMED_SENDERS)];
        let summary = format!("Isobar rejects samples or alerts: {}.", shown.join("; "));
        let description = "Rules do not see these samples, and these alerts page nobody. Senders retry for a limited time. \
                           Change the setting that the summary names, or stop the sender if it is not yours.";
        Self {
            is_recovering: !is_ongoing,
            ..Self::new(SENDERS_REJECTED, summary, description)
        }
    }

    /// Returns the name of the alert.
    pub fn name(&self) -> &str {
        self.labels.get("alertname").unwrap_or_default()
    }
}

/// The configuration of the built-in alerts.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The external labels and the severity.
    pub labels: Labels,
    /// How long a problem must last before its alert fires, in ms.
    pub for_duration: i64,
}

#[derive(Debug)]
struct Incident {
    problem: Problem,
    failed_checks: u32,
    healthy_checks: u32,
    /// The alert as last sent by this node, and `failed_checks` at that time.
    sent: Option<(OutgoingAlert, u32)>,
}

/// The pending and firing built-in alerts of one node.
#[derive(Debug, Default)]
pub struct Incidents {
    by_labels: BTreeMap<Labels, Incident>,
    /// The number of checks for which resumed alerts do not resolve yet.
    grace_checks: u32,
}

impl Incidents {
    /// Continues an alert that this node sent before its restart.
    pub fn resume(&mut self, alert: OutgoingAlert) {
        let label = |name| alert.labels.get(name).unwrap_or_default();
        let text = |name| alert.annotations.get(name).unwrap_or_default();
        let problem = match label("alertname") {
            NO_NODE_FOR_ROLE => Problem::no_node_for_role(label("role")),
            name => Problem::new(name, text("summary").to_owned(), text("description")),
        };
        let incident = Incident {
            problem,
            failed_checks: RESEND_AFTER_CHECKS,
            healthy_checks: 0,
            sent: Some((alert, 0)),
        };
        self.by_labels
            .insert(incident.problem.labels.clone(), incident);
        self.grace_checks = RESUME_CHECKS;
    }

    /// Records the `problems` that one check has found, and returns the alerts to send. Only a
    /// node that `is_sender` starts an alert, and it then sends it until it resolves.
    pub fn update(
        &mut self,
        problems: Vec<Problem>,
        settings: &Settings,
        is_sender: bool,
        now: i64,
    ) -> Vec<OutgoingAlert> {
        self.grace_checks = self.grace_checks.saturating_sub(1);
        for incident in self.by_labels.values_mut() {
            incident.healthy_checks += 1;
        }
        for mut problem in problems {
            let known = self.by_labels.remove(&problem.labels);
            problem.is_recovering &= !known.as_ref().is_some_and(|it| it.is_firing(settings));
            let (failed_checks, sent) = known.map_or((0, None), |it| (it.failed_checks, it.sent));
            let incident = Incident {
                problem,
                failed_checks: failed_checks.saturating_add(1),
                healthy_checks: 0,
                sent,
            };
            self.by_labels
                .insert(incident.problem.labels.clone(), incident);
        }

        let mut outgoing = Vec::new();
        self.by_labels.retain(|_, incident| {
            if incident.healthy_checks >= RECOVER_AFTER_CHECKS && self.grace_checks == 0 {
                let resolve = |(alert, _)| OutgoingAlert {
                    ends_at: now,
                    evaluated_at: now,
                    ..alert
                };
                outgoing.extend(incident.sent.take().map(resolve));
                return false;
            }
            let is_due = match &incident.sent {
                Some((_, checks)) => incident.failed_checks - checks >= RESEND_AFTER_CHECKS,
                None => is_sender && incident.is_firing(settings),
            };
            if is_due && incident.healthy_checks == 0 {
                outgoing.push(incident.send(settings, now));
            }
            true
        });
        outgoing
    }

    /// Returns the summary of the alert `name` if it fires, whichever node sends it.
    pub fn summary_if_firing(&self, name: &str, settings: &Settings) -> Option<&str> {
        let mut firing = self
            .by_labels
            .values()
            .filter(|incident| incident.is_firing(settings));
        let incident = firing.find(|incident| incident.problem.name() == name)?;
        Some(&incident.problem.summary)
    }

    /// Returns the problems for which this node has sent an alert.
    pub fn reported(&self) -> impl Iterator<Item = Problem> {
        let reported = self
            .by_labels
            .values()
            .filter(|incident| incident.sent.is_some());
        reported.map(|incident| incident.problem.clone())
    }
}

impl Incident {
    fn is_firing(&self, settings: &Settings) -> bool {
        // These two are reported only after a wait of their own.
        [QUORUM_LOST, SENDERS_MISSING].contains(&self.problem.name())
            || self.sent.is_some()
            || !self.problem.is_recovering
                && (CHECK_INTERVAL * self.failed_checks).as_millis() as i64 > settings.for_duration
    }

    fn send(&mut self, settings: &Settings, now: i64) -> OutgoingAlert {
        // A firing alert keeps its labels, even if a reload has changed the settings.
        let (labels, starts_at) = match self.sent.take() {
            Some((alert, _)) => (alert.labels, alert.starts_at),
            None => {
                let add = |labels: Labels, (name, value)| labels.with_label(name, value);
                (
                    self.problem
                        .labels
                        .iter()
                        .fold(settings.labels.clone(), add),
                    now,
                )
            }
        };
        let alert = OutgoingAlert {
            labels,
            annotations: Labels::empty()
                .with_label("summary", &self.problem.summary)
                .with_label("description", &self.problem.description),
            starts_at,
            ends_at: now + ALERT_VALIDITY_MS,
            expr: String::new(),
            evaluated_at: now,
            owner: Some(TenantId::anonymous()),
            evidence: None,
            is_renewal: false,
        };
        self.sent = Some((alert.clone(), self.failed_checks));
        alert
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_problem_is_one_alert_that_its_first_sender_renews_and_resolves() {
        let settings = Settings {
            labels: Labels::empty().with_label("severity", "high"),
            for_duration: 60_000,
        };
        let (mut incidents, mut now) = (Incidents::default(), 0);
        let mut run = |checks, is_failing: bool, is_sender| {
            Vec::from_iter((0..checks).flat_map(|_| {
                now += 500;
                let problems =
                    Vec::from_iter(is_failing.then(|| Problem::no_node_for_role("scrape")));
                incidents.update(problems, &settings, is_sender, now)
            }))
        };

        assert_eq!(run(120, true, true), []);
        assert_eq!(run(RECOVER_AFTER_CHECKS, false, true), []);
        assert_eq!(run(200, true, false), []);
        let [firing] = run(1, true, true).try_into().unwrap();
        let labels = [
            ("alertname", "IsobarNoNodeForRole"),
            ("role", "scrape"),
            ("severity", "high"),
        ];
        assert_eq!(firing.labels, Labels::from_pairs(labels).unwrap());

        assert_eq!(run(RECOVER_AFTER_CHECKS - 1, false, true), []);
        let [renewed] = run(RESEND_AFTER_CHECKS, true, false).try_into().unwrap();
        assert!(renewed.starts_at == firing.starts_at && renewed.evaluated_at < firing.ends_at);
        let [resolved] = run(200, false, false).try_into().unwrap();
        assert_eq!(
            (resolved.labels, resolved.ends_at),
            (firing.labels, resolved.evaluated_at)
        );
    }

    #[test]
    fn a_short_stall_pages_only_if_it_recurs_before_the_node_has_returned() {
        let settings = Settings {
            labels: Labels::empty(),
            for_duration: 60_000,
        };
        let mut incidents = Incidents::default();
        let mut sent = |checks, is_ongoing| {
            let problems = || vec![Problem::nodes_stalled(&[], is_ongoing)];
            (0..checks)
                .flat_map(|_| incidents.update(problems(), &settings, true, 1))
                .count()
        };
        assert_eq!([sent(20, true), sent(119, false), sent(1, true)], [0, 0, 1]);
    }

    #[test]
    fn a_restarted_node_renews_and_resolves_its_alert_although_another_is_the_sender() {
        let settings = Settings {
            labels: Labels::empty().with_label("region", "eu"),
            for_duration: 0,
        };
        let problems = || vec![Problem::no_node_for_role("rule")];
        let sent = Incidents::default().update(problems(), &settings, true, 1);
        let mut incidents = Incidents::default();
        incidents.resume(sent[0].clone());
        let mut ends = |checks, problems: fn() -> Vec<Problem>| {
            let alerts =
                (0..checks).flat_map(|_| incidents.update(problems(), &settings, false, 2));
            Vec::from_iter(alerts.map(|alert| (alert.starts_at, alert.ends_at)))
        };

        assert_eq!(ends(RESUME_CHECKS - 1, Vec::new), []);
        assert_eq!(
            ends(RESEND_AFTER_CHECKS, problems),
            [(1, 2 + ALERT_VALIDITY_MS)]
        );
        assert_eq!(ends(RECOVER_AFTER_CHECKS, Vec::new), [(1, 2)]);
    }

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
