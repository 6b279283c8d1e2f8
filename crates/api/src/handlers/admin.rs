//! The admin API of the storage (`admin/tsdb/…`), behind `--web.enable-admin-api`.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::text::shortened;
use query::{LocalRegion, REGION_LABEL};

use crate::encode::push_string;
use crate::error::ApiError;
use crate::http::body::success;
use crate::options::selectors;
use crate::params::{Params, go_bool};
use crate::state::{ApiState, SharedState};

pub(super) fn check(state: &ApiState) -> Result<(), ApiError> {
    if state.settings.admin { Ok(()) } else { Err(ApiError::switched_off("admin APIs disabled")) }
}

/// Deletes samples of the request's tenant in this cluster, never in other regions. 204 once every shard has committed it.
pub(crate) async fn delete_series(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    check(&state)?;
    if params.all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let range = params.range()?;
    if range.until < range.after.saturating_add(1) && range.after != i64::MIN {
        return Err(ApiError::bad_data("end timestamp must not be before start timestamp"));
    }
    let mut sets = selectors(&state, &params)?;
    let (tenant, regions) = (params.tenant(), state.federation.regions());
    if sets.iter().flatten().any(|matcher| matcher.name() == REGION_LABEL) {
        if state.federation.local_region() == LocalRegion::Unknown {
            // Its endpoints tell which of them is this cluster.
            futures::future::join_all(regions.iter().map(|region| region.link.status(&tenant))).await;
        }
        let local = match state.federation.local_region() {
            // A frontend elsewhere may know it by the very name that the selector excludes.
            LocalRegion::Unnamed => LocalRegion::Unknown,
            local => local,
        };
        for matchers in &mut sets {
            local.resolve(matchers).map_err(|why| ApiError::parameter("match[]", why))?;
        }
    }
    tracing::info!(%tenant, selectors = params.selectors()?.join(" "), start = range.after.saturating_add(1), end = range.until, "deleting series in this cluster");
    state.storage.delete_series(&tenant, &sets, range).await?;
    let scope = (!regions.is_empty())
        .then_some([(query::headers::WARNING, "series of other regions were not deleted")]);
    Ok((StatusCode::NO_CONTENT, scope, ()).into_response())
}

/// Frees the space of deleted samples on this node. 204 once it is done.
pub(crate) async fn clean_tombstones(State(state): SharedState) -> Result<Response, ApiError> {
    check(&state)?;
    state.storage.clean_deleted().await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Makes a copy of all data of the cluster and names its folder. `skip_head` is taken and changes nothing: what is newest is
/// part of the database like everything else.
pub(crate) async fn snapshot(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    check(&state)?;
    let text = params.get("skip_head");
    if !text.is_empty() && go_bool(text).is_none() {
        let shown = shortened(text);
        let why = format!("unable to parse boolean: strconv.ParseBool: parsing {shown:?}: invalid syntax");
        return Err(ApiError::parameter("skip_head", why));
    }
    let name = state.storage.snapshot().await?;
    tracing::info!(%name, "snapshot created");
    Ok(success(|out| {
        out.push_str(r#"{"name":"#);
        push_string(out, &name);
        out.push('}');
    }))
}
