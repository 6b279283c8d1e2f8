//! End-to-end tests of remote write against scripted endpoints.

mod order;

use std::collections::{BTreeMap, VecDeque};

use formats::remote_write::{decode_v1, decode_v2};
use formats::{RequestLimits, snappy};
use model::relabel::{NameScheme, RelabelConfig, Rule};
use model::seam::fake::ManualClock;
use model::seam::{BoxFuture, SampleSink as _, ScrapeMark, WriteBatch};
use model::{Labels, LabelsBuilder, Sample, TenantId, is_stale};
use parking_lot::Mutex;

use super::*;

const NOW: i64 = 1_700_000_000_000;

/// A receiver that keeps what it took.
#[derive(Default)]
struct Receiver {
    /// Statuses of the next answers; then 204 follows, or without end what `always` says.
    answers: Mutex<VecDeque<u16>>,
    always: Mutex<Option<u16>>,
    /// By series, in the order of arrival.
    taken: Mutex<BTreeMap<String, Vec<(i64, f64)>>>,
    attempts: Mutex<Vec<u32>>,
    retry_after: String,
}

impl Transport for Receiver {
    fn send(&self, request: Request) -> BoxFuture<'_, Result<EndpointResponse, String>> {
        self.attempts.lock().push(request.attempt);
        let status = self.always.lock().or_else(|| self.answers.lock().pop_front()).unwrap_or(204);
        let mut written = [0; 3];
        if status == 204 {
            let (body, tenant) = (snappy::decompress(&request.body, 0).unwrap(), TenantId::anonymous());
            let batch = match request.version {
                Version::V1 => decode_v1(body, tenant).unwrap(),
                Version::V2 => decode_v2(&body, tenant, &RequestLimits::default(), false).unwrap().batch,
            };
            written[0] = batch.samples.len() as u64;
            let mut taken = self.taken.lock();
            for series in &batch.series {
                let labels = batch.labels(series, &mut LabelsBuilder::new()).unwrap();
                let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
                let into = taken.entry(format!("{labels:?}")).or_default();
                into.extend(samples.iter().map(|sample| (sample.timestamp, sample.value)));
            }
        }
        Box::pin(async move {
            match status {
                0 => Err("connection refused".into()),
                status => Ok(EndpointResponse {
                    status,
                    written: Some(written),
                    retry_after: self.retry_after.clone(),
                    ..EndpointResponse::default()
                }),
            }
        })
    }
}

impl Receiver {
    /// Waits until it has `count` samples.
    async fn wait(&self, count: usize) {
        for _ in 0..10_000 {
            if self.taken.lock().values().map(Vec::len).sum::<usize>() >= count {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("only {:?} after 1000 s", self.taken.lock());
    }

    /// The timestamps of series `name` without labels of its own.
    fn stamps(&self, name: &str) -> Vec<i64> {
        let taken = self.taken.lock();
        let found = taken.iter().find(|(labels, _)| labels.contains(&format!("{name:?}")));
        found
            .map_or(Vec::new(), |(_, samples)| samples.iter().map(|(timestamp, _)| timestamp - NOW).collect())
    }
}

fn settings(name: &str) -> Settings {
    Settings {
        name: name.into(),
        url: "http://receiver/".into(),
        capacity: 100,
        max_shards: 4,
        min_shards: 2,
        max_samples: 10,
        deadline: Duration::from_secs(1),
        metadata: None,
        ..Settings::default()
    }
}

struct World {
    dir: tempfile::TempDir,
    clock: Arc<ManualClock>,
    max_bytes: u64,
    peers: Option<Arc<dyn Peers>>,
    remote: Arc<RemoteWriter>,
    tap: Tap,
    registry: Registry,
}

impl World {
    fn new(max_bytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock = Arc::new(ManualClock::new(NOW));
        let (remote, tap, registry) = Self::open(&dir, &clock, max_bytes, None);
        Self { dir, clock, max_bytes, peers: None, remote, tap, registry }
    }

    fn open(
        dir: &tempfile::TempDir,
        clock: &Arc<ManualClock>,
        max_bytes: u64,
        peers: Option<Arc<dyn Peers>>,
    ) -> (Arc<RemoteWriter>, Tap, Registry) {
        let limits =
            Limits { dir: dir.path().join("queue"), max_bytes, max_age: 1 << 40, alone: peers.is_none() };
        let mut registry = Registry::default();
        let remote = RemoteWriter::new(limits, peers, Arc::clone(clock) as _, &mut registry);
        let tap = Tap::new(Arc::clone(&remote), None, TenantId::anonymous());
        (remote, tap, registry)
    }

    /// As after a crash or a stop: another process with the same folder.
    fn restart(&mut self) {
        (self.remote, self.tap, self.registry) =
            Self::open(&self.dir, &self.clock, self.max_bytes, self.peers.clone());
    }

    async fn apply(&self, all: &[(&Arc<Receiver>, Settings)]) {
        let to = |(receiver, settings): &(&Arc<Receiver>, Settings)| Destination {
            settings: settings.clone(),
            transport: Arc::clone(receiver) as _,
        };
        self.remote.apply(all.iter().map(to).collect()).await.unwrap();
    }

    /// Writes a sample of each series at `at`.
    async fn write(&self, names: &[&str], at: i64) {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        for name in names {
            let labels = Labels::from_pairs([("__name__", name)]).unwrap();
            batch.push(&labels, [Sample { timestamp: NOW + at, value: at as f64 }], []);
        }
        let report = self.tap.write(batch).await.unwrap();
        assert_eq!(report.written.samples, names.len() as u64);
    }

    #[track_caller]
    fn check_metric(&self, line: &str) {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        assert!(text.contains(line), "no {line} in\n{text}");
    }
}

const LOTS: u64 = 1 << 30;

#[tokio::test(start_paused = true)]
async fn each_receiver_gets_everything_in_order_under_its_own_rules() {
    let world = World::new(LOTS);
    let (one, two) = (Arc::new(Receiver::default()), Arc::new(Receiver::default()));
    let rule = RelabelConfig {
        source_labels: vec!["__name__".into()],
        regex: "b".into(),
        action: model::relabel::Action::Drop,
        ..RelabelConfig::default()
    };
    let other = Settings {
        version: Version::V2,
        external: Labels::from_pairs([("region", "north")]).unwrap(),
        relabel: vec![Rule::new(rule, NameScheme::Utf8).unwrap()],
        ..settings("two")
    };
    world.apply(&[(&one, settings("one")), (&two, other)]).await;
    for at in 0..25 {
        world.write(&["a", "b"], at).await;
    }
    one.wait(50).await;
    two.wait(25).await;
    let all: Vec<i64> = (0..25).collect();
    assert_eq!((one.stamps("a"), one.stamps("b")), (all.clone(), all.clone()));
    assert_eq!((two.stamps("a"), two.stamps("b")), (all, vec![]));
    assert!(two.taken.lock().keys().all(|labels| labels.contains(r#""region": "north""#)));
    world.check_metric(
        r#"prometheus_remote_storage_samples_total{remote_name="one",url="http://receiver/"} 50"#,
    );
    world.check_metric(r#"prometheus_remote_storage_samples_dropped_total{remote_name="two",url="http://receiver/",reason="dropped_series"} 25"#);
}

#[tokio::test(start_paused = true)]
async fn what_is_refused_for_now_is_sent_again_and_what_is_wrong_is_not() {
    let world = World::new(LOTS);
    let receiver = Arc::new(Receiver::default());
    receiver.answers.lock().extend([503, 0, 500, 204, 400, 429]);
    world.apply(&[(&receiver, Settings { min_shards: 1, ..settings("one") })]).await;
    for at in 0..40 {
        world.write(&["a"], at).await;
    }
    receiver.wait(20).await;
    assert_eq!(receiver.stamps("a"), (0..10).chain(30..40).collect::<Vec<_>>());
    assert_eq!(*receiver.attempts.lock(), [0, 1, 2, 3, 0, 0, 0]);
    let to = r#"{remote_name="one",url="http://receiver/"}"#;
    world.check_metric(&format!("prometheus_remote_storage_samples_retried_total{to} 30"));
    world.check_metric(&format!("prometheus_remote_storage_samples_failed_total{to} 20"));
}

#[tokio::test(start_paused = true)]
async fn a_restart_goes_on_with_what_was_not_answered() {
    let mut world = World::new(LOTS);
    let receiver = Arc::new(Receiver::default());
    world.apply(&[(&receiver, settings("one"))]).await;
    for at in 0..10 {
        world.write(&["a", "b", "c"], at).await;
    }
    receiver.wait(30).await;
    *receiver.always.lock() = Some(0);
    for at in 10..500 {
        world.write(&["a", "b", "c"], at).await;
    }
    world.remote.shutdown().await;
    world.restart();
    world.apply(&[(&receiver, settings("one"))]).await;
    world.write(&["a", "b", "c"], 500).await;
    *receiver.always.lock() = None;
    receiver.wait(3 * 501).await;
    for name in ["a", "b", "c"] {
        let mut stamps = receiver.stamps(name);
        stamps.dedup();
        assert_eq!(stamps, (0..501).collect::<Vec<_>>(), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_loses_the_oldest_and_says_how_many() {
    let world = World::new(30_000);
    let receiver = Arc::new(Receiver::default());
    *receiver.always.lock() = Some(503);
    world.apply(&[(&receiver, Settings { min_shards: 1, ..settings("one") })]).await;
    for at in 0..3000 {
        world.write(&["a"], at).await;
    }
    *receiver.always.lock() = None;
    world.write(&["last"], 0).await;
    while receiver.stamps("last").is_empty() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let stamps = receiver.stamps("a");
    assert!(
        stamps.is_sorted_by(|a, b| a < b) && stamps.len() > 100 && stamps.len() < 2900,
        "{}",
        stamps.len()
    );
    assert!(stamps.contains(&0) && stamps.contains(&2999), "what was in memory, and the youngest");
    let lost = 3000 - stamps.len();
    world.check_metric(&format!(
        r#"prometheus_remote_storage_samples_dropped_total{{remote_name="one",url="http://receiver/",reason="queue_limit"}} {lost}"#
    ));
}

#[tokio::test(start_paused = true)]
async fn what_a_target_has_no_more_ends_at_the_receiver() {
    let world = World::new(LOTS);
    let receiver = Arc::new(Receiver::default());
    world.apply(&[(&receiver, settings("one"))]).await;
    for (at, names) in [&["a", "b"][..], &["a"], &["a"], &[]].into_iter().enumerate() {
        let timestamp = NOW + at as i64;
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark { target: 1, timestamp });
        for name in names {
            batch.push(
                &Labels::from_pairs([("__name__", name)]).unwrap(),
                [Sample { timestamp, value: 1.0 }],
                [],
            );
        }
        world.tap.write(batch).await.unwrap();
    }
    receiver.wait(6).await;
    assert_eq!((receiver.stamps("a"), receiver.stamps("b")), (vec![0, 1, 2, 3], vec![0, 1]));
    let taken = receiver.taken.lock();
    assert!(taken.values().all(|samples| {
        samples.iter().rev().map(|(_, v)| is_stale(*v)).eq((0..samples.len()).map(|n| n == 0))
    }));
}

#[tokio::test(start_paused = true)]
async fn what_vanishes_while_nobody_looks_ends_after_the_restart() {
    let mut world = World::new(LOTS);
    let receiver = Arc::new(Receiver::default());
    world.apply(&[(&receiver, settings("one"))]).await;
    let scrape = async |world: &World, target: u64, names: &[&str], at: i64| {
        let timestamp = NOW + at;
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark { target, timestamp });
        for name in names {
            let labels = Labels::from_pairs([("__name__", name)]).unwrap();
            batch.push(&labels, [Sample { timestamp, value: 1.0 }], []);
        }
        world.tap.write(batch).await.unwrap();
    };
    for at in [0, 1000] {
        scrape(&world, 1, &["stays", "goes"], at).await;
        scrape(&world, 2, &["of_another"], at).await;
    }
    receiver.wait(6).await;
    world.remote.shutdown().await;
    world.restart();
    world.apply(&[(&receiver, settings("one"))]).await;
    scrape(&world, 1, &["stays"], 2000).await;
    receiver.wait(8).await;
    assert_eq!(
        (receiver.stamps("stays"), receiver.stamps("goes")),
        (vec![0, 1000, 2000], vec![0, 1000, 2000])
    );
    assert_eq!(receiver.stamps("of_another"), [0, 1000], "it may come yet");
    world.clock.advance(Duration::from_secs(3));
    receiver.wait(9).await;
    assert_eq!(receiver.stamps("of_another"), [0, 1000, 3000]);
    let taken = receiver.taken.lock();
    let ended = |name: &str| {
        let (_, samples) = taken.iter().find(|(labels, _)| labels.contains(name)).unwrap();
        samples.iter().map(|(_, value)| is_stale(*value)).collect::<Vec<_>>()
    };
    assert_eq!(ended("goes"), [false, false, true]);
    assert_eq!(ended("stays"), [false, false, false]);
    assert_eq!(ended("of_another"), [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn retry_after_lengthens_the_backoff_and_never_shortens_it() {
    // Attempts at 0, 8 and 24 s by the backoff alone, and at 0 and 30 s by the header.
    for (header, attempts) in [("1", 3), ("0", 3), ("30", 2)] {
        let world = World::new(LOTS);
        let receiver =
            Receiver { always: Some(503).into(), retry_after: header.into(), ..Receiver::default() };
        let receiver = Arc::new(receiver);
        let backoff = (Duration::from_secs(8), Duration::from_secs(60));
        world.apply(&[(&receiver, Settings { backoff, ..settings("one") })]).await;
        world.write(&["a"], 0).await;
        tokio::time::sleep(Duration::from_secs(40)).await;
        assert_eq!(receiver.attempts.lock().len(), attempts, "Retry-After: {header}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_flush_and_a_stop_do_not_wait_for_the_batch_deadline() {
    let world = World::new(LOTS);
    let receiver = Arc::new(Receiver { always: Some(503).into(), ..Receiver::default() });
    world.apply(&[(&receiver, Settings { deadline: Duration::from_secs(3600), ..settings("one") })]).await;
    world.write(&["a", "b"], 0).await;
    assert_eq!(world.remote.flush(Duration::from_secs(3)).await.unwrap(), [("one".to_owned(), 2)]);
    *receiver.always.lock() = None;
    assert_eq!(world.remote.flush(Duration::from_secs(10)).await.unwrap(), []);
    world.write(&["a"], 1).await;
    world.remote.shutdown().await;
    assert_eq!(receiver.stamps("a"), [0, 1]);
}
