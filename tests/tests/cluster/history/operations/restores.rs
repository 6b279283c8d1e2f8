//! The steps that back up and restore.

use anyhow::{Context as _, Result, ensure};
use testkit::eventually;
use testkit::node::free_loopback_address;

use super::checks::{day_file_keys, decode_objects};
use super::cluster::{Cluster, Settings};
use super::world::{StalledRestore, World};
use crate::history::backup::format_server_url_flag;
use crate::history::support::*;

impl World {
    /// Makes a backup, and prunes the others.
    pub(super) fn back_up(&mut self) -> Result<()> {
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
        self.fail_if_erased(&decode_objects(&self.backups, &self.cluster.backup_prefix)?)
    }

    /// Kills all nodes, and prepares a new cluster. Returns the flag for the backups of the old one.
    pub(super) fn lose_cluster(&mut self) -> Result<String> {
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
    pub(super) fn restore_directories(
        &mut self,
        parts: usize,
        flags: &[&str],
    ) -> Result<Vec<String>> {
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

    pub(super) fn restore(&mut self, parts: usize, flags: &[&str]) -> Result<()> {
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

    pub(super) fn restore_to_disk_or_bucket(&mut self) -> Result<()> {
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

    pub(super) fn restore_in_background(&mut self) -> Result<()> {
        let prefix = self.cluster.backup_prefix.clone();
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

    pub(super) fn restore_snapshot(&mut self) -> Result<()> {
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
}
