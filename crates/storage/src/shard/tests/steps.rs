//! Tests that a shard behaves like a simple reference model, over random and handwritten sequences
//! of operations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::seam::{RejectReason, ScrapeMark, ShardBatch};
use model::{Labels, Matcher, STALE_NAN_BITS, TenantId, TimeRange};
use proptest::prelude::*;
use testkit::Random;

use super::*;
use crate::CleanupStats;
use crate::head::source::NO_SERIES;
use crate::kv::Faults;

/// A naive model of the data that the shard should hold.
#[derive(Default)]
struct Model {
    samples: BTreeMap<usize, BTreeMap<i64, u64>>,
    /// The newest timestamp and value ever accepted for each series.
    newest: BTreeMap<usize, (i64, u64)>,
    owner: BTreeMap<usize, u64>,
    scraped: BTreeMap<u64, i64>,
}

impl Model {
    fn add_sample(&mut self, i: usize, timestamp: i64, bits: u64) -> bool {
        let kept = *self
            .samples
            .entry(i)
            .or_default()
            .entry(timestamp)
            .or_insert(bits);
        if self.newest.get(&i).is_none_or(|(t, _)| *t < timestamp) {
            self.newest.insert(i, (timestamp, bits));
        }
        kept == bits
    }

    /// Returns the sample's value `bits`, but replaces a staleness marker with 0 if it is out of
    /// order: older than the series' newest sample or than the timestamp `later`. Such markers are
    /// tested in `order.rs`.
    fn replace_out_of_order_staleness_marker_with_zero(
        &self,
        i: usize,
        (timestamp, bits): (i64, u64),
        later: i64,
    ) -> u64 {
        let newest = self
            .newest
            .get(&i)
            .map_or(later, |(newest, _)| later.max(*newest));
        if bits == STALE_NAN_BITS && timestamp < newest {
            0
        } else {
            bits
        }
    }

    fn mark_unscraped_series_stale(&mut self, mark: ScrapeMark, seen: &BTreeSet<usize>) {
        if self
            .scraped
            .get(&mark.target)
            .is_some_and(|last| *last >= mark.timestamp)
        {
            return;
        }

        let owned: Vec<usize> = self
            .owner
            .iter()
            .filter(|(_, t)| **t == mark.target)
            .map(|(i, _)| *i)
            .collect();
        if !owned.is_empty() || !seen.is_empty() {
            self.scraped.insert(mark.target, mark.timestamp);
        }

        for i in seen {
            self.owner.insert(*i, mark.target);
        }
        for i in owned {
            if !seen.contains(&i) {
                self.owner.remove(&i);
                let (last, bits) = self.newest[&i];
                if last < mark.timestamp && bits != STALE_NAN_BITS {
                    self.add_sample(i, mark.timestamp, STALE_NAN_BITS);
                }
            }
        }

        // Drop the last scrape time of targets that no longer own any series.
        self.scraped
            .retain(|target, _| self.owner.values().any(|t| t == target));
    }

    fn samples_in_range(&self, range: TimeRange) -> BTreeMap<Labels, Vec<(i64, u64)>> {
        let series = self.samples.iter().map(|(i, samples)| {
            (
                series_labels(*i),
                samples
                    .iter()
                    .filter(|(t, _)| range.contains(**t))
                    .map(|(t, b)| (*t, *b))
                    .collect::<Vec<_>>(),
            )
        });
        series.filter(|(_, samples)| !samples.is_empty()).collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<(usize, Vec<(i64, u64)>)>),
    Scrape(u64, i64, BTreeMap<usize, u64>),
    Repeat,
    Delete(usize, i64, i64),
    Evict(i64),
    Flush,
    FailedFlush,
    Compact,
    Clean,
    /// Enables day files and runs up to this many maintenance steps, each with the smallest work
    /// budget.
    Seal(usize),
    Crash,
    AdvanceClock(i64),
}

fn arb_sample_value() -> impl Strategy<Value = u64> {
    prop_oneof![
        6 => (0u32..50).prop_map(|v| f64::from(v).to_bits()),
        2 => (0u32..5000).prop_map(|v| (f64::from(v) / 1000.0).to_bits()),
        1 => any::<u64>(),
        1 => Just(STALE_NAN_BITS),
        1 => Just((-0.0f64).to_bits()),
        4 => (0u64..40).prop_map(|number| HISTOGRAM | number),
    ]
}

fn arb_timestamp() -> impl Strategy<Value = i64> {
    prop_oneof![
        6 => (0i64..60).prop_map(|k| START + k * 1000),
        1 => (0i64..90_000).prop_map(|k| START + k * 1000),
        1 => (0i64..3).prop_map(|k| START - k * DAY_MS),
    ]
}

fn arb_shard_operation() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => proptest::collection::vec((0..SERIES, proptest::collection::vec((arb_timestamp(), arb_sample_value()), 1..4)), 1..8)
            .prop_map(Step::Write),
        6 => (0u64..3, 0i64..90, proptest::collection::btree_map(0..SERIES, arb_sample_value(), 0..SERIES))
            .prop_map(|(target, k, series)| Step::Scrape(target, START + k * 1000, series)),
        1 => Just(Step::Repeat),
        2 => (0..SERIES, 0i64..60, 0i64..60).prop_map(|(i, a, b)| Step::Delete(i, START + a.min(b) * 1000, START + a.max(b) * 1000)),
        1 => (0i64..60).prop_map(|k| Step::Evict(START + k * 1000)),
        3 => Just(Step::Flush),
        1 => Just(Step::FailedFlush),
        2 => Just(Step::Compact),
        4 => prop_oneof![0usize..20, Just(1000)].prop_map(Step::Seal),
        1 => Just(Step::Clean),
        2 => Just(Step::Crash),
        2 => prop_oneof![Just(60_000), Just(3_600_000), Just(30 * 3_600_000)].prop_map(Step::AdvanceClock),
    ]
}

fn assert_shard_reads_match_reference_model(node: &Node, expected: &Model) {
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL),
        expected.samples_in_range(TimeRange::ALL)
    );
    let partial_range = TimeRange {
        after: START + 5_000,
        until: START + 31_000,
    };
    assert_eq!(
        node.query_samples(all_series_matchers(), partial_range),
        expected.samples_in_range(partial_range)
    );
    let one_instance = vec![Matcher::equal("instance", "h:2")];
    let mut instance_samples = expected.samples_in_range(TimeRange::ALL);
    instance_samples.retain(|l, _| l.get("instance") == Some("h:2"));
    assert_eq!(
        node.query_samples(one_instance, TimeRange::ALL),
        instance_samples
    );
    for range in [TimeRange::ALL, partial_range] {
        assert_newest_sample_reads_and_label_summary(
            node,
            range,
            &expected.samples_in_range(range),
        );
    }
}

/// Asserts that a read of only the newest samples returns the newest sample of each `expected`
/// series, and that the shard's summary of label values (its label digest) covers all their labels.
fn assert_newest_sample_reads_and_label_summary(
    node: &Node,
    range: TimeRange,
    expected: &BTreeMap<Labels, Vec<(i64, u64)>>,
) {
    let reader = node.shard.series_reader();
    let request = build_series_select_request(all_series_matchers(), range);
    let projection = model::seam::Projection {
        labels: Some(["instance".to_owned()].into()),
        newest: true,
        windows: None,
    };
    let instance = |labels: &Labels| labels.get("instance").map(str::to_owned);

    let mut series = reader
        .select_with_projection(&request, &projection)
        .unwrap();
    let mut found = Vec::new();
    let mut data = SeriesData::default();
    while series.next_series(&mut data).unwrap() {
        let Some(last) = data.timestamps.len().checked_sub(1) else {
            continue;
        };
        let histogram = data
            .histograms
            .last()
            .filter(|(row, _)| *row as usize == last);
        let code = histogram.map_or(data.values[last].to_bits(), |(_, h)| {
            HISTOGRAM | h.count as u64
        });
        found.push((instance(&data.labels), (data.timestamps[last], code)));
    }

    let mut newest: Vec<_> = expected
        .iter()
        .map(|(labels, samples)| (instance(labels), samples[samples.len() - 1]))
        .collect();
    found.sort();
    newest.sort();
    assert_eq!(found, newest);

    let digest = reader.compute_label_digest(&request).unwrap();
    assert!(
        expected
            .keys()
            .flatten()
            .all(|(name, value)| digest.may_match(&Matcher::equal(name, value)))
    );
}

fn unevicted_series(node: &Node) -> BTreeSet<Labels> {
    let head = &node.shard.state.read().head;
    head.sources
        .iter_with_ids()
        .flat_map(|(_, source)| source.slots.iter().map(|slot| slot.series))
        .filter(|sid| *sid != NO_SERIES && !head.series.is_evicted(*sid))
        .map(|sid| head.series_labels(sid))
        .collect()
}

fn run_operations_on_shard_and_reference_model(steps: Vec<Step>) {
    let mut node = Node::new();
    // Start the clock late enough that no sample is ahead of it. A separate test covers samples
    // from the future.
    node.now = START + 90_000_000;
    let mut expected = Model::default();
    let mut last_batch: Option<ShardBatch> = None;
    let mut has_evicted = false;

    for step in steps {
        match step {
            Step::Write(mut series) => {
                let original = series.clone();
                for (i, samples) in &mut series {
                    let same = original
                        .iter()
                        .filter(|(other, _)| other == i)
                        .flat_map(|(_, samples)| samples);
                    let later = same.map(|(timestamp, _)| *timestamp).max().unwrap();
                    samples.iter_mut().for_each(|sample| {
                        sample.1 = expected
                            .replace_out_of_order_staleness_marker_with_zero(*i, *sample, later)
                    });
                }

                let mut seen = BTreeSet::new();
                let is_unique = series
                    .iter()
                    .all(|(i, s)| s.iter().all(|(t, _)| seen.insert((*i, *t))));
                let mut accepted = 0;
                let mut duplicates = 0;
                let all_samples = || {
                    series
                        .iter()
                        .flat_map(|(i, s)| s.iter().map(|(t, code)| (*i, *t, *code)))
                };
                // The shard applies a batch's float samples before its histograms, so the model
                // does too.
                let is_float = |sample: &(usize, i64, u64)| histogram_for_value(sample.2).is_none();
                for (i, timestamp, code) in all_samples()
                    .filter(is_float)
                    .chain(all_samples().filter(|s| !is_float(s)))
                {
                    if expected.add_sample(i, timestamp, code) {
                        accepted += 1;
                    } else {
                        duplicates += 1;
                    }
                }

                let request = build_shard_write_batch(&series, None);
                let report = node.write_batch(request.clone());
                if is_unique && !has_evicted {
                    assert_eq!(report.written.samples + report.written.histograms, accepted);
                    assert_eq!(
                        report
                            .rejected
                            .get(&RejectReason::DuplicateTimestamp)
                            .copied()
                            .unwrap_or(0),
                        duplicates
                    );
                }
                last_batch = Some(request);
            }
            Step::Scrape(target, timestamp, mut series) => {
                let mark = ScrapeMark { target, timestamp };
                for (i, bits) in &mut series {
                    *bits = expected.replace_out_of_order_staleness_marker_with_zero(
                        *i,
                        (timestamp, *bits),
                        timestamp,
                    );
                    expected.add_sample(*i, timestamp, *bits);
                }
                // A sample that is rejected as a duplicate still counts as scraped.
                expected.mark_unscraped_series_stale(mark, &series.keys().copied().collect());
                let series: Vec<_> = series
                    .into_iter()
                    .map(|(i, bits)| (i, vec![(timestamp, bits)]))
                    .collect();
                node.write_batch(build_shard_write_batch(&series, Some(mark)));
                last_batch = None;
            }
            Step::Repeat => {
                if let Some(request) = last_batch.clone() {
                    let entries = node.log.len();
                    let report = node.write_batch(request);
                    if !has_evicted && report.rejected.is_empty() {
                        assert_eq!(
                            node.log.len(),
                            entries,
                            "applied samples are not proposed again"
                        );
                    }
                }
            }
            Step::Delete(i, from, until) => {
                let range = TimeRange::from_inclusive_bounds(from, until);
                let matchers = vec![Matcher::equal("__name__", format!("m{i}"))];
                let tenant = TenantId::anonymous();
                let entry = node
                    .shard
                    .build_delete_samples_entry(&tenant, &[matchers], range, node.now)
                    .unwrap();
                if !entry.is_empty() {
                    node.append_and_apply_log_entry(entry);
                }
                expected
                    .samples
                    .entry(i)
                    .or_default()
                    .retain(|t, _| !range.contains(*t));
                last_batch = None;
            }
            Step::Evict(before) => {
                let entry = node
                    .shard
                    .build_evict_idle_series_entry(before, 100, node.now);
                if !entry.is_empty() {
                    node.append_and_apply_log_entry(entry);
                    has_evicted = true;
                    // The leader spares idle series whose samples arrived recently, which
                    // `arrivals.rs` tests. The model follows its choice.
                    let kept = unevicted_series(&node);
                    for (i, (t, _)) in expected.newest.clone() {
                        if !kept.contains(&series_labels(i)) {
                            assert!(t < before, "series {i} was evicted while active");
                            expected.owner.remove(&i);
                            expected.newest.remove(&i);
                        }
                    }
                    expected
                        .scraped
                        .retain(|target, _| expected.owner.values().any(|t| t == target));
                }
            }
            Step::Flush => {
                node.shard.flush().unwrap();
            }
            Step::FailedFlush => {
                node.kv.set_injected_faults(Faults {
                    flush_fails: true,
                    ..Faults::default()
                });
                let _ = node.shard.flush();
                node.kv.set_injected_faults(Faults {
                    disk_full: true,
                    ..Faults::default()
                });
                let _ = node.shard.flush();
                node.kv.set_injected_faults(Faults::default());
            }
            Step::Compact => while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {},
            Step::Clean => {
                node.shard.purge_deleted_samples().unwrap();
            }
            Step::Seal(steps) => {
                node.advance_time_and_flush_for_day_file_compaction();
                (0..steps).all(|_| node.shard.run_maintenance_step(0).unwrap().has_more);
            }
            Step::Crash => node.crash_and_recover(),
            Step::AdvanceClock(ms) => {
                node.now += ms;
                node.advance_shard_clock();
            }
        }
        assert_shard_reads_match_reference_model(&node, &expected);
    }

    node.now += 3 * DAY_MS;
    node.shard.flush().unwrap();
    node.write_past_days_to_day_files();

    let mut other = node.new_replica_from_log_replay();
    assert_eq!(
        other.shard.state_hash(),
        node.shard.state_hash(),
        "equal logs, equal states"
    );
    assert_shard_reads_match_reference_model(&other, &expected);
    other.write_past_days_to_day_files();
    for replica in [&node, &other] {
        assert_shard_reads_match_reference_model(replica, &expected);
        assert_eq!(
            replica.kv.list_keys(Family::Pages),
            [[0; 0]; 0],
            "all days are in files"
        );
    }
    assert_eq!(
        node.day_file_names(),
        other.day_file_names(),
        "equal samples, equal files"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn shard_matches_reference_model_over_random_operations(steps in proptest::collection::vec(arb_shard_operation(), 1..40)) {
        run_operations_on_shard_and_reference_model(steps);
    }
}

/// A series that disappears from a scrape gets no staleness marker if it has a sample newer than
/// that scrape. It still stops belonging to the target, and that change must survive a restart.
#[test]
fn series_dropped_by_its_target_without_a_staleness_marker_stays_dropped_after_a_restart() {
    let at = START + 60_000;
    run_operations_on_shard_and_reference_model(vec![
        Step::Scrape(1, START, BTreeMap::from([(6, 0)])),
        Step::Write(vec![(0, vec![(START, 0)]), (6, vec![(at, 0)])]),
        Step::Flush,
        Step::Scrape(1, START + 1_000, BTreeMap::new()),
        Step::Flush,
        Step::Crash,
    ]);
}

/// A restart forgets when the sample of series 9 arrived, so only that series is evicted.
#[test]
fn series_spared_by_an_eviction_still_gets_its_staleness_marker() {
    run_operations_on_shard_and_reference_model(vec![
        Step::Write(vec![(9, vec![(START, 0)])]),
        Step::Flush,
        Step::Crash,
        Step::Scrape(2, START, BTreeMap::from([(0, 0)])),
        Step::Evict(START + 1_000),
        Step::Scrape(2, START + 1_000, BTreeMap::new()),
    ]);
}

/// Regular scrapes of two targets over hours, with flushes and compactions in between.
#[test]
fn hours_of_scrapes_survive_compaction_and_crashes() {
    let mut node = Node::new();
    let mut expected = Model::default();

    for k in 0..900i64 {
        let timestamp = START + k * 15_000;
        node.now = timestamp;
        for target in 0..2 {
            let series: Vec<(usize, Vec<(i64, u64)>)> = (target * 5..target * 4 + 5)
                .map(|i| (i, vec![(timestamp, (k as f64 * i as f64).to_bits())]))
                .collect();
            for (i, samples) in &series {
                expected.add_sample(*i, samples[0].0, samples[0].1);
            }
            let mark = ScrapeMark {
                target: target as u64,
                timestamp,
            };
            assert!(
                node.write_batch(build_shard_write_batch(&series, Some(mark)))
                    .rejected
                    .is_empty()
            );
        }

        if k % 20 == 19 {
            node.shard.flush().unwrap();
        }
        if k % 50 == 49 {
            while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
        }
        if k % 300 == 299 {
            node.crash_and_recover();
            assert_shard_reads_match_reference_model(&node, &expected);
        }
    }

    assert_shard_reads_match_reference_model(&node, &expected);
    let pages = node.kv.list_keys(Family::Pages).len();
    assert!(pages < 40, "small pages were compacted, {pages} are left");
    let bytes: usize = node.log.iter().map(Vec::len).sum();
    // The bound on the log's size is generous because this test's start timestamps change
    // erratically, unlike those of a real counter, and so compress badly.
    assert!(bytes < 900 * 2 * 100, "entries are small: {bytes}");
}

/// The leader plans log entries without waiting for earlier ones to be applied, and some planned
/// entries are never proposed.
#[test]
fn pipelined_and_never_proposed_log_entries_keep_the_shard_consistent() {
    let mut node = Node::new();
    let mut expected = Model::default();
    type PendingEntry = (
        Vec<u8>,
        Vec<(usize, i64, u64)>,
        Option<(ScrapeMark, BTreeSet<usize>)>,
    );
    let mut pending: Vec<PendingEntry> = Vec::new();
    let mut random = Random::new(7);

    for k in 0..600i64 {
        let timestamp = START + k * 1000;
        let series: BTreeMap<usize, u64> = (0..random.below_u64(SERIES as u64))
            .map(|_| {
                (
                    random.below_u64(SERIES as u64) as usize,
                    random.below_u64(40),
                )
            })
            .collect();
        let mark = (random.below_u64(3) > 0).then(|| ScrapeMark {
            target: random.below_u64(2),
            timestamp,
        });
        let code = |v: u64| {
            if v.is_multiple_of(4) {
                HISTOGRAM | v
            } else {
                (v as f64).to_bits()
            }
        };
        let samples: Vec<_> = series
            .iter()
            .map(|(i, v)| (*i, timestamp, code(*v)))
            .collect();
        let request: Vec<_> = samples
            .iter()
            .map(|(i, t, v)| (*i, vec![(*t, *v)]))
            .collect();

        let plan = node.shard.plan_raft_write_entry(
            &[Arc::new(build_shard_write_batch(&request, mark))],
            timestamp,
        );
        let is_lost = random.below_u64(20) == 0;
        if !plan.entry.is_empty() && !is_lost {
            pending.push((
                plan.entry,
                samples,
                mark.map(|m| (m, series.keys().copied().collect())),
            ));
        }

        while pending.len() > random.below_u64(4) as usize {
            let (entry, samples, mark) = pending.remove(0);
            node.append_and_apply_log_entry(entry);
            for (i, t, v) in samples {
                expected.add_sample(i, t, v);
            }
            if let Some((mark, seen)) = mark {
                expected.mark_unscraped_series_stale(mark, &seen);
            }
        }
        if random.below_u64(40) == 0 {
            node.shard.flush().unwrap();
        }
    }

    for (entry, samples, mark) in pending {
        node.append_and_apply_log_entry(entry);
        samples.into_iter().for_each(|(i, t, v)| {
            expected.add_sample(i, t, v);
        });
        if let Some((mark, seen)) = mark {
            expected.mark_unscraped_series_stale(mark, &seen);
        }
    }

    assert_shard_reads_match_reference_model(&node, &expected);
    node.crash_and_recover();
    assert_shard_reads_match_reference_model(&node, &expected);
}

#[test]
fn samples_of_past_days_stay_readable_after_the_days_are_sealed() {
    let mut node = Node::new();
    let mut expected = Model::default();

    for day in 0..4i64 {
        for k in 0..40i64 {
            let timestamp = START - 3_600_000 + day * DAY_MS + k * 15_000;
            node.now = timestamp;
            let series: Vec<_> = (0..4)
                .map(|i| (i + day as usize * 2, vec![(timestamp, k as u64)]))
                .collect();
            for (i, samples) in &series {
                expected.add_sample(*i, samples[0].0, samples[0].1);
            }
            node.write_batch(build_shard_write_batch(&series, None));
        }

        let entry = node.shard.build_evict_idle_series_entry(
            START - 2 * 3_600_000 + day * DAY_MS,
            1000,
            node.now,
        );
        if !entry.is_empty() {
            node.append_and_apply_log_entry(entry);
        }

        node.now += 2 * 3_600_000;
        node.advance_shard_clock();
        node.shard.flush().unwrap();
        node.now += 2 * 3_600_000;
        node.advance_shard_clock();
        node.shard.flush().unwrap();
        while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
        assert_shard_reads_match_reference_model(&node, &expected);
    }

    assert!(!node.kv.list_keys(Family::Index).is_empty());
    {
        let state = node.shard.state.read();
        assert!(
            state.head.series.len() < 10,
            "evicted series left memory: {}",
            state.head.series.len()
        );
    }

    let first_day = TimeRange::from_inclusive_bounds(START - 3_600_000, START);
    let names = node
        .shard
        .series_reader()
        .label_values(
            &build_series_select_request(Vec::new(), first_day),
            "__name__",
            0,
        )
        .unwrap();
    assert_eq!(names, ["m0", "m1", "m2", "m3"]);

    node.shard.flush().unwrap();
    node.crash_and_recover();
    assert_shard_reads_match_reference_model(&node, &expected);
    assert_eq!(
        node.shard
            .series_reader()
            .label_values(
                &build_series_select_request(Vec::new(), first_day),
                "__name__",
                2
            )
            .unwrap(),
        ["m0", "m1"]
    );

    // Writing an out-of-order sample into a past day that is already sealed must make that day
    // writable again.
    let old_timestamp = START - 1_000_000;
    expected.add_sample(11, old_timestamp, 5);
    node.write_batch(build_shard_write_batch(
        &[(11, vec![(old_timestamp, 5)])],
        None,
    ));
    assert_shard_reads_match_reference_model(&node, &expected);
    node.now += crate::head::arrivals::QUIET_MS;
    node.advance_shard_clock();
    node.shard.flush().unwrap();
    assert_shard_reads_match_reference_model(&node, &expected);
    while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
    assert_shard_reads_match_reference_model(&node, &expected);

    // Raising the oldest retained time (the retention floor) drops whole days of samples.
    let floor = START + DAY_MS;
    let entry = node.shard.build_retention_floor_entry(floor, node.now);
    node.append_and_apply_log_entry(entry);
    node.shard.run_maintenance_step(1 << 20).unwrap();
    let kept = node.query_samples(all_series_matchers(), TimeRange::ALL);
    assert_eq!(
        kept,
        expected.samples_in_range(TimeRange {
            after: floor - 1,
            until: i64::MAX
        })
    );
    assert_eq!(
        node.write_batch(build_shard_write_batch(&[(1, vec![(floor - 1, 5)])], None))
            .rejected
            .get(&RejectReason::TooOld),
        Some(&1)
    );
}

#[test]
fn deleted_samples_are_removed_from_disk() {
    let mut node = Node::new();
    let mut expected = Model::default();
    for k in 0..200i64 {
        let timestamp = START + k * 15_000;
        let series: Vec<_> = [0, 1, 6]
            .map(|i| (i, vec![(timestamp, (k as u64) << 40 | i as u64)]))
            .into();
        for (i, samples) in &series {
            expected.add_sample(*i, samples[0].0, samples[0].1);
        }
        node.now = timestamp;
        node.write_batch(build_shard_write_batch(&series, None));
        if k % 50 == 49 {
            node.shard.flush().unwrap();
        }
    }

    let size = |node: &Node| -> usize {
        let value = |key: &Vec<u8>| node.kv.get(Family::Pages, key).unwrap().unwrap().len();
        node.kv.list_keys(Family::Pages).iter().map(value).sum()
    };
    let deletions = |node: &Node| {
        node.kv
            .list_keys(Family::State)
            .iter()
            .filter(|key| key[4] == 5)
            .count()
    };
    let original_size = size(&node);
    let mut delete = |node: &mut Node, i: usize, range: TimeRange| {
        let matchers = vec![Matcher::equal("__name__", format!("m{i}"))];
        let entry = node
            .shard
            .build_delete_samples_entry(&TenantId::anonymous(), &[matchers], range, node.now)
            .unwrap();
        node.append_and_apply_log_entry(entry);
        expected
            .samples
            .entry(i)
            .or_default()
            .retain(|t, _| !range.contains(*t));
    };

    delete(&mut node, 0, TimeRange::ALL);
    delete(
        &mut node,
        6,
        TimeRange {
            after: START + 100_000,
            until: START + 1_000_000,
        },
    );
    assert_eq!(
        node.shard.purge_deleted_samples().unwrap(),
        CleanupStats::default(),
        "not durable yet"
    );
    node.shard.flush().unwrap();
    assert_eq!((size(&node) >= original_size, deletions(&node)), (true, 2));

    let stats = node.shard.purge_deleted_samples().unwrap();
    assert_eq!((stats.deletions, stats.skipped_pages), (2, 0));
    assert!(stats.pages > 0 && stats.freed_bytes > 0, "{stats:?}");
    assert!(
        size(&node) < original_size * 4 / 5,
        "{} of {original_size} bytes are left",
        size(&node)
    );
    assert_eq!(deletions(&node), 0);
    assert_shard_reads_match_reference_model(&node, &expected);

    // A deleted series can be written again, even at a deleted timestamp.
    expected.add_sample(0, START, 77);
    assert!(
        node.write_batch(build_shard_write_batch(&[(0, vec![(START, 77)])], None))
            .rejected
            .is_empty()
    );
    assert_shard_reads_match_reference_model(&node, &expected);

    node.shard.flush().unwrap();
    node.crash_and_recover();
    assert_shard_reads_match_reference_model(&node, &expected);
    assert_eq!(
        node.shard.purge_deleted_samples().unwrap(),
        CleanupStats::default()
    );
}

/// Samples written while the clock was briefly 40 days ahead do not make later samples count as out
/// of order.
#[test]
fn shard_recovers_from_a_clock_that_was_ahead() {
    let mut node = Node::new();
    let mut expected = Model::default();
    let scrape = |node: &mut Node, expected: &mut Model, timestamp: i64, series: &[usize]| {
        node.now = timestamp;
        let listed: Vec<_> = series
            .iter()
            .map(|i| (*i, vec![(timestamp, (HISTOGRAM * u64::from(*i == 3)) | 4)]))
            .collect();
        for (i, samples) in &listed {
            expected.add_sample(*i, timestamp, samples[0].1);
        }
        let report = node.write_batch(build_shard_write_batch(
            &listed,
            Some(ScrapeMark {
                target: 1,
                timestamp,
            }),
        ));
        assert_eq!(report.rejected.len(), 0);
    };
    let out_of_order_count =
        |node: &Node| node.shard.state.read().head.changes.out_of_order_samples;

    scrape(&mut node, &mut expected, START, &[0, 1, 2, 3]);
    scrape(&mut node, &mut expected, START + 40 * DAY_MS, &[0, 1, 2, 3]);
    for k in 1..100 {
        scrape(&mut node, &mut expected, START + k * 15_000, &[0, 1, 3]);
    }
    assert_eq!(
        out_of_order_count(&node),
        0,
        "the samples are not out of order"
    );

    scrape(&mut node, &mut expected, START + 100 * 15_000, &[0, 3]);
    expected.add_sample(1, START + 100 * 15_000, STALE_NAN_BITS);
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL),
        expected.samples_in_range(TimeRange::ALL),
        "an ended series gets a staleness marker"
    );

    node.now = START + 2 * 3_600_000;
    node.advance_shard_clock();
    assert_eq!(node.shard.state.read().head.clock, node.now);
    assert!(
        node.shard
            .state
            .read()
            .head
            .sources
            .iter()
            .all(|source| source.tile.is_none()),
        "tiles are closed by age again"
    );

    node.shard.flush().unwrap();
    node.crash_and_recover();
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL),
        expected.samples_in_range(TimeRange::ALL)
    );
}

#[test]
fn page_cache_serves_any_range_across_flushes_and_compactions() {
    let mut node = Node::new();
    let mut expected = Model::default();
    let time = |step: i64| START + step * 1000;
    for round in 0..14 {
        // Each round also adds an out-of-order sample to a range that was read before.
        let samples: Vec<_> = (0..33)
            .map(|row| (time(round * 33 + row), 1f64.to_bits()))
            .collect();
        for sample in samples
            .into_iter()
            .chain([(time(round) + 1, 2f64.to_bits())])
        {
            expected.add_sample(0, sample.0, sample.1);
            node.write_batch(build_shard_write_batch(&[(0, vec![sample])], None));
        }
        node.shard.flush().unwrap();

        for _ in 0..2 {
            for (after, until) in [
                (40, 50),
                (31, 63),
                (31, 64),
                (30, 63),
                (0, 5),
                (100, 999),
                (-1, 999),
                (40, 50),
            ] {
                let range = TimeRange {
                    after: time(after),
                    until: time(until),
                };
                assert_eq!(
                    node.query_samples(all_series_matchers(), range),
                    expected.samples_in_range(range),
                    "{round} {after} {until}"
                );
            }
            node.shard.run_maintenance_step(u64::MAX).unwrap();
        }
    }
    assert!(node.shard.page_cache.memory_bytes() > 1000);
}
