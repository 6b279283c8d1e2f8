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
    /// Returns the text that identifies these assets in the paths of the document.
    fn assets_version(&self) -> &'static str;
    /// Returns Markdown or HTML as sanitised HTML, or why it is too large. Fails if `budget` has no
    /// memory for it.
    fn to_safe_html(
        &self,
        text: &str,
        is_html: bool,
        budget: &model::seam::QueryBudget,
    ) -> Result<Result<String, String>, Failure>;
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
    /// The panels of a dashboard in Grafana's V2 schema.
    #[serde(skip_serializing)]
    elements: Option<IgnoredAny>,
    /// The actual dashboard, if the file is a V1 or V2 resource.
    #[serde(skip_serializing)]
    spec: Option<Box<Self>>,
    /// The metadata of a resource, whose `name` is the UID.
    #[serde(default, skip_serializing)]
    metadata: Value,
    /// The actual dashboard, if the file comes from Grafana's HTTP API, which wraps it in this
    /// field.
    #[serde(skip_serializing)]
    dashboard: Option<Box<Self>>,
}

impl DashboardSummary {
    fn has_panels(&self) -> bool {
        self.panels.is_some() || self.rows.is_some() || self.elements.is_some()
    }

    /// Returns the dashboard without the API response or resource around it. The web UI does the
    /// same in `dashboard/exports.js`.
    fn into_innermost(mut self) -> Self {
        let mut outer = self.dashboard.take().map_or(self, |inner| *inner);
        match outer.spec.take() {
            Some(spec) if !outer.has_panels() => {
                let name = outer.metadata["name"].as_str();
                Self {
                    uid: name
                        .filter(|name| !name.is_empty())
                        .map(str::to_owned)
                        .or(spec.uid),
                    ..*spec
                }
            }
            _ => outer,
        }
    }
}

impl DashboardFile {
    /// Parses the file and returns its list entry. Fails if it is not a dashboard.
    pub fn parse_dashboard_summary(&self) -> Result<DashboardSummary, String> {
        let summary = serde_json::from_str::<DashboardSummary>(self.text.as_ref()?)
            .map_err(|error| error.to_string())?
            .into_innermost();
        if !summary.has_panels() {
            return Err("not a Grafana dashboard: no panels, rows or elements found".into());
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list_entry(dashboard: &Value) -> Result<Value, String> {
        let file = DashboardFile {
            source: "dashboards/a.json".into(),
            text: Ok(dashboard.to_string().into()),
        };
        file.parse_dashboard_summary().map(|summary| json!(summary))
    }

    #[test]
    fn every_export_format_gives_the_same_list_entry() {
        let classic = json!({"uid": "u", "title": "T", "tags": ["x"], "panels": []});
        let v1 = json!({"title": "T", "tags": ["x"], "panels": []});
        let v2 = json!({"title": "T", "tags": ["x"], "elements": {}, "layout": {}});
        let expected =
            json!({"uid": "u", "title": "T", "tags": ["x"], "source": "dashboards/a.json"});
        for file in [
            json!({"dashboard": classic, "meta": {}}),
            json!({"metadata": {}, "spec": classic}),
            json!({"metadata": {"name": "u"}, "spec": v1}),
            json!({"metadata": {"name": "u"}, "spec": v2}),
            classic,
        ] {
            assert_eq!(list_entry(&file).as_ref(), Ok(&expected), "{file}");
        }
    }

    #[test]
    fn a_resource_without_a_name_is_named_after_its_file() {
        let entry =
            list_entry(&json!({"metadata": {"name": ""}, "spec": {"elements": {}}})).unwrap();
        assert_eq!(entry["uid"], "a.json");
        assert_eq!(entry["title"], "a.json");
    }

    #[test]
    fn a_resource_of_another_kind_is_rejected() {
        let error = list_entry(&json!({"kind": "Folder", "spec": {"title": "T"}})).unwrap_err();
        assert!(error.starts_with("not a Grafana dashboard"), "{error}");
    }
}
