//! One node or a cluster, with a bucket and a configuration that can change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::node::{LaunchOptions, Node};
use tests::cluster::{fetch_status, is_healthy_status};
use tests::launcher::Launcher;

use crate::history::backup::build_isobar_tsdb_command;
use crate::history::support::*;

pub(crate) const DAYS: i64 = 3;
/// The number of day files of a history of [`DAYS`] in two shards.
pub(crate) const FILES: usize = 6;
/// The settings with which the whole history is cold, and unneeded objects are deleted soon.
pub(crate) const ON: &str = "after: 1d, deletion_delay: 1s";
pub(crate) const OFF: &str = "after: 1d, deletion_delay: 1s, enabled: false";
/// Each node replaces this text in the bucket's configuration by its name.
pub(crate) const NODE_NAME: &str = "NODE_NAME";
pub(crate) const CLEAN_TOMBSTONES: &str = "/api/v1/admin/tsdb/clean_tombstones";
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

pub(crate) struct Deployment {
    dir: PathBuf,
    /// `None` for a single node.
    cluster: Option<Launcher>,
    pub(crate) environment: Vec<(String, String)>,
    /// Whether the nodes that start from now on have the admin API.
    pub(crate) has_admin_api: bool,
    /// The running nodes.
    pub(crate) nodes: BTreeMap<&'static str, Node>,
}

/// Returns the section `cold_storage` with `settings`.
pub(crate) fn cold_section(settings: &str) -> String {
    format!("cold_storage: {{objstore_config_file: bucket.yml, {settings}}}")
}

pub(crate) fn cold_metric(node: &Node, name: &str) -> Result<f64> {
    scrape_node_metric_value(node, &format!("isobar_cold_storage_{name}"))
}

pub(crate) fn has_problem(node: &Node, activity: &str) -> Result<bool> {
    Ok(cold_metric(node, &format!("problem{{activity=\"{activity}\"}}"))? == 1.0)
}

impl Deployment {
    /// Prepares the single node `a`, without cold storage.
    pub(crate) fn single_node(dir: &Path, bucket: &Value) -> Result<Self> {
        for name in NAMES {
            std::fs::create_dir_all(dir.join(name))?;
        }
        let deployment = Self {
            dir: dir.to_owned(),
            cluster: None,
            environment: vec![("AWS_EC2_METADATA_DISABLED".to_owned(), "true".to_owned())],
            has_admin_api: true,
            nodes: BTreeMap::new(),
        };
        deployment.set_bucket(bucket)?;
        deployment.write_config("")?;
        Ok(deployment)
    }

    /// Prepares a cluster that bootstraps with `a`, `b` and `c`, and that `d` may join.
    pub(crate) fn cluster(dir: &Path, bucket: &Value) -> Result<Self> {
        let mut deployment = Self::single_node(dir, bucket)?;
        deployment.cluster = Some(Launcher::new(dir, &[]).with_fixed_ports(&["d"])?);
        Ok(deployment)
    }

    pub(crate) fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name).join("data")
    }

    pub(crate) fn bucket_file(&self, name: &str) -> PathBuf {
        self.dir.join(name).join("bucket.yml")
    }

    pub(crate) fn set_bucket(&self, bucket: &Value) -> Result<()> {
        for name in NAMES {
            let text = bucket.to_string().replace(NODE_NAME, name);
            std::fs::write(self.bucket_file(name), text)?;
        }
        Ok(())
    }

    /// Writes the configuration of all nodes, with `sections` in the block `isobar`.
    pub(crate) fn write_config(&self, sections: &str) -> Result<()> {
        let config = format!("{{rule_files: ['rules*.yml'], isobar: {{{sections}}}}}");
        for name in NAMES {
            std::fs::write(self.dir.join(name).join("config.yml"), &config)?;
        }
        Ok(())
    }

    /// Writes a rule file, which takes effect at the next start or reload.
    pub(crate) fn write_rules(&self, rules: &str) -> Result<()> {
        for name in NAMES {
            std::fs::write(self.dir.join(name).join("rules.yml"), rules)?;
        }
        Ok(())
    }

    /// Writes the configuration, and reloads the running nodes.
    pub(crate) fn configure(&self, sections: &str) -> Result<()> {
        self.write_config(sections)?;
        (self.nodes.values()).try_for_each(|node| post_json(node, "/-/reload", "").map(drop))
    }

    pub(crate) fn configure_cold_storage(&self, settings: &str) -> Result<()> {
        self.configure(&cold_section(settings))
    }

    /// Starts a node, without waiting until it is ready.
    pub(crate) fn spawn(&mut self, name: &'static str, extra_flags: &[&str]) -> Result<()> {
        let config = self.dir.join(name).join("config.yml");
        let config = format!("--config.file={}", config.display());
        let mut flags = vec![config.as_str()];
        flags.extend(self.has_admin_api.then_some(ADMIN));
        flags.extend([TWO_SHARDS, "--web.enable-lifecycle"]);
        flags.extend([QUICK_SEALING, QUICK_MAINTENANCE]);
        flags.extend(extra_flags);
        let options = LaunchOptions {
            environment: self.environment.clone(),
            ..LaunchOptions::default()
        };
        let data = self.data_dir(name);
        let builder = match &self.cluster {
            Some(cluster) => {
                let member = cluster.member(name).data_dir(data);
                member.flags(&flags).launch(&options).builder()
            }
            None => Node::builder(&data).flags(&flags).launch(&options),
        };
        self.nodes.insert(name, builder.spawn()?);
        Ok(())
    }

    /// Waits until the running nodes are ready, and form a healthy cluster.
    pub(crate) fn wait_until_healthy(&mut self) -> Result<()> {
        let count = self.nodes.len();
        for node in self.nodes.values_mut() {
            if node.address.is_empty() {
                node.wait_until_ready()?;
            }
        }
        self.wait_on_all_nodes("the cluster is healthy", |node| {
            Ok(is_healthy_status(&fetch_status(node)?, count))
        })
    }

    pub(crate) fn start(&mut self, names: &[&'static str]) -> Result<()> {
        names.iter().try_for_each(|name| self.spawn(name, &[]))?;
        self.wait_until_healthy()
    }

    pub(crate) fn take_node(&mut self, name: &str) -> Result<Node> {
        self.nodes.remove(name).context("a running node")
    }

    /// Stops the running nodes, empties their caches, and returns their names.
    pub(crate) fn stop(&mut self) -> Result<Vec<&'static str>> {
        let names = Vec::from_iter(self.nodes.keys().copied());
        (self.nodes.values()).try_for_each(|node| node.send_signal("TERM"))?;
        for (name, mut node) in std::mem::take(&mut self.nodes) {
            let (status, log) = node.wait_for_exit()?;
            ensure!(status.success(), "{status}: {}", log.join("\n"));
            let cache = self.data_dir(name).join("cold-cache");
            if cache.try_exists()? {
                std::fs::remove_dir_all(cache)?;
            }
        }
        Ok(names)
    }

    /// Restarts the running nodes with empty caches.
    pub(crate) fn restart(&mut self) -> Result<()> {
        let names = self.stop()?;
        self.start(&names)
    }

    /// Starts the first nodes, and writes `history` to day files. Returns its query results.
    pub(crate) fn start_with_history(&mut self, history: &History) -> Result<Vec<Value>> {
        self.start(&NAMES[..if self.cluster.is_some() { 3 } else { 1 }])?;
        history.write_samples(self.node())?;
        self.wait_until_sealed()?;
        history.run_range_queries(self.node())
    }

    pub(crate) fn wait_until_sealed(&mut self) -> Result<()> {
        for name in Vec::from_iter(self.nodes.keys().copied()) {
            let data = self.data_dir(name);
            wait_for_day_file_count(self.nodes.get_mut(name).context("a node")?, &data, FILES)?;
        }
        Ok(())
    }

    /// Like [`Self::start_with_history`], but then moves all days to the bucket.
    pub(crate) fn start_with_cold_history(&mut self, history: &History) -> Result<Vec<Value>> {
        let results = self.start_with_history(history)?;
        self.configure_cold_storage(ON)?;
        self.wait_for_cold_files(FILES)?;
        Ok(results)
    }

    /// Returns the first running node.
    pub(crate) fn node(&self) -> &Node {
        self.nodes.values().next().expect("a node is running")
    }

    /// Waits until `condition` is true. It gets the first running node.
    pub(crate) fn wait_until(
        &mut self,
        description: &str,
        mut condition: impl FnMut(&Node) -> Result<bool>,
    ) -> Result<()> {
        let node = self.nodes.values_mut().next().context("a running node")?;
        node.wait_for_some(description, |node| Ok(condition(node)?.then_some(())))
    }

    pub(crate) fn wait_on_all_nodes(
        &mut self,
        description: &str,
        condition: impl Fn(&Node) -> Result<bool>,
    ) -> Result<()> {
        self.nodes.values_mut().try_for_each(|node| {
            node.wait_for_some(description, |node| Ok(condition(node)?.then_some(())))
        })
    }

    pub(crate) fn wait_for_cold_files(&mut self, files: usize) -> Result<()> {
        self.wait_on_all_nodes("the days have moved", |node| {
            let found = cold_metric(node, "files")?;
            ensure!(found == files as f64, "{found} of {files} files are cold");
            Ok(cold_metric(node, "waiting_files")? == 0.0)
        })
    }

    /// Waits until the cluster has had enough collections to delete what it does not need.
    pub(crate) fn wait_for_collections(&mut self) -> Result<()> {
        // A collection sends up to five such requests, and deletes in its second round.
        let requests = |node: &Node| cold_metric(node, "requests_total{operation=\"marker\"}");
        let mut nodes = self.nodes.values_mut();
        let first = nodes.next().context("a running node")?;
        let others = Vec::from_iter(nodes);
        let total = |first: &Node| {
            let all = others.iter().map(|node| &**node).chain([first]);
            all.map(requests).sum::<Result<f64>>()
        };
        let before = total(first)?;
        first.wait_for_some("the collector has run", |first| {
            Ok((total(first)? >= before + 15.0).then_some(()))
        })
    }

    /// Returns the flag that names the bucket for `isobar tsdb cold`.
    pub(crate) fn bucket_flag(&self) -> String {
        format!("--objstore.config-file={}", self.bucket_file("a").display())
    }

    pub(crate) fn cluster_id(&self) -> Result<String> {
        let status = fetch_status(self.node())?;
        Ok(status["id"].as_str().context("an id")?.to_owned())
    }

    /// Removes deleted samples on all nodes. The request gets 503 while cold days still hold some.
    pub(crate) fn clean_tombstones(&mut self) -> Result<()> {
        self.wait_on_all_nodes("the deleted samples are removed", |node| {
            post_json(node, CLEAN_TOMBSTONES, "").map(|_| true)
        })
    }

    pub(crate) fn verify_results(&self, history: &History, expected: &[Value]) -> Result<()> {
        (self.nodes.values())
            .try_for_each(|node| history.verify_query_results_unchanged(node, expected))
    }

    /// Restarts the nodes, and compares the results that they then read from the bucket.
    pub(crate) fn verify_results_from_bucket(
        &mut self,
        history: &History,
        expected: &[Value],
    ) -> Result<()> {
        self.restart()?;
        self.verify_results(history, expected)?;
        let mut reads = 0.0;
        for node in self.nodes.values() {
            reads += cold_metric(node, "requests_total{operation=\"get\"}")?;
            ensure!(cold_metric(node, "bad_objects_total")? == 0.0);
        }
        ensure!(reads > 0.0, "no query has read from the bucket");
        Ok(())
    }

    /// Runs `isobar tsdb` with the environment of the nodes, and returns its standard output.
    pub(crate) fn run_tsdb(&self, args: &[&str]) -> Result<String> {
        let mut command = build_isobar_tsdb_command();
        command.envs(self.environment.clone());
        let output = command.current_dir(&self.dir).args(args).output()?;
        let (out, error) = (String::from_utf8(output.stdout)?, output.stderr);
        let error = String::from_utf8_lossy(&error);
        ensure!(output.status.success(), "{args:?}: {out} {error}");
        Ok(out)
    }

    /// Restores a backup into the data directory of `a`.
    pub(crate) fn restore(&self, args: &[&str]) -> Result<String> {
        let path = format!("--storage.tsdb.path={}", self.data_dir("a").display());
        self.run_tsdb(&[&["restore", &path], args].concat())
    }
}
