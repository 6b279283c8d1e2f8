//! Parses `email_configs` and the `smtp_*` keys of `global`.

use std::collections::BTreeMap;
use std::fmt;

use http_client::{Pem, Secret, Source, TlsConfig, TlsVersion};

use super::receiver::{Email, EmailThreading, Service, TemplateFields};
use super::services::{GlobalDefaults, IntegrationOptions};
use crate::yaml_reader::MappingReader;

/// The address of a mail relay.
#[derive(Clone, Debug, PartialEq)]
pub struct Smarthost {
    host: String,
    /// The port of the mail relay, as a number or a service name such as `smtp`.
    pub port: String,
}

impl Smarthost {
    /// Parses `host:port`, accepting the same input as Go's `net.SplitHostPort`.
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (host, port) = text.rsplit_once(':').ok_or("missing port in address")?;
        let bracketed = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        let host = bracketed.unwrap_or(host);
        if bracketed.is_none() && host.contains(':') {
            return Err("too many colons in address");
        }
        if host.contains(['[', ']']) || port.contains(['[', ']']) {
            return Err("unexpected bracket in address");
        }
        if port.is_empty() {
            return Err("port cannot be empty");
        }
        Ok(Self {
            host: host.to_owned(),
            port: port.to_owned(),
        })
    }

    fn read_from_yaml(fields: &mut MappingReader<'_>, key: &str) -> Option<Self> {
        let text = fields.read_non_empty_string(key)?;
        let parsed = Self::parse(&text)
            .map_err(|error| fields.report_error(key, format!("address {text}: {error}")));
        parsed.ok().inspect(|smarthost| {
            if Self::resolve_well_known_port(&smarthost.port).is_none() {
                fields.report_warning(
                    key,
                    format!(
                        "{key}: emails fail unless /etc/services has the port {:?}",
                        smarthost.port
                    ),
                );
            }
        })
    }

    /// Returns the mail relay's host, or `localhost` if the address has none.
    pub fn host(&self) -> &str {
        if self.host.is_empty() {
            "localhost"
        } else {
            &self.host
        }
    }

    /// Resolves a port without `/etc/services`, which container images often lack.
    pub(crate) fn resolve_well_known_port(port: &str) -> Option<u16> {
        match port.to_ascii_lowercase().as_str() {
            "smtp" | "mail" => Some(25),
            "smtps" | "ssmtp" | "submissions" => Some(465),
            "submission" => Some(587),
            number => number.parse().ok(),
        }
    }
}

impl fmt::Display for Smarthost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') {
            write!(f, "[{host}]:{port}")
        } else {
            write!(f, "{host}:{port}")
        }
    }
}

/// The SMTP defaults for email receivers: the `smtp_*` keys of the `global` section.
#[derive(Clone)]
pub(super) struct SmtpDefaults {
    from: String,
    hello: String,
    smarthost: Option<Smarthost>,
    username: String,
    password: Option<Source>,
    secret: Option<Source>,
    identity: String,
    require_tls: bool,
    implicit_tls: Option<bool>,
    tls: Result<TlsConfig, String>,
}

impl SmtpDefaults {
    pub(super) fn without_credentials(&self) -> Self {
        let without_certificate = |tls| TlsConfig {
            cert: None,
            key: None,
            ..tls
        };
        Self {
            username: String::new(),
            password: None,
            secret: None,
            identity: String::new(),
            tls: self.tls.clone().map(without_certificate),
            ..self.clone()
        }
    }

    pub(super) fn read_from_yaml(fields: &mut MappingReader<'_>) -> Self {
        Self {
            from: fields.read_template("smtp_from").unwrap_or_default(),
            hello: fields
                .read_non_empty_string("smtp_hello")
                .unwrap_or_else(|| "localhost".into()),
            smarthost: Smarthost::read_from_yaml(fields, "smtp_smarthost"),
            username: fields.read_string("smtp_auth_username").unwrap_or_default(),
            password: fields
                .read_inline_or_file_secret("smtp_auth_password", "smtp_auth_password_file"),
            secret: fields.read_inline_or_file_secret("smtp_auth_secret", "smtp_auth_secret_file"),
            identity: fields.read_string("smtp_auth_identity").unwrap_or_default(),
            require_tls: fields.read_bool_or_default("smtp_require_tls", true),
            implicit_tls: fields.read_bool("smtp_force_implicit_tls"),
            tls: read_tls_config(fields, "smtp_tls_config")
                .unwrap_or_else(|| Ok(TlsConfig::default())),
        }
    }
}

pub(super) fn read_email_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let smtp = &global.smtp;
    let keys = [
        ("to", ""),
        ("from", ""),
        ("html", r#"{{ template "email.default.html" . }}"#),
        ("text", ""),
    ];
    let mut texts = TemplateFields::read_with_defaults(fields, &keys);
    if texts.get("to").is_empty() {
        fields.report_error("to", "missing to address in email config");
    }
    if texts.get("from").is_empty() {
        if smtp.from.is_empty() {
            fields.report_error("from", "no global SMTP from set");
        }
        texts.0.insert("from", smtp.from.clone());
    }

    let mut headers = BTreeMap::new();
    for (name, value) in fields.read_template_map("headers") {
        let name = canonical_header_name(&name);
        if headers.insert(name.clone(), value).is_some() {
            fields.report_error(
                "headers",
                format!(
                    "duplicate header {} in email config",
                    golang::quote_go_string(&name)
                ),
            );
        }
    }

    let threading = read_email_threading(fields, &headers);
    let smarthost = Smarthost::read_from_yaml(fields, "smarthost").or(smtp.smarthost.clone());
    if smarthost.is_none() {
        fields.report_error("smarthost", "no global SMTP smarthost set");
    }

    Some(Service::Email(Box::new(Email {
        texts,
        headers,
        threading,
        hello: fields
            .read_non_empty_string("hello")
            .unwrap_or_else(|| smtp.hello.clone()),
        username: fields
            .read_non_empty_string("auth_username")
            .unwrap_or_else(|| smtp.username.clone()),
        password: read_inline_or_file_secret(fields, "auth_password").or(smtp.password.clone()),
        secret: read_inline_or_file_secret(fields, "auth_secret").or(smtp.secret.clone()),
        identity: fields
            .read_non_empty_string("auth_identity")
            .unwrap_or_else(|| smtp.identity.clone()),
        require_tls: fields.read_bool("require_tls").unwrap_or(smtp.require_tls),
        implicit_tls: fields.read_bool("force_implicit_tls").or(smtp.implicit_tls),
        tls: read_tls_config(fields, "tls_config").unwrap_or_else(|| smtp.tls.clone()),
        smarthost: smarthost?,
    })))
}

/// Reads a secret. Unlike elsewhere, both `key` and its `_file` variant may be set; the file takes
/// precedence.
fn read_inline_or_file_secret(fields: &mut MappingReader<'_>, key: &str) -> Option<Source> {
    let inline = fields.read_secret(key);
    let file = fields.read_path(&format!("{key}_file"));
    if inline.is_some() && file.is_some() {
        fields.report_warning(key, format!("{key} is ignored, because {key}_file is set"));
    }
    file.map(Source::File).or(inline.map(Source::Inline))
}

/// Reads a TLS section. Returns `None` if it is absent. An `Err` does not stop the file from
/// loading, but fails every TLS connection.
fn read_tls_config(fields: &mut MappingReader<'_>, key: &str) -> Option<Result<TlsConfig, String>> {
    let mut tls = fields.read_section(key, "config.plain")?;
    let mut unsupported = None;
    let [ca, cert, key] = ["ca", "cert", "key"].map(|key| {
        let inline = tls.read_non_empty_string(key);
        let file = tls.read_path(&format!("{key}_file"));
        if inline.is_some() && file.is_some() {
            tls.report_error(
                key,
                format!("at most one of {key}, {key}_file & {key}_ref must be configured"),
            );
        }
        let reference = format!("{key}_ref");
        if tls.read_non_empty_string(&reference).is_some() {
            tls.report_warning(
                &reference,
                unsupported.insert(format!("{reference}: secret managers are not supported")),
            );
        }
        inline.map(Pem::Inline).or(file.map(Pem::File))
    });

    if unsupported.is_none() && cert.is_some() != key.is_some() {
        let (missing, configured) = if cert.is_some() {
            ("key", "certificate")
        } else {
            ("cert", "key")
        };
        let message = format!(
            "exactly one of {missing} or {missing}_file must be configured when a client {configured} is configured"
        );
        tls.report_error(missing, message);
    }

    let config = TlsConfig {
        ca,
        cert,
        key: key.map(|key| match key {
            Pem::Inline(text) => Source::Inline(Secret::new(text)),
            Pem::File(path) => Source::File(path),
        }),
        server_name: tls.read_string("server_name").unwrap_or_default(),
        insecure_skip_verify: tls.read_bool_or_default("insecure_skip_verify", false),
        min_version: read_tls_version(&mut tls, "min_version"),
        max_version: read_tls_version(&mut tls, "max_version"),
    };
    tls.report_unknown_keys();
    Some(unsupported.map_or(Ok(config), Err))
}

fn read_tls_version(tls: &mut MappingReader<'_>, key: &str) -> Option<TlsVersion> {
    match tls.read_non_empty_string(key)?.as_str() {
        "TLS10" => Some(TlsVersion::Tls10),
        "TLS11" => Some(TlsVersion::Tls11),
        "TLS12" => Some(TlsVersion::Tls12),
        "TLS13" => Some(TlsVersion::Tls13),
        other => {
            tls.report_error(key, format!("unknown TLS version: {other}"));
            None
        }
    }
}

/// Canonicalizes a header name: `message-id` becomes `Message-Id`.
fn canonical_header_name(name: &str) -> String {
    let word = |word: &str| {
        let mut chars = word.chars();
        let first = chars.next().map(|c| c.to_ascii_uppercase());
        first
            .into_iter()
            .chain(chars.map(|c| c.to_ascii_lowercase()))
            .collect::<String>()
    };
    name.split('-').map(word).collect::<Vec<_>>().join("-")
}

fn read_email_threading(
    fields: &mut MappingReader<'_>,
    headers: &BTreeMap<String, String>,
) -> EmailThreading {
    let Some(mut inner) = fields.read_section("threading", "config.ThreadingConfig") else {
        return EmailThreading::Off;
    };

    let enabled = inner.read_bool("enabled").unwrap_or(false);
    let thread_by_date = inner.read_string("thread_by_date").unwrap_or_default();
    if enabled {
        for header in ["References", "In-Reply-To"]
            .iter()
            .filter(|header| headers.contains_key(**header))
        {
            let message = format!(
                "conflicting configuration: threading.enabled conflicts with custom {header} header"
            );
            inner.report_error("enabled", message);
        }
        if !matches!(thread_by_date.as_str(), "none" | "daily") {
            inner.report_error(
                "thread_by_date",
                "threading.thread_by_date must be either 'none' or 'daily'",
            );
        }
    }

    inner.report_unknown_keys();
    match (enabled, thread_by_date.as_str()) {
        (false, _) => EmailThreading::Off,
        (true, "daily") => EmailThreading::Daily,
        (true, _) => EmailThreading::ByGroup,
    }
}
