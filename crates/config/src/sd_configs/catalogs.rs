//! Discovery from service catalogs: DNS, Consul, Nomad, Docker.

use discovery::consul::Consul;
use discovery::dns::{Dns, RecordType};
use discovery::docker::Docker;
use discovery::docker::swarm::{DockerSwarm, Role};
use discovery::nomad::Nomad;
use discovery::{Discovery, Kind, Refreshed};
use http_client::{Auth, HttpConfig, Secret, Source};

use super::{
    duration_from_ms, read_polled_sd_configs, read_port, read_sd_filters, read_sd_role,
    read_server_url,
};
use crate::effective::EffectiveValue;
use crate::section::Section;

const CONSUL_TOKEN: &str = "X-Consul-Token";

/// Reads the discovery configurations of all service catalogs.
pub(super) fn read_service_catalog_sd_configs(
    section: &mut Section<'_>,
    sources: &mut Vec<Discovery>,
) {
    read_dns_sd_configs(section, sources);
    read_polled_sd_configs(section, sources, ("consul", 30_000), read_consul_sd_config);
    read_polled_sd_configs(section, sources, ("docker", 60_000), |item, _| {
        read_docker_sd_config(item)
    });
    read_polled_sd_configs(section, sources, ("dockerswarm", 60_000), |item, _| {
        read_docker_swarm_sd_config(item)
    });
    read_polled_sd_configs(section, sources, ("nomad", 60_000), |item, _| {
        read_nomad_sd_config(item)
    });
}

fn read_dns_sd_configs(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    section.read_subsections(
        "dns_sd_configs",
        "empty or null section in dns_sd_configs",
        |mut item| {
            let names = item.read_text_list("names");
            if names.is_empty() {
                item.report_validation_error(
                    "names",
                    "DNS-SD config must contain at least one SRV record name",
                );
            }
            let refresh = duration_from_ms(item.read_duration_or("refresh_interval", 30_000));

            let name = item.read_text_or("type", "SRV");
            let port = match item.read_raw_number("port").map(u16::try_from) {
                Some(Err(_)) => {
                    item.report_validation_error("port", "invalid port");
                    0
                }
                port => port.and_then(Result::ok).unwrap_or(0),
            };
            item.record_effective_value("port", EffectiveValue::Number(port.into()));

            let Some(kind) = RecordType::parse(&name) else {
                item.report_validation_error("type", format!("invalid DNS-SD records type {name}"));
                return item.into_effective_config();
            };
            if port == 0 && kind != RecordType::Srv {
                item.report_validation_error(
                    "port",
                    "a port is required in DNS-SD configs for all record types except SRV",
                );
            }

            let kind = Kind::Dns(Dns { names, kind, port });
            let http = HttpConfig::default();
            sources.push(Discovery::Refreshed(Box::new(Refreshed {
                kind,
                refresh,
                http,
            })));
            item.into_effective_config()
        },
    );
}

fn read_consul_sd_config(item: &mut Section<'_>, http: &mut HttpConfig) -> Option<Kind> {
    let server = item.read_text_or("server", "localhost:8500");
    if server.trim().is_empty() {
        item.report_validation_error(
            "server",
            "consul SD configuration requires a server address",
        );
    }

    // As in Consul's Go client, settings that the configuration leaves empty fall back to the
    // `CONSUL_*` environment variables.
    let lookup_env = item.reader.env;
    let env = |name: &str| lookup_env(&format!("CONSUL_{name}")).filter(|value| !value.is_empty());
    let mut scheme = item.read_text_or("scheme", "http");
    if scheme.is_empty() {
        let is_secure = env("HTTP_SSL")
            .is_some_and(|value| ["1", "t", "T", "true", "True", "TRUE"].contains(&&*value));
        scheme = if is_secure { "https" } else { "http" }.into();
    }

    let prefix = item.read_text("path_prefix").unwrap_or_default();
    let (prefix, slash) = (
        prefix.trim_matches('/'),
        if prefix.trim_matches('/').is_empty() {
            ""
        } else {
            "/"
        },
    );
    let server = server.trim_end_matches('/');
    let server = match server.contains("://") {
        true => format!("{server}{slash}{prefix}"),
        false => format!("{scheme}://{server}{slash}{prefix}"),
    };

    let username = item.read_text("username");
    let password = item.read_secret("password");
    if username.is_some() || password.is_some() {
        if matches!(http.auth, Auth::Basic { .. }) {
            let message = "at most one of consul SD configuration username and password and basic auth can be configured";
            item.report_validation_error("username", message);
        }
        http.auth = Auth::Basic {
            username: Source::Inline(Secret::new(username.unwrap_or_default())),
            password: Source::Inline(password.unwrap_or_default()),
        };
    }

    if let Some(token) = item.read_secret("token") {
        if matches!(http.auth, Auth::Header { .. } | Auth::OAuth2(_)) {
            item.report_validation_error(
                "token",
                "at most one of consul SD token, authorization, or oauth2 can be configured",
            );
        }
        http.headers
            .insert(CONSUL_TOKEN.into(), vec![Source::Inline(token)]);
    }

    if !http
        .headers
        .keys()
        .any(|name| name.eq_ignore_ascii_case(CONSUL_TOKEN))
    {
        let file = env("HTTP_TOKEN_FILE").map(|file| Source::File(file.into()));
        let token =
            file.or_else(|| env("HTTP_TOKEN").map(|token| Source::Inline(Secret::new(token))));
        http.headers
            .extend(token.map(|token| (CONSUL_TOKEN.to_owned(), vec![token])));
    }

    let mut options = Vec::new();
    for (key, name, fallback) in [
        ("datacenter", "dc", None),
        ("namespace", "ns", env("NAMESPACE")),
        ("partition", "partition", env("PARTITION")),
    ] {
        options.extend(
            item.read_text(key)
                .or(fallback)
                .map(|value| (name.to_owned(), value)),
        );
    }
    if item.read_bool_or("allow_stale", true) {
        options.push(("stale".into(), String::new()));
    }

    Some(Kind::Consul(Consul {
        server,
        options,
        tag_separator: item.read_text_or("tag_separator", ","),
        services: item.read_text_list("services"),
        tags: item.read_text_list("tags"),
        node_meta: item.read_text_map("node_meta"),
        filter: item.read_text("filter").unwrap_or_default(),
        health_filter: item.read_text("health_filter").unwrap_or_default(),
    }))
}

/// Reads the URL of the Docker daemon, which must have a supported scheme.
fn read_docker_daemon_url(item: &mut Section<'_>) -> Option<Secret> {
    let host = read_server_url(item, "host")?;
    let schemes = ["http://", "https://", "tcp://", "unix://"];
    if !schemes
        .iter()
        .any(|scheme| host.expose().starts_with(scheme))
    {
        item.report_validation_error(
            "host",
            format!("host must begin with one of {}", schemes.join(", ")),
        );
        return None;
    }
    Some(host)
}

fn read_docker_sd_config(item: &mut Section<'_>) -> Option<Kind> {
    let host = read_docker_daemon_url(item);
    let port = read_port(item, 80);
    let filters = read_sd_filters(item);
    let host_networking_host = item.read_text_or("host_networking_host", "localhost");
    let match_first_network = item.read_bool_or("match_first_network", true);
    Some(Kind::Docker(Docker {
        host: host?,
        port,
        filters,
        host_networking_host,
        match_first_network,
    }))
}

fn read_docker_swarm_sd_config(item: &mut Section<'_>) -> Option<Kind> {
    let host = read_docker_daemon_url(item);
    let port = read_port(item, 80);
    let filters = read_sd_filters(item);
    let roles = [
        ("tasks", Role::Tasks),
        ("services", Role::Services),
        ("nodes", Role::Nodes),
    ];
    let role = read_sd_role(item, &roles, None)?;
    Some(Kind::DockerSwarm(DockerSwarm {
        host: host?,
        role,
        port,
        filters,
    }))
}

fn read_nomad_sd_config(item: &mut Section<'_>) -> Option<Kind> {
    let server = match item.has_value("server") {
        true => item.read_url("server"),
        false if item.read_raw_text("server").is_some() => {
            item.report_validation_error(
                "server",
                "nomad SD configuration requires a server address",
            );
            None
        }
        false => {
            item.record_effective_value(
                "server",
                EffectiveValue::Text("http://localhost:4646".into()),
            );
            Some(Secret::new("http://localhost:4646"))
        }
    };

    Some(Kind::Nomad(Nomad {
        region: item.read_text_or("region", "global"),
        namespace: item.read_text_or("namespace", "default"),
        allow_stale: item.read_bool_or("allow_stale", true),
        tag_separator: item.read_text_or("tag_separator", ","),
        server: server?,
    }))
}
