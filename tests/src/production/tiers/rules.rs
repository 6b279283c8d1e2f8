//! The users' rules. What they should report follows from the input, which outages do not change.

use serde_json::{Value, json};

use super::targets::PODS;
use super::timers::{Timers, duration};

/// The alerts that fire for every job throughout.
pub(super) const LIVE: [&str; 2] = ["Broken", "Busy"];
/// The alerts that only missing samples can cause. None has a `for`, so one early evaluation pages.
pub(super) const FROM_MISSING_DATA: [&str; 5] = [
    "JobAbsent",
    "Unmatched",
    "FewWorkers",
    "LowTraffic",
    "GlobalFewWorkers",
];
pub(super) const TARGET_DOWN: &str = "TargetDown";
pub(super) const TENANT_ALERT: &str = "TenantFewWorkers";
/// A recorded series, and one that is recorded from it with the same value.
pub(super) const RECORDED: [&str; 2] = ["job:requests:min", "job:requests:derived"];

fn page(name: &str, expression: &str) -> Value {
    json!({"alert": name, "expr": expression, "labels": {"severity": "page"}})
}

/// Returns the number of instances of `jobs`, of which only `shop` has several.
pub(super) fn instance_count(jobs: &[&str]) -> usize {
    PODS + jobs.len() - 1
}

pub(super) fn local_rules(jobs: &[&str], timers: Timers) -> Value {
    let [absent, unmatched, few_workers, low_traffic, _] = FROM_MISSING_DATA;
    let rate = format!("rate(requests_total[{}])", duration(timers.lookback_ms));
    let instances = instance_count(jobs);
    let mut broken = page(LIVE[0], "broken{instance=~'.*-0'} == 1");
    broken["for"] = duration(timers.interval_ms).into();

    json!({"groups": [{"name": "services", "rules": [
        {"record": RECORDED[0], "expr": "min by (job) (requests_total)"},
        {"record": RECORDED[1], "expr": format!("sum by (job) ({})", RECORDED[0])},
        broken,
        page(LIVE[1], &format!("sum by (job) ({rate}) > 0")),
        page(TARGET_DOWN, "up{job!='isobar'} == 0"),
        page(absent, "absent(up{job='shop'}) or absent(up{job='edge'})"),
        page(unmatched, "workers{job='checkout'} unless on () workers{job='edge'}"),
        page(few_workers, &format!("sum(workers) < {instances}")),
        page(low_traffic, &format!("sum({rate}) < {instances} * 0.4")),
    ]}]})
}

/// Returns the global rules of the region `us`, which has one instance of its own.
pub(super) fn global_rules(jobs: &[&str]) -> Value {
    let [.., name] = FROM_MISSING_DATA;
    let rule = page(
        name,
        &format!("sum(workers) < {}", instance_count(jobs) + 1),
    );
    json!({"groups": [{"name": "global", "rules": [rule]}]})
}

/// Returns the second tenant's group: a low sum of a metric that the default tenant has too.
pub(super) fn tenant_group() -> Value {
    json!({"name": "team", "rules": [page(TENANT_ALERT, "sum(workers) < 1")]})
}
