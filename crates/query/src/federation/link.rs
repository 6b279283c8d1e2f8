//! The connection to one region, with a deadline across its endpoints, hedged requests and a
//! circuit breaker.
//!
//! A slow request may simply be large, so neither hedging nor the breaker relies on request
//! latency. Both act only if neither a cheap probe nor any other request makes progress. Every request
//! to a region may be repeated.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{HeaderName, HeaderValue, Method};
use http_client::{OutboundRequest, OutboundResponse, Redactor, RequestClient, Secret};
use model::seam::{BoxFuture, Clock, QueryBudget};
use model::{Backoff, Code, Failure, TenantId};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use super::config::{RegionConfig, StoreKind};
use super::download::{decompress, download, response_too_large};
use super::endpoint::{Endpoint, SendProbe};
use super::identity::{Identities, RegionIdentity};
use super::metrics::RegionCounters;
use super::tenancy::{Tenancy, is_region_without_tenant_error};
use crate::{LinkStatus, LocalCluster, RegionLink, RegionTransport, Warnings, headers};

/// The path at which a node serves requests for its region.
const REGION_API_PATH: &str = "/api/v1/region";
/// How long a health probe of an endpoint may take, unless the region's timeout is shorter.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between health probes while the circuit breaker is open.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The initial and the maximum interval between the probes of an idle endpoint.
const IDENTIFY_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_secs(15));

/// The state that a frontend's connections to all its regions share.
#[derive(Clone)]
pub(super) struct LinkContext {
    pub(super) local: LocalCluster,
    pub(super) tenancy: Tenancy,
    pub(super) identities: Identities,
    pub(super) max_response_bytes: usize,
    pub(super) clock: Arc<dyn Clock>,
}

/// The HTTP client for the endpoints of one region.
pub(super) struct Link {
    this: Weak<Self>,
    pub(super) config: RegionConfig,
    endpoints: Vec<Arc<Endpoint>>,
    pub(super) context: LinkContext,
    pub(super) redactor: Redactor,
    pub(super) identity: Arc<RegionIdentity>,
    /// Set once the first request to the region has probed the endpoints whose cluster ID was still
    /// unknown.
    identified: OnceCell<()>,
    pub(super) counters: RegionCounters,
    /// The index of the endpoint that responded last.
    last_endpoint: AtomicUsize,
    /// Whether a background task is probing the endpoints until one responds.
    is_probing: AtomicBool,
    /// The error with which requests fail immediately while the circuit breaker is open; `None`
    /// while it is closed.
    breaker_error: Mutex<Option<Failure>>,
    shared_settings: Mutex<Option<String>>,
}

/// An HTTP request to a region, which any of its endpoints may serve.
#[derive(Default)]
pub(super) struct RegionRequest<'a> {
    pub(super) method: Method,
    /// The request path, which is appended to the path of the endpoint's URL.
    pub(super) path: &'a str,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) body: bytes::Bytes,
    /// Whether the region's server may not implement the request path. If so, 404 is
    /// [`Code::NotFound`] and does not mark the region as unavailable.
    pub(super) is_path_optional: bool,
    /// Whether responses with status 400, 404 or 422 are returned to the caller instead of being
    /// turned into failures.
    pub(super) passes_rejections: bool,
    /// Whether the request is for all tenants, and so has no tenant header.
    pub(super) all_tenants: bool,
    /// Whether the request is excluded from the request and failure counters.
    pub(super) is_uncounted: bool,
    /// The query's memory budget, which is charged for the response while it arrives.
    pub(super) budget: Option<&'a Arc<QueryBudget>>,
    /// Collects the warnings that the region forwards if it is itself a frontend over further
    /// regions.
    pub(super) warnings: Option<&'a Warnings>,
}

fn region_unavailable_error(reason: impl Into<String>) -> Failure {
    Failure::new(Code::Unavailable, reason.into())
}

/// Merges the failures of all endpoints into one. Its HTTP status is that of a rejected request, if
/// there was one.
fn merge_endpoint_failures(failures: &[Failure]) -> Failure {
    let messages: Vec<&str> = failures
        .iter()
        .map(|failure| failure.message.as_str())
        .collect();
    let rejections = failures
        .iter()
        .filter(|failure| failure.is_http_rejection());
    let http_status = rejections
        .chain(failures)
        .find_map(|failure| failure.http_status);
    Failure {
        http_status,
        ..region_unavailable_error(messages.join("; "))
    }
}

pub(super) fn format_no_response_timeout_message(duration: Duration) -> String {
    format!(
        "no response within {}",
        model::time::format_duration(i64::try_from(duration.as_millis()).unwrap_or(i64::MAX))
    )
}

impl Link {
    /// Creates the connection to a region, and starts probing its endpoints. Must be called inside a
    /// Tokio runtime.
    pub(super) fn new(
        config: &RegionConfig,
        context: &LinkContext,
        counters: RegionCounters,
    ) -> Arc<Self> {
        let endpoints =
            (config.endpoints.iter()).map(|_| Endpoint::new(&config.http, &context.clock));
        let endpoints = Vec::from_iter(endpoints);
        if let Some(Err(error)) = endpoints.first().map(|it| it.client().check_config()) {
            tracing::error!(region = %config.name, %error, "this region cannot be queried until this is fixed");
        }

        let link = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            config: config.clone(),
            endpoints,
            context: context.clone(),
            redactor: Redactor::new(config.endpoints.iter().map(Secret::expose), &config.http),
            identity: RegionIdentity::new(config, &context.identities),
            identified: OnceCell::new(),
            counters,
            last_endpoint: AtomicUsize::new(0),
            is_probing: AtomicBool::new(false),
            breaker_error: Mutex::new(None),
            shared_settings: Mutex::new(None),
        });

        tokio::spawn(Self::probe_periodically(Arc::downgrade(&link)));
        link
    }

    pub(super) fn region_name(&self) -> &str {
        &self.config.name
    }

    /// Converts an unsuccessful HTTP response into a failure.
    fn failure_from_response(
        &self,
        OutboundResponse { status, body, .. }: &OutboundResponse,
    ) -> Failure {
        let text = String::from_utf8_lossy(body);
        let text = self
            .redactor
            .redact_secrets(model::text::first_chars(text.trim(), 500));
        match status {
            400 => Failure::new(Code::Invalid, text),
            422 => Failure::new(Code::Execution, text),
            _ => Failure {
                http_status: Some(*status),
                ..region_unavailable_error(format!("HTTP status {status}: {text}"))
            },
        }
    }

    /// Probes a region's `endpoints` to learn which cluster each belongs to. An endpoint whose
    /// probe fails keeps its previously known cluster id.
    async fn probe_endpoint_cluster_ids(&self, endpoints: impl IntoIterator<Item = usize>) {
        futures::future::join_all(
            endpoints
                .into_iter()
                .map(|endpoint| self.check_endpoint_alive(endpoint)),
        )
        .await;
    }

    /// Keeps the connections of the probes open, and checks which cluster each endpoint belongs to.
    /// Requests do not reveal that, because they go to only one endpoint until it fails.
    async fn probe_periodically(this: Weak<Self>) {
        let mut interval = Backoff::new(IDENTIFY_INTERVAL.0, IDENTIFY_INTERVAL.1);
        let mut logged_error = None;
        while let Some(link) = this.upgrade() {
            link.probe_endpoint_cluster_ids(0..link.config.endpoints.len())
                .await;
            let error = link.identity.ensure_region_maps_to_one_cluster().err();
            let is_news = link.config.kind.is_isobar() && error != logged_error;
            if let Some(error) = error.as_ref().filter(|_| is_news) {
                tracing::error!(region = %link.config.name, %error, "a region is misconfigured; queries that need it fail");
            }
            logged_error = error;
            drop(link);
            sleep(interval.advance()).await;
        }
    }

    /// Calls [`Link::send_hedged_request_to_region`], and fails if the identities of the endpoints
    /// contradict the configuration.
    async fn send_request_and_verify_endpoint_cluster_ids(
        &self,
        tenant: &TenantId,
        request: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let initial_check = self.identified.get_or_init(async || {
            if self.config.kind.is_isobar() && self.config.endpoints.len() > 1 {
                // Ignore a timeout: an endpoint that does not report its cluster id in time is
                // checked when it next responds.
                let limit = self.config.hedge_after.min(self.config.timeout / 2);
                let _ = timeout(
                    limit,
                    self.probe_endpoint_cluster_ids(self.identity.endpoints_with_unknown_cluster()),
                )
                .await;
            }
        });

        let (response, &()) = tokio::join!(
            self.send_hedged_request_to_region(tenant, request),
            initial_check
        );
        self.identity
            .ensure_region_maps_to_one_cluster()
            .map_err(region_unavailable_error)?;
        response
    }

    /// Returns the body of the first response from any endpoint, within the region's timeout.
    pub(super) async fn fetch_response_body_from_region(
        &self,
        tenant: &TenantId,
        request: &RegionRequest<'_>,
    ) -> Result<Vec<u8>, Failure> {
        Ok(self.send_to_region(tenant, request).await?.body)
    }

    pub(super) async fn send_to_region(
        &self,
        tenant: &TenantId,
        request: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let limit = self.config.timeout;
        self.context
            .tenancy
            .check_tenant_may_query_region(&self.config, tenant)
            .map_err(region_unavailable_error)?;
        let count = u64::from(!request.is_uncounted);
        self.counters.requests.inc_by(count);

        let breaker_error = self.breaker_error.lock().clone();
        let response = match breaker_error {
            Some(error) => Err(Failure {
                http_status: error.http_status,
                ..region_unavailable_error(error.message)
            }),
            None => timeout(
                limit,
                self.send_request_and_verify_endpoint_cluster_ids(tenant, request),
            )
            .await
            .unwrap_or_else(|_| {
                Err(region_unavailable_error(
                    format_no_response_timeout_message(limit),
                ))
            }),
        };

        if response.as_ref().is_err_and(|failure| {
            failure.code == Code::Unavailable && !is_region_without_tenant_error(failure)
        }) {
            self.counters.failures.inc_by(count);
            self.start_health_probes();
        }
        response
    }

    /// Sends `request` to the endpoint that responded last. Also sends it to the next endpoint
    /// whenever one fails or the most recently tried one is unresponsive.
    async fn send_hedged_request_to_region(
        &self,
        tenant: &TenantId,
        request: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let first = self.last_endpoint.load(Ordering::Relaxed);
        let count = self.config.endpoints.len();
        let mut untried = (0..count).map(|offset| (first + offset) % count);
        let mut calls = FuturesUnordered::new();
        let mut errors = Vec::new();

        loop {
            let newest = untried.next();
            calls.extend(newest.map(|endpoint| async move {
                (
                    endpoint,
                    self.send_to_endpoint_and_check_status(endpoint, tenant, request)
                        .await,
                )
            }));
            tokio::select! {
                finished = calls.next() => match finished {
                    None => return Err(merge_endpoint_failures(&errors)),
                    Some((_, Err(failure))) if failure.code == Code::Unavailable => errors.push(failure),
                    Some((endpoint, response)) => {
                        self.last_endpoint.store(endpoint, Ordering::Relaxed);
                        return response;
                    }
                },
                () = self.wait_until_unresponsive(newest.unwrap_or(first)), if newest.is_some() => match untried.len() {
                    // The caller may give up before the deadline, so start probing now for the
                    // benefit of later requests.
                    0 => self.start_health_probes(),
                    _ => drop(self.counters.hedges.inc()),
                },
            }
        }
    }

    async fn wait_until_unresponsive(&self, index: usize) {
        let (endpoint, hedge_after) = (&self.endpoints[index], self.config.hedge_after);
        loop {
            sleep(hedge_after).await;
            let (started, patience) = (Instant::now(), hedge_after + endpoint.connection_time());
            match timeout(patience, self.check_endpoint_alive(index)).await {
                Ok(Ok(())) => {}
                Err(_) if endpoint.has_progressed_since(started) => {}
                _ => return,
            }
        }
    }

    /// Starts probing all endpoints in the background until one responds. The breaker is open while
    /// none does.
    fn start_health_probes(&self) {
        if self.is_probing.swap(true, Ordering::AcqRel) {
            return;
        }

        let this = Weak::clone(&self.this);
        tokio::spawn(async move {
            while let Some(link) = this.upgrade() {
                let probes = (0..link.config.endpoints.len())
                    .map(|endpoint| Box::pin(link.check_endpoint_alive(endpoint)));
                let error = futures::future::select_ok(probes).await.err();
                let region = &link.config.name;
                match (
                    std::mem::replace(&mut *link.breaker_error.lock(), error.clone()),
                    &error,
                ) {
                    (None, Some(error)) => {
                        tracing::warn!(%region, error = %error, "a region is unreachable; requests to it fail immediately")
                    }
                    (Some(_), None) => tracing::info!(%region, "a region is reachable again"),
                    _ => {}
                }

                if error.is_none() {
                    return link.is_probing.store(false, Ordering::Release);
                }
                drop(link);
                sleep(PROBE_INTERVAL).await;
            }
        });
    }

    /// Checks that an endpoint responds at all. An endpoint that rejects the probe counts as alive,
    /// because the rejection may apply to only one tenant.
    async fn check_endpoint_alive(&self, endpoint: usize) -> Result<(), Failure> {
        let this = Weak::clone(&self.this);
        let send: SendProbe = Arc::new(move |client| {
            let link = this.upgrade();
            Box::pin(async move {
                let link = link.ok_or_else(|| region_unavailable_error("it was removed"))?;
                let (tenant, request) = (&link.context.tenancy.default, link.probe_request());
                let response = link.send_http_request(&client, endpoint, tenant, &request);
                let response = response.await?;
                if response.status == 200 {
                    let settings = response.headers.get(headers::SHARED_SETTINGS);
                    let settings = settings.and_then(|it| it.to_str().ok());
                    *link.shared_settings.lock() = (settings.filter(|it| !it.is_empty()))
                        .map(|it| model::text::first_chars(it, 200).to_owned());
                }
                Ok(match response.status {
                    502..=504 => Err(link.failure_from_response(&response)),
                    _ => Ok(()),
                })
            })
        });
        let limit = self.config.timeout.min(PROBE_TIMEOUT);
        self.endpoints[endpoint].check_alive(send, limit).await
    }

    fn probe_request(&self) -> RegionRequest<'static> {
        RegionRequest {
            path: match self.config.kind.is_isobar() {
                true => REGION_API_PATH,
                false => "/api/v1/status/buildinfo",
            },
            ..RegionRequest::default()
        }
    }

    async fn probe_endpoint(
        &self,
        endpoint: usize,
        tenant: &TenantId,
    ) -> Result<OutboundResponse, Failure> {
        let (request, limit) = (self.probe_request(), self.config.timeout.min(PROBE_TIMEOUT));
        timeout(limit, self.send_to_endpoint(endpoint, tenant, &request))
            .await
            .map_err(|_| region_unavailable_error(format_no_response_timeout_message(limit)))?
    }

    /// Sends `request`, and again on a new connection if its own was lost while the endpoint works.
    async fn send_to_endpoint(
        &self,
        index: usize,
        tenant: &TenantId,
        request: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let endpoint = &self.endpoints[index];
        let mut has_failed = false;
        loop {
            let (mut lost, client) = (endpoint.watch_lost_connections(), endpoint.client());
            let keep_probing = async {
                loop {
                    sleep(self.config.hedge_after).await;
                    // Only the effect on the connections matters. The caller has a deadline.
                    let _ = self.check_endpoint_alive(index).await;
                }
            };
            tokio::select! {
                outcome = self.send_http_request(&client, index, tenant, request) => {
                    let is_broken = outcome.as_ref().is_err_and(|it| it.code == Code::Unavailable);
                    if !is_broken || has_failed || self.check_endpoint_alive(index).await.is_err() {
                        return outcome;
                    }
                    has_failed = true;
                    endpoint.replace_client(&client);
                }
                _ = lost.changed() => {}
                () = keep_probing => {}
            }
            self.counters.repeats.inc();
        }
    }

    async fn send_to_endpoint_and_check_status(
        &self,
        endpoint: usize,
        tenant: &TenantId,
        request: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        self.counters.sent.inc_by(request.body.len() as u64);
        let response = self.send_to_endpoint(endpoint, tenant, request).await?;
        let limit = self.context.max_response_bytes;
        self.counters.received.inc_by(response.body.len() as u64);

        match response.status {
            200 if response.body.len() < limit => {
                if let Some(warnings) = request.warnings {
                    let values = response.headers.get_all(headers::WARNING);
                    values.iter().for_each(|text| {
                        warnings.add_warning(&String::from_utf8_lossy(text.as_bytes()))
                    });
                }
                // A caller with a budget decompresses while it parses.
                match request.budget {
                    Some(_) => Ok(response),
                    None => decompress(response, limit).await,
                }
            }
            400 | 404 | 422 if request.passes_rejections => Ok(response),
            200 => Err(response_too_large(limit)),
            404 => {
                let code = if request.is_path_optional {
                    Code::NotFound
                } else {
                    Code::Unavailable
                };
                let message = format!("no API found at {}: HTTP status 404", request.path);
                Err(Failure {
                    http_status: Some(404),
                    ..Failure::new(code, message)
                })
            }
            _ => Err(self.failure_from_response(&response)),
        }
    }

    async fn send_http_request(
        &self,
        client: &RequestClient,
        endpoint: usize,
        tenant: &TenantId,
        request: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let mut headers = request.headers.clone();
        headers.extend(self.context.tenancy.tenant_headers(&self.config, tenant));
        if request.budget.is_none() {
            headers.push((
                http::header::ACCEPT_ENCODING,
                HeaderValue::from_static("gzip"),
            ));
        }
        if request.all_tenants {
            headers.retain(|(name, _)| name != "x-scope-orgid");
            headers.push((
                HeaderName::from_static(headers::ALL_TENANTS),
                HeaderValue::from_static("true"),
            ));
        }
        headers.push((
            HeaderName::from_static(headers::FRONTEND),
            (self.context.local.id)().unwrap_or(0).into(),
        ));

        // An Isobar node may itself be a frontend over several regions, so the request specifies
        // whether it is for the node's own cluster or for all its regions.
        let scope = match self.config.kind {
            StoreKind::Isobar => format!(
                "own=true&region={}",
                golang::query_escape(&self.config.name)
            ),
            StoreKind::Federation => "nested=true".to_owned(),
            _ => String::new(),
        };
        let [(base, endpoint_query), (path, request_query)] =
            [self.config.endpoints[endpoint].expose(), request.path]
                .map(|url| url.split_once('?').unwrap_or((url, "")));
        let query: Vec<&str> = [endpoint_query, request_query, &scope]
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect();
        let separator = if query.is_empty() { "" } else { "?" };

        let outbound = OutboundRequest {
            method: request.method.clone(),
            url: &Secret::new(format!(
                "{}{path}{separator}{}",
                base.trim_end_matches('/'),
                query.join("&")
            )),
            headers,
            body: request.body.clone(),
            response_limit: self.context.max_response_bytes,
            // This HTTP timeout should never be reached: callers apply a shorter one with their own
            // error message.
            timeout: self.config.timeout + PROBE_TIMEOUT,
        };

        let on_progress = || self.endpoints[endpoint].record_progress();
        let response = download(client, outbound, request.budget, on_progress).await;
        let response = response.map_err(|failure| {
            let message = match failure.code {
                Code::Unavailable => {
                    format!("{}: {}", http_client::redact_url(base), failure.message)
                }
                _ => failure.message,
            };
            Failure {
                message: self.redactor.redact_secrets(&message),
                ..failure
            }
        })?;
        if response.status == 200 && self.config.kind.is_isobar() {
            self.identity
                .record_response_headers(endpoint, &response.headers);
        }
        Ok(response)
    }
}

impl RegionTransport for Link {
    fn send_request<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        let body = request.into();
        let warnings = Some(warnings);
        let region_request = RegionRequest {
            method: Method::POST,
            path: REGION_API_PATH,
            body,
            warnings,
            ..RegionRequest::default()
        };
        Box::pin(async move {
            let response = self.send_to_region(tenant, &region_request).await?;
            // Reject responses of another content type, such as the login page of a proxy.
            let media = response.headers.get(http::header::CONTENT_TYPE);
            match media.filter(|media| *media != "application/octet-stream") {
                Some(media) => Err(Failure::internal(format!(
                    "unexpected response of the type {media:?}"
                ))),
                None => Ok(response.body),
            }
        })
    }
}

impl RegionLink for Link {
    fn accepts_tenant(&self, tenant: &TenantId) -> bool {
        !(self.context.tenancy).has_no_series_in_region(&self.config, tenant)
    }

    fn get<'a>(
        &'a self,
        tenant: &'a TenantId,
        path: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async move {
            if !self.may_have_data_of(tenant) {
                return Ok(None);
            }
            let optional = !self.config.kind.is_isobar();
            match self
                .fetch_response_body_from_region(
                    tenant,
                    &RegionRequest {
                        path,
                        is_path_optional: optional,
                        ..RegionRequest::default()
                    },
                )
                .await
            {
                Err(failure) if failure.code == Code::NotFound => Ok(None),
                // VictoriaMetrics returns "unsupported path requested" instead of 404.
                Err(failure)
                    if optional && failure.message.contains("unsupported path requested") =>
                {
                    Ok(None)
                }
                result => result.map(Some),
            }
        })
    }

    fn send_alertmanager_request<'a>(
        &'a self,
        tenant: Option<&'a TenantId>,
        method: Method,
        path: &'a str,
        body: Vec<u8>,
    ) -> BoxFuture<'a, Result<http::Response<Vec<u8>>, Failure>> {
        let tenancy = &self.context.tenancy;
        let request = RegionRequest {
            // These are excluded from the region's request and failure counters, because they are
            // polled, even in regions that do not serve them.
            is_uncounted: ["silences", "catalog", "definitions"]
                .iter()
                .any(|name| path.starts_with(&format!("{REGION_API_PATH}/{name}")))
                || path == "/api/v1/status/user",
            method,
            path,
            headers: vec![(
                http::header::CONTENT_TYPE,
                HeaderValue::from_static("application/json"),
            )],
            body: body.into(),
            passes_rejections: true,
            all_tenants: tenancy.is_enabled && tenant.is_none(),
            ..RegionRequest::default()
        };

        Box::pin(async move {
            let outbound = self
                .send_to_region(tenant.unwrap_or(&tenancy.default), &request)
                .await?;
            let mut response = http::Response::new(outbound.body);
            *response.status_mut() = outbound
                .status
                .try_into()
                .unwrap_or(http::StatusCode::BAD_GATEWAY);
            *response.headers_mut() = outbound.headers;
            Ok(response)
        })
    }

    fn shared_settings(&self) -> Option<String> {
        self.shared_settings.lock().clone()
    }

    fn cluster_id(&self) -> Option<u64> {
        self.identity
            .reported_cluster_identity()
            .filter(|_| self.identity.ensure_region_maps_to_one_cluster().is_ok())
            .map(|(id, _)| id)
    }

    fn probe_region_endpoints<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, LinkStatus> {
        let probe_endpoint_status = move |endpoint: usize| async move {
            let started = Instant::now();
            let (mut has_outage, mut has_gap) = (None, None);
            let outcome = match self.probe_endpoint(endpoint, tenant).await {
                Ok(response @ OutboundResponse { status: 200, .. }) => {
                    has_outage = Some(response.headers.contains_key(headers::OUTAGE));
                    has_gap = (response.headers.get(headers::RECOVERY)).map(|it| it == "gap");
                    Ok(started.elapsed())
                }
                Ok(response) => Err(self.failure_from_response(&response).message),
                Err(failure) => Err(failure.message),
            };
            let url = http_client::redact_url(self.config.endpoints[endpoint].expose());
            ((url, outcome), (has_outage, has_gap))
        };

        Box::pin(async move {
            let probes = (0..self.config.endpoints.len()).map(probe_endpoint_status);
            let (mut endpoints, (outages, gaps)): (Vec<_>, (Vec<_>, Vec<_>)) =
                futures::future::join_all(probes).await.into_iter().unzip();
            if let Err(error) = self.identity.ensure_region_maps_to_one_cluster() {
                for (_, outcome) in endpoints.iter_mut().filter(|(_, outcome)| outcome.is_ok()) {
                    *outcome = Err(error.clone());
                }
            }

            LinkStatus {
                kind: self.config.kind.config_name(),
                endpoints,
                // A single node that reports an outage may just be cut off from the others.
                has_outage: outages.contains(&Some(true)) && !outages.contains(&Some(false)),
                has_gap: gaps.into_iter().max().flatten(),
                requests: self.counters.requests.get(),
                failures: self.counters.failures.get(),
                sent_bytes: self.counters.sent.get(),
                received_bytes: self.counters.received.get(),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_failures_keep_the_status_of_a_rejection() {
        let merge = |statuses: &[Option<u16>]| {
            let failures = statuses.iter().map(|&http_status| Failure {
                http_status,
                ..region_unavailable_error("x")
            });
            merge_endpoint_failures(&Vec::from_iter(failures))
        };
        assert_eq!(merge(&[None, None]), region_unavailable_error("x; x"));
        assert_eq!(merge(&[None, Some(503)]).http_status, Some(503));
        assert!(merge(&[Some(503), None, Some(403)]).is_http_rejection());
        assert!(!merge(&[Some(429)]).is_http_rejection());
    }
}
