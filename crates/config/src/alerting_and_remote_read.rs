//! Reads the sections `alerting`, `remote_read` and `tracing`. The last two are inactive: they are
//! only validated and kept for the effective configuration. Remote write is in the `remote_write`
//! module.

use http_client::Secret;
use model::relabel::NameScheme;
use ruler::notifier::{AlertingSection, AlertmanagerSet};

use crate::effective::EffectiveValue;
use crate::relabel::read_relabel_rules;
use crate::sd_configs::{duration_from_ms, read_discovery_configs};
use crate::section::Section;
use crate::{cloud_auth, http};

/// Reads the `alerting`, `remote_read` and `tracing` sections, and returns `alerting`.
pub(crate) fn read_alerting_remote_read_and_tracing(
    top: &mut Section<'_>,
    scheme: NameScheme,
) -> AlertingSection {
    for key in ["remote_read", "tracing"] {
        top.record_key_without_effect(key);
    }
    let config = read_alerting_section(top, scheme);
    validate_remote_read(top);
    validate_tracing(top);
    config
}

fn read_alerting_section(top: &mut Section<'_>, scheme: NameScheme) -> AlertingSection {
    let mut config = AlertingSection::default();
    let Some(mut alerting) = top.subsection("alerting") else {
        return config;
    };
    config.relabel = read_relabel_rules(
        &mut alerting,
        "alert_relabel_configs",
        "alert relabeling rule",
        scheme,
    );

    alerting.read_subsections(
        "alertmanagers",
        "empty or null section in alertmanagers",
        |mut item| {
            let mut http = http::read_http_client_config(&mut item, true);
            cloud_auth::read_alertmanager_auth(&mut item, &mut http);
            let url_scheme = item.read_text_or("scheme", "http");
            let path_prefix = item.read_text("path_prefix").unwrap_or_default();
            let timeout = duration_from_ms(item.read_duration_or("timeout", 10_000));

            if let Some(version) = item.read_raw_text("api_version")
                && !["", "v2"].contains(&version.as_str())
            {
                item.report_validation_error(
                    "api_version",
                    format!(
                        "expected Alertmanager api version to be one of [v2] but got {version}"
                    ),
                );
            }
            item.record_effective_value("api_version", EffectiveValue::Text("v2".into()));

            let relabel = read_relabel_rules(
                &mut item,
                "relabel_configs",
                "Alertmanager target relabeling rule",
                scheme,
            );
            let alert_relabel = read_relabel_rules(
                &mut item,
                "alert_relabel_configs",
                "Alertmanager alert relabeling rule",
                scheme,
            );
            let discovery = read_discovery_configs(&mut item, relabel.is_empty());

            let scheme = url_scheme;
            config.sets.push(AlertmanagerSet {
                http,
                scheme,
                path_prefix,
                timeout,
                relabel,
                alert_relabel,
                discovery,
            });
            item.into_effective_config()
        },
    );

    let effective = alerting.into_effective_config();
    top.record_effective_value("alerting", effective);
    config
}

fn validate_remote_read(top: &mut Section<'_>) {
    let mut names: Vec<String> = Vec::new();
    top.read_subsections(
        "remote_read",
        "empty or null remote read config section",
        |mut item| {
            read_required_url(&mut item, "remote_read");
            item.read_duration_or("remote_timeout", 60_000);
            item.read_number_or("chunked_read_limit", 50_000_000);
            read_secret_headers(&mut item);
            item.read_bool_or_false("read_recent");
            read_unique_remote_config_name(&mut item, &mut names, "remote read");
            http::read_http_client_config(&mut item, true);
            item.read_text_map("required_matchers");
            item.read_bool_or("filter_external_labels", true);
            item.into_effective_config()
        },
    );
}

pub(crate) fn read_required_url(item: &mut Section<'_>, section_name: &str) -> Option<Secret> {
    let url = item.read_redacted("url", http_client::redact_url_and_path_tokens);
    if url.is_none() {
        item.report_validation_error("", format!("url for {section_name} is empty"));
    }
    url
}

pub(crate) fn read_unique_remote_config_name(
    item: &mut Section<'_>,
    names: &mut Vec<String>,
    section_name: &str,
) -> Option<String> {
    let name = item.read_text("name")?;
    if names.contains(&name) {
        item.report_validation_error(
            "name",
            format!("found multiple {section_name} configs with job name {name:?}"),
        );
    }
    names.push(name.clone());
    Some(name)
}

/// Reads the `headers` map of a remote write, remote read or tracing section. The values are plain
/// strings but often hold API keys, so they are always masked.
pub(crate) fn read_secret_headers(item: &mut Section<'_>) -> Vec<(String, Secret)> {
    let mut pairs = Vec::new();
    let Some(mut headers) = item.subsection("headers") else {
        return pairs;
    };
    for name in headers.keys_matching(|_| true) {
        if name.eq_ignore_ascii_case("authorization") {
            let message = "authorization header must be changed via the basic_auth, authorization, oauth2, sigv4, \
                           azuread or google_iam parameter";
            headers.report_validation_error(name, message);
        } else if http::RESERVED_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
            headers.report_validation_error(
                name,
                format!("{name} is a reserved header. It must not be changed"),
            );
        }
        pairs.extend(
            headers
                .read_secret(name)
                .map(|value| (name.to_owned(), value)),
        );
    }

    let effective = headers.into_effective_config();
    item.record_effective_value("headers", effective);
    pairs
}

fn validate_tracing(top: &mut Section<'_>) {
    let Some(mut tracing) = top.subsection("tracing") else {
        return;
    };
    if tracing
        .read_enum_string("client_type", &["http", "grpc"])
        .is_none()
    {
        tracing.record_effective_value("client_type", EffectiveValue::Text("grpc".into()));
    }
    if tracing.read_text("endpoint").is_none() {
        tracing.report_validation_error("", "tracing endpoint must be set");
    }

    tracing.read_float("sampling_fraction");
    tracing.read_bool_or_false("insecure");
    http::read_tls_config(&mut tracing);
    read_secret_headers(&mut tracing);
    tracing.read_enum_string("compression", &["gzip"]);
    tracing.read_duration_or("timeout", 0);
    let effective = tracing.into_effective_config();
    top.record_effective_value("tracing", effective);
}
