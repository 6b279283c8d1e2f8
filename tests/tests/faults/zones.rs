//! Real clusters in three zones: recovery from lost nodes, and repair of individual day files.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tempfile::TempDir;
use testkit::node::Node;
use tests::cluster::{self, fetch_status, is_healthy_status, run_cluster_command};
use tests::launcher::{Launcher, Member};
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

const DAY_MS: i64 = 86_400_000;
const DAYS: i64 = 3;
const SERIES: i64 = 30;
/// The total number of samples. Each series has one per hour, plus a recent one.
const SAMPLES: f64 = (SERIES * (DAYS * 24 + 1)) as f64;

/// A cluster of nodes `n0`, `n1`, … in three zones, with a few days of samples.
struct ZonedCluster {
    nodes: BTreeMap<usize, Node>,
    launcher: Launcher,
    count: usize,
    dir: TempDir,
}

impl ZonedCluster {
    fn start(count: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let shards = format!("--cluster.shards={}", cluster::SHARDS);
        let names = Vec::from_iter((0..count).map(|node| format!("n{node}")));
        let launcher = Launcher::new(dir.path(), &[&shards, "--web.enable-admin-api"]);
        let mut zones = Self {
            nodes: BTreeMap::new(),
            launcher: launcher.founders(&names).with_fixed_ports(&[])?,
            count,
            dir,
        };
        zones.start_all_nodes()?;
        zones.write_samples()?;

        // Every replica must have the samples before any node fails.
        zones.wait_for_samples()?;
        Ok(zones)
    }

    fn member(&self, node: usize) -> Member {
        self.launcher.member(&format!("n{node}")).zone(node % 3)
    }

    fn start_node(&mut self, node: usize) -> Result<()> {
        self.nodes.insert(node, self.member(node).serve()?);
        Ok(())
    }

    fn start_all_nodes(&mut self) -> Result<()> {
        (0..self.count).try_for_each(|node| self.start_node(node))?;
        self.wait_until_healthy()
    }

    fn stop_all_nodes(&mut self) -> Result<()> {
        std::mem::take(&mut self.nodes)
            .into_values()
            .try_for_each(|node| node.stop().map(drop))
    }

    fn kill_node(&mut self, node: usize) -> Result<()> {
        self.nodes.remove(&node).context("the node runs")?.kill()
    }

    fn any_node(&mut self) -> &mut Node {
        self.nodes.values_mut().next().expect("a node runs")
    }

    fn write_samples(&mut self) -> Result<()> {
        let now = SystemClock::new().now_ms();
        let first_day_ms = (now / DAY_MS - DAYS - 2) * DAY_MS;
        let series = (0..SERIES).map(|n| {
            let series = Series::from_labels(&[
                ("__name__", "m"),
                ("job", "zones"),
                ("instance", &n.to_string()),
            ]);
            let times = (0..DAYS * 24)
                .map(|hour| first_day_ms + hour * 3_600_000 + 1)
                .chain([now]);
            times.fold(series, |series, time| {
                series.with_float(time, (time as f64).sin())
            })
        });
        let body = encode_remote_write_v2(&series.collect::<Vec<_>>());

        self.any_node().wait_for_some("the write succeeds", |node| {
            Ok(
                (send_write_request(&mut node.client(), Version::V2, None, &body)?.status == 204)
                    .then_some(()),
            )
        })
    }

    fn wait_until_healthy(&mut self) -> Result<()> {
        let count = self.nodes.len();
        self.any_node()
            .wait_for_some("all shards have all replicas", |node| {
                Ok(is_healthy_status(&fetch_status(node)?, count).then_some(()))
            })
    }

    fn wait_for_samples(&mut self) -> Result<()> {
        for node in self.nodes.values_mut() {
            let count = node.wait_for_some("the query succeeds", |node| {
                node.query_value(
                    "sum(count_over_time(m[10d]) + 0 * sum_over_time(m[10d]))",
                    None,
                )
            })?;
            ensure!(count == SAMPLES, "{count} of {SAMPLES} samples");
        }
        Ok(())
    }

    /// Returns the indexes of the nodes that have a replica of the first shard.
    fn nodes_of_first_shard(&mut self) -> Result<Vec<usize>> {
        let cluster = fetch_status(self.any_node())?;
        let replicas = cluster["shards"][0]["replicas"]
            .as_array()
            .context("replicas")?;

        let mut nodes = Vec::new();
        for (number, node) in &self.nodes {
            let id = fetch_status(node)?["node"].take();
            nodes.extend(
                replicas
                    .iter()
                    .any(|replica| replica["node"] == id)
                    .then_some(*number),
            );
        }
        Ok(nodes)
    }

    /// Waits until the `isobar cluster` command with `args` fails with an error that contains
    /// `text`.
    fn expect_cluster_command_rejection(&mut self, args: &[&str], text: &str) -> Result<()> {
        let accepted =
            self.any_node()
                .wait_for_some(text, |node| match run_cluster_command(node, args) {
                    Err(error) if !error.to_string().contains(text) => Err(error),
                    result => Ok(Some(result.ok())),
                })?;
        ensure!(accepted.is_none(), "{args:?} was accepted: {accepted:?}");
        Ok(())
    }
}

#[test]
fn two_lost_nodes_cannot_be_replaced_but_their_shards_are_recovered() -> Result<()> {
    let mut zones = ZonedCluster::start(6)?;
    let [first, second, survivor] = zones.nodes_of_first_shard()?[..] else {
        panic!("three replicas")
    };
    let lost = format!("--lost=n{first},n{second}");
    zones.expect_cluster_command_rejection(
        &["recover", &lost, "--accept-data-loss"],
        "still responds",
    )?;
    zones.expect_cluster_command_rejection(
        &["recover", "--lost=typo", "--accept-data-loss"],
        "there is no node",
    )?;

    zones.kill_node(first)?;
    zones.kill_node(second)?;
    zones
        .member(first)
        .data_dir(zones.launcher.data_dir("replacement"))
        .flag("--cluster.replace")
        .serve()?
        .wait_for_log("could make that final")?;

    // Restart the node with the only surviving replica. It cannot become ready until
    // `isobar cluster recover` has run.
    zones.kill_node(survivor)?;
    zones.expect_cluster_command_rejection(
        &["recover", &lost, "--accept-data-loss"],
        "not in --lost",
    )?;
    zones.start_node(survivor)?;
    zones.expect_cluster_command_rejection(
        &["recover", &lost],
        &format!("shard 1 would continue from node n{survivor}"),
    )?;

    let report = run_cluster_command(
        &zones.nodes[&survivor],
        &["recover", &lost, "--accept-data-loss"],
    )?;
    ensure!(
        report.contains(&format!("shard 1 continues from node n{survivor}")),
        "{report}"
    );
    zones
        .member(first)
        .serve()?
        .wait_for_log("permanently removed")?;
    zones.wait_until_healthy()?;
    zones.wait_for_samples()?;
    zones.write_samples()
}

#[test]
fn a_shard_without_surviving_replicas_is_recovered_empty_only_on_request() -> Result<()> {
    let mut zones = ZonedCluster::start(6)?;
    let nodes = zones.nodes_of_first_shard()?;
    nodes.iter().try_for_each(|node| zones.kill_node(*node))?;
    let lost = format!("--lost=n{},n{},n{}", nodes[0], nodes[1], nodes[2]);
    zones.expect_cluster_command_rejection(
        &["recover", &lost, "--accept-data-loss"],
        "no surviving replica",
    )?;

    let report = run_cluster_command(
        zones.any_node(),
        &[
            "recover",
            &lost,
            "--accept-data-loss",
            "--allow-empty-shards",
        ],
    )?;
    ensure!(report.contains("shard 1 has lost all its data"), "{report}");
    zones.wait_until_healthy()?;
    let remaining_series = zones
        .any_node()
        .wait_for_some("other shards keep their series", |node| {
            node.query_value("count(last_over_time(m[1d]))", None)
        })?;
    ensure!(remaining_series < SERIES as f64);
    zones.write_samples()
}

#[test]
fn replicas_with_different_corrupt_days_repair_each_other_file_by_file() -> Result<()> {
    let mut zones = ZonedCluster::start(3)?;
    let root = zones.dir.path().to_path_buf();
    let day_files = |node: usize| -> Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(root.join(format!("n{node}/db/days")))?;
        let mut files = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<Vec<_>>>()?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == "day"));
        files.sort();
        Ok(files)
    };

    // Restart the nodes, so that they seal past days into day files immediately.
    zones.stop_all_nodes()?;
    zones.start_all_nodes()?;
    for (number, node) in &mut zones.nodes {
        node.wait_for_some("the days are sealed", |_| {
            Ok(
                (day_files(*number)?.len() == DAYS as usize * cluster::SHARDS as usize)
                    .then_some(()),
            )
        })?;
    }
    zones.stop_all_nodes()?;

    // The first three day files belong to one shard. Corrupt a different one of them on each node.
    let mut originals = Vec::new();
    for node in 0..3 {
        for (day, path) in day_files(node)?.into_iter().enumerate() {
            let mut bytes = std::fs::read(&path)?;
            originals.push((
                path.clone(),
                bytes.clone(),
                path.metadata()?.ino(),
                day == node,
            ));
            if day == node {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
                std::fs::write(path, bytes)?;
            }
        }
    }

    zones.start_all_nodes()?;
    zones.wait_for_samples()?;
    for (path, bytes, inode, was_corrupt) in originals {
        ensure!(
            std::fs::read(&path)? == bytes,
            "{} is corrupt",
            path.display()
        );
        ensure!(
            was_corrupt || path.metadata()?.ino() == inode,
            "{} was replaced",
            path.display()
        );
    }
    for node in zones.nodes.values_mut() {
        node.wait_for_some("no corruption is reported", |node| {
            Ok((!fetch_status(node)?["notes"].to_string().contains("corrupt")).then_some(()))
        })?;
        ensure!(
            node.read_log()
                .iter()
                .any(|line| line.contains("replaced a corrupt day file"))
        );
    }
    Ok(())
}
