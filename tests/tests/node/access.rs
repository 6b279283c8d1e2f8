//! Tests who may change what on a running node, how the audit log records it, and the requests with
//! which Grafana and Terraform edit rules and Alertmanager configurations.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::node::Node;

const WEB_CONFIG: &str = "
isobar:
  trusted_proxy:
    addresses: [127.0.0.1]
    user_header: X-User
    mappings:
      - {match: {user: oncall}, roles: [silence], tenants: [team]}
      - {match: {user: guest}, roles: [read], tenants: [anonymous]}
      - {match: {user: guest}, roles: [read, silence], tenants: [team]}
      - {match: {user: owner}, roles: [admin], tenants: [team]}
      - {match: {user: frontend}, roles: [admin], all_tenants: true}
      - {match: {user: region}, roles: [silence], all_tenants: true}
";

const RULE_GROUP: &str = "name: payments\nrules: [{alert: Down, expr: up == 0}]\n";

const ALERTMANAGER_CONFIG: &str = "template_files: {}
alertmanager_config: |
  route: {receiver: nobody}
  receivers:
    - name: nobody
    - {name: pager, webhook_configs: [{url: 'https://pager.example/canary'}]}
";

fn start_node() -> Result<(Node, TempDir)> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("web.yml");
    std::fs::write(&file, WEB_CONFIG)?;
    let flag = format!("--web.config.file={}", file.display());
    let node = Node::start(&dir.path().join("data"), &[&flag, "--tenancy.enabled"])?;
    Ok((node, dir))
}

/// Sends the request `line`, a method and a path, for the tenant `team`.
fn send_as(node: &Node, user: &str, line: &str, body: &str) -> Result<(u16, String)> {
    let (method, path) = line.split_once(' ').context("a method and a path")?;
    let headers = [("X-User", user), ("X-Scope-OrgID", "team")];
    let (status, body) =
        node.client()
            .fetch_status_and_body(method, path, &headers, body.as_bytes())?;
    Ok((status, String::from_utf8(body)?))
}

/// Sends a request like [`send_as`], and returns the body. Fails unless the status is `expected`.
fn expect_status(node: &Node, user: &str, line: &str, body: &str, expected: u16) -> Result<String> {
    let (status, text) = send_as(node, user, line, body)?;
    ensure!(status == expected, "{line}: {status} {text}");
    Ok(text)
}

#[test]
fn changes_are_attributed_to_their_user() -> Result<()> {
    let (node, _dir) = start_node()?;
    let silence = json!({
        "matchers": [{"name": "alertname", "value": "DiskFull", "isRegex": false}],
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2200-01-01T00:00:00Z",
        "createdBy": "somebody", "comment": "work",
    });
    let create_silence = |user: &str, query: &str| -> Result<Value> {
        let line = format!("POST /api/v2/silences{query}");
        let created = expect_status(&node, user, &line, &silence.to_string(), 200)?;
        let created: Value = serde_json::from_str(&created)?;
        let id = created["silenceID"].as_str().context("an ID")?;
        let stored = expect_status(&node, user, &format!("GET /api/v2/silence/{id}"), "", 200)?;
        Ok(serde_json::from_str(&stored)?)
    };

    // Without a header, this user sees the default tenant, in which they may not silence.
    create_silence("guest", "")?;
    let (status, _) = node.client().fetch_status_and_body(
        "POST",
        "/api/v2/silences",
        &[("X-User", "guest")],
        silence.to_string().as_bytes(),
    )?;
    ensure!(status == 403, "{status}");

    let stored = create_silence("oncall", "")?;
    ensure!(stored["createdBy"] == "oncall", "{stored}");
    ensure!(
        stored["annotations"]["on_behalf_of"] == "somebody",
        "{stored}"
    );
    let id = stored["id"].as_str().context("an ID")?;
    expect_status(
        &node,
        "owner",
        &format!("DELETE /api/v2/silence/{id}"),
        "",
        200,
    )?;
    // A multi-region frontend passes on the name that it has authenticated.
    let relayed = create_silence("frontend", "?new_id=00000000-0000-4000-8000-000000000000")?;
    ensure!(relayed["createdBy"] == "somebody", "{relayed}");
    // The role `silence` is enough to pass a silence on, but not to vouch for a name.
    let relayed = create_silence("region", "?new_id=00000000-0000-4000-8000-000000000001")?;
    ensure!(
        relayed["createdBy"] == "region" && relayed["annotations"]["on_behalf_of"] == "somebody",
        "{relayed}"
    );

    expect_status(
        &node,
        "oncall",
        "POST /config/v1/rules/shop",
        RULE_GROUP,
        403,
    )?;
    expect_status(
        &node,
        "owner",
        "POST /config/v1/rules/shop",
        RULE_GROUP,
        202,
    )?;
    expect_status(
        &node,
        "owner",
        "POST /api/v1/alerts",
        ALERTMANAGER_CONFIG,
        201,
    )?;
    let alerts = json!([{"labels": {"alertname": "Posted"}}]).to_string();
    for _ in 0..3 {
        expect_status(&node, "owner", "POST /api/v2/alerts", &alerts, 200)?;
    }

    let (_, log) = node.stop()?;
    for words in [
        &["user=oncall", "tenant=team", "POST", id, "DiskFull"][..],
        &["user=owner", "tenant=team", "DELETE", id, "DiskFull"],
        &["user=oncall", "lacks the required role"],
        &[
            "user=owner",
            "tenant=team",
            "namespace=\\\"shop",
            "payments",
        ],
        &["user=owner", "tenant=team", "/api/v1/alerts", "pager"],
        &["user=owner", "tenant=team", "/api/v2/alerts", "Posted"],
    ] {
        let has_words = |line: &&String| words.iter().all(|word| line.contains(word));
        ensure!(
            log.iter().filter(has_words).count() == 1,
            "{words:?}: {log:#?}"
        );
    }
    ensure!(!log.concat().contains("canary"), "{log:#?}");
    Ok(())
}

#[test]
fn every_successful_change_is_logged_at_any_level() -> Result<()> {
    const CHANGES: usize = 300;
    let dir = tempfile::tempdir()?;
    let address = testkit::node::free_loopback_address()?;
    let options = testkit::node::LaunchOptions {
        listen: Some((address.clone(), testkit::node::free_loopback_address()?)),
        ..Default::default()
    };
    let flags = ["--log.level=error", "--web.enable-admin-api"];
    let mut node = Node::builder(dir.path())
        .flags(&flags)
        .launch(&options)
        .spawn()?;
    node.address = address;
    node.wait_for_some("readiness", |node| {
        Ok(matches!(node.http_get("/-/ready"), Ok((200, _))).then_some(()))
    })?;

    // These are more than the burst of any rate limit of the audit log.
    for _ in 0..CHANGES {
        expect_status(&node, "", "POST /api/v1/admin/tsdb/backup/plan", "", 200)?;
    }
    let (_, log) = node.stop()?;
    let logged = log.iter().filter(|line| line.contains("change requested"));
    ensure!(logged.count() == CHANGES, "{log:#?}");
    Ok(())
}

#[test]
fn grafana_and_terraform_find_mimirs_apis() -> Result<()> {
    let (node, _dir) = start_node()?;
    let get = |node: &Node, path: &str, status| {
        expect_status(node, "owner", &format!("GET {path}"), "", status)
    };

    ensure!(!get(&node, "/api/v1/status/buildinfo", 200)?.contains("features"));
    for base in ["/prometheus", "/mimir/prometheus"] {
        let info = get(&node, &format!("{base}/api/v1/status/buildinfo"), 200)?;
        ensure!(info.contains(r#""ruler_config_api":"true""#), "{info}");
        let probe = get(&node, &format!("{base}/config/v1/rules/test/test"), 404)?;
        ensure!(probe.contains("group does not exist"), "{probe}");
        get(&node, &format!("{base}/api/v1/query?query=1"), 200)?;
        ensure!(get(&node, &format!("{base}/api/v1/alerts"), 200)?.contains("\"alerts\""));
    }

    // Grafana finds the state of a stored group by its namespace in `file`.
    let store = "POST /prometheus/config/v1/rules/shop%2Feu";
    expect_status(&node, "owner", store, RULE_GROUP, 202)?;
    let rules = get(&node, "/prometheus/api/v1/rules", 200)?;
    ensure!(rules.contains(r#""file":"shop/eu""#), "{rules}");

    // Grafana's test of a Mimir data source fails if the first of these paths exists.
    get(&node, "/mimir/api/v2/status", 404)?;
    get(&node, "/mimir/alertmanager/api/v2/status", 200)?;
    ensure!(get(&node, "/mimir/api/v1/status/buildinfo", 200)?.contains("Grafana Mimir"));
    let missing = get(&node, "/mimir/api/v1/alerts", 404)?;
    ensure!(missing.contains("alertmanager storage object not found"));

    expect_status(
        &node,
        "owner",
        "POST /mimir/api/v1/alerts",
        ALERTMANAGER_CONFIG,
        201,
    )?;
    ensure!(get(&node, "/mimir/api/v1/alerts", 200)? == ALERTMANAGER_CONFIG);
    ensure!(!get(&node, "/api/v1/alerts", 200)?.contains("alertmanager_config"));
    expect_status(&node, "owner", "DELETE /mimir/api/v1/alerts", "", 200)?;
    get(&node, "/mimir/api/v1/alerts", 404)?;
    Ok(())
}

#[test]
fn the_routing_tree_is_the_one_that_applies_to_the_tenant() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let write = |name: &str, text: &str| {
        let file = dir.path().join(name);
        std::fs::write(&file, text).map(|()| file.display().to_string())
    };
    write(
        "am.yml",
        "{route: {receiver: all}, receivers: [{name: all}]}",
    )?;
    let config = write("isobar.yml", "isobar: {alertmanager_file: am.yml}")?;
    let config = format!("--config.file={config}");
    let web = format!("--web.config.file={}", write("web.yml", WEB_CONFIG)?);
    let flags = [&*config, &web, "--tenancy.enabled"];
    let mut node = Node::start(&dir.path().join("data"), &flags)?;
    let tree = |node: &Node, user| -> Result<Value> {
        let line = "GET /api/v1/routes?label[]=tenant%3Dteam";
        let body = expect_status(node, user, line, "", 200)?;
        let tree = serde_json::from_str::<Value>(&body)?["data"].take();
        Ok(json!([tree["receiver"], tree["isHidden"]]))
    };

    node.wait_for_some("hidden routes", |node| {
        Ok((tree(node, "owner")? == json!(["", true])).then_some(()))
    })?;
    expect_status(
        &node,
        "owner",
        "POST /api/v1/alerts",
        ALERTMANAGER_CONFIG,
        201,
    )?;
    let own = json!(["nobody", false]);
    ensure!(tree(&node, "owner")? == own && tree(&node, "frontend")? == own);
    Ok(())
}
