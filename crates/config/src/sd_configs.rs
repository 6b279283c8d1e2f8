//! `static_configs` and `*_sd_configs`. Static, file and HTTP discovery are here; the submodules
//! group the other mechanisms.

mod catalogs;
mod clouds;
mod hosting;
pub(crate) mod kubernetes;
mod registries;

use std::time::Duration;

use discovery::{Discovery, Filter, Kind, Refreshed, TargetGroup};
use http_client::{HttpConfig, Secret};
use model::text::mask_url_passwords;

use crate::effective::EffectiveValue;
use crate::http;
use crate::section::Section;

/// Discovery mechanisms of Prometheus that Isobar accepts but that discover no targets.
const UNSUPPORTED_MECHANISMS: [&str; 9] = [
    "ecs",
    "elasticache",
    "msk",
    "nerve",
    "oci",
    "outscale",
    "rds",
    "serverset",
    "stackit",
];

/// Reads `static_configs` and all `*_sd_configs` of `section`. With `check_addresses`, static
/// targets that are URLs are rejected.
pub(crate) fn read_discovery_configs(
    section: &mut Section<'_>,
    check_addresses: bool,
) -> Vec<Discovery> {
    let mut sources = Vec::new();
    let groups = read_static_groups(section, check_addresses);
    report_unsupported_mechanisms(section);
    read_file_sd(section, &mut sources);
    read_http_sd(section, &mut sources);
    kubernetes::read_kubernetes_sd(section, &mut sources);
    catalogs::read_service_catalog_sd_configs(section, &mut sources);
    clouds::read_cloud_sd(section, &mut sources);
    hosting::read_hosting_sd(section, &mut sources);
    registries::read_registry_sd(section, &mut sources);
    if !groups.is_empty() {
        sources.push(Discovery::Static(groups));
    }
    sources
}

fn read_static_groups(section: &mut Section<'_>, check_addresses: bool) -> Vec<TargetGroup> {
    let mut groups = Vec::new();
    section.read_subsections(
        "static_configs",
        "empty or null section in static_configs",
        |mut item| {
            let targets = item.read_raw_text_list("targets");
            item.record_effective_value(
                "targets",
                EffectiveValue::from_string_list(
                    targets.iter().map(|target| mask_url_passwords(target)),
                ),
            );

            // Relabelling can turn any string into an address, so targets are validated only if they
            // are not relabelled.
            let problem = targets.iter().filter(|t| check_addresses && !t.is_empty());
            let problem = problem
                .into_iter()
                .find_map(|t| discovery::check_target_address(t).err());
            if let Some(problem) = problem {
                item.report_validation_error("targets", problem);
            }

            let labels = item.read_text_map("labels");
            if labels.contains_key("") {
                item.report_validation_error("labels", "\"\" is not a valid label name");
            }
            groups.push(TargetGroup {
                targets,
                labels: labels.into(),
                source: groups.len().to_string(),
            });
            item.into_effective_config()
        },
    );
    groups
}

fn read_file_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    let key = "file_sd_configs";
    section.read_subsections(
        key,
        "empty or null section in file_sd_configs",
        |mut item| {
            let names = item.read_raw_text_list("files");
            if names.is_empty() {
                item.report_validation_error(
                    "files",
                    "file service discovery config must contain at least one path name",
                );
            }
            if let Some(invalid) = names.iter().find(|name| !is_valid_file_sd_pattern(name)) {
                item.report_validation_error(
                    "files",
                    format!("path name {invalid:?} is not valid for file discovery"),
                );
            }

            let patterns: Vec<String> = names
                .iter()
                .map(|name| {
                    item.reader
                        .resolve_path(name)
                        .to_string_lossy()
                        .into_owned()
                })
                .collect();
            item.record_effective_value("files", EffectiveValue::from_string_list(&patterns));
            let refresh = item.read_duration_or("refresh_interval", 5 * 60_000);
            sources.push(Discovery::File {
                patterns,
                refresh: duration_from_ms(refresh),
            });
            item.into_effective_config()
        },
    );
}

/// Whether Prometheus accepts the file discovery pattern: `*` only in the last path component, and
/// a known extension.
fn is_valid_file_sd_pattern(name: &str) -> bool {
    let has_extension = ["json", "yml", "yaml", "JSON", "YML", "YAML"]
        .iter()
        .any(|e| name.ends_with(&format!(".{e}")));
    match name.find('*') {
        None => has_extension,
        Some(star) => has_extension && !name[star + 1..].contains('/'),
    }
}

fn read_http_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    section.read_subsections(
        "http_sd_configs",
        "empty or null section in http_sd_configs",
        |mut item| {
            let http = http::read_http_client_config(&mut item, true);
            let refresh = item.read_duration_or("refresh_interval", 60_000);
            match item.read_url("url") {
                None => item.report_validation_error("url", "URL is missing"),
                Some(url) => {
                    let text = url.expose();
                    let host = text
                        .split_once("://")
                        .map_or("", |(_, rest)| rest.split(['/', '?']).next().unwrap_or(""));
                    if !text.starts_with("http://") && !text.starts_with("https://") {
                        item.report_validation_error("url", "URL scheme must be 'http' or 'https'");
                    } else if host.is_empty() {
                        item.report_validation_error("url", "host is missing in URL");
                    }
                    sources.push(Discovery::Http {
                        url,
                        refresh: duration_from_ms(refresh),
                        http: Box::new(http),
                    });
                }
            }
            item.into_effective_config()
        },
    );
}

fn report_unsupported_mechanisms(section: &mut Section<'_>) {
    for kind in UNSUPPORTED_MECHANISMS {
        let key = format!("{kind}_sd_configs");
        if section.has_value(&key) {
            section.record_key_without_effect(&key);
            let message = format!(
                "{} is not supported: it discovers no targets",
                section.key_path(&key)
            );
            section
                .reader
                .report_unsupported(section.value_position(&key), &message);
        }
        section.read_unvalidated_value(&key);
    }
}

/// Reads `<name>_sd_configs` for a discovery mechanism that is polled for its targets.
/// `default_refresh_ms` is the refresh interval of items that set none.
fn read_polled_sd_configs(
    section: &mut Section<'_>,
    sources: &mut Vec<Discovery>,
    (name, default_refresh_ms): (&str, i64),
    read: impl Fn(&mut Section<'_>, &mut HttpConfig) -> Option<Kind>,
) {
    let key = format!("{name}_sd_configs");
    section.read_subsections(
        &key,
        &format!("empty or null section in {key}"),
        |mut item| {
            let mut http = http::read_http_client_config(&mut item, true);
            let refresh =
                duration_from_ms(item.read_duration_or("refresh_interval", default_refresh_ms));
            if let Some(kind) = read(&mut item, &mut http) {
                sources.push(Discovery::Refreshed(Box::new(Refreshed {
                    kind,
                    refresh,
                    http,
                })));
            }
            item.into_effective_config()
        },
    );
}

/// Reads `<name>_sd_configs` like [`read_polled_sd_configs`], for discovery mechanisms that take no
/// HTTP client keys.
fn read_polled_sd_configs_without_http(
    section: &mut Section<'_>,
    sources: &mut Vec<Discovery>,
    (name, default_refresh_ms): (&str, i64),
    read: impl Fn(&mut Section<'_>) -> Option<Kind>,
) {
    let key = format!("{name}_sd_configs");
    section.read_subsections(
        &key,
        &format!("empty or null section in {key}"),
        |mut item| {
            let refresh =
                duration_from_ms(item.read_duration_or("refresh_interval", default_refresh_ms));
            if let Some(kind) = read(&mut item) {
                sources.push(Discovery::Refreshed(Box::new(Refreshed {
                    kind,
                    refresh,
                    http: HttpConfig::default(),
                })));
            }
            item.into_effective_config()
        },
    );
}

/// Reads a required string, and reports `message` if it is missing.
fn read_required_text(item: &mut Section<'_>, key: &str, message: &str) -> String {
    let text = item.read_text(key);
    if text.is_none() {
        item.report_validation_error(key, message);
    }
    text.unwrap_or_default()
}

/// Reads a required secret, and reports `message` if it is missing.
fn read_required_secret(item: &mut Section<'_>, key: &str, message: &str) -> Secret {
    let secret = item.read_secret(key);
    if secret.is_none() {
        item.report_validation_error(key, message);
    }
    secret.unwrap_or_default()
}

/// Reads the `role` of a discovery configuration, which must be one of `roles`. Uses `default` if
/// the key is absent.
fn read_sd_role<T: Copy>(
    item: &mut Section<'_>,
    roles: &[(&str, T)],
    default: Option<&str>,
) -> Option<T> {
    let names: Vec<&str> = roles.iter().map(|(name, _)| *name).collect();
    let name = item
        .read_raw_text("role")
        .or(default.map(str::to_owned))
        .filter(|name| !name.is_empty());
    let Some(name) = name else {
        item.report_validation_error(
            "role",
            format!("role missing (one of: {})", names.join(", ")),
        );
        return None;
    };

    item.record_effective_value("role", EffectiveValue::Text(name.clone()));
    let matched = roles.iter().find(|(matched, _)| *matched == name);
    if matched.is_none() {
        item.report_validation_error(
            "role",
            format!("unknown role {name:?} (one of: {})", names.join(", ")),
        );
    }
    matched.map(|(_, role)| *role)
}

fn read_sd_filters(item: &mut Section<'_>) -> Vec<Filter> {
    let mut filters = Vec::new();
    item.read_subsections(
        "filters",
        "empty or null section in filters",
        |mut filter| {
            let name = filter.read_text("name").unwrap_or_default();
            filters.push(Filter {
                name,
                values: filter.read_text_list("values"),
            });
            filter.into_effective_config()
        },
    );
    filters
}

fn read_port(item: &mut Section<'_>, default: u16) -> u16 {
    let port = item.read_number_or("port", default.into());
    u16::try_from(port).unwrap_or_else(|_| {
        item.report_validation_error("port", format!("{port} is not a valid port"));
        default
    })
}

/// Reads the URL of a discovery server from `key`, and reports an error if it is missing.
fn read_server_url(item: &mut Section<'_>, key: &str) -> Option<Secret> {
    let url = item.read_url(key);
    if url.is_none() {
        item.report_validation_error(key, format!("{key} missing"));
    }
    url
}

/// Validates the targets of `groups` for `isobar check config`.
pub(crate) fn validate_target_groups(
    groups: &[TargetGroup],
    job: &scrape::JobConfig,
) -> Result<(), String> {
    for group in groups {
        for target in &group.targets {
            scrape::build_and_relabel_target_labels(target, &group.labels, job).map_err(
                |error| {
                    format!(
                        "target {:?} in group {}: {error}",
                        mask_url_passwords(target),
                        group.source
                    )
                },
            )?;
        }
    }
    Ok(())
}

/// Converts a non-negative number of milliseconds to a `Duration`.
pub(crate) fn duration_from_ms(ms: i64) -> Duration {
    Duration::from_millis(ms.unsigned_abs())
}

#[cfg(test)]
mod tests;
