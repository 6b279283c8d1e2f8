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

use super::{ms, needed, needed_secret, port, refreshed, server};
use crate::http;
use crate::section::Section;

/// Reads the items of these kinds.
pub(super) fn registries(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    refreshed(section, found, ("eureka", 30_000), |item, _| {
        Some(Kind::Eureka(Eureka { server: server(item, "server")? }))
    });
    refreshed(section, found, ("kuma", 15_000), |item, _| {
        let fetch_timeout = format_duration(item.duration_or("fetch_timeout", 120_000));
        let named = item.text("client_id").or_else(|| (item.reader.env)("HOSTNAME"));
        let client_id = named.filter(|name| !name.is_empty()).unwrap_or_else(|| "isobar".into());
        Some(Kind::Kuma(Kuma { server: server(item, "server")?, client_id, fetch_timeout }))
    });
    refreshed(section, found, ("marathon", 30_000), |item, http| marathon(item, http));
    refreshed(section, found, ("puppetdb", 60_000), |item, _| {
        let query = needed(item, "query", "query missing");
        let (include_parameters, port) = (item.flag("include_parameters"), port(item, 80));
        Some(Kind::PuppetDb(PuppetDb { url: server(item, "url")?, query, include_parameters, port }))
    });
    triton(section, found);
    refreshed(section, found, ("uyuni", 60_000), uyuni);
}

fn marathon(item: &mut Section<'_>, http: &HttpConfig) -> Option<Kind> {
    let servers = item.texts("servers");
    if servers.is_empty() {
        item.problem("servers", "marathon_sd: must contain at least one Marathon server");
    }
    let token = item.secret("auth_token").map(Source::Inline);
    let file = item.file("auth_token_file", "marathon auth token").map(Source::File);
    if token.is_some() && file.is_some() {
        let message = "marathon_sd: at most one of auth_token & auth_token_file must be configured";
        item.problem("auth_token_file", message);
    }
    let token = token.or(file);
    if token.is_some() && http.auth != Auth::None {
        let message = "marathon_sd: auth_token and auth_token_file cannot be combined with other authentication methods";
        item.problem("auth_token", message);
    }
    Some(Kind::Marathon(Marathon { servers, token }))
}

fn triton(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    section.sections("triton_sd_configs", "empty or null section in triton_sd_configs", |mut item| {
        let http = HttpConfig { tls: http::tls(&mut item), ..HttpConfig::default() };
        let refresh = ms(item.duration_or("refresh_interval", 60_000));
        let role = item.text_or("role", "container");
        if role != "container" && role != "cn" {
            item.problem("role", "triton SD configuration requires role to be 'container' or 'cn'");
        }
        needed(&mut item, "account", "triton SD configuration requires an account");
        let dns_suffix = needed(&mut item, "dns_suffix", "triton SD configuration requires a dns_suffix");
        let endpoint = needed(&mut item, "endpoint", "triton SD configuration requires an endpoint");
        let (port, version) = (port(&mut item, 9163), item.number_or("version", 1));
        let kind = Kind::Triton(Triton {
            server: format!("https://{endpoint}:{port}/v{version}"),
            compute_nodes: role == "cn",
            dns_suffix,
            groups: item.texts("groups"),
            port,
        });
        found.push(Discovery::Refreshed(Box::new(Refreshed { kind, refresh, http })));
        item.finish()
    });
}

fn uyuni(item: &mut Section<'_>, _: &mut HttpConfig) -> Option<Kind> {
    let username = needed(item, "username", "Uyuni SD configuration requires a username");
    let password = needed_secret(item, "password", "Uyuni SD configuration requires a password");
    let entitlement = item.text_or("entitlement", "monitoring_entitled");
    let separator = item.text_or("separator", ",");
    Some(Kind::Uyuni(Uyuni { server: server(item, "server")?, username, password, entitlement, separator }))
}
