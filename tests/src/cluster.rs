//! A cluster of real processes on loopback, behind [`crate::proxy`], with operations on its nodes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tempfile::TempDir;
use testkit::http::Client;
use testkit::node::{LaunchOptions, Node, binary_path, free_loopback_address};
use testkit::power::Disk;

use crate::alerts::Alerts;
use crate::clock::Clocks;
use crate::launcher::{Launcher, Member};
use crate::packets::PacketNetwork;
use crate::proxy::{LinkEnd, Proxy};
use crate::tls::Security;

/// The longest wait for a cluster to reach an expected state.
pub const CLUSTER_TIMEOUT: Duration = testkit::HANG_TIMEOUT;
/// The default number of shards of a test cluster.
pub const SHARDS: u32 = 3;
/// The timeout of a cluster status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The node names, by node index.
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Fetches the cluster status from a node.
pub fn fetch_status(node: &Node) -> Result<Value> {
    node.get_api_data("/api/v1/cluster/status")
}

/// Returns the node id of each shard's leader as seen by `node`, or `None` if a shard has no
/// leader.
pub fn shard_leaders(node: &Node) -> Result<Option<Vec<String>>> {
    let status = fetch_status(node)?;
    let shards = status["shards"].as_array().context("shards")?;
    Ok(shards
        .iter()
        .map(|shard| shard["leader"].as_str().map(str::to_owned))
        .collect())
}

/// Returns whether a cluster status shows `nodes` reachable members, and a leader and all replicas
/// for every shard.
pub fn is_healthy_status(status: &Value, nodes: usize) -> bool {
    status["shardsWithoutLeader"] == 0
        && status["underReplicatedShards"] == 0
        && status["members"].as_array().is_some_and(|members| {
            members.len() == nodes && members.iter().all(|m| m["answers"] == true)
        })
}

/// Returns `Some` if `node` sees a healthy cluster of three nodes.
pub fn poll_healthy(node: &Node) -> Result<Option<()>> {
    Ok(is_healthy_status(&fetch_status(node)?, 3).then_some(()))
}

/// Runs `isobar cluster` against a node. Returns its standard output, or fails with its standard
/// error.
pub fn run_cluster_command(node: &Node, args: &[&str]) -> Result<String> {
    let output = Command::new(binary_path())
        .arg("cluster")
        .args(args)
        .arg(format!("--server=http://{}", node.address))
        .output()
        .context("running isobar cluster")?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The setup of a test cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of nodes, from 3 to 6.
    pub nodes: usize,
    /// Number of zones, to which the nodes are assigned in turn.
    pub zones: Option<usize>,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// The TLS and authentication setup for the HTTP and peer ports, if any. Traffic then bypasses
    /// the proxy, which cannot identify encrypted peers.
    pub security: Option<Arc<Security>>,
    /// The initial configuration file of every node.
    pub config: String,
    /// The random seed for the delay jitter that the proxy adds.
    pub seed: u64,
    /// The size of each node's own disk (needs root). With `None`, the data directories share one
    /// disk.
    pub disk_megabytes: Option<u64>,
    /// Whether each node gets a wall clock of its own, which can be made wrong (needs libfaketime).
    pub clocks: bool,
    /// Whether each node gets its own network namespace (needs root, `ip` and `nft`). Traffic then
    /// bypasses the proxy.
    pub namespaces: bool,
    /// Whether the cluster has alerts that fire and resolve on schedule, and a receiver for their
    /// notifications.
    pub alerts: bool,
    /// Whether injected faults assert their latency limits
    /// ([`Cluster::timeout_for_latency_limit`]). Only for tests that run alone.
    pub timed: bool,
    /// The factor by which the clients of a fault scenario pause longer than at full speed.
    pub load_slowdown: u32,
    /// Additional flags for all nodes.
    pub flags: Vec<String>,
}

impl Options {
    /// Returns the options for three nodes that share one disk.
    pub fn new(seed: u64) -> Self {
        Self {
            nodes: 3,
            zones: None,
            shards: SHARDS,
            security: None,
            config: String::new(),
            seed,
            disk_megabytes: None,
            clocks: false,
            namespaces: false,
            alerts: false,
            timed: false,
            load_slowdown: 1,
            flags: Vec::new(),
        }
    }
}

/// A cluster whose peer and client traffic passes through the proxy. Nodes are identified by their
/// index, from 0.
pub struct Cluster {
    /// The proxy between the nodes, and between clients and nodes.
    pub proxy: Proxy,
    /// The client address of each node, which stays the same across restarts.
    pub addresses: Vec<String>,
    /// The nodes' HTTPS addresses if [`Options::security`] is set. `addresses` then holds plain
    /// HTTP gateways to them.
    pub https_addresses: Vec<String>,
    /// The disk of each node, or empty if the nodes share one disk.
    pub disks: Vec<Disk>,
    /// The nodes' fake wall clocks, if [`Options::clocks`] is set.
    pub clocks: Option<Clocks>,
    /// The nodes' network namespaces, if [`Options::namespaces`] is set.
    pub packets: Option<PacketNetwork>,
    /// The test alerts that fire and resolve on schedule, if [`Options::alerts`] is set.
    pub alerts: Option<Alerts>,
    dir: TempDir,
    options: Options,
    advertised_addresses: Vec<String>,
    /// The `--web.probe-address` of each node, if [`Options::security`] is set.
    probe_addresses: Vec<String>,
    nodes: Vec<Option<Node>>,
    ids: Vec<String>,
    /// The logs of processes that have exited, with the node's index.
    exited_logs: Vec<(usize, Vec<String>)>,
}

impl Cluster {
    /// Starts the nodes, and waits until they have bootstrapped and all report a healthy cluster.
    pub fn start(options: Options) -> Result<Self> {
        ensure!(
            (3..=NAMES.len()).contains(&options.nodes),
            "{} nodes",
            options.nodes
        );
        let proxy = Proxy::new(options.seed)?;
        let count = options.nodes;
        let packets = options
            .namespaces
            .then(|| PacketNetwork::new(count))
            .transpose()?;

        let mut https_addresses = Vec::new();
        let mut probe_addresses = Vec::new();
        let (addresses, advertised) = match (&packets, &options.security) {
            (Some(packets), _) => (0..count)
                .map(|index| packets.client_and_peer_addresses(index))
                .unzip(),
            (None, Some(security)) => {
                let free_addresses = || {
                    (0..count)
                        .map(|_| free_loopback_address())
                        .collect::<Result<Vec<_>>>()
                };
                https_addresses = free_addresses()?;
                probe_addresses = free_addresses()?;
                let gateways = https_addresses
                    .iter()
                    .map(|address| security.start_gateway(address));
                (gateways.collect::<Result<_>>()?, free_addresses()?)
            }
            (None, None) => {
                let clients = (0..count).map(|index| proxy.listen_for_clients(index));
                let peers = (0..count).map(|index| proxy.listen_for_peers(index));
                (
                    clients.collect::<Result<_>>()?,
                    peers.collect::<Result<_>>()?,
                )
            }
        };

        let mut cluster = Self {
            addresses,
            https_addresses,
            advertised_addresses: advertised,
            probe_addresses,
            clocks: options.clocks.then(|| Clocks::new(count)).transpose()?,
            packets,
            alerts: options.alerts.then(Alerts::new).transpose()?,
            disks: match options.disk_megabytes {
                Some(megabytes) => (0..count)
                    .map(|_| Disk::new(megabytes))
                    .collect::<Result<_>>()?,
                None => Vec::new(),
            },
            dir: tempfile::tempdir()?,
            proxy,
            nodes: (0..count).map(|_| None).collect(),
            ids: vec![String::new(); count],
            exited_logs: Vec::new(),
            options,
        };

        for index in 0..count {
            cluster.spawn_node(index)?;
        }
        cluster.wait_until_ready()?;
        for index in 0..count {
            cluster.record_node_id(index)?;
        }
        cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
        Ok(cluster)
    }

    fn record_node_id(&mut self, index: usize) -> Result<()> {
        let id = fetch_status(self.running_node(index)?)?["node"]
            .as_str()
            .context("a node id")?
            .to_owned();
        self.proxy.register_node(
            u64::from_str_radix(&id, 16).context("a node id in hex")?,
            index,
        );
        self.ids[index] = id;
        Ok(())
    }

    /// Returns the `--node.name` of a node.
    pub fn node_name(&self, index: usize) -> &'static str {
        NAMES[index]
    }

    /// Returns the zone of a node, or `None` if the cluster has no zones.
    pub fn node_zone(&self, index: usize) -> Option<usize> {
        self.options.zones.map(|zones| index % zones)
    }

    /// Deletes the data of a stopped node, starts a replacement node and waits until it is ready.
    pub fn replace_stopped_node(&mut self, index: usize) -> Result<()> {
        ensure!(
            self.nodes[index].is_none(),
            "node {} is still running",
            NAMES[index]
        );
        std::fs::remove_dir_all(self.data_dir(index))?;

        self.options.flags.push("--cluster.replace".to_owned());
        let spawned = self.spawn_node(index);
        self.options.flags.pop();
        spawned?;

        self.wait_until_ready()?;
        self.record_node_id(index)
    }

    /// Returns the time that a test allows for an operation that is guaranteed within `limit`: that
    /// limit if [`Options::timed`] is set, otherwise a timeout that only detects a hang.
    pub fn timeout_for_latency_limit(&self, limit: Duration) -> Duration {
        if self.options.timed {
            limit
        } else {
            CLUSTER_TIMEOUT
        }
    }

    /// Returns the number of nodes, running or not.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the cluster has no nodes, which is never the case: it has at least three.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the data directory of a node.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        match self.disks.get(index) {
            Some(disk) => disk.mount_point().join("data"),
            None => self.dir.path().join(NAMES[index]),
        }
    }

    /// Returns the node with this index. Fails if it is not running.
    pub fn running_node(&self, index: usize) -> Result<&Node> {
        self.nodes[index]
            .as_ref()
            .with_context(|| format!("node {} is not running", NAMES[index]))
    }

    /// Returns the indexes of the running nodes.
    pub fn running_node_indexes(&self) -> Vec<usize> {
        (0..self.len())
            .filter(|index| self.nodes[*index].is_some())
            .collect()
    }

    fn member(&self, name: &str) -> Member {
        let launcher = Launcher::new(self.dir.path(), &[]).founders(&NAMES[..self.len()]);
        launcher.member(name).join(&self.advertised_addresses)
    }

    fn spawn_node(&mut self, index: usize) -> Result<()> {
        let launch = match (&self.clocks, &self.packets) {
            (Some(clocks), _) => clocks.launch_options(index),
            (_, Some(packets)) => packets.launch_options(index),
            (None, None) => LaunchOptions::default(),
        };
        self.spawn_node_with_options(index, &launch)
    }

    fn config_path(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("{}.yml", NAMES[index]))
    }

    /// Returns the configuration that every node's file starts with.
    fn config_shared_by_all_nodes(&self) -> String {
        self.alerts
            .as_ref()
            .map(Alerts::node_config)
            .unwrap_or_default()
    }

    /// Writes a node's configuration file, as the common configuration followed by `text`, and
    /// makes the node reload it. Later starts use it too.
    ///
    /// # Errors
    /// The node is not running, or rejects the file.
    pub fn write_and_reload_config(&self, index: usize, text: &str) -> Result<()> {
        std::fs::write(
            self.config_path(index),
            self.config_shared_by_all_nodes() + text,
        )?;
        let (status, body) = self.running_node(index)?.client().fetch_status_and_body(
            "POST",
            "/-/reload",
            &[],
            &[],
        )?;
        ensure!(
            status == 200,
            "{text}: {status} {}",
            String::from_utf8_lossy(&body)
        );
        Ok(())
    }

    /// Replaces the whole configuration file of a node, for its next start.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn replace_config(&self, index: usize, text: &str) -> Result<()> {
        Ok(std::fs::write(self.config_path(index), text)?)
    }

    /// Starts a stopped node with the given launch options. Returns once it serves HTTP, even if it
    /// is not ready.
    ///
    /// # Errors
    /// The node exits or times out before it serves HTTP.
    pub fn spawn_node_with_options(&mut self, index: usize, launch: &LaunchOptions) -> Result<()> {
        let config = self.config_path(index);
        let mut extra_flags = vec![
            format!(
                "--cluster.advertise-address={}",
                self.advertised_addresses[index]
            ),
            format!("--cluster.shards={}", self.options.shards),
            format!("--config.file={}", config.display()),
            "--web.enable-admin-api".to_owned(),
            "--web.enable-lifecycle".to_owned(),
        ];
        if let Some(packets) = &self.packets {
            extra_flags.extend(packets.node_flags());
        }
        if self.alerts.is_some() {
            // Log at debug level, because some alerting scenarios inject their fault when a
            // particular debug line appears.
            extra_flags.push("--log.level=debug".to_owned());
        }

        let mut launch = launch.clone();
        if let Some(security) = &self.options.security {
            extra_flags.extend(security.node_flags());
            extra_flags.push(format!(
                "--web.probe-address={}",
                self.probe_addresses[index]
            ));
            launch.listen = Some((
                self.https_addresses[index].clone(),
                self.advertised_addresses[index].clone(),
            ));
        }
        extra_flags.extend_from_slice(&self.options.flags);

        if !config.try_exists()? {
            std::fs::write(
                &config,
                self.config_shared_by_all_nodes() + &self.options.config,
            )?;
        }

        let mut member = self.member(NAMES[index]).data_dir(self.data_dir(index));
        if let Some(zone) = self.node_zone(index) {
            member = member.zone(zone);
        }
        let member = member.flags(&extra_flags).launch(&launch);
        let (mut node, peer_address) = member.spawn_with_address()?;
        node.wait_for_http()?;
        if self.options.security.is_some() {
            node.address.clone_from(&self.addresses[index]);
        } else if self.packets.is_none() {
            self.proxy
                .set_upstream(index, &peer_address, &node.address)?;
        }
        self.nodes[index] = Some(node);
        Ok(())
    }

    /// Starts an additional node that only scrapes, with the configuration `config`, and waits until
    /// it is ready. It serves plain HTTP, and the caller stops it.
    pub fn start_scrape_node(&self, name: &str, config: &Path) -> Result<Node> {
        let mut flags = vec![
            "--role=scrape".to_owned(),
            format!("--config.file={}", config.display()),
        ];
        let security = (self.options.security.iter()).flat_map(|it| it.node_flags());
        let shared = security.chain(self.options.flags.iter().cloned());
        flags.extend(shared.filter(|flag| flag.starts_with("--cluster.")));
        self.member(name).without_bootstrap().flags(&flags).start()
    }

    /// Starts all stopped nodes before waiting for any, and returns once all nodes are ready.
    pub fn restart_stopped_nodes(&mut self) -> Result<()> {
        for index in 0..self.len() {
            if self.nodes[index].is_none() {
                self.spawn_node(index)?;
            }
        }
        self.wait_until_ready()
    }

    /// Starts the given stopped nodes. Returns once they serve HTTP, even if they are not ready.
    ///
    /// # Errors
    /// A node exits or times out before it serves HTTP.
    pub fn spawn_nodes(&mut self, indexes: &[usize]) -> Result<()> {
        indexes.iter().try_for_each(|&index| self.spawn_node(index))
    }

    fn wait_until_ready(&mut self) -> Result<()> {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let Some(node) = node else { continue };
            let address = self
                .probe_addresses
                .get(index)
                .unwrap_or(&node.address)
                .clone();
            node.wait_for_some("the node is ready", |_| {
                let (code, _) =
                    Client::new(&address).fetch_status_and_body("GET", "/-/ready", &[], &[])?;
                Ok((code == 200).then_some(()))
            })?;
        }
        Ok(())
    }

    /// Kills a node with SIGKILL and keeps its log.
    pub fn kill_node(&mut self, index: usize) -> Result<()> {
        let node = self.nodes[index]
            .take()
            .context("the node is not running")?;
        self.exited_logs.push((index, node.kill_and_take_log()?));
        Ok(())
    }

    /// Marks a node as stopped after its process has exited or was killed externally.
    pub fn mark_exited_node_stopped(&mut self, index: usize) -> Result<()> {
        self.kill_node(index)
    }

    /// Returns whether a node's process is still running.
    pub fn is_running(&mut self, index: usize) -> Result<bool> {
        self.nodes[index]
            .as_mut()
            .context("the node was not started")?
            .is_running()
    }

    /// Sends SIGKILL to all given nodes before waiting for any of them to exit.
    pub fn kill_nodes_simultaneously(&mut self, indexes: &[usize]) -> Result<()> {
        for &index in indexes {
            self.running_node(index)?.send_signal("KILL")?;
        }
        indexes.iter().try_for_each(|&index| self.kill_node(index))
    }

    /// Stops a node with SIGTERM. Fails if it does not exit successfully.
    pub fn stop_node(&mut self, index: usize) -> Result<()> {
        let node = self.nodes[index]
            .take()
            .context("the node is not running")?;
        let (exit_status, log) = node.stop()?;
        let text = log.join("\n");
        self.exited_logs.push((index, log));
        ensure!(
            exit_status.success(),
            "node {} ended with {exit_status} on SIGTERM:\n{text}",
            NAMES[index]
        );
        Ok(())
    }

    /// Cuts the power of nodes that have their own disks. All are frozen first, so that the cuts
    /// are simultaneous. Afterwards the nodes are stopped, and their disks hold only the data that
    /// was durable.
    pub fn cut_power(&mut self, indexes: &[usize]) -> Result<()> {
        for &index in indexes {
            self.running_node(index)?.send_signal("STOP")?;
        }
        for &index in indexes {
            let pid = self.running_node(index)?.pid();
            self.disks
                .get(index)
                .context("the node has no disk of its own")?
                .cut_power(pid)?;
        }
        for &index in indexes {
            self.kill_node(index)?;
            self.disks[index].remount()?;
        }
        Ok(())
    }

    /// Fetches the cluster status from a node through the proxy, as clients do.
    pub fn fetch_status(&self, index: usize) -> Result<Value> {
        let mut client = Client::new(&self.addresses[index]).with_read_timeout(STATUS_TIMEOUT);
        let response: Value = serde_json::from_slice(&client.get("/api/v1/cluster/status")?)?;
        Ok(response["data"].clone())
    }

    /// Returns the leader of each shard as seen by node `index`. Waits if a shard has no leader,
    /// because leadership can be transferred for balance at any time.
    #[allow(clippy::disallowed_methods, reason = "it polls a real process")]
    pub fn shard_leaders(&self, index: usize) -> Result<Vec<usize>> {
        let clock = SystemClock::new();
        let mut status = self.fetch_status(index)?;
        while status["shards"]
            .as_array()
            .is_some_and(|shards| shards.iter().any(|shard| shard["leader"].is_null()))
            && clock.monotonic_time() < Duration::from_secs(10)
        {
            std::thread::sleep(Duration::from_millis(50));
            status = self.fetch_status(index)?;
        }

        let shards = status["shards"].as_array().context("shards")?;
        shards
            .iter()
            .map(|shard| {
                let id = shard["leader"].as_str().context("a shard has no leader")?;
                self.ids
                    .iter()
                    .position(|node_id| node_id == id)
                    .context("the leader is an unknown node")
            })
            .collect()
    }

    /// Returns the node that leads the most shards, and the one among the others that leads the
    /// fewest, which may still lead some.
    pub fn nodes_leading_most_and_fewest_shards(&self) -> Result<(usize, usize)> {
        let leaders = self.shard_leaders(
            *self
                .running_node_indexes()
                .first()
                .context("no node is running")?,
        )?;
        let led_shards = |index: &usize| leaders.iter().filter(|leader| *leader == index).count();
        let most_leading = (0..self.len()).max_by_key(led_shards).context("nodes")?;
        let least_leading = (0..self.len())
            .filter(|index| *index != most_leading)
            .min_by_key(led_shards)
            .context("nodes")?;
        Ok((most_leading, least_leading))
    }

    /// Waits until every running node reports all nodes and replicas as healthy, and returns the
    /// time that took. Fails after `limit` in a timed test, and otherwise only on a hang.
    pub fn wait_until_healthy(&mut self, limit: Duration) -> Result<Duration> {
        let timeout = self.timeout_for_latency_limit(limit);
        let clock = SystemClock::new();
        let count = self.len();
        for index in self.running_node_indexes() {
            let remaining = timeout.saturating_sub(clock.monotonic_time());
            let (address, Some(node)) = (self.addresses[index].clone(), &mut self.nodes[index])
            else {
                continue;
            };
            node.wait_for_some_within(remaining, "the cluster is healthy", |_| {
                let mut client = Client::new(&address).with_read_timeout(STATUS_TIMEOUT);
                let response: Value =
                    serde_json::from_slice(&client.get("/api/v1/cluster/status")?)?;
                if is_healthy_status(&response["data"], count) {
                    return Ok(Some(()));
                }
                bail!("{}", response["data"]["shards"])
            })?;
        }
        Ok(clock.monotonic_time())
    }

    /// Returns the links between one node and all others, in both directions.
    pub fn peer_links(&self, index: usize) -> Vec<(LinkEnd, LinkEnd)> {
        let others = (0..self.len()).filter(|other| *other != index);
        others
            .flat_map(|other| {
                [
                    (LinkEnd::Node(index), LinkEnd::Node(other)),
                    (LinkEnd::Node(other), LinkEnd::Node(index)),
                ]
            })
            .collect()
    }

    /// Returns the log lines of running and exited processes that contain `text`, with the node's
    /// index.
    pub fn log_lines_containing(&mut self, text: &str) -> Vec<(usize, String)> {
        let running = self.nodes.iter_mut().enumerate();
        let running: Vec<(usize, Vec<String>)> = running
            .filter_map(|(index, node)| Some((index, node.as_mut()?.read_log().to_vec())))
            .collect();
        let logs = self.exited_logs.iter().chain(&running);
        let lines = logs.flat_map(|(index, log)| log.iter().map(move |line| (*index, line)));
        lines
            .filter(|(_, line)| line.contains(text))
            .map(|(index, line)| (index, line.clone()))
            .collect()
    }

    /// Returns the number of lines that each node's process has logged so far, for
    /// [`Cluster::find_log_line_after`].
    pub fn log_line_counts(&mut self) -> Vec<usize> {
        self.nodes
            .iter_mut()
            .map(|node| node.as_mut().map_or(0, |node| node.read_log().len()))
            .collect()
    }

    /// Returns the first log line of a running process after `positions` that satisfies
    /// `predicate`, with the node's index. Advances `positions` past the lines that were read.
    pub fn find_log_line_after(
        &mut self,
        positions: &mut [usize],
        predicate: impl Fn(&str) -> bool,
    ) -> Option<(usize, String)> {
        self.nodes.iter_mut().enumerate().find_map(|(index, node)| {
            let log = node.as_mut()?.read_log();
            let mut lines = log.get(positions[index]..)?.iter();
            let line = lines.find(|line| predicate(line));
            positions[index] = log.len() - lines.len();
            Some((index, line?.clone()))
        })
    }

    /// Returns [`Options::load_slowdown`].
    pub fn load_slowdown(&self) -> u32 {
        self.options.load_slowdown
    }

    /// Returns the log lines that report a panic, prefixed with the node's name.
    pub fn logged_panics(&mut self) -> Vec<String> {
        let lines = self.log_lines_containing("panicked at").into_iter();
        lines
            .map(|(index, line)| format!("{}: {line}", NAMES[index]))
            .collect()
    }

    /// Counts the log lines of a node that contain `text`, across all its restarts.
    pub fn count_log_lines(&mut self, index: usize, text: &str) -> u64 {
        self.log_lines_containing(text)
            .iter()
            .filter(|(node, _)| *node == index)
            .count() as u64
    }

    /// Returns the logs of all running and exited processes, for diagnosing a failure.
    pub fn all_node_logs(&mut self) -> String {
        let mut text = String::new();
        for (index, log) in &self.exited_logs {
            text.push_str(&format!(
                "---- node {} (exited)\n{}\n",
                NAMES[*index],
                log.join("\n")
            ));
        }
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if let Some(node) = node {
                text.push_str(&format!(
                    "---- node {} (running)\n{}\n",
                    NAMES[index],
                    node.read_log().join("\n")
                ));
            }
        }
        text
    }
}
