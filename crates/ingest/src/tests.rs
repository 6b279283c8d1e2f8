//! Tests of the write router against in-memory mock shards that record their input and fail on
//! demand.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use model::labels::push_label_pair;
use model::seam::fake::ManualClock;
use model::seam::{
    BatchSeries, BoxFuture, Counts, RejectReason, SampleSink, ScrapeMark, ShardBatch, ShardReport,
    ShardSeries, ShardWriteError, ShardWriter, WriteBatch, WriteReport,
};
use model::{
    Code, Epoch, Exemplar, Failure, Histogram, Labels, MetricMetadata, Sample, SeriesRef, ShardId,
    TenantId,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use proptest::prelude::*;
use topology::{ShardMap, metric_metadata_placement_key, placement_key};

use super::*;

mod relabeling;
mod retries;
mod scrape_plan;

const NOW: i64 = 1_700_000_000_000;

/// A fault that a mock shard injects into its next write.
#[derive(Clone, Debug)]
enum Fault {
    UnknownRefs,
    WrongOwner,
    Failed(Failure),
    /// The mock shard stores the batch but reports a failure.
    StoredButFailed,
    Hang,
    /// The mock shard commits nothing, and rejects all samples with the given reason.
    Rejects(RejectReason),
}

#[derive(Default)]
struct MockShard {
    incarnation: u64,
    refs: HashMap<Labels, SeriesRef>,
    by_ref: HashMap<SeriesRef, Labels>,
    stored: BTreeMap<(Labels, i64), u64>,
    faults: VecDeque<Fault>,
    writes: Vec<Arc<ShardBatch>>,
}

impl MockShard {
    /// Simulates a restart of the shard's leader, which invalidates all series refs.
    fn restart_leader(&mut self) {
        self.incarnation += 1;
        self.refs.clear();
        self.by_ref.clear();
    }

    fn resolve_series_labels(&self, series: &ShardSeries) -> Option<Labels> {
        match series {
            ShardSeries::New { labels, .. } => Some(labels.clone()),
            ShardSeries::Known(reference) => self.by_ref.get(reference).cloned(),
        }
    }

    fn store_write_batch(
        &mut self,
        batch: &ShardBatch,
        epoch: Epoch,
    ) -> Result<ShardReport, ShardWriteError> {
        if batch.epoch < epoch {
            return Err(ShardWriteError::WrongOwner { epoch });
        }
        let known: Vec<&ShardSeries> = batch
            .series
            .iter()
            .filter(|series| matches!(series, ShardSeries::Known(_)))
            .collect();
        if !known.is_empty() && batch.incarnation != self.incarnation {
            return Err(ShardWriteError::UnknownRefs);
        }

        let mut labels_hash = 0;
        for series in known {
            match self.resolve_series_labels(series) {
                Some(labels) => labels_hash ^= labels.hash128(),
                None => return Err(ShardWriteError::UnknownRefs),
            }
        }
        assert_eq!(
            labels_hash, batch.known_series_checksum,
            "the router's refs do not match their labels"
        );
        assert_eq!(batch.series.len(), batch.ends.len());

        let mut report = ShardReport {
            incarnation: self.incarnation,
            ..ShardReport::default()
        };
        let mut first = 0;
        for (index, series) in batch.series.iter().enumerate() {
            let labels = self.resolve_series_labels(series).unwrap();
            let next = SeriesRef(self.refs.len() as u64 + 1 + 1_000 * self.incarnation);
            let series_ref = *self.refs.entry(labels.clone()).or_insert(next);
            self.by_ref.insert(series_ref, labels.clone());
            report.refs.push(Some(series_ref));

            let end = batch.ends[index].0 as usize;
            for sample in &batch.samples[first..end] {
                let reason = if sample.timestamp < batch.min_timestamp {
                    Some(RejectReason::TooOld)
                } else if sample.timestamp > batch.max_timestamp {
                    Some(RejectReason::TooFarAhead)
                } else {
                    let bits = sample.value.to_bits();
                    let stored = *self
                        .stored
                        .entry((labels.clone(), sample.timestamp))
                        .or_insert(bits);
                    (stored != bits).then_some(RejectReason::DuplicateTimestamp)
                };
                match reason {
                    None => report.written.samples += 1,
                    Some(reason) => {
                        report
                            .rejections
                            .push((index as u32, sample.timestamp, reason));
                        *report.rejected.entry(reason).or_default() += 1;
                    }
                }
            }
            first = end;
        }

        report.written.histograms = batch.histograms.len() as u64;
        report.written.exemplars = batch.exemplars.len() as u64;
        Ok(report)
    }
}

/// The mock shards of a cluster.
struct MockShards {
    shards: Mutex<BTreeMap<ShardId, MockShard>>,
    /// The shard map that the mock shards use. The router's shard map may lag behind it.
    map: Mutex<ShardMap>,
    /// The router's shard map, updated when a shard responds with `WrongOwner`.
    routers_map: Arc<ArcSwap<ShardMap>>,
    publish_on_wrong_owner: bool,
}

impl ShardWriter for MockShards {
    fn write(
        &self,
        id: ShardId,
        batch: Arc<ShardBatch>,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            let fault = {
                let mut shards = self.shards.lock();
                let shard = shards.entry(id).or_default();
                shard.writes.push(Arc::clone(&batch));
                shard.faults.pop_front()
            };
            let (map, epoch) = {
                let map = self.map.lock();
                (Arc::new(map.clone()), map.epoch())
            };

            let write = || {
                self.shards
                    .lock()
                    .entry(id)
                    .or_default()
                    .store_write_batch(&batch, epoch)
            };
            match fault {
                Some(Fault::UnknownRefs) => Err(ShardWriteError::UnknownRefs),
                Some(Fault::WrongOwner) => Err(ShardWriteError::WrongOwner { epoch }),
                Some(Fault::Failed(failure)) => Err(ShardWriteError::Failed(failure)),
                Some(Fault::StoredButFailed) => {
                    write()?;
                    Err(ShardWriteError::Failed(Failure::unavailable(
                        "lost its leader",
                        Duration::from_millis(200),
                    )))
                }
                Some(Fault::Rejects(reason)) => {
                    let rejected = [(reason, batch.samples.len() as u64)].into();
                    Ok(ShardReport {
                        rejected,
                        ..ShardReport::default()
                    })
                }
                Some(Fault::Hang) => std::future::pending().await,
                None => {
                    let result = write();
                    if matches!(result, Err(ShardWriteError::WrongOwner { .. }))
                        && self.publish_on_wrong_owner
                    {
                        self.routers_map.store(map);
                    }
                    result
                }
            }
        })
    }
}

struct Fixture {
    shards: Arc<MockShards>,
    ingest: Ingest,
}

impl Fixture {
    fn new(limits: Limits) -> Self {
        Self::with_shard_map(ShardMap::new_with_equal_key_ranges(4), limits, true)
    }

    fn with_shard_map(map: ShardMap, limits: Limits, publish_on_wrong_owner: bool) -> Self {
        let routers_map = Arc::new(ArcSwap::from_pointee(map.clone()));
        let shards = Arc::new(MockShards {
            shards: Mutex::default(),
            map: Mutex::new(map),
            routers_map: Arc::clone(&routers_map),
            publish_on_wrong_owner,
        });
        let writer: Arc<dyn ShardWriter> = Arc::clone(&shards) as _;
        let clock = Arc::new(ManualClock::new(NOW));
        let ingest = Ingest::new(writer, routers_map, limits, clock, &mut Registry::default());
        Self { shards, ingest }
    }

    fn inject_faults(&self, shard: u32, faults: impl IntoIterator<Item = Fault>) {
        self.shards
            .shards
            .lock()
            .entry(ShardId(shard))
            .or_default()
            .faults
            .extend(faults);
    }

    /// Removes and returns the write batches that the mock shards received, each as (shard, new
    /// series, series sent by ref, samples, whether it marks the end of a scrape).
    fn take_received_batches(&self) -> Vec<(u32, usize, usize, usize, bool)> {
        let mut shards = self.shards.shards.lock();
        let mut out = Vec::new();
        for (id, shard) in shards.iter_mut() {
            for batch in shard.writes.drain(..) {
                let new = batch
                    .series
                    .iter()
                    .filter(|s| matches!(s, ShardSeries::New { .. }))
                    .count();
                let known = batch.series.len() - new;
                out.push((
                    id.0,
                    new,
                    known,
                    batch.samples.len(),
                    batch.scrape.is_some(),
                ));
            }
        }
        out
    }

    fn stored_samples(&self) -> BTreeMap<(Labels, i64), u64> {
        let shards = self.shards.shards.lock();
        let mut samples = BTreeMap::new();
        for shard in shards.values() {
            for (key, bits) in &shard.stored {
                assert!(
                    samples.insert(key.clone(), *bits).is_none(),
                    "stored in two shards: {key:?}"
                );
            }
        }
        samples
    }

    async fn write_batch(&self, batch: WriteBatch) -> Result<WriteReport, Failure> {
        self.ingest.write(batch).await
    }
}

/// Returns the labels of a series with the given metric name and instance.
fn labels_with_name_and_instance(name: &str, instance: &str) -> Labels {
    Labels::from_pairs([("__name__", name), ("instance", instance), ("job", "j")]).unwrap()
}

fn shard_for_series(map: &ShardMap, labels: &Labels) -> u32 {
    map.shard_for_key(placement_key(&TenantId::anonymous(), labels))
        .0
}

fn build_write_batch(series: &[(Labels, &[(i64, f64)])]) -> WriteBatch {
    let mut batch = WriteBatch::new(TenantId::anonymous());
    for (labels, samples) in series {
        let sample = |(timestamp, value): &(i64, f64)| Sample {
            timestamp: *timestamp,
            value: *value,
        };
        batch.push(labels, samples.iter().map(sample), []);
    }
    batch
}

/// Returns a batch with one `up` sample at `timestamp` for each of `n` targets.
fn batch_of_up_samples(n: usize, timestamp: i64) -> WriteBatch {
    let series: Vec<Labels> = (0..n)
        .map(|i| labels_with_name_and_instance("up", &format!("host-{i}:80")))
        .collect();
    let sample = [(timestamp, 1.0)];
    build_write_batch(
        &series
            .iter()
            .map(|labels| (labels.clone(), &sample[..]))
            .collect::<Vec<_>>(),
    )
}

#[tokio::test(start_paused = true)]
async fn labels_are_sent_to_a_shard_once_and_series_refs_afterwards() {
    let fixture = Fixture::new(Limits::default());
    let report = fixture
        .write_batch(batch_of_up_samples(40, NOW))
        .await
        .unwrap();
    assert_eq!(report.written.samples, 40);
    assert!(report.has_no_rejections());
    let first = fixture.take_received_batches();
    assert_eq!(first.iter().map(|w| w.1).sum::<usize>(), 40);
    assert_eq!(first.len(), 4, "one part per shard: {first:?}");

    fixture
        .write_batch(batch_of_up_samples(40, NOW + 1))
        .await
        .unwrap();
    let second = fixture.take_received_batches();
    assert_eq!(
        (
            second.iter().map(|w| w.1).sum::<usize>(),
            second.iter().map(|w| w.2).sum::<usize>()
        ),
        (0, 40)
    );
    assert_eq!(fixture.stored_samples().len(), 80);
    assert_eq!(
        fixture.ingest.metrics.series_cache_lookup_count("found"),
        40
    );

    fixture
        .write_batch(batch_of_up_samples(40, NOW + 2))
        .await
        .unwrap();
    assert_eq!(
        fixture
            .ingest
            .metrics
            .series_cache_lookup_count("predicted"),
        39
    );
}

#[tokio::test(start_paused = true)]
async fn labels_are_resent_after_a_leader_restart() {
    let fixture = Fixture::new(Limits::default());
    fixture
        .write_batch(batch_of_up_samples(40, NOW))
        .await
        .unwrap();
    fixture
        .shards
        .shards
        .lock()
        .get_mut(&ShardId(2))
        .unwrap()
        .restart_leader();
    fixture.take_received_batches();

    let report = fixture
        .write_batch(batch_of_up_samples(40, NOW + 1))
        .await
        .unwrap();
    assert_eq!(report.written.samples, 40);
    let writes = fixture.take_received_batches();
    let shard_2_writes: Vec<_> = writes.iter().filter(|w| w.0 == 2).collect();
    assert_eq!(
        (
            shard_2_writes.len(),
            shard_2_writes[0].1,
            shard_2_writes[1].2
        ),
        (2, 0, 0),
        "first by refs, then by labels"
    );
    assert_eq!(writes.len(), 5, "only that part was resent");

    fixture
        .write_batch(batch_of_up_samples(40, NOW + 2))
        .await
        .unwrap();
    assert_eq!(
        fixture
            .take_received_batches()
            .iter()
            .map(|w| w.1)
            .sum::<usize>(),
        0,
        "the new refs were cached"
    );
    assert_eq!(fixture.stored_samples().len(), 120);
}

#[tokio::test(start_paused = true)]
async fn shard_reporting_unknown_series_refs_when_none_were_sent_is_an_internal_error() {
    let fixture = Fixture::new(Limits::default());
    for shard in 1..=4 {
        fixture.inject_faults(shard, [Fault::UnknownRefs]);
    }
    let failure = fixture
        .write_batch(batch_of_up_samples(1, NOW))
        .await
        .unwrap_err();
    assert_eq!(failure.code, Code::Internal);
}

#[tokio::test(start_paused = true)]
async fn only_the_write_to_the_failed_shard_is_retried() {
    let fixture = Fixture::new(Limits::default());
    let unavailable = Failure::unavailable("no leader", Duration::from_millis(500));
    fixture.inject_faults(
        3,
        [
            Fault::Failed(unavailable.clone()),
            Fault::StoredButFailed,
            Fault::Failed(unavailable),
        ],
    );
    let report = fixture
        .write_batch(batch_of_up_samples(40, NOW))
        .await
        .unwrap();
    assert_eq!(report.written.samples, 40);
    let count = |shard: u32, writes: &[(u32, usize, usize, usize, bool)]| {
        writes.iter().filter(|w| w.0 == shard).count()
    };
    let writes = fixture.take_received_batches();
    assert_eq!((count(3, &writes), writes.len()), (4, 7));
    assert_eq!(fixture.stored_samples().len(), 40);
}

#[tokio::test(start_paused = true)]
async fn write_fails_after_its_timeout_if_a_shard_does_not_commit() {
    let limits = Limits {
        write_timeout: Duration::from_secs(2),
        ..Limits::default()
    };
    let fixture = Fixture::new(limits);
    let retryable = Failure::unavailable("no leader", Duration::from_millis(500));
    fixture.inject_faults(3, std::iter::repeat_n(Fault::Failed(retryable), 1_000));
    let start = tokio::time::Instant::now();
    let failure = fixture
        .write_batch(batch_of_up_samples(40, NOW))
        .await
        .unwrap_err();
    assert_eq!(
        failure.message,
        "shard 3 has not committed within the write timeout of 2 s: no leader"
    );
    assert_eq!(
        (failure.code, failure.retry_after),
        (Code::Unavailable, Some(Duration::from_secs(1)))
    );
    assert!(start.elapsed() <= limits.write_timeout);

    let fixture = Fixture::new(limits);
    fixture.inject_faults(1, [Fault::Hang]);
    let failure = fixture
        .write_batch(batch_of_up_samples(40, NOW))
        .await
        .unwrap_err();
    assert_eq!(
        failure.message,
        "shard 1 has not committed within the write timeout of 2 s: it has not responded"
    );

    // The timeout error includes the last error that the shard returned before it stopped
    // responding.
    let fixture = Fixture::new(limits);
    let retryable =
        Failure::unavailable("its node refuses connections", Duration::from_millis(500));
    fixture.inject_faults(1, [Fault::Failed(retryable), Fault::Hang]);
    let failure = fixture
        .write_batch(batch_of_up_samples(40, NOW))
        .await
        .unwrap_err();
    assert!(
        failure
            .message
            .ends_with(" s: its node refuses connections"),
        "{failure}"
    );
}

#[tokio::test(start_paused = true)]
async fn shard_write_errors_are_returned_immediately_if_not_retryable_or_retry_delay_is_long() {
    for failure in [
        Failure::unavailable("the disk is full", Duration::from_secs(10)),
        Failure::new(Code::Corrupt, "the log is damaged"),
    ] {
        let fixture = Fixture::new(Limits::default());
        fixture.inject_faults(2, [Fault::Failed(failure.clone())]);
        let start = tokio::time::Instant::now();
        assert_eq!(
            fixture
                .write_batch(batch_of_up_samples(40, NOW))
                .await
                .unwrap_err(),
            failure
        );
        assert!(start.elapsed() < Duration::from_millis(1));
    }
}

#[tokio::test(start_paused = true)]
async fn shard_write_fails_when_the_retry_buffer_is_full() {
    let limits = Limits {
        retry_bytes: 100,
        ..Limits::default()
    };
    let fixture = Fixture::new(limits);
    fixture.inject_faults(3, [Fault::StoredButFailed]);
    let failure = fixture
        .write_batch(batch_of_up_samples(40, NOW))
        .await
        .unwrap_err();
    assert_eq!(
        failure.message,
        "shard 3: lost its leader; the retry buffer of 100 bytes is full"
    );
    assert_eq!(fixture.ingest.retry_memory.reserved_bytes(), 0);
}

/// Returns a map of four shards after shard 2 has been split into 5 and 6.
fn shard_map_after_split() -> ShardMap {
    let split = ShardMap::new_with_equal_key_ranges(4).split(ShardId(2));
    split.unwrap().0
}

#[tokio::test(start_paused = true)]
async fn write_is_rerouted_by_newer_shard_map() {
    let fixture = Fixture::new(Limits::default());
    let write = |time| fixture.write_batch(batch_of_up_samples(80, time));
    write(NOW - 1).await.unwrap();

    *fixture.shards.map.lock() = shard_map_after_split();
    assert_eq!(write(NOW).await.unwrap().written.samples, 80);
    assert_eq!(fixture.ingest.map.load().epoch(), Epoch(2));

    let shards = fixture.shards.shards.lock();
    assert!(shards.contains_key(&ShardId(5)) && shards.contains_key(&ShardId(6)));
    for i in 0..80 {
        let labels = labels_with_name_and_instance("up", &format!("host-{i}:80"));
        let shard = &shards[&ShardId(shard_for_series(&shard_map_after_split(), &labels))];
        assert!(shard.stored.contains_key(&(labels, NOW)));
    }
}

#[tokio::test(start_paused = true)]
async fn both_children_of_a_split_shard_learn_that_a_target_has_lost_its_series() {
    let map = ShardMap::new_with_equal_key_ranges(4);
    let mut hosts = (0..).map(|host| labels_with_name_and_instance("up", &host.to_string()));
    let labels = hosts.find(|it| shard_for_series(&map, it) == 2).unwrap();
    let scrape = |timestamp, series: &[(Labels, &[(i64, f64)])]| WriteBatch {
        scrape: Some(ScrapeMark {
            target: 7,
            timestamp,
        }),
        ..build_write_batch(series)
    };

    for router_knows_split in [false, true] {
        let fixture = Fixture::new(Limits::default());
        let first = scrape(NOW - 1, &[(labels.clone(), &[(NOW - 1, 1.0)])]);
        fixture.write_batch(first).await.unwrap();
        *fixture.shards.map.lock() = shard_map_after_split();
        if router_knows_split {
            (fixture.shards.routers_map).store(Arc::new(shard_map_after_split()));
        }
        fixture.write_batch(scrape(NOW, &[])).await.unwrap();

        let shards = fixture.shards.shards.lock();
        for child in [5, 6] {
            let marks = shards[&ShardId(child)].writes.iter().map(|it| it.scrape);
            assert_eq!(Vec::from_iter(marks), [scrape(NOW, &[]).scrape]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_newer_shard_map() {
    let fixture = Fixture::with_shard_map(
        ShardMap::new_with_equal_key_ranges(4),
        Limits::default(),
        false,
    );
    *fixture.shards.map.lock() = shard_map_after_split();
    let publish = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        fixture
            .shards
            .routers_map
            .store(Arc::new(shard_map_after_split()));
    };
    let (report, ()) = tokio::join!(fixture.write_batch(batch_of_up_samples(40, NOW)), publish);
    assert_eq!(report.unwrap().written.samples, 40);

    let fixture = Fixture::with_shard_map(
        ShardMap::new_with_equal_key_ranges(4),
        Limits::default(),
        false,
    );
    *fixture.shards.map.lock() = shard_map_after_split();
    let failure = fixture
        .write_batch(batch_of_up_samples(1, NOW))
        .await
        .unwrap_err();
    assert!(
        failure
            .message
            .ends_with("its shard map has epoch 2, this node's has 1"),
        "{failure}"
    );
}

fn set_max_label_names(fixture: &Fixture, max_label_names: u64) {
    let defaults = model::TenantLimits {
        max_label_names,
        ..Default::default()
    };
    fixture.ingest.set_tenant_limits(&Arc::new(LimitTable {
        defaults,
        ..Default::default()
    }));
}

#[tokio::test(start_paused = true)]
async fn invalid_series_in_a_write_batch_do_not_affect_valid_ones() {
    let limits = Limits {
        retention: Duration::from_secs(3_600),
        ..Limits::default()
    };
    let fixture = Fixture::new(limits);
    set_max_label_names(&fixture, 3);
    let good = labels_with_name_and_instance("up", "a:80");
    let over_limit =
        Labels::from_pairs([("__name__", "m"), ("a", "1"), ("b", "2"), ("c", "3")]).unwrap();
    let nameless = Labels::from_pairs([("a", "1")]).unwrap();
    fixture
        .write_batch(build_write_batch(&[(good.clone(), &[(NOW, 1.0)])]))
        .await
        .unwrap();

    let mut request = build_write_batch(&[
        (
            good.clone(),
            &[
                (NOW, 2.0),
                (NOW - 4_000_000, 1.0),
                (NOW + 601_000, 1.0),
                (NOW + 1, 1.0),
            ],
        ),
        (over_limit, &[(NOW, 1.0), (NOW + 1, 1.0)]),
        (nameless, &[(NOW, 1.0)]),
        (good.clone(), &[]),
    ]);
    let start = request.buffer.len() as u32;
    push_label_pair(&mut request.buffer, "b", "1");
    push_label_pair(&mut request.buffer, "a", "1");
    request.series.push(BatchSeries {
        labels: start..request.buffer.len() as u32,
        samples: 0..1,
        ..Default::default()
    });

    let report = fixture.write_batch(request).await.unwrap();
    assert_eq!(
        report.written,
        Counts {
            samples: 1,
            ..Counts::default()
        }
    );
    let rejected: Vec<_> = report
        .rejected
        .iter()
        .map(|(reason, n)| (reason.as_str(), *n))
        .collect();
    assert_eq!(
        rejected,
        [
            ("invalid_labels", 2),
            ("label_limit", 2),
            ("too_old", 1),
            ("too_far_in_future", 1),
            ("duplicate_timestamp", 1)
        ]
    );

    assert_eq!(
        report.first_reasons,
        [
            r#"series m{a="1", b="2", c="3"} has 4 labels, the limit is 3 (max_label_names)"#,
            r#"series {a="1"} has no metric name"#,
            r#"series without a metric name: labels are not sorted at label name "a""#,
            r#"sample at 1700000000000 of up{instance="a:80", job="j"} has a different value than the one stored at that time"#,
            r#"sample at 1699996000000 of up{instance="a:80", job="j"} is older than the retention floor 1699996400000 (2023-11-14T21:13:20Z), which follows from the cluster's settings "retention" and "retention-size""#,
        ]
    );
    assert_eq!(fixture.stored_samples().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn tenant_specific_replica_label_is_removed_before_the_label_limit_check() {
    let fixture = Fixture::new(Limits::default());
    fixture.ingest.set_ha_config(&HaConfig {
        enabled: true,
        ..HaConfig::default()
    });
    let sent = labels_with_name_and_instance("m", "a:80").with_label("twin", "0");
    let write = async |ha_replica_label: Option<&str>| {
        let ha_replica_label = ha_replica_label.map(str::to_owned);
        let max_label_names = sent.len() as u64 - 1;
        let defaults = model::TenantLimits {
            max_label_names,
            ha_replica_label,
            ..Default::default()
        };
        fixture.ingest.set_tenant_limits(&Arc::new(LimitTable {
            defaults,
            ..Default::default()
        }));
        let request = WriteBatch {
            is_remote_write: true,
            ..build_write_batch(&[(sent.clone(), &[(NOW, 1.0)])])
        };
        fixture
            .write_batch(request)
            .await
            .unwrap()
            .has_no_rejections()
    };

    assert!(write(Some("twin")).await);
    assert_eq!(
        Vec::from_iter(fixture.stored_samples().into_keys()),
        [(labels_with_name_and_instance("m", "a:80"), NOW)]
    );
    assert!(!write(None).await);
}

#[tokio::test(start_paused = true)]
async fn changed_label_limits_apply_to_series_in_the_ingest_cache() {
    let fixture = Fixture::new(Limits::default());
    let sample_at = |timestamp| {
        build_write_batch(&[(
            labels_with_name_and_instance("m", "a:80"),
            &[(timestamp, 1.0)],
        )])
    };
    fixture.write_batch(sample_at(NOW)).await.unwrap();
    set_max_label_names(&fixture, 2);
    let report = fixture.write_batch(sample_at(NOW + 1)).await.unwrap();
    assert_eq!(report.rejected.get(&RejectReason::LabelLimit), Some(&1));
}

#[tokio::test(start_paused = true)]
async fn valid_histograms_and_exemplars_are_written_and_invalid_ones_rejected() {
    let fixture = Fixture::new(Limits::default());
    let mut request = build_write_batch(&[(labels_with_name_and_instance("h", "a:80"), &[])]);
    let good = Histogram {
        integer: true,
        ..Histogram::default()
    };
    let bad = Histogram {
        schema: 60,
        ..Histogram::default()
    };
    request.histograms = vec![(NOW, Arc::new(good)), (NOW + 1, Arc::new(bad))];

    let exemplar = |text: &str| Exemplar {
        labels: Labels::from_pairs([("trace_id", text)]).unwrap(),
        value: 1.0,
        timestamp: NOW,
    };
    request.exemplars = vec![exemplar("x"), exemplar(&"x".repeat(121))];
    request.series[0].histograms = 0..2;
    request.series[0].exemplars = 0..2;

    let report = fixture.write_batch(request).await.unwrap();
    assert_eq!(
        report.written,
        Counts {
            samples: 0,
            histograms: 1,
            exemplars: 1
        }
    );
    assert_eq!(
        report.first_reasons,
        [
            r#"histogram at 1700000000001 of h{instance="a:80", job="j"} has an unknown schema"#,
            r#"exemplar of h{instance="a:80", job="j"} has labels of more than 128 characters"#,
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn histogram_over_the_bucket_limit_is_reduced_or_rejected() {
    let fixture = Fixture::new(Limits::default());
    let mut limits = LimitTable::default();
    limits.defaults.max_native_histogram_buckets = 2;
    fixture.ingest.set_tenant_limits(&Arc::new(limits));

    let exponential = Histogram {
        schema: 3,
        positive_spans: vec![model::histogram::Span {
            offset: 1,
            length: 4,
        }],
        positive_buckets: vec![1.0; 4],
        ..Histogram::default()
    };
    let custom = Histogram {
        schema: model::histogram::CUSTOM_BUCKETS_SCHEMA,
        custom_values: Some([1.0, 2.0, 3.0, 4.0].into()),
        ..exponential.clone()
    };
    let mut request = build_write_batch(&[(labels_with_name_and_instance("h", "a:80"), &[])]);
    request.histograms = vec![(NOW, Arc::new(exponential)), (NOW + 1, Arc::new(custom))];
    request.series[0].histograms = 0..2;

    let report = fixture.write_batch(request).await.unwrap();
    let rejected = (0, NOW + 1, RejectReason::InvalidHistogram);
    assert_eq!(report.rejections, [rejected]);
    assert!(report.first_reasons[0].contains("max_native_histogram_buckets"));
    let shards = fixture.shards.shards.lock();
    let batches = shards.values().flat_map(|shard| &shard.writes);
    let stored = Vec::from_iter(batches.flat_map(|batch| &batch.histograms));
    assert_eq!(stored.len(), 1);
    assert_eq!(stored[0].1.positive_buckets, [2.0, 2.0]);
}

#[tokio::test(start_paused = true)]
async fn end_of_scrape_markers_go_to_every_shard_that_may_have_series_of_the_target() {
    let fixture = Fixture::new(Limits::default());
    let scrape = |series: &[&str], timestamp: i64| {
        let labels: Vec<Labels> = series
            .iter()
            .map(|instance| labels_with_name_and_instance("up", instance))
            .collect();
        let samples = [(timestamp, 1.0)];
        let mut request = build_write_batch(
            &labels
                .iter()
                .map(|labels| (labels.clone(), &samples[..]))
                .collect::<Vec<_>>(),
        );
        request.scrape = Some(ScrapeMark {
            target: 7,
            timestamp,
        });
        request
    };

    let take_marked_shards = |fixture: &Fixture| {
        let mut shards: Vec<u32> = fixture
            .take_received_batches()
            .iter()
            .filter(|w| w.4)
            .map(|w| w.0)
            .collect();
        shards.dedup();
        shards
    };

    let map = ShardMap::new_with_equal_key_ranges(4);
    let host_on_shard = |wanted: u32| {
        let mut hosts = (0..).map(|index| format!("h{index}"));
        hosts
            .find(|host| {
                shard_for_series(&map, &labels_with_name_and_instance("up", host)) == wanted
            })
            .unwrap()
    };
    let host_on_shard_2 = host_on_shard(2);
    let host_on_shard_3 = host_on_shard(3);

    fixture
        .write_batch(scrape(&[&host_on_shard_2], NOW))
        .await
        .unwrap();
    assert_eq!(
        take_marked_shards(&fixture),
        [1, 2, 3, 4],
        "the target is not tracked yet"
    );
    fixture
        .write_batch(scrape(&[&host_on_shard_2, &host_on_shard_3], NOW + 1))
        .await
        .unwrap();
    assert_eq!(take_marked_shards(&fixture), [2, 3]);
    fixture
        .write_batch(scrape(&[&host_on_shard_2], NOW + 2))
        .await
        .unwrap();
    assert_eq!(
        take_marked_shards(&fixture),
        [2, 3],
        "shard 3 must be notified that its series are gone"
    );

    fixture.inject_faults(3, [Fault::Failed(Failure::internal("no"))]);
    fixture
        .write_batch(scrape(&[&host_on_shard_2, &host_on_shard_3], NOW + 3))
        .await
        .unwrap_err();
    take_marked_shards(&fixture);
    fixture.write_batch(scrape(&[], NOW + 4)).await.unwrap();
    assert_eq!(
        take_marked_shards(&fixture),
        [2, 3],
        "shards touched by a failed write get the mark too"
    );
    fixture.write_batch(scrape(&[], NOW + 5)).await.unwrap();
    assert_eq!(
        take_marked_shards(&fixture),
        [2, 3],
        "the shards may have ignored the first end marker as outdated"
    );
}

#[tokio::test(start_paused = true)]
async fn staleness_tracking_exemption_is_kept_per_series() {
    let fixture = Fixture::with_shard_map(
        ShardMap::new_with_equal_key_ranges(1),
        Limits::default(),
        true,
    );
    let mut request = batch_of_up_samples(3, NOW);
    request.series[1].untracked = true;
    fixture.write_batch(request).await.unwrap();
    let shards = fixture.shards.shards.lock();
    assert_eq!(
        shards[&ShardId(1)].writes[0].untracked,
        [false, true, false]
    );
}

#[tokio::test(start_paused = true)]
async fn metric_metadata_is_routed_to_a_shard_by_its_family_name() {
    let fixture = Fixture::new(Limits::default());
    let mut request = build_write_batch(&[]);
    let families = ["up", "x_total", "y", "z", "q", ""];
    request.metadata = families
        .iter()
        .map(|family| MetricMetadata {
            family: (*family).into(),
            ..Default::default()
        })
        .collect();
    fixture.write_batch(request).await.unwrap();

    let shards = fixture.shards.shards.lock();
    for (id, shard) in shards.iter() {
        for entry in shard.writes.iter().flat_map(|batch| &batch.metadata) {
            let key = metric_metadata_placement_key(&TenantId::anonymous(), &entry.family);
            assert_eq!(
                ShardMap::new_with_equal_key_ranges(4).shard_for_key(key),
                *id,
                "{}",
                entry.family
            );
        }
    }
    assert_eq!(
        shards
            .values()
            .flat_map(|s| &s.writes)
            .map(|b| b.metadata.len())
            .sum::<usize>(),
        5
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_writers_lose_no_samples() {
    let fixture = Fixture::new(Limits {
        cache_bytes: 0,
        ..Limits::default()
    });
    let writing = (0..16).map(|writer: i64| {
        let fixture = &fixture;
        async move {
            for round in 0..10 {
                let report = fixture
                    .write_batch(batch_of_up_samples(200, NOW + writer * 100 + round))
                    .await
                    .unwrap();
                assert_eq!(report.written.samples, 200);
                if round == writer % 10 {
                    let id = ShardId(1 + (writer % 4) as u32);
                    fixture
                        .shards
                        .shards
                        .lock()
                        .get_mut(&id)
                        .unwrap()
                        .restart_leader();
                }
            }
        }
    });
    futures::future::join_all(writing).await;
    assert_eq!(fixture.stored_samples().len(), 16 * 10 * 200);
}

fn arbitrary_shard_write_fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        Just(Fault::UnknownRefs),
        Just(Fault::WrongOwner),
        Just(Fault::StoredButFailed),
        Just(Fault::Failed(Failure::unavailable(
            "no leader",
            Duration::from_millis(100)
        ))),
        Just(Fault::Failed(Failure::internal("a defect"))),
        Just(Fault::Hang),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Under any faults, acknowledged samples are stored once, in the right shard and with their
    /// values, and no sample is stored that was not sent.
    #[test]
    fn acknowledged_samples_are_stored_once(
        rounds in proptest::collection::vec(
            (
                proptest::collection::vec((0usize..12, 0i64..5, 0i64..3), 0..12),
                proptest::collection::vec((1u32..=6, arbitrary_shard_write_fault()), 0..4),
                proptest::collection::vec(1u32..=6, 0..2),
            ),
            1..8,
        ),
        grow_at in 0usize..10,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let limits = Limits { cache_bytes: 0, max_ahead: Duration::ZERO, ..Limits::default() };
            let fixture = Fixture::new(limits);
            let mut sent: HashMap<(Labels, i64), Vec<u64>> = HashMap::new();
            let mut acked: HashMap<(Labels, i64), u64> = HashMap::new();

            for (round, (samples, faults, restarts)) in rounds.iter().enumerate() {
                if round == grow_at {
                    *fixture.shards.map.lock() = shard_map_after_split();
                }
                for shard in restarts {
                    fixture.shards.shards.lock().entry(ShardId(*shard)).or_default().restart_leader();
                }
                for (shard, fault) in faults {
                    fixture.inject_faults(*shard, [fault.clone()]);
                }

                let series: Vec<(Labels, [(i64, f64); 1])> = samples
                    .iter()
                    .map(|(host, time, value)| {
                        // A child of a mock shard does not inherit its samples.
                        let timestamp = if round < grow_at { NOW - time * 1_000 } else { NOW + 1 + time };
                        (labels_with_name_and_instance("up", &format!("h{host}")), [(timestamp, *value as f64)])
                    })
                    .collect();
                for (labels, samples) in &series {
                    let values = sent.entry((labels.clone(), samples[0].0)).or_default();
                    values.push(samples[0].1.to_bits());
                }

                let request = build_write_batch(&series.iter().map(|(l, s)| (l.clone(), &s[..])).collect::<Vec<_>>());
                if let Ok(report) = fixture.write_batch(request).await {
                    let rejected: u64 = report.rejected.values().sum();
                    prop_assert_eq!(report.written.samples + rejected, series.len() as u64);
                    for (labels, samples) in &series {
                        let bits = samples[0].1.to_bits();
                        acked.entry((labels.clone(), samples[0].0)).or_insert(bits);
                    }
                }
            }

            // The stored samples are read directly from the mock shards, so faults that have not
            // fired yet do not interfere.
            let stored = fixture.stored_samples();
            for (key, bits) in &stored {
                prop_assert!(sent.get(key).is_some_and(|values| values.contains(bits)), "phantom {:?}", key);
            }
            for key in acked.keys() {
                prop_assert!(stored.contains_key(key), "lost {:?}", key);
            }
            Ok(())
        })?;
    }
}
