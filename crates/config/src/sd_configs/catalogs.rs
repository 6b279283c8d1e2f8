//! Discovery from service catalogs: DNS, Consul, Nomad, Docker.

use discovery::consul::Consul;
use discovery::dns::{Dns, RecordType};
use discovery::docker::Docker;
use discovery::docker::swarm::{DockerSwarm, Role};
use discovery::nomad::Nomad;
use discovery::{Discovery, Kind, Refreshed};
use http_client::{Auth, HttpConfig, Secret, Source};

use super::{filters, ms, port, refreshed, role, server};
use crate::effective::EffectiveValue;
use crate::section::Section;

const CONSUL_TOKEN: &str = "X-Consul-Token";

/// Reads the items of these kinds.
pub(super) fn catalogs(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    dns(section, found);
    refreshed(section, found, ("consul", 30_000), consul);
    refreshed(section, found, ("docker", 60_000), |item, _| docker(item));
    refreshed(section, found, ("dockerswarm", 60_000), |item, _| swarm(item));
    refreshed(section, found, ("nomad", 60_000), |item, _| nomad(item));
}

fn dns(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    section.sections("dns_sd_configs", "empty or null section in dns_sd_configs", |mut item| {
        let names = item.texts("names");
        if names.is_empty() {
            item.problem("names", "DNS-SD config must contain at least one SRV record name");
        }
        let refresh = ms(item.duration_or("refresh_interval", 30_000));
        let name = item.text_or("type", "SRV");
        let port = match item.raw_number("port").map(u16::try_from) {
            Some(Err(_)) => {
                item.problem("port", "invalid port");
                0
            }
            port => port.and_then(Result::ok).unwrap_or(0),
        };
        item.put("port", EffectiveValue::Number(port.into()));
        let Some(kind) = RecordType::parse(&name) else {
            item.problem("type", format!("invalid DNS-SD records type {name}"));
            return item.finish();
        };
        if port == 0 && kind != RecordType::Srv {
            item.problem("port", "a port is required in DNS-SD configs for all record types except SRV");
        }
        let (kind, http) = (Kind::Dns(Dns { names, kind, port }), HttpConfig::default());
        found.push(Discovery::Refreshed(Box::new(Refreshed { kind, refresh, http })));
        item.finish()
    });
}

fn consul(item: &mut Section<'_>, http: &mut HttpConfig) -> Option<Kind> {
    let server = item.text_or("server", "localhost:8500");
    if server.trim().is_empty() {
        item.problem("server", "consul SD configuration requires a server address");
    }
    // Consul's client takes these settings from the environment where Prometheus leaves them empty.
    let look_up = item.reader.env;
    let env = |name: &str| look_up(&format!("CONSUL_{name}")).filter(|value| !value.is_empty());
    let mut scheme = item.text_or("scheme", "http");
    if scheme.is_empty() {
        let is_secure =
            env("HTTP_SSL").is_some_and(|on| ["1", "t", "T", "true", "True", "TRUE"].contains(&&*on));
        scheme = if is_secure { "https" } else { "http" }.into();
    }
    let prefix = item.text("path_prefix").unwrap_or_default();
    let (prefix, slash) =
        (prefix.trim_matches('/'), if prefix.trim_matches('/').is_empty() { "" } else { "/" });
    let server = server.trim_end_matches('/');
    let server = match server.contains("://") {
        true => format!("{server}{slash}{prefix}"),
        false => format!("{scheme}://{server}{slash}{prefix}"),
    };
    let (username, password) = (item.text("username"), item.secret("password"));
    if username.is_some() || password.is_some() {
        if matches!(http.auth, Auth::Basic { .. }) {
            let message = "at most one of consul SD configuration username and password and basic auth can be configured";
            item.problem("username", message);
        }
        http.auth = Auth::Basic {
            username: Source::Inline(Secret::new(username.unwrap_or_default())),
            password: Source::Inline(password.unwrap_or_default()),
        };
    }
    if let Some(token) = item.secret("token") {
        if matches!(http.auth, Auth::Header { .. } | Auth::OAuth2(_)) {
            item.problem(
                "token",
                "at most one of consul SD token, authorization, or oauth2 can be configured",
            );
        }
        http.headers.insert(CONSUL_TOKEN.into(), vec![Source::Inline(token)]);
    }
    if !http.headers.keys().any(|name| name.eq_ignore_ascii_case(CONSUL_TOKEN)) {
        let file = env("HTTP_TOKEN_FILE").map(|file| Source::File(file.into()));
        let token = file.or_else(|| env("HTTP_TOKEN").map(|token| Source::Inline(Secret::new(token))));
        http.headers.extend(token.map(|token| (CONSUL_TOKEN.to_owned(), vec![token])));
    }
    let mut options = Vec::new();
    for (key, name, fallback) in [
        ("datacenter", "dc", None),
        ("namespace", "ns", env("NAMESPACE")),
        ("partition", "partition", env("PARTITION")),
    ] {
        options.extend(item.text(key).or(fallback).map(|value| (name.to_owned(), value)));
    }
    if item.bool_or("allow_stale", true) {
        options.push(("stale".into(), String::new()));
    }
    Some(Kind::Consul(Consul {
        server,
        options,
        tag_separator: item.text_or("tag_separator", ","),
        services: item.texts("services"),
        tags: item.texts("tags"),
        node_meta: item.text_map("node_meta"),
        filter: item.text("filter").unwrap_or_default(),
        health_filter: item.text("health_filter").unwrap_or_default(),
    }))
}

/// The daemon, in a form that can be asked.
fn host(item: &mut Section<'_>) -> Option<Secret> {
    let host = server(item, "host")?;
    let known = ["http://", "https://", "tcp://", "unix://"];
    if !known.iter().any(|scheme| host.expose().starts_with(scheme)) {
        item.problem("host", format!("host must begin with one of {}", known.join(", ")));
        return None;
    }
    Some(host)
}

fn docker(item: &mut Section<'_>) -> Option<Kind> {
    let (host, port, filters) = (host(item), port(item, 80), filters(item));
    let host_networking_host = item.text_or("host_networking_host", "localhost");
    let match_first_network = item.bool_or("match_first_network", true);
    Some(Kind::Docker(Docker { host: host?, port, filters, host_networking_host, match_first_network }))
}

fn swarm(item: &mut Section<'_>) -> Option<Kind> {
    let (host, port, filters) = (host(item), port(item, 80), filters(item));
    let roles = [("tasks", Role::Tasks), ("services", Role::Services), ("nodes", Role::Nodes)];
    let role = role(item, &roles, None)?;
    Some(Kind::DockerSwarm(DockerSwarm { host: host?, role, port, filters }))
}

fn nomad(item: &mut Section<'_>) -> Option<Kind> {
    let server = match item.has("server") {
        true => item.url("server"),
        false if item.raw("server").is_some() => {
            item.problem("server", "nomad SD configuration requires a server address");
            None
        }
        false => {
            item.put("server", EffectiveValue::Text("http://localhost:4646".into()));
            Some(Secret::new("http://localhost:4646"))
        }
    };
    Some(Kind::Nomad(Nomad {
        region: item.text_or("region", "global"),
        namespace: item.text_or("namespace", "default"),
        allow_stale: item.bool_or("allow_stale", true),
        tag_separator: item.text_or("tag_separator", ","),
        server: server?,
    }))
}
