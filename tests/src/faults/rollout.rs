//! Fault scenario: a configuration change is rolled out node by node, and rolled back (F18 in
//! docs/internals/faults.md).

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{fetch_node_metric_value, run_workload_until_condition, wait_for_load_progress};
use crate::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};
use crate::scenario::{RECOVERY_TIMEOUT, Scenario};

/// The names of the settings that the rolled-out configuration changes, as the cluster status
/// reports them.
const CHANGED_SETTINGS: [&str; 3] = ["alertmanager-config", "rule-files", "tenancy"];

/// Returns the settings that differ between the cluster's nodes, according to the status of `node`.
fn fetch_settings_differing_between_nodes(s: &Scenario, node: usize) -> Result<Vec<String>> {
    let status = s.cluster.fetch_status(node)?;
    let members = status["members"].as_array().context("members")?;
    let drifts = members
        .iter()
        .flat_map(|member| member["drift"].as_array().into_iter().flatten());
    let settings = drifts.filter_map(|drift: &Value| drift["setting"].as_str().map(str::to_owned));
    Ok(Vec::from_iter(
        settings.collect::<std::collections::BTreeSet<_>>(),
    ))
}

/// Restarts each node with tenancy, another spelling of its rule file's path, an additional rule
/// file and another Alertmanager configuration, then again with the original configuration. Returns
/// the number of steps in which the nodes differed.
pub(super) fn roll_out_and_revert_config(s: &mut Scenario) -> Result<u64> {
    let alerts = s.cluster.alerts.as_ref().context("a cluster with alerts")?;
    let nodes = s.cluster.len();
    let mut steps_with_drift = 0;
    for (config, forward) in [
        (alerts.write_alternative_node_config()?, true),
        (alerts.node_config(), false),
    ] {
        for restarted in 0..nodes {
            s.cluster.stop_node(restarted)?;
            s.cluster.replace_config(restarted, &config)?;
            s.cluster.restart_stopped_nodes()?;
            s.cluster.wait_until_healthy(RECOVERY_TIMEOUT)?;

            let expected: &[&str] = if restarted + 1 == nodes {
                &[]
            } else {
                &CHANGED_SETTINGS
            };
            for node in 0..nodes {
                run_workload_until_condition(
                    s,
                    &format!("node {node} shows drift in {expected:?}"),
                    |s| Ok(fetch_settings_differing_between_nodes(s, node)? == expected),
                )?;
            }

            if !expected.is_empty() {
                steps_with_drift += 1;
                run_workload_until_condition(s, "the metric shows drift", |s| {
                    let drift_counts = (0..nodes).map(|node| {
                        fetch_node_metric_value(s, node, "isobar_cluster_settings_drift")
                    });
                    Ok(drift_counts.sum::<Result<u64>>()? >= CHANGED_SETTINGS.len() as u64)
                })?;
                check_tenant_isolation(s, |node| (node <= restarted) == forward)?;
            }
            wait_for_load_progress(s)?;
        }
    }
    Ok(steps_with_drift)
}

/// Checks that nodes with tenancy store a tenant's sample, that the others reject it as retryable,
/// and that the anonymous tenant cannot read it.
fn check_tenant_isolation(s: &Scenario, has_tenancy: impl Fn(usize) -> bool) -> Result<()> {
    for index in 0..s.cluster.len() {
        let node = s.cluster.running_node(index)?;
        let body =
            encode_remote_write_v1(&[Series::from_labels(&[("__name__", "of_a_tenant")])
                .with_float(s.clock.now_ms(), 1.0)]);
        let write = || send_write_request(&mut node.client(), Version::V1, Some("team-a"), &body);
        if has_tenancy(index) {
            // Retry the write, because shard leaders may still be changing after the restart.
            run_workload_until_condition(s, "a node with tenancy stores the sample", |_| {
                Ok(write()?.status == 204)
            })?;
        } else {
            let status = write()?.status;
            ensure!(
                status == 503,
                "node {index}, without tenancy, responded {status} to a tenant's sample"
            );
        }
    }

    let mut found = Value::Null;
    run_workload_until_condition(s, "a query succeeds", |s| {
        Ok(s.cluster
            .running_node(0)?
            .instant_query("of_a_tenant", None)
            .map(|result| found = result)
            .is_ok())
    })?;
    ensure!(
        found.as_array().is_some_and(Vec::is_empty),
        "the anonymous tenant reads another tenant's sample: {found}"
    );
    Ok(())
}
