//! End-to-end tests of remote write against scripted endpoints.

mod exemplars;
mod order;
mod rejections;

use std::collections::{BTreeMap, VecDeque};

use formats::remote_write::{decode_remote_write_v1, decode_remote_write_v2};
use formats::{RequestLimits, snappy};
use model::relabel::{NameScheme, RelabelConfig, Rule};
use model::seam::fake::ManualClock;
use model::seam::{BoxFuture, SampleSink as _, ScrapeMark, WriteBatch};
use model::{Histogram, Labels, LabelsBuilder, Sample, TenantId, is_stale};
use parking_lot::Mutex;

use super::*;

const NOW: i64 = 1_700_000_000_000;

/// A mock remote write endpoint that records the samples it accepts.
#[derive(Default)]
struct MockEndpoint {
    /// The HTTP statuses of the next responses; once they are used up, the status is 204.
    /// `forced_status`, if set, takes precedence.
    next_statuses: Mutex<VecDeque<u16>>,
    forced_status: Mutex<Option<u16>>,
    /// The accepted samples of each series, in order of arrival.
    accepted: Mutex<BTreeMap<String, Vec<(i64, f64)>>>,
    attempts: Mutex<Vec<u32>>,
    retry_after: String,
    accept_encoding: String,
    /// The status for requests with zstd, if they are not supported.
    zstd_status: Mutex<Option<u16>>,
    compressions: Mutex<Vec<Compression>>,
    /// Whether a request is rejected whole if one sample is old or out of order, as in Prometheus.
    is_strict: bool,
    /// Returns the error for a histogram that makes the endpoint roll a request back with 500, as
    /// `storage/remote/write_handler.go` of Prometheus 3.0 does.
    histogram_error: Option<fn(&Histogram) -> Option<&'static str>>,
    histograms: Mutex<Vec<Histogram>>,
    /// The labels of the series of each accepted exemplar, and its value.
    exemplars: Mutex<Vec<(Labels, f64)>>,
}

impl Transport for MockEndpoint {
    fn send_request(&self, request: Request) -> BoxFuture<'_, Result<EndpointResponse, String>> {
        self.attempts.lock().push(request.attempt);
        self.compressions.lock().push(request.compression);
        let is_zstd = request.compression == Compression::Zstd;
        let mut status = (self.forced_status.lock())
            .or(self.zstd_status.lock().filter(|_| is_zstd))
            .or_else(|| self.next_statuses.lock().pop_front())
            .unwrap_or(204);

        let (mut written, mut text) = ([0; 3], String::new());
        if status == 204 {
            let body = match is_zstd {
                true => native_zstd::decompress(&request.body, 1 << 20).unwrap(),
                false => snappy::decompress_snappy_block(&request.body, 0).unwrap(),
            };
            let tenant = TenantId::anonymous();
            let batch = match request.version {
                Version::V1 => decode_remote_write_v1(body, tenant).unwrap(),
                Version::V2 => {
                    decode_remote_write_v2(&body, tenant, &RequestLimits::default(), false)
                        .unwrap()
                        .batch
                }
            };
            let histograms = batch.histograms.iter().map(|(_, histogram)| &**histogram);
            if let Some(error) =
                (self.histogram_error).and_then(|it| histograms.clone().find_map(it))
            {
                return Box::pin(std::future::ready(Ok(EndpointResponse {
                    status: 500,
                    text: format!("{error}\n"),
                    ..EndpointResponse::default()
                })));
            }
            self.histograms.lock().extend(histograms.cloned());
            written = [batch.samples.len() as u64, batch.histograms.len() as u64, 0];
            let mut accepted = self.accepted.lock();
            let before = self.is_strict.then(|| accepted.clone());
            for series in &batch.series {
                let labels = batch
                    .series_labels(series, &mut LabelsBuilder::new())
                    .unwrap();
                // The specification of 2.0 requires a sample or a histogram in each series.
                if request.version == Version::V2
                    && series.samples.is_empty()
                    && series.histograms.is_empty()
                {
                    status = 400;
                    continue;
                }
                for index in series.exemplars.clone() {
                    let value = batch.exemplars[index as usize].value;
                    self.exemplars.lock().push((labels.clone(), value));
                    written[2] += 1;
                }
                let samples =
                    &batch.samples[series.samples.start as usize..series.samples.end as usize];
                let series_samples = accepted.entry(format!("{labels:?}")).or_default();
                series_samples.extend(
                    samples
                        .iter()
                        .map(|sample| (sample.timestamp, sample.value)),
                );
            }
            let is_valid = |samples: &Vec<(i64, f64)>| {
                samples.is_sorted_by(|a, b| a.0 < b.0)
                    && samples.iter().all(|sample| sample.0 > NOW - 3_600_000)
            };
            if let Some(before) = before.filter(|_| !accepted.values().all(is_valid)) {
                (*accepted, status, written) = (before, 400, [0; 3]);
                text += "out of order sample\n";
            }
        }

        Box::pin(async move {
            match status {
                0 => Err("connection refused".into()),
                status => Ok(EndpointResponse {
                    status,
                    written: Some(written),
                    retry_after: self.retry_after.clone(),
                    accept_encoding: self.accept_encoding.clone(),
                    text,
                }),
            }
        })
    }
}

impl MockEndpoint {
    /// Waits until the endpoint has accepted `count` samples.
    async fn wait_for_samples(&self, count: usize) {
        for _ in 0..10_000 {
            if self.accepted.lock().values().map(Vec::len).sum::<usize>() >= count {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("only {:?} after 1000 s", self.accepted.lock());
    }

    /// Returns the timestamps of the samples that the mock endpoint accepted for the metric `name`,
    /// relative to `NOW`.
    fn accepted_timestamps(&self, name: &str) -> Vec<i64> {
        let accepted = self.accepted.lock();
        let found = accepted
            .iter()
            .find(|(labels, _)| labels.contains(&format!("{name:?}")));
        found.map_or(Vec::new(), |(_, samples)| {
            samples
                .iter()
                .map(|(timestamp, _)| timestamp - NOW)
                .collect()
        })
    }
}

fn remote_write_endpoint_settings(name: &str) -> Settings {
    Settings {
        name: name.into(),
        url: "http://receiver/".into(),
        capacity: 100,
        max_shards: 4,
        min_shards: 2,
        max_samples_per_send: 10,
        batch_send_deadline: Duration::from_secs(1),
        metadata: None,
        ..Settings::default()
    }
}

/// Returns a histogram with two observations, in one exponential or custom bucket.
fn test_histogram(has_custom_buckets: bool) -> Arc<Histogram> {
    Arc::new(Histogram {
        integer: true,
        count: 2.0,
        sum: 1.0,
        schema: if has_custom_buckets { -53 } else { 0 },
        custom_values: has_custom_buckets.then(|| [1.0, 2.0].into()),
        positive_spans: vec![model::histogram::Span {
            offset: 0,
            length: 1,
        }],
        positive_buckets: vec![2.0],
        ..Histogram::default()
    })
}

fn series_named(name: &str) -> Labels {
    Labels::empty().with_label("__name__", name)
}

struct TestNode {
    dir: tempfile::TempDir,
    clock: Arc<ManualClock>,
    max_bytes: u64,
    peers: Option<Arc<dyn Peers>>,
    remote: Arc<RemoteWriter>,
    tap: Tap,
    registry: Registry,
}

impl TestNode {
    fn new(max_bytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock = Arc::new(ManualClock::new(NOW));
        let (remote, tap, registry) = Self::open_remote_writer(&dir, &clock, max_bytes, None);
        Self {
            dir,
            clock,
            max_bytes,
            peers: None,
            remote,
            tap,
            registry,
        }
    }

    fn open_remote_writer(
        dir: &tempfile::TempDir,
        clock: &Arc<ManualClock>,
        max_bytes: u64,
        peers: Option<Arc<dyn Peers>>,
    ) -> (Arc<RemoteWriter>, Tap, Registry) {
        let limits = Limits {
            dir: dir.path().join("queue"),
            max_bytes,
            max_age: 1 << 40,
            is_sole_scraper: peers.is_none(),
        };
        let mut registry = Registry::default();
        let remote = RemoteWriter::new(limits, peers, Arc::clone(clock) as _, &mut registry);
        let tap = Tap::new(Arc::clone(&remote), None, TenantId::anonymous());
        (remote, tap, registry)
    }

    /// Simulates a restart after a crash or stop: a new writer on the same directory.
    fn restart_remote_writer(&mut self) {
        (self.remote, self.tap, self.registry) =
            Self::open_remote_writer(&self.dir, &self.clock, self.max_bytes, self.peers.clone());
    }

    async fn configure_endpoints(&self, endpoints: &[(&Arc<MockEndpoint>, Settings)]) {
        let to_destination = |(endpoint, settings): &(&Arc<MockEndpoint>, Settings)| Destination {
            settings: settings.clone(),
            transport: Arc::clone(endpoint) as _,
        };
        self.remote
            .apply_config(endpoints.iter().map(to_destination).collect())
            .await
            .unwrap();
    }

    /// Writes one sample of each series at `offset` milliseconds after `NOW`.
    async fn write_samples(&self, names: &[&str], offset: i64) {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        for name in names {
            let labels = Labels::from_pairs([("__name__", name)]).unwrap();
            batch.push(
                &labels,
                [Sample {
                    timestamp: NOW + offset,
                    value: offset as f64,
                }],
                [],
            );
        }
        let report = self.tap.write(batch).await.unwrap();
        assert_eq!(report.written.samples, names.len() as u64);
    }

    #[track_caller]
    fn assert_metrics_contain_line(&self, line: &str) {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        assert!(text.contains(line), "no {line} in\n{text}");
    }
}

const LARGE_QUEUE_BYTES: u64 = 1 << 30;

#[tokio::test(start_paused = true)]
async fn each_remote_write_endpoint_receives_all_samples_in_order_with_its_own_relabeling() {
    let node = TestNode::new(LARGE_QUEUE_BYTES);
    let one = Arc::new(MockEndpoint::default());
    let two = Arc::new(MockEndpoint::default());
    let rule = RelabelConfig {
        source_labels: vec!["__name__".into()],
        regex: "b".into(),
        action: model::relabel::Action::Drop,
        ..RelabelConfig::default()
    };
    let relabeling_settings = Settings {
        version: Version::V2,
        external_labels: Labels::from_pairs([("region", "north")]).unwrap(),
        relabel: vec![Rule::new(rule, NameScheme::Utf8).unwrap()],
        ..remote_write_endpoint_settings("two")
    };
    node.configure_endpoints(&[
        (&one, remote_write_endpoint_settings("one")),
        (&two, relabeling_settings),
    ])
    .await;

    for offset in 0..25 {
        node.write_samples(&["a", "b"], offset).await;
    }
    one.wait_for_samples(50).await;
    two.wait_for_samples(25).await;

    let expected: Vec<i64> = (0..25).collect();
    assert_eq!(
        (one.accepted_timestamps("a"), one.accepted_timestamps("b")),
        (expected.clone(), expected.clone())
    );
    assert_eq!(
        (two.accepted_timestamps("a"), two.accepted_timestamps("b")),
        (expected, vec![])
    );
    assert!(
        two.accepted
            .lock()
            .keys()
            .all(|labels| labels.contains(r#""region": "north""#))
    );
    node.assert_metrics_contain_line(
        r#"prometheus_remote_storage_samples_total{remote_name="one",url="http://receiver/"} 50"#,
    );
    node.assert_metrics_contain_line(r#"prometheus_remote_storage_samples_dropped_total{remote_name="two",url="http://receiver/",reason="dropped_series"} 25"#);
}

#[tokio::test(start_paused = true)]
async fn remote_write_retries_recoverable_errors_but_not_rejections() {
    let node = TestNode::new(LARGE_QUEUE_BYTES);
    let endpoint = Arc::new(MockEndpoint::default());
    endpoint
        .next_statuses
        .lock()
        .extend([503, 0, 500, 204, 400, 429]);
    node.configure_endpoints(&[(
        &endpoint,
        Settings {
            min_shards: 1,
            ..remote_write_endpoint_settings("one")
        },
    )])
    .await;

    for offset in 0..40 {
        node.write_samples(&["a"], offset).await;
    }
    endpoint.wait_for_samples(20).await;

    assert_eq!(
        endpoint.accepted_timestamps("a"),
        (0..10).chain(30..40).collect::<Vec<_>>()
    );
    assert_eq!(*endpoint.attempts.lock(), [0, 1, 2, 3, 0, 0, 0]);
    let labels = r#"{remote_name="one",url="http://receiver/"}"#;
    node.assert_metrics_contain_line(&format!(
        "prometheus_remote_storage_samples_retried_total{labels} 30"
    ));
    node.assert_metrics_contain_line(&format!(
        "prometheus_remote_storage_samples_failed_total{labels} 20"
    ));
}

#[tokio::test(start_paused = true)]
async fn remote_write_resumes_with_the_unacknowledged_samples_after_a_restart() {
    let mut node = TestNode::new(LARGE_QUEUE_BYTES);
    let endpoint = Arc::new(MockEndpoint::default());
    node.configure_endpoints(&[(&endpoint, remote_write_endpoint_settings("one"))])
        .await;
    for offset in 0..10 {
        node.write_samples(&["a", "b", "c"], offset).await;
    }
    endpoint.wait_for_samples(30).await;

    *endpoint.forced_status.lock() = Some(0);
    for offset in 10..500 {
        node.write_samples(&["a", "b", "c"], offset).await;
    }
    node.remote.shutdown().await;

    node.restart_remote_writer();
    node.configure_endpoints(&[(&endpoint, remote_write_endpoint_settings("one"))])
        .await;
    node.write_samples(&["a", "b", "c"], 500).await;
    *endpoint.forced_status.lock() = None;
    endpoint.wait_for_samples(3 * 501).await;

    for name in ["a", "b", "c"] {
        let mut timestamps = endpoint.accepted_timestamps(name);
        timestamps.dedup();
        assert_eq!(timestamps, (0..501).collect::<Vec<_>>(), "{name}");
    }
}

/// Returns a restarted node whose endpoint `one` has not received three samples.
async fn restart_with_backlog(endpoint: &Arc<MockEndpoint>) -> TestNode {
    let mut node = TestNode::new(LARGE_QUEUE_BYTES);
    *endpoint.forced_status.lock() = Some(503);
    node.configure_endpoints(&[(endpoint, remote_write_endpoint_settings("one"))])
        .await;
    node.write_samples(&["a", "b", "c"], 1).await;
    node.remote.shutdown().await;
    *endpoint.forced_status.lock() = None;
    node.restart_remote_writer();
    node
}

#[tokio::test(start_paused = true)]
async fn the_records_behind_a_corrupt_segment_header_are_sent() {
    let endpoint = Arc::new(MockEndpoint::default());
    let node = restart_with_backlog(&endpoint).await;
    let path = segment::queue_segment_file_path(&node.remote.limits.dir, 1);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[0] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    node.configure_endpoints(&[(&endpoint, remote_write_endpoint_settings("one"))])
        .await;
    endpoint.wait_for_samples(3).await;
    assert_eq!(endpoint.accepted_timestamps("a"), [1]);
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_removed_endpoint_is_counted() {
    let endpoint = Arc::new(MockEndpoint::default());
    for remaining in [
        &[][..],
        &[(&endpoint, remote_write_endpoint_settings("two"))],
    ] {
        let node = restart_with_backlog(&endpoint).await;
        node.configure_endpoints(remaining).await;
        node.assert_metrics_contain_line("isobar_remote_queue_abandoned_samples_total 3");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_remote_write_queue_drops_the_oldest_samples_and_counts_them() {
    let node = TestNode::new(30_000);
    let endpoint = Arc::new(MockEndpoint::default());
    *endpoint.forced_status.lock() = Some(503);
    node.configure_endpoints(&[(
        &endpoint,
        Settings {
            min_shards: 1,
            ..remote_write_endpoint_settings("one")
        },
    )])
    .await;
    for offset in 0..3000 {
        node.write_samples(&["a"], offset).await;
    }

    *endpoint.forced_status.lock() = None;
    node.write_samples(&["last"], 0).await;
    while endpoint.accepted_timestamps("last").is_empty() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    let timestamps = endpoint.accepted_timestamps("a");
    assert!(
        timestamps.is_sorted_by(|a, b| a < b) && timestamps.len() > 100 && timestamps.len() < 2900,
        "{}",
        timestamps.len()
    );
    assert!(
        timestamps.contains(&0) && timestamps.contains(&2999),
        "the samples already in memory and the newest ones are kept"
    );
    let lost = 3000 - timestamps.len();
    node.assert_metrics_contain_line(&format!(
        r#"prometheus_remote_storage_samples_dropped_total{{remote_name="one",url="http://receiver/",reason="queue_limit"}} {lost}"#
    ));
}

#[tokio::test(start_paused = true)]
async fn remote_write_sends_staleness_markers_for_vanished_series() {
    let node = TestNode::new(LARGE_QUEUE_BYTES);
    let endpoint = Arc::new(MockEndpoint::default());
    node.configure_endpoints(&[(&endpoint, remote_write_endpoint_settings("one"))])
        .await;

    for (offset, names) in [&["a", "b"][..], &["a"], &["a"], &[]]
        .into_iter()
        .enumerate()
    {
        let timestamp = NOW + offset as i64;
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark {
            target: 1,
            timestamp,
        });
        for name in names {
            batch.push(
                &Labels::from_pairs([("__name__", name)]).unwrap(),
                [Sample {
                    timestamp,
                    value: 1.0,
                }],
                [],
            );
        }
        node.tap.write(batch).await.unwrap();
    }

    endpoint.wait_for_samples(6).await;
    assert_eq!(
        (
            endpoint.accepted_timestamps("a"),
            endpoint.accepted_timestamps("b")
        ),
        (vec![0, 1, 2, 3], vec![0, 1])
    );
    let accepted = endpoint.accepted.lock();
    assert!(accepted.values().all(|samples| {
        samples
            .iter()
            .rev()
            .map(|(_, v)| is_stale(*v))
            .eq((0..samples.len()).map(|n| n == 0))
    }));
}

#[tokio::test(start_paused = true)]
async fn remote_write_sends_staleness_markers_for_series_that_vanish_during_a_restart() {
    let mut node = TestNode::new(LARGE_QUEUE_BYTES);
    let endpoint = Arc::new(MockEndpoint::default());
    node.configure_endpoints(&[(&endpoint, remote_write_endpoint_settings("one"))])
        .await;
    let scrape = async |node: &TestNode, target: u64, names: &[&str], offset: i64| {
        let timestamp = NOW + offset;
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark { target, timestamp });
        for name in names {
            let labels = Labels::from_pairs([("__name__", name)]).unwrap();
            batch.push(
                &labels,
                [Sample {
                    timestamp,
                    value: 1.0,
                }],
                [],
            );
        }
        node.tap.write(batch).await.unwrap();
    };

    for offset in [0, 1000] {
        scrape(&node, 1, &["stays", "goes"], offset).await;
        scrape(&node, 2, &["of_another"], offset).await;
    }
    endpoint.wait_for_samples(6).await;

    node.remote.shutdown().await;
    node.restart_remote_writer();
    node.configure_endpoints(&[(&endpoint, remote_write_endpoint_settings("one"))])
        .await;
    scrape(&node, 1, &["stays"], 2000).await;
    endpoint.wait_for_samples(8).await;
    assert_eq!(
        (
            endpoint.accepted_timestamps("stays"),
            endpoint.accepted_timestamps("goes")
        ),
        (vec![0, 1000, 2000], vec![0, 1000, 2000])
    );
    assert_eq!(
        endpoint.accepted_timestamps("of_another"),
        [0, 1000],
        "the target may still be scraped"
    );

    node.clock.advance(Duration::from_secs(3));
    endpoint.wait_for_samples(9).await;
    assert_eq!(endpoint.accepted_timestamps("of_another"), [0, 1000, 3000]);

    let accepted = endpoint.accepted.lock();
    let stale_flags = |name: &str| {
        let (_, samples) = accepted
            .iter()
            .find(|(labels, _)| labels.contains(name))
            .unwrap();
        samples
            .iter()
            .map(|(_, value)| is_stale(*value))
            .collect::<Vec<_>>()
    };
    assert_eq!(stale_flags("goes"), [false, false, true]);
    assert_eq!(stale_flags("stays"), [false, false, false]);
    assert_eq!(stale_flags("of_another"), [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn retry_after_header_only_lengthens_the_remote_write_backoff() {
    // Requests are attempted at 0, 8 and 24 s if the backoff decides, and at 0 and 30 s if the
    // `Retry-After` header does.
    for (header, attempts) in [("1", 3), ("0", 3), ("30", 2)] {
        let node = TestNode::new(LARGE_QUEUE_BYTES);
        let endpoint = MockEndpoint {
            forced_status: Some(503).into(),
            retry_after: header.into(),
            ..MockEndpoint::default()
        };
        let endpoint = Arc::new(endpoint);
        let backoff = (Duration::from_secs(8), Duration::from_secs(60));
        node.configure_endpoints(&[(
            &endpoint,
            Settings {
                backoff,
                ..remote_write_endpoint_settings("one")
            },
        )])
        .await;
        node.write_samples(&["a"], 0).await;
        tokio::time::sleep(Duration::from_secs(40)).await;
        assert_eq!(
            endpoint.attempts.lock().len(),
            attempts,
            "Retry-After: {header}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn remote_write_flush_and_shutdown_do_not_wait_for_the_batch_send_deadline() {
    let node = TestNode::new(LARGE_QUEUE_BYTES);
    let endpoint = Arc::new(MockEndpoint {
        forced_status: Some(503).into(),
        ..MockEndpoint::default()
    });
    node.configure_endpoints(&[(
        &endpoint,
        Settings {
            batch_send_deadline: Duration::from_secs(3600),
            ..remote_write_endpoint_settings("one")
        },
    )])
    .await;

    node.write_samples(&["a", "b"], 0).await;
    assert_eq!(
        node.remote.flush(Duration::from_secs(3)).await.unwrap(),
        [("one".to_owned(), 2)]
    );
    *endpoint.forced_status.lock() = None;
    assert_eq!(
        node.remote.flush(Duration::from_secs(10)).await.unwrap(),
        []
    );

    node.write_samples(&["a"], 1).await;
    node.remote.shutdown().await;
    assert_eq!(endpoint.accepted_timestamps("a"), [0, 1]);
}
