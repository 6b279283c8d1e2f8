//! The files, settings and dashboards that a node offers to the handlers of the web UI.

use std::sync::Arc;

use model::Failure;
use model::seam::BoxFuture;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Provides the files of the web UI, and the parts of the active configuration that it needs.
pub trait UiSource: Send + Sync {
    /// Returns the HTML document that is served for every page.
    fn html_document(&self) -> &'static str;
    /// Returns the URL path, media type and text of each script, style sheet and icon. It is called
    /// once, when the router is built.
    fn static_assets(&self) -> &'static [(&'static str, &'static str, &'static str)];
    /// Returns the settings of the web UI as JSON: the mappings of service metrics and the URL
    /// template for links to traces.
    fn ui_settings(&self) -> Value;
    /// Returns the Markdown of a documentation page, by its path under `docs/`.
    fn documentation_page(&self, page: &str) -> Option<&'static str>;
    /// Returns the current dashboard files.
    fn load_dashboards(&self) -> BoxFuture<'_, Result<Vec<DashboardFile>, Failure>>;
}

/// A file that contains a Grafana dashboard as JSON.
#[derive(Clone, Debug)]
pub struct DashboardFile {
    /// The origin of the dashboard: the path of its file, or its ConfigMap and key.
    pub source: String,
    /// The JSON text of the dashboard, or the error from reading its file.
    pub text: Result<Arc<str>, String>,
}

/// An entry of the list of dashboards.
#[derive(Debug, Deserialize, Serialize)]
pub struct DashboardSummary {
    pub(crate) uid: Option<String>,
    title: Option<String>,
    tags: Option<Vec<String>>,
    #[serde(skip_deserializing)]
    pub(crate) source: String,
    #[serde(skip_serializing)]
    panels: Option<IgnoredAny>,
    #[serde(skip_serializing)]
    rows: Option<IgnoredAny>,
    /// The actual dashboard, if the file comes from Grafana's HTTP API, which wraps it in this
    /// field.
    #[serde(skip_serializing)]
    dashboard: Option<Box<Self>>,
}

impl DashboardFile {
    /// Parses the file and returns its list entry. Fails if it is not a dashboard.
    pub fn parse_dashboard_summary(&self) -> Result<DashboardSummary, String> {
        let mut outer: DashboardSummary =
            serde_json::from_str(self.text.as_ref()?).map_err(|error| error.to_string())?;
        let summary = outer.dashboard.take().map_or(outer, |inner| *inner);
        if summary.panels.is_none() && summary.rows.is_none() {
            return Err(
                "no panels or rows found; export the dashboard in Grafana's classic JSON model"
                    .into(),
            );
        }

        let or_file_name = |text: Option<String>| {
            text.filter(|text| !text.is_empty())
                .or_else(|| self.source.rsplit('/').next().map(str::to_owned))
        };
        Ok(DashboardSummary {
            uid: or_file_name(summary.uid),
            title: or_file_name(summary.title),
            source: self.source.clone(),
            ..summary
        })
    }
}
