//! Starts the nodes of a test cluster.
//!
//! A [`Launcher`] knows what the nodes have in common, and how they find each other. The test owns
//! the processes. To restart a node or add one, it starts the [`Member`] of that name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use testkit::node::{LaunchOptions, Node, NodeBuilder, binary_path, free_loopback_address};

use crate::cluster::{fetch_status, is_healthy_status};

/// The description of a cluster on loopback.
///
/// Nodes get new ports at each start and join the first founder, unless the cluster is made
/// [`with_fixed_ports`](Self::with_fixed_ports).
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Launcher {
    dir: PathBuf,
    flags: Vec<String>,
    founders: Vec<String>,
    fixed_addresses: BTreeMap<String, String>,
    /// The peer addresses that nodes join.
    pub join: Vec<String>,
}

impl Launcher {
    /// Describes the cluster `eu` with the founders `a`, `b` and `c`, an empty configuration, and
    /// data directories in `dir`. All nodes get `flags`, which replace defaults of the same name.
    pub fn new(dir: &Path, flags: &[&str]) -> Self {
        let defaults = ["--cluster.name=eu", "--config.file=/dev/null"];
        let mut launcher = Self::without_defaults(dir, &defaults).founders(&["a", "b", "c"]);
        set_flags(&mut launcher.flags, flags);
        launcher
    }

    /// Describes a cluster that has no founders, and no flags but `flags`.
    pub fn without_defaults(dir: &Path, flags: &[&str]) -> Self {
        Self {
            dir: dir.to_owned(),
            flags: to_strings(flags),
            ..Self::default()
        }
    }

    /// Names the nodes that bootstrap the cluster.
    pub fn founders(mut self, names: &[impl AsRef<str>]) -> Self {
        let expect = format!("--cluster.bootstrap-expect={}", names.len());
        set_flags(&mut self.flags, &[expect]);
        self.founders = to_strings(names);
        self
    }

    /// Gives the founders and `later_nodes` peer ports that they keep across restarts. Every node
    /// then joins all founders.
    pub fn with_fixed_ports(mut self, later_nodes: &[&str]) -> Result<Self> {
        for name in [self.founders.clone(), to_strings(later_nodes)].concat() {
            self.fixed_addresses.insert(name, free_loopback_address()?);
        }
        let address = |name: &String| self.fixed_addresses[name].clone();
        self.join = self.founders.iter().map(address).collect();
        Ok(self)
    }

    /// Returns the data directory of a node.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Describes a node, which may be new or have run before.
    pub fn member(&self, name: &str) -> Member {
        let member = Member {
            data: self.data_dir(name),
            flags: self.flags.clone(),
            launch: LaunchOptions::default(),
            binary: binary_of_node(name),
            peer_address: self.fixed_addresses.get(name).cloned(),
        };
        member.flag(format!("--node.name={name}")).join(&self.join)
    }

    /// Starts the founders, and waits until they are ready and the cluster is healthy.
    pub fn start(mut self) -> Result<(Vec<Node>, Self)> {
        let mut nodes = self.start_founders(|_, member| member)?;
        wait_until_healthy(&mut nodes)?;
        Ok((nodes, self))
    }

    /// Starts the founders as `adjust` returns them for their index, and waits until they are ready.
    pub fn start_founders(
        &mut self,
        adjust: impl Fn(usize, Member) -> Member,
    ) -> Result<Vec<Node>> {
        let mut nodes = Vec::new();
        for (index, name) in self.founders.iter().enumerate() {
            let (node, address) = adjust(index, self.member(name)).spawn_with_address()?;
            if self.join.is_empty() {
                self.join.push(address);
            }
            nodes.push(node);
        }
        nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
        Ok(nodes)
    }
}

/// Waits until the first of `nodes` sees that many members, and a leader and all replicas for every
/// shard.
pub fn wait_until_healthy(nodes: &mut [Node]) -> Result<()> {
    let count = nodes.len();
    nodes[0].wait_for_some("the cluster is healthy", |node| {
        Ok(is_healthy_status(&fetch_status(node)?, count).then_some(()))
    })
}

/// The description of one node of a cluster. See [`Launcher::member`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Member {
    data: PathBuf,
    /// The flags, except for the data directory and the listen addresses.
    pub flags: Vec<String>,
    launch: LaunchOptions,
    binary: PathBuf,
    peer_address: Option<String>,
}

impl Member {
    /// Adds a flag, which replaces earlier ones of the same name.
    pub fn flag(self, flag: impl AsRef<str>) -> Self {
        self.flags(&[flag])
    }

    /// Adds flags, which replace earlier ones of the same name.
    pub fn flags(mut self, flags: &[impl AsRef<str>]) -> Self {
        set_flags(&mut self.flags, flags);
        self
    }

    /// Leaves out the flag `name`.
    pub fn without(mut self, name: &str) -> Self {
        self.flags.retain(|flag| flag_name(flag) != name);
        self
    }

    /// Leaves out `--cluster.bootstrap-expect`, as a node that only joins may.
    pub fn without_bootstrap(self) -> Self {
        self.without("--cluster.bootstrap-expect")
    }

    /// Joins these peer addresses, which may be none, instead of the cluster's.
    pub fn join(self, addresses: &[impl AsRef<str>]) -> Self {
        if addresses.is_empty() {
            return self.without("--cluster.join");
        }
        let list = to_strings(addresses).join(",");
        self.flag(format!("--cluster.join={list}"))
    }

    /// Puts the node into the zone with this number.
    pub fn zone(self, zone: usize) -> Self {
        self.flag(format!("--node.zone=zone-{zone}"))
    }

    /// Uses another data directory. The node runs in its parent.
    pub fn data_dir(mut self, data: PathBuf) -> Self {
        self.data = data;
        self
    }

    /// Listens for other nodes at `address`.
    pub fn peer_address(mut self, address: &str) -> Self {
        self.peer_address = Some(address.to_owned());
        self
    }

    /// Sets the wrapper, the environment and, unless the peer port is fixed, the listen addresses.
    pub fn launch(mut self, options: &LaunchOptions) -> Self {
        self.launch.clone_from(options);
        self
    }

    /// Returns the process to start, for a caller that does not wait for it.
    pub fn builder(self) -> NodeBuilder {
        let builder = Node::builder(&self.data).flags(&self.flags);
        let builder = builder.launch(&self.launch).binary(self.binary);
        match &self.peer_address {
            Some(address) => builder.peer_address(address),
            None => builder,
        }
    }

    /// Starts the node, and waits until it listens for other nodes.
    pub fn spawn(self) -> Result<Node> {
        Ok(self.spawn_with_address()?.0)
    }

    /// Like [`Member::spawn`], but also returns the peer address.
    pub fn spawn_with_address(self) -> Result<(Node, String)> {
        self.builder().spawn_member()
    }

    /// Starts the node, and waits until it serves HTTP, even if it is not ready.
    pub fn serve(self) -> Result<Node> {
        let mut node = self.builder().spawn()?;
        node.wait_for_http()?;
        Ok(node)
    }

    /// Starts the node, and waits until it is ready.
    pub fn start(self) -> Result<Node> {
        self.builder().start()
    }
}

/// Returns `ISOBAR_OLD_BIN` for the nodes in the list `ISOBAR_OLD_NODES`, so that any test can run
/// with mixed versions.
fn binary_of_node(name: &str) -> PathBuf {
    let read = testkit::simulation::read_env_var;
    match read("ISOBAR_OLD_NODES") {
        Some(names) if names.split(',').any(|it| it == name) => read("ISOBAR_OLD_BIN")
            .expect("ISOBAR_OLD_NODES needs ISOBAR_OLD_BIN")
            .into(),
        _ => binary_path(),
    }
}

fn to_strings(texts: &[impl AsRef<str>]) -> Vec<String> {
    texts.iter().map(|text| text.as_ref().to_owned()).collect()
}

fn flag_name(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

/// Replaces flags of the same name, because the binary rejects most flags that are repeated.
fn set_flags(flags: &mut Vec<String>, new: &[impl AsRef<str>]) {
    let new = to_strings(new);
    flags.retain(|old| new.iter().all(|flag| flag_name(flag) != flag_name(old)));
    flags.extend(new);
}
