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
use crate::http::body::{success, success_with};
use crate::params::Params;
use crate::state::{ApiState, SharedState};

const BUILT_IN_SOURCE: &str = "built-in";
const BUILT_IN: [&str; 3] = [
    include_str!("../../../../deploy/grafana/isobar-overview.json"),
    include_str!("../../../../deploy/grafana/isobar-queries.json"),
    include_str!("../../../../deploy/grafana/isobar-writes.json"),
];

/// The configuration in force, as far as the web UI needs it.
pub trait UiSource: Send + Sync {
    /// The mappings of service metrics and the URL template of traces.
    fn settings(&self) -> Value;
    /// The Markdown of a page of the documentation, by its path below `docs/`.
    fn manual(&self, page: &str) -> Option<&'static str>;
    /// The current dashboards.
    fn dashboards(&self) -> BoxFuture<'_, Result<Vec<DashboardFile>, Failure>>;
}

/// A dashboard as JSON.
#[derive(Clone, Debug)]
pub struct DashboardFile {
    /// Its path, or its ConfigMap and key.
    pub source: String,
    /// Its content, or why that cannot be read.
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
    /// Fails unless the file is a dashboard.
    pub fn summary(&self) -> Result<DashboardSummary, String> {
        let mut outer: DashboardSummary =
            serde_json::from_str(self.text.as_ref()?).map_err(|error| error.to_string())?;
        let summary = outer.dashboard.take().map_or(outer, |inner| *inner);
        if summary.panels.is_none() && summary.rows.is_none() {
            return Err(
                "no panels or rows found; export the dashboard in Grafana's classic JSON model".into()
            );
        }
        let or_name = |text: Option<String>| {
            text.filter(|text| !text.is_empty()).or_else(|| self.source.rsplit('/').next().map(str::to_owned))
        };
        Ok(DashboardSummary {
            uid: or_name(summary.uid),
            title: or_name(summary.title),
            source: self.source.clone(),
            ..summary
        })
    }
}

type Catalog = BTreeMap<String, (DashboardSummary, Arc<str>)>;

/// The dashboards by UID, and a warning for each file that is skipped. A file replaces the built-in dashboard with its UID.
async fn catalog(state: &ApiState) -> Result<(Catalog, Vec<String>), Failure> {
    let mut files = match &state.ui {
        Some(ui) => ui.dashboards().await?,
        None => Vec::new(),
    };
    files
        .extend(BUILT_IN.map(|text| DashboardFile { source: BUILT_IN_SOURCE.into(), text: Ok(text.into()) }));
    let parse = move || {
        let (mut all, mut warnings) = (Catalog::new(), Vec::new());
        for file in files {
            let added = file.summary().and_then(|summary| {
                let uid = summary.uid.clone().unwrap_or_default();
                match all.get(&uid) {
                    Some((other, _)) => Err(format!("{} has the same uid", other.source)),
                    None => Ok(all.insert(uid, (summary, file.text?))),
                }
            });
            warnings.extend(
                added
                    .err()
                    .filter(|_| file.source != BUILT_IN_SOURCE)
                    .map(|error| format!("{}: {error}", file.source)),
            );
        }
        (all, warnings)
    };
    tokio::task::spawn_blocking(parse).await.map_err(|error| Failure::internal(error.to_string()))
}

/// The list, or with `uid` one dashboard.
pub(crate) async fn get(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let (all, warnings) = catalog(&state).await?;
    let uid = params.get("uid");
    if uid.is_empty() {
        let list: Vec<_> = all.values().map(|(summary, _)| summary).collect();
        return Ok(success_with(&warnings, |out| out.push_str(&json!(list).to_string())));
    }
    let (_, text) = all.get(uid).ok_or_else(|| {
        ApiError::parameter(
            "uid",
            "no such dashboard; the list of dashboards names the files that failed to load",
        )
    })?;
    Ok(success(|out| out.push_str(text)))
}

pub(crate) async fn settings(State(state): SharedState) -> Response {
    let mut settings = state.ui.as_ref().map_or(json!({}), |ui| ui.settings());
    // Routes can match them, and the page of SLOs predicts routes.
    let labels = (state.external_labels)();
    settings["externalLabels"] = labels.iter().map(|(name, value)| (name, json!(value))).collect();
    success(|out| out.push_str(&settings.to_string()))
}
