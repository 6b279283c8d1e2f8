//! Alerting while the cluster has no quorum and so evaluates no rules. The node keeps alerts firing, locally and in external
//! Alertmanagers, and sends the built-in alert `IsobarQuorumLost`. None of this needs a lease or a write.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use alert::{Alert, Expiry};
use arc_swap::ArcSwap;
use config::LoadedConfig;
use model::seam::Clock;
use model::{Labels, TenantId};
use replication::coordination::{Coordinator, Quorum};
use ruler::OutgoingAlert;
use ruler::notifier::Alertmanagers;
use tokio::sync::watch;

use super::Rules;
use crate::role::alerting::Alerting;

pub(in crate::role) const NAME: &str = "IsobarQuorumLost";
/// Between two checks. Periods are counted in checks, not timed: a process that was frozen first has to hear its peers.
const CHECK: Duration = Duration::from_millis(500);
/// Checks without a quorum until the node turns to its own replica.
const FALL_BACK: u32 = 4;
/// Checks without a quorum until the alert fires: longer than an election.
const FIRE: u32 = 20;
/// The same for a process that has never seen a quorum: the nodes of a cluster do not start at once.
const FIRE_AT_START: u32 = 120;
/// Checks in a row with a quorum that end an outage.
const RECOVERED: u32 = 6;
/// Checks between two resends.
const RESEND: u32 = 120;
/// For how long a sent alert is valid, ms.
const VALIDITY: i64 = 240_000;
/// How long a start may take before the configuration is applied for this alert alone.
const SLOW_START: Duration = Duration::from_secs(10);

/// Tells outages from elections and starts.
#[derive(Default)]
struct Debounce {
    had_quorum: bool,
    /// Checks without a quorum in this outage; 0 outside of one.
    lost: u32,
    healthy: u32,
}

impl Debounce {
    fn observe(&mut self, has_quorum: bool) {
        self.healthy = if has_quorum { self.healthy.saturating_add(1) } else { 0 };
        self.lost =
            if self.healthy >= RECOVERED { 0 } else { self.lost.saturating_add(u32::from(!has_quorum)) };
        if has_quorum && !std::mem::replace(&mut self.had_quorum, true) {
            self.lost = 0;
        }
    }

    fn fires(&self) -> bool {
        self.healthy == 0 && self.lost >= if self.had_quorum { FIRE } else { FIRE_AT_START }
    }
}

struct Watcher {
    alerting: Alerting,
    outside: Arc<Alertmanagers>,
    duties: Coordinator,
    /// With a quorum, too, no rule is evaluated while this holds.
    rules_unassigned: watch::Receiver<bool>,
    clock: Arc<dyn Clock>,
    external_url: String,
}

/// Watches the quorum until the node stops.
pub(super) fn start(
    alerting: &Alerting,
    outside: &Arc<Alertmanagers>,
    duties: Coordinator,
    rules_unassigned: watch::Receiver<bool>,
    clock: &Arc<dyn Clock>,
    external_url: String,
) {
    let (outside, clock) = (Arc::clone(outside), Arc::clone(clock));
    let watcher =
        Watcher { alerting: alerting.clone(), outside, duties, rules_unassigned, clock, external_url };
    tokio::spawn(alerting.stopping.clone().run_until_cancelled_owned(watcher.run()));
}

impl Rules {
    /// To be run while the node waits to become ready, which it does not without a quorum.
    pub(in crate::role) async fn while_starting(
        &self,
        loaded: &ArcSwap<LoadedConfig>,
        scraper: &scrape::Manager,
    ) -> Infallible {
        tokio::time::sleep(SLOW_START).await;
        let loaded = loaded.load_full();
        match self.outside.prepare(&loaded.alerting).and_then(|a| Ok((a, self.alerting.prepare(&loaded)?))) {
            Ok((outside, alerting)) => {
                self.outside.apply(outside, scraper.discovery());
                self.alerting.apply_to_built_in(alerting);
            }
            Err(error) => tracing::error!(%error, "{NAME} cannot be sent before this node is ready"),
        }
        std::future::pending().await
    }

    /// The node begins to stop.
    pub(in crate::role) fn stop_quorum_alert(&self) {
        self.alerting.stopping.cancel();
    }
}

impl Watcher {
    async fn run(self) {
        let (built_in, mut debounce) = (self.alerting.served(), Debounce::default());
        let (mut firing, mut next_hold, mut next_resend) = (None::<OutgoingAlert>, FALL_BACK, 0);
        // Checks in a row in which no node had the role to evaluate rules.
        let mut unassigned = 0u64;
        loop {
            tokio::time::sleep(CHECK).await;
            let Some(quorum) = self.duties.quorum() else { continue };
            let has_quorum = quorum.of_meta_group && quorum.lost_shards.is_empty();
            debounce.observe(has_quorum);
            unassigned = if *self.rules_unassigned.borrow() { unassigned + 1 } else { 0 };
            if has_quorum && unassigned == 0 {
                built_in.note_quorum();
            } else if has_quorum && unassigned % u64::from(RESEND) == 1 && built_in.is_here() {
                self.hold_outside(self.clock.now_ms()).await;
            }
            if quorum.of_meta_group && built_in.shows_replica() {
                built_in.show_replica(None).await;
            }
            let now = self.clock.now_ms();
            if debounce.lost == 0 {
                (next_hold, next_resend) = (FALL_BACK, 0);
                if let Some(notice) = firing.take() {
                    tracing::info!("quorum restored: {NAME} is resolved");
                    self.send(OutgoingAlert { ends_at: now, evaluated_at: now, ..notice }).await;
                }
                continue;
            }
            let Some(labels) = self.alerting.external_labels.load_full() else { continue };
            let needs_replica = !quorum.of_meta_group && !built_in.is_here() && !built_in.shows_replica();
            if needs_replica
                && debounce.lost >= FALL_BACK
                && let Err(error) = self.alerting.show_replica().await
                && debounce.lost >= next_hold
            {
                tracing::error!(%error, "failed to read the alerts in this node's replica");
            }
            if debounce.lost >= next_hold {
                next_hold = debounce.lost + RESEND;
                self.hold_outside(now).await;
            }
            if debounce.fires() && debounce.lost >= next_resend && (firing.is_some() || self.reports(&quorum))
            {
                next_resend = debounce.lost + RESEND;
                let fresh = notice(&quorum, &labels, now);
                if firing.is_none() {
                    tracing::error!(summary = fresh.annotations.get("summary"), "{NAME} fires");
                }
                // A reload may change the external labels; the alert stays the same.
                let OutgoingAlert { labels, starts_at, .. } = firing.take().unwrap_or_else(|| fresh.clone());
                self.send(firing.insert(OutgoingAlert { labels, starts_at, ..fresh }).clone()).await;
            }
        }
    }

    /// Whether this node sends the alert. The lease holder does; where no lease can be granted, every candidate does;
    /// and so does any node that reaches no candidate.
    fn reports(&self, quorum: &Quorum) -> bool {
        self.alerting.served().is_here()
            || !quorum.of_meta_group && self.alerting.has_role
            || !self.alerting.is_offered_by(&quorum.reached)
    }

    async fn send(&self, notice: OutgoingAlert) {
        let link = format!("{}/cluster", self.external_url);
        let notices = self.outside.relabel(vec![notice]);
        self.outside.send(&notices, |_| link.clone());
        for OutgoingAlert { labels, annotations, starts_at, ends_at, evaluated_at, owner, .. } in notices {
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
            self.alerting.served().take_built_in(alert).await;
        }
    }

    /// Resends the firing alerts of all rules to the external Alertmanagers: the nodes that did may be gone.
    async fn hold_outside(&self, now: i64) {
        if !self.alerting.has_role || self.outside.known().0.is_empty() {
            return;
        }
        let notice = |alert: Alert| OutgoingAlert {
            labels: alert.labels,
            annotations: alert.annotations,
            starts_at: alert.starts_at,
            ends_at: now + VALIDITY,
            // Only the finished link is known.
            expr: alert.generator_url,
            evaluated_at: now,
            owner: alert.owner.and_then(|name| TenantId::new(&name).ok()),
            evidence: None,
        };
        let notices: Vec<OutgoingAlert> =
            self.alerting.served().rule_alerts().await.into_iter().map(notice).collect();
        self.outside.send(&notices, |notice| notice.expr.clone());
    }
}

fn notice(quorum: &Quorum, external_labels: &Labels, now: i64) -> OutgoingAlert {
    let what = match (quorum.of_meta_group, quorum.lost_shards.len()) {
        (false, _) => "The Isobar cluster has lost its quorum".to_owned(),
        (true, 1) => "A shard of the Isobar cluster has lost its quorum".to_owned(),
        (true, count) => format!("{count} shards of the Isobar cluster have lost their quorum"),
    };
    let cause = match quorum.unreachable.as_slice() {
        [] => "sees no leader".to_owned(),
        names => format!("cannot reach {}", names.join(", ")),
    };
    let summary = format!("{what}: node {} {cause}.", quorum.node);
    let description = "Rules are not evaluated, so no new alert can fire; firing alerts stay firing. Writes and queries fail. \
                       Restore the nodes or the network between them.";
    OutgoingAlert {
        labels: external_labels.with("alertname", NAME).with("severity", "critical"),
        annotations: Labels::empty().with("summary", &summary).with("description", description),
        starts_at: now,
        ends_at: now + VALIDITY,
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
    fn elections_and_starts_do_not_fire_and_flapping_does_not_resolve() {
        let mut debounce = Debounce::default();
        let mut after = |checks: u32, has_quorum: bool| {
            (0..checks).for_each(|_| debounce.observe(has_quorum));
            (debounce.fires(), debounce.lost > 0)
        };
        assert_eq!(after(FIRE_AT_START - 1, false), (false, true));
        assert_eq!(after(1, true), (false, false));
        for _ in 0..3 {
            assert_eq!(after(FIRE - 1, false), (false, true));
            assert_eq!(after(RECOVERED, true), (false, false));
        }
        assert_eq!(after(FIRE, false), (true, true));
        assert_eq!(after(RECOVERED - 1, true), (false, true));
        assert_eq!(after(1, false), (true, true));
        assert_eq!(after(RECOVERED, true), (false, false));
    }
}
