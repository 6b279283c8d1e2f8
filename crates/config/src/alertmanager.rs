//! Loads an Alertmanager configuration with its templates and HTTP client settings.

mod patterns;
mod tenant;

use std::path::Path;

use alert::{Config, NotificationTemplates};

pub use self::tenant::load_tenant_config;
use crate::ConfigSources;

/// Loads an Alertmanager configuration file, the additional fragments in `parts`, and the templates
/// that it lists. Other files that it refers to need not exist.
pub fn load_alertmanager_config(
    file: Option<&Path>,
    parts: &[String],
) -> Result<(Config, NotificationTemplates), String> {
    load_alertmanager_config_with_cached_files(&ConfigSources::default(), file, parts)
}

/// Loads the Alertmanager configuration like [`load_alertmanager_config`], but takes files that are
/// cached in `sources` from there instead of from disk.
pub fn load_alertmanager_config_with_cached_files(
    sources: &ConfigSources,
    file: Option<&Path>,
    parts: &[String],
) -> Result<(Config, NotificationTemplates), String> {
    let read = |path: &Path| sources.read_file_cached(path, Config::read_config_text);
    let mut config =
        Config::load_with_fragments(file, parts, read).map_err(|error| error.to_string())?;
    config
        .templates
        .iter()
        .try_for_each(|pattern| patterns::check_glob_pattern(pattern))?;
    check_http_configs(&mut config)?;
    let templates = load_templates(sources, &config.templates)?;
    Ok((config, templates))
}

/// Loads the template files that match `patterns`. The last component of a pattern may contain `*`.
pub fn load_templates(
    sources: &ConfigSources,
    patterns: &[String],
) -> Result<NotificationTemplates, String> {
    let mut templates: Vec<(String, String)> = Vec::new();
    for pattern in patterns {
        let paths = sources
            .expand_glob_cached(pattern)
            .map_err(|error| format!("templates: {pattern}: {error}"))?;
        for path in paths {
            templates.push((
                path.to_string_lossy().into_owned(),
                sources.read_file_cached(&path, read_template_file)?,
            ));
        }
    }
    let parsed = NotificationTemplates::new(
        templates
            .iter()
            .map(|(name, text)| (name.as_str(), text.as_str())),
    );
    parsed.map_err(|error| error.to_string())
}

fn read_template_file(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    // Invalid UTF-8 is not an error, because Go loads template files in any encoding.
    Ok(String::from_utf8(bytes).unwrap_or_else(|error| {
        tracing::warn!(file = %path.display(), "template file is not valid UTF-8; invalid bytes are replaced");
        String::from_utf8_lossy(error.as_bytes()).into_owned()
    }))
}

/// Validates every `http_config`, without opening the files that it refers to, and adds its keys
/// that have no effect to the inactive settings.
fn check_http_configs(config: &mut Config) -> Result<(), String> {
    let mut inactive = Vec::new();
    for (name, http) in http_configs(config) {
        let (_, keys) = read_http_config(http).map_err(|error| format!("{name}: {error}"))?;
        inactive.extend(keys.iter().map(|key| format!("{name}: http_config.{key}")));
    }
    config.inactive_settings.extend(inactive);
    Ok(())
}

/// Returns the name and the `http_config` of each HTTP-based integration.
pub fn http_configs(config: &Config) -> impl Iterator<Item = (String, &alert::HttpConfigYaml)> {
    config.receivers.values().flat_map(|receiver| {
        let uses_http = |integration: &&alert::Integration| {
            !matches!(integration.service, alert::Service::Email(_))
        };
        let name = |integration: &alert::Integration| {
            format!("receiver {:?}, {}", receiver.name, integration.name)
        };
        receiver
            .integrations
            .iter()
            .filter(uses_http)
            .map(move |integration| (name(integration), &integration.http))
    })
}

/// Parses an `http_config` into HTTP client settings.
pub fn parse_http_config(http: &alert::HttpConfigYaml) -> Result<http_client::HttpConfig, String> {
    read_http_config(http).map(|(client, _)| client)
}

/// Returns the HTTP client settings of an `http_config`, and its keys that have no effect.
fn read_http_config(
    http: &alert::HttpConfigYaml,
) -> Result<(http_client::HttpConfig, Vec<String>), String> {
    #[allow(
        clippy::disallowed_methods,
        reason = "configuration comes from the environment"
    )]
    let env = |name: &str| std::env::var(name).ok();
    let text = http.http_config_yaml();
    let (client, inactive_keys) =
        crate::read_standalone_yaml_mapping(text, "http_config", Path::new(""), &env, |section| {
            crate::http::read_http_client_config(section, true)
        })
        .map_err(|error| error.to_string())?;
    let Some(sigv4) = http.sigv4_yaml() else {
        return Ok((client, inactive_keys));
    };
    crate::load_standalone_yaml_mapping(sigv4, "sigv4", Path::new(""), &env, |section| {
        crate::cloud_auth::read_sns_auth(section, client)
    })
    .map(|client| (client, inactive_keys))
    .map_err(|error| error.to_string())
}
