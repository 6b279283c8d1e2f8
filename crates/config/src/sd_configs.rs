//! `static_configs` and `*_sd_configs`. Static, file and HTTP discovery are here; the submodules group the other mechanisms.

mod catalogs;
mod clouds;
mod hosting;
pub(crate) mod kubernetes;
mod registries;

use std::time::Duration;

use discovery::{Discovery, Filter, Kind, Refreshed, TargetGroup};
use http_client::{HttpConfig, Secret};
use model::text::without_passwords;

use crate::effective::EffectiveValue;
use crate::http;
use crate::section::Section;

/// Kinds that Prometheus knows and that find nothing here.
const UNSUPPORTED: [&str; 9] =
    ["ecs", "elasticache", "msk", "nerve", "oci", "outscale", "rds", "serverset", "stackit"];

/// Reads all discovery keys of `section`; `check_addresses` refuses URLs among static targets.
pub(crate) fn discovery(section: &mut Section<'_>, check_addresses: bool) -> Vec<Discovery> {
    let mut found = Vec::new();
    let groups = static_groups(section, check_addresses);
    unsupported(section);
    file(section, &mut found);
    http_sd(section, &mut found);
    kubernetes::kubernetes(section, &mut found);
    catalogs::catalogs(section, &mut found);
    clouds::clouds(section, &mut found);
    hosting::hosting(section, &mut found);
    registries::registries(section, &mut found);
    if !groups.is_empty() {
        found.push(Discovery::Static(groups));
    }
    found
}

fn static_groups(section: &mut Section<'_>, check_addresses: bool) -> Vec<TargetGroup> {
    let mut groups = Vec::new();
    section.sections("static_configs", "empty or null section in static_configs", |mut item| {
        let targets = item.raw_texts("targets");
        item.put("targets", EffectiveValue::texts(targets.iter().map(|target| without_passwords(target))));
        // Relabelling may make addresses of anything, so only what stays as it is can be judged here.
        let problem = targets.iter().filter(|t| check_addresses && !t.is_empty());
        let problem = problem.into_iter().find_map(|t| discovery::check_address(t).err());
        if let Some(problem) = problem {
            item.problem("targets", problem);
        }
        let labels = item.text_map("labels");
        if labels.contains_key("") {
            item.problem("labels", "\"\" is not a valid label name");
        }
        groups.push(TargetGroup { targets, labels: labels.into(), source: groups.len().to_string() });
        item.finish()
    });
    groups
}

fn file(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    let key = "file_sd_configs";
    section.sections(key, "empty or null section in file_sd_configs", |mut item| {
        let names = item.raw_texts("files");
        if names.is_empty() {
            item.problem("files", "file service discovery config must contain at least one path name");
        }
        if let Some(bad) = names.iter().find(|name| !is_file_pattern(name)) {
            item.problem("files", format!("path name {bad:?} is not valid for file discovery"));
        }
        let patterns: Vec<String> =
            names.iter().map(|name| item.reader.join(name).to_string_lossy().into_owned()).collect();
        item.put("files", EffectiveValue::texts(&patterns));
        let refresh = item.duration_or("refresh_interval", 5 * 60_000);
        found.push(Discovery::File { patterns, refresh: ms(refresh) });
        item.finish()
    });
}

/// Whether upstream accepts it: one star at most, in the last part, and a known ending.
fn is_file_pattern(name: &str) -> bool {
    let ending =
        ["json", "yml", "yaml", "JSON", "YML", "YAML"].iter().any(|e| name.ends_with(&format!(".{e}")));
    match name.find('*') {
        None => ending,
        Some(star) => ending && !name[star + 1..].contains('/'),
    }
}

fn http_sd(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    section.sections("http_sd_configs", "empty or null section in http_sd_configs", |mut item| {
        let http = http::client(&mut item, true);
        let refresh = item.duration_or("refresh_interval", 60_000);
        match item.url("url") {
            None => item.problem("url", "URL is missing"),
            Some(url) => {
                let text = url.expose();
                let host = text
                    .split_once("://")
                    .map_or("", |(_, rest)| rest.split(['/', '?']).next().unwrap_or(""));
                if !text.starts_with("http://") && !text.starts_with("https://") {
                    item.problem("url", "URL scheme must be 'http' or 'https'");
                } else if host.is_empty() {
                    item.problem("url", "host is missing in URL");
                }
                found.push(Discovery::Http { url, refresh: ms(refresh), http: Box::new(http) });
            }
        }
        item.finish()
    });
}

fn unsupported(section: &mut Section<'_>) {
    for kind in UNSUPPORTED {
        let key = format!("{kind}_sd_configs");
        if section.has(&key) {
            section.not_active(&key);
            let message = format!("{} is not supported: it discovers no targets", section.path_of(&key));
            section.reader.unsupported(section.place(&key), &message);
        }
        section.opaque(&key);
    }
}

/// Reads the items of a kind that is asked for its targets after each interval, which is `refresh` where it is not given.
fn refreshed(
    section: &mut Section<'_>,
    found: &mut Vec<Discovery>,
    (name, refresh): (&str, i64),
    read: impl Fn(&mut Section<'_>, &mut HttpConfig) -> Option<Kind>,
) {
    let key = format!("{name}_sd_configs");
    section.sections(&key, &format!("empty or null section in {key}"), |mut item| {
        let mut http = http::client(&mut item, true);
        let refresh = ms(item.duration_or("refresh_interval", refresh));
        if let Some(kind) = read(&mut item, &mut http) {
            found.push(Discovery::Refreshed(Box::new(Refreshed { kind, refresh, http })));
        }
        item.finish()
    });
}

/// The same for kinds that take no keys of an HTTP client.
fn refreshed_without_client(
    section: &mut Section<'_>,
    found: &mut Vec<Discovery>,
    (name, refresh): (&str, i64),
    read: impl Fn(&mut Section<'_>) -> Option<Kind>,
) {
    let key = format!("{name}_sd_configs");
    section.sections(&key, &format!("empty or null section in {key}"), |mut item| {
        let refresh = ms(item.duration_or("refresh_interval", refresh));
        if let Some(kind) = read(&mut item) {
            found.push(Discovery::Refreshed(Box::new(Refreshed {
                kind,
                refresh,
                http: HttpConfig::default(),
            })));
        }
        item.finish()
    });
}

/// A text that must be there; `message` says so.
fn needed(item: &mut Section<'_>, key: &str, message: &str) -> String {
    let text = item.text(key);
    if text.is_none() {
        item.problem(key, message);
    }
    text.unwrap_or_default()
}

/// A secret that must be there.
fn needed_secret(item: &mut Section<'_>, key: &str, message: &str) -> Secret {
    let secret = item.secret(key);
    if secret.is_none() {
        item.problem(key, message);
    }
    secret.unwrap_or_default()
}

/// What `role` says: one of `roles`, `default` when it is absent.
fn role<T: Copy>(item: &mut Section<'_>, roles: &[(&str, T)], default: Option<&str>) -> Option<T> {
    let names: Vec<&str> = roles.iter().map(|(name, _)| *name).collect();
    let name = item.raw("role").or(default.map(str::to_owned)).filter(|name| !name.is_empty());
    let Some(name) = name else {
        item.problem("role", format!("role missing (one of: {})", names.join(", ")));
        return None;
    };
    item.put("role", EffectiveValue::Text(name.clone()));
    let known = roles.iter().find(|(known, _)| *known == name);
    if known.is_none() {
        item.problem("role", format!("unknown role {name:?} (one of: {})", names.join(", ")));
    }
    known.map(|(_, role)| *role)
}

/// The list `filters`.
fn filters(item: &mut Section<'_>) -> Vec<Filter> {
    let mut filters = Vec::new();
    item.sections("filters", "empty or null section in filters", |mut filter| {
        let name = filter.text("name").unwrap_or_default();
        filters.push(Filter { name, values: filter.texts("values") });
        filter.finish()
    });
    filters
}

/// The key `port`.
fn port(item: &mut Section<'_>, default: u16) -> u16 {
    let port = item.number_or("port", default.into());
    u16::try_from(port).unwrap_or_else(|_| {
        item.problem("port", format!("{port} is not a valid port"));
        default
    })
}

/// A URL that must be there.
fn server(item: &mut Section<'_>, key: &str) -> Option<Secret> {
    let url = item.url(key);
    if url.is_none() {
        item.problem(key, format!("{key} missing"));
    }
    url
}

/// A file's groups refused for what `isobar check config` finds wrong with them.
pub(crate) fn check_groups(groups: &[TargetGroup], job: &scrape::JobConfig) -> Result<(), String> {
    for group in groups {
        for target in &group.targets {
            scrape::populate_labels(target, &group.labels, job).map_err(|error| {
                format!("target {:?} in group {}: {error}", without_passwords(target), group.source)
            })?;
        }
    }
    Ok(())
}

/// A duration of milliseconds that are not negative.
pub(crate) fn ms(ms: i64) -> Duration {
    Duration::from_millis(ms.unsigned_abs())
}

#[cfg(test)]
mod tests;
