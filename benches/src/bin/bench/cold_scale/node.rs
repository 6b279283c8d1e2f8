//! A node with one shard and the memory of the sizing guide's example, and the commands around it.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use benches::process::{Server, evict_from_page_cache};
use benches::report::Report;
use serde_json::{Value, json};
use testkit::Wait;
use testkit::bucket::MockBucket;
use testkit::http::Client;
use testkit::node::free_loopback_address;

pub(crate) const MEMORY_MIB: f64 = 6144.0;
pub(crate) const WAIT: Wait =
    Wait::within(Duration::from_hours(1)).every(Duration::from_millis(100));
/// The number of days that may wait for their file or their upload, which bounds the disk space.
const MAX_WAITING_DAYS: f64 = 24.0;
/// The defaults of a node with [`MEMORY_MIB`].
const MEMORY_FLAGS: [&str; 7] = [
    "--ingest.memory-limit=4915MiB",
    "--ingest.series-cache-size=768MiB",
    "--storage.cache-size=384MiB",
    "--storage.index-cache-size=192MiB",
    "--storage.flush-size=96MiB",
    "--query.memory-budget=2457MiB",
    "--query.cache-size=192MiB",
];
const FLAGS: [&str; 8] = [
    // Rules would otherwise wait for senders for longer than a restore takes.
    "--rules.catch-up-timeout=0s",
    "--cluster.shards=1",
    "--storage.tsdb.retention.time=10y",
    "--storage.seal-delay=20s",
    "--storage.maintenance-interval=1s",
    "--storage.min-free=1GiB",
    "--web.enable-admin-api",
    "--web.enable-lifecycle",
];

pub(crate) fn now() -> Instant {
    Instant::now()
}

pub(crate) struct Setup {
    pub(crate) binary: String,
    pub(crate) dir: PathBuf,
    pub(crate) bucket: MockBucket,
}

impl Setup {
    /// Writes the configuration of a prefix in the bucket, and returns its path.
    pub(crate) fn bucket_file(&self, prefix: &str) -> Result<String> {
        let (mut config, path) = (
            self.bucket.objstore_config(),
            self.dir.join(format!("{prefix}.yml")),
        );
        config["prefix"] = prefix.into();
        std::fs::write(&path, config.to_string())?;
        Ok(path.display().to_string())
    }

    pub(crate) fn bucket_flag(&self, prefix: &str) -> Result<String> {
        Ok(format!(
            "--objstore.config-file={}",
            self.bucket_file(prefix)?
        ))
    }

    pub(crate) fn path_flag(&self, node: &str) -> String {
        format!("--storage.tsdb.path={}", self.dir.join(node).display())
    }

    /// Runs `isobar tsdb`, and returns its standard output.
    pub(crate) fn run_tsdb(&self, args: &[&str]) -> Result<String> {
        let output = Command::new(&self.binary).arg("tsdb").args(args).output()?;
        let (out, error) = (
            String::from_utf8(output.stdout)?,
            String::from_utf8(output.stderr)?,
        );
        ensure!(output.status.success(), "{args:?}: {out} {error}");
        Ok(out)
    }
}

pub(crate) struct Node<'a> {
    pub(crate) setup: &'a Setup,
    name: &'static str,
    pub(crate) address: String,
    server: Option<Server>,
    /// The prefix of cold storage, or nothing.
    cold_prefix: &'static str,
    /// Whether rules have written samples of today, which is not sealed.
    pub(crate) has_recent_samples: bool,
}

impl<'a> Node<'a> {
    /// Starts a node on the directory `name`, with the rule file `NAME-rules.yml` if that exists.
    pub(crate) fn start(
        setup: &'a Setup,
        name: &'static str,
        cold_prefix: &'static str,
    ) -> Result<Self> {
        let mut node = Self {
            setup,
            name,
            address: free_loopback_address()?,
            server: None,
            cold_prefix,
            has_recent_samples: false,
        };
        node.write_config()?;
        node.launch()?;
        Ok(node)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.setup.dir.join(self.name)
    }

    fn write_config(&self) -> Result<()> {
        let mut config = json!({"rule_files": [format!("{}-rules*.yml", self.name)]});
        if !self.cold_prefix.is_empty() {
            config["isobar"]["cold_storage"] = json!({
                "objstore_config_file": self.setup.bucket_file(self.cold_prefix)?,
                "after": "1d",
                "cache_size": "2GiB",
                "deletion_delay": "20s",
            });
        }
        Ok(std::fs::write(
            self.data_dir().with_extension("json"),
            config.to_string(),
        )?)
    }

    fn launch(&mut self) -> Result<()> {
        let dir = self.data_dir();
        let mut args = vec![
            format!("--config.file={}", dir.with_extension("json").display()),
            format!("--web.listen-address={}", self.address),
            self.setup.path_flag(self.name),
        ];
        args.extend(FLAGS.into_iter().chain(MEMORY_FLAGS).map(str::to_owned));
        let log = dir.with_extension("log");
        self.server = Some(Server::start(
            &self.setup.binary,
            &args,
            &self.address,
            "/-/ready",
            &log,
        )?);
        Ok(())
    }

    pub(crate) fn stop(&mut self) -> Result<()> {
        self.server.take().map_or(Ok(()), Server::stop)
    }

    pub(crate) fn remove(mut self) -> Result<()> {
        self.server.take().map_or(Ok(()), Server::kill)?;
        Ok(std::fs::remove_dir_all(self.data_dir())?)
    }

    /// Restarts the node with empty caches: in memory, on disk and of the operating system.
    pub(crate) fn restart_with_empty_caches(&mut self) -> Result<()> {
        self.stop()?;
        let cache = self.data_dir().join("cold-cache");
        if cache.try_exists()? {
            std::fs::remove_dir_all(cache)?;
        }
        evict_from_page_cache(&self.data_dir())?;
        self.launch()
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(&self.address).with_read_timeout(Duration::from_secs(600))
    }

    pub(crate) fn post(&self, path: &str) -> Result<()> {
        let (status, body) = self
            .client()
            .fetch_status_and_body("POST", path, &[], &[])?;
        ensure!(status == 200, "{path}: {}", String::from_utf8_lossy(&body));
        Ok(())
    }

    pub(crate) fn status(&self) -> Result<Value> {
        let mut status: Value =
            serde_json::from_slice(&self.client().get("/api/v1/cluster/status")?)?;
        Ok(status["data"].take())
    }

    pub(crate) fn metric(&self, series: &str) -> Result<f64> {
        let text = String::from_utf8(self.client().get("/metrics")?)?;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value
            .with_context(|| format!("no metric {series}"))?
            .parse()?)
    }

    /// Returns a field of `/proc/PID/status` in MiB.
    pub(crate) fn memory_mib(&self, field: &str) -> Result<f64> {
        let server = self.server.as_ref().context("the node is stopped")?;
        Ok(server.memory_bytes(field)? as f64 / f64::from(1 << 20))
    }

    pub(crate) fn day_file_sizes(&self) -> Result<Vec<u64>> {
        let entries = std::fs::read_dir(self.data_dir().join("db/days"))?;
        entries.map(|entry| Ok(entry?.metadata()?.len())).collect()
    }

    fn waiting_days(&self) -> Result<f64> {
        Ok(self.metric("isobar_storage_days_in_pages")?
            + self.metric("isobar_cold_storage_waiting_files")?)
    }

    pub(crate) fn wait_for_room(&self) -> Result<()> {
        WAIT.until_true("the node keeps up", || {
            Ok(self.waiting_days()? <= MAX_WAITING_DAYS)
        })
    }

    /// Waits until all days are in day files, which are cold if cold storage is on.
    pub(crate) fn wait_until_sealed(&mut self) -> Result<()> {
        // A restart flushes the last samples.
        self.restart_with_empty_caches()?;
        WAIT.until_ok("the days are sealed", || {
            let (files, cold) = (
                self.day_file_sizes()?.len(),
                self.metric("isobar_cold_storage_files")?,
            );
            ensure!(files > 0 && self.waiting_days()? <= f64::from(self.has_recent_samples));
            ensure!(self.cold_prefix.is_empty() || cold == files as f64);
            Ok(())
        })?;
        self.server
            .as_ref()
            .context("the node is stopped")?
            .wait_until_idle(2.0)
    }

    /// Moves all days below a prefix that has the node's name.
    pub(crate) fn switch_on_cold_storage(&mut self) -> Result<()> {
        self.cold_prefix = self.name;
        self.write_config()?;
        self.wait_until_sealed()
    }

    /// Deletes the node's disk, and starts another from its bucket.
    pub(crate) fn destroy_and_recover(self, report: &mut Report) -> Result<Self> {
        let (setup, prefix) = (self.setup, self.cold_prefix);
        let confirm = format!(
            "--confirm={}",
            self.status()?["id"].as_str().context("no id")?
        );
        self.remove()?;
        let (bucket, path) = (setup.bucket_flag(prefix)?, setup.path_flag("heir"));
        let mut started = now();
        WAIT.every(Duration::from_secs(5))
            .until_true("the marker is stale", || {
                setup.bucket.take_requests();
                started = now();
                match setup.run_tsdb(&["cold", "recover", &bucket, &path, &confirm]) {
                    Err(error) if error.to_string().contains("may still be running") => Ok(false),
                    recovered => recovered.map(|_| true),
                }
            })?;
        let heir = Self::start(setup, "heir", prefix)?;
        report.note(
            "recovery from the bucket, until ready, s",
            started.elapsed().as_secs_f64(),
        );
        let requests = setup.bucket.take_day_file_requests();
        let read: usize = requests.iter().map(|it| it.response_bytes).sum();
        let written: usize = requests.iter().map(|it| it.request_bytes).sum();
        report.note("recovery from the bucket, MB read", read as f64 / 1e6);
        report.add(
            "recovery from the bucket, MB copied",
            written as f64 / 1e6,
            Some(0.0),
            None,
        );
        Ok(heir)
    }
}
