//! A server under test with its own directory, and the measurement of its queries.

use std::path::PathBuf;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use benches::generate::Request;
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::Value;
use tempfile::TempDir;
use testkit::http::{Client, percent_encode};
use testkit::node::free_loopback_address;

use super::{Programs, median};

pub(crate) const MINUTE_MS: i64 = 60_000;
pub(crate) const HOUR_MS: i64 = 60 * MINUTE_MS;
pub(crate) const DAY_MS: i64 = 24 * HOUR_MS;
pub(crate) const MIB: f64 = (1 << 20) as f64;

pub(crate) fn now_ms() -> Result<i64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as i64)
}

/// Returns the end of the last day that Isobar can seal.
pub(crate) fn end_of_sealable_days() -> Result<i64> {
    Ok((now_ms()? - 3 * HOUR_MS) / DAY_MS * DAY_MS)
}

/// Returns the path of an uncached range query.
pub(crate) fn range_query(query: &str, start_ms: i64, end_ms: i64, step_ms: i64) -> String {
    let [start, end, step] = [start_ms, end_ms, step_ms].map(|ms| ms / 1000);
    let query = percent_encode(query);
    format!("/api/v1/query_range?nocache=1&query={query}&start={start}&end={end}&step={step}")
}

/// Returns the path of an uncached instant query.
pub(crate) fn instant_query(query: &str, time_ms: i64) -> String {
    let (query, time) = (percent_encode(query), time_ms / 1000);
    format!("/api/v1/query?nocache=1&query={query}&time={time}")
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Isobar,
    Baseline,
    Prometheus,
    Victoria,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Isobar => "Isobar",
            Self::Baseline => "the baseline",
            Self::Prometheus => "Prometheus",
            Self::Victoria => "VictoriaMetrics",
        }
    }
}

/// The CPU and wall time of a query, in ms.
pub(crate) struct QueryCost {
    pub(crate) cpu: f64,
    pub(crate) wall: f64,
}

pub(crate) struct Store {
    pub(crate) server: Server,
    kind: Kind,
    binary: String,
    args: Vec<String>,
    dir: TempDir,
}

impl Store {
    /// Starts a server with default settings, a long retention and no result cache.
    pub(crate) fn start(kind: Kind, programs: &Programs, flags: &[&str]) -> Result<Self> {
        let (dir, address) = (tempfile::tempdir()?, free_loopback_address()?);
        let (data, config) = (dir.path().join("data"), dir.path().join("prometheus.yml"));
        std::fs::write(&config, "rule_files: ['rules*.yml']")?;
        let (data, config) = (data.display(), config.display());
        let common = format!(
            "--storage.tsdb.path={data} --web.listen-address={address} --config.file={config} \
             --storage.tsdb.retention.time=2y --web.enable-lifecycle"
        );
        let isobar = format!("{common} --cluster.listen-address=127.0.0.1:0");
        let (binary, args) = match kind {
            Kind::Isobar => (&programs.isobar, isobar),
            Kind::Baseline => (&programs.baseline, isobar),
            Kind::Prometheus => (
                &programs.prometheus,
                format!("{common} --web.enable-remote-write-receiver"),
            ),
            Kind::Victoria => (
                &programs.victoria,
                format!(
                    "-storageDataPath={data} -httpListenAddr={address} -retentionPeriod=2y \
                     -search.maxQueryDuration=5m"
                ),
            ),
        };
        let args = args.split(' ').chain(flags.iter().copied());
        let args = Vec::from_iter(args.map(str::to_owned));
        let log = dir.path().join("log");
        Ok(Self {
            server: Server::start(binary, &args, &address, "/-/ready", &log)?,
            kind,
            binary: binary.clone(),
            args,
            dir,
        })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(&self.server.address)
    }

    /// Sends the requests of each step in order, over one connection as Prometheus does at first.
    pub(crate) fn write(&self, steps: &[Vec<Request>]) -> Result<()> {
        send_write_requests(&self.server.address, "/api/v1/write", steps, 1).map(drop)
    }

    pub(crate) fn restart(self) -> Result<Self> {
        let (address, log) = (self.server.address.clone(), self.path("log"));
        self.server.stop()?;
        let server = Server::start(&self.binary, &self.args, &address, "/-/ready", &log)?;
        Ok(Self { server, ..self })
    }

    /// Brings written history into the form that it has in production.
    pub(crate) fn settle(self) -> Result<Self> {
        if self.kind == Kind::Prometheus {
            // It looks for blocks to compact once a minute.
            std::thread::sleep(std::time::Duration::from_secs(61));
            self.server.wait_until_idle(2.0)?;
            return Ok(self);
        }
        // VictoriaMetrics flushes, and Isobar stops waiting for further old samples.
        let store = self.restart()?;
        store.server.wait_until_days_are_sealed()?;
        Ok(store)
    }

    /// Returns the response to a request that must have a result.
    pub(crate) fn query(&self, path: &str) -> Result<Value> {
        let response: Value = serde_json::from_slice(&self.client().get(path)?)?;
        let data = &response["data"];
        let has_result = !data["result"][0].is_null() || !data[0].is_null();
        ensure!(has_result, "{}: {path} has no result", self.kind.name());
        Ok(response)
    }

    /// Returns the medians of three requests, after one that fills the caches of blocks and indexes.
    pub(crate) fn measure_query(&self, path: &str) -> Result<QueryCost> {
        self.query(path)?;
        let mut costs = Vec::new();
        for _ in 0..3 {
            let (cpu, started) = (self.server.cpu_seconds()?, Instant::now());
            self.client().get(path)?;
            let wall = started.elapsed().as_secs_f64();
            costs.push((self.server.cpu_seconds()? - cpu, wall));
        }
        Ok(QueryCost {
            cpu: median(costs.iter().map(|cost| cost.0 * 1e3)),
            wall: median(costs.iter().map(|cost| cost.1 * 1e3)),
        })
    }

    /// Returns the peak memory that Isobar reports for a query, in MiB.
    pub(crate) fn query_memory(&self, path: &str) -> Result<f64> {
        let response = self.query(&format!("{path}&stats=true"))?;
        let bytes = response["data"]["stats"]["isobar"]["peakBytes"].as_f64();
        Ok(bytes.context("the statistics have no peakBytes")? / MIB)
    }
}

/// Measures the baseline, if there is one.
pub(crate) fn measure_baseline(
    programs: &Programs,
    measure: impl FnOnce(Kind) -> Result<f64>,
) -> Result<Option<(&'static str, f64)>> {
    if programs.baseline.is_empty() {
        return Ok(None);
    }
    Ok(Some((Kind::Baseline.name(), measure(Kind::Baseline)?)))
}
