//! What operators do, and what happens to them. A step first establishes what it needs.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tempfile::TempDir;
use testkit::bucket::MockBucket;
use testkit::node::free_loopback_address;
use testkit::{Random, eventually};
use tests::remote_write::Series;

use super::checks::{day_file_keys, decode_objects, values_in};
use super::cluster::{Cluster, Settings};
use super::samples::{Model, Value, date_of};
use crate::history::backup::format_server_url_flag;
use crate::history::cold::deployment::{CLEAN_TOMBSTONES, cold_metric};
use crate::history::support::*;

type Step = fn(&mut World) -> Result<()>;

pub(super) const STEPS: [(&str, Step); 20] = [
    ("late", World::send_late_samples),
    ("delete", World::erase),
    ("shorten-retention", World::shorten_retention),
    ("split", World::split),
    ("grow", World::grow),
    ("replicate", World::replicate),
    ("drain", World::drain),
    ("cold", |world| world.set_cold_storage(true)),
    ("warm", |world| world.set_cold_storage(false)),
    ("back-up", World::back_up),
    ("restore", World::restore_to_disk_or_bucket),
    ("restore-in-parts", |world| world.restore(2, &[])),
    ("restore-in-background", World::restore_in_background),
    ("restore-snapshot", World::restore_snapshot),
    ("lose-node", World::lose_node),
    ("lose-quorum", World::lose_quorum),
    ("lose-all-disks", World::recover_from_bucket),
    ("lose-cold-object", World::lose_cold_object),
    ("lose-backup-object", World::lose_backup_object),
    ("lose-backup", World::lose_backup),
];

const HOUR_MS: i64 = 3_600_000;
const TARGETS: usize = 12;
const MAX_NODES: usize = 3;
const MAX_SHARDS: usize = 4;
const COLD_BUCKET: &str = "--objstore.config-file=cold.yml";

/// A restore in the background, which waits because the reads of some day files are denied.
pub(super) struct StalledRestore {
    prefix: String,
    denied_keys: Vec<String>,
}

pub(super) struct World {
    pub(super) cluster: Cluster,
    pub(super) model: Model,
    pub(super) cold: MockBucket,
    backups: MockBucket,
    /// The samples that the cluster has lost, but that were in a cold object, and that nobody gave up.
    pub(super) only_copies: BTreeSet<Value>,
    pub(super) restore: Option<StalledRestore>,
    /// The start of each past day within the retention, oldest first.
    days: Vec<i64>,
    targets: Vec<String>,
    next_value: Value,
    /// The number of clusters so far.
    generation: usize,
    random: Random,
    dir: TempDir,
}

fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

impl World {
    pub(super) fn start(seed: u64) -> Result<Self> {
        let (dir, cold, backups) = (
            tempfile::tempdir()?,
            MockBucket::start()?,
            MockBucket::start()?,
        );
        let mut world = Self {
            cluster: Cluster::new((dir.path(), "c1"), Settings::default(), (&cold, &backups))?,
            model: Model::default(),
            cold,
            backups,
            only_copies: BTreeSet::new(),
            restore: None,
            days: Vec::from_iter((3..7).rev().map(|ago| (now_ms() / DAY_MS - ago) * DAY_MS)),
            targets: Vec::from_iter((0..TARGETS).map(|number| format!("target-{number}"))),
            next_value: 1,
            generation: 1,
            random: Random::new(seed),
            dir,
        };
        world.cluster.add_node()?;
        for day in world.days.clone() {
            for hour in [6, 12, 18] {
                world.write(&world.targets.clone(), day + hour * HOUR_MS)?;
            }
        }
        world.write_current_samples()?;
        world.wait_until_settled()?;
        Ok(world)
    }

    fn write(&mut self, targets: &[String], time: i64) -> Result<()> {
        let mut series = Vec::new();
        for target in targets {
            let labels = [("__name__", "m"), ("instance", target), ("job", "shop")];
            series.push(Series::from_labels(&labels).with_float(time, self.next_value as f64));
            (self.model.samples).insert(self.next_value, (target.clone(), time));
            self.next_value += 1;
        }
        eventually("the samples are accepted", || {
            remote_write_series_to_node(self.cluster.node(), &series)
        })
    }

    pub(super) fn write_current_samples(&mut self) -> Result<()> {
        self.write(&self.targets.clone(), now_ms())
    }

    fn pick_day(&mut self) -> i64 {
        self.days[self.random.below(self.days.len())]
    }

    fn send_late_samples(&mut self) -> Result<()> {
        let time = self.pick_day() + 7 * HOUR_MS + self.next_value as i64 * 1000;
        let target = self.targets[self.random.below(self.targets.len())].clone();
        self.write(&[target], time)
    }

    pub(super) fn own_cold_prefix(&self) -> Result<String> {
        let status = self.cluster.status()?;
        Ok(format!("cold/{}/", status["id"].as_str().context("an id")?))
    }

    fn own_backup_prefix(&self) -> String {
        format!("c{}/", self.generation)
    }

    /// Waits until the past days are in day files, and those are where the settings put them.
    fn wait_until_settled(&self) -> Result<()> {
        self.cluster.wait_until_stable()?;
        if self.restore.is_some() {
            return Ok(());
        }
        let times = self.model.samples.values().map(|(_, time)| *time);
        let past = times.filter(|time| self.days.contains(&(time / DAY_MS * DAY_MS)));
        let dates = BTreeSet::from_iter(past.map(date_of));
        eventually("the days have settled", || {
            let mut all = String::new();
            for member in &self.cluster.nodes {
                let names = day_file_names(&member.data);
                let wanted = names.len() * usize::from(self.cluster.settings.cold == Some(true));
                let [cold, waiting] =
                    ["files", "waiting_files"].map(|it| cold_metric(&member.node, it));
                let counts = (cold?, waiting?);
                ensure!(
                    counts == (wanted as f64, 0.0),
                    "{}: {counts:?} of {names:?}",
                    member.name
                );
                all.extend(names);
            }
            ensure!(dates.iter().all(|date| all.contains(date)), "{all}");
            Ok(())
        })
    }

    /// Waits until the collector has had the rounds to delete what it does not need.
    fn wait_for_collections(&self) -> Result<()> {
        if self.cluster.settings.cold != Some(true) || self.restore.is_some() {
            return Ok(());
        }
        let (marker, mut rounds) = (self.own_cold_prefix()? + "marker", 0);
        self.cold.take_requests();
        eventually("the collector has run", || {
            let requests = self.cold.take_requests().into_iter();
            rounds += requests
                .filter(|it| it.method == "PUT" && it.key == marker)
                .count();
            ensure!(rounds > 4, "{rounds} rounds");
            Ok(())
        })
    }

    /// Deletes one target, wholly or on one day, and waits until no file has its samples.
    fn erase(&mut self) -> Result<()> {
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
        let path = format!(
            "/api/v1/admin/tsdb/delete_series?match[]=m%7Binstance=%22{target}%22%7D&start={start}&end={end}"
        );
        eventually("the deletion", || post_json(self.cluster.node(), &path, ""))?;
        let deleted = (self.model.samples)
            .extract_if(.., |_, (of, time)| *of == target && range.contains(time));
        self.model.erased.extend(deleted.map(|(value, _)| value));

        for member in &self.cluster.nodes {
            eventually("clean_tombstones", || {
                post_json(&member.node, CLEAN_TOMBSTONES, "")
            })?;
        }
        self.wait_until_settled()?;
        eventually("the erasure is complete", || self.check_erasure())
    }

    fn shorten_retention(&mut self) -> Result<()> {
        if self.days.len() <= 2 {
            return Ok(());
        }
        self.days.remove(0);
        // The cut falls before the first sample of a day.
        let retention = format!("retention={}s", (now_ms() - self.days[0] - HOUR_MS) / 1000);
        self.cluster
            .operate(&["settings", &retention, "retention-delay=0s"])?;
        let first = self.days[0];
        self.model.samples.retain(|_, (_, time)| *time >= first);
        (self.only_copies)
            .retain(|value| self.model.lost.get(value).is_none_or(|it| it.1 >= first));
        self.end_faults()?;
        eventually("the day has expired", || self.check())
    }

    fn split(&mut self) -> Result<()> {
        let shards = (self.cluster.setting("shards")? + 1).min(MAX_SHARDS);
        self.cluster
            .operate(&["settings", &format!("shards={shards}")])?;
        eventually("the split", || {
            crate::history::split::has_shards(self.cluster.node(), shards)
        })?;
        self.wait_until_settled()
    }

    /// Removes the oldest node if it is drained.
    fn remove_drained_node(&mut self) -> Result<()> {
        let status = self.cluster.status()?;
        let members = status["members"].as_array().context("members")?;
        if members.iter().any(|member| member["drained"] == true) {
            self.cluster
                .operate(&["remove", &self.cluster.nodes[0].name])?;
            self.cluster.nodes.remove(0).node.kill()?;
        }
        Ok(())
    }

    fn grow(&mut self) -> Result<()> {
        self.remove_drained_node()?;
        if self.cluster.nodes.len() < MAX_NODES {
            self.cluster.add_node()?;
        }
        self.cluster.operate(&["rebalance"])?;
        self.wait_until_settled()
    }

    fn replicate(&mut self) -> Result<()> {
        self.remove_drained_node()?;
        while self.cluster.nodes.len() < MAX_NODES {
            self.cluster.add_node()?;
        }
        self.cluster
            .operate(&["settings", "replication-factor=3"])?;
        self.wait_until_settled()
    }

    /// Drains the oldest node in favour of a new one, and leaves it running.
    fn drain(&mut self) -> Result<()> {
        self.remove_drained_node()?;
        self.cluster.add_node()?;
        self.cluster
            .operate(&["drain", &self.cluster.nodes[0].name])?;
        self.wait_until_settled()
    }

    fn set_cold_storage(&mut self, is_enabled: bool) -> Result<()> {
        self.cluster.settings.cold = Some(is_enabled);
        self.cluster.apply_settings()?;
        self.wait_until_settled()
    }

    /// Makes a backup, and prunes the others.
    fn back_up(&mut self) -> Result<()> {
        self.end_faults()?;
        let server = format_server_url_flag(self.cluster.node());
        let args = [
            "tsdb",
            "backup",
            &server,
            "--objstore.config-file=backups.yml",
            "--keep=1",
            "--verify",
        ];
        self.cluster.run(&args)?;
        self.fail_if_erased(&decode_objects(&self.backups, &self.own_backup_prefix())?)
    }

    /// Kills all nodes, and prepares a new cluster. Returns the flag for the backups of the old one.
    fn lose_cluster(&mut self) -> Result<String> {
        self.generation += 1;
        let name = format!("c{}", self.generation);
        let settings = Settings {
            skips_corrupt: false,
            ..self.cluster.settings
        };
        let new = Cluster::new(
            (self.dir.path(), &name),
            settings,
            (&self.cold, &self.backups),
        )?;
        let old = std::mem::replace(&mut self.cluster, new);
        old.nodes
            .into_iter()
            .try_for_each(|member| member.node.kill())?;
        Ok(format!(
            "--objstore.config-file={}",
            old.dir.join("backups.yml").display()
        ))
    }

    /// Restores a backup that is older than the last write into data directories, and returns their names.
    fn restore_directories(&mut self, parts: usize, flags: &[&str]) -> Result<Vec<String>> {
        self.back_up()?;
        let model = self.model.clone();
        self.send_late_samples()?;
        let backups = self.lose_cluster()?;
        self.model = model;

        let backup = self.cluster.run(&["tsdb", "restore", "--list", &backups])?;
        let backup = format!("--backup={}", backup.trim());
        let restore_part = |part| {
            let (name, part) = (
                self.cluster.name_next_node(),
                format!("--part={part}/{parts}"),
            );
            let path = format!("--storage.tsdb.path={name}");
            let args = ["tsdb", "restore", &backups, &backup, &part, &path];
            self.cluster.run(&[&args, flags].concat()).map(|_| name)
        };
        (1..=parts).map(restore_part).collect()
    }

    fn restore(&mut self, parts: usize, flags: &[&str]) -> Result<()> {
        let names = self.restore_directories(parts, flags)?;
        let peers: Vec<_> = names
            .iter()
            .map(|_| free_loopback_address())
            .collect::<Result<_>>()?;
        for (name, peer) in names.iter().zip(&peers) {
            let others = Vec::from_iter(peers.iter().filter(|it| *it != peer).cloned());
            self.cluster.spawn(name, peer.clone(), &others)?;
        }
        (self.cluster.nodes.iter_mut()).try_for_each(|it| it.node.wait_until_ready())?;
        self.wait_until_settled()
    }

    fn restore_to_disk_or_bucket(&mut self) -> Result<()> {
        match self.cluster.settings.cold {
            Some(true) => self.restore(
                1,
                &[
                    "--cold-storage.objstore.config-file=cold.yml",
                    "--cold-storage.after=1d",
                ],
            ),
            _ => self.restore(1, &[]),
        }
    }

    fn restore_in_background(&mut self) -> Result<()> {
        let prefix = self.own_backup_prefix();
        let names = self.restore_directories(1, &["--background"])?;
        let mut denied_keys = day_file_keys(&self.backups, &prefix);
        denied_keys.truncate(denied_keys.len().div_ceil(2));
        for key in &denied_keys {
            (self.backups).set_read_error(key, Some((403, "AccessDenied")));
        }
        self.restore = Some(StalledRestore {
            prefix,
            denied_keys,
        });
        self.cluster.start_node(&names[0])
    }

    /// Lets a stalled restore continue. If the status then offers to give days up, does so.
    pub(super) fn end_faults(&mut self) -> Result<()> {
        let Some(restore) = self.restore.take() else {
            return Ok(());
        };
        (restore.denied_keys.iter()).for_each(|key| self.backups.set_read_error(key, None));
        eventually("the restore ends", || {
            let statuses = self
                .cluster
                .nodes
                .iter()
                .map(|it| tests::cluster::run_cluster_command(&it.node, &["status"]));
            let status: String = statuses.collect::<Result<_>>()?;
            if status.contains("isobar.restore") && !self.cluster.settings.skips_corrupt {
                self.cluster.settings.skips_corrupt = true;
                self.cluster.apply_settings()?;
            }
            ensure!(!status.contains("being restored"), "{status}");
            Ok(())
        })?;

        let mut reports = String::new();
        for member in &mut self.cluster.nodes {
            let lines = member.node.read_log().iter();
            reports.extend(
                lines
                    .filter(|line| line.contains("gave up a day file"))
                    .cloned(),
            );
        }
        let found = self.read_samples()?;
        self.model
            .accept_loss(&found, |date| reports.contains(date))?;
        self.wait_until_settled()
    }

    fn restore_snapshot(&mut self) -> Result<()> {
        self.end_faults()?;
        let response = eventually("a snapshot", || {
            post_json(self.cluster.node(), "/api/v1/admin/tsdb/snapshot", "")
        })?;
        let response: serde_json::Value = serde_json::from_str(&response)?;
        let snapshots = self
            .cluster
            .nodes
            .last()
            .context("a node")?
            .data
            .join("snapshots");
        let snapshot = snapshots.join(response["data"]["name"].as_str().context("a name")?);
        self.lose_cluster()?;
        let name = self.cluster.name_next_node();
        std::fs::rename(snapshot, self.cluster.dir.join(&name))?;
        self.cluster.start_node(&name)?;
        self.wait_until_settled()
    }

    /// Forgets the samples that the cluster has lost, and remembers those that are still in the bucket.
    fn accept_loss(
        &mut self,
        in_bucket: &BTreeSet<Value>,
        was_reported: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let found = self.read_samples()?;
        let lost = self
            .model
            .samples
            .keys()
            .filter(|it| !found.contains_key(it));
        self.only_copies
            .extend(lost.filter(|it| in_bucket.contains(it)));
        self.model.accept_loss(&found, was_reported)?;
        self.wait_until_settled()?;
        self.wait_for_collections()
    }

    /// Loses the oldest node. Without replication, its shards continue empty.
    fn lose_node(&mut self) -> Result<()> {
        self.end_faults()?;
        self.grow()?;
        let in_bucket = values_in(&decode_objects(&self.cold, "cold/")?);
        let lost = self.cluster.nodes.remove(0);
        lost.node.kill()?;
        let flag = format!("--lost={}", lost.name);
        let report = (self.cluster).operate(&[
            "recover",
            &flag,
            "--accept-data-loss",
            "--allow-empty-shards",
        ])?;
        self.cluster.add_node()?;
        self.accept_loss(&in_bucket, |_| report.contains("has lost all its data"))
    }

    fn lose_quorum(&mut self) -> Result<()> {
        self.replicate()?;
        self.check()?;
        let mut lost = Vec::new();
        for member in self.cluster.nodes.drain(..2) {
            member.node.kill()?;
            lost.push(member.name);
        }
        if self.random.chance_one_in(2) {
            let flag = format!("--lost={}", lost.join(","));
            self.cluster
                .operate(&["recover", &flag, "--accept-data-loss"])?;
        } else {
            let survivor = self.cluster.nodes.remove(0);
            survivor.node.stop()?;
            let path = format!("--storage.tsdb.path={}", survivor.name);
            self.cluster
                .run(&["cluster", "recover", &path, "--accept-data-loss"])?;
            self.cluster.start_node(&survivor.name)?;
        }
        self.replicate()
    }

    fn recover_from_bucket(&mut self) -> Result<()> {
        self.end_faults()?;
        self.set_cold_storage(true)?;
        self.wait_for_collections()?;
        let id = self
            .own_cold_prefix()?
            .replace("cold/", "")
            .replace('/', "");
        let in_bucket = values_in(&decode_objects(&self.cold, "cold/")?);
        self.lose_cluster()?;

        let name = self.cluster.name_next_node();
        let flags = [
            format!("--cluster={id}"),
            format!("--confirm={id}"),
            format!("--storage.tsdb.path={name}"),
        ];
        let args = [
            "tsdb",
            "cold",
            "recover",
            COLD_BUCKET,
            &flags[0],
            &flags[1],
            &flags[2],
        ];
        let report = eventually("the recovery", || self.cluster.run(&args))?;
        let complete = report
            .lines()
            .find_map(|it| it.trim().strip_prefix("complete days: "));
        let complete = complete.context("the complete days")?.to_owned();
        self.cluster.start_node(&name)?;
        let is_within = |range: &str, date: &str| {
            let (first, last) = range.split_once(" to ").unwrap_or((range, range));
            (first..=last).contains(&date)
        };
        self.accept_loss(&in_bucket, |date| {
            !complete.split(", ").any(|range| is_within(range, date))
        })
    }

    /// Deletes one of the cluster's cold objects, and uploads it again from a backup.
    fn lose_cold_object(&mut self) -> Result<()> {
        self.back_up()?;
        self.set_cold_storage(true)?;
        self.wait_for_collections()?;
        let prefix = self.own_cold_prefix()?;
        let mut objects = decode_objects(&self.cold, &prefix)?;
        objects.retain(|_, contents| !contents.keys().any(|it| self.only_copies.contains(it)));
        let Some(key) = objects.keys().nth(self.random.below(objects.len().max(1))) else {
            return Ok(());
        };
        self.back_up()?;
        self.cold.delete_below(key)?;
        let cluster = format!("--cluster={}", prefix.replace("cold/", "").replace('/', ""));
        let backups = "--repair-from.objstore.config-file=backups.yml";
        self.cluster
            .run(&["tsdb", "cold", "verify", COLD_BUCKET, &cluster, backups])
            .map(drop)
    }

    /// Deletes a day file of the backup: during a restore, once one replica has downloaded it.
    fn lose_backup_object(&mut self) -> Result<()> {
        if let Some(key) = self.restore.as_ref().and_then(|it| it.denied_keys.first()) {
            self.backups.delete_after_next_read(key);
            return self.end_faults();
        }
        self.back_up()?;
        let keys = day_file_keys(&self.backups, &self.own_backup_prefix());
        (keys.first()).map_or(Ok(()), |key| self.backups.delete_below(key))
    }

    /// Deletes the backup that is being restored, or else the cluster's own.
    fn lose_backup(&mut self) -> Result<()> {
        let restored = self.restore.as_ref().map(|it| it.prefix.clone());
        (self.backups).delete_below(&restored.unwrap_or_else(|| self.own_backup_prefix()))
    }
}
