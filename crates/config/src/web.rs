//! The web configuration file (`--web.config.file`) in exporter-toolkit's format, and the files that it names.
//!
//! Source: exporter-toolkit's `web/tls_config.go` and `docs/web-configuration.md`. `api::web` applies the values.
//! Certificates and keys are read here, so that two loads can be compared.

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::web::{
    ClientAuth, Role, TlsServerSettings, TlsVersion, Web, WebSettings, check_hash, check_header,
    suite_is_known,
};
use model::TenantId;

use crate::section::{Reader, Section, parse};
use crate::{ConfigError, read};

const CLIENT_AUTH: [&str; 6] = [
    "NoClientCert",
    "RequestClientCert",
    "RequireAnyClientCert",
    "RequireClientCert",
    "VerifyClientCertIfGiven",
    "RequireAndVerifyClientCert",
];

const VERSIONS: [&str; 4] = ["TLS10", "TLS11", "TLS12", "TLS13"];

/// Loads the web configuration file `path`. Fails on what cannot be used, also when it is a certificate.
pub fn load_web(path: &Path) -> Result<Web, ConfigError> {
    let file = path.to_string_lossy().into_owned();
    let text = read(path).map_err(|message| ConfigError::whole(&file, message))?;
    let dir = path.parent().unwrap_or(Path::new(""));
    let settings = web_settings(&text, &file, dir)?;
    Web::new(settings).map_err(|message| ConfigError::whole(&file, message))
}

/// The settings in `text`; relative paths in it are relative to `dir`.
fn web_settings(text: &str, file: &str, dir: &Path) -> Result<WebSettings, ConfigError> {
    let error = |problems| ConfigError { file: file.to_owned(), problems };
    let tree = parse(text).map_err(|problem| error(vec![problem]))?;
    let reader = Reader::new(dir, &|_| None);
    let mut top = Section::new(&reader, &tree, "");
    let mut settings = WebSettings { tls: tls(&mut top), ..WebSettings::default() };
    http(&mut top, &mut settings);
    if let Some(mut users) = top.section("basic_auth_users") {
        for user in users.keys(|_| true) {
            let hash = users.secret(user).map(|hash| hash.expose().to_owned()).unwrap_or_default();
            if let Err(why) = check_hash(&hash) {
                users.problem(user, format!("basic_auth_users: user {user:?}: {why}"));
            }
            settings.users.insert(user.to_owned(), hash);
        }
        users.finish();
    }
    if let Some(mut own) = top.section("isobar") {
        bearer_tokens(&mut own, &mut settings);
        user_roles(&mut own, &mut settings);
        user_tenants(&mut own, &mut settings);
        own.finish();
    }
    if let Some(mut limit) = top.section("rate_limit") {
        let interval = limit.raw_duration("interval").unwrap_or(0);
        let burst = limit.raw_number("burst").unwrap_or(0);
        if interval > 0 && burst == 0 {
            limit
                .problem("burst", "rate_limit: burst must be at least 1, or every request would be rejected");
        }
        if interval > 0 {
            settings.rate_limit = Some((Duration::from_millis(interval.unsigned_abs()), burst));
        }
        limit.finish();
    }
    top.finish();
    let (mut problems, ..) = reader.finish();
    if !problems.is_empty() {
        problems.sort_by_key(|p| (p.line, p.column));
        return Err(error(problems));
    }
    Ok(settings)
}

/// Reads `tls_server_config`; absent, or without any of the keys that switch TLS on, it is plain HTTP.
fn tls(top: &mut Section<'_>) -> Option<TlsServerSettings> {
    let mut section = top.section("tls_server_config")?;
    let mut settings = TlsServerSettings::default();
    let on = ["cert", "cert_file", "key", "key_file", "client_ca", "client_ca_file", "client_auth_type"]
        .iter()
        .any(|key| section.has(key));
    settings.cert = pem(&mut section, "cert", "cert_file", "certificate");
    settings.key = pem(&mut section, "key", "key_file", "key");
    settings.client_ca = pem(&mut section, "client_ca", "client_ca_file", "client CA");
    if on && settings.cert.is_empty() && !section.has("cert_file") {
        section.problem("", "missing one of cert or cert_file");
    }
    if on && settings.key.is_empty() && !section.has("key_file") {
        section.problem("", "missing one of key or key_file");
    }
    settings.client_auth = match section.one_of("client_auth_type", &CLIENT_AUTH).as_deref() {
        Some("RequestClientCert") => ClientAuth::RequestClientCert,
        Some("RequireAnyClientCert" | "RequireClientCert") => ClientAuth::RequireAnyClientCert,
        Some("VerifyClientCertIfGiven") => ClientAuth::VerifyClientCertIfGiven,
        Some("RequireAndVerifyClientCert") => ClientAuth::RequireAndVerifyClientCert,
        _ => ClientAuth::NoClientCert,
    };
    if section.has("client_allowed_sans") {
        settings.client_allowed_sans = Some(section.texts("client_allowed_sans"));
    }
    settings.min_version = version(&mut section, "min_version").unwrap_or(settings.min_version);
    settings.max_version = version(&mut section, "max_version").unwrap_or(settings.max_version);
    settings.cipher_suites = section.texts("cipher_suites");
    if let Some(unknown) = settings.cipher_suites.iter().find(|name| !suite_is_known(name)) {
        section.problem("cipher_suites", format!("unknown cipher: {unknown}"));
    }
    settings.curve_preferences = section.texts("curve_preferences");
    settings.prefer_server_cipher_suites = section.bool_or("prefer_server_cipher_suites", true);
    section.finish();
    on.then_some(settings)
}

fn version(section: &mut Section<'_>, key: &str) -> Option<TlsVersion> {
    Some(match section.one_of(key, &VERSIONS)?.as_str() {
        "TLS10" => TlsVersion::Tls10,
        "TLS11" => TlsVersion::Tls11,
        "TLS12" => TlsVersion::Tls12,
        _ => TlsVersion::Tls13,
    })
}

/// The PEM text under `key`, or in the file that `file_key` names.
fn pem(section: &mut Section<'_>, key: &str, file_key: &str, what: &'static str) -> String {
    let inline = section.secret(key).map(|text| text.expose().to_owned());
    let file = section.file(file_key, what);
    match (inline, file) {
        (Some(_), Some(_)) => {
            section.problem(file_key, format!("at most one of {key} and {file_key} may be configured"));
            String::new()
        }
        (Some(text), None) => text,
        (None, Some(path)) => match read(&path) {
            Ok(text) => text,
            Err(why) => {
                section.problem(file_key, format!("failed to read {file_key} ({}): {why}", path.display()));
                String::new()
            }
        },
        (None, None) => String::new(),
    }
}

fn bearer_tokens(own: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = own.section("bearer_tokens") else { return };
    for name in section.keys(|_| true) {
        let text = section.raw(name).unwrap_or_default().to_ascii_lowercase();
        // The prefix keeps a hexadecimal token from being pasted in place of its hash.
        let hash = text
            .strip_prefix("sha256:")
            .filter(|hash| hash.len() == 64 && hash.bytes().all(|b| b.is_ascii_hexdigit()));
        let problem = match hash {
            None => Some("must be sha256: and the 64 hexadecimal digits of the token's hash"),
            Some(_) if settings.has_user(name) => Some("has the name of another user"),
            Some(hash) => {
                settings.tokens.values().any(|other| other == hash).then_some("is the same as another token")
            }
        };
        if let Some(problem) = problem {
            section.problem(name, format!("isobar.bearer_tokens: token {name:?} {problem}"));
        }
        settings.tokens.insert(name.to_owned(), hash.unwrap_or_default().to_owned());
    }
    section.finish();
}

fn user_roles(own: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = own.section("user_roles") else { return };
    for user in section.keys(|_| true) {
        let named = |name: &String| Role::ALL.into_iter().find(|role| role.as_str() == name);
        let roles: Vec<Role> =
            section.texts(user).iter().map(named).collect::<Option<_>>().unwrap_or_default();
        if !settings.has_user(user) {
            section.problem(user, format!("isobar.user_roles: there is no user or token {user:?}"));
        } else if roles.is_empty() {
            section.problem(
                user,
                format!("isobar.user_roles: the roles of {user:?} must be some of read, write and admin"),
            );
        }
        settings.user_roles.insert(user.to_owned(), roles);
    }
    section.finish();
}

fn user_tenants(own: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = own.section("user_tenants") else { return };
    for user in section.keys(|_| true) {
        let names = section.texts(user);
        if !settings.has_user(user) {
            section.problem(user, format!("isobar.user_tenants: basic_auth_users has no user {user:?}"));
        }
        if names.is_empty() {
            section.problem(user, format!("isobar.user_tenants: user {user:?} needs at least one tenant"));
        }
        let mut tenants = Vec::new();
        for name in &names {
            match TenantId::new(name) {
                Ok(tenant) => tenants.push(tenant),
                Err(why) => section
                    .problem(user, format!("isobar.user_tenants: tenant {name:?} of user {user:?}: {why}")),
            }
        }
        settings.user_tenants.insert(user.to_owned(), tenants);
    }
    section.finish();
}

fn http(top: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = top.section("http_server_config") else { return };
    settings.no_http2 = !section.bool_or("http2", true);
    if let Some(mut headers) = section.section("headers") {
        for name in headers.keys(|_| true) {
            let value = headers.raw(name).unwrap_or_default();
            if value.is_empty() {
                continue;
            }
            if let Err(why) = check_header(name, &value) {
                headers.problem(name, why);
            }
            settings.headers.push((name.to_owned(), value));
        }
        headers.finish();
    }
    section.finish();
}

/// Files that a change of which is noticed: the web configuration file and what it names.
pub fn web_files(path: &Path) -> Vec<PathBuf> {
    let mut all = vec![path.to_owned()];
    let Ok(text) = read(path) else { return all };
    let Ok(tree) = parse(&text) else { return all };
    let reader = Reader::new(path.parent().unwrap_or(Path::new("")), &|_| None);
    let mut top = Section::new(&reader, &tree, "");
    if let Some(mut section) = top.section("tls_server_config") {
        all.extend(
            ["cert_file", "key_file", "client_ca_file"].iter().filter_map(|key| section.file(key, "file")),
        );
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Result<WebSettings, String> {
        web_settings(text, "web.yml", Path::new("/nowhere")).map_err(|error| error.to_string())
    }

    const HASH: &str = "$2y$10$QOauhQNbBCuQDKes6eFzPeMqBSjb7Mr5DUmpZ/VcEd00UAV/LDeSi";

    #[test]
    fn everything_that_the_format_has() {
        let text = format!(
            "tls_server_config:\n  cert: CERT\n  key: KEY\n  client_ca: CA\n  client_auth_type: RequireAndVerifyClientCert\n  \
             client_allowed_sans: [a.b]\n  min_version: TLS13\n  max_version: TLS13\n  \
             cipher_suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]\n  prefer_server_cipher_suites: false\n  \
             curve_preferences: [X25519]\nhttp_server_config:\n  http2: false\n  headers:\n    X-Frame-Options: deny\n\
             basic_auth_users:\n  alice: {HASH}\nrate_limit: {{interval: 10ms, burst: 5}}\n\
             isobar:\n  user_tenants:\n    alice: [team-a, team-b]\n"
        );
        let found = settings(&text).unwrap();
        let tls = found.tls.as_ref().unwrap();
        assert_eq!((tls.cert.as_str(), tls.key.as_str(), tls.client_ca.as_str()), ("CERT", "KEY", "CA"));
        assert_eq!(tls.client_auth, ClientAuth::RequireAndVerifyClientCert);
        assert_eq!(tls.client_allowed_sans.as_deref(), Some(["a.b".to_owned()].as_slice()));
        assert_eq!((tls.min_version, tls.max_version), (TlsVersion::Tls13, TlsVersion::Tls13));
        assert!(!tls.prefer_server_cipher_suites && found.no_http2);
        assert_eq!(found.headers, [("X-Frame-Options".to_owned(), "deny".to_owned())]);
        assert_eq!(found.users["alice"], HASH);
        let tenants: Vec<&str> = found.user_tenants["alice"].iter().map(TenantId::as_str).collect();
        assert_eq!(tenants, ["team-a", "team-b"]);
        assert_eq!(found.rate_limit, Some((Duration::from_millis(10), 5)));
        assert_eq!(settings("").unwrap(), WebSettings::default());
        assert!(settings("tls_server_config: {min_version: TLS12}").unwrap().tls.is_none());
        let debug = format!("{found:?}");
        assert!(!debug.contains("KEY") && !debug.contains(HASH), "{debug}");
    }

    #[test]
    fn mistakes_name_their_place_and_show_no_secret() {
        for (text, expected) in [
            ("tls_server_config: {cert: x}", "web.yml:1:20: missing one of key or key_file"),
            ("tls_server_config: {cert_file: no.pem, key: k}", "failed to read cert_file (/nowhere/no.pem)"),
            ("tls_server_config: {client_auth_type: Maybe}", "client_auth_type"),
            ("tls_server_config: {cipher_suites: [RC4]}", "unknown cipher: RC4"),
            ("basic_auth_users: {bob: hunter2}", "user \"bob\": not a bcrypt hash"),
            ("http_server_config: {headers: {Server: x}}", "HTTP header \"Server\" can not be configured"),
            ("rate_limit: {interval: 1s}", "burst must be at least 1"),
            ("basic_auth: {}", "field basic_auth not found"),
            (
                "isobar: {user_tenants: {bob: [a]}}",
                "isobar.user_tenants: basic_auth_users has no user \"bob\"",
            ),
            ("isobar: {user_tenants: {bob: []}}", "user \"bob\" needs at least one tenant"),
            ("isobar: {user_tenants: {bob: [a/b]}}", "tenant \"a/b\" of user \"bob\""),
            ("isobar: {tenants: {}}", "field tenants not found"),
        ] {
            let found = settings(text).unwrap_err();
            assert!(found.contains(expected), "{text}: {found}");
            assert!(!found.contains("hunter2"), "{found}");
        }
        let refused = Web::new(settings("tls_server_config: {cert: x, key: hunter2}").unwrap()).unwrap_err();
        assert!(refused.contains("no certificate in PEM") && !refused.contains("hunter2"), "{refused}");
    }

    #[test]
    fn mistakes_in_tokens_and_roles_are_named_without_the_token() {
        let hash = "ab".repeat(32);
        for (block, expected) in [
            (format!("bearer_tokens: {{a: {hash}}}"), "must be sha256:"),
            (
                format!("bearer_tokens: {{a: 'sha256:{hash}', b: 'sha256:{hash}'}}"),
                "the same as another token",
            ),
            (
                format!("bearer_tokens: {{a: 'sha256:{hash}'}}, user_roles: {{a: [read, root]}}"),
                "some of read, write",
            ),
            ("user_roles: {a: [read]}".to_owned(), "no user or token"),
        ] {
            let error =
                web_settings(&format!("isobar: {{{block}}}"), "f", Path::new("")).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains(&hash), "{error}");
        }
    }
}
