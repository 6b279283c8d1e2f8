//! Deletes samples, waits for the status of the erasure, and then searches the nodes' files.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value as Json;
use storage::shard::TableContents;
use testkit::eventually;
use tests::remote_write::Series;

use super::checks::{decode_day_file, decode_objects};
use super::cluster::Member;
use super::samples::Value;
use super::world::{HOUR_MS, TARGETS, World, now_ms};
use crate::history::support::*;

/// Lists the files in a directory of a node whose name ends in `suffix`.
fn list_files(member: &Member, dir: &str, suffix: &str) -> Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(member.data.join(dir)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths: Vec<PathBuf> = entries.map(|it| Ok(it?.path())).collect::<Result<_>>()?;
    paths.retain(|path| path.to_string_lossy().ends_with(suffix));
    Ok(paths)
}

fn file_name(path: &Path) -> &str {
    (path.file_name().and_then(|it| it.to_str())).unwrap_or_default()
}

/// What must be in no file.
struct Erased<'a> {
    is_value: &'a dyn Fn(f64) -> bool,
    /// The values of the label `name` that only wholly deleted series had.
    labels: (&'a str, &'a BTreeSet<String>),
    /// The segments of the WAL that had records at the time of the deletion.
    segments: &'a [PathBuf],
}

impl Erased<'_> {
    /// Returns the files of a node's WAL, database and cache that have a trace of it.
    fn find_in(&self, member: &Member) -> Result<Vec<PathBuf>> {
        let (name, values) = self.labels;
        let mut found = Vec::new();
        for path in list_files(member, "log", ".log")? {
            let bytes = std::fs::read(&path)?;
            let has_label = |value: &String| {
                let pair = [name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat();
                memchr::memmem::find(&bytes, &pair).is_some()
            };
            if self.segments.contains(&path) || values.iter().any(has_label) {
                found.push(path);
            }
        }
        for path in list_files(member, "db", ".sst")? {
            let table =
                TableContents::read(&path, tempfile::tempdir_in(member.data.join(".."))?.path())?;
            let has_label =
                |labels: &model::Labels| labels.get(name).is_some_and(|it| values.contains(it));
            if table.values.into_iter().any(self.is_value) || table.series.iter().any(has_label) {
                found.push(path);
            }
        }
        let days = day_file_names(&member.data).concat();
        let cached = list_files(member, "cold-cache", "")?.into_iter();
        found.extend(cached.filter(|path| !days.contains(&file_name(path)[..32])));
        found.extend(
            list_files(member, "db/days", ".tmp")?
                .into_iter()
                .filter(|it| file_name(it).starts_with("cold_")),
        );
        found.extend(list_files(member, "incoming", "")?);
        Ok(found)
    }

    /// A compaction may delete a file meanwhile, so only a search that fails is repeated.
    fn find_on_nodes(&self, world: &World) -> Result<Vec<PathBuf>> {
        let search = |member| eventually("the files are read", || self.find_in(member));
        Ok(world
            .cluster
            .nodes
            .iter()
            .map(search)
            .collect::<Result<Vec<_>>>()?
            .concat())
    }
}

impl World {
    /// Returns the WAL segments of all nodes, except the preallocated ones.
    fn list_used_segments(&self) -> Result<Vec<PathBuf>> {
        let mut used = Vec::new();
        for member in &self.cluster.nodes {
            for path in list_files(member, "log", ".log")? {
                let mut magic = [0];
                let read = std::fs::File::open(&path).and_then(|mut it| it.read_exact(&mut magic));
                used.extend((read.is_ok() && magic != [0]).then_some(path));
            }
        }
        Ok(used)
    }

    fn read_erasure_status(&self) -> Result<Json> {
        let response = self
            .cluster
            .node()
            .client()
            .get("/api/v1/cluster/erasure")?;
        Ok(serde_json::from_slice::<Json>(&response)?["data"].take())
    }

    fn wait_for_erasure(&self) -> Result<Json> {
        eventually("the erasure is complete", || {
            let status = self.read_erasure_status()?;
            ensure!(status["state"] == "complete", "{status}");
            Ok(status)
        })
    }

    fn delete(&self, parameters: &str) -> Result<()> {
        let path = format!("/api/v1/admin/tsdb/delete_series?{parameters}");
        eventually("the deletion", || post_json(self.cluster.node(), &path, "")).map(drop)
    }

    /// Deletes one target, wholly or on one day, and waits until the erasure is complete.
    pub(super) fn erase(&mut self) -> Result<()> {
        self.end_faults()?;
        let position = self.random.below(self.targets.len());
        let target = self.targets[position].clone();
        let mut range = 0..now_ms() + HOUR_MS;
        if self.random.chance_one_in(2) {
            self.targets[position] = format!("target-{}", TARGETS as u64 + self.next_value);
            self.model.erased_targets.insert(target.clone());
        } else {
            range.start = self.pick_day();
            range.end = range.start + DAY_MS - 1000;
        }
        let (start, end) = (range.start / 1000, range.end / 1000);
        let segments = self.list_used_segments()?;
        self.delete(&format!(
            "match[]=m%7Binstance=%22{target}%22%7D&start={start}&end={end}"
        ))?;
        let deleted = (self.model.samples)
            .extract_if(.., |_, (of, time)| *of == target && range.contains(time));
        self.model.erased.extend(deleted.map(|(value, _)| value));

        let status = self.wait_for_erasure()?;
        let erased = Erased {
            is_value: &|value| self.model.erased.contains(&(value as Value)),
            labels: ("instance", &self.model.erased_targets),
            segments: &segments,
        };
        let found = erased.find_on_nodes(self)?;
        ensure!(
            found.is_empty(),
            "erased samples or labels are in {found:?}"
        );
        self.check_day_files(&status["copies"].to_string())?;
        self.wait_until_settled()
    }

    /// Decodes the whole day files on the nodes, and the cold objects that `copies` does not list.
    fn check_day_files(&self, copies: &str) -> Result<()> {
        let own = self.own_cold_prefix()?;
        let mut files = eventually("the objects are read", || decode_objects(&self.cold, &own))?;
        if copies.contains("release-snapshot lost-shard-") {
            files.retain(|_, contents| !contents.keys().any(|it| self.only_copies.contains(it)));
        }
        for member in &self.cluster.nodes {
            eventually("the day files are read", || {
                for path in list_files(member, "db/days", ".day")? {
                    // A skeleton has the index of its object, and ends in a record instead of the magic.
                    let bytes = std::fs::read(&path)?;
                    if bytes.ends_with(b"ISOBDA2\n") {
                        files.insert(path.display().to_string(), decode_day_file(&bytes)?);
                    }
                }
                Ok(())
            })?;
        }
        self.fail_if_erased(&files)
    }
}

#[test]
fn an_erasure_waits_for_a_node_and_leaves_no_trace_beside_a_live_series() -> Result<()> {
    const SECRET: f64 = 4_111_111.25;
    let mut world = super::run_steps(1, "replicate")?;
    ensure!(world.read_erasure_status()?["state"] == "none");

    // They share the source and the open tile of a series that stays.
    let labels = |name| {
        [
            ("__name__", name),
            ("instance", "target-0"),
            ("job", "shop"),
            ("user", "secret"),
        ]
    };
    let histogram = model::Histogram {
        sum: SECRET,
        ..model::Histogram::default()
    };
    let series = [
        Series::from_labels(&labels("card")).with_float(now_ms() - 4 * DAY_MS, SECRET),
        Series::from_labels(&labels("card")).with_float(now_ms(), SECRET),
        Series::from_labels(&labels("sizes")).with_histogram(now_ms(), histogram),
    ];
    remote_write_series_to_node(world.cluster.node(), &series)?;
    world.write_current_samples()?;
    let snapshot = eventually("a snapshot", || {
        post_json(world.cluster.node(), "/api/v1/admin/tsdb/snapshot", "")
    })?;
    let snapshot = serde_json::from_str::<Json>(&snapshot)?["data"]["name"].take();
    let erased = Erased {
        is_value: &|value| value == SECRET,
        labels: ("user", &BTreeSet::from(["secret".to_owned()])),
        segments: &[],
    };
    let found = format!("{:?}", erased.find_on_nodes(&world)?);
    ensure!(
        found.contains(".sst") && found.contains(".log"),
        "the search finds only {found}"
    );

    let quarantine = world.cluster.nodes[1].data.join("quarantine/kept");
    std::fs::create_dir_all(quarantine)?;
    let down = world.cluster.nodes.remove(0);
    down.node.kill()?;
    world.delete("match[]=%7Buser=%22secret%22%7D")?;
    let report = world.cluster.operate(&["erasure"])?;
    ensure!(
        report.starts_with("Erasure running") && report.contains("node n1: it is down"),
        "{report}"
    );

    let others = Vec::from_iter(world.cluster.nodes.iter().map(|it| it.peer.clone()));
    world.cluster.spawn(&down.name, down.peer, &others)?;
    world.cluster.nodes.rotate_right(1);
    world.cluster.nodes[0].node.wait_until_ready()?;
    let report = world.cluster.operate(&["erasure", "--wait"])?;
    let copy = format!(
        "node n3: the snapshot snapshots/{}",
        snapshot.as_str().context("a name")?
    );
    ensure!(
        report.contains("Erasure complete") && report.contains(&copy),
        "{report}"
    );
    ensure!(
        report.contains("node n2: the state of divergent replicas"),
        "{report}"
    );
    let found = erased.find_on_nodes(&world)?;
    ensure!(
        found.is_empty(),
        "erased samples or labels are in {found:?}"
    );

    // The replicas still agree on the neighbours of the erased values.
    world.write_current_samples()?;
    world.check()?;
    world.cluster.wait_until_stable()?;

    // A restored cluster claims no more than the deletions before its backup.
    let requested = world.read_erasure_status()?["requestedAt"].take();
    world.restore(1, &[])?;
    ensure!(world.read_erasure_status()?["requestedAt"] == requested);
    ensure!(world.wait_for_erasure()?["requestedAt"] == requested);
    Ok(())
}

#[test]
fn a_deletion_is_erased_although_others_keep_following_it() -> Result<()> {
    let world = super::run_steps(1, "cold")?;
    world.delete("match[]=m%7Binstance=%22target-0%22%7D")?;
    let round = world.read_erasure_status()?["round"].as_u64();
    eventually("the first deletion is erased", || {
        world.delete("match[]=nothing")?;
        let status = world.read_erasure_status()?;
        ensure!(status["state"] == "running", "{status}");
        ensure!(status["complete"]["round"].as_u64() >= round, "{status}");
        Ok(())
    })?;
    let objects = eventually("the objects are read", || {
        decode_objects(&world.cold, "cold/")
    })?;
    let mut targets = objects.values().flat_map(|it| it.values());
    ensure!(!objects.is_empty() && targets.all(|it| it != "target-0"));
    Ok(())
}

#[test]
fn a_recovered_cluster_lists_the_unused_objects_of_the_lost_one() -> Result<()> {
    let mut world = super::run_steps(1, "cold,lose-all-disks")?;
    // The rewrite leaves an adopted object behind, as an unfinished erasure does.
    world.send_late_samples()?;
    eventually("the object is listed", || {
        let status = world.read_erasure_status()?;
        let is_listed = status["copies"]
            .to_string()
            .contains("of an earlier cluster");
        ensure!(status["state"] == "none" && is_listed, "{status}");
        Ok(())
    })
}
