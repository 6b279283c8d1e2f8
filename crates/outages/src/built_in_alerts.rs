//! Watches this cluster from the node's own memory, and sends the built-in alerts. While no rules
//! are evaluated, it also keeps alerts firing, locally and in external Alertmanagers. None of this
//! needs a lease or a write.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use alert::{Alert, Alerting, Expiry};
use model::seam::BoxFuture;
use model::{Failure, NodeId, TenantId};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::coordination::Quorum;
use replication::{Evaluations, Replication};
use ruler::OutgoingAlert;
use ruler::built_in::{
    ALERT_VALIDITY_MS, CHECK_INTERVAL, Incidents, NAMES, OutageDetector, Problem, QUORUM_LOST,
    QuorumLoss, RESEND_AFTER_CHECKS, Settings,
};
use ruler::notifier::Alertmanagers;

use crate::Tracker;
use crate::alert_copy::AlertCopy;

/// The number of checks without a quorum after which the node serves alerts and silences from its
/// own replica of the meta group.
const FALLBACK_AFTER_CHECKS: u32 = 4;
/// The number of checks between two updates of the copy of the firing alerts.
const COPY_AFTER_CHECKS: u32 = 30;

/// The part of a node in the cluster's alerting.
pub trait AlertingRole: Send + Sync {
    /// Returns the settings of the built-in alerts, or `None` until a configuration is applied.
    fn settings(&self) -> Option<Arc<Settings>>;
    /// Whether the node has the role `alert`.
    fn is_enabled(&self) -> bool;
    /// Returns the last known holder of the alerting lease.
    fn lease_holder(&self) -> Option<NodeId>;
    /// Whether one of `nodes` is a candidate for the alerting lease.
    fn has_lease_candidate_among(&self, nodes: &BTreeSet<NodeId>) -> bool;
    /// Serves alerts and silences from this node's replica of the meta group.
    fn serve_alerts_from_local_replica(&self) -> BoxFuture<'_, Result<(), Failure>>;
    /// Returns the firing alerts of rules in this node's replica of the meta group.
    fn read_firing_alerts(&self) -> BoxFuture<'_, Result<Vec<Alert>, Failure>>;
}

/// Where a node sends alerts.
pub struct AlertDestinations {
    /// The built-in Alertmanager.
    pub alerting: Alerting,
    /// The notifier for external Alertmanagers.
    pub external_alertmanagers: Arc<Alertmanagers>,
    /// The base URL of the links in alerts.
    pub external_url: String,
    /// The file in which the node keeps a copy of the firing alerts.
    pub firing_alerts_file: PathBuf,
}

struct Watcher {
    tracker: Arc<Tracker>,
    role: Box<dyn AlertingRole>,
    ruler: Weak<ruler::Manager>,
    alerting: Alerting,
    external_alertmanagers: Arc<Alertmanagers>,
    external_url: String,
    firing: Family<[(&'static str, &'static str); 1], Gauge>,
    detector: OutageDetector,
    incidents: Incidents,
    /// Whether `incidents` has the alerts that this node sent before its restart.
    has_resumed: bool,
    /// The number of checks since rules began or ceased to run.
    checks: u32,
    is_healthy: bool,
    alert_copy: AlertCopy,
}

/// Returns a task that watches the cluster and sends the built-in alerts.
pub fn start_built_in_alerts(
    tracker: Arc<Tracker>,
    role: Box<dyn AlertingRole>,
    ruler: Weak<ruler::Manager>,
    destinations: AlertDestinations,
    registry: &mut Registry,
) -> impl Future<Output = ()> + Send + use<> {
    let watcher = Watcher {
        tracker,
        role,
        ruler,
        alerting: destinations.alerting,
        external_alertmanagers: destinations.external_alertmanagers,
        external_url: destinations.external_url,
        firing: Family::default(),
        detector: OutageDetector::default(),
        incidents: Incidents::default(),
        has_resumed: false,
        checks: 0,
        is_healthy: false,
        alert_copy: AlertCopy::open(destinations.firing_alerts_file),
    };
    let help = "Whether this node sees the failure that a built-in alert reports";
    registry.register("isobar_built_in_alert_firing", help, watcher.firing.clone());
    for name in NAMES {
        watcher.firing.get_or_create(&[("alert", name)]).set(0);
    }
    watcher.watch_cluster()
}

impl Watcher {
    async fn watch_cluster(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let replication = self.tracker.replication.upgrade();
            let Some(quorum) = replication.and_then(|it| it.coordinator().quorum_status()) else {
                continue;
            };
            let has_quorum = has_quorum(&quorum);
            self.detector.record_quorum_check(has_quorum);
            self.report_progress(&quorum);
            self.keep_alerts_firing(&quorum, has_quorum).await;
            self.report_problems(&quorum).await;
        }
    }

    fn unassigned_roles(&self) -> Vec<&'static str> {
        let roles = self.tracker.roles.borrow();
        roles.unassigned.clone().unwrap_or_default()
    }

    async fn keep_alerts_firing(&mut self, quorum: &Quorum, has_quorum: bool) {
        let (alerting, now) = (self.alerting.clone(), self.tracker.clock.now_ms());
        if quorum.has_meta_quorum && alerting.is_serving_reads_from_replica() {
            alerting.load_read_only_alerting_state(None).await;
        }
        self.alert_copy.inherited.take_if(|_| has_quorum);
        let has_rules = has_quorum && !self.unassigned_roles().contains(&"rule");
        if has_rules {
            alerting.record_quorum_seen();
        }
        if self.role.settings().is_none() {
            return;
        }
        let is_healthy = has_rules && self.detector.checks_without_quorum() == 0;
        self.checks = match std::mem::replace(&mut self.is_healthy, is_healthy) == is_healthy {
            true => self.checks.wrapping_add(1),
            false => 1,
        };

        let is_resend_due = self.checks % RESEND_AFTER_CHECKS == FALLBACK_AFTER_CHECKS;
        if !quorum.has_meta_quorum
            && !alerting.holds_lease()
            && !alerting.is_serving_reads_from_replica()
            && self.detector.checks_without_quorum() >= FALLBACK_AFTER_CHECKS
            && let Err(error) = self.role.serve_alerts_from_local_replica().await
            && is_resend_due
        {
            tracing::error!(%error, "failed to read the alerts in this node's replica");
        }
        let has_external = !(self.external_alertmanagers.active_and_dropped_urls().0).is_empty();
        if !self.role.is_enabled() || !has_external {
            return;
        }
        if !has_rules && is_resend_due && (!has_quorum || alerting.holds_lease()) {
            self.renew_firing_alerts(now).await;
        } else if has_rules && self.checks.is_multiple_of(COPY_AFTER_CHECKS) {
            match self.role.read_firing_alerts().await {
                Ok(alerts) => self.alert_copy.update(alerts),
                Err(error) => {
                    tracing::error!(%error, "failed to read the alerts in this node's replica")
                }
            }
        }
    }

    fn report_progress(&self, quorum: &Quorum) {
        let Some(replication) = self.tracker.replication.upgrade() else {
            return;
        };
        if is_cause_of_failures_known(quorum, &replication) {
            replication.forget_failed_writes();
        }
        replication.report_evaluations(
            match self.ruler.upgrade().and_then(|it| it.evaluation_progress()) {
                None => Evaluations::Idle,
                Some(Ok(())) => Evaluations::Working,
                Some(Err(reason)) => Evaluations::Failing(reason),
            },
        );
    }

    fn find_problems(&self, quorum: &Quorum, now: i64) -> Vec<Problem> {
        let mut problems = Vec::new();
        // A node that restarts during the outage does not wait again for the others to start.
        let is_still_lost =
            !has_quorum(quorum) && (self.incidents.reported()).any(|it| it.name() == QUORUM_LOST);
        if is_still_lost || self.detector.should_fire_quorum_alert() {
            problems.push(Problem::quorum_lost(describe_quorum_loss(quorum)));
        }
        // Without a quorum, what this node knows of the others is outdated.
        let replication = self.tracker.replication.upgrade();
        let Some(replication) = replication.filter(|_| quorum.has_meta_quorum) else {
            problems.extend(
                self.incidents
                    .reported()
                    .filter(|it| it.name() != QUORUM_LOST),
            );
            return problems;
        };

        problems.extend(
            replication
                .write_obstacle()
                .as_deref()
                .map(Problem::cannot_store),
        );
        if has_quorum(quorum) && !quorum.stalled.is_empty() {
            problems.push(Problem::nodes_stalled(
                &quorum.stalled,
                replication.is_any_stall_ongoing(),
            ));
        }
        let failures = replication.describe_failing_work();
        if !is_cause_of_failures_known(quorum, &replication) && !failures.is_empty() {
            problems.push(Problem::no_progress(&failures));
        }
        problems.extend(
            self.unassigned_roles()
                .into_iter()
                .map(Problem::no_node_for_role),
        );
        let clocks = replication.nodes_with_wrong_clock();
        problems.extend((!clocks.is_empty()).then(|| Problem::clock_wrong(&clocks)));
        match self.tracker.find_overdue_senders(now) {
            Ok(senders) => {
                problems.extend((!senders.is_empty()).then(|| Problem::senders_missing(&senders)))
            }
            Err(error) => tracing::error!(%error, "failed to read which backlogs are overdue"),
        }
        match self.tracker.find_unauthorized_senders(now) {
            Ok(problem) => problems.extend(problem),
            Err(error) => tracing::error!(%error, "failed to read which senders are rejected"),
        }
        problems
    }

    async fn report_problems(&mut self, quorum: &Quorum) {
        let Some(settings) = self.role.settings() else {
            return;
        };
        let now = self.tracker.clock.now_ms();
        if !std::mem::replace(&mut self.has_resumed, true) {
            for alert in self.alerting.firing_built_in_alerts().await {
                self.incidents.resume(renew_alert(alert, now));
            }
        }
        let (problems, is_sender) = (self.find_problems(quorum, now), self.is_sender(quorum));
        let alerts = self.incidents.update(problems, &settings, is_sender, now);

        for name in NAMES {
            let summary = self.incidents.summary_if_firing(name, &settings);
            let gauge = self.firing.get_or_create(&[("alert", name)]);
            match (gauge.set(summary.is_some().into()), summary) {
                (0, Some(summary)) => tracing::error!(summary, "{name} fires"),
                (1, None) => tracing::info!("{name} is resolved"),
                _ => {}
            }
        }
        for alert in alerts {
            self.send_alert(alert).await;
        }
    }

    /// Returns whether this node sends built-in alerts. Nodes that reach each other choose the
    /// same one: the holder of the alerting lease, which has the silences, or else the first with
    /// an Alertmanager configuration.
    fn is_sender(&self, quorum: &Quorum) -> bool {
        if self.alerting.holds_lease() {
            return true;
        }
        let me = self.tracker.replication.upgrade().map(|it| it.node_id());
        let notifiers = self.tracker.roles.borrow().notifiers.clone();
        if notifiers.is_empty() {
            // External Alertmanagers deduplicate, and a node that is starting rather pages twice.
            return !quorum.has_meta_quorum && self.role.is_enabled()
                || !self.role.has_lease_candidate_among(&quorum.reachable);
        }
        let mut candidates = self.role.lease_holder().into_iter().chain(notifiers);
        let chosen = candidates.find(|node| {
            Some(*node) == me && !quorum.is_bypassed || quorum.reachable.contains(node)
        });
        chosen.is_none_or(|node| Some(node) == me)
    }

    async fn send_alert(&self, outgoing: OutgoingAlert) {
        let link = format!("{}/cluster", self.external_url);
        let relabeled = self.external_alertmanagers.relabel_alerts(vec![outgoing]);
        self.external_alertmanagers
            .enqueue_alerts(&relabeled, |_| link.clone());

        for OutgoingAlert {
            labels,
            annotations,
            starts_at,
            ends_at,
            evaluated_at,
            owner,
            ..
        } in relabeled
        {
            let alert = Alert {
                labels,
                annotations,
                starts_at,
                ends_at,
                updated_at: evaluated_at,
                timeout: false,
                generator_url: link.clone(),
                expiry: Expiry::Unknown,
                owner: owner.map(|tenant| tenant.to_string()),
                evidence: None,
                is_from_rule: false,
            };
            self.alerting.put_built_in_alert(alert).await;
        }
    }

    /// Renews the firing alerts of rules in the external Alertmanagers, because the nodes that sent
    /// them may be gone.
    async fn renew_firing_alerts(&mut self, now: i64) {
        let firing = match &self.alert_copy.inherited {
            Some(alerts) => alerts.clone(),
            None => self.alerting.firing_rule_alerts().await,
        };
        let alerts = Vec::from_iter(firing.iter().map(|it| OutgoingAlert {
            is_renewal: true,
            ..renew_alert(it.clone(), now)
        }));
        self.external_alertmanagers
            .enqueue_alerts(&alerts, |alert| alert.expr.clone());
        self.alert_copy.update(firing);
    }
}

fn renew_alert(alert: Alert, now: i64) -> OutgoingAlert {
    OutgoingAlert {
        labels: alert.labels,
        annotations: alert.annotations,
        starts_at: alert.starts_at,
        ends_at: now + ALERT_VALIDITY_MS,
        // The rule's expression is unknown here, so `expr` carries the alert's finished
        // generator URL instead.
        expr: alert.generator_url,
        evaluated_at: now,
        is_renewal: false,
        owner: alert.owner.and_then(|name| TenantId::new(&name).ok()),
        evidence: None,
    }
}

fn has_quorum(quorum: &Quorum) -> bool {
    quorum.has_meta_quorum && quorum.lost_shards.is_empty()
}

/// Whether another built-in alert covers writes and evaluations that fail.
fn is_cause_of_failures_known(quorum: &Quorum, replication: &Replication) -> bool {
    !has_quorum(quorum) || replication.write_obstacle().is_some()
}

fn describe_quorum_loss(quorum: &Quorum) -> QuorumLoss<'_> {
    QuorumLoss {
        has_meta_quorum: quorum.has_meta_quorum,
        lost_shards: quorum.lost_shards.len(),
        unreachable: &quorum.unreachable,
        stalled: &quorum.stalled,
        node: &quorum.node,
    }
}
