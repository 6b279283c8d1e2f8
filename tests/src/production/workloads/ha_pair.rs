//! Two HA pairs whose replicas fail in turn. One writes directly. The other is behind a scripted
//! relay, which sends both replicas through one ordered queue. The counter of each is stored once,
//! without gaps or resets.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::sender::{INTERVAL_MS, Round, Sender};
use crate::production::wait::now_ms;
use crate::remote_write::Series;
use crate::tls::User;

/// The offset between the scrapes of the two replicas.
const OFFSET_MS: i64 = 700;
const MAX_GAP_MS: i64 = 3 * INTERVAL_MS;
const NAMES: [&str; 2] = ["a", "b"];

/// A remote write queue, and the replicas of an HA pair that send through it.
struct Queue {
    cluster: &'static str,
    replicas: &'static [usize],
    sender: Sender,
}

#[derive(Default)]
pub(super) struct HaPair {
    queues: Vec<Queue>,
}

/// Returns the timestamps of an HA replica's samples in these batches. One replica is down for the
/// last 20 seconds of each minute.
fn ha_replica_sample_timestamps(replica: usize, rounds: &[Round]) -> impl Iterator<Item = i64> {
    let is_up = move |round: &&Round| round.number / 30 % 2 != replica || round.number % 30 < 20;
    rounds
        .iter()
        .filter(is_up)
        .map(move |round| round.time_ms - replica as i64 * OFFSET_MS)
}

fn encode_replica_samples(cluster: &str, replicas: &[usize], rounds: &[Round]) -> Result<Request> {
    let series = |replica: &usize| {
        let labels = [
            ("__name__", "pair_ms_total"),
            ("__replica__", NAMES[*replica]),
            ("cluster", cluster),
        ];
        ha_replica_sample_timestamps(*replica, rounds)
            .fold(Series::from_labels(&labels), |series, time| {
                series.with_float(time, time as f64)
            })
    };
    let mut batch: Vec<_> = replicas
        .iter()
        .map(series)
        .filter(|series| !series.samples.is_empty())
        .collect();
    if rounds.first().is_some_and(|round| round.number % 2 == 1) {
        batch.reverse();
    }
    Request::remote_write(&batch)
}

impl HaPair {
    /// Returns the timestamps of the samples of both replicas of an HA pair, in the batches that
    /// `rounds` selects.
    fn ha_pair_timestamps(
        &self,
        cluster: &str,
        rounds: impl Fn(&Sender) -> Vec<Round>,
    ) -> BTreeSet<i64> {
        let mut times = BTreeSet::new();
        for queue in self.queues.iter().filter(|queue| queue.cluster == cluster) {
            let rounds = rounds(&queue.sender);
            times.extend(
                queue
                    .replicas
                    .iter()
                    .flat_map(|replica| ha_replica_sample_timestamps(*replica, &rounds)),
            );
        }
        times
    }

    fn check_ha_pair_is_deduplicated(&self, api: &Api, cluster: &str, as_of_ms: i64) -> Result<()> {
        let query = format!("pair_ms_total{{cluster='{cluster}'}}[1d]");
        let stored = api.with_user(User::Shop).query_samples(&query, now_ms())?;
        let sent = self.ha_pair_timestamps(cluster, Sender::sent_sample_batches);
        for (time, value) in &stored {
            ensure!(
                sent.contains(time) && *value == *time as f64,
                "I3 phantom: the pair has {value} at {time}"
            );
        }
        for pair in stored.windows(2) {
            ensure!(
                pair[1].0 - pair[0].0 >= INTERVAL_MS,
                "I2 doubled: both replicas are stored: {pair:?}"
            );
        }

        let stored: BTreeSet<i64> = stored.into_iter().map(|(time, _)| time).collect();
        for time in self.ha_pair_timestamps(cluster, |sender| {
            sender.sample_batches_acknowledged_before(as_of_ms)
        }) {
            // Also accept a stored sample slightly after `time`, because the very first sample of
            // the HA pair's standby replica precedes the first stored sample.
            let is_covered = stored
                .range(time - MAX_GAP_MS..=time + OFFSET_MS)
                .next()
                .is_some();
            ensure!(
                is_covered,
                "I1 lost: the pair has a gap before its acknowledged sample at {time}"
            );
        }
        Ok(())
    }
}

impl Workload for HaPair {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        config.merge_config_fragment(json!({"isobar": {"ha": {"enabled": true}}}));
        Ok(())
    }

    fn start_sending_workload(&mut self, nodes: &Cluster) -> Result<()> {
        // Start in the past, so that the first request has several samples from which the shard
        // leader learns the scrape interval.
        let start_ms = now_ms() - 3 * INTERVAL_MS;
        let queues: [(&'static str, &'static [usize]); 3] =
            [("direct", &[0]), ("direct", &[1]), ("relayed", &[0, 1])];
        for (cluster, replicas) in queues {
            let mut sender = Sender::start(nodes, User::Shop, start_ms, move |rounds| {
                encode_replica_samples(cluster, replicas, rounds)
            });
            sender.wait_for_next_acknowledged_batch()?;
            self.queues.push(Queue {
                cluster,
                replicas,
                sender,
            });
        }
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        self.check_ha_pair_is_deduplicated(api, "direct", as_of_ms)?;
        self.check_ha_pair_is_deduplicated(api, "relayed", as_of_ms)
            .context("behind the relay")
    }

    fn finish_and_summarize(&mut self, _api: &Api) -> Result<String> {
        // Wait for newly acknowledged writes only at the end of the test, not after every fault,
        // because write requests are held for ten seconds during an HA failover.
        let end_ms = now_ms() - 2 * INTERVAL_MS;
        for Queue { sender, .. } in &mut self.queues {
            while sender
                .sample_batches_acknowledged_before(i64::MAX)
                .last()
                .is_none_or(|round| round.time_ms < end_ms)
            {
                sender.wait_for_next_acknowledged_batch()?;
            }
        }
        let [direct, relayed] = ["direct", "relayed"].map(|cluster| {
            self.ha_pair_timestamps(cluster, Sender::sent_sample_batches)
                .len()
        });
        Ok(format!(
            "HA pairs: {direct} samples sent directly, {relayed} through a relay"
        ))
    }
}
