//! Tests queries over a healthy region and one that is slow or fails, in virtual time.

use futures::future::join_all;
use model::seam::fake::MemorySource;
use model::seam::{BoxFuture, ReadLevel, SeriesSource, ShardReader, SystemClock};
use model::{Labels, Matcher, ShardId, TimeRange};
use prometheus_client::registry::Registry;

use super::*;
use crate::{
    Config, Federation, Frontend, LinkStatus, MissingRegions, Options, QueryError, Region,
    RegionLink,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

struct SingleShardReader(Arc<MemorySource>);

impl ShardReader for SingleShardReader {
    fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        vec![ShardId(0)]
    }

    fn snapshot(
        &self,
        _: ShardId,
        _: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(async { Ok(Arc::clone(&self.0) as _) })
    }
}

fn query_frontend_with_shard_reader(reader: Arc<dyn ShardReader>) -> Frontend {
    let config = Config {
        max_concurrency: 2,
        ..Config::default()
    };
    Frontend::new(
        reader,
        config,
        Arc::new(SystemClock::new()),
        &mut Registry::default(),
    )
}

/// A mock region that responds after `delay`, or fails with `error` if that is set.
#[derive(Default)]
struct MockRegion {
    delay: Mutex<Duration>,
    error: Mutex<Option<Code>>,
    /// The request timeout for this region, if it differs from [`TIMEOUT`].
    timeout: Option<Duration>,
}

impl RegionTransport for MockRegion {
    fn send_request<'a>(
        &'a self,
        _: &'a TenantId,
        request: Vec<u8>,
        _: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        let delay = *self.delay.lock();
        let error = *self.error.lock();
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            if let Some(code) = error {
                return Err(Failure::new(code, "over its limit"));
            }

            // The fragment is evaluated on this thread, because virtual time would not wait for
            // another thread.
            let mut source = MemorySource::new();
            source.push(&Labels::from_pairs([("__name__", "up")]).unwrap(), 0, 1.0);
            let fragment = engine::distribute::Fragment::decode(&request)?;
            let context = fragment.eval_context(model::seam::QueryBudget::unlimited());
            Ok(engine::distribute::evaluate_pushed_down_subexpressions(
                &fragment.parts,
                &source,
                &context,
                0,
            )?
            .encode())
        })
    }
}

impl RegionLink for MockRegion {
    fn shared_settings(&self) -> Option<String> {
        None
    }

    fn accepts_tenant(&self, _: &TenantId) -> bool {
        true
    }

    fn get<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>, Failure>> {
        unreachable!("queries use the transport")
    }

    fn send_alertmanager_request<'a>(
        &'a self,
        _: Option<&'a TenantId>,
        _: http::Method,
        _: &'a str,
        _: Vec<u8>,
    ) -> BoxFuture<'a, Result<http::Response<Vec<u8>>, Failure>> {
        unreachable!("queries use the transport")
    }

    fn cluster_id(&self) -> Option<u64> {
        None
    }

    fn probe_region_endpoints<'a>(&'a self, _: &'a TenantId) -> BoxFuture<'a, LinkStatus> {
        unreachable!("queries use the transport")
    }
}

fn request_limiter_for_mock_region(name: &str, mock: &Arc<MockRegion>) -> Arc<RegionGate> {
    let limits = GateLimits {
        timeout: mock.timeout.unwrap_or(TIMEOUT),
        short_timeout: SECOND,
        max_concurrency: 2,
        max_queued: 100,
    };
    RegionGate::new(
        name.to_owned(),
        Arc::clone(mock) as _,
        limits,
        Counter::default(),
    )
}

/// Returns a frontend over the regions `eu` (healthy) and `lab`, and the mock of `lab`.
fn query_frontend_over_two_regions(is_lab_required: bool) -> (Frontend, Arc<MockRegion>) {
    query_frontend_over_two_regions_with_mock(Arc::default(), is_lab_required)
}

fn query_frontend_over_two_regions_with_mock(
    lab: Arc<MockRegion>,
    is_lab_required: bool,
) -> (Frontend, Arc<MockRegion>) {
    let region = |name: &str, mock: Arc<MockRegion>, required| Region {
        name: name.to_owned(),
        label: Some(name.to_owned()),
        has_replicas: false,
        is_federation: false,
        is_isobar: true,
        digests: None,
        required,
        has_credentials: false,
        trust_silences: false,
        gate: request_limiter_for_mock_region(name, &mock),
        link: mock,
        raw: Arc::new(MemorySource::new()),
        store: None,
    };

    let federation = Arc::new(Federation::new(Arc::new(SingleShardReader(Arc::new(
        MemorySource::new(),
    )))));
    federation.set_regions(vec![
        region("eu", Arc::default(), true),
        region("lab", Arc::clone(&lab), is_lab_required),
    ]);
    (query_frontend_with_shard_reader(federation), lab)
}

/// Runs an instant query and returns its warnings.
async fn run_instant_query_and_return_warnings(
    frontend: &Frontend,
    text: &str,
    timeout: Option<Duration>,
) -> Result<Vec<String>, QueryError> {
    let missing = MissingRegions::new(false);
    let options = Options {
        timeout,
        missing_regions: Some(missing.clone()),
        ..Options::for_tenant(TenantId::anonymous())
    };
    frontend.instant_query(text, 0, &options).await?;
    Ok(missing.warning_messages())
}

#[tokio::test]
async fn queries_waiting_for_a_region_release_their_concurrency_permits() {
    let (frontend, lab) = query_frontend_over_two_regions(true);
    *lab.delay.lock() = HOUR;

    tokio::select! {
        biased;
        _ = join_all((0..10).map(|_| run_instant_query_and_return_warnings(&frontend, "sum(up)", None))) => panic!("the query of eu waited for lab"),
        warnings = run_instant_query_and_return_warnings(&frontend, "sum(up{__region__='eu'})", None) => assert!(warnings.unwrap().is_empty()),
    }
}

#[tokio::test]
async fn a_short_query_timeout_omits_an_optional_region() {
    let (frontend, lab) = query_frontend_over_two_regions(false);
    *lab.delay.lock() = HOUR;

    // Tokio's paused clock advances only while no task is running.
    tokio::time::pause();
    let mut query = std::pin::pin!(run_instant_query_and_return_warnings(
        &frontend,
        "sum(up)",
        Some(25 * SECOND)
    ));
    assert!(timeout(19 * SECOND, &mut query).await.is_err());
    tokio::time::advance(SECOND).await;
    tokio::time::resume();

    assert_eq!(
        query.await.unwrap(),
        ["region lab is not available: no response within the query's timeout"]
    );
}

#[tokio::test]
async fn region_that_the_result_does_not_need_is_omitted_before_its_timeout() {
    let (frontend, lab) = query_frontend_over_two_regions(true);
    *lab.delay.lock() = HOUR;
    let missing =
        MissingRegions::new(true).with_regions_not_needed_for_result(["lab".to_owned()].into());
    let options = Options {
        missing_regions: Some(missing.clone()),
        ..Options::for_tenant(TenantId::anonymous())
    };

    frontend
        .instant_query("sum(up)", 0, &options)
        .await
        .unwrap();

    // The message shows that the short wait expired; the region's own timeout has a different
    // message.
    assert_eq!(
        missing.warning_messages(),
        ["region lab is not available: no response within the query's timeout"]
    );
}

#[tokio::test]
async fn the_timeout_of_a_region_covers_both_round_trips_of_a_join() {
    let lab = MockRegion {
        delay: Mutex::new(SECOND * 3 / 5),
        timeout: Some(SECOND),
        ..MockRegion::default()
    };
    let (frontend, _) = query_frontend_over_two_regions_with_mock(Arc::new(lab), false);
    let warnings = run_instant_query_and_return_warnings(
        &frontend,
        "sum(up * on () group_left count(up))",
        None,
    )
    .await
    .unwrap();
    assert!(
        warnings.concat().starts_with("region lab is not available"),
        "{warnings:?}"
    );
}

#[tokio::test]
async fn region_errors_name_the_region_and_fail_the_query_only_if_it_is_required() {
    for code in [
        Code::Invalid,
        Code::Execution,
        Code::TooMany,
        Code::Timeout,
        Code::Internal,
        Code::Unavailable,
    ] {
        for is_required in [false, true] {
            let (frontend, lab) = query_frontend_over_two_regions(is_required);
            *lab.error.lock() = Some(code);

            let outcome = run_instant_query_and_return_warnings(&frontend, "sum(up)", None).await;
            assert_eq!(outcome.is_err(), is_required, "{code:?}");
            assert!(
                !matches!(outcome, Err(QueryError::Parse(_))),
                "it is not the user's mistake"
            );
            let text = outcome.map_or_else(|error| error.to_string(), |warnings| warnings.concat());
            assert!(
                text.starts_with("region lab ") && text.contains("over its limit"),
                "{text}"
            );
        }
    }
}

/// Sends a request and returns how long it took, in seconds.
async fn measure_request_seconds(gate: &Arc<RegionGate>, tenant: &str, class: RequestClass) -> u64 {
    let started = Instant::now();
    gate.send_request(
        TenantId::new(tenant).unwrap(),
        class,
        encode_empty_query_fragment(),
        Warnings::default(),
    )
    .await
    .ok();
    started.elapsed().as_secs()
}

fn encode_empty_query_fragment() -> Vec<u8> {
    let fragment = engine::distribute::Fragment {
        tenant: TenantId::anonymous(),
        shards: Vec::new(),
        epoch: model::Epoch(0),
        read_level: ReadLevel::Linearizable,
        deadline: HOUR,
        memory_bytes: 0,
        is_rule: false,
        counts_series: false,
        reports_versions: false,
        lookback_ms: 1,
        features: engine::Features::default(),
        step_count_grid: None,
        parts: Vec::new(),
        extra_label: None,
    };
    fragment.encode()
}

/// Returns a region's request limiter, whose circuit breaker is open for the queries of tenant `a`,
/// and the mock of the region.
async fn region_with_open_circuit_breaker() -> (Arc<RegionGate>, Arc<MockRegion>) {
    let lab = Arc::new(MockRegion {
        delay: HOUR.into(),
        ..MockRegion::default()
    });
    let gate = request_limiter_for_mock_region("lab", &lab);

    let waits =
        join_all((0..9).map(|_| measure_request_seconds(&gate, "a", RequestClass::Query))).await;
    assert_eq!(
        waits, [30; 9],
        "the wait for a permit counts against the timeout"
    );
    (gate, lab)
}

#[tokio::test(start_paused = true)]
async fn repeated_timeouts_open_the_circuit_breaker_for_one_tenant_and_request_class() {
    let (gate, _) = region_with_open_circuit_breaker().await;
    for _ in 0..200 {
        assert_eq!(
            measure_request_seconds(&gate, "a", RequestClass::Query).await,
            1
        );
    }
    assert_eq!(
        measure_request_seconds(&gate, "a", RequestClass::Rule).await,
        30
    );
    assert_eq!(
        measure_request_seconds(&gate, "b", RequestClass::Query).await,
        30
    );

    tokio::time::sleep(HOUR).await;
    assert_eq!(
        measure_request_seconds(&gate, "a", RequestClass::Query).await,
        30
    );
}

#[tokio::test(start_paused = true)]
async fn success_closes_the_circuit_breaker_even_after_the_caller_gave_up() {
    let (gate, lab) = region_with_open_circuit_breaker().await;
    *lab.delay.lock() = 5 * SECOND;

    assert_eq!(
        measure_request_seconds(&gate, "a", RequestClass::Query).await,
        1
    );
    tokio::time::sleep(5 * SECOND).await;
    assert_eq!(
        measure_request_seconds(&gate, "a", RequestClass::Query).await,
        5
    );
}
