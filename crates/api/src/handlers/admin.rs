//! The admin API of the storage (`admin/tsdb/…`), behind `--web.enable-admin-api`. The operator
//! token also allows a snapshot.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::text::truncate_for_message;
use model::time::format_rfc3339;
use query::{LocalRegion, REGION_LABEL};

use crate::encode::push_json_string;
use crate::error::ApiError;
use crate::http::body::success_response;
use crate::http::operator_token::ClusterAccess;
use crate::options::parse_selectors;
use crate::params::{Params, parse_go_bool};
use crate::state::{ApiState, SharedState};

fn require_admin_api(state: &ApiState) -> Result<(), ApiError> {
    if state.settings.admin_enabled {
        Ok(())
    } else {
        Err(ApiError::feature_disabled("admin APIs disabled"))
    }
}

/// Deletes samples of the request's tenant in this cluster, never in other regions. Responds with
/// 204 once every shard has committed the deletion.
pub(crate) async fn delete_series(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    require_admin_api(&state)?;
    if params.get_all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let range = params.parse_time_range()?;
    if range.until < range.after.saturating_add(1) && range.after != i64::MIN {
        return Err(ApiError::bad_data(
            "end timestamp must not be before start timestamp",
        ));
    }

    let mut selectors = parse_selectors(&state, &params)?;
    let tenant = params.tenant();
    let regions = state.federation.regions();
    if selectors
        .iter()
        .flatten()
        .any(|matcher| matcher.name() == REGION_LABEL)
    {
        if state.federation.local_region() == LocalRegion::Unknown {
            // Probe the configured regions to find out which of them is this cluster.
            futures::future::join_all(
                regions
                    .iter()
                    .map(|region| region.link.probe_region_endpoints(&tenant)),
            )
            .await;
        }
        let local = match state.federation.local_region() {
            // If this cluster has no region name, treat its name as unknown rather than as absent:
            // another query frontend may list the cluster under the very region name that the
            // deletion's selector excludes.
            LocalRegion::Unnamed => LocalRegion::Unknown,
            local => local,
        };
        for matchers in &mut selectors {
            local
                .strip_region_matchers(matchers)
                .map_err(|error| ApiError::invalid_parameter("match[]", error))?;
        }
    }

    tracing::info!(%tenant, selectors = params.match_param_values()?.join(" "), start = range.after.saturating_add(1), end = range.until, "deleting series in this cluster");
    state
        .storage
        .delete_series(&tenant, &selectors, range)
        .await?;
    let warning = (!regions.is_empty()).then_some([(
        query::headers::WARNING,
        "series of other regions were not deleted",
    )]);
    Ok((StatusCode::NO_CONTENT, warning, ()).into_response())
}

/// Frees the disk space of deleted samples on this node, and responds with 204 when that is done.
pub(crate) async fn clean_tombstones(State(state): SharedState) -> Result<Response, ApiError> {
    require_admin_api(&state)?;
    state.storage.purge_deleted_samples().await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Reports whether the deleted samples have left the cluster's files, and which copies remain.
pub(crate) async fn get_erasure_status(State(state): SharedState) -> Result<Response, ApiError> {
    let no_storage = || {
        ApiError::feature_disabled(
            "this process stores no samples; send the request to a node of the cluster",
        )
    };
    let status = state.erasure.as_ref().ok_or_else(no_storage)?().await?;
    let name = match (status.requested_ms, status.is_complete()) {
        (None, _) => "none",
        (_, false) => "running",
        (_, true) => "complete",
    };
    let complete = status.complete.map(|it| {
        serde_json::json!({
            "round": it.round,
            "requestedAt": format_rfc3339(it.requested_ms),
            "completedAt": format_rfc3339(it.completed_ms),
        })
    });
    let data = serde_json::json!({
        "state": name,
        "round": status.round,
        "requestedAt": status.requested_ms.map(format_rfc3339),
        "complete": complete,
        "waitingFor": status.waiting_for,
        "copies": status.copies,
    });
    Ok(success_response(|out| out.push_str(&data.to_string())))
}

/// Creates a snapshot of all data of the cluster and returns the name of its directory. `skip_head`
/// is accepted but has no effect: the newest samples are part of the database like all others.
pub(crate) async fn create_snapshot(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let text = params.get("skip_head");
    if !text.is_empty() && parse_go_bool(text).is_none() {
        let shown = truncate_for_message(text);
        let reason = format!(
            "unable to parse boolean: strconv.ParseBool: parsing {shown:?}: invalid syntax"
        );
        return Err(ApiError::invalid_parameter("skip_head", reason));
    }

    let name = state.storage.create_snapshot().await?;
    tracing::info!(%name, "snapshot created");
    Ok(success_response(|out| {
        out.push_str(r#"{"name":"#);
        push_json_string(out, &name);
        out.push('}');
    }))
}
