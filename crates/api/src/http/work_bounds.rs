//! Enforces what each row of the route table states about the work of its requests.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::Method;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use model::regex::{Allowance, poll_with_allowance};
use model::seam::BoxFuture;
use model::{FairSemaphore, LogLimit};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::access::AccessScope;
use super::connection_shares::User;
use super::memory_pool::{MemoryPool, PoolSize, Reservation};
use crate::error::{ApiError, ErrorKind};
use crate::metrics::{ApiMetrics, ReasonLabel};
use crate::state::Settings;

/// The most memory that one byte of a form, of JSON or of YAML takes while it is parsed.
const BYTES_PER_INPUT_BYTE: u64 = 64;
/// The input that needs no reservation, so that small requests never wait for large ones.
const FREE_INPUT_BYTES: u64 = 1024;
/// The same for compiled regular expressions.
const FREE_REGEX_BYTES: u64 = 256 << 10;
/// What a list reserves before it is built, so that it waits while earlier ones are not yet read.
const LIST_BYTES: u64 = 64 << 10;
/// The number of requests for one route that run at once, if it has permits.
const PERMITS: usize = 4;

/// What bounds the memory and the CPU time that the requests for a route take together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkBound {
    /// The work follows the size of the request, for which memory is reserved as it arrives. A
    /// large response keeps its memory reserved until it is sent.
    Input,
    /// As `Input`, and the handler works within the permits and the memory budget of queries.
    Query,
    /// As `Input`, but a read lists the node's state, so only a few run at once.
    List,
    /// As `Input`, but the request starts an operation, so only a few run at once.
    Operation,
    /// The handler reserves the memory for the body and its samples from that of writes.
    Write,
}

impl WorkBound {
    /// Returns the name that the documentation uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Input => "input",
            Self::Query => "query",
            Self::List => "list",
            Self::Operation => "operation",
            Self::Write => "write",
        }
    }
}

/// The memory of all requests other than writes. The router passes it as an extension.
pub(crate) struct RequestMemory {
    pool: Arc<MemoryPool>,
    size: PoolSize,
    /// How long a request waits. It is shorter than the time for its body, whose end is a 4xx.
    patience: Duration,
    metrics: ApiMetrics,
    log: LogLimit,
}

impl RequestMemory {
    pub(crate) fn new(settings: &Settings, metrics: ApiMetrics) -> Self {
        Self {
            pool: Arc::default(),
            size: PoolSize {
                shared: settings.memory_bytes / 8,
                node: settings.memory_bytes,
            },
            patience: settings.body_timeout * 2 / 3,
            metrics,
            log: LogLimit::default(),
        }
    }

    fn record_rejection(&self, reason: &'static str, error: ApiError) -> ApiError {
        (self
            .metrics
            .requests_rejected
            .get_or_create(&ReasonLabel { reason }))
        .inc();
        let now = Instant::now().into_std();
        if let Some(requests) = self.log.record_events_and_take_count_to_log(1, now) {
            tracing::warn!(requests, "rejected a request: {error}");
        }
        error
    }
}

/// The memory of one request, which its body and the middleware share.
struct Account {
    memory: Arc<RequestMemory>,
    deadline: Instant,
    reservation: Mutex<Reservation>,
    /// The size of the regular expressions compiled so far, or why one has got no memory.
    regex_bytes: Mutex<Result<u64, ApiError>>,
}

impl Account {
    /// Reserves `bytes` for a regular expression. A parser cannot wait, so this fails at once.
    fn reserve_for_regex(&self, bytes: usize) -> bool {
        let mut state = self.regex_bytes.lock();
        if let Ok(before) = *state {
            let after = before + bytes as u64;
            *state = match after.saturating_sub(before.max(FREE_REGEX_BYTES)) {
                0 => Ok(after),
                bytes => (self.reservation.lock().grow_outside_share(bytes)).map(|()| after),
            };
        }
        state.is_ok()
    }

    /// Runs `handler`, which pays for its regular expressions from this account.
    async fn run(
        self: &Arc<Self>,
        handler: impl Future<Output = Response>,
    ) -> Result<Response, ApiError> {
        let account = Arc::clone(self);
        let allowance: Allowance = Arc::new(move |bytes| account.reserve_for_regex(bytes));
        let response = poll_with_allowance(Some(allowance), handler).await;
        // The handler has taken the refusal for an invalid pattern.
        let refusal = std::mem::replace(&mut *self.regex_bytes.lock(), Ok(0)).err();
        refusal.map_or(Ok(response), |error| {
            Err(self.memory.record_rejection("memory", error))
        })
    }

    /// Reserves `bytes` more, and waits for them until the deadline.
    async fn reserve(self: Arc<Self>, bytes: u64) -> Result<(), ApiError> {
        loop {
            let freed = self.memory.pool.freed.notified();
            let Err(error) = self.reservation.lock().grow(bytes) else {
                return Ok(());
            };
            if error.kind == ErrorKind::TooLarge || Instant::now() >= self.deadline {
                return Err(self.memory.record_rejection("memory", error));
            }
            // The rest of the process frees memory without notice.
            tokio::select! {
                () = freed => {}
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
            }
        }
    }
}

/// Returns the memory for the input bytes from `before` to `after`.
fn memory_for_input(before: u64, after: u64) -> u64 {
    after.saturating_sub(before.max(FREE_INPUT_BYTES)) * BYTES_PER_INPUT_BYTE
}

/// A request body that yields a frame only once its memory is reserved.
struct ReservedBody {
    body: Body,
    account: Arc<Account>,
    input_bytes: u64,
    waiting: Option<BoxFuture<'static, Result<Frame<Bytes>, axum::Error>>>,
}

impl HttpBody for ReservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                let frame = ready!(waiting.as_mut().poll(cx));
                self.waiting = None;
                return Poll::Ready(Some(frame));
            }
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            let before = self.input_bytes;
            self.input_bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
            let bytes = memory_for_input(before, self.input_bytes);
            if bytes == 0 {
                return Poll::Ready(Some(Ok(frame)));
            }
            let reserved = Arc::clone(&self.account).reserve(bytes);
            self.waiting = Some(Box::pin(async move {
                reserved.await.map(|()| frame).map_err(axum::Error::new)
            }));
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that keeps its memory reserved for as long as the connection refers to it.
struct ReservedResponse {
    bytes: Bytes,
    _account: Arc<Account>,
}

impl AsRef<[u8]> for ReservedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The middleware of one route.
#[derive(Clone)]
pub(crate) struct RouteBounds {
    bound: WorkBound,
    scope: AccessScope,
    /// The permits of each [`User::level`].
    permits: Arc<[FairSemaphore; 3]>,
}

impl RouteBounds {
    pub(crate) fn new(bound: WorkBound, scope: AccessScope) -> Self {
        let permits = Arc::new(std::array::from_fn(|_| FairSemaphore::new(PERMITS)));
        Self {
            bound,
            scope,
            permits,
        }
    }

    pub(crate) async fn serve(self, request: Request, next: Next) -> Response {
        // A request that another node has forwarded is bounded there.
        let memory = request.extensions().get::<Arc<RequestMemory>>();
        match memory.filter(|_| self.bound != WorkBound::Write).cloned() {
            Some(memory) => (self.serve_within(memory, request, next).await).into_response(),
            None => next.run(request).await,
        }
    }

    async fn serve_within(
        &self,
        memory: Arc<RequestMemory>,
        request: Request,
        next: Next,
    ) -> Result<Response, ApiError> {
        let (parts, body) = request.into_parts();
        let user = User::of(&parts, self.scope);
        let (tenant, level) = (user.tenant.clone(), user.level);
        let reservation = (memory.pool).reserve(memory.size, user, &memory.metrics.request_bytes);
        let account = Arc::new(Account {
            deadline: Instant::now() + memory.patience,
            reservation: Mutex::new(reservation),
            regex_bytes: Mutex::new(Ok(0)),
            memory,
        });

        // A list that readers may post to takes a form. For the others, POST stores something.
        let is_read = matches!(parts.method, Method::GET | Method::HEAD)
            || self.scope == AccessScope::TenantRead;
        let is_list = self.bound == WorkBound::List && is_read;
        let _permit = if is_list || self.bound == WorkBound::Operation {
            let permit = self.permits[level]
                .request_permit(&tenant)
                .wait_until_granted();
            let granted = tokio::time::timeout_at(account.deadline, permit).await;
            Some(granted.map_err(|_| {
                let message = format!("too many requests for this path: {PERMITS} run at once");
                let error = ApiError::unavailable(message, Duration::from_secs(1));
                account.memory.record_rejection("concurrency", error)
            })?)
        } else {
            None
        };

        let input_bytes = parts.uri.query().map_or(0, str::len) as u64;
        let bytes = memory_for_input(0, input_bytes) + u64::from(is_list) * LIST_BYTES;
        if bytes > 0 {
            Arc::clone(&account).reserve(bytes).await?;
        }
        let body = Body::new(ReservedBody {
            body,
            account: Arc::clone(&account),
            input_bytes,
            waiting: None,
        });
        let handler = next.run(Request::from_parts(parts, body));
        // An operation, such as a reload, must not fail halfway.
        let response = match self.bound {
            WorkBound::Operation => handler.await,
            _ => account.run(handler).await?,
        };

        // The result of a query is held in the budget of queries instead.
        let length =
            (response.body().size_hint().exact()).filter(|_| self.bound != WorkBound::Query);
        let Some(length) = length.filter(|length| *length > LIST_BYTES) else {
            return Ok(response);
        };
        account.reservation.lock().replace(length);
        let (head, body) = response.into_parts();
        let body = (body.collect().await)
            .map_err(|error| ApiError::new(ErrorKind::Internal, error.to_string()))?;
        let reserved = ReservedResponse {
            bytes: body.to_bytes(),
            _account: account,
        };
        Ok(Response::from_parts(
            head,
            Bytes::from_owner(reserved).into(),
        ))
    }
}
