//! Tests of splits: the same random operations go to a node that splits its shards, and to one that
//! does not.

use std::collections::BTreeSet;

use model::seam::Fence;
use topology::ShardMap;

use super::fences::{build_scrape_batch_with_fencing_epoch, is_write_rejected_by_fencing};
use super::*;
use crate::kv::Faults;
use crate::salvage::salvage_key_value_store;
use crate::{ChildShard, ChildStart};

const TARGETS: u64 = 16;
const HOUR_MS: i64 = 3_600_000;

/// One node with a replica of every shard.
struct Shards {
    kv: Arc<MemoryKv>,
    store: Arc<Store>,
    map: ShardMap,
    replicas: BTreeMap<ShardId, Node>,
}

impl Shards {
    fn new() -> Self {
        let (kv, store) = memory_store(StoreConfig::default());
        store.enable_day_files();
        let replicas = BTreeMap::from([(ShardId(1), Node::with_store(&kv, &store, 1))]);
        Self {
            kv,
            store,
            map: ShardMap::new_with_equal_key_ranges(1),
            replicas,
        }
    }

    /// Writes two metrics of each of `targets`. Every fourth has no `instance`.
    fn write(&mut self, targets: &[u64], timestamps: &[i64]) -> u64 {
        let mut batches = BTreeMap::new();
        for (target, metric) in targets.iter().flat_map(|it| [(*it, 0), (*it, 1)]) {
            let name = format!("m{}", target % 3 + metric * 3);
            let label = if target % 4 == 0 { "pod" } else { "instance" };
            let pairs = [("__name__", name), (label, target.to_string())];
            let labels = Labels::from_pairs(pairs).unwrap();
            let key = topology::placement_key(&TenantId::anonymous(), &labels);
            let batch = (batches.entry(self.map.shard_for_key(key)))
                .or_insert_with(|| build_shard_write_batch(&[], None));
            batch.series.push(ShardSeries::New { labels, key });
            for timestamp in timestamps.iter().copied() {
                let value = (timestamp % 1009) as f64 + target as f64;
                batch.samples.push(Sample { timestamp, value });
                batch
                    .starts
                    .push(test_start_timestamp_for_value(value.to_bits()));
            }
            batch.ends.push((batch.samples.len() as u32, 0));
        }
        let write = |(shard, batch)| self.replicas.get_mut(&shard).unwrap().write_batch(batch);
        (batches.into_iter().map(write))
            .map(|report| report.rejected.len() as u64)
            .sum()
    }

    fn run(&mut self, operation: &Operation) {
        if let Operation::Write(targets, timestamps) = operation {
            assert_eq!(self.write(targets, timestamps), 0, "nothing is rejected");
        }
        for replica in self.replicas.values_mut() {
            match operation {
                Operation::Write(..) => {}
                Operation::PassTime(now) => {
                    replica.now = *now;
                    replica.advance_shard_clock();
                }
                Operation::Delete(name, range) => replica.delete_metric(name, *range),
                Operation::Evict => {
                    let (shard, now) = (&replica.shard, replica.now);
                    let entry = shard.build_evict_idle_series_entry(now - HOUR_MS, 1000, now);
                    replica.apply_log_entry_unless_empty(entry);
                    let entry = replica.shard.build_retire_unused_targets_entry(1000, now);
                    replica.apply_log_entry_unless_empty(entry);
                }
                Operation::Flush => drop(replica.shard.flush().unwrap()),
                Operation::Maintain => {
                    replica.shard.flush().unwrap();
                    replica.run_all_shard_maintenance_steps();
                }
            }
        }
    }

    fn cut_power_and_replay(&mut self) {
        self.kv.cut_power();
        let (kv, config) = (Arc::clone(&self.kv), StoreConfig::default());
        self.store =
            Store::open_on_key_value_backend(kv, config, &mut Registry::default()).unwrap();
        self.store.enable_day_files();
        for (id, replica) in &mut self.replicas {
            replica.shard = self.store.get_or_open_shard(*id, ReplicaId(1)).unwrap();
            let (durable, mark) = replica.shard.durable_raft_state();
            let first = if mark.is_empty() { 0 } else { durable.0 + 1 };
            for (index, entry) in (first..).zip(&replica.log[first as usize..]) {
                (replica
                    .shard
                    .apply_entry(LogIndex(index), entry, &index.to_be_bytes()))
                .unwrap();
            }
            replica.incarnation += 1;
            replica.shard.begin_term(replica.incarnation);
        }
    }

    fn children_of(&self, parent: ShardId) -> [ChildShard; 2] {
        let (map, ids) = self.map.split(parent).unwrap();
        ids.map(|id| ChildShard {
            id,
            keys: map.keys_of_shard(id).unwrap(),
        })
    }

    fn prepare(&self, parent: ShardId, max_bytes: u64) {
        let (shard, children) = (&self.replicas[&parent].shard, self.children_of(parent));
        assert!(
            self.store
                .prepare_split(shard, &children, max_bytes)
                .unwrap()
                .is_some()
        );
    }

    fn freeze(&mut self, parent: ShardId) {
        let replica = self.replicas.get_mut(&parent).unwrap();
        replica.append_and_apply_log_entry(replica.shard.build_split_entry(replica.now));
    }

    fn build(&self, parent: ShardId) -> Result<bool, StorageError> {
        let starts = [0, 1].map(|_| ChildStart {
            replica: ReplicaId(1),
            mark: vec![1],
        });
        let children = self.children_of(parent);
        (self.store).build_children(&self.replicas[&parent].shard, &children, &starts)
    }

    fn replace_by_children(&mut self, id: ShardId) {
        let parent = self.replicas.remove(&id).unwrap();
        let first = parent.shard.first_log_index_of_children().unwrap();
        let children;
        (self.map, children) = self.map.split(id).unwrap();
        for child in children {
            let replica = Node {
                log: vec![Vec::new(); first.0 as usize + 1],
                now: parent.now,
                ..Node::with_store(&self.kv, &self.store, child.0)
            };
            self.replicas.insert(child, replica);
        }
        self.store
            .remove_replica(id, ReplicaId(1), "it was split")
            .unwrap();
    }

    fn split(&mut self, parent: ShardId) {
        self.freeze(parent);
        assert!(self.build(parent).unwrap());
        self.replace_by_children(parent);
    }

    /// Returns the samples and some label values, and checks that each series is in its shard only.
    fn read(&self, matchers: &[Matcher], range: TimeRange) -> QueryResults {
        let mut results = QueryResults::default();
        for (id, replica) in &self.replicas {
            for (labels, samples) in replica.query_samples(matchers.to_vec(), range) {
                let key = topology::placement_key(&TenantId::anonymous(), &labels);
                assert_eq!(self.map.shard_for_key(key), *id, "{labels:?}");
                results.samples.insert(labels, samples);
            }
            let request = build_series_select_request(matchers.to_vec(), range);
            let reader = replica.shard.series_reader();
            (results.names).extend(reader.label_names(&request, 0).unwrap());
            (results.instances).extend(reader.label_values(&request, "instance", 0).unwrap());
        }
        results.instances.sort();
        results
    }

    fn count_untrimmed_files(&self) -> usize {
        let replicas = self.replicas.values();
        replicas
            .map(|it| it.shard.count_untrimmed_day_files())
            .sum()
    }
}

#[derive(Debug, Default, PartialEq)]
struct QueryResults {
    samples: BTreeMap<Labels, Vec<(i64, u64)>>,
    names: BTreeSet<String>,
    /// With duplicates, because no two shards may report a target.
    instances: Vec<String>,
}

#[derive(Debug)]
enum Operation {
    Write(Vec<u64>, Vec<i64>),
    PassTime(i64),
    Delete(String, TimeRange),
    Evict,
    Flush,
    Maintain,
}

struct Generator {
    state: u64,
    now: i64,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Self {
            state: seed,
            now: START + DAY_MS,
        }
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.state = xxhash_rust::xxh3::xxh3_64(&self.state.to_le_bytes());
        self.state % limit
    }

    fn past_range(&mut self) -> TimeRange {
        let until = self.now - self.below(72) as i64 * HOUR_MS;
        let after = until - (1 + self.below(60)) as i64 * HOUR_MS;
        TimeRange { after, until }
    }

    fn next_operation(&mut self) -> Operation {
        let first = self.below(TARGETS);
        let targets = Vec::from_iter((0..=self.below(10)).map(|it| (first + it) % TARGETS));
        match self.below(16) {
            0..=3 => Operation::Write(targets, vec![self.now - 1000, self.now]),
            4..=5 => Operation::Write(targets, vec![self.past_range().until - 1]),
            6..=9 => {
                self.now += (1 + self.below(16)) as i64 * HOUR_MS;
                Operation::PassTime(self.now)
            }
            10 => Operation::Delete(format!("m{}", self.below(6)), self.past_range()),
            11 => Operation::Evict,
            12 => Operation::Flush,
            _ => Operation::Maintain,
        }
    }
}

#[test]
fn split_shards_return_what_an_unsplit_shard_does() {
    let mut reads_of_inherited_files = 0;
    for seed in 0..12 {
        let (mut random, mut whole, mut split) =
            (Generator::new(seed), Shards::new(), Shards::new());
        let mut parent = ShardId(1);
        for step in 0..160 {
            let operation = random.next_operation();
            whole.run(&operation);
            split.run(&operation);
            match step % 40 {
                30..39 => split.prepare(parent, random.below(100_000)),
                39 => {
                    split.freeze(parent);
                    if random.below(3) == 0 {
                        split.cut_power_and_replay();
                    }
                    assert!(split.build(parent).unwrap());
                    split.replace_by_children(parent);
                    parent = split.map.newest_shard();
                    if seed % 2 == 0 {
                        split.split(parent);
                        parent = split.map.widest_splittable_shards()[0];
                    }
                }
                _ => {}
            }
            if random.below(12) == 0 {
                split.cut_power_and_replay();
            }

            let one_metric = vec![Matcher::equal("__name__", "m1")];
            for (matchers, range) in [
                (all_series_matchers(), TimeRange::ALL),
                (one_metric, random.past_range()),
            ] {
                let (found, expected) =
                    (split.read(&matchers, range), whole.read(&matchers, range));
                assert_eq!(
                    found, expected,
                    "seed {seed}, step {step}: {operation:?}, {range:?}"
                );
            }
            reads_of_inherited_files += split.count_untrimmed_files().min(1);
        }
        split.run(&Operation::Maintain);
        assert_eq!(split.count_untrimmed_files(), 0, "seed {seed}");
        assert_eq!(split.store.first_corruption(), None, "seed {seed}");
    }
    assert!(reads_of_inherited_files > 50, "{reads_of_inherited_files}");
}

/// Returns one shard with three day files and some newer samples, and its query results.
fn shard_with_history() -> (Shards, QueryResults) {
    let (mut shards, targets) = (Shards::new(), Vec::from_iter(0..TARGETS));
    let now = START + 4 * DAY_MS - HOUR_MS;
    shards.run(&Operation::PassTime(now));
    let timestamps = Vec::from_iter((START + HOUR_MS..now).step_by(600_000));
    shards.run(&Operation::Write(targets, timestamps));
    (shards.replicas.values_mut()).for_each(Node::write_past_days_to_day_files);
    assert_eq!(shards.kv.day_files().list_file_names("").unwrap().len(), 3);
    let results = shards.read(&all_series_matchers(), TimeRange::ALL);
    (shards, results)
}

#[test]
fn frozen_shard_rejects_writes_and_ignores_entries_that_were_planned_before() {
    let (mut shards, expected) = shard_with_history();
    let parent = shards.replicas.get_mut(&ShardId(1)).unwrap();
    let batch = || build_shard_write_batch(&[(0, vec![(parent.now, 1)])], None);
    let (late, rejected) = (Arc::new(batch()), batch());
    let late = parent
        .shard
        .plan_raft_write_entry(&[late], parent.now)
        .entry;
    shards.freeze(ShardId(1));

    let parent = shards.replicas.get_mut(&ShardId(1)).unwrap();
    assert_eq!(
        parent.append_and_apply_log_entry(late)[0].written.samples,
        0
    );
    assert!(matches!(
        parent.try_write_batch(rejected),
        Err(ShardWriteError::Failed(failure)) if failure.is_from_split_shard()
    ));
    assert_eq!(
        shards.read(&all_series_matchers(), TimeRange::ALL),
        expected
    );
}

#[test]
fn failed_build_can_be_repeated_with_or_without_a_power_cut() {
    for (disk_full, cuts_power) in [(true, false), (true, true), (false, false), (false, true)] {
        let (mut shards, expected) = shard_with_history();
        shards.prepare(ShardId(1), 1);
        shards.freeze(ShardId(1));
        shards.kv.set_injected_faults(Faults {
            disk_full,
            flush_fails: !disk_full,
            ..Faults::default()
        });
        assert!(shards.build(ShardId(1)).is_err());
        shards.kv.set_injected_faults(Faults::default());
        if cuts_power {
            shards.cut_power_and_replay();
        }

        assert!(shards.build(ShardId(1)).unwrap());
        shards.replace_by_children(ShardId(1));
        shards.cut_power_and_replay();
        assert_eq!(
            shards.read(&all_series_matchers(), TimeRange::ALL),
            expected
        );
    }
}

#[test]
fn cancelled_split_leaves_nothing_behind() {
    let (shards, _) = shard_with_history();
    let contents = || {
        let files = shards.kv.day_files().list_file_names("").unwrap();
        (Family::ALL.map(|family| shards.kv.list_keys(family)), files)
    };
    let before = contents();
    shards.prepare(ShardId(1), u64::MAX);
    assert_eq!(contents().1.len(), 9);

    shards.replicas[&ShardId(1)]
        .shard
        .cancel_split_preparation();
    for child in shards.children_of(ShardId(1)) {
        shards.store.discard_prepared_child(child.id).unwrap();
    }
    assert_eq!(contents(), before);
}

#[test]
fn children_reject_the_former_scraper_of_a_target() {
    let (mut shards, _) = shard_with_history();
    let parent = shards.replicas.get_mut(&ShardId(1)).unwrap();
    let (buckets, now) = (vec![70], parent.now);
    let fence = Fence {
        buckets,
        epoch: 2,
        from: now,
    };
    parent.append_and_apply_log_entry(parent.shard.build_scrape_fence_entry(&fence, now));
    shards.split(ShardId(1));

    for child in shards.replicas.values_mut() {
        let report = child.write_batch(build_scrape_batch_with_fencing_epoch(now + 1, 1));
        assert!(is_write_rejected_by_fencing(&report), "{report:?}");
    }
}

#[test]
fn frozen_parent_counts_neither_as_series_nor_against_the_exemplar_limit() {
    let mut shards = Shards::new();
    shards.store.set_max_exemplars(10);
    let parent = shards.replicas.get_mut(&ShardId(1)).unwrap();
    let mut batch = build_shard_write_batch(&[(0, vec![(START, 1)])], None);
    batch.exemplars = Vec::from_iter((0..9).map(|number| {
        let (labels, timestamp) = (series_labels(1), START + number);
        (
            0,
            model::Exemplar {
                labels,
                value: 1.0,
                timestamp,
            },
        )
    }));
    parent.write_batch(batch);
    shards.freeze(ShardId(1));
    assert!(shards.build(ShardId(1)).unwrap());

    let children = [2, 3].map(|id| Node::with_store(&shards.kv, &shards.store, id));
    let count_exemplars = |child: &Node| {
        let exemplars = &child.shard.state.read().head.exemplars;
        exemplars
            .visible_exemplars_in_range(0, TimeRange::ALL)
            .count()
    };
    assert_eq!(children.iter().map(count_exemplars).sum::<usize>(), 9);
    assert_eq!(children[0].shard.metrics.series.get(), 1);
}

#[test]
fn salvage_finds_nothing_wrong_with_a_prepared_split() {
    let (shards, _) = shard_with_history();
    shards.prepare(ShardId(1), u64::MAX);
    let report = salvage_key_value_store(&*shards.kv, false).unwrap();
    assert!(report.corrupt.is_empty(), "{report:?}");
}
