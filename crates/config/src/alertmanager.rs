//! Loads an Alertmanager configuration with its templates and HTTP client settings.

mod patterns;
mod tenant;

use std::path::Path;

use alert::{Config, NotificationTemplates};

pub use self::tenant::read_of_tenant;
use crate::ConfigSources;

/// Reads an alertmanager file with `parts` that others add, and the templates that it names. Other files that it names need not be
/// there.
pub fn read(file: Option<&Path>, parts: &[String]) -> Result<(Config, NotificationTemplates), String> {
    read_from(&ConfigSources::default(), file, parts)
}

/// As [`read`], but files that `sources` holds are not read from disk.
pub fn read_from(
    sources: &ConfigSources,
    file: Option<&Path>,
    parts: &[String],
) -> Result<(Config, NotificationTemplates), String> {
    let read = |path: &Path| sources.text(path, Config::read_text);
    let config = Config::load_with(file, parts, read).map_err(|error| error.to_string())?;
    config.templates.iter().try_for_each(|pattern| patterns::check(pattern))?;
    check(&config)?;
    let texts = texts(sources, &config.templates)?;
    Ok((config, texts))
}

/// Reads the templates of files; `*` may stand in the last part of a pattern.
pub fn texts(sources: &ConfigSources, patterns: &[String]) -> Result<NotificationTemplates, String> {
    let mut templates: Vec<(String, String)> = Vec::new();
    for pattern in patterns {
        let paths = sources.glob(pattern).map_err(|error| format!("templates: {pattern}: {error}"))?;
        for path in paths {
            templates.push((path.to_string_lossy().into_owned(), sources.text(&path, read_template)?));
        }
    }
    let texts =
        NotificationTemplates::new(templates.iter().map(|(name, text)| (name.as_str(), text.as_str())));
    texts.map_err(|error| error.to_string())
}

fn read_template(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    // Go loads a template in any encoding.
    Ok(String::from_utf8(bytes).unwrap_or_else(|error| {
        tracing::warn!(file = %path.display(), "template file is not valid UTF-8; invalid bytes are replaced");
        String::from_utf8_lossy(error.as_bytes()).into_owned()
    }))
}

/// Fails when an `http_config` cannot be what it says. Looks at none of the files that it names.
fn check(config: &Config) -> Result<(), String> {
    clients(config)
        .try_for_each(|(name, http)| settings(http).map(drop).map_err(|error| format!("{name}: {error}")))
}

/// How each integration that speaks HTTP reaches its server, with its name.
pub fn clients(config: &Config) -> impl Iterator<Item = (String, &alert::HttpConfigYaml)> {
    config.receivers.values().flat_map(|receiver| {
        let speaks = |one: &&alert::Integration| !matches!(one.service, alert::Service::Email(_));
        let name = |one: &alert::Integration| format!("receiver {:?}, {}", receiver.name, one.name);
        receiver.integrations.iter().filter(speaks).map(move |one| (name(one), &one.http))
    })
}

/// The client settings that an `http_config` describes.
pub fn settings(http: &alert::HttpConfigYaml) -> Result<http_client::HttpConfig, String> {
    #[allow(clippy::disallowed_methods, reason = "configuration comes from the environment")]
    let env = |name: &str| std::env::var(name).ok();
    let client = crate::load_client(http.yaml(), Path::new(""), &env).map_err(|error| error.to_string())?;
    let Some(sigv4) = http.sigv4() else { return Ok(client) };
    crate::load_block(sigv4, "sigv4", Path::new(""), &env, |section| crate::cloud_auth::sns(section, client))
        .map_err(|error| error.to_string())
}
