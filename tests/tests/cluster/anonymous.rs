//! Tests what clients without credentials can do in a cluster and in other regions. A header of a
//! proxy makes a client on loopback count as one on another machine.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::node::{Node, binary_path};
use tests::launcher::Launcher;
use tests::receivers::Receivers;
use tests::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};

const SENDER: &str = "192.0.2.7";

/// Sends `line`, a method and a path, through a proxy.
fn send(node: &Node, tenant: &str, line: &str, body: &str) -> Result<(u16, String)> {
    let (method, path) = line.split_once(' ').context("a method and a path")?;
    let headers = [("X-Forwarded-For", SENDER), ("X-Scope-OrgID", tenant)];
    let (status, body) =
        (node.client()).fetch_status_and_body(method, path, &headers, body.as_bytes())?;
    Ok((status, String::from_utf8(body)?))
}

fn write_flag(flag: &str, file: &Path, content: &Value) -> Result<String> {
    std::fs::write(file, content.to_string())?;
    Ok(format!("--{flag}={}", file.display()))
}

#[test]
fn a_rejected_sender_pages_from_any_node_if_it_sends_alerts_or_its_tenant_had_senders() -> Result<()>
{
    let (dir, receivers) = (tempfile::tempdir()?, Receivers::start()?);
    let hook = json!({"url": format!("http://{}/pager", receivers.address)});
    let routes = json!({
        "route": {"receiver": "pager", "group_wait": "0s", "group_interval": "1s"},
        "receivers": [{"name": "pager", "webhook_configs": [hook]}],
    });
    std::fs::write(dir.path().join("routes.yml"), routes.to_string())?;
    let config =
        json!({"isobar": {"alertmanager_file": "routes.yml", "built_in_alerts": {"for": "1s"}}});
    let config = write_flag("config.file", &dir.path().join("config.yml"), &config)?;
    let flags = [&config, "--tenancy.enabled", "--cluster.shards=1"];
    let (nodes, _) = Launcher::new(dir.path(), &flags).start()?;

    let series =
        Series::from_labels(&[("__name__", "sent")]).with_float(SystemClock::new().now_ms(), 1.0);
    let body = encode_remote_write_v1(&[series]);
    send_write_request(&mut nodes[0].client(), Version::V1, Some("shop"), &body)?;

    let node = eventually("a node does not hold the alerting lease", || {
        let has = |node: &Node, line| {
            node.http_get("/metrics")
                .is_ok_and(|it| it.1.contains(line))
        };
        ensure!(nodes.iter().any(|it| has(it, "isobar_alerting_here 1")));
        (nodes.iter().find(|it| has(it, "isobar_alerting_here 0"))).context("all hold it")
    })?;
    let page = eventually("the rejected sender pages", || {
        for tenant in ["stranger", "shop"] {
            let (status, text) = send(node, tenant, "POST /api/v1/write", "")?;
            ensure!(status == 503, "{status} {text}");
        }
        let is_page = |body: &Value| body["commonLabels"]["alertname"] == "IsobarSendersRejected";
        (receivers.find_notification_body("/pager", is_page)).context("no page")
    })?;
    let summary = page["commonAnnotations"]["summary"].to_string();
    for part in [SENDER, "tenant shop", "--web.enable-remote-write-receiver"] {
        ensure!(summary.contains(part), "{summary}");
    }
    ensure!(!summary.contains("stranger"), "{summary}");
    eventually("a notice names the sender", || {
        let notices = node.get_api_data("/api/v1/notifications")?.to_string();
        ensure!(notices.contains(SENDER), "{notices}");
        Ok(())
    })?;

    let (status, text) = send(node, "logs", "POST /api/v2/alerts", "[]")?;
    ensure!(status == 503, "{status} {text}");
    eventually("the first alert of a tenant pages", || {
        let alerts = node.http_get("/api/v2/alerts")?.1;
        let parts = ["tenant logs", "--web.anonymous-roles=alerts"];
        ensure!(parts.iter().all(|it| alerts.contains(it)), "{alerts}");
        Ok(())
    })
}

#[test]
fn a_node_without_the_web_configuration_does_not_open_the_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let web = json!({"basic_auth_users": {"operator": bcrypt::hash("test", 4)?}});
    let web = write_flag("web.config.file", &dir.path().join("web.yml"), &web)?;
    std::fs::write(
        dir.path().join("secret"),
        "0123456789abcdef0123456789abcdef\n",
    )?;
    let secret = format!("--cluster.secret-file={}/secret", dir.path().display());
    let mut cluster = Launcher::without_defaults(dir.path(), &["--config.file=/dev/null", &secret]);
    let (_storage, address) = cluster.member("a").flag(web).spawn_with_address()?;
    cluster.join.push(address);

    let forgotten = cluster.member("b").flag("--role=query").start()?;
    eventually("the node rejects other machines", || {
        let (status, text) = send(&forgotten, "anonymous", "GET /api/v1/query?query=1", "")?;
        ensure!(
            status == 503 && text.contains("--web.config.file"),
            "{text}"
        );
        let status = tests::cluster::run_cluster_command(&forgotten, &["status"])?;
        ensure!(
            status.contains("DRIFT: b has credentials=not required"),
            "{status}"
        );
        Ok(())
    })?;

    let open = cluster
        .member("c")
        .flags(&["--role=query", "--web.anonymous-roles=read"])
        .start()?;
    let (status, text) = send(&open, "anonymous", "GET /api/v1/query?query=1", "")?;
    ensure!(status == 200, "{text}");
    Ok(())
}

#[test]
fn a_region_takes_silences_with_that_role_and_the_status_names_its_lack() -> Result<()> {
    let dir = tempfile::tempdir()?;
    std::fs::write(
        dir.path().join("routes.yml"),
        "{route: {receiver: r}, receivers: [{name: r}]}",
    )?;
    let config = json!({"isobar": {"alertmanager_file": "routes.yml"}});
    let config = write_flag("config.file", &dir.path().join("config.yml"), &config)?;
    let start_region = |name: &str, roles: &str| {
        Node::builder(&dir.path().join(name))
            .flags(&[&config, "--web.external-url=http://isobar.example"])
            .flags(&[
                format!("--region={name}"),
                format!("--web.anonymous-roles={roles}"),
            ])
            .start()
    };
    let (eu, us) = (start_region("eu", "silence")?, start_region("us", "read")?);
    let entry = |name, node: &Node| json!({"name": name, "endpoints": [format!("http://{}", node.address)]});
    let regions =
        json!({"isobar": {"federation": {"regions": [entry("eu", &eu), entry("us", &us)]}}});
    let regions = write_flag("config.file", &dir.path().join("frontend.yml"), &regions)?;
    let frontend = Node::start(&dir.path().join("frontend"), &[&regions, "--role=query"])?;

    let silence = json!({
        "matchers": [{"name": "alertname", "value": "DiskFull", "isRegex": false}],
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2200-01-01T00:00:00Z",
        "createdBy": "somebody", "comment": "work",
    });
    let (status, body) = frontend.client().fetch_status_and_body(
        "POST",
        "/api/v2/silences",
        &[],
        silence.to_string().as_bytes(),
    )?;
    let body: Value = serde_json::from_slice(&body)?;
    ensure!(
        status == 200
            && body["regions"] == json!(["eu"])
            && body["missingRegions"] == json!(["us"]),
        "{body}"
    );
    ensure!(eu.http_get("/api/v2/silences")?.1.contains("DiskFull"));

    let output = std::process::Command::new(binary_path())
        .args(["federation", "status"])
        .arg(format!("--server=http://{}", frontend.address))
        .output()?;
    let output = String::from_utf8(output.stdout)?;
    let warnings = Vec::from_iter(output.lines().filter(|it| it.starts_with("warning")));
    ensure!(
        matches!(warnings[..], [only] if only.contains("region us: this node lacks the role silence")),
        "{output}"
    );
    Ok(())
}
