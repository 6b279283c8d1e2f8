//! An HA pair whose replicas fail in turn. Its counter is stored once, without gaps or resets.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::json;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::sender::{INTERVAL_MS, Round, Sender};
use crate::production::wait::now_ms;
use crate::remote_write::Series;
use crate::tls::User;

/// Between the scrapes of the two replicas.
const OFFSET_MS: i64 = 700;
const MAX_GAP_MS: i64 = 3 * INTERVAL_MS;

#[derive(Default)]
pub(super) struct HaPair {
    replicas: Vec<Sender>,
}

/// One replica is down for the last 20 seconds of each minute.
fn is_up(replica: usize, round: &Round) -> bool {
    round.number / 30 % 2 != replica || round.number % 30 < 20
}

impl HaPair {
    /// The timestamps of the samples in the selected rounds of both replicas.
    fn timestamps(&self, rounds: impl Fn(&Sender) -> Vec<Round>) -> BTreeSet<i64> {
        let mut timestamps = BTreeSet::new();
        for (replica, sender) in self.replicas.iter().enumerate() {
            timestamps.extend(
                rounds(sender).iter().filter(|round| is_up(replica, round)).map(|round| round.time_ms),
            );
        }
        timestamps
    }
}

impl Workload for HaPair {
    fn configure(&self, config: &mut Config) -> Result<()> {
        config.add(json!({"isobar": {"ha": {"enabled": true}}}));
        Ok(())
    }

    fn start(&mut self, cluster: &Cluster) -> Result<()> {
        // The first request has several samples, from which the leader learns the interval.
        let start_ms = now_ms() - 3 * INTERVAL_MS;
        for (replica, name) in ["a", "b"].into_iter().enumerate() {
            let encode = move |rounds: &[Round]| {
                let mut series =
                    Series::of(&[("__name__", "pair_ms_total"), ("__replica__", name), ("cluster", "shop")]);
                for round in rounds.iter().filter(|round| is_up(replica, round)) {
                    series = series.float(round.time_ms, round.time_ms as f64);
                }
                Request::remote_write(Some(series).filter(|series| !series.samples.is_empty()).as_slice())
            };
            let mut sender =
                Sender::start(cluster, User::Shop, start_ms + replica as i64 * OFFSET_MS, encode);
            sender.wait_for_progress()?;
            self.replicas.push(sender);
        }
        Ok(())
    }

    fn check(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let stored = api.with_user(User::Shop).samples("pair_ms_total[1d]", now_ms())?;
        let sent = self.timestamps(Sender::sent);
        for (time, value) in &stored {
            ensure!(
                sent.contains(time) && *value == *time as f64,
                "I3 phantom: the pair has {value} at {time}"
            );
        }
        for pair in stored.windows(2) {
            ensure!(pair[1].0 - pair[0].0 >= INTERVAL_MS, "I2 doubled: both replicas are stored: {pair:?}");
        }

        let stored: BTreeSet<i64> = stored.into_iter().map(|(time, _)| time).collect();
        for time in self.timestamps(|sender| sender.acknowledged_before(as_of_ms)) {
            let is_covered = stored.range(time - MAX_GAP_MS..=time).next().is_some();
            ensure!(is_covered, "I1 lost: the pair has a gap before its acknowledged sample at {time}");
        }
        Ok(())
    }

    fn finish(&mut self, _api: &Api) -> Result<String> {
        // Not at every checkpoint, because requests are held for ten seconds during a failover.
        let end_ms = now_ms() - 2 * INTERVAL_MS;
        for replica in &mut self.replicas {
            while replica.acknowledged_before(i64::MAX).last().is_none_or(|round| round.time_ms < end_ms) {
                replica.wait_for_progress()?;
            }
        }
        Ok(format!("HA pair: {} samples sent", self.timestamps(Sender::sent).len()))
    }
}
