//! Runs a test on whole nodes in virtual time, which it uses through their HTTP API.
//!
//! The files that a test writes are in the working directory. Nodes reach each other's API at
//! `http://NAME`, and a mock that records notifications at `http://receiver`.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, bail, ensure};
use formats::remote_write::encode::{RequestBuilder, Version};
use futures::FutureExt as _;
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Bytes;
use model::{Labels, Sample};
use serde_json::Value;
use testkit::http::percent_encode;

use super::cluster::{Cluster, now};
use super::{MINUTE, SECOND, format_time, note, web};

/// How often a condition is checked, and so the precision of the times that a test sees.
const POLL_INTERVAL: i64 = SECOND / 2;
/// About the time that a message between nodes takes.
const STEP: i64 = 25;

/// Runs `test` in a process of its own, in which `ISOBAR_SEED` decides all that is random.
pub(super) fn simulate(test: fn(&mut Harness) -> Result<()>) {
    testkit::simulation::run_once(move |dir| {
        super::run_in(dir, || {
            let mut harness = Harness {
                cluster: Cluster::default(),
            };
            let result = test(&mut harness);
            harness.cluster.kill_all();
            result.map_err(|error| format!("at {}: {error:#}", format_time(now())))?;
            Ok(Default::default())
        })
    });
}

pub(super) struct Harness {
    cluster: Cluster,
}

impl Harness {
    fn index(&self, name: &str) -> usize {
        let index = self.cluster.machines.iter().position(|it| it.name == name);
        index.unwrap_or_else(|| panic!("no node is called {name}"))
    }

    /// Starts a cluster of storage nodes, and waits until all are ready.
    pub(super) fn start_cluster(&mut self, names: &[&str], flags: &[&str]) -> Result<()> {
        let founders = [
            format!("--cluster.bootstrap-expect={}", names.len()),
            format!("--cluster.join={}", names.join(",")),
        ];
        let founders = founders.iter().filter(|_| names.len() > 1);
        let flags = Vec::from_iter(founders.map(String::as_str).chain(flags.iter().copied()));
        names.iter().for_each(|name| self.add_node(name, &flags));
        names.iter().try_for_each(|it| self.wait_until_ready(it))
    }

    /// Starts a node on a new machine. It has two shards and an empty configuration, unless `flags`
    /// say otherwise.
    pub(super) fn add_node(&mut self, name: &str, flags: &[&str]) {
        let defaults = [
            ("--config.file", "/dev/null"),
            ("--cluster.shards", "2"),
            ("--web.external-url", "http://localhost:9090"),
        ];
        let defaults = (defaults.iter())
            .filter(|(flag, _)| !flags.iter().any(|it| it.starts_with(flag)))
            .map(|(flag, value)| format!("{flag}={value}"));
        let flags = defaults.chain(flags.iter().map(|it| (*it).to_owned()));
        self.cluster.add_machine(name.to_owned(), flags.collect());
        self.restart(name);
    }

    /// Starts a node that has been killed or stopped.
    pub(super) fn restart(&mut self, name: &str) {
        self.cluster.start(self.index(name));
    }

    pub(super) fn kill(&mut self, name: &str) {
        self.cluster.kill(self.index(name));
    }

    /// Shuts a node down cleanly.
    pub(super) fn stop(&mut self, name: &str) -> Result<()> {
        let index = self.index(name);
        self.cluster.stop(index);
        self.wait_for("the node stops", 30 * SECOND, |it| {
            ensure!(it.cluster.machines[index].node.is_none());
            Ok(())
        })
    }

    /// Gives a node that is down an empty disk.
    pub(super) fn erase_disk(&mut self, name: &str) -> Result<()> {
        self.cluster.network.erase_disk(name);
        Ok(std::fs::remove_dir_all(name)?)
    }

    /// Sets how many ms each fsync of a node takes.
    pub(super) fn set_sync_time(&mut self, name: &str, ms: i64) {
        self.cluster.set_sync_time(self.index(name), ms);
    }

    pub(super) fn run_for(&mut self, ms: i64) {
        let end = now() + ms;
        while now() < end {
            self.cluster.advance(STEP);
        }
    }

    /// Runs until `check` succeeds. Fails with its last error if that takes more than `limit` ms.
    pub(super) fn wait_for<T>(
        &mut self,
        what: &str,
        limit: i64,
        mut check: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let started = now();
        loop {
            match check(self) {
                Ok(found) => {
                    note(now(), format!("{what}, after {} ms", now() - started));
                    return Ok(found);
                }
                Err(error) if now() - started >= limit => {
                    bail!("waited {limit} ms until {what}: {error:#}")
                }
                Err(_) => self.run_for(POLL_INTERVAL),
            }
        }
    }

    pub(super) fn wait_until_ready(&mut self, name: &str) -> Result<()> {
        self.wait_for(&format!("{name} is ready"), MINUTE, |it| {
            it.call(name, "GET /-/ready", "").map(drop)
        })
    }

    /// Sends `line`, a method and a path, over loopback. Returns the status and the body.
    pub(super) fn send(
        &mut self,
        name: &str,
        line: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<(u16, String)> {
        let (method, path) = line.split_once(' ').context("a method and a path")?;
        let request = Request::builder().method(method).uri(path);
        let request = (headers.iter()).fold(request, |it, (name, value)| it.header(*name, *value));
        let request = request.body(body.into())?;
        let (runtime, handler) = web::server(name).with_context(|| format!("{name} is down"))?;
        let exchange = runtime.spawn(async move {
            let response = handler(Ipv4Addr::LOCALHOST.into(), request).await;
            let status = response.status().as_u16();
            let body = response.into_body().collect().await?.to_bytes();
            Ok((status, String::from_utf8(body.into())?))
        });
        let deadline = now() + 5 * MINUTE;
        while !exchange.is_finished() && now() < deadline {
            self.run_for(STEP);
        }
        let response = exchange.now_or_never();
        response.with_context(|| format!("{name} does not respond to {line}"))??
    }

    /// Sends a request that must succeed, and returns the body of the response.
    pub(super) fn call(&mut self, name: &str, line: &str, body: &str) -> Result<String> {
        let (status, text) = self.send(name, line, &[], body.to_owned())?;
        ensure!(status < 300, "{line} on {name}: {status} {text}");
        Ok(text)
    }

    /// Returns the field `data` of the response to `/api/v1/{path}`.
    pub(super) fn get(&mut self, name: &str, path: &str) -> Result<Value> {
        let text = self.call(name, &format!("GET /api/v1/{path}"), "")?;
        Ok(serde_json::from_str::<Value>(&text)?["data"].take())
    }

    /// Returns the series of an instant query.
    pub(super) fn query(&mut self, name: &str, query: &str) -> Result<Vec<Value>> {
        let mut data = self.get(name, &format!("query?query={}", percent_encode(query)))?;
        Ok(serde_json::from_value(data["result"].take())?)
    }

    /// Returns the members in the cluster status of a node.
    pub(super) fn members(&mut self, name: &str) -> Result<Vec<Value>> {
        let mut status = self.get(name, "cluster/status")?;
        Ok(serde_json::from_value(status["members"].take())?)
    }

    /// Returns the value of a series at a node's `/metrics`.
    pub(super) fn metric(&mut self, name: &str, series: &str) -> Result<f64> {
        let text = self.call(name, "GET /metrics", "")?;
        let value = (text.lines()).find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.context(format!("{name} has no {series}"))?.parse()?)
    }

    /// Waits until one of `names` has that value of a metric, and returns it.
    pub(super) fn find_node<'n>(
        &mut self,
        names: &[&'n str],
        series: &str,
        value: f64,
    ) -> Result<&'n str> {
        self.wait_for(&format!("a node has {series} {value}"), MINUTE, |it| {
            let has_value = |name: &&str| it.metric(name, series).is_ok_and(|it| it == value);
            names.iter().copied().find(has_value).context("none has")
        })
    }

    /// Sends a current sample of each series with remote write. Returns the status and the body.
    pub(super) fn write(
        &mut self,
        name: &str,
        tenant: Option<&str>,
        series: impl IntoIterator<Item = (impl AsRef<str>, f64)>,
    ) -> Result<(u16, String)> {
        let mut request = RequestBuilder::new(Version::V1);
        for (text, value) in series {
            let labels: Labels = promql::parse_metric(text.as_ref(), &Default::default())?;
            let timestamp = now();
            request.add_sample(&labels, Sample { timestamp, value }, 0, None);
        }
        let body = snap::raw::Encoder::new().compress_vec(&request.take_encoded_request())?;
        let headers = Vec::from_iter(tenant.map(|it| ("X-Scope-OrgID", it)));
        self.send(name, "POST /api/v1/write", &headers, body)
    }

    /// Stores a current sample of one series.
    pub(super) fn store(&mut self, name: &str, series: &str, value: f64) -> Result<()> {
        let (status, text) = self.write(name, None, [(series, value)])?;
        ensure!(status == 204, "writing to {name}: {status} {text}");
        Ok(())
    }

    /// Fails unless a node has logged `text`.
    pub(super) fn ensure_logged(&self, name: &str, text: &str) -> Result<()> {
        let (log, node) = (
            testkit::simulation::read_log(),
            format!(" n{} ", self.index(name)),
        );
        let is_logged = (log.lines()).any(|line| line.contains(&node) && line.contains(text));
        ensure!(is_logged, "{name} has not logged {text:?}");
        Ok(())
    }
}
