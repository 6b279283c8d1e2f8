//! Alerting while the cluster has no quorum and so evaluates no rules. The node keeps alerts
//! firing, locally and in external Alertmanagers, and sends the built-in alert `IsobarQuorumLost`.
//! None of this needs a lease or a write.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use alert::{Alert, Expiry};
use arc_swap::ArcSwap;
use config::LoadedConfig;
use model::TenantId;
use model::seam::Clock;
use replication::coordination::{Coordinator, Quorum};
use ruler::OutgoingAlert;
use ruler::notifier::Alertmanagers;
use ruler::quorum_alert::{
    ALERT_VALIDITY_MS, CHECK_INTERVAL, NAME, OutageDetector, QuorumLoss, quorum_lost_alert,
};
use tokio::sync::watch;

use super::Rules;
use crate::role::alerting::Alerting;

/// The number of checks without a quorum after which the node serves alerts and silences from its
/// own replica of the meta group.
const FALLBACK_AFTER_CHECKS: u32 = 4;
/// The number of quorum checks between two resends of the firing alerts.
const RESEND_AFTER_CHECKS: u32 = 120;
/// How long a node may take to become ready before it applies its alerting configuration early,
/// just so that it can send the `IsobarQuorumLost` alert.
const SLOW_START: Duration = Duration::from_secs(10);

struct QuorumWatcher {
    alerting: Alerting,
    external_alertmanagers: Arc<Alertmanagers>,
    coordinator: Coordinator,
    /// Whether no running node evaluates rules, which can also be the case with a quorum.
    rules_unassigned: watch::Receiver<bool>,
    clock: Arc<dyn Clock>,
    external_url: String,
}

/// Starts a task that watches the quorum until the node stops.
pub(super) fn start_quorum_watcher(
    alerting: &Alerting,
    external_alertmanagers: &Arc<Alertmanagers>,
    coordinator: Coordinator,
    rules_unassigned: watch::Receiver<bool>,
    clock: &Arc<dyn Clock>,
    external_url: String,
) {
    let external_alertmanagers = Arc::clone(external_alertmanagers);
    let clock = Arc::clone(clock);
    let watcher = QuorumWatcher {
        alerting: alerting.clone(),
        external_alertmanagers,
        coordinator,
        rules_unassigned,
        clock,
        external_url,
    };
    tokio::spawn(
        alerting
            .stopping
            .clone()
            .run_until_cancelled_owned(watcher.watch_quorum()),
    );
}

impl Rules {
    /// Enables the quorum alert if startup is slow. Run this while the node waits to become ready,
    /// which needs a quorum. Never returns.
    pub(in crate::role) async fn enable_quorum_loss_alert_if_startup_is_slow(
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
                tracing::error!(%error, "{NAME} cannot be sent before this node is ready")
            }
        }
        std::future::pending().await
    }

    /// Stops watching the quorum. Call this when the node begins to stop.
    pub(in crate::role) fn stop_quorum_alert(&self) {
        self.alerting.stopping.cancel();
    }
}

impl QuorumWatcher {
    async fn watch_quorum(self) {
        let built_in = self.alerting.alerting_api_handle();
        let mut detector = OutageDetector::default();
        let mut firing = None::<OutgoingAlert>;
        let mut next_hold = FALLBACK_AFTER_CHECKS;
        let mut next_resend = 0;
        // The number of consecutive checks in which no node had the role to evaluate rules.
        let mut unassigned_checks = 0u64;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(quorum) = self.coordinator.quorum_status() else {
                continue;
            };
            let has_quorum = quorum.has_meta_quorum && quorum.lost_shards.is_empty();
            detector.record_quorum_check(has_quorum);

            unassigned_checks = if *self.rules_unassigned.borrow() {
                unassigned_checks + 1
            } else {
                0
            };
            if has_quorum && unassigned_checks == 0 {
                built_in.record_quorum_seen();
            } else if has_quorum
                && unassigned_checks % u64::from(RESEND_AFTER_CHECKS) == 1
                && built_in.holds_lease()
            {
                self.resend_firing_alerts(self.clock.now_ms()).await;
            }
            if quorum.has_meta_quorum && built_in.is_serving_reads_from_replica() {
                built_in.load_read_only_alerting_state(None).await;
            }

            let now = self.clock.now_ms();
            if detector.checks_without_quorum() == 0 {
                (next_hold, next_resend) = (FALLBACK_AFTER_CHECKS, 0);
                if let Some(alert) = firing.take() {
                    tracing::info!("quorum restored: {NAME} is resolved");
                    self.send_alert(OutgoingAlert {
                        ends_at: now,
                        evaluated_at: now,
                        ..alert
                    })
                    .await;
                }
                continue;
            }

            let Some(labels) = self.alerting.external_labels.load_full() else {
                continue;
            };
            let needs_replica = !quorum.has_meta_quorum
                && !built_in.holds_lease()
                && !built_in.is_serving_reads_from_replica();
            if needs_replica
                && detector.checks_without_quorum() >= FALLBACK_AFTER_CHECKS
                && let Err(error) = self.alerting.serve_alerts_from_local_replica().await
                && detector.checks_without_quorum() >= next_hold
            {
                tracing::error!(%error, "failed to read the alerts in this node's replica");
            }

            if detector.checks_without_quorum() >= next_hold {
                next_hold = detector.checks_without_quorum() + RESEND_AFTER_CHECKS;
                self.resend_firing_alerts(now).await;
            }

            if detector.should_fire_quorum_alert()
                && detector.checks_without_quorum() >= next_resend
                && (firing.is_some() || self.should_send_alert(&quorum))
            {
                next_resend = detector.checks_without_quorum() + RESEND_AFTER_CHECKS;
                let fresh = quorum_lost_alert(describe_quorum_loss(&quorum), &labels, now);
                if firing.is_none() {
                    tracing::error!(summary = fresh.annotations.get("summary"), "{NAME} fires");
                }
                // Keep the labels of the firing alert, even if a reload has changed the external
                // labels.
                let OutgoingAlert {
                    labels, starts_at, ..
                } = firing.take().unwrap_or_else(|| fresh.clone());
                self.send_alert(
                    firing
                        .insert(OutgoingAlert {
                            labels,
                            starts_at,
                            ..fresh
                        })
                        .clone(),
                )
                .await;
            }
        }
    }

    /// Returns whether this node should send the `IsobarQuorumLost` alert. The holder of the
    /// alerting lease sends it. If no lease can be granted, every candidate for the lease sends it.
    /// So does any node that cannot reach a candidate.
    fn should_send_alert(&self, quorum: &Quorum) -> bool {
        self.alerting.alerting_api_handle().holds_lease()
            || !quorum.has_meta_quorum && self.alerting.has_role
            || !self
                .alerting
                .has_alerting_lease_candidate_among(&quorum.reachable)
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

        let to_outgoing = |alert: Alert| OutgoingAlert {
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
        };

        let alerts: Vec<OutgoingAlert> = self
            .alerting
            .alerting_api_handle()
            .firing_rule_alerts()
            .await
            .into_iter()
            .map(to_outgoing)
            .collect();
        self.external_alertmanagers
            .enqueue_alerts(&alerts, |alert| alert.expr.clone());
    }
}

fn describe_quorum_loss(quorum: &Quorum) -> QuorumLoss<'_> {
    QuorumLoss {
        has_meta_quorum: quorum.has_meta_quorum,
        lost_shards: quorum.lost_shards.len(),
        unreachable: &quorum.unreachable,
        node: &quorum.node,
    }
}
