//! The web configuration file (`--web.config.file`) in exporter-toolkit's format, and the files
//! that it refers to.
//!
//! Source: exporter-toolkit's `web/tls_config.go` and `docs/web-configuration.md`. `api::web`
//! applies the values. Certificates and keys are read here, so that two loads can be compared.

mod single_sign_on;

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::web::{
    ClientAuth, Role, TlsServerSettings, TlsVersion, Web, WebSettings, is_known_cipher_suite,
    validate_bcrypt_hash, validate_response_header,
};
use model::TenantId;

use crate::section::{Reader, Section, parse_yaml};
use crate::{ConfigError, read_text_file};

const CLIENT_AUTH_TYPES: [&str; 6] = [
    "NoClientCert",
    "RequestClientCert",
    "RequireAnyClientCert",
    "RequireClientCert",
    "VerifyClientCertIfGiven",
    "RequireAndVerifyClientCert",
];

pub(crate) const ROLE_NAMES: &str = "read, write, alerts, silence, rules, dashboards and admin";

const TLS_VERSIONS: [&str; 4] = ["TLS10", "TLS11", "TLS12", "TLS13"];

/// Loads the web configuration file `path`. Fails on invalid settings, including an unusable
/// certificate.
pub fn load_web_config(path: &Path) -> Result<Web, ConfigError> {
    let file = path.to_string_lossy().into_owned();
    let text = read_text_file(path)
        .map_err(|message| ConfigError::without_line_position(&file, message))?;
    let dir = path.parent().unwrap_or(Path::new(""));
    let settings = parse_web_settings(&text, &file, dir)?;
    Web::new(settings).map_err(|message| ConfigError::without_line_position(&file, message))
}

/// Parses the web settings in `text`. Relative paths are resolved against `dir`.
fn parse_web_settings(text: &str, file: &str, dir: &Path) -> Result<WebSettings, ConfigError> {
    let error = |problems| ConfigError {
        file: file.to_owned(),
        problems,
    };
    let tree = parse_yaml(text).map_err(|problem| error(vec![problem]))?;
    let reader = Reader::new(dir, &|_| None);
    let mut top = Section::new(&reader, &tree, "");

    let mut settings = WebSettings {
        tls: read_tls_server_config(&mut top),
        ..WebSettings::default()
    };
    read_http_server_config(&mut top, &mut settings);

    if let Some(mut users) = top.subsection("basic_auth_users") {
        for user in users.keys_matching(|_| true) {
            let hash = users
                .read_secret(user)
                .map(|hash| hash.expose().to_owned())
                .unwrap_or_default();
            if let Err(reason) = validate_bcrypt_hash(&hash) {
                users.report_validation_error(
                    user,
                    format!("basic_auth_users: user {user:?}: {reason}"),
                );
            }
            settings.users.insert(user.to_owned(), hash);
        }
        users.into_effective_config();
    }

    if let Some(mut isobar_block) = top.subsection("isobar") {
        read_bearer_tokens(&mut isobar_block, &mut settings);
        read_user_roles(&mut isobar_block, &mut settings);
        read_user_tenants(&mut isobar_block, &mut settings);
        settings.jwt_issuers = single_sign_on::read_jwt_issuers(&mut isobar_block);
        settings.trusted_proxy = single_sign_on::read_trusted_proxy(&mut isobar_block);
        isobar_block.into_effective_config();
    }

    if let Some(mut limit) = top.subsection("rate_limit") {
        let interval = limit.read_raw_duration("interval").unwrap_or(0);
        let burst = limit.read_raw_number("burst").unwrap_or(0);
        if interval > 0 && burst == 0 {
            limit.report_validation_error(
                "burst",
                "rate_limit: burst must be at least 1, or every request would be rejected",
            );
        }
        if interval > 0 {
            settings.rate_limit = Some((Duration::from_millis(interval.unsigned_abs()), burst));
        }
        limit.into_effective_config();
    }

    top.into_effective_config();
    let (mut problems, ..) = reader.into_diagnostics_and_files();
    if !problems.is_empty() {
        problems.sort_by_key(|p| (p.line, p.column));
        return Err(error(problems));
    }
    Ok(settings)
}

/// Reads `tls_server_config`. Returns `None`, for plain HTTP, if it is absent or has none of the
/// keys that enable TLS.
fn read_tls_server_config(top: &mut Section<'_>) -> Option<TlsServerSettings> {
    let mut section = top.subsection("tls_server_config")?;
    let mut settings = TlsServerSettings::default();
    let is_enabled = [
        "cert",
        "cert_file",
        "key",
        "key_file",
        "client_ca",
        "client_ca_file",
        "client_auth_type",
    ]
    .iter()
    .any(|key| section.has_value(key));

    settings.cert = read_inline_or_file_pem(&mut section, "cert", "cert_file", "certificate");
    settings.key = read_inline_or_file_pem(&mut section, "key", "key_file", "key");
    settings.client_ca =
        read_inline_or_file_pem(&mut section, "client_ca", "client_ca_file", "client CA");
    if is_enabled && settings.cert.is_empty() && !section.has_value("cert_file") {
        section.report_validation_error("", "missing one of cert or cert_file");
    }
    if is_enabled && settings.key.is_empty() && !section.has_value("key_file") {
        section.report_validation_error("", "missing one of key or key_file");
    }

    settings.client_auth = match section
        .read_enum_string("client_auth_type", &CLIENT_AUTH_TYPES)
        .as_deref()
    {
        Some("RequestClientCert") => ClientAuth::RequestClientCert,
        Some("RequireAnyClientCert" | "RequireClientCert") => ClientAuth::RequireAnyClientCert,
        Some("VerifyClientCertIfGiven") => ClientAuth::VerifyClientCertIfGiven,
        Some("RequireAndVerifyClientCert") => ClientAuth::RequireAndVerifyClientCert,
        _ => ClientAuth::NoClientCert,
    };
    if section.has_value("client_allowed_sans") {
        settings.client_allowed_sans = Some(section.read_text_list("client_allowed_sans"));
    }

    settings.min_version =
        read_tls_version(&mut section, "min_version").unwrap_or(settings.min_version);
    settings.max_version =
        read_tls_version(&mut section, "max_version").unwrap_or(settings.max_version);
    settings.cipher_suites = section.read_text_list("cipher_suites");
    if let Some(unknown) = settings
        .cipher_suites
        .iter()
        .find(|name| !is_known_cipher_suite(name))
    {
        section.report_validation_error("cipher_suites", format!("unknown cipher: {unknown}"));
    }
    settings.curve_preferences = section.read_text_list("curve_preferences");
    settings.prefer_server_cipher_suites =
        section.read_bool_or("prefer_server_cipher_suites", true);

    section.into_effective_config();
    is_enabled.then_some(settings)
}

fn read_tls_version(section: &mut Section<'_>, key: &str) -> Option<TlsVersion> {
    Some(
        match section.read_enum_string(key, &TLS_VERSIONS)?.as_str() {
            "TLS10" => TlsVersion::Tls10,
            "TLS11" => TlsVersion::Tls11,
            "TLS12" => TlsVersion::Tls12,
            _ => TlsVersion::Tls13,
        },
    )
}

/// Returns the PEM text under `key`, or the content of the file that `file_key` names.
fn read_inline_or_file_pem(
    section: &mut Section<'_>,
    key: &str,
    file_key: &str,
    purpose: &'static str,
) -> String {
    let inline = section
        .read_secret(key)
        .map(|text| text.expose().to_owned());
    let file = section.read_file_path(file_key, purpose);
    match (inline, file) {
        (Some(_), Some(_)) => {
            section.report_validation_error(
                file_key,
                format!("at most one of {key} and {file_key} may be configured"),
            );
            String::new()
        }
        (Some(text), None) => text,
        (None, Some(path)) => match read_text_file(&path) {
            Ok(text) => text,
            Err(error) => {
                section.report_validation_error(
                    file_key,
                    format!("failed to read {file_key} ({}): {error}", path.display()),
                );
                String::new()
            }
        },
        (None, None) => String::new(),
    }
}

fn read_bearer_tokens(isobar_block: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = isobar_block.subsection("bearer_tokens") else {
        return;
    };
    for name in section.keys_matching(|_| true) {
        let text = section
            .read_raw_text(name)
            .unwrap_or_default()
            .to_ascii_lowercase();
        // Requiring the `sha256:` prefix keeps a hexadecimal token from being pasted in place of
        // its hash.
        let hash = text
            .strip_prefix("sha256:")
            .filter(|hash| hash.len() == 64 && hash.bytes().all(|b| b.is_ascii_hexdigit()));

        let problem = match hash {
            None => Some("must be sha256: and the 64 hexadecimal digits of the token's hash"),
            Some(_) if settings.has_user(name) => Some("has the name of another user"),
            Some(hash) => settings
                .tokens
                .values()
                .any(|other| other == hash)
                .then_some("is the same as another token"),
        };
        if let Some(problem) = problem {
            section.report_validation_error(
                name,
                format!("isobar.bearer_tokens: token {name:?} {problem}"),
            );
        }

        settings
            .tokens
            .insert(name.to_owned(), hash.unwrap_or_default().to_owned());
    }
    section.into_effective_config();
}

/// Parses the names of roles. Returns none if any name is unknown.
fn parse_roles(names: &[String]) -> Vec<Role> {
    let roles: Option<Vec<Role>> = names.iter().map(|name| Role::from_name(name)).collect();
    roles.unwrap_or_default()
}

fn read_user_roles(isobar_block: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = isobar_block.subsection("user_roles") else {
        return;
    };
    for user in section.keys_matching(|_| true) {
        let roles = parse_roles(&section.read_text_list(user));
        if !settings.has_user(user) {
            section.report_validation_error(
                user,
                format!("isobar.user_roles: there is no user or token {user:?}"),
            );
        } else if roles.is_empty() {
            section.report_validation_error(
                user,
                format!("isobar.user_roles: the roles of {user:?} must be some of {ROLE_NAMES}"),
            );
        }
        settings.user_roles.insert(user.to_owned(), roles);
    }
    section.into_effective_config();
}

fn read_user_tenants(isobar_block: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = isobar_block.subsection("user_tenants") else {
        return;
    };
    for user in section.keys_matching(|_| true) {
        if !settings.has_user(user) {
            section.report_validation_error(
                user,
                format!("isobar.user_tenants: basic_auth_users has no user {user:?}"),
            );
        }
        let node = section.consume_non_null_yaml_value(user);
        if node.and_then(|node| node.scalar_text()) == Some("all") {
            settings.user_tenants.insert(user.to_owned(), None);
            continue;
        }
        let names = section.read_text_list(user);
        if names.is_empty() {
            section.report_validation_error(
                user,
                format!("isobar.user_tenants: user {user:?} needs at least one tenant"),
            );
        }

        let mut tenants = Vec::new();
        for name in &names {
            let tenant = match name.as_str() {
                "*" => Err("for all tenants, write all instead of the list".to_owned()),
                name => TenantId::new(name),
            };
            match tenant {
                Ok(tenant) => tenants.push(tenant),
                Err(error) => section.report_validation_error(
                    user,
                    format!("isobar.user_tenants: tenant {name:?} of user {user:?}: {error}"),
                ),
            }
        }
        settings.user_tenants.insert(user.to_owned(), Some(tenants));
    }
    section.into_effective_config();
}

fn read_http_server_config(top: &mut Section<'_>, settings: &mut WebSettings) {
    let Some(mut section) = top.subsection("http_server_config") else {
        return;
    };
    settings.no_http2 = !section.read_bool_or("http2", true);
    if let Some(mut headers) = section.subsection("headers") {
        for name in headers.keys_matching(|_| true) {
            let value = headers.read_raw_text(name).unwrap_or_default();
            if value.is_empty() {
                continue;
            }
            if let Err(reason) = validate_response_header(name, &value) {
                headers.report_validation_error(name, reason);
            }
            settings.headers.push((name.to_owned(), value));
        }
        headers.into_effective_config();
    }
    section.into_effective_config();
}

/// Returns the files to watch for changes: the web configuration file and the TLS files and
/// key sets that it refers to.
pub fn web_config_files(path: &Path) -> Vec<PathBuf> {
    let mut files = vec![path.to_owned()];
    let Ok(text) = read_text_file(path) else {
        return files;
    };
    let Ok(tree) = parse_yaml(&text) else {
        return files;
    };
    let reader = Reader::new(path.parent().unwrap_or(Path::new("")), &|_| None);
    let mut top = Section::new(&reader, &tree, "");
    if let Some(mut section) = top.subsection("tls_server_config") {
        files.extend(
            ["cert_file", "key_file", "client_ca_file"]
                .iter()
                .filter_map(|key| section.read_file_path(key, "file")),
        );
    }
    if let Some(mut isobar_block) = top.subsection("isobar") {
        isobar_block.read_subsections("jwt", "", |mut issuer| {
            files.extend(issuer.read_file_path("jwks_file", "file"));
            issuer.into_effective_config()
        });
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_test_web_settings(text: &str) -> Result<WebSettings, String> {
        parse_web_settings(text, "web.yml", Path::new("/nowhere"))
            .map_err(|error| error.to_string())
    }

    const HASH: &str = "$2y$10$QOauhQNbBCuQDKes6eFzPeMqBSjb7Mr5DUmpZ/VcEd00UAV/LDeSi";

    #[test]
    fn every_web_config_key_is_read() {
        let text = format!(
            "tls_server_config:\n  cert: CERT\n  key: KEY\n  client_ca: CA\n  client_auth_type: RequireAndVerifyClientCert\n  \
             client_allowed_sans: [a.b]\n  min_version: TLS13\n  max_version: TLS13\n  \
             cipher_suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]\n  prefer_server_cipher_suites: false\n  \
             curve_preferences: [X25519]\nhttp_server_config:\n  http2: false\n  headers:\n    X-Frame-Options: deny\n\
             basic_auth_users:\n  alice: {HASH}\nrate_limit: {{interval: 10ms, burst: 5}}\n\
             isobar:\n  user_tenants:\n    alice: [team-a, team-b]\n"
        );

        let settings = parse_test_web_settings(&text).unwrap();
        let tls = settings.tls.as_ref().unwrap();
        assert_eq!(
            (tls.cert.as_str(), tls.key.as_str(), tls.client_ca.as_str()),
            ("CERT", "KEY", "CA")
        );
        assert_eq!(tls.client_auth, ClientAuth::RequireAndVerifyClientCert);
        assert_eq!(
            tls.client_allowed_sans.as_deref(),
            Some(["a.b".to_owned()].as_slice())
        );
        assert_eq!(
            (tls.min_version, tls.max_version),
            (TlsVersion::Tls13, TlsVersion::Tls13)
        );
        assert!(!tls.prefer_server_cipher_suites && settings.no_http2);
        assert_eq!(
            settings.headers,
            [("X-Frame-Options".to_owned(), "deny".to_owned())]
        );
        assert_eq!(settings.users["alice"], HASH);
        let tenants: Vec<&str> = settings.user_tenants["alice"]
            .iter()
            .flatten()
            .map(TenantId::as_str)
            .collect();
        assert_eq!(tenants, ["team-a", "team-b"]);
        assert_eq!(settings.rate_limit, Some((Duration::from_millis(10), 5)));

        assert_eq!(parse_test_web_settings("").unwrap(), WebSettings::default());
        assert!(
            parse_test_web_settings("tls_server_config: {min_version: TLS12}")
                .unwrap()
                .tls
                .is_none()
        );
        let debug = format!("{settings:?}");
        assert!(!debug.contains("KEY") && !debug.contains(HASH), "{debug}");
    }

    #[test]
    fn web_config_errors_have_a_position_and_leak_no_secret() {
        for (text, expected) in [
            (
                "tls_server_config: {cert: x}",
                "web.yml:1:20: missing one of key or key_file",
            ),
            (
                "tls_server_config: {cert_file: no.pem, key: k}",
                "failed to read cert_file (/nowhere/no.pem)",
            ),
            (
                "tls_server_config: {client_auth_type: Maybe}",
                "client_auth_type",
            ),
            (
                "tls_server_config: {cipher_suites: [RC4]}",
                "unknown cipher: RC4",
            ),
            (
                "basic_auth_users: {bob: hunter2}",
                "user \"bob\": not a bcrypt hash",
            ),
            (
                "http_server_config: {headers: {Server: x}}",
                "HTTP header \"Server\" can not be configured",
            ),
            ("rate_limit: {interval: 1s}", "burst must be at least 1"),
            ("basic_auth: {}", "field basic_auth not found"),
            (
                "isobar: {user_tenants: {bob: [a]}}",
                "isobar.user_tenants: basic_auth_users has no user \"bob\"",
            ),
            (
                "isobar: {user_tenants: {bob: []}}",
                "user \"bob\" needs at least one tenant",
            ),
            (
                "isobar: {user_tenants: {bob: [a/b]}}",
                "tenant \"a/b\" of user \"bob\"",
            ),
            ("isobar: {user_tenants: {bob: ['*']}}", "write all instead"),
            ("isobar: {tenants: {}}", "field tenants not found"),
        ] {
            let error = parse_test_web_settings(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }

        let rejection = Web::new(
            parse_test_web_settings("tls_server_config: {cert: x, key: hunter2}").unwrap(),
        )
        .unwrap_err();
        assert!(
            rejection.contains("no certificate in PEM") && !rejection.contains("hunter2"),
            "{rejection}"
        );
    }

    #[test]
    fn a_list_of_roles_or_tenants_must_name_every_user() {
        let load = |lists: &str| {
            let token = "ab".repeat(32);
            let text = format!(
                "basic_auth_users: {{root: '{HASH}', intern: '{HASH}'}}\n\
                 isobar: {{bearer_tokens: {{agent: 'sha256:{token}'}}, {lists}}}"
            );
            Web::new(parse_test_web_settings(&text).unwrap()).map(drop)
        };
        load("").unwrap();
        load("user_roles: {root: [admin], intern: [read], agent: [write]}").unwrap();
        load("user_tenants: {root: all, intern: [all], agent: [shop]}").unwrap();

        let error = load("user_roles: {root: [admin]}, user_tenants: {root: all, agent: [shop]}");
        let error = error.unwrap_err();
        assert!(
            error.contains(r#"user_roles lacks "intern", "agent":"#)
                && error.contains(r#"user_tenants lacks "intern":"#),
            "{error}"
        );
    }

    #[test]
    fn token_and_role_errors_do_not_leak_the_token() {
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
            let error = parse_web_settings(&format!("isobar: {{{block}}}"), "f", Path::new(""))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(expected) && !error.contains(&hash),
                "{error}"
            );
        }
    }
}
