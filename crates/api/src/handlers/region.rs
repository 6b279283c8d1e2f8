//! Multi-region endpoints: requests from a frontend to this region, the status of regions, and the marking of partial
//! responses.

pub(crate) mod alerting;
mod handshake;
pub(crate) mod lists;
pub(crate) mod silence_repair;
mod sources;

use axum::extract::{Request, State};
use axum::response::{AppendHeaders, IntoResponse, Response};
use http::{HeaderValue, header};
use model::text::query_escape;
use query::{Frontend, LinkStatus, MissingRegions, Region, Warnings, headers};
use serde_json::{Value, json};

pub(crate) use self::handshake::handshake;
use crate::encode::push_missing;
use crate::error::{ApiError, ErrorKind};
use crate::http::body::{json_text, read_limited, success, success_with};
use crate::http::held::held;
use crate::params::{Params, tenant};
use crate::state::{ApiState, SharedState};

/// Bytes of a frontend's request, which may hold the small sides of joins.
const MAX_REQUEST_BYTES: usize = 8 << 20;
/// The header of a response that lacks regions.
const MISSING_REGIONS: &str = "x-isobar-missing-regions";

/// Who answers a frontend over several regions, which says by `own` that it means this cluster alone, or by `nested` that it means
/// the regions of this node. `None` when no frontend asks.
pub(crate) fn for_frontend<'s>(
    state: &'s ApiState,
    params: &Params,
) -> Result<Option<&'s Frontend>, ApiError> {
    let refused = |why: String| Err(ApiError::new(ErrorKind::Forbidden, why));
    if params.flag("nested")? {
        let regions = state.federation.regions();
        if regions.is_empty() {
            return refused("this node was queried as a federation, but has no regions".into());
        }
        // So no question goes round in a circle; and only the frontend that has the whole query can merge copies.
        if let Some(Region { name, .. }) =
            regions.iter().find(|region| region.is_federation || region.has_copies)
        {
            return refused(format!(
                "a nested federation cannot contain replica regions or other federations, such as {name}"
            ));
        }
        return Ok(Some(&state.frontend));
    }
    if !params.flag("own")? {
        return Ok(None);
    }
    if state.rules.is_none() && !params.get("region").is_empty() && !state.federation.regions().is_empty() {
        return refused("this endpoint is a standalone frontend: list it with kind federation".into());
    }
    match (params.get("region"), &state.settings.region) {
        (meant, Some(own)) if !meant.is_empty() && meant != own => {
            refused(format!("this is region {own} (--region)"))
        }
        _ => Ok(Some(&state.own)),
    }
}

/// Answers with bytes that are as dense as they get; failures are text.
pub(crate) async fn region(State(state): SharedState, request: Request) -> Response {
    let (warnings, memory) = (Warnings::default(), query::ResultMemory::default());
    let answered = async {
        let (parts, body) = request.into_parts();
        let tenant = tenant(&parts, &state)?;
        let frontend = for_frontend(&state, &Params::of_url(&parts.uri)?)?.unwrap_or(&state.own);
        let body = read_limited(body, MAX_REQUEST_BYTES, state.settings.body_timeout).await?;
        Ok::<_, ApiError>(frontend.region(tenant, &body, &warnings, memory.clone()).await?)
    };
    match answered.await {
        Ok(bytes) => {
            let warnings = AppendHeaders(warnings.list().into_iter().map(|text| (headers::WARNING, text)));
            let response =
                ([(header::CONTENT_TYPE, "application/octet-stream")], warnings, bytes).into_response();
            held(response, &memory).unwrap_or_else(ApiError::into_text)
        }
        Err(error) => error.into_text(),
    }
}

/// Succeeds where [`region`] would take a request with these parameters.
pub(crate) async fn probe(State(state): SharedState, params: Params) -> Response {
    match for_frontend(&state, &params) {
        Ok(_) => ([(header::CONTENT_TYPE, "application/octet-stream")], "").into_response(),
        Err(error) => error.into_text(),
    }
}

/// The values of the parameter `region[]`.
pub(crate) async fn names(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let names: Value = sources::all(&state, &params)?.into_iter().map(|source| source.name).collect();
    Ok(success(|out| out.push_str(&names.to_string())))
}

/// The notification log and silences of global alerts, for another region that evaluates them.
pub(crate) async fn alerting_state(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    for_frontend(&state, &params)?;
    let response = match super::alertmanager::alerting(&state, &params) {
        Some(alerting) => {
            alerting.share(state.settings.default_tenant.clone(), params.get("version").to_owned()).await?
        }
        None => alert::PeerResponse::default(),
    };
    Ok(json_text(json!(response).to_string()))
}

/// Each region with its endpoints, which are tried now.
pub(crate) async fn status(State(state): SharedState, params: Params) -> Response {
    let (regions, tenant) = (state.federation.regions(), params.tenant());
    let lookback_ms = state.frontend.config().lookback_ms;
    let inspections = regions.iter().map(|region| async {
        // First, since it can show that the endpoints are not replicas.
        let warnings = region.inspect(&tenant, lookback_ms).await;
        (region.link.status(&tenant).await, warnings)
    });
    let links = futures::future::join_all(inspections.collect::<Vec<_>>()).await;

    let one = |(region, (link, warnings)): (&Region, (LinkStatus, Vec<String>))| {
        let endpoints = link.endpoints.iter().map(|(url, outcome)| match outcome {
            Ok(time) => json!({"url": url, "seconds": time.as_secs_f64()}),
            Err(error) => json!({"url": url, "error": error}),
        });
        let digest_age = region.digests.as_ref().and_then(|digests| digests.age(&tenant));
        json!({
            "name": region.name,
            "kind": link.kind,
            "required": region.required,
            "copiesOf": region.label.as_ref().filter(|label| **label != region.name),
            "available": link.endpoints.iter().any(|(_, outcome)| outcome.is_ok()),
            "endpoints": endpoints.collect::<Vec<_>>(),
            "requests": link.requests,
            "failures": link.failures,
            "sentBytes": link.sent_bytes,
            "receivedBytes": link.received_bytes,
            "digestAgeSeconds": digest_age.map(|age| age.as_secs_f64()),
            "warnings": warnings,
        })
    };
    let all = json!({"regions": regions.iter().zip(links).map(one).collect::<Vec<_>>()});
    success(|out| out.push_str(&all.to_string()))
}

/// `response` with the header that names the regions which it lacks, if any. Result caches must not keep it then.
pub(crate) fn with_missing(mut response: Response, lacks: &MissingRegions) -> Response {
    let names: Vec<String> = lacks.regions().iter().map(|name| query_escape(name)).collect();
    if let (false, Ok(value)) = (names.is_empty(), HeaderValue::from_str(&names.join(","))) {
        response.headers_mut().insert(MISSING_REGIONS, value);
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// A successful answer that says which regions it lacks: by warnings, a list and a header.
pub(crate) fn success_lacking(
    lacks: &MissingRegions,
    mut warnings: Vec<String>,
    data: impl FnOnce(&mut String),
) -> Response {
    warnings.extend(lacks.list());
    let response = success_with(&warnings, |out| {
        data(out);
        push_missing(out, &lacks.regions());
    });
    with_missing(response, lacks)
}
