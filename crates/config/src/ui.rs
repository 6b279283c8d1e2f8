//! The keys of the `isobar:` block for the web UI: dashboards, services and trace links.

use api::DashboardFile;
use discovery::kubernetes::Access;
use promql::ParseOptions;
use serde::Serialize;

use crate::sd_configs::kubernetes::{check_label_selector, read_kubernetes_api_access};
use crate::section::Section;

/// The settings of the web UI. The serialized fields are sent to the browser.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UiConfig {
    /// The glob patterns of the dashboard files that the web UI shows.
    #[serde(skip)]
    dashboards: Vec<String>,
    /// Selects the Kubernetes ConfigMaps that hold additional dashboards.
    #[serde(skip)]
    pub config_maps: Option<DashboardConfigMaps>,
    services: Vec<ServiceMetrics>,
    trace_url: Option<String>,
    /// The value of `global.scrape_interval`, in milliseconds.
    pub(crate) scrape_interval: i64,
}

impl UiConfig {
    /// Reads the dashboard files. Performs blocking I/O.
    pub fn read_dashboard_files(&self) -> Vec<DashboardFile> {
        let mut texts = std::collections::BTreeMap::new();
        for pattern in &self.dashboards {
            match golang::glob::expand_file_glob(pattern) {
                Ok(paths) if !paths.is_empty() => texts.extend(
                    paths
                        .iter()
                        .map(|path| (path.display().to_string(), crate::read_text_file(path))),
                ),
                Ok(_) => drop(texts.insert(pattern.clone(), Err("no file matches".into()))),
                Err(error) => drop(texts.insert(pattern.clone(), Err(error.to_string()))),
            }
        }
        texts
            .into_iter()
            .map(|(source, text)| DashboardFile {
                source,
                text: text.map(Into::into),
            })
            .collect()
    }
}

/// The `isobar.dashboard_configmaps` section, which selects the Kubernetes ConfigMaps that hold
/// dashboards.
#[derive(Clone, Debug, PartialEq)]
pub struct DashboardConfigMaps {
    /// The address of the Kubernetes API server and the credentials for it.
    pub access: Access,
    /// The Kubernetes namespaces to search for dashboard ConfigMaps; empty means all namespaces.
    pub namespaces: Vec<String>,
    /// The Kubernetes label selector that dashboard ConfigMaps must match.
    pub selector: String,
}

/// An entry of `isobar.services`: the metrics that describe a service's requests, duration,
/// saturation and errors in the web UI.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct ServiceMetrics {
    requests: Option<String>,
    duration: Option<String>,
    saturation: Option<String>,
    /// A PromQL label selector, in braces, that matches the service's failed requests.
    errors: Option<String>,
    unit: Option<String>,
}

pub(crate) fn read_ui_config(block: &mut Section<'_>) -> UiConfig {
    let dashboards: Vec<String> = block
        .read_text_list("dashboards")
        .iter()
        .map(|name| {
            block
                .reader
                .resolve_path(name)
                .to_string_lossy()
                .into_owned()
        })
        .collect();

    let trace_url = block.read_text("trace_url");
    let is_valid = |url: &String| {
        url.contains("{trace_id}")
            && ["http://", "https://"]
                .iter()
                .any(|scheme| url.starts_with(scheme))
    };
    if !trace_url.iter().all(is_valid) {
        block.report_validation_error(
            "trace_url",
            "trace_url must begin with http:// or https:// and contain {trace_id}",
        );
    }

    let mut services = Vec::new();
    block.read_subsections(
        "services",
        "empty or null section in services",
        |mut entry| {
            services.push(read_ui_service_metrics_config(&mut entry));
            entry.into_effective_config()
        },
    );
    UiConfig {
        dashboards,
        config_maps: read_dashboard_config_maps(block),
        services,
        trace_url,
        scrape_interval: 0,
    }
}

fn read_ui_service_metrics_config(entry: &mut Section<'_>) -> ServiceMetrics {
    let [requests, duration, saturation] = ["requests", "duration", "saturation"].map(|key| {
        let name = entry.read_text(key)?;
        if name.is_empty() || name.contains(['{', '(', ' ']) {
            entry.report_validation_error(key, format!("{key} must be a metric name"));
        }
        Some(name)
    });
    if requests.is_none() && duration.is_none() {
        entry.report_validation_error("requests", "a service requires requests or duration");
    }

    let errors = entry.read_text("errors").and_then(|text| {
        let parsed = promql::parse_selector(&text, &ParseOptions::default());
        let matchers = parsed.map_err(|error| {
            entry.report_validation_error(
                "errors",
                format!("errors must be a selector such as {{result=\"failed\"}}: {error}"),
            )
        });
        Some(format!(
            "{{{}}}",
            matchers
                .ok()?
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        ))
    });

    ServiceMetrics {
        requests,
        duration,
        saturation,
        errors,
        unit: entry.read_enum_string("unit", &["s", "ms"]),
    }
}

fn read_dashboard_config_maps(block: &mut Section<'_>) -> Option<DashboardConfigMaps> {
    let mut section = block.subsection("dashboard_configmaps")?;
    let client = crate::http::read_http_client_config(&mut section, true);
    let access = read_kubernetes_api_access(&mut section, client, false);
    let namespaces = section.read_text_list("namespaces");
    let selector = section.read_text_or("selector", "grafana_dashboard");
    if let Err(problem) = check_label_selector(&selector) {
        section.report_validation_error("selector", problem);
    }
    let effective = section.into_effective_config();
    block.record_effective_value("dashboard_configmaps", effective);
    Some(DashboardConfigMaps {
        access: access?,
        namespaces,
        selector,
    })
}
