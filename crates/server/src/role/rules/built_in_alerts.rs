//! Watches this cluster from the node's own memory, and sends the built-in alerts. While no rules
//! are evaluated, it also keeps alerts firing, locally and in external Alertmanagers. None of this
//! needs a lease or a write.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use alert::{Alert, Expiry};
use arc_swap::ArcSwap;
use config::LoadedConfig;
use model::seam::Clock;
use model::{NodeId, TenantId};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::coordination::Quorum;
use ruler::built_in::{
    ALERT_VALIDITY_MS, CHECK_INTERVAL, Incidents, NAMES, OutageDetector, Problem, QUORUM_LOST,
    QuorumLoss, RESEND_AFTER_CHECKS,
};
use ruler::notifier::Alertmanagers;
use ruler::{CoordinationStore as _, OutgoingAlert};

use super::coordination::RuleCoordination;
use super::{AlertForwarder, Rules};
use crate::role::alerting::Alerting;

/// The number of checks without a quorum after which the node serves alerts and silences from its
/// own replica of the meta group.
const FALLBACK_AFTER_CHECKS: u32 = 4;
/// How long a node may take to become ready before it applies its alerting configuration early,
/// just so that it can send built-in alerts.
const SLOW_START: Duration = Duration::from_secs(10);

struct Watcher {
    alerting: Alerting,
    external_alertmanagers: Arc<Alertmanagers>,
    coordination: Arc<RuleCoordination>,
    clock: Arc<dyn Clock>,
    external_url: String,
    firing: Family<[(&'static str, &'static str); 1], Gauge>,
    detector: OutageDetector,
    incidents: Incidents,
    /// Whether `incidents` has the alerts that this node sent before its restart.
    has_resumed: bool,
    /// The number of consecutive checks in which no rules could be evaluated.
    checks_without_rules: u32,
}

/// Starts a task that watches the cluster until the node stops.
pub(super) fn start_watching(
    destinations: &AlertForwarder,
    coordination: &Arc<RuleCoordination>,
    clock: &Arc<dyn Clock>,
    registry: &mut Registry,
) {
    let watcher = Watcher {
        alerting: destinations.alerting.clone(),
        external_alertmanagers: Arc::clone(&destinations.external_alertmanagers),
        coordination: Arc::clone(coordination),
        clock: Arc::clone(clock),
        external_url: destinations.external_url.clone(),
        firing: Family::default(),
        detector: OutageDetector::default(),
        incidents: Incidents::default(),
        has_resumed: false,
        checks_without_rules: 0,
    };
    let help = "Whether this node sees the failure that a built-in alert reports";
    registry.register("isobar_built_in_alert_firing", help, watcher.firing.clone());
    for name in NAMES {
        watcher.firing.get_or_create(&[("alert", name)]).set(0);
    }
    let stopping = watcher.alerting.stopping.clone();
    tokio::spawn(stopping.run_until_cancelled_owned(watcher.watch_cluster()));
}

impl Rules {
    /// Enables built-in alerts if startup is slow. Run this while the node waits to become ready,
    /// which needs a quorum. Never returns.
    pub(in crate::role) async fn enable_built_in_alerts_if_startup_is_slow(
        &self,
        loaded: &ArcSwap<LoadedConfig>,
        scraper: &scrape::Manager,
    ) -> Infallible {
        tokio::time::sleep(SLOW_START).await;
        let loaded = loaded.load_full();
        match self
            .external_alertmanagers
            .validate_config_and_build_clients(&loaded.alerting)
            .and_then(|a| {
                Ok((
                    a,
                    self.alerting
                        .load_and_validate_alertmanager_config(&loaded)?,
                ))
            }) {
            Ok((notifier, alerting)) => {
                self.external_alertmanagers
                    .apply_config(notifier, scraper.discovery_context());
                self.alerting.apply_config_to_built_in_alerts(alerting);
            }
            Err(error) => {
                tracing::error!(%error, "built-in alerts cannot be sent before this node is ready")
            }
        }
        std::future::pending().await
    }

    /// Stops watching the cluster. Call this when the node begins to stop.
    pub(in crate::role) fn stop_built_in_alerts(&self) {
        self.alerting.stopping.cancel();
    }
}

impl Watcher {
    async fn watch_cluster(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let replication = self.coordination.availability.replication.upgrade();
            let Some(quorum) = replication.and_then(|it| it.coordinator().quorum_status()) else {
                continue;
            };
            let has_quorum = has_quorum(&quorum);
            self.detector.record_quorum_check(has_quorum);
            self.keep_alerts_firing(&quorum, has_quorum).await;
            self.report_problems(&quorum).await;
        }
    }

    fn unassigned_roles(&self) -> Vec<&'static str> {
        let roles = self.coordination.availability.roles.borrow();
        roles.unassigned.clone().unwrap_or_default()
    }

    async fn keep_alerts_firing(&mut self, quorum: &Quorum, has_quorum: bool) {
        let alerting = self.alerting.alerting_api_handle();
        if quorum.has_meta_quorum && alerting.is_serving_reads_from_replica() {
            alerting.load_read_only_alerting_state(None).await;
        }
        if has_quorum && !self.unassigned_roles().contains(&"rule") {
            alerting.record_quorum_seen();
            if self.detector.checks_without_quorum() == 0 {
                self.checks_without_rules = 0;
            }
            return;
        }
        if self.alerting.built_in.load().is_none() {
            return;
        }

        self.checks_without_rules = self.checks_without_rules.wrapping_add(1);
        let is_resend_due =
            self.checks_without_rules % RESEND_AFTER_CHECKS == FALLBACK_AFTER_CHECKS;
        if !quorum.has_meta_quorum
            && !alerting.holds_lease()
            && !alerting.is_serving_reads_from_replica()
            && self.detector.checks_without_quorum() >= FALLBACK_AFTER_CHECKS
            && let Err(error) = self.alerting.serve_alerts_from_local_replica().await
            && is_resend_due
        {
            tracing::error!(%error, "failed to read the alerts in this node's replica");
        }
        if is_resend_due && (!has_quorum || alerting.holds_lease()) {
            self.resend_firing_alerts(self.clock.now_ms()).await;
        }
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
        let replication = self.coordination.availability.replication.upgrade();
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
        problems.extend(
            self.unassigned_roles()
                .into_iter()
                .map(Problem::no_node_for_role),
        );
        let clocks = replication.nodes_with_wrong_clock();
        problems.extend((!clocks.is_empty()).then(|| Problem::clock_wrong(&clocks)));
        match ruler::read_missing_senders(self.coordination.records(), now) {
            Ok(senders) => {
                problems.extend((!senders.is_empty()).then(|| Problem::senders_missing(&senders)))
            }
            Err(error) => tracing::error!(%error, "failed to read which senders are missing"),
        }
        problems
    }

    async fn report_problems(&mut self, quorum: &Quorum) {
        let Some(settings) = self.alerting.built_in.load_full() else {
            return;
        };
        let now = self.clock.now_ms();
        if !std::mem::replace(&mut self.has_resumed, true) {
            for alert in self
                .alerting
                .alerting_api_handle()
                .firing_built_in_alerts()
                .await
            {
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
        if self.alerting.alerting_api_handle().holds_lease() {
            return true;
        }
        let me = NodeId(self.coordination.local_peer().node);
        let notifiers = self
            .coordination
            .availability
            .roles
            .borrow()
            .notifiers
            .clone();
        if notifiers.is_empty() {
            // External Alertmanagers deduplicate, and a node that is starting rather pages twice.
            return !quorum.has_meta_quorum && self.alerting.has_role
                || !self
                    .alerting
                    .has_alerting_lease_candidate_among(&quorum.reachable);
        }
        let mut candidates = self.alerting.lease_holder().into_iter().chain(notifiers);
        let chosen = candidates.find(|node| *node == me || quorum.reachable.contains(node));
        chosen.is_none_or(|node| node == me)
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
            };
            self.alerting
                .alerting_api_handle()
                .put_built_in_alert(alert)
                .await;
        }
    }

    /// Resends the firing alerts of all rules to the external Alertmanagers, because the nodes that
    /// sent them may be gone.
    async fn resend_firing_alerts(&self, now: i64) {
        if !self.alerting.has_role
            || self
                .external_alertmanagers
                .active_and_dropped_urls()
                .0
                .is_empty()
        {
            return;
        }

        let alerts: Vec<OutgoingAlert> = self
            .alerting
            .alerting_api_handle()
            .firing_rule_alerts()
            .await
            .into_iter()
            .map(|alert| renew_alert(alert, now))
            .collect();
        self.external_alertmanagers
            .enqueue_alerts(&alerts, |alert| alert.expr.clone());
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
        owner: alert.owner.and_then(|name| TenantId::new(&name).ok()),
        evidence: None,
    }
}

fn has_quorum(quorum: &Quorum) -> bool {
    quorum.has_meta_quorum && quorum.lost_shards.is_empty()
}

fn describe_quorum_loss(quorum: &Quorum) -> QuorumLoss<'_> {
    QuorumLoss {
        has_meta_quorum: quorum.has_meta_quorum,
        lost_shards: quorum.lost_shards.len(),
        unreachable: &quorum.unreachable,
        node: &quorum.node,
    }
}
