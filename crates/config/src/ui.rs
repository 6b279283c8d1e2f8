//! The keys of the `isobar:` block for the web UI: dashboards, services and trace links.

use api::DashboardFile;
use discovery::kubernetes::Access;
use model::{MatchOp, Matcher};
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
    /// A PromQL label selector, in braces, that matches the service's failed requests. With
    /// `__name__`, it selects a separate counter.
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

    let errors = read_error_selector(entry);
    ServiceMetrics {
        requests,
        duration,
        saturation,
        errors,
        unit: entry.read_enum_string("unit", &["s", "ms"]),
    }
}

fn read_error_selector(entry: &mut Section<'_>) -> Option<String> {
    let text = entry.read_text("errors")?;
    let matchers = promql::parse_selector(&text, &ParseOptions::default()).map_err(|error| {
        let problem = format!(
            "errors must be a counter or a selector such as {{result=\"failed\"}}: {error}"
        );
        entry.report_validation_error("errors", problem);
    });
    // A selector that only the web UI cannot use must not keep a node from starting.
    let warn = |problem| {
        let warning = format!("errors is ignored: it must {problem}");
        (entry.reader).report_warning(entry.value_position("errors"), &warning);
    };
    normalize_error_selector(&matchers.ok()?).map_err(warn).ok()
}

/// Rewrites a selector as matchers in braces with JSON strings, which the web UI takes apart
/// without a PromQL parser.
fn normalize_error_selector(matchers: &[Matcher]) -> Result<String, &'static str> {
    if matchers.is_empty() {
        return Err("name a counter or have a matcher");
    }
    let is_name = |matcher: &&Matcher| matcher.name() == "__name__";
    let names: Vec<&Matcher> = matchers.iter().filter(is_name).collect();
    if names.len() > 1 || names.iter().any(|name| name.match_op() != MatchOp::Equal) {
        return Err("name at most one counter, by its exact name");
    }

    let is_plain = |name: &str| {
        !name.starts_with(|c: char| c.is_ascii_digit())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    let texts: Vec<String> = matchers
        .iter()
        .map(|matcher| {
            let name = matcher.name();
            let name = if is_plain(name) {
                name.to_owned()
            } else {
                quote(name)
            };
            let op = matcher.match_op().as_str();
            format!("{name}{op}{}", quote(matcher.value()))
        })
        .collect();
    Ok(format!("{{{}}}", texts.join(", ")))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_selector_may_name_a_counter() {
        for (text, expected) in [
            ("{result='failed'}", r#"{result="failed"}"#),
            ("errors_total", r#"{__name__="errors_total"}"#),
            (
                r#"errors_total{"error.type"=~`a\.b`}"#,
                r#"{"error.type"=~"a\\.b", __name__="errors_total"}"#,
            ),
        ] {
            let matchers = promql::parse_selector(text, &ParseOptions::default()).unwrap();
            assert_eq!(normalize_error_selector(&matchers).as_deref(), Ok(expected));
        }
    }
}
