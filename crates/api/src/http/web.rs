//! Access control as configured by exporter-toolkit's web configuration file: TLS, client certificates, basic
//! authentication, response headers and the request rate limit.
//!
//! [`WebSettings`] are plain values, read from the file elsewhere. [`Web`] is built from them and may be replaced at run
//! time. This module has the layer for every request. Submodules: [`users`] (passwords), [`tls`] (handshakes),
//! [`replace`](fn@replace) (which reloads are allowed).

mod replace;
mod tls;
pub(crate) mod users;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use http::{HeaderName, HeaderValue};
use model::TenantId;
use tokio_rustls::rustls::ServerConfig;

use super::bucket::Bucket;
use replace::ReloadReporter;
use users::{AuthRejection, Users};

pub use replace::replace;
pub use tls::{ClientAuth, TlsServerSettings, TlsVersion, suite_is_known};
pub use users::check_hash;

/// Headers that the file may set, with the values allowed for those that have a list; upstream's `extraHTTPHeaders`.
const HEADERS: [(&str, &[&str]); 5] = [
    ("Strict-Transport-Security", &[]),
    ("X-Content-Type-Options", &["nosniff"]),
    ("X-Frame-Options", &["deny", "sameorigin"]),
    ("X-XSS-Protection", &[]),
    ("Content-Security-Policy", &[]),
];

/// What the web configuration file states, with the texts of the files that it names. All of it is live-reloadable,
/// but not whether there is TLS at all.
#[derive(Clone, PartialEq, Default)]
pub struct WebSettings {
    /// TLS; plain HTTP when absent.
    pub tls: Option<TlsServerSettings>,
    /// Refuse HTTP/2 over TLS. Default false.
    pub no_http2: bool,
    /// Headers of every answer.
    pub headers: Vec<(String, String)>,
    /// bcrypt hashes by user.
    pub users: BTreeMap<String, String>,
    /// SHA-256 hashes of bearer tokens in lowercase hexadecimal, by the name under which each counts as a user.
    pub tokens: BTreeMap<String, String>,
    /// Roles by user; a user that is not listed has all.
    pub user_roles: BTreeMap<String, Vec<Role>>,
    /// Tenants by user, at least one each, for those users that are tied to some; the others have all.
    pub user_tenants: BTreeMap<String, Vec<TenantId>>,
    /// Time between two requests, over all clients, and how many may come at once; no limit when absent.
    pub rate_limit: Option<(Duration, u64)>,
}

/// What a user may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Query, and view status, rules and alerts.
    Read,
    /// Send samples and alerts.
    Write,
    /// Everything.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// Its name in the file.
    pub fn as_str(self) -> &'static str {
        ["read", "write", "admin"][self as usize]
    }
}

impl WebSettings {
    /// Whether requests need a password or a token.
    pub fn requires_credentials(&self) -> bool {
        !self.users.is_empty() || !self.tokens.is_empty()
    }

    /// Whether `name` has a password or a token.
    pub fn has_user(&self, name: &str) -> bool {
        self.users.contains_key(name) || self.tokens.contains_key(name)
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

/// What is wrong with a header of the file, in upstream's words.
pub fn check_header(name: &str, value: &str) -> Result<(), String> {
    let Some((_, allowed)) = HEADERS.iter().find(|(known, _)| *known == name) else {
        return Err(format!("HTTP header {name:?} can not be configured"));
    };
    if !allowed.is_empty() && !allowed.contains(&value) {
        return Err(format!("invalid value for {name}. Expected one of: {allowed:?}, but got: {value:?}"));
    }
    HeaderValue::from_str(value)
        .map(|_| ())
        .map_err(|_| format!("the value of {name} is not a valid header value"))
}

/// The web configuration in force.
pub struct Web {
    settings: WebSettings,
    tls: Option<Arc<ServerConfig>>,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) users: Option<Users>,
    names_by_token: BTreeMap<String, String>,
    pub(crate) tenants: BTreeMap<String, Arc<[TenantId]>>,
    pub(crate) rate: Option<Bucket>,
    /// Of this and of all that were in force before.
    reports: Arc<ReloadReporter>,
}

impl fmt::Debug for Web {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

impl Web {
    /// Builds what `settings` state. Fails on certificates, keys, hashes and headers that cannot be used, naming them.
    pub fn new(settings: WebSettings) -> Result<Self, String> {
        let tls = match &settings.tls {
            None => None,
            Some(tls) => Some(Arc::new(tls::server_config(tls, !settings.no_http2)?)),
        };
        let mut headers = Vec::new();
        for (name, value) in &settings.headers {
            check_header(name, value)?;
            let bad = |_| format!("header {name} cannot be sent");
            let name =
                HeaderName::from_bytes(name.as_bytes()).map_err(|_| format!("bad header name {name:?}"))?;
            headers.push((name, HeaderValue::from_str(value).map_err(bad)?));
        }
        let users = if settings.users.is_empty() { None } else { Some(Users::new(&settings.users)?) };
        let rate = settings.rate_limit.filter(|(interval, _)| !interval.is_zero());
        let rate = rate.map(|(interval, burst)| Bucket::new(interval, burst));
        if let Some((user, _)) =
            settings.user_tenants.iter().find(|(user, own)| own.is_empty() || !settings.has_user(user))
        {
            return Err(format!(
                "user {user:?} is listed with tenants, but has no password or an empty tenant list"
            ));
        }
        let tenants = settings.user_tenants.iter().map(|(user, own)| (user.clone(), own.as_slice().into()));
        let tenants = tenants.collect();
        let names_by_token =
            settings.tokens.iter().map(|(name, hash)| (hash.clone(), name.clone())).collect();
        Ok(Self { settings, tls, headers, users, names_by_token, tenants, rate, reports: Arc::default() })
    }

    /// The user whom the value of an `Authorization` header authenticates.
    pub(crate) async fn authenticate(&self, header: Option<&[u8]>) -> Result<String, AuthRejection> {
        match (header.and_then(users::token_hash), &self.users) {
            // Hashes are compared, so the time that it takes reveals nothing about a token.
            (Some(hash), _) => self.names_by_token.get(&hash).cloned().ok_or(AuthRejection::Unauthorized),
            (None, Some(users)) => users.check(header).await,
            (None, None) => Err(AuthRejection::Unauthorized),
        }
    }

    /// The settings it was built from.
    pub fn settings(&self) -> &WebSettings {
        &self.settings
    }

    /// TLS for the next handshake, when it is on.
    pub fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.clone()
    }
}

/// Where the web configuration in force is found and replaced.
pub type WebSource = Arc<ArcSwap<Web>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_upstreams_headers_with_their_values() {
        assert!(check_header("X-Frame-Options", "deny").is_ok());
        let bad = check_header("X-Frame-Options", "allow").unwrap_err();
        assert_eq!(
            bad,
            "invalid value for X-Frame-Options. Expected one of: [\"deny\", \"sameorigin\"], but got: \"allow\""
        );
        assert_eq!(check_header("Server", "x").unwrap_err(), "HTTP header \"Server\" can not be configured");
        assert!(check_header("X-XSS-Protection", "a\r\nb: c").is_err());
    }
}
