//! Saves and deletes a tenant's dashboards, and encodes their records.

use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use definitions::{Content, Key, Kind};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::request::Parts;
use model::{Failure, TenantId};
use serde_json::{Value, json};

use super::dashboards::load_dashboard_catalog;
use super::definitions::{Editor, no_store_error, shares};
use crate::error::{ApiError, ErrorKind};
use crate::http::audit::AuditedParams;
use crate::http::body::{read_body_limited, success_with_warnings};
use crate::params::{Params, resolve_request_tenant};
use crate::state::{ApiState, DashboardFile, SavedRecords, SharedState};

/// The `source` of a saved dashboard in the list.
const SAVED_SOURCE: &str = "saved";
const MAX_UID_BYTES: usize = 200;
/// A record is one entry of the meta group's log. Large public dashboards take a tenth of this.
const MAX_RECORD_KIB: usize = 512;
/// More than a request can have. Only a record from another region can exceed it.
const MAX_TEXT_BYTES: u64 = 16 << 20;

/// Returns the UID and the record of a dashboard. Without a UID or a title, it has its file's `name`.
fn encode_record(name: String, body: &[u8]) -> Result<(String, Vec<u8>), String> {
    let text = str::from_utf8(body).map_err(|error| error.to_string())?;
    let text = text.trim_start_matches('\u{feff}');
    let file = DashboardFile {
        source: name,
        text: Ok(text.into()),
    };
    let mut summary = file.parse_dashboard_summary()?;
    summary.source = SAVED_SOURCE.to_owned();
    let uid = summary.uid.clone().unwrap_or_default();
    if !(1..=MAX_UID_BYTES).contains(&uid.len()) {
        return Err(format!(
            "its uid, or else the parameter name, must have 1 to {MAX_UID_BYTES} bytes"
        ));
    }

    let header = format!("{}\n", json!(summary)).into_bytes();
    let mut encoder = GzEncoder::new(header, Compression::default());
    let compressed = encoder
        .write_all(text.as_bytes())
        .and_then(|()| encoder.finish());
    let record = compressed.map_err(|error| error.to_string())?;
    if record.len() > MAX_RECORD_KIB << 10 {
        return Err(format!(
            "it has {} KiB after compression, and the limit is {MAX_RECORD_KIB} KiB",
            record.len().div_ceil(1024)
        ));
    }
    Ok((uid, record))
}

fn split_record(record: &[u8]) -> (&[u8], &[u8]) {
    let newline = record.iter().position(|byte| *byte == b'\n');
    record.split_at(newline.map_or(0, |at| at + 1))
}

/// Returns the list entry of a saved dashboard.
pub(super) fn decode_summary(record: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(split_record(record).0)
}

/// Returns the text of a saved dashboard.
pub(super) fn decode_text(record: &[u8]) -> io::Result<String> {
    let mut text = String::new();
    let mut decoder = GzDecoder::new(split_record(record).1).take(MAX_TEXT_BYTES);
    decoder.read_to_string(&mut text)?;
    match decoder.limit() {
        0 => Err(io::Error::other("it is too large")),
        _ => Ok(text),
    }
}

/// Fails unless `record` is that of a valid dashboard with `uid`.
pub(super) fn check_record(uid: &str, record: &[u8]) -> Result<(), String> {
    let text = decode_text(record).map_err(|error| format!("invalid dashboard: {error}"))?;
    let summary = decode_summary(record).map_err(|error| format!("invalid dashboard: {error}"))?;
    let (own_uid, _) = encode_record(uid.to_owned(), text.as_bytes())?;
    if own_uid != uid || summary["uid"] != uid || record.len() > MAX_RECORD_KIB << 10 {
        return Err("invalid dashboard: it has another uid, or is too large".to_owned());
    }
    Ok(())
}

/// Returns the record of a dashboard of this cluster, or on a frontend that of a shared one.
pub(super) async fn find_record(
    state: &ApiState,
    tenant: &TenantId,
    uid: &str,
) -> Result<Option<Vec<u8>>, ApiError> {
    match &state.saved_dashboards {
        Some(store) => Ok(store.get_record(tenant, uid)?),
        None => find_shared_record(state, tenant, uid).await,
    }
}

async fn find_shared_record(
    state: &ApiState,
    tenant: &TenantId,
    uid: &str,
) -> Result<Option<Vec<u8>>, ApiError> {
    let key = Key::new(tenant.as_str(), Kind::Dashboard, uid);
    let Some(sharing) = &state.definitions else {
        return Ok(None);
    };
    let found = sharing.read_for_any_region(&key, false).await?.pop();
    Ok(found.map(|(_, Content(record))| record))
}

fn dashboard_store(state: &ApiState) -> Result<&dyn SavedRecords, ApiError> {
    let store = state.saved_dashboards.as_deref();
    store.ok_or_else(|| no_store_error("dashboards"))
}

fn concurrent_change_error() -> ApiError {
    let message = "the dashboard was changed concurrently; try again";
    ApiError::unavailable(message, Duration::from_secs(1))
}

/// Saves the dashboard in the body. One with the same UID is replaced only with `overwrite=true`.
pub(crate) async fn save_dashboard(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    if !shares(&state, Kind::Dashboard) {
        dashboard_store(&state)?;
    }
    let (parts, body) = request.into_parts();
    let tenant = resolve_request_tenant(&parts, &state)?;
    let params = Params::from_url(&parts.uri)?;
    let editor = Editor::of_request(&state, &parts, &params)?;
    let may_overwrite = params.parse_bool_flag("overwrite")?;

    let settings = &state.settings;
    let body = read_body_limited(body, settings.max_form_bytes, settings.body_timeout).await?;
    let name = params.get("name").to_owned();
    let (uid, record) = tokio::task::spawn_blocking(move || encode_record(name, &body))
        .await
        .map_err(|error| Failure::internal(error.to_string()))?
        .map_err(|error| ApiError::bad_data(format!("invalid dashboard: {error}")))?;
    AuditedParams::of_request(&parts.extensions).record("uid", format_args!("{uid:?}"));

    let key = Key::new(tenant.as_str(), Kind::Dashboard, &uid);
    let is_shared = editor.stores_shared(&key).await?;
    let mut current = None;
    if let Some(store) = &state.saved_dashboards {
        store.catch_up(&tenant).await?;
        current = store.get_record(&tenant, &uid)?;
    }
    if is_shared && current.as_ref().is_none_or(|it| *it == record) {
        current = find_shared_record(&state, &tenant, &uid).await?.or(current);
    }
    // A repeated request is no conflict.
    if !may_overwrite && current.as_ref() != Some(&record) {
        let (files, _) = load_dashboard_catalog(&state).await?;
        if current.is_some() || files.contains_key(&uid) {
            return Err(ApiError::bad_data(format!(
                "a dashboard with the uid {uid:?} exists already; set overwrite=true to replace it"
            )));
        }
    }
    let mut warnings = Vec::new();
    if is_shared {
        warnings = editor.store(key, record).await?;
    } else {
        let store = dashboard_store(&state)?;
        let change = store.compare_and_set_record(&tenant, &uid, current, Some(record));
        if !change.await? {
            return Err(concurrent_change_error());
        }
    }
    Ok(success_with_warnings(&warnings, |out| {
        out.push_str(&json!({"uid": uid}).to_string())
    }))
}

/// Deletes the saved dashboard `uid`.
pub(crate) async fn delete_dashboard(
    State(state): SharedState,
    request: Parts,
    params: Params,
) -> Result<Response, ApiError> {
    let (tenant, uid) = (params.tenant(), params.get("uid"));
    let not_found = || {
        let message = format!("there is no saved dashboard with the uid {uid:?}");
        ApiError::new(ErrorKind::NotFound, message)
    };
    let editor = Editor::of_request(&state, &request, &params)?;
    let key = Key::new(tenant.as_str(), Kind::Dashboard, uid);
    let mut warnings = Vec::new();
    if editor.deletes_shared(&key).await? {
        warnings = editor.delete(key).await?.ok_or_else(not_found)?;
    } else {
        let store = dashboard_store(&state)?;
        store.catch_up(&tenant).await?;
        let current = store.get_record(&tenant, uid)?.ok_or_else(not_found)?;
        let change = store.compare_and_set_record(&tenant, uid, Some(current), None);
        if !change.await? {
            return Err(concurrent_change_error());
        }
    }
    Ok(success_with_warnings(&warnings, |out| out.push_str("null")))
}
