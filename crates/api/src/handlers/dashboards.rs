//! Serves Grafana dashboard files and the settings of the web UI. The browser interprets them.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use model::Failure;
use model::seam::BoxFuture;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::http::body::{success_response, success_with_warnings};
use crate::params::Params;
use crate::state::{ApiState, SharedState};

const BUILT_IN_SOURCE: &str = "built-in";
const BUILT_IN: [&str; 3] = [
    include_str!("../../../../deploy/grafana/isobar-overview.json"),
    include_str!("../../../../deploy/grafana/isobar-queries.json"),
    include_str!("../../../../deploy/grafana/isobar-writes.json"),
];

/// Provides the parts of the active configuration that the web UI needs.
pub trait UiSource: Send + Sync {
    /// Returns the mappings of service metrics and the URL template of traces.
    fn ui_settings(&self) -> Value;
    /// Returns the Markdown of a documentation page, by its path under `docs/`.
    fn manual_page(&self, page: &str) -> Option<&'static str>;
    /// Returns the current dashboard files.
    fn load_dashboards(&self) -> BoxFuture<'_, Result<Vec<DashboardFile>, Failure>>;
}

/// A dashboard as JSON.
#[derive(Clone, Debug)]
pub struct DashboardFile {
    /// The path of the file, or its ConfigMap and key.
    pub source: String,
    /// The content of the file, or the error from reading it.
    pub text: Result<Arc<str>, String>,
}

/// An entry of the list of dashboards.
#[derive(Debug, Deserialize, Serialize)]
pub struct DashboardSummary {
    uid: Option<String>,
    title: Option<String>,
    tags: Option<Vec<String>>,
    #[serde(skip_deserializing)]
    source: String,
    #[serde(skip_serializing)]
    panels: Option<IgnoredAny>,
    #[serde(skip_serializing)]
    rows: Option<IgnoredAny>,
    /// Grafana's HTTP API wraps the dashboard.
    #[serde(skip_serializing)]
    dashboard: Option<Box<Self>>,
}

impl DashboardFile {
    /// Parses the file and returns its list entry. Fails if it is not a dashboard.
    pub fn parse_summary(&self) -> Result<DashboardSummary, String> {
        let mut outer: DashboardSummary =
            serde_json::from_str(self.text.as_ref()?).map_err(|error| error.to_string())?;
        let summary = outer.dashboard.take().map_or(outer, |inner| *inner);
        if summary.panels.is_none() && summary.rows.is_none() {
            return Err(
                "no panels or rows found; export the dashboard in Grafana's classic JSON model".into()
            );
        }

        let or_file_name = |text: Option<String>| {
            text.filter(|text| !text.is_empty()).or_else(|| self.source.rsplit('/').next().map(str::to_owned))
        };
        Ok(DashboardSummary {
            uid: or_file_name(summary.uid),
            title: or_file_name(summary.title),
            source: self.source.clone(),
            ..summary
        })
    }
}

type Catalog = BTreeMap<String, (DashboardSummary, Arc<str>)>;

/// Returns the dashboards by UID, and a warning for each skipped file. A file replaces the built-in
/// dashboard with the same UID.
async fn load_catalog(state: &ApiState) -> Result<(Catalog, Vec<String>), Failure> {
    let mut files = match &state.ui {
        Some(ui) => ui.load_dashboards().await?,
        None => Vec::new(),
    };
    files
        .extend(BUILT_IN.map(|text| DashboardFile { source: BUILT_IN_SOURCE.into(), text: Ok(text.into()) }));

    let parse = move || {
        let mut catalog = Catalog::new();
        let mut warnings = Vec::new();
        for file in files {
            let added = file.parse_summary().and_then(|summary| {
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
    tokio::task::spawn_blocking(parse).await.map_err(|error| Failure::internal(error.to_string()))
}

/// Returns the list of dashboards, or the one selected by `uid`.
pub(crate) async fn get_dashboards(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let (catalog, warnings) = load_catalog(&state).await?;
    let uid = params.get("uid");
    if uid.is_empty() {
        let list: Vec<_> = catalog.values().map(|(summary, _)| summary).collect();
        return Ok(success_with_warnings(&warnings, |out| out.push_str(&json!(list).to_string())));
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
    // Alert routes can match external labels, and the SLO page predicts the route of an alert.
    let labels = (state.external_labels)();
    settings["externalLabels"] = labels.iter().map(|(name, value)| (name, json!(value))).collect();
    success_response(|out| out.push_str(&settings.to_string()))
}
