//! Polls the other regions for the notifications and silences of global alerts, while this node
//! holds the alerting lease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use alert::{Alerting, PeerResponse, Standby};
use anyhow::{Context as _, Result, ensure};
use http::Method;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use query::{Federation, Region};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The global rule groups of this cluster, including those that other nodes evaluate.
pub(in crate::role) struct GlobalGroups {
    manager: Weak<ruler::Manager>,
    groups: Mutex<Vec<ruler::Group>>,
}

impl GlobalGroups {
    pub(in crate::role) fn new(manager: &Arc<ruler::Manager>) -> Self {
        Self {
            manager: Arc::downgrade(manager),
            groups: Mutex::default(),
        }
    }

    pub(in crate::role) fn set_global_alerting_rule_groups(&self, mut groups: Vec<ruler::Group>) {
        groups.retain(|group| group.rules.iter().any(ruler::Rule::is_alerting));
        *self.groups.lock() = groups;
    }

    /// Returns the names of the global alerts for which the evaluation of every rule is up to date
    /// and has included data from all required regions.
    fn fully_evaluated_alert_names(&self) -> BTreeSet<String> {
        let mut complete = BTreeSet::new();
        let mut incomplete = BTreeSet::new();
        for group in &*self.groups.lock() {
            let names = group
                .rules
                .iter()
                .filter(|rule| rule.is_alerting())
                .map(|rule| rule.name.clone());
            // A failure to read a rule group's progress is ignored here, because
            // `are_all_rule_groups_evaluated_since` logs it.
            let is_complete = self.manager.upgrade().is_some_and(|manager| {
                manager.has_global_rule_group_read_all_regions(group) == Ok(true)
            });
            if is_complete {
                &mut complete
            } else {
                &mut incomplete
            }
            .extend(names);
        }
        &complete - &incomplete
    }

    /// Returns whether every global rule group has been evaluated for a timestamp at or after
    /// `since`, in ms.
    fn are_all_rule_groups_evaluated_since(&self, since: i64) -> bool {
        let Some(manager) = self.manager.upgrade() else {
            return false;
        };
        self.groups.lock().iter().all(|group| {
            manager.was_rule_group_evaluated_since(group, since).unwrap_or_else(|error| {
                tracing::warn!(group = %group.name, %error, "failed to read a global group's progress; this region stays on standby");
                false
            })
        })
    }
}

#[derive(Default)]
struct PeerRegion {
    last_response: PeerResponse,
    is_failing: bool,
    /// Whether the region reported that it has no global rules. False until it has responded.
    has_no_global_rules: bool,
}

impl PeerRegion {
    async fn fetch_and_merge_alerting_state(
        &mut self,
        alerting: &Alerting,
        region: &Region,
    ) -> Result<()> {
        let path = format!(
            "/api/v1/region/alerting?version={}",
            golang::query_escape(&self.last_response.version)
        );
        let request = region
            .link
            .send_alertmanager_request(None, Method::GET, &path, Vec::new());
        let response = tokio::time::timeout(POLL_TIMEOUT, request)
            .await
            .context("no response")??;

        ensure!(
            response.status().is_success(),
            "HTTP status {}",
            response.status()
        );
        let latest: PeerResponse = serde_json::from_slice(response.body())?;

        self.last_response.is_catching_up = latest.is_catching_up;
        self.last_response
            .complete_alerts
            .clone_from(&latest.complete_alerts);
        if latest.version != self.last_response.version {
            self.last_response = latest;
        }
        self.has_no_global_rules = self.last_response.state.is_none();

        // Merge the other region's alerting state even if it is unchanged, because an earlier merge
        // may have skipped entries while this region's rule evaluation was behind.
        if let Some(state) = &self.last_response.state {
            alerting
                .merge_peer_state(region.name.clone(), Arc::clone(state))
                .await?;
        }
        Ok(())
    }

    async fn poll_alerting_state_and_log_failures(
        mut self,
        alerting: &Alerting,
        region: Region,
    ) -> (String, Self) {
        let outcome = self.fetch_and_merge_alerting_state(alerting, &region).await;
        match (
            std::mem::replace(&mut self.is_failing, outcome.is_err()),
            outcome,
        ) {
            (false, Err(error)) => {
                tracing::warn!(region = region.name, %error, "failed to read the alerting state of a region; global alerts may be notified twice")
            }
            (true, Ok(())) => {
                tracing::info!(
                    region = region.name,
                    "the alerting state of a region can be read again"
                )
            }
            _ => {}
        }
        (region.name, self)
    }
}

/// Polls the other regions, and decides whether this region is on standby for global alerts. Never
/// returns.
pub(super) async fn poll_regions_for_global_alert_state(
    alerting: Alerting,
    federation: Arc<Federation>,
    groups: Arc<GlobalGroups>,
    standby_gauge: Gauge,
) {
    let mut peers = BTreeMap::<String, PeerRegion>::new();
    let mut last_logged = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let has_rules = alerting.with_global_alerts_locked(|global| !global.names.is_empty());
        if !has_rules || !alerting.holds_lease() {
            let standby = if has_rules {
                Standby::default()
            } else {
                Standby {
                    delay: 0,
                    ..Standby::default()
                }
            };
            alerting.with_global_alerts_locked(|global| global.standby = standby);
            standby_gauge.set(0);
            continue;
        }

        let local_region = federation.find_local_region().map(|region| region.name);
        let mut polls = Vec::new();
        for region in federation.regions() {
            if region.is_isobar
                && !region.is_federation
                && Some(&region.name) != local_region.as_ref()
            {
                polls.push(
                    peers
                        .remove(&region.name)
                        .unwrap_or_default()
                        .poll_alerting_state_and_log_failures(&alerting, region),
                );
            }
        }
        peers = futures::future::join_all(polls).await.into_iter().collect();

        let evaluating = peers
            .iter()
            .filter(|(_, peer)| peer.is_failing || peer.last_response.state.is_some());
        if let Err(error) = alerting
            .retain_alert_states_of_regions(
                evaluating.clone().map(|(name, _)| name.clone()).collect(),
            )
            .await
        {
            tracing::warn!(%error, "failed to forget the global alerts of retired regions; will retry");
        }

        let is_catching_up =
            !groups.are_all_rule_groups_evaluated_since(alerting.lease_and_quorum_held_since_ms());
        let active = evaluating.filter(|(_, peer)| !peer.is_failing);
        let complete_elsewhere = active
            .clone()
            .map(|(name, peer)| (name.clone(), peer.last_response.complete_alerts.clone()))
            .collect();
        let active = active.map(|(name, peer)| (name.as_str(), peer.last_response.is_catching_up));
        let complete_here = groups.fully_evaluated_alert_names();
        let unreachable = peers
            .iter()
            .filter(|(_, peer)| peer.is_failing && !peer.has_no_global_rules);
        let unreachable = unreachable.map(|(name, _)| name.clone()).collect();

        let ahead = alerting.with_global_alerts_locked(|global| {
            global.standby = global.standby.rank_among_polled_regions(
                local_region.as_deref(),
                is_catching_up,
                active,
            );
            global.standby.complete_here = complete_here;
            global.standby.complete_elsewhere = Arc::new(complete_elsewhere);
            global.standby.unreachable = Arc::new(unreachable);
            global.standby.regions_ahead.clone()
        });

        standby_gauge.set(i64::from(!ahead.is_empty()));
        if last_logged.as_ref() != Some(&ahead) {
            match ahead.first() {
                Some(region) => tracing::info!(
                    region,
                    is_catching_up,
                    "another region sends the notifications of global alerts; this one is on standby"
                ),
                None => tracing::info!("this region sends the notifications of global alerts"),
            }
            last_logged = Some(ahead);
        }
    }
}
