//! Tests of the whole scraper against local servers, driven by the samples that reach the sink and
//! never by sleeping.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use discovery::{Discovery, TargetGroup};
use http_client::{Pem, Secret};
use model::Failure;
use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
use model::seam::fake::RecordingSink;
use model::seam::{BoxFuture, SystemClock, WriteBatch, WriteReport};
use testkit::mock_http::{MockServer, http_200_response, prometheus_text_format_response};
use tokio::sync::mpsc;

use super::*;
use crate::ExternalUrl;
use crate::config::JobConfig;

/// A sink that sends each batch to the test.
struct ChannelSink(mpsc::UnboundedSender<WriteBatch>);

impl SampleSink for ChannelSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        // A send error is ignored, because the test may have dropped the receiver.
        let _ = self.0.send(batch);
        Box::pin(async { Ok(WriteReport::default()) })
    }
}

struct Fixture {
    manager: Manager,
    batches: mpsc::UnboundedReceiver<WriteBatch>,
}

impl Fixture {
    fn new() -> Self {
        let (sender, batches) = mpsc::unbounded_channel();
        let clock = Arc::new(SystemClock::new());
        let manager = Manager::new(
            Options::default(),
            Arc::new(ChannelSink(sender)),
            clock,
            &mut Registry::default(),
        );
        Self { manager, batches }
    }

    async fn apply_scrape_job_configs(&self, jobs: Vec<JobConfig>) -> Result<(), String> {
        self.manager
            .apply_config(Config { jobs })
            .await
            .map_err(|e| e.to_string())
    }

    /// Waits for the next batch that matches `predicate`.
    async fn wait_for_scraped_batch(
        &mut self,
        predicate: impl Fn(&WriteBatch) -> bool,
    ) -> WriteBatch {
        let search = async {
            loop {
                let batch = self.batches.recv().await.expect("the scraper runs");
                if predicate(&batch) {
                    return batch;
                }
            }
        };
        tokio::time::timeout(testkit::HANG_TIMEOUT, search)
            .await
            .expect("a matching batch arrives")
    }
}

fn batch_contains_sample(batch: &WriteBatch, name: &str, value: f64) -> bool {
    RecordingSink::float_samples(batch)
        .iter()
        .any(|(labels, _, v)| labels.metric_name() == name && *v == value)
}

fn scrape_job_with_static_targets(
    name: &str,
    targets: &[String],
    configure: impl FnOnce(&mut JobConfig),
) -> JobConfig {
    let mut job = JobConfig::new(name);
    (job.interval, job.timeout) = (Duration::from_millis(40), Duration::from_millis(40));
    let group = TargetGroup {
        targets: targets.to_vec(),
        ..TargetGroup::default()
    };
    job.discovery = vec![Discovery::Static(vec![group])];
    configure(&mut job);
    job
}

fn relabel_rule_with_drop_action(source: &str, regex: &str) -> Rule {
    let config = RelabelConfig {
        source_labels: vec![source.into()],
        regex: regex.into(),
        action: Action::Drop,
        ..RelabelConfig::default()
    };
    Rule::new(config, NameScheme::Utf8).unwrap()
}

#[tokio::test]
async fn timed_targets_are_scraped_and_listed_with_their_status() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let mut fixture = Fixture::new();
    let targets = [
        server.host_and_port(),
        "dropped:1".into(),
        "dropped:2".into(),
    ];
    let jobs = vec![scrape_job_with_static_targets("j", &targets, |job| {
        job.relabel = vec![relabel_rule_with_drop_action("__address__", "dropped.*")];
        job.keep_dropped_targets = 1;
    })];
    fixture
        .apply_scrape_job_configs(jobs.clone())
        .await
        .unwrap();

    let first = fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "up", 1.0))
        .await;
    let second = fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "scrape_series_added", 0.0))
        .await;
    assert_eq!(first.scrape.unwrap().target, second.scrape.unwrap().target);
    assert!(second.scrape.unwrap().timestamp > first.scrape.unwrap().timestamp);

    let active = fixture.manager.active_targets();
    assert_eq!(
        (
            active.len(),
            active[0].health,
            active[0].scrape_pool.as_str()
        ),
        (1, "up", "j")
    );
    assert_eq!(active[0].scrape_url, server.url("/metrics"));
    assert_eq!((active[0].interval_ms, active[0].timeout_ms), (40, 40));
    assert_eq!(
        active[0].discovered_labels.get("__address__"),
        Some(server.host_and_port().as_str())
    );
    let (dropped, counts) = fixture.manager.dropped_targets();
    assert_eq!((dropped.len(), counts["j"]), (1, 2));
    assert_eq!(fixture.manager.scrape_pools(), ["j"]);

    // Applying the same configuration again keeps the scrape cache, so no series counts as added.
    fixture.apply_scrape_job_configs(jobs).await.unwrap();
    let next = fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "up", 1.0))
        .await;
    assert!(batch_contains_sample(&next, "scrape_series_added", 0.0));

    fixture.manager.shutdown().await;
    assert!(fixture.apply_scrape_job_configs(Vec::new()).await.is_err());
    while fixture
        .batches
        .try_recv()
        .is_ok_and(|batch| !batch.series.is_empty())
    {}
    assert!(
        fixture.batches.try_recv().is_err(),
        "nothing is written at shutdown"
    );
}

#[tokio::test]
async fn scrape_config_reload_is_all_or_nothing() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\nb 2\n")).await;
    let mut fixture = Fixture::new();
    fixture
        .apply_scrape_job_configs(vec![scrape_job_with_static_targets(
            "j",
            &[server.host_and_port()],
            |_| (),
        )])
        .await
        .unwrap();
    let target_id = fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "a", 1.0))
        .await
        .scrape
        .unwrap()
        .target;

    let changed = scrape_job_with_static_targets("j", &[server.host_and_port()], |job| {
        job.metric_relabel = vec![relabel_rule_with_drop_action("__name__", "a")]
    });
    let duplicate_error = fixture
        .apply_scrape_job_configs(vec![changed.clone(), changed.clone()])
        .await
        .unwrap_err();
    assert!(
        duplicate_error.contains("found multiple scrape configs"),
        "{duplicate_error}"
    );
    while fixture.batches.try_recv().is_ok() {}
    fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "a", 1.0))
        .await;

    fixture
        .apply_scrape_job_configs(vec![changed])
        .await
        .unwrap();
    let after = fixture
        .wait_for_scraped_batch(|b| {
            batch_contains_sample(b, "b", 2.0) && !batch_contains_sample(b, "a", 1.0)
        })
        .await;
    assert_eq!(
        after.scrape.unwrap().target,
        target_id,
        "the target is the same one"
    );
    fixture.manager.shutdown().await;
}

#[tokio::test]
async fn job_with_bad_tls_config_does_not_affect_other_jobs() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let mut fixture = Fixture::new();
    let ca = tempfile::tempdir().unwrap().path().join("ca.pem");
    let broken = scrape_job_with_static_targets("broken", &[server.host_and_port()], |job| {
        job.http.tls.ca = Some(Pem::File(ca.clone()))
    });
    fixture
        .apply_scrape_job_configs(vec![
            scrape_job_with_static_targets("good", &[server.host_and_port()], |_| ()),
            broken,
        ])
        .await
        .unwrap();
    fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "a", 1.0))
        .await;
    fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "up", 0.0))
        .await;
    let active = fixture.manager.active_targets();
    assert_eq!(
        (active[0].scrape_pool.as_str(), active[0].health),
        ("broken", "down")
    );
    assert!(
        active[0]
            .last_error
            .starts_with("unable to read CA cert file"),
        "{}",
        active[0].last_error
    );
    fixture.manager.shutdown().await;
}

#[tokio::test]
async fn removed_target_is_marked_stale_but_reconfigured_target_is_not() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let mut fixture = Fixture::new();
    let jobs_with = |targets: &[String]| vec![scrape_job_with_static_targets("j", targets, |_| ())];
    fixture
        .apply_scrape_job_configs(jobs_with(&[server.host_and_port()]))
        .await
        .unwrap();
    let id = fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "up", 1.0))
        .await
        .scrape
        .unwrap()
        .target;

    // A new scrape interval starts a new scrape loop for the same target, whose series must not be
    // marked stale.
    let slower = scrape_job_with_static_targets("j", &[server.host_and_port()], |job| {
        job.interval = Duration::from_millis(60)
    });
    fixture
        .apply_scrape_job_configs(vec![slower])
        .await
        .unwrap();
    for _ in 0..6 {
        let batch = fixture.wait_for_scraped_batch(|_| true).await;
        assert!(!batch.series.is_empty(), "no end marker is written");
    }

    fixture
        .apply_scrape_job_configs(jobs_with(&[]))
        .await
        .unwrap();
    let ended = fixture
        .wait_for_scraped_batch(|b| b.series.is_empty())
        .await;
    assert_eq!(ended.scrape.unwrap().target, id);
    assert!(fixture.manager.active_targets().is_empty());
    fixture.manager.shutdown().await;
}

#[tokio::test]
async fn too_many_targets_fail_all_scrapes_of_the_job() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let mut fixture = Fixture::new();
    let targets = [
        server.host_and_port(),
        format!("localhost:{}", server.address.port()),
    ];
    fixture
        .apply_scrape_job_configs(vec![scrape_job_with_static_targets("j", &targets, |job| {
            job.target_limit = 1
        })])
        .await
        .unwrap();
    fixture
        .wait_for_scraped_batch(|b| {
            batch_contains_sample(b, "up", 0.0) && !batch_contains_sample(b, "a", 1.0)
        })
        .await;
    let active = fixture.manager.active_targets();
    let down = active.iter().find(|t| t.health == "down").unwrap();
    assert_eq!(
        down.last_error,
        "target_limit exceeded (number of targets: 2, limit: 1)"
    );
    fixture.manager.shutdown().await;
}

#[tokio::test]
async fn targets_are_discovered_over_http() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let host = server.host_and_port();
    let count = AtomicUsize::new(0);
    let discovery = MockServer::start(move |_| match count.fetch_add(1, Ordering::SeqCst) {
        0 => http_200_response("text/html", "no"),
        1..4 => http_200_response(
            "application/json; charset=utf-8",
            format!(r#"[{{"targets": ["{host}"], "labels": {{"from": "sd"}}}}]"#),
        ),
        4..8 => http_200_response("application/json", "[broken"),
        _ => http_200_response("application/json", "[]"),
    })
    .await;

    let mut fixture = Fixture::new();
    let url = discovery
        .url("/targets")
        .replacen("http://", "http://u:p@", 1);
    let jobs = vec![scrape_job_with_static_targets("j", &[], |job| {
        job.discovery = vec![Discovery::Http {
            url: Secret::new(url),
            refresh: Duration::from_millis(150),
            http: Box::default(),
        }];
    })];

    fixture.apply_scrape_job_configs(jobs).await.unwrap();
    let batch = fixture
        .wait_for_scraped_batch(|b| batch_contains_sample(b, "up", 1.0))
        .await;
    assert!(
        RecordingSink::float_samples(&batch)
            .iter()
            .all(|(labels, ..)| labels.get("from") == Some("sd"))
    );
    let discovered_labels = fixture.manager.active_targets().remove(0).discovered_labels;
    assert_eq!(
        discovered_labels.get("__meta_url"),
        Some(format!("http://u:xxxxx@{}/targets", discovery.host_and_port()).as_str())
    );

    fixture
        .wait_for_scraped_batch(|b| b.series.is_empty())
        .await;
    let request = discovery.take_requests().remove(0);
    assert_eq!(request.header("authorization"), "Basic dTpw");
    assert_eq!(
        request.header("x-prometheus-refresh-interval-seconds"),
        "0.15"
    );
    fixture.manager.shutdown().await;
}

#[test]
fn global_url_replaces_loopback_with_external_host() {
    let options = Options {
        external_url: Some(ExternalUrl {
            scheme: "https".into(),
            host: "mon.org".into(),
            own_port: 9090,
        }),
        ..Options::default()
    };
    for (url, want) in [
        ("http://localhost:9090/metrics", "https://mon.org/metrics"),
        (
            "http://127.0.0.1:9100/metrics",
            "http://mon.org:9100/metrics",
        ),
        ("http://a:9100/metrics", "http://a:9100/metrics"),
    ] {
        assert_eq!(options.externally_reachable_url(url), want);
    }
    assert_eq!(
        Options::default().externally_reachable_url("http://localhost:1/"),
        "http://localhost:1/"
    );
    assert_eq!(
        Options::seed_from_node_name("n1"),
        Options::seed_from_node_name("n1")
    );
}
