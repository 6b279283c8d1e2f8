//! The fault scenario in which the quorum is lost while alerts fire (F13 in
//! `docs/internals/faults.md`).

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use testkit::http::Client;

use super::alerting::{alert_receivers, wait_for_notifying_node};
use super::{
    run_workload_for_jittered_duration, run_workload_until_condition, wait_for_load_progress,
};
use crate::alerts::PATH;
use crate::scenario::Scenario;

/// The number of test alerts. Each has its own rule group, so that the killed nodes have evaluated
/// some.
const INCIDENTS: usize = 12;
const NAMESPACE: &str = "/config/v1/rules/incidents";
const QUORUM_LOST_ALERT: &str = "IsobarQuorumLost";

/// Returns the names of the alerts that were notified with `status`, starting at notification
/// number `from`.
fn notified_alerts(s: &Scenario, from: usize, status: &str) -> Result<BTreeSet<String>> {
    let notifications = alert_receivers(s)?
        .notifications_at(PATH)
        .into_iter()
        .skip(from)
        .filter(|notification| notification.body["status"] == status);
    Ok(notifications
        .filter_map(|notification| {
            notification.body["groupLabels"]["alertname"]
                .as_str()
                .map(str::to_owned)
        })
        .collect())
}

fn count_incident_alerts(names: &BTreeSet<String>) -> usize {
    names
        .iter()
        .filter(|name| name.starts_with("Incident"))
        .count()
}

fn shows_quorum_lost_banner(s: &Scenario, node: usize) -> Result<bool> {
    Ok(s.cluster
        .running_node(node)?
        .get_api_data("/api/v1/notifications")?
        .to_string()
        .contains("Quorum lost"))
}

/// Kills all nodes but one while alerts fire, twice: first the surviving node holds the alerting
/// lease, then it does not. If the nodes run with a short `--rules.alert.resend-delay`, the alerts
/// would expire during the outage.
pub(super) fn lose_quorum_while_firing(s: &mut Scenario) -> Result<u64> {
    let mut client = Client::new(&s.cluster.addresses[0]);
    let start = alert_receivers(s)?.notifications_at(PATH).len();

    for n in 0..INCIDENTS {
        let group = format!(
            "{{name: g{n}, interval: 1s, rules: [{{alert: Incident{n}, expr: vector(1), for: 2s}}]}}"
        );
        let (status, body) =
            client.fetch_status_and_body("POST", NAMESPACE, &[], group.as_bytes())?;
        ensure!(
            status == 202,
            "storing a rule group: {status} {}",
            String::from_utf8_lossy(&body)
        );
    }

    run_workload_until_condition(s, "all incidents are notified", |s| {
        Ok(count_incident_alerts(&notified_alerts(s, start, "firing")?) == INCIDENTS)
    })?;
    let notifications_before_loss = alert_receivers(s)?.notifications_at(PATH).len();

    for holder_survives in [true, false] {
        let from = alert_receivers(s)?.notifications_at(PATH).len();
        let survivor = (wait_for_notifying_node(s, |_| true)? + usize::from(!holder_survives))
            % s.cluster.len();
        let others: Vec<usize> = s
            .cluster
            .running_node_indexes()
            .into_iter()
            .filter(|node| *node != survivor)
            .collect();
        s.cluster.kill_nodes_simultaneously(&others)?;

        run_workload_until_condition(s, "the survivor reports the loss", |s| {
            Ok(notified_alerts(s, from, "firing")?.contains(QUORUM_LOST_ALERT))
        })?;
        run_workload_until_condition(s, "its web UI shows a banner", |s| {
            shows_quorum_lost_banner(s, survivor)
        })?;
        let (_, listed) = s
            .cluster
            .running_node(survivor)?
            .http_get("/api/v2/alerts")?;
        let missing = (0..INCIDENTS).find(|n| !listed.contains(&format!("\"Incident{n}\"")));
        ensure!(
            missing.is_none(),
            "I23: incident {missing:?} is not listed without a quorum: {listed}"
        );

        s.cluster.restart_stopped_nodes()?;
        wait_for_load_progress(s)?;
        run_workload_until_condition(s, "the loss is resolved", |s| {
            Ok(notified_alerts(s, from, "resolved")?.contains(QUORUM_LOST_ALERT))
        })?;
        run_workload_until_condition(s, "the banner is gone", |s| {
            Ok(!shows_quorum_lost_banner(s, survivor)?)
        })?;
        // Wait longer than the alerts stay valid without a resend, so that a wrong resolution would
        // be noticed.
        run_workload_for_jittered_duration(s, 6_000, 1);
    }

    for status in ["resolved", "firing"] {
        let repeated = notified_alerts(s, notifications_before_loss, status)?;
        ensure!(
            count_incident_alerts(&repeated) == 0,
            "I24: ongoing incidents were notified as {status}: {repeated:?}"
        );
    }

    let (status, _) = Client::new(&s.cluster.addresses[0]).fetch_status_and_body(
        "DELETE",
        NAMESPACE,
        &[],
        &[],
    )?;
    ensure!(status == 202, "deleting the rule groups: {status}");
    Ok(2)
}
