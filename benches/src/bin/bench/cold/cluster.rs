//! The cluster under measurement: one node that receives the history, and grows to three.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::process::{Server, evict_from_page_cache};
use serde_json::{Value, json};
use testkit::Wait;
use testkit::bucket::MockBucket;
use testkit::http::Client;

const NODES: usize = 3;
const SHARDS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const WAIT: Wait = Wait::within(Duration::from_mins(30)).every(POLL_INTERVAL);
/// Longer than the pauses of a node between the steps of sealing, moving and removing day files.
const SETTLING_TIME: Duration = Duration::from_secs(6);

pub(crate) struct Cluster {
    binary: String,
    dir: PathBuf,
    nodes: Vec<Server>,
    pub(crate) bucket: MockBucket,
}

fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

impl Cluster {
    /// Starts a cluster of one node in `dir`, without cold storage.
    pub(crate) fn start(binary: String, dir: PathBuf) -> Result<Self> {
        let bucket = MockBucket::start()?;
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join("prometheus.yml"), "{}")?;
        std::fs::write(dir.join("bucket.yml"), bucket.objstore_config().to_string())?;
        let mut cluster = Self {
            binary,
            dir,
            nodes: Vec::new(),
            bucket,
        };
        cluster.start_next_node(&[])?;
        cluster.wait_until_replicated(1)?;
        Ok(cluster)
    }

    /// Returns the address of the first node, which receives all requests.
    pub(crate) fn address(&self) -> &str {
        &self.nodes[0].address
    }

    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    fn start_next_node(&mut self, flags: &[&str]) -> Result<()> {
        let node = self.nodes.len();
        let address = format!("127.0.0.1:{}", 19_560 + node);
        let mut args = vec![
            format!("--config.file={}/prometheus.yml", self.dir.display()),
            format!("--storage.tsdb.path={}", self.data_dir(node).display()),
            format!("--node.name=node-{node}"),
            format!("--web.listen-address={address}"),
            format!("--cluster.listen-address=127.0.0.1:{}", 19_570 + node),
            format!("--cluster.shards={SHARDS}"),
        ];
        let common = [
            "--cluster.bootstrap-expect=1",
            "--cluster.replication-factor=1",
            "--storage.tsdb.retention.time=10y",
            "--web.enable-admin-api",
            "--web.enable-lifecycle",
        ];
        args.extend(common.iter().chain(flags).map(|flag| (*flag).to_owned()));
        args.extend((node > 0).then(|| "--cluster.join=127.0.0.1:19570".to_owned()));

        let log = self.dir.join(format!("node-{node}.log"));
        let server = Server::start(&self.binary, &args, &address, "/-/healthy", &log)?;
        self.nodes.push(server);
        Ok(())
    }

    fn wait_until_replicated(&self, replicas: usize) -> Result<()> {
        WAIT.until_ok("all replicas are up to date", || {
            for node in &self.nodes {
                Client::new(&node.address).get("/-/ready")?;
            }
            let status = Client::new(self.address()).get("/api/v1/cluster/status")?;
            let status: Value = serde_json::from_slice(&status)?;
            let shards = status["data"]["shards"].as_array().context("no shards")?;
            let serving = (shards.iter())
                .flat_map(|shard| shard["replicas"].as_array().into_iter().flatten())
                .filter(|replica| replica["state"] == "leader" || replica["state"] == "follower")
                .filter(|replica| replica["lag"] == 0);
            ensure!(
                serving.count() == replicas * SHARDS && status["data"]["shardsWithoutLeader"] == 0,
                "{status}"
            );
            Ok(())
        })
    }

    /// Restarts all nodes with empty caches: in memory, on disk and of the operating system.
    pub(crate) fn restart_with_empty_caches(&mut self) -> Result<()> {
        let count = self.nodes.len();
        std::thread::scope(|scope| {
            let stops = (self.nodes.drain(..)).map(|node| scope.spawn(|| node.stop()));
            (Vec::from_iter(stops).into_iter())
                .try_for_each(|stop| stop.join().ok().context("a thread panicked")?)
        })?;
        for node in 0..count {
            let cache = self.data_dir(node).join("cold-cache");
            if cache.try_exists()? {
                std::fs::remove_dir_all(cache)?;
            }
            evict_from_page_cache(&self.data_dir(node))?;
            self.start_next_node(&[])?;
        }
        self.wait_until_replicated(count)
    }

    /// Waits until all days but the last two are in day files.
    pub(crate) fn seal_history(&mut self) -> Result<()> {
        // Without a restart, the node would wait for further out-of-order samples.
        self.restart_with_empty_caches()?;
        WAIT.until_ok("the days are sealed", || {
            ensure!(self.metric(0, "isobar_storage_days_in_pages")? <= 2.0 * SHARDS as f64);
            Ok(())
        })?;
        self.wait_until_settled();
        // This restart truncates the Raft logs, so that new replicas fetch the files.
        self.restart_with_empty_caches()
    }

    pub(crate) fn wait_until_settled(&self) {
        sleep(SETTLING_TIME);
    }

    /// Adds two nodes with a replica of each shard. Returns the bytes that the last has fetched.
    pub(crate) fn grow_to_three_replicas(&mut self) -> Result<f64> {
        while self.nodes.len() < NODES {
            self.start_next_node(&[])?;
        }
        self.wait_until_replicated(1)?;
        self.post(0, "/api/v1/cluster/settings?replication-factor=3")?;
        self.wait_for_bytes_fetched_by_last_node()
    }

    /// Replaces the last node by an empty one. Returns the bytes that it has fetched.
    pub(crate) fn replace_last_node(&mut self) -> Result<f64> {
        self.nodes.pop().context("no node")?.kill()?;
        std::fs::remove_dir_all(self.data_dir(NODES - 1))?;
        self.start_next_node(&["--cluster.replace"])?;
        self.wait_for_bytes_fetched_by_last_node()
    }

    fn wait_for_bytes_fetched_by_last_node(&self) -> Result<f64> {
        WAIT.until_ok("the new node has its replicas", || {
            ensure!(self.count_day_files(NODES - 1)? >= self.count_day_files(0)?);
            Ok(())
        })?;
        self.wait_until_replicated(NODES)?;
        self.metric(NODES - 1, "isobar_replication_fetched_bytes_total")
    }

    /// Sets `after`, and waits until all nodes have moved the days and removed their whole files.
    pub(crate) fn move_days_to_bucket(&self, after_days: i64) -> Result<()> {
        let config = json!({"isobar": {"cold_storage": {
            "objstore_config_file": self.dir.join("bucket.yml"),
            "after": format!("{after_days}d"),
        }}});
        let files = self.count_day_files(0)?;
        let cold_before = self.metric(0, "isobar_cold_storage_files")?;
        std::fs::write(self.dir.join("prometheus.yml"), config.to_string())?;
        (0..NODES).try_for_each(|node| self.post(node, "/-/reload"))?;

        WAIT.until_ok("the days are in the bucket", || {
            let cold = self.metric(0, "isobar_cold_storage_files")?;
            ensure!(cold > cold_before);
            for node in 0..NODES {
                ensure!(self.metric(node, "isobar_cold_storage_files")? == cold);
                ensure!(self.metric(node, "isobar_cold_storage_waiting_files")? == 0.0);
                ensure!(self.count_day_files(node)? == files);
            }
            Ok(())
        })
    }

    /// Returns the size of each day file or skeleton of a node, by path.
    pub(crate) fn day_file_sizes(&self, node: usize) -> Result<BTreeMap<PathBuf, u64>> {
        let mut sizes = BTreeMap::new();
        for entry in std::fs::read_dir(self.data_dir(node).join("db/days"))? {
            let entry = entry?;
            if entry.path().extension().is_some_and(|found| found == "day") {
                sizes.insert(entry.path(), entry.metadata()?.len());
            }
        }
        Ok(sizes)
    }

    fn count_day_files(&self, node: usize) -> Result<usize> {
        Ok(self.day_file_sizes(node)?.len())
    }

    /// Returns the sum of the series of one of a node's own metrics.
    fn metric(&self, node: usize, name: &str) -> Result<f64> {
        let text = String::from_utf8(Client::new(&self.nodes[node].address).get("/metrics")?)?;
        let series = text.lines().filter_map(|line| line.strip_prefix(name));
        let values = (series.filter(|rest| rest.starts_with([' ', '{'])))
            .filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok());
        (values.reduce(|sum, value| sum + value)).with_context(|| format!("no metric {name}"))
    }

    fn post(&self, node: usize, path: &str) -> Result<()> {
        let mut client = Client::new(&self.nodes[node].address);
        let (status, body) = client.fetch_status_and_body("POST", path, &[], &[])?;
        ensure!(status == 200, "{path}: {}", String::from_utf8_lossy(&body));
        Ok(())
    }
}
