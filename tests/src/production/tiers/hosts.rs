//! The processes of an installation, started with the commands of the guide. Each host is a
//! directory and an HTTP address, which outlast its process.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use testkit::eventually;
use testkit::node::{LaunchOptions, Node, NodeBuilder, binary_path, free_loopback_address};
use testkit::power::Disk;

use super::Equipment;
use super::timers::Timers;
use crate::clock::Clocks;
use crate::production::client::Api;
use crate::production::guide;
use crate::proxy::{LinkCondition, LinkEnd, Proxy};

pub(super) type Name = &'static str;

pub(super) const STORAGE: [Name; 3] = ["a", "b", "c"];
pub(super) const RULE_NODE: Name = "r1";
pub(super) const SCRAPERS: [Name; 2] = ["s1", "s2"];
/// The nodes of the region `eu`, in the order of the guide's job `isobar`.
pub(super) const MEMBERS: [Name; 6] = ["a", "b", "c", "r1", "s1", "s2"];
/// The storage node and the scraper by which the region grows.
pub(super) const SPARES: [Name; 2] = ["d", "s3"];
/// The second region, which is one node.
pub(super) const US: Name = "us";
pub(super) const FRONTEND: Name = "frontend";
pub(super) const PROMETHEUS: Name = "prometheus";

const ANY_PORT: &str = "127.0.0.1:0";
/// The guide's flags that are left out. The proxy cannot identify encrypted peers.
const OMITTED_FLAGS: [&str; 3] = [
    "--cluster.listen-address",
    "--cluster.advertise-address",
    "--cluster.tls.",
];

struct Host {
    index: usize,
    directory: PathBuf,
    http_address: String,
    /// The address at which other nodes reach it.
    peer_address: String,
    /// The address of its peer port.
    listen_address: String,
}

pub(super) struct Hosts {
    /// The first field, so that the processes end before their disks are unmounted.
    running: BTreeMap<Name, Node>,
    hosts: BTreeMap<Name, Host>,
    /// The storage nodes that the installation has.
    pub(super) storage: &'static [Name],
    exited_logs: Vec<(Name, Vec<String>)>,
    pub(super) disks: Vec<Disk>,
    /// The clock of the first scraper.
    pub(super) clock: Option<Clocks>,
    proxy: Option<Proxy>,
    timers: Timers,
    _directory: TempDir,
}

impl Hosts {
    pub(super) fn new(
        seed: u64,
        storage: &'static [Name],
        timers: Timers,
        equipment: &[Equipment],
    ) -> Result<Self> {
        let root = tempfile::tempdir()?;
        let has = |wanted| equipment.contains(&wanted);
        let proxy = has(Equipment::Proxy)
            .then(|| Proxy::new(seed))
            .transpose()?;
        let (mut hosts, mut disks) = (BTreeMap::new(), Vec::new());

        let names = MEMBERS
            .into_iter()
            .chain(SPARES)
            .chain([US, FRONTEND, PROMETHEUS]);
        for (index, name) in names.enumerate() {
            let mut directory = root.path().join(name);
            if has(Equipment::Disks) && STORAGE.contains(&name) {
                let disk = Disk::new(1_000)?;
                directory = disk.mount_point();
                disks.push(disk);
            }
            std::fs::create_dir_all(directory.join("rules"))?;
            // The proxy must also find a node that has restarted itself.
            let listen_address = if proxy.is_some() || STORAGE.contains(&name) {
                free_loopback_address()?
            } else {
                ANY_PORT.to_owned()
            };
            let peer_address = match &proxy {
                Some(proxy) => proxy.listen_for_peers(index)?,
                None => listen_address.clone(),
            };
            hosts.insert(
                name,
                Host {
                    index,
                    directory,
                    http_address: free_loopback_address()?,
                    peer_address,
                    listen_address,
                },
            );
        }
        Ok(Self {
            running: BTreeMap::new(),
            hosts,
            storage,
            exited_logs: Vec::new(),
            disks,
            clock: has(Equipment::Clock).then(|| Clocks::new(1)).transpose()?,
            proxy,
            timers,
            _directory: root,
        })
    }

    pub(super) fn members(&self) -> Vec<Name> {
        [self.storage, &[RULE_NODE], &SCRAPERS].concat()
    }

    pub(super) fn api(&self, name: Name) -> Api {
        Api::new(&self.hosts[name].http_address)
    }

    pub(super) fn node(&self, name: Name) -> Result<&Node> {
        self.running
            .get(name)
            .with_context(|| format!("{name} is not running"))
    }

    pub(super) fn path(&self, name: Name, file: &str) -> PathBuf {
        self.hosts[name].directory.join(file)
    }

    pub(super) fn write_file(&self, name: Name, file: &str, content: &impl Display) -> Result<()> {
        Ok(std::fs::write(self.path(name, file), content.to_string())?)
    }

    fn node_flags(&self, name: Name) -> Result<Vec<String>> {
        let mut flags = match name {
            US => vec!["--config.file=prometheus.yml".to_owned()],
            RULE_NODE => guide::command_flags("rule nodes")?,
            _ if name.starts_with('s') => guide::command_flags("scrapers")?,
            _ => guide::command_flags("storage nodes")?,
        };
        flags.retain(|flag| !OMITTED_FLAGS.iter().any(|it| flag.starts_with(it)));
        if self.storage == [name] {
            flags.retain(|flag| !flag.starts_with("--cluster.join") && !flag.contains("bootstrap"));
        }
        for flag in &mut flags {
            *flag = STORAGE
                .iter()
                .fold(flag.replace("$NAME", name), |flag, peer| {
                    flag.replace(
                        &format!("{peer}.eu.example:9095"),
                        &self.hosts[peer].peer_address,
                    )
                });
            ensure!(!flag.contains(".example"), "an unknown host in {flag}");
        }
        flags.extend(self.timers.flags());
        if self.timers.are_short {
            flags.push(format!("--cluster.shards={}", self.storage.len().min(2)));
        }
        flags.push("--web.enable-lifecycle".to_owned());
        Ok(flags)
    }

    fn spawn_node(&mut self, name: Name) -> Result<()> {
        let host = &self.hosts[name];
        let mut builder = Node::builder(&self.path(name, "data")).flags(&self.node_flags(name)?);
        if self.proxy.is_some() {
            builder = builder.flag(format!("--cluster.advertise-address={}", host.peer_address));
        }
        let mut launch = match &self.clock {
            Some(clock) if name == SCRAPERS[0] => clock.launch_options(0),
            _ => LaunchOptions::default(),
        };
        launch.listen = Some((host.http_address.clone(), host.listen_address.clone()));

        let (mut node, peer_address) = builder.launch(&launch).spawn_member()?;
        if let Some(proxy) = &self.proxy {
            proxy.set_upstream(host.index, &peer_address, &host.http_address)?;
        }
        node.address.clone_from(&host.http_address);
        self.running.insert(name, node);
        Ok(())
    }

    /// Starts nodes, and waits until all of them are ready.
    pub(super) fn start(&mut self, names: &[Name]) -> Result<()> {
        names.iter().try_for_each(|name| self.spawn_node(name))?;
        names
            .iter()
            .try_for_each(|name| self.wait_until_ready(name))
    }

    /// Starts the storage nodes that are not running.
    pub(super) fn start_storage(&mut self) -> Result<()> {
        let mut stopped = self.storage.to_vec();
        stopped.retain(|name| !self.running.contains_key(name));
        self.start(&stopped)
    }

    fn wait_until_ready(&self, name: Name) -> Result<()> {
        let node = self.node(name)?;
        eventually(&format!("{name} is ready"), || {
            node.client().get("/-/ready").map(drop)
        })
    }

    pub(super) fn start_frontend(&mut self) -> Result<()> {
        let flags = guide::command_flags("frontends")?;
        self.start_server(
            FRONTEND,
            NodeBuilder::for_binary(binary_path()).flags(&flags),
        )
    }

    pub(super) fn start_prometheus(&mut self, binary: &str) -> Result<()> {
        self.start_server(PROMETHEUS, NodeBuilder::for_binary(binary))
    }

    /// Starts a server that is no member of a cluster, in its host's directory.
    fn start_server(&mut self, name: Name, builder: NodeBuilder) -> Result<()> {
        let host = &self.hosts[name];
        let launch = LaunchOptions {
            wrapper: vec![
                "env".to_owned(),
                format!("--chdir={}", host.directory.display()),
            ],
            ..LaunchOptions::default()
        };
        let address = format!("--web.listen-address={}", host.http_address);
        let mut node = builder.launch(&launch).flag(address).spawn()?;
        node.address.clone_from(&host.http_address);
        self.running.insert(name, node);
        self.wait_until_ready(name)
    }

    pub(super) fn kill(&mut self, names: &[Name]) -> Result<()> {
        for name in names {
            let node = self.running.remove(name).context("not running")?;
            self.exited_logs.push((name, node.kill_and_take_log()?));
        }
        Ok(())
    }

    /// Stops a node with SIGTERM. Fails unless it exits successfully.
    pub(super) fn stop(&mut self, name: Name) -> Result<()> {
        let (status, log) = self.running.remove(name).context("not running")?.stop()?;
        self.exited_logs.push((name, log));
        ensure!(status.success(), "{name} ended with {status} on SIGTERM");
        Ok(())
    }

    pub(super) fn restart(&mut self, name: Name) -> Result<()> {
        self.stop(name)?;
        self.start(&[name])
    }

    pub(super) fn check_none_has_exited(&mut self) -> Result<()> {
        for (name, node) in &mut self.running {
            ensure!(node.is_running()?, "{name} has exited");
        }
        Ok(())
    }

    pub(super) fn proxy(&self) -> Result<&Proxy> {
        self.proxy.as_ref().context("the installation has no proxy")
    }

    /// Blocks the links between `names` and the other members.
    pub(super) fn cut_off(&self, names: &[Name]) -> Result<()> {
        let proxy = self.proxy()?;
        // A stateless node that joins again has an id that the proxy does not know.
        let (mut inside, mut outside) = (vec![LinkEnd::Unknown], Vec::new());
        for name in self.members() {
            let status = self.api(name).cluster_status()?;
            let id = status["node"].as_str().context("no node id")?;
            let index = self.hosts[name].index;
            proxy.register_node(u64::from_str_radix(id, 16)?, index);
            let side = if names.contains(&name) {
                &mut inside
            } else {
                &mut outside
            };
            side.push(LinkEnd::Node(index));
        }
        for a in inside {
            for b in &outside {
                proxy.set_link_faults_in_both_directions(a, *b, &LinkCondition::fully_blocked());
            }
        }
        Ok(())
    }

    /// Returns the logs of all exited and running processes, with the host before each line.
    pub(super) fn logs(&mut self) -> String {
        let exited = self
            .exited_logs
            .iter()
            .map(|(name, log)| (name, log.as_slice()));
        let running = self
            .running
            .iter_mut()
            .map(|(name, node)| (name, node.read_log()));
        exited
            .chain(running)
            .flat_map(|(name, log)| log.iter().flat_map(move |line| [name, ": ", line, "\n"]))
            .collect()
    }
}
