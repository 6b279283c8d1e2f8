//! The sections `alerting`, `remote_read` and `tracing`. The last two are inactive: they are only validated and kept for the
//! effective configuration. Remote write is in `remote_write`.

use http_client::Secret;
use model::relabel::NameScheme;
use ruler::notifier::{AlertingSection, AlertmanagerSet};

use crate::effective::EffectiveValue;
use crate::relabel::rules;
use crate::sd_configs::{discovery, ms};
use crate::section::Section;
use crate::{cloud_auth, http};

/// Reads all of them.
pub(crate) fn outgoing(top: &mut Section<'_>, scheme: NameScheme) -> AlertingSection {
    for key in ["remote_read", "tracing"] {
        top.not_active(key);
    }
    let outside = alerting(top, scheme);
    remote_read(top);
    tracing(top);
    outside
}

fn alerting(top: &mut Section<'_>, scheme: NameScheme) -> AlertingSection {
    let mut outside = AlertingSection::default();
    let Some(mut alerting) = top.section("alerting") else { return outside };
    outside.relabel = rules(&mut alerting, "alert_relabel_configs", "alert relabeling rule", scheme);
    alerting.sections("alertmanagers", "empty or null section in alertmanagers", |mut item| {
        let mut http = http::client(&mut item, true);
        cloud_auth::alertmanager(&mut item, &mut http);
        let url_scheme = item.text_or("scheme", "http");
        let path_prefix = item.text("path_prefix").unwrap_or_default();
        let timeout = ms(item.duration_or("timeout", 10_000));
        if let Some(version) = item.raw("api_version")
            && !["", "v2"].contains(&version.as_str())
        {
            item.problem(
                "api_version",
                format!("expected Alertmanager api version to be one of [v2] but got {version}"),
            );
        }
        item.put("api_version", EffectiveValue::Text("v2".into()));
        let relabel = rules(&mut item, "relabel_configs", "Alertmanager target relabeling rule", scheme);
        let alert_relabel =
            rules(&mut item, "alert_relabel_configs", "Alertmanager alert relabeling rule", scheme);
        let discovery = discovery(&mut item, relabel.is_empty());
        let scheme = url_scheme;
        outside.sets.push(AlertmanagerSet {
            http,
            scheme,
            path_prefix,
            timeout,
            relabel,
            alert_relabel,
            discovery,
        });
        item.finish()
    });
    let out = alerting.finish();
    top.put("alerting", out);
    outside
}

fn remote_read(top: &mut Section<'_>) {
    let mut names: Vec<String> = Vec::new();
    top.sections("remote_read", "empty or null remote read config section", |mut item| {
        url(&mut item, "remote_read");
        item.duration_or("remote_timeout", 60_000);
        item.number_or("chunked_read_limit", 50_000_000);
        headers(&mut item);
        item.flag("read_recent");
        unique_name(&mut item, &mut names, "remote read");
        http::client(&mut item, true);
        item.text_map("required_matchers");
        item.bool_or("filter_external_labels", true);
        item.finish()
    });
}

pub(crate) fn url(item: &mut Section<'_>, what: &str) -> Option<Secret> {
    let url = item.url("url");
    if url.is_none() {
        item.problem("", format!("url for {what} is empty"));
    }
    url
}

pub(crate) fn unique_name(item: &mut Section<'_>, names: &mut Vec<String>, what: &str) -> Option<String> {
    let name = item.text("name")?;
    if names.contains(&name) {
        item.problem("name", format!("found multiple {what} configs with job name {name:?}"));
    }
    names.push(name.clone());
    Some(name)
}

/// `headers`, which in these sections are texts; they often hold keys, so they are never shown.
pub(crate) fn headers(item: &mut Section<'_>) -> Vec<(String, Secret)> {
    let mut all = Vec::new();
    let Some(mut headers) = item.section("headers") else { return all };
    for name in headers.keys(|_| true) {
        if name.eq_ignore_ascii_case("authorization") {
            let message = "authorization header must be changed via the basic_auth, authorization, oauth2, sigv4, \
                           azuread or google_iam parameter";
            headers.problem(name, message);
        } else if http::RESERVED.contains(&name.to_ascii_lowercase().as_str()) {
            headers.problem(name, format!("{name} is a reserved header. It must not be changed"));
        }
        all.extend(headers.secret(name).map(|value| (name.to_owned(), value)));
    }
    let out = headers.finish();
    item.put("headers", out);
    all
}

fn tracing(top: &mut Section<'_>) {
    let Some(mut tracing) = top.section("tracing") else { return };
    if tracing.one_of("client_type", &["http", "grpc"]).is_none() {
        tracing.put("client_type", EffectiveValue::Text("grpc".into()));
    }
    if tracing.text("endpoint").is_none() {
        tracing.problem("", "tracing endpoint must be set");
    }
    tracing.float("sampling_fraction");
    tracing.flag("insecure");
    http::tls(&mut tracing);
    headers(&mut tracing);
    tracing.one_of("compression", &["gzip"]);
    tracing.duration_or("timeout", 0);
    let out = tracing.finish();
    top.put("tracing", out);
}
