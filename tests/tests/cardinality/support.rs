//! A client of one tenant, and nodes with a configuration.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tests::cluster::{Cluster, Options};
use tests::node::Node;
use tests::remote_write::{Series, body_v1};

/// Only detects a hang.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn now() -> i64 {
    SystemClock::new().now_ms()
}

/// Polls until `attempt` succeeds.
#[allow(clippy::disallowed_methods, reason = "it polls real processes")]
pub(crate) fn eventually<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = std::time::Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < TIMEOUT => std::thread::sleep(Duration::from_millis(100)),
            outcome => return outcome,
        }
    }
}

pub(crate) fn node(dir: &Path, config: &str, flags: &[&str]) -> Result<Node> {
    std::fs::write(dir.join("prometheus.yml"), config)?;
    let file = format!("--config.file={}", dir.join("prometheus.yml").display());
    Node::start(&dir.join("data"), &[&[&file, "--web.enable-lifecycle"], flags].concat())
}

pub(crate) fn reload(node: &Node, dir: &Path, config: &str) -> Result<()> {
    std::fs::write(dir.join("prometheus.yml"), config)?;
    Api::of(node, "").expect(200, "POST", "/-/reload", "").map(drop)
}

/// Three nodes with multi-tenancy.
pub(crate) fn cluster(config: &str) -> Result<Cluster> {
    let cluster = Cluster::start(Options { flags: vec!["--tenancy.enabled".into()], ..Options::new(1) })?;
    (0..3).try_for_each(|at| cluster.configure(at, config))?;
    Ok(cluster)
}

/// The running node whose metrics have `text`.
pub(crate) fn node_with(cluster: &Cluster, text: &str) -> Result<usize> {
    let has = |at: &usize| {
        cluster.node(*at).and_then(|node| node.get("/metrics")).is_ok_and(|(_, all)| all.contains(text))
    };
    eventually(|| cluster.running().into_iter().find(has).ok_or_else(|| anyhow!("no node has {text}")))
}

/// Series of `instances` targets, with a different `request_id` each.
pub(crate) fn series(name: &str, ids: Range<u32>, instances: u32, time: i64) -> Vec<Series> {
    let one = |id: u32| {
        let (instance, id) = ((id % instances).to_string(), id.to_string());
        Series::of(&[("__name__", name), ("instance", &instance), ("job", "shop"), ("request_id", &id)])
            .float(time, 1.0)
    };
    ids.map(one).collect()
}

#[derive(Clone)]
pub(crate) struct Api {
    address: String,
    headers: Vec<(&'static str, &'static str)>,
}

impl Api {
    /// Without a `tenant` it sends no header.
    pub(crate) fn of(node: &Node, tenant: &'static str) -> Self {
        Self {
            address: node.address.clone(),
            headers: Vec::from_iter((!tenant.is_empty()).then_some(("X-Scope-OrgID", tenant))),
        }
    }

    pub(crate) fn at(self, node: &Node) -> Self {
        Self { address: node.address.clone(), ..self }
    }

    pub(crate) fn with(&self, name: &'static str, value: &'static str) -> Self {
        Self { address: self.address.clone(), headers: [&self.headers[..], &[(name, value)]].concat() }
    }

    pub(crate) fn request(&self, method: &str, path: &str, body: &[u8]) -> Result<(u16, String)> {
        let (status, body) =
            Client::new(&self.address).with_patience(TIMEOUT).request(method, path, &self.headers, body)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    pub(crate) fn expect(&self, expected: u16, method: &str, path: &str, body: &str) -> Result<String> {
        let (status, text) = self.request(method, path, body.as_bytes())?;
        ensure!(status == expected, "{method} {path}: {status} {text}");
        Ok(text)
    }

    pub(crate) fn json(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.expect(200, "GET", path, "")?)?)
    }

    pub(crate) fn query(&self, query: &str) -> Result<Value> {
        Ok(self.json(&format!("/api/v1/query?query={}", encoded(query)))?["data"]["result"].take())
    }

    /// 0 without a result.
    pub(crate) fn value(&self, query: &str) -> Result<f64> {
        Ok(self.query(query)?[0]["value"][1].as_str().unwrap_or("0").parse()?)
    }

    pub(crate) fn write_once(&self, series: &[Series]) -> Result<(u16, String)> {
        self.request("POST", "/api/v1/write", &snap::raw::Encoder::new().compress_vec(&body_v1(series))?)
    }

    /// Retries as Prometheus does. Returns the text of a rejection, which is empty without one.
    pub(crate) fn write(&self, series: &[Series]) -> Result<String> {
        eventually(|| {
            let (status, text) = self.write_once(series)?;
            ensure!(status < 500, "{status} {text}");
            Ok(text)
        })
    }
}
