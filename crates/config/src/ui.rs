//! The keys of the `isobar:` block for the web UI: dashboards, services and trace links.

use api::DashboardFile;
use discovery::kubernetes::Access;
use promql::ParseOptions;
use serde::Serialize;

use crate::sd_configs::kubernetes::{access, check_labels};
use crate::section::Section;

/// The settings of the web UI. It gets the serialized ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UiConfig {
    /// Patterns of dashboard files.
    #[serde(skip)]
    dashboards: Vec<String>,
    /// The ConfigMaps that hold more of them.
    #[serde(skip)]
    pub config_maps: Option<DashboardConfigMaps>,
    services: Vec<ServiceMetrics>,
    trace_url: Option<String>,
    /// `global.scrape_interval`, ms.
    pub(crate) scrape_interval: i64,
}

impl UiConfig {
    /// Reads the dashboard files. Blocks.
    pub fn dashboard_files(&self) -> Vec<DashboardFile> {
        let mut texts = std::collections::BTreeMap::new();
        for pattern in &self.dashboards {
            match discovery::glob::glob(pattern) {
                Ok(paths) if !paths.is_empty() => {
                    texts.extend(paths.iter().map(|path| (path.display().to_string(), crate::read(path))))
                }
                Ok(_) => drop(texts.insert(pattern.clone(), Err("no file matches".into()))),
                Err(error) => drop(texts.insert(pattern.clone(), Err(error.to_string()))),
            }
        }
        texts.into_iter().map(|(source, text)| DashboardFile { source, text: text.map(Into::into) }).collect()
    }
}

/// `isobar.dashboard_configmaps`.
#[derive(Clone, Debug, PartialEq)]
pub struct DashboardConfigMaps {
    /// How the API server is reached.
    pub access: Access,
    /// None means all.
    pub namespaces: Vec<String>,
    /// A label selector.
    pub selector: String,
}

/// An entry of `isobar.services`.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct ServiceMetrics {
    requests: Option<String>,
    duration: Option<String>,
    saturation: Option<String>,
    /// A selector in braces.
    errors: Option<String>,
    unit: Option<String>,
}

pub(crate) fn read(block: &mut Section<'_>) -> UiConfig {
    let dashboards: Vec<String> = block
        .texts("dashboards")
        .iter()
        .map(|name| block.reader.join(name).to_string_lossy().into_owned())
        .collect();
    let trace_url = block.text("trace_url");
    let is_valid = |url: &String| {
        url.contains("{trace_id}") && ["http://", "https://"].iter().any(|scheme| url.starts_with(scheme))
    };
    if !trace_url.iter().all(is_valid) {
        block.problem("trace_url", "trace_url must begin with http:// or https:// and contain {trace_id}");
    }
    let mut services = Vec::new();
    block.sections("services", "empty or null section in services", |mut entry| {
        services.push(service(&mut entry));
        entry.finish()
    });
    UiConfig { dashboards, config_maps: config_maps(block), services, trace_url, scrape_interval: 0 }
}

fn service(entry: &mut Section<'_>) -> ServiceMetrics {
    let [requests, duration, saturation] = ["requests", "duration", "saturation"].map(|key| {
        let name = entry.text(key)?;
        if name.is_empty() || name.contains(['{', '(', ' ']) {
            entry.problem(key, format!("{key} must be a metric name"));
        }
        Some(name)
    });
    if requests.is_none() && duration.is_none() {
        entry.problem("requests", "a service requires requests or duration");
    }
    let errors = entry.text("errors").and_then(|text| {
        let parsed = promql::parse_selector(&text, &ParseOptions::default());
        let matchers = parsed.map_err(|error| {
            entry.problem(
                "errors",
                format!("errors must be a selector such as {{result=\"failed\"}}: {error}"),
            )
        });
        Some(format!("{{{}}}", matchers.ok()?.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")))
    });
    ServiceMetrics { requests, duration, saturation, errors, unit: entry.one_of("unit", &["s", "ms"]) }
}

fn config_maps(block: &mut Section<'_>) -> Option<DashboardConfigMaps> {
    let mut section = block.section("dashboard_configmaps")?;
    let client = crate::http::client(&mut section, true);
    let access = access(&mut section, client, false);
    let (namespaces, selector) =
        (section.texts("namespaces"), section.text_or("selector", "grafana_dashboard"));
    if let Err(problem) = check_labels(&selector) {
        section.problem("selector", problem);
    }
    let out = section.finish();
    block.put("dashboard_configmaps", out);
    Some(DashboardConfigMaps { access: access?, namespaces, selector })
}
