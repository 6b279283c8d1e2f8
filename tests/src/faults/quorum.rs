//! F13: the quorum is lost while alerts fire.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use benches::http::Client;

use super::alerting::{notifier, receivers};
use super::{pause, resumes, until};
use crate::alerts::PATH;
use crate::scenario::Scenario;

/// Each in a group of its own, so that the nodes that die have evaluated some.
const INCIDENTS: usize = 12;
const NAMESPACE: &str = "/config/v1/rules/incidents";
const BUILT_IN: &str = "IsobarQuorumLost";

/// The names of the alerts that were notified with `status`, from the notification `from` on.
fn notified(s: &Scenario, from: usize, status: &str) -> Result<BTreeSet<String>> {
    let all = receivers(s)?.got(PATH).into_iter().skip(from).filter(|got| got.body["status"] == status);
    Ok(all.filter_map(|got| got.body["groupLabels"]["alertname"].as_str().map(str::to_owned)).collect())
}

fn incidents(names: &BTreeSet<String>) -> usize {
    names.iter().filter(|name| name.starts_with("Incident")).count()
}

fn has_banner(s: &Scenario, at: usize) -> Result<bool> {
    Ok(s.cluster.node(at)?.api("/api/v1/notifications")?.to_string().contains("Quorum lost"))
}

/// Kills all nodes but one, twice: the survivor holds the alerting lease, then it does not. Where the nodes run with a short
/// `--rules.alert.resend-delay`, the alerts would expire meanwhile.
pub(super) fn lose(s: &mut Scenario) -> Result<u64> {
    let mut client = Client::new(&s.cluster.addresses[0]);
    let start = receivers(s)?.got(PATH).len();
    for n in 0..INCIDENTS {
        let group = format!(
            "{{name: g{n}, interval: 1s, rules: [{{alert: Incident{n}, expr: vector(1), for: 2s}}]}}"
        );
        let (status, body) = client.request("POST", NAMESPACE, &[], group.as_bytes())?;
        ensure!(status == 202, "storing a rule group: {status} {}", String::from_utf8_lossy(&body));
    }
    until(s, "all incidents are notified", |s| Ok(incidents(&notified(s, start, "firing")?) == INCIDENTS))?;
    let firing = receivers(s)?.got(PATH).len();
    for holder_survives in [true, false] {
        let from = receivers(s)?.got(PATH).len();
        let survivor = (notifier(s, |_| true)? + usize::from(!holder_survives)) % s.cluster.len();
        let others: Vec<usize> = s.cluster.running().into_iter().filter(|at| *at != survivor).collect();
        s.cluster.kill_together(&others)?;
        until(s, "the survivor reports the loss", |s| Ok(notified(s, from, "firing")?.contains(BUILT_IN)))?;
        until(s, "its pages show a banner", |s| has_banner(s, survivor))?;
        let (_, listed) = s.cluster.node(survivor)?.get("/api/v2/alerts")?;
        let missing = (0..INCIDENTS).find(|n| !listed.contains(&format!("\"Incident{n}\"")));
        ensure!(missing.is_none(), "I23: incident {missing:?} is not listed without a quorum: {listed}");
        s.cluster.restart()?;
        resumes(s)?;
        until(s, "the loss is resolved", |s| Ok(notified(s, from, "resolved")?.contains(BUILT_IN)))?;
        until(s, "the banner is gone", |s| Ok(!has_banner(s, survivor)?))?;
        // Longer than the alerts are valid.
        pause(s, 6_000, 1);
    }
    for status in ["resolved", "firing"] {
        let again = notified(s, firing, status)?;
        ensure!(incidents(&again) == 0, "I24: incidents that went on were notified as {status}: {again:?}");
    }
    let (status, _) = Client::new(&s.cluster.addresses[0]).request("DELETE", NAMESPACE, &[], &[])?;
    ensure!(status == 202, "deleting the rule groups: {status}");
    Ok(2)
}
