//! A cluster with its buckets and its model, and the states that steps wait for.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tempfile::TempDir;
use testkit::bucket::MockBucket;
use testkit::{Random, eventually};
use tests::remote_write::Series;

use super::checks::day_file_keys;
use super::cluster::{Cluster, Settings};
use super::samples::{Model, Value, date_of};
use crate::history::cold::deployment::cold_metric;
use crate::history::support::*;

pub(super) const HOUR_MS: i64 = 3_600_000;
pub(super) const TARGETS: usize = 12;

/// A restore in the background, which waits because the reads of some day files are denied.
pub(super) struct StalledRestore {
    pub(super) prefix: String,
    pub(super) denied_keys: Vec<String>,
}

pub(super) struct World {
    pub(super) cluster: Cluster,
    pub(super) model: Model,
    pub(super) cold: MockBucket,
    pub(super) backups: MockBucket,
    /// The samples that the cluster has lost, but that were in a cold object, and that nobody gave up.
    pub(super) only_copies: BTreeSet<Value>,
    pub(super) restore: Option<StalledRestore>,
    /// The start of each past day within the retention, oldest first.
    pub(super) days: Vec<i64>,
    pub(super) targets: Vec<String>,
    pub(super) next_value: Value,
    /// The number of clusters so far.
    pub(super) generation: usize,
    pub(super) random: Random,
    pub(super) dir: TempDir,
}

pub(super) fn now_ms() -> i64 {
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
        world.write_current_samples()?;
        world.write_history_if_there_is_none()?;
        Ok(world)
    }

    /// Most steps need past days, and losses can take all of them.
    pub(super) fn write_history_if_there_is_none(&mut self) -> Result<()> {
        let mut times = self.model.samples.values().map(|(_, time)| *time);
        if times.any(|time| self.days.contains(&(time / DAY_MS * DAY_MS))) {
            return Ok(());
        }
        for day in self.days.clone() {
            for hour in [6, 12, 18] {
                self.write(&self.targets.clone(), day + hour * HOUR_MS)?;
            }
        }
        self.wait_until_settled()
    }

    pub(super) fn write(&mut self, targets: &[String], time: i64) -> Result<()> {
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

    pub(super) fn pick_day(&mut self) -> i64 {
        self.days[self.random.below(self.days.len())]
    }

    pub(super) fn own_cold_prefix(&self) -> Result<String> {
        let status = self.cluster.status()?;
        Ok(format!("cold/{}/", status["id"].as_str().context("an id")?))
    }

    /// Waits until the past days are in day files, and those are where the settings put them.
    pub(super) fn wait_until_settled(&self) -> Result<()> {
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
    pub(super) fn wait_for_collections(&self) -> Result<()> {
        if self.cluster.settings.cold != Some(true) || self.restore.is_some() {
            return Ok(());
        }
        let prefix = self.own_cold_prefix()?;
        let (marker, mut rounds) = (format!("{prefix}marker"), 0);
        self.cold.take_requests();
        eventually("the collector has run", || {
            let requests = self.cold.take_requests().into_iter();
            rounds += requests
                .filter(|it| it.method == "PUT" && it.key == marker)
                .count();
            // Losses can leave a cluster without any day, and the collector then has no rounds.
            let has_days = (self.cluster.nodes.iter())
                .any(|it| !day_file_names(&it.data).is_empty())
                || !day_file_keys(&self.cold, &prefix).is_empty();
            ensure!(rounds > 4 || !has_days, "{rounds} rounds");
            Ok(())
        })
    }
}
