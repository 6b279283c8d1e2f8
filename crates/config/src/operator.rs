//! `isobar.prometheus_operator`: which objects of the Prometheus Operator belong to the
//! configuration.

use discovery::kubernetes::Access;
use operator::{ConvertedObject, OperatorConfig};
use promql::ParseOptions;

use crate::sd_configs::kubernetes::{check_label_selector, read_kubernetes_api_access};
use crate::section::Section;
use crate::{Env, LoadedConfig, http};

/// Splits a Kubernetes `NAMESPACE/NAME` into its two parts, and validates their characters.
///
/// # Errors
/// The text has another form.
pub fn parse_namespaced_name(text: &str) -> Result<(String, String), String> {
    let is_name = |name: &str| {
        !name.is_empty()
            && name
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
    };
    match text.split_once('/') {
        Some((namespace, name)) if is_name(namespace) && is_name(name) => {
            Ok((namespace.to_owned(), name.to_owned()))
        }
        _ => Err(format!("{text:?} is not of the form NAMESPACE/NAME")),
    }
}

/// Reads `isobar.prometheus_operator`. Without this section, no Operator objects are read.
pub(crate) fn read_prometheus_operator_config(block: &mut Section<'_>) -> Option<OperatorConfig> {
    let mut section = block.subsection("prometheus_operator")?;
    let client = http::read_http_client_config(&mut section, true);
    let access = read_kubernetes_api_access(&mut section, client, false);

    let namespaces = section.read_text_list("namespaces");
    let selector = section.read_text("selector").unwrap_or_default();
    if let Err(problem) = check_label_selector(&selector) {
        section.report_validation_error("selector", problem);
    }
    let allow_files = section.read_bool_or("allow_files", true);
    let kubelet_service = section.read_text("kubelet_service").and_then(|text| {
        parse_namespaced_name(&text)
            .map_err(|problem| section.report_validation_error("kubelet_service", problem))
            .ok()
    });

    let effective = section.into_effective_config();
    block.record_effective_value("prometheus_operator", effective);
    Some(OperatorConfig {
        access: access?,
        namespaces,
        selector,
        allow_files,
        kubelet_service,
    })
}

impl LoadedConfig {
    /// Adds the configuration that a Prometheus Operator object was converted to, or nothing if it
    /// is invalid. `title` names the object in messages. The object's scrape jobs reach the
    /// Kubernetes API server with `access`.
    pub fn add_prometheus_operator_object(
        &mut self,
        title: &str,
        converted: ConvertedObject,
        access: &Access,
        options: &ParseOptions,
        env: Env<'_>,
    ) -> Result<(), String> {
        match converted {
            ConvertedObject::Jobs(text) => self.add_jobs(title, &text, access, env),
            ConvertedObject::Rules(text) => {
                let file = ruler::parse_rule_file(&text, false, options)
                    .map_err(|errors| errors.join("; "))?;
                // Whoever can create such an object need not be allowed to read other tenants.
                if file.has_source_tenants() {
                    return Err("source_tenants is not allowed in a PrometheusRule".into());
                }
                self.rule_texts.push((title.to_owned(), text));
                Ok(())
            }
            ConvertedObject::Slos(text) => self.add_kubernetes_slos(title, &text, options),
            ConvertedObject::Alerting(text) => {
                let file = self.isobar.alertmanager_file.as_deref();
                crate::alertmanager::load_alertmanager_config_with_cached_files(
                    &self.sources,
                    file,
                    std::slice::from_ref(&text),
                )?;
                self.alerting_parts.push(text);
                Ok(())
            }
        }
    }
}
