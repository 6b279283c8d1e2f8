//! The steps of routine operation.

use anyhow::{Context as _, Result};
use testkit::eventually;

use super::world::{HOUR_MS, World, now_ms};

const MAX_NODES: usize = 3;
const MAX_SHARDS: usize = 4;

impl World {
    pub(super) fn send_late_samples(&mut self) -> Result<()> {
        let time = self.pick_day() + 7 * HOUR_MS + self.next_value as i64 * 1000;
        let target = self.targets[self.random.below(self.targets.len())].clone();
        self.write(&[target], time)
    }

    pub(super) fn shorten_retention(&mut self) -> Result<()> {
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

    pub(super) fn split(&mut self) -> Result<()> {
        let shards = (self.cluster.setting("shards")? + 1).min(MAX_SHARDS);
        self.cluster
            .operate(&["settings", &format!("shards={shards}")])?;
        eventually("the split", || {
            crate::history::split::has_shards(self.cluster.node(), shards)
        })?;
        self.wait_until_settled()
    }

    /// Removes the oldest node if it is drained.
    pub(super) fn remove_drained_node(&mut self) -> Result<()> {
        let status = self.cluster.status()?;
        let members = status["members"].as_array().context("members")?;
        if members.iter().any(|member| member["drained"] == true) {
            self.cluster
                .operate(&["remove", &self.cluster.nodes[0].name])?;
            self.cluster.nodes.remove(0).node.kill()?;
        }
        Ok(())
    }

    pub(super) fn grow(&mut self) -> Result<()> {
        self.remove_drained_node()?;
        if self.cluster.nodes.len() < MAX_NODES {
            self.cluster.add_node()?;
        }
        self.cluster.operate(&["rebalance"])?;
        self.wait_until_settled()
    }

    pub(super) fn replicate(&mut self) -> Result<()> {
        self.remove_drained_node()?;
        while self.cluster.nodes.len() < MAX_NODES {
            self.cluster.add_node()?;
        }
        self.cluster
            .operate(&["settings", "replication-factor=3"])?;
        self.wait_until_settled()
    }

    /// Drains the oldest node in favour of a new one, and leaves it running.
    pub(super) fn drain(&mut self) -> Result<()> {
        self.remove_drained_node()?;
        self.cluster.add_node()?;
        self.cluster
            .operate(&["drain", &self.cluster.nodes[0].name])?;
        self.wait_until_settled()
    }

    pub(super) fn set_cold_storage(&mut self, is_enabled: bool) -> Result<()> {
        self.cluster.settings.cold = Some(is_enabled);
        self.cluster.apply_settings()?;
        self.wait_until_settled()
    }
}
