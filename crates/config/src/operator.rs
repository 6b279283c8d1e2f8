//! `isobar.prometheus_operator`: which objects of the Prometheus Operator belong to the
//! configuration.

use std::collections::BTreeMap;

use discovery::kubernetes::Access;
use operator::{
    ConversionSettings, ConvertedObject, Kind, KindSelection, MatcherStrategy, OperatorConfig,
};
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
    let selector = read_label_selector(&mut section, "selector");
    let kinds = read_kind_selections(&mut section);
    let conversion = ConversionSettings {
        allow_files: section.read_bool_or("allow_files", true),
        kubelet_service: read_namespaced_name(&mut section, "kubelet_service"),
        global_alertmanager_config: read_namespaced_name(
            &mut section,
            "global_alertmanager_config",
        ),
        matcher_strategy: read_matcher_strategy(&mut section),
    };

    let effective = section.into_effective_config();
    block.record_effective_value("prometheus_operator", effective);
    Some(OperatorConfig {
        access: access?,
        namespaces,
        selector,
        kinds,
        conversion,
    })
}

fn read_label_selector(section: &mut Section<'_>, key: &str) -> String {
    let selector = section.read_text(key).unwrap_or_default();
    if let Err(problem) = check_label_selector(&selector) {
        section.report_validation_error(key, problem);
    }
    selector
}

fn read_namespaced_name(section: &mut Section<'_>, key: &str) -> Option<(String, String)> {
    parse_namespaced_name(&section.read_text(key)?)
        .map_err(|problem| section.report_validation_error(key, problem))
        .ok()
}

fn read_kind_selections(operator: &mut Section<'_>) -> BTreeMap<Kind, KindSelection> {
    let mut selections = BTreeMap::new();
    let Some(mut kinds) = operator.subsection("kinds") else {
        return selections;
    };
    for kind in Kind::ALL {
        if let Some(mut section) = kinds.subsection(kind.as_str()) {
            let selection = KindSelection {
                is_disabled: !section.read_bool_or("enabled", true),
                selector: read_label_selector(&mut section, "selector"),
                namespace_selector: read_label_selector(&mut section, "namespace_selector"),
            };
            selections.insert(kind, selection);
            kinds.record_effective_value(kind.as_str(), section.into_effective_config());
        }
    }
    operator.record_effective_value("kinds", kinds.into_effective_config());
    selections
}

fn read_matcher_strategy(section: &mut Section<'_>) -> Option<MatcherStrategy> {
    const KEY: &str = "alertmanager_config_matcher_strategy";
    const EXCEPT: &str = "OnNamespaceExceptForAlertmanagerNamespace";
    let strategy = section.read_enum_string(KEY, &["OnNamespace", EXCEPT, "None"]);
    match (
        strategy.as_deref(),
        section.read_text("alertmanager_namespace"),
    ) {
        (Some(EXCEPT), Some(namespace)) => Some(MatcherStrategy::OnNamespaceExceptFor(namespace)),
        (Some(EXCEPT), None) => {
            section.report_validation_error(KEY, format!("{EXCEPT} needs alertmanager_namespace"));
            None
        }
        (_, Some(_)) => {
            let message = format!("alertmanager_namespace needs {KEY}: {EXCEPT}");
            section.report_validation_error("alertmanager_namespace", message);
            None
        }
        (Some("None"), None) => Some(MatcherStrategy::None),
        (strategy, None) => strategy.map(|_| MatcherStrategy::OnNamespace),
    }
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
