//! Tests of deduplicating HA pairs of Prometheus replicas: when the standby's samples are
//! acknowledged, failover, and two simulated senders under faults.

use std::collections::VecDeque;

use model::seam::HaReplica;
use proptest::prelude::*;

use super::*;

mod relay;

const SECOND: i64 = 1000;

fn counter_labels(name: &str) -> Labels {
    Labels::from_pairs([("__name__", name), ("instance", "h:1"), ("job", "a")]).unwrap()
}

/// Returns a batch from the HA `replica` that lists the series again for each sample, as Prometheus
/// does. Timestamps are in ms after `START`.
fn build_ha_replica_batch(replica: &str, samples: &[(&str, i64, u64)]) -> ShardBatch {
    let series: Vec<_> = samples
        .iter()
        .map(|(_, at, bits)| (0, vec![(START + at, *bits)]))
        .collect();
    let mut batch = build_shard_write_batch(&series, None);
    batch.series = samples
        .iter()
        .map(|(name, ..)| ShardSeries::New {
            labels: counter_labels(name),
            key: 0,
        })
        .collect();
    let pair = Labels::from_pairs([("cluster", "eu")]).unwrap();
    batch.replicas = vec![
        Some(Arc::new(HaReplica {
            pair,
            name: replica.into()
        }));
        samples.len()
    ];
    (batch.starts, batch.histogram_starts) = (Vec::new(), Vec::new());
    batch
}

impl Node {
    /// Writes samples from the HA `replica` that arrive at `now` (ms after `START`). Returns
    /// whether the write is acknowledged.
    fn write_ha_replica_samples(
        &mut self,
        replica: &str,
        now: i64,
        samples: &[(&str, i64, u64)],
    ) -> bool {
        self.now = START + now;
        match self.try_write_batch(build_ha_replica_batch(replica, samples)) {
            Ok(report) => {
                assert!(report.rejected.is_empty(), "{report:?}");
                assert_eq!(
                    report.written.samples + report.written.histograms,
                    samples.len() as u64
                );
                true
            }
            Err(ShardWriteError::NotCovered) => false,
            Err(other) => panic!("{other:?}"),
        }
    }

    /// Writes one sample of `x_total` from the HA `replica`, with `timestamp` as its value,
    /// arriving at `now`. Both times are in seconds. Returns whether the write is acknowledged.
    fn write_ha_replica_scrape(&mut self, replica: &str, now: i64, timestamp: i64) -> bool {
        self.write_ha_replica_samples(
            replica,
            now * SECOND,
            &[("x_total", timestamp * SECOND, (timestamp as f64).to_bits())],
        )
    }

    fn stored_samples(&self, name: &str) -> Vec<(i64, f64)> {
        let request =
            build_series_select_request(vec![Matcher::equal("__name__", name)], TimeRange::ALL);
        let reader = self.shard.series_reader();
        let mut data = SeriesData::default();
        assert!(
            reader
                .select(&request)
                .unwrap()
                .next_series(&mut data)
                .unwrap()
        );
        data.timestamps
            .iter()
            .map(|at| at - START)
            .zip(data.values)
            .collect()
    }

    fn stored_sample_seconds(&self, name: &str) -> Vec<i64> {
        self.stored_samples(name)
            .iter()
            .map(|(at, _)| at / SECOND)
            .collect()
    }

    fn begin_new_term(&mut self) {
        self.incarnation += 1;
        self.shard.begin_term(self.incarnation);
    }

    fn active_ha_replica(&self) -> Option<String> {
        self.shard.ha_pair_statuses(self.now).remove(0).active
    }
}

/// Returns a test node to which HA replica `a` has written at 0, 15, 30 and 45 s, and replica `b` 7
/// s after each of those.
fn build_node_with_healthy_ha_pair() -> Node {
    let mut node = Node::new();
    for at in [0, 15, 30, 45] {
        assert!(
            node.write_ha_replica_scrape("a", at, at)
                && node.write_ha_replica_scrape("b", at + 7, at + 7)
        );
    }
    node
}

#[test]
fn standby_sample_is_acked_after_the_active_replica_writes_and_is_not_stored() {
    let mut node = build_node_with_healthy_ha_pair();
    let entries = node.log.len();
    assert_eq!(entries, 4);
    assert!(!node.write_ha_replica_scrape("b", 67, 67));
    assert!(node.write_ha_replica_scrape("a", 69, 60) && node.write_ha_replica_scrape("b", 69, 67));
    assert_eq!(
        (node.stored_sample_seconds("x_total"), node.log.len()),
        (vec![0, 15, 30, 45, 60], entries + 1)
    );
}

#[test]
fn standby_sample_is_not_acked_while_the_active_sample_is_uncommitted() {
    let node = build_node_with_healthy_ha_pair();
    let sample = |replica, at| {
        Arc::new(build_ha_replica_batch(
            replica,
            &[("x_total", at * SECOND, (at as f64).to_bits())],
        ))
    };
    let plan = node.shard.plan_raft_write_entry(
        &[sample("a", 60), sample("b", 67), sample("b", 52)],
        START + 67 * SECOND,
    );
    assert!(matches!(
        plan.verdicts[..],
        [
            PlannedBatch::InEntry(0),
            PlannedBatch::Rejected(ShardWriteError::NotCovered),
            PlannedBatch::NothingToCommit(_)
        ]
    ));
}

#[test]
fn ha_failover_continues_where_the_active_replica_stopped() {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(
        !node.write_ha_replica_scrape("b", 67, 67)
            && !node.write_ha_replica_scrape("b", 77, 67)
            && node.write_ha_replica_scrape("b", 78, 67)
    );
    assert!(node.write_ha_replica_scrape("b", 82, 82));
    // The formerly active replica sends its backlog.
    assert!(
        node.write_ha_replica_scrape("a", 90, 60)
            && node.write_ha_replica_scrape("a", 90, 75)
            && node.write_ha_replica_scrape("a", 90, 90)
    );
    assert_eq!(
        node.stored_sample_seconds("x_total"),
        [0, 15, 30, 45, 67, 82]
    );
    let failover = node
        .shard
        .ha_pair_statuses(node.now)
        .remove(0)
        .last_failover
        .unwrap();
    assert_eq!(
        (
            failover.at_ms - START,
            failover.from.as_deref(),
            &*failover.to
        ),
        (78_000, Some("a"), "b")
    );
}

#[test]
fn delayed_ha_standby_fills_a_sample_gap_only_once() {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(node.write_ha_replica_scrape("a", 150, 150));
    for (replica, offset) in [("b", 7), ("c", 11), ("b", 7)] {
        for at in (60..150).step_by(15) {
            assert!(node.write_ha_replica_scrape(replica, 151, at + offset));
        }
    }
    assert_eq!(
        node.stored_sample_seconds("x_total"),
        [0, 15, 30, 45, 67, 82, 97, 112, 127, 150]
    );
}

#[test]
fn new_leader_does_not_refill_a_sample_gap_that_an_ha_standby_filled() {
    for flushes in [false, true] {
        let mut node = build_node_with_healthy_ha_pair();
        assert!(
            node.write_ha_replica_scrape("a", 90, 90) && node.write_ha_replica_scrape("b", 91, 67)
        );
        if flushes {
            node.shard.flush().unwrap();
        }
        node.begin_new_term();
        assert!(node.write_ha_replica_scrape("c", 92, 71));
        assert_eq!(
            node.stored_sample_seconds("x_total"),
            [0, 15, 30, 45, 67, 90]
        );
    }
}

#[test]
fn a_new_leader_recognises_the_active_replica_by_its_schedule() {
    let mut node = build_node_with_healthy_ha_pair();
    node.begin_new_term();
    assert!(
        node.write_ha_replica_scrape("b", 53, 52) && !node.write_ha_replica_scrape("b", 67, 67)
    );
    assert!(node.write_ha_replica_scrape("a", 68, 60) && node.write_ha_replica_scrape("b", 68, 67));
    assert_eq!(
        (
            node.stored_sample_seconds("x_total"),
            node.active_ha_replica()
        ),
        (vec![0, 15, 30, 45, 60], Some("a".into()))
    );
}

#[test]
fn new_leader_deduplicates_an_ha_series_that_has_only_one_sample() {
    let mut node = Node::new();
    assert!(node.write_ha_replica_scrape("a", 0, 0));
    node.begin_new_term();
    assert!(
        [3, 18, 33]
            .into_iter()
            .all(|at| node.write_ha_replica_scrape("b", at, at))
    );
    assert_eq!(node.stored_sample_seconds("x_total"), [0, 18, 33]);
}

#[test]
fn standby_samples_are_stored_while_the_active_replicas_scrapes_fail() {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(node.write_ha_replica_samples("a", 60_000, &[("x_total", 60_000, STALE_NAN_BITS)]));
    assert!(node.write_ha_replica_scrape("b", 67, 67) && node.write_ha_replica_scrape("b", 82, 82));
    for at in [90, 105, 120] {
        assert!(
            node.write_ha_replica_scrape("a", at, at)
                && node.write_ha_replica_scrape("b", at + 7, at + 7)
        );
    }
    assert_eq!(
        node.stored_sample_seconds("x_total"),
        [0, 15, 30, 45, 67, 82, 105, 120]
    );
    assert_eq!(node.active_ha_replica().as_deref(), Some("a"));
}

#[test]
fn standby_that_writes_every_series_becomes_active_when_the_active_replica_stops() {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(node.write_ha_replica_samples("a", 60_000, &[("x_total", 60_000, STALE_NAN_BITS)]));
    assert!(
        (67..130)
            .step_by(15)
            .all(|at| node.write_ha_replica_scrape("b", at, at))
    );
    assert_eq!(
        node.stored_sample_seconds("x_total"),
        [0, 15, 30, 45, 67, 82, 97, 112, 127]
    );
    assert_eq!(node.active_ha_replica().as_deref(), Some("b"));
}

#[test]
fn ha_standby_continues_a_series_abandoned_by_the_active_replica_without_failover() {
    let mut node = build_node_with_healthy_ha_pair();
    for at in [60, 75] {
        assert!(
            node.write_ha_replica_samples("a", at * SECOND, &[("y_total", at * SECOND, 0)])
                && !node.write_ha_replica_scrape("b", at + 1, 67)
        );
    }
    assert!(
        node.write_ha_replica_samples("a", 78_000, &[("z_total", 78_000, 0)])
            && node.write_ha_replica_scrape("b", 78, 67)
    );
    assert_eq!(
        (
            node.stored_sample_seconds("x_total"),
            node.active_ha_replica()
        ),
        (vec![0, 15, 30, 45, 67], Some("a".into()))
    );
}

#[test]
fn ha_standby_replaces_an_active_replica_that_lags() {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(
        node.write_ha_replica_scrape("a", 600, 60)
            && node.write_ha_replica_scrape("b", 601, 67)
            && node.write_ha_replica_scrape("b", 601, 82)
    );
    assert_eq!(node.active_ha_replica().as_deref(), Some("b"));
}

#[test]
fn ha_pair_histograms_are_deduplicated() {
    let mut node = Node::new();
    for at in [0, 15_000, 30_000] {
        assert!(node.write_ha_replica_samples("a", at, &[("h", at, HISTOGRAM | 4)]));
        assert!(node.write_ha_replica_samples("b", at + 7000, &[("h", at + 7000, HISTOGRAM | 4)]));
    }
    assert_eq!(node.stored_sample_seconds("h"), [0, 15, 30]);
}

#[test]
fn ha_deadlock_across_two_shards_is_resolved_by_replica_name() {
    let mut shard_of_a = build_node_with_healthy_ha_pair();
    let mut shard_of_b = Node::new();
    assert!(
        [7, 22, 37]
            .into_iter()
            .all(|at| shard_of_b.write_ha_replica_scrape("b", at, at))
    );
    assert!(
        !shard_of_a.write_ha_replica_scrape("b", 67, 67)
            && !shard_of_b.write_ha_replica_scrape("a", 67, 60)
    );
    assert!(
        !shard_of_a.write_ha_replica_scrape("b", 77, 67)
            && shard_of_b.write_ha_replica_scrape("a", 77, 60)
    );
    assert!(
        shard_of_a.write_ha_replica_scrape("a", 77, 60)
            && shard_of_a.write_ha_replica_scrape("b", 78, 67)
    );
    assert_eq!(
        [
            shard_of_a.active_ha_replica(),
            shard_of_b.active_ha_replica()
        ],
        [Some("a".into()), Some("a".into())]
    );
}

#[test]
fn series_sent_only_by_the_ha_standby_is_stored_from_its_second_sample() {
    let mut node = build_node_with_healthy_ha_pair();
    for at in [60, 75, 90] {
        let standby_time = (at + 7) * SECOND;
        assert!(node.write_ha_replica_scrape("a", at, at));
        for _retry in 0..2 {
            assert!(node.write_ha_replica_samples(
                "b",
                standby_time,
                &[("own", standby_time, 0), ("x_total", standby_time, 0)]
            ));
        }
    }
    assert_eq!(node.stored_sample_seconds("own"), [82, 97]);
}

/// Simulates an HA pair scraping a target that exposes the metric `old`, then `new` from
/// `change_at` on, and `old` again a minute later. The active replica stops at `failure_at`. Times
/// are in seconds.
fn simulate_ha_pair_scraping_renamed_metric(change_at: i64, failure_at: i64) -> Node {
    let exposed = |at| {
        if (change_at..change_at + 60).contains(&at) {
            "new"
        } else {
            "old"
        }
    };
    let mut node = Node::new();
    let mut next = [("a", 0), ("b", 7)];
    for now in 0..240 {
        for (replica, at) in next
            .iter_mut()
            .filter(|(replica, at)| *at <= now && (*replica == "b" || now < failure_at))
        {
            let mut scrape = vec![(exposed(*at), *at * SECOND, 0), ("up", *at * SECOND, 0)];
            if exposed(*at - 15) != exposed(*at) {
                scrape.push((exposed(*at - 15), *at * SECOND, STALE_NAN_BITS));
            }
            if node.write_ha_replica_samples(replica, now * SECOND, &scrape) {
                *at += 15;
            }
        }
    }
    node
}

#[test]
fn ha_pair_never_has_old_and_renamed_series_live_at_the_same_time() {
    // The standby is the first to see a series change at 50 s, and the active replica is the first
    // to see one at 55 s.
    for (change, death) in [50, 55]
        .into_iter()
        .flat_map(|at| [20, 35, 46, 61, 106, 999].map(|death| (at, death)))
    {
        let node = simulate_ha_pair_scraping_renamed_metric(change, death);
        assert_eq!(
            node.active_ha_replica().as_deref(),
            Some(if death < 240 { "b" } else { "a" })
        );
        let stored = [node.stored_samples("old"), node.stored_samples("new")];
        for at in (0..240).map(|at| at * SECOND) {
            let newest = stored
                .iter()
                .filter_map(|samples| samples.iter().rfind(|sample| sample.0 <= at));
            let live = newest.filter(|sample| !sample.1.is_nan()).count();
            assert_eq!(
                live, 1,
                "at {at}, change at {change}, death at {death}: {stored:?}"
            );
        }
    }
}

#[test]
fn staleness_marker_from_a_failed_standby_scrape_is_never_stored() {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(
        node.write_ha_replica_scrape("a", 60, 60)
            && node.write_ha_replica_samples("b", 67_000, &[("x_total", 67_000, STALE_NAN_BITS)])
    );
    assert!(
        [75, 90, 105]
            .into_iter()
            .all(|at| node.write_ha_replica_scrape("a", at, at))
    );
    assert_eq!(
        node.stored_sample_seconds("x_total"),
        [0, 15, 30, 45, 60, 75, 90, 105]
    );
}

#[test]
fn retries_of_the_active_replica_do_not_delay_a_failover() {
    let mut node = build_node_with_healthy_ha_pair();
    for now in 67..78 {
        assert!(
            node.write_ha_replica_scrape("a", now, 45)
                && !node.write_ha_replica_scrape("b", now, 67)
        );
    }
    assert!(node.write_ha_replica_scrape("a", 78, 45) && node.write_ha_replica_scrape("b", 78, 67));
}

#[test]
fn ha_standby_takes_over_a_new_series_after_a_raft_leader_change() {
    let mut node = Node::new();
    assert!(node.write_ha_replica_scrape("a", 0, 0) && node.write_ha_replica_scrape("b", 3, 3));
    node.begin_new_term();
    assert!(node.write_ha_replica_scrape("a", 10, 10) && node.write_ha_replica_scrape("b", 13, 13));
    assert!(
        !node.write_ha_replica_scrape("b", 23, 23)
            && node.write_ha_replica_scrape("b", 34, 23)
            && node.write_ha_replica_scrape("b", 34, 33)
    );
    assert_eq!(node.stored_sample_seconds("x_total"), [0, 23, 33]);
}

/// Returns [`build_node_with_healthy_ha_pair`] after the active replica has sent a staleness marker
/// at 60 s, in one request with the samples `others`.
fn build_node_after_ha_staleness_marker(others: &[(&str, i64, u64)]) -> Node {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(node.write_ha_replica_samples(
        "a",
        60_000,
        &[&[("x_total", 60_000, STALE_NAN_BITS)], others].concat()
    ));
    node
}

#[test]
fn ha_staleness_marker_is_stored_immediately_only_if_the_scrape_succeeded() {
    let one = 1.0_f64.to_bits();
    for (name, bits, is_stored) in [
        ("up", 0, false),
        ("scrape_duration_seconds", one, false),
        ("up", one, true),
        ("successor", 0, true),
    ] {
        let mut earlier = build_node_with_healthy_ha_pair();
        assert!(earlier.write_ha_replica_samples("a", 60_000, &[(name, 60_000, bits)]));
        assert!(earlier.write_ha_replica_samples(
            "a",
            60_000,
            &[("x_total", 60_000, STALE_NAN_BITS)]
        ));
        for node in [
            build_node_after_ha_staleness_marker(&[(name, 60_000, bits)]),
            earlier,
        ] {
            assert_eq!(
                node.stored_sample_seconds("x_total").contains(&60),
                is_stored,
                "{name}"
            );
        }
    }
}

#[test]
fn deferred_staleness_marker_is_stored_once_the_ha_standby_confirms_it_or_stops_writing() {
    let mut confirmed = build_node_after_ha_staleness_marker(&[]);
    for _retry in 0..2 {
        assert!(confirmed.write_ha_replica_samples(
            "b",
            67_000,
            &[("x_total", 67_000, STALE_NAN_BITS)]
        ));
    }
    let mut alone = build_node_after_ha_staleness_marker(&[]);
    assert!(
        [75_000, 90_000]
            .into_iter()
            .all(|at| alone.write_ha_replica_samples("a", at, &[("up", at, 0)]))
    );
    for node in [confirmed, alone] {
        assert_eq!(node.stored_sample_seconds("x_total"), [0, 15, 30, 45, 60]);
        assert!(node.stored_samples("x_total")[4].1.is_nan());
    }
}

/// A temporary fault of a simulated Prometheus.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The Prometheus replica neither scrapes nor sends, and loses its remote write queue.
    Killed,
    /// The Prometheus replica neither scrapes nor sends, but keeps its remote write queue.
    Paused,
    /// The Prometheus replica scrapes, but queues the samples instead of sending them.
    Delayed,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Only one replica is faulty in each period, so the target is scraped at all times.
    #[test]
    fn ha_pair_with_alternating_faults_yields_one_monotonic_counter(
        interval in prop::sample::select(vec![5 * SECOND, 15 * SECOND, 60 * SECOND]),
        (phase, skew) in (0..60_i64, prop::sample::select(vec![-5 * SECOND, 0, 5 * SECOND])),
        faults in prop::collection::vec((0..2_usize, prop::sample::select(vec![Fault::Killed, Fault::Paused, Fault::Delayed]), 1..200_i64), 6),
        elections in prop::collection::vec(0..1800_i64, 0..6),
    ) {
        let mut node = Node::new();
        let mut queues = [VecDeque::new(), VecDeque::new()];
        let period = 400;
        let end = 400 * 7;

        for second in 0..end {
            let now = second * SECOND;
            if elections.contains(&second) {
                node.begin_new_term();
            }
            for (number, replica) in ["a", "b"].into_iter().enumerate() {
                let fault = faults.get((second / period) as usize).and_then(|(faulty, fault, length)| {
                    (*faulty == number && (190..190 + length).contains(&(second % period))).then_some(*fault)
                });
                let (offset, skew) = if number == 0 { (0, 0) } else { (phase * SECOND, skew) };
                if (now + offset) % interval == 0 && fault.is_none_or(|fault| fault == Fault::Delayed) {
                    queues[number].push_back(("x_total", now + skew, (now as f64).to_bits()));
                }

                let queue = &mut queues[number];
                if fault == Some(Fault::Killed) {
                    queue.clear();
                }
                // Send every 5 s, like Prometheus with `batch_send_deadline: 5s`, and at most three
                // samples per request.
                while fault.is_none() && (second + 2 * number as i64) % 5 == 0 && !queue.is_empty() {
                    let request: Vec<_> = queue.iter().take(3).copied().collect();
                    if !node.write_ha_replica_samples(replica, now, &request) {
                        break;
                    }
                    queue.drain(..request.len());
                }
            }
        }

        let stored = node.stored_samples("x_total");
        prop_assert!(stored[0].0 < interval + 5 * SECOND && stored[stored.len() - 1].0 > end * SECOND - 3 * interval - 10 * SECOND);
        for pair in stored.windows(2) {
            let distance = pair[1].0 - pair[0].0;
            prop_assert!(pair[1].1 >= pair[0].1, "a reset: {pair:?}");
            prop_assert!(distance >= interval * 19 / 20 && distance <= 3 * interval, "a distance of {distance} ms: {pair:?}");
        }
    }
}
