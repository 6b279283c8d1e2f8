//! `isobar.prometheus_operator`: which objects of the Prometheus Operator belong to the
//! configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use discovery::kubernetes::{Access, SERVICE_ACCOUNT_DIR};
use http_client::{Auth, RequestClient, Source};
use model::seam::SystemClock;
use operator::{
    ConversionSettings, ConvertedObject, Kind, KindSelection, MatcherStrategy, NodeAccess,
    OperatorConfig, is_service_account_token,
};
use promql::ParseOptions;

use crate::sd_configs::kubernetes::{check_label_selector, read_kubernetes_api_access};
use crate::section::Section;
use crate::{Env, LoadedConfig, alertmanager, http};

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
        node_access: read_node_access(&mut section),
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

fn read_node_access(section: &mut Section<'_>) -> NodeAccess {
    // An object's paths are absolute, whereas the directory of the configuration need not be.
    let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
    let allowed_paths = section.read_text_list("allowed_paths");
    let allowed_paths = (allowed_paths.iter().filter(|it| !it.is_empty()))
        .map(|it| absolute(section.reader.resolve_path(it)))
        .collect();

    // The chart sets the variable, so that the path comes and goes with the volume of a pod.
    let from_environment = (section.reader.env)("ISOBAR_SCRAPE_TOKEN_FILE");
    let scrape_token_file =
        (section.read_file_path("scrape_token_file", "scrape token")).or(from_environment
            .filter(|it| !it.is_empty())
            .map(PathBuf::from));
    if (scrape_token_file.as_deref()).is_some_and(is_service_account_token) {
        let message = "scrape_token_file must be the token of another service account, which cannot read Secrets";
        section.report_validation_error("scrape_token_file", message);
    }

    let has_namespaces = section.has_value("identity_namespaces");
    let mut identity_namespaces = section.read_text_list("identity_namespaces");
    if !has_namespaces {
        let own = std::fs::read_to_string(Path::new(SERVICE_ACCOUNT_DIR).join("namespace"));
        identity_namespaces.extend(own.ok().map(|it| it.trim().to_owned()));
    }
    NodeAccess {
        allow_files: section.read_bool_or("allow_files", true),
        allowed_paths,
        scrape_token_file,
        identity_namespaces,
    }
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
    /// Makes the jobs of the configuration files send the scrape token in place of the token of the
    /// service account, if the node reads the Secrets of objects with that account.
    pub(crate) fn keep_service_account_token_from_targets(&mut self) -> Result<(), String> {
        let Some(operator) = &self.isobar.operator else {
            return Ok(());
        };
        let is_token =
            |source: &Source| matches!(source, Source::File(it) if is_service_account_token(it));
        let token_reads_secrets = match &operator.access {
            Access::InCluster { .. } => true,
            Access::Server { http, .. } => {
                matches!(&http.auth, Auth::Header { credentials, .. } if is_token(credentials))
            }
            Access::KubeConfig(_) => false,
        };
        for job in &mut self.scrape.jobs {
            let credentials = match &mut job.http.auth {
                Auth::Header { credentials, .. } => Some(credentials),
                Auth::Basic { password, .. } => Some(password),
                _ => None,
            };
            for source in job.http.headers.values_mut().flatten().chain(credentials) {
                if !is_token(source) {
                    continue;
                }
                match &operator.conversion.node_access.scrape_token_file {
                    Some(token) => *source = Source::File(token.clone()),
                    None if !token_reads_secrets => {}
                    None => {
                        return Err(format!(
                            "scrape job {:?} would send its targets the token that reads Secrets; \
                             set isobar.prometheus_operator.scrape_token_file",
                            job.job_name
                        ));
                    }
                }
            }
        }
        Ok(())
    }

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
                let defaults = self.rule_group_defaults();
                let groups = ruler::load_rule_groups_from_text(title, &text, defaults, options)
                    .map_err(|errors| errors.join("; ").replace(&format!("{title}: "), ""))?;
                // Whoever can create such an object need not be allowed to read other tenants.
                if groups.iter().any(|group| group.source_tenants.is_some()) {
                    return Err("source_tenants is not allowed in a PrometheusRule".into());
                }
                self.rule_texts.push((title.to_owned(), text));
                Ok(())
            }
            ConvertedObject::Slos(text) => self.add_kubernetes_slos(title, &text, options),
            ConvertedObject::Alerting(text) => {
                let file = self.isobar.alertmanager_file.as_deref();
                let (config, _) = alertmanager::load_alertmanager_config_with_cached_files(
                    &self.sources,
                    file,
                    std::slice::from_ref(&text),
                )?;
                check_receiver_clients(config, &text)?;
                self.alerting_parts.push(text);
                Ok(())
            }
        }
    }
}

/// Builds the HTTP clients of the receivers that `part` adds to `config`. A node builds those of
/// all objects when it applies the configuration, and applies nothing if one fails.
fn check_receiver_clients(mut config: alert::Config, part: &str) -> Result<(), String> {
    let part: serde_json::Value = serde_json::from_str(part).map_err(|error| error.to_string())?;
    let added = || part["receivers"].as_array().into_iter().flatten();
    (config.receivers).retain(|name, _| added().any(|it| it["name"] == *name));
    alertmanager::http_configs(&config).try_for_each(|(name, http)| {
        let http = alertmanager::parse_http_config(http)?;
        RequestClient::new(&http, "", Arc::new(SystemClock::new()))
            .check_config()
            .map_err(|error| format!("{name}: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

    fn load(isobar: &str, variable: &str, value: &str) -> Result<LoadedConfig, String> {
        let text = format!(
            "{{scrape_configs: [{{job_name: a, bearer_token_file: {TOKEN}}}], isobar: {isobar}}}"
        );
        let env = |name: &str| (name == variable).then(|| value.to_owned());
        crate::load_config_from_str(&text, "p.yml", Path::new("/etc"), &env)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn jobs_of_files_do_not_send_the_token_that_reads_secrets() {
        let token = |isobar: &str, variable: &str| {
            let loaded = load(isobar, "ISOBAR_SCRAPE_TOKEN_FILE", variable)?;
            match &loaded.scrape.jobs[0].http.auth {
                Auth::Header {
                    credentials: Source::File(path),
                    ..
                } => Ok::<_, String>(path.display().to_string()),
                other => panic!("{other:?}"),
            }
        };
        let (objects, with_key) = (
            "{prometheus_operator: {selector: a}}",
            "{prometheus_operator: {scrape_token_file: key}}",
        );
        assert_eq!(token("{}", "/variable").unwrap(), TOKEN);
        assert_eq!(token(objects, "/variable").unwrap(), "/variable");
        assert_eq!(token(with_key, "/variable").unwrap(), "/etc/key");
        let elsewhere = "{prometheus_operator: {api_server: 'http://a', bearer_token: b}}";
        assert_eq!(token(elsewhere, "").unwrap(), TOKEN);
        assert!(token(objects, "").unwrap_err().contains("reads Secrets"));
        let error = token(objects, TOKEN).unwrap_err();
        assert!(error.contains("another service account"), "{error}");
    }

    #[test]
    fn objects_of_other_namespaces_do_not_get_the_consul_token_of_the_environment() {
        let section = "{prometheus_operator: {scrape_token_file: a, identity_namespaces: [own]}}";
        let mut loaded = load(section, "", "").unwrap();
        let config = loaded.isobar.operator.clone().unwrap();
        let env = |name: &str| (name == "CONSUL_HTTP_TOKEN").then(|| "hidden".to_owned());
        for (namespace, token_count) in [("own", 1), ("shop", 0)] {
            let object = operator::Object {
                kind: Kind::ScrapeConfig,
                namespace: namespace.into(),
                name: "a".into(),
                spec: serde_json::json!({"consulSDConfigs": [{"server": "a:1"}]}),
            };
            let secrets = operator::Secrets::default();
            let converted = object
                .convert_to_prometheus_or_alertmanager_config(&secrets, &config.conversion)
                .unwrap();
            let options = ParseOptions::default();
            loaded
                .add_prometheus_operator_object("a", converted, &config.access, &options, &env)
                .unwrap();
            let discovery = &loaded.scrape.jobs.last().unwrap().discovery[0];
            let headers = &discovery.http_config().unwrap().headers;
            assert_eq!(headers.values().flatten().count(), token_count);
        }
    }
}
