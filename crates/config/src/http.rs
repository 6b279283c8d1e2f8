//! Reads the HTTP client settings, which Prometheus allows in scrape configs, discovery, remote
//! write and alerting alike.
//!
//! Source: `common/config/http_config.go` (`HTTPClientConfig.Validate`).

use std::collections::BTreeMap;

use http_client::{
    Auth, HttpConfig, JWT_BEARER, JwtGrant, OAuth2, Pem, ProxyConfig, Secret, Source, TlsConfig,
    TlsVersion,
};

use crate::effective::EffectiveValue;
use crate::section::Section;

/// Headers that must not be configured, as in Prometheus's `ReservedHeaders`.
pub(crate) const RESERVED_HEADERS: [&str; 18] = [
    "accept-encoding",
    "authorization",
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "host",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "user-agent",
    "www-authenticate",
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-security-token",
    "x-prometheus-remote-read-version",
    "x-prometheus-remote-write-version",
    "x-prometheus-scrape-timeout-seconds",
];

/// Reads the HTTP client settings from `section`: authentication, TLS, redirects, HTTP/2, proxy and
/// headers.
pub(crate) fn read_http_client_config(
    section: &mut Section<'_>,
    http2_by_default: bool,
) -> HttpConfig {
    let auth = read_http_auth(section);
    let tls = read_tls_config(section);
    let follow_redirects = section.read_bool_or("follow_redirects", true);
    let enable_http2 = section.read_bool_or("enable_http2", http2_by_default);
    let proxy = read_proxy_config(section);
    let headers = read_http_headers(section);
    HttpConfig {
        auth,
        tls,
        follow_redirects,
        enable_http2,
        headers,
        proxy,
        any_address: false,
    }
}

/// The keys of the authentication methods, of which at most one may be configured.
pub(crate) const AUTH_KEYS: [&str; 5] = [
    "basic_auth",
    "authorization",
    "oauth2",
    "bearer_token",
    "bearer_token_file",
];

fn read_http_auth(section: &mut Section<'_>) -> Auth {
    let present: Vec<&str> = AUTH_KEYS
        .into_iter()
        .filter(|key| section.has_value(key))
        .collect();
    if let [.., last] = present.as_slice()
        && present.len() > 1
    {
        let configured = present.join(" and ");
        let allowed = AUTH_KEYS.join(", ");
        section.report_validation_error(
            last,
            format!("{configured} are configured together: at most one of {allowed} is allowed"),
        );
        for key in AUTH_KEYS {
            section.consume_non_null_yaml_value(key);
        }
        return Auth::None;
    }

    let oauth2 = read_oauth2(section);
    let token = section
        .read_raw_text("bearer_token")
        .filter(|token| !token.is_empty())
        .map(Secret::new);
    let file = section
        .read_raw_text("bearer_token_file")
        .filter(|file| !file.is_empty());
    // Read every authentication key of the configuration before returning, because a key that is
    // present but never read, such as an empty one, is reported as an unknown field.
    let basic = section.subsection("basic_auth");
    let authorization = section.subsection("authorization");
    if let Some(basic) = basic {
        return read_basic_auth(section, basic);
    }
    if let Some(authorization) = authorization {
        return read_http_authorization_config(section, authorization);
    }
    if let Some(oauth2) = oauth2 {
        return Auth::OAuth2(Box::new(oauth2));
    }

    let (key, credentials, displayed) = match (token, file) {
        (Some(token), _) => (
            "credentials",
            Source::Inline(token),
            http_client::REDACTED.to_owned(),
        ),
        (None, Some(file)) => {
            let path = section.reader.resolve_path(&file);
            section.reader.record_referenced_file("bearer token", &path);
            (
                "credentials_file",
                Source::File(path.clone()),
                path.to_string_lossy().into_owned(),
            )
        }
        (None, None) => return Auth::None,
    };

    let pairs = vec![
        ("type".to_owned(), EffectiveValue::Text("Bearer".into())),
        (key.to_owned(), EffectiveValue::Text(displayed)),
    ];
    section.record_effective_value("authorization", EffectiveValue::Map(pairs));
    Auth::Header {
        kind: "Bearer".into(),
        credentials,
    }
}

fn read_basic_auth(section: &mut Section<'_>, mut basic: Section<'_>) -> Auth {
    check_mutually_exclusive_keys(&basic, &["username", "username_file", "username_ref"]);
    check_mutually_exclusive_keys(&basic, &["password", "password_file", "password_ref"]);

    let name = basic
        .read_text("username")
        .map(|name| Source::Inline(Secret::new(name)));
    let username = name.or(basic
        .read_file_path("username_file", "basic auth username")
        .map(Source::File));
    let password = read_secret_or_file(
        &mut basic,
        "password",
        "password_file",
        "basic auth password",
    );
    reject_secret_manager_references(&mut basic, &["username_ref", "password_ref"]);
    section.record_effective_value("basic_auth", basic.into_effective_config());
    let empty = || Source::Inline(Secret::default());
    Auth::Basic {
        username: username.unwrap_or_else(empty),
        password: password.unwrap_or_else(empty),
    }
}

fn read_http_authorization_config(
    section: &mut Section<'_>,
    mut authorization: Section<'_>,
) -> Auth {
    check_mutually_exclusive_keys(
        &authorization,
        &["credentials", "credentials_file", "credentials_ref"],
    );
    let kind = authorization
        .read_raw_text("type")
        .map(|kind| kind.trim().to_owned())
        .filter(|kind| !kind.is_empty());
    let kind = kind.unwrap_or_else(|| "Bearer".into());
    if kind.eq_ignore_ascii_case("basic") {
        authorization.report_validation_error(
            "type",
            "authorization type cannot be set to \"basic\", use \"basic_auth\" instead",
        );
    }
    authorization.record_effective_value("type", EffectiveValue::Text(kind.clone()));

    let credentials = read_secret_or_file(
        &mut authorization,
        "credentials",
        "credentials_file",
        "authorization credentials",
    );
    reject_secret_manager_references(&mut authorization, &["credentials_ref"]);
    section.record_effective_value("authorization", authorization.into_effective_config());
    Auth::Header {
        kind,
        credentials: credentials.unwrap_or_else(|| Source::Inline(Secret::default())),
    }
}

/// The `oauth2` keys that only the JWT bearer grant uses.
const JWT_KEYS: [&str; 7] = [
    "client_certificate_key_id",
    "client_certificate_key",
    "client_certificate_key_file",
    "signature_algorithm",
    "iss",
    "audience",
    "claims",
];

fn read_oauth2(section: &mut Section<'_>) -> Option<OAuth2> {
    let mut oauth2 = section.subsection("oauth2")?;
    check_mutually_exclusive_keys(
        &oauth2,
        &["client_secret", "client_secret_file", "client_secret_ref"],
    );
    for key in ["client_id", "token_url"] {
        if !oauth2.has_value(key) {
            oauth2.report_validation_error("", format!("oauth2 {key} must be configured"));
        }
    }

    let client_id = oauth2.read_text("client_id").unwrap_or_default();
    let secret = read_secret_or_file(
        &mut oauth2,
        "client_secret",
        "client_secret_file",
        "oauth2 client secret",
    );
    let jwt = read_jwt_grant(&mut oauth2);
    let scopes = oauth2.read_text_list("scopes");
    let token_url = oauth2.read_url("token_url").unwrap_or_default();
    let endpoint_params = read_endpoint_params(&mut oauth2);
    reject_secret_manager_references(
        &mut oauth2,
        &["client_secret_ref", "client_certificate_key_ref"],
    );
    let tls = read_tls_config(&mut oauth2);
    let proxy = read_proxy_config(&mut oauth2);
    section.record_effective_value("oauth2", oauth2.into_effective_config());

    let client_secret = secret.unwrap_or_else(|| Source::Inline(Secret::default()));
    Some(OAuth2 {
        client_id,
        client_secret,
        scopes,
        token_url,
        endpoint_params,
        tls,
        proxy,
        jwt,
    })
}

/// Reads the JWT bearer grant. Returns `None` for the client credentials grant. The keys of the
/// grant that is not selected are inactive, as in Prometheus.
fn read_jwt_grant(oauth2: &mut Section<'_>) -> Option<JwtGrant> {
    let grant_type = oauth2.read_text("grant_type");
    let key_id = oauth2
        .read_text("client_certificate_key_id")
        .unwrap_or_default();
    let [inline, file] = ["client_certificate_key", "client_certificate_key_file"];
    let key = read_secret_or_file(oauth2, inline, file, "oauth2 client certificate key");
    let algorithm = oauth2
        .read_text("signature_algorithm")
        .unwrap_or_else(|| "RS256".into());
    let [issuer, audience] =
        ["iss", "audience"].map(|key| oauth2.read_text(key).unwrap_or_default());
    oauth2.read_unvalidated_value("claims");

    if grant_type.as_deref() != Some(JWT_BEARER) {
        JWT_KEYS
            .iter()
            .for_each(|key| oauth2.record_key_without_effect(key));
        if grant_type.is_some_and(|grant_type| grant_type != "client_credentials") {
            oauth2.record_key_without_effect("grant_type");
        }
        return None;
    }

    oauth2.record_key_without_effect("client_secret");
    oauth2.record_key_without_effect("client_secret_file");
    check_mutually_exclusive_keys(oauth2, &[inline, file, "client_certificate_key_ref"]);
    if !["RS256", "RS384", "RS512"].contains(&algorithm.as_str()) {
        oauth2.report_validation_error(
            "signature_algorithm",
            "valid signature algorithms are RS256, RS384 and RS512",
        );
    }

    let claims = oauth2
        .consume_non_null_yaml_value("claims")
        .map(|claims| golang::encode_go_value_as_json(&claims.to_value()));
    let claims = claims.map(|json| json.ok().filter(|json| json.starts_with('{')));
    if claims == Some(None) {
        oauth2.report_validation_error("claims", "claims must be a mapping of JSON values");
    }
    let claims = Secret::new(claims.flatten().unwrap_or_default());

    let key = key.unwrap_or_else(|| Source::Inline(Secret::default()));
    Some(JwtGrant {
        key,
        key_id,
        algorithm,
        issuer,
        audience,
        claims,
    })
}

fn read_endpoint_params(oauth2: &mut Section<'_>) -> BTreeMap<String, Secret> {
    let mut params = BTreeMap::new();
    if let Some(mut section) = oauth2.subsection("endpoint_params") {
        for name in section.keys_matching(|_| true) {
            params.insert(
                name.to_owned(),
                Secret::new(section.read_raw_text(name).unwrap_or_default()),
            );
        }
    }
    // Mask `endpoint_params` in the effective configuration, because some servers expect a password
    // among them.
    oauth2.read_unvalidated_value("endpoint_params");
    params
}

/// Reads the `tls_config` block of `section`.
pub(crate) fn read_tls_config(section: &mut Section<'_>) -> TlsConfig {
    let Some(mut tls) = section.nullable_subsection("tls_config") else {
        return TlsConfig::default();
    };
    check_mutually_exclusive_keys(&tls, &["ca", "ca_file", "ca_ref"]);
    check_mutually_exclusive_keys(&tls, &["cert", "cert_file", "cert_ref"]);
    check_mutually_exclusive_keys(&tls, &["key", "key_file", "key_ref"]);

    let ca = tls
        .read_text("ca")
        .map(Pem::Inline)
        .or(tls.read_file_path("ca_file", "CA cert").map(Pem::File));
    let cert = tls.read_text("cert").map(Pem::Inline).or(tls
        .read_file_path("cert_file", "client cert")
        .map(Pem::File));
    let key = read_secret_or_file(&mut tls, "key", "key_file", "client key");
    if cert.is_some() && key.is_none() {
        tls.report_validation_error(
            "",
            "exactly one of key or key_file must be configured when a client certificate is configured",
        );
    }
    if key.is_some() && cert.is_none() {
        tls.report_validation_error(
            "",
            "exactly one of cert or cert_file must be configured when a client key is configured",
        );
    }

    let server_name = tls.read_text("server_name").unwrap_or_default();
    let insecure_skip_verify = tls.read_bool_or("insecure_skip_verify", false);
    let min_version = read_tls_version(&mut tls, "min_version");
    let max_version = read_tls_version(&mut tls, "max_version");
    reject_secret_manager_references(&mut tls, &["ca_ref", "cert_ref", "key_ref"]);
    section.record_effective_value("tls_config", tls.into_effective_config());
    TlsConfig {
        ca,
        cert,
        key,
        server_name,
        insecure_skip_verify,
        min_version,
        max_version,
    }
}

fn read_tls_version(tls: &mut Section<'_>, key: &str) -> Option<TlsVersion> {
    let text = tls.read_text(key)?;
    let version = match text.as_str() {
        "TLS10" => TlsVersion::Tls10,
        "TLS11" => TlsVersion::Tls11,
        "TLS12" => TlsVersion::Tls12,
        "TLS13" => TlsVersion::Tls13,
        _ => {
            tls.report_validation_error(key, format!("unknown TLS version: {text}"));
            return None;
        }
    };
    Some(version)
}

fn read_proxy_config(section: &mut Section<'_>) -> Option<ProxyConfig> {
    let url = section.read_url("proxy_url");
    let no_proxy = section.read_text("no_proxy").unwrap_or_default();
    let from_environment = section.read_bool_or_false("proxy_from_environment");
    let mut connect_headers = BTreeMap::new();
    if let Some(mut headers) = section.subsection("proxy_connect_header") {
        for name in headers.keys_matching(|_| true) {
            let values: Vec<Secret> = headers
                .read_raw_text_list(name)
                .into_iter()
                .map(Secret::new)
                .collect();
            headers.record_effective_value(
                name,
                EffectiveValue::from_string_list(values.iter().map(|_| http_client::REDACTED)),
            );
            connect_headers.insert(name.to_owned(), values);
        }
        section.record_effective_value("proxy_connect_header", headers.into_effective_config());
    }

    let problem = match (&url, from_environment) {
        (None, false) if !connect_headers.is_empty() => {
            "if proxy_connect_header is configured, proxy_url or proxy_from_environment must also be configured"
        }
        (Some(_), true) => {
            "if proxy_from_environment is configured, proxy_url must not be configured"
        }
        (_, true) if !no_proxy.is_empty() => {
            "if proxy_from_environment is configured, no_proxy must not be configured"
        }
        (None, false) if !no_proxy.is_empty() => {
            "if no_proxy is configured, proxy_url must also be configured"
        }
        _ => "",
    };
    if !problem.is_empty() {
        section.report_validation_error("no_proxy", problem);
    }

    if from_environment {
        return ProxyConfig::from_environment(section.reader.env).map(|proxy| ProxyConfig {
            connect_headers,
            ..proxy
        });
    }
    let for_http_and_https = |url: Secret| (Some(url.clone()), Some(url));
    url.map(for_http_and_https)
        .map(|(http, https)| ProxyConfig {
            http,
            https,
            no_proxy,
            of_environment: false,
            connect_headers,
        })
}

fn read_http_headers(section: &mut Section<'_>) -> BTreeMap<String, Vec<Source>> {
    let mut sources_by_name = BTreeMap::new();
    let Some(mut headers) = section.subsection("http_headers") else {
        return sources_by_name;
    };

    for name in headers.keys_matching(|_| true) {
        if RESERVED_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
            headers
                .report_validation_error(name, format!("setting header {name:?} is not allowed"));
        }
        let Some(mut header) = headers.subsection(name) else {
            continue;
        };

        let mut sources: Vec<Source> = header
            .read_text_list("values")
            .into_iter()
            .map(|value| Source::Inline(Secret::new(value)))
            .collect();
        let secrets = header.read_raw_text_list("secrets");
        if !secrets.is_empty() {
            header.record_effective_value(
                "secrets",
                EffectiveValue::from_string_list(secrets.iter().map(|_| http_client::REDACTED)),
            );
            sources.extend(
                secrets
                    .into_iter()
                    .map(|value| Source::Inline(Secret::new(value))),
            );
        }

        let files: Vec<_> = header
            .read_raw_text_list("files")
            .iter()
            .map(|file| header.reader.resolve_path(file))
            .collect();
        if !files.is_empty() {
            header.record_effective_value(
                "files",
                EffectiveValue::from_string_list(files.iter().map(|f| f.to_string_lossy())),
            );
            for file in files {
                header.reader.record_referenced_file("http header", &file);
                sources.push(Source::File(file));
            }
        }

        headers.record_effective_value(name, header.into_effective_config());
        sources_by_name.insert(name.to_owned(), sources);
    }

    section.record_effective_value("http_headers", headers.into_effective_config());
    sources_by_name
}

fn read_secret_or_file(
    section: &mut Section<'_>,
    key: &str,
    file_key: &str,
    purpose: &'static str,
) -> Option<Source> {
    let inline = section.read_secret(key).map(Source::Inline);
    let file = section.read_file_path(file_key, purpose).map(Source::File);
    inline.or(file)
}

fn check_mutually_exclusive_keys(section: &Section<'_>, keys: &[&str]) {
    let present: Vec<&&str> = keys.iter().filter(|key| section.has_value(key)).collect();
    if let [_, second, ..] = present.as_slice() {
        let names = keys.join(", ");
        section.report_validation_error(
            second,
            format!(
                "{}: at most one of {names} must be configured",
                section.path
            ),
        );
    }
}

fn reject_secret_manager_references(section: &mut Section<'_>, keys: &[&str]) {
    for key in keys {
        if section
            .read_raw_text(key)
            .is_some_and(|name| !name.is_empty())
        {
            section
                .report_validation_error(key, format!("{key}: secret managers are not supported"));
        }
    }
}
