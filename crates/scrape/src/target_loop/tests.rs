//! Tests of whole scrapes of a local HTTP server, without timers. They check the samples that reach
//! the sink.

use std::sync::atomic::{AtomicUsize, Ordering};

use discovery::TargetGroup;
use formats::negotiate::ScrapeProtocol;
use model::Labels;
use model::seam::WriteBatch;
use model::seam::fake::{ManualClock, RecordingSink};
use prometheus_client::registry::Registry;
use testkit::mock_http::{
    self, MockServer, http_200_response, prometheus_text_format_response,
    response_whose_body_never_arrives, response_with_endless_body, response_with_gzipped_body,
};

use super::*;
use crate::manager::Manager;
use crate::options::Options;
use crate::target::{RelabelOutcome as TargetOutcome, build_scrape_targets_from_group};

struct Fixture {
    sink: Arc<RecordingSink>,
    scraper: Scraper,
    _manager: Manager,
}

impl Fixture {
    fn new(host: &str, configure: impl FnOnce(&mut JobConfig)) -> Self {
        let mut job = JobConfig::new("j");
        configure(&mut job);
        let group = TargetGroup {
            targets: vec![host.into()],
            ..TargetGroup::default()
        };
        let TargetOutcome::Kept(target) = build_scrape_targets_from_group(&group, &job)
            .remove(0)
            .ok()
            .unwrap()
        else {
            panic!("expected relabelling to keep the target")
        };

        let sink = Arc::new(RecordingSink::default());
        let clock = Arc::new(ManualClock::new(5000));
        let manager = Manager::new(
            Options::default(),
            sink.clone(),
            clock,
            &mut Registry::default(),
        );
        let shared = manager.shared_scrape_state_for_tests();
        let pool = PoolShared::for_tests(&job, &shared);

        let ownership = Arc::new(OwnershipPeriod::for_node_local_target());
        let target_loop = TargetLoop {
            shared,
            pool,
            target,
            ownership,
            health: Arc::default(),
            stop: CancellationToken::new(),
        };
        Self {
            sink,
            scraper: Scraper::new(&target_loop).unwrap(),
            _manager: manager,
        }
    }

    async fn scrape_into_batch(&mut self, timestamp: i64) -> WriteBatch {
        self.scraper.scrape_and_store(timestamp, None).await;
        let mut batches = self.sink.take_batches();
        assert_eq!(batches.len(), 1);
        batches.remove(0)
    }

    /// Scrapes once, and returns `name value` for each series in order. The value of
    /// `scrape_duration_seconds` is omitted.
    async fn scrape_as_text(&mut self) -> String {
        let batch = self.scrape_into_batch(7000).await;
        assert_eq!(batch.scrape.unwrap().timestamp, 7000);
        let rendered =
            RecordingSink::float_samples(&batch)
                .into_iter()
                .map(|(labels, timestamp, value)| {
                    assert_eq!((timestamp, labels.get("job")), (7000, Some("j")));
                    let name = labels.metric_name();
                    if name == "scrape_duration_seconds" {
                        name.to_owned()
                    } else {
                        format!("{name} {value}")
                    }
                });
        rendered.collect::<Vec<_>>().join(", ")
    }

    fn last_error(&self) -> String {
        self.scraper.health.lock().error.clone()
    }
}

const REPORT_DOWN: &str = "up 0, scrape_duration_seconds, scrape_samples_scraped 0, \
                           scrape_samples_post_metric_relabeling 0, scrape_series_added 0";

#[tokio::test]
async fn successful_scrape_writes_samples_and_report() {
    let server =
        MockServer::start(|_| prometheus_text_format_response("# HELP a A.\na 1\nb{x=\"1\"} 2\n"))
            .await;
    let mut fixture = Fixture::new(&server.host_and_port(), |job| job.scheme = "http".into());
    let batch = fixture.scrape_into_batch(7000).await;
    let floats = RecordingSink::float_samples(&batch);
    let labels = |pairs: &[(&str, &str)]| {
        let host = server.host_and_port();
        Labels::from_pairs(
            pairs
                .iter()
                .copied()
                .chain([("job", "j"), ("instance", host.as_str())]),
        )
        .unwrap()
    };

    assert_eq!(floats[0], (labels(&[("__name__", "a")]), 7000, 1.0));
    assert_eq!(
        floats[1],
        (labels(&[("__name__", "b"), ("x", "1")]), 7000, 2.0)
    );
    assert_eq!(floats[2], (labels(&[("__name__", "up")]), 7000, 1.0));
    assert_eq!(batch.metadata[0].help, "A.");

    assert_eq!(
        fixture.scrape_as_text().await,
        "a 1, b 2, up 1, scrape_duration_seconds, scrape_samples_scraped 2, \
         scrape_samples_post_metric_relabeling 2, scrape_series_added 0"
    );
    assert_eq!(fixture.last_error(), "");

    let requests = server.take_requests();
    assert_eq!(requests[0].uri, "/metrics");
    assert_eq!(requests[0].header("accept-encoding"), "gzip");
    assert_eq!(
        requests[0].header("x-prometheus-scrape-timeout-seconds"),
        "10"
    );
    assert!(requests[0].header("user-agent").starts_with("isobar/"));
    assert!(
        requests[0]
            .header("accept")
            .starts_with("application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,")
    );
}

#[tokio::test]
async fn failed_scrape_writes_only_report_series() {
    let count = AtomicUsize::new(0);
    let server = MockServer::start(move |_| match count.fetch_add(1, Ordering::SeqCst) {
        0 => prometheus_text_format_response("a 1\n"),
        1 => {
            let mut response = prometheus_text_format_response("a 1\n");
            *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
            response
        }
        2 => prometheus_text_format_response("a 1\nnot a metric line at all\n"),
        3 => http_200_response("text/html", "<html>"),
        4 => prometheus_text_format_response(""),
        _ => prometheus_text_format_response("a 1\n"),
    })
    .await;

    let mut fixture = Fixture::new(&server.host_and_port(), |_| ());
    assert!(fixture.scrape_as_text().await.starts_with("a 1, up 1"));
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    assert_eq!(
        fixture.last_error(),
        "server returned HTTP status 500 Internal Server Error"
    );

    let broken = fixture.scrape_as_text().await;
    assert!(
        broken.starts_with("up 0") && broken.contains("scrape_samples_scraped 1"),
        "{broken}"
    );
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    assert!(
        fixture
            .last_error()
            .contains("unsupported Content-Type \"text/html\"")
    );

    assert!(
        fixture.scrape_as_text().await.starts_with("up 1"),
        "an empty body is a good scrape without series"
    );
    assert!(fixture.scrape_as_text().await.starts_with("a 1, up 1"));
    drop(server);
}

#[tokio::test]
async fn unreachable_target_is_reported_down() {
    let address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let mut fixture = Fixture::new(&address.to_string(), |_| ());
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    assert!(
        fixture.last_error().contains("refused"),
        "{}",
        fixture.last_error()
    );
}

#[tokio::test]
async fn endless_gzip_bomb_and_stalled_bodies_fail_the_scrape() {
    let server = MockServer::start(|request| match request.uri.as_str() {
        "/endless" => response_with_endless_body(b"a 1\n"),
        "/bomb" => response_with_gzipped_body(&vec![b'#'; 8 << 20]),
        "/stuck" => response_whose_body_never_arrives(),
        _ => prometheus_text_format_response("a 1\n"),
    })
    .await;

    for path in ["/endless", "/bomb"] {
        let mut fixture = Fixture::new(&server.host_and_port(), |job| {
            job.metrics_path = path.into();
            job.body_size_limit = 1 << 20;
            job.extra_scrape_metrics = true;
        });
        let values = fixture.scrape_as_text().await;
        assert!(
            values.ends_with(
                "scrape_timeout_seconds 10, scrape_sample_limit 0, scrape_body_size_bytes -1"
            ),
            "{values}"
        );
        assert_eq!(fixture.last_error(), "body size limit exceeded");
    }

    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.metrics_path = "/stuck".into();
        job.timeout = Duration::from_millis(50);
    });
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    assert!(
        fixture.last_error().ends_with("context deadline exceeded"),
        "{}",
        fixture.last_error()
    );
}

#[tokio::test]
async fn oversized_target_is_read_in_full_only_after_backoff() {
    let request_count = Arc::new(AtomicUsize::new(0));
    let size = Arc::new(AtomicUsize::new(4 << 20));
    let server_count = Arc::clone(&request_count);
    let body_size = Arc::clone(&size);
    let server = MockServer::start(move |_| {
        server_count.fetch_add(1, Ordering::Relaxed);
        prometheus_text_format_response(format!(
            "a 1\n{}\n",
            "#".repeat(body_size.load(Ordering::Relaxed))
        ))
    })
    .await;

    let mut fixture = Fixture::new(&server.host_and_port(), |job| job.body_size_limit = 3 << 20);
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);

    // The response body now fits the size limit, but the scraper backs off after an oversized one:
    // eight more scrapes fail before the ninth reads the body in full.
    size.store(2 << 20, Ordering::Relaxed);
    for _ in 0..8 {
        assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
        assert_eq!(fixture.last_error(), "body size limit exceeded");
    }
    assert!(fixture.scrape_as_text().await.starts_with("a 1, up 1"));
    assert!(
        fixture.scrape_as_text().await.starts_with("a 1, up 1"),
        "the backoff has ended"
    );

    // A small body is accepted immediately, even during the backoff.
    size.store(4 << 20, Ordering::Relaxed);
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    size.store(10, Ordering::Relaxed);
    assert!(fixture.scrape_as_text().await.starts_with("a 1, up 1"));
    assert_eq!(request_count.load(Ordering::Relaxed), 14);
}

#[tokio::test]
async fn job_settings_are_applied_to_the_request() {
    let server = MockServer::start(|request| {
        if request.header("accept-encoding") == "gzip" {
            response_with_gzipped_body(b"z 1\n")
        } else {
            prometheus_text_format_response("a 1\n")
        }
    })
    .await;
    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.params.insert("module".into(), vec!["x y".into()]);
        job.metrics_path = "/probe".into();
        job.enable_compression = false;
        job.protocols = vec![ScrapeProtocol::PrometheusText0_0_4];
        job.escaping = crate::Escaping::Underscores;
        job.timeout = Duration::from_millis(2500);
    });

    assert!(fixture.scrape_as_text().await.starts_with("a 1, up 1"));
    let request = server.take_requests().remove(0);
    assert_eq!(request.uri, "/probe?module=x+y");
    assert_eq!(request.header("accept-encoding"), "identity");
    assert_eq!(
        request.header("accept"),
        "text/plain;version=0.0.4;q=0.6,*/*;q=0.5"
    );
    assert_eq!(request.header("x-prometheus-scrape-timeout-seconds"), "2.5");

    let mut fixture = Fixture::new(&server.host_and_port(), |_| ());
    assert!(fixture.scrape_as_text().await.starts_with("z 1, up 1"));
}

#[tokio::test]
async fn exceeding_sample_limit_fails_the_scrape_but_reports_sample_counts() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\nb 1\nc 1\n")).await;
    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.sample_limit = 2;
        job.extra_scrape_metrics = true;
    });
    assert_eq!(
        fixture.scrape_as_text().await,
        "up 0, scrape_duration_seconds, scrape_samples_scraped 3, scrape_samples_post_metric_relabeling 3, \
         scrape_series_added 2, scrape_timeout_seconds 10, scrape_sample_limit 2, scrape_body_size_bytes 12"
    );
    assert_eq!(fixture.last_error(), "sample limit exceeded");
}

#[tokio::test]
async fn large_body_parsed_on_blocking_thread_gives_same_result() {
    let body: String = (0..20_000)
        .map(|i| format!("m{{i=\"{i}\"}} {i}\n"))
        .collect();
    let server = MockServer::start(move |_| prometheus_text_format_response(body.clone())).await;
    let mut fixture = Fixture::new(&server.host_and_port(), |_| ());
    for added in [20_000.0, 0.0] {
        let floats = RecordingSink::float_samples(&fixture.scrape_into_batch(7000).await);
        assert_eq!(floats.len(), 20_005);
        assert_eq!(floats[20_004].2, added);
    }
}

#[tokio::test]
async fn fallback_protocol_applies_without_content_type() {
    let server = MockServer::start(|_| http_200_response("", "a 1\n")).await;
    let mut fixture = Fixture::new(&server.host_and_port(), |_| ());
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    assert!(fixture.last_error().contains("blank Content-Type"));
    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.fallback_protocol = Some(ScrapeProtocol::PrometheusText0_0_4)
    });
    assert!(fixture.scrape_as_text().await.starts_with("a 1, up 1"));
    let _ = mock_http::redirect_response("/");
}

/// A protobuf scrape body with one histogram family `h`: two observations in native bucket 1 of
/// schema 0, created at 5 s.
const NATIVE_HISTOGRAM_BODY: &[u8] =
    b"\x21\x0a\x01h\x18\x04\x22\x1a\x3a\x18\x08\x02\x11\x00\x00\x00\x00\x00\x00\x08\x40\
                        \x62\x04\x08\x02\x10\x01\x6a\x01\x04\x7a\x02\x08\x05";

#[tokio::test]
async fn native_histograms_are_requested_and_stored() {
    assert_eq!(
        NATIVE_HISTOGRAM_BODY.len(),
        usize::from(NATIVE_HISTOGRAM_BODY[0]) + 1
    );
    let server = MockServer::start(|request| {
        let accepts_protobuf = request
            .header("accept")
            .starts_with("application/vnd.google.protobuf;");
        if accepts_protobuf {
            http_200_response(
                "application/vnd.google.protobuf; encoding=delimited",
                NATIVE_HISTOGRAM_BODY,
            )
        } else {
            prometheus_text_format_response("h_count 2\n")
        }
    })
    .await;

    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.scrape_native_histograms = true;
        job.protocols = ScrapeProtocol::PROTOBUF_FIRST.to_vec();
    });
    let batch = fixture.scrape_into_batch(7000).await;
    assert_eq!(fixture.last_error(), "");
    let (timestamp, histogram) = &batch.histograms[0];
    assert_eq!(
        (*timestamp, histogram.count, histogram.sum, histogram.schema),
        (7000, 2.0, 3.0, 0)
    );
    assert_eq!(histogram.positive_buckets, [2.0]);
    assert_eq!(
        (
            batch.series[0].histograms.clone(),
            batch.series[0].samples.len()
        ),
        (0..1, 0)
    );

    // Without `scrape_native_histograms`, the body is parsed as a classic histogram, with its start
    // timestamp.
    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.protocols = ScrapeProtocol::PROTOBUF_FIRST.to_vec()
    });
    let batch = fixture.scrape_into_batch(7000).await;
    assert_eq!(batch.histograms.len(), 0);
    assert_eq!(batch.starts, [5000, 5000, 5000, 0, 0, 0, 0, 0]);
    let names = RecordingSink::float_samples(&batch)
        .into_iter()
        .map(|(labels, ..)| labels.metric_name().to_owned());
    assert_eq!(
        names.take(4).collect::<Vec<_>>(),
        ["h_count", "h_sum", "h_bucket", "up"]
    );

    // `scrape_native_histograms` is read from the target's labels, so relabelling can change it.
    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.protocols = ScrapeProtocol::PROTOBUF_FIRST.to_vec();
        let config = model::relabel::RelabelConfig {
            target_label: "__scrape_native_histograms__".into(),
            replacement: "true".into(),
            ..model::relabel::RelabelConfig::default()
        };
        job.relabel =
            vec![model::relabel::Rule::new(config, model::relabel::NameScheme::Utf8).unwrap()];
    });
    assert_eq!(fixture.scrape_into_batch(7000).await.histograms.len(), 1);
}

#[tokio::test]
async fn truncated_protobuf_body_fails_the_scrape() {
    let count = AtomicUsize::new(0);
    let server = MockServer::start(move |_| match count.fetch_add(1, Ordering::SeqCst) {
        0 => http_200_response("application/vnd.google.protobuf", NATIVE_HISTOGRAM_BODY),
        _ => http_200_response(
            "application/vnd.google.protobuf",
            &NATIVE_HISTOGRAM_BODY[..20],
        ),
    })
    .await;
    let mut fixture = Fixture::new(&server.host_and_port(), |_| ());
    assert!(
        fixture
            .scrape_as_text()
            .await
            .starts_with("h_count 2, h_sum 3, h_bucket 2, up 1")
    );
    assert_eq!(fixture.scrape_as_text().await, REPORT_DOWN);
    assert!(
        fixture
            .last_error()
            .contains("length beyond the end in metric family"),
        "{}",
        fixture.last_error()
    );
}

#[tokio::test]
async fn rejected_samples_appear_in_target_warning() {
    let server = MockServer::start(|request| match request.uri.as_str() {
        "/twice" => prometheus_text_format_response("a 1\na 2\nb 3\n"),
        _ => prometheus_text_format_response("a 1\n"),
    })
    .await;
    let warning = |fixture: &Fixture| fixture.scraper.health.lock().warning.clone();

    let mut fixture = Fixture::new(&server.host_and_port(), |job| {
        job.metrics_path = "/twice".into()
    });
    assert!(fixture.scrape_as_text().await.starts_with("a 1, b 3, up 1"));
    assert_eq!(
        warning(&fixture),
        "1 of 8 samples were not stored (duplicate_timestamp): a series appears more than once in the scrape"
    );

    let mut fixture = Fixture::new(&server.host_and_port(), |_| ());
    let rejected = |reason, count, text: &str| WriteReport {
        rejected: [(reason, count)].into(),
        first_reasons: vec![text.into()],
        ..WriteReport::default()
    };
    fixture.sink.set_next_result(Ok(rejected(
        RejectReason::SeriesLimit,
        2,
        "sample at 7 of a{} is over the limit",
    )));
    fixture.scrape_into_batch(7000).await;
    assert_eq!(
        warning(&fixture),
        "2 of 6 samples were not stored (series_limit): sample at 7 of a{} is over the limit"
    );

    fixture.sink.set_next_result(Ok(rejected(
        RejectReason::OutOfOrderExemplar,
        1,
        "exemplar at 7 of a{} is older",
    )));
    fixture.scrape_into_batch(8000).await;
    assert_eq!(warning(&fixture), "");

    fixture
        .sink
        .set_next_result(Err(model::Failure::invalid("no room")));
    fixture.scrape_into_batch(9000).await;
    assert_eq!(
        (warning(&fixture).as_str(), fixture.last_error().as_str()),
        ("nothing of the scrape was stored: no room", "")
    );
}
