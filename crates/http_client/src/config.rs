//! Settings of an HTTP client, validated and with defaults applied. They follow Prometheus's `http_config`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use crate::auth::cloud::CloudAuth;
use crate::secret::{Secret, Source};

/// How to connect to a server and authenticate there.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpConfig {
    /// Credentials, sent to the configured host only.
    pub auth: Auth,
    /// TLS settings.
    pub tls: TlsConfig,
    /// Follow redirects.
    pub follow_redirects: bool,
    /// Offer HTTP/2 (over TLS).
    pub enable_http2: bool,
    /// Further headers, by name; sent to the configured host only.
    pub headers: BTreeMap<String, Vec<Source>>,
    /// Connect through this proxy.
    pub proxy: Option<ProxyConfig>,
    /// Connect to any one of the addresses that a name has, instead of to the first that answers.
    pub any_address: bool,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            auth: Auth::None,
            tls: TlsConfig::default(),
            follow_redirects: true,
            enable_http2: true,
            headers: BTreeMap::new(),
            proxy: None,
            any_address: false,
        }
    }
}

/// Credentials.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Auth {
    /// None.
    #[default]
    None,
    /// HTTP basic authentication.
    Basic {
        /// User name.
        username: Source,
        /// Password.
        password: Source,
    },
    /// An `Authorization` header of another type, for example `Bearer`.
    Header {
        /// The first word of the header.
        kind: String,
        /// The rest.
        credentials: Source,
    },
    /// A token that a server gives for the client's credentials.
    OAuth2(Box<OAuth2>),
    /// `sigv4`, `azuread` or `google_iam`.
    Cloud(Box<CloudAuth>),
}

/// Where and how tokens are requested.
#[derive(Clone, PartialEq)]
pub struct OAuth2 {
    /// The client's name.
    pub client_id: String,
    /// The client's secret.
    pub client_secret: Source,
    /// What the token shall be good for.
    pub scopes: Vec<String>,
    /// The token server.
    pub token_url: Secret,
    /// Further fields of the form that is sent there.
    pub endpoint_params: BTreeMap<String, Secret>,
    /// TLS to the token server.
    pub tls: TlsConfig,
    /// Reach the token server through this proxy.
    pub proxy: Option<ProxyConfig>,
    /// Authenticate with a signed assertion instead of the client's secret.
    pub jwt: Option<JwtGrant>,
}

// Nodes of different versions compare this output, so `jwt` appears only when it is set.
impl fmt::Debug for OAuth2 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("OAuth2");
        out.field("client_id", &self.client_id)
            .field("client_secret", &self.client_secret)
            .field("scopes", &self.scopes)
            .field("token_url", &self.token_url)
            .field("endpoint_params", &self.endpoint_params)
            .field("tls", &self.tls)
            .field("proxy", &self.proxy);
        if let Some(jwt) = &self.jwt {
            out.field("jwt", jwt);
        }
        out.finish()
    }
}

/// The JWT bearer grant (RFC 7523).
#[derive(Clone, Debug, PartialEq)]
pub struct JwtGrant {
    /// The RSA private key (PEM).
    pub key: Source,
    /// The header `kid`; may be empty.
    pub key_id: String,
    /// `RS256`, `RS384` or `RS512`.
    pub algorithm: String,
    /// The claim `iss`; empty = the client's ID.
    pub issuer: String,
    /// The claim `aud`; empty = the token URL.
    pub audience: String,
    /// Further claims as a JSON object, or empty. They replace the standard ones.
    pub claims: Secret,
}

/// A proxy for outgoing connections.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyConfig {
    /// The URL of the proxy for `http` targets, which may hold a user and a password; without one they are reached
    /// directly.
    pub http: Option<Secret>,
    /// The same for `https` targets.
    pub https: Option<Secret>,
    /// Hosts that are reached without it: names, `.suffixes`, addresses, networks, `*`, separated by commas. Where there are
    /// some, loopback hosts are too.
    pub no_proxy: String,
    /// It comes from the environment: loopback hosts are always reached without it.
    pub of_environment: bool,
    /// Headers of the CONNECT request, by name.
    pub connect_headers: BTreeMap<String, Vec<Secret>>,
}

impl ProxyConfig {
    /// The proxies that `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` name, in upper or lower case.
    pub fn from_environment(look_up: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        let set = |name: &str| look_up(name).filter(|value| !value.is_empty());
        let variable = |name: &str| set(name).or_else(|| set(&name.to_ascii_lowercase()));
        let (http, https) =
            (variable("HTTP_PROXY").map(Secret::new), variable("HTTPS_PROXY").map(Secret::new));
        let no_proxy = variable("NO_PROXY").unwrap_or_default();
        let any = http.is_some() || https.is_some();
        any.then_some(Self { http, https, no_proxy, of_environment: true, connect_headers: BTreeMap::new() })
    }
}

/// TLS settings of a client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TlsConfig {
    /// The certificate authorities to trust (PEM) instead of the system's.
    pub ca: Option<Pem>,
    /// The client's certificate chain (PEM).
    pub cert: Option<Pem>,
    /// The client's key (PEM).
    pub key: Option<Source>,
    /// The name to expect in the server's certificate, and to send as SNI; empty = the URL's host.
    pub server_name: String,
    /// Accept any certificate.
    pub insecure_skip_verify: bool,
    /// Lowest version; `None` = TLS 1.2.
    pub min_version: Option<TlsVersion>,
    /// Highest version; `None` = TLS 1.3.
    pub max_version: Option<TlsVersion>,
}

/// PEM text that is no secret.
#[derive(Clone, Debug, PartialEq)]
pub enum Pem {
    /// It stands in the configuration.
    Inline(String),
    /// It is the content of a file, which may change.
    File(PathBuf),
}

/// A version of TLS. Below 1.2 nothing is spoken; such a lower bound means 1.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.0.
    Tls10,
    /// TLS 1.1.
    Tls11,
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}
