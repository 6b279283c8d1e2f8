//! Lists, saves and deletes a tenant's mappings of services.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use definitions::{Key, Kind};
use http::request::Parts;
use serde_json::{Map, json};

use super::definitions::{Editor, no_store_error, read_shared};
use crate::error::{ApiError, ErrorKind};
use crate::http::body::success_with_warnings;
use crate::params::{Params, ReadParams};
use crate::state::{ApiState, SavedRecords, ServiceMapping, SharedState, normalize_selector};

const MAX_NAME_BYTES: usize = 500;
const MAX_MAPPING_BYTES: usize = 16 << 10;

fn mapping_store(state: &ApiState) -> Result<&dyn SavedRecords, ApiError> {
    let store = state.saved_mappings.as_deref();
    store.ok_or_else(|| no_store_error("mappings"))
}

/// Returns the mappings by name. A union of tenants has those of all its members.
pub(crate) async fn list_mappings(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let (mut mappings, mut warnings) = (Map::new(), Vec::new());
    for tenant in params.tenant().members() {
        let records = match &state.saved_mappings {
            Some(store) => store.list_records(&tenant)?,
            None => {
                let pattern = Key::new(tenant.as_str(), Kind::Mapping, "");
                let shared = read_shared(&state, &pattern, false).await?.into_iter();
                shared.map(|(key, record)| (key.name, record)).collect()
            }
        };
        for (name, record) in records {
            match serde_json::from_slice(&record) {
                Ok(mapping) => drop(mappings.insert(name, mapping)),
                Err(error) => warnings.push(format!("the saved mapping {name}: {error}")),
            }
        }
    }
    Ok(success_with_warnings(&warnings, |out| {
        out.push_str(&json!(mappings).to_string())
    }))
}

fn parse_mapping(frontend: &query::Frontend, text: &str) -> Result<ServiceMapping, String> {
    if text.len() > MAX_MAPPING_BYTES {
        return Err(format!("longer than {MAX_MAPPING_BYTES} bytes"));
    }
    let mut mapping: ServiceMapping = serde_json::from_str(text).map_err(|it| it.to_string())?;
    for (key, selector) in [
        ("errors", &mut mapping.errors),
        ("filter", &mut mapping.filter),
    ] {
        let Some(selector) = selector else { continue };
        let matchers = frontend.parse_selector(selector);
        let matchers = matchers.map_err(|error| format!("{key}: {error}"))?;
        *selector = normalize_selector(&matchers, key == "errors")
            .map_err(|problem| format!("{key} must {problem}"))?;
    }
    match mapping.problems().into_iter().next() {
        Some((_, problem)) => Err(problem),
        None => Ok(mapping),
    }
}

fn check_name(name: &str) -> Result<(), String> {
    match (1..=MAX_NAME_BYTES).contains(&name.len()) {
        true => Ok(()),
        false => Err(format!("must have 1 to {MAX_NAME_BYTES} bytes")),
    }
}

/// Fails unless `record` is a valid mapping.
pub(super) fn check_record(
    frontend: &query::Frontend,
    name: &str,
    record: &[u8],
) -> Result<(), String> {
    check_name(name).map_err(|problem| format!("its name {problem}"))?;
    let text = str::from_utf8(record).map_err(|error| error.to_string())?;
    parse_mapping(frontend, text).map(drop)
}

/// Saves `mapping` as `name`, in place of any other with that name.
pub(crate) async fn save_mapping(
    State(state): SharedState,
    request: Parts,
    params: Params,
) -> Result<Response, ApiError> {
    check_name(params.get("name")).map_err(|it| ApiError::invalid_parameter("name", it))?;
    let mapping = parse_mapping(&state.frontend, params.get("mapping"))
        .map_err(|problem| ApiError::invalid_parameter("mapping", problem))?;
    let record = json!(mapping).to_string().into_bytes();
    replace_record(&state, &request, &params, Some(record)).await
}

pub(crate) async fn delete_mapping(
    State(state): SharedState,
    request: Parts,
    params: Params,
) -> Result<Response, ApiError> {
    replace_record(&state, &request, &params, None).await
}

async fn replace_record(
    state: &ApiState,
    request: &Parts,
    params: &Params,
    record: Option<Vec<u8>>,
) -> Result<Response, ApiError> {
    let (tenant, name) = (params.tenant(), params.get("name"));
    let not_found = || {
        let message = format!("there is no saved mapping {name:?}");
        ApiError::new(ErrorKind::NotFound, message)
    };
    let respond = |warnings: &[String]| success_with_warnings(warnings, |out| out.push_str("null"));
    let editor = Editor::of_request(state, request, params)?;
    let key = Key::new(tenant.as_str(), Kind::Mapping, name);
    let is_shared = match record {
        Some(_) => editor.stores_shared(&key).await?,
        None => editor.deletes_shared(&key).await?,
    };
    if is_shared {
        return Ok(respond(&match record {
            Some(record) => editor.store(key, record).await?,
            None => editor.delete(key).await?.ok_or_else(not_found)?,
        }));
    }

    let store = mapping_store(state)?;
    store.catch_up(&tenant).await?;
    let current = store.get_record(&tenant, name)?;
    if current.is_none() && record.is_none() {
        return Err(not_found());
    }
    if !(store.compare_and_set_record(&tenant, name, current, record)).await? {
        let message = "the mapping was changed concurrently; try again";
        return Err(ApiError::unavailable(message, Duration::from_secs(1)));
    }
    Ok(respond(&[]))
}
