//! The link to one region: a deadline across its endpoints, hedging and a circuit breaker.
//!
//! A slow request may simply be large, so neither hedging nor the breaker relies on request latency. Both send the endpoint
//! a cheap probe and act only if that gets no response either.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{HeaderName, HeaderValue, Method};
use http_client::{OutboundRequest, OutboundResponse, Redactor, RequestClient, Secret};
use model::seam::{BoxFuture, Clock, QueryBudget};
use model::{Code, Failure, TenantId};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use super::config::{RegionConfig, StoreKind};
use super::download::download;
use super::identity::{Identities, Identity};
use super::metrics::RegionCounters;
use super::tenancy::Tenancy;
use crate::{LinkStatus, LocalCluster, RegionLink, RegionTransport, Warnings, headers};

/// Where a node answers for its region.
const PATH: &str = "/api/v1/region";
/// How long a probe may take, unless the region's timeout is shorter.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two probes while the breaker is open.
const PROBE_PAUSE: Duration = Duration::from_millis(500);
/// Between two checks of which cluster the endpoints belong to: at first, and at most.
const IDENTIFY_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

/// What the links of a frontend share.
#[derive(Clone)]
pub(super) struct LinkContext {
    pub(super) local: LocalCluster,
    pub(super) tenancy: Tenancy,
    pub(super) identities: Identities,
    pub(super) max_answer: usize,
    pub(super) clock: Arc<dyn Clock>,
}

/// The way to one region.
pub(super) struct Link {
    this: Weak<Self>,
    pub(super) config: RegionConfig,
    caller: RequestClient,
    pub(super) common: LinkContext,
    pub(super) redactor: Redactor,
    pub(super) identity: Arc<Identity>,
    /// Set once the first request has checked the endpoints that were still unknown.
    identified: OnceCell<()>,
    pub(super) figures: RegionCounters,
    /// Which endpoint answered last.
    last: AtomicUsize,
    /// Whether a task probes the endpoints until one answers.
    watched: AtomicBool,
    /// Why requests fail at once, while the breaker is open.
    open: Mutex<Option<Failure>>,
}

/// A question, for whichever endpoint answers.
#[derive(Default)]
pub(super) struct RegionRequest<'a> {
    pub(super) method: Method,
    /// After the endpoint's own path.
    pub(super) path: &'a str,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) body: bytes::Bytes,
    /// Whether a store may lack the path: then 404 is [`Code::NotFound`], and no sign that the region is away.
    pub(super) optional: bool,
    /// Whether 400, 404 and 422 are responses instead of failures.
    pub(super) passes_rejections: bool,
    /// Whether no tenant is named.
    pub(super) all_tenants: bool,
    /// Whether the request and failure counters ignore it.
    pub(super) is_uncounted: bool,
    /// Is charged for the response while it arrives.
    pub(super) budget: Option<&'a Arc<QueryBudget>>,
    /// Gets those that a federation passes on.
    pub(super) warnings: Option<&'a Warnings>,
}

fn unavailable(why: impl Into<String>) -> Failure {
    Failure::new(Code::Unavailable, why.into())
}

/// One failure for those of all endpoints. Its HTTP status is that of a rejection, if there is one.
fn merge_failures(failures: &[Failure]) -> Failure {
    let messages: Vec<&str> = failures.iter().map(|failure| failure.message.as_str()).collect();
    let rejections = failures.iter().filter(|failure| failure.is_http_rejection());
    let http_status = rejections.chain(failures).find_map(|failure| failure.http_status);
    Failure { http_status, ..unavailable(messages.join("; ")) }
}

pub(super) fn silent_for(time: Duration) -> String {
    format!(
        "no response within {}",
        model::time::format_duration(i64::try_from(time.as_millis()).unwrap_or(i64::MAX))
    )
}

impl Link {
    /// Must be called inside a runtime.
    pub(super) fn new(config: &RegionConfig, common: &LinkContext, figures: RegionCounters) -> Arc<Self> {
        let caller = RequestClient::new(&config.http, http_client::USER_AGENT, Arc::clone(&common.clock));
        if let Err(error) = caller.check() {
            tracing::error!(region = %config.name, %error, "this region cannot be queried until this is fixed");
        }
        let link = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            config: config.clone(),
            caller,
            common: common.clone(),
            redactor: Redactor::new(config.endpoints.iter().map(Secret::expose), &config.http),
            identity: Identity::new(config, &common.identities),
            identified: OnceCell::new(),
            figures,
            last: AtomicUsize::new(0),
            watched: AtomicBool::new(false),
            open: Mutex::new(None),
        });
        if config.kind.is_isobar() {
            tokio::spawn(Self::keep_identifying(Arc::downgrade(&link)));
        }
        link
    }

    pub(super) fn name(&self) -> &str {
        &self.config.name
    }

    /// What an answer that is no success says.
    fn refusal(&self, OutboundResponse { status, body, .. }: &OutboundResponse) -> Failure {
        let text = String::from_utf8_lossy(body);
        let text = self.redactor.redact(model::text::beginning(text.trim(), 500));
        match status {
            400 => Failure::new(Code::Invalid, text),
            422 => Failure::new(Code::Execution, text),
            _ => {
                Failure { http_status: Some(*status), ..unavailable(format!("HTTP status {status}: {text}")) }
            }
        }
    }

    /// Probes `endpoints` for their cluster. One that fails stays as it was known.
    async fn identify(&self, endpoints: impl IntoIterator<Item = usize>) {
        futures::future::join_all(
            endpoints.into_iter().map(|at| self.probe(at, &self.common.tenancy.default)),
        )
        .await;
    }

    /// Checks all endpoints from time to time: requests go to only one until that fails.
    async fn keep_identifying(this: Weak<Self>) {
        let (mut pause, mut logged) = (IDENTIFY_PAUSE.0, None);
        while let Some(link) = this.upgrade() {
            link.identify(0..link.config.endpoints.len()).await;
            let error = link.identity.check().err();
            if let Some(error) = error.as_ref().filter(|_| error != logged) {
                tracing::error!(region = %link.config.name, %error, "a region is misconfigured; queries that need it fail");
            }
            logged = error;
            drop(link);
            sleep(pause).await;
            pause = (pause * 2).min(IDENTIFY_PAUSE.1);
        }
    }

    /// The response of [`Link::hedged`], if the endpoints are what the configuration says.
    async fn checked(
        &self,
        tenant: &TenantId,
        question: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let first = self.identified.get_or_init(async || {
            if self.config.kind.is_isobar() && self.config.endpoints.len() > 1 {
                // A slower endpoint is checked when it responds.
                let limit = self.config.hedge_after.min(self.config.timeout / 2);
                let _ = timeout(limit, self.identify(self.identity.unknown())).await;
            }
        });
        let (answer, &()) = tokio::join!(self.hedged(tenant, question), first);
        self.identity.check().map_err(unavailable)?;
        answer
    }

    /// The first answer of any endpoint, within the region's timeout.
    pub(super) async fn ask(
        &self,
        tenant: &TenantId,
        question: &RegionRequest<'_>,
    ) -> Result<Vec<u8>, Failure> {
        Ok(self.request(tenant, question).await?.body)
    }

    pub(super) async fn request(
        &self,
        tenant: &TenantId,
        question: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let limit = self.config.timeout;
        self.common.tenancy.check(&self.config, tenant).map_err(unavailable)?;
        let count = u64::from(!question.is_uncounted);
        self.figures.requests.inc_by(count);
        let open = self.open.lock().clone();
        let answer = match open {
            Some(why) => Err(Failure { http_status: why.http_status, ..unavailable(why.message) }),
            None => timeout(limit, self.checked(tenant, question))
                .await
                .unwrap_or_else(|_| Err(unavailable(silent_for(limit)))),
        };
        if answer.as_ref().is_err_and(|failure| failure.code == Code::Unavailable) {
            self.figures.failures.inc_by(count);
            self.watch();
        }
        answer
    }

    /// Asks the endpoint that answered last, and the next one whenever one fails or the newest is silent.
    async fn hedged(
        &self,
        tenant: &TenantId,
        question: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let (first, count) = (self.last.load(Ordering::Relaxed), self.config.endpoints.len());
        let mut unasked = (0..count).map(|turn| (first + turn) % count);
        let (mut calls, mut why) = (FuturesUnordered::new(), Vec::new());
        loop {
            let newest = unasked.next();
            calls.extend(newest.map(|at| async move { (at, self.call(at, tenant, question).await) }));
            tokio::select! {
                ended = calls.next() => match ended {
                    None => return Err(merge_failures(&why)),
                    Some((_, Err(failure))) if failure.code == Code::Unavailable => why.push(failure),
                    Some((at, answer)) => {
                        self.last.store(at, Ordering::Relaxed);
                        return answer;
                    }
                },
                () = self.falls_silent(newest.unwrap_or(first)), if newest.is_some() => match unasked.len() {
                    // Whoever asks may give up before the deadline: later questions are to know all the same.
                    0 => self.watch(),
                    _ => drop(self.figures.hedges.inc()),
                },
            }
        }
    }

    async fn falls_silent(&self, at: usize) {
        sleep(self.config.hedge_after).await;
        while let Ok(Ok(())) = timeout(self.config.hedge_after, self.lives(at)).await {
            sleep(self.config.hedge_after).await;
        }
    }

    /// Probes all endpoints until one answers; while none has, the breaker is open.
    fn watch(&self) {
        if self.watched.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = Weak::clone(&self.this);
        tokio::spawn(async move {
            while let Some(link) = this.upgrade() {
                let probes = (0..link.config.endpoints.len()).map(|at| Box::pin(link.lives(at)));
                let why = futures::future::select_ok(probes).await.err();
                let region = &link.config.name;
                match (std::mem::replace(&mut *link.open.lock(), why.clone()), &why) {
                    (None, Some(why)) => {
                        tracing::warn!(%region, %why, "a region is unreachable; requests to it fail immediately")
                    }
                    (Some(_), None) => tracing::info!(%region, "a region is reachable again"),
                    _ => {}
                }
                if why.is_none() {
                    return link.watched.store(false, Ordering::Release);
                }
                drop(link);
                sleep(PROBE_PAUSE).await;
            }
        });
    }

    /// Whether an endpoint answers at all: what it refuses to one tenant it may give to another.
    async fn lives(&self, at: usize) -> Result<(), Failure> {
        match self.probe(at, &self.common.tenancy.default).await? {
            reply @ OutboundResponse { status: 502..=504, .. } => Err(self.refusal(&reply)),
            _ => Ok(()),
        }
    }

    async fn probe(&self, at: usize, tenant: &TenantId) -> Result<OutboundResponse, Failure> {
        let path = if self.config.kind.is_isobar() { PATH } else { "/api/v1/status/buildinfo" };
        let (question, limit) =
            (RegionRequest { path, ..RegionRequest::default() }, self.config.timeout.min(PROBE_TIMEOUT));
        timeout(limit, self.send(at, tenant, &question)).await.map_err(|_| unavailable(silent_for(limit)))?
    }

    async fn call(
        &self,
        at: usize,
        tenant: &TenantId,
        question: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        self.figures.sent.inc_by(question.body.len() as u64);
        let reply = self.send(at, tenant, question).await?;
        let most = self.common.max_answer;
        self.figures.received.inc_by(reply.body.len() as u64);
        match reply.status {
            200 if reply.body.len() < most => {
                if let Some(warnings) = question.warnings {
                    let all = reply.headers.get_all(headers::WARNING);
                    all.iter().for_each(|text| warnings.add(&String::from_utf8_lossy(text.as_bytes())));
                }
                Ok(reply)
            }
            400 | 404 | 422 if question.passes_rejections => Ok(reply),
            200 => Err(Failure::new(Code::TooMany, format!("the response exceeds {most} bytes"))),
            404 => {
                let code = if question.optional { Code::NotFound } else { Code::Unavailable };
                let message = format!("no API found at {}: HTTP status 404", question.path);
                Err(Failure { http_status: Some(404), ..Failure::new(code, message) })
            }
            _ => Err(self.refusal(&reply)),
        }
    }

    async fn send(
        &self,
        at: usize,
        tenant: &TenantId,
        question: &RegionRequest<'_>,
    ) -> Result<OutboundResponse, Failure> {
        let mut headers = question.headers.clone();
        headers.extend(self.common.tenancy.headers(&self.config, tenant));
        if question.all_tenants {
            headers.retain(|(name, _)| name != "x-scope-orgid");
            headers.push((HeaderName::from_static(headers::ALL_TENANTS), HeaderValue::from_static("true")));
        }
        headers
            .push((HeaderName::from_static(headers::FRONTEND), (self.common.local.id)().unwrap_or(0).into()));
        // A node of Isobar may itself ask several regions: it is told which is meant.
        let scope = match self.config.kind {
            StoreKind::Isobar => format!("own=true&region={}", golang::query_escape(&self.config.name)),
            StoreKind::Federation => "nested=true".to_owned(),
            _ => String::new(),
        };
        let [(base, configured), (path, asked)] = [self.config.endpoints[at].expose(), question.path]
            .map(|url| url.split_once('?').unwrap_or((url, "")));
        let query: Vec<&str> =
            [configured, asked, &scope].into_iter().filter(|part| !part.is_empty()).collect();
        let mark = if query.is_empty() { "" } else { "?" };
        let call = OutboundRequest {
            method: question.method.clone(),
            url: &Secret::new(format!("{}{path}{mark}{}", base.trim_end_matches('/'), query.join("&"))),
            headers,
            body: question.body.clone(),
            answer_limit: self.common.max_answer,
            // Callers end it sooner, and say so in their words.
            timeout: self.config.timeout + PROBE_TIMEOUT,
        };
        let reply = match question.budget {
            Some(budget) => download(&self.caller, call, budget).await,
            None => self.caller.call(call).await.map_err(|error| unavailable(error.to_string())),
        };
        let reply = reply
            .map_err(|failure| Failure { message: self.redactor.redact(&failure.message), ..failure })?;
        if reply.status == 200 && self.config.kind.is_isobar() {
            self.identity.note(at, &reply.headers);
        }
        Ok(reply)
    }
}

impl RegionTransport for Link {
    fn ask<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        let (body, warnings) = (request.into(), Some(warnings));
        let question =
            RegionRequest { method: Method::POST, path: PATH, body, warnings, ..RegionRequest::default() };
        Box::pin(async move {
            let response = self.request(tenant, &question).await?;
            // Such as the login page of a proxy.
            let media = response.headers.get(http::header::CONTENT_TYPE);
            match media.filter(|media| *media != "application/octet-stream") {
                Some(media) => Err(Failure::internal(format!("unexpected response of the type {media:?}"))),
                None => Ok(response.body),
            }
        })
    }
}

impl RegionLink for Link {
    fn get<'a>(
        &'a self,
        tenant: &'a TenantId,
        path: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async move {
            let optional = !self.config.kind.is_isobar();
            match self.ask(tenant, &RegionRequest { path, optional, ..RegionRequest::default() }).await {
                Err(failure) if failure.code == Code::NotFound => Ok(None),
                // VictoriaMetrics's word for 404.
                Err(failure) if optional && failure.message.contains("unsupported path requested") => {
                    Ok(None)
                }
                answer => answer.map(Some),
            }
        })
    }

    fn alerting<'a>(
        &'a self,
        tenant: Option<&'a TenantId>,
        method: Method,
        path: &'a str,
        body: Vec<u8>,
    ) -> BoxFuture<'a, Result<http::Response<Vec<u8>>, Failure>> {
        let tenancy = &self.common.tenancy;
        let request = RegionRequest {
            // Every frontend polls this, also in regions that have no alerting.
            is_uncounted: path.starts_with("/api/v1/region/silences"),
            method,
            path,
            headers: vec![(http::header::CONTENT_TYPE, HeaderValue::from_static("application/json"))],
            body: body.into(),
            passes_rejections: true,
            all_tenants: tenancy.is_enabled && tenant.is_none(),
            ..RegionRequest::default()
        };
        Box::pin(async move {
            let reply = self.request(tenant.unwrap_or(&tenancy.default), &request).await?;
            let mut response = http::Response::new(reply.body);
            *response.status_mut() = reply.status.try_into().unwrap_or(http::StatusCode::BAD_GATEWAY);
            *response.headers_mut() = reply.headers;
            Ok(response)
        })
    }

    fn cluster(&self) -> Option<u64> {
        self.identity.cluster().filter(|_| self.identity.check().is_ok()).map(|(id, _)| id)
    }

    fn status<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, LinkStatus> {
        let one = move |at: usize| async move {
            let began = Instant::now();
            let outcome = match self.probe(at, tenant).await {
                Ok(OutboundResponse { status: 200, .. }) => Ok(began.elapsed()),
                Ok(reply) => Err(self.refusal(&reply).message),
                Err(failure) => Err(failure.message),
            };
            (http_client::redact_url(self.config.endpoints[at].expose()), outcome)
        };
        Box::pin(async move {
            let mut endpoints = futures::future::join_all((0..self.config.endpoints.len()).map(one)).await;
            if let Err(error) = self.identity.check() {
                for (_, outcome) in endpoints.iter_mut().filter(|(_, outcome)| outcome.is_ok()) {
                    *outcome = Err(error.clone());
                }
            }
            LinkStatus {
                kind: self.config.kind.name(),
                endpoints,
                requests: self.figures.requests.get(),
                failures: self.figures.failures.get(),
                sent_bytes: self.figures.sent.get(),
                received_bytes: self.figures.received.get(),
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
            let failures = statuses.iter().map(|&http_status| Failure { http_status, ..unavailable("x") });
            merge_failures(&Vec::from_iter(failures))
        };
        assert_eq!(merge(&[None, None]), unavailable("x; x"));
        assert_eq!(merge(&[None, Some(503)]).http_status, Some(503));
        assert!(merge(&[Some(503), None, Some(403)]).is_http_rejection());
        assert!(!merge(&[Some(429)]).is_http_rejection());
    }
}
