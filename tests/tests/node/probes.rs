//! Tests the health checks of a node that requires credentials: `--web.probe-address`, and
//! `isobar check healthy` with the connection settings of the environment.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use anyhow::{Result, ensure};
use testkit::node::{Node, binary_path, free_loopback_address};

fn fetch_status_line(address: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.lines().next().unwrap_or_default().to_owned())
}

#[test]
fn a_node_with_users_can_be_probed_without_exposing_anything_else() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let web_config = dir.path().join("web.yml");
    let hash = bcrypt::hash("first", 4)?;
    std::fs::write(&web_config, format!("basic_auth_users:\n  alice: {hash}\n"))?;
    let probe_address = free_loopback_address()?;
    let node = Node::start(
        &dir.path().join("data"),
        &[
            &format!("--web.config.file={}", web_config.display()),
            &format!("--web.probe-address={probe_address}"),
        ],
    )?;

    for (path, status) in [
        ("/-/healthy", "200"),
        ("/-/ready", "200"),
        ("/metrics", "404"),
        ("/api/v1/query?query=1", "404"),
    ] {
        let line = fetch_status_line(&probe_address, path)?;
        ensure!(line.contains(status), "{path}: {line}");
        ensure!(node.http_get(path)?.0 == 401, "{path}");
    }

    let client_config = dir.path().join("client.yml");
    std::fs::write(
        &client_config,
        "basic_auth: {username: alice, password: first}",
    )?;
    let url = format!("http://{}", node.address);
    let run = |default_server: &str, args: &[&str]| {
        Command::new(binary_path())
            .args(args)
            .env("ISOBAR_SERVER", default_server)
            .env("ISOBAR_HTTP_CONFIG_FILE", &client_config)
            .output()
    };
    for args in [
        &["check", "healthy"][..],
        &["check", "ready"],
        &["cluster", "status"],
        &["alert", "query"],
        &["query", "instant", &url, "1"],
    ] {
        let output = run(&url, args)?;
        ensure!(output.status.success(), "{args:?}: {output:?}");
    }

    // The credentials of the default server are not sent to another one.
    let output = run(&probe_address, &["check", "healthy", "--url", &url])?;
    ensure!(
        output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("401"),
        "{output:?}"
    );
    Ok(())
}
