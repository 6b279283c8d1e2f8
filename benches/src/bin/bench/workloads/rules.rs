//! The CPU time of an expression as a recording rule and as a query.

use std::time::Duration;

use anyhow::{Result, ensure};
use benches::generate::KubernetesGenerator;
use serde_json::{Value, json};

use super::store::{DAY_MS, Kind, MINUTE_MS, Store, instant_query, now_ms};
use super::{Programs, Row, median};

/// The number of evaluations that are measured, one per second.
const EVALUATIONS: u32 = 15;

/// Returns the CPU time in ms of a second that ends with `action`. It is a median, because a flush
/// or a compaction may run meanwhile.
fn cpu_per_second(store: &Store, action: impl Fn() -> Result<()>) -> Result<f64> {
    let mut used = Vec::new();
    for _ in 0..EVALUATIONS {
        let before = store.server.cpu_seconds()?;
        std::thread::sleep(Duration::from_secs(1));
        action()?;
        used.push((store.server.cpu_seconds()? - before) * 1e3);
    }
    Ok(median(used))
}

fn load_rule_groups(store: &Store, groups: &Value) -> Result<()> {
    std::fs::write(
        store.path("rules.yml"),
        json!({"groups": groups}).to_string(),
    )?;
    let (status, _) = (store.client()).fetch_status_and_body("POST", "/-/reload", &[], &[])?;
    ensure!(status == 200, "the reload failed with {status}");
    std::thread::sleep(Duration::from_secs(3));
    Ok(())
}

/// Returns the CPU time in ms per evaluation of a group that has `expression` and another rule.
fn cpu_as_rule(store: &Store, expression: &str) -> Result<f64> {
    let rules = json!([
        {"record": "measured", "expr": expression},
        {"record": "other", "expr": "vector(1)"},
    ]);
    load_rule_groups(
        store,
        &json!([{"name": "measured", "interval": "1s", "rules": rules}]),
    )?;
    let cpu = cpu_per_second(store, || Ok(()))?;
    let groups: Value = serde_json::from_slice(&store.client().get("/api/v1/rules")?)?;
    let mut groups = groups["data"]["groups"].as_array().into_iter().flatten();
    let is_healthy = groups.any(|g| g["name"] == "measured" && g["rules"][0]["health"] == "ok");
    ensure!(is_healthy, "{expression} is not evaluated");
    Ok(cpu)
}

/// Returns the CPU time in ms per query. They are as far apart as the evaluations, because one that
/// follows another at once finds its data in the processor's caches.
fn cpu_as_query(store: &Store, expression: &str) -> Result<f64> {
    load_rule_groups(store, &json!([]))?;
    cpu_per_second(store, || {
        store.query(&instant_query(expression, now_ms()?)).map(drop)
    })
}

pub(crate) fn rule_against_query(programs: &Programs) -> Result<Vec<Row>> {
    let store = Store::start(Kind::Isobar, programs, &["--query.lookback-delta=1h"])?;
    let mut history = KubernetesGenerator::new(50, now_ms()? - 3 * DAY_MS, MINUTE_MS);
    store.write(&Vec::from_iter((0..17).map(|_| history.next_requests(240))))?;
    let mut pods = KubernetesGenerator::new(500, now_ms()? - 5 * MINUTE_MS, 15_000);
    store.write(&[pods.next_requests(20)])?;
    // A flush between two measurements would change what they read.
    let store = store.settle()?;

    let expressions = [
        "sum(increase(requests_total[3d]))",
        "sum by (namespace) (request_seconds_bucket)",
        "sum by (namespace, le) (rate(request_seconds_bucket[1h]))",
    ];
    // The cost of the idle node, and of a request or of recording.
    let rule_overhead = cpu_as_rule(&store, "vector(2)")?;
    let query_overhead = cpu_as_query(&store, "vector(2)")?;
    let mut rows = Vec::new();
    for expression in expressions {
        let query = cpu_as_query(&store, expression)? - query_overhead;
        let rule = cpu_as_rule(&store, expression)? - rule_overhead;
        let name = format!("the rule `{expression}`: CPU ms");
        rows.push(Row::new(name, rule, Some(("the query", query))));
    }
    Ok(rows)
}
