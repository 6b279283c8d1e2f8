//! The steps that lose nodes or objects, and recover from that.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use testkit::eventually;

use super::checks::{day_file_keys, decode_objects, values_in};
use super::samples::Value;
use super::world::World;

const COLD_BUCKET: &str = "--objstore.config-file=cold.yml";

impl World {
    /// Forgets the samples that the cluster has lost, and remembers those that are still in the bucket.
    pub(super) fn accept_loss(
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
    pub(super) fn lose_node(&mut self) -> Result<()> {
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
        let restarts = Vec::from_iter(
            report
                .lines()
                .filter(|it| it.contains("days in cold storage")),
        );
        ensure!(
            restarts.len() == BTreeSet::from_iter(&restarts).len(),
            "{report}"
        );
        self.cluster.add_node()?;
        self.accept_loss(&in_bucket, |_| report.contains("has lost all its data"))
    }

    pub(super) fn lose_quorum(&mut self) -> Result<()> {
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
            // It is a new cluster.
            self.generation += 1;
            (self.cluster).set_backup_prefix(&self.backups, &format!("c{}", self.generation))?;
        }
        self.replicate()
    }

    pub(super) fn recover_from_bucket(&mut self) -> Result<()> {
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
    pub(super) fn lose_cold_object(&mut self) -> Result<()> {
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
    pub(super) fn lose_backup_object(&mut self) -> Result<()> {
        if let Some(key) = self.restore.as_ref().and_then(|it| it.denied_keys.first()) {
            self.backups.delete_after_next_read(key);
            return self.end_faults();
        }
        self.back_up()?;
        let keys = day_file_keys(&self.backups, &self.cluster.backup_prefix);
        (keys.first()).map_or(Ok(()), |key| self.backups.delete_below(key))
    }

    /// Deletes the backup that is being restored, or else the cluster's own.
    pub(super) fn lose_backup(&mut self) -> Result<()> {
        let restored = self.restore.as_ref().map(|it| it.prefix.clone());
        (self.backups).delete_below(&restored.unwrap_or_else(|| self.cluster.backup_prefix.clone()))
    }
}
