//! The keys of an HTTP client, which upstream allows in scrape configs, discovery, remote write and alerting alike.
//!
//! Source: `common/config/http_config.go` (`HTTPClientConfig.Validate`).

use std::collections::BTreeMap;

use http_client::{
    Auth, HttpConfig, JWT_BEARER, JwtGrant, OAuth2, Pem, ProxyConfig, Secret, Source, TlsConfig, TlsVersion,
};

use crate::effective::EffectiveValue;
use crate::section::Section;

/// Headers that may not be set, as upstream's `ReservedHeaders`.
pub(crate) const RESERVED: [&str; 18] = [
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

/// Reads the keys of an HTTP client from `section`.
pub(crate) fn client(section: &mut Section<'_>, http2_by_default: bool) -> HttpConfig {
    let auth = auth(section);
    let tls = tls(section);
    let follow_redirects = section.bool_or("follow_redirects", true);
    let enable_http2 = section.bool_or("enable_http2", http2_by_default);
    let proxy = proxy(section);
    let headers = headers(section);
    HttpConfig { auth, tls, follow_redirects, enable_http2, headers, proxy, any_address: false }
}

/// The ways to authenticate, of which one may be configured.
pub(crate) const WAYS: [&str; 5] =
    ["basic_auth", "authorization", "oauth2", "bearer_token", "bearer_token_file"];

fn auth(section: &mut Section<'_>) -> Auth {
    let given: Vec<&str> = WAYS.into_iter().filter(|key| section.has(key)).collect();
    if let [.., last] = given.as_slice()
        && given.len() > 1
    {
        let (configured, all) = (given.join(" and "), WAYS.join(", "));
        section
            .problem(last, format!("{configured} are configured together: at most one of {all} is allowed"));
        for key in WAYS {
            section.get(key);
        }
        return Auth::None;
    }
    let oauth2 = oauth2(section);
    let token = section.raw("bearer_token").filter(|token| !token.is_empty()).map(Secret::new);
    let file = section.raw("bearer_token_file").filter(|file| !file.is_empty());
    // All are read, so that none that says nothing counts as unknown.
    let (basic, authorization) = (section.section("basic_auth"), section.section("authorization"));
    if let Some(basic) = basic {
        return basic_auth(section, basic);
    }
    if let Some(authorization) = authorization {
        return authorization_header(section, authorization);
    }
    if let Some(oauth2) = oauth2 {
        return Auth::OAuth2(Box::new(oauth2));
    }
    let (key, credentials, shown) = match (token, file) {
        (Some(token), _) => ("credentials", Source::Inline(token), http_client::REDACTED.to_owned()),
        (None, Some(file)) => {
            let path = section.reader.join(&file);
            section.reader.names_file("bearer token", &path);
            ("credentials_file", Source::File(path.clone()), path.to_string_lossy().into_owned())
        }
        (None, None) => return Auth::None,
    };
    let pairs = vec![
        ("type".to_owned(), EffectiveValue::Text("Bearer".into())),
        (key.to_owned(), EffectiveValue::Text(shown)),
    ];
    section.put("authorization", EffectiveValue::Map(pairs));
    Auth::Header { kind: "Bearer".into(), credentials }
}

fn basic_auth(section: &mut Section<'_>, mut basic: Section<'_>) -> Auth {
    at_most_one(&basic, &["username", "username_file", "username_ref"]);
    at_most_one(&basic, &["password", "password_file", "password_ref"]);
    let name = basic.text("username").map(|name| Source::Inline(Secret::new(name)));
    let username = name.or(basic.file("username_file", "basic auth username").map(Source::File));
    let password = secret_or_file(&mut basic, "password", "password_file", "basic auth password");
    no_references(&mut basic, &["username_ref", "password_ref"]);
    section.put("basic_auth", basic.finish());
    let empty = || Source::Inline(Secret::default());
    Auth::Basic { username: username.unwrap_or_else(empty), password: password.unwrap_or_else(empty) }
}

fn authorization_header(section: &mut Section<'_>, mut authorization: Section<'_>) -> Auth {
    at_most_one(&authorization, &["credentials", "credentials_file", "credentials_ref"]);
    let kind = authorization.raw("type").map(|kind| kind.trim().to_owned()).filter(|kind| !kind.is_empty());
    let kind = kind.unwrap_or_else(|| "Bearer".into());
    if kind.eq_ignore_ascii_case("basic") {
        authorization
            .problem("type", "authorization type cannot be set to \"basic\", use \"basic_auth\" instead");
    }
    authorization.put("type", EffectiveValue::Text(kind.clone()));
    let credentials =
        secret_or_file(&mut authorization, "credentials", "credentials_file", "authorization credentials");
    no_references(&mut authorization, &["credentials_ref"]);
    section.put("authorization", authorization.finish());
    Auth::Header { kind, credentials: credentials.unwrap_or_else(|| Source::Inline(Secret::default())) }
}

/// Keys that only the JWT bearer grant uses.
const JWT_KEYS: [&str; 7] = [
    "client_certificate_key_id",
    "client_certificate_key",
    "client_certificate_key_file",
    "signature_algorithm",
    "iss",
    "audience",
    "claims",
];

fn oauth2(section: &mut Section<'_>) -> Option<OAuth2> {
    let mut oauth2 = section.section("oauth2")?;
    at_most_one(&oauth2, &["client_secret", "client_secret_file", "client_secret_ref"]);
    for key in ["client_id", "token_url"] {
        if !oauth2.has(key) {
            oauth2.problem("", format!("oauth2 {key} must be configured"));
        }
    }
    let client_id = oauth2.text("client_id").unwrap_or_default();
    let secret = secret_or_file(&mut oauth2, "client_secret", "client_secret_file", "oauth2 client secret");
    let jwt = jwt_grant(&mut oauth2);
    let scopes = oauth2.texts("scopes");
    let token_url = oauth2.url("token_url").unwrap_or_default();
    let endpoint_params = endpoint_params(&mut oauth2);
    no_references(&mut oauth2, &["client_secret_ref", "client_certificate_key_ref"]);
    let tls = tls(&mut oauth2);
    let proxy = proxy(&mut oauth2);
    section.put("oauth2", oauth2.finish());
    let client_secret = secret.unwrap_or_else(|| Source::Inline(Secret::default()));
    Some(OAuth2 { client_id, client_secret, scopes, token_url, endpoint_params, tls, proxy, jwt })
}

/// `None` for the client credentials grant. Keys of the other grant are inactive, as in Prometheus.
fn jwt_grant(oauth2: &mut Section<'_>) -> Option<JwtGrant> {
    let grant_type = oauth2.text("grant_type");
    let key_id = oauth2.text("client_certificate_key_id").unwrap_or_default();
    let [inline, file] = ["client_certificate_key", "client_certificate_key_file"];
    let key = secret_or_file(oauth2, inline, file, "oauth2 client certificate key");
    let algorithm = oauth2.text("signature_algorithm").unwrap_or_else(|| "RS256".into());
    let [issuer, audience] = ["iss", "audience"].map(|key| oauth2.text(key).unwrap_or_default());
    oauth2.opaque("claims");
    if grant_type.as_deref() != Some(JWT_BEARER) {
        JWT_KEYS.iter().for_each(|key| oauth2.not_active(key));
        if grant_type.is_some_and(|grant_type| grant_type != "client_credentials") {
            oauth2.not_active("grant_type");
        }
        return None;
    }
    oauth2.not_active("client_secret");
    oauth2.not_active("client_secret_file");
    at_most_one(oauth2, &[inline, file, "client_certificate_key_ref"]);
    if !["RS256", "RS384", "RS512"].contains(&algorithm.as_str()) {
        oauth2.problem("signature_algorithm", "valid signature algorithms are RS256, RS384 and RS512");
    }
    let claims = oauth2.get("claims").map(|claims| golang::to_json(&claims.to_value()));
    let claims = claims.map(|json| json.ok().filter(|json| json.starts_with('{')));
    if claims == Some(None) {
        oauth2.problem("claims", "claims must be a mapping of JSON values");
    }
    let claims = Secret::new(claims.flatten().unwrap_or_default());
    let key = key.unwrap_or_else(|| Source::Inline(Secret::default()));
    Some(JwtGrant { key, key_id, algorithm, issuer, audience, claims })
}

fn endpoint_params(oauth2: &mut Section<'_>) -> BTreeMap<String, Secret> {
    let mut params = BTreeMap::new();
    if let Some(mut section) = oauth2.section("endpoint_params") {
        for name in section.keys(|_| true) {
            params.insert(name.to_owned(), Secret::new(section.raw(name).unwrap_or_default()));
        }
    }
    // Some servers want a password among them.
    oauth2.opaque("endpoint_params");
    params
}

/// Reads `tls_config`.
pub(crate) fn tls(section: &mut Section<'_>) -> TlsConfig {
    let Some(mut tls) = section.open_section("tls_config") else { return TlsConfig::default() };
    at_most_one(&tls, &["ca", "ca_file", "ca_ref"]);
    at_most_one(&tls, &["cert", "cert_file", "cert_ref"]);
    at_most_one(&tls, &["key", "key_file", "key_ref"]);
    let ca = tls.text("ca").map(Pem::Inline).or(tls.file("ca_file", "CA cert").map(Pem::File));
    let cert = tls.text("cert").map(Pem::Inline).or(tls.file("cert_file", "client cert").map(Pem::File));
    let key = secret_or_file(&mut tls, "key", "key_file", "client key");
    if cert.is_some() && key.is_none() {
        tls.problem(
            "",
            "exactly one of key or key_file must be configured when a client certificate is configured",
        );
    }
    if key.is_some() && cert.is_none() {
        tls.problem(
            "",
            "exactly one of cert or cert_file must be configured when a client key is configured",
        );
    }
    let server_name = tls.text("server_name").unwrap_or_default();
    let insecure_skip_verify = tls.bool_or("insecure_skip_verify", false);
    let min_version = tls_version(&mut tls, "min_version");
    let max_version = tls_version(&mut tls, "max_version");
    no_references(&mut tls, &["ca_ref", "cert_ref", "key_ref"]);
    section.put("tls_config", tls.finish());
    TlsConfig { ca, cert, key, server_name, insecure_skip_verify, min_version, max_version }
}

fn tls_version(tls: &mut Section<'_>, key: &str) -> Option<TlsVersion> {
    let text = tls.text(key)?;
    let version = match text.as_str() {
        "TLS10" => TlsVersion::Tls10,
        "TLS11" => TlsVersion::Tls11,
        "TLS12" => TlsVersion::Tls12,
        "TLS13" => TlsVersion::Tls13,
        _ => {
            tls.problem(key, format!("unknown TLS version: {text}"));
            return None;
        }
    };
    Some(version)
}

fn proxy(section: &mut Section<'_>) -> Option<ProxyConfig> {
    let url = section.url("proxy_url");
    let no_proxy = section.text("no_proxy").unwrap_or_default();
    let from_environment = section.flag("proxy_from_environment");
    let mut connect_headers = BTreeMap::new();
    if let Some(mut headers) = section.section("proxy_connect_header") {
        for name in headers.keys(|_| true) {
            let values: Vec<Secret> = headers.raw_texts(name).into_iter().map(Secret::new).collect();
            headers.put(name, EffectiveValue::texts(values.iter().map(|_| http_client::REDACTED)));
            connect_headers.insert(name.to_owned(), values);
        }
        section.put("proxy_connect_header", headers.finish());
    }
    let problem = match (&url, from_environment) {
        (None, false) if !connect_headers.is_empty() => {
            "if proxy_connect_header is configured, proxy_url or proxy_from_environment must also be configured"
        }
        (Some(_), true) => "if proxy_from_environment is configured, proxy_url must not be configured",
        (_, true) if !no_proxy.is_empty() => {
            "if proxy_from_environment is configured, no_proxy must not be configured"
        }
        (None, false) if !no_proxy.is_empty() => {
            "if no_proxy is configured, proxy_url must also be configured"
        }
        _ => "",
    };
    if !problem.is_empty() {
        section.problem("no_proxy", problem);
    }
    if from_environment {
        return ProxyConfig::from_environment(section.reader.env)
            .map(|proxy| ProxyConfig { connect_headers, ..proxy });
    }
    let both = |url: Secret| (Some(url.clone()), Some(url));
    url.map(both).map(|(http, https)| ProxyConfig {
        http,
        https,
        no_proxy,
        of_environment: false,
        connect_headers,
    })
}

fn headers(section: &mut Section<'_>) -> BTreeMap<String, Vec<Source>> {
    let mut all = BTreeMap::new();
    let Some(mut headers) = section.section("http_headers") else { return all };
    for name in headers.keys(|_| true) {
        if RESERVED.contains(&name.to_ascii_lowercase().as_str()) {
            headers.problem(name, format!("setting header {name:?} is not allowed"));
        }
        let Some(mut header) = headers.section(name) else { continue };
        let mut sources: Vec<Source> =
            header.texts("values").into_iter().map(|value| Source::Inline(Secret::new(value))).collect();
        let secrets = header.raw_texts("secrets");
        if !secrets.is_empty() {
            header.put("secrets", EffectiveValue::texts(secrets.iter().map(|_| http_client::REDACTED)));
            sources.extend(secrets.into_iter().map(|value| Source::Inline(Secret::new(value))));
        }
        let files: Vec<_> = header.raw_texts("files").iter().map(|file| header.reader.join(file)).collect();
        if !files.is_empty() {
            header.put("files", EffectiveValue::texts(files.iter().map(|f| f.to_string_lossy())));
            for file in files {
                header.reader.names_file("http header", &file);
                sources.push(Source::File(file));
            }
        }
        headers.put(name, header.finish());
        all.insert(name.to_owned(), sources);
    }
    section.put("http_headers", headers.finish());
    all
}

fn secret_or_file(
    section: &mut Section<'_>,
    key: &str,
    file_key: &str,
    what: &'static str,
) -> Option<Source> {
    let inline = section.secret(key).map(Source::Inline);
    let file = section.file(file_key, what).map(Source::File);
    inline.or(file)
}

fn at_most_one(section: &Section<'_>, keys: &[&str]) {
    let given: Vec<&&str> = keys.iter().filter(|key| section.has(key)).collect();
    if let [_, second, ..] = given.as_slice() {
        let names = keys.join(", ");
        section.problem(second, format!("{}: at most one of {names} must be configured", section.path));
    }
}

fn no_references(section: &mut Section<'_>, keys: &[&str]) {
    for key in keys {
        if section.raw(key).is_some_and(|name| !name.is_empty()) {
            section.problem(key, format!("{key}: secret managers are not supported"));
        }
    }
}
