//! Multi-region endpoints: requests from a frontend to this region, the status of regions, and the
//! marking of partial responses.

pub(crate) mod alerting;
mod alerting_call;
mod exemption;
mod handshake;
pub(crate) mod lists;
mod roles;
pub(crate) mod silence_repair;
mod sources;
pub(crate) mod stored_silences;

use axum::extract::{Request, State};
use axum::response::{AppendHeaders, IntoResponse, Response};
use http::{HeaderValue, header};
use model::percent::query_escape;
use query::{Frontend, LinkStatus, MissingRegions, Region, Warnings, headers};
use ruler::RecoveryPhase;
use serde_json::{Value, json};

pub(crate) use self::exemption::requester_of_region_request;
pub(crate) use self::handshake::validate_frontend_request_and_add_cluster_id_header;
use crate::encode::push_missing_regions;
use crate::error::{ApiError, ErrorKind};
use crate::http::body::{
    json_response, read_body_limited, success_response, success_with_warnings,
};
use crate::http::response_memory::hold_query_memory_until_response_sent;
use crate::params::{Params, ReadParams, resolve_tenant_or_union};
use crate::state::{ApiState, SharedState};

/// The maximum size in bytes of a request from a multi-region frontend, which may contain the small
/// operands of vector joins.
const MAX_REQUEST_BYTES: usize = 8 << 20;
/// The response header that lists the regions missing from a partial response.
const MISSING_REGIONS_HEADER: &str = "x-isobar-missing-regions";

/// Returns the query frontend that serves a request from a multi-region frontend. The parameter
/// `own` selects this cluster only, and `nested` the regions of this node. Returns `None` if the
/// request has neither.
pub(crate) fn select_query_frontend_for_federated_request<'s>(
    state: &'s ApiState,
    params: &Params,
) -> Result<Option<&'s Frontend>, ApiError> {
    let reject = |reason: String| Err(ApiError::new(ErrorKind::Forbidden, reason));
    if params.parse_bool_flag("nested")? {
        let regions = state.federation.regions();
        if regions.is_empty() {
            return reject("this node was queried as a federation, but has no regions".into());
        }
        // A nested federation may not contain further federations, which rules out request cycles.
        // Nor may it contain regions that are replicas of each other, because only the frontend
        // that has the whole query can merge their results.
        if let Some(Region { name, .. }) = regions
            .iter()
            .find(|region| region.is_federation || region.has_replicas)
        {
            return reject(format!(
                "a nested federation cannot contain replica regions or other federations, such as {name}"
            ));
        }
        return Ok(Some(&state.frontend));
    }

    if !params.parse_bool_flag("own")? {
        return Ok(None);
    }
    if state.rules.is_none()
        && !params.get("region").is_empty()
        && !state.federation.regions().is_empty()
    {
        return reject(
            "this endpoint is a standalone frontend: list it with kind federation".into(),
        );
    }
    match (params.get("region"), &state.settings.region) {
        (requested, Some(actual)) if !requested.is_empty() && requested != actual => {
            reject(format!("this is region {actual} (--region)"))
        }
        _ => Ok(Some(&state.local_frontend)),
    }
}

/// Serves a query from a multi-region frontend. The response is in a compact binary format; errors
/// are plain text.
pub(crate) async fn serve_query_from_multi_region_frontend(
    State(state): SharedState,
    request: Request,
) -> Response {
    let warnings = Warnings::default();
    let memory = query::ResultMemory::default();
    let result = async {
        let (parts, body) = request.into_parts();
        let tenant = resolve_tenant_or_union(&parts, &state)?;
        let frontend =
            select_query_frontend_for_federated_request(&state, &Params::from_url(&parts.uri)?)?
                .unwrap_or(&state.local_frontend);
        let body = read_body_limited(body, MAX_REQUEST_BYTES, state.settings.body_timeout).await?;
        let options = query::Options {
            requester: requester_of_region_request(&parts),
            memory: memory.clone(),
            ..query::Options::for_tenant(tenant)
        };
        let response = frontend.serve_federated_query_request(options, &body, &warnings);
        Ok::<_, ApiError>(response.await?)
    };
    match result.await {
        Ok(bytes) => {
            let warnings = AppendHeaders(
                warnings
                    .sorted_warnings()
                    .into_iter()
                    .map(|text| (headers::WARNING, text)),
            );
            let response = (
                [(header::CONTENT_TYPE, "application/octet-stream")],
                warnings,
                bytes,
            )
                .into_response();
            hold_query_memory_until_response_sent(response, &memory)
                .unwrap_or_else(ApiError::into_text_response)
        }
        Err(error) => error.into_text_response(),
    }
}

/// Returns the header with which this cluster reports how far the probed tenant has recovered.
async fn report_recovery(
    state: &ApiState,
    parts: &http::request::Parts,
    params: &Params,
) -> Option<(&'static str, &'static str)> {
    const WAITING: (&str, &str) = (headers::OUTAGE, "true");
    let is_nested = matches!(params.parse_bool_flag("nested"), Ok(true));
    // A nested federation does not know the state of its regions.
    let tenant = resolve_tenant_or_union(parts, state)
        .ok()
        .filter(|_| !is_nested);
    // This needs no request to other nodes, which may be what the outage prevents.
    if state.readiness.has_outage()
        && tenant
            .as_ref()
            .is_none_or(|it| *it == state.settings.default_tenant)
    {
        return Some(WAITING);
    }
    let (rules, tenant) = state.rules.as_ref().zip(tenant)?;
    Some(match rules.rules.recovery_phase(&tenant).await {
        RecoveryPhase::Waiting => WAITING,
        RecoveryPhase::Gap => (headers::RECOVERY, "gap"),
        RecoveryPhase::Complete => (headers::RECOVERY, "complete"),
    })
}

/// Succeeds if [`serve_query_from_multi_region_frontend`] would accept a request with these
/// parameters.
pub(crate) async fn probe_region(
    State(state): SharedState,
    parts: http::request::Parts,
    params: Params,
) -> Response {
    match select_query_frontend_for_federated_request(&state, &params) {
        Ok(_) => {
            let outage = report_recovery(&state, &parts, &params).await;
            (
                [(header::CONTENT_TYPE, "application/octet-stream")],
                AppendHeaders(outage),
                [(headers::SHARED_SETTINGS, state.readiness.shared_settings())],
                "",
            )
                .into_response()
        }
        Err(error) => error.into_text_response(),
    }
}

/// Lists the valid values of the parameter `region[]`. The field `own` describes this node's cluster,
/// if it has one, and `merged` lists the regions whose series do not have their name as a label.
pub(crate) async fn list_region_names(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let names: Value = sources::list_regions_and_validate_region_param(&state, &params)?
        .into_iter()
        .map(|source| source.name)
        .collect();
    let own = state.rules.as_ref().map(|_| {
        let listed = state.federation.find_local_region();
        let name = listed.as_ref().map(|it| it.name.as_str());
        json!({"name": name.or(state.federation.local_name()), "isListed": listed.is_some()})
    });
    let is_merged = |it: &Region| !it.is_federation && it.label.as_ref() != Some(&it.name);
    let merged = state.federation.regions().into_iter().filter(is_merged);
    let merged = Value::from_iter(merged.map(|it| it.name));
    Ok(success_response(|out| {
        out.push_str(&format!(
            r#"{names},"own":{},"merged":{merged}"#,
            json!(own)
        ))
    }))
}

/// Returns the notification log and silences of global alerts, for another region that evaluates
/// them.
pub(crate) async fn get_alerting_state(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    select_query_frontend_for_federated_request(&state, &params)?;
    let response = match super::alertmanager::tenant_alertmanager_if_enabled(&state, &params) {
        Some(alerting) => {
            alerting
                .respond_to_region_poll(
                    state.settings.default_tenant.clone(),
                    params.get("version").to_owned(),
                )
                .await?
        }
        None => alert::PeerResponse::default(),
    };
    Ok(json_response(json!(response).to_string()))
}

/// Probes the endpoints of every region and returns their status.
pub(crate) async fn get_region_status(State(state): SharedState, params: Params) -> Response {
    let regions = state.federation.regions();
    let tenant = params.tenant();
    let lookback_ms = state.frontend.config().lookback_ms;
    let inspections = regions.iter().map(|region| async {
        // Inspect the store's configuration before probing its status, because the inspection can
        // reveal that its endpoints are not replicas of each other.
        let mut warnings = region
            .find_third_party_config_differences(&tenant, lookback_ms)
            .await;
        let (link, missing_roles) = futures::join!(
            region.link.probe_region_endpoints(&tenant),
            roles::describe_missing_roles(&state, region, &tenant)
        );
        warnings.extend(missing_roles);
        (link, warnings)
    });
    let links = futures::future::join_all(inspections.collect::<Vec<_>>()).await;

    let to_json = |(region, (link, warnings)): (&Region, (LinkStatus, Vec<String>))| {
        let endpoints = link.endpoints.iter().map(|(url, outcome)| match outcome {
            Ok(time) => json!({"url": url, "seconds": time.as_secs_f64()}),
            Err(error) => json!({"url": url, "error": error}),
        });
        let digest_age = region
            .digests
            .as_ref()
            .and_then(|digests| digests.digest_age(&tenant));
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
    let data = json!({"regions": regions.iter().zip(links).map(to_json).collect::<Vec<_>>()});
    success_response(|out| out.push_str(&data.to_string()))
}

/// If regions are missing, adds the header that lists them and forbids caching the response.
pub(crate) fn with_missing_regions_header(
    mut response: Response,
    missing: &MissingRegions,
) -> Response {
    let names: Vec<String> = missing
        .missing_region_names()
        .iter()
        .map(|name| query_escape(name))
        .collect();
    if let (false, Ok(value)) = (names.is_empty(), HeaderValue::from_str(&names.join(","))) {
        response.headers_mut().insert(MISSING_REGIONS_HEADER, value);
        response
            .headers_mut()
            .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// Builds a success response that reports the missing regions in warnings, a JSON field and a
/// header.
pub(crate) fn partial_success_response(
    missing: &MissingRegions,
    mut warnings: Vec<String>,
    data: impl FnOnce(&mut String),
) -> Response {
    warnings.extend(missing.warning_messages());
    let response = success_with_warnings(&warnings, |out| {
        data(out);
        push_missing_regions(out, &missing.missing_region_names());
    });
    with_missing_regions_header(response, missing)
}
