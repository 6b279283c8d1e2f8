//! Tests of HA pairs that write through a relay, which mixes both replicas in its requests and
//! sends from one ordered queue.

use super::*;

/// A sample of `x_total` as `(replica, timestamp in ms after START, value bits)`.
type RelayedSample = (&'static str, i64, u64);

fn counter_sample(replica: &'static str, at: i64) -> RelayedSample {
    (replica, at * SECOND, (at as f64).to_bits())
}

impl Node {
    /// Sends a request with these samples that arrives at `now`. Returns whether it is
    /// acknowledged.
    fn send_mixed_replica_write_request(&mut self, now: i64, samples: &[RelayedSample]) -> bool {
        let mut request = build_ha_replica_batch(
            "",
            &samples
                .iter()
                .map(|(_, at, bits)| ("x_total", *at, *bits))
                .collect::<Vec<_>>(),
        );
        let replica_of = |(replica, ..): &RelayedSample| {
            build_ha_replica_batch(replica, &[("x_total", 0, 0)])
                .replicas
                .remove(0)
        };
        request.replicas = samples.iter().map(replica_of).collect();
        self.now = START + now;
        match self.try_write_batch(request) {
            Ok(report) => {
                assert_eq!(
                    (report.written.samples, report.rejected.len()),
                    (samples.len() as u64, 0)
                );
                true
            }
            Err(ShardWriteError::NotCovered) => false,
            Err(other) => panic!("{other:?}"),
        }
    }
}

#[test]
fn requests_with_both_replicas_are_deduplicated_in_any_order() {
    for order in [[("a", 0), ("b", 7)], [("b", 7), ("a", 0)]] {
        let mut node = Node::new();
        for at in [0, 0, 15, 30, 30, 45] {
            assert!(node.send_mixed_replica_write_request(
                (at + 8) * SECOND,
                &order.map(|(replica, offset)| counter_sample(replica, at + offset))
            ));
        }
        assert_eq!(
            (
                node.stored_sample_seconds("x_total"),
                node.active_ha_replica()
            ),
            (vec![0, 15, 30, 45], Some("a".into()))
        );
    }
}

#[test]
fn a_backlog_with_a_gap_and_a_failed_scrape_is_stored_in_order() {
    let (kv, store) = memory_store(StoreConfig::default());
    store.set_out_of_order_window(Some(0));
    let mut node = Node::with_store(&kv, &store, 0);
    let mut backlog = [0, 15, 90, 105, 135, 150]
        .map(|at| counter_sample("a", at))
        .to_vec();
    backlog.push(("a", 120 * SECOND, STALE_NAN_BITS));
    backlog.extend((7..150).step_by(15).map(|at| counter_sample("b", at)));
    assert!(node.send_mixed_replica_write_request(150 * SECOND, &backlog));
    assert_eq!(
        node.stored_sample_seconds("x_total"),
        [0, 15, 52, 67, 82, 105, 127, 150]
    );
}

#[test]
fn writes_of_ha_replicas_alternating_in_one_queue_are_held_back_only_once() {
    let mut node = build_node_with_healthy_ha_pair();
    assert!(
        !node.write_ha_replica_scrape("b", 67, 67)
            && node.write_ha_replica_scrape("b", 78, 67)
            && node.write_ha_replica_scrape("a", 78, 60)
    );
    assert!(node.write_ha_replica_scrape("a", 78, 75));
    for at in (90..300).step_by(15) {
        assert!(
            node.write_ha_replica_scrape("a", at, at)
                && node.write_ha_replica_scrape("b", at, at - 8),
            "at {at}"
        );
    }
    let stored = node.stored_sample_seconds("x_total");
    assert!(
        stored[4..].windows(2).all(|pair| pair[1] - pair[0] == 15),
        "{stored:?}"
    );
}

#[test]
fn ha_pair_behind_a_write_relay_fails_over_without_delay() {
    let mut node = Node::new();
    for at in (0..10).step_by(2) {
        assert!(node.send_mixed_replica_write_request(
            (at + 1) * SECOND,
            &[counter_sample("a", at), counter_sample("b", at + 1)]
        ));
    }
    assert!(
        (11..30)
            .step_by(2)
            .all(|at| node.write_ha_replica_scrape("b", at, at))
    );
    assert_eq!(node.stored_sample_seconds("x_total")[3..7], [6, 8, 13, 15]);
    assert_eq!(node.active_ha_replica().as_deref(), Some("b"));
}

#[test]
fn relayed_standby_whose_samples_arrive_first_becomes_active_when_the_active_replica_stops() {
    let mut node = Node::new();
    for at in (0..20).step_by(5) {
        assert!(node.send_mixed_replica_write_request(
            (at + 1) * SECOND,
            &[counter_sample("a", at), counter_sample("b", at + 1)]
        ));
    }
    // The standby takes over the series, and the active replica's late samples are all covered.
    for at in [25, 30, 35] {
        assert!(node.write_ha_replica_scrape("b", at + 1, at + 1));
        assert!(node.write_ha_replica_scrape("a", at + 2, at - 5));
    }
    assert_eq!(node.active_ha_replica().as_deref(), Some("a"));

    assert!(
        (41..75)
            .step_by(5)
            .all(|at| node.write_ha_replica_scrape("b", at, at))
    );
    assert_eq!(
        node.stored_sample_seconds("x_total")[3..8],
        [15, 20, 26, 31, 36]
    );
    assert_eq!(node.active_ha_replica().as_deref(), Some("b"));
}

/// A temporary fault of one Prometheus replica in the relay simulation.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ReplicaFault {
    Down,
    /// The Prometheus replica keeps scraping, but sends its samples late.
    Delayed,
    /// The replica's scrapes fail, and the first failure writes a staleness marker.
    Failing,
}

/// How the simulated relay orders the two replicas' samples within its requests.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RequestComposition {
    InArrivalOrder,
    FirstReplicaFirst,
    SecondReplicaFirst,
    /// Each request contains samples of only one replica.
    Alternating,
}

impl RequestComposition {
    /// Builds a request from the first samples of `queue`.
    fn build_write_request_from_queue(
        self,
        queue: &VecDeque<RelayedSample>,
        size: usize,
    ) -> Vec<RelayedSample> {
        let fits = |sample: &RelayedSample| self != Self::Alternating || sample.0 == queue[0].0;
        let mut request: Vec<_> = queue.iter().copied().take(size).take_while(fits).collect();
        match self {
            Self::FirstReplicaFirst => request.sort_by_key(|sample| sample.0 != "a"),
            Self::SecondReplicaFirst => request.sort_by_key(|sample| sample.0 != "b"),
            Self::InArrivalOrder | Self::Alternating => {}
        }
        request
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Only one Prometheus replica of the HA pair is faulty at a time, so the target is always
    /// scraped. Both replicas write through a relay that has one ordered queue.
    #[test]
    fn ha_pair_behind_a_write_relay_is_deduplicated_without_blocking_the_relay(
        interval in prop::sample::select(vec![2, 5, 15, 60_i64]),
        (phase, skew_ms) in (0..60_i64, prop::sample::select(vec![-700, 0, 700_i64])),
        deadlines in prop::array::uniform3(1..6_i64),
        composition in prop::sample::select(vec![
            RequestComposition::InArrivalOrder, RequestComposition::FirstReplicaFirst, RequestComposition::SecondReplicaFirst, RequestComposition::Alternating,
        ]),
        (size, retry_every) in (1..40_usize, 2..9_usize),
        faults in prop::collection::vec((0..2_usize, prop::sample::select(vec![ReplicaFault::Down, ReplicaFault::Delayed, ReplicaFault::Failing]), 1..100_i64), 4),
        elections in prop::collection::vec(0..1200_i64, 0..3),
    ) {
        let mut node = Node::new();
        let mut outboxes = [Vec::new(), Vec::new()];
        let mut is_live = [false; 2];
        let mut queue = VecDeque::new();
        let mut request = Vec::new();
        let period = 300;
        let end = 300 * 5;
        let mut held_seconds = 0;
        let mut requests = 0;
        let mut is_relay_known = false;

        for second in 0..end {
            let now = second * SECOND;
            if elections.contains(&second) {
                node.begin_new_term();
            }
            for (number, replica) in ["a", "b"].into_iter().enumerate() {
                let fault = faults.get((second / period) as usize).and_then(|(faulty, fault, length)| {
                    (*faulty == number && (190..190 + length).contains(&(second % period))).then_some(*fault)
                });
                let (offset, skew_ms) = if number == 0 { (0, 0) } else { (phase, skew_ms) };
                if (second + offset) % interval == 0 {
                    let bits = match fault {
                        None | Some(ReplicaFault::Delayed) => Some((now as f64).to_bits()),
                        Some(ReplicaFault::Failing) if is_live[number] => Some(STALE_NAN_BITS),
                        Some(ReplicaFault::Failing | ReplicaFault::Down) => None,
                    };
                    is_live[number] = bits.is_some_and(|bits| bits != STALE_NAN_BITS);
                    outboxes[number].extend(bits.map(|bits| (replica, now + skew_ms, bits)));
                }
                if fault != Some(ReplicaFault::Delayed) && second % deadlines[number] == 0 {
                    queue.extend(outboxes[number].drain(..));
                }
            }

            while !request.is_empty() || second % deadlines[2] == 0 && !queue.is_empty() {
                if request.is_empty() {
                    request = composition.build_write_request_from_queue(&queue, size);
                    queue.drain(..request.len());
                }
                is_relay_known |= request.iter().any(|sample| sample.0 != request[0].0);
                if !node.send_mixed_replica_write_request(now, &request) {
                    prop_assert!(!is_relay_known, "held at {second} s: {request:?}");
                    held_seconds += 1;
                    break;
                }
                requests += 1;
                // Simulate a lost response now and then: the relay keeps the request and retries
                // it.
                if requests % retry_every != 0 {
                    request.clear();
                }
            }
        }

        // Bound the time for which writes were held back. It is not zero: until the shard detects
        // that the HA pair writes through a relay, it delays requests to wait for a Prometheus
        // replica that may be down.
        prop_assert!(held_seconds <= 11 * (1 + faults.len() + elections.len()), "held for {held_seconds} s");

        let interval = interval * SECOND;
        let stored = node.stored_samples("x_total");
        for (at, _) in stored.iter().filter(|(_, value)| value.is_nan()) {
            // A staleness marker may be stored only near an election: a new shard leader has no
            // record yet that the other HA replica still scrapes the series.
            let is_after_election = elections.iter().any(|second| (second * SECOND - at).abs() <= interval + 25 * SECOND);
            prop_assert!(is_after_election, "absent after {at}: {stored:?}");
        }

        let stored: Vec<_> = stored.into_iter().filter(|(_, value)| !value.is_nan()).collect();
        prop_assert!(stored[0].0 <= interval + SECOND && stored[stored.len() - 1].0 > end * SECOND - 3 * interval - 25 * SECOND);
        for pair in stored.windows(2) {
            let distance = pair[1].0 - pair[0].0;
            prop_assert!(pair[1].1 >= pair[0].1, "a reset: {pair:?}");
            prop_assert!(distance >= interval - 500 && distance <= 3 * interval, "a distance of {distance} ms: {pair:?}");
        }
    }
}
