//! Test support: the API router backed by fake components, and helpers for sending requests to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::web::{Web, WebSettings, WebSource};
use api::{
    ApiMetrics, ApiState, BuildInfo, DashboardFile, Notifications, Readiness, ReadyState,
    RuntimeInfo, Settings, UiSource, WritePermits, build_router,
};
use arc_swap::ArcSwap;
use axum::Router;
use axum::body::Body;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Span};
use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
use model::seam::fake::{ManualClock, MemorySource};
use model::seam::{
    BoxFuture, ClusterStatus, ClusterView, MemberStatus, MoveStatus, PlannedMove, ReadLevel,
    Rebalancing, ReplicaStatus, ReplicaView, SampleSink, SeriesSource, ShardReader, ShardStatus,
    StorageStatus, StorageView, TargetStatus, TargetsView, WriteBatch, WriteReport,
};
use model::{
    Failure, Histogram, Labels, Matcher, MetricKind, MetricMetadata, NodeId, ReplicaId, ShardId,
    TenantId, TimeRange,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tower::ServiceExt;

/// The current time of the manual clock in all tests, in ms.
pub(crate) const NOW: i64 = 1_700_000_000_000;

pub(crate) fn labels_from_pairs(pairs: &[(&str, &str)]) -> Labels {
    Labels::from_pairs(pairs.iter().copied()).unwrap()
}

/// Builds a native histogram with `count` observations in one bucket.
pub(crate) fn single_bucket_histogram(count: u32) -> Histogram {
    Histogram {
        integer: true,
        schema: 1,
        count: f64::from(count),
        sum: 1.5 * f64::from(count),
        positive_spans: vec![Span {
            offset: 1,
            length: 1,
        }],
        positive_buckets: vec![f64::from(count)],
        ..Histogram::default()
    }
}

/// Builds two shards with `up` of two instances and `requests_total`, each sampled every 15 s over
/// the last hour.
fn build_test_shards() -> Vec<Arc<MemorySource>> {
    let mut first = MemorySource::new();
    let mut second = MemorySource::new();
    for step in 0..=240i64 {
        let timestamp = NOW - 3_600_000 + step * 15_000;
        first.push(
            &labels_from_pairs(&[("__name__", "up"), ("instance", "a:1"), ("job", "x")]),
            timestamp,
            1.0,
        );
        second.push(
            &labels_from_pairs(&[("__name__", "up"), ("instance", "b:1"), ("job", "x")]),
            timestamp,
            0.0,
        );
        first.push(
            &labels_from_pairs(&[("__name__", "requests_total"), ("http.status", "200")]),
            timestamp,
            step as f64,
        );
    }

    // Add the special cases: a native histogram, a histogram with custom buckets, a stale series,
    // and a series whose newest sample is a minute old.
    let latency = labels_from_pairs(&[("__name__", "latency"), ("job", "x")]);
    first.push_histogram(&latency, NOW - 30_000, Arc::new(single_bucket_histogram(3)));
    first.push_histogram(&latency, NOW - 15_000, Arc::new(single_bucket_histogram(5)));
    let custom = Histogram {
        schema: CUSTOM_BUCKETS_SCHEMA,
        custom_values: Some([1.0, 2.0].as_slice().into()),
        ..single_bucket_histogram(4)
    };
    second.push_histogram(
        &labels_from_pairs(&[("__name__", "sizes")]),
        NOW - 15_000,
        Arc::new(custom),
    );
    let gone = labels_from_pairs(&[("__name__", "gone"), ("job", "x")]);
    second.push(&gone, NOW - 30_000, 1.0);
    second.push(&gone, NOW - 15_000, model::stale_nan());
    second.push(
        &labels_from_pairs(&[("__name__", "late"), ("region", "own")]),
        NOW - 60_000,
        2.5,
    );

    first.push_metadata(MetricMetadata {
        family: "requests_total".into(),
        kind: MetricKind::Counter,
        help: "Requests \"seen\"".into(),
        unit: String::new(),
    });
    vec![Arc::new(first), Arc::new(second)]
}

pub(crate) struct Reader {
    shards: Vec<Arc<MemorySource>>,
    pub(crate) is_down: AtomicBool,
}

impl ShardReader for Reader {
    fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        (0..self.shards.len() as u32).map(ShardId).collect()
    }

    fn snapshot(
        &self,
        shard: ShardId,
        _: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        let down = self.is_down.load(Ordering::Relaxed) && shard.0 == 1;
        let source = Arc::clone(&self.shards[shard.0 as usize]);
        Box::pin(async move {
            if down {
                return Err(Failure::unavailable(
                    "no leader",
                    std::time::Duration::from_secs(2),
                ));
            }
            Ok(source as Arc<dyn SeriesSource>)
        })
    }

    fn series_may_span_shards(&self, _: TimeRange) -> bool {
        false
    }
}

/// A mock sample sink that records write batches and returns a configurable result.
#[derive(Default)]
pub(crate) struct Sink {
    pub(crate) batches: Mutex<Vec<WriteBatch>>,
    pub(crate) result: Mutex<Option<Result<WriteReport, Failure>>>,
    /// A test holds this lock to block writes to the sink.
    pub(crate) gate: tokio::sync::Mutex<()>,
}

impl SampleSink for Sink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let mut report = WriteReport::default();
        report.written.samples = batch.samples.len() as u64;
        assert!(
            !batch.samples.iter().any(|s| s.value == 666.0),
            "a sink that panics on this value"
        );
        self.batches.lock().push(batch);
        let result = self.result.lock().clone().unwrap_or(Ok(report));
        Box::pin(async move {
            drop(self.gate.lock().await);
            result
        })
    }
}

struct Targets;

impl TargetsView for Targets {
    fn active_targets(&self) -> Vec<TargetStatus> {
        let target = |pool: &str, health: &'static str, error: &str, last: i64| TargetStatus {
            discovered_labels: labels_from_pairs(&[("__address__", "a:1")]),
            labels: labels_from_pairs(&[("instance", "a:1"), ("job", pool)]),
            scrape_pool: pool.into(),
            scrape_url: "http://a:1/metrics".into(),
            global_url: "http://a:1/metrics".into(),
            last_error: error.into(),
            last_scrape_ms: last,
            last_scrape_duration: 0.025,
            health,
            interval_ms: 15_000,
            timeout_ms: 10_000,
            last_warning: if pool == "y" {
                "2 series too long".into()
            } else {
                String::new()
            },
            ..TargetStatus::default()
        };
        vec![target("x", "up", "", NOW), target("y", "unknown", "", 0)]
    }

    fn dropped_targets(&self) -> (Vec<TargetStatus>, BTreeMap<String, usize>) {
        let target = TargetStatus {
            discovered_labels: labels_from_pairs(&[("__address__", "c:1")]),
            scrape_pool: "x".into(),
            ..TargetStatus::default()
        };
        (
            vec![target],
            [("x".to_owned(), 1), ("y".to_owned(), 0)].into(),
        )
    }

    fn scrape_pools(&self) -> Vec<String> {
        vec!["x".into(), "y".into()]
    }

    fn target_metadata(&self) -> Vec<(Labels, Vec<Arc<MetricMetadata>>)> {
        let entry = |family: &str| {
            let help = format!("help of {family}");
            Arc::new(MetricMetadata {
                family: family.into(),
                kind: MetricKind::Gauge,
                help,
                unit: String::new(),
            })
        };
        let target = |job: &str| labels_from_pairs(&[("instance", "a:1"), ("job", job)]);
        vec![
            (target("x"), vec![entry("one"), entry("two")]),
            (target("y"), vec![entry("one")]),
        ]
    }

    fn relabel_rules(&self, pool: &str) -> Option<Vec<Rule>> {
        let rule = |config| Rule::new(config, NameScheme::Utf8).unwrap();
        let rename = RelabelConfig {
            source_labels: vec!["a".into()],
            target_label: "b".into(),
            ..RelabelConfig::default()
        };
        let drop = RelabelConfig {
            source_labels: vec!["b".into()],
            regex: "bad".into(),
            action: Action::Drop,
            ..RelabelConfig::default()
        };
        (pool == "x").then(|| vec![rule(rename), rule(drop)])
    }
}

/// The series deletions that the mock storage received: tenant, number of selectors and time range.
type Deleted = Arc<Mutex<Vec<(TenantId, usize, TimeRange)>>>;

struct Storage(Deleted);

struct NoPieces;

impl model::seam::PieceStream for NoPieces {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async { Ok(None) })
    }
}

impl model::seam::BackupSource for Storage {
    fn fetch_cluster_identity_and_raft_groups(
        &self,
    ) -> BoxFuture<'_, Result<model::seam::BackupPlan, Failure>> {
        Box::pin(async {
            Ok(model::seam::BackupPlan {
                cluster_id: "1".into(),
                groups: vec![0],
            })
        })
    }

    fn export_raft_group_snapshot(
        &self,
        _: u64,
        _: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn model::seam::PieceStream>, Failure>> {
        Box::pin(async { Ok(Box::new(NoPieces) as _) })
    }

    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }
}

impl StorageView for Storage {
    fn backup_source(&self) -> Option<&dyn model::seam::BackupSource> {
        Some(self)
    }

    fn delete_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: &'a [Vec<Matcher>],
        range: TimeRange,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        self.0.lock().push((tenant.clone(), selectors.len(), range));
        Box::pin(async { Ok(()) })
    }

    fn purge_deleted_samples(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }

    fn create_snapshot(&self) -> BoxFuture<'_, Result<String, Failure>> {
        Box::pin(async { Ok("20260102T030405Z-000000000000002a".to_owned()) })
    }

    fn storage_status<'a>(
        &'a self,
        tenant: &'a TenantId,
        limit: usize,
        _: &'a model::seam::QueryBudget,
    ) -> BoxFuture<'a, Result<StorageStatus, Failure>> {
        if *tenant != TenantId::anonymous() {
            return Box::pin(async { Ok(StorageStatus::default()) });
        }
        let many = (0..20)
            .map(|n| (format!("m{n}"), 20 - n))
            .take(limit)
            .collect();
        let status = StorageStatus {
            series: 3,
            label_pairs: 4,
            chunks: 5,
            min_time: 1,
            max_time: NOW,
            series_by_metric: many,
            ..StorageStatus::default()
        };
        Box::pin(async { Ok(status) })
    }
}

/// A fake cluster of two nodes, one of them unreachable, and one shard with a replica on each.
struct Cluster;

impl ClusterView for Cluster {
    fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        let member = |n: u64| MemberStatus {
            node: NodeId(n),
            name: format!("n{n}"),
            zone: "z".into(),
            address: format!("h{n}:9095"),
            is_reachable: n == 1,
            meta_voter: n == 1,
            meta_leader: n == 1,
            replicas: 1,
            led_shards: usize::from(n == 1),
            is_storage_node: true,
            drained: n == 2,
            disk_full: n == 1,
            is_stalled: false,
            drift: vec![("retention".into(), "30d".into(), "15d".into())],
            cold_storage: (n == 1).then(|| model::seam::ColdStorageStatus {
                files: 4,
                bytes: 900,
                waiting_files: 2,
                cache_bytes: 70,
                problems: vec!["no response".into()],
            }),
        };

        let view = ReplicaView {
            quarantined: false,
            applied: 9,
            committed: 9,
            is_leader: true,
            ready: true,
            failed: false,
            is_voter: true,
            disk_full: true,
        };
        let replica = |n: u64, view: Option<ReplicaView>| ReplicaStatus {
            replica: ReplicaId(n + 10),
            node: NodeId(n),
            view,
            lag: if view.is_some() { 0 } else { 9 },
            leaving: n == 2,
        };
        let shard = ShardStatus {
            shard: ShardId(1),
            leader: Some(NodeId(1)),
            replicas: vec![replica(1, Some(view)), replica(2, None)],
            missing: 1,
        };

        Box::pin(std::future::ready(ClusterStatus {
            name: "eu".into(),
            id: 7,
            node: NodeId(1),
            waits_for: String::new(),
            members: vec![member(1), member(2)],
            shards: vec![shard],
            moves: vec![MoveStatus {
                shard: ShardId(1),
                from: "n2".into(),
                to: "n1".into(),
                bytes: 5,
                total: 10,
                seconds_left: Some(3),
            }],
            settings_version: 2,
            settings: BTreeMap::from([("replication-factor".to_owned(), "3".to_owned())]),
            splits: String::new(),
            scrub: "1 of 2 parts read".into(),
        }))
    }

    fn change_cluster_settings(
        &self,
        changes: Vec<(String, String)>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let is_valid = changes == [("replication-factor".to_owned(), "3".to_owned())];
        let result = if is_valid {
            Ok(())
        } else {
            Err(Failure::invalid("there is no such setting"))
        };
        Box::pin(std::future::ready(result))
    }

    fn transfer_leader(&self, shard: ShardId, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        let is_valid = (shard, node.as_str()) == (ShardId(1), "n1");
        let lagging = || Failure::unavailable("it is behind", std::time::Duration::from_secs(1));
        Box::pin(std::future::ready(if is_valid {
            Ok(())
        } else {
            Err(lagging())
        }))
    }

    fn remove_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        let result = if node == "n2" {
            Ok(())
        } else {
            Err(Failure::invalid("it has replicas"))
        };
        Box::pin(std::future::ready(result))
    }

    fn admin_status_notices(&self) -> Vec<String> {
        vec!["the certificate of n2 runs out".into()]
    }

    fn release_snapshot(&self, name: String) -> BoxFuture<'_, Result<(), Failure>> {
        let result = match name.starts_with("2026") {
            true => Ok(()),
            false => Err(Failure::invalid("no objects are kept for it")),
        };
        Box::pin(std::future::ready(result))
    }

    fn replace_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        let result = if node == "n2" {
            Ok(())
        } else {
            Err(Failure::invalid("it still answers"))
        };
        Box::pin(std::future::ready(result))
    }

    fn start_replica_move(
        &self,
        shard: ShardId,
        from: String,
        to: String,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let is_valid = (shard, from.as_str(), to.as_str()) == (ShardId(1), "n1", "n2");
        let result = if is_valid {
            Ok(())
        } else {
            Err(Failure::invalid("it has no copy"))
        };
        Box::pin(std::future::ready(result))
    }

    fn set_drained(
        &self,
        node: String,
        drained: bool,
        fewer_zones: bool,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let is_valid = node == "n2" && (fewer_zones || !drained);
        let result = if is_valid {
            Ok(())
        } else {
            Err(Failure::invalid("too few would be left"))
        };
        Box::pin(std::future::ready(result))
    }

    fn rebalance_replicas(&self, dry_run: bool) -> BoxFuture<'_, Result<Rebalancing, Failure>> {
        let planned = PlannedMove {
            shard: ShardId(1),
            from: "n1".into(),
            to: "n2".into(),
            bytes: 7,
        };
        Box::pin(std::future::ready(Ok(Rebalancing {
            moves: Vec::from_iter(dry_run.then_some(planned)),
            obstacles: vec!["n2 is full".into()],
        })))
    }

    fn describe_capacity(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(vec!["add a node".into()]))
    }
}

/// The router under test, with handles to the fakes behind it.
pub(crate) struct Server {
    pub(crate) router: Router,
    pub(crate) sink: Arc<Sink>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) not_ready_reason: Arc<Mutex<Option<String>>>,
    pub(crate) frontend: query::Frontend,
    pub(crate) metrics: ApiMetrics,
    pub(crate) reload_results: Arc<Mutex<Vec<Result<(), String>>>>,
    pub(crate) quit_requested: Arc<AtomicBool>,
    pub(crate) deleted: Deleted,
    pub(crate) web: WebSource,
    pub(crate) notifications: Arc<Notifications>,
    pub(crate) external_labels: Arc<Mutex<Labels>>,
}

/// An HTTP response whose body has been read completely.
pub(crate) struct TestResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl TestResponse {
    pub(crate) fn body_text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub(crate) fn body_json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e} in {}", self.body_text()))
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }
}

/// A web UI with placeholder files, and without settings, manual or dashboard files.
struct Ui;

impl UiSource for Ui {
    fn html_document(&self) -> &'static str {
        "<!doctype html>"
    }

    fn static_assets(&self) -> &'static [(&'static str, &'static str, &'static str)] {
        &[
            (
                "/ui/app.js",
                "text/javascript; charset=utf-8",
                "import './cluster.js';",
            ),
            (
                "/ui/cluster.js",
                "text/javascript; charset=utf-8",
                "export {};",
            ),
            ("/ui/app.css", "text/css; charset=utf-8", "body {}"),
            ("/favicon.ico", "image/svg+xml", "<svg/>"),
        ]
    }

    fn assets_version(&self) -> &'static str {
        "1"
    }

    fn to_safe_html(
        &self,
        text: &str,
        _: bool,
        _: &model::seam::QueryBudget,
    ) -> Result<Result<String, String>, Failure> {
        Ok(Ok(text.to_owned()))
    }

    fn ui_settings(&self) -> serde_json::Value {
        serde_json::json!({})
    }

    fn documentation_page(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn load_dashboards(&self) -> BoxFuture<'_, Result<Vec<DashboardFile>, Failure>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

pub(crate) fn build_test_server_with_defaults() -> Server {
    build_test_server_with_settings(Settings::default(), query::Config::default())
}

/// Builds a server on which every client without credentials is an administrator.
pub(crate) fn build_test_server_with_settings(settings: Settings, config: query::Config) -> Server {
    let anonymous_roles = vec![api::AnonymousRoles {
        address: None,
        roles: vec![api::web::Role::Admin],
        qualifier: None,
    }];
    let settings = Settings {
        anonymous_roles,
        ..settings
    };
    build_test_server_with_exact_settings(settings, config)
}

pub(crate) fn build_test_server_with_exact_settings(
    settings: Settings,
    config: query::Config,
) -> Server {
    let mut registry = Registry::default();
    let reader = Arc::new(Reader {
        shards: build_test_shards(),
        is_down: AtomicBool::new(false),
    });
    let clock = Arc::new(ManualClock::new(NOW));
    let frontend = query::Frontend::new(
        Arc::clone(&reader) as _,
        config,
        Arc::clone(&clock) as _,
        &mut registry,
    );
    let metrics = ApiMetrics::register(&mut registry);

    let sink = Arc::new(Sink::default());
    let readiness = Arc::new(Readiness::default());
    readiness.set_lifecycle_state(ReadyState::Ready);
    let not_ready_reason: Arc<Mutex<Option<String>>> = Arc::default();
    let shared_reason = Arc::clone(&not_ready_reason);
    let reloads: Arc<Mutex<Vec<Result<(), String>>>> = Arc::default();
    let quits = Arc::new(AtomicBool::new(false));
    let deleted = Deleted::default();
    let web: WebSource = Arc::new(ArcSwap::from_pointee(
        Web::new(WebSettings::default()).unwrap(),
    ));
    let notifications = Arc::new(Notifications::default());
    let external: Arc<Mutex<Labels>> = Arc::default();
    let shared_external = Arc::clone(&external);
    let next_reload = Arc::clone(&reloads);
    let quit = Arc::clone(&quits);

    let state = ApiState {
        cardinality: None,
        erasure: Some(Arc::new(|| {
            Box::pin(async { Ok(model::seam::ErasureStatus::default()) })
        })),
        import_space: None,
        frontend: frontend.clone(),
        local_frontend: frontend.clone(),
        federation: Arc::new(query::Federation::new(Arc::clone(&reader) as _)),
        sink: Arc::clone(&sink) as _,
        targets: Arc::new(Targets),
        storage: Arc::new(Storage(Arc::clone(&deleted))),
        cluster: Arc::new(Cluster),
        rules: None,
        registry: Arc::new(registry),
        metrics: metrics.clone(),
        clock,
        settings,
        build: BuildInfo {
            prometheus_version: "3.16.0".into(),
            isobar_version: "0.1.0".into(),
            ..BuildInfo::default()
        },
        flags: [("config.file".to_owned(), "prometheus.yml".to_owned())].into(),
        inactive_settings: Arc::new(|| vec!["rule_files: rules are not evaluated yet".into()]),
        config_text: Arc::new(|| "global:\n  scrape_interval: 15s\n".into()),
        pool_config: Arc::new(|pool| (pool == "x").then(|| "job_name: x\n".to_owned())),
        external_labels: Arc::new(move || shared_external.lock().clone()),
        web: Arc::clone(&web),
        notifications: Arc::clone(&notifications),
        read_permits: api::ReadPermits::new(2),
        write_permits: WritePermits::default(),
        rejections: Arc::default(),
        ha: None,
        recent_queries: Arc::default(),
        recover: Some(Arc::new(|request| {
            Box::pin(async move { Ok(request.lost) })
        })),
        usage: None,
        ui: Some(Arc::new(Ui)),
        saved_dashboards: None,
        saved_mappings: None,
        single_tenant: api::SingleTenant::new(
            Arc::new(|| vec![TenantId::new("team-a").unwrap()]),
            None,
        ),
        definitions: None,
        otlp_settings: Arc::new(Arc::default),
        runtime_info: Arc::new(|| RuntimeInfo {
            start_ms: NOW,
            working_dir: "/x".into(),
            retention: "15d".into(),
            reload_success: true,
            ..RuntimeInfo::default()
        }),
        readiness: Arc::clone(&readiness),
        not_ready_reason: Arc::new(move || shared_reason.lock().clone()),
        reload: Arc::new(move || {
            let outcome = next_reload.lock().pop().unwrap_or(Ok(()));
            Box::pin(async move { outcome })
        }),
        profile: Arc::new(|kind, duration| {
            Box::pin(async move { Ok(format!("{kind:?} {duration:?}").into_bytes()) })
        }),
        quit: Arc::new(move || quit.store(true, Ordering::Relaxed)),
    };

    let router = build_router(state);
    Server {
        router,
        sink,
        reader,
        readiness,
        not_ready_reason,
        frontend,
        metrics,
        reload_results: reloads,
        quit_requested: quits,
        deleted,
        web,
        notifications,
        external_labels: external,
    }
}

impl Server {
    pub(crate) async fn send_request(&self, request: Request<Body>) -> TestResponse {
        let response = self.router.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes().to_vec();
        TestResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        }
    }

    pub(crate) async fn send_without_body(&self, method: &str, path: &str) -> TestResponse {
        self.send_request(
            Request::builder()
                .method(method)
                .uri(path)
                .body(Body::empty())
                .unwrap(),
        )
        .await
    }

    pub(crate) async fn get(&self, path: &str) -> TestResponse {
        self.send_without_body("GET", path).await
    }

    pub(crate) async fn post_form(&self, path: &str, form: &str) -> TestResponse {
        let request =
            Request::post(path).header("content-type", "application/x-www-form-urlencoded");
        self.send_request(request.body(Body::from(form.to_owned())).unwrap())
            .await
    }

    /// Sends a GET request, asserts success, and returns the `data` field.
    pub(crate) async fn get_response_data(&self, path: &str) -> serde_json::Value {
        let response = self.get(path).await;
        assert_eq!(response.status, 200, "{path}: {}", response.body_text());
        assert_eq!(
            response.header("content-type"),
            "application/json",
            "{path}"
        );
        let json = response.body_json();
        assert_eq!(json["status"], "success");
        json["data"].clone()
    }

    /// Sends a GET request and asserts an error with the given status, type and text. Then asserts
    /// that a simple query still works.
    pub(crate) async fn assert_get_rejected(&self, path: &str, code: u16, kind: &str, text: &str) {
        let response = self.get(path).await;
        assert_api_error_response(&response, code, kind, text, path);
        assert_eq!(
            self.get("/api/v1/query?query=1").await.status,
            200,
            "after {path}"
        );
    }
}

pub(crate) fn assert_api_error_response(
    response: &TestResponse,
    code: u16,
    kind: &str,
    text: &str,
    context: &str,
) {
    assert_eq!(response.status, code, "{context}: {}", response.body_text());
    let json = response.body_json();
    assert_eq!(
        (&json["status"], &json["errorType"]),
        (&"error".into(), &kind.into()),
        "{context}: {json}"
    );
    let message = json["error"].as_str().unwrap();
    assert!(message.contains(text), "{context}: {message}");
    assert!(json.get("data").is_none());
}
