//! F18: a change of the configuration is rolled out node by node, and rolled back.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{number, resumes, until};
use crate::remote_write::{Series, Version, body_v1, send};
use crate::scenario::{HEAL, Scenario};

/// The settings in which the changed configuration differs.
const CHANGED: [&str; 3] = ["alertmanager-config", "rule-files", "tenancy"];

/// The settings that some node has drift in, as the node `at` sees it.
fn drift(s: &Scenario, at: usize) -> Result<Vec<String>> {
    let status = s.cluster.status(at)?;
    let members = status["members"].as_array().context("members")?;
    let all = members.iter().flat_map(|member| member["drift"].as_array().into_iter().flatten());
    let settings = all.filter_map(|drift: &Value| drift["setting"].as_str().map(str::to_owned));
    Ok(Vec::from_iter(settings.collect::<std::collections::BTreeSet<_>>()))
}

/// Restarts each node with tenancy, another spelling of its rule file, one rule file more and another Alertmanager configuration;
/// then each as it was. Gives in how many steps the nodes differed.
pub(super) fn roll(s: &mut Scenario) -> Result<u64> {
    let alerts = s.cluster.alerts.as_ref().context("a cluster with alerts")?;
    let (nodes, mut differed) = (s.cluster.len(), 0);
    for (config, forward) in [(alerts.changed_config()?, true), (alerts.config(), false)] {
        for at in 0..nodes {
            s.cluster.stop(at)?;
            s.cluster.replace_config(at, &config)?;
            s.cluster.restart()?;
            s.cluster.wait_whole(HEAL)?;
            let expected: &[&str] = if at + 1 == nodes { &[] } else { &CHANGED };
            for node in 0..nodes {
                until(s, &format!("node {node} shows drift in {expected:?}"), |s| {
                    Ok(drift(s, node)? == expected)
                })?;
            }
            if !expected.is_empty() {
                differed += 1;
                until(s, "the metric shows drift", |s| {
                    let each = (0..nodes).map(|node| number(s, node, "isobar_cluster_settings_drift"));
                    Ok(each.sum::<Result<u64>>()? >= CHANGED.len() as u64)
                })?;
                tenants_stay_apart(s, |node| (node <= at) == forward)?;
            }
            resumes(s)?;
        }
    }
    Ok(differed)
}

/// Nodes with tenancy store a tenant's sample; the others reject it so that it is retried.
fn tenants_stay_apart(s: &Scenario, has_tenancy: impl Fn(usize) -> bool) -> Result<()> {
    for at in 0..s.cluster.len() {
        let node = s.cluster.node(at)?;
        let body = body_v1(&[Series::of(&[("__name__", "of_a_tenant")]).float(s.clock.now_ms(), 1.0)]);
        let write = || send(&mut node.client(), Version::V1, Some("team-a"), &body);
        if has_tenancy(at) {
            // Leaders may be changing.
            until(s, "a node with tenancy stores the sample", |_| Ok(write()?.status == 204))?;
        } else {
            let status = write()?.status;
            ensure!(status == 503, "node {at}, without tenancy, responded {status} to a tenant's sample");
        }
    }
    let mut found = Value::Null;
    until(s, "a query is answered", |s| {
        Ok(s.cluster.node(0)?.query("of_a_tenant", None).map(|all| found = all).is_ok())
    })?;
    ensure!(
        found.as_array().is_some_and(Vec::is_empty),
        "the anonymous tenant reads another's sample: {found}"
    );
    Ok(())
}
