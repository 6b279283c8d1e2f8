//! Forwards Alertmanager requests, unchanged, to the node that holds the alerting lease.

use std::sync::Arc;
use std::time::Duration;

use alert::Alerting;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use http::{HeaderValue, Method, StatusCode, header};
use model::{Code, Failure};
use serde::{Deserialize, Serialize};
use tower::ServiceExt as _;

use crate::error::ApiError;
use crate::handlers::region::alerting as all_regions;
use crate::http::body::read_limited;
use crate::params::alerting_tenant;
use crate::state::{AlertingLeaseHolder, ApiState};

/// For so long it is tried to bring a request that may come twice: as long as it takes until another node does the alerting.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(500);

/// A request, without its body.
#[derive(Serialize, Deserialize)]
pub(super) struct ForwardedRequestHead {
    pub(super) method: String,
    pub(super) uri: String,
    pub(super) tenant: String,
    pub(super) media: String,
    /// It is a client's request, and not the node's own.
    #[serde(default)]
    pub(super) of_client: bool,
}

/// An answer, without its body.
#[derive(Serialize, Deserialize)]
pub(super) struct ForwardedResponseHead {
    pub(super) status: u16,
    pub(super) media: String,
}

/// It was brought here: it goes no further.
#[derive(Clone)]
pub(super) struct Forwarded;

/// It has the alerts of another node's rules.
#[derive(Clone)]
pub(super) struct FromRules;

/// A line of JSON, then the body.
pub(super) fn framed(head: &impl Serialize, body: &[u8]) -> Vec<u8> {
    // A few texts are always JSON.
    let mut out = serde_json::to_vec(head).unwrap_or_default();
    out.push(b'\n');
    out.extend_from_slice(body);
    out
}

pub(super) fn unframed<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<(T, &'b [u8]), Failure> {
    let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    let head = serde_json::from_slice(&bytes[..end]);
    let head = head.map_err(|error| Failure::internal(format!("another node wrote {error}")))?;
    Ok((head, bytes.get(end + 1..).unwrap_or_default()))
}

/// A question: a request with a body of JSON to a path of Alertmanager's API.
pub fn question(method: &Method, path: &str, body: &[u8]) -> Vec<u8> {
    let asked = ForwardedRequestHead {
        method: method.to_string(),
        uri: path.to_owned(),
        tenant: String::new(),
        media: "application/json".into(),
        of_client: false,
    };
    framed(&asked, body)
}

/// The status of an answer, and its body.
pub fn answer_of(answer: &[u8]) -> Result<(u16, &[u8]), Failure> {
    let (ForwardedResponseHead { status, .. }, body) = unframed(answer)?;
    Ok((status, body))
}

/// A handler that works where the alerting is done.
pub(crate) fn at_holder(
    methods: MethodFilter,
    handler: MethodRouter<Arc<ApiState>>,
) -> MethodRouter<Arc<ApiState>> {
    on(methods, move |State(state): State<Arc<ApiState>>, request: Request| {
        let handler = handler.clone();
        async move {
            if request.extensions().get::<Forwarded>().is_none() && all_regions::covers(&state, &request) {
                return all_regions::serve(state, request).await;
            }
            let reads = request.method() == Method::GET;
            let answers = |alerting: &Alerting| alerting.is_here() || reads && alerting.shows_replica();
            if state.rules.as_ref().is_none_or(|rules| answers(&rules.alerting)) {
                let answered = handler.with_state(state).oneshot(request).await;
                return answered.unwrap_or_else(|never| match never {});
            }
            if request.extensions().get::<Forwarded>().is_some() {
                return (axum::Extension(Forwarded), StatusCode::SERVICE_UNAVAILABLE).into_response();
            }
            bring(&state, request).await.unwrap_or_else(IntoResponse::into_response)
        }
    })
}

async fn bring(state: &ApiState, request: Request) -> Result<Response, ApiError> {
    let Some(rules) = &state.rules else { return Err(ApiError::not_implemented("alerting")) };
    let (parts, body) = request.into_parts();
    let tenant = alerting_tenant(&parts, state)?;
    let settings = &state.settings;
    let body = read_limited(body, settings.max_write_bytes, settings.body_timeout).await?;
    let media = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let asked = ForwardedRequestHead {
        method: parts.method.to_string(),
        uri: parts.uri.to_string(),
        tenant: tenant.map(|tenant| tenant.to_string()).unwrap_or_default(),
        media: media.unwrap_or_default().to_owned(),
        of_client: true,
    };
    let question = framed(&asked, &body);
    // Alerts that come twice are the same alerts; silences would be two.
    let again = parts.method != Method::POST || parts.uri.path().ends_with("/alerts");
    let answer = ask(&rules.alerting, &*rules.holder, question, again).await?;
    let (ForwardedResponseHead { status, media }, body) = unframed(&answer)?;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    let mut response = (status, body.to_vec()).into_response();
    match HeaderValue::from_str(&media) {
        Ok(media) if !media.is_empty() => response.headers_mut().insert(header::CONTENT_TYPE, media),
        _ => response.headers_mut().remove(header::CONTENT_TYPE),
    };
    Ok(response)
}

/// Asks until somebody answers, if that does no harm.
async fn ask(
    alerting: &Alerting,
    holder: &dyn AlertingLeaseHolder,
    question: Vec<u8>,
    again: bool,
) -> Result<Vec<u8>, Failure> {
    let started = tokio::time::Instant::now();
    loop {
        match holder.ask(question.clone()).await {
            Err(failure) if failure.code == Code::Unavailable && again && started.elapsed() < PATIENCE => {
                tokio::select! {
                    () = tokio::time::sleep(PAUSE) => {}
                    // From now on it is answered here.
                    () = alerting.wait_here() => {}
                }
            }
            answer => return answer,
        }
    }
}
