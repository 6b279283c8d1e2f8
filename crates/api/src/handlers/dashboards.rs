//! Serves Grafana dashboard files and the settings of the web UI. The browser interprets them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use definitions::{Key, Kind, Peers as _};
use model::Failure;
use serde_json::json;

use super::definitions::{RegionPeers, read_shared, shares};
use super::saved_dashboards::{decode_summary, decode_text, find_record};
use crate::error::ApiError;
use crate::http::body::{success_response, success_with_warnings};
use crate::params::Params;
use crate::state::{ApiState, DashboardFile, DashboardSummary, SharedState};

const BUILT_IN_SOURCE: &str = "built-in";
const BUILT_IN: [&str; 3] = [
    include_str!("../../../../deploy/grafana/isobar-overview.json"),
    include_str!("../../../../deploy/grafana/isobar-queries.json"),
    include_str!("../../../../deploy/grafana/isobar-writes.json"),
];

type Catalog = BTreeMap<String, (DashboardSummary, Arc<str>)>;

/// Returns the dashboards by UID, and a warning for each skipped file. A file replaces the built-in
/// dashboard with the same UID.
pub(super) async fn load_dashboard_catalog(
    state: &ApiState,
) -> Result<(Catalog, Vec<String>), Failure> {
    let mut files = match &state.ui {
        Some(ui) => ui.load_dashboards().await?,
        None => Vec::new(),
    };
    files.extend(BUILT_IN.map(|text| DashboardFile {
        source: BUILT_IN_SOURCE.into(),
        text: Ok(text.into()),
    }));

    let parse = move || {
        let mut catalog = Catalog::new();
        let mut warnings = Vec::new();
        for file in files {
            let added = file.parse_dashboard_summary().and_then(|summary| {
                let uid = summary.uid.clone().unwrap_or_default();
                match catalog.get(&uid) {
                    Some((other, _)) => Err(format!("{} has the same uid", other.source)),
                    None => Ok(catalog.insert(uid, (summary, file.text?))),
                }
            });
            warnings.extend(
                added
                    .err()
                    .filter(|_| file.source != BUILT_IN_SOURCE)
                    .map(|error| format!("{}: {error}", file.source)),
            );
        }
        (catalog, warnings)
    };
    tokio::task::spawn_blocking(parse)
        .await
        .map_err(|error| Failure::internal(error.to_string()))
}

/// Returns the list of dashboards, or the one selected by `uid`. A dashboard that the tenant has
/// saved hides a file with the same UID.
pub(crate) async fn list_dashboards_or_get_by_uid(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let (tenant, uid) = (params.tenant(), params.get("uid"));
    let store = state.saved_dashboards.as_ref();
    let (catalog, mut warnings) = load_dashboard_catalog(&state).await?;
    if uid.is_empty() {
        let files = catalog.into_iter();
        let mut list: BTreeMap<_, _> = files
            .map(|(uid, (summary, _))| (uid, json!(summary)))
            .collect();
        let records = match store {
            Some(store) => store.list_records(&tenant)?,
            None => {
                let pattern = Key::new(tenant.as_str(), Kind::Dashboard, "");
                let shared = read_shared(&state, &pattern, true).await;
                let shared = shared.inspect_err(|error| warnings.push(error.to_string()));
                Vec::from_iter(shared.into_iter().flatten().map(|(key, it)| (key.name, it)))
            }
        };
        for (uid, record) in records {
            match decode_summary(&record) {
                Ok(summary) => drop(list.insert(uid, summary)),
                Err(error) => warnings.push(format!("the saved dashboard {uid}: {error}")),
            }
        }
        return Ok(success_with_warnings(&warnings, |out| {
            out.push_str(&json!(Vec::from_iter(list.values())).to_string())
        }));
    }

    let mut record = find_record(&state, &tenant, uid).await?;
    // Another node may just have saved it. Known dashboards are served without a quorum.
    if let Some(store) = store.filter(|_| record.is_none() && !catalog.contains_key(uid)) {
        store.catch_up(&tenant).await?;
        record = store.get_record(&tenant, uid)?;
    }
    if let Some(record) = record {
        let text = decode_text(&record)
            .map_err(|error| Failure::internal(format!("the saved dashboard {uid}: {error}")))?;
        return Ok(success_response(|out| out.push_str(&text)));
    }
    let (_, text) = catalog.get(uid).ok_or_else(|| {
        ApiError::invalid_parameter(
            "uid",
            "no such dashboard; the list of dashboards names the files that failed to load",
        )
    })?;
    Ok(success_response(|out| out.push_str(text)))
}

pub(crate) async fn get_ui_settings(State(state): SharedState) -> Response {
    let mut settings = state.ui.as_ref().map_or(json!({}), |ui| ui.ui_settings());
    // The UI needs the external labels, because its SLO page predicts the route of an alert, and
    // routes can match on them.
    let labels = (state.external_labels)();
    settings["externalLabels"] = labels
        .iter()
        .map(|(name, value)| (name, json!(value)))
        .collect();
    let fields = changes::Field::OF_LABELS.into_iter();
    settings["entityLabels"] = fields.map(|it| (it.as_str(), it.label_names())).collect();
    let ha = state.ha.as_ref();
    settings["hasHaPairs"] = ha
        .is_some_and(|it| it.ha_config(&state.settings.default_tenant).enabled)
        .into();
    settings["hasRegions"] = (!state.federation.regions().is_empty()).into();
    if shares(&state, Kind::RuleGroup) {
        let others = RegionPeers(Arc::clone(&state.federation)).names();
        let own = state.federation.local_name().map(str::to_owned);
        let regions = BTreeSet::from_iter(others.into_iter().chain(own));
        settings["sharing"] = json!({"regions": regions, "hasCluster": state.rules.is_some()});
    }
    success_response(|out| out.push_str(&settings.to_string()))
}
