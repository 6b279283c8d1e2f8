//! Where other stores differ from Isobar.

use std::sync::Arc;

use anyhow::{Result, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tests::peer::{prometheus, start_prometheus};
use tests::sink::mock;
use tests::tier;
use tests::wire::WriteRequest;

use super::{asking, frontend, listed, write_to};

#[test]
fn external_labels_of_a_prometheus_are_labels_like_others() -> Result<()> {
    let program = prometheus();
    if !tier("peers", program.as_ref().err().cloned()) {
        return Ok(());
    }
    let (Ok(program), folder) = (program, tempfile::tempdir()?) else { return Ok(()) };
    let home = folder.path().join("p");
    let (_prometheus, address) = start_prometheus(&program, &home, "--web.enable-lifecycle")?;
    std::fs::write(home.join("prometheus.yml"), "global: {external_labels: {cluster: eu}}")?;
    ensure!(Client::new(&address).request("POST", "/-/reload", &[], &[])?.0 == 200);
    let now = SystemClock::new().now_ms() - 1_000;
    let request = WriteRequest::default().series(&[("__name__", "m"), ("job", "a")], &[(now, 1.0)], None);
    write_to(
        &address,
        &request.series(&[("__name__", "m"), ("cluster", "us"), ("job", "b")], &[(now, 1.0)], None).body(),
    )?;
    let node = frontend(folder.path(), "frontend", &[listed("old", &address, "kind: prometheus")])?;
    for (selector, clusters) in [
        ("m", &["eu", "us"][..]),
        ("{cluster='eu'}", &["eu"]),
        ("m{cluster=~'eu|ap'}", &["eu"]),
        ("m{cluster!=''}", &["eu", "us"]),
        ("m{cluster!='eu'}", &["us"]),
        ("m{cluster=''}", &[]),
    ] {
        let count = Some(clusters.len() as f64).filter(|count| *count > 0.0);
        ensure!(node.value(&format!("count({selector})"), None)? == count, "{selector}");
        let list = |path: &str| node.api(&format!("/api/v1/{path}?match[]={}", encoded(selector)));
        ensure!(list("label/cluster/values")? == json!(clusters), "{selector}");
        ensure!(list("series")?.as_array().map(Vec::len) == Some(clusters.len()), "{selector}");
        ensure!(list("labels")?.to_string().contains("cluster") != clusters.is_empty(), "{selector}");
    }
    Ok(())
}

#[test]
fn markers_warnings_and_tenants_of_other_stores() -> Result<()> {
    let (folder, now) = (tempfile::tempdir()?, SystemClock::new().now_ms() / 1_000);
    let seen = Arc::new(Mutex::new(String::new()));
    let last = Arc::clone(&seen);
    let store = mock(move |head, body| {
        *last.lock() = format!("{head}{}", String::from_utf8_lossy(body));
        let series = |pod, last| json!({"metric": {"__name__": "m", "pod": pod}, "values": [[now - 20, "1"], [now - 10, last]]});
        let matrix = json!({"result": [series("runs", "2"), series("ended", "NaN")]});
        let data = if head.contains("/api/v1/query") { matrix } else { json!([]) };
        (200, json!({"data": data, "warnings": ["a store is slow"]}).to_string())
    })?;
    let keys = "kind: victoriametrics, http_headers: {X-Scope-OrgID: {values: [prod]}}";
    let inner = frontend(folder.path(), "inner", &[listed("vm", &store, keys)])?;
    ensure!(inner.value("sum(m)", None)? == Some(2.0));
    let outer = frontend(folder.path(), "outer", &[listed("west", &inner.address, "kind: federation")])?;
    for (node, warning) in
        [(&inner, "region vm: a store is slow"), (&outer, "region west: region vm: a store is slow")]
    {
        for path in [&asking("m"), "/api/v1/labels"] {
            let answer: Value = serde_json::from_str(&node.get(path)?.1)?;
            ensure!(answer["warnings"] == json!([warning]) && answer["missingRegions"].is_null(), "{answer}");
        }
    }
    let request = seen.lock().to_ascii_lowercase();
    let tenants: Vec<&str> = request.lines().filter(|line| line.starts_with("x-scope-orgid")).collect();
    ensure!(tenants == ["x-scope-orgid: prod"] && request.contains("start=1.000"), "{request}");
    Ok(())
}
