//! Attributes silences and posted alerts to the user who sent them.
//!
//! This happens on the node that has authenticated the user, before the request goes to the holder
//! of the alerting lease or to other regions, which do not know the user.

use std::sync::Arc;
use std::time::Duration;

use alert::Silence;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use axum::routing::MethodRouter;
use bytes::Bytes;
use http::request::Parts;
use http::{Method, header};
use http_body_util::BodyExt as _;
use serde_json::Value;
use tower::ServiceExt as _;

use super::implied_tenant::check_silence_is_for_implied_tenant;
use super::post_alerts::summarize_posted_alerts;
use super::silences::{decode_silence, silence_to_json};
use super::{RequestRejection, format_date_time};
use crate::error::{ApiError, ErrorKind};
use crate::http::access::Caller;
use crate::http::audit::AuditedParams;
use crate::http::body::read_body_limited;
use crate::http::offload::run_on_query_thread;
use crate::http::web::Role;
use crate::params::{Params, alerting_tenant, tenant_from_headers};
use crate::state::ApiState;

/// The annotation of a silence that keeps a `createdBy` other than the authenticated name, such as
/// the Grafana user behind the credentials of a data source.
const ON_BEHALF_OF: &str = "on_behalf_of";

/// How long the response to an expiry is delayed at most, to look up the silence's matchers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a request for silences or alerts with `handler`. Records a change for the audit log, and
/// puts the authenticated name on a silence.
pub(crate) async fn attribute_change_to_user(
    state: Arc<ApiState>,
    request: Request,
    handler: MethodRouter,
) -> Response {
    // A request that another node has forwarded has no caller.
    let Some(caller) = request.extensions().get::<Caller>().cloned() else {
        return call_handler(handler, request).await;
    };
    let (parts, body) = request.into_parts();
    let outcome = match parts.method {
        Method::POST if parts.uri.path().ends_with("/alerts") => {
            post_alerts(&state, caller, parts, body, handler).await
        }
        Method::POST if parts.uri.path().ends_with("/region/silences") => {
            post_missed_silences(&state, &caller, parts, body, handler).await
        }
        Method::POST => post_silence(&state, &caller, parts, body, handler).await,
        Method::DELETE => Ok(expire_silence(parts, body, handler).await),
        _ => Ok(call_handler(handler, Request::from_parts(parts, body)).await),
    };
    outcome.unwrap_or_else(|error| RequestRejection::from(error).into_response())
}

async fn call_handler(handler: MethodRouter, request: Request) -> Response {
    let response = handler.oneshot(request).await;
    response.unwrap_or_else(|never| match never {})
}

async fn read_request_body(state: &ApiState, body: Body) -> Result<Bytes, ApiError> {
    let settings = &state.settings;
    let limit = settings.max_alertmanager_body_bytes;
    read_body_limited(body, limit, settings.body_timeout).await
}

async fn post_alerts(
    state: &ApiState,
    caller: Caller,
    parts: Parts,
    body: Body,
    handler: MethodRouter,
) -> Result<Response, ApiError> {
    let body = read_request_body(state, body).await?;
    let audited = caller.describe_for_audit_log(&parts);
    let response = call_handler(handler, Request::from_parts(parts, body.clone().into())).await;

    let (status, now) = (response.status(), state.clock.now_ms());
    run_on_query_thread(move || {
        let alerts = summarize_posted_alerts(&body, now);
        caller
            .access_log
            .log_posted_alerts(&audited, status, &alerts);
    })
    .await?;
    Ok(response)
}

async fn post_silence(
    state: &ApiState,
    caller: &Caller,
    mut parts: Parts,
    body: Body,
    handler: MethodRouter,
) -> Result<Response, ApiError> {
    // A multi-region frontend passes `new_id`, and the name of the user that it has authenticated.
    let is_from_frontend =
        Params::from_url(&parts.uri).is_ok_and(|params| !params.get("new_id").is_empty());
    let keeps_creator =
        !caller.is_authenticated || is_from_frontend && may_name_creators(state, caller, &parts);

    let audited = AuditedParams::of_request(&parts.extensions);
    let mut body = read_request_body(state, body).await?;
    // The handler reports an invalid silence, in the words of Alertmanager.
    if let Ok(mut silence) = decode_silence(&body) {
        if !keeps_creator && silence.created_by != *caller.name {
            set_creator(&mut silence, &caller.name);
            body = silence_to_json(&silence).into();
            parts.headers.remove(header::CONTENT_LENGTH);
        }
        if !silence.id.is_empty() {
            audited.record("updates", &silence.id);
        }
        if state.settings.tenancy_enabled && matches!(alerting_tenant(&parts, state), Ok(None)) {
            audited.record("all_tenants", true);
        }
        record_silence(&audited, &silence);
        check_silence_is_for_implied_tenant(state, caller, &parts, &silence).await?;
    }

    let response = call_handler(handler, Request::from_parts(parts, body.into())).await;
    let (head, body) = response.into_parts();
    let body = body.collect().await;
    let body = body
        .map_err(|error| ApiError::new(ErrorKind::Internal, error.to_string()))?
        .to_bytes();
    if let Ok(response) = serde_json::from_slice::<Value>(&body)
        && let Some(id) = response["silenceID"].as_str()
    {
        audited.record("id", id);
    }
    Ok(Response::from_parts(head, body.into()))
}

/// Whether `caller` administers the tenant of `request`, and so can vouch for another user's name.
fn may_name_creators(state: &ApiState, caller: &Caller, request: &Parts) -> bool {
    let default = &state.settings.default_tenant;
    let tenant = tenant_from_headers(&request.headers).and_then(|named| {
        let tenant = caller.resolve_tenant(named, default)?;
        let administrator = caller.restrict_to_roles(&[Role::Admin])?;
        administrator.resolve_tenant(Some(tenant), default)
    });
    tenant.is_ok()
}

async fn post_missed_silences(
    state: &ApiState,
    caller: &Caller,
    mut parts: Parts,
    body: Body,
    handler: MethodRouter,
) -> Result<Response, ApiError> {
    let mut body = read_request_body(state, body).await?;
    // The handler reports an invalid list.
    if let Ok(mut silences) = serde_json::from_slice::<Vec<Silence>>(&body) {
        let ids = Vec::from_iter(silences.iter().map(|it| it.id.as_str()));
        AuditedParams::of_request(&parts.extensions).record("ids", ids.join(","));
        if caller.is_authenticated && !may_name_creators(state, caller, &parts) {
            for silence in &mut silences {
                if silence.created_by != *caller.name {
                    set_creator(silence, &caller.name);
                }
            }
            body = serde_json::json!(silences).to_string().into();
            parts.headers.remove(header::CONTENT_LENGTH);
        }
    }
    Ok(call_handler(handler, Request::from_parts(parts, body.into())).await)
}

fn set_creator(silence: &mut Silence, user: &str) {
    let claimed = std::mem::replace(&mut silence.created_by, user.to_owned());
    if !claimed.is_empty() {
        silence.annotations.insert(ON_BEHALF_OF.to_owned(), claimed);
    }
}

async fn expire_silence(parts: Parts, body: Body, handler: MethodRouter) -> Response {
    let audited = AuditedParams::of_request(&parts.extensions);
    audited.record("id", parts.uri.path().rsplit('/').next().unwrap_or(""));
    let mut lookup = Request::from_parts(parts.clone(), Body::empty());
    *lookup.method_mut() = Method::GET;

    let response = call_handler(handler.clone(), Request::from_parts(parts, body)).await;
    if response.status().is_success() {
        let expired = async {
            let body = call_handler(handler, lookup).await.into_body();
            decode_silence(&body.collect().await.ok()?.to_bytes()).ok()
        };
        match tokio::time::timeout(LOOKUP_TIMEOUT, expired).await {
            Ok(Some(silence)) => record_silence(&audited, &silence),
            _ => audited.record("matchers", "unknown"),
        }
    }
    response
}

fn record_silence(audited: &AuditedParams, silence: &Silence) {
    let matchers: Vec<String> = silence.matchers.iter().map(ToString::to_string).collect();
    audited.record("matchers", format_args!("{{{}}}", matchers.join(",")));
    audited.record("startsAt", format_date_time(silence.starts_at));
    audited.record("endsAt", format_date_time(silence.ends_at));
    // Free text is quoted, so that it cannot pass for another parameter.
    audited.record("createdBy", format_args!("{:?}", silence.created_by));
    if let Some(name) = silence.annotations.get(ON_BEHALF_OF) {
        audited.record(ON_BEHALF_OF, format_args!("{name:?}"));
    }
    audited.record("comment", format_args!("{:?}", silence.comment));
}
