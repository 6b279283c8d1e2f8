//! Tests what clients without credentials can do in a cluster and in other regions. A header of a
//! proxy makes a client on loopback count as one on another machine.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::node::{Node, binary_path};
use tests::launcher::Launcher;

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
