//! The status endpoints of a node: `status/…`.

use std::borrow::Cow;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use model::seam::{NamedCount, QueryBudget};
use model::text::mask_url_passwords;
use model::time;
use serde_json::json;

use crate::encode::{push_json_array, push_json_string, push_json_strings, push_unsigned};
use crate::error::ApiError;
use crate::http::access::require_role;
use crate::http::body::{success_response, success_with_warnings};
use crate::http::web::Role;
use crate::params::Params;
use crate::peer_lists::decode_status_lists_from_nodes;
use crate::state::SharedState;

/// The maximum `limit` of `status/tsdb`.
const MAX_TSDB_LIMIT: i64 = 10_000;

fn push_json_string_object(out: &mut String, fields: &[(&str, &str)]) {
    out.push('{');
    for (index, (name, value)) in fields.iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        push_json_string(out, name);
        out.push(':');
        push_json_string(out, value);
    }
    out.push('}');
}

pub(crate) async fn get_build_info(State(state): SharedState) -> Response {
    let build = &state.build;
    success_response(|out| {
        push_json_string_object(
            out,
            &[
                ("version", &build.prometheus_version),
                ("revision", &build.revision),
                ("branch", &build.branch),
                ("buildUser", ""),
                ("buildDate", &build.build_date),
                ("goVersion", &build.compiler),
                ("isobarVersion", &build.isobar_version),
            ],
        );
    })
}

/// Returns the build information in Mimir's form. Grafana edits rules only if `features` announces
/// the rule group API, and creates a first Alertmanager configuration only for this `application`.
pub(crate) async fn get_mimir_build_info(State(state): SharedState) -> Response {
    let build = &state.build;
    let stores = |kind| state.rules.is_some() || super::definitions::shares(&state, kind);
    let stores_rules = stores(definitions::Kind::RuleGroup);
    let stores_alertmanager_configs =
        stores(definitions::Kind::AlertmanagerConfig) && state.settings.tenancy_enabled;
    let info = json!({
        "application": "Grafana Mimir",
        "version": build.prometheus_version,
        "revision": build.revision,
        "branch": build.branch,
        "goVersion": build.compiler,
        "isobarVersion": build.isobar_version,
        "features": {
            "ruler_config_api": stores_rules.to_string(),
            "alertmanager_config_api": stores_alertmanager_configs.to_string(),
        },
    });
    success_response(|out| out.push_str(&info.to_string()))
}

pub(crate) async fn get_runtime_info(State(state): SharedState) -> Response {
    let info = (state.runtime_info)();
    let format_time = |ms: i64| time::format_rfc3339(ms);
    success_response(|out| {
        let texts = [
            ("startTime", format_time(info.start_ms)),
            ("CWD", info.working_dir),
            ("hostname", info.hostname),
            ("serverTime", format_time(state.clock.now_ms())),
            ("lastConfigTime", format_time(info.last_config_ms)),
            ("GOGC", String::new()),
            ("GODEBUG", String::new()),
            ("storageRetention", info.retention),
        ];
        let texts: Vec<(&str, &str)> = texts.iter().map(|(n, v)| (*n, v.as_str())).collect();
        push_json_string_object(out, &texts);
        out.pop();
        out.push_str(&format!(
            r#","reloadConfigSuccess":{},"corruptionCount":{},"goroutineCount":0,"GOMAXPROCS":{},"GOMEMLIMIT":0}}"#,
            info.reload_success, info.corruptions, info.threads
        ));
    })
}

pub(crate) async fn get_config(State(state): SharedState) -> Response {
    let text = (state.config_text)();
    success_response(|out| push_json_string_object(out, &[("yaml", &text)]))
}

pub(crate) async fn get_flags(State(state): SharedState) -> Response {
    let flags: Vec<(&str, Cow<'_, str>)> = state
        .flags
        .iter()
        .map(|(n, v)| (n.as_str(), mask_url_passwords(v)))
        .collect();
    let flags: Vec<(&str, &str)> = flags
        .iter()
        .map(|(name, value)| (*name, &**value))
        .collect();
    success_response(|out| push_json_string_object(out, &flags))
}

/// Lists the configured settings that have no effect in this version.
pub(crate) async fn list_inactive_settings(State(state): SharedState) -> Response {
    let lines = (state.inactive_settings)();
    success_response(|out| push_json_strings(out, lines))
}

/// Always reports a finished replay, because the WAL is replayed before the node listens.
pub(crate) async fn get_wal_replay_status() -> Response {
    success_response(|out| out.push_str(r#"{"min":0,"max":0,"current":0}"#))
}

fn push_name_count_json_array(out: &mut String, name: &str, counts: &[NamedCount]) {
    out.push(',');
    push_json_string(out, name);
    out.push(':');
    push_json_array(out, counts, |out, (name, value)| {
        out.push_str(r#"{"name":"#);
        push_json_string(out, name);
        out.push_str(r#","value":"#);
        push_unsigned(out, *value);
        out.push('}');
    });
}

pub(crate) async fn get_tsdb_status(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = match params.get("limit") {
        "" => 10,
        text => text
            .parse()
            .ok()
            .filter(|n| *n >= 1)
            .ok_or_else(|| ApiError::bad_data("limit must be a positive number"))?,
    };
    if limit > MAX_TSDB_LIMIT {
        return Err(ApiError::bad_data(format!(
            "limit must not exceed {MAX_TSDB_LIMIT}"
        )));
    }

    let (storage, tenant) = (Arc::clone(&state.storage), params.tenant());
    let runtime = tokio::runtime::Handle::current();
    let collect = move |budget: &QueryBudget| {
        runtime.block_on(storage.storage_status(&tenant, limit as usize, budget))
    };
    let options = query::Options::for_tenant(params.tenant());
    let status =
        (state.local_frontend).run_as_query("status", "TSDB status".to_owned(), &options, collect);
    let status = status.await?;
    Ok(success_with_warnings(&status.warnings, |out| {
        out.push_str(&format!(
            r#"{{"headStats":{{"numSeries":{},"numLabelPairs":{},"chunkCount":{},"minTime":{},"maxTime":{}}}"#,
            status.series, status.label_pairs, status.chunks, status.min_time, status.max_time
        ));
        push_name_count_json_array(out, "seriesCountByMetricName", &status.series_by_metric);
        push_name_count_json_array(out, "labelValueCountByLabelName", &status.values_by_label);
        push_name_count_json_array(out, "memoryInBytesByLabelName", &status.memory_by_label);
        push_name_count_json_array(out, "seriesCountByLabelValuePair", &status.series_by_pair);
        out.push('}');
    }))
}

/// Returns the disk usage and ingestion rate of each node.
pub(crate) async fn get_node_usage(State(state): SharedState) -> Response {
    let nodes = match &state.usage {
        Some(peers) => peers.collect_status_lists_from_nodes().await,
        None => Vec::new(),
    };
    let (nodes, warnings) =
        decode_status_lists_from_nodes::<serde_json::Value>(nodes, "usage figures");
    success_with_warnings(&warnings, |out| {
        out.push_str(&serde_json::Value::from_iter(nodes).to_string())
    })
}

/// Returns the error of the last configuration reload. It can quote the configuration file, so the
/// caller needs the admin role, as for reloading.
pub(crate) async fn get_reload_error(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    require_role(&mut request.into_parts().0, Role::Admin)?;
    let error = (state.runtime_info)().reload_error;
    Ok(success_response(|out| {
        push_json_string_object(out, &[("error", &mask_url_passwords(&error))])
    }))
}
