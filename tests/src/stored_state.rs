//! An installation with every kind of stored state, and what its users see of that state.
//!
//! The program `record-state` fills it and archives it for `tests/stored`. Tests start such an
//! archive again. The region `eu` has three nodes and is the home of shared definitions, and `us`
//! has one node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use testkit::http::percent_encode;
use testkit::node::{LaunchOptions, Node, free_loopback_address};

use crate::launcher::{Launcher, Member, wait_until_healthy};
use crate::mock_kubernetes::MockKubernetes;
use crate::receivers::Receivers;
use crate::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};
use crate::sink::Sink;

/// The tenant of the operator's files and objects.
pub const OPERATOR: &str = "anonymous";
/// The tenant that stores its definitions through the API.
pub const TEAM: &str = "shop";
/// The series that the aggregation of `requests_total` writes.
pub const TOTAL: &str = "requests_total:2s_without_pod_total";
/// The names of the nodes and of their data directories. The last one is the region `us`.
pub const NODES: [&str; 4] = ["a", "b", "c", "us"];

/// What the recorded version showed before it stopped.
#[derive(Debug, Serialize, Deserialize)]
pub struct Recording {
    /// The time of its last write, in ms.
    pub end_ms: i64,
    /// The responses, by `REGION TENANT PATH`.
    pub views: BTreeMap<String, Value>,
}

/// The mocks around the nodes, and the directory with their configuration and data.
pub struct Installation {
    /// Gets the operator's pages at `/pager`.
    pub receivers: Receivers,
    /// The remote write endpoint.
    pub sink: Sink,
    /// The API server with the operator objects.
    pub kubernetes: MockKubernetes,
    dir: PathBuf,
    /// The HTTP addresses of `eu` and `us`.
    regions: [String; 2],
}

impl Installation {
    /// Starts the mocks, and writes the configuration into `dir`.
    ///
    /// # Errors
    /// A mock does not start, or a file cannot be written.
    pub fn new(dir: &Path) -> Result<Self> {
        let installation = Self {
            receivers: Receivers::start()?,
            sink: Sink::start()?,
            kubernetes: MockKubernetes::start()?,
            dir: dir.to_owned(),
            regions: [free_loopback_address()?, free_loopback_address()?],
        };
        for (name, contents) in installation.files() {
            std::fs::write(dir.join(name), contents.to_string())?;
        }
        std::fs::write(dir.join("secret"), "bar-secret-0123456789abcdef")?;
        Ok(installation)
    }

    fn files(&self) -> [(&'static str, Value); 4] {
        let url = |address: &str| format!("http://{address}");
        let federation = json!({
            "regions": [
                {"name": "eu", "endpoints": [url(&self.regions[0])]},
                {"name": "us", "endpoints": [url(&self.regions[1])]},
            ],
            "definitions": {"homes": ["eu"], "alertmanager_configs": true},
        });
        let global = json!({"evaluation_interval": "2s"});
        let eu = json!({
            "global": global,
            "rule_files": ["rules.yml"],
            "remote_write": [{"name": "central", "url": url(&self.sink.address)}],
            "isobar": {
                "alertmanager_file": "alertmanager.yml",
                "federation": federation,
                "ha": {"enabled": true},
                "prometheus_operator": {"api_server": url(&self.kubernetes.address)},
                "retention": [{"match": "{__name__=\"brief\"}", "time": "50y"}],
                "stream_aggregation": [{
                    "match": "requests_total", "interval": "2s", "delay": "0s",
                    "without": ["pod"], "outputs": ["total"],
                }],
            },
        });
        let us = json!({
            "global": global,
            "isobar": {"alertmanager_file": "alertmanager.yml", "federation": federation},
        });
        let rule = json!({"alert": "Open", "expr": "last_over_time(incident[50y]) > 0"});
        let hook = json!({"url": format!("{}/pager", url(&self.receivers.address))});
        let routes = json!({
            "route": {
                "receiver": "nobody", "group_by": ["alertname"], "group_wait": "0s", "group_interval": "1s",
                "routes": [{"matchers": ["alertname=Open"], "receiver": "pager"}],
            },
            "receivers": [{"name": "nobody"}, {"name": "pager", "webhook_configs": [hook]}],
        });
        [
            ("eu.yml", eu),
            ("us.yml", us),
            (
                "rules.yml",
                json!({"groups": [{"name": "own", "rules": [rule]}]}),
            ),
            ("alertmanager.yml", routes),
        ]
    }

    /// Starts [`NODES`], and waits until `eu` is healthy.
    ///
    /// # Errors
    /// A node does not start or become ready.
    pub fn start(&self, launch: &LaunchOptions) -> Result<Vec<Node>> {
        let (mut nodes, mut peers) = (Vec::new(), Vec::new());
        for name in &NODES[..3] {
            let member = self.member(name, launch).join(&peers);
            let (node, address) = member.spawn_with_address()?;
            peers.push(address);
            nodes.push(node);
        }
        nodes.push(self.spawn("us", launch)?);
        nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
        wait_until_healthy(&mut nodes[..3])?;
        Ok(nodes)
    }

    /// Starts one of [`NODES`] on its own.
    ///
    /// # Errors
    /// The node does not start.
    pub fn spawn(&self, name: &str, launch: &LaunchOptions) -> Result<Node> {
        self.member(name, launch).without_bootstrap().spawn()
    }

    fn member(&self, name: &str, launch: &LaunchOptions) -> Member {
        const ANY_PORT: &str = "127.0.0.1:0";
        let (region, address) = match name {
            "a" => ("eu", self.regions[0].as_str()),
            "us" => ("us", self.regions[1].as_str()),
            _ => ("eu", ANY_PORT),
        };
        let launch = LaunchOptions {
            listen: Some((address.to_owned(), ANY_PORT.to_owned())),
            ..launch.clone()
        };
        // Relative paths, because the name of a rule file is part of the identity of its groups.
        Launcher::new(&self.dir, &[])
            .member(name)
            .launch(&launch)
            .flags(&[
                format!("--config.file={region}.yml"),
                format!("--region={region}"),
                format!("--cluster.name={region}"),
            ])
            .flags(&[
                "--cluster.secret-file=secret",
                "--cluster.shards=2",
                "--rules.catch-up-timeout=0s",
                "--storage.tsdb.retention.time=100y",
                "--tenancy.enabled",
                "--web.enable-admin-api",
                "--web.external-url=http://localhost:9090",
            ])
    }
}

/// Sends `line`, a method and a path, for `tenant`. Returns the response as JSON, or else as a string.
///
/// # Errors
/// The request fails, or its status is not 2xx.
pub fn request(node: &Node, tenant: &str, line: &str, body: &str) -> Result<Value> {
    let (method, path) = line.split_once(' ').context("a method and a path")?;
    // A request that names a tenant does not see the operator's receivers.
    let mut headers = Vec::from_iter((tenant != OPERATOR).then_some(("X-Scope-OrgID", tenant)));
    if path == "/api/v1/alerts" {
        headers.push(("Accept", "application/yaml"));
    }
    let (status, text) =
        (node.client()).fetch_status_and_body(method, path, &headers, body.as_bytes())?;
    let text = String::from_utf8(text)?;
    ensure!((200..300).contains(&status), "{line}: {status} {text}");
    let Ok(mut response) = serde_json::from_str::<Value>(&text) else {
        return Ok(text.into());
    };
    Ok(response
        .get_mut("data")
        .map(Value::take)
        .unwrap_or(response))
}

/// Returns the path of an instant query of the node's own region.
pub fn query_path(query: &str, time_ms: i64) -> String {
    let (query, time) = (percent_encode(query), time_ms as f64 / 1000.0);
    format!("/api/v1/query?own=true&query={query}&time={time}")
}

/// Writes one sample.
///
/// # Errors
/// The node does not store it.
pub fn write(
    node: &Node,
    tenant: &str,
    labels: &[(&str, &str)],
    time_ms: i64,
    value: f64,
) -> Result<()> {
    let body = encode_remote_write_v1(&[Series::from_labels(labels).with_float(time_ms, value)]);
    let response = send_write_request(&mut node.client(), Version::V1, Some(tenant), &body)?;
    ensure!(response.status == 204, "{labels:?}: {response:?}");
    Ok(())
}

/// Returns the current response for a key of [`Recording::views`].
///
/// # Errors
/// The request fails.
pub fn read_view(eu: &Node, us: &Node, view: &str) -> Result<Value> {
    let mut words = view.splitn(3, ' ');
    let (Some(region), Some(tenant), Some(path)) = (words.next(), words.next(), words.next())
    else {
        anyhow::bail!("{view} is no view");
    };
    let node = if region == "eu" { eu } else { us };
    request(node, tenant, &format!("GET {path}"), "")
}
