//! Access control as configured by exporter-toolkit's web configuration file: TLS, client
//! certificates, basic authentication, response headers and the request rate limit.
//!
//! [`WebSettings`] are plain values, read from the file elsewhere. [`Web`] is built from them and
//! may be replaced at run time. Submodules: [`users`] (passwords), `jwt` and `proxy` (single
//! sign-on), `grants` (roles and tenants), [`tls`] (handshakes) and `replace` (which reloads are
//! allowed).

pub(crate) mod failure;
pub(crate) mod grants;
mod jwt;
mod proxy;
mod replace;
mod tls;
pub(crate) mod users;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use model::TenantId;
use prometheus_client::metrics::counter::Counter;
use tokio_rustls::rustls::ServerConfig;

use super::listen::ServerTls;
use super::token_bucket::TokenBucket;
use failure::{AuthFailure, FailureReason};
use grants::Grant;
use replace::ReloadReporter;
use users::{AuthRejection, Users};

pub use grants::{MappedTenants, Mapping};
pub use jwt::{JwtIssuer, KeySource, validate_key_url};
pub use proxy::{Network, TrustedProxy, validate_header_name};
pub use replace::apply_reloaded_config;
pub use tls::{ClientAuth, TlsServerSettings, TlsVersion, is_known_cipher_suite};
pub use users::validate_bcrypt_hash;

/// The response headers that the web configuration file may set, each with its allowed values
/// (empty allows any). Mirrors exporter-toolkit's `extraHTTPHeaders`.
const HEADERS: [(&str, &[&str]); 5] = [
    ("Strict-Transport-Security", &[]),
    ("X-Content-Type-Options", &["nosniff"]),
    ("X-Frame-Options", &["deny", "sameorigin"]),
    ("X-XSS-Protection", &[]),
    ("Content-Security-Policy", &[]),
];

/// The content of the web configuration file, including the files that it references. Everything
/// can be reloaded at run time, except whether TLS is enabled.
#[derive(Clone, PartialEq, Default)]
pub struct WebSettings {
    /// The TLS settings of the server; `None` serves plain HTTP.
    pub tls: Option<TlsServerSettings>,
    /// Disables HTTP/2 over TLS. Default false.
    pub no_http2: bool,
    /// Headers that are added to every response.
    pub headers: Vec<(String, String)>,
    /// The bcrypt hash of each user's password, by user name.
    pub users: BTreeMap<String, String>,
    /// The SHA-256 hashes of bearer tokens in lowercase hexadecimal, by the user name that each
    /// token authenticates.
    pub tokens: BTreeMap<String, String>,
    /// The roles of each user. If this is empty, all users have all roles.
    pub user_roles: BTreeMap<String, Vec<Role>>,
    /// The tenants of each user, or `None` for all; no list may be empty. If this is empty, all
    /// users may use all tenants.
    pub user_tenants: BTreeMap<String, Option<Vec<TenantId>>>,
    /// The issuers whose JWTs are accepted as bearer tokens.
    pub jwt_issuers: Vec<JwtIssuer>,
    /// The proxy whose identity headers are accepted.
    pub trusted_proxy: Option<TrustedProxy>,
    /// The request rate limit over all clients, as the interval between requests and the burst
    /// size. `None` means no limit.
    pub rate_limit: Option<(Duration, u64)>,
}

/// The permissions of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The user may run queries, and view the status, rules and alerts.
    Read,
    /// The user may send samples and alerts.
    Write,
    /// The user may send alerts, but no samples.
    Alerts,
    /// The user may view, create, update and expire silences.
    Silence,
    /// The user may view, store and delete rule groups through the rule group API.
    Rules,
    /// The user may view, save and delete dashboards.
    Dashboards,
    /// The user may use every endpoint, including those that change state.
    Admin,
}

impl Role {
    /// Every role that a user can be given in the web configuration.
    pub const ALL: [Self; 7] = [
        Self::Read,
        Self::Write,
        Self::Alerts,
        Self::Silence,
        Self::Rules,
        Self::Dashboards,
        Self::Admin,
    ];

    /// Returns the role with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == name)
    }

    /// Returns the name of the role in the web configuration file.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Alerts => "alerts",
            Self::Silence => "silence",
            Self::Rules => "rules",
            Self::Dashboards => "dashboards",
            Self::Admin => "admin",
        }
    }
}

impl WebSettings {
    /// Whether requests need a password, a token or the identity header of a trusted proxy.
    pub fn requires_credentials(&self) -> bool {
        !self.users.is_empty()
            || !self.tokens.is_empty()
            || !self.jwt_issuers.is_empty()
            || self.trusted_proxy.is_some()
    }

    /// Whether every client needs credentials or a verified certificate.
    pub fn rejects_anonymous_clients(&self) -> bool {
        self.requires_credentials()
            || (self.tls.as_ref())
                .is_some_and(|tls| tls.client_auth == ClientAuth::RequireAndVerifyClientCert)
    }

    /// Fails if a list of roles or tenants lacks a user, who would otherwise get everything.
    fn check_all_users_are_listed(&self) -> Result<(), String> {
        fn unlisted<T>(settings: &WebSettings, list: &BTreeMap<String, T>) -> Option<String> {
            let users = settings.users.keys().chain(settings.tokens.keys());
            let missing = users.filter(|user| !list.is_empty() && !list.contains_key(*user));
            let names = Vec::from_iter(missing.map(|user| format!("{user:?}")));
            (!names.is_empty()).then(|| names.join(", "))
        }
        let of_roles = unlisted(self, &self.user_roles).map(|names| {
            format!("isobar.user_roles lacks {names}: list the roles of every user and token, such as [read] or [admin]")
        });
        let of_tenants = unlisted(self, &self.user_tenants).map(|names| {
            format!("isobar.user_tenants lacks {names}: list the tenants of every user and token, or write all")
        });
        match Vec::from_iter(of_roles.into_iter().chain(of_tenants)) {
            problems if problems.is_empty() => Ok(()),
            problems => Err(problems.join("; ")),
        }
    }

    /// Whether the user `name` has a password or a bearer token.
    pub fn has_user(&self, name: &str) -> bool {
        self.users.contains_key(name) || self.tokens.contains_key(name)
    }

    /// Returns the mappings of all JWT issuers and of the trusted proxy.
    pub(crate) fn all_mappings(&self) -> impl Iterator<Item = &Mapping> {
        let of_issuers = self.jwt_issuers.iter().flat_map(|issuer| &issuer.mappings);
        of_issuers.chain(self.trusted_proxy.iter().flat_map(|proxy| &proxy.mappings))
    }
}

impl fmt::Debug for WebSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let users: Vec<&String> = self.users.keys().collect();
        f.debug_struct("WebSettings")
            .field("tls", &self.tls.is_some())
            .field("users", &users)
            .finish_non_exhaustive()
    }
}

/// Checks that the web configuration may set this header and value. The error messages are
/// exporter-toolkit's.
pub fn validate_response_header(name: &str, value: &str) -> Result<(), String> {
    let Some((_, allowed)) = HEADERS.iter().find(|(header, _)| *header == name) else {
        return Err(format!("HTTP header {name:?} can not be configured"));
    };
    if !allowed.is_empty() && !allowed.contains(&value) {
        return Err(format!(
            "invalid value for {name}. Expected one of: {allowed:?}, but got: {value:?}"
        ));
    }
    HeaderValue::from_str(value)
        .map(|_| ())
        .map_err(|_| format!("the value of {name} is not a valid header value"))
}

/// The active web configuration.
pub struct Web {
    settings: WebSettings,
    tls: Option<Arc<ServerConfig>>,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) users: Option<Users>,
    names_by_token: BTreeMap<String, String>,
    jwt_verifiers: Vec<jwt::Verifier>,
    pub(crate) tenants: BTreeMap<String, Arc<[TenantId]>>,
    pub(crate) rate_limiter: Option<TokenBucket>,
    /// Reports the outcome of web configuration reloads. Each reloaded configuration inherits it
    /// from the previous one.
    reload_reporter: Arc<ReloadReporter>,
}

impl fmt::Debug for Web {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

impl Web {
    /// Builds the configuration from `settings`. Fails on an invalid certificate, key, hash or
    /// header, and names it in the error.
    pub fn new(settings: WebSettings) -> Result<Self, String> {
        let tls = match &settings.tls {
            None => None,
            Some(tls) => Some(Arc::new(tls::build_tls_server_config(
                tls,
                !settings.no_http2,
            )?)),
        };

        let mut headers = Vec::new();
        for (name, value) in &settings.headers {
            validate_response_header(name, value)?;
            let bad = |_| format!("header {name} cannot be sent");
            let name = HeaderName::from_bytes(name.as_bytes())
                .map_err(|_| format!("bad header name {name:?}"))?;
            headers.push((name, HeaderValue::from_str(value).map_err(bad)?));
        }

        let users = if settings.users.is_empty() {
            None
        } else {
            Some(Users::new(&settings.users)?)
        };
        let rate = settings
            .rate_limit
            .filter(|(interval, _)| !interval.is_zero());
        let rate = rate.map(|(interval, burst)| TokenBucket::new(interval, burst));

        if let Some((user, _)) = settings.user_tenants.iter().find(|(user, tenants)| {
            tenants.as_ref().is_some_and(Vec::is_empty) || !settings.has_user(user)
        }) {
            return Err(format!(
                "user {user:?} is listed with tenants, but has no password or an empty tenant list"
            ));
        }

        settings.check_all_users_are_listed()?;

        let tenants = (settings.user_tenants.iter())
            .filter_map(|(user, tenants)| Some((user.clone(), tenants.as_deref()?.into())));
        let tenants = tenants.collect();
        let names_by_token = settings
            .tokens
            .iter()
            .map(|(name, hash)| (hash.clone(), name.clone()))
            .collect();
        let jwt_verifiers = settings
            .jwt_issuers
            .iter()
            .map(jwt::Verifier::new)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            settings,
            tls,
            headers,
            users,
            names_by_token,
            jwt_verifiers,
            tenants,
            rate_limiter: rate,
            reload_reporter: Arc::default(),
        })
    }

    /// Returns the user of a request from the address `peer`, and their grants, of which there is
    /// at least one. `key_fetch_failures` counts failures to fetch the keys of a JWT issuer.
    pub(crate) async fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: Option<IpAddr>,
        key_fetch_failures: &Counter,
    ) -> Result<(String, Vec<Grant>), AuthFailure> {
        // The proxy's headers come first, because it may pass on the credentials that it checked.
        let proxied = match &self.settings.trusted_proxy {
            Some(proxy) => proxy.authenticate(headers, peer)?,
            None => None,
        };
        match (proxied, headers.get(header::AUTHORIZATION)) {
            (Some(proxied), _) => Ok(proxied),
            (None, Some(value)) => {
                self.verify_authorization(value.as_bytes(), key_fetch_failures)
                    .await
            }
            (None, None) => Err(FailureReason::NoCredentials.for_user("")),
        }
    }

    /// Returns the user that the value of an `Authorization` header authenticates, and their
    /// grants.
    async fn verify_authorization(
        &self,
        value: &[u8],
        key_fetch_failures: &Counter,
    ) -> Result<(String, Vec<Grant>), AuthFailure> {
        if let Some(token) = users::bearer_token(value) {
            // The lookup compares hashes rather than tokens, so its timing reveals nothing about a
            // valid token.
            return match self.names_by_token.get(&users::hash_token(token)) {
                Some(user) => Ok(self.with_configured_grant(user.clone())),
                None if self.jwt_verifiers.is_empty() => {
                    Err(FailureReason::WrongToken.for_user(""))
                }
                None => jwt::authenticate_jwt(&self.jwt_verifiers, token, key_fetch_failures).await,
            };
        }

        let verified = match &self.users {
            Some(users) => users.verify_credentials(Some(value)).await,
            None => Err(AuthRejection::Unauthorized),
        };
        let failure = |rejection| match (rejection, users::basic_auth_user(Some(value))) {
            (_, None) => FailureReason::WrongToken.for_user(""),
            (AuthRejection::Unauthorized, Some(user)) => {
                FailureReason::WrongPassword.for_user(user)
            }
            (AuthRejection::Busy, Some(user)) => {
                FailureReason::TooManyPasswordChecks.for_user(user)
            }
        };
        Ok(self.with_configured_grant(verified.map_err(failure)?))
    }

    /// Returns a user of the configuration file together with their roles and tenants.
    fn with_configured_grant(&self, user: String) -> (String, Vec<Grant>) {
        let roles = self.settings.user_roles.get(&user).cloned();
        let grant = Grant {
            roles: roles.unwrap_or_else(|| vec![Role::Admin]),
            tenants: self.tenants.get(&user).cloned(),
        };
        (user, vec![grant])
    }

    /// Fetches the keys of the JWT issuers whose keys are missing or old.
    pub(crate) async fn refresh_jwt_keys_if_due(&self, failures: &Counter) {
        let refreshes = self
            .jwt_verifiers
            .iter()
            .map(|verifier| verifier.refresh_keys_if_due(failures));
        futures::future::join_all(refreshes).await;
    }

    /// Returns the settings from which this configuration was built.
    pub fn settings(&self) -> &WebSettings {
        &self.settings
    }

    /// Returns the TLS configuration for the next handshake, if TLS is enabled.
    pub fn tls_config(&self) -> Option<ServerTls> {
        let (config, settings) = self.tls.clone().zip(self.settings.tls.as_ref())?;
        let verifies_clients = matches!(
            settings.client_auth,
            ClientAuth::VerifyClientCertIfGiven | ClientAuth::RequireAndVerifyClientCert
        );
        Some(ServerTls {
            config,
            verifies_clients,
        })
    }
}

/// A shared handle through which the active web configuration is read and replaced.
pub type WebSource = Arc<ArcSwap<Web>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exporter_toolkit_headers_and_values_are_allowed() {
        assert!(validate_response_header("X-Frame-Options", "deny").is_ok());
        let bad = validate_response_header("X-Frame-Options", "allow").unwrap_err();
        assert_eq!(
            bad,
            "invalid value for X-Frame-Options. Expected one of: [\"deny\", \"sameorigin\"], but got: \"allow\""
        );
        assert_eq!(
            validate_response_header("Server", "x").unwrap_err(),
            "HTTP header \"Server\" can not be configured"
        );
        assert!(validate_response_header("X-XSS-Protection", "a\r\nb: c").is_err());
    }
}
