//! Operations that act only on the local cluster, and region lists that do not match the stores behind them.

use std::path::Path;

use anyhow::{Result, ensure};
use benches::http::encoded;
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tests::node::Node;
use tests::wire::WriteRequest;

use super::{PATIENCE, alone, asking, configure, frontend, listed, write};

fn write_at(node: &Node, name: &str, value: f64, time: i64) -> Result<()> {
    write(node, &WriteRequest::default().series(&[("__name__", name)], &[(time, value)], None).body())
}

fn write_now(node: &Node, name: &str, value: f64) -> Result<()> {
    write_at(node, name, value, SystemClock::new().now_ms() - 1_000)
}

fn request(node: &Node, method: &str, path: &str, tenant: Option<&str>) -> Result<(u16, String)> {
    let headers: Vec<_> = tenant.map(|tenant| ("X-Scope-OrgID", tenant)).into_iter().collect();
    let (status, body) = node.client().request(method, path, &headers, &[])?;
    Ok((status, String::from_utf8(body)?))
}

/// A node whose configuration `make` derives from its own address.
fn listing_itself(folder: &Path, make: impl Fn(&str) -> String) -> Result<Node> {
    let file = folder.join("itself.yml");
    std::fs::write(&file, "")?;
    let flags =
        [&format!("--config.file={}", file.display()), "--web.enable-admin-api", "--web.enable-lifecycle"];
    let node = Node::start(&folder.join("itself"), &flags)?;
    std::fs::write(&file, make(&node.address))?;
    ensure!(request(&node, "POST", "/-/reload", None)?.0 == 200);
    Ok(node)
}

#[test]
fn deletions_rules_and_backfills_stay_in_the_local_region() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let us = alone(folder.path(), "us")?;
    std::fs::write(
        folder.path().join("rules.yml"),
        "groups: [{name: g, interval: 1s, rules: [{record: here, expr: \"orders{__region__='eu'}\"}, \
         {alert: There, expr: \"orders{__region__='us'}\"}]}]",
    )?;
    // Without --region: the endpoints tell which region this cluster is.
    let mut eu = listing_itself(folder.path(), |own| {
        let regions = [listed("eu", own, ""), listed("us", &us.address, "")].join(", ");
        format!("rule_files: [rules.yml]\nisobar: {{federation: {{regions: [{regions}]}}}}")
    })?;
    let now = SystemClock::new().now_ms();
    for (node, value) in [(&eu, 1.0), (&us, 100.0)] {
        write_at(node, "orders", value, now - 120_000)?;
        write_now(node, "junk", value)?;
    }
    let delete = |selector: &str| {
        request(&eu, "POST", &format!("/api/v1/admin/tsdb/delete_series?match[]={}", encoded(selector)), None)
    };
    let (status, answer) = delete("orders{__region__!='eu'}")?;
    ensure!(status == 400 && answer.contains("does not select this cluster"), "{status} {answer}");
    ensure!(delete("junk{__region__=~'eu|us'}")?.0 == 204);
    ensure!((eu.value("sum(orders)", None)?, eu.value("sum(junk)", None)?) == (Some(101.0), Some(100.0)));

    let backfill = |expr: &str| {
        let rules = encoded(&format!("groups: [{{name: g, rules: [{{record: past, expr: \"{expr}\"}}]}}]"));
        let range = format!("start={}&end={}", now / 1_000 - 100, now / 1_000);
        request(&eu, "POST", &format!("/api/v1/rules_backfill?{range}&rules={rules}"), None)
    };
    ensure!(backfill("sum(orders{__region__='us'})")?.0 == 400);
    ensure!(backfill("sum(orders)")?.0 == 200 && eu.value("past", None)? == Some(1.0));

    eu.eventually(PATIENCE, "one rule records, the other fails", |eu| {
        let rule = eu.api("/api/v1/rules?own=true")?["groups"][0]["rules"][1].take();
        let fails = rule["health"] == "err" && rule["lastError"].to_string().contains("which is region");
        Ok((fails && eu.value("here", None)? == Some(1.0)).then_some(()))
    })
}

#[test]
fn a_frontend_and_a_region_that_disagree_on_tenancy_neither_leak_nor_return_less() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    let with_tenants = |name: &str, federation: &str| {
        let file = folder.join(format!("{name}.yml"));
        std::fs::write(
            &file,
            format!("isobar: {{tenancy: {{enabled: true, default: house}}, {federation}}}"),
        )?;
        Node::start(&folder.join(name), &[&format!("--config.file={}", file.display())])
    };
    let (plain, shared) = (alone(folder, "plain")?, with_tenants("shared", "")?);
    write_now(&plain, "orders", 1.0)?;
    write_now(&shared, "orders", 100.0)?;
    let regions = [listed("plain", &plain.address, ""), listed("shared", &shared.address, "")];
    ensure!(frontend(folder, "without", &regions)?.value("sum(orders)", None)? == Some(101.0));
    let with = with_tenants("with", &format!("federation: {{regions: [{}]}}", regions.join(", ")))?;
    ensure!(with.value("sum(orders)", None)? == Some(101.0));
    for tenant in ["team-a", "anonymous"] {
        for path in [&asking("orders"), "/api/v1/labels", "/federate?match[]=orders", "/api/v1/rules"] {
            let (_, answer) = request(&with, "GET", path, Some(tenant))?;
            ensure!(answer.contains("has no tenants"), "{tenant} {path}: {answer}");
        }
    }
    Ok(())
}

#[test]
fn two_clusters_under_one_name_and_one_under_two_are_errors() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (eu, us) = (alone(folder.path(), "eu")?, alone(folder.path(), "us")?);
    let twice =
        frontend(folder.path(), "twice", &[listed("a", &us.address, ""), listed("b", &us.address, "")])?;
    let (status, answer) = twice.get(&asking("orders"))?;
    ensure!(status == 503 && answer.contains("the same cluster as region"), "{status} {answer}");

    let both = format!(
        "{{name: eu, hedge_after: 10s, endpoints: ['http://{}', 'http://{}']}}",
        eu.address, us.address
    );
    let mixed = Node::start(&folder.path().join("mixed"), &[&configure(folder.path(), &[both])?])?;
    let fails = || {
        let (status, answer) = mixed.get(&asking("orders"))?;
        ensure!(status == 503 && answer.contains("belong to different clusters"), "{status} {answer}");
        ensure!(mixed.api("/api/v1/federation/status")?["regions"][0]["available"] == false);
        Ok(())
    };
    fails()?;
    eu.kill()?;
    fails()
}

#[test]
fn a_foreign_store_that_is_a_frontend_is_an_error() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let itself = listing_itself(folder.path(), |own| {
        format!("isobar: {{federation: {{regions: [{}]}}}}", listed("old", own, "kind: prometheus"))
    })?;
    let other = frontend(folder.path(), "other", &[listed("old", &itself.address, "kind: prometheus")])?;
    for (node, words) in [(&itself, "the frontend's own cluster"), (&other, "is an Isobar frontend")] {
        let (status, answer) = node.get(&asking("orders"))?;
        ensure!(status == 503 && answer.contains(words), "{status} {answer}");
        let alerts: Value = serde_json::from_str(&node.get("/api/v1/alerts")?.1)?;
        ensure!(alerts["missingRegions"] == json!(["old"]), "{alerts}");
    }
    Ok(())
}
