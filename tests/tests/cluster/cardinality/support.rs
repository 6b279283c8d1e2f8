//! Test helpers: an API client for one tenant, and functions that start configured nodes.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::eventually;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use tests::cluster::{Cluster, Options};
use tests::remote_write::{Series, encode_remote_write_v1};

/// A generous timeout that is only meant to detect a hang.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

pub(crate) fn start_node(dir: &Path, config: &str, flags: &[&str]) -> Result<Node> {
    std::fs::write(dir.join("prometheus.yml"), config)?;
    let file = format!("--config.file={}", dir.join("prometheus.yml").display());
    Node::start(
        &dir.join("data"),
        &[&[&file, "--web.enable-lifecycle"], flags].concat(),
    )
}

pub(crate) fn reload_config(node: &Node, dir: &Path, config: &str) -> Result<()> {
    std::fs::write(dir.join("prometheus.yml"), config)?;
    ApiClient::for_tenant(node, "")
        .expect_status(200, "POST", "/-/reload", "")
        .map(drop)
}

/// Starts three nodes with multi-tenancy and `config`.
pub(crate) fn start_cluster(config: &str) -> Result<Cluster> {
    let cluster = Cluster::start(Options {
        flags: vec!["--tenancy.enabled".into()],
        ..Options::new(1)
    })?;
    (0..3).try_for_each(|i| cluster.write_and_reload_config(i, config))?;
    Ok(cluster)
}

/// Waits until the metrics of a running node contain `text`, and returns that node's index.
pub(crate) fn find_node_with_metric(cluster: &Cluster, text: &str) -> Result<usize> {
    let has_text = |i: &usize| {
        cluster
            .running_node(*i)
            .and_then(|node| node.http_get("/metrics"))
            .is_ok_and(|(_, metrics)| metrics.contains(text))
    };
    eventually("a node has the metric", || {
        cluster
            .running_node_indexes()
            .into_iter()
            .find(has_text)
            .ok_or_else(|| anyhow!("no node has {text}"))
    })
}

/// Returns one series per `request_id` in `ids`, spread over `instances` targets.
pub(crate) fn generate_series(
    name: &str,
    ids: Range<u32>,
    instances: u32,
    time: i64,
) -> Vec<Series> {
    let new_series = |id: u32| {
        let instance = (id % instances).to_string();
        let id = id.to_string();
        Series::from_labels(&[
            ("__name__", name),
            ("instance", &instance),
            ("job", "shop"),
            ("request_id", &id),
        ])
        .with_float(time, 1.0)
    };
    ids.map(new_series).collect()
}

#[derive(Clone)]
pub(crate) struct ApiClient {
    address: String,
    headers: Vec<(&'static str, &'static str)>,
}

impl ApiClient {
    /// Creates a client for `node`. If `tenant` is empty, it sends no tenant header.
    pub(crate) fn for_tenant(node: &Node, tenant: &'static str) -> Self {
        Self {
            address: node.address.clone(),
            headers: Vec::from_iter((!tenant.is_empty()).then_some(("X-Scope-OrgID", tenant))),
        }
    }

    pub(crate) fn with_node(self, node: &Node) -> Self {
        Self {
            address: node.address.clone(),
            ..self
        }
    }

    pub(crate) fn with_header(&self, name: &'static str, value: &'static str) -> Self {
        Self {
            address: self.address.clone(),
            headers: [&self.headers[..], &[(name, value)]].concat(),
        }
    }

    pub(crate) fn send_request(
        &self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<(u16, String)> {
        let (status, body) = Client::new(&self.address)
            .with_read_timeout(TIMEOUT)
            .fetch_status_and_body(method, path, &self.headers, body)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    pub(crate) fn expect_status(
        &self,
        expected: u16,
        method: &str,
        path: &str,
        body: &str,
    ) -> Result<String> {
        let (status, text) = self.send_request(method, path, body.as_bytes())?;
        ensure!(status == expected, "{method} {path}: {status} {text}");
        Ok(text)
    }

    pub(crate) fn get_json(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.expect_status(200, "GET", path, "")?,
        )?)
    }

    pub(crate) fn instant_query(&self, query: &str) -> Result<Value> {
        Ok(self.get_json(&format!("/api/v1/query?query={}", percent_encode(query)))?["data"]["result"].take())
    }

    /// Returns the value of the query's first series, or 0 if the result is empty.
    pub(crate) fn query_value(&self, query: &str) -> Result<f64> {
        Ok(self.instant_query(query)?[0]["value"][1]
            .as_str()
            .unwrap_or("0")
            .parse()?)
    }

    pub(crate) fn write_without_retry(&self, series: &[Series]) -> Result<(u16, String)> {
        self.send_request(
            "POST",
            "/api/v1/write",
            &snap::raw::Encoder::new().compress_vec(&encode_remote_write_v1(series))?,
        )
    }

    /// Writes `series` and retries server errors, as Prometheus does. Returns the rejection
    /// message, which is empty on success.
    pub(crate) fn write_with_retry(&self, series: &[Series]) -> Result<String> {
        eventually("the write is handled", || {
            let (status, text) = self.write_without_retry(series)?;
            ensure!(status < 500, "{status} {text}");
            Ok(text)
        })
    }
}
