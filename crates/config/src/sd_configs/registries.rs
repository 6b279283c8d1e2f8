//! Discovery from self-hosted service registries: Eureka, Kuma, Marathon, PuppetDB, Triton, Uyuni.

use discovery::registries::eureka::Eureka;
use discovery::registries::kuma::Kuma;
use discovery::registries::marathon::Marathon;
use discovery::registries::puppetdb::PuppetDb;
use discovery::registries::triton::Triton;
use discovery::registries::uyuni::Uyuni;
use discovery::{Discovery, Kind, Refreshed};
use http_client::{Auth, HttpConfig, Source};
use model::time::format_duration;

use super::{
    duration_from_ms, read_polled_sd_configs, read_port, read_required_secret, read_required_text,
    read_server_url,
};
use crate::http;
use crate::section::Section;

/// Reads the discovery configurations of all self-hosted registries.
pub(super) fn read_registry_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    read_polled_sd_configs(section, sources, ("eureka", 30_000), |item, _| {
        Some(Kind::Eureka(Eureka {
            server: read_server_url(item, "server")?,
        }))
    });
    read_polled_sd_configs(section, sources, ("kuma", 15_000), |item, _| {
        let fetch_timeout = format_duration(item.read_duration_or("fetch_timeout", 120_000));
        let configured_id = item
            .read_text("client_id")
            .or_else(|| (item.reader.env)("HOSTNAME"));
        let client_id = configured_id
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "isobar".into());
        Some(Kind::Kuma(Kuma {
            server: read_server_url(item, "server")?,
            client_id,
            fetch_timeout,
        }))
    });
    read_polled_sd_configs(section, sources, ("marathon", 30_000), |item, http| {
        read_marathon_sd(item, http)
    });
    read_polled_sd_configs(section, sources, ("puppetdb", 60_000), |item, _| {
        let query = read_required_text(item, "query", "query missing");
        let include_parameters = item.read_bool_or_false("include_parameters");
        let port = read_port(item, 80);
        Some(Kind::PuppetDb(PuppetDb {
            url: read_server_url(item, "url")?,
            query,
            include_parameters,
            port,
        }))
    });
    read_triton_sd(section, sources);
    read_polled_sd_configs(section, sources, ("uyuni", 60_000), read_uyuni_sd);
}

fn read_marathon_sd(item: &mut Section<'_>, http: &HttpConfig) -> Option<Kind> {
    let servers = item.read_text_list("servers");
    if servers.is_empty() {
        item.report_validation_error(
            "servers",
            "marathon_sd: must contain at least one Marathon server",
        );
    }

    let token = item.read_secret("auth_token").map(Source::Inline);
    let file = item
        .read_file_path("auth_token_file", "marathon auth token")
        .map(Source::File);
    if token.is_some() && file.is_some() {
        let message = "marathon_sd: at most one of auth_token & auth_token_file must be configured";
        item.report_validation_error("auth_token_file", message);
    }

    let token = token.or(file);
    if token.is_some() && http.auth != Auth::None {
        let message = "marathon_sd: auth_token and auth_token_file cannot be combined with other authentication methods";
        item.report_validation_error("auth_token", message);
    }
    Some(Kind::Marathon(Marathon { servers, token }))
}

fn read_triton_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    section.read_subsections(
        "triton_sd_configs",
        "empty or null section in triton_sd_configs",
        |mut item| {
            let http = HttpConfig {
                tls: http::read_tls_config(&mut item),
                ..HttpConfig::default()
            };
            let refresh = duration_from_ms(item.read_duration_or("refresh_interval", 60_000));
            let role = item.read_text_or("role", "container");
            if role != "container" && role != "cn" {
                item.report_validation_error(
                    "role",
                    "triton SD configuration requires role to be 'container' or 'cn'",
                );
            }

            read_required_text(
                &mut item,
                "account",
                "triton SD configuration requires an account",
            );
            let dns_suffix = read_required_text(
                &mut item,
                "dns_suffix",
                "triton SD configuration requires a dns_suffix",
            );
            let endpoint = read_required_text(
                &mut item,
                "endpoint",
                "triton SD configuration requires an endpoint",
            );
            let port = read_port(&mut item, 9163);
            let version = item.read_number_or("version", 1);

            let kind = Kind::Triton(Triton {
                server: format!("https://{endpoint}:{port}/v{version}"),
                compute_nodes: role == "cn",
                dns_suffix,
                groups: item.read_text_list("groups"),
                port,
            });
            sources.push(Discovery::Refreshed(Box::new(Refreshed {
                kind,
                refresh,
                http,
            })));
            item.into_effective_config()
        },
    );
}

fn read_uyuni_sd(item: &mut Section<'_>, _: &mut HttpConfig) -> Option<Kind> {
    let username = read_required_text(
        item,
        "username",
        "Uyuni SD configuration requires a username",
    );
    let password = read_required_secret(
        item,
        "password",
        "Uyuni SD configuration requires a password",
    );
    let entitlement = item.read_text_or("entitlement", "monitoring_entitled");
    let separator = item.read_text_or("separator", ",");
    Some(Kind::Uyuni(Uyuni {
        server: read_server_url(item, "server")?,
        username,
        password,
        entitlement,
        separator,
    }))
}
