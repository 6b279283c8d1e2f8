//! Tests of the refresh loop, and the helpers with which the mechanisms are tested.

use std::sync::atomic::{AtomicU16, Ordering};

use http_client::{ProxyConfig, Secret};
use parking_lot::Mutex;
use testkit::mock_http::{
    BackgroundServer, MockServer, RecordedRequest, TestResponse, http_response,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::config::Discovery;
use crate::meta_labels::format_target_groups;
use crate::{Source, Update};

/// Responses, keyed by path and query.
pub(crate) type Pages = &'static [(&'static str, &'static str)];

pub(crate) fn json_response(status: u16, body: impl Into<String>) -> TestResponse {
    let body: String = body.into();
    http_response(status, &[("content-type", "application/json")], body)
}

fn page_response(pages: Pages, request: &RecordedRequest) -> TestResponse {
    match pages.iter().find(|(path, _)| *path == request.uri) {
        Some((_, body)) => json_response(200, *body),
        None => json_response(404, ""),
    }
}

/// Starts a mock server that serves `pages`, and responds with 404 otherwise.
pub(crate) async fn start_mock_service(pages: Pages) -> MockServer {
    MockServer::start(move |request| page_response(pages, request)).await
}

/// Makes some requests to a mock fail. Clones share the setting.
#[derive(Clone, Default)]
pub(crate) struct Fault(Arc<Mutex<Option<(&'static str, u16)>>>);

impl Fault {
    /// Fails the requests whose URI or body contains `text`.
    pub(crate) fn start(&self, text: &'static str, status: u16) {
        *self.0.lock() = Some((text, status));
    }

    pub(crate) fn end(&self) {
        *self.0.lock() = None;
    }

    /// Returns the error response if `request` is to fail.
    pub(crate) fn response_to(&self, request: &RecordedRequest) -> Option<TestResponse> {
        let (text, status) = (*self.0.lock())?;
        let body = String::from_utf8_lossy(&request.body);
        (request.uri.contains(text) || body.contains(text)).then(|| json_response(status, ""))
    }
}

/// Like [`start_mock_service`], with a fault that is not active yet.
pub(crate) async fn start_faulty_service(pages: Pages) -> (MockServer, Fault) {
    let fault = Fault::default();
    let shared = fault.clone();
    let respond = move |request: &RecordedRequest| {
        (shared.response_to(request)).unwrap_or_else(|| page_response(pages, request))
    };
    (MockServer::start(respond).await, fault)
}

fn config(kind: Kind) -> Refreshed {
    Refreshed {
        kind,
        refresh: Duration::from_millis(100),
        http: HttpConfig::default(),
    }
}

/// Returns the error of a refresh, or else one line for each failed lookup and then for each
/// target.
pub(crate) fn format_refresh(
    (outcome, report): (Result<Vec<TargetGroup>, ApiError>, Report),
) -> String {
    let failures = report.failures.iter();
    let failures: String = failures.map(|(_, error)| format!("{error}\n")).collect();
    match outcome {
        Ok(groups) => failures + &format_target_groups(&groups),
        Err(error) => error.to_string(),
    }
}

impl RefreshedSource {
    pub(crate) fn for_tests(kind: Kind) -> Self {
        let mut context = Context::for_tests();
        context.environment_proxy = None;
        Self::new(&config(kind), &context)
    }

    /// Runs one refresh; see [`format_refresh`].
    pub(crate) async fn refresh_and_format(&self) -> String {
        format_refresh(self.refresh().await)
    }
}

/// Runs the first refresh of `kind`; see [`format_refresh`].
pub(crate) async fn discover_and_format_targets(kind: Kind) -> String {
    RefreshedSource::for_tests(kind).refresh_and_format().await
}

/// Asserts that a failure of the request that contains `text` is reported, and changes none of the
/// known targets.
pub(crate) async fn assert_failed_lookup_keeps_targets(
    kind: Kind,
    fault: &Fault,
    text: &'static str,
) {
    let source = RefreshedSource::for_tests(kind);
    let (known, report) = source.refresh().await;
    let known = known.unwrap();
    assert!(
        !known.is_empty() && report.failures.is_empty(),
        "{report:?}"
    );

    fault.start(text, 403);
    let (groups, report) = source.refresh().await;
    fault.end();
    assert_eq!(groups.unwrap(), known, "{text}");
    assert_eq!(
        (report.failures.len(), report.missing.len()),
        (1, 0),
        "{text}"
    );
}

/// A running source, which stops when it is dropped.
struct Running {
    updates: mpsc::Receiver<Update>,
    health: SourceHealth,
    _stop: tokio_util::sync::DropGuard,
}

impl Running {
    fn start(kind: &Kind, context: &Context) -> Self {
        let config = Discovery::Refreshed(Box::new(config(kind.clone())));
        let source = Source::new(&config, context);
        let health = source.health();
        let (sender, updates) = mpsc::channel(1);
        let stop = CancellationToken::new();
        tokio::spawn(source.run_service_discovery(0, sender, stop.clone()));
        Self {
            updates,
            health,
            _stop: stop.drop_guard(),
        }
    }

    /// Returns the addresses and the number of missing parts of the next update.
    async fn next_update(&mut self) -> (String, usize) {
        let update = self.updates.recv().await.unwrap();
        let addresses: Vec<_> = update.groups.iter().map(|g| g.targets.join("")).collect();
        (addresses.join(" "), update.missing_parts.len())
    }
}

async fn wait_for_more_failures(context: &Context, mechanism: &'static str, count: u64) {
    let failures = context.refresh_failures(mechanism);
    let before = failures.get();
    while failures.get() < before + count {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

const OVH_PAGES: Pages = &[
    ("/auth/time", "1700000000"),
    ("/vps", r#"["a", "b"]"#),
    ("/vps/a", r#"{"name": "a"}"#),
    ("/vps/a/ips", r#"["192.0.2.1"]"#),
    ("/vps/b", r#"{"name": "b"}"#),
    ("/vps/b/ips", r#"["192.0.2.2"]"#),
];
/// OVHcloud's status for a server that has expired; see `ResourceExpiredError` in python-ovh.
const EXPIRED: u16 = 460;

fn ovhcloud(server: String) -> Kind {
    Kind::OvhCloud(hosting::ovhcloud::OvhCloud {
        server,
        service: hosting::ovhcloud::Service::Vps,
        application_key: Secret::new("app"),
        application_secret: Secret::new("secret"),
        consumer_key: Secret::new("user"),
    })
}

#[tokio::test]
async fn failing_list_keeps_the_last_targets() {
    let (server, fault) = start_faulty_service(OVH_PAGES).await;
    let context = Context::for_tests();
    let mut running = Running::start(&ovhcloud(server.url("")), &context);
    assert_eq!(running.next_update().await.0, "192.0.2.1 192.0.2.2");

    fault.start("/vps", 403);
    wait_for_more_failures(&context, "ovhcloud", 4).await;
    assert!(running.updates.try_recv().is_err());
    assert!(running.health.has_been_failing_for(Duration::ZERO));
}

#[tokio::test]
async fn expired_server_is_counted_and_costs_the_others_nothing() {
    let (server, fault) = start_faulty_service(OVH_PAGES).await;
    fault.start("/vps/a", EXPIRED);
    let context = Context::for_tests();
    let mut running = Running::start(&ovhcloud(server.url("")), &context);
    assert_eq!(running.next_update().await, ("192.0.2.2".into(), 1));
    assert!(context.refresh_failures("ovhcloud").get() > 0);
    assert!(!running.health.has_been_failing_for(Duration::ZERO));

    fault.end();
    let both = ("192.0.2.1 192.0.2.2".into(), 0);
    assert_eq!(running.next_update().await, both);
}

#[tokio::test]
async fn known_target_of_a_failing_item_survives_a_reload() {
    let (server, fault) = start_faulty_service(OVH_PAGES).await;
    let (kind, context) = (ovhcloud(server.url("")), Context::for_tests());
    let mut old = Running::start(&kind, &context);
    let both = old.next_update().await;

    fault.start("/vps/a/ips", 403);
    wait_for_more_failures(&context, "ovhcloud", 1).await;
    let mut new = Running::start(&kind, &context);
    drop(old);
    assert_eq!(new.next_update().await, both);
}

#[tokio::test]
async fn first_list_is_not_sent_while_every_item_fails() {
    let (server, fault) = start_faulty_service(OVH_PAGES).await;
    fault.start("/vps/", 403);
    let context = Context::for_tests();
    let mut running = Running::start(&ovhcloud(server.url("")), &context);
    wait_for_more_failures(&context, "ovhcloud", 4).await;
    assert!(running.updates.try_recv().is_err());
    assert!(running.health.has_been_failing_for(Duration::ZERO));
}

#[tokio::test]
async fn transient_errors_are_retried_within_a_refresh() {
    let requests = AtomicU16::new(0);
    let server = MockServer::start(
        move |request| match requests.fetch_add(1, Ordering::SeqCst) {
            0 => json_response(503, ""),
            2 => json_response(429, ""),
            _ => page_response(OVH_PAGES, request),
        },
    )
    .await;
    let found = discover_and_format_targets(ovhcloud(server.url(""))).await;
    assert_eq!(found.lines().count(), 2, "{found}");
    assert_eq!(server.take_requests().len(), OVH_PAGES.len() + 2);
}

#[tokio::test]
async fn response_may_take_longer_than_the_refresh_interval() {
    let server = BackgroundServer::start(|request| {
        if request.uri == "/vps" {
            // Three refresh intervals.
            request.client_disconnects_within(Duration::from_millis(300));
        }
        Ok(page_response(OVH_PAGES, request))
    })
    .unwrap();
    let found = discover_and_format_targets(ovhcloud(format!("http://{}", server.address))).await;
    assert_eq!(found.lines().count(), 2, "{found}");
}

#[tokio::test]
async fn mechanism_without_proxy_keys_uses_the_proxy_of_the_environment() {
    let proxy = MockServer::start(|_| json_response(403, "")).await;
    let unused = start_mock_service(OVH_PAGES).await;
    let mut context = Context::for_tests();
    let look_up = |name: &str| (name == "HTTP_PROXY").then(|| proxy.url(""));
    context.environment_proxy = ProxyConfig::from_environment(&look_up).map(|proxy| ProxyConfig {
        // Otherwise loopback addresses bypass the proxy.
        of_environment: false,
        ..proxy
    });

    let source = RefreshedSource::new(&config(ovhcloud(unused.url(""))), &context);
    assert!(source.refresh().await.0.is_err());
    assert_eq!(proxy.take_requests().len(), 1);
    assert!(unused.take_requests().is_empty());
}
