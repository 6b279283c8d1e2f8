//! The nodes of one cluster, which can join and leave.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::bucket::MockBucket;
use testkit::eventually;
use testkit::node::{Node, binary_path, free_loopback_address};
use tests::cluster::{fetch_status, is_healthy_status, run_cluster_command};
use tests::launcher::Launcher;

use crate::history::support::{ADMIN, QUICK_MAINTENANCE, post_json};

pub(super) struct Member {
    pub(super) name: String,
    pub(super) data: PathBuf,
    pub(super) peer: String,
    pub(super) node: Node,
}

/// The configuration that all nodes have.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Settings {
    /// `enabled`, once cold storage has been configured.
    pub(super) cold: Option<bool>,
    pub(super) skips_corrupt: bool,
}

pub(super) struct Cluster {
    pub(super) dir: PathBuf,
    pub(super) nodes: Vec<Member>,
    pub(super) settings: Settings,
    /// The directory of its backups in their bucket, with a slash.
    pub(super) backup_prefix: String,
    started_nodes: usize,
}

impl Cluster {
    /// Prepares a cluster without nodes, whose backups go below the prefix `name`.
    pub(super) fn new(
        (root, name): (&Path, &str),
        settings: Settings,
        (cold, backups): (&MockBucket, &MockBucket),
    ) -> Result<Self> {
        let dir = root.join(name);
        std::fs::create_dir(&dir)?;
        std::fs::write(dir.join("cold.yml"), cold.objstore_config().to_string())?;
        let mut cluster = Self {
            dir,
            nodes: Vec::new(),
            settings,
            backup_prefix: String::new(),
            started_nodes: 0,
        };
        cluster.set_backup_prefix(backups, name)?;
        cluster.apply_settings()?;
        Ok(cluster)
    }

    pub(super) fn set_backup_prefix(&mut self, backups: &MockBucket, name: &str) -> Result<()> {
        let mut config = backups.objstore_config();
        config["prefix"] = name.into();
        self.backup_prefix = format!("{name}/");
        Ok(std::fs::write(
            self.dir.join("backups.yml"),
            config.to_string(),
        )?)
    }

    pub(super) fn apply_settings(&self) -> Result<()> {
        let mut config =
            json!({"isobar": {"restore": {"skip_corrupt": self.settings.skips_corrupt}}});
        if let Some(enabled) = self.settings.cold {
            config["isobar"]["cold_storage"] = json!({
                "objstore_config_file": "cold.yml", "after": "1d", "deletion_delay": "1s", "enabled": enabled,
            });
        }
        std::fs::write(self.dir.join("prometheus.yml"), config.to_string())?;
        (self.nodes.iter()).try_for_each(|it| post_json(&it.node, "/-/reload", "").map(drop))
    }

    /// Returns the name of a further node, which is also that of its data directory.
    pub(super) fn name_next_node(&mut self) -> String {
        self.started_nodes += 1;
        format!("n{}", self.started_nodes)
    }

    /// Starts a node that joins `others`, without waiting for it.
    pub(super) fn spawn(&mut self, name: &str, peer: String, others: &[String]) -> Result<()> {
        let flags = [
            ADMIN,
            QUICK_MAINTENANCE,
            "--storage.seal-delay=1s",
            "--web.enable-lifecycle",
            // Only the step `replicate` raises the factor.
            "--cluster.replication-factor=1",
            "--cluster.shards=2",
        ];
        let launcher = Launcher::without_defaults(&self.dir, &flags);
        let member = launcher.member(name).peer_address(&peer).join(others);
        let (data, node) = (launcher.data_dir(name), member.builder().spawn()?);
        let name = name.to_owned();
        self.nodes.push(Member {
            name,
            data,
            peer,
            node,
        });
        Ok(())
    }

    /// Starts a node that joins the running ones, if there are any.
    pub(super) fn start_node(&mut self, name: &str) -> Result<()> {
        let others = Vec::from_iter(self.nodes.iter().map(|it| it.peer.clone()));
        self.spawn(name, free_loopback_address()?, &others)?;
        self.nodes
            .last_mut()
            .context("a node")?
            .node
            .wait_until_ready()
    }

    pub(super) fn add_node(&mut self) -> Result<()> {
        let name = self.name_next_node();
        self.start_node(&name)
    }

    /// Returns the newest node, which is never a drained one.
    pub(super) fn node(&self) -> &Node {
        &self.nodes.last().expect("a node is running").node
    }

    pub(super) fn status(&self) -> Result<Value> {
        fetch_status(self.node())
    }

    pub(super) fn setting(&self, key: &str) -> Result<usize> {
        let status = self.status()?;
        Ok(status["settings"][key]
            .as_str()
            .context("a setting")?
            .parse()?)
    }

    /// Repeats `isobar cluster ARGS` until it succeeds.
    pub(super) fn operate(&self, args: &[&str]) -> Result<String> {
        eventually(&args.join(" "), || run_cluster_command(self.node(), args))
    }

    /// Runs `isobar ARGS` in the cluster's directory.
    pub(super) fn run(&self, args: &[&str]) -> Result<String> {
        let output = Command::new(binary_path())
            .args(args)
            .current_dir(&self.dir)
            .output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "{args:?}: {text}");
        Ok(text)
    }

    /// Waits until all shards have their replicas, and none is moving or splitting.
    pub(super) fn wait_until_stable(&self) -> Result<()> {
        eventually("the cluster is stable", || {
            self.nodes.iter().try_for_each(|member| {
                let status = fetch_status(&member.node)?;
                let is_idle = status["moves"] == json!([]) && status["splits"] == "";
                ensure!(
                    is_healthy_status(&status, self.nodes.len()) && is_idle,
                    "{status}"
                );
                Ok(())
            })
        })
    }
}
